//! Runs preflight checks in a helper process, as the job's user. On a hung file system the first lookup of a name
//! blocks all later ones uninterruptibly, so a job's processes could not be killed. Unlike a thread, a process can be
//! killed alone, which frees the others.

use std::io::{self, BufRead, Write};
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::alarm;
use proto::{Message, v1};
use serde::{Deserialize, Serialize};

use super::fs_probe::first_inaccessible_dir;
use super::mounts::mount_point;
use super::requirements::{UnmetRequirement, first_unmet};
use crate::ipc::record::User;
use crate::job::ares_on_path::bin_dir;
use crate::job::working_dir;
use crate::sys::credentials::Credentials;

/// How long a helper waits for another request. A new helper delays a task by a few milliseconds, which matters only
/// for tasks shorter than this.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Where the file system of the job's directory is mounted, or the first thing that is missing.
pub type PreflightResult = Result<Option<PathBuf>, UnmetRequirement>;

#[derive(Clone, Serialize, Deserialize)]
pub struct PreflightRequest {
    /// `None` = the agent's own.
    pub user: Option<User>,
    /// This node's name.
    pub node: String,
    /// The directory of all attempts.
    pub attempts: PathBuf,
    /// A [`v1::JobBody`], as on the wire.
    pub body: Vec<u8>,
}

pub fn line_of(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line)
}

/// The helper's entry point: reads a request from stdin, and prints the result.
pub fn main() -> io::Result<()> {
    let question: PreflightRequest = serde_json::from_reader(io::stdin())?;
    question.take_rights()?;
    question.answer(io::stdout())
}

impl PreflightRequest {
    /// Serves this request and later ones for the same user. SIGALRM kills the process if a check takes `seconds`.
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
        self.user.iter().try_for_each(|user| Credentials::from(user).assume())
    }

    fn answer(&self, mut to: impl Write) -> io::Result<()> {
        to.write_all(&line_of(&self.look()?)?)?;
        to.flush()
    }

    fn look(&self) -> io::Result<PreflightResult> {
        let mut body = v1::JobBody::decode(&*self.body).map_err(io::Error::other)?;
        // The job's PATH may have directories below the home.
        if let Some(home) = self.user.as_ref().map(|user| user.home.clone()).or_else(std::env::home_dir) {
            body.env.entry("HOME".to_owned()).or_insert_with(|| home.display().to_string());
        }
        let whose = (self.user.as_ref().map_or(working_dir::UNNAMED_USER, |user| &user.name), &*self.node);
        if let Some(closed) = first_inaccessible_dir(&self.attempts) {
            let why = format!(
                "{} cannot enter {} on {}, a parent of the job's directory",
                whose.0,
                closed.display(),
                self.node
            );
            return Ok(Err(UnmetRequirement { what: format!("directory {}", self.attempts.display()), why }));
        }
        Ok(match first_unmet(&body, whose, &bin_dir(&self.attempts)) {
            Some(lack) => Err(lack),
            None => Ok(mount_point(Path::new(&body.cwd))),
        })
    }
}
