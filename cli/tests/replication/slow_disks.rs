//! Replicas on disks whose syncs are slow, as those of a busy file server or a throttled volume.

use std::process::Command;

use crate::harness::{Cluster, ares};

const SLOW_SYNCS: &str = r"
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) { usleep(200000); return syscall(SYS_fdatasync, file); }
";

#[test]
fn a_leader_is_elected_although_a_vote_takes_longer_than_an_election_timeout() {
    let mut cluster = Cluster::with_default_election_timeout(&["--bootstrap"]);
    (0..2).for_each(|_| cluster.join());
    let (source, library) = (tempfile::tempdir().expect("a directory"), "slow.so");
    std::fs::write(source.path().join("slow.c"), SLOW_SYNCS).expect("a file");
    let built = Command::new("cc").args(["-shared", "-fPIC", "slow.c", "-o", library]).current_dir(&source).status();
    assert!(built.expect("a C compiler").success());
    (0..3).for_each(|at| cluster.kill_replica(at));
    for at in 0..3 {
        let mut command = ares(&["server", "--dir"]);
        command.arg(cluster.path(&format!("r{at}"))).env("LD_PRELOAD", source.path().join(library));
        cluster.run_agent(&format!("slow{at}"), command);
    }
    let accepts = |cluster: &Cluster| cluster.ares(&["submit", "--hold", "--timeout", "5", "--", "true"]).code == 0;
    cluster.until("three replicas elect one", accepts);

    let status = cluster.ares(&["cluster", "status"]).out;
    let leads =
        |server: &String| status.lines().any(|line| line.split_whitespace().take(2).eq([server.as_str(), "LEADER"]));
    let at = cluster.servers.iter().position(leads).unwrap_or_else(|| panic!("no leader in {status}"));
    cluster.kill_agent(&format!("slow{at}"));
    cluster.until("the other two elect one", accepts);
    let log = std::fs::read_to_string(cluster.path(&format!("slow{at}.log"))).expect("its log");
    assert!(log.contains("the disk was slow to save a vote"), "{log}");
}
