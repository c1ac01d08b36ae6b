//! Which files get a version, how long pins and results stay, and who may continue a run.

use statemachine::command::*;
use statemachine::files::pins::{KEEP_UNREAD_MS, MAX_PINS_IN_USE};
use statemachine::files::versions::{JobReport, ShardReport};
use statemachine::record::*;
use statemachine::spec::{InputTask, JobInput};
use statemachine::*;
use vocabulary::checkpoint::BRIEF_JOB_MS;

use crate::world::*;

const DAY_MS: u64 = 24 * 3_600_000;
const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);

fn site_with(version: &str) -> World {
    let mut world = World::new();
    for n in 1..=2 {
        world.register(RegisterNode { version: version.into(), ..new_node(&format!("n{n}"), n, 4) });
    }
    world
}

fn site() -> World {
    site_with("0.7.0")
}

/// As the API completes a job that says nothing about its directory.
fn default_job() -> SubmitJob {
    let mut job = one_gpu();
    job.spec.retry.max = 0;
    job.body.persist = ".".into();
    job.body.persists_by_default = true;
    job.body.run = Some(Run::default());
    job
}

fn explicit_job() -> SubmitJob {
    let mut job = default_job();
    job.body.persists_by_default = false;
    job
}

fn start(world: &mut World, job: JobId) -> Token {
    let token = world.place(job, &[N1]).unwrap();
    world.report(N1, token, PartReport::Started { port: 1 }).unwrap();
    token
}

fn running(world: &mut World, job: SubmitJob) -> (JobId, Token) {
    let job = world.submit(job);
    (job, start(world, job))
}

fn finished(world: &mut World, job: SubmitJob) -> (JobId, Token) {
    let (job, token) = running(world, job);
    world.report(N1, token, ended(0, 1, 0)).unwrap();
    (job, token)
}

fn requeue(world: &mut World, job: JobId, token: Token, left_files: bool) {
    world.run(Command::Requeue { job });
    let consumed = Consumption { left_files, ..Consumption::default() };
    let item = ReportItem { token, what: PartReport::Released, began_ms: 0, consumed };
    world.report_item(N1, world.epoch(N1), item).unwrap();
    world.wait(60_000);
}

fn awaits_capture(world: &World, key: JobId) -> bool {
    world.state.checkpoints.get(&key).is_some_and(|set| set.pending_exit().is_some())
}

fn newest(world: &World, key: JobId) -> Option<&CheckpointVersion> {
    world.state.checkpoints.get(&key)?.versions.last()
}

fn send(world: &mut World, node: NodeId, report: JobReport) {
    let reports = vec![JobReport { sequence: world.log.len() as u64, ..report }];
    assert_eq!(World::code(&world.run(Command::ReportCheckpoints { node, reports })), None);
}

/// Both nodes report a copy of the set's newest version, of 1 MiB.
fn store(world: &mut World, key: JobId) {
    let version = newest(world, key).unwrap().id;
    let content = ShardContent::Sealed { bytes: 1 << 20, digest: [1; 32] };
    for node in [N1, N2] {
        let shards = vec![ShardReport { version, count: 1, content, ..ShardReport::default() }];
        send(world, node, JobReport { job: key, shards, ..JobReport::default() });
    }
}

fn fail_capture(world: &mut World, key: JobId, blocks_restart: bool) {
    let version = newest(world, key).unwrap().id;
    let failures = vec![(version, 0, "the disk is full".into())];
    let blocks_restart = Vec::from_iter(blocks_restart.then_some(version));
    send(world, N1, JobReport { job: key, failures, blocks_restart, ..JobReport::default() });
}

/// What the leader does while this time passes.
fn reconcile_after(world: &mut World, ms: u64) {
    for ms in [0, ms] {
        world.wait(ms);
        world.state.checkpoints_due().into_iter().for_each(|command| _ = world.run(command));
    }
}

fn capture(world: &mut World, (job, token): (JobId, Token), purpose: CapturePurpose) -> Result<JobId, Code> {
    let capture = CaptureFiles {
        job,
        purpose,
        user: "ada".into(),
        task: (job, 0),
        allowed_nodes: NodeFilter::default(),
        token,
        attempt: 1,
        nodes: vec![N1],
        removed: Default::default(),
    };
    accepted(world.run(Command::CaptureFiles(capture.into())))
}

fn accepted(outcome: Outcome) -> Result<JobId, Code> {
    match outcome {
        Outcome::Done(Reply::Stored(StoredReply::Job(id))) => Ok(id),
        other => Err(World::code(&other).unwrap()),
    }
}

fn pin(world: &mut World, attempt: (JobId, Token), path: &str) -> Result<JobId, Code> {
    capture(world, attempt, CapturePurpose::Present(path.into()))
}

fn stored_pin(world: &mut World, attempt: (JobId, Token), path: &str) -> JobId {
    let key = pin(world, attempt, path).unwrap();
    store(world, key);
    key
}

fn submit_reader(world: &mut World, source: JobId, pin: Option<JobId>) -> JobId {
    let mut job = one_gpu();
    job.body.inputs = vec![JobInput { job: source, path: "out".into(), pin, ..JobInput::default() }];
    job.spec.await_inputs(&job.body.inputs, LEVEL);
    world.submit(job)
}

fn remove(world: &mut World, subject: JobId, path: &str) -> Option<Code> {
    let jobs = vec![(subject, subject)];
    let remove = RemoveFiles { subject, jobs, paths: vec![path.into()], owner: "ada".into(), tenant: TenantId(0) };
    World::code(&world.run(Command::RemoveFiles(remove.into())))
}

#[test]
fn a_default_gets_a_version_only_if_it_ran_for_long_or_restarts_with_files() {
    // Its run time, whether it runs again, whether it left files, and whether it gets a version.
    let cases = [
        (BRIEF_JOB_MS - 1_000, false, true, false),
        (BRIEF_JOB_MS, false, false, true),
        (1_000, true, false, false),
        (1_000, true, true, true),
    ];
    for case @ (ran_ms, runs_again, left_files, gets_version) in cases {
        let mut world = site();
        let (job, token) = running(&mut world, default_job());
        world.wait(ran_ms);
        if !runs_again {
            world.run(Command::Cancel { job });
        }
        requeue(&mut world, job, token, left_files);
        assert_eq!(awaits_capture(&world, job), gets_version, "{case:?}");
        assert_eq!(world.state.checkpoints.len(), usize::from(gets_version), "{case:?}");
    }
}

#[test]
fn a_brief_job_gets_a_version_if_it_asked_or_has_an_earlier_one() {
    let mut world = site();
    let (explicit, _) = finished(&mut world, explicit_job());
    let (resumed, token) = running(&mut world, default_job());
    requeue(&mut world, resumed, token, true);
    store(&mut world, resumed);
    let token = start(&mut world, resumed);
    world.report(N1, token, ended(0, 1, 0)).unwrap();
    assert!(awaits_capture(&world, explicit) && awaits_capture(&world, resumed));
}

#[test]
fn an_old_agent_is_asked_before_every_restart_and_never_on_demand() {
    let mut world = site_with("0.6.0");
    let (job, token) = running(&mut world, default_job());
    requeue(&mut world, job, token, false);
    assert!(awaits_capture(&world, job));
    let brief = finished(&mut world, default_job());
    assert_eq!(capture(&mut world, brief, CapturePurpose::Exit), Err(Code::Conflict));
}

#[test]
fn a_brief_job_gets_its_version_on_demand_once_it_has_ended_and_only_once() {
    let mut world = site();
    let attempt @ (job, token) = running(&mut world, default_job());
    assert_eq!(capture(&mut world, attempt, CapturePurpose::Exit), Err(Code::Conflict));
    assert_eq!(capture(&mut world, (JobId(9), token), CapturePurpose::Exit), Err(Code::NotFound));
    world.report(N1, token, ended(0, 1, 0)).unwrap();
    world.wait(600_000);
    assert!(!world.state.jobs.contains(&job), "it is archived");
    world.wait(DAY_MS);
    assert_eq!(capture(&mut world, attempt, CapturePurpose::Exit), Ok(job));
    assert_eq!(capture(&mut world, attempt, CapturePurpose::Exit), Err(Code::Conflict));
    store(&mut world, job);
    assert!(world.state.final_version(job, token, "out").is_some_and(|(.., version)| version.was_durable));

    // The copies have the date of the job's end, to the hour.
    reconcile_after(&mut world, 29 * DAY_MS - 60_000);
    assert!(newest(&world, job).is_some());
    reconcile_after(&mut world, 2 * 3_600_000);
    assert!(world.state.checkpoints.is_empty());
}

#[test]
fn files_that_cannot_be_saved_hold_their_job_until_its_release() {
    for blocks_restart in [true, false] {
        let mut world = site();
        let (job, token) = running(&mut world, default_job());
        requeue(&mut world, job, token, true);
        fail_capture(&mut world, job, blocks_restart);
        reconcile_after(&mut world, DAY_MS);
        if blocks_restart {
            assert!(world.place(job, &[N1]).is_err());
            world.run(Command::Release { job });
        }
        assert!(world.place(job, &[N1]).is_ok());
    }
}

#[test]
fn the_quota_refuses_no_save_and_deletes_no_results() {
    let mut world = site();
    world.run(Command::SetPolicy(SetPolicy { checkpoint_quota_mib: Some(1), ..SetPolicy::default() }.into()));
    let jobs = [(); 2].map(|()| finished(&mut world, explicit_job()).0);
    jobs.into_iter().for_each(|job| store(&mut world, job));
    assert_eq!(jobs.map(|job| newest(&world, job).is_some()), [true; 2]);
    assert_eq!(world.state.files_at_quota("ada"), Some(2 << 20));
}

#[test]
fn only_the_pins_that_are_read_or_being_captured_count_for_the_limit() {
    let mut world = site();
    let attempt @ (job, _) = running(&mut world, default_job());
    stored_pin(&mut world, attempt, "unread");
    let mut readers = Vec::new();
    for _ in 1..MAX_PINS_IN_USE {
        let key = stored_pin(&mut world, attempt, "out");
        readers.push(submit_reader(&mut world, job, Some(key)));
    }
    pin(&mut world, attempt, "pending").unwrap();
    assert_eq!(pin(&mut world, attempt, "out"), Err(Code::Limit));
    let other = running(&mut world, default_job());
    assert!(pin(&mut world, other, "out").is_ok());

    world.run(Command::Cancel { job: readers[0] });
    assert!(pin(&mut world, attempt, "out").is_ok());
}

#[test]
fn a_pin_stays_for_its_readers_and_an_hour_longer() {
    let mut world = site();
    let attempt @ (job, token) = running(&mut world, default_job());
    assert_eq!(pin(&mut world, attempt, "../out"), Err(Code::InvalidSpec));
    let keys = [(); 2].map(|()| stored_pin(&mut world, attempt, "out"));
    let reader = submit_reader(&mut world, job, Some(keys[0]));
    assert_eq!(world.shown(reader), "PENDING");
    assert!(world.state.jobs.get(&reader).unwrap().value.spec.after().is_empty(), "it waits for no job");
    world.report(N1, token, ended(0, 1, 1)).unwrap();
    let kept_after = |world: &mut World, ms: u64| {
        reconcile_after(world, ms);
        keys.map(|key| newest(world, key).is_some())
    };
    assert_eq!(kept_after(&mut world, KEEP_UNREAD_MS - 1), [true, true]);
    assert_eq!(kept_after(&mut world, 100 * DAY_MS), [true, false]);
    world.run(Command::Cancel { job: reader });
    assert_eq!(kept_after(&mut world, KEEP_UNREAD_MS - 1), [true, false]);
    assert_eq!(kept_after(&mut world, 1), [false, false]);
    assert!(world.state.checkpoints.is_empty());
}

#[test]
fn a_pin_of_a_waiting_job_shares_its_version_and_outlives_it() {
    let mut world = site();
    let attempt @ (job, token) = running(&mut world, explicit_job());
    requeue(&mut world, job, token, false);
    store(&mut world, job);
    let key = pin(&mut world, attempt, "out").unwrap();
    submit_reader(&mut world, job, Some(key));
    assert_eq!(newest(&world, key), newest(&world, job));

    let next = start(&mut world, job);
    requeue(&mut world, job, next, false);
    store(&mut world, job);
    assert_eq!([key, job].map(|key| newest(&world, key).unwrap().id.token), [token, next]);
    assert_eq!(world.state.reachable_copies(newest(&world, key).unwrap()), 2);
}

#[test]
fn a_removal_takes_the_pins_of_its_paths_once_nothing_reads_them() {
    let mut world = site();
    let attempt @ (job, _) = finished(&mut world, default_job());
    let [out, logs] = ["out", "logs"].map(|path| stored_pin(&mut world, attempt, path));
    let all = capture(&mut world, attempt, CapturePurpose::Results(".".into())).unwrap();
    store(&mut world, all);
    let reader = submit_reader(&mut world, job, Some(out));
    assert_eq!(remove(&mut world, job, "out"), Some(Code::Conflict));

    world.run(Command::Cancel { job: reader });
    assert_eq!(remove(&mut world, job, "out"), None);
    assert_eq!([out, logs, all].map(|key| newest(&world, key).is_some()), [false, true, true]);
    assert!(newest(&world, all).unwrap().removed.contains("out"));
    assert_eq!(remove(&mut world, job, "."), None);
    assert_eq!([out, logs, all].map(|key| newest(&world, key).is_some()), [false; 3]);
    reconcile_after(&mut world, KEEP_UNREAD_MS);
    assert!(world.state.checkpoints.is_empty());
}

#[test]
fn results_stay_for_as_long_as_the_policy_says_and_while_they_are_read() {
    for is_pin in [false, true] {
        let mut world = site();
        world.run(Command::SetPolicy(SetPolicy { keep_files_ms: Some(2 * DAY_MS), ..SetPolicy::default() }.into()));
        let mut results = || {
            let attempt = finished(&mut world, default_job());
            let purpose = if is_pin { CapturePurpose::Results("out".into()) } else { CapturePurpose::Exit };
            let key = capture(&mut world, attempt, purpose).unwrap();
            store(&mut world, key);
            (attempt.0, key)
        };
        let (_, unread) = results();
        let (source, read) = results();
        let reader = submit_reader(&mut world, source, None);
        let kept_after = |world: &mut World, ms: u64| {
            reconcile_after(world, ms);
            [unread, read].map(|key| newest(world, key).is_some())
        };
        assert_eq!(kept_after(&mut world, 2 * DAY_MS - 1), [true, true], "pin: {is_pin}");
        assert_eq!(kept_after(&mut world, 1), [false, true], "pin: {is_pin}");
        world.run(Command::Cancel { job: reader });
        assert_eq!(kept_after(&mut world, DAY_MS), [false, true], "it counts from the last reader; pin: {is_pin}");
        assert_eq!(kept_after(&mut world, DAY_MS), [false, false], "pin: {is_pin}");
    }
}

fn holders_after_release(world: &mut World, node: NodeId, key: JobId) -> Vec<NodeId> {
    assert_eq!(World::code(&world.run(Command::ReleaseCopies { node, sets: vec![key, JobId(99)] })), None);
    newest(world, key).unwrap().shards[0].holders.iter().copied().collect()
}

#[test]
fn a_low_disk_gives_up_a_second_copy_and_never_the_last() {
    let mut world = site();
    let (job, _) = finished(&mut world, explicit_job());
    store(&mut world, job);
    assert_eq!(holders_after_release(&mut world, N1, job), [N2]);
    assert_eq!(holders_after_release(&mut world, N2, job), [N2]);
    // Its next report still has the copy.
    store(&mut world, job);
    assert_eq!(holders_after_release(&mut world, N2, job), [N2]);
}

#[test]
fn a_copy_is_not_given_up_while_it_is_in_use_or_the_other_may_go() {
    let obstacles: [fn(&mut World, JobId); 3] = [
        |world, job| _ = submit_reader(world, job, None),
        |world, _| _ = world.run(Command::RecordReachability { unreachable: vec![N2], reachable: Vec::new() }),
        |world, _| {
            let out = Some(NodeOut { reason: "retired".into(), evict_in_ms: None, cause: None });
            world.run(Command::NodeAdmin { node: N2, out });
        },
    ];
    for (case, add_obstacle) in obstacles.into_iter().enumerate() {
        let mut world = site();
        let (job, _) = finished(&mut world, explicit_job());
        store(&mut world, job);
        add_obstacle(&mut world, job);
        assert_eq!(holders_after_release(&mut world, N1, job), [N1, N2], "case {case}");
    }
    let mut world = site();
    let (job, token) = running(&mut world, explicit_job());
    requeue(&mut world, job, token, false);
    store(&mut world, job);
    assert_eq!(holders_after_release(&mut world, N1, job), [N1, N2]);
}

/// Resubmits the first job of a run, or these tasks of it.
fn continue_run(world: &mut World, first: JobId, tasks: Option<(u32, u32)>) -> Result<JobId, Code> {
    let mut job = default_job();
    job.body.run = Some(Run { first, suffix: 1, skips_successes: false });
    let terms = job.spec.terms.get_or_insert_default();
    terms.again_of = first;
    terms.array = tasks.map(|range| Array { ranges: vec![range], throttle: 0 });
    accepted(world.run(Command::SubmitJob(job.into())))
}

#[test]
fn a_run_has_one_unfinished_job() {
    let mut world = site();
    let first = world.submit(default_job());
    assert_eq!(continue_run(&mut world, first, None), Err(Code::Conflict));
    world.run(Command::Cancel { job: first });
    let second = continue_run(&mut world, first, None).unwrap();
    world.wait(DAY_MS);
    assert_eq!(continue_run(&mut world, first, None), Err(Code::Conflict));
    world.run(Command::Cancel { job: second });
    assert!(continue_run(&mut world, first, None).is_ok());
}

#[test]
fn each_task_of_an_array_has_a_run_of_its_own() {
    let mut world = site();
    let mut array = default_job();
    array.spec.terms.get_or_insert_default().array = Some(Array { ranges: vec![(0, 5)], throttle: 0 });
    let (first, _) = running(&mut world, array);
    world.run(Command::CancelTasks { array: first, ranges: vec![(2, 4)] });
    for running_or_waiting in [(0, 0), (1, 2), (4, 5)] {
        assert_eq!(continue_run(&mut world, first, Some(running_or_waiting)), Err(Code::Conflict));
    }
    let second = continue_run(&mut world, first, Some((2, 3))).unwrap();
    assert_eq!(continue_run(&mut world, first, Some((3, 4))), Err(Code::Conflict));
    assert!(continue_run(&mut world, first, Some((4, 4))).is_ok());
    world.run(Command::CancelTasks { array: second, ranges: vec![(3, 3)] });
    assert!(continue_run(&mut world, first, Some((3, 3))).is_ok());
}

#[test]
fn a_task_reads_the_input_of_its_own_index() {
    let input =
        |job, path: &str, by_index| JobInput { job: JobId(job), path: path.into(), by_index, ..Default::default() };
    let of_task = |index: u32| JobInput {
        task: Some(InputTask { array: JobId(20), index, awaited: JobId(20) }),
        ..input(21 + u64::from(index), "out", true)
    };
    let inputs = vec![input(1, "data/%a.tar", true), input(2, "100%a", false), of_task(0), of_task(1)];
    let body = Body { inputs, ..Body::default() };
    assert_eq!(
        body.inputs_of_task(1),
        [input(1, "data/1.tar", false), input(2, "100%a", false), input(22, "out", false)]
    );

    let paths = ["data/%a.tar", "a/b/s-%a/c", "%a", "out"].map(|path| input(1, path, true).covering_path());
    assert_eq!(paths, ["data", "a/b", ".", "out"]);
    assert_eq!(input(1, "100%a", false).covering_path(), "100%a");
}
