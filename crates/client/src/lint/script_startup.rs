//! Refuses scripts that work where they are typed and not in a job: files that can't be executed, shells that nothing
//! has set up, work in the background.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use job_runtime::script::{first_line, has_crlf};

use super::{Submission, refuse};
use crate::exit::Failure;
use crate::job::scripts::Script;
use crate::output::humanize::{quoted, signal_name};
use crate::user_text::{shell_parts, shell_script, variable_reads};

/// Begins text files of some editors on Windows.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// Words of scripts that set their shell up themselves, or that check whether it is.
const SET_UP: [&str; 6] = ["/init/", "lmod", " hook", "command -v", "type module", "type conda"];
const TRAP_ADVICE: &str = "to run the trap at once, use COMMAND & wait $! || wait $!";

pub(super) fn check(job: &Submission) -> Result<(), Failure> {
    for shell in job.scripts.shells() {
        let name = &shell.name;
        if shell.text.split_inclusive('\n').next().is_some_and(|line| line.ends_with("\r\n")) {
            return refuse_windows_line_ends(name);
        }
        let waits_at_exit = shell.text.lines().any(|line| line.contains("trap ") && line.contains("wait"));
        if shell_script::ends_before_its_work(&shell_parts::commands(&shell.text)) && !waits_at_exit {
            let problem = format!("{name} exits while a background command (&) is running, which would kill it");
            return refuse(problem, "remove the &, or add wait as the last line");
        }
        if !job.has_image() {
            check_set_up(job, shell)?;
        }
    }
    // Otherwise the command in the foreground may handle the signal, and exit.
    let only_shell_is_signalled = job.body.batch_signal || job.body.signal_scope == "first";
    match late_trap(job) {
        Some(problem) if only_shell_is_signalled => refuse(problem, TRAP_ADVICE),
        _ => Ok(()),
    }
}

pub(super) fn late_trap_note(job: &Submission) -> Option<String> {
    Some(format!("Note: {}; {TRAP_ADVICE}", late_trap(job)?))
}

/// Describes a `trap` for the signal before the time limit that the shell would run too late.
fn late_trap(job: &Submission) -> Option<String> {
    let signal = signal_name(job.body.warning?.signal)?;
    let shell = job.scripts.shells().find(|shell| shell_script::traps_late(&shell.text, signal))?;
    Some(format!("{} traps {signal}, but a shell delays that until its foreground command exits", shell.name))
}

/// `module` and `conda activate` are functions that a profile defines. Without them a script goes on with other software.
fn check_set_up(job: &Submission, shell: &Script) -> Result<(), Failure> {
    let Script { name, text, .. } = shell;
    let is_set_up = SET_UP.iter().any(|word| text.contains(word))
        || variable_reads::sources_a_file(text)
        || is_login_shell(shell, &job.body.argv)
        || job.body.env.contains_key("BASH_ENV");
    if is_set_up {
        return Ok(());
    }
    for line in shell_parts::commands(text).lines() {
        // An indented command depends on a condition, and one with `||` may fail.
        let Some((program, arguments)) = line.split_once(' ') else { continue };
        if line.contains("||") {
            continue;
        }
        // `--export all` includes the functions that bash exports.
        if job.body.env.contains_key(&format!("BASH_FUNC_{program}%%")) {
            continue;
        }
        if program == "module" {
            let way = "use #!/bin/bash -l, bash -l SCRIPT or bash -lc 'COMMAND'";
            return refuse(format!("{name} calls module, which needs a login shell"), way);
        }
        if program == "conda" && arguments.starts_with("activate") && !text.contains("/activate") {
            let problem = format!("{name} calls conda activate, but conda is not initialized in the job's shell");
            return refuse(problem, "remove it, and activate the environment before you submit");
        }
    }
    Ok(())
}

/// Whether the script's shell reads the profile of its user. `argv` is the job's command.
pub fn is_login_shell(shell: &Script, argv: &[String]) -> bool {
    let options = argv.iter().map(String::as_str).take_while(|word| *word != shell.name && *word != shell.text);
    let mut words = options.chain(shell.interpreter_line().unwrap_or_default().split(' '));
    words.any(|word| word == "--login" || word.starts_with('-') && !word.starts_with("--") && word.contains(['l', 'i']))
}

/// Refuses a local file that is the job's program, and that the kernel would not execute.
pub(super) fn check_executable(job: &Submission, file: &str) -> Result<(), Failure> {
    let path = job.scripts.dir.join(file);
    let Some(line) = first_line(&path) else { return Ok(()) };
    if job.body.argv.first().is_none_or(|program| program != file) {
        return Ok(());
    }
    let word = quoted([file]);
    if has_crlf(&line) {
        return refuse_windows_line_ends(file);
    }
    if line.starts_with(BYTE_ORDER_MARK) {
        let problem = format!("{file} starts with a byte order mark, so its interpreter would not be found");
        return refuse(problem, format!("run sed -i '1s/^\\xEF\\xBB\\xBF//' {word} to fix it"));
    }
    if is_executable(&path) {
        return Ok(());
    }
    let mut way = format!("run chmod +x {word}");
    if let Some(line) = command_of(file, &job.scripts.dir) {
        way += &format!(", or use {line}");
    }
    refuse(format!("{file} is not executable"), way)
}

fn refuse_windows_line_ends(file: &str) -> Result<(), Failure> {
    refuse(format!("{file} has Windows line endings"), format!("run sed -i 's/\\r$//' {} to fix it", quoted([file])))
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|meta| meta.permissions().mode() & 0o111 != 0)
}

/// How a job starts a file of this directory: by its path, or by its interpreter if it may not be executed.
pub fn command_of(file: &str, here: &Path) -> Option<String> {
    let path = here.join(file);
    let line = first_line(&path)?;
    if is_executable(&path) {
        return Some(if file.contains('/') { quoted([file]) } else { quoted([&format!("./{file}")]) });
    }
    let line = String::from_utf8_lossy(&line);
    let program = |word: &str| word.rsplit('/').next().unwrap_or_default().to_owned();
    let named = line
        .strip_prefix("#!")
        .and_then(|line| line.split_whitespace().map(program).find(|word| word != "env" && !word.starts_with('-')));
    let usual = match path.extension().and_then(|ending| ending.to_str()) {
        Some("py") => Some("python3".to_owned()),
        Some("sh") => Some("bash".to_owned()),
        _ => None,
    };
    Some(format!("{} {}", named.or(usual)?, quoted([file])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_suggested_way_to_run_a_file_depends_on_its_mode_and_shebang() {
        let dir = tempfile::tempdir().unwrap();
        let here = dir.path();
        for (file, text, mode, wanted) in [
            ("a.sh", "#!/bin/bash -l\n", 0o755, Some("./a.sh")),
            ("b.sh", "#!/bin/sh\n", 0o644, Some("sh b.sh")),
            ("c", "#!/usr/bin/env -S python3 -u\n", 0o644, Some("python3 c")),
            ("d e.py", "import x\n", 0o644, Some("python3 'd e.py'")),
            ("f.sh", "ls\n", 0o644, Some("bash f.sh")),
            ("g.txt", "ls\n", 0o644, None),
        ] {
            std::fs::write(here.join(file), text).unwrap();
            std::fs::set_permissions(here.join(file), PermissionsExt::from_mode(mode)).unwrap();
            assert_eq!(command_of(file, here).as_deref(), wanted, "{file}");
        }
        assert_eq!(command_of("missing.sh", here), None);
    }
}
