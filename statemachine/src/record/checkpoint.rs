//! Managed checkpoints. The state lists them, and the nodes store their bytes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use vocabulary::checkpoint::MAX_SNAPSHOT_BYTES;

use crate::encoding::extension::Extension;
use crate::id::{JobId, NodeId, Token};
use crate::record::nodes::selector::Constraint;

/// The managed checkpoints of one job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointSet {
    pub user: String,
    /// The job's array and its index there, or the job itself and 0.
    pub task: (JobId, u32),
    /// Oldest first.
    pub versions: Vec<CheckpointVersion>,
    /// Versions up to this one are never added again, so that a node's report cannot revive a deleted one.
    pub watermark: VersionId,
    /// The watermark when all versions were last discarded.
    pub discarded: VersionId,
    /// An adopted attempt's first request after a restore from a backup. The nodes may still report older versions.
    pub first_since_restore: VersionId,
    pub restore: Option<VersionRestore>,
    /// Why the newest version was dropped; empty = it was not.
    pub warning: String,
    /// Cluster time at which the job was found to have ended or, from level 6 on, to be a pinned input.
    pub ended_ms: Option<u64>,
    /// The sequence number of each node's newest merged report.
    pub reports: BTreeMap<NodeId, u64>,
    /// Where copies may go. It is kept here because the job's record is archived before its checkpoints expire.
    /// `None` = not known, and no further copy is made.
    #[serde(with = "Extension::<182>")]
    pub allowed_nodes: Option<NodeFilter>,
    /// The job's persistent directory, relative to its work directory; empty = it has none.
    #[serde(with = "Extension::<188>")]
    pub persist: String,
    /// The nodes of the last attempt that ended, while no synced version has the persistent directory as that attempt
    /// left it. Only their work directories have those files.
    #[serde(with = "Extension::<207>")]
    pub uncopied: BTreeSet<NodeId>,
    /// Set if this is a [pin](crate::files::pins), and not the set of a job. `persist` is then the pinned path.
    #[serde(with = "Extension::<241>")]
    pub pin: Option<Pin>,
    /// The last attempt's files are intact on its nodes, but could not be saved. The job is held, so that it does not
    /// lose them by resuming from an older version.
    #[serde(with = "Extension::<242>")]
    pub is_unsaved: bool,
    /// The job has ended, and a low disk has given up a second copy. None is made again.
    #[serde(with = "Extension::<243>")]
    pub keeps_one_copy: bool,
}

/// Whose files a pin has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    pub job: JobId,
    /// It is a copy of the ended job's results, and stays as long as they do. Any other pin stays for its readers.
    pub is_final: bool,
}

/// A job's `--constraint`, `--nodelist` and `--exclude`, and the partitions that it may use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFilter {
    pub constraint: Constraint,
    /// Empty = all nodes.
    pub only: BTreeSet<String>,
    pub without: BTreeSet<String>,
    /// The node's agent must support `--persist`.
    pub persist: bool,
    pub partitions: crate::nodes::selector::PartitionAccess,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VersionId {
    pub token: Token,
    pub sequence: u64,
}

/// One saved version of a checkpoint.
pub type CheckpointVersion = Snapshot;

/// Use [`CheckpointVersion`]. This is the name under which the table of extension fields lists the struct.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub id: VersionId,
    pub attempt: u32,
    /// The recorded checkpoint, relative to the work directory. A version that Ares took by itself has that of its
    /// predecessor, or none.
    pub path: String,
    pub step: u64,
    pub wall_ms: i64,
    /// The node on which the job waits for the version. `None` once that node has confirmed that the job waited until
    /// every shard was captured.
    pub caller: Option<NodeId>,
    /// Every shard has had enough copies at some time, so older versions are obsolete.
    pub was_durable: bool,
    /// It predates a restore from a backup, so it may have been durable, and its holders may be wrong. No copy of it is
    /// deleted until a newer version is durable.
    pub is_recovered: bool,
    /// By node rank.
    pub shards: Vec<Shard>,
    /// Set if it has the job's persistent directory.
    #[serde(with = "Extension::<185>")]
    pub persist: Option<PersistTrigger>,
    /// The paths that `ares rm` has removed since. Its copies still have them, so readers must skip them.
    #[serde(with = "Extension::<223>")]
    pub removed: BTreeSet<String>,
}

/// Why a persistent directory was captured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PersistTrigger {
    /// The job recorded a checkpoint.
    Request,
    /// An agent found the directory changed and quiet.
    Interval,
    /// The attempt has ended.
    Exit,
    /// Another job reads the version's path, which is all that it has.
    Pin,
}

/// One node's files in a version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    pub content: ShardContent,
    pub holders: BTreeSet<NodeId>,
    /// The node that is to make the next copy: by capturing a pending shard, or by pulling a sealed one.
    pub target: Option<NodeId>,
    /// Targets that failed. They are eligible again at the cluster time `retry_ms`.
    pub failed: BTreeSet<NodeId>,
    pub retry_ms: u64,
    /// The last target's error, until a copy succeeds.
    pub error: String,
    /// Counts reports of corruption. Each makes the holders verify their copies.
    pub audits: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardContent {
    #[default]
    Pending,
    /// The node did not have the path.
    Empty,
    /// Copied out of the work directory.
    Captured { bytes: u64 },
    /// Also hashed and synced.
    Sealed { bytes: u64, digest: [u8; 32] },
}

/// The version that the job's latest attempt starts from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRestore {
    pub token: Token,
    pub version: VersionId,
    pub path: String,
    /// Describes a fallback; empty = this was the newest version.
    pub notice: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointLimits {
    /// Of one version, with all its shards.
    pub max_mib: u64,
    /// Of the newest versions of all of a user's jobs.
    pub quota_mib: u64,
}

/// The default from level 5 on.
const QUOTA_BYTES: u64 = 4096 << 30;

/// The defaults of level 4. They are part of the stored format, since an extension field omits them.
impl Default for CheckpointLimits {
    fn default() -> Self {
        Self { max_mib: 50 << 10, quota_mib: 500 << 10 }
    }
}

impl CheckpointLimits {
    /// Moves the limits that the site has left at the defaults of level 4 to those of level 5.
    pub(crate) fn raise(&mut self) {
        let released = Self::default();
        if self.max_mib == released.max_mib {
            self.max_mib = MAX_SNAPSHOT_BYTES >> 20;
        }
        if self.quota_mib == released.quota_mib {
            self.quota_mib = QUOTA_BYTES >> 20;
        }
    }

    pub fn max_bytes(self) -> u64 {
        self.max_mib.saturating_mul(1 << 20)
    }

    pub fn quota_bytes(self) -> u64 {
        self.quota_mib.saturating_mul(1 << 20)
    }
}

impl CheckpointSet {
    /// The job whose files the set with this key has.
    pub fn job(&self, key: JobId) -> JobId {
        self.pin.map_or(key, |pin| pin.job)
    }

    /// The copies that each shard should have.
    pub fn wanted_copies(&self) -> usize {
        if self.keeps_one_copy { 1 } else { crate::files::versions::COPIES }
    }

    /// Whether its persistent directory or pinned path has all of this path.
    pub fn covers(&self, path: &str) -> bool {
        let path = std::path::Path::new(path);
        !self.persist.is_empty()
            && (self.persist == "." || path.strip_prefix(".").unwrap_or(path).starts_with(&self.persist))
    }

    /// The confirmed versions, newest first.
    pub fn saved(&self) -> impl DoubleEndedIterator<Item = &CheckpointVersion> {
        self.versions.iter().rev().filter(|version| !version.is_in_progress())
    }

    /// The version after an attempt's exit, while a node has yet to capture its shard.
    pub fn pending_exit(&self) -> Option<&CheckpointVersion> {
        self.versions.iter().find(|version| version.is_pending_exit())
    }

    /// The newest version that has had enough copies.
    pub fn durable(&self) -> Option<&CheckpointVersion> {
        self.saved().find(|version| version.was_durable)
    }

    /// Whether the latest attempt started from an older version than this one of an earlier attempt.
    pub fn was_skipped(&self, id: VersionId) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.version < id && id.token < restore.token)
    }

    pub fn get(&self, id: VersionId) -> Option<&CheckpointVersion> {
        self.versions.iter().find(|version| version.id == id)
    }

    /// Whether this report of the node, or a newer one, has been merged.
    pub(crate) fn has_merged(&self, node: NodeId, sequence: u64) -> bool {
        self.reports.get(&node).is_some_and(|newest| *newest >= sequence)
    }

    /// Whether this version has the persistent directory as the last attempt that ran left it. The watermark records
    /// that attempt's exit even if its version was given up.
    pub fn is_final(&self, version: &CheckpointVersion) -> bool {
        version.persist == Some(PersistTrigger::Exit) && version.id >= self.watermark
    }

    /// Holders, targets and the nodes with uncopied files, with repetitions.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let shards = self.versions.iter().flat_map(|version| &version.shards);
        let of_shards = shards.flat_map(|shard| shard.holders.iter().copied().chain(shard.target));
        of_shards.chain(self.uncopied.iter().copied())
    }
}

impl CheckpointVersion {
    /// Whether the job did not ask for it.
    pub fn is_automatic(&self) -> bool {
        matches!(self.persist, Some(PersistTrigger::Interval | PersistTrigger::Exit))
    }

    /// Whether the nodes have yet to capture it, on the leader's order: after an exit, or for a pin.
    pub fn is_pending_exit(&self) -> bool {
        matches!(self.persist, Some(PersistTrigger::Exit | PersistTrigger::Pin))
            && !self.is_recovered
            && !self.is_captured()
    }

    /// Whether it cannot be restored yet, and may still be given up.
    pub fn is_in_progress(&self) -> bool {
        self.caller.is_some() || self.is_pending_exit()
    }

    /// What messages call it.
    pub fn name(&self) -> &str {
        if self.is_automatic() || self.path.is_empty() { "the persistent directory" } else { &self.path }
    }

    pub fn bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.content.bytes()).fold(0, u64::saturating_add)
    }

    pub fn is_captured(&self) -> bool {
        self.shards.iter().all(|shard| shard.content != ShardContent::Pending)
    }

    pub fn nonempty_shards(&self) -> impl Iterator<Item = &Shard> {
        self.shards.iter().filter(|shard| shard.content != ShardContent::Empty)
    }

    /// The sealed copies on the given nodes, of the shard that has the fewest.
    pub fn copies(&self, counts: impl Fn(NodeId) -> bool) -> usize {
        let copies =
            |shard: &Shard| shard.holders.iter().filter(|node| shard.content.is_sealed() && counts(**node)).count();
        self.nonempty_shards().map(copies).min().unwrap_or(0)
    }
}

impl ShardContent {
    pub fn bytes(self) -> u64 {
        match self {
            Self::Pending | Self::Empty => 0,
            Self::Captured { bytes } | Self::Sealed { bytes, .. } => bytes,
        }
    }

    pub fn is_sealed(self) -> bool {
        matches!(self, Self::Sealed { .. })
    }
}
