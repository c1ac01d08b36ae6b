//! What an agent stores of a job's directory, and what that costs the job.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use crate::harness::{Cluster, skipped};

fn one_node() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.until_ready(1);
    cluster
}

fn entries(cluster: &Cluster, dir: &str) -> Vec<PathBuf> {
    fs::read_dir(cluster.path("n1").join(dir)).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Root can make a cgroup in v2, unless it is in a container.
fn has_freezer() -> bool {
    ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].iter().any(|root| {
        let group = PathBuf::from(format!("{root}/ares-test-{}", std::process::id()));
        let can_freeze = fs::create_dir(&group).is_ok() && group.join("cgroup.freeze").exists();
        let _ = fs::remove_dir(group);
        can_freeze
    })
}

/// The writer puts one number at both ends of the file, the end first. So a copy from the start on finds a higher one
/// at the end, and at any instant they differ by at most one.
#[test]
fn a_file_that_never_holds_still_is_saved_as_it_was_at_one_instant() {
    const SCRIPT: &str = r#"exec python3 -c '
import os, struct, subprocess, threading
END = 16 << 20
if os.environ["ARES_ATTEMPT"] != "1":
    file = os.open("busy", os.O_RDONLY)
    first, last = (struct.unpack("q", os.pread(file, 8, at))[0] for at in (0, END))
    raise SystemExit(0 if first > 0 and last - first in (0, 1) else 9)
file = os.open("busy", os.O_RDWR | os.O_CREAT)
os.write(file, os.urandom(END))
has_begun = threading.Event()
def write():
    for number in range(1, 1 << 60):
        for at in (END, 0):
            os.pwrite(file, struct.pack("q", number), at)
        has_begun.set()
threading.Thread(target=write, daemon=True).start()
has_begun.wait()
subprocess.run(["ares", "checkpoint", "done", "busy"], check=True)
os.ftruncate(file, 0)
os._exit(1)'"#;
    if !has_freezer() {
        return skipped("a frozen copy: needs root and cgroup v2");
    }
    let cluster = one_node();
    let job = cluster.submit(&["--retries=1", "--retry-on=1", "--retry-initial=1ms"], SCRIPT);
    cluster.until_state(&job, "SUCCEEDED");
}

#[test]
fn a_brief_job_is_sealed_at_once_and_a_later_version_links_its_files() {
    let cluster = one_node();
    let job = cluster.submit(&[], "echo 1 >result");
    cluster.until_state(&job, "SUCCEEDED");
    let find_result = |cluster: &Cluster| {
        let is_sealed = |work: &PathBuf| work.join("result").exists() && work.with_file_name("synced").exists();
        entries(cluster, "attempts").into_iter().map(|dir| dir.join("work")).find(is_sealed)
    };
    cluster.until("the directory is sealed", |cluster| find_result(cluster).is_some());
    assert_eq!(entries(&cluster, "attempts/trees"), Vec::<PathBuf>::new());
    assert!(entries(&cluster, "checkpoint-files").iter().all(|path| path.ends_with("reserve")));

    let reader = cluster.submit(&["--retries=0", "--input", &format!("{job}@now:result")], "grep 1 result");
    cluster.until_state(&reader, "SUCCEEDED");
    assert_eq!(find_result(&cluster).unwrap().join("result").metadata().unwrap().nlink(), 2);
}

#[test]
fn scratch_files_that_cannot_be_saved_do_not_fail_a_recorded_checkpoint() {
    const SCRIPT: &str = "yes | head -c 2000000 >scratch; echo 1 >save; ares checkpoint done save";
    let cluster = one_node();
    cluster.ares(&["policy", "set", "--checkpoint-size=1MiB"]).ok();
    cluster.until_state(&cluster.submit(&["--retries=0"], SCRIPT), "SUCCEEDED");
    cluster.until_state(&cluster.submit(&["--retries=0", "--persist=."], SCRIPT), "FAILED");
}
