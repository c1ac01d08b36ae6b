//! The leader's planner: it is woken by changes, plans over the state with the real `scheduling::plan`, and proposes what it planned.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_node::leader::planning::cycles::{Cost, Cycles, PreviousPlan};
use raft_node::leader::planning::replan::SettledPlan;
use raft_node::leader::timer;
use scheduling::Reason;
use scheduling::plan::{Cache, Limits, plan};
use statemachine::command::{PlacementPart, TaskPlacement};
use statemachine::state::SchedulingClass;
use statemachine::{Command, NodeId, Outcome, Reply, State};

use super::leader::{Waiter, cmd_of};
use crate::sim::audit::planned_starts::StartLedger;
use crate::sim::event::Event;
use crate::sim::world::World;

const PLAN_US: u64 = 1_000;
/// Simulated queues are short, so one cycle in this many is treated as long. Short cycles over the first few jobs then
/// follow for a while.
const LONG: u64 = 8;
const LONG_CYCLE_DURATION: Duration = Duration::from_millis(100);
const FRONT: usize = 3;

pub struct Planner {
    pub cache: Cache,
    cycles: Cycles,
    has_taken_over: bool,
    starts: StartLedger,
    settled: Option<SettledPlan>,
    /// Plans that wait for their outcome; 0 = none.
    proposed: usize,
    placed: usize,
    /// The newest planned cycle: events of older ones are dropped.
    serial: u64,
    due: bool,
    busy: bool,
    /// Something changed while a cycle was under way.
    woken: bool,
}

impl Planner {
    pub fn new(cache: Cache) -> Self {
        let cycles = Cycles::new(FRONT);
        Self {
            cache,
            cycles,
            has_taken_over: false,
            starts: StartLedger::default(),
            settled: None,
            proposed: 0,
            placed: 0,
            serial: 0,
            due: false,
            busy: false,
            woken: false,
        }
    }

    /// The limits with which the leader's other loops plan.
    pub fn limits(&self) -> Limits {
        Limits { carryover: self.cycles.carryover(), ..Limits::for_leader() }
    }

    /// Continues from the previous leader's planned starts, at the same points as the real planning loop.
    fn take_over_if_due(&mut self, state: &State, unusable: &BTreeSet<NodeId>, since_election: Duration) {
        let is_first = !std::mem::replace(&mut self.has_taken_over, true);
        if (is_first || self.cycles.must_take_over_again(since_election)) && !state.index.queue.is_empty() {
            let dead = if is_first { &BTreeSet::new() } else { unusable };
            self.cycles.take_over(PreviousPlan::reconstruct(state, &mut self.cache, dead));
            self.settled = None;
            self.starts = StartLedger::default();
        }
    }

    /// The time until the next cycle, if nothing changes.
    fn idle_us(&self, now: u64) -> u64 {
        (self.cycles.idle(Duration::from_micros(now)).as_micros() as u64).max(PLAN_US)
    }
}

impl World {
    /// Schedules a planning cycle, unless one is running.
    pub fn wake_planner(&mut self, at: usize) {
        let Some(leadership) = self.replicas[at].leadership.as_deref_mut() else { return };
        if leadership.planner.busy {
            leadership.planner.woken = true;
        } else if !leadership.planner.due {
            self.plan_after(at, PLAN_US);
        }
    }

    fn plan_after(&mut self, at: usize, wait: u64) {
        let Some(leadership) = self.replicas[at].leadership.as_deref_mut() else { return };
        leadership.planner.serial += 1;
        leadership.planner.due = wait <= PLAN_US;
        let (id, serial) = (leadership.id, leadership.planner.serial);
        self.after(wait, Event::Plan { replica: at, leadership: id, serial });
    }

    pub fn plan(&mut self, at: usize, id: u64, serial: u64) {
        let now = self.now;
        let replica = &mut self.replicas[at];
        let Some(leadership) = replica.leadership.as_deref_mut().filter(|leadership| leadership.id == id) else {
            return;
        };
        if leadership.planner.serial != serial || leadership.planner.busy {
            return;
        }
        leadership.planner.due = false;
        leadership.planner.cycles.wake(Duration::from_micros(now));
        let (now_ms, clock_ms) = (leadership.now_ms(&replica.clock, now), leadership.cluster_ms(&replica.clock, now));
        let silent_nodes = leadership.lease_tracker.unusable(&replica.state, now_ms);
        let mut state = replica.state.clone();
        state.meta.move_on(clock_ms, replica.clock.wall_ms(now));
        let planner = &mut leadership.planner;
        planner.take_over_if_due(&state, &silent_nodes, Duration::from_millis(now_ms));
        if state.index.queue.is_empty() {
            planner.starts = StartLedger::default();
            return planner.cycles.queue_is_empty();
        }
        if planner
            .settled
            .as_mut()
            .is_some_and(|it| it.is_valid_at(clock_ms) && it.still_holds(&replica.state, &silent_nodes))
        {
            let wait = planner.idle_us(now);
            return self.plan_after(at, wait);
        }
        let limits = planner.cycles.limits();
        let made = plan(&state, &mut planner.cache, &limits, &silent_nodes);
        let apart = made.reasons.iter().any(|(_, reason)| matches!(**reason, Reason::Topology { .. }));
        let set_aside = made.reasons.iter().any(|(_, reason)| matches!(**reason, Reason::SetAside { .. }));
        planner.settled = SettledPlan::after(&made, &limits, &state, silent_nodes.clone());
        let is_front = planner.cycles.ends_at_front(&made);
        let verdict = planner.starts.audit(&state, &silent_nodes, &made, is_front, &mut self.sometimes);
        if is_front && !made.places.is_empty() {
            self.sometimes.hit("a short cycle started a job between two long ones");
        }
        let is_long = serial.is_multiple_of(LONG);
        let cost = Cost { took: if is_long { LONG_CYCLE_DURATION } else { Duration::ZERO }, is_long };
        planner.cycles.planned(&made, made.carryover(&state), cost, Duration::from_micros(now));
        planner.busy = true;
        planner.woken = false;
        for gang in made.places.iter().filter(|place| place.parts.len() > 1) {
            let node = |part: &PlacementPart| replica.state.nodes.get(&part.node);
            let racks: BTreeSet<_> =
                gang.parts.iter().filter_map(node).map(|node| node.value.labels.get("rack")).collect();
            self.sometimes.hit(match racks.len() {
                1 => "a gang was planned whole into one rack",
                _ => "a gang was planned over several racks",
            });
        }
        let queued = |place: &TaskPlacement| replica.state.jobs.get(&place.task.job).map(|job| &job.value);
        let in_turn: Vec<&TaskPlacement> =
            made.places.iter().filter(|place| !replica.state.claims.contains(&place.task)).collect();
        let overtakes = in_turn.windows(2).any(|pair| match (queued(pair[0]), queued(pair[1])) {
            (Some(one), Some(other)) => {
                SchedulingClass::new(one, None).level() == SchedulingClass::new(other, None).level()
                    && one.seq > other.seq
            }
            _ => false,
        });
        if overtakes {
            self.sometimes.hit("a younger job stood before an older one by its ratio");
        }
        if let Err(detail) = verdict {
            self.violate("planned_start_held", detail);
        }
        let mut placements = made.commands();
        if self.planner_wrong_until > now {
            placements.iter_mut().flat_map(|plan| &mut plan.places).for_each(|place| self.misplace(at, place));
        }
        let preempts = made.preempts.into_iter().map(Command::Preempt);
        let plans = placements.into_iter().map(Command::Plan).chain(preempts).collect();
        if apart {
            self.sometimes.hit("a gang waited for a rack");
        }
        if set_aside {
            self.sometimes.hit("a job waited for the end of a window");
        }
        // Planning takes time, so the state may change before the plan is applied.
        let wait = self.rng.tail(1_500);
        self.after(wait, Event::Planned { replica: at, leadership: id, plans });
    }

    /// The fault of a wrong planner: sends half of the gangs to random nodes.
    fn misplace(&mut self, at: usize, place: &mut TaskPlacement) {
        if self.rng.chance(500) {
            return;
        }
        let nodes = &self.replicas[at].state.nodes;
        let all: Vec<(NodeId, u64)> = nodes.iter().map(|(id, node)| (*id, node.value.epoch)).collect();
        for part in &mut place.parts {
            (part.node, part.epoch) = self.rng.pick(&all);
        }
    }

    pub fn planned(&mut self, at: usize, id: u64, plans: Vec<Command>) {
        let Some(leadership) = self.leadership(at, id) else { return };
        leadership.planner.proposed = plans.len();
        leadership.planner.placed = 0;
        if plans.is_empty() {
            return self.plan_over(at);
        }
        for plan in plans {
            self.enter(at, cmd_of(timer::ACTOR, plan), Waiter::Plan { leadership: id });
        }
    }

    pub fn plan_answered(&mut self, at: usize, id: u64, outcome: &Outcome) {
        let placed = match outcome {
            Outcome::Done(Reply::Plan(answers)) => {
                for refused in answers.iter().filter_map(|answer| answer.as_ref().err()) {
                    self.sometimes.hit_code("a placement was refused", refused.code.name());
                }
                answers.iter().filter(|answer| answer.is_ok()).count()
            }
            Outcome::Done(_) => {
                self.sometimes.hit("a running attempt made room for an urgent job");
                1
            }
            Outcome::Rejected(refused) => {
                self.sometimes.hit_code("a preemption was refused", refused.code.name());
                0
            }
            Outcome::Replayed(_) => return,
        };
        let Some(leadership) = self.leadership(at, id) else { return };
        leadership.planner.placed += placed;
        leadership.planner.proposed -= 1;
        if leadership.planner.proposed == 0 {
            self.plan_over(at);
        }
    }

    fn plan_over(&mut self, at: usize) {
        let Some(leadership) = self.replicas[at].leadership.as_deref_mut() else { return };
        let planner = &mut leadership.planner;
        planner.busy = false;
        let waits = planner.cycles.applied(planner.placed) && !planner.woken;
        let wait = if waits { planner.idle_us(self.now) } else { PLAN_US };
        self.plan_after(at, wait);
    }
}
