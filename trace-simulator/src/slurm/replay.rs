//! Plays jobs on machines in virtual time, by the rules of a cluster's planner (`scheduling::plan`) for jobs of one
//! tenant and one priority:
//!
//! - Jobs stand in the order of `scheduling::queue::tenant_queue`: users with little running first, then by the time
//!   waited over the likely run time.
//! - The first job that finds no room gets a planned start: machines are kept for it from when they have room, by the
//!   time limits of what runs. Others start there only if they end before that, or leave it enough. There is one planned
//!   start for all jobs that accept the same machines.
//! - Nothing is preempted. Links between GPUs and racks are all alike.
//!
//! A look at all machines for each waiting job at each event would take hours for a month of a large site. So jobs of one
//! user that ask for the same stand in one queue, of which the first job alone is looked at, and a job that found no room
//! is tried again where a machine has changed since.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};

use scheduling::queue::tenant_queue::Rank;
use statemachine::jobs::runtime_estimate::RuntimeHistory;
use statemachine::settings::Planning;

use crate::world::{Capacity, Free, Request, Slot};

/// As in `scheduling::plan`: how far ahead machines are kept, and for how many jobs this is tried in vain.
const AHEAD_S: u64 = 24 * 3_600;
const MORE_TRIES: u32 = 3;

/// When a job without a time limit ends.
const ENDLESS_S: u64 = 1 << 40;

/// Most looks at the queues in one second.
const LOOKS: usize = 16;
/// With more waiting queues than this there is a second between two looks for each so many, since each look ranks all of
/// them. That bounds the cost of a month, and delays no job by more than seconds or minutes, where all wait for hours.
const QUEUES_A_SECOND: usize = 200;
/// Most queues whose first jobs are compared with one that starts, to tell why it goes first.
const COMPARED: usize = 256;

/// What jobs of one queue have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Kind {
    /// The place of the machines that they accept.
    pub lane: u32,
    /// What they need on each machine.
    pub request: Request,
    pub nodes: u32,
    /// 0 = none.
    pub limit_s: u64,
    pub user: u32,
    /// The array to which they belong; 0 = none.
    pub array: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Task {
    pub kind: Kind,
    pub arrives_s: u64,
    /// Since when it waits: before `arrives_s` if it came before the log begins.
    pub since_s: u64,
    pub runs_s: u64,
    /// Its run time tells something of its user's next jobs.
    pub tells: bool,
}

/// Machines that some jobs accept.
#[derive(Clone, Debug)]
pub(super) struct Lane {
    machines: Vec<u32>,
    has: Vec<bool>,
}

impl Lane {
    /// `all` is the number of all machines.
    pub fn new(machines: Vec<u32>, all: usize) -> Self {
        let mut has = vec![false; all];
        machines.iter().for_each(|machine| has[*machine as usize] = true);
        Self { machines, has }
    }

    fn has(&self, machine: u32) -> bool {
        self.has[machine as usize]
    }
}

/// Why a job goes before an older one of another user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// It fits where the older one does not.
    Gap,
    /// It has waited for longer, measured by its likely run time.
    Shorter,
    /// Its user has less running.
    Fewer,
}

/// How often a user's jobs went before older ones of others, and how often others went before them, by `Cause`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Passes {
    pub made: [u64; 3],
    pub suffered: [u64; 3],
}

pub(super) struct Played {
    /// By task; `None` for one that the machines can't hold.
    pub starts_s: Vec<Option<u64>>,
    /// By user.
    pub passes: Vec<Passes>,
}

struct Queue {
    kind: Kind,
    waiting: VecDeque<u32>,
    running: u32,
    /// The likely run time, and on how many of the user's jobs it rests.
    guess_ms: u64,
    learned: u64,
    /// All machines have to be looked at, and not only those that have changed.
    is_new: bool,
    /// Some machines could hold such a job if they were empty.
    is_possible: bool,
    /// As it stood at the last look: in all, and without what the user has running.
    rank: Option<(Rank, Rank)>,
}

struct ReplayedMachine {
    free: Free,
    /// When jobs reach their limits, and their requests, in this order.
    holds: Vec<(u64, Request)>,
    /// Counts the changes.
    version: u64,
}

#[derive(Clone, Default)]
struct User {
    runs: RuntimeHistory,
    running: u32,
}

/// The planned start of a lane, once for jobs with GPUs and once for others.
#[derive(Default)]
struct Pool {
    planned: Option<Planned>,
    /// When each machine of the lane has room for this request, and the version of the machine for which that holds.
    request: Option<Request>,
    ready: Vec<(u64, u64)>,
}

struct Planned {
    task: u32,
    machines: Vec<u32>,
    /// GPUs idle for it, so that no other job overtakes it.
    is_firm: bool,
}

/// A machine that is kept from a time on, and what is left beside that.
struct Kept {
    from_s: u64,
    spare: Free,
}

/// One look at the queues.
struct Look {
    now: u64,
    /// Machines that have changed since the last one.
    changed: Vec<u32>,
    kept: BTreeMap<u32, Kept>,
    /// By lane, and whether for GPUs.
    tries: BTreeMap<(u32, bool), u32>,
}

struct Running {
    queue: usize,
    machines: Vec<u32>,
    /// When it reaches its limit.
    until_s: u64,
}

struct Play<'a> {
    capacities: &'a [Capacity],
    lanes: &'a [Lane],
    tasks: &'a [Task],
    aged_after_ms: u64,
    machines: Vec<ReplayedMachine>,
    users: Vec<User>,
    queues: Vec<Queue>,
    number_of: BTreeMap<Kind, usize>,
    /// Queues with waiting jobs.
    waiting: BTreeSet<usize>,
    /// By lane, and whether for GPUs.
    pools: BTreeMap<(u32, bool), Pool>,
    /// Machines on which there may be more room than at the last look.
    changed: Vec<u32>,
    ends: BinaryHeap<Reverse<(u64, u32)>>,
    running: BTreeMap<u32, Running>,
    played: Played,
}

/// Plays the tasks, which stand in the order of their arrival. Those in `begun` have their machines from the beginning.
pub(super) fn play(capacities: &[Capacity], lanes: &[Lane], tasks: &[Task], begun: &[(u32, &[u32])]) -> Played {
    let machine = |capacity: &Capacity| ReplayedMachine { free: Free::of(capacity), holds: Vec::new(), version: 1 };
    let users = tasks.iter().map(|task| task.kind.user as usize + 1).max().unwrap_or(0);
    let mut play = Play {
        capacities,
        lanes,
        tasks,
        aged_after_ms: Planning::default().aged_after_ms,
        machines: capacities.iter().map(machine).collect(),
        users: vec![User::default(); users],
        queues: Vec::new(),
        number_of: BTreeMap::new(),
        waiting: BTreeSet::new(),
        pools: BTreeMap::new(),
        changed: Vec::new(),
        ends: BinaryHeap::new(),
        running: BTreeMap::new(),
        played: Played { starts_s: vec![None; tasks.len()], passes: vec![Passes::default(); users] },
    };
    begun.iter().for_each(|(task, machines)| play.resume(*task, machines));
    play.run();
    play.played
}

fn until_s(now: u64, limit_s: u64) -> u64 {
    if limit_s == 0 { ENDLESS_S } else { now + limit_s }
}

impl Play<'_> {
    /// Lets a job go on where it was, if there is room.
    fn resume(&mut self, task: u32, machines: &[u32]) {
        let Task { kind, arrives_s, .. } = self.tasks[task as usize];
        let has_room = |machine: &u32| self.machines[*machine as usize].free.fits(&kind.request);
        if machines.len() == kind.nodes as usize && machines.iter().all(has_room) {
            let queue = self.queue_of(kind);
            self.start(queue, task, machines.to_vec(), arrives_s);
        }
    }

    fn run(&mut self) {
        let tasks = self.tasks;
        let begun: BTreeSet<u32> = self.running.keys().copied().collect();
        let mut coming = (0u32..).zip(tasks).filter(|(task, _)| !begun.contains(task)).peekable();
        // The time of the next look at the earliest, and whether something has happened since the last one.
        let (mut from_s, mut is_due) = (0, false);
        loop {
            let end = self.ends.peek().map(|Reverse((end_s, _))| *end_s);
            let arrival = coming.peek().map(|(_, task)| task.arrives_s);
            let Some(now) = [end, arrival, is_due.then_some(from_s)].into_iter().flatten().min() else { return };
            while let Some(Reverse((_, task))) = self.ends.peek().copied().filter(|Reverse((end_s, _))| *end_s <= now) {
                self.ends.pop();
                self.end(task, now);
            }
            while let Some((task, of)) = coming.next_if(|(_, task)| task.arrives_s <= now) {
                self.arrive(task, of.kind);
            }
            is_due = now < from_s;
            if is_due {
                continue;
            }
            for _ in 0..LOOKS {
                if !self.look(now) {
                    break;
                }
            }
            from_s = now + (self.waiting.len() / QUEUES_A_SECOND) as u64;
        }
    }

    fn queue_of(&mut self, kind: Kind) -> usize {
        if let Some(known) = self.number_of.get(&kind) {
            return *known;
        }
        let could_hold = |machine: &&u32| Free::of(&self.capacities[**machine as usize]).fits(&kind.request);
        let possible = self.lanes[kind.lane as usize].machines.iter().filter(could_hold).take(kind.nodes as usize);
        let is_possible = possible.count() == kind.nodes as usize;
        let number = self.queues.len();
        self.number_of.insert(kind, number);
        self.queues.push(Queue {
            kind,
            waiting: VecDeque::new(),
            running: 0,
            guess_ms: 0,
            learned: u64::MAX,
            is_new: true,
            is_possible,
            rank: None,
        });
        number
    }

    fn arrive(&mut self, task: u32, kind: Kind) {
        let number = self.queue_of(kind);
        let queue = &mut self.queues[number];
        if queue.is_possible {
            queue.is_new |= queue.waiting.is_empty();
            queue.waiting.push_back(task);
            self.waiting.insert(number);
        }
    }

    fn end(&mut self, task: u32, now: u64) {
        let Some(Running { queue, machines, until_s }) = self.running.remove(&task) else { return };
        let Task { kind, runs_s, tells, .. } = &self.tasks[task as usize];
        machines.iter().for_each(|machine| self.machines[*machine as usize].give(until_s, &kind.request));
        self.changed.extend(machines);
        self.queues[queue].running -= 1;
        let user = &mut self.users[kind.user as usize];
        user.running -= 1;
        if *tells {
            user.runs.learn(kind.limit_s * 1_000, runs_s * 1_000, now * 1_000);
        }
    }

    /// Starts what may start now. Returns true if machines are no longer kept for a job, so that others may start there.
    fn look(&mut self, now: u64) -> bool {
        let mut changed = std::mem::take(&mut self.changed);
        changed.sort_unstable();
        changed.dedup();
        let may_start = |number: &usize| self.may_start(&self.queues[*number], &changed);
        let mut open: BTreeSet<usize> = self.waiting.iter().copied().filter(may_start).collect();
        if open.is_empty() {
            return false;
        }
        let waiting: Vec<usize> = self.waiting.iter().copied().collect();
        let ranked = waiting.into_iter().filter_map(|number| Some(Reverse((self.rank(number, now)?, number))));
        let mut order: BinaryHeap<Reverse<(Rank, usize)>> = ranked.collect();
        let mut look = Look { now, changed, kept: BTreeMap::new(), tries: BTreeMap::new() };
        while !open.is_empty()
            && let Some(Reverse((before, number))) = order.pop()
        {
            // A start moves the other jobs of its user back.
            let Some(rank) = self.rank(number, now) else { continue };
            if rank != before {
                order.push(Reverse((rank, number)));
            } else if open.contains(&number) && self.try_start(number, &mut look) {
                if let Some(next) = self.rank(number, now) {
                    order.push(Reverse((next, number)));
                } else {
                    open.remove(&number);
                }
            } else {
                open.remove(&number);
                self.plan_start(number, &mut look);
            }
        }
        !self.changed.is_empty()
    }

    fn may_start(&self, queue: &Queue, changed: &[u32]) -> bool {
        let (lane, request) = (&self.lanes[queue.kind.lane as usize], &queue.kind.request);
        let has_room = |machine: &u32| lane.has(*machine) && self.machines[*machine as usize].free.fits(request);
        queue.is_new || changed.iter().any(has_room)
    }

    /// Where the first job of the queue stands; `None` if none waits.
    fn rank(&mut self, number: usize, now: u64) -> Option<Rank> {
        let queue = &mut self.queues[number];
        let Kind { lane, request, limit_s, user, array, .. } = queue.kind;
        let first = *queue.waiting.front()?;
        let user = &self.users[user as usize];
        if queue.learned != user.runs.learned {
            queue.learned = user.runs.learned;
            queue.guess_ms = user.runs.guess_ms(limit_s * 1_000);
        }
        let waited_ms = (now - self.tasks[first as usize].since_s) * 1_000;
        let is_under_way = array > 0 && queue.running > 0;
        let aged_after_ms = if is_under_way { 0 } else { self.aged_after_ms };
        let alone = Rank::new(waited_ms, queue.guess_ms, aged_after_ms, u64::from(first));
        let planned = self.pools.get(&(lane, request.gpus > 0)).and_then(|pool| pool.planned.as_ref());
        let is_firm = array == 0 && planned.is_some_and(|planned| planned.is_firm && planned.task == first);
        let rank = if is_firm { alone.firm() } else { alone.beside(user.running, 0, is_under_way) };
        queue.rank = Some((rank, alone));
        Some(rank)
    }

    /// Starts the first job of the queue, if enough machines have room for it beside what is kept for others.
    fn try_start(&mut self, number: usize, look: &mut Look) -> bool {
        let queue = &mut self.queues[number];
        let Kind { lane, request, nodes, limit_s, .. } = queue.kind;
        let (lane, until_s) = (&self.lanes[lane as usize], until_s(look.now, limit_s));
        let free = |machine: u32| &self.machines[machine as usize].free;
        let fits = |machine: &&u32| {
            let machine = **machine;
            lane.has(machine) && free(machine).fits(&request) && look.allows(machine, until_s, &request)
        };
        // The machines that it fills best.
        let left = |machine: &u32| (free(*machine).whole - request.gpus, free(*machine).cpus - request.cpus, *machine);
        let near = if nodes == 1 && !queue.is_new { &look.changed } else { &lane.machines };
        let fitting = near.iter().filter(fits).map(left);
        let mut found: Vec<(u32, u32, u32)> =
            if nodes == 1 { fitting.min().into_iter().collect() } else { fitting.collect() };
        let needed = nodes as usize;
        if found.len() < needed {
            queue.is_new = false;
            return false;
        }
        found.select_nth_unstable(needed - 1);
        let machines: Vec<u32> = found.into_iter().take(needed).map(|(.., machine)| machine).collect();
        let Some(task) = queue.waiting.pop_front() else { return false };
        if queue.waiting.is_empty() {
            self.waiting.remove(&number);
        }
        machines.iter().for_each(|machine| look.take(*machine, until_s, &request));
        self.note_passes(number, task, &machines);
        self.start(number, task, machines, look.now);
        true
    }

    fn start(&mut self, number: usize, task: u32, machines: Vec<u32>, now: u64) {
        let Task { kind, runs_s, .. } = &self.tasks[task as usize];
        let until_s = until_s(now, kind.limit_s);
        machines.iter().for_each(|machine| self.machines[*machine as usize].take(until_s, &kind.request));
        self.queues[number].running += 1;
        self.users[kind.user as usize].running += 1;
        self.played.starts_s[task as usize] = Some(now);
        self.ends.push(Reverse((now + runs_s, task)));
        self.running.insert(task, Running { queue: number, machines, until_s });
        let pool = self.pools.get_mut(&(kind.lane, kind.request.gpus > 0));
        let planned = pool.and_then(|pool| pool.planned.take_if(|planned| planned.task == task));
        self.changed.extend(planned.into_iter().flat_map(|planned| planned.machines));
    }

    /// Notes which older jobs of other users this one passes, and why.
    fn note_passes(&mut self, number: usize, task: u32, machines: &[u32]) {
        let (user, since_s) = (self.queues[number].kind.user, self.tasks[task as usize].since_s);
        let Some((rank, alone)) = self.queues[number].rank else { return };
        for other in self.waiting.iter().take(COMPARED) {
            let Queue { kind, waiting, rank: Some((their_rank, their_alone)), .. } = &self.queues[*other] else {
                continue;
            };
            let lane = &self.lanes[kind.lane as usize];
            let is_older = waiting.front().is_some_and(|first| self.tasks[*first as usize].since_s < since_s);
            if !is_older || kind.user == user || !machines.iter().any(|machine| lane.has(*machine)) {
                continue;
            }
            let cause = match () {
                () if *their_rank < rank => Cause::Gap,
                () if alone < *their_alone => Cause::Shorter,
                () => Cause::Fewer,
            };
            self.played.passes[user as usize].made[cause as usize] += 1;
            self.played.passes[kind.user as usize].suffered[cause as usize] += 1;
        }
    }

    /// Keeps machines for the first job of the queue from when they have room for it, unless they are kept for another
    /// one of its pool.
    fn plan_start(&mut self, number: usize, look: &mut Look) {
        let Queue { kind: Kind { lane, request, nodes, .. }, waiting, .. } = &self.queues[number];
        let (of_pool, needed) = ((*lane, request.gpus > 0), *nodes as usize);
        let tries = look.tries.entry(of_pool).or_default();
        let Some(task) = waiting.front().copied().filter(|_| *tries < MORE_TRIES) else { return };
        *tries += 1;
        let lane = &self.lanes[*lane as usize];
        let pool = self.pools.entry(of_pool).or_default();
        pool.follow(lane, &self.machines, request);
        let ready =
            lane.machines.iter().zip(&pool.ready).map(|(machine, (ready_s, _))| (look.now.max(*ready_s), *machine));
        let mut soonest: Vec<(u64, u32)> = ready.filter(|(_, machine)| look.has_spare(*machine, request)).collect();
        if soonest.len() < needed {
            return;
        }
        let (_, (at_s, _), _) = soonest.select_nth_unstable(needed - 1);
        let (at_s, waited_s) = (*at_s, look.now - self.tasks[task as usize].since_s);
        let is_near = at_s < look.now + AHEAD_S || waited_s * 1_000 >= self.aged_after_ms;
        if at_s >= ENDLESS_S || !is_near {
            return;
        }
        look.tries.insert(of_pool, MORE_TRIES);
        // Of the machines that have room by then those that get it last: the others are left to jobs that run longer.
        soonest.retain(|(ready_s, _)| *ready_s <= at_s);
        soonest.sort_unstable_by_key(|(ready_s, machine)| (Reverse(*ready_s), *machine));
        let machines: Vec<u32> = soonest.into_iter().take(needed).map(|(_, machine)| machine).collect();
        let mut idle = 0;
        for number in &machines {
            let machine = &self.machines[*number as usize];
            idle += u64::from(machine.free.whole.min(request.gpus));
            look.keep(*number, at_s, machine.free_at(at_s), request);
        }
        let all = u64::from(request.gpus) * needed as u64;
        let is_firm = if request.gpus > 1 { idle > 0 } else { all > 0 && idle * 5 >= all * 4 };
        let before = pool.planned.replace(Planned { task, machines, is_firm });
        let others = before.filter(|before| before.task != task);
        self.changed.extend(others.into_iter().flat_map(|before| before.machines));
    }
}

impl ReplayedMachine {
    fn take(&mut self, until_s: u64, request: &Request) {
        self.free.take(request, Slot::Fresh);
        let at = self.holds.partition_point(|(other_s, _)| *other_s <= until_s);
        self.holds.insert(at, (until_s, *request));
        self.version += 1;
    }

    fn give(&mut self, until_s: u64, request: &Request) {
        self.free.give(request, None);
        if let Some(at) = self.holds.iter().position(|hold| *hold == (until_s, *request)) {
            self.holds.remove(at);
        }
        self.version += 1;
    }

    /// When it has room for the request, if all that runs uses its limit; 0 = now.
    fn ready_s(&self, request: &Request) -> u64 {
        if self.free.fits(request) {
            return 0;
        }
        let mut free = self.free.clone();
        let is_enough = |(_, held): &&(u64, Request)| {
            free.give(held, None);
            free.fits(request)
        };
        self.holds.iter().find(is_enough).map_or(u64::MAX, |(until_s, _)| *until_s)
    }

    fn free_at(&self, at_s: u64) -> Free {
        let mut free = self.free.clone();
        let ended = self.holds.iter().take_while(|(until_s, _)| *until_s <= at_s);
        ended.for_each(|(_, held)| free.give(held, None));
        free
    }
}

impl Pool {
    /// Finds out when the machines of the lane have room for the request, where that is not known.
    fn follow(&mut self, lane: &Lane, machines: &[ReplayedMachine], request: &Request) {
        if self.request != Some(*request) {
            self.request = Some(*request);
            self.ready = vec![(0, 0); lane.machines.len()];
        }
        for (number, ready) in lane.machines.iter().zip(&mut self.ready) {
            let machine = &machines[*number as usize];
            if ready.1 != machine.version {
                *ready = (machine.ready_s(request), machine.version);
            }
        }
    }
}

impl Look {
    /// A job that may run until then delays no planned start on this machine.
    fn allows(&self, machine: u32, until_s: u64, request: &Request) -> bool {
        self.kept.get(&machine).is_none_or(|kept| until_s <= kept.from_s || kept.spare.fits(request))
    }

    fn take(&mut self, machine: u32, until_s: u64, request: &Request) {
        if let Some(kept) = self.kept.get_mut(&machine).filter(|kept| until_s > kept.from_s) {
            kept.spare.take(request, Slot::Fresh);
        }
    }

    /// The machine can be kept for one more job.
    fn has_spare(&self, machine: u32, request: &Request) -> bool {
        self.kept.get(&machine).is_none_or(|kept| kept.spare.fits(request))
    }

    /// `free` is what the machine has free from then on.
    fn keep(&mut self, machine: u32, from_s: u64, free: Free, request: &Request) {
        let kept = self.kept.entry(machine).or_insert(Kept { from_s, spare: free });
        kept.from_s = kept.from_s.min(from_s);
        kept.spare.take(request, Slot::Fresh);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::WHOLE;

    /// (user, arrival, GPUs on each machine, machines, run time, time limit) of each job; they accept all machines.
    type Asked = (u32, u64, u32, u32, u64, u64);

    fn starts(machines: &[u32], asked: &[Asked]) -> Vec<Option<u64>> {
        let capacity = |gpus: &u32| Capacity { gpus: *gpus, gpu_type: 0, cpus: 64_000, mem_mib: 1_000 };
        let capacities: Vec<Capacity> = machines.iter().map(capacity).collect();
        let lanes = [Lane::new((0..machines.len() as u32).collect(), machines.len())];
        let task = |(user, arrives_s, gpus, nodes, runs_s, limit_s): &Asked| {
            let request = Request { gpus: *gpus, milli: WHOLE, cpus: 1_000, mem_mib: 1, types: 0 };
            let kind = Kind { lane: 0, request, nodes: *nodes, limit_s: *limit_s, user: *user, array: 0 };
            Task { kind, arrives_s: *arrives_s, since_s: *arrives_s, runs_s: *runs_s, tells: true }
        };
        let tasks: Vec<Task> = asked.iter().map(task).collect();
        play(&capacities, &lanes, &tasks, &[]).starts_s
    }

    #[test]
    fn small_jobs_use_gaps_and_delay_no_planned_start() {
        // The second waits for the first; the third ends before that, and the fourth would not.
        let asked = [(0, 0, 6, 1, 100, 100), (1, 1, 8, 1, 50, 50), (2, 2, 2, 1, 50, 50), (3, 3, 2, 1, 90, 200)];
        assert_eq!(starts(&[8], &asked), [Some(0), Some(100), Some(2), Some(150)]);
    }

    #[test]
    fn a_gang_gets_its_machines_and_an_impossible_job_none() {
        let asked = [(0, 0, 4, 1, 100, 100), (1, 1, 4, 2, 10, 10), (2, 2, 4, 1, 500, 500), (3, 3, 5, 1, 1, 1)];
        assert_eq!(starts(&[4, 4], &asked), [Some(0), Some(100), Some(110), None]);
    }

    #[test]
    fn a_user_with_little_running_goes_first() {
        let mut asked = vec![(0, 0, 1, 1, 1_000, 1_000); 4];
        asked.extend([(2, 0, 4, 1, 100, 100), (0, 1, 4, 1, 10, 10), (1, 2, 4, 1, 10, 10)]);
        assert_eq!(starts(&[8], &asked)[5..], [Some(110), Some(100)]);
    }

    /// Random jobs: each that fits starts once, and never do machines give out more than they have.
    #[test]
    fn every_job_starts_and_no_machine_has_too_many() {
        use crate::dice::Dice;
        for seed in 0..30 {
            let mut dice = Dice::new(seed);
            let mut asked: Vec<Asked> = (0..200)
                .map(|_| {
                    let (runs_s, nodes) = (1 + dice.below(300) as u64, 1 + dice.below(3) as u32);
                    let limit_s = [0, runs_s, 2 * runs_s, 1_000][dice.below(4)];
                    (dice.below(5) as u32, dice.below(2_000) as u64, dice.below(5) as u32, nodes, runs_s, limit_s)
                })
                .collect();
            asked.sort_by_key(|(_, arrives_s, ..)| *arrives_s);
            let found = starts(&[4, 4, 4], &asked);
            let mut changes: Vec<(u64, i64)> = Vec::new();
            for ((_, arrives_s, gpus, nodes, runs_s, _), start_s) in asked.iter().zip(&found) {
                let start_s = start_s.unwrap_or_else(|| panic!("seed {seed}: a job never starts"));
                assert!(start_s >= *arrives_s, "seed {seed}");
                let gpus = i64::from(gpus * nodes);
                changes.extend([(start_s, gpus), (start_s + runs_s, -gpus)]);
            }
            changes.sort_unstable();
            let mut used = 0;
            assert!(changes.into_iter().all(|(_, more)| {
                used += more;
                (0..=12).contains(&used)
            }));
        }
    }
}
