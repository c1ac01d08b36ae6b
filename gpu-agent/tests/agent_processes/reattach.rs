//! Agent restarts: running jobs continue, nothing runs twice, and dead attempts are reported.

use std::path::Path;
use std::time::Duration;

use gpu_agent::clock::boot_ms;
use gpu_agent::ipc::control_page::ControlPage;
use proto::v1::{DesiredLease, report_item::What};

use crate::fake_leader::{Leader, lease, reports_for};
use crate::test_node::{AWAIT_RELEASE, TestNode, is_alive, own_cgroup, read_log, signal, until, with_argument, word};
use crate::tests;

tests![
    an_unprivileged_agent_reattaches_to_another_users_hidden_job,
    a_restarted_agent_reattaches_and_runs_nothing_twice,
    an_agent_restarted_in_another_time_namespace_keeps_its_jobs,
    an_agent_that_cannot_see_its_jobs_refuses_to_start_until_they_exit,
    a_node_reports_the_weakest_containment_of_its_running_jobs,
    an_exit_while_the_agent_was_down_is_reported_at_registration,
    an_exit_is_reported_after_the_directory_is_restored_from_a_copy,
    an_acknowledged_exit_is_listed_again_at_registration,
    an_attempt_killed_with_its_agent_is_reported_dead,
    an_attempt_killed_with_its_agent_is_reported_dead_without_namespaces,
    an_attempt_killed_with_its_agent_is_reported_dead_under_a_cgroup,
    an_unreadable_attempt_is_rechecked_without_a_restart,
    a_finished_attempt_with_an_emptied_record_is_still_removed,
    an_attempt_with_corrupt_records_keeps_running_and_keeps_its_lease,
    a_job_survives_records_that_are_unreadable_at_a_restart,
    an_agent_out_of_file_descriptors_keeps_its_jobs,
    an_old_attempts_corrupt_record_does_not_block_the_agents_start,
    an_agent_kills_only_its_own_leftover_processes,
    a_shim_that_dies_at_launch_is_reported_only_after_its_rank_is_dead,
    killing_one_ranks_shim_makes_the_agent_report_the_whole_attempt_dead,
    processes_outside_the_process_group_die_with_their_shim,
    a_damaged_fence_file_is_reported,
    a_shim_is_found_although_its_pid_file_is_corrupt,
    a_running_job_survives_the_restore_of_an_old_fence_file,
    a_directory_that_was_overwritten_by_an_older_copy_is_reported,
    a_job_whose_directory_was_lost_is_killed_and_not_started_again,
    a_superseded_agent_leaves_its_shims_alone,
    a_node_whose_name_was_taken_is_renamed_once_it_is_idle,
    an_idle_node_can_be_renamed_after_its_agent_was_killed,
    an_agent_that_is_stopped_leaves_its_jobs_running,
    a_job_survives_a_brief_leader_outage,
    a_server_that_is_still_loading_keeps_its_port,
];

/// Appends one line per life to a file beside the logs.
fn counting(site: &TestNode, rest: &str) -> Vec<String> {
    let file = site.dir.path().join("lives");
    vec!["sh".into(), "-c".into(), format!("echo life >> '{}'; echo up; {rest}", file.display())]
}

fn starts(site: &TestNode) -> usize {
    std::fs::read_to_string(site.dir.path().join("lives")).unwrap_or_default().lines().count()
}

async fn run(site: &mut TestNode, leader: &Leader, lease: DesiredLease, rest: &str) {
    site.start(&leader.addr);
    let argv = counting(site, rest);
    let argv: Vec<&str> = argv.iter().map(String::as_str).collect();
    let token = lease.token;
    leader.grant(&site.name.clone(), lease, &argv);
    leader.started(token).await;
    site.until_log(token, 0, |log| log.contains("up")).await;
    if rest.ends_with(&word(token)) {
        until("it sleeps", || !with_argument(&word(token)).is_empty()).await;
    }
}

async fn a_restarted_agent_reattaches_and_runs_nothing_twice() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let go = site.dir.path().join("go");
    let rest = format!("while [ ! -e '{}' ]; do sleep 0.02; done; exit 5", go.display());
    run(&mut site, &leader, lease(101), &rest).await;
    let shim = site.shim(101, 0);
    for round in 2..=4 {
        site.kill_agent();
        assert!(shim.is_alive());
        site.start(&leader.addr);
        let registered = leader.registered(round).await;
        // Its log port is another one now: what it registers is where the job's output is from here on.
        let address = &registered.machine.as_ref().unwrap().address;
        assert_eq!(read_log(address, 101, 0, false).await, "up\n");
        assert_eq!(registered.running.len(), 1);
        assert_eq!((registered.running[0].token, registered.running[0].started), (101, true));
        assert_eq!(registered.max_token, 101);
        assert!(registered.dead.is_empty() && registered.finished.is_empty() && !registered.fence_new);
    }
    std::fs::write(go, "").unwrap();
    let exits = leader.exits(101).await;
    assert_eq!(exits[0].exit.as_ref().unwrap().code, 5);
    assert_eq!(starts(&site), 1);
}

async fn an_agent_restarted_in_another_time_namespace_keeps_its_jobs() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let go = site.dir.path().join("go");
    let rest = format!("while [ ! -e '{}' ]; do sleep 0.02; done; exit 5", go.display());
    run(&mut site, &leader, lease(119), &rest).await;
    site.kill_agent();
    let control = ControlPage::open(&site.rank_dir(119, 0).join("control")).unwrap();
    let before = control.deadline();
    if !site.start_ahead(&leader.addr) {
        eprintln!(
            "SKIPPED: an_agent_restarted_in_another_time_namespace_keeps_its_jobs: no time namespace can be made here"
        );
        return;
    }
    let registered = leader.registered(2).await;
    assert_eq!((registered.running.len(), registered.dead.len()), (1, 0));
    until("its lease is extended", || control.deadline() > before).await;
    assert!(control.deadline() <= boot_ms() + 30_000, "and no further than it should be");
    std::fs::write(go, "").unwrap();
    let exits = leader.exits(119).await;
    assert_eq!((exits[0].exit.as_ref().unwrap().code, starts(&site)), (5, 1));
    assert!(exits[0].ended_ago_ms < 30_000, "{exits:?}");
}

/// Its service was moved into a container.
async fn an_agent_that_cannot_see_its_jobs_refuses_to_start_until_they_exit() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let go = site.dir.path().join("go");
    let rest = format!("while [ ! -e '{}' ]; do sleep 0.02; done; exit 5", go.display());
    run(&mut site, &leader, lease(127), &rest).await;
    site.kill_agent();
    if !site.start_apart(&leader.addr) {
        eprintln!(
            "SKIPPED: an_agent_that_cannot_see_its_jobs_refuses_to_start_until_they_exit: no PID namespace can be made here"
        );
        return;
    }
    assert_eq!(site.left(), Some(1));
    assert_eq!(leader.state().registrations.len(), 1, "the leader would take the job for lost");
    std::fs::write(go, "").unwrap();
    until("the exit record", || site.rank_dir(127, 0).join("exit").exists()).await;
    assert!(site.start_apart(&leader.addr));
    let registered = leader.registered(2).await;
    assert_eq!(registered.finished[0].exits[0].exit.as_ref().unwrap().code, 5);
    assert_eq!(starts(&site), 1);
}

async fn a_node_reports_the_weakest_containment_of_its_running_jobs() {
    let leader = Leader::start().await;
    let mut site = TestNode::with("n1", &["root", "weak"]);
    let go = site.dir.path().join("go");
    run(&mut site, &leader, lease(133), &format!("while [ ! -e '{}' ]; do sleep 0.02; done", go.display())).await;
    site.kill_agent();
    let mut site = site.without("weak");
    site.start(&leader.addr);
    let kill = async |count| leader.registered(count).await.machine.unwrap().kill;
    let mut other = TestNode::new("n2");
    let with_job = kill(2).await;
    other.start(&leader.addr);
    if kill(3).await != "pidns" {
        return eprintln!(
            "SKIPPED: a_node_reports_the_weakest_containment_of_its_running_jobs: no PID namespace can be made here"
        );
    }
    assert_eq!(with_job, "weak");
    std::fs::write(go, "").unwrap();
    assert_eq!(kill(4).await, "pidns");
}

async fn an_exit_while_the_agent_was_down_is_reported_at_registration() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    run(&mut site, &leader, lease(102), &format!("{AWAIT_RELEASE}; exit 7")).await;
    site.kill_agent();
    site.release(102);
    until("the exit record", || site.rank_dir(102, 0).join("exit").exists()).await;
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    assert_eq!(registered.finished.len(), 1);
    let exit = &registered.finished[0].exits[0];
    assert_eq!(exit.exit.as_ref().unwrap().code, 7);
    assert!(exit.ended_ago_ms > 0, "the new agent knows when it ended");
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(starts(&site), 1, "the lease is still in the desired set, and is not taken up again");
}

/// As when an operator moves the directory to another disk while the agent is down.
async fn an_exit_is_reported_after_the_directory_is_restored_from_a_copy() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    run(&mut site, &leader, lease(131), &format!("{AWAIT_RELEASE}; exit 7")).await;
    let shim = site.shim(131, 0);
    site.kill_agent();
    site.release(131);
    until("the job's end", || !shim.is_alive()).await;
    let (dir, old) = (site.dir.path(), site.dir.path().with_extension("old"));
    std::fs::rename(dir, &old).unwrap();
    assert!(std::process::Command::new("cp").arg("-a").args([&old, dir]).status().unwrap().success());
    std::fs::remove_dir_all(&old).unwrap();
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    assert_eq!(registered.finished[0].exits[0].exit.as_ref().unwrap().code, 7);
    assert!(registered.fence_new, "more may have run since the copy was made");
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(starts(&site), 1);
}

async fn an_acknowledged_exit_is_listed_again_at_registration() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    run(&mut site, &leader, lease(103), "exit 0").await;
    leader.exits(103).await;
    site.kill_agent();
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    assert_eq!(registered.finished.iter().map(|part| part.token).collect::<Vec<_>>(), vec![103]);
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(starts(&site), 1);
}

async fn an_attempt_killed_with_its_agent_is_reported_dead() {
    killed_together(TestNode::new("n1"), 104, None).await;
}

async fn an_attempt_killed_with_its_agent_is_reported_dead_without_namespaces() {
    killed_together(TestNode::with("n1", &["root", "weak"]), 105, None).await;
}

async fn an_attempt_killed_with_its_agent_is_reported_dead_under_a_cgroup() {
    let Some(group) = own_cgroup() else {
        eprintln!(
            "SKIPPED: an_attempt_killed_with_its_agent_is_reported_dead_under_a_cgroup: no control group (v2) may be made here"
        );
        return;
    };
    killed_together(TestNode::with("n1", &["root", "cgroup"]), 112, Some(&group)).await;
}

async fn an_unreadable_attempt_is_rechecked_without_a_restart() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    run(&mut site, &leader, lease(113), "exit 0").await;
    leader.exits(113).await;
    site.kill_agent();
    // An attempt whose records can't be read, and which no other record names.
    let part = site.dir.path().join("attempts/113/part");
    let known = std::fs::read(&part).unwrap();
    let of_714 = site.dir.path().join("attempts/714");
    std::fs::create_dir(&of_714).unwrap();
    std::fs::write(of_714.join("part"), "no part").unwrap();
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    assert!(!registered.dead.contains(&714) && registered.running.is_empty());
    // The disk came back, say.
    std::fs::write(of_714.join("part"), known).unwrap();
    assert_eq!(leader.registered(3).await.dead, vec![714]);
}

async fn a_finished_attempt_with_an_emptied_record_is_still_removed() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    run(&mut site, &leader, lease(139), "exit 0").await;
    leader.exits(139).await;
    let fence = site.dir.path().join("fence");
    until("the fence file has dropped it", || std::fs::read_to_string(&fence).unwrap().contains(r#""live":{}"#)).await;
    site.kill_agent();
    let dir = site.dir.path().join("attempts/139");
    std::fs::write(dir.join("part"), "").unwrap();
    let mut site = site.and(&["keep=50"]);
    site.start(&leader.addr);
    until("its output is removed", || !dir.exists()).await;
}

async fn an_attempt_with_corrupt_records_keeps_running_and_keeps_its_lease() {
    const TTL_MS: u64 = 4_000;
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let word = word(121);
    let short = DesiredLease { ttl_ms: TTL_MS, gpu_uuids: vec!["GPU-a".into()], gpus_per_rank: 1, ..lease(121) };
    run(&mut site, &leader, short, &format!("sleep {word}")).await;
    site.kill_agent();
    std::fs::write(site.dir.path().join("attempts/121/part"), "{}").unwrap();
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    assert_eq!(registered.dead, Vec::<u64>::new(), "the job runs, and its GPU would be given to another");
    assert_eq!(registered.running.iter().map(|part| part.token).collect::<Vec<_>>(), vec![121]);
    tokio::time::sleep(Duration::from_millis(TTL_MS + 1_000)).await;
    assert!(!with_argument(&word).is_empty(), "its lease is not extended");
    leader.change("n1", |leases| leases[0].stop = "CANCELLED".into());
    assert_eq!(leader.exits(121).await[0].cause, "STOPPED");
    assert_eq!(starts(&site), 1);
}

/// A link to itself fails each open, also for root, as a virus scanner's refusal does.
async fn a_job_survives_records_that_are_unreadable_at_a_restart() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let word = word(124);
    run(&mut site, &leader, lease(124), &format!("sleep {word}")).await;
    for (registrations, record) in [(2, "part"), (4, "0/pid")] {
        site.kill_agent();
        let (path, aside) = (site.dir.path().join("attempts/124").join(record), site.dir.path().join("aside"));
        std::fs::rename(&path, &aside).unwrap();
        std::os::unix::fs::symlink(&path, &path).unwrap();
        site.start(&leader.addr);
        let listed = |request: proto::v1::RegisterRequest| -> Vec<_> {
            request.running.iter().map(|part| (part.token, part.started)).collect()
        };
        assert_eq!(listed(leader.registered(registrations).await), [(124, false)], "{record}");
        std::fs::rename(&aside, &path).unwrap();
        assert_eq!(listed(leader.registered(registrations + 1).await), [(124, true)], "{record}");
    }
    leader.change("n1", |leases| leases[0].stop = "CANCELLED".into());
    assert_eq!(leader.exits(124).await[0].cause, "STOPPED");
    assert_eq!(starts(&site), 1);
}

/// The limit of open files falls to what the agent has open, while ranks start, end and lose their shims.
async fn an_agent_out_of_file_descriptors_keeps_its_jobs() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let word = word(122);
    run(&mut site, &leader, lease(122), &format!("sleep {word}")).await;
    let agent = rustix::process::Pid::from_raw(site.agent_pid()).unwrap();
    let limit = |current| {
        let known = rustix::process::prlimit(
            Some(agent),
            rustix::process::Resource::Nofile,
            rustix::process::Rlimit { current: Some(current), maximum: Some(4_096) },
        );
        known.unwrap().current
    };
    assert!(limit(3).is_some_and(|raised| raised >= 4_096), "the agent raises its own limit");
    leader.grant("n1", lease(123), &["true"]);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!with_argument(&word).is_empty());
    let report_count = leader.state().reports.iter().filter(|item| item.token == 122).count();
    assert_eq!(
        (report_count, leader.state().registrations.len()),
        (1, 1),
        "a start is all that can be said of the job that runs"
    );
    limit(4_096);
    leader.change("n1", |leases| leases.iter_mut().for_each(|lease| lease.stop = "CANCELLED".into()));
    leader.exits(122).await;
    assert_eq!(starts(&site), 1);
}

async fn an_old_attempts_corrupt_record_does_not_block_the_agents_start() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let word = word(125);
    for token in [123, 124] {
        run(&mut site, &leader, lease(token), "exit 0").await;
        leader.exits(token).await;
        site.kill_agent();
    }
    run(&mut site, &leader, lease(125), &format!("sleep {word}")).await;
    site.kill_agent();
    std::fs::write(site.rank_dir(123, 0).join("exit"), "{\"outcome").unwrap();
    std::fs::remove_file(site.rank_dir(124, 0).join("exit")).unwrap();
    std::fs::create_dir(site.rank_dir(124, 0).join("exit")).unwrap();
    site.start(&leader.addr);
    let registered = leader.registered(4).await;
    assert_eq!(registered.running.iter().map(|part| part.token).collect::<Vec<_>>(), vec![125]);
    assert!(!with_argument(&word).is_empty());
}

/// `leaves_for`: a control group into which one of the job's processes moves, as login sessions and containers do.
async fn killed_together(mut site: TestNode, token: u64, leaves_for: Option<&Path>) {
    let leader = Leader::start().await;
    let word = word(token);
    run(
        &mut site,
        &leader,
        lease(token),
        &format!("setsid sleep {word} & env -i setsid /bin/sleep {word} & sleep {word}"),
    )
    .await;
    until("all three sleep", || with_argument(&word).len() == 3).await;
    if let Some(group) = leaves_for {
        std::fs::write(group.join("cgroup.procs"), with_argument(&word)[0].to_string()).unwrap();
    }
    let shim = site.shim(token, 0);
    site.kill_agent();
    signal(shim.number, "KILL");
    until("the shim is gone", || !is_alive(shim.number)).await;
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    assert_eq!(registered.dead, vec![token]);
    assert!(registered.running.is_empty() && registered.finished.is_empty());
    assert_eq!(with_argument(&word), Vec::<i32>::new(), "dead is said only of what is dead");
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(starts(&site), 1);
}

async fn an_agent_kills_only_its_own_leftover_processes() {
    // Two agents of one machine have parts of one attempt: the same token.
    let leader = Leader::start().await;
    let (mut a, mut b) = (TestNode::with("a", &["root", "weak"]), TestNode::with("b", &["root", "weak"]));
    let (first, second) = (word(1131), word(1132));
    run(&mut a, &leader, lease(113), &format!("setsid sleep {first} & sleep {first}")).await;
    b.start(&leader.addr);
    leader.grant("b", DesiredLease { job_id: 114, ..lease(113) }, &["sleep", &second]);
    until("the other one sleeps", || with_argument(&second).len() == 1).await;
    let shim = a.shim(113, 0);
    a.kill_agent();
    signal(shim.number, "KILL");
    a.start(&leader.addr);
    let registered = leader.registered(3).await;
    assert_eq!(registered.dead, vec![113]);
    assert_eq!(with_argument(&first), Vec::<i32>::new());
    assert_eq!(with_argument(&second).len(), 1, "another agent's process was killed");
}

async fn a_shim_that_dies_at_launch_is_reported_only_after_its_rank_is_dead() {
    let leader = Leader::start().await;
    let word = word(120);
    let mut site = TestNode::with("n1", &["root", "weak", &format!("dying={word}")]);
    site.start(&leader.addr);
    leader.registered(1).await;
    leader.grant("n1", lease(120), &["true"]);
    let failed = leader.failure(120).await;
    assert_eq!(with_argument(&word), Vec::<i32>::new(), "the rank outlived the report that frees its GPUs");
    assert!(failed.node_fault && failed.why.contains("the shim ended"), "{failed:?}");
    assert!(site.dir.path().join("attempts/120/0/began").exists(), "there was a rank");
}

async fn killing_one_ranks_shim_makes_the_agent_report_the_whole_attempt_dead() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let gang = DesiredLease { ranks: 2, world_size: 2, ..lease(106) };
    run(&mut site, &leader, gang, &format!("sleep {}", word(106))).await;
    let (first, second) = (site.shim(106, 0), site.shim(106, 1));
    signal(first.number, "KILL");
    let registered = leader.registered(2).await;
    assert_eq!(registered.dead, vec![106]);
    assert!(!second.is_alive());
    assert_eq!(with_argument(&word(106)), Vec::<i32>::new());
    let released = |what: &What| matches!(what, What::Released(_)) || matches!(what, What::Exited(e) if e.released);
    assert!(!reports_for(&leader.state(), 106).any(released), "only the registration may say so");
}

async fn processes_outside_the_process_group_die_with_their_shim() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    if leader.registered(1).await.machine.unwrap().kill != "pidns" {
        eprintln!(
            "SKIPPED: processes_outside_the_process_group_die_with_their_shim: PID namespaces are not permitted here"
        );
        return;
    }
    site.kill_agent();
    // A daemon: in a session of its own, without the environment that would tell of its attempt.
    run(&mut site, &leader, lease(107), &format!("setsid env -i sleep {0} & sleep {0}", word(107))).await;
    until("both sleep", || with_argument(&word(107)).len() == 2).await;
    // Stopped: it can't do the killing, only the kernel can.
    signal(site.agent_pid(), "STOP");
    signal(site.shim(107, 0).number, "KILL");
    until("the kernel kills them", || with_argument(&word(107)).is_empty()).await;
    signal(site.agent_pid(), "CONT");
}

async fn a_shim_is_found_although_its_pid_file_is_corrupt() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    run(&mut site, &leader, lease(141), &format!("sleep {}", word(141))).await;
    site.kill_agent();
    std::fs::write(site.rank_dir(141, 0).join("pid"), [0; 12]).unwrap();
    site.start(&leader.addr);
    assert!(leader.registered(2).await.running[0].started);
    leader.change("n1", |leases| leases[0].stop = "CANCELLED".into());
    assert_eq!(leader.exits(141).await[0].cause, "STOPPED");
}

async fn a_damaged_fence_file_is_reported() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    run(&mut site, &leader, lease(108), &format!("sleep {}", word(108))).await;
    site.kill_agent();
    let path = site.dir.path().join("fence");
    let mut bytes = std::fs::read(&path).unwrap();
    let last = bytes.len() - 2;
    bytes[last] ^= 0x20;
    std::fs::write(&path, bytes).unwrap();
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    assert!(registered.fence_new);
    assert_eq!(registered.running.len(), 1, "what its directories show is told all the same");
    assert_eq!(registered.max_token, 108);
    assert_eq!(starts(&site), 1);
}

/// As when an operator restores the file from a backup.
async fn a_running_job_survives_the_restore_of_an_old_fence_file() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    leader.registered(1).await;
    site.kill_agent();
    let fence = site.dir.path().join("fence");
    let before = std::fs::read(&fence).unwrap();
    let go = site.dir.path().join("go");
    let rest = format!("while [ ! -e '{}' ]; do sleep 0.02; done; exit 5", go.display());
    run(&mut site, &leader, lease(128), &rest).await;
    site.kill_agent();
    std::fs::write(&fence, before).unwrap();
    site.start(&leader.addr);
    let registered = leader.registered(3).await;
    assert_eq!(registered.running.iter().map(|part| part.token).collect::<Vec<_>>(), vec![128]);
    assert!(registered.fence_new && registered.max_token == 128, "others may have run here");
    std::fs::write(go, "").unwrap();
    assert_eq!(leader.exits(128).await[0].exit.as_ref().unwrap().code, 5);
    assert_eq!(starts(&site), 1);
}

/// Nothing is left of an attempt whose start the leader may not have heard of: it must not offer that lease again.
async fn a_directory_that_was_overwritten_by_an_older_copy_is_reported() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    leader.registered(1).await;
    site.kill_agent();
    let fence = site.dir.path().join("fence");
    let before = std::fs::read(&fence).unwrap();
    run(&mut site, &leader, lease(132), "exit 0").await;
    let shim = site.shim(132, 0);
    site.kill_agent();
    until("the job's end", || !shim.is_alive()).await;
    leader.change("n1", Vec::clear);
    std::fs::write(&fence, &before).unwrap();
    std::fs::remove_dir_all(site.dir.path().join("attempts/132")).unwrap();

    // The first agent after that reaches no leader.
    let deaf = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let _ = std::fs::remove_file(site.dir.path().join("replicas"));
    site.start(&deaf.local_addr().unwrap().to_string());
    let has_gaps = || std::fs::read_to_string(&fence).unwrap().contains("has_gaps");
    until("the agent's look at its fence file", || std::fs::read(&fence).unwrap() != before).await;
    site.kill_agent();
    site.start(&leader.addr);
    assert!(leader.registered(3).await.fence_new);

    until("the fence file is whole again", || !has_gaps()).await;
    site.kill_agent();
    site.start(&leader.addr);
    assert!(!leader.registered(4).await.fence_new);
}

/// As when the whole directory is put back from a copy: no file knows of the job, and its lease is still in the desired set.
async fn a_job_whose_directory_was_lost_is_killed_and_not_started_again() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    leader.registered(1).await;
    site.kill_agent();
    let fence = site.dir.path().join("fence");
    let before = std::fs::read(&fence).unwrap();
    let word = word(129);
    run(&mut site, &leader, lease(129), &format!("sleep {word}")).await;
    let shim = site.shim(129, 0);
    site.kill_agent();
    std::fs::write(&fence, before).unwrap();
    std::fs::remove_dir_all(site.dir.path().join("attempts/129")).unwrap();
    site.start(&leader.addr);
    let registered = leader.registered(3).await;
    assert!(registered.fence_new && registered.running.is_empty(), "{registered:?}");
    assert_eq!(registered.dead, vec![129]);
    assert_eq!(with_argument(&word), Vec::<i32>::new(), "dead is said only of what is dead");
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(starts(&site), 1);
    signal(shim.number, "KILL");
}

/// The last job's end was reported, but the agent was killed before updating its fence file.
async fn an_idle_node_can_be_renamed_after_its_agent_was_killed() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    run(&mut site, &leader, lease(130), "exit 0").await;
    leader.exits(130).await;
    let fence = site.dir.path().join("fence");
    until("the fence file drops the attempt", || {
        std::fs::read_to_string(&fence).is_ok_and(|text| text.contains("\"live\":{}"))
    })
    .await;
    site.kill_agent();
    site.name = "n2".into();
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    assert_eq!(registered.machine.as_ref().unwrap().name, "n2");
    assert!(!registered.has_other_name);
}

/// Another node took the name while this one was offline with a job whose end it could not report.
async fn a_node_whose_name_was_taken_is_renamed_once_it_is_idle() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let word = word(126);
    run(&mut site, &leader, DesiredLease { ttl_ms: 4_000, ..lease(126) }, &format!("sleep {word}")).await;
    site.kill_agent();
    leader.state().taken = "n1".into();
    site.name = "n1-old".into();
    site.start(&leader.addr);
    // It is started again by the program itself, or here by its test.
    assert_eq!(site.left(), Some(0));
    assert!(with_argument(&word).is_empty(), "it waited for the end of the lease");
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    assert_eq!(registered.machine.as_ref().unwrap().name, "n1-old");
    assert!(registered.running.is_empty() && !registered.has_other_name);
    assert_eq!(starts(&site), 1);
}

async fn a_superseded_agent_leaves_its_shims_alone() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    run(&mut site, &leader, lease(109), &format!("sleep {}", word(109))).await;
    leader.state().supersede = true;
    assert_eq!(site.left(), Some(0));
    assert!(site.shim(109, 0).is_alive());
    assert_eq!(with_argument(&word(109)).len(), 1);
}

async fn an_agent_that_is_stopped_leaves_its_jobs_running() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    run(&mut site, &leader, lease(111), &format!("sleep {}", word(111))).await;
    signal(site.agent_pid(), "TERM");
    assert_eq!(site.left(), Some(0));
    assert_eq!(with_argument(&word(111)).len(), 1);
    site.start(&leader.addr);
    assert_eq!(leader.registered(2).await.running.len(), 1);
}

async fn a_job_survives_a_brief_leader_outage() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let short = DesiredLease { ttl_ms: 4_000, kill_grace_ms: 500, ..lease(110) };
    run(&mut site, &leader, short, &format!("sleep {}", word(110))).await;
    leader.state().muted = true;
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    leader.state().muted = false;
    tokio::time::sleep(Duration::from_millis(4_000)).await;
    assert_eq!(with_argument(&word(110)).len(), 1);
    assert_eq!(leader.state().registrations.len(), 1, "no registration was needed");
}

async fn an_unprivileged_agent_reattaches_to_another_users_hidden_job() {
    let leader = Leader::start().await;
    let mut site = TestNode::with("n1", &["root", "weak"]);
    site.start(&leader.addr);
    let elsewhere = tempfile::tempdir().unwrap();
    let go = elsewhere.path().join("go");
    let wait = format!("until [ -e {} ]; do sleep 0.05; done; exit 7", go.display());
    leader.grant("n1", lease(271), &["sh", "-c", &wait]);
    leader.started(271).await;
    site.kill_agent();
    if !site.start_unprivileged(&leader.addr) {
        eprintln!(
            "SKIPPED: an_unprivileged_agent_reattaches_to_another_users_hidden_job: needs root, unshare, setpriv, and a test that others may execute"
        );
        return;
    }
    let registered = leader.registered(2).await;
    assert_eq!(registered.running.iter().map(|part| part.token).collect::<Vec<_>>(), vec![271]);
    std::fs::write(go, "").unwrap();
    assert_eq!(leader.exits(271).await[0].exit.as_ref().unwrap().code, 7);
}

async fn a_server_that_is_still_loading_keeps_its_port() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1").and(&["ports=28410-28413"]);
    let grant = |token| {
        let (lease, argv) = (lease(token), vec!["sleep".into(), "600".into()]);
        leader.set_body(proto::v1::JobBody { job_id: lease.job_id, argv, ready: "/".into(), ..Default::default() });
        leader.grant("n1", lease, &[]);
    };
    let mut ports = Vec::new();
    for token in [7_601, 7_602] {
        site.start(&leader.addr);
        grant(token);
        ports.push(leader.started(token).await);
        let port = |what: &What| if let What::Server(server) = what { Some(server.port) } else { None };
        ports.extend(reports_for(&leader.state(), token).find_map(port));
        site.kill_agent();
    }
    ports.sort_unstable();
    assert_eq!(ports, [28_410, 28_411, 28_412, 28_413]);
    site.start(&leader.addr);
    grant(7_603);
    assert!(leader.failure(7_603).await.node_fault, "no port is left");
}
