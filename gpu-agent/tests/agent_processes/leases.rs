//! Deadlines, limits and stops, with the clock of the node.

use std::time::{Duration, Instant};

use gpu_agent::clock::boot_ms;
use gpu_agent::ipc::control_page::ControlPage;
use gpu_agent::ipc::record::{self, Cause, ExitRecord, Outcome};
use proto::v1::agent_logs_client::AgentLogsClient;
use proto::v1::{DesiredLease, IdentifyRequest};

use crate::fake_leader::{Leader, lease};
use crate::test_node::{AWAIT_RELEASE, TestNode, has_status, signal, until, with_argument, word};
use crate::tests;

tests![
    the_deadline_kills_the_job_although_the_agent_is_stopped,
    the_deadline_kills_the_job_although_the_agent_is_dead,
    a_job_gets_sigterm_a_grace_period_before_its_lease_deadline,
    the_agent_renews_leases_over_a_slow_session_until_a_new_one_opens,
    the_agent_keeps_opening_its_new_leader_stream_when_the_old_one_closes,
    a_stop_sends_sigterm_and_then_sigkill_after_the_grace_period,
    a_scripts_trap_runs_on_stop_although_it_waits_for_a_command,
    a_stop_spares_the_pipeline_of_a_process_that_is_saving_a_checkpoint,
    a_child_may_finish_saving_after_its_rank_dies_of_the_signal,
    daemons_and_processes_with_non_utf8_names_get_the_stop_signal,
    output_still_in_a_pipeline_is_logged_after_the_script_exits,
    processes_that_outlive_the_command_are_killed_and_reported,
    a_job_interrupted_by_a_shutdown_does_not_count_as_successful,
    an_attempt_missing_from_the_desired_set_is_stopped,
    the_time_limit_ends_a_rank,
    an_attempt_starts_on_a_gpu_only_after_the_previous_attempt_has_exited,
    a_node_that_resumes_past_the_deadline_kills_the_job_at_once,
    in_dev_mode_a_job_survives_a_suspend_of_its_node,
    daemons_of_a_rank_die_with_it,
    daemons_of_a_rank_die_with_it_without_namespaces,
];

const TTL: u64 = 3_000;

fn short(token: u64) -> DesiredLease {
    DesiredLease { ttl_ms: TTL, kill_grace_ms: 700, ..lease(token) }
}

/// Ignores SIGTERM: only SIGKILL ends it.
async fn deaf(site: &mut TestNode, leader: &Leader, lease: DesiredLease) -> String {
    let word = word(lease.token);
    let script = format!("trap '' TERM; echo up; while true; do sleep {word}; done");
    site.start(&leader.addr);
    let token = lease.token;
    leader.grant(&site.name.clone(), lease, &["sh", "-c", &script]);
    site.until_log(token, 0, |log| log.contains("up")).await;
    until("it sleeps", || !with_argument(&word).is_empty()).await;
    word
}

/// When and why the rank exited. The shim's timestamp excludes the delays of the disk, the agent and the test.
async fn recorded_exit(site: &TestNode, token: u64) -> (u64, Cause) {
    let dir = site.rank_dir(token, 0);
    until("the exit record", || dir.join(record::EXIT).exists()).await;
    match ExitRecord::read(&dir).unwrap().unwrap().outcome {
        Outcome::Exited { at, cause, .. } => (at, cause),
        other => panic!("{other:?}"),
    }
}

fn control(site: &TestNode, token: u64) -> ControlPage {
    ControlPage::open(&site.rank_dir(token, 0).join(record::CONTROL)).unwrap()
}

/// Waits until the lease has been extended to at least a whole TTL from now.
async fn renewed(site: &TestNode, token: u64) {
    let (control, now) = (control(site, token), boot_ms());
    until("the lease is renewed", || control.deadline() >= now + TTL).await;
}

/// Call it once the agent has fallen silent.
async fn dies_in_time(site: &TestNode, token: u64, word: &str) {
    let silent = boot_ms();
    let (at, cause) = recorded_exit(site, token).await;
    assert_eq!((cause, with_argument(word)), (Cause::LeaseEnd, vec![]));
    let deadline = control(site, token).deadline();
    assert!(at >= deadline, "killed {} ms early", deadline - at);
    assert!(at <= silent + TTL + 300, "outlived its lease: killed after {} ms", at - silent);
}

async fn the_deadline_kills_the_job_although_the_agent_is_stopped() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let word = deaf(&mut site, &leader, short(201)).await;
    tokio::time::sleep(Duration::from_millis(2 * TTL)).await;
    assert!(!with_argument(&word).is_empty(), "heartbeats keep it alive past its ttl");
    signal(site.agent_pid(), "STOP");
    dies_in_time(&site, 201, &word).await;
    signal(site.agent_pid(), "CONT");
    let exits = leader.exits(201).await;
    assert_eq!((exits[0].exit.as_ref().unwrap().signal, exits[0].cause.as_str()), (9, "LEASE_END"));
}

async fn the_deadline_kills_the_job_although_the_agent_is_dead() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let word = deaf(&mut site, &leader, short(202)).await;
    renewed(&site, 202).await;
    site.kill_agent();
    dies_in_time(&site, 202, &word).await;
}

async fn a_job_gets_sigterm_a_grace_period_before_its_lease_deadline() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let script = "trap 'echo saved; exit 4' TERM; echo up; while true; do sleep 0.05; done";
    leader.grant("n1", short(203), &["sh", "-c", script]);
    site.until_log(203, 0, |log| log.contains("up")).await;
    renewed(&site, 203).await;
    leader.state().muted = true;
    let exits = leader.exits(203).await;
    assert_eq!((exits[0].exit.as_ref().unwrap().code, exits[0].cause.as_str()), (4, "LEASE_END"));
    assert!(recorded_exit(&site, 203).await.0 < control(&site, 203).deadline());
    assert!(site.log(203, 0).ends_with("saved\n"), "{}", site.log(203, 0));
}

async fn the_agent_renews_leases_over_a_slow_session_until_a_new_one_opens() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    deaf(&mut site, &leader, lease(290)).await;
    leader.state().stalls = true;
    leader.state().muted = true;
    leader.until("the agent looks for another leader", |state| (state.stalled_calls > 0).then_some(())).await;
    leader.state().muted = false;
    let (control, wanted) = (control(&site, 290), boot_ms() + lease(290).ttl_ms);
    until("the lease is renewed", || control.deadline() >= wanted).await;

    let sessions = leader.state().sessions;
    leader.state().stalls = false;
    leader.state().muted = true;
    leader.until("a silent session is replaced", |state| (state.sessions > sessions).then_some(())).await;
}

async fn the_agent_keeps_opening_its_new_leader_stream_when_the_old_one_closes() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    deaf(&mut site, &leader, lease(291)).await;
    leader.state().stalls = true;
    leader.state().muted = true;
    leader.until("the agent opens a replacement", |state| (state.stalled_calls > 0).then_some(())).await;
    // Each registration starts a session of its own.
    let restarts = || {
        let state = leader.state();
        state.hellos as i64 - state.registrations.len() as i64
    };
    let before = restarts();
    leader.state().closes_stream = true;
    leader.until("the old stream ends", |state| (!state.closes_stream).then_some(())).await;
    leader.state().muted = false;
    leader.state().stalls = false;

    leader.grant("n1", lease(292), &["true"]);
    leader.exits(292).await;
    assert!(restarts() <= before, "the agent started over");
}

async fn a_stop_sends_sigterm_and_then_sigkill_after_the_grace_period() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let word = deaf(&mut site, &leader, DesiredLease { kill_grace_ms: 600, ..lease(204) }).await;
    let began = boot_ms();
    leader.change("n1", |leases| leases[0].stop = "CANCELLED".into());
    let exits = leader.exits(204).await;
    let after = recorded_exit(&site, 204).await.0 - began;
    assert_eq!((exits[0].exit.as_ref().unwrap().signal, exits[0].cause.as_str()), (9, "STOPPED"));
    assert!((600..1_500).contains(&after), "{after} ms");
    assert!(with_argument(&word).is_empty());
}

async fn a_child_may_finish_saving_after_its_rank_dies_of_the_signal() {
    type Stop = fn(&mut DesiredLease);
    let ways: [(u64, Stop); 3] = [
        (213, |lease| lease.stop = "CANCELLED".into()),
        (214, |lease| {
            lease.stop = "PREEMPTED".into();
            lease.checkpoint_signal = 15;
        }),
        (215, |lease| lease.limit_ms = 1),
    ];
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    for (token, stop) in ways {
        let saver = "trap \"sleep 0.4; echo saved; exit 0\" TERM; echo up; while :; do sleep 0.02; done";
        let script = format!("sh -c '{saver}'; true");
        let long_grace = DesiredLease { kill_grace_ms: 20_000, ttl_ms: 90_000, ..lease(token) };
        leader.grant("n1", long_grace, &["sh", "-c", &script]);
        site.until_log(token, 0, |log| log.contains("up")).await;
        leader.change("n1", |leases| leases.iter_mut().filter(|lease| lease.token == token).for_each(stop));
        let began = Instant::now();
        let exits = leader.exits(token).await;
        assert!(site.log(token, 0).ends_with("saved\n"), "{token}: {}", site.log(token, 0));
        assert_eq!(exits[0].exit.as_ref().unwrap().signal, 15, "{token}");
        assert!(began.elapsed() < Duration::from_secs(15), "{token}: it waited for the whole grace");
    }
}

/// A shell runs its trap only once the program in the foreground has ended.
async fn a_scripts_trap_runs_on_stop_although_it_waits_for_a_command() {
    type Stop = fn(&mut DesiredLease);
    let ways: [(u64, Stop); 3] = [
        (283, |lease| lease.stop = "CANCELLED".into()),
        (284, |lease| {
            lease.stop = "PREEMPTED".into();
            lease.checkpoint_signal = 10;
        }),
        (285, |lease| lease.limit_ms = 1),
    ];
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    for (token, stop) in ways {
        let script = format!("trap 'echo saved; exit 4' TERM USR1; echo up; sleep {}; echo next", word(token));
        let long_grace = DesiredLease { kill_grace_ms: 20_000, ttl_ms: 90_000, ..lease(token) };
        leader.grant("n1", long_grace, &["bash", "-c", &script]);
        until("it waits", || !with_argument(&word(token)).is_empty()).await;
        leader.change("n1", |leases| leases.iter_mut().filter(|lease| lease.token == token).for_each(stop));
        let began = Instant::now();
        let exits = leader.exits(token).await;
        assert_eq!(exits[0].exit.as_ref().unwrap().code, 4, "{token}");
        assert!(site.log(token, 0).ends_with("saved\n"), "{token}: {}", site.log(token, 0));
        assert!(began.elapsed() < Duration::from_secs(10), "{token}: it waited for the whole grace");
    }
}

/// It writes through a `tee` that would die of the signal, and the shell above has a next command.
async fn a_stop_spares_the_pipeline_of_a_process_that_is_saving_a_checkpoint() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let saver = "trap \"sleep 0.4; echo saved; exit 0\" TERM; echo up; while :; do sleep 0.02; done";
    let script = format!("sh -c '{saver}' | tee copy; echo next");
    let long_grace = DesiredLease { kill_grace_ms: 20_000, ttl_ms: 90_000, ..lease(279) };
    leader.grant("n1", long_grace, &["sh", "-c", &script]);
    site.until_log(279, 0, |log| log.contains("up")).await;
    leader.change("n1", |leases| leases[0].stop = "CANCELLED".into());
    let began = Instant::now();
    let exits = leader.exits(279).await;
    // The shell says so if the signal meets a `sleep` that it has just forked.
    assert_eq!(site.log(279, 0).replace("Terminated\n", ""), "up\n\n[ares: SIGTERM goes first to sh]\nsaved\n");
    assert_eq!(exits[0].exit.as_ref().unwrap().signal, 15);
    assert!(began.elapsed() < Duration::from_secs(15), "it waited for the whole grace");
}

async fn daemons_and_processes_with_non_utf8_names_get_the_stop_signal() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let saver = "trap \"echo saved; exit 0\" TERM; echo up; while :; do sleep 0.02; done";
    let scripts = [
        (286, format!("setsid -f sh -c '{saver}'; sleep 60")),
        (287, format!("trap 'exit 0' TERM; setsid -f sh -c '{saver}'; sleep 60")),
        (288, format!("setsid sh -c 'printf \"Donn\\351es\" >/proc/$$/comm; {saver}' & wait")),
    ];
    for (token, script) in scripts {
        let long_grace = DesiredLease { kill_grace_ms: 20_000, ttl_ms: 90_000, ..lease(token) };
        leader.grant("n1", long_grace, &["sh", "-c", &script]);
        site.until_log(token, 0, |log| log.contains("up")).await;
        leader.change("n1", |leases| leases.iter_mut().for_each(|lease| lease.stop = "CANCELLED".into()));
        leader.exits(token).await;
        assert!(site.log(token, 0).contains("saved\n"), "{token}: {}", site.log(token, 0));
    }
}

/// `exec > >(tee log)` is how scripts keep a copy of their output, and bash does not wait for the `tee`.
async fn output_still_in_a_pipeline_is_logged_after_the_script_exits() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let script = "exec > >(cat; sleep 0.1; echo through); sleep 0.2; echo last";
    leader.grant("n1", lease(281), &["bash", "-c", script]);
    let exits = leader.exits(281).await;
    assert_eq!((exits[0].exit.as_ref().unwrap().code, exits[0].cause.as_str()), (0, "OWN"));
    assert_eq!(site.log(281, 0), "last\nthrough\n");
    // These end before their `tee` has begun.
    for token in 28_100..28_130 {
        leader.grant("n1", lease(token), &["bash", "-c", "exec > >(tee /dev/null); echo at once"]);
        leader.exits(token).await;
        assert_eq!(site.log(token, 0), "at once\n");
    }
}

async fn processes_that_outlive_the_command_are_killed_and_reported() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let word = word(282);
    let script = format!("sleep {word} & until [ \"$(cat /proc/$!/comm)\" = sleep ]; do :; done");
    leader.grant("n1", lease(282), &["sh", "-c", &script]);
    leader.exits(282).await;
    assert!(with_argument(&word).is_empty());
    let address = leader.registered(1).await.machine.unwrap().address;
    let mut agent = AgentLogsClient::connect(format!("http://{address}")).await.unwrap();
    let response = agent.identify(IdentifyRequest { token: 282, permit: None }).await.unwrap().into_inner();
    assert_eq!(response.left_running, ["sleep"]);
}

/// As a reboot, or a service manager that ends a whole control group, does it: the exit code is that of a script that saved
/// its checkpoint.
async fn a_job_interrupted_by_a_shutdown_does_not_count_as_successful() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    for (token, shim_too, rank_too) in [(216, true, false), (217, true, true), (218, false, true)] {
        let word = word(token);
        let script = format!("trap 'exit 0' TERM; echo up; while :; do sleep 0.02; done # {word}");
        leader.grant("n1", lease(token), &["sh", "-c", &script, &word]);
        site.until_log(token, 0, |log| log.contains("up")).await;
        // A fork of the shell has the same arguments until its exec.
        let parent = format!("PPid:\t{}", site.shim(token, 0).number);
        let rank = with_argument(&word).into_iter().find(|pid| has_status(*pid, &parent)).unwrap();
        if shim_too {
            signal(site.shim(token, 0).number, "TERM");
        }
        if rank_too {
            signal(rank, "TERM");
        }
        let exits = leader.exits(token).await;
        let cause = if shim_too { "LEASE_END" } else { "OWN" };
        assert_eq!((exits[0].exit.as_ref().unwrap().code, exits[0].cause.as_str()), (0, cause), "{token}");
    }
}

async fn an_attempt_missing_from_the_desired_set_is_stopped() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    leader.grant("n1", lease(205), &["sleep", &word(205)]);
    leader.started(205).await;
    leader.change("n1", Vec::clear);
    let exits = leader.exits(205).await;
    assert_eq!((exits[0].exit.as_ref().unwrap().signal, exits[0].cause.as_str()), (15, "STOPPED"));
}

async fn the_time_limit_ends_a_rank() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let limited = DesiredLease { limit_ms: 500, ..lease(206) };
    let began = Instant::now();
    leader.grant("n1", limited, &["sleep", &word(206)]);
    let exits = leader.exits(206).await;
    assert_eq!((exits[0].exit.as_ref().unwrap().signal, exits[0].cause.as_str()), (15, "TIME_LIMIT"));
    assert!(began.elapsed() >= Duration::from_millis(500));
}

async fn an_attempt_starts_on_a_gpu_only_after_the_previous_attempt_has_exited() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let on_gpu = |lease: DesiredLease| DesiredLease { gpu_uuids: vec!["GPU-a".into()], gpus_per_rank: 1, ..lease };
    let first = on_gpu(DesiredLease { kill_grace_ms: 500, ..lease(207) });
    let word = deaf(&mut site, &leader, first).await;
    leader.change("n1", Vec::clear);
    let script = format!("pgrep -f {word} > /dev/null; echo up");
    leader.grant("n1", on_gpu(lease(208)), &["sh", "-c", &script]);
    site.until_log(208, 0, |log| log.contains("up")).await;
    assert!(with_argument(&word).is_empty(), "the second started beside the first");
}

/// Agent, shim and job stand still, and the clock has jumped when they go on, as after a node's suspension. The agent
/// may be the first to wake: what the leader acknowledges then must not save the job.
async fn a_node_that_resumes_past_the_deadline_kills_the_job_at_once() {
    let leader = Leader::start().await;
    let clock = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(clock.path(), "0").unwrap();
    let mut site = TestNode::with("n1", &["root", &format!("leap={}", clock.path().display())]);
    let word = deaf(&mut site, &leader, DesiredLease { ttl_ms: 30_000, ..short(209) }).await;
    let shim = site.shim(209, 0);
    let mut asleep = with_argument(&word);
    asleep.extend([shim.number, site.agent_pid()]);
    asleep.iter().for_each(|pid| signal(*pid, "STOP"));
    std::fs::write(clock.path(), "31000").unwrap();
    signal(site.agent_pid(), "CONT");
    let beats = leader.state().heartbeats;
    until("heartbeats are acknowledged", || leader.state().heartbeats > beats + 3).await;
    let woke = Instant::now();
    asleep.iter().for_each(|pid| signal(*pid, "CONT"));
    until("the job is dead", || with_argument(&word).is_empty()).await;
    assert!(woke.elapsed() < Duration::from_secs(2), "{:?}", woke.elapsed());
    let exits = leader.exits(209).await;
    assert_eq!((exits[0].exit.as_ref().unwrap().signal, exits[0].cause.as_str()), (9, "LEASE_END"));
}

/// Its leader sleeps with it, and so do the leases.
async fn in_dev_mode_a_job_survives_a_suspend_of_its_node() {
    let leader = Leader::start().await;
    let clock = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(clock.path(), "0").unwrap();
    let mut site = TestNode::with("n1", &["root", "awake", &format!("leap={}", clock.path().display())]);
    let word = deaf(&mut site, &leader, DesiredLease { ttl_ms: 30_000, ..short(214) }).await;
    std::fs::write(clock.path(), "400000").unwrap();
    // Agent and shim look at their clocks with each of these.
    let beats = leader.state().heartbeats;
    leader.until("more heartbeats", |state| (state.heartbeats > beats + 5).then_some(())).await;
    signal(site.shim(214, 0).number, "USR1");
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!with_argument(&word).is_empty(), "it was killed: {:?}", leader.state().reports);
}

async fn daemons_of_a_rank_die_with_it() {
    daemons_die(TestNode::new("n1"), 210).await;
}

async fn daemons_of_a_rank_die_with_it_without_namespaces() {
    daemons_die(TestNode::with("n1", &["root", "weak"]), 212).await;
}

/// Forked twice, in sessions of their own, deaf, and one with an empty environment: gone when the rank's own process
/// ends, and gone at the deadline.
async fn daemons_die(mut site: TestNode, token: u64) {
    let leader = Leader::start().await;
    site.start(&leader.addr);
    let daemons = |word: &str| {
        format!(
            "(setsid sh -c 'trap \"\" TERM HUP; sleep {word} & exec sleep {word}' &) ; \
             (env -i setsid /bin/sh -c '/bin/sleep {word} & exit 0' &)"
        )
    };
    let (ends, lives) = (word(token), word(token + 1));
    let script = format!("{}; {AWAIT_RELEASE}; exit 0", daemons(&ends));
    leader.grant("n1", lease(token), &["sh", "-c", &script]);
    until("its daemons run", || with_argument(&ends).len() >= 3).await;
    site.release(token);
    leader.exits(token).await;
    assert_eq!(with_argument(&ends), Vec::<i32>::new(), "an end is told when nothing is left");

    let script = format!("trap '' TERM; {}; while true; do sleep {lives}; done", daemons(&lives));
    leader.grant("n1", short(token + 1), &["sh", "-c", &script]);
    until("its daemons run", || with_argument(&lives).len() >= 4).await;
    leader.state().muted = true;
    until("the deadline killed them", || with_argument(&lives).is_empty()).await;
}
