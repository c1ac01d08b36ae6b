//! The scripts that a job runs, as far as this machine can read them.

use std::collections::{BTreeSet, VecDeque};
use std::io::Read;
use std::path::{Path, PathBuf};

use job_runtime::script::first_line;
use proto::v1;

use crate::user_text::shell_script::{self, is_shell};
use crate::user_text::{shell_parts, variable_reads};

/// Programs whose first argument is a script.
const INTERPRETERS: [&str; 7] = ["python", "bash", "sh", "zsh", "perl", "ruby", "node"];
const EXTENSIONS: [&str; 6] = [".py", ".sh", ".bash", ".pl", ".R", ".jl"];
/// Bytes of a script that are looked at.
const MAX_SCANNED_BYTES: u64 = 1 << 18;
/// Keeps a submission quick in a large project.
const MAX_FILES: usize = 100;

pub struct Script {
    /// What the user calls it.
    pub name: String,
    pub text: String,
    /// Whether a shell runs it.
    pub is_shell: bool,
}

pub struct Scripts {
    /// The directory of this machine that corresponds to the one in which the job starts.
    pub dir: PathBuf,
    /// The texts after `sh -c`.
    pub typed: Vec<Script>,
    /// The file that the command runs, or that comes with the job.
    pub main: Option<Script>,
    /// The scripts that those start, directly or through each other.
    pub called: Vec<Script>,
    /// The project's modules that any of them imports. They may have much that this job does not use.
    pub imported: Vec<Script>,
}

impl Scripts {
    pub fn read(body: &v1::Body, dir: PathBuf) -> Self {
        let mut typed = Vec::new();
        for at in shell_script::scripts(&body.argv) {
            typed.push(Script { name: "the command".to_owned(), text: body.argv[at].clone(), is_shell: true });
        }
        let main = main_script(body, &dir);
        let mut scripts = Self { dir, typed, main, called: Vec::new(), imported: Vec::new() };
        let mut waiting = VecDeque::from(modules_run(&body.argv, std::slice::from_ref(&scripts.dir)));
        for script in scripts.direct() {
            waiting.extend(script.files_used(&scripts.dir));
        }
        let mut seen = BTreeSet::from_iter(scripts.main.iter().map(|main| scripts.dir.join(&main.name)));
        while let Some(Use { path, is_import }) = waiting.pop_front()
            && seen.len() < MAX_FILES
        {
            if path.is_file()
                && seen.insert(path.clone())
                && let Some(text) = beginning(&path)
            {
                let name = path.strip_prefix(&scripts.dir).unwrap_or(&path).display().to_string();
                let script = Script::new(name, text, false);
                waiting.extend(script.files_used(&scripts.dir));
                if is_import {
                    scripts.imported.push(script);
                } else {
                    scripts.called.push(script);
                }
            }
        }
        scripts
    }

    /// The scripts that the command itself starts.
    pub fn direct(&self) -> impl Iterator<Item = &Script> {
        self.typed.iter().chain(&self.main)
    }

    /// Those of them that a shell runs.
    pub fn shells(&self) -> impl Iterator<Item = &Script> {
        self.direct().filter(|script| script.is_shell)
    }

    /// Those and the scripts that they start.
    pub fn started(&self) -> impl Iterator<Item = &Script> {
        self.direct().chain(&self.called)
    }

    pub fn all(&self) -> impl Iterator<Item = &Script> {
        self.started().chain(&self.imported)
    }

    /// Whether one of them contains this text.
    pub fn mention(&self, text: &str) -> bool {
        self.all().any(|script| script.text.contains(text))
    }

    /// The words of the command, of its shell scripts, and of its script's `#!` line.
    pub fn words(&self, body: &v1::Body) -> Vec<String> {
        let mut words = body.argv.clone();
        for shell in self.shells() {
            words.extend(shell_script::words(&shell_parts::work(&shell.text)));
        }
        // An interpreter that the command names does not read that line.
        if let Some(main) = &self.main
            && body.argv.first() == Some(&main.name)
        {
            words.extend(main.interpreter_line().unwrap_or_default().split_whitespace().map(str::to_owned));
        }
        words
    }
}

impl Script {
    fn new(name: String, text: String, is_argument_of_shell: bool) -> Self {
        let mut script = Self { name, text, is_shell: false };
        script.is_shell = match script.interpreter_line() {
            Some(line) => line.split_whitespace().any(is_shell),
            None => is_argument_of_shell || script.name.ends_with(".sh"),
        };
        script
    }

    /// The environment variables that it reads before it sets them. A shell script may contain Python too.
    pub fn variables(&self) -> BTreeSet<&str> {
        let mut read = variable_reads::by_python(&self.text);
        if self.is_shell {
            read.extend(variable_reads::by_shell(&self.text));
        }
        read
    }

    /// The files that it may start or import. `dir` is where the job starts.
    fn files_used(&self, dir: &Path) -> Vec<Use> {
        let mut dirs = vec![dir.to_owned()];
        dirs.extend(dir.join(&self.name).parent().map(Path::to_owned));
        if !self.is_shell {
            let modules = self.text.lines().flat_map(imported_modules);
            let paths = modules.flat_map(|module| files_of_module(&module, &dirs));
            return paths.map(|path| Use { path, is_import: true }).collect();
        }
        let words = shell_script::words(&self.text);
        dirs.extend(words.windows(2).filter(|pair| pair[0] == "cd").map(|pair| dir.join(&pair[1])));
        let mut used = modules_run(&words, &dirs);
        for word in &words {
            // In `$ROOT/train.py`, the variable is probably one of these directories.
            let name = match word.rsplit_once('$') {
                Some((_, rest)) => rest.split_once('/').map_or("", |(_, name)| name),
                None => word,
            };
            if has_script_extension(name) || name.starts_with("./") && has_interpreter_line(&dir.join(name)) {
                let name = if Path::new(name).is_absolute() && !Path::new(name).exists() { &name[1..] } else { name };
                used.extend(dirs.iter().map(|dir| Use { path: dir.join(name), is_import: false }));
            }
        }
        used
    }

    /// What follows `#!`.
    pub fn interpreter_line(&self) -> Option<&str> {
        self.text.lines().next()?.strip_prefix("#!")
    }
}

/// A file that a script may use.
struct Use {
    path: PathBuf,
    is_import: bool,
}

/// The files of the modules after `-m`.
fn modules_run(words: &[String], dirs: &[PathBuf]) -> Vec<Use> {
    let modules = words.windows(2).filter(|pair| pair[0] == "-m").map(|pair| &pair[1]);
    let paths = modules.flat_map(|module| [module.clone(), format!("{module}.__main__")]);
    paths.flat_map(|module| files_of_module(&module, dirs)).map(|path| Use { path, is_import: false }).collect()
}

/// The modules that a line of Python may import: `from a import b` has `a` and `a.b`.
fn imported_modules(line: &str) -> Vec<String> {
    let mut words = line.split([' ', '\t', ',', '(', ')']).filter(|word| !word.is_empty());
    match words.next() {
        Some("import") => words.map(str::to_owned).collect(),
        Some("from") => {
            let package = words.next().unwrap_or_default();
            let members = words.skip(1).map(|member| format!("{package}.{member}"));
            std::iter::once(package.to_owned()).chain(members).collect()
        }
        _ => Vec::new(),
    }
}

fn files_of_module(module: &str, dirs: &[PathBuf]) -> Vec<PathBuf> {
    let path = module.trim_start_matches('.').replace('.', "/");
    dirs.iter().flat_map(|dir| [dir.join(format!("{path}.py")), dir.join(&path).join("__init__.py")]).collect()
}

fn main_script(body: &v1::Body, dir: &Path) -> Option<Script> {
    let program = body.argv.first()?;
    if let Some(text) = attached_script(body) {
        return Some(Script::new(program.clone(), text.to_owned(), false));
    }
    let name = local_script(body, dir)?;
    Some(Script::new(name.to_owned(), beginning(&dir.join(name))?, is_shell(program)))
}

/// The text of a script that comes with the job.
pub fn attached_script(body: &v1::Body) -> Option<&str> {
    body.attached.as_ref().map(|attached| attached.script.as_str()).filter(|script| !script.is_empty())
}

/// The script that the job runs, if it is a local file: its content is read only when the job starts.
pub fn local_script<'a>(body: &'a v1::Body, dir: &Path) -> Option<&'a str> {
    let (program, arguments) = body.argv.split_first()?;
    if program.contains('/') && has_interpreter_line(&dir.join(program)) {
        return Some(program);
    }
    if let Some(first) = arguments.first()
        && is_interpreter(program)
        && dir.join(first).is_file()
    {
        return Some(first);
    }
    // After a wrapper or a launcher, unlike in `cat job.sh`.
    let has_shell = body.argv.iter().any(|word| is_shell(word));
    let is_run = |word: &&str| !word.ends_with("sh") || has_shell || word.contains('/');
    arguments
        .iter()
        .map(String::as_str)
        .filter(is_run)
        .find(|word| has_script_extension(word) && dir.join(word).is_file())
}

fn has_script_extension(name: &str) -> bool {
    EXTENSIONS.iter().any(|extension| name.ends_with(extension))
}

fn has_interpreter_line(path: &Path) -> bool {
    first_line(path).is_some_and(|line| line.starts_with(b"#!"))
}

/// Whether a program takes a script.
pub fn is_interpreter(program: &str) -> bool {
    let name = program.rsplit('/').next().unwrap_or_default();
    INTERPRETERS.contains(&name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'))
}

/// The beginning of a regular file. A pipe is not opened, since that would wait for its writer.
fn beginning(path: &Path) -> Option<String> {
    if !path.is_file() {
        return None;
    }
    let mut bytes = Vec::new();
    std::fs::File::open(path).ok()?.take(MAX_SCANNED_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_script_of_a_command_is_found() {
        let dir = tempfile::tempdir().unwrap();
        for file in ["job.sh", "train.py", "job.txt"] {
            std::fs::write(dir.path().join(file), "#!/bin/sh\n").unwrap();
        }
        for (line, wanted) in [
            ("python3 -u train.py", Some("train.py")),
            ("./job.sh x", Some("./job.sh")),
            ("bash job.txt", Some("job.txt")),
            ("sh -c true", None),
            ("timeout 5 bash -e job.sh", Some("job.sh")),
            ("cat job.sh", None),
        ] {
            let body = v1::Body { argv: shlex::split(line).unwrap(), ..Default::default() };
            assert_eq!(local_script(&body, dir.path()), wanted, "{line}");
        }
    }
}
