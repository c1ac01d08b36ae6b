//! GPU faults and failing checks: their effect on jobs, and their reports to the cluster.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use proto::v1::{DesiredLease, Finding, GpuFacts, GpuHealthFact, JobBody};

use crate::basics::say;
use crate::fake_leader::{Leader, State, lease};
use crate::limits::consumed;
use crate::test_node::{AWAIT_RELEASE, TestNode, until};
use crate::tests;

tests![
    a_job_failure_after_an_ecc_error_is_attributed_to_the_gpu,
    a_gpu_returns_to_service_when_its_transient_condition_clears,
    a_delayed_gpu_health_report_does_not_overwrite_a_newer_one,
    a_gpu_with_a_leftover_process_takes_no_job,
    a_failing_site_check_blocks_jobs_until_it_passes,
    an_agent_restart_skips_no_site_check,
    failures_of_three_users_trigger_a_test_that_quarantines_the_bad_gpu,
    gpu_usage_is_reported_when_a_job_exits,
];

/// A node with eight GPUs and a short polling interval.
async fn machine(leader: &Leader, extra: &[&str]) -> (TestNode, Vec<GpuFacts>) {
    let mut site = TestNode::with("n1", &["root", "gpus=sim:hgx-h100", "look=50", "frees=300"]).and(extra);
    site.start(&leader.addr);
    let gpus = leader.registered(1).await.machine.unwrap().gpus;
    leader.until("a heartbeat", |state| (state.heartbeats > 0).then_some(())).await;
    (site, gpus)
}

fn on(gpu: &GpuFacts, token: u64) -> DesiredLease {
    DesiredLease { gpu_uuids: vec![gpu.uuid.clone()], gpus_per_rank: 1, ..lease(token) }
}

/// Waits until the GPU's latest report has this health.
async fn wait_for_health(leader: &Leader, slot: u32, health: &str) -> GpuHealthFact {
    let newest = |facts: &[GpuHealthFact]| facts.iter().rev().find(|fact| fact.slot == slot).cloned();
    leader.until(health, |state| newest(&state.health).filter(|fact| fact.health == health)).await
}

fn write_check(path: &Path, script: &str) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

async fn a_job_failure_after_an_ecc_error_is_attributed_to_the_gpu() {
    let leader = Leader::start().await;
    let (site, gpus) = machine(&leader, &[]).await;
    let go = site.dir.path().join("go");
    let script = format!("until test -e {}; do sleep 0.02; done; exit 1", go.display());
    for (token, slot) in [(701, 2), (702, 3)] {
        leader.grant("n1", on(&gpus[slot], token), &["sh", "-c", &script]);
        leader.started(token).await;
    }
    say(&site, r#"{"do":"ecc","gpu":2,"errors":2}"#);
    // A fault of the program.
    say(&site, r#"{"do":"xid","gpu":3,"code":31}"#);
    let fact = wait_for_health(&leader, 2, "QUARANTINED").await;
    assert!(fact.end_lease && fact.reason.ends_with(&format!("ares gpu reset {}", gpus[2].uuid)), "{fact:?}");
    std::fs::write(go, "").unwrap();
    assert_eq!(consumed(&leader, 701).await.finding(), Finding::Gpu);
    assert_eq!(consumed(&leader, 702).await.finding(), Finding::Unspecified);
    assert!(leader.state().health.iter().all(|fact| fact.slot == 2));
}

async fn a_gpu_returns_to_service_when_its_transient_condition_clears() {
    let leader = Leader::start().await;
    let (site, _) = machine(&leader, &[]).await;
    for (trouble, word) in [
        (r#"{"do":"links","gpu":4,"down":2}"#, "NVLINK_DOWN"),
        (r#"{"do":"remap","gpu":4}"#, "REMAP_PENDING"),
        (r#"{"do":"fabric","gpu":4}"#, "NO_FABRIC"),
        (r#"{"do":"asks","gpu":4,"reboot":true}"#, "DRIVER_ASKS"),
    ] {
        say(&site, trouble);
        let fact = wait_for_health(&leader, 4, "DRAIN_WHEN_IDLE").await;
        assert!(fact.reason.starts_with(word) && !fact.end_lease, "{fact:?}");
        say(&site, r#"{"do":"reset","gpu":4}"#);
        wait_for_health(&leader, 4, "OK").await;
    }
    say(&site, r#"{"do":"hang","on":true}"#);
    assert!(wait_for_health(&leader, 4, "DRAIN_WHEN_IDLE").await.reason.starts_with("DRIVER_HANGS"));
    say(&site, r#"{"do":"hang","on":false}"#);
    wait_for_health(&leader, 4, "OK").await;
    say(&site, r#"{"do":"slow","gpu":4,"by":"heat"}"#);
    assert!(wait_for_health(&leader, 4, "DRAIN_WHEN_IDLE").await.reason.starts_with("SLOWED: heat"));
}

/// The leader keeps the last report that it receives, and the agent reports only changes.
async fn a_delayed_gpu_health_report_does_not_overwrite_a_newer_one() {
    let leader = Leader::start().await;
    let (site, _) = machine(&leader, &[]).await;
    leader.until("its first report", |state| (state.unfit == "OK").then_some(())).await;
    for (gpu, is_turned_away) in [(4, false), (5, true)] {
        leader.state().next_health = Some((Duration::from_millis(700), is_turned_away));
        say(&site, &format!(r#"{{"do":"fabric","gpu":{gpu}}}"#));
        leader.until("the report has come", |state| state.next_health.is_none().then_some(())).await;
        say(&site, &format!(r#"{{"do":"reset","gpu":{gpu}}}"#));
        wait_for_health(&leader, gpu, "OK").await;
        // Longer than the first report and its repetition take.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let last = leader.state().health.last().cloned().unwrap();
        assert_eq!((last.slot, last.health.as_str()), (gpu, "OK"));
    }
}

async fn a_gpu_with_a_leftover_process_takes_no_job() {
    let leader = Leader::start().await;
    let (site, gpus) = machine(&leader, &[]).await;
    leader.grant("n1", on(&gpus[1], 711), &["sh", "-c", AWAIT_RELEASE]);
    leader.started(711).await;
    say(&site, &format!(r#"{{"do":"dirty","gpu":1,"mib":900,"pid":{}}}"#, std::process::id()));
    site.release(711);
    leader.exits(711).await;
    // It waits for the driver, which does not free it.
    leader.grant("n1", on(&gpus[1], 712), &["true"]);
    let failed = leader.failure(712).await;
    assert!(failed.node_fault && failed.why.starts_with("DIRTY: process "), "{failed:?}");
    wait_for_health(&leader, 1, "DIRTY").await;
    say(&site, r#"{"do":"reset","gpu":1}"#);
    wait_for_health(&leader, 1, "OK").await;
}

async fn a_failing_site_check_blocks_jobs_until_it_passes() {
    let (leader, dir) = (Leader::start().await, tempfile::tempdir().unwrap());
    let check = dir.path().join("before.d/fans");
    write_check(&check, "echo looking; echo fan 2 stands still; exit 1");
    let checks = format!("checks={}", dir.path().display());
    let (_site, _) = machine(&leader, &[checks.as_str()]).await;
    leader.grant("n1", lease(721), &["true"]);
    let failed = leader.failure(721).await;
    assert!(failed.node_fault && failed.why.contains("fan 2 stands still"), "{failed:?}");
    let unfit = |word: &'static str| move |state: &State| state.unfit.starts_with(word).then_some(());
    leader.until("unfit", unfit("CHECK_FAILED: fans (before.d): fan 2")).await;
    write_check(&check, "exit 0");
    leader.until("fit", unfit("OK")).await;
    leader.grant("n1", lease(722), &["true"]);
    assert_eq!(leader.exits(722).await[0].exit.as_ref().unwrap().code, 0);
}

async fn an_agent_restart_skips_no_site_check() {
    let (leader, dir) = (Leader::start().await, tempfile::tempdir().unwrap());
    let [log, go, end] = ["log", "go", "end"].map(|name| dir.path().join(name).display().to_string());
    let wait = |file: &str| format!("until test -e {file}; do sleep 0.02; done");
    let check = format!("echo begins $ARES_JOB_ID >> {log}; {}; echo ends $ARES_JOB_ID >> {log}", wait(&go));
    write_check(&dir.path().join("after.d/clean"), &check);
    let (mut site, gpus) = machine(&leader, &[&format!("checks={}", dir.path().display())]).await;
    let logged = || std::fs::read_to_string(&log).unwrap_or_default();
    leader.grant("n1", on(&gpus[0], 725), &["true"]);
    leader.exits(725).await;
    until("the check runs", || !logged().is_empty()).await;
    site.kill_agent();
    site.start(&leader.addr);
    leader.registered(2).await;
    leader.grant("n1", on(&gpus[0], 726), &["sh", "-c", &format!("echo runs >> {log}; {}", wait(&end))]);
    tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    std::fs::write(go, "").unwrap();
    until("the next job runs", || logged().contains("runs")).await;
    assert_eq!(logged(), "begins 725\nends 725\nbegins 725\nends 725\nruns\n");

    let shim = site.shim(726, 0);
    site.kill_agent();
    std::fs::write(end, "").unwrap();
    until("it ends without an agent", || !shim.is_alive()).await;
    site.start(&leader.addr);
    until("it is checked, too", || logged().ends_with("runs\nbegins 726\nends 726\n")).await;
}

async fn failures_of_three_users_trigger_a_test_that_quarantines_the_bad_gpu() {
    let leader = Leader::start().await;
    let (site, gpus) = machine(&leader, &[]).await;
    say(&site, r#"{"do":"weak","gpu":5}"#);
    for (token, user) in (731..).zip(["ann", "bob", "eve"]) {
        let argv = vec!["false".to_owned()];
        leader.set_body(JobBody { job_id: token, user: user.to_owned(), argv, ..Default::default() });
        leader.grant("n1", on(&gpus[0], token), &[]);
        leader.exits(token).await;
    }
    let fact = wait_for_health(&leader, 5, "QUARANTINED").await;
    assert!(fact.reason.starts_with("its memory corrupts") && !fact.end_lease, "{fact:?}");
    leader.grant("n1", on(&gpus[0], 741), &["true"]);
    assert_eq!(leader.exits(741).await[0].exit.as_ref().unwrap().code, 0);
}

async fn gpu_usage_is_reported_when_a_job_exits() {
    let leader = Leader::start().await;
    let (site, gpus) = machine(&leader, &[]).await;
    say(&site, r#"{"do":"load","gpu":2,"busy":80,"mib":40000}"#);
    say(&site, r#"{"do":"load","gpu":3,"busy":20,"mib":9000}"#);
    let gpu_uuids = gpus[2..4].iter().map(|gpu| gpu.uuid.clone()).collect();
    leader.grant("n1", DesiredLease { gpu_uuids, gpus_per_rank: 2, ..lease(751) }, &["sleep", "1"]);
    let used = consumed(&leader, 751).await;
    assert!(used.gpu_looks > 0, "{used:?}");
    assert_eq!((used.gpu_busy_sum / used.gpu_looks, used.peak_gpu_mem_mib), (50, 40_000), "{used:?}");
}
