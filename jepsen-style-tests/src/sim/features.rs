//! The features that a seed turns on. Each seed has a random subset (swarm testing), since with everything on at once
//! some features would always mask the faults of others.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::random::Rng;

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        impl Feature {
            pub const ALL: &[Self] = &[$(Self::$name),*];
        }
    };
}

features! {
    /// The last two nodes join late, so a backup may lack them.
    AddedNodes,
    /// Half of the jobs are submitted after the faults, when nothing excuses a wrong decision.
    LateLoad,
    /// A sweep of small tasks competes with a larger job.
    Contest,
    Shares,
    /// Users follow their cancels with a kill.
    Kills,
    Fencing,
    /// Replica n runs on node n.
    ReplicasOnNodes,
    ExtendedLeases,
    UnlimitedLeases,
    NoRequeue,
    LongGrace,
    /// More and larger arrays.
    Sweeps,
    TenantLimits,
    Guarantees,
    Budgets,
    MaxTimeLimits,
    Stalls,
    IdleReclaim,
    Uploads,
    Licenses,
    /// Begin times and deadlines.
    Calendar,
    Dependencies,
    /// Explicit cores, memory and bandwidth.
    Resources,
    RetryOptions,
    /// Programs that cannot be executed, or crash at once.
    BrokenPrograms,
    /// Gangs whose nodes finish at different times.
    UnevenGangs,
    /// Slurm jobs: the script runs on the first node, and the others are only held.
    BatchScripts,
    /// Operators change the policy, tenants and priority classes while jobs run.
    PolicyChanges,
    /// Managed checkpoints.
    Snapshots,
    /// Servers, their clients, and services.
    Services,
    /// The cluster starts at the previous release's feature level, which an operator raises during the faults.
    Upgrade,
    /// Some jobs run for longer than a restore and their lease take.
    LongJobs,
    /// Long jobs read the results of earlier ones, which the nodes copy.
    Inputs,
    /// Jobs have a persistent directory.
    Persist,
    /// Default tenants, limits per user, and a partition that only one tenant may use.
    AccessRules,
    /// A job takes down each node that it runs on.
    NodeCrasher,
    /// Jobs' directories persist by default, and a brief job gets a version only on demand.
    DefaultPersist,
    /// Children and `@now` readers pin the files of running and ended jobs.
    Pins,
    /// Resubmissions continue the runs of earlier jobs.
    Resubmissions,
}

pub fn draw(seed: u64) -> BTreeSet<Feature> {
    let mut rng = Rng::new(seed, 7);
    let permille = rng.pick(&[150, 400, 400, 700]);
    Feature::ALL.iter().copied().filter(|_| rng.chance(permille)).collect()
}
