//! Interrupting a submission before its job ID is printed.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Cluster, ares};

#[test]
fn an_interrupted_submit_warns_that_the_job_may_exist() {
    let cluster = Cluster::start();
    let cancelled = cluster.submit(&[], "true");
    cluster.ares(&["cancel", &cancelled]).ok();
    let commands: [(&str, &[&str], Signal); 4] = [
        ("ares", &["submit", "--", "true"], Signal::TERM),
        ("ares", &["submit", "--request-id", "named", "--", "true"], Signal::HUP),
        ("sbatch", &["--wrap", "true"], Signal::TERM),
        ("ares", &["resubmit", &cancelled], Signal::TERM),
    ];
    for (before, (program, args, signal)) in commands.into_iter().enumerate() {
        let (_reader, full) = full_pipe();
        let mut command = cluster.command(args);
        let command = command.arg0(program).stdout(full).stderr(Stdio::piped()).spawn().expect("ares starts");
        cluster.until("its job", |cluster| cluster.ares(&["queue", "-o", "name"]).ok().out.lines().count() > before);
        kill_process(Pid::from_child(&command), signal).expect("it waits for its reader");
        let ended = command.wait_with_output().expect("its end");
        let stderr = String::from_utf8_lossy(&ended.stderr);
        assert!(
            stderr.contains(&format!("{program}: interrupted; ")) && stderr.contains("submitted"),
            "{args:?}: {stderr}"
        );
        assert_eq!(ended.status.signal(), Some(signal.as_raw()), "a shell around it must see the signal");
    }
}

#[test]
fn run_can_be_interrupted_while_the_cluster_is_unresponsive() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let server = silent.local_addr().expect("its address").to_string();
    let mut command = ares(&["run", "--server", &server, "--timeout", "600", "--", "true"]);
    let mut run = command.stderr(Stdio::piped()).spawn().expect("ares starts");
    let _connection = silent.accept().expect("its call");
    let mut lines = BufReader::new(run.stderr.take().expect("piped")).lines().map_while(Result::ok);
    kill_process(Pid::from_child(&run), Signal::TERM).expect("it runs");
    assert!(lines.any(|line| line.contains("Press Ctrl-C again to exit without waiting")));
    kill_process(Pid::from_child(&run), Signal::TERM).expect("it runs");
    assert!(lines.collect::<String>().contains("may have been submitted"));
    assert_eq!(run.wait().expect("its end").code(), Some(143));
}

/// A pipe that blocks its writer.
fn full_pipe() -> (std::io::PipeReader, std::io::PipeWriter) {
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    let size = rustix::pipe::fcntl_getpipe_size(&writer).expect("its size");
    writer.write_all(&vec![0; size]).expect("it holds so much");
    (reader, writer)
}
