//! The invariants of a single state. Checkers of whole histories use the same names.

use std::collections::{BTreeMap, BTreeSet};

use super::violation::{Violation, must};
use crate::audit::{AuditEntry, hash};
use crate::event::MAX_WATCH_HISTORY_BYTES;
use crate::id::*;
use crate::jobs::runtime_estimate::MAX_USERS;
use crate::keyspace::user_keys::{self, MAX_KEYS, MAX_TOTAL_BYTES};
use crate::nodes::fit::MAX_GPUS;
use crate::nodes::selector::{CLOSED_PARTITION, LACKING, NO_ACCOUNT, OTHER_PARTITION};
use crate::record::*;
use crate::state::{Awaited, State};

impl State {
    /// Checks the whole state; the cost grows with its size.
    pub fn check(&self) -> Result<(), Violation> {
        for (id, _) in self.jobs.iter() {
            self.check_job(*id)?;
        }
        for (id, _) in self.nodes.iter() {
            self.check_node(*id)?;
        }
        for (token, lease) in self.leases.iter() {
            self.check_lease(*token, &lease.value)?;
        }
        self.check_dependency_cycles()?;
        self.check_strays()?;
        self.check_names()?;
        self.check_shared_bodies()?;
        self.check_unstarted()?;
        self.check_open_tasks()?;
        self.check_tenants()?;
        self.check_claims()?;
        self.check_licenses()?;
        self.check_partners()?;
        self.check_guests()?;
        self.check_uploads()?;
        self.check_checkpoints()?;
        self.check_services()?;
        self.check_reservations()?;
        let wrong = self.meta.settings.planning.validation_errors(self.meta.level);
        must(wrong.is_empty(), "policy_in_bounds", || wrong.join("; "))?;
        must(self.runs.len() <= MAX_USERS, "runs_bounded", || {
            format!("run times of {} users are kept", self.runs.len())
        })?;
        for (user, runs) in self.runs.iter() {
            must(runs.is_bounded(), "runs_bounded", || format!("user {user} has {runs:?}"))?;
        }
        self.check_requests()?;
        self.check_locks()?;
        self.check_user_keys()?;
        self.check_access()?;
        self.check_machine_keys()?;
        self.check_audit()?;
        self.check_accounts()?;
        must(self.index == self.indexes_of_tables(), "queue_iff_pending", || {
            "an index differs from the one that the tables give".into()
        })
    }

    pub(crate) fn check_job(&self, id: JobId) -> Result<(), Violation> {
        let Some(job) = self.jobs.get(&id) else { return Ok(()) };
        let task = self.tasks.get(&TaskKey::only(id)).map(|task| &task.value);
        must(id.0 < self.meta.next_job, "nothing_lost", || format!("job {id} is above the counter"))?;
        must(self.body(id).is_some(), "nothing_lost", || format!("job {id} has no body"))?;
        let ended = matches!(task.map(|task| &task.phase), Some(Phase::Ended { .. }));
        must(ended == job.value.ended.is_some(), "result_once", || format!("job {id} and its task differ on the end"))?;
        let orphan = job.value.holds.orphan == self.has_orphan(id) || ended;
        let after = (job.value.unmet != 0) == job.value.holds.after;
        must(after, "queue_iff_pending", || format!("job {id} waits for parents {:b}", job.value.unmet))?;
        // A task may have its parents from an array that was updated.
        let is_in_order = job.value.changed().is_some()
            || self.array_of(&job.value).is_some_and(|array| array.changed().is_some())
            || job.value.waits_for().all(|after| after.job < id);
        must(is_in_order, "queue_iff_pending", || format!("job {id} waits for a job that is not older"))?;
        self.check_mail(id, &job.value)?;
        self.check_loan(id, &job.value)?;
        self.check_recovered(id, &job.value)?;
        must(orphan, "queue_iff_pending", || format!("job {id} is on hold for an orphan that is not there"))?;
        let mut satisfied =
            job.value.spec.after().iter().enumerate().filter(|(bit, _)| job.value.unmet & (1 << bit) == 0);
        let early =
            satisfied.find(|(_, after)| after.kind.delay_ms().is_some() && !self.has_reached(Awaited::by(after)));
        must(early.is_none(), "parents_first", || format!("job {id} has stopped waiting for the start of {early:?}"))?;
        self.check_array(id, &job.value)?;
        task.map_or(Ok(()), |task| self.check_task(id, &job.value, task))
    }

    /// Dependencies are acyclic. Any cycle contains a job whose parent is not older than itself.
    fn check_dependency_cycles(&self) -> Result<(), Violation> {
        for (id, _) in self.jobs.iter().filter(|(_, job)| job.value.changed().is_some()) {
            let mut seen = BTreeSet::new();
            let mut ahead: Vec<JobId> = self.awaited_by(*id).filter(|parent| parent >= id).collect();
            while let Some(next) = ahead.pop() {
                must(next != *id, "no_circle", || format!("job {id} waits for itself"))?;
                if seen.insert(next) {
                    ahead.extend(self.awaited_by(next));
                }
            }
        }
        Ok(())
    }

    /// An array's counts add up, and a task has the id and index that its array gives it.
    fn check_array(&self, id: JobId, job: &Job) -> Result<(), Violation> {
        if let Some((array, progress)) = job.array() {
            let ended = progress.ended.iter().fold(0u32, |sum, count| sum.saturating_add(*count));
            let sum = ended.saturating_add(progress.open).saturating_add(progress.left(array));
            must(sum == array.tasks(), "array_counts", || format!("array {id} counts {progress:?}"))?;
            if let Some(paced) = progress.paced {
                let freed = (progress.next_number()..=array.tasks()).contains(&paced.freed);
                must(freed || progress.rest.is_some(), "array_counts", || {
                    format!("array {id} freed {paced:?} of {progress:?}")
                })?;
            }
            let wrong = progress.wrong_gaps(array);
            must(wrong.is_none(), "array_counts", || format!("array {id} has {wrong:?} in {progress:?}"))?;
            let most = array.max_open(&self.meta.settings);
            let Progress { open, surplus, .. } = progress;
            return must(open.saturating_sub(most) == *surplus, "array_throttle", || {
                format!("array {id} has {open} tasks under way, its limit is {most}, and {surplus} are of a higher one")
            });
        }
        let Some(element) = job.element() else { return Ok(()) };
        let array = self.jobs.get(&element.array).and_then(|array| array.value.array());
        let nth = array.and_then(|(array, _)| array.nth_of(element.index));
        let begun = nth.zip(array).is_some_and(|(nth, (_, progress))| !progress.is_unstarted(nth));
        must(begun && nth.map(|nth| element.array.nth_task(nth)) == Some(id), "array_counts", || {
            format!("job {id} is not task {} of array {}", element.index, element.array)
        })
    }

    fn check_task(&self, id: JobId, job: &Job, task: &Task) -> Result<(), Violation> {
        match &task.phase {
            Phase::Leased { token } => {
                let held = self.leases.get(token).is_some_and(|lease| lease.value.task == TaskKey::only(id));
                must(held, "lease_iff_running", || format!("job {id} names lease {token}, which is not its own"))?;
                let fence = task.fence.as_ref().map(|fence| fence.value);
                must(fence == Some(*token), "token_grows", || {
                    format!("job {id} runs {token}, its fence is {fence:?}")
                })?;
            }
            Phase::Ended { outcome } => {
                let result = task.result.as_ref();
                let fits = result.is_some_and(|result| result.outcome == *outcome);
                must(fits, "result_once", || format!("job {id} ended {outcome:?}, its result is {result:?}"))?;
            }
            Phase::Pending | Phase::Retrying { .. } => {}
        }
        let live = !matches!(task.phase, Phase::Ended { .. });
        must(!live || task.result.is_none(), "result_once", || format!("job {id} has a result and goes on"))?;
        let token = task.result.as_ref().and_then(|result| result.token);
        let last = task.fence.as_ref().map(|fence| fence.value);
        must(token.is_none() || token == last, "result_once", || {
            format!("job {id} has a result of {token:?}, its last token is {last:?}")
        })?;
        let used = &task.used;
        let counts = [used.retries, used.lost, used.launch, used.gpu_fault, used.preempted, used.timeout];
        let charged = counts.into_iter().map(u32::from).sum::<u32>().saturating_add(used.refused);
        let charged = charged.saturating_add(job.lending().map_or(0, |lending| lending.attempts));
        must(task.attempt <= charged.saturating_add(1), "retries_bounded", || {
            format!("job {id} had {} attempts, charged were {charged}", task.attempt)
        })?;
        let made_room = task.displaced.saturating_add(task.had.given);
        must(made_room <= used.preempted, "preemptions_bounded", || {
            format!("job {id} made room {made_room} times, was preempted {} times", used.preempted)
        })?;
        must(used.retries <= job.spec.retry.max, "retries_bounded", || {
            format!("job {id} burnt {} retries of {}", used.retries, job.spec.retry.max)
        })
    }

    fn check_lease(&self, token: Token, lease: &Lease) -> Result<(), Violation> {
        let task = self.tasks.get(&lease.task).map(|task| &task.value);
        let named = task.is_some_and(|task| task.phase == Phase::Leased { token });
        self.check_idle(token, lease)?;
        let is_server = || self.body(lease.task.job).is_some_and(|body| !body.ready.is_empty());
        must(lease.server.as_ref().is_none_or(|it| it.port > 0 && is_server()), "server_has_probe", || {
            format!("lease {token} has {:?}, but no port or probe", lease.server)
        })?;
        // An adopted lease is already running, and has no URLs.
        let servers = self.jobs.get(&lease.task.job).map_or(0, |job| job.value.spec.servers().count());
        must(lease.phase == LeasePhase::Running || lease.ready_urls.len() == servers, "parents_first", || {
            format!("lease {token} has {servers} servers, but the URLs {:?}", lease.ready_urls)
        })?;
        must(lease.grace_cap.is_none() || lease.verdict.is_some(), "capped_is_decided", || {
            format!("lease {token} has a capped grace period, but no verdict")
        })?;
        must(named, "lease_iff_running", || format!("lease {token} is not its task's"))?;
        must(token <= self.meta.token, "token_grows", || format!("lease {token} is above the counter"))?;
        let is_stopped = || self.jobs.get(&lease.task.job).is_some_and(|job| self.is_stopped(&job.value));
        must(!lease.killed || is_stopped(), "killed_is_cancelled", || {
            format!("lease {token} is killed, but its job is not cancelled")
        })?;
        let spec = self.jobs.get(&lease.task.job).map(|job| &job.value.spec);
        let gpus = lease.parts.iter().map(|part| part.gpu_order.len()).sum();
        let shape = spec.and_then(|spec| spec.shape_of(lease.parts.len(), gpus));
        let shape = shape.as_deref();
        let whole = shape.is_some_and(|shape| {
            let ranks: u32 = lease.parts.iter().map(|part| u32::from(part.ranks)).sum();
            let equal = lease.parts.iter().all(|part| part.gpu_order.len() == shape.gpus_per_node() as usize);
            lease.parts.len() == usize::from(shape.nodes) && ranks == shape.ranks() && equal
        });
        must(whole, "gang_whole", || format!("lease {token} does not hold its whole gang"))?;
        let wants_share = shape.is_some_and(|shape| shape.gpu_share().is_some());
        must(lease.parts.iter().all(|part| (part.share_milli() > 0) == wants_share), "gang_whole", || {
            format!("lease {token} and its job differ on sharing a GPU")
        })?;
        // The node may have registered with other labels since the grant.
        let stands = |part: &Part| {
            let node = self.nodes.get(&part.node);
            node.is_some_and(|node| node.value.registered_clock_ms < lease.granted_ms)
        };
        let nodes = || lease.parts.iter().map(|part| part.node);
        let near = shape.is_none_or(|shape| self.are_near_enough(shape, nodes()));
        must(near || !lease.parts.iter().all(stands), "gang_together", || {
            format!("lease {token} is on nodes {:?}, its job requires {:?}", nodes(), shape.and_then(|it| it.topology))
        })?;
        // A missing prerequisite may have been discovered after the grant, or a partition changed.
        let allows = |part: &&Part| {
            let selector = shape.and_then(|shape| shape.node_selector.as_ref());
            let refusal = selector.zip(self.nodes.get(&part.node)).and_then(|(it, node)| it.refusal(&node.value));
            refusal.is_none_or(|why| [NO_ACCOUNT, LACKING, CLOSED_PARTITION, OTHER_PARTITION].contains(&why))
        };
        let barred = lease.parts.iter().filter(|part| stands(part)).find(|part| !allows(part));
        must(barred.is_none(), "machine_allowed", || {
            let node = barred.map(|part| self.node_name(part.node));
            format!(
                "lease {token} is on node {node:?}, which its job keeps out: {:?}",
                shape.map(|it| &it.node_selector)
            )
        })?;
        let open = lease.parts.iter().any(|part| part.state != PartState::Released);
        must(open, "lease_iff_running", || format!("lease {token} has no part left and is not closed"))?;
        for part in &lease.parts {
            let epoch = self.nodes.get(&part.node).map(|node| node.value.epoch);
            must(epoch.is_some_and(|epoch| part.epoch <= epoch), "epoch_grows", || {
                format!("lease {token} has a part of epoch {} on node {} in {epoch:?}", part.epoch, part.node)
            })?;
            let listed = self.allocs.get(&part.node).is_some_and(|alloc| alloc.leases.contains(&token));
            must(listed == (part.state != PartState::Released), "gpu_in_one_lease", || {
                format!("lease {token}: node {} disagrees on its part", part.node)
            })?;
        }
        Ok(())
    }

    pub(crate) fn check_node(&self, id: NodeId) -> Result<(), Violation> {
        let Some(alloc) = self.allocs.get(&id) else {
            return must(!self.nodes.contains(&id), "gpu_in_one_lease", || format!("node {id} has no alloc"));
        };
        let counted = self.count_alloc(id, &alloc.leases, alloc.orphans.clone());
        must(counted.as_ref() == Some(alloc), "gpu_in_one_lease", || {
            format!("node {id} counts {alloc:?}, its leases give {counted:?}")
        })?;
        self.check_withheld(id)?;
        self.check_gpus(id, alloc)?;
        self.check_devices(id, alloc)
    }

    /// The shares of a GPU sum to at most 1, where a whole GPU counts as 1. No holder is newer than the GPU's fence.
    fn check_gpus(&self, id: NodeId, alloc: &Alloc) -> Result<(), Violation> {
        let orphaned = alloc.orphans.iter().fold(0, |mask, orphan| mask | orphan.gpus);
        let mut held: BTreeMap<u8, u32> = BTreeMap::new();
        for token in &alloc.leases {
            let Some(part) = self.leases.get(token).and_then(|it| it.value.parts.iter().find(|part| part.node == id))
            else {
                continue;
            };
            must(part.share.is_some() || part.gpus & orphaned == 0, "gpu_in_one_lease", || {
                format!("node {id} has an orphan on a GPU of lease {token}")
            })?;
            for slot in &part.gpu_order {
                let milli = held.entry(*slot).or_default();
                *milli += GpuShare::milli_or_full(part.share);
                must(*milli <= MILLI_PER_GPU, "gpu_in_one_lease", || {
                    format!("node {id} has granted {milli} thousandths of GPU {slot}")
                })?;
                let Some(uuid) = self.gpu_uuid(id, *slot) else { continue };
                let fence = self.gpu_tokens.get(&uuid).map(|fence| fence.value);
                must(fence >= Some(*token), "token_grows", || {
                    format!("node {id} slot {slot} is held by {token}, its fence is {fence:?}")
                })?;
            }
        }
        Ok(())
    }

    /// A GPU that an operator drained accepts no job, whatever its node has reported since.
    fn check_withheld(&self, id: NodeId) -> Result<(), Violation> {
        let Some(node) = self.nodes.get(&id).map(|node| &node.value) else { return Ok(()) };
        let is_out = |gpu: &Gpu| !gpu.is_present() || gpu.health == GpuHealth::Quarantined;
        let offered = node.gpus.iter().position(|gpu| node.withheld.contains_key(&gpu.uuid) && !is_out(gpu));
        must(offered.is_none(), "withheld_gpu_out", || {
            format!("node {id} offers GPU {offered:?}, which an operator took out of service")
        })?;
        must(node.withheld.len() <= MAX_GPUS, "withheld_gpu_out", || {
            format!("node {id} remembers {} GPUs that are out of service", node.withheld.len())
        })
    }

    /// No device is allocated twice or belongs to two groups.
    fn check_devices(&self, id: NodeId, alloc: &Alloc) -> Result<(), Violation> {
        if let Some(Node { devices, linked, .. }) = self.nodes.get(&id).map(|node| &node.value) {
            must(linked.are_groups_of(devices), "device_in_one_group", || {
                format!("node {id} has {devices:?} and {linked:?}")
            })?;
        }
        let leases = alloc.leases.iter().filter_map(|token| self.leases.get(token));
        let parts = leases.flat_map(|lease| &lease.value.parts).filter(|part| part.node == id);
        let orphans = alloc.orphans.iter().map(|orphan| &orphan.devices);
        let mut taken = Devices::default();
        for devices in parts.map(|part| &part.devices).chain(orphans) {
            let twice = taken.common(devices);
            must(twice.is_empty(), "device_in_one_lease", || format!("node {id} has given {twice:?} twice"))?;
            taken.add(devices);
        }
        Ok(())
    }

    /// No more of a license is held than there is, or than was held when it was last set.
    fn check_licenses(&self) -> Result<(), Violation> {
        for (name, license) in &self.meta.licenses {
            let held = self.licenses_held(name);
            must(held <= license.count.max(license.held), "license_kept", || {
                format!("{held} of license {name} are held, there are {license:?}")
            })?;
        }
        Ok(())
    }

    fn check_strays(&self) -> Result<(), Violation> {
        for (key, _) in self.tasks.iter() {
            must(self.jobs.contains(&key.job), "nothing_lost", || format!("task of job {} has no job", key.job))?;
        }
        for (id, _) in self.bodies.iter() {
            must(self.jobs.contains(id), "nothing_lost", || format!("body of job {id} has no job"))?;
        }
        let mut gpus = BTreeSet::new();
        for (id, node) in self.nodes.iter() {
            let of_class = self.classes.get(&node.value.class).map(|class| usize::from(class.gpus));
            must(of_class == Some(node.value.gpus.len()), "class_fits", || {
                format!("node {id} has {} GPUs, its class {of_class:?}", node.value.gpus.len())
            })?;
            for gpu in node.value.gpus.iter().filter(|gpu| gpu.is_present()) {
                must(gpus.insert(gpu.uuid), "gpu_in_one_lease", || {
                    format!("a GPU of node {id} is on another node too")
                })?;
            }
        }
        Ok(())
    }

    /// Every name that a job uses is known, and every name has a last use, so that it can be forgotten.
    fn check_names(&self) -> Result<(), Violation> {
        let live = self.jobs.iter().map(|(id, job)| (*id, &job.value, self.tasks.get(&TaskKey::only(*id))));
        let ended = self.archived.iter().map(|(id, row)| (*id, &row.job.value, row.task.as_ref()));
        for (id, job, task) in live.chain(ended) {
            let unknown = names_of(job, task.map(|task| &task.value)).find(|key| !self.is_named(*key));
            must(unknown.is_none(), "names_kept", || format!("job {id} names {unknown:?}, which was forgotten"))?;
        }
        for (id, node) in self.nodes.iter() {
            let unknown = node.value.gpus.iter().find(|gpu| !self.is_named(NameKey::GpuType(gpu.gpu_type)));
            must(unknown.is_none(), "names_kept", || format!("node {id} has {unknown:?}, whose type was forgotten"))?;
        }
        let removed = self.tenants.iter().filter(|(_, tenant)| tenant.removed).map(|(id, _)| NameKey::Tenant(*id));
        let all: BTreeSet<NameKey> = self.names.iter().map(|(key, _)| *key).chain(removed).collect();
        let noted: BTreeSet<NameKey> = self.last_use.iter().map(|(key, _)| *key).collect();
        must(self.meta.level < 2 || all == noted, "names_kept", || {
            format!("the last use is noted of {noted:?}, the names are {all:?}")
        })
    }

    /// The body of an array's task is kept as long as the task's history row.
    fn check_shared_bodies(&self) -> Result<(), Violation> {
        for (id, row) in self.archived.iter().filter(|(id, _)| self.ended_job(**id).is_some()) {
            let Some(array) = row.body_in() else { continue };
            let kept = self.bodies.contains(&array) || self.ended_job(array).is_some();
            must(kept, "nothing_lost", || format!("job {id} has its body in array {array}, which is gone"))?;
        }
        Ok(())
    }

    /// Tasks that never became jobs are noted once, and no job has the id of one.
    fn check_unstarted(&self) -> Result<(), Violation> {
        let mut free = 0;
        for (chunk, ended) in self.ended.iter() {
            for (place, unstarted) in &ended.unbegun {
                let first = (chunk << 8) | u64::from(*place);
                let end = first + u64::from(unstarted.tasks);
                let is_job = self.jobs.range(JobId(first)..JobId(end)).next().is_some()
                    || self.ended_before(JobId(end)).is_some_and(|job| job.0 >= first);
                must(free <= first && first < end && !is_job, "array_counts", || {
                    format!("the ids from {first} on are noted as {unstarted:?}, but some have another end")
                })?;
                free = end;
            }
        }
        Ok(())
    }

    /// An array's count of open tasks equals the number of its jobs that have not ended.
    fn check_open_tasks(&self) -> Result<(), Violation> {
        let mut open: BTreeMap<JobId, u32> = BTreeMap::new();
        for (_, job) in self.jobs.iter().filter(|(_, job)| job.value.ended.is_none()) {
            if let Some(element) = job.value.element() {
                *open.entry(element.array).or_default() += 1;
            }
        }
        for (id, job) in self.jobs.iter() {
            let Some((_, progress)) = job.value.array() else { continue };
            let counted = open.remove(id).unwrap_or_default();
            must(progress.open == counted, "array_counts", || {
                format!("array {id} has {counted} tasks under way, it counts {}", progress.open)
            })?;
        }
        Ok(())
    }

    fn check_tenants(&self) -> Result<(), Violation> {
        let mut counted: BTreeMap<TenantId, (u64, u64, u64)> = BTreeMap::new();
        let mut used: BTreeMap<TenantId, Amounts> = BTreeMap::new();
        for (id, job) in self.jobs.iter() {
            let entry = counted.entry(job.value.tenant).or_default();
            entry.0 += u64::from(job.value.ended.is_none());
            entry.1 += self.bodies.get(id).map_or(0, |body| u64::try_from(body.size()).unwrap_or(u64::MAX));
        }
        for (_, lease) in self.leases.iter() {
            let Some(job) = self.jobs.get(&lease.value.task.job) else { continue };
            counted.entry(job.value.tenant).or_default().2 += 1;
            for (tenant, _) in self.tenant_chain(job.value.tenant) {
                used.entry(tenant).or_default().add(&lease.value.amounts);
            }
        }
        for (id, tenant) in self.tenants.iter() {
            let has = (tenant.live_jobs, tenant.body_bytes, tenant.leases);
            let should = counted.remove(id).unwrap_or_default();
            must(has == should, "quota_holds", || {
                format!("tenant {id} counts (jobs, bytes, leases) {has:?}, its jobs give {should:?}")
            })?;
            let should = used.remove(id).unwrap_or_default();
            must(tenant.used == should, "quota_holds", || {
                format!("tenant {id} uses {:?}, its leases give {should:?}", tenant.used)
            })?;
            let hit = self.exceeded_limit(*id, tenant);
            must(hit.is_none(), "quota_holds", || format!("tenant {id} was let over a bound: {hit:?}"))?;
            must(self.tenant_chain(*id).last().is_some_and(|(_, top)| top.parent.is_none()), "quota_holds", || {
                format!("tenant {id} stands in a ring or too deep")
            })?;
        }
        Ok(())
    }

    /// Claimed resources are free or drain, belong to one claim only, and their task waits.
    fn check_claims(&self) -> Result<(), Violation> {
        let mut kept: BTreeMap<NodeId, (BTreeMap<u8, u32>, Devices)> = BTreeMap::new();
        let waiting: BTreeSet<JobId> = match self.claims.is_empty() {
            true => BTreeSet::new(),
            false => self.index.queue.keys().map(|key| key.task.job).collect(),
        };
        for (task, claim) in self.claims.iter() {
            let nth = self.claims_of_job(task.job).take_while(|(other, _)| *other != task).count() as u32;
            let waits = waiting.contains(&task.job) && self.task_to_start(task.job, nth) == Some(*task);
            must(waits, "claim_kept", || format!("job {} has a claim and does not wait", task.job))?;
            for part in &claim.parts {
                let (gpus, devices) = kept.entry(part.node).or_default();
                must(devices.common(&part.devices).is_empty(), "claim_kept", || {
                    format!("node {} has devices kept for two tasks", part.node)
                })?;
                devices.add(&part.devices);
                for slot in &part.gpu_order {
                    let stays =
                        |token: &Token| self.leases.get(token).is_some_and(|lease| lease.value.verdict.is_none());
                    let staying = self.gpu_holders(part.node, *slot).filter(|(token, _)| stays(token));
                    let milli = gpus.entry(*slot).or_insert_with(|| staying.map(|(_, held)| held.gpu_milli()).sum());
                    *milli += GpuShare::milli_or_full(part.share);
                    must(*milli <= MILLI_PER_GPU, "claim_kept", || {
                        format!("node {} has no room on GPU {slot} for the claim of job {}", part.node, task.job)
                    })?;
                }
            }
        }
        Ok(())
    }

    /// No two reservations of a node overlap, and only a window's own jobs have started there since it began.
    fn check_reservations(&self) -> Result<(), Violation> {
        for (id, reservation) in self.reservations.iter() {
            for node in &reservation.nodes {
                let clash =
                    self.reserved_on(*node).find(|(other, record)| *other > *id && record.overlaps(reservation));
                must(clash.is_none(), "reservation_kept", || {
                    let other = clash.map(|(_, record)| record.name.as_str());
                    format!("{:?} and {other:?} set node {node} aside at one time", reservation.name)
                })?;
                let Some(begun) = reservation.begun else { continue };
                let leases = self.allocs.get(node).map(|alloc| alloc.leases.as_slice()).unwrap_or_default();
                for token in leases.iter().filter(|token| **token > begun) {
                    let job = self.leases.get(token).and_then(|lease| self.jobs.get(&lease.value.task.job));
                    let may = job.is_some_and(|job| job.value.spec.reservation() == reservation.name);
                    must(may, "reservation_kept", || {
                        format!("lease {token} started on node {node}, which {:?} sets aside", reservation.name)
                    })?;
                }
            }
        }
        Ok(())
    }

    fn check_requests(&self) -> Result<(), Violation> {
        let mut seen = BTreeSet::new();
        for (id, job) in self.jobs.iter() {
            let Some(request) = job.value.request else { continue };
            if job.value.ended.is_some() && request.unix_ms().is_none() {
                // An id without a time may be used again once it was forgotten.
                continue;
            }
            must(seen.insert(request), "request_once", || format!("job {id} shares its request id"))?;
            let live = job.value.ended.is_none();
            let known = self.requests.get(&request).map(|request| request.reply);
            let fits = known == Some(StoredReply::Job(*id)) || (!live && known.is_none());
            must(fits, "request_once", || format!("job {id}: its request id stands for {known:?}"))?;
        }
        Ok(())
    }

    /// Each access token is unique and has a user and a role.
    fn check_access(&self) -> Result<(), Violation> {
        for (name, token) in self.access.iter() {
            let is_usable = !token.user.is_empty() && token.role != Role::None;
            must(is_usable, "token_of_one", || format!("token {name:?} is {:?}'s, as {:?}", token.user, token.role))?;
            let found = self.index.access.get(&token.secret);
            must(found == Some(name), "token_of_one", || format!("token {name:?} has the secret of {found:?}"))?;
        }
        Ok(())
    }

    /// Each machine key is bound to one node, and a revoked key to none.
    fn check_machine_keys(&self) -> Result<(), Violation> {
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.value.key != MachineKey::NONE) {
            let key = &node.value.key;
            let found = self.index.node_by_key.get(key);
            must(found == Some(id), "key_of_one", || format!("the key of node {id} speaks for {found:?}"))?;
            let removed = self.removed_machines.get(key);
            must(removed.is_none(), "key_of_one", || format!("node {id} has the key of {removed:?}"))?;
        }
        Ok(())
    }

    /// The records of the audit log have no gap, and each holds the hash of the one before.
    fn check_audit(&self) -> Result<(), Violation> {
        let mut last: Option<(u64, String)> = None;
        for (first, page) in self.audit.iter() {
            let counted = page.lines.lines().count();
            must(counted == page.records as usize, "audit_chained", || {
                format!("page {first} of the audit log has {counted} records, it counts {}", page.records)
            })?;
            for (number, line) in (*first..).zip(page.lines.lines()) {
                let follows = AuditEntry::read(line).is_some_and(|act| {
                    let is_next = |(before, hash): &(u64, String)| before + 1 == number && *hash == act.before;
                    act.number == number && last.as_ref().is_none_or(is_next)
                });
                must(follows, "audit_chained", || format!("record {number} of the audit log is behind {last:?}"))?;
                last = Some((number, hash(line)));
            }
        }
        Ok(())
    }

    /// Clients' own keys and their events stay small, and no key outlives its session.
    fn check_user_keys(&self) -> Result<(), Violation> {
        let (keys, bytes) = (self.user_keys.len(), self.index.user_bytes);
        must(keys <= MAX_KEYS && bytes <= MAX_TOTAL_BYTES, "user_keys_bounded", || {
            format!("{keys} keys have {bytes} bytes")
        })?;
        let actual_bytes: u64 = self.events.iter().map(|event| event.value_bytes()).sum();
        must(actual_bytes == self.event_bytes && actual_bytes <= MAX_WATCH_HISTORY_BYTES, "user_keys_bounded", || {
            format!("events have {actual_bytes} bytes of values, they count {}", self.event_bytes)
        })?;
        for (key, record) in self.user_keys.iter() {
            let session = record.value.session;
            let is_live = session == SessionId(0) || self.sessions.contains(&session);
            must(is_live && key.starts_with(user_keys::USER_PREFIX), "user_key_kept", || {
                format!("key {key:?} is of session {session}")
            })?;
        }
        Ok(())
    }

    fn check_locks(&self) -> Result<(), Violation> {
        for (name, lock) in self.locks.iter() {
            let held = lock.value.holder.map(|holder| holder.session);
            must(held.is_some(), "lock_held", || format!("lock {name:?} is kept without a holder"))?;
            for session in held.iter().chain(&lock.value.waiters) {
                let live = self.sessions.get(session).is_some_and(|session| session.locks.contains(name));
                must(live, "lock_held", || format!("lock {name:?} names session {session}, which does not name it"))?;
            }
        }
        Ok(())
    }
}

#[cfg(debug_assertions)]
pub(crate) use debug::Touched;

/// Checks in debug builds, after each command.
#[cfg(debug_assertions)]
mod debug {
    use super::*;
    use crate::event::Change;

    /// Entries between two checks of the whole state.
    const FULL_CHECK_INTERVAL: u64 = 1_000;

    #[derive(Default)]
    pub(crate) struct Touched {
        jobs: BTreeSet<JobId>,
        nodes: BTreeSet<NodeId>,
        tokens: BTreeSet<Token>,
    }

    impl Touched {
        pub(crate) fn by(changes: &[Change]) -> Self {
            let mut touched = Self::default();
            for change in changes {
                match change {
                    Change::TaskState { task, .. } => {
                        touched.jobs.insert(task.job);
                    }
                    Change::LeaseShown { token, lease } => {
                        touched.tokens.insert(*token);
                        touched.nodes.extend(lease.parts.iter().map(|part| part.node));
                    }
                    Change::NodeShown { node, .. } | Change::NodeGone { node, .. } => {
                        touched.nodes.insert(*node);
                    }
                    _ => {}
                }
            }
            touched
        }
    }

    impl State {
        pub(crate) fn assert_touched(&self, touched: &Touched) {
            let jobs = touched.jobs.iter().try_for_each(|id| self.check_job(*id));
            let nodes = touched.nodes.iter().try_for_each(|id| self.check_node(*id));
            let mut leases = touched.tokens.iter().filter_map(|token| Some((*token, self.leases.get(token)?)));
            let leases = leases.try_for_each(|(token, lease)| self.check_lease(token, &lease.value));
            if let Err(violation) = jobs.and(nodes).and(leases) {
                panic!("{violation}");
            }
        }

        pub(crate) fn check_now_and_then(&self) {
            if self.meta.applied.index % FULL_CHECK_INTERVAL == FULL_CHECK_INTERVAL - 1
                && let Err(violation) = self.check()
            {
                panic!("{violation}");
            }
        }
    }
}
