//! A job between its home and a partner, as stories. The simulation's federation tier has them under faults.

use super::charges::{accounts, set_budget};
use crate::world::*;
use statemachine::command::*;
use statemachine::federation::Federate;
use statemachine::federation::loans::{Ledger, Lend, TOKENS_PER_LOAN};
use statemachine::record::*;
use statemachine::{JobId, NodeId, TaskKey, Token};

/// munich, and berlin with one node.
struct Pair {
    home: World,
    there: World,
    node: NodeId,
}

fn cluster(name: &str, id: u8, (other, other_id): (&str, u8)) -> World {
    let mut world = World::new();
    world.state.meta.cluster = [id; 16];
    world.run(Federate::Set { name: Some(name.into()), region: None }.into());
    let place = PartnerEndpoints { addresses: vec!["a:1".into()], ca: String::new() };
    let partner = Partner::new([other_id; 16], PairKey([0; 16]), Vec::new(), place);
    world.run(Federate::Join { name: other.into(), partner }.into());
    world
}

fn anywhere() -> SubmitJob {
    let mut job = one_gpu();
    job.spec.terms.get_or_insert_default().abroad = Some(Box::default());
    job
}

impl Pair {
    fn new() -> Self {
        let mut there = cluster("berlin", 2, ("munich", 1));
        let hosting = Some(Hosting { account: "guest".into(), tenant: "guests".into() });
        there.run(Federate::Host { name: "munich".into(), hosting }.into());
        let (node, _) = there.register(new_node("b1", 1, 8));
        Self { home: cluster("munich", 1, ("berlin", 2)), there, node }
    }

    fn lend(&mut self, job: JobId) {
        self.home.run(Federate::Lend(vec![Lend { job, partner: "berlin".into(), within_ms: None }]).into());
    }

    fn ledger(&self) -> Ledger {
        self.home.state.ledger("berlin").expect("a partner")
    }

    fn deliver(&mut self, ledger: &Ledger) {
        if let Some(intake) = self.there.state.intake("munich", ledger) {
            self.there.run(Federate::TakeIn { name: "munich".into(), intake }.into());
        }
        let statement = self.there.state.statement("munich", ledger);
        if let Some(statement) = statement.and_then(|statement| self.home.state.learned("berlin", statement)) {
            self.home.run(Federate::Learn { name: "berlin".into(), statement }.into());
        }
    }

    fn settle(&mut self) {
        self.deliver(&self.ledger());
    }

    /// A job of home's whose guest runs: both ids, and the guest's lease.
    fn running(&mut self, job: SubmitJob) -> (JobId, JobId, Token) {
        let job = self.home.submit(job);
        self.lend(job);
        self.settle();
        let guest = JobId(self.there.state.meta.next_job - 1);
        let lease = self.there.place(guest, &[self.node]).expect("placed");
        self.there.report(self.node, lease, PartReport::Started { port: 1 }).expect("started");
        self.settle();
        (job, guest, lease)
    }

    fn end(&mut self, lease: Token, code: i32) {
        let _ = self.there.report(self.node, lease, ended(0, 1, code));
        self.settle();
    }
}

fn restore(world: &mut World, copy: statemachine::State) {
    world.state = copy;
    world.run(Command::Restore { generation: 5, within_ms: 1 });
}

#[test]
fn a_lent_job_runs_as_a_guest_and_reports_its_result_to_its_home_cluster() {
    let mut pair = Pair::new();
    let mut urgent = anywhere();
    urgent.spec.priority = 900;
    let (job, guest, lease) = pair.running(urgent);
    let view = pair.there.state.job_view(guest).expect("a guest");
    assert_eq!((view.user.as_str(), view.tenant.as_str(), view.priority), ("guest", "guests", 0));
    let at_home = pair.home.state.job_view(job).expect("the job");
    assert_eq!((pair.home.shown(job), at_home.nodes), ("RUNNING".into(), vec!["berlin/b1".to_owned()]));
    let fence = pair.there.state.fencing_token(lease, &pair.there.state.leases.get(&lease).expect("a lease").value);
    assert_eq!((at_home.task.token, pair.home.state.meta.token), (Some(fence), Token(TOKENS_PER_LOAN)));

    pair.there.run(Command::Checkpoint { token: lease, path: "s3://runs/7".into(), step: 70 });
    pair.there.wait(60_000);
    pair.end(lease, 0);
    let task = pair.home.task(job);
    assert_eq!(task.result.as_ref().map(|it| (it.outcome, it.token)), Some((TaskOutcome::Succeeded, Some(fence))));
    assert_eq!(task.checkpoint.as_ref().map(|checkpoint| checkpoint.step), Some(70));
    assert_eq!(pair.home.state.tenants.iter().map(|(_, tenant)| tenant.usage.gpu_ms).sum::<u64>(), 60_000);
    pair.settle();
    assert!(!pair.there.state.has_dealings(&"munich".into()), "the guest is filed");
}

#[test]
fn the_partner_decides_the_outcome_of_a_lent_job_that_is_cancelled() {
    let mut pair = Pair::new();
    let (job, _, lease) = pair.running(anywhere());
    pair.home.run(Command::Cancel { job });
    pair.settle();
    assert_eq!(pair.home.shown(job), "RUNNING ending=CANCELLED");
    pair.end(lease, 1);
    assert_eq!(pair.home.shown(job), "CANCELLED");

    let (job, _, lease) = pair.running(anywhere());
    pair.there.report(pair.node, lease, ended(0, 1, 0)).expect("recorded");
    pair.home.run(Command::Cancel { job });
    pair.settle();
    assert_eq!(pair.home.shown(job), "SUCCEEDED");
}

#[test]
fn an_offer_delivered_after_its_recall_is_ignored() {
    let mut pair = Pair::new();
    let job = pair.home.submit(anywhere());
    pair.lend(job);
    let late = pair.ledger();
    pair.home.run(Command::Requeue { job });
    pair.settle();
    assert_eq!(pair.home.state.index.queue.len(), 1, "it waits at home again");
    pair.deliver(&late);
    assert!(pair.there.state.jobs.is_empty());
}

#[test]
fn a_partner_takes_no_job_until_its_admin_has_named_an_account() {
    let mut pair = Pair::new();
    pair.there.run(Federate::Host { name: "munich".into(), hosting: None }.into());
    let job = pair.home.submit(anywhere());
    pair.lend(job);
    pair.settle();
    let lending = pair.home.state.jobs.get(&job).and_then(|job| job.value.lending()).expect("it was lent");
    assert!(lending.loan.is_none() && lending.remark.contains("ares clusters host munich"), "{lending:?}");
    assert!(pair.there.state.jobs.is_empty());
}

#[test]
fn a_lent_job_returns_to_its_home_cluster_when_its_fencing_tokens_run_out() {
    let mut pair = Pair::new();
    let (job, guest, lease) = pair.running(anywhere());
    pair.end(lease, 1);
    pair.there.wait(5_000);
    for _ in 1..255 {
        let lease = pair.there.place(guest, &[pair.node]).expect("placed");
        pair.there.run_as("guest", None, Command::Requeue { job: guest });
        let _ = pair.there.report(pair.node, lease, PartReport::Released);
        // Skips the backoff of a requeue loop.
        pair.there.run_as("guest", None, Command::Requeue { job: guest });
    }
    pair.settle();
    assert_eq!((pair.home.shown(job), pair.home.task(job).attempt), ("PENDING".into(), 255));
    pair.lend(job);
    let offer = pair.ledger().offers.remove(0);
    assert_eq!((offer.submit.spec.retry.max, offer.origin.attempts_before), (2, 255));
    assert!(Some(offer.origin.loan) > pair.home.task(job).fence.as_ref().map(|fence| fence.value));
}

#[test]
fn a_restored_home_adopts_lent_tasks_that_its_backup_lacks() {
    let mut pair = Pair::new();
    let mut array = anywhere();
    array.spec.terms.get_or_insert_default().array = Some(Array { ranges: vec![(0, 3)], throttle: 0 });
    let array = pair.home.submit(array);
    let copy = pair.home.state.clone();
    pair.lend(array);
    pair.lend(array);
    pair.settle();
    let lease = pair.there.place(JobId(2), &[pair.node]).expect("placed");
    pair.end(lease, 0);
    pair.settle();

    restore(&mut pair.home, copy);
    pair.home.wait(60_000);
    pair.home.run(Command::Cancel { job: array });
    assert_eq!(pair.home.shown(array), "PENDING", "it does not end before berlin has told");
    (0..3).for_each(|_| pair.settle());
    let shown = [array.nth_task(0), array.nth_task(1), array].map(|job| pair.home.shown(job));
    assert_eq!(shown, ["CANCELLED", "SUCCEEDED", "CANCELLED"]);
}

#[test]
fn a_restored_partner_returns_a_job_only_after_its_lease_expires() {
    let mut pair = Pair::new();
    let copy = pair.there.state.clone();
    let (job, ..) = pair.running(anywhere());
    restore(&mut pair.there, copy);
    pair.there.wait(10_000);
    pair.settle();
    assert_eq!(pair.home.shown(job), "RUNNING");
    pair.there.wait(2_200);
    pair.settle();
    let task = &pair.home.state.tasks.get(&TaskKey::only(job)).expect("a task").value;
    assert_eq!((pair.home.shown(job), task.attempts[0].verdict), ("PENDING".into(), VerdictKind::Lost));
}

#[test]
fn a_result_from_a_written_off_partner_is_ignored() {
    let mut pair = Pair::new();
    let (job, _, lease) = pair.running(anywhere());
    let old = pair.ledger();
    pair.home.run(Federate::WriteOff { name: "berlin".into() }.into());
    pair.there.report(pair.node, lease, ended(0, 1, 0)).expect("recorded");
    pair.deliver(&old);
    assert_eq!(pair.home.shown(job), "PENDING");
}

#[test]
fn invalid_spillover_options_are_rejected() {
    let mut world = cluster("munich", 1, ("berlin", 2));
    let mut code = |change: fn(&mut SubmitJob, &mut FederationPolicy)| {
        let (mut job, mut policy) = (one_gpu(), FederationPolicy::default());
        change(&mut job, &mut policy);
        job.spec.terms.get_or_insert_default().abroad = Some(Box::new(policy));
        World::code(&world.run(Command::SubmitJob(Box::new(job))))
    };
    assert_eq!(code(|_, policy| policy.clusters = ["berlin".into(), "munich".into()].into()), None);
    assert_eq!(code(|_, policy| policy.clusters = ["bonn".into()].into()), Some(Code::NotFound));
    assert_eq!(code(|_, policy| policy.region = "E U".into()), Some(Code::InvalidSpec));
    assert_eq!(code(|_, policy| policy.return_after_ms = 29_999), Some(Code::InvalidSpec));
    assert_eq!(code(|job, _| job.body.terminal = true), Some(Code::InvalidSpec));
}

#[test]
fn a_stale_ledger_does_not_roll_back_the_senders_partner_list() {
    let mut pair = Pair::new();
    let known = |pair: &Pair| pair.there.state.partners.get(&"munich".to_owned()).expect("munich").partners.join(" ");
    let oldest = pair.ledger();
    pair.running(anywhere());
    let before = pair.ledger();
    let place = PartnerEndpoints { addresses: vec!["t:1".into()], ca: String::new() };
    let partner = Partner::new([3; 16], PairKey([0; 16]), Vec::new(), place);
    pair.home.run(Federate::Join { name: "tokyo".into(), partner }.into());
    for ledger in [pair.ledger(), before, oldest] {
        pair.deliver(&ledger);
        assert_eq!(known(&pair), "berlin tokyo");
    }
    pair.home.run(Federate::Leave { name: "tokyo".into() }.into());
    pair.running(anywhere());
    assert_eq!(known(&pair), "berlin");
}

#[test]
fn a_result_from_before_a_restore_is_dropped_if_a_partner_lost_its_history() {
    for (partner, outlives_restore, expected) in [
        ("intact", false, "SUCCEEDED"),
        ("restored", false, "PENDING"),
        ("written off", false, "PENDING"),
        ("restored", true, "SUCCEEDED"),
        ("written off", true, "SUCCEEDED"),
    ] {
        let mut pair = Pair::new();
        let mut register = new_node("m1", 2, 1);
        let (node, _) = pair.home.register(register.clone());
        let job = pair.home.submit(anywhere());
        let token = pair.home.place(job, &[node]).expect("placed");
        pair.home.report(node, token, PartReport::Started { port: 1 }).expect("started");
        pair.home.run(Command::Restore { generation: 5, within_ms: 1 });

        let gpus = vec![register.gpus[0].uuid];
        if outlives_restore {
            register.running.push(RunningPart { token, job, gpus, started: true, devices: Devices::default() });
        } else {
            register.finished.push(FinishedPart {
                token,
                exits: exits(0, 1, 0, ExitCause::Own),
                consumed: Consumption::default(),
            });
        }
        let (_, epoch) = pair.home.register(register);
        let parts = vec![PastPart { token, job, is_running: outlives_restore, ..PastPart::default() }];
        pair.home.run(Command::History(History { node, epoch, parts, is_last: true, ..History::default() }));
        if outlives_restore {
            pair.home.report(node, token, ended(0, 1, 0)).expect("recorded");
        }

        match partner {
            "restored" => _ = pair.there.run(Command::Restore { generation: 5, within_ms: 1 }),
            "written off" => _ = pair.home.run(Federate::WriteOff { name: "berlin".into() }.into()),
            _ => {}
        }
        pair.there.wait(3_600_000);
        pair.home.wait(3_600_000);
        pair.settle();
        assert!(pair.home.shown(job).starts_with(expected), "{partner}, {outlives_restore}: {}", pair.home.shown(job));
        assert_eq!(pair.home.state.index.queue.len(), usize::from(expected == "PENDING"));
    }
}

#[test]
fn a_cancel_does_not_overwrite_a_result_pending_at_a_restored_partner() {
    let mut pair = Pair::new();
    let (job, _, token) = pair.running(anywhere());
    pair.there.run(Command::Restore { generation: 5, within_ms: 1 });
    pair.home.run(Command::Cancel { job });
    pair.settle();

    let mut register = new_node("b1", 1, 8);
    register.finished.push(FinishedPart {
        token,
        exits: exits(0, 1, 0, ExitCause::Own),
        consumed: Consumption::default(),
    });
    let (node, epoch) = pair.there.register(register);
    pair.there.run(Command::History(History { node, epoch, parts: Vec::new(), is_last: true, ..History::default() }));
    pair.settle();
    pair.there.wait(60_000);
    pair.settle();
    assert_eq!(pair.home.shown(job), "SUCCEEDED");
}

fn one_minute() -> SubmitJob {
    let mut job = anywhere();
    (job.spec.limit_ms, job.spec.retry.max) = (60_000, 3);
    job
}

#[test]
fn a_job_is_lent_only_within_its_tenants_budget() {
    let mut pair = Pair::new();
    set_budget(&mut pair.home, 90_000);
    let jobs = [anywhere(), one_minute(), one_minute()].map(|job| pair.home.submit(job));
    let lends = jobs.map(|job| Lend { job, partner: "berlin".into(), within_ms: None });
    pair.home.run(Federate::Lend(lends.into()).into());
    let state = &pair.home.state;
    assert_eq!(jobs.map(|job| state.jobs.get(&job).unwrap().value.loan().is_some()), [false, true, false]);
    assert_eq!(state.leavers().count(), 0);
}

#[test]
fn a_guest_is_charged_at_home_and_returns_when_its_retry_exceeds_the_budget() {
    let mut pair = Pair::new();
    set_budget(&mut pair.home, 90_000);
    let (job, _, lease) = pair.running(one_minute());
    pair.home.wait(40_000);
    pair.there.wait(40_000);
    assert_eq!(accounts(&pair.home, job)[..3], [40_000; 3]);
    assert_eq!(pair.ledger().loans[0].wish, Wish::Keep);
    pair.end(lease, 1);
    pair.settle();
    assert_eq!(accounts(&pair.home, job), [40_000; 5]);
    assert_eq!((pair.ledger().loans.len(), pair.home.shown(job).as_str()), (0, "PENDING"));
}

#[test]
fn a_partner_can_shorten_a_guests_time_limit_but_not_extend_it() {
    let mut pair = Pair::new();
    let (_, job, _) = pair.running(one_minute());
    for (limit_ms, code) in [(0, Some(Code::Conflict)), (120_000, Some(Code::Conflict)), (30_000, None)] {
        let update = UpdateJob { job, limit_ms: Some(limit_ms), ..UpdateJob::default() };
        assert_eq!(World::code(&pair.there.run_as("guest", None, Command::UpdateJob(update))), code);
    }
}
