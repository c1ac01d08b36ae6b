use proto::v1::{ActivityReport, PartActivity};
use statemachine::command::{Code, PartReport, SetPolicy, StallChange, SubmitJob};
use statemachine::record::EndCause;
use statemachine::spec::StallLimits;
use statemachine::{Command, JobId, NodeId, Token};

use super::StallDetector;
use crate::leader::world::*;

const MINUTE: u64 = 60_000;
const STEP_MS: u64 = 10_000;

/// A gang on two nodes that has written regularly, and is silent from now on.
struct Gang {
    world: World,
    detector: StallDetector,
    job: JobId,
    token: Token,
    nodes: [NodeId; 2],
    parts: [PartActivity; 2],
    now_ms: u64,
}

fn limited(timeout_ms: u64, startup_ms: u64) -> SubmitJob {
    let mut submit = job(on_nodes(2).gpus(1));
    submit.spec.terms.get_or_insert_default().stall = StallLimits { timeout_ms, startup_ms };
    (submit.spec.retry.max, submit.spec.retry.on_exit) = (1, [42].into());
    submit
}

fn site_default(timeout_ms: u64) -> Command {
    Command::SetPolicy(Box::new(SetPolicy { stall_timeout_ms: Some(timeout_ms), ..SetPolicy::default() }))
}

impl Gang {
    fn start(site_ms: u64, submit: SubmitJob) -> Self {
        let mut world = World::new();
        assert_eq!(World::code(&world.run(site_default(site_ms))), None);
        let nodes = [("a", 1), ("b", 2)].map(|(name, seed)| world.register(new_node(name, seed, 1)).0);
        let job = world.submit(submit);
        let token = world.place(job, &nodes).unwrap();
        for report in [PartReport::Prepared { port: 1 }, PartReport::Started { port: 1 }] {
            nodes.iter().for_each(|node| world.report(*node, token, report.clone()).unwrap());
        }
        let part =
            PartActivity { token: token.0, ranks: 1, active_seconds: 100, stacks_dumped: true, ..Default::default() };
        Self { world, detector: StallDetector::default(), job, token, nodes, parts: [part; 2], now_ms: 0 }
    }

    /// Lets time pass in which the first `heard` nodes send heartbeats.
    fn pass(&mut self, minutes: u64, heard: usize) -> &'static str {
        for _ in 0..minutes * MINUTE / STEP_MS {
            self.world.wait(STEP_MS);
            self.now_ms += STEP_MS;
            self.parts.iter_mut().for_each(|part| part.silent_ms += STEP_MS);
            for (node, part) in self.nodes.iter().zip(self.parts).take(heard) {
                self.detector.record(*node, Some(ActivityReport { age_ms: 0, parts: vec![part] }), self.now_ms);
            }
            for (token, change) in self.detector.due(&self.world.state, self.now_ms) {
                assert_eq!(World::code(&self.world.run(Command::Stall { token, change })), None);
            }
        }
        let lease = &self.world.state.leases.get(&self.token).unwrap().value;
        match (&lease.verdict, lease.stalled_since_wall_ms) {
            (Some(_), _) => "ended",
            (None, 0) => "running",
            (None, _) => "flagged",
        }
    }
}

#[test]
fn a_gang_without_progress_is_retried_once_its_startup_allowance_ends() {
    let mut gang = Gang::start(0, limited(MINUTE, 10 * MINUTE));
    gang.parts[1].stacks_dumped = false;
    assert_eq!((gang.pass(9, 2), gang.detector.overdue().len()), ("running", 0));
    assert_eq!((gang.pass(1, 2), gang.detector.overdue().len()), ("running", 1));
    assert_eq!(gang.pass(1, 2), "ended");
    for (rank, node) in (0..).zip(gang.nodes) {
        let _ = gang.world.report(node, gang.token, ended(rank, 1, 0));
    }
    assert_eq!(gang.world.shown(gang.job), "RETRYING");
    assert_eq!(gang.world.task(gang.job).attempts[0].cause(), Some(EndCause::Stalled));
}

#[test]
fn progress_or_a_gap_in_reports_restarts_the_stall_timeout() {
    let events: [fn(&mut Gang); 7] = [
        |gang| gang.parts[1].silent_ms = 0,
        |gang| drop(gang.world.run(Command::Checkpoint { token: gang.token, path: "/c".into(), step: 1 })),
        |gang| gang.world.report(gang.nodes[0], gang.token, ended(0, 1, 0)).unwrap(),
        |gang| gang.detector = StallDetector::default(),
        |gang| gang.now_ms += 10 * MINUTE,
        |gang| assert_eq!(gang.pass(10, 1), "running"),
        |gang| {
            gang.parts[1].ranks = 0;
            assert_eq!(gang.pass(10, 2), "running");
            gang.parts[1].ranks = 1;
        },
    ];
    for (nth, event) in events.into_iter().enumerate() {
        let mut gang = Gang::start(3 * MINUTE, limited(0, 0));
        assert_eq!(gang.pass(2, 2), "running");
        event(&mut gang);
        assert_ne!(gang.pass(2, 2), "ended", "event {nth}");
        assert_eq!(gang.pass(2, 2), "ended", "event {nth}");
    }
}

#[test]
fn background_writes_do_not_prevent_the_stall_flag() {
    let mut gang = Gang::start(0, limited(0, 0));
    gang.parts.iter_mut().for_each(|part| part.output_silent_ms = Some(10 * MINUTE));
    assert_eq!(gang.pass(1, 2), "flagged");
}

#[test]
fn the_default_stall_timeout_spares_opted_out_interactive_and_earlier_jobs() {
    let mut allocation = limited(0, 0);
    allocation.body.argv = vec!["sleep".into(), "infinity".into()];
    for submit in [limited(StallLimits::OFF, 0), allocation] {
        assert_eq!(Gang::start(MINUTE, submit).pass(10, 2), "running");
    }
    let mut gang = Gang::start(0, limited(0, 0));
    gang.world.run(site_default(MINUTE));
    assert_eq!(gang.pass(10, 2), "flagged");
    let end = Command::Stall { token: gang.token, change: StallChange::End { silent_ms: u64::MAX } };
    assert_eq!(World::code(&gang.world.run(end)), Some(Code::NotDue));
}

#[test]
fn a_job_is_flagged_as_stalled_relative_to_its_longest_earlier_pause() {
    let mut gang = Gang::start(0, limited(0, 0));
    (gang.parts[0].longest_pause_ms, gang.parts[1].active_seconds) = (2 * MINUTE, 0);
    assert_eq!([gang.pass(9, 2), gang.pass(1, 2)], ["running", "flagged"]);
    gang.detector = StallDetector::default();
    assert_eq!(gang.pass(1, 2), "flagged");
    gang.parts[1].silent_ms = 0;
    assert_eq!(gang.pass(1, 2), "running");
    gang.parts[0].active_seconds = 3;
    assert_eq!(gang.pass(20, 2), "running");
}

#[test]
fn jobs_that_stall_together_restart_later_without_consuming_a_retry() {
    let (mut world, mut detector) = (World::new(), StallDetector::default());
    world.run(site_default(MINUTE));
    let (node, _) = world.register(new_node("a", 1, 2));
    let jobs = [(); 2].map(|()| world.submit(one_gpu()));
    let tokens = jobs.map(|job| world.place(job, &[node]).unwrap());
    tokens.iter().for_each(|token| world.report(node, *token, PartReport::Started { port: 1 }).unwrap());
    let mut ends = Vec::new();
    for now_ms in (0..=6 * MINUTE).step_by(STEP_MS as usize) {
        world.wait(STEP_MS);
        // The second job outlives the outage, and later hangs by itself.
        let silences = [now_ms, if now_ms < 2 * MINUTE { now_ms } else { now_ms.saturating_sub(5 * MINUTE) }];
        let part = |(token, silent_ms): (&Token, u64)| PartActivity {
            token: token.0,
            ranks: 1,
            silent_ms,
            active_seconds: 100,
            stacks_dumped: true,
            ..Default::default()
        };
        let parts = tokens.iter().zip(silences).map(part).collect();
        detector.record(node, Some(ActivityReport { age_ms: 0, parts }), now_ms);
        for (token, change) in detector.due(&world.state, now_ms) {
            world.run(Command::Stall { token, change });
            let _ = world.report(node, token, ended(0, 1, 1));
            ends.push((token, now_ms));
        }
    }
    assert_eq!(ends, [(tokens[0], 4 * MINUTE), (tokens[1], 6 * MINUTE)]);
    assert_eq!(jobs.map(|job| (world.task(job).used.lost, world.task(job).used.retries)), [(1, 0), (0, 1)]);
}
