//! Keeps srun on a batch script's PATH. Slurm installs its commands in /usr/bin, so scripts expect to find them after
//! /etc/profile has reset PATH. The links to `ares` may be anywhere.

use std::path::PathBuf;

use client::output::humanize::quoted;
use job_runtime::own_binary;

const SYSTEM_DIRS: [&str; 3] = ["/usr/local/bin", "/usr/bin", "/bin"];
const SHELLS: [&str; 5] = ["sh", "bash", "dash", "ksh", "zsh"];

/// Where a script finds Slurm's commands.
pub enum Links {
    /// In this directory of `ares slurm-links`.
    In(String),
    /// Among those that each agent keeps, since a user of `ares submit` may have none.
    OfNode,
}

/// The agent's directory with these links, relative to the attempt's.
pub const NODE_LINKS: &str = "${ARES_ATTEMPT_DIR}/../../bin/slurm";

/// The directory of `ares slurm-links`, unless every PATH has it.
pub fn links_dir() -> Option<String> {
    let path = std::env::var_os("PATH")?;
    let own_dir = std::env::args_os().next().map(|name| PathBuf::from(name).with_file_name(""));
    let mut dirs = std::env::split_paths(&path).chain(own_dir);
    let dir = dirs.find(|dir| own_binary::is_installed_at(&dir.join("srun")))?;
    let dir = std::path::absolute(dir).ok()?.into_os_string().into_string().ok()?;
    (!SYSTEM_DIRS.contains(&dir.trim_end_matches('/'))).then_some(dir)
}

/// The shell in a script's first line, then its flags. Empty for other interpreters.
pub(super) fn shell_words(script: &str) -> impl Iterator<Item = &str> {
    script.lines().next().unwrap_or_default().split([' ', '\t', '/']).skip_while(|word| !SHELLS.contains(word))
}

/// Puts shell code before the script's first command. Line numbers and directives are kept.
pub(super) fn prepend_command(script: &str, command: &str) -> String {
    let header = script.split_inclusive('\n').take_while(|line| line.trim().is_empty() || line.trim().starts_with('#'));
    let (header, body) = script.split_at(header.map(str::len).sum());
    [header, command, body].concat()
}

/// Puts the links back on PATH wherever a shell script has just loaded the profile. Line numbers and directives are kept.
///
/// BASH_ENV would avoid the edit, but only bash reads it, and module systems replace it in the profile.
pub fn restore_after_profile(script: &str, links: &Links) -> String {
    let restore = match links {
        Links::In(dir) => format!("PATH={}:$PATH", quoted([dir])),
        Links::OfNode => format!("PATH={NODE_LINKS}:$PATH"),
    };
    let mut flags = shell_words(script);
    // A script may resubmit its own copy.
    if flags.next().is_none() || script.contains(&restore) {
        return script.to_owned();
    }
    let is_short = |flag: &str| flag.starts_with('-') && !flag.starts_with("--");
    let mut is_pending = flags.any(|flag| flag == "--login" || is_short(flag) && flag.contains('l'));
    let edit = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().take_while(|word| !word.starts_with('#')).collect();
        let line = match words[..] {
            [] => return line.to_owned(),
            [.., "source" | ".", "/etc/profile"] => {
                let (command, comment) =
                    line.split_at(line.rfind("/etc/profile").map_or(0, |at| at + "/etc/profile".len()));
                format!("{command}; {restore}{comment}")
            }
            _ => line.to_owned(),
        };
        if std::mem::take(&mut is_pending) { format!("{restore}; {line}") } else { line }
    };
    script.split('\n').map(edit).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_restored_only_in_scripts_that_load_the_login_profile() {
        // The text between < and > is what the edit adds.
        for case in [
            "#!/bin/bash -l\n#SBATCH -N1\n\n<PATH='/a b':$PATH; >srun a\nsrun b\n",
            "#!/usr/bin/env -S zsh --login\n<PATH='/a b':$PATH; >if a; then b; fi",
            "#! /bin/sh -elx\n<PATH='/a b':$PATH; >a",
            "#!/bin/bash\n[ -f /etc/profile ] && . /etc/profile<; PATH='/a b':$PATH> # modules\nsrun a",
            "#!/bin/bash --noprofile\n# source /etc/profile\nsrun a",
            "#!/usr/bin/perl -l\nprint 1",
        ] {
            let (script, expected) =
                (case.split(['<', '>']).step_by(2).collect::<String>(), case.replace(['<', '>'], ""));
            assert_eq!(restore_after_profile(&script, &Links::In("/a b".to_owned())), expected);
            assert_eq!(restore_after_profile(&expected, &Links::In("/a b".to_owned())), expected);
        }
    }
}
