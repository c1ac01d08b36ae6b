//! What shells complete behind `ares`.

use std::process::Command;

use crate::harness::{Cluster, ares, run, skipped};

#[test]
fn completion_offers_jobs_nodes_and_tenants_from_the_cluster() {
    let cluster = Cluster::with_nodes();
    let job = cluster.submit(&["--hold"], "true");
    let complete = |words: &[&str]| cluster.ares(&[&["complete", "--"], words].concat()).ok().out;
    assert!(complete(&["cancel", ""]).starts_with(&format!("{job}\t")));
    assert_eq!(complete(&["node", "drain", "g"]), "gpus\tREADY\n");
    assert!(complete(&["submit", "--tenant", ""]).starts_with("default"));
    assert_eq!(complete(&["submit", "--gpu-type", ""]), "v100\t8 of 8 free\n");
    assert_eq!(complete(&["run", "--gpus", "1", "--", "pyth"]), ":command\n");
}

#[test]
fn completion_is_silent_without_a_cluster() {
    let mut command = ares(&["complete", "--", "cancel", ""]);
    command.env("ARES_SERVER", "127.0.0.1:1");
    let ran = run(command).ok();
    assert_eq!((ran.out.as_str(), ran.err.as_str()), ("", ""));
}

#[test]
fn bash_completes_commands_and_values_after_an_equals_sign() {
    let script = r#"
        source <("$0" completion bash)
        try() {
            COMP_LINE=$1 COMP_POINT=${#1} COMP_WORDS=("${@:3}")
            COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            _ares "$0" "$2"
            echo "${COMPREPLY[*]}"
        }
        try 'ares canc' canc ares canc
        try 'ares agent --containment=pid' pid ares agent --containment = pid
        try 'ares run -- mapfil' mapfil ares run -- mapfil
    "#;
    let mut command = Command::new("bash");
    command.args(["--norc", "-c", script, env!("CARGO_BIN_EXE_ares")]);
    assert_eq!(run(command).ok().out, "cancel\npidns\nmapfile\n");
}

#[test]
fn zsh_and_fish_complete_commands() {
    // Outside of a terminal zsh has no completion system: functions stand in for it.
    let zsh = r#"
        compdef() { :; }
        _describe() { print -l -- "${(@P)2}"; }
        source <("$ARES" completion zsh)
        words=("$ARES" canc) CURRENT=2 PREFIX=canc
        _ares
    "#;
    let fish = r#"
        set PATH (dirname $ARES) $PATH
        ares completion fish | source
        complete --do-complete 'ares canc'
    "#;
    for (shell, alone, script) in [("zsh", "--no-rcs", zsh), ("fish", "--no-config", fish)] {
        if Command::new(shell).arg("--version").output().is_err() {
            skipped(&format!("zsh_and_fish_complete_commands: {shell} is not installed"));
            continue;
        }
        let home = tempfile::tempdir().expect("a directory");
        let mut command = Command::new(shell);
        command.args([alone, "-c", script]).env("ARES", env!("CARGO_BIN_EXE_ares")).env("HOME", home.path());
        let ran = run(command).ok();
        assert!(ran.out.starts_with("cancel") && ran.out.lines().count() == 1, "{shell}: {ran:?}");
    }
}
