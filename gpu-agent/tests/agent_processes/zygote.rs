//! The zygote that forks shims.

use proto::v1::JobBody;

use crate::fake_leader::{Leader, lease};
use crate::test_node::{TestNode, is_alive, signal, until, with_argument, word};
use crate::tests;

tests![
    jobs_survive_a_killed_or_stopped_zygote,
    a_job_with_an_environment_too_large_for_the_zygote_still_starts,
    preflight_checks_are_repeated_for_each_job
];

fn forker_of(site: &TestNode) -> Option<i32> {
    fork_of(site.agent_pid())
}

/// A child with the forker's command line.
fn fork_of(parent: i32) -> Option<i32> {
    let is_child = |pid: &i32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.contains(&format!("\nPPid:\t{parent}\n"))
    };
    with_argument("--forker").into_iter().find(is_child)
}

async fn succeeds(leader: &Leader, token: u64, argv: &[&str]) {
    leader.grant("n1", lease(token), argv);
    assert_eq!(leader.exits(token).await[0].exit.as_ref().unwrap().code, 0);
}

async fn jobs_survive_a_killed_or_stopped_zygote() {
    let (leader, mut site) = (Leader::start().await, TestNode::new("n1"));
    site.start(&leader.addr);
    leader.registered(1).await;
    leader.grant("n1", lease(961), &["sleep", &word(961)]);
    leader.started(961).await;
    let Some(first) = forker_of(&site) else {
        eprintln!(
            "SKIPPED: jobs_survive_a_killed_or_stopped_zygote: this kernel lets no process change its command line"
        );
        return leader.change("n1", Vec::clear);
    };
    let shim = site.shim(961, 0);
    let dir = site.rank_dir(961, 0).display().to_string();
    assert_eq!(with_argument(&dir), [shim.number], "other agents know a shim by its command line");

    signal(first, "KILL");
    until("it is dead", || !is_alive(first)).await;
    succeeds(&leader, 962, &["true"]).await;
    let second = forker_of(&site).unwrap();
    signal(second, "STOP");
    // A shell's `wait` needs SIGCHLD, which the forker ignores.
    succeeds(&leader, 963, &["sh", "-c", "! grep -q '^SigIgn:.*[13579bdf]....$' /proc/self/status"]).await;
    succeeds(&leader, 965, &["sh", "-c", "test -z \"$LD_BIND_NOW$MALLOC_ARENA_MAX\""]).await;

    signal(second, "STOP");
    site.kill_agent();
    until("it ends with its agent", || !is_alive(second)).await;
    assert!(shim.is_alive());
    shim.kill();
}

async fn a_job_with_an_environment_too_large_for_the_zygote_still_starts() {
    let (leader, mut site) = (Leader::start().await, TestNode::new("n1"));
    site.start(&leader.addr);
    leader.registered(1).await;
    let argv = ["sh", "-c", "test ${#A} = 100000 && test ${#B} = 100000"].map(str::to_owned).to_vec();
    let env = ["A", "B"].map(|name| (name.to_owned(), "x".repeat(100_000))).into();
    leader.set_body(JobBody { job_id: 964, argv, env, ..Default::default() });
    succeeds(&leader, 964, &[]).await;
}

async fn preflight_checks_are_repeated_for_each_job() {
    let (leader, mut site) = (Leader::start().await, TestNode::new("n1"));
    site.start(&leader.addr);
    leader.registered(1).await;
    leader.state().elsewhere = true;
    let home = tempfile::tempdir().unwrap();
    let cwd = home.path().join("data").display().to_string();
    let body = |job_id| JobBody { job_id, argv: vec!["true".into()], cwd: cwd.clone(), ..Default::default() };
    for token in [9_660, 9_662, 9_664] {
        leader.set_body(body(token));
        leader.grant("n1", lease(token), &[]);
        assert_eq!(leader.failure(token).await.lacks, Some(format!("directory {cwd}")));
        std::fs::create_dir(&cwd).unwrap();
        leader.set_body(body(token + 1));
        succeeds(&leader, token + 1, &[]).await;
        std::fs::remove_dir(&cwd).unwrap();
    }
    until("no process that has looked is left", || forker_of(&site).and_then(fork_of).is_none()).await;
}
