//! The user's own settings for `ares config`, in a small TOML file. Variables override the file, and options override
//! both.

use std::path::{Path, PathBuf};
use std::{fs, io};

use job_runtime::atomic_file::{self, DEFAULT_MODE, Durability};
use serde::Deserialize;

use crate::exit::{FAILURE, Failure};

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

    /// The variable's value, if it goes before the file. An empty ARES_CA does: DIR/env of an open cluster has it.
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

/// The variable's value, else the file's.
pub fn chosen(key: Key) -> Result<Option<String>, Failure> {
    match key.variable_value() {
        Some(value) => Ok(Some(value).filter(|value| !value.is_empty())),
        None => Ok(Settings::load()?.get(key).map(str::to_owned)),
    }
}

/// Names the replicas for all users of this machine; `ares setup` writes it.
pub const SYSTEM_FILE: &str = "/etc/ares/client.toml";

/// The replicas in [`SYSTEM_FILE`], comma-separated.
pub fn system_servers() -> Option<String> {
    let settings = read(Path::new(SYSTEM_FILE)).inspect_err(|failure| eprintln!("ares: {}.", failure.message)).ok()?;
    settings.get(Key::Server).map(str::to_owned)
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

/// A warning if the user's file is empty: a full disk may have taken what it said, such as the cluster to ask.
pub fn emptied() -> Option<String> {
    path().and_then(|path| told_if_empty(&path))
}

fn told_if_empty(path: &Path) -> Option<String> {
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
    parse(&text_of(path)?).map_err(|error| {
        let what = error.lines().last().unwrap_or_default().to_owned();
        Failure::usage(format!("cannot read {}: {what}", path.display())).advise("correct that file, or remove it")
    })
}

fn parse(text: &str) -> Result<Settings, String> {
    toml::from_str(text).map_err(|error| error.to_string())
}

fn text_of(path: &Path) -> Result<String, Failure> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(Failure::new(FAILURE, format!("cannot read {}: {error}", path.display()))),
    }
}

/// Sets a key in the user's file; an empty value removes it.
pub fn set(key: Key, value: &str) -> Result<(), Failure> {
    let path = path().ok_or_else(|| {
        Failure::new(FAILURE, "cannot find a directory to store your settings").advise("set HOME or XDG_CONFIG_HOME")
    })?;
    read(&path)?;
    let text = with(&text_of(&path)?, key, value);
    let kept = parse(&text).ok().filter(|kept| kept.get(key).unwrap_or_default() == value);
    if kept.is_none() {
        return Err(Failure::usage(format!("cannot store {:?} in {}", value, path.display())));
    }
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

/// The file's text with this value. The value goes first, since after a table's header it would belong to that table.
/// Comments stay.
fn with(text: &str, key: Key, value: &str) -> String {
    let is_key = |line: &&str| line.split_once('=').is_some_and(|(name, _)| name.trim() == key.name());
    // A JSON string is also a valid TOML string.
    let own = (!value.is_empty()).then(|| format!("{} = {}", key.name(), serde_json::Value::from(value)));
    let others = text.lines().filter(|line| !is_key(line)).map(str::to_owned);
    own.into_iter().chain(others).map(|line| line + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_set_and_the_rest_stays() {
        let text = with("# mine\nexport = \"none\"\nlater = 3\n[more]\nx = 1\n", Key::Server, "a:1,b:2");
        assert_eq!(text, "server = \"a:1,b:2\"\n# mine\nexport = \"none\"\nlater = 3\n[more]\nx = 1\n");
        let settings = parse(&text).unwrap();
        assert_eq!((settings.get(Key::Server), settings.get(Key::Export)), (Some("a:1,b:2"), Some("none")));
        let text = with(&with(&text, Key::Export, "A \"b\" \\ c"), Key::Server, "");
        assert_eq!(parse(&text).unwrap().get(Key::Export), Some("A \"b\" \\ c"));
        assert_eq!(parse(&text).unwrap().get(Key::Server), None);
        assert!(text.contains("# mine\n") && text.contains("later = 3\n"), "{text}");
    }

    #[test]
    fn a_file_that_lost_its_content_is_told() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        assert_eq!(told_if_empty(&path), None);
        fs::write(&path, "").unwrap();
        assert!(told_if_empty(&path).unwrap().starts_with(&format!("{} is empty", path.display())));
        fs::write(&path, "# none\n").unwrap();
        assert_eq!(told_if_empty(&path), None);
    }

    #[test]
    fn a_damaged_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        assert_eq!(read(&path).unwrap(), Settings::default());
        fs::write(&path, "start = here\n").unwrap();
        let failure = read(&path).unwrap_err();
        assert!(failure.message.starts_with(&format!("cannot read {}: ", path.display())), "{}", failure.message);
    }
}
