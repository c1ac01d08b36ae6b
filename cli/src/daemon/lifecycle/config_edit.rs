//! Saves command-line options in a service's configuration file, keeping its other keys and its comments.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use clap::ArgAction;
use clap::parser::ValueSource;
use client::config::with_key;
use client::exit::{FAILURE, Failure, in_one_line};
use client::user_text::excerpt::Source;
use job_runtime::atomic_file::{Durability, PRIVATE_MODE, Replacement};
use serde_json::{Value, json};

use super::Service;
use super::config_file::{keys, without_excerpt};
use crate::daemon::join::check;

/// A validated change. Dropping it leaves the file as it was.
pub struct ConfigEdit {
    path: PathBuf,
    /// `None` = the file already has these values.
    replacement: Option<Replacement<'static>>,
}

impl ConfigEdit {
    pub fn prepare(service: Service, path: &Path, options: &[OsString]) -> Result<Self, Failure> {
        let mut source = Source::from_path(path)?;
        let before = source.text.clone();
        for (key, value) in settings(service, options)? {
            source.text = with_key(&source, &key, Some(&value)).map_err(without_excerpt)?;
        }
        let text = source.text;
        // Reports an invalid option by itself, not as a line that the file does not have.
        check(service.verb(), Path::new("/"), options)?;
        let path = path.canonicalize()?;
        let replacement = (text != before).then(|| write_beside(&path, &text)).transpose();
        let replacement = replacement.map_err(|error| cannot_write(&path, &error))?;
        let checked = service.validate_copy(replacement.as_ref().map_or(&path, Replacement::path), &path);
        checked.err().into_iter().flatten().next().map_or(Ok(Self { path, replacement }), Err)
    }

    /// Returns whether the file changed.
    pub fn commit(self) -> Result<bool, Failure> {
        let Some(replacement) = self.replacement else { return Ok(false) };
        replacement.commit(Durability::Contents).map_err(|error| cannot_write(&self.path, &error))?;
        eprintln!("Saved the options in {}.", self.path.display());
        Ok(true)
    }
}

fn cannot_write(path: &Path, error: &io::Error) -> Failure {
    Failure::new(FAILURE, format!("cannot write {}: {error}", path.display()))
}

fn write_beside(path: &Path, text: &str) -> io::Result<Replacement<'static>> {
    let (original, copy) = (path.metadata()?, Replacement::new(path, PRIVATE_MODE)?);
    fchown(copy.file(), Some(original.uid()), Some(original.gid()))?;
    copy.file().set_permissions(original.permissions())?;
    copy.file().write_all(text.as_bytes())?;
    Ok(copy)
}

/// The options as keys and values.
fn settings(service: Service, options: &[OsString]) -> Result<Vec<(String, Value)>, Failure> {
    let command = service.command();
    // The parser requires --dir, and rejects a second one: moving a service's data takes more than a new key.
    let words = [service.verb(), "--dir=/"].map(OsString::from).into_iter().chain(options.iter().cloned());
    let matches = command.clone().try_get_matches_from(words).map_err(|error| {
        Failure::usage(format!("after --: {}", in_one_line(&error))).advise(format!(
            "ares help {} lists the options; set dir in {}",
            service.verb(),
            service.file().display()
        ))
    })?;
    let setting = |option: &clap::Arg| {
        let id = option.get_id().as_str();
        matches.value_source(id).filter(|source| *source == ValueSource::CommandLine && id != "dir")?;
        let values: Vec<_> = matches.get_raw(id)?.map(|value| value.to_string_lossy()).collect();
        let value = match (option.get_action(), matches.try_get_one::<PathBuf>(id)) {
            (ArgAction::SetTrue, _) => json!(true),
            (ArgAction::Append, _) => json!(values),
            // The service has another working directory.
            (_, Ok(Some(path))) => json!(std::path::absolute(path).ok()?.to_string_lossy()),
            _ => json!(values.first()?),
        };
        Some((option.get_long()?.to_owned(), value))
    };
    Ok(keys(&command).filter_map(setting).collect())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_config_file_is_rewritten_only_for_valid_options_that_change_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        let device = "[[device]]\r\ntype = 'fpga'\r\n";
        fs::write(
            &path,
            format!("\u{feff}# ours\r\nlabel = [\r\n'a=b',\r\n] # site\r\nkeep_output = '9d'\r\n{device}"),
        )
        .unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let save = |options: &str| {
            let options: Vec<OsString> = options.split(' ').map(OsString::from).collect();
            ConfigEdit::prepare(Service::Agent, &path, &options).and_then(ConfigEdit::commit)
        };
        let options = "--label r=\"1\\ --label=s=2 --keep-output 2d --allow-root-jobs";
        assert!(save(options).unwrap());
        assert!(!save(options).unwrap());
        for (wrong, cause) in [("--keep-output 1h", "less than a day"), ("--device type=x", "table"), ("--no", "--no")]
        {
            assert!(save(wrong).unwrap_err().message.contains(cause), "{wrong}");
        }
        let text = fs::read_to_string(&path).unwrap();
        let label = r#"label = ["r=\"1\\", "s=2"] # site"#;
        let expected =
            ["# ours", "allow-root-jobs = true", label, "keep_output = \"2d\"", "[[device]]", "type = 'fpga'"];
        assert_eq!(text.lines().collect::<Vec<_>>(), expected);
        assert_eq!((path.metadata().unwrap().mode() & 0o777, dir.path().read_dir().unwrap().count()), (0o640, 1));
    }
}
