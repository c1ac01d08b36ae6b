//! Names and ids of users, GPU types, removed nodes and removed tenants.
//!
//! From level 2 on, the day of each name's last use is kept. A name is forgotten once all jobs in history are younger
//! than that and nothing in memory uses it; a GPU type's number is then free for another type. So the tables of names
//! can't fill up for good.

use std::collections::BTreeSet;

use super::kv::compact;
use crate::command::{Code, Rejection};
use crate::id::*;
use crate::record::*;
use crate::settings::Settings;
use crate::state::{HOUR_MS, State};

const DAY_MS: u64 = 24 * HOUR_MS;
/// Names forgotten at one time, once an hour.
const MAX_NAMES_PER_SWEEP: usize = 10_000;
/// Jobs in memory to search for uses of a name. If more are old enough to use it, no name is forgotten this time.
const MAX_JOBS_SCANNED: usize = 100_000;
/// GPU types reserved for nodes: submissions can't use up the ids, so new nodes can always join.
pub(super) const GPU_TYPES_RESERVED_FOR_NODES: u16 = 1_024;
pub(super) const MAX_GPU_TYPE_BYTES: usize = 64;

/// Whether this is a valid name of a GPU type, tenant, priority or reservation.
pub(crate) fn is_slug(name: &str) -> bool {
    (1..=MAX_GPU_TYPE_BYTES).contains(&name.len())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-'))
}

/// The rule that the name of a tenant, priority class, partition or reservation breaks, if any. From level 3 on, sites
/// can keep the names that they had in Slurm.
pub(crate) fn broken_name_rule(state: &State, name: &str) -> Option<&'static str> {
    if state.meta.level < 3 {
        return (!is_slug(name)).then_some("1 to 64 of a-z 0-9 . _ -");
    }
    (!is_slug(&name.to_ascii_lowercase().replace('@', "-"))).then_some("1 to 64 of a-z A-Z 0-9 . _ - @")
}

impl State {
    /// The id of a user name; a new name gets a new id. Ids are never reused.
    pub(crate) fn intern_user(&mut self, name: &str) -> UserId {
        let known = self.index.user_by_name.get(name).copied();
        let id = known.unwrap_or(UserId(self.meta.next_user));
        if known.is_none() {
            self.meta.next_user = self.meta.next_user.saturating_add(1);
            self.names.insert(NameKey::User(id), name.to_owned());
            self.index.user_by_name.insert(name.to_owned(), id);
        }
        self.note_use(NameKey::User(id));
        id
    }

    pub fn gpu_type(&self, name: &str) -> Option<GpuTypeId> {
        self.index.gpu_type_by_name.get(name).copied()
    }

    /// The id of a GPU type; a new type gets a new id. The caller checks with [`State::gpu_types_left`] that there is
    /// room.
    pub(crate) fn intern_gpu_type(&mut self, name: &str) -> GpuTypeId {
        let known = self.gpu_type(name);
        let id = known.unwrap_or_else(|| {
            let number = self.next_gpu_type();
            self.meta.next_gpu_type = number.saturating_add(1);
            GpuTypeId::named(name, number)
        });
        if known.is_none() {
            self.names.insert(NameKey::GpuType(id), name.to_owned());
            self.index.gpu_type_by_name.insert(name.to_owned(), id);
        }
        self.note_use(NameKey::GpuType(id));
        id
    }

    /// The number of a new type; from level 2 on, numbers of forgotten types are used again.
    fn next_gpu_type(&self) -> u16 {
        let (next, last) = (self.meta.next_gpu_type, GpuTypeId::MAX_COUNT - 1);
        if self.meta.level < 2 {
            return next;
        }
        let is_free =
            |number: &u16| GpuTypeId::both(*number).iter().all(|id| !self.names.contains(&NameKey::GpuType(*id)));
        (next..=last).chain(1..next).find(is_free).unwrap_or(next)
    }

    /// Refuses names that would exceed the number of GPU types, of which `for_others` stay reserved.
    pub(crate) fn gpu_types_left<'a>(
        &self,
        names: impl Iterator<Item = &'a str>,
        for_others: u16,
    ) -> Result<(), Rejection> {
        let fresh: BTreeSet<&str> = names.filter(|name| self.gpu_type(name).is_none()).collect();
        if fresh.is_empty() {
            return Ok(());
        }
        let left = if self.meta.level < 2 {
            usize::from(GpuTypeId::MAX_COUNT.saturating_sub(self.meta.next_gpu_type))
        } else {
            let all = NameKey::GpuType(GpuTypeId(0))..=NameKey::GpuType(GpuTypeId(u16::MAX));
            usize::from(GpuTypeId::MAX_COUNT - 1 - for_others).saturating_sub(self.names.range(all).count())
        };
        if fresh.len() > left {
            let detail = format!("{} new GPU types, {left} can still be named", fresh.len());
            return Err(Rejection::new(Code::Limit, detail));
        }
        Ok(())
    }

    /// Notes that the name was used today: by a new record, or because its subject was removed.
    pub(crate) fn note_use(&mut self, key: NameKey) {
        if self.meta.level < 2 {
            return;
        }
        // The command that uses the name gets the next revision.
        let rev = Revision(self.meta.rev.0.saturating_add(1));
        let use_now = LastUse { day: day(self.meta.clock_ms), rev };
        let before = self.last_use.get(&key).map(|last| last.day);
        if before == Some(use_now.day) {
            return;
        }
        if let Some(before) = before {
            self.index.last_use.remove(&(before, key));
        }
        self.index.last_use.insert((use_now.day, key));
        self.last_use.insert(key, use_now);
    }

    /// Raises the cluster's level to that of an entry. At level 2, the limits rise and the last uses of names begin to
    /// be kept. At level 5, the limits of checkpoints rise, and services begin to record that they have worked. At level 6,
    /// uploads are kept for longer.
    pub(super) fn raise_level(&mut self, level: u16) {
        let before = self.meta.level;
        self.meta.level = before.max(level);
        if before < 5 && level >= 5 {
            self.meta.settings.planning.checkpoints.raise();
            self.mark_working_services();
        }
        if before < 6 && level >= 6 {
            self.meta.settings.planning.uploads.raise();
        }
        if before < 7 && level >= 7 {
            self.migrate_settings();
            self.migrate_partition_labels();
        }
        if before >= 2 || level < 2 {
            return;
        }
        self.meta.settings.raise();
        let removed = self.tenants.iter().filter(|(_, tenant)| tenant.removed).map(|(id, _)| NameKey::Tenant(*id));
        let all: Vec<NameKey> = self.names.iter().map(|(key, _)| *key).chain(removed).collect();
        all.into_iter().for_each(|key| self.note_use(key));
    }

    /// The name of this id is still known.
    pub(crate) fn is_named(&self, key: NameKey) -> bool {
        match key {
            NameKey::Tenant(id) => self.tenants.contains(&id),
            NameKey::Node(id) => self.nodes.contains(&id) || self.names.contains(&key),
            NameKey::User(_) | NameKey::GpuType(_) => self.names.contains(&key),
        }
    }
}

/// Nodes in the cluster.
const MAX_NODES: u32 = 32_768;
/// Nodes in one gang.
pub const MAX_GANG_NODES: u32 = 4_096;

impl Settings {
    /// Raises the first release's limits to those of level 2, unless an operator set others.
    fn raise(&mut self) {
        let released = Settings::default();
        if self.nodes == released.nodes {
            self.nodes = MAX_NODES;
        }
        if self.parts_per_lease == released.parts_per_lease {
            self.parts_per_lease = MAX_GANG_NODES;
        }
    }
}

/// Forgets unused names, once an hour of cluster time. `before_ms` is the clock at the previous entry.
pub(super) fn forget_unused(state: &mut State, before_ms: u64) {
    if state.meta.level < 2 || before_ms / HOUR_MS == state.meta.clock_ms / HOUR_MS {
        return;
    }
    let kept_ms = state.meta.clock_ms.saturating_sub(state.meta.settings.history_keep_ms);
    let oldest_ms = state.buckets.iter().map(|(_, bucket)| bucket.oldest_ms).min().unwrap_or(kept_ms).min(kept_ms);
    let first_kept = day(oldest_ms);
    let idle = state.index.last_use.iter().take_while(|(last, _)| *last < first_kept).take(MAX_NAMES_PER_SWEEP);
    let idle: Vec<(u32, NameKey)> = idle.copied().collect();
    let Some((last, _)) = idle.last().copied() else { return };
    let Some(named) = named_in_memory(state, last) else { return };
    for (_, key) in idle {
        if named.contains(&key) {
            state.note_use(key);
        } else {
            forget(state, key);
        }
    }
}

fn forget(state: &mut State, key: NameKey) {
    if let Some(last) = state.last_use.remove(&key) {
        state.index.last_use.remove(&(last.day, key));
        // Earlier events may use the name, so no watch may begin there.
        let _ = compact::apply(state, last.rev.min(state.meta.rev));
    }
    let name = state.names.remove(&key).map(|name| (*name).clone()).unwrap_or_default();
    match key {
        NameKey::User(_) => drop(state.index.user_by_name.remove(&name)),
        NameKey::GpuType(_) => drop(state.index.gpu_type_by_name.remove(&name)),
        NameKey::Node(id) => drop(state.index.removed_nodes.remove(&(name, id))),
        NameKey::Tenant(id) => drop(state.tenants.remove(&id)),
    }
}

/// Names used by jobs submitted up to this day, and by all other records. `None` if there are too many such jobs.
fn named_in_memory(state: &State, last: u32) -> Option<BTreeSet<NameKey>> {
    let mut named = BTreeSet::new();
    for (nth, (id, job)) in state.jobs.iter().enumerate() {
        let job = &job.value;
        if day(job.submitted_clock_ms) > last {
            break;
        }
        if nth >= MAX_JOBS_SCANNED {
            return None;
        }
        named.extend(names_of(job, state.tasks.get(&TaskKey::only(*id)).map(|task| &task.value)));
    }
    let amounts = state.leases.iter().map(|(_, lease)| &lease.value.amounts);
    let amounts = amounts.chain(state.claims.iter().map(|(_, claim)| &claim.amounts));
    let tenants = || state.tenants.iter().map(|(_, tenant)| tenant);
    let amounts = amounts.chain(tenants().flat_map(|tenant| [&tenant.used, &tenant.used_at_change]));
    let types = amounts.flat_map(|amounts| amounts.gpu_milli.keys().chain(amounts.blocked_milli.keys()));
    let types = types.chain(tenants().flat_map(|tenant| tenant.policy.guaranteed.keys()));
    let types = types.chain(tenants().flat_map(|tenant| tenant.policy.limit.by_type.keys()));
    let types = types.chain(state.nodes.iter().flat_map(|(_, node)| node.value.gpus.iter().map(|gpu| &gpu.gpu_type)));
    named.extend(types.map(|id| NameKey::GpuType(*id)));
    named.extend(tenants().filter_map(|tenant| tenant.parent).map(NameKey::Tenant));
    named.extend(state.priorities.iter().flat_map(|(_, class)| &class.tenants).map(|id| NameKey::Tenant(*id)));
    named.extend(state.runs.iter().map(|(id, _)| NameKey::User(*id)));
    for (_, window) in state.reservations.iter() {
        if let ReservationPurpose::Jobs { tenants, users } = &window.whom {
            named.extend(tenants.iter().map(|id| NameKey::Tenant(*id)));
            named.extend(users.iter().map(|id| NameKey::User(*id)));
        }
    }
    Some(named)
}

fn day(clock_ms: u64) -> u32 {
    u32::try_from(clock_ms / DAY_MS).unwrap_or(u32::MAX)
}
