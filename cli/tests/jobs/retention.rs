//! Nothing goes before its date: the retention, full disks, and the quota.

use super::node_files::agent_on_small_disk;
use crate::harness::{Cluster, skipped};

const DAY_MS: u64 = 24 * 3_600_000;

fn keep_files_ms(cluster: &Cluster) -> Option<u64> {
    cluster.json(&["policy", "show"])["keep_files_ms"].as_u64()
}

/// What an agent asks before it deletes the directory of one of the job's attempts.
fn is_kept(cluster: &Cluster, job_id: u64) -> bool {
    let request = proto::v1::PinnedJobs { job_ids: vec![job_id], keep_ms: 0 };
    let client = proto::Client::new(cluster.servers.clone(), proto::Identity::new("", &cluster.token).unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(client.list_pinned(request)).unwrap().job_ids == [job_id]
}

#[test]
fn an_ended_job_has_the_date_that_the_policy_gives_it() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    assert_eq!(keep_files_ms(&cluster), Some(30 * DAY_MS));
    cluster.ares(&["policy", "set", "--keep-files", "23h"]).code(2);
    cluster.ares(&["policy", "set", "--keep-files", "2d"]).ok();
    let job = cluster.submit(&[], "echo weights >model");
    cluster.until_state(&job, "SUCCEEDED");
    let shown = cluster.json(&["show", &job]);
    let unix_ms = |key: &str| shown[key].as_str().unwrap().parse::<jiff::Timestamp>().unwrap().as_millisecond();
    assert_eq!(unix_ms("files_kept_until") - unix_ms("ended"), 2 * DAY_MS as i64);
    assert_eq!(shown["output"]["kept_until"], shown["files_kept_until"]);
    assert!(is_kept(&cluster, cluster.job(&job).id));
    assert!(!is_kept(&cluster, 1_000), "an unknown job goes by the agent's own record");

    cluster.ares(&["rm", &job]).ok();
    assert!(cluster.json(&["show", &job])["files_kept_until"].is_null());
}

#[test]
fn the_cluster_inherits_the_longest_retention_of_its_agents_until_one_is_set() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &["--keep-output", "90d"]);
    cluster.agent("n2", &["--keep-output", "40d"]);
    cluster.until("the retention is inherited", |cluster| keep_files_ms(cluster) == Some(90 * DAY_MS));
    cluster.ares(&["policy", "set", "--keep-files", "7d"]).ok();
    assert_eq!(keep_files_ms(&cluster), Some(7 * DAY_MS));
}

#[test]
fn the_job_that_fills_a_disk_is_held_and_the_others_go_on() {
    const FILL: &str = "[ $ARES_ATTEMPT = 1 ] || exit 0; cat /dev/zero >scratch; sleep 600";
    let mut cluster = Cluster::start();
    if !agent_on_small_disk(&mut cluster, "n1", "60M") {
        return skipped("the_job_that_fills_a_disk_is_held_and_the_others_go_on: needs root and mount namespaces");
    }
    let bystander = cluster.submit(&[], "head -c 8000000 /dev/zero >data; exec sleep 600");
    cluster.until_state(&bystander, "RUNNING");
    let filler = cluster.submit(&["--retries=0"], FILL);
    cluster.until("the filler is held", |cluster| cluster.job(&filler).reason_code == "HELD");
    let held = cluster.job(&filler);
    assert_eq!((held.attempt, held.retries_used), (1, 0));
    assert!(held.reason.contains(&format!("ares rm {filler}")), "{}", held.reason);

    cluster.until("the node names it", |cluster| {
        cluster.json(&["nodes", "n1"])[0]["reason"].as_str().is_some_and(|it| it.ends_with(&format!("rm {filler}")))
    });
    cluster.ares(&["rm", &filler]).ok();
    cluster.ares(&["release", &filler]).ok();
    cluster.until_state(&filler, "SUCCEEDED");
    assert_eq!(cluster.job(&bystander).attempt, 1);
    assert_eq!(cluster.job(&bystander).state, "RUNNING");
    cluster.ares(&["cancel", &bystander]).ok();
}

#[test]
fn at_the_quota_only_new_jobs_that_would_store_files_wait() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.ares(&["policy", "set", "--checkpoint-quota", "1MiB"]).ok();
    let earlier = cluster.submit(&[], "[ $ARES_ATTEMPT = 2 ] || exec sleep 600");
    cluster.until_state(&earlier, "RUNNING");
    let large = cluster.submit(&["--persist=."], "head -c 2000000 /dev/urandom >model");
    cluster.until_state(&large, "SUCCEEDED");
    cluster.until("its files count", |cluster| !cluster.job(&large).checkpoint_snapshots.is_empty());

    let waiting = cluster.submit(&[], "true");
    let without_files = cluster.submit(&["--persist="], "true");
    cluster.until_state(&without_files, "SUCCEEDED");
    cluster.ares(&["requeue", &earlier]).ok();
    cluster.until_state(&earlier, "SUCCEEDED");
    let shown = cluster.job(&waiting);
    assert_eq!(shown.reason_code, "FILES_QUOTA");
    assert!(shown.reason.contains(&format!("{large} (2 MiB)")), "{}", shown.reason);

    cluster.ares(&["rm", &large]).ok();
    cluster.until_state(&waiting, "SUCCEEDED");
}
