//! A service's configuration file, such as /etc/ares/agent.toml, with a key for each option of its command. The file's
//! settings are appended to the command line unless an option or variable overrides them, so one parser validates both
//! and no option can be forgotten.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, CommandFactory, Parser};
use client::config::{self, Table, Value};
use client::exit::{Failure, in_one_line};
use client::job_sources::command_line::overrides;
use client::user_text::excerpt::Source;

use super::rollback;
use crate::Cli;
use crate::suggestions::advice_for_removed_agent_option;

/// Options that cannot be set in the file.
const NO_KEYS: [&str; 3] = ["config", "help", "version"];
/// Options for a replica's first start only. Later starts omit them and use the data directory.
const FIRST_START: [&str; 3] = ["bootstrap", "secure", "join"];
const SECRET: &str = "join-token";
const DIR: &str = "dir";
/// The option whose value may be written as a table.
const DEVICE: &str = "device";

/// A command that runs as a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    Server,
    Agent,
}

impl Service {
    pub const ALL: [Self; 2] = [Self::Server, Self::Agent];

    pub fn verb(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
        }
    }

    /// The file that is read if the command line names neither a file nor a directory.
    pub fn file(self) -> PathBuf {
        client::connect::local_replica::service_file(self.verb())
    }

    /// The service that a file is for, by its name.
    pub fn of_file(path: &Path) -> Result<Self, Failure> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        Self::ALL.into_iter().find(|service| name.contains(service.verb())).ok_or_else(|| {
            Failure::usage(format!("cannot tell whether {} configures ares server or ares agent", path.display()))
                .advise("include server or agent in the file name")
        })
    }

    /// Validates a file as far as possible without starting the service. Returns its warnings, or all its errors.
    pub fn validate(self, path: &Path) -> Result<Vec<String>, Vec<Failure>> {
        self.validate_copy(path, path)
    }

    /// The same for a copy that is to replace the file at `path`.
    pub(super) fn validate_copy(self, copy: &Path, path: &Path) -> Result<Vec<String>, Vec<Failure>> {
        let (file, mut mistakes) = File::scan(copy, path, self).map_err(|failure| vec![failure])?;
        let mut remarks = file.warnings();
        let mut words: Vec<OsString> =
            ["ares", self.verb()].map(OsString::from).into_iter().chain(file.words()).collect();
        if !file.has(DIR) {
            remarks.push(format!("it does not set {DIR}, so the service's command line must"));
            words.extend([format!("--{DIR}").into(), "/".into()]);
        }
        mistakes.extend(file.parse(words).err().into_iter().flatten());
        if mistakes.is_empty() { Ok(remarks) } else { Err(mistakes) }
    }

    /// The service's command, with the options of every command.
    pub fn command(self) -> clap::Command {
        let mut all = Cli::command();
        all.build();
        all.find_subcommand(self.verb()).cloned().expect("each service is a command")
    }
}

/// One option's value in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Setting {
    span: Range<usize>,
    /// As it would be typed, such as `--label=rack=r1`.
    words: Vec<String>,
}

/// The settings of a file, by the names of their options.
#[derive(Clone, Debug)]
pub struct File {
    path: PathBuf,
    source: Source,
    settings: BTreeMap<String, Setting>,
    /// Keys that were for the first start alone, with their lines.
    over: Vec<(&'static str, usize)>,
}

impl File {
    /// Rejects invalid TOML, unknown keys and wrong value types; the option parser checks the rest. Reads `copy` in
    /// place of `path`.
    fn read(copy: &Path, path: &Path, service: Service) -> Result<Self, Failure> {
        let (file, mistakes) = Self::scan(copy, path, service)?;
        mistakes.into_iter().next().map_or(Ok(file), Err)
    }

    /// Returns the copy's settings and every error that [`Self::read`] would report. Fails on invalid TOML.
    fn scan(copy: &Path, path: &Path, service: Service) -> Result<(Self, Vec<Failure>), Failure> {
        let source = Source { name: path.display().to_string(), ..Source::from_path(copy)? };
        let command = service.command();
        let options: Vec<&Arg> = keys(&command).collect();
        let (mut settings, mut mistakes) = (BTreeMap::new(), Vec::new());
        for entry in config::parse(&source).map_err(without_excerpt)? {
            let (name, span) = (entry.name(), entry.span());
            let words = entry.option(&source, &options, service.verb()).and_then(|option| {
                words_of(option, &name, &entry.value).map_err(|message| source.error_at(&span, message))
            });
            match words {
                Ok(_) if settings.contains_key(&name) => mistakes.push(without_excerpt(entry.duplicate(&source))),
                Ok(words) => drop(settings.insert(name, Setting { span, words })),
                Err(failure) => mistakes.push(without_excerpt(match advice_for_removed_agent_option(&name) {
                    Some(advice) => failure.advise(advice),
                    None => failure,
                })),
            }
        }
        Ok((Self { path: path.to_owned(), source, settings, over: Vec::new() }, mistakes))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn text(&self) -> &str {
        &self.source.text
    }

    pub fn has(&self, key: &str) -> bool {
        self.settings.contains_key(key)
    }

    /// The equivalent command-line arguments.
    pub fn words(&self) -> impl Iterator<Item = OsString> {
        self.settings.values().flat_map(|setting| &setting.words).map(OsString::from)
    }

    /// The keys that differ or are in only one file. First-start keys are ignored: they do not affect a running
    /// service.
    pub fn differences(&self, other: &Self) -> Vec<String> {
        let words = |file: &Self, key: &String| file.settings.get(key).map(|setting| setting.words.clone());
        let mut keys: Vec<&String> = self.settings.keys().chain(other.settings.keys()).collect();
        keys.retain(|key| !FIRST_START.contains(&key.as_str()));
        keys.sort();
        keys.dedup();
        keys.into_iter().filter(|key| words(self, key) != words(other, key)).cloned().collect()
    }

    /// Adds the file location to a parser error, if it concerns one of the file's settings.
    pub fn locate_error(&self, error: &clap::Error) -> Option<Failure> {
        Some(self.placed(self.refused(error)?, &in_one_line(error)))
    }

    fn placed(&self, setting: &Setting, what: &str) -> Failure {
        without_excerpt(self.source.error_at(&setting.span, what))
    }

    /// The setting that the parser refuses.
    fn refused(&self, error: &clap::Error) -> Option<&Setting> {
        config::refused_options(error).find_map(|name| self.settings.get(name))
    }

    /// Parses and validates a command line that includes this file's arguments, and reports all errors.
    pub fn parse(&self, mut words: Vec<OsString>) -> Result<Cli, Vec<Failure>> {
        let mut mistakes = Vec::new();
        let cli = loop {
            let error = match Cli::try_parse_from(&words) {
                Ok(cli) => break cli,
                Err(error) => error,
            };
            let all = words.len();
            if let Some(setting) = self.refused(&error) {
                mistakes.push(self.placed(setting, &in_one_line(&error)));
                // The parser names one mistake at a time.
                words.retain(|word| !setting.words.iter().any(|own| word.to_str() == Some(own.as_str())));
            } else {
                mistakes.push(Failure::usage(in_one_line(&error)).about(&self.path.display().to_string()));
            }
            if words.len() == all {
                return Err(mistakes);
            }
        };
        mistakes.extend(cli.command.validate(&cli.global).into_iter().map(|mistake| self.found(mistake)));
        if mistakes.is_empty() { Ok(cli) } else { Err(mistakes) }
    }

    /// Adds the location in this file to an error.
    fn found(&self, mistake: Failure) -> Failure {
        let option = mistake.message.split([' ', ':']).next().and_then(|word| word.strip_prefix("--"));
        match option.and_then(|name| self.settings.get(name)) {
            Some(setting) => Failure { message: self.placed(setting, &mistake.message).message, ..mistake },
            None => mistake.about(&self.path.display().to_string()),
        }
    }

    /// Warnings about a valid file.
    pub fn warnings(&self) -> Vec<String> {
        let over = self.over.iter().map(|(key, line)| {
            format!(
                "line {line}: {key} is only for the first start. Remove it: if the disk ever failed to mount, \
                 the replica would start over in an empty directory"
            )
        });
        let mut remarks: Vec<String> = over.collect();
        let mode = std::fs::metadata(&self.path).map_or(0, |found| found.permissions().mode());
        if self.has(SECRET) && mode & 0o004 != 0 {
            remarks.push(format!("all local users can read {SECRET} in it: chmod o= {}", self.path.display()));
        }
        remarks
    }

    fn directory(&self) -> Option<PathBuf> {
        Some(self.settings.get(DIR)?.words.first()?.strip_prefix("--dir=")?.into())
    }
}

/// The options that are keys.
pub(super) fn keys(command: &clap::Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|option| option.get_long().is_some_and(|name| !NO_KEYS.contains(&name)))
}

/// A line may hold the join token, and a service's errors go to its log.
pub(super) fn without_excerpt(failure: Failure) -> Failure {
    Failure { excerpt: String::new(), ..failure }
}

/// Converts a value to arguments. A device may be a table.
fn words_of(option: &Arg, name: &str, value: &Value<'_>) -> Result<Vec<String>, String> {
    match value {
        Value::Table(table) if name == DEVICE => declared(table).map(|word| vec![word]),
        Value::Array(values) if name == DEVICE => {
            let words = values.iter().map(|value| words_of(option, name, value.get_ref()));
            Ok(words.collect::<Result<Vec<_>, _>>()?.concat())
        }
        value => config::flags(option, value),
    }
}

/// The word for a `[[device]]`: `--device=count=2,type=fpga`. A key with several values is repeated, and a list of
/// numbers among these is joined: `linked=0+1`.
fn declared(table: &Table<'_>) -> Result<String, String> {
    let mut words = Vec::new();
    for (key, value) in table {
        let key = key.get_ref();
        let values = match value.get_ref() {
            Value::Array(values) => values.iter().map(|value| value.get_ref()).collect(),
            value => vec![value],
        };
        for value in values {
            words.push(match value {
                Value::String(text) if !text.contains(',') => format!("{key}={text}"),
                Value::Integer(number) => format!("{key}={number}"),
                Value::Array(group) if key == "linked" => {
                    let number = |value: &Value<'_>| value.as_integer().map(ToString::to_string);
                    let numbers: Option<Vec<String>> = group.iter().map(|value| number(value.get_ref())).collect();
                    let wrong = || format!("{key} of a {DEVICE} must be lists of numbers, such as [[0, 1], [2, 3]]");
                    format!("{key}={}", numbers.ok_or_else(wrong)?.join("+"))
                }
                _ => return Err(format!("{key} of a {DEVICE} must be a number or a string without commas")),
            });
        }
    }
    words.sort_unstable();
    Ok(format!("--{DEVICE}={}", words.join(",")))
}

/// A command line with what the service's file adds to it.
pub struct ExpandedArgs {
    pub words: Vec<OsString>,
    /// What the file adds; `None`: no file is read.
    pub file: Option<File>,
}

/// Adds the file's settings to the command line. An agent may fall back to its previous file: see [`rollback`].
pub fn expand_args(typed: &[OsString]) -> Result<ExpandedArgs, Failure> {
    complete(typed, rollback::fallback_copy())
}

/// Like [`expand_args`], but always reads the current file.
pub fn completed_anew(typed: &[OsString]) -> Result<ExpandedArgs, Failure> {
    complete(typed, None)
}

/// `copy`: what is read in place of the service's file. With `--dir` and without `--config` no file is read: the machine's own file is not
/// that of a replica or an agent in another directory.
fn complete(typed: &[OsString], copy: Option<PathBuf>) -> Result<ExpandedArgs, Failure> {
    let as_typed = || ExpandedArgs { words: typed.to_vec(), file: None };
    // Other commands need not be parsed twice.
    if !Service::ALL.iter().any(|service| typed.iter().any(|word| word == service.verb())) {
        return Ok(as_typed());
    }
    // Mistakes of the user are left to the parser that comes next.
    let Ok(matches) = Cli::command().ignore_errors(true).try_get_matches_from(typed) else { return Ok(as_typed()) };
    let Some((verb, given)) = matches.subcommand() else { return Ok(as_typed()) };
    let Some(service) = Service::ALL.into_iter().find(|service| service.verb() == verb) else { return Ok(as_typed()) };
    let (named, dir) = (given.get_one::<PathBuf>("config"), given.get_one::<PathBuf>("dir"));
    let usual = || Some(service.file()).filter(|path| dir.is_none() && path.exists());
    let Some(path) = named.cloned().or_else(usual) else { return Ok(as_typed()) };
    let mut file = File::read(copy.as_deref().unwrap_or(&path), &path, service)?;
    if service == Service::Server {
        leave_first_start(&mut file, given, dir);
    }
    let command = service.command();
    let explicit: Vec<&Arg> = command.get_arguments().filter(|option| is_explicit(given, option)).collect();
    file.settings.retain(|name, _| {
        let option = keys(&command).find(|option| option.get_long() == Some(name.as_str()));
        option.is_some_and(|option| !explicit.iter().any(|explicit| overrides(&command, explicit, option)))
    });
    let path = named.is_none().then(|| [OsString::from("--config"), path.into()]).into_iter().flatten();
    let words = typed.iter().cloned().chain(path).chain(file.words()).collect();
    Ok(ExpandedArgs { words, file: Some(file) })
}

/// Whether the command line or a non-empty variable sets this option.
fn is_explicit(given: &ArgMatches, option: &Arg) -> bool {
    match given.value_source(option.get_id().as_str()) {
        Some(ValueSource::CommandLine) => true,
        Some(ValueSource::EnvVariable) => {
            option.get_env().and_then(std::env::var_os).is_some_and(|value| !value.is_empty())
        }
        _ => false,
    }
}

/// Drops the first-start settings if the command line has one or the data directory is initialized.
fn leave_first_start(file: &mut File, given: &ArgMatches, dir: Option<&PathBuf>) {
    let is_typed = FIRST_START.iter().any(|name| given.value_source(name) == Some(ValueSource::CommandLine));
    let has_begun =
        dir.cloned().or_else(|| file.directory()).is_some_and(|dir| raft_node::data_dir::identity::has_begun(&dir));
    if !is_typed && !has_begun {
        return;
    }
    for name in FIRST_START {
        let Some(Setting { span, .. }) = file.settings.remove(name).filter(|setting| !setting.words.is_empty()) else {
            continue;
        };
        if has_begun && name != "secure" {
            file.over.push((name, file.source.line_of(span.start)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    fn file_of(text: &[u8]) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("own.toml");
        std::fs::write(&path, text).expect("a file");
        (dir, path)
    }

    fn refused(text: &str, service: Service) -> String {
        let (_dir, path) = file_of(text.as_bytes());
        let failure = File::read(&path, &path, service).expect_err(text);
        format!("{} {}", failure.message.replace(&path.display().to_string(), "FILE"), failure.advice)
    }

    fn words(line: &str, path: &Path) -> Vec<OsString> {
        let words = shlex::split(&line.replace("FILE", &path.display().to_string())).expect("whole quotes");
        ["ares".to_owned()].into_iter().chain(words).map(OsString::from).collect()
    }

    /// A new option needs nothing to be a key.
    #[test]
    fn every_daemon_option_is_a_config_file_key() {
        for service in Service::ALL {
            let command = service.command();
            let options: Vec<&Arg> = keys(&command).collect();
            assert!(options.len() >= 12, "{service:?}");
            for option in options {
                let name = option.get_long().expect("a key has a name");
                let value = if option.get_action().takes_values() { "\"1\"" } else { "true" };
                let (_dir, path) = file_of(format!("{} = {value}\n", name.replace('-', "_")).as_bytes());
                let file = File::read(&path, &path, service).unwrap_or_else(|failure| panic!("{}", failure.message));
                assert_eq!(file.words().count(), 1, "{name}");
            }
        }
    }

    #[test]
    fn config_errors_include_their_line() {
        for (text, wanted) in [
            ("dir = \"/d\"\nlisen = \"a:1\"\n", "FILE, line 2, column 1: unknown key \"lisen\" did you mean listen?"),
            (
                "# all\r\n\r\nlabels = [\"a=b\"]\r\n",
                "FILE, line 3, column 1: unknown key \"labels\" did you mean label?",
            ),
            ("zzz = 1\n", "ares help agent"),
            ("config = \"other\"\n", "unknown key \"config\""),
            ("listen = 10.0.0.5:7500\n", "FILE, line 1, "),
            ("listen = 10.0.0.5:7500\n", "with strings in straight quotes"),
            ("\ninsecure = \"yes\"\n", "FILE, line 2, column 1: insecure must be true or false, without quotes"),
            ("listen = [\"a:1\", \"b:1\"]\n", "listen must be a single value, such as listen = \"...\""),
            ("label = { rack = \"r1\" }\n", "label must be a list of strings"),
            ("run-as = \"a\"\nrun_as = \"b\"\n", "line 2, column 1: duplicate key \"run_as\""),
        ] {
            let error_text = refused(text, Service::Agent);
            assert!(error_text.contains(wanted), "{text:?}: {error_text}");
        }
    }

    #[test]
    fn config_file_may_have_crlf_a_bom_or_utf16() {
        let text = "listen = \"gpu1:7500\"\r\nlabel = [\"rack=r1\", \"ssd=yes\"]\r\ntimeout = 9\r\nallow_root_jobs = false\r\n";
        let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes().to_vec(), format!("\u{feff}{text}").into_bytes(), utf16] {
            let (_dir, path) = file_of(&bytes);
            let file = File::read(&path, &path, Service::Agent).unwrap_or_else(|failure| panic!("{}", failure.message));
            let wanted = ["--label=rack=r1", "--label=ssd=yes", "--listen=gpu1:7500", "--timeout=9"];
            assert_eq!(file.words().collect::<Vec<_>>(), wanted.map(OsString::from));
        }
    }

    #[test]
    fn device_tables_become_device_options() {
        let text = "dir = \"/d\"\n[[device]]\ntype = \"fpga\"\ncount = 2\nfile = [\"/dev/a{n}\", \"/dev/b{n}\"]\n\n\
                    [[device]]\ntype = \"tpu\"\n";
        let (_dir, path) = file_of(text.as_bytes());
        let file = File::read(&path, &path, Service::Agent).unwrap_or_else(|failure| panic!("{}", failure.message));
        let words: Vec<OsString> = file.words().collect();
        let wanted = ["--device=count=2,file=/dev/a{n},file=/dev/b{n},type=fpga", "--device=type=tpu", "--dir=/d"];
        assert_eq!(words, wanted.map(OsString::from));
        assert!(Cli::try_parse_from(["ares", "agent"].map(OsString::from).into_iter().chain(words)).is_ok());
        for (text, wanted) in [
            (
                "[[device]]\ntype = \"a,b\"\n",
                "FILE, line 1, column 3: type of a device must be a number or a string without commas",
            ),
            ("[[device]]\ntype = true\n", "type of a device must be a number or a string"),
            ("[[device]]\ntype = \"a\"\nlinked = [[0, true]]\n", "linked of a device must be lists of numbers"),
        ] {
            let error_text = refused(text, Service::Agent);
            assert!(error_text.contains(wanted), "{text:?}: {error_text}");
        }
    }

    #[test]
    fn command_line_options_override_the_config_file() {
        let (_dir, path) =
            file_of(b"dir = \"/d\"\nlisten = \"a:1\"\nsecure = true\nbootstrap = true\nlog = \"info\"\n");
        let added = |line: &str| {
            let completed = expand_args(&words(line, &path)).unwrap_or_else(|failure| panic!("{}", failure.message));
            let words: Vec<String> = completed.words.iter().map(|word| word.to_string_lossy().into_owned()).collect();
            assert!(Cli::try_parse_from(&completed.words).is_ok(), "{line}: {words:?}");
            completed.file.map(|file| file.settings.into_keys().collect::<Vec<_>>().join(" "))
        };
        assert_eq!(added("server --config FILE").as_deref(), Some("bootstrap dir listen log secure"));
        assert_eq!(added("server --config FILE --listen b:1 --log debug").as_deref(), Some("bootstrap dir secure"));
        assert_eq!(added("-s x:1 server --config=FILE --join b:1 --insecure").as_deref(), Some("dir listen log"));
        assert_eq!(added("server --dir /d"), None, "another replica than the machine's own");
        assert_eq!(added("submit -- ares server").as_deref(), None);
    }

    #[test]
    fn an_invalid_config_value_is_reported_with_its_line() {
        let (_dir, path) = file_of(b"dir = \"/d\"\n\ncontainment = \"chroot\"\n");
        let completed =
            expand_args(&words("agent --config FILE", &path)).unwrap_or_else(|failure| panic!("{}", failure.message));
        let error = Cli::try_parse_from(&completed.words).expect_err("no such kind");
        let error_text =
            completed.file.and_then(|file| file.locate_error(&error)).expect("it is about the file").message;
        assert!(
            error_text.contains("own.toml, line 3, column 1: invalid value 'chroot'") && error_text.contains("pidns"),
            "{error_text}"
        );
    }

    #[test]
    fn config_validation_reports_every_error_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let judge = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).expect("a file");
            let service = Service::of_file(&path).map_err(|failure| vec![failure])?;
            service.validate(&path)
        };
        let error_text = |judged: Result<Vec<String>, Vec<Failure>>| {
            let mistakes = judged.err().unwrap_or_default().into_iter().map(|mistake| mistake.message);
            mistakes.collect::<Vec<_>>().join("\n")
        };
        assert!(judge("my-agent.toml", "dir = \"/d\"\n").is_ok_and(|remarks| remarks.is_empty()));
        assert!(
            judge("server.toml", "listen = \"127.0.0.1:1\"\n").is_ok_and(|remarks| remarks[0].contains("not set dir"))
        );
        assert!(
            error_text(judge("server.toml", "listen = \"nowhere\"\n")).contains("\"nowhere\" is not a valid address")
        );
        assert!(error_text(judge("server.toml", "secure = true\n")).contains("server.toml"), "it needs bootstrap");
        assert!(error_text(judge("other.toml", "")).contains("ares server or ares agent"));

        // No machine has this address.
        let text = "lisen = \"a:1\"\ndir = \"/d\"\nrun-as = \"no-such-user\"\ngpus = \"sim:nope\"\nname = \"a b\"\n\
                    listen = \"192.0.2.1:7500\"\ncontainment = \"chroot\"\nkeep-output = \"7h\"\nserver = [\"h1\"]\n";
        let all = error_text(judge("agent.toml", text));
        for wanted in [
            "agent.toml, line 1, column 1: unknown key \"lisen\"",
            "agent.toml, line 3, column 1: --run-as no-such-user: no such user on this machine",
            "agent.toml, line 4, column 1: --gpus sim:nope: no such machine model",
            "agent.toml, line 5, column 1: --name \"a b\" is not a valid node name",
            "agent.toml, line 6, column 1: --listen \"192.0.2.1:7500\": this machine does not have this address",
            "agent.toml, line 7, column 1: invalid value 'chroot'",
            "agent.toml, line 8, column 1: --keep-output 7h is less than a day",
            "agent.toml, line 9, column 1: --server: \"h1\" is not a valid address",
        ] {
            assert_eq!(all.matches(wanted).count(), 1, "{wanted}: {all}");
        }
        assert_eq!(all.lines().count(), 8, "{all}");
    }

    #[test]
    fn config_comparison_lists_the_changed_keys() {
        let (_dir, path) = file_of(b"dir = \"/d\"\n");
        let completed =
            expand_args(&words("agent --config FILE", &path)).unwrap_or_else(|failure| panic!("{}", failure.message));
        let cli = Cli::try_parse_from(completed.words).unwrap_or_else(|error| panic!("{error}"));
        assert!(matches!(cli.command, Command::Agent(_)));
        let same = completed.file.expect("it was read");
        let (_other, path) = file_of(b"dir = \"/d\"\nname = \"n2\"\n");
        let other = File::read(&path, &path, Service::Agent).unwrap_or_else(|failure| panic!("{}", failure.message));
        assert_eq!((same.differences(&other), same.differences(&same)), (vec!["name".to_owned()], Vec::new()));
    }
}
