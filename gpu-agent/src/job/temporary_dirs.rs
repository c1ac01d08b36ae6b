//! Decides which temporary directories of the node an attempt gets its own of, and what it still sees in them.
//!
//! An entry of the node's directory stays visible if the job names it anywhere. A job that has the directory itself as
//! its working directory, home or mount keeps all of it. This only reads text: the shim looks for the entries.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use job_runtime::mount::Mount;
use job_runtime::variables::PRIVATE_DIRS;
use proto::v1;

use super::{ares_on_path, attachments};
use crate::ipc::record::{PrivateDir, Spec};

/// Each with the name of its replacement on the agent's disk. Without one it is in memory.
const DIRECTORIES: [(&str, Option<&str>); 3] =
    [("/tmp", Some("tmp")), ("/var/tmp", Some("var-tmp")), ("/dev/shm", None)];
/// Where a shell or a program fills in the rest of a name.
const WILDCARDS: [char; 7] = ['$', '*', '?', '[', '{', '%', '`'];
/// An option whose name has one of these words says where a program puts its results.
const OUTPUT_WORDS: [&str; 6] = ["out", "outdir", "output", "save", "result", "results"];
const COMMAND_ENDS: [char; 4] = ['\n', ';', '&', '|'];
const MAX_NAME_BYTES: usize = 255;

#[derive(Clone, Debug)]
struct NodeDir {
    /// Without symbolic links.
    path: PathBuf,
    /// The usual names that lead to it.
    aliases: Vec<&'static str>,
    replacement: Option<&'static str>,
}

/// The node's temporary directories.
#[derive(Clone, Debug)]
pub struct TemporaryDirs {
    dirs: Vec<NodeDir>,
    agent_dir: PathBuf,
    /// The `ares` that jobs find on their PATH.
    program: PathBuf,
}

impl TemporaryDirs {
    /// `attempts`: the directory of all attempts.
    pub fn find(attempts: &Path) -> Self {
        let mut dirs: Vec<NodeDir> = Vec::new();
        for (alias, replacement) in DIRECTORIES {
            let Ok(path) = fs::canonicalize(alias) else { continue };
            match dirs.iter_mut().find(|dir| path.starts_with(&dir.path)) {
                Some(dir) => dir.aliases.push(alias),
                None => dirs.push(NodeDir { path, aliases: vec![alias], replacement }),
            }
        }
        let program = fs::read_link(ares_on_path::bin_dir(attempts).join(ares_on_path::NAME)).unwrap_or_default();
        Self { dirs, agent_dir: attempts.parent().unwrap_or(attempts).to_owned(), program }
    }

    /// Gives the rank its attempt's own directories. Those on disk will be in `storage`.
    pub fn make_private(&self, spec: &mut Spec, body: &v1::JobBody, storage: &Path) {
        let needed = self.needed_paths(spec);
        let item = attachments::item(body).map(|item| item.words).unwrap_or_default();
        let mut texts: Vec<&str> = needed.iter().filter_map(|path| path.to_str()).collect();
        let words: Vec<&str> = body.argv.iter().chain(&item).map(String::as_str).collect();
        let command = words.join(" ");
        let script = attachments::script(body).map(|(_, text)| text);
        texts.extend(words.iter().copied().chain(script));
        texts.extend(spec.env.iter().map(|(_, value)| value.as_str()));
        let mut private_dirs = Vec::new();
        for dir in self.dirs.iter().filter(|dir| !needed.iter().any(|path| dir.is_called(path))) {
            let mut private = PrivateDir {
                path: dir.path.clone(),
                aliases: dir.aliases.iter().map(PathBuf::from).collect(),
                storage: dir.replacement.map(|name| storage.join(name)),
                ..PrivateDir::default()
            };
            for beginning in dir.beginnings(&spec.cwd) {
                texts.iter().for_each(|text| collect_names(text, &beginning, &mut private));
                private.outputs.extend(unread_outputs(script.unwrap_or(&command), &beginning));
            }
            private_dirs.push(private);
        }
        set_variables(spec, body, &private_dirs);
        if let Some(inside) = &mut spec.inside {
            // /dev/shm comes with /dev. These go first, so that every other mount covers them.
            let on_disk = private_dirs.iter().filter(|dir| dir.storage.is_some());
            let mounts = on_disk.flat_map(|dir| &dir.aliases).map(|alias| Mount::bind(alias, alias, false));
            inside.node_mounts.splice(..0, mounts);
        }
        spec.private_dirs = private_dirs;
    }

    /// The paths that must lead to the node's files.
    fn needed_paths(&self, spec: &Spec) -> Vec<PathBuf> {
        let mut paths = vec![self.agent_dir.clone(), self.program.clone()];
        let can_start_elsewhere = spec.cwd_inode != 0 && !spec.needs_directory;
        if !can_start_elsewhere || !self.dirs.iter().any(|dir| dir.is_called(&spec.cwd)) {
            paths.push(spec.cwd.clone());
        }
        paths.extend(spec.user.iter().map(|user| user.home.clone()));
        let mounts = spec.inside.iter().flat_map(|inside| inside.mounts.iter().chain(&inside.node_mounts));
        paths.extend(mounts.map(|mount| mount.source.clone()));
        paths
    }
}

impl NodeDir {
    fn is_called(&self, path: &Path) -> bool {
        path == self.path || self.aliases.iter().any(|alias| path == Path::new(alias))
    }

    /// The texts with which a job in `cwd` begins a path in this directory.
    fn beginnings(&self, cwd: &Path) -> BTreeSet<String> {
        let mut beginnings: BTreeSet<String> = self.aliases.iter().map(|alias| format!("{alias}/")).collect();
        beginnings.insert(format!("{}/", self.path.display()));
        if let Some(depth) = cwd.ancestors().position(|above| self.is_called(above))
            && depth > 0
        {
            beginnings.insert("../".repeat(depth));
        }
        beginnings
    }
}

fn is_name_char(letter: char) -> bool {
    letter.is_alphanumeric() || "._-+@~".contains(letter)
}

/// Whether a path that follows this text is only the end of a longer one, as in `/data/tmp/a` but not `-o/tmp/a`.
fn ends_within_path(text: &str) -> bool {
    let before_word = text.trim_end_matches(is_name_char);
    before_word.len() < text.len() && before_word.ends_with(['/', '$'])
}

/// For each path that has this `beginning`, the text before it and the longest name that its next component can have.
fn find_paths<'a>(text: &'a str, beginning: &str) -> impl Iterator<Item = (&'a str, &'a str)> {
    text.match_indices(beginning).filter(|(at, _)| !ends_within_path(&text[..*at])).map(|(at, found)| {
        let rest = text[at + found.len()..].trim_start_matches('/').trim_start_matches("./");
        (&text[..at], rest[..rest.floor_char_boundary(MAX_NAME_BYTES)].split(['/', '\n']).next().unwrap_or_default())
    })
}

/// The entries that only the last command of a script names, and only as the value of an option such as `--output_dir`.
/// Nothing else can copy them to a place that lasts.
fn unread_outputs(script: &str, beginning: &str) -> BTreeSet<String> {
    let script = script.replace("\\\n", " ").replace(">&", ">").replace("&>", ">");
    let last_command_at = script.trim_end().rfind(COMMAND_ENDS).unwrap_or(0);
    let mut outputs = BTreeSet::new();
    let mut others = BTreeSet::new();
    for (before, component) in find_paths(&script, beginning) {
        let after_name = component.trim_start_matches(is_name_char);
        let name = component[..component.len() - after_name.len()].to_owned();
        let is_complete = !after_name.trim_start_matches('"').starts_with(WILDCARDS);
        if is_complete && before.len() > last_command_at && ends_with_output_option(before) {
            outputs.insert(name);
        } else if !before.rsplit(COMMAND_ENDS).next().is_some_and(|command| command.contains("mkdir ")) {
            others.insert(name);
        }
    }
    // An empty name is the whole directory, or any entry of it.
    if others.contains("") { BTreeSet::new() } else { &outputs - &others }
}

/// Whether the text ends like `--save-dir ` or `trainer.output=`, outside a comment.
fn ends_with_output_option(text: &str) -> bool {
    let line = text.rsplit('\n').next().unwrap_or_default().trim_end_matches(['"', '\'']);
    let word = line.split_whitespace().next_back().unwrap_or_default();
    let is_option = word.starts_with("--") || line.ends_with('=');
    let names_output = word.split(['-', '_', '.', '=']).any(|part| OUTPUT_WORDS.contains(&part));
    is_option && names_output && !line.trim_start().starts_with('#')
}

/// Adds what follows each `beginning` in the text. Where a name ends is not certain, so it adds every likely reading.
fn collect_names(text: &str, beginning: &str, private: &mut PrivateDir) {
    for (_, component) in find_paths(text, beginning) {
        let ends = component.match_indices(|letter| !is_name_char(letter)).map(|(end, _)| end);
        private.names.extend(ends.chain([component.len()]).map(|end| component[..end].to_owned()));
        let after_name = component.trim_start_matches(is_name_char);
        if after_name.trim_start_matches('"').starts_with(WILDCARDS) {
            private.prefixes.insert(component[..component.len() - after_name.len()].to_owned());
        }
    }
}

fn set_variables(spec: &mut Spec, body: &v1::JobBody, private_dirs: &[PrivateDir]) {
    let paths: Vec<String> = private_dirs.iter().map(|dir| dir.path.display().to_string()).collect();
    spec.env.retain(|(name, _)| name != PRIVATE_DIRS);
    spec.env.push((PRIVATE_DIRS.to_owned(), paths.join(":")));
    // A job that keeps the node's /tmp still puts its temporary files out of the way.
    let first_on_disk = private_dirs.iter().find(|dir| dir.storage.is_some()).and_then(|dir| dir.aliases.first());
    if let Some(dir) = first_on_disk
        && !body.env.contains_key("TMPDIR")
        && let Some((_, value)) = spec.env.iter_mut().find(|(name, value)| name == "TMPDIR" && value == "/tmp")
    {
        *value = dir.display().to_string();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names_in(text: &str) -> PrivateDir {
        let mut private = PrivateDir::default();
        collect_names(text, "/tmp/", &mut private);
        private
    }

    #[test]
    fn an_entry_is_found_in_every_way_of_writing_its_path() {
        for text in [
            "/tmp/data",
            "/tmp//data/a",
            "--out=/tmp/data/a",
            "-o/tmp/data",
            "cp a '/tmp/data'; true",
            "/usr/lib:/tmp/data:/lib",
            "file:///tmp/data/a",
            "${OUT:-/tmp/data}",
            "x=1\ncd /tmp/./data\n",
        ] {
            assert!(names_in(text).names.contains("data"), "{text}");
        }
        assert!(names_in("cat '/tmp/my data (2)' b").names.contains("my data (2)"));
        for text in ["/var/tmp/data", "$HOME/tmp/data", "/tmp/data2", "/tmp/a/data", "/tmpdata"] {
            assert!(!names_in(text).names.contains("data"), "{text}");
        }
    }

    #[test]
    fn a_name_that_is_completed_later_counts_as_a_prefix() {
        for (text, prefix) in
            [("/tmp/$USER/a", ""), ("/tmp/run-\"$1\"", "run-"), ("/tmp/a*.txt", "a"), ("f'/tmp/out{n}'", "out")]
        {
            assert_eq!(names_in(text).prefixes, BTreeSet::from([prefix.to_owned()]), "{text}");
        }
        assert!(names_in("ls /tmp/ /tmp/a/$X; echo $Y").prefixes.is_empty());
    }

    #[test]
    fn an_output_counts_only_if_nothing_else_in_the_job_can_read_it() {
        for text in [
            "train.py --output_dir /tmp/run --lr 1",
            "train.py --save-dir='/tmp/run/7'",
            "train.py trainer.output=/tmp/run",
            "mkdir -p /tmp/run && train.py --out /tmp/run >log 2>&1",
            "train.py \\\n  --out /tmp/run/a \\\n  --save /tmp/run/b\n",
        ] {
            assert_eq!(unread_outputs(text, "/tmp/"), BTreeSet::from(["run".to_owned()]), "{text}");
        }
        for text in [
            "train.py --out /tmp/run && evaluate.py",
            "trap 'cp -r /tmp/run .' EXIT; train.py --out /tmp/run",
            "trap 'cp -r /tmp/* .' EXIT; train.py --out /tmp/run",
            "train.py --out /tmp/run-$ID",
            "train.py --cache_dir /tmp/run --timeout /tmp/b",
            "# train.py --out /tmp/run",
        ] {
            assert!(unread_outputs(text, "/tmp/").is_empty(), "{text}");
        }
    }
}
