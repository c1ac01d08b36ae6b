//! The user's own settings for `ares config`, in a small TOML file. Variables override the file, and options override
//! both.

use std::path::{Path, PathBuf};
use std::{fs, io};

use job_runtime::atomic_file::{self, DEFAULT_MODE, Durability};
use serde::Deserialize;

use crate::config;
use crate::exit::{FAILURE, Failure, NOT_FOUND};
use crate::user_text::excerpt::Source;

/// The keys of the file, in display order. Keys of later releases are ignored and left in the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Settings {
    start: Option<String>,
    export: Option<String>,
    server: Option<String>,
    ca: Option<String>,
}

/// Where jobs start that name no directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// In the user's current directory.
    Here,
    /// In a fresh directory.
    Fresh,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Key {
    /// Working directory for jobs without --chdir: `here` (the current one) or `fresh` (a new one)
    Start,
    /// Environment variables to pass to jobs, as with --export
    Export,
    /// Replica addresses, as with --server
    Server,
    /// CA of a secure cluster: the value of ARES_CA in a replica's DIR/env
    Ca,
}

impl Key {
    pub const ALL: [Key; 4] = [Key::Start, Key::Export, Key::Server, Key::Ca];

    pub fn name(self) -> &'static str {
        match self {
            Key::Start => "start",
            Key::Export => "export",
            Key::Server => "server",
            Key::Ca => "ca",
        }
    }

    /// The variable that overrides the file.
    pub fn variable(self) -> &'static str {
        match self {
            Key::Start => "ARES_START",
            Key::Export => "ARES_EXPORT",
            Key::Server => "ARES_SERVER",
            Key::Ca => "ARES_CA",
        }
    }

    /// The variable's value, if it overrides the file. An empty ARES_CA does, since an open cluster's DIR/env sets
    /// that.
    pub fn variable_value(self) -> Option<String> {
        std::env::var(self.variable()).ok().filter(|value| !value.is_empty() || self == Key::Ca)
    }
}

impl Settings {
    /// The user's settings; empty without a file.
    pub fn load() -> Result<Self, Failure> {
        match path() {
            Some(path) => read(&path),
            None => Ok(Self::default()),
        }
    }

    pub fn get(&self, key: Key) -> Option<&str> {
        let value = match key {
            Key::Start => &self.start,
            Key::Export => &self.export,
            Key::Server => &self.server,
            Key::Ca => &self.ca,
        };
        value.as_deref().filter(|value| !value.is_empty())
    }
}

/// The variable's value, else the user's, else the site's.
pub fn chosen(key: Key) -> Result<Option<String>, Failure> {
    match key.variable_value() {
        Some(value) => Ok(Some(value).filter(|value| !value.is_empty())),
        None => Ok(Settings::load()?.get(key).map(str::to_owned).or_else(|| site_default(key))),
    }
}

/// Names the replicas for all users of this machine; `ares setup` writes it.
pub const SYSTEM_FILE: &str = "/etc/ares/client.toml";

/// The replicas in [`SYSTEM_FILE`], comma-separated.
pub fn system_servers() -> Option<String> {
    system_value(Key::Server)
}

fn system_value(key: Key) -> Option<String> {
    let settings = read(Path::new(SYSTEM_FILE)).inspect_err(|failure| eprintln!("ares: {}.", failure.message)).ok()?;
    settings.get(key).map(str::to_owned)
}

/// The job defaults that depend on the submitter's machine, and so are in [`SYSTEM_FILE`] and not in the cluster.
pub fn site_default(key: Key) -> Option<String> {
    // The directory may be closed to users.
    let is_readable = matches!(key, Key::Start | Key::Export) && Path::new(SYSTEM_FILE).exists();
    is_readable.then(|| system_value(key)).flatten()
}

/// The user's rule for jobs that name no directory, if there is one.
pub fn start() -> Result<Option<Start>, Failure> {
    chosen(Key::Start)?.as_deref().map(parse_start).transpose()
}

pub fn parse_start(text: &str) -> Result<Start, Failure> {
    match text {
        "here" => Ok(Start::Here),
        "fresh" => Ok(Start::Fresh),
        _ => Err(Failure::usage(format!("{text:?} is not a valid start mode (ARES_START, ares config start)"))
            .advise("use here or fresh")),
    }
}

/// A warning if the user's file is empty: a full disk may have lost its settings, such as the cluster's address.
pub fn emptied() -> Option<String> {
    path().and_then(|path| warning_if_empty(&path))
}

fn warning_if_empty(path: &Path) -> Option<String> {
    let is_empty = fs::metadata(path).is_ok_and(|found| found.is_file() && found.len() == 0);
    is_empty.then(|| {
        format!(
            "{} is empty, possibly because of a full disk or quota. Set your cluster again with ares config server \
             HOST:PORT, or delete the file",
            path.display()
        )
    })
}

pub fn path() -> Option<PathBuf> {
    let of = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let config = of("XDG_CONFIG_HOME").or_else(|| Some(of("HOME")?.join(".config")))?;
    Some(config.join("ares/config.toml"))
}

fn read(path: &Path) -> Result<Settings, Failure> {
    config::deserialize(&source(path)?).map_err(|failure| failure.advise("correct that file, or remove it"))
}

/// Empty if the file does not exist.
fn source(path: &Path) -> Result<Source, Failure> {
    Source::from_path(path)
        .or_else(|failure| if failure.code == NOT_FOUND { Ok(Source::default()) } else { Err(failure) })
}

/// The text of a settings file with this value; an empty one removes the key.
pub fn edited(path: &Path, key: Key, value: &str) -> Result<String, Failure> {
    read(path)?;
    let value = (!value.is_empty()).then(|| serde_json::Value::from(value));
    config::with_key(&source(path)?, key.name(), value.as_ref())
}

/// Sets a key in the user's file; an empty value removes it.
pub fn set(key: Key, value: &str) -> Result<(), Failure> {
    let path = path().ok_or_else(|| {
        Failure::new(FAILURE, "cannot find a directory to store your settings").advise("set HOME or XDG_CONFIG_HOME")
    })?;
    let text = edited(&path, key, value)?;
    let failed = |error: io::Error| Failure::new(FAILURE, format!("cannot write {}: {error}", path.display()));
    path.parent().map_or(Ok(()), fs::create_dir_all).map_err(failed)?;
    if text.is_empty() {
        // An empty file would look like one that lost its content.
        return match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(error)),
            _ => Ok(()),
        };
    }
    atomic_file::write(&path, text.as_bytes(), DEFAULT_MODE, Durability::Unsynced).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_config_file_causes_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        assert_eq!(warning_if_empty(&path), None);
        fs::write(&path, "").unwrap();
        assert!(warning_if_empty(&path).unwrap().starts_with(&format!("{} is empty", path.display())));
        fs::write(&path, "# none\n").unwrap();
        assert_eq!(warning_if_empty(&path), None);
    }

    #[test]
    fn a_malformed_config_file_is_reported_with_path_and_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        assert_eq!(read(&path).unwrap(), Settings::default());
        fs::write(&path, "start = here\n").unwrap();
        let failure = read(&path).unwrap_err();
        assert!(failure.message.starts_with(&format!("{}, line 1", path.display())), "{}", failure.message);
    }
}
