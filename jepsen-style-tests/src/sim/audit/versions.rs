//! Once a job has heard that a checkpoint is durable, that one or a newer one survives the loss of any one node
//! (`checkpoint_survives`), and the job resumes from it (`resumes_from_newest`). Drains, clean reboots and removals cost it
//! no save at all (`orderly_keeps_newest`), and neither do short outages of agents (`outage_keeps_newest`). Nodes keep
//! nothing that a durable checkpoint has superseded (`disk_bounded`).

use std::collections::{BTreeMap, BTreeSet};

use gpu_agent::agent::files::versions::core::{Key, key_of};
use job_runtime::checkpoint_log::Response;
use proto::v1;
use statemachine::{JobId, State, Token};

use crate::sim::coverage::{DEFAULT_RESTORED, DIRECTORY_RESTORED, VERSION_RESTORED};
use crate::sim::faults::maintenance::ORDERLY;
use crate::sim::model::versions::SHARD_BYTES;
use crate::sim::world::World;

/// The kinds of fault that silence an agent for under a minute, and leave its disk as it is.
pub const SHORT_OUTAGES: [&str; 4] = ["crash_agent", "pause_agent", "mute_agent", "deaf_agent"];

/// A version's token and sequence number.
pub(super) type Id = (u64, u64);

#[derive(Default)]
pub struct VersionLedger {
    jobs: BTreeMap<u64, JobLedger>,
    /// Jobs to check at the next entry.
    changed: BTreeSet<u64>,
    /// By job, the newest token at the time of its last accepted removal.
    pub removed: BTreeMap<u64, u64>,
}

#[derive(Debug, Default)]
struct JobLedger {
    durable: Option<Id>,
    /// The newest version that the job was told is saved.
    saved: Option<Id>,
    /// Like `saved`, without what a node saved while it was cut off. The replicas cannot wait for such a version.
    acknowledged: Option<Id>,
    /// The number of shards of each version.
    counts: BTreeMap<Id, u32>,
    /// The nodes that sealed a copy and did not delete it. Copies that a fault destroyed still count.
    holders: BTreeMap<Key, BTreeSet<usize>>,
    empty: BTreeSet<Key>,
    /// The job ended or was released to start over, which a restore from a backup cannot undo on the nodes.
    is_abandoned: bool,
}

impl JobLedger {
    /// Whether the durable version or a newer one has only shards that pass the test.
    fn has_version(&self, test: impl Fn(&Key) -> bool) -> bool {
        let mut recent = self.counts.iter().filter(|(id, _)| Some(**id) >= self.durable);
        recent.any(|(id, count)| {
            (0..*count).map(|index| (id.0, id.1, index)).all(|key| self.empty.contains(&key) || test(&key))
        })
    }
}

impl VersionLedger {
    fn change(&mut self, job: u64) -> &mut JobLedger {
        self.changed.insert(job);
        self.jobs.entry(job).or_default()
    }

    fn promised(&self, job: u64) -> Option<&JobLedger> {
        self.jobs.get(&job).filter(|ledger| ledger.durable.is_some() && !ledger.is_abandoned)
    }

    pub fn durable(&self, job: u64) -> Option<Id> {
        self.promised(job)?.durable
    }

    pub fn note_copy(&mut self, agent: usize, shard: &v1::Shard) {
        let (ledger, key) = (self.change(shard.job_id), key_of(shard));
        ledger.counts.insert((key.0, key.1), shard.count);
        ledger.empty.extend(shard.is_empty.then_some(key));
        ledger.holders.entry(key).or_default().extend((!shard.digest.is_empty()).then_some(agent));
    }

    pub fn note_deletion(&mut self, agent: usize, shard: &v1::Shard) {
        self.change(shard.job_id).holders.entry(key_of(shard)).or_default().remove(&agent);
    }

    pub fn note_response(&mut self, request: &v1::Shard, response: &Response, is_connected: bool) {
        if matches!(response, Response::Saved { .. } | Response::Degraded { .. } | Response::Durable { .. }) {
            let (ledger, (token, sequence, _)) = (self.jobs.entry(request.job_id).or_default(), key_of(request));
            ledger.saved = ledger.saved.max(Some((token, sequence)));
            ledger.acknowledged = ledger.acknowledged.max(is_connected.then_some((token, sequence)));
        }
        if matches!(response, Response::Durable { warning } if warning.is_empty()) {
            let (ledger, (token, sequence, _)) = (self.change(request.job_id), key_of(request));
            ledger.durable = ledger.durable.max(Some((token, sequence)));
        }
    }

    /// An attempt with a persistent directory has started. In an orderly cluster, its successor finds all that it wrote.
    ///
    /// A brief attempt that is lost with its lease reports no files, so a default does not cover outages.
    pub fn note_start(&mut self, job: u64, token: u64, persists_by_default: bool) {
        let ledger = self.jobs.entry(job).or_default();
        ledger.saved = ledger.saved.max(Some((token, u64::MAX)));
        if !persists_by_default {
            ledger.acknowledged = ledger.acknowledged.max(Some((token, u64::MAX)));
        }
    }

    /// The job's user has removed all that it has saved so far.
    pub fn forget(&mut self, job: u64) {
        if let Some(ledger) = self.jobs.get_mut(&job) {
            (ledger.is_abandoned, ledger.saved, ledger.acknowledged) = (true, None, None);
        }
    }

    pub fn abandon(&mut self, job: JobId) {
        self.jobs.entry(job.0).and_modify(|ledger| ledger.is_abandoned = true);
    }
}

/// Whether the site's limits may refuse the save after an exit, whatever the faults.
pub(super) fn has_small_limit(state: &State) -> bool {
    let limits = state.meta.settings.planning.checkpoints;
    limits.max_bytes().min(limits.quota_bytes()) < 100 * SHARD_BYTES
}

impl World {
    pub(super) fn audit_versions(&mut self, state: &State) {
        for job in std::mem::take(&mut self.audit.versions.changed) {
            if let Some(ledger) = self.audit.versions.promised(job)
                && state.jobs.get(&JobId(job)).is_some_and(|job| job.value.ended.is_none())
                && !ledger.has_version(|key| {
                    ledger.holders.get(key).is_some_and(|holders| self.count_copies(key, holders) >= 2)
                })
            {
                self.violate("checkpoint_survives", format!("job {job} has {ledger:?}"));
            }
        }
    }

    /// A disk that is put back may bring a deleted copy back.
    fn count_copies(&self, key: &Key, holders: &BTreeSet<usize>) -> usize {
        let is_sealed = |agent: &usize| {
            self.nodes[*agent].disk.versions.copies.get(key).is_some_and(|(copy, _)| !copy.digest.is_empty())
        };
        (0..self.nodes.len()).filter(|agent| holders.contains(agent) || is_sealed(agent)).count()
    }

    /// `token` was just granted to the job.
    pub(super) fn audit_restore_choice(&mut self, state: &State, job: JobId, token: Token) {
        let chosen = state.version_restore(job, token).map(|it| (it.version.token.0, it.version.sequence));
        if chosen.is_some_and(|(_, sequence)| sequence == u64::MAX) {
            self.sometimes.hit(DIRECTORY_RESTORED);
            if state.body(job).is_some_and(|body| body.persists_by_default) {
                self.sometimes.hit(DEFAULT_RESTORED);
            }
        }
        let ledger = self.audit.versions.jobs.get(&job.0);
        let (saved, acknowledged) = ledger.map_or((None, None), |ledger| (ledger.saved, ledger.acknowledged));
        let has_only = |kinds: &[&str]| self.took.keys().all(|kind| kinds.contains(kind));
        let (is_orderly, has_only_outages) = (has_only(&ORDERLY), has_only(&SHORT_OUTAGES));
        let detail = |newest| format!("token {token} of job {job} restores {chosen:?}, not {newest:?}");
        if chosen < saved && is_orderly && !has_small_limit(state) {
            self.violate("orderly_keeps_newest", detail(saved));
        } else if chosen < acknowledged && has_only_outages && !has_small_limit(state) {
            self.violate("outage_keeps_newest", detail(acknowledged));
        }
        let Some(ledger) = self.audit.versions.promised(job.0) else { return };
        if chosen < ledger.durable && !(self.restores > 0 && self.has_lost_records()) {
            self.violate("resumes_from_newest", format!("token {token} of job {job} restores {chosen:?}: {ledger:?}"));
        }
    }

    /// The agent has just acted on the reply to `sent`. `durable` is what its jobs had been told before that sync, and
    /// `running` are the copies that it cannot delete yet.
    pub(crate) fn audit_disk_use(
        &mut self,
        agent: usize,
        sent: &v1::SyncCheckpointsRequest,
        durable: &BTreeMap<u64, Id>,
        running: &BTreeSet<Key>,
    ) {
        // A restored cluster may not know yet what is durable.
        if self.restores > 0 {
            return;
        }
        let disk = &self.nodes[agent].disk.versions;
        let superseded_copy = sent.copies.iter().find(|copy| {
            let key = key_of(copy);
            durable.get(&copy.job_id).is_some_and(|durable| (key.0, key.1) < *durable)
                && disk.copies.contains_key(&key)
                && !running.contains(&key)
                && !self.audit.files.shared.contains(&(key.0, key.1))
                && !self.is_chosen_for_restore(JobId(copy.job_id), (key.0, key.1))
        });
        let superseded_directory = sent.directories.iter().find(|directory| {
            durable.get(&directory.job_id).is_some_and(|durable| directory.token < durable.0)
                && !directory.awaits_capture
                && self.audit.versions.promised(directory.job_id).is_some()
                && disk.directories.get(&directory.token) == Some(directory)
        });
        if superseded_copy.is_some() || superseded_directory.is_some() {
            let detail =
                format!("n{agent} keeps {superseded_copy:?} and {superseded_directory:?}, despite {durable:?}");
            self.violate("disk_bounded", detail);
        }
    }

    /// An attempt that fell back to an older checkpoint may still be reading it when the newer one becomes durable.
    fn is_chosen_for_restore(&self, job: JobId, id: Id) -> bool {
        let mut restores = self.replicas.iter().filter_map(|it| it.state.checkpoints.get(&job)?.restore.as_ref());
        restores.any(|restore| (restore.version.token.0, restore.version.sequence) == id)
    }

    pub(crate) fn audit_restored_shards(&mut self, token: u64, shards: &[v1::Shard]) {
        self.sometimes.hit(VERSION_RESTORED);
        if shards.is_empty() || shards.iter().any(|shard| shard.bytes != SHARD_BYTES) {
            self.violate("checkpoint_survives", format!("token {token} restores a torn snapshot: {shards:?}"));
        }
    }

    /// After the faults, `why` says that the job has no checkpoint left.
    pub(crate) fn audit_unavailable(&mut self, job: JobId) {
        let exists = |key: &Key| self.nodes.iter().any(|it| it.up && it.disk.versions.copies.contains_key(key));
        if let Some(ledger) = self.audit.versions.promised(job.0).filter(|ledger| ledger.has_version(exists)) {
            self.violate("checkpoint_survives", format!("job {job} cannot resume, but has {ledger:?}"));
        }
    }

    /// A user has released the job or array, which starts over if it has no reachable checkpoint.
    pub(super) fn note_release(&mut self, state: &State, released: JobId) {
        let sets = state.checkpoints.iter().filter(|(job, set)| [**job, set.task.0].contains(&released));
        sets.filter(|(_, set)| set.versions.is_empty()).for_each(|(job, _)| self.audit.versions.abandon(*job));
    }
}
