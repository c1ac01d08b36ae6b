//! Machines of a secure cluster whose wall clocks are years wrong.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::harness::{Cluster, ares, run, skipped};

/// The library of the package libfaketime, where it is installed or ARES_TRY_FAKETIME names it.
fn faketime() -> Option<PathBuf> {
    let installed = std::fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    let installed = installed.map(|dir| dir.path().join("faketime/libfaketimeMT.so.1"));
    std::env::var_os("ARES_TRY_FAKETIME").map(PathBuf::from).into_iter().chain(installed).find(|path| path.is_file())
}

fn shift(mut command: Command, library: &Path, by: &str) -> Command {
    command.env("LD_PRELOAD", library).env("FAKETIME", by).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    command
}

#[test]
fn followers_with_years_of_clock_skew_restart_and_form_a_quorum() {
    let Some(library) = faketime() else {
        return skipped("followers_with_years_of_clock_skew: needs the package libfaketime");
    };
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.join();
    cluster.kill_replica(1);
    for by in ["+10y", "-10y"] {
        let mut command = ares(&["server", "--dir"]);
        command.arg(cluster.path("r1"));
        cluster.run_agent(by, shift(command, &library, by));
        cluster.until("two of two replicas decide again", |cluster| {
            cluster.ares(&["submit", "--hold", "--request-id", &format!("at{by}"), "--", "true"]).code == 0
        });
        cluster.kill_agent(by);
    }
}

#[test]
fn nodes_and_clients_with_years_of_clock_skew_join_and_run_jobs() {
    let Some(library) = faketime() else {
        return skipped("nodes_and_clients_with_years_of_clock_skew: needs the package libfaketime");
    };
    let shifted = |command: Command, by: &str| shift(command, &library, by);
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let machines = [("ahead", "+20y", "days ahead of the cluster's"), ("behind", "-20y", "days behind the cluster's")];
    for (name, by, _) in machines {
        let line = run(ares(&["invite", "--dir", &cluster.path("r0").display().to_string()])).ok().out;
        let mut join = ares(&line.split_whitespace().skip(2).collect::<Vec<_>>());
        join.arg("--dir").arg(cluster.path(name));
        join.args(["--", "--name", name, "--allow-root-jobs", "--containers", "off"]);
        cluster.run_agent(name, shifted(join, by));
    }
    for (name, _, expected) in machines {
        cluster.until("it is ready, and its clock is told", |cluster| {
            let node = cluster.ares(&["nodes", name]).out;
            node.contains("READY") && node.contains(expected)
        });
        // A request id that is a text holds no time.
        for by in ["+0", "+20y", "-20y"] {
            let id = format!("{name}{by}");
            let typed = |words: &[&str]| run(shifted(cluster.command(words), by)).ok().out;
            let job = typed(&["submit", "--request-id", &id, "--nodelist", name, "--", "echo", "hi"]);
            typed(&["wait", job.trim()]);
            assert_eq!(typed(&["logs", job.trim()]), "hi\n", "on {name}, from a client at {by}");
        }
    }
    // A generated ID holds the client's time, by which the cluster expires it.
    let refused = run(shifted(cluster.command(&["submit", "--", "true"]), "+20y"));
    refused.refused(5, &["this machine's clock is ", "ahead of the cluster's", "REQUEST_FROM_FUTURE"]);
}
