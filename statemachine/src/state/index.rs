//! Keeps the derived indexes, the revisions and the events in step with a job's records. Every change of a job, its
//! task or its lease must go through [`State::change_job`].

use crate::apply::restore;
use crate::command::context::Ctx;
use crate::event::{Change, QueuePosition};
use crate::id::*;
use crate::jobs::view::{TaskView, task_view};
use crate::record::*;
use crate::rules::caps::CapKey;
use crate::state::{
    Awaited, Calendar, CalendarKind, Index, PushedKey, QueueKey, SchedulingClass, SpilloverKey, State, Timer,
    TimerKind, UserLoad, Waiter,
};

/// A job's entries in the indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct IndexEntries {
    /// Set until the job has ended.
    owner: Option<CapKey>,
    queue: Option<Waiter>,
    pushed: Option<PushedKey>,
    waiting: Option<TaskKey>,
    timer: Option<Timer>,
    begin: Option<Calendar>,
    deadline: Option<Calendar>,
    restoring: Option<(u64, JobId)>,
    sweeping: Option<JobId>,
    pacing: Option<JobId>,
    leaver: Option<SpilloverKey>,
    loan: Option<(([u8; 16], Token), JobId)>,
    bound: Option<JobId>,
}

/// The last fields are the TTL, whether it has an idle warning, whether it was killed, the cap on its grace period, how
/// many holds have a note, which its nodes write to the log, and whether it has started.
type ShownLease =
    (Token, LeasePhase, Option<VerdictKind>, Option<Master>, u64, bool, bool, Option<GraceCap>, usize, bool);

/// What the keyspace shows of a job, and what else a change must be compared by.
#[derive(PartialEq, Eq)]
struct VisibleState {
    standing: IndexEntries,
    tenant: TenantId,
    task: TaskView,
    /// The last revision of `/state/ID`.
    rev: Revision,
    lease: Option<ShownLease>,
    readiness: Option<Readiness>,
    /// The jobs that this one is a client of.
    servers: Vec<JobId>,
    result: bool,
    /// Starts and ends that this job waits for.
    parents: Vec<Awaited>,
    /// Arrays whose tasks this array's tasks wait for.
    peers: Vec<JobId>,
    array: bool,
    /// Tasks of an array that have become jobs or were cancelled: the first ones.
    begun: u32,
}

impl State {
    /// Runs `change` on one job's records, then updates indexes, revisions and events to match them.
    pub(crate) fn change_job<T>(
        &mut self,
        ctx: &mut Ctx<'_>,
        id: JobId,
        change: impl FnOnce(&mut State, &mut Ctx<'_>) -> T,
    ) -> T {
        let before = self.shown(id);
        let answer = change(self, ctx);
        self.update_checkpoint_hold(id);
        let after = self.shown(id);
        self.move_parents(id, before.as_ref(), after.as_ref());
        let [old, new] = [&before, &after].map(|shown| shown.as_ref().map_or(&[][..], |it| it.servers.as_slice()));
        self.reindex_clients(id, old, new);
        let waits = |shown: &Option<VisibleState>| shown.as_ref().is_some_and(|shown| shown.standing.queue.is_some());
        let begun = |shown: &Option<VisibleState>| shown.as_ref().map_or(0, |shown| shown.begun);
        let place = |shown: &Option<VisibleState>| Some(shown.as_ref()?.standing.queue?.key());
        // With another priority or tenant it has another key, which begins with this revision.
        let is_moved = place(&before).zip(place(&after)).is_some_and(|(old, new)| old != new);
        let enters = !waits(&before) || is_moved;
        if enters && after.as_ref().is_some_and(|shown| shown.standing.queue.is_some() && shown.array) {
            self.note_queued(id, ctx.rev);
        }
        if waits(&after) && before.as_ref().is_some_and(|shown| shown.standing.waiting.is_some()) {
            self.note_eligible(id);
        }
        if waits(&before) && waits(&after) && self.has_many_claims(id) {
            self.reseat_claims(id);
        } else if waits(&before) && (!waits(&after) || begun(&before) != begun(&after)) {
            self.drop_claims_of(id);
        }
        let none = IndexEntries::default();
        let [old, new] = [&before, &after].map(|shown| shown.as_ref().map_or(&none, |shown| &shown.standing));
        self.index.move_standing(old, new);
        if let Some(after) = &after {
            self.tell_queue(ctx, before.as_ref(), after);
            self.tell_retry(ctx, id, before.as_ref(), after);
            self.tell_lease(ctx, before.as_ref(), after);
            self.emit_state(ctx, id, before.as_ref().filter(|_| !is_moved), after);
            self.tell_result(ctx, id, before.as_ref(), after);
        }
        answer
    }

    /// Updates the indexes of parents and children to match the job.
    fn move_parents(&mut self, id: JobId, before: Option<&VisibleState>, after: Option<&VisibleState>) {
        let parents = |shown: Option<&VisibleState>| shown.map(|shown| shown.parents.clone()).unwrap_or_default();
        let (old, new) = (parents(before), parents(after));
        for parent in old.iter().filter(|parent| !new.contains(parent)) {
            self.index.dependants.remove(&(*parent, id));
            if !self.index.has_dependants(*parent) {
                self.index.ripe.remove(parent);
            }
        }
        for parent in new.iter().filter(|parent| !old.contains(parent)) {
            self.index.dependants.insert((*parent, id));
            // A client may begin to wait for a server that has already ended.
            self.ripen(*parent);
        }
        let peers = |shown: Option<&VisibleState>| shown.map(|shown| shown.peers.clone()).unwrap_or_default();
        let (old, new) = (peers(before), peers(after));
        if old != new {
            for parent in old {
                self.index.paced.remove(&(parent, id));
            }
            self.index.paced.extend(new.into_iter().map(|parent| (parent, id)));
        }
        if !self.index.dependants.is_empty() {
            [false, true].into_iter().for_each(|is_end| self.ripen(Awaited { job: id, is_end }));
        }
    }

    fn ripen(&mut self, parent: Awaited) {
        if self.index.has_dependants(parent) && self.has_reached(parent) {
            self.index.ripe.insert(parent);
        }
    }

    /// Tasks of the array have ended without becoming jobs: marks those that have children.
    pub(crate) fn ripen_tasks(&mut self, array: JobId) {
        let tasks = self.jobs.get(&array).map_or(0, |job| job.value.ids_of_tasks());
        let mut last = Awaited { job: array, is_end: true };
        while let Some((parent, _)) = self.index.dependants.range((last, JobId(u64::MAX))..).next().copied() {
            if parent.job.0 > array.0.saturating_add(tasks) {
                return;
            }
            self.ripen(parent);
            last = parent;
        }
    }

    fn shown(&self, id: JobId) -> Option<VisibleState> {
        let (job, task) = (self.jobs.get_recent(&id)?, self.tasks.get_recent(&TaskKey::only(id)));
        let rev = task.map_or(job.mod_rev, |task| task.mod_rev);
        let (job, task) = (&job.value, task.map(|task| &task.value));
        let mut readiness = None;
        let lease = task.and_then(|task| match task.phase {
            Phase::Leased { token } => self.leases.get(&token).map(|lease| {
                let lease = &lease.value;
                readiness = lease.server.as_ref().map(|server| server.readiness);
                (
                    token,
                    lease.phase,
                    lease.verdict.as_ref().map(|verdict| verdict.kind),
                    lease.master,
                    lease.ttl_ms,
                    lease.idle_warning.is_some(),
                    lease.killed,
                    lease.grace_cap,
                    job.stored_notes().iter().filter(|note| note.kind.is_hold()).count(),
                    // A start that is reported after the verdict changes no phase.
                    self.meta.level >= 6 && lease.started_ms.is_some(),
                )
            }),
            _ => None,
        });
        Some(VisibleState {
            standing: standing(id, job, task, &self.meta.settings),
            tenant: job.tenant,
            task: task_view(self, job, task),
            rev,
            lease,
            readiness,
            servers: job.needed_servers().collect(),
            result: task.is_some_and(|task| task.result.is_some()),
            parents: job.waits_for().map(Awaited::by).collect(),
            peers: job.peers().collect(),
            array: job.array().is_some(),
            begun: job.array().map_or(0, |(_, progress)| progress.begun),
        })
    }

    fn tell_queue(&self, ctx: &mut Ctx<'_>, before: Option<&VisibleState>, after: &VisibleState) {
        let old = before.and_then(|shown| shown.standing.queue);
        let updatable = |kin: SchedulingClass| (kin.limit_ms, kin.nice, kin.begin_wall_ms);
        let stays = match (old, after.standing.queue) {
            // A new time limit, `nice` or begin time changes the job's class, but not its key.
            (Some(old), Some(new)) if updatable(old.kin) != updatable(new.kin) => old.key() == new.key(),
            (old, new) => old == new,
        };
        if stays {
            return;
        }
        let place = |key: QueueKey| QueuePosition {
            tenant: key.tenant,
            priority: key.priority.0,
            seq: key.seq,
            task: key.task,
        };
        if let Some(waiter) = old {
            ctx.emit(Change::Dequeued { place: place(waiter.key()) });
        }
        if let Some(waiter) = after.standing.queue {
            ctx.emit(Change::Queued { place: place(waiter.key()) });
        }
    }

    fn tell_retry(&self, ctx: &mut Ctx<'_>, id: JobId, before: Option<&VisibleState>, after: &VisibleState) {
        let old = before.and_then(|shown| shown.task.not_before_ms);
        match after.task.not_before_ms {
            new if new == old => {}
            Some(not_before_ms) => {
                ctx.emit(Change::RetrySet { task: TaskKey::only(id), attempt: after.task.attempt, not_before_ms });
            }
            None => ctx.emit(Change::RetryOver { task: TaskKey::only(id) }),
        }
    }

    fn tell_lease(&mut self, ctx: &mut Ctx<'_>, before: Option<&VisibleState>, after: &VisibleState) {
        let old = before.and_then(|shown| shown.lease);
        if old == after.lease && before.and_then(|shown| shown.readiness) == after.readiness {
            return;
        }
        let token_after = after.lease.map(|lease| lease.0);
        if let Some((token, ..)) = old.filter(|lease| Some(lease.0) != token_after) {
            ctx.emit(Change::LeaseClosed { token });
        }
        if let Some(token) = token_after {
            self.leases.update(&token, |lease| lease.bump(ctx.rev));
            if let Some(lease) = self.leases.get(&token) {
                ctx.emit(Change::LeaseShown { token, lease: Box::new(self.lease_view(&lease.value)) });
            }
        }
    }

    /// The revisions of `/state/ID` are those of the task record, or of the job while there is none.
    fn emit_state(&mut self, ctx: &mut Ctx<'_>, id: JobId, before: Option<&VisibleState>, after: &VisibleState) {
        if before.is_some_and(|shown| shown.task == after.task) {
            return;
        }
        if after.rev != ctx.rev && self.tasks.update(&TaskKey::only(id), |task| task.bump(ctx.rev)).is_none() {
            self.jobs.update(&id, |job| job.bump(ctx.rev));
        }
        ctx.emit(Change::TaskState { task: TaskKey::only(id), state: after.task.clone() });
    }

    fn tell_result(&self, ctx: &mut Ctx<'_>, id: JobId, before: Option<&VisibleState>, after: &VisibleState) {
        if before.is_some_and(|shown| shown.result) || !after.result {
            return;
        }
        if let Some(result) = self.tasks.get(&TaskKey::only(id)).and_then(|task| task.value.result.clone()) {
            ctx.emit(Change::ResultCommitted { task: TaskKey::only(id), result });
        }
    }

    /// Builds all indexes from the tables, as after a load.
    pub fn rebuild_indexes(&mut self) {
        self.index = self.indexes_of_tables();
    }

    pub(crate) fn indexes_of_tables(&self) -> Index {
        let mut index = Index::default();
        for (id, job) in self.jobs.iter() {
            let task = self.tasks.get(&TaskKey::only(*id)).map(|task| &task.value);
            index.move_standing(&IndexEntries::default(), &standing(*id, &job.value, task, &self.meta.settings));
            index.paced.extend(job.value.peers().map(|parent| (parent, *id)));
            index.clients.extend(job.value.needed_servers().map(|server| (server, *id)));
            if job.value.spec.is_client() && self.is_stale_client(*id) {
                index.stale_clients.insert(*id);
            }
            for parent in job.value.waits_for().map(Awaited::by) {
                index.dependants.insert((parent, *id));
                if self.has_reached(parent) {
                    index.ripe.insert(parent);
                }
            }
        }
        for (id, body) in self.bodies.iter() {
            index.inputs.extend(body.inputs.iter().map(|input| (input.job, *id)));
            index.runs.extend(body.continued_run().map(|first| (first, *id)));
        }
        for (key, name) in self.names.iter() {
            match key {
                NameKey::User(id) => drop(index.user_by_name.insert(name.clone(), *id)),
                NameKey::GpuType(id) => drop(index.gpu_type_by_name.insert(name.clone(), *id)),
                NameKey::Node(id) => drop(index.removed_nodes.insert((name.clone(), *id))),
                NameKey::Tenant(_) => {}
            }
        }
        self.checkpoints.iter().for_each(|(job, set)| index.add_checkpoints(*job, set));
        self.services.iter().for_each(|(name, service)| index.add_service_inputs(name, service));
        index.removals.extend(self.removals.iter().map(|(token, removal)| (removal.subject, *token)));
        index.access.extend(self.access.iter().map(|(name, token)| (token.secret, name.clone())));
        let removed_replicas = self.removed_machines.iter().filter(|(_, machine)| machine.is_replica);
        index.removed_replicas.extend(removed_replicas.map(|(key, _)| *key));
        index.last_use.extend(self.last_use.iter().map(|(key, last)| (last.day, *key)));
        index.body_bytes = self.tenants.iter().fold(0, |sum, (_, tenant)| sum.saturating_add(tenant.body_bytes));
        for (id, tenant) in self.tenants.iter().filter(|(_, tenant)| !tenant.removed) {
            index.tenant_by_name.insert(tenant.name.clone(), *id);
        }
        for (id, node) in self.nodes.iter() {
            index.node_by_name.insert(node.value.name.clone(), *id);
            index.nodes_of_machine.insert((node.value.machine_id, *id));
            if node.value.key != MachineKey::NONE {
                index.node_by_key.insert(node.value.key, *id);
            }
            index.lacks.extend(node.value.lacks.iter().map(|user| (user.clone(), *id)));
            if let Some(timer) = node.value.admin.timer(*id) {
                index.timers.insert(timer);
            }
            for gpu in node.value.gpus.iter().filter(|gpu| gpu.is_present()) {
                index.gpus.insert(gpu.uuid, *id);
            }
        }
        for (id, alloc) in self.allocs.iter() {
            for orphan in &alloc.orphans {
                index.orphans.insert((orphan.job, *id, orphan.token));
            }
        }
        for (task, claim) in self.claims.iter() {
            index.timers.insert(claim.timer(*task));
            index.claims.extend(claim.parts.iter().map(|part| (part.node, *task)));
        }
        for (id, reservation) in self.reservations.iter() {
            index.enter_reservation(*id, reservation);
        }
        for (user, runs) in self.runs.iter() {
            index.learned.insert((runs.clock_ms, *user));
        }
        for (token, lease) in self.leases.iter() {
            if let Some(job) = self.jobs.get(&lease.value.task.job) {
                index.count_lease(*token, &lease.value, &job.value, true);
            }
        }
        for (id, class) in self.classes.iter() {
            index.class_by_facts.insert(class.clone(), *id);
        }
        for (id, request) in self.requests.iter() {
            index.requests.insert((request.bucket, *id));
        }
        for (key, record) in self.user_keys.iter() {
            index.count_user_key(key, &record.value, true);
        }
        index
    }
}

fn standing(id: JobId, job: &Job, task: Option<&Task>, settings: &crate::settings::Settings) -> IndexEntries {
    let task_key = TaskKey::only(id);
    let mut standing = IndexEntries::default();
    if let Some(end) = &job.ended {
        // An array must leave memory after its tasks, which share its body.
        let last = u64::from(job.array().is_some());
        let due_ms = end.clock_ms.saturating_add(settings.linger_ms).saturating_add(last);
        standing.timer = Some(Timer { due_ms, what: TimerKind::Archive(id) });
        return standing;
    }
    standing.owner = Some(job.cap_key());
    if job.holds.begin {
        standing.begin = Some(Calendar { due_wall_ms: job.not_before_wall_ms(), what: CalendarKind::Begin(id) });
    }
    if job.holds.restore {
        standing.restoring = Some((restore::span_ms(job), id));
    }
    let leased = matches!(task.map(|task| &task.phase), Some(Phase::Leased { .. }));
    let array = job.array();
    let sweeps = |progress: &Progress| progress.sweep.is_some() || !progress.stopping.is_empty();
    standing.sweeping = array.filter(|(_, progress)| sweeps(progress)).map(|_| id);
    standing.pacing = array.and_then(|(_, progress)| progress.paced).filter(|paced| paced.due).map(|_| id);
    let all_begun = array.is_some_and(|(array, progress)| progress.left(array) == 0);
    let may_have_run = job.holds.is_unsettled() || job.recovered().is_some();
    if let Some(due_wall_ms) = job.spec.latest_start_wall_ms().filter(|_| !leased && !all_begun && !may_have_run) {
        standing.deadline = Some(Calendar { due_wall_ms, what: CalendarKind::Deadline(id) });
    }
    standing.bound = job.origin().filter(|origin| origin.return_after_ms > 0).map(|_| id);
    if job.spec.federation_policy().is_some() {
        standing.loan = job.loan().map(|loan| ((loan.partner, loan.id), id));
        let is_free = !job.holds.anywhere() && !job.holds.away && job.stop().is_none();
        let has_task = array.is_none_or(|(array, progress)| progress.room(array, settings) > 0);
        let is_pending = task.is_none_or(|task| task.phase == Phase::Pending);
        standing.leaver = (is_free && has_task && is_pending).then(|| job.place_among_leavers(id));
    }
    match task.map_or(&Phase::Pending, |task| &task.phase) {
        // The array's last tasks have begun, so nothing of it waits.
        Phase::Pending if all_begun => {}
        Phase::Pending if job.holds.any() || job.stop().is_some() => standing.waiting = Some(task_key),
        Phase::Pending if array.is_some_and(|(array, progress)| progress.room(array, settings) == 0) => {
            standing.waiting = Some(task_key);
        }
        Phase::Pending => {
            let waiter = Waiter { kin: SchedulingClass::new(job, task), seq: job.seq, job: id };
            standing.pushed = job.push().map(|push| (job.tenant, std::cmp::Reverse(push.serial), waiter.key()));
            standing.queue = Some(waiter);
        }
        Phase::Retrying { not_before_ms } => {
            standing.timer = Some(Timer { due_ms: *not_before_ms, what: TimerKind::Retry(task_key) });
        }
        Phase::Leased { .. } | Phase::Ended { .. } => {}
    }
    standing
}

/// Adds or subtracts one; removes counts of zero.
pub(crate) fn count<K: Ord + Clone>(counts: &mut imbl::OrdMap<K, u32>, owner: K, more: bool) {
    match counts.get_mut(&owner) {
        Some(count) if more => *count = count.saturating_add(1),
        Some(count) if *count > 1 => *count -= 1,
        Some(_) => drop(counts.remove(&owner)),
        None if more => drop(counts.insert(owner, 1)),
        None => {}
    }
}

impl Index {
    /// Counts a lease of the job that begins or is closed.
    pub(crate) fn count_lease(&mut self, token: Token, lease: &Lease, job: &Job, begins: bool) {
        let (owner, of_lease) = ((job.tenant, job.user), UserLoad::of(&lease.amounts));
        let load = self.user_loads.entry(owner).or_default();
        *load = if begins { load.plus(of_lease) } else { load.minus(of_lease) };
        if load.jobs == 0 {
            self.user_loads.remove(&owner);
        }
        if begins {
            self.user_leases.insert((job.user, job.tenant, token));
        } else {
            self.user_leases.remove(&(job.user, job.tenant, token));
        }
        self.count_licenses(token, job.spec.licenses(), begins);
        self.count_capped_lease(job.cap_key(), &lease.amounts, begins);
    }

    fn count_live_job(&mut self, owner: CapKey, enters: bool) {
        count(&mut self.live, (owner.tenant, owner.user), enters);
        self.count_capped_job(owner, enters);
    }

    fn has_dependants(&self, parent: Awaited) -> bool {
        self.dependants.range((parent, JobId(0))..).next().is_some_and(|pair| pair.0 == parent)
    }

    fn move_federation_entries(&mut self, old: &IndexEntries, new: &IndexEntries) {
        if let Some(leaver) = old.leaver {
            self.leavers.remove(&leaver);
        }
        if let Some((loan, _)) = old.loan {
            self.loans.remove(&loan);
        }
        if let Some(guest) = old.bound {
            self.bound.remove(&guest);
        }
        self.leavers.extend(new.leaver);
        self.loans.extend(new.loan);
        self.bound.extend(new.bound);
    }

    fn move_standing(&mut self, old: &IndexEntries, new: &IndexEntries) {
        if old == new {
            return;
        }
        if old.owner != new.owner {
            old.owner.into_iter().for_each(|owner| self.count_live_job(owner, false));
            new.owner.into_iter().for_each(|owner| self.count_live_job(owner, true));
        }
        self.move_federation_entries(old, new);
        if let Some(waiter) = old.queue {
            self.dequeue(&waiter);
        }
        if let Some(key) = old.pushed {
            self.pushed.remove(&key);
        }
        self.pushed.extend(new.pushed);
        if let Some(task) = old.waiting {
            self.waiting.remove(&task);
        }
        if let Some(timer) = old.timer {
            self.timers.remove(&timer);
        }
        for rule in [old.begin, old.deadline].into_iter().flatten() {
            self.calendar.remove(&rule);
        }
        for rule in [new.begin, new.deadline].into_iter().flatten() {
            self.calendar.insert(rule);
        }
        if let Some(held) = old.restoring {
            self.restoring.remove(&held);
        }
        if let Some(array) = old.sweeping {
            self.sweeping.remove(&array);
        }
        if let Some(array) = new.sweeping {
            self.sweeping.insert(array);
        }
        if let Some(array) = old.pacing {
            self.pacing.remove(&array);
        }
        if let Some(array) = new.pacing {
            self.pacing.insert(array);
        }
        if let Some(held) = new.restoring {
            self.restoring.insert(held);
        }
        if let Some(waiter) = new.queue {
            self.enqueue(waiter);
        }
        if let Some(task) = new.waiting {
            self.waiting.insert(task);
        }
        if let Some(timer) = new.timer {
            self.timers.insert(timer);
        }
    }
}
