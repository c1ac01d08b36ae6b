//! The files of a replica on this machine that client commands read.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use proto::Secret;
use trust::Ca;

use crate::exit::{FAILURE, Failure};
use crate::global::Global;
use crate::user_text::excerpt::Source;

/// The text of a file that a replica keeps for others in its directory, such as its `env`.
pub fn read(dir: &Path, name: &str) -> Result<String, Failure> {
    let path = dir.join(name);
    fs::read_to_string(&path).map_err(|error| unread(&path, &error))
}

/// Points `global` at the cluster of the replica in `dir`, and returns its join token and CA.
pub fn use_cluster(dir: &Path, global: &mut Global) -> Result<(Secret, Option<Ca>), Failure> {
    let env = read(dir, "env")?;
    let value = |name: &str| {
        let value = env.lines().find_map(|line| line.strip_prefix("export ")?.strip_prefix(name)?.strip_prefix('='));
        value.unwrap_or_default().to_owned()
    };
    global.server = value("ARES_SERVER").split(',').map(str::to_owned).collect();
    global.cluster_id = value("ARES_CLUSTER");
    Ok((value("ARES_JOIN_TOKEN").into(), value("ARES_CA").parse().ok()))
}

/// Why a replica's file can't be read, and what to type.
fn unread(path: &Path, error: &io::Error) -> Failure {
    let advice = match error.kind() {
        ErrorKind::PermissionDenied => "it belongs to the replica: run the command with sudo, or as the replica's user",
        ErrorKind::NotFound => "--dir must be a local replica's directory, as passed to ares server --dir",
        _ => "",
    };
    Failure::new(FAILURE, format!("{}: {error}", path.display())).advise(advice)
}

/// The default configuration file of `ares server` or `ares agent`.
pub fn service_file(command: &str) -> PathBuf {
    PathBuf::from(format!("/etc/ares/{command}.toml"))
}

/// The data directory in a service's configuration file, if the user may read the file.
pub fn data_dir(config: &Path) -> Option<PathBuf> {
    setting(config, "dir").map(PathBuf::from)
}

/// A string in a service's configuration file, if the user may read the file.
pub fn setting(config: &Path, key: &str) -> Option<String> {
    list_setting(config, key).into_iter().next()
}

/// Like [`setting`], for a key that takes a string or a list of them.
pub fn list_setting(config: &Path, key: &str) -> Vec<String> {
    let source = Source::from_path(config).unwrap_or_default();
    let entry = crate::config::parse(&source).unwrap_or_default().into_iter().find(|entry| entry.name() == key);
    entry.and_then(|entry| crate::config::scalars(key, &entry.value).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_an_unreadable_replica_directory_suggests_a_fix() {
        let advice = |kind: ErrorKind| unread(Path::new("/r1/env"), &kind.into()).advice;
        assert!(advice(ErrorKind::PermissionDenied).contains("with sudo"));
        assert!(advice(ErrorKind::NotFound).starts_with("--dir must be a local replica's directory"));
    }
}
