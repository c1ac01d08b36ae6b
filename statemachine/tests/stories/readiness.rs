//! Jobs with `--ready`, and the clients that wait for them.

use super::cancel_tasks::{array, cancel, end, start};
use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::settings::Settings;
use statemachine::spec::{After, AfterKind};
use statemachine::*;

fn agent(name: &str, seed: u8) -> RegisterNode {
    RegisterNode { version: "0.4.0".into(), ..new_node(name, seed, 8) }
}

fn serving(mut job: SubmitJob) -> SubmitJob {
    job.body.ready = "/health".into();
    job
}

fn client_of(server: JobId) -> SubmitJob {
    let mut job = one_gpu();
    job.spec.terms.get_or_insert_default().after = vec![After { kind: AfterKind::Ready, job: server }];
    job
}

fn report(serial: u64, readiness: Readiness, ip: &str) -> PartReport {
    PartReport::Server(ServerReport { port: 8_000, serial, readiness, ip: ip.into() })
}

fn run(world: &mut World, job: JobId, node: NodeId) -> (JobId, Token) {
    let (id, token) = start(world, job, node);
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    (id, token)
}

fn serve(world: &mut World, job: JobId, node: NodeId, ip: &str) -> Token {
    let (_, token) = run(world, job, node);
    world.report(node, token, report(2, Readiness::Ready, ip)).unwrap();
    token
}

/// Two nodes and a pending server.
fn cluster(settings: Settings) -> (World, [NodeId; 2], JobId) {
    let mut world = World::with(settings);
    let nodes = [agent("n1", 1), agent("n2", 2)].map(|node| world.register(node).0);
    let server = world.submit(serving(one_gpu()));
    (world, nodes, server)
}

fn waits(world: &World, id: JobId) -> bool {
    world.state.jobs.get(&id).unwrap().value.waits_for().next().is_some()
}

fn urls(world: &World, token: Token) -> Vec<String> {
    world.state.leases.get(&token).unwrap().value.ready_urls.clone()
}

fn refusal(world: &mut World, job: JobId, node: NodeId) -> Option<Code> {
    world.place(job, &[node]).err().map(|rejection| rejection.code)
}

#[test]
fn each_attempt_of_a_client_job_gets_the_current_url_of_its_ready_server() {
    let (mut world, [n1, n2], server) = cluster(Settings::default());
    let sweep = world.submit(array(&[(0, 3)], &[(AfterKind::Ready, server)]));
    assert_eq!(refusal(&mut world, sweep, n2), Some(Code::TaskGone));
    let first = serve(&mut world, server, n1, "");
    let (task, token) = run(&mut world, sweep, n2);
    assert_eq!(urls(&world, token), ["http://n1:8000"]);

    end(&mut world, n1, first, 1);
    assert_eq!(world.shown(task), "RUNNING");
    end(&mut world, n2, token, 1);
    world.wait(60_000);
    assert!(waits(&world, sweep) && waits(&world, task));
    serve(&mut world, server, n2, "fd00::2");
    for client in [task, sweep] {
        let (_, token) = run(&mut world, client, n1);
        assert_eq!(urls(&world, token), ["http://[fd00::2]:8000"]);
    }
}

#[test]
fn stale_readiness_reports_do_not_mark_a_server_ready() {
    let (mut world, [n1, _], server) = cluster(Settings::default());
    let token = serve(&mut world, server, n1, "");
    let is_ready_after = |world: &mut World, serial, readiness| {
        let _ = world.report(n1, token, report(serial, readiness, ""));
        world.state.ready_endpoint(server).is_some()
    };
    assert!(is_ready_after(&mut world, 1, Readiness::Closed));
    assert!(!is_ready_after(&mut world, 3, Readiness::Closed));
    assert!(!is_ready_after(&mut world, 2, Readiness::Ready));
    assert!(is_ready_after(&mut world, 4, Readiness::Ready));
    world.run(Command::Requeue { job: server });
    assert!(!is_ready_after(&mut world, 5, Readiness::Ready));
    let _ = world.report(n1, token, ended(0, 1, 1));
    world.wait(60_000);
    run(&mut world, server, n1);
    assert!(!is_ready_after(&mut world, 6, Readiness::Ready));
}

#[test]
fn a_restore_clears_readiness_until_the_agent_reports_again() {
    let (mut world, [n1, _], server) = cluster(Settings::default());
    let (token, old_epoch) = (serve(&mut world, server, n1, ""), world.epoch(n1));
    world.run(Command::Restore { generation: 7, within_ms: 0 });
    let mut node = agent("n1", 1);
    let gpus = vec![node.gpus[0].uuid];
    node.running = vec![RunningPart { token, job: server, gpus, started: true, devices: Default::default() }];
    world.register(node);
    assert!(world.report_in(n1, old_epoch, token, report(9, Readiness::Ready, "")).is_err());
    assert_eq!(world.state.ready_endpoint(server), None);
    world.report(n1, token, report(1, Readiness::Ready, "")).unwrap();
    assert!(world.state.ready_endpoint(server).is_some());
}

#[test]
fn a_servers_end_skips_its_pending_and_retrying_clients() {
    let (mut world, [n1, n2], server) = cluster(Settings::default());
    let token = serve(&mut world, server, n1, "");
    let queued = world.submit(client_of(server));
    let sweep = world.submit(array(&[(0, 3)], &[(AfterKind::Ready, server)]));
    let [(failing, first), (succeeding, second)] = [(); 2].map(|()| run(&mut world, sweep, n2));
    end(&mut world, n1, token, 0);
    end(&mut world, n2, first, 1);
    end(&mut world, n2, second, 0);
    let late = world.submit(client_of(server));
    for id in [queued, sweep, failing, late] {
        let result = world.task(id).result.as_ref().unwrap();
        assert_eq!((result.outcome, result.cause), (TaskOutcome::Skipped, Some(EndCause::Parent(server))), "{id}");
    }
    assert_eq!(world.shown(succeeding), "SUCCEEDED");
    assert!(world.state.index.clients.is_empty());
}

#[test]
fn no_client_starts_while_its_server_is_unreachable() {
    let (mut world, [n1, n2], server) = cluster(Settings { chore_steps: 1, ..Settings::default() });
    serve(&mut world, server, n1, "");
    let [starting, queued] = [(); 2].map(|()| world.submit(client_of(server)));
    let (_, token) = start(&mut world, starting, n2);
    world.run(Command::RecordReachability { unreachable: vec![n1], reachable: vec![] });
    assert_eq!(world.shown(starting), "PREEMPTED");
    assert!(!waits(&world, queued), "the background work lags");
    assert_eq!(refusal(&mut world, queued, n2), Some(Code::TaskGone));
    world.report(n2, token, PartReport::Released).unwrap();
    assert!(waits(&world, starting) && world.task(starting).used.retries == 0);
    world.run(Command::RecordReachability { unreachable: vec![], reachable: vec![n1] });
    assert!(!waits(&world, starting));
}

#[test]
fn clients_follow_a_loopback_server_to_its_node() {
    let (mut world, [n1, n2], server) = cluster(Settings::default());
    let client = world.submit(client_of(server));
    let first = serve(&mut world, server, n1, "127.0.0.1");
    assert_eq!(refusal(&mut world, client, n2), Some(Code::NoFit));
    let (_, token) = run(&mut world, client, n1);
    assert_eq!(urls(&world, token), ["http://127.0.0.1:8000"]);
    end(&mut world, n1, first, 1);
    world.wait(60_000);
    serve(&mut world, server, n2, "127.0.0.1");
    end(&mut world, n1, token, 1);
    world.wait(60_000);
    assert_eq!([n1, n2].map(|node| refusal(&mut world, client, node)), [Some(Code::NoFit), None]);
}

#[test]
fn each_task_of_a_server_array_has_its_own_readiness() {
    let (mut world, [n1, _], _) = cluster(Settings::default());
    let servers = world.submit(serving(array(&[(0, 1)], &[])));
    let clients = [0, 1].map(|nth| world.submit(client_of(servers.nth_task(nth))));
    serve(&mut world, servers, n1, "");
    assert_eq!(clients.map(|id| waits(&world, id)), [false, true]);
    cancel(&mut world, servers, &[(1, 1)]).unwrap();
    assert_eq!(world.shown(clients[1]), "SKIPPED");
}

#[test]
fn old_agents_get_neither_server_jobs_nor_their_client_jobs() {
    let (mut world, [n1, _], server) = cluster(Settings::default());
    let (old, _) = world.register(RegisterNode { version: "0.3.0".into(), ..new_node("old", 3, 8) });
    assert_eq!(refusal(&mut world, server, old), Some(Code::NoFit));
    serve(&mut world, server, n1, "");
    let job = world.submit(one_gpu());
    for (after, level, code) in [(client_of(server).spec.after().to_vec(), 4, Some(Code::NoFit)), (vec![], 2, None)] {
        let needs = Some(Box::new(RequirementsUpdate { after: Some(after), ..RequirementsUpdate::default() }));
        let update = Command::UpdateJob(UpdateJob { job, needs, ..UpdateJob::default() });
        assert_eq!((update.level(), World::code(&world.run(update))), (level, None));
        assert_eq!(refusal(&mut world, job, old), code);
    }
}

#[test]
fn invalid_server_and_client_jobs_are_rejected() {
    let (mut world, _, server) = cluster(Settings::default());
    let not_servers = [one_gpu(), serving(array(&[(0, 1)], &[]))].map(|job| client_of(world.submit(job)));
    let spilling = [serving(one_gpu()), client_of(server)].map(|mut job| {
        job.spec.terms.get_or_insert_default().abroad = Some(Box::default());
        job
    });
    let paths = ["health", "http://n1/health", "/a b", "/a\r\n", &"/a".repeat(129)]
        .map(|path| SubmitJob { body: Body { ready: path.into(), ..one_gpu().body }, ..one_gpu() });
    for job in not_servers.into_iter().chain(spilling).chain(paths) {
        let outcome = world.run(Command::SubmitJob(Box::new(job.clone())));
        assert_eq!(World::code(&outcome), Some(Code::InvalidSpec), "{job:?}");
    }
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(24))]

    /// `World` checks the invariants and indexes after each step.
    #[test]
    fn no_client_job_keeps_stale_server_readiness_after_random_events(
        steps in proptest::collection::vec((0..16u8, 0..60usize), 120),
    ) {
        let (mut world, nodes, _) = cluster(Settings { chore_steps: 2, ..Settings::default() });
        for (serial, (kind, nth)) in (1..).zip(steps) {
            let live = world.state.jobs.iter().filter(|(_, job)| job.value.ended.is_none());
            let jobs: Vec<JobId> = live.map(|(id, _)| *id).collect();
            let job = jobs.get(nth % jobs.len().max(1)).copied().unwrap_or(JobId(1));
            let lease = world.state.leases.iter().nth(nth % world.state.leases.len().max(1));
            let (token, node) = lease.map_or((Token(0), nodes[0]), |(token, it)| (*token, it.value.parts[0].node));
            let submit = |job| Command::SubmitJob(Box::new(serving(job)));
            let others = [(AfterKind::Ready, job), (AfterKind::Corr, jobs.last().copied().unwrap_or(job))];
            let epoch = world.epoch(node);
            let reported = |what| {
                let items = vec![ReportItem { token, what, began_ms: 0, consumed: Default::default() }];
                Command::Report(Report { node, epoch, items })
            };
            let command = match kind {
                0 => submit(if nth % 3 == 0 { one_gpu() } else { client_of(job) }),
                1 => submit(array(&[(0, 1)], &others[..nth % 3])),
                2..=5 => Command::Plan(Plan { base_index: 0, places: vec![world.placement(job, &[nodes[nth / 30]])] }),
                6 | 7 => reported(PartReport::Started { port: 1 }),
                8..=10 => reported(report(serial, Readiness::Ready, ["", "::1"][nth / 30])),
                11 => reported(report(serial, Readiness::Closed, "")),
                12 => reported(ended(0, 1, i32::from(nth < 40))),
                13 => Command::RecordReachability { unreachable: vec![node], reachable: nodes[..nth % 3].to_vec() },
                14 if nth < 20 => Command::Cancel { job },
                14 if nth < 40 => Command::NodeSilent { node, epoch, tokens: vec![token] },
                15 if serial > 100 => Command::Restore { generation: 7, within_ms: 0 },
                _ => Command::Requeue { job },
            };
            world.clock_ms += 5_000;
            world.run(command);
        }
        (0..40).for_each(|_| world.wait(0));
        proptest::prop_assert!(world.state.index.stale_clients.is_empty() && world.state.index.ripe.is_empty());
    }
}
