//! Kernel enforcement of resource limits. Tests report a skip if the host lacks support.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use proto::v1::report_item::What;
use proto::v1::{Consumption, DesiredLease, Exit};

use crate::fake_leader::{Leader, lease, reports_for};
use crate::test_node::{TestNode, is_alive, signal, until, with_argument, word};
use crate::tests;

tests![
    exceeding_the_memory_limit_kills_only_the_offending_process,
    memory_limits_are_enforced_by_polling_without_cgroups,
    a_job_without_a_memory_limit_is_measured_but_not_killed,
    a_job_cannot_use_other_jobs_cores,
    a_job_cannot_open_other_jobs_gpus,
    cgroups_are_removed_with_their_ranks,
];

/// Fills 200 MB of memory, and keeps them.
const MUCH: &str = "import time; much = b'x' * 200_000_000; time.sleep(60)";

/// What the ranks of an attempt used, once it is over.
pub async fn consumed(leader: &Leader, token: u64) -> Consumption {
    let of_end = |what: &What| match what {
        What::Exited(exited) if exited.released => exited.consumed.clone(),
        What::Released(released) => released.consumed.clone(),
        _ => None,
    };
    leader.until("what it used", |state| reports_for(state, token).find_map(of_end)).await
}

async fn enforced(leader: &Leader, resource: &str) -> String {
    leader.registered(1).await.machine.unwrap().enforced[resource].clone()
}

async fn ends_alone(leader: &Leader, site: &TestNode, tokens: [u64; 3]) {
    let [neighbour, greedy, recovers] = tokens;
    let word = word(neighbour);
    leader.grant("n1", DesiredLease { mem_limit_mib: 64, ..lease(neighbour) }, &["sleep", &word]);
    leader.started(neighbour).await;
    leader.grant("n1", DesiredLease { mem_limit_mib: 64, ..lease(greedy) }, &["python3", "-c", MUCH]);
    let used = consumed(leader, greedy).await;
    assert_eq!(used.starved_rank, Some(0), "{used:?}");
    assert!(used.peak_mem_mib >= 64, "{used:?}");
    assert_eq!(leader.exits(greedy).await[0].exit.as_ref().unwrap().signal, 9);
    let log = site.log(greedy, 0);
    assert!(log.contains("more memory than the 64 MiB of --mem"), "{log}");
    assert_eq!(with_argument(&word).len(), 1, "its neighbour runs on");
    let script = format!("python3 -c \"{MUCH}\" || echo smaller; echo end");
    leader.grant("n1", DesiredLease { mem_limit_mib: 64, ..lease(recovers) }, &["sh", "-c", &script]);
    let used = consumed(leader, recovers).await;
    assert!(used.starved_rank == Some(0) && used.peak_mem_mib >= 64, "{used:?}");
    assert_eq!(used.oom_killed_rank, Some(0));
    assert_eq!(leader.exits(recovers).await[0].exit, Some(Exit::default()));
    let log = site.log(recovers, 0);
    assert!(log.contains("smaller\n") && log.contains("end\n"), "its script goes on: {log}");
    assert_eq!(log.matches("more memory than the 64 MiB of --mem").count(), 1, "{log}");
}

async fn exceeding_the_memory_limit_kills_only_the_offending_process() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    if enforced(&leader, "memory").await == "watched" {
        eprintln!(
            "SKIPPED in part: exceeding_the_memory_limit_kills_only_the_offending_process: no control group can limit memory here, so it is watched"
        );
    }
    ends_alone(&leader, &site, [801, 802, 811]).await;
}

async fn memory_limits_are_enforced_by_polling_without_cgroups() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    if !site.start_without_groups(&leader.addr) {
        eprintln!(
            "SKIPPED: memory_limits_are_enforced_by_polling_without_cgroups: no mount namespace can be made here"
        );
        return;
    }
    assert_eq!(enforced(&leader, "memory").await, "watched");
    ends_alone(&leader, &site, [803, 804, 812]).await;
}

async fn a_job_without_a_memory_limit_is_measured_but_not_killed() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    leader.grant("n1", lease(805), &["sh", "-c", "head -c 100000000 /dev/zero | tail | wc -c"]);
    let used = consumed(&leader, 805).await;
    assert_eq!((site.log(805, 0).trim(), used.starved_rank), ("100000000", None));
    assert!(used.peak_mem_mib >= 95 && used.cpu_ms > 0, "{used:?}");
}

async fn a_job_cannot_use_other_jobs_cores() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    if !enforced(&leader, "cores").await.starts_with("cgroup") {
        eprintln!("SKIPPED: a_job_cannot_use_other_jobs_cores: no control group can bind jobs to cores here");
        return;
    }
    let greedy = "taskset -p ffffffff $$ >/dev/null; grep Cpus_allowed_list: /proc/self/status";
    leader.grant("n1", DesiredLease { cores_by_numa: vec![1], ..lease(806) }, &["sh", "-c", greedy]);
    leader.exits(806).await;
    let log = site.log(806, 0);
    let cores = log.split_ascii_whitespace().last().unwrap_or_default();
    assert!(cores.parse::<u32>().is_ok(), "more than one core: {log}");
}

async fn a_job_cannot_open_other_jobs_gpus() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let make = |name: &str, major: &str, minor: &str| -> Option<PathBuf> {
        let path = site.dir.path().join(name);
        let made = Command::new("mknod").arg(&path).args(["c", major, minor]).stderr(Stdio::null()).status();
        made.is_ok_and(|status| status.success()).then_some(path)
    };
    let (gpu, null) = (make("nvidia0", "195", "0"), make("null", "1", "3"));
    let is_open = null.as_ref().is_some_and(|null| File::open(null).is_ok());
    if enforced(&leader, "devices").await == "open" || !is_open {
        eprintln!("SKIPPED: a_job_cannot_open_other_jobs_gpus: no control group can close device files here");
        return;
    }
    let (gpu, null) = (gpu.unwrap(), null.unwrap());
    let script = format!("cat '{}' && echo null is open; cat '{}'", null.display(), gpu.display());
    leader.grant("n1", lease(807), &["sh", "-c", &script]);
    leader.exits(807).await;
    let log = site.log(807, 0);
    assert!(log.starts_with("null is open\n"), "{log}");
    assert!(log.contains("Operation not permitted"), "without the group there is no such device, or it opens: {log}");
}

async fn cgroups_are_removed_with_their_ranks() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let groups = |site: &TestNode, token: u64| -> Vec<PathBuf> {
        gpu_agent::ipc::record::groups(&site.rank_dir(token, 0)).into_iter().filter(|group| group.exists()).collect()
    };
    for token in [808, 809] {
        leader.grant("n1", lease(token), &["sleep", &word(token)]);
        leader.started(token).await;
    }
    let (first, second) = (groups(&site, 808), groups(&site, 809));
    if first.is_empty() {
        eprintln!("SKIPPED: cgroups_are_removed_with_their_ranks: none can be made here");
        return;
    }
    leader.change("n1", |leases| leases[0].stop = "CANCELLED".into());
    leader.exits(808).await;
    assert!(!first.iter().any(|group| group.exists()), "{first:?}");
    assert!(!second.is_empty() && second.iter().all(|group| group.exists()), "{second:?}");
    let shim = site.shim(809, 0);
    site.kill_agent();
    signal(shim.number, "KILL");
    until("the shim is gone", || !is_alive(shim.number)).await;
    site.start(&leader.addr);
    assert!(leader.registered(2).await.dead.contains(&809));
    assert!(!second.iter().any(|group| group.exists()), "{second:?}");
}
