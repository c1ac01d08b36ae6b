//! Commands that a signal ends when the cluster has their job, and their user has no id yet.

use std::io::Write;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::Cluster;

#[test]
fn a_submission_that_is_interrupted_says_that_there_is_a_job() {
    let cluster = Cluster::start();
    let cancelled = cluster.submit(&[], "true");
    cluster.ares(&["cancel", &cancelled]).ok();
    let commands: [(&str, &[&str], &str); 3] = [
        ("ares", &["submit", "--", "true"], "ares: interrupted; "),
        ("sbatch", &["--wrap", "true"], "sbatch: interrupted; the job may have been submitted"),
        ("ares", &["resubmit", &cancelled], "ares: interrupted; job 1 may have been submitted again"),
    ];
    for (before, (program, args, wanted)) in commands.into_iter().enumerate() {
        let (_reader, full) = full_pipe();
        let command =
            cluster.command(args).arg0(program).stdout(full).stderr(Stdio::piped()).spawn().expect("ares starts");
        cluster.until("its job", |cluster| cluster.ares(&["queue", "-o", "name"]).ok().out.lines().count() > before);
        kill_process(Pid::from_child(&command), Signal::TERM).expect("it waits for its reader");
        let ended = command.wait_with_output().expect("its end");
        let told = String::from_utf8_lossy(&ended.stderr);
        assert!(told.contains(wanted) && told.contains("submitted"), "{args:?}: {told}");
        assert_eq!(ended.status.signal(), Some(Signal::TERM.as_raw()), "a shell around it must see the signal");
    }
}

/// A command that prints into it waits.
fn full_pipe() -> (std::io::PipeReader, std::io::PipeWriter) {
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    let size = rustix::pipe::fcntl_getpipe_size(&writer).expect("its size");
    writer.write_all(&vec![0; size]).expect("it holds so much");
    (reader, writer)
}
