//! Whether the job or a node is blamed for the end of an attempt.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

const DAY_MS: u64 = 24 * 3_600_000;

/// A job without retries, with two ranks on each of n1 and n2.
struct Gang {
    world: World,
    job: JobId,
    token: Token,
    nodes: [NodeId; 2],
}

impl Gang {
    fn prepared(level: u16) -> Self {
        let mut world = World { level, ..World::new() };
        let nodes = [world.register(new_node("n1", 1, 2)).0, world.register(new_node("n2", 2, 2)).0];
        let mut submit = job(on_nodes(2).ranks(2).gpus(1));
        submit.spec.retry.max = 0;
        let job = world.submit(submit);
        let token = world.place(job, &nodes).unwrap();
        let mut gang = Self { world, job, token, nodes };
        (0..2).for_each(|part| gang.report(part, PartReport::Prepared { port: 1 }));
        gang
    }

    fn running(level: u16) -> Self {
        let mut gang = Self::prepared(level);
        (0..2).for_each(|part| gang.report(part, PartReport::Started { port: 1 }));
        gang
    }

    fn report(&mut self, part: usize, what: PartReport) {
        let answer = self.world.report(self.nodes[part], self.token, what).map_err(|no| no.code);
        assert!(matches!(answer, Ok(()) | Err(Code::AlreadyDecided)), "{answer:?}");
    }

    /// On n2 one rank crashes, and the other one ends with this cause.
    fn exit(&mut self, cause: ExitCause) {
        let exits = [exits(2, 1, 1, ExitCause::Own), exits(3, 1, 1, cause)].concat();
        self.report(1, PartReport::Exited { exits, released: true });
    }

    fn silence(&mut self) {
        let node = self.nodes[1];
        self.world.run(Command::NodeSilent { node, epoch: self.world.epoch(node), tokens: vec![self.token] });
    }

    fn reboot(&mut self) {
        self.world.register(RegisterNode { boot_id: [9; 16], ..new_node("n2", 2, 2) });
    }

    fn lose_gpu(&mut self) {
        let (node, health, reason) = (self.nodes[1], GpuHealth::Quarantined, "fell off the bus".into());
        let epoch = self.world.epoch(node);
        self.world.run(Command::GpuHealth(GpuHealthChange {
            node,
            epoch,
            slot: 0,
            health,
            xid: 79,
            reason,
            end_lease: true,
            cause: None,
        }));
        self.exit(ExitCause::Own);
    }

    fn on_probation(&self) -> [bool; 2] {
        self.nodes.map(|node| self.world.state.nodes.get(&node).unwrap().value.is_on_probation(self.world.clock_ms))
    }
}

const FAULTS: [fn(&mut Gang); 6] = [
    Gang::silence,
    Gang::reboot,
    Gang::lose_gpu,
    |gang| gang.exit(ExitCause::LeaseEnd),
    |gang| gang.exit(ExitCause::GpuFault),
    |gang| _ = gang.world.register(RegisterNode { dead: vec![gang.token], ..new_node("n2", 2, 2) }),
];

#[test]
fn a_node_fault_overrides_peer_rank_failures_in_either_order() {
    let crash: fn(&mut Gang) = |gang| gang.report(0, ended(0, 2, 1));
    for steps in FAULTS.into_iter().flat_map(|fault| [[crash, fault], [fault, crash]]) {
        let mut gang = Gang::running(LEVEL);
        steps.iter().for_each(|step| step(&mut gang));
        let task = gang.world.task(gang.job);
        assert_eq!((&task.result, task.used.retries, task.used.excused()), (&None, 0, 1));
        assert!(task.attempts[0].text.contains("n2"), "{task:?}");
        assert_eq!(task.avoid, [gang.nodes[1]]);
    }
}

#[test]
fn a_crash_counts_as_a_lost_attempt_if_a_node_dies_before_releasing_its_gpus() {
    for (level, delay_ms, is_excused) in [(LEVEL, 0, true), (LEVEL, 600_000, false), (3, 0, false)] {
        let mut gang = Gang::running(level);
        gang.report(0, ended(0, 2, 1));
        gang.report(1, PartReport::Exited { exits: exits(2, 2, 1, ExitCause::Own), released: false });
        gang.world.clock_ms += delay_ms;
        gang.silence();
        let expected = if is_excused { VerdictKind::Lost } else { VerdictKind::Failed };
        assert_eq!(gang.world.task(gang.job).attempts[0].verdict, expected, "level {level} after {delay_ms} ms");
    }
}

#[test]
fn at_feature_level_2_a_rank_failure_is_not_excused_by_a_later_node_fault() {
    for fault in FAULTS {
        let mut gang = Gang::running(2);
        gang.report(0, ended(0, 2, 1));
        fault(&mut gang);
        assert_eq!((gang.world.shown(gang.job).as_str(), gang.on_probation()), ("FAILED", [false; 2]));
    }
}

#[test]
fn stopping_the_other_ranks_does_not_excuse_a_failure() {
    let stopped = PartReport::Exited { exits: exits(2, 2, 143, ExitCause::Stopped), released: true };
    for (mut gang, end) in [(Gang::running(LEVEL), stopped), (Gang::prepared(LEVEL), PartReport::Released)] {
        gang.report(0, ended(0, 2, 1));
        gang.report(1, end);
        assert_eq!(gang.world.shown(gang.job), "FAILED");
    }
}

#[test]
fn a_rank_stopped_without_a_verdict_makes_the_attempt_lost() {
    for code in [0, 143] {
        let mut gang = Gang::running(LEVEL);
        gang.report(0, PartReport::Exited { exits: exits(0, 2, code, ExitCause::Stopped), released: true });
        assert_eq!(gang.world.shown(gang.job), "LOST");
    }
}

#[test]
fn a_faulty_node_stays_on_probation_for_a_week_after_it_returns() {
    for fault in [Gang::silence, Gang::lose_gpu] {
        let mut gang = Gang::running(LEVEL);
        fault(&mut gang);
        assert_eq!(gang.on_probation(), [false, true]);
        gang.world.wait(30 * DAY_MS);
        gang.reboot();
        gang.world.wait(6 * DAY_MS);
        gang.reboot();
        assert_eq!(gang.on_probation(), [false, true]);
        gang.world.wait(DAY_MS);
        assert_eq!(gang.on_probation(), [false; 2]);
    }
}

#[test]
fn a_requeue_loop_backs_off_until_an_attempt_runs_for_a_minute() {
    for (level, expected_s) in [(2, [0; 6]), (LEVEL, [0, 0, 1, 2, 0, 0])] {
        let mut world = World { level, ..World::new() };
        let (node, _) = world.register(new_node("n1", 1, 1));
        let job = world.submit(one_gpu());
        let backoffs_s = [10, 10, 10, 10, 60_000, 10].map(|run_ms| {
            world.wait(10_000);
            let token = world.place(job, &[node]).unwrap();
            world.report(node, token, PartReport::Started { port: 1 }).unwrap();
            world.wait(run_ms);
            world.run(Command::Requeue { job });
            let exits = exits(0, 1, 143, ExitCause::Stopped);
            world.report(node, token, PartReport::Exited { exits, released: true }).unwrap();
            let Phase::Retrying { not_before_ms } = world.task(job).phase else { return 0 };
            (not_before_ms - world.clock_ms + 500) / 1_000
        });
        assert_eq!((backoffs_s, world.task(job).used.retries), (expected_s, 0));
    }
}

impl Gang {
    /// All ranks exit with this code, and n2 releases its part last.
    fn end(&mut self, code: i32, consumed: Consumption) -> VerdictKind {
        self.report(0, ended(0, 2, code));
        self.report(1, PartReport::Exited { exits: exits(2, 2, code, ExitCause::Own), released: false });
        let item = ReportItem { token: self.token, what: PartReport::Released, began_ms: 0, consumed };
        self.world.report_item(self.nodes[1], self.world.epoch(self.nodes[1]), item).unwrap();
        self.world.task(self.job).attempts.back().unwrap().verdict
    }

    fn restart_after(&mut self, ms: u64) {
        self.world.wait(ms);
        self.token = self.world.place(self.job, &self.nodes).unwrap();
        for report in [PartReport::Prepared { port: 1 }, PartReport::Started { port: 1 }] {
            (0..2).for_each(|part| self.report(part, report.clone()));
        }
    }
}

fn found(finding: Finding) -> Consumption {
    Consumption { evidence: Some(Evidence { finding, rank: 2 }), ..Consumption::default() }
}

#[test]
fn fault_evidence_excuses_only_an_unexplained_failure() {
    for (code, consumed, verdict, is_excused) in [
        (1, found(Finding::Gpu), VerdictKind::GpuFault, true),
        (1, found(Finding::Network), VerdictKind::Lost, true),
        (1, Consumption { starved: Some(2), ..found(Finding::Node) }, VerdictKind::Failed, false),
        (0, found(Finding::Gpu), VerdictKind::Succeeded, false),
    ] {
        let mut gang = Gang::running(4);
        assert_eq!(gang.end(code, consumed), verdict);
        let task = gang.world.task(gang.job);
        let signs =
            [task.result.is_none(), task.attempts[0].consumed.evidence.is_some(), task.avoid == [gang.nodes[1]]];
        assert_eq!((signs, task.used.retries), ([is_excused; 3], 0));
    }
}

#[test]
fn fault_evidence_does_not_retry_a_cancelled_or_timed_out_job() {
    for (cause, state) in [(ExitCause::Own, "CANCELLED"), (ExitCause::TimeLimit, "TIMED_OUT")] {
        let mut gang = Gang::running(4);
        gang.report(0, PartReport::Exited { exits: exits(0, 1, 1, cause), released: false });
        if cause == ExitCause::Own {
            gang.world.run(Command::Cancel { job: gang.job });
        }
        gang.end(1, found(Finding::Network));
        assert_eq!(gang.world.shown(gang.job), state);
    }
}

#[test]
fn recurring_fault_evidence_excuses_only_a_few_failures_a_day() {
    use statemachine::jobs::blame::{MAX_DISK_FULL_EXCUSES, MAX_EXCUSES};
    for (finding, limit) in [(Finding::Network, MAX_EXCUSES), (Finding::DiskFull, MAX_DISK_FULL_EXCUSES)] {
        let mut gang = Gang::running(4);
        for nth in 0..=limit {
            assert_eq!(gang.end(1, found(finding)), VerdictKind::Lost);
            gang.restart_after(if nth == 0 { DAY_MS } else { 600_000 });
        }
        gang.end(1, found(finding));
        assert_eq!(gang.world.shown(gang.job), "FAILED");
    }
}

#[test]
fn a_recent_node_outage_excuses_the_failure_of_only_one_attempt() {
    use VerdictKind::{Failed, Lost};
    for (level, minutes, verdict) in [(4, 10, Lost), (4, 16, Failed), (3, 0, Failed)] {
        let mut gang = Gang::running(level);
        gang.world.run(Command::RecordReachability { unreachable: vec![gang.nodes[1]], reachable: vec![] });
        gang.world.wait(600_000);
        gang.world.run(Command::RecordReachability { unreachable: vec![], reachable: vec![gang.nodes[1]] });
        gang.world.wait(minutes * 60_000);
        assert_eq!(gang.end(1, Consumption::default()), verdict);
        if verdict == Lost {
            gang.restart_after(10_000);
            assert_eq!(gang.end(1, Consumption::default()), Failed);
        }
    }
}

#[test]
fn failed_launches_move_the_job_and_leave_the_node_in_service() {
    let mut world = World::new();
    let (node, _) = world.register(RegisterNode { version: "0.4.0".into(), ..new_node("n1", 1, 1) });
    for _ in 0..5 {
        let id = world.submit(one_gpu());
        let token = world.place(id, &[node]).unwrap();
        let failed = PartReport::LaunchFailed { fault: LaunchFault::Node, why: "EIO".into(), in_vain: false };
        world.report(node, token, failed).unwrap();
        world.report(node, token, PartReport::Released).unwrap();
        assert_eq!(world.state.exclusions(id, &world.state.jobs.get(&id).unwrap().value).of_retry, Some(node));
    }
    assert_eq!(world.state.nodes.get(&node).unwrap().value.admin, NodeAdmin::Ready);
}

#[test]
fn a_node_that_is_back_in_service_is_no_longer_avoided_by_the_jobs_that_it_refused() {
    let mut world = World::new();
    let (node, _) = world.register(RegisterNode { version: "0.6.0".into(), ..new_node("n1", 1, 1) });
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    let failed = PartReport::LaunchFailed { fault: LaunchFault::Node, why: "no scratch".into(), in_vain: false };
    world.report(node, token, failed).unwrap();
    world.report(node, token, PartReport::Released).unwrap();
    let out = Some(NodeOut { reason: "CHECK_FAILED".into(), evict_in_ms: None, cause: None });
    world.run(Command::NodeAdmin { node, out });
    assert_eq!(world.task(id).avoid, [node]);
    world.run(Command::NodeAdmin { node, out: None });
    assert!(world.task(id).avoid.is_empty());
}

/// A gang that has just started, with a limit of ten minutes.
fn limited_gang() -> Gang {
    let mut gang = Gang::running(LEVEL);
    gang.world.run(Command::UpdateJob(UpdateJob { job: gang.job, limit_ms: Some(600_000), ..UpdateJob::default() }));
    gang
}

#[test]
fn the_verdict_is_timed_out_only_if_the_limit_preceded_the_failure() {
    let crash: fn(&mut Gang) = |gang| gang.exit(ExitCause::Own);
    let die: fn(&mut Gang) = |gang| {
        gang.world.run(Command::RecordReachability { unreachable: vec![gang.nodes[1]], reachable: Vec::new() });
    };
    for (event, at_ms, verdict) in [
        (crash, 100_000, VerdictKind::Failed),
        (crash, 600_000, VerdictKind::TimedOut),
        (die, 100_000, VerdictKind::Lost),
        (die, 605_000, VerdictKind::TimedOut),
        (Gang::reboot, 100_000, VerdictKind::Lost),
        (Gang::reboot, 601_000, VerdictKind::TimedOut),
    ] {
        let mut gang = limited_gang();
        gang.world.wait(at_ms);
        event(&mut gang);
        gang.world.wait(601_000u64.saturating_sub(at_ms));
        gang.report(0, PartReport::Exited { exits: exits(0, 2, 143, ExitCause::TimeLimit), released: true });
        gang.silence();
        assert_eq!(gang.world.task(gang.job).attempts[0].verdict, verdict, "at {at_ms}");
    }
}

#[test]
fn a_crash_at_the_time_limit_is_a_timeout_if_a_peer_reports_the_limit() {
    let mut gang = limited_gang();
    gang.world.wait(600_000);
    gang.report(1, ended(2, 2, 1));
    gang.world.wait(300_000);
    gang.report(0, PartReport::Exited { exits: exits(0, 2, 143, ExitCause::TimeLimit), released: true });
    assert_eq!(gang.world.shown(gang.job), "TIMED_OUT");
}

#[test]
fn the_agents_measured_run_time_decides_between_failure_and_timeout() {
    for (run_ms, shown) in [(600_000, "TIMED_OUT"), (200_000, "FAILED")] {
        let mut gang = limited_gang();
        gang.world.wait(100_000);
        let consumed = Consumption { run_ms, ..Consumption::default() };
        let item = ReportItem { token: gang.token, what: ended(2, 2, 1), began_ms: 0, consumed };
        gang.world.report_item(gang.nodes[1], gang.world.epoch(gang.nodes[1]), item).unwrap();
        gang.world.wait(800_000);
        gang.report(0, PartReport::Exited { exits: exits(0, 2, 143, ExitCause::TimeLimit), released: true });
        assert_eq!(gang.world.shown(gang.job), shown);
    }
}

#[test]
fn a_success_reported_after_the_time_limit_is_not_a_timeout() {
    let mut gang = limited_gang();
    gang.world.wait(700_000);
    assert_eq!(World::code(&gang.world.run(Command::LeaseDue { token: gang.token, cause: DueCause::TimeLimit })), None);
    gang.report(0, ended(0, 2, 0));
    gang.report(1, ended(2, 2, 0));
    assert_eq!(gang.world.shown(gang.job), "SUCCEEDED");
}

#[test]
fn a_timeout_that_no_rank_confirms_counts_as_lost() {
    let mut gang = limited_gang();
    gang.report(0, ended(0, 2, 0));
    gang.world.wait(700_000);
    assert_eq!(World::code(&gang.world.run(Command::LeaseDue { token: gang.token, cause: DueCause::TimeLimit })), None);
    gang.reboot();
    assert_eq!(gang.world.task(gang.job).attempts[0].verdict, VerdictKind::Lost);
}

#[test]
fn a_node_that_is_fenced_before_it_reports_its_evidence_excuses_the_crash() {
    let mut gang = Gang::running(LEVEL);
    gang.report(1, PartReport::Exited { exits: exits(2, 2, 1, ExitCause::Own), released: false });
    gang.report(0, ended(0, 2, 1));
    let node = gang.nodes[1];
    let status = FenceStatus::Fenced { epoch: gang.world.epoch(node) };
    gang.world.run(Command::RecordFencing { node, boot_id: [2; 16], status });
    gang.silence();
    assert_eq!(gang.world.task(gang.job).attempts[0].verdict, VerdictKind::Lost);
}

#[test]
fn fencing_a_node_excuses_a_crash_even_if_its_last_outage_was_never_closed() {
    let mut gang = Gang::running(LEVEL);
    let node = gang.nodes[1];
    gang.world.run(Command::RecordReachability { unreachable: vec![node], reachable: vec![] });
    gang.reboot();
    gang.report(0, ended(0, 2, 1));
    gang.restart_after(600_000);
    gang.report(1, PartReport::Exited { exits: exits(2, 2, 1, ExitCause::Own), released: false });
    gang.report(0, ended(0, 2, 1));
    let status = FenceStatus::Fenced { epoch: gang.world.epoch(node) };
    gang.world.run(Command::RecordFencing { node, boot_id: [9; 16], status });
    gang.silence();
    assert_eq!(gang.world.task(gang.job).attempts[1].verdict, VerdictKind::Lost);
}
