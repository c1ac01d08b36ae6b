//! Looks for what a job needs in a process of its own, with the rights of the job's user. In a file system that does not
//! answer, the first look for a name holds up all later ones for the same name, and these can't even be killed: the job's own
//! processes would outlive its end. A thread could not be ended alone; a process can, and frees the others.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{SigHandler, Signal, signal};
use proto::{Message, v1};
use rustix::pipe::{PipeFlags, pipe_with};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::bystander::{Answer, barrier, become_user};
use super::containers::calls::call;
use super::forker::Forker;
use super::missing::{Lack, missing};
use super::mounts::point_of;
use super::program::dir_beside;
use crate::shim::forker::Request;
use crate::shim::record::User;
use crate::shim::{LOOK, place};

/// Processes that look at a time.
const PROCESSES: usize = 64;

/// Where the file system of the job's directory is mounted, or the first thing that is missing.
pub type Found = Result<Option<PathBuf>, Lack>;

#[derive(Clone, Serialize, Deserialize)]
pub struct Question {
    /// `None` = the agent's own.
    pub user: Option<User>,
    /// This machine's name.
    pub node: String,
    /// The directory of all attempts.
    pub attempts: PathBuf,
    /// A [`v1::JobBody`], as on the wire.
    pub body: Vec<u8>,
}

/// `patience`: how long the look may take.
pub async fn ask(forker: &Forker, question: &Question, patience: Duration) -> Answer<Found> {
    static FREE: Semaphore = Semaphore::const_new(PROCESSES);
    let Ok(Ok(_permit)) = timeout(patience, FREE.acquire()).await else { return Answer::Unasked };
    match timeout(patience, answer(forker, question, patience)).await {
        Ok(Ok(found)) => Answer::Found(found),
        Ok(Err(error)) => {
            tracing::debug!(%error, "what a job needs was not looked for");
            Answer::Unasked
        }
        Err(_) => Answer::Silent,
    }
}

/// The process ends by itself a little after `patience`.
async fn answer(forker: &Forker, question: &Question, patience: Duration) -> io::Result<Found> {
    let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
    let seconds = u32::try_from(patience.as_secs() + 1).unwrap_or(u32::MAX);
    let (asked, request) = (forker.clone(), Request::Look { question: question.clone(), seconds });
    if !tokio::task::spawn_blocking(move || asked.ask(&request, &[writer.as_fd()])).await? {
        return answer_of_new_process(forker.shim(), question).await;
    }
    let (mut reader, mut said) = (pipe::Receiver::from_owned_fd(reader)?, Vec::new());
    if timeout(patience / 10, reader.readable()).await.is_err() {
        let forker = forker.clone();
        tokio::task::spawn_blocking(move || forker.wake());
    }
    reader.read_to_end(&mut said).await?;
    Ok(serde_json::from_slice(&said)?)
}

/// The process ends with this future.
async fn answer_of_new_process(shim: &[OsString], question: &Question) -> io::Result<Found> {
    let mut command = Command::from(call(&shim[0]));
    command.args(&shim[1..]).arg(LOOK).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = tokio::task::spawn_blocking(move || command.spawn()).await??;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(&serde_json::to_vec(question)?).await?;
    }
    let said = child.wait_with_output().await?;
    Ok(serde_json::from_slice(&said.stdout)?)
}

/// The process: takes the question from its standard input, and prints what it finds.
pub fn main() -> io::Result<()> {
    let question: Question = serde_json::from_reader(io::stdin())?;
    question.answer(io::stdout())
}

impl Question {
    /// In a process of its own, which the kernel ends after so many seconds.
    pub fn answer_within(&self, to: impl Write, seconds: u32) -> io::Result<()> {
        // SAFETY: the default action runs no code of this program.
        unsafe { signal(Signal::SIGALRM, SigHandler::SigDfl) }?;
        nix::unistd::alarm::set(seconds);
        self.answer(to)
    }

    fn answer(&self, mut to: impl Write) -> io::Result<()> {
        to.write_all(&serde_json::to_vec(&self.look()?)?)?;
        to.flush()
    }

    /// Changes the rights of this thread.
    fn look(&self) -> io::Result<Found> {
        let body = v1::JobBody::decode(&*self.body).map_err(io::Error::other)?;
        become_user(self.user.as_ref())?;
        let whose = (self.user.as_ref().map_or(place::ANYBODY, |user| &user.name), &*self.node);
        if let Some(closed) = barrier(&self.attempts) {
            let why = format!("{} can't enter {} on {}, above its own directory", whose.0, closed.display(), self.node);
            return Ok(Err(Lack { what: format!("directory {}", self.attempts.display()), why }));
        }
        Ok(match missing(&body, whose, &dir_beside(&self.attempts)) {
            Some(lack) => Err(lack),
            None => Ok(point_of(Path::new(&body.cwd))),
        })
    }
}
