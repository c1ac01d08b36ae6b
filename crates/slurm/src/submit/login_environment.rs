//! A batch job that does not get its submitter's environment gets a login's instead, including the `module` function.

use super::command_path::{prepend_command, shell_words};
use crate::options::values::export_items;

/// These describe the job, so a profile must not replace them.
const OF_JOB: &str =
    "PWD OLDPWD SHLVL ${!ARES_*} ${!SLURM*} CUDA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES HIP_VISIBLE_DEVICES";

/// Makes a shell script import a login shell's exports before its first command, if this value of `--export` implies
/// that. The variables that it names take precedence, and the job's PATH follows the login's.
pub fn import(script: &str, export: &str) -> String {
    let names: Vec<&str> = export_items(export).into_iter().filter_map(|item| item.split('=').next()).collect();
    let is_complete = names.iter().any(|name| name.eq_ignore_ascii_case("all") || name.eq_ignore_ascii_case("nil"));
    // A script may resubmit its own copy.
    let shell = shell_words(script).next().filter(|_| !is_complete && !script.contains(OF_JOB));
    let Some(shell) = shell else { return script.to_owned() };

    let is_name = |name: &&str| name.chars().all(|c| c == '_' || c.is_ascii_alphanumeric());
    let kept = names.into_iter().filter(is_name).collect::<Vec<_>>().join(" ");
    let functions = if shell == "bash" { "declare -fx; " } else { "" };
    let print = format!("PATH=$PATH:$1; export -n {OF_JOB} {kept}; exec >&3; {functions}set -o posix; export -p");
    let login = format!(r#"bash -lc '{print}' bash "$PATH" 3>&1 >&2 </dev/null"#);
    // A background process of the profile keeps the pipe open, so a marker ends the output.
    let login = format!("{{ {login} || :; echo : end of login; }} | command -p sed '/^: end of login$/q'");
    // The redirection hides the profile's output, and keeps the values out of a `set -x` trace.
    prepend_command(script, &format!(r#"{{ eval "$({login})" || :; }} 2>/dev/null; "#))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_login_profile_supplies_variables_that_are_not_exported() {
        let home = tempfile::tempdir().unwrap();
        let profile = "echo noise; export A=login B='b c' SLURM_JOB_ID=0; module() { echo loaded; }; export -f module";
        let profile = format!("while test -d ~; do sleep 1; done &\n{profile}");
        std::fs::write(home.path().join(".bash_profile"), profile).unwrap();
        for (shell, export, expected) in
            [("bash", "A=1", "1/b c/7\nloaded\n"), ("sh", "NONE", "login/b c/7\n"), ("bash", "ALL,A=1", "1//7\n")]
        {
            let script = import(&format!("#!/bin/{shell}\n#SBATCH -N1\necho $A/$B/$SLURM_JOB_ID; module"), export);
            assert_eq!(import(&script, export), script);
            let mut command = Command::new(shell);
            command.env_clear().env("HOME", home.path()).envs([
                ("PATH", "/usr/bin:/bin"),
                ("A", "1"),
                ("SLURM_JOB_ID", "7"),
            ]);
            assert_eq!(String::from_utf8_lossy(&command.args(["-ec", &script]).output().unwrap().stdout), expected);
        }
    }
}
