//! Drives one run. A group forms and suffers faults (safety phase). Then the faults are healed, with one replica left
//! down in half of the seeds, and the group must converge (liveness phase). The checks run after each tick.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use raft_node::log::EntryId;

use super::checks::{Checks, Violation, broken_if};
use super::clients::{OperatorRequest, Users};
use super::fault_schedule::{Fault, Kind};
use super::group::{self, BOOT_DELAY, Group, Loss, Sizes};
use super::ledger::Ledger;
use super::{Report, libc_overrides};
use crate::sim::random::Rng;
use crate::sim::trace::Trace;

mod faults;

/// The length of the safety phase.
pub const SAFETY_MS: u64 = 20_000;
const FORMATION_TIMEOUT: Duration = Duration::from_secs(20);
/// The time after the last fault within which a leader must acknowledge writes and all replicas must be equal.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a removed replica keeps running.
const REMOVED_SHUTDOWN_DELAY: Duration = Duration::from_secs(3);

enum DeferredAction {
    /// Starts a link fault of this duration.
    Break(group::LinkFault, Duration),
    /// A fault of the links ends.
    Mend(u64),
    Restart(u64, Loss),
    Sync(u64),
    Space(u64),
    /// A hung disk resumes.
    Unstuck(u64),
    Clock,
    /// Large packets pass again.
    Wide,
    Retire(u64),
    /// The power fails, if the machine is up.
    Cut(u64),
    /// Replaces the replica's directory with its earlier copy.
    OldDisk(u64),
}

pub struct Driver {
    seed: u64,
    group: Group,
    users: Users,
    checks: Checks,
    trace: Trace,
    rng: Rng,
    later: Vec<(Duration, DeferredAction)>,
    links: BTreeMap<u64, group::LinkFault>,
    next_link: u64,
    /// Machines that may be started again.
    serving: BTreeSet<u64>,
    retired: BTreeSet<u64>,
    took: BTreeMap<&'static str, u64>,
    /// The term in which each leader leads.
    leading: BTreeMap<u64, u64>,
    leaderships: u64,
    orders_done: usize,
    next_id: u64,
    /// The leader when the links broke, to see whether another one was elected.
    parted: Option<u64>,
    /// The leader whose large messages got lost.
    narrowed: Option<u64>,
    last_check: Duration,
}

impl Driver {
    pub fn new(seed: u64, root: &Path, loud: bool) -> Result<Self, String> {
        let sizes = Sizes::from_seed(seed);
        let replicas = sizes.replicas;
        let mut group = Group::new(seed, root, sizes);
        let mut serving = BTreeSet::new();
        for id in 1..=replicas {
            group.add(id, id == 1)?;
            serving.insert(id);
        }
        let users = Users::new(group.running.clone());
        users.orders.borrow_mut().extend((2..=replicas).map(OperatorRequest::Add));
        group.client("users", users.clone().run(seed));
        Ok(Self {
            seed,
            group,
            users,
            checks: Checks::default(),
            trace: Trace::new(loud),
            rng: Rng::new(seed, 4),
            later: Vec::new(),
            links: BTreeMap::new(),
            next_link: 0,
            serving,
            retired: BTreeSet::new(),
            took: BTreeMap::new(),
            leading: BTreeMap::new(),
            leaderships: 0,
            orders_done: 0,
            next_id: replicas + 1,
            parted: None,
            narrowed: None,
            last_check: Duration::ZERO,
        })
    }

    /// The whole run.
    pub fn run(mut self, faults: &[Fault]) -> Report {
        let ended = self.phases(faults);
        let ledger = self.users.ledger.borrow();
        let mut sometimes: BTreeMap<String, u64> = BTreeMap::new();
        for (what, hits) in ledger.sometimes.iter().chain(&self.checks.sometimes) {
            *sometimes.entry((*what).to_owned()).or_default() += hits;
        }
        Report {
            seed: self.seed,
            hash: self.trace.hash(),
            broken: ended.err(),
            at_ms: self.now().as_millis() as u64,
            took: self.took.iter().map(|(kind, hits)| ((*kind).to_owned(), *hits)).collect(),
            sometimes,
            acknowledged: ledger.acknowledged(),
            reads: ledger.reads,
            unknown: ledger.unknown,
            entries: self.checks.committed(),
            leaderships: self.leaderships,
            cpu_ms: 0,
            tail: self.trace.tail(),
        }
    }

    fn phases(&mut self, faults: &[Fault]) -> Result<(), Violation> {
        self.until(FORMATION_TIMEOUT, "the group forms", |drive| drive.orders_done + 1 >= drive.serving.len())?;
        let began = self.now();
        for fault in faults.iter().copied() {
            let at = began + Duration::from_millis(fault.at_ms);
            while self.now() < at {
                self.tick()?;
            }
            self.strike(fault)?;
        }
        while self.now() < began + Duration::from_millis(SAFETY_MS) {
            self.tick()?;
        }
        self.lift()?;
        self.converge()
    }

    fn now(&self) -> Duration {
        self.group.elapsed()
    }

    fn us(&self) -> u64 {
        self.now().as_micros() as u64
    }

    fn until(&mut self, within: Duration, what: &str, holds: impl Fn(&Self) -> bool) -> Result<(), Violation> {
        let deadline = self.now() + within;
        while !holds(self) {
            broken_if(self.now() > deadline, "liveness", || {
                format!("within {} s: {what}; {}", within.as_secs(), self.summary())
            })?;
            self.tick()?;
        }
        Ok(())
    }

    /// A one-line summary of the group.
    fn summary(&self) -> String {
        let replicas = self.group.running.borrow();
        let line = |id: &u64| match replicas.get(id) {
            Some(replica) => {
                let metrics = replica.metrics();
                let failed = replica.failed().borrow().clone().map(|why| format!(" FAILED {why}")).unwrap_or_default();
                format!(
                    "r{id} {} term {} applied {} of {}, {} members{failed}",
                    metrics.role,
                    metrics.term,
                    metrics.applied_index,
                    metrics.last_log_index,
                    metrics.members.len()
                )
            }
            None => format!("r{id} {}", if self.group.is_up(*id) { "starts" } else { "is down" }),
        };
        self.group.ids().iter().map(line).collect::<Vec<_>>().join("; ")
    }

    // ------------------------------------------------------------------------------------------------------- one tick

    fn tick(&mut self) -> Result<(), Violation> {
        self.do_what_is_due()?;
        let stepped = self.group.step();
        stepped.map_err(|detail| Violation { invariant: "no_panic".to_owned(), detail })?;
        self.look()?;
        self.follow_orders();
        self.start_after_failed_syncs()
    }

    fn look(&mut self) -> Result<(), Violation> {
        if let Some((id, why)) = self.group.refused() {
            let detail = format!("r{id} does not start again: {why}");
            return Err(Violation { invariant: "nothing_lost".to_owned(), detail });
        }
        let running = self.group.running.clone();
        let now = self.us();
        for (id, replica) in running.borrow().iter() {
            if let Some(step) = self.checks.check(*id, replica)? {
                let EntryId { index, term, node } = step.last;
                self.trace.event(now, "applied", *id, step.applied);
                self.trace.event(now, "last", term << 8 | node, index);
            }
            if replica.is_in_joint_state() && replica.leads().is_some() {
                self.checks.hit("the membership was half-way");
            }
        }
        self.look_at_leaderships()?;
        if self.now() >= self.last_check + Duration::from_secs(1) {
            self.last_check = self.now();
            for (id, replica) in running.borrow().iter() {
                self.state_is_sound(*id, replica)?;
            }
        }
        match self.users.ledger.borrow().broken.clone() {
            Some(broken) => Err(broken),
            None => Ok(()),
        }
    }

    fn state_is_sound(&self, id: u64, replica: &raft_node::replica::Replica) -> Result<(), Violation> {
        let state = replica.state();
        Ledger::once(id, &state)?;
        state.check().map_err(|violation| Violation {
            invariant: "state_sound".to_owned(),
            detail: format!("r{id}: {violation:?}"),
        })
    }

    /// A replica that begins to lead has everything that was acknowledged before.
    fn look_at_leaderships(&mut self) -> Result<(), Violation> {
        let running = self.group.running.clone();
        let mut leaders = 0;
        for (id, replica) in running.borrow().iter() {
            leaders += u64::from(replica.leads().is_some());
            let term = replica.leadership().borrow().as_ref().map(|leadership| leadership.term);
            let Some(term) = term else {
                self.leading.remove(id);
                continue;
            };
            if self.leading.insert(*id, term) != Some(term) {
                self.leaderships += 1;
                self.trace.event(self.us(), "leads", *id, term);
                if self.parted.is_some_and(|parted| parted != *id) {
                    self.checks.hit("a leader that was cut off lost its place");
                    self.parted = None;
                }
                if self.narrowed.is_some_and(|narrowed| narrowed != *id) {
                    self.checks.hit("a leader whose large messages got lost lost its place");
                    self.narrowed = None;
                }
                replica.with_state(|state| self.users.ledger.borrow().whole(*id, state))?;
            }
        }
        if leaders > 1 {
            self.checks.hit("two leaders alive in different terms");
        }
        Ok(())
    }

    fn follow_orders(&mut self) {
        let done: Vec<OperatorRequest> = self.users.done.borrow()[self.orders_done..].to_vec();
        for order in done {
            self.orders_done += 1;
            let (word, id) = match order {
                OperatorRequest::Add(id) => ("added", id),
                OperatorRequest::Remove(id) => ("removed", id),
                OperatorRequest::Transfer => ("moved", 0),
                OperatorRequest::Snapshot => ("snapshots", 0),
            };
            self.trace.event(self.us(), word, id, 0);
            match order {
                OperatorRequest::Add(id) if id > self.initial() => self.took(Kind::Add),
                OperatorRequest::Remove(id) => {
                    self.took(Kind::Remove);
                    self.serving.remove(&id);
                    self.at(REMOVED_SHUTDOWN_DELAY, DeferredAction::Retire(id));
                }
                OperatorRequest::Transfer => self.took(Kind::Transfer),
                OperatorRequest::Snapshot => self.took(Kind::Snapshot),
                OperatorRequest::Add(_) => {}
            }
        }
    }

    fn initial(&self) -> u64 {
        Sizes::from_seed(self.seed).replicas
    }

    fn start_after_failed_syncs(&mut self) -> Result<(), Violation> {
        for id in self.group.failed_disks() {
            self.took(Kind::FailedSync);
            if self.rng.chance(300) {
                self.cut(id, Loss::default(), 400)?;
                continue;
            }
            // The restarted process may read data that is not durable. Cut the power once others may have relied on it.
            self.kill(id)?;
            self.at(BOOT_DELAY, DeferredAction::Restart(id, Loss::default()));
            let soon = Duration::from_millis(self.rng.range(50, 3_000));
            self.at(BOOT_DELAY + soon, DeferredAction::Cut(id));
        }
        Ok(())
    }

    fn at(&mut self, after: Duration, what: DeferredAction) {
        self.later.push((self.now() + after, what));
    }

    fn do_what_is_due(&mut self) -> Result<(), Violation> {
        let now = self.now();
        while let Some(next) = self.later.iter().position(|(at, _)| *at <= now) {
            let (_, what) = self.later.remove(next);
            self.finish(what)?;
        }
        Ok(())
    }

    fn finish(&mut self, what: DeferredAction) -> Result<(), Violation> {
        match what {
            DeferredAction::Break(broken, time) => self.break_for(broken, time),
            DeferredAction::Mend(link) => {
                self.links.remove(&link);
                self.set_links();
                if self.links.is_empty() {
                    self.parted = None;
                }
            }
            DeferredAction::Restart(id, loss) => {
                if self.retired.contains(&id) || self.group.is_up(id) {
                    return Ok(());
                }
                self.group.lose(id, loss).map_err(|error| harness(&error))?;
                self.trace.event(self.us(), "restart", id, u64::from(loss.image) * 2 + u64::from(loss.snapshots));
                self.group.restart(id);
            }
            DeferredAction::Sync(id) => self.group.sync_every(id, None),
            DeferredAction::Space(id) => self.group.fill_disk(id, false),
            DeferredAction::Unstuck(id) => self.group.hang_disk(id, false),
            DeferredAction::Clock => libc_overrides::set_clock_jump_ms(0),
            DeferredAction::Wide => {
                self.group.narrow(&[]);
                self.narrowed = None;
            }
            DeferredAction::Retire(id) => {
                self.retired.insert(id);
                if self.group.is_up(id) {
                    self.kill(id)?;
                }
            }
            DeferredAction::Cut(id) if self.group.is_up(id) => self.cut(id, Loss::default(), 400)?,
            DeferredAction::Cut(_) => {}
            DeferredAction::OldDisk(id) => {
                // The others must hold everything that this replica loses, so any earlier loss must have been
                // recovered.
                if !self.all_run() || self.retired.contains(&id) {
                    return Ok(());
                }
                self.kill(id)?;
                self.group.copy_disk(id, true).map_err(|error| harness(&error))?;
                self.checks.went_back(id);
                self.checks.hit("a disk went back in time");
                self.took(Kind::OldDisk);
                self.at(BOOT_DELAY, DeferredAction::Restart(id, Loss::default()));
            }
        }
        Ok(())
    }

    // ------------------------------------------------------------------------------------------------------- liveness

    /// Ends all faults; in half of the seeds one replica stays down.
    fn lift(&mut self) -> Result<(), Violation> {
        self.trace.event(self.us(), "lift", 0, 0);
        // Run deferred actions in time order, including retirements: a removed replica may be gone.
        let mut later = std::mem::take(&mut self.later);
        later.retain(|(_, what)| {
            !matches!(what, DeferredAction::Break(..) | DeferredAction::Cut(_) | DeferredAction::OldDisk(_))
        });
        later.sort_by_key(|(at, _)| *at);
        for (_, what) in later {
            self.finish(what)?;
        }
        self.links.clear();
        self.set_links();
        let serving: Vec<u64> = self.serving.iter().copied().collect();
        let spare = self.rng.pick(&serving);
        // No replica is added or removed while one is down: a new one must be up, and a quorum must remain without another one.
        let needed = |order: &OperatorRequest| {
            matches!(order, OperatorRequest::Remove(_)) || *order == OperatorRequest::Add(spare)
        };
        let needed = self.users.orders.borrow().iter().any(needed);
        let needed = needed || self.is_one_behind_itself();
        if self.rng.chance(500) && serving.len() >= 3 && !needed && self.group.is_up(spare) {
            self.kill(spare)?;
            self.serving.remove(&spare);
        }
        Ok(())
    }

    fn converge(&mut self) -> Result<(), Violation> {
        let before = self.users.ledger.borrow().acknowledged();
        self.until(RECOVERY_TIMEOUT, "a replica leads and acknowledges", |drive| {
            drive.leader().is_some() && drive.users.ledger.borrow().acknowledged() > before + 2
        })?;
        self.until(CONVERGENCE_TIMEOUT, "what was ordered is done", |drive| {
            drive.users.orders.borrow().is_empty() && drive.orders_done == drive.users.done.borrow().len()
        })?;
        self.users.rest.set(true);
        let serving = self.serving.clone();
        self.until(CONVERGENCE_TIMEOUT, "all replicas have applied the same", |drive| drive.are_level(&serving))?;
        let running = self.group.running.clone();
        for (id, replica) in running.borrow().iter().filter(|(id, _)| serving.contains(id)) {
            replica.with_state(|state| self.users.ledger.borrow().whole(*id, state))?;
            self.state_is_sound(*id, replica)?;
            self.trace.event(self.us(), "end", *id, replica.applied().borrow().index);
        }
        Ok(())
    }

    fn are_level(&self, serving: &BTreeSet<u64>) -> bool {
        let running = self.group.running.borrow();
        let known: BTreeSet<u64> =
            serving.iter().filter_map(|id| Some(running.get(id)?.applied().borrow().index)).collect();
        let all = serving.iter().all(|id| running.contains_key(id));
        all && known.len() == 1 && known.first() == Some(&self.checks.committed())
    }
}

/// A failure of the simulator itself, which says nothing about the product.
fn harness(error: &dyn std::fmt::Display) -> Violation {
    Violation { invariant: "harness".to_owned(), detail: error.to_string() }
}
