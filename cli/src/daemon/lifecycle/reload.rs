//! Reloads the configuration on SIGHUP. The log filter changes at once; other keys need a restart. An agent restarts
//! itself, since its jobs survive, while a replica only logs the keys.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use client::exit::{FAILURE, Failure};
use client::output::logging;
use job_runtime::atomic_file::{self, Durability};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::spawn_blocking;

use super::{ExpandedArgs, File, completed_anew, expand_args, rollback};

/// The key that changes while the service runs.
const LOG: &str = "log";
/// The copy of an agent's former settings, in its directory.
const FORMER: &str = "former-settings.toml";

pub struct Reload {
    hangup: Signal,
    words: Vec<OsString>,
    /// The configuration at startup.
    before: File,
}

impl Reload {
    /// `None`: the service has no file, or the signal means that its terminal was closed. Must be called within a runtime.
    pub fn of_this_service(has_file: bool) -> Result<Option<Self>, Failure> {
        if !has_file || io::stdin().is_terminal() {
            return Ok(None);
        }
        let hangup = signal(SignalKind::hangup())?;
        let words: Vec<OsString> = std::env::args_os().collect();
        let Some(before) = expand_args(&words)?.file else { return Ok(None) };
        for remark in before.warnings() {
            tracing::warn!(file = %before.path().display(), "{remark}");
        }
        if rollback::fallback_copy().is_some() {
            tracing::error!(
                "the service failed to start with {} and is using its previous configuration: correct the file \
                 and reload",
                before.path().display()
            );
        }
        Ok(Some(Self { hangup, words, before }))
    }

    /// Waits for changes that need a restart, and returns their keys. An invalid file changes nothing.
    pub async fn needed(&mut self) -> Vec<String> {
        while self.hangup.recv().await.is_some() {
            let (words, before) = (self.words.clone(), self.before.clone());
            // Account lookups may block for long.
            let read = spawn_blocking(move || read(&words, &before)).await;
            match read.unwrap_or_else(|error| Err(vec![Failure::new(FAILURE, error.to_string())])) {
                Ok(keys) if keys.is_empty() => {}
                Ok(keys) => return keys,
                Err(mistakes) => {
                    for Failure { message, advice, .. } in mistakes {
                        tracing::error!("reload rejected, invalid configuration: {message}. {advice}");
                    }
                }
            }
        }
        std::future::pending().await
    }

    pub fn path(&self) -> std::path::Display<'_> {
        self.before.path().display()
    }

    /// Saves the current settings in `dir` for a rollback, and returns the path.
    pub async fn keep_former(&self, dir: &Path) -> io::Result<PathBuf> {
        let (text, path) = (self.before.text().to_owned(), dir.join(FORMER));
        let keep = move || atomic_file::write_private(&path, text.as_bytes(), Durability::Unsynced).map(|()| path);
        spawn_blocking(keep).await.map_err(io::Error::other)?
    }
}

/// Applies the live settings and returns the other changed keys, or all errors in the file.
fn read(words: &[OsString], before: &File) -> Result<Vec<String>, Vec<Failure>> {
    let ExpandedArgs { words, file } = completed_anew(words).map_err(|failure| vec![failure])?;
    let Some(file) = file else { return Ok(Vec::new()) };
    let cli = file.parse(words)?;
    let mut keys = before.differences(&file);
    logging::set_filter(&cli.global.log);
    let path = file.path().display();
    tracing::info!(file = %path, log = cli.global.log, ?keys, "configuration reloaded; these keys have changed since startup");
    keys.retain(|key| key != LOG);
    Ok(keys)
}
