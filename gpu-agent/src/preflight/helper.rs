//! Runs preflight checks in a helper process, as the job's user. On a hung file system the first lookup of a name
//! blocks all later ones uninterruptibly, so a job's processes could not be killed. Unlike a thread, a process can be
//! killed alone, which frees the others.

use std::ffi::OsString;
use std::io::{self, BufRead, Write};
use std::os::fd::AsFd;
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::sys::prctl;
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::alarm;
use proto::{Message, v1};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::fs_probe::{ProbeResult, become_user, first_inaccessible_dir};
use super::mounts::mount_point;
use super::requirements::{UnmetRequirement, first_unmet};
use crate::agent::containers::subprocess::clean_command;
use crate::agent::launch::zygote_client::Zygote;
use crate::ipc::record::User;
use crate::job::ares_on_path::bin_dir;
use crate::job::working_dir;
use crate::shim::PREFLIGHT_FLAG;
use crate::shim::zygote::Request;

/// Processes that look at a time.
const MAX_HELPERS: usize = 64;
/// How long one waits for its next question. Its fork counts only where tasks follow each other faster than this.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);

/// Where the file system of the job's directory is mounted, or the first thing that is missing.
pub type PreflightResult = Result<Option<PathBuf>, UnmetRequirement>;

#[derive(Clone, Serialize, Deserialize)]
pub struct PreflightRequest {
    /// `None` = the agent's own.
    pub user: Option<User>,
    /// This machine's name.
    pub node: String,
    /// The directory of all attempts.
    pub attempts: PathBuf,
    /// A [`v1::JobBody`], as on the wire.
    pub body: Vec<u8>,
}

/// The way to a process that looks. Each question and each answer is a line of JSON.
type Connection = BufReader<UnixStream>;

/// Makes the processes, and knows the one that has answered last.
pub struct HelperPool {
    forker: Zygote,
    /// With the user whose rights it has.
    last: Mutex<Option<(Option<User>, Connection)>>,
}

impl HelperPool {
    pub fn new(forker: Zygote) -> Self {
        Self { forker, last: Mutex::default() }
    }

    /// `patience`: how long the look may take.
    pub async fn check(&self, question: &PreflightRequest, patience: Duration) -> ProbeResult<PreflightResult> {
        static FREE: Semaphore = Semaphore::const_new(MAX_HELPERS);
        let Ok(Ok(_permit)) = timeout(patience, FREE.acquire()).await else { return ProbeResult::Unasked };
        match timeout(patience, self.answer(question, patience)).await {
            Ok(Ok(found)) => ProbeResult::Found(found),
            Ok(Err(error)) => {
                tracing::debug!(%error, "what a job needs was not looked for");
                ProbeResult::Unasked
            }
            Err(_) => ProbeResult::Silent,
        }
    }

    /// A process that gives no answer ends by itself a little after `patience`.
    async fn answer(&self, question: &PreflightRequest, patience: Duration) -> io::Result<PreflightResult> {
        // The last one may have ended, or its user may have stopped it.
        if let Ok(Some(found)) = timeout(patience / 10, self.answer_of_last(question)).await {
            return Ok(found);
        }
        let (ours, theirs) = net::UnixStream::pair()?;
        let seconds = u32::try_from(patience.as_secs() + 1).unwrap_or(u32::MAX);
        let (asked, request) = (self.forker.clone(), Request::Look { question: question.clone(), seconds });
        if !tokio::task::spawn_blocking(move || asked.submit(&request, &[theirs.as_fd()])).await? {
            return answer_of_new_process(self.forker.shim(), question).await;
        }
        ours.set_nonblocking(true)?;
        let ours = UnixStream::from_std(ours)?;
        if timeout(patience / 10, ours.readable()).await.is_err() {
            let forker = self.forker.clone();
            tokio::task::spawn_blocking(move || forker.wake());
        }
        self.hear(BufReader::new(ours), question).await
    }

    async fn answer_of_last(&self, question: &PreflightRequest) -> Option<PreflightResult> {
        let (_, mut link) = self.last().take_if(|(user, _)| *user == question.user)?;
        link.write_all(&line_of(question).ok()?).await.ok()?;
        self.hear(link, question).await.ok()
    }

    async fn hear(&self, mut link: Connection, question: &PreflightRequest) -> io::Result<PreflightResult> {
        let mut said = String::new();
        link.read_line(&mut said).await?;
        let found = serde_json::from_str(&said)?;
        *self.last() = Some((question.user.clone(), link));
        Ok(found)
    }

    fn last(&self) -> MutexGuard<'_, Option<(Option<User>, Connection)>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn line_of(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line)
}

/// The process ends with this future.
async fn answer_of_new_process(shim: &[OsString], question: &PreflightRequest) -> io::Result<PreflightResult> {
    let mut command = Command::from(clean_command(&shim[0]));
    command.args(&shim[1..]).arg(PREFLIGHT_FLAG).kill_on_drop(true);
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
    let question: PreflightRequest = serde_json::from_reader(io::stdin())?;
    question.take_rights()?;
    question.answer(io::stdout())
}

impl PreflightRequest {
    /// Answers this and the next questions about the same user, in a process of its own. The kernel ends that if a look takes so
    /// many seconds.
    pub fn serve(&self, agent: &net::UnixStream, seconds: u32) -> io::Result<()> {
        // SAFETY: the default action runs no code of this program.
        unsafe { signal(Signal::SIGALRM, SigHandler::SigDfl) }?;
        alarm::set(seconds);
        self.take_rights()?;
        self.answer(agent)?;
        agent.set_read_timeout(Some(IDLE_TIMEOUT))?;
        for line in io::BufReader::new(agent).lines().map_while(Result::ok) {
            alarm::set(seconds);
            serde_json::from_str::<Self>(&line)?.answer(agent)?;
        }
        Ok(())
    }

    fn take_rights(&self) -> io::Result<()> {
        become_user(self.user.as_ref())?;
        // Its memory is the agent's, whatever fs.suid_dumpable lets the user read.
        Ok(self.user.iter().try_for_each(|_| prctl::set_dumpable(false))?)
    }

    fn answer(&self, mut to: impl Write) -> io::Result<()> {
        to.write_all(&line_of(&self.look()?)?)?;
        to.flush()
    }

    fn look(&self) -> io::Result<PreflightResult> {
        let body = v1::JobBody::decode(&*self.body).map_err(io::Error::other)?;
        let whose = (self.user.as_ref().map_or(working_dir::UNNAMED_USER, |user| &user.name), &*self.node);
        if let Some(closed) = first_inaccessible_dir(&self.attempts) {
            let why = format!("{} can't enter {} on {}, above its own directory", whose.0, closed.display(), self.node);
            return Ok(Err(UnmetRequirement { what: format!("directory {}", self.attempts.display()), why }));
        }
        Ok(match first_unmet(&body, whose, &bin_dir(&self.attempts)) {
            Some(lack) => Err(lack),
            None => Ok(mount_point(Path::new(&body.cwd))),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the answer about `asked` comes from the last process, which has the agent's rights. No other process can be made.
    async fn is_answered_by_last(asked: Option<User>, said: &str) -> bool {
        let lookers = HelperPool::new(Zygote::new(&["/no/such/program".into()]));
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        theirs.write_all(said.as_bytes()).await.unwrap();
        *lookers.last() = Some((None, BufReader::new(ours)));
        let question = PreflightRequest { user: asked, node: "n1".into(), attempts: "/".into(), body: Vec::new() };
        let answer = lookers.check(&question, Duration::from_secs(10)).await;
        assert!(!matches!(answer, ProbeResult::Silent), "no file system is to blame");
        answer.found().is_some()
    }

    #[tokio::test]
    async fn the_last_process_answers_for_its_own_user_alone() {
        let other =
            User { name: "ann".into(), uid: 7, gid: 7, groups: Vec::new(), home: "/".into(), shell: "/bin/sh".into() };
        assert!(is_answered_by_last(None, "{\"Ok\":null}\n").await);
        assert!(!is_answered_by_last(Some(other), "{\"Ok\":null}\n").await);
    }

    #[tokio::test]
    async fn a_last_process_that_is_silent_is_passed_over() {
        assert!(!is_answered_by_last(None, "").await);
    }
}
