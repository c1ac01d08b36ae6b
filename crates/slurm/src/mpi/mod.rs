//! `srun --mpi`: the process management interfaces through which the ranks of an MPI program find each other.

mod foreign_connections;
pub mod messages;
pub mod pmi;
mod pmi_wire;
pub mod pmix;
mod pmix_ffi;
pub mod uplink;

use serde::{Deserialize, Serialize};

use crate::error::SlurmError;
use crate::options::getopt::Line;

/// The output of `--mpi=list`.
pub const TYPES: &str = "MPI plugin types are...\n\tnone\n\tpmi2\n\tpmix";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mpi {
    /// PMI-1 and PMI-2.
    Pmi,
    /// PMIx as well. An MPICH that was built without it still finds its peers.
    Pmix,
}

impl Mpi {
    pub fn parse(line: &Line) -> Result<Option<Self>, SlurmError> {
        let is_versioned = |name: &str| name.strip_prefix("pmix_v").is_some_and(|rest| rest.parse::<u8>().is_ok());
        match line.value("mpi") {
            None | Some("none" | "list" | "openmpi") => Ok(None),
            Some("pmi2") => Ok(Some(Self::Pmi)),
            Some(name) if name == "pmix" || is_versioned(name) => Ok(Some(Self::Pmix)),
            Some(name) => Err(SlurmError::new(format!("Invalid MPI type {name:?}: --mpi takes none, pmi2 or pmix"))),
        }
    }
}

/// The tasks of a step: `MPI_COMM_WORLD`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct World {
    /// The PMIx namespace and the name of the PMI key-value store. It is random, and PMIx clients must know it.
    pub name: String,
    pub nodes: Vec<Node>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    pub ranks: Vec<u32>,
}

impl World {
    pub fn size(&self) -> u32 {
        self.nodes.iter().map(|node| node.ranks.len() as u32).sum()
    }

    pub fn node_of(&self, rank: u32) -> Option<usize> {
        self.nodes.iter().position(|node| node.ranks.contains(&rank))
    }

    #[cfg(test)]
    pub fn with_ranks(ranks: &[&[u32]]) -> Self {
        let node = |(index, ranks): (usize, &&[u32])| Node { name: format!("n{index}"), ranks: ranks.to_vec() };
        Self { name: "world".into(), nodes: ranks.iter().enumerate().map(node).collect() }
    }
}
