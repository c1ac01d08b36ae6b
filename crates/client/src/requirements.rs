//! Changes to a pending job's requirements, for `ares update` and `scontrol update`.

use api_model::request::Gpus;
use proto::{Client, v1};

use crate::exit::Failure;
use crate::job::dependencies;
use crate::values::size_mib;

/// The group of these options in the help.
pub(crate) const WAITING: &str = "Pending jobs only";

#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct Needs {
    /// Total number of GPUs, on as few nodes as possible: a count (8), a range (8..32), or a type and count (h100:8)
    #[arg(long, value_name = "N", conflicts_with = "gpus_per_node", help_heading = WAITING)]
    pub gpus: Option<Gpus>,
    /// Number of GPUs per requested node
    #[arg(long, value_name = "N", help_heading = WAITING)]
    pub gpus_per_node: Option<u32>,
    /// Number of processes (ranks) per node; the node's GPUs are split evenly among them
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), help_heading = WAITING)]
    pub ranks_per_node: Option<u32>,
    /// Acceptable GPU types in order of preference, or `any`
    #[arg(long, value_delimiter = ',', value_name = "TYPE", help_heading = WAITING)]
    pub gpu_type: Vec<String>,
    /// CPU cores per process; 0 restores the default
    #[arg(long, short = 'c', value_name = "N", help_heading = WAITING)]
    pub cores: Option<u32>,
    /// Memory per process, such as 16GiB; `none` restores the default
    #[arg(long, value_name = "SIZE", help_heading = WAITING)]
    pub mem: Option<String>,
    /// Select nodes by label, within the job's partition; '' allows any
    #[arg(long, value_name = "EXPR", help_heading = WAITING)]
    pub constraint: Option<String>,
    /// Replace the job's dependencies, written as in `ares submit --after`; `none` clears them
    #[arg(long, value_delimiter = ',', value_name = "KIND:ID", help_heading = WAITING)]
    pub after: Vec<String>,
}

impl Needs {
    /// The changes common to all selected jobs; `None` if no option is given.
    pub async fn read(&self, client: &Client) -> Result<Option<v1::NewNeeds>, Failure> {
        let (count, types) = match &self.gpus {
            None => (None, &self.gpu_type),
            Some(Gpus::Count(count)) => (Some(*count), &self.gpu_type),
            Some(Gpus::Types(types, count)) if self.gpu_type.is_empty() => (Some(*count), types),
            Some(Gpus::Types(..)) => {
                return Err(Failure::usage("--gpus and --gpu-type both specify GPU types").advise("omit --gpu-type"));
            }
            Some(Gpus::Share(..)) => {
                return Err(Failure::usage("a pending job cannot be changed to a share of a GPU")
                    .advise("cancel it, then use ares resubmit ID with --gpus"));
            }
            Some(Gpus::Machine(node)) => {
                return Err(Failure::usage(format!("--gpus {node:?} is not a number of GPUs")));
            }
        };
        let names = if *types == ["any"] { Vec::new() } else { types.clone() };
        let mem = |size: &str| if ["none", "0"].contains(&size) { Ok(0) } else { size_mib("--mem", size) };
        let needs = v1::NewNeeds {
            gpus: count.map(|count| count.least),
            most_gpus: count.map_or(0, |count| count.most),
            gpus_per_node: self.gpus_per_node,
            ranks_per_node: self.ranks_per_node,
            gpu_types: (!types.is_empty()).then_some(v1::GpuTypes { names }),
            cores_per_rank: self.cores,
            mem_mib_per_rank: self.mem.as_deref().map(mem).transpose()?,
            constraint: self.constraint.clone(),
            labels: Default::default(),
            parents: self.parents(client).await?.map(|after| v1::Parents { after }),
        };
        Ok((needs != v1::NewNeeds::default()).then_some(needs))
    }

    async fn parents(&self, client: &Client) -> Result<Option<Vec<v1::After>>, Failure> {
        match self.after.as_slice() {
            [] => Ok(None),
            [only] if only == "none" => Ok(Some(Vec::new())),
            given => {
                dependencies::resolve_ids(client, given).await?.map_or_else(|| dependencies::parse(given), Ok).map(Some)
            }
        }
    }
}
