//! Which nodes a job may use. `selector` reads and checks it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::encoding::extension::Extension;
use crate::id::GpuTypeId;
use crate::record::{Counts, PerGpu, ShareRequest};

/// A machine must pass all conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Selector {
    pub constraint: Constraint,
    /// Only these nodes, by name; empty = all.
    pub only: BTreeSet<String>,
    /// None of these nodes.
    pub without: BTreeSet<String>,
    /// Excludes nodes that lack this user account. `prerequisites` sets it once such a node is known; empty = no
    /// condition.
    #[serde(with = "Extension::<32>")]
    pub account: String,
    /// Devices required on each node, shared by the job's processes there.
    #[serde(with = "Extension::<53>")]
    pub devices: Counts,
    /// Only nodes that run containers, for a job with an image.
    #[serde(with = "Extension::<63>")]
    pub containers: bool,
    /// Excludes nodes reported to lack any of these. Filled in by `prerequisites`.
    #[serde(with = "Extension::<73>")]
    pub things: BTreeSet<String>,
    #[serde(with = "Extension::<109>")]
    pub gpu_memory: GpuMemory,
    /// Only nodes whose agent can unpack an upload.
    #[serde(with = "Extension::<115>")]
    pub uploads: bool,
    /// The job takes only a share of its one GPU, on a node whose agent supports that.
    #[serde(with = "Extension::<123>")]
    pub gpu_share: Option<ShareRequest>,
    /// Only nodes whose agent reports output activity, for a job with a stall timeout.
    #[serde(with = "Extension::<136>")]
    pub activity_reports: bool,
    /// Only nodes whose agent supports `--stall-pattern` and `--stall-file`.
    #[serde(with = "Extension::<154>")]
    pub stated_progress: bool,
    /// Only nodes whose agent can restore a managed checkpoint.
    #[serde(with = "Extension::<169>")]
    pub checkpoints: bool,
    /// Only nodes whose agent supports `--input`.
    #[serde(with = "Extension::<166>")]
    pub inputs: bool,
    /// Only nodes whose agent supports `--persist`.
    #[serde(with = "Extension::<184>")]
    pub persist: bool,
    /// Only nodes whose agent supports `--ready` and `--after ready:JOB`.
    #[serde(with = "Extension::<176>")]
    pub readiness: bool,
    /// The nodes of the job's servers that listen only on loopback. With more than one, no node qualifies.
    #[serde(with = "Extension::<177>")]
    pub server_nodes: BTreeSet<String>,
    /// The job's inputs include tasks of an array, each of which needs a directory of its own.
    #[serde(with = "Extension::<191>")]
    pub task_inputs: bool,
    /// Filled in by `apply`, from the job's tenant and partitions.
    #[serde(with = "Extension::<205>")]
    pub partitions: PartitionAccess,
    /// Only nodes whose agent runs the pinned version of an image that is named by a tag.
    #[serde(with = "Extension::<230>")]
    pub image_pins: bool,
    /// Only nodes whose agent knows runs, parents, pins and read-only inputs.
    #[serde(with = "Extension::<252>")]
    pub file_versions: bool,
    /// Filled in by `apply`, from the site's rules. It excludes no node.
    #[serde(with = "Extension::<274>")]
    pub per_gpu: PerGpu,
}

/// The site's partitions as one job sees them. `denied` and `allowed` are empty if its tenant may use all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartitionAccess {
    /// The nodes of each partition that the tenant may not use, by its name.
    pub denied: BTreeMap<String, Constraint>,
    /// The nodes of the other partitions.
    pub allowed: BTreeSet<Constraint>,
    /// The nodes of each of the job's own partitions, by its name; empty = all nodes.
    #[serde(with = "Extension::<264>")]
    pub own: BTreeMap<String, Constraint>,
}

/// The memory that a job needs on each GPU. `gpu_memory` has the rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GpuMemory {
    /// 0 = no minimum.
    pub min_mib: u64,
    /// The job's GPU types, each with its accepted nominal sizes in GB (empty = any). Filled by `apply`.
    pub sizes: BTreeMap<GpuTypeId, BTreeSet<u16>>,
}

/// Alternatives. In each, all terms must hold; empty = any labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Constraint(pub(crate) Vec<Vec<Term>>);

/// A condition on one label.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Term {
    /// The node has the label, with any value.
    Has(String),
    Is(String, String),
    /// The label has another value, or the node lacks it.
    IsNot(String, String),
}
