//! The parameters that a seed determines besides its faults: cluster size, workload and clock rates.

use std::collections::BTreeSet;

use super::features::{self, Feature};
use super::model::upgrade::Upgrade;
use super::random::Rng;

/// The derived options of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    pub seed: u64,
    pub replicas: usize,
    pub agents: usize,
    pub jobs: usize,
    pub gpus: usize,
    /// Length of the safety phase, in ms.
    pub safety_ms: u64,
    /// Faults and submissions come within this time.
    pub busy_ms: u64,
    /// Lease of the jobs, in ms.
    pub ttls_ms: [u64; 2],
    /// Mean message latency, in us.
    pub way_us: u64,
    /// Maximum clock drift, in ppm. Any two clocks differ in rate by at most 1 %.
    pub drift_ppm: u64,
    /// Ranks are contained only by process groups.
    pub weak: bool,
    /// A minority of the replicas stays away in the liveness phase.
    pub stays_broken: bool,
    /// Entries after which a replica takes a snapshot, and behind which it needs one.
    pub snapshot_every: u64,
    /// How long request ids are kept, in ms; runs that outlive it send old ones again.
    pub request_keep_ms: u64,
    pub features: BTreeSet<Feature>,
    /// Followers apply entries only when their state is needed, which saves time but compares fewer digests.
    pub lazy_followers: bool,
    pub upgrade: Upgrade,
}

impl Setup {
    /// `seconds`: of the safety phase; `None` = 60, and 900 for every sixteenth seed, so that request ids grow old.
    pub fn from_seed(seed: u64, seconds: Option<u64>) -> Self {
        Self::with_features(seed, seconds, features::draw(seed))
    }

    pub fn with_features(seed: u64, seconds: Option<u64>, features: BTreeSet<Feature>) -> Self {
        // Faults coincide more often in a small cluster.
        let is_small = !features.is_empty() && !seed.is_multiple_of(32);
        let (agents, jobs) = if is_small { (9, 80) } else { (20, 200) };
        let mut rng = Rng::new(seed, 1);
        let long = rng.chance(60);
        let safety_ms = seconds.map_or(if long { 900_000 } else { 60_000 }, |seconds| seconds * 1_000);
        let busy_ms = safety_ms.min(60_000);
        let upgrade = match features.contains(&Feature::Upgrade) {
            true => Upgrade::draw(&mut Rng::new(seed, 30), busy_ms),
            false => Upgrade::NONE,
        };
        Self {
            seed,
            replicas: rng.pick(&[3, 3, 3, 4, 5]),
            agents,
            jobs,
            gpus: rng.pick(&[4, 8]),
            safety_ms,
            busy_ms,
            ttls_ms: rng.pick(&[[10_000, 10_000], [10_000, 15_000], [12_000, 30_000]]),
            way_us: rng.pick(&[200, 1_000, 1_000, 5_000]),
            drift_ppm: rng.pick(&[0, 1_000, 4_900]),
            weak: rng.chance(150),
            stays_broken: rng.chance(500),
            snapshot_every: rng.pick(&[50, 200, 1_000]),
            request_keep_ms: if safety_ms > 600_000 { 60_000 } else { 24 * 3_600_000 },
            features,
            lazy_followers: is_small,
            upgrade,
        }
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Whether the model has jobs' files. Most seeds are faster without them.
    pub fn has_files(&self) -> bool {
        use Feature::{DefaultPersist, Inputs, Persist, Pins, Resubmissions, Snapshots};
        [Snapshots, Inputs, Persist, DefaultPersist, Pins, Resubmissions].into_iter().any(|it| self.has(it))
    }
}
