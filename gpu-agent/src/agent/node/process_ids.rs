//! Divides the node's process IDs among attempts, so that none takes the last ones.

use std::path::Path;

use proto::v1;

use crate::sys::kernel_text;

/// An attempt gets at least this many, since a small job may still have many threads.
const MIN_PER_ATTEMPT: u64 = 4_096;
/// The kernel's smallest default.
const DEFAULT_PID_MAX: u64 = 32_768;

/// The processes and threads that jobs may have, and the cores by which they share them.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessIds {
    for_jobs: u64,
    cores: u64,
}

impl ProcessIds {
    /// `parent`: the cgroup below which ranks get theirs.
    pub fn find(parent: &Path, cores_by_numa: &[u32]) -> Self {
        let of_kernel = ["pid_max", "threads-max"].map(|name| Path::new("/proc/sys/kernel").join(name));
        let files = parent.ancestors().map(|group| group.join("pids.max")).chain(of_kernel);
        let limits = files.filter_map(|file| kernel_text::read(file).ok()?.trim().parse::<u64>().ok());
        let total = limits.min().unwrap_or(DEFAULT_PID_MAX);
        Self { for_jobs: total - total / 8, cores: count(cores_by_numa) }
    }

    pub fn per_rank(&self, lease: &v1::DesiredLease) -> u64 {
        let by_cores = self.for_jobs * count(&lease.cores_by_numa) / self.cores.max(1);
        let of_attempt = by_cores.max(MIN_PER_ATTEMPT.min(self.for_jobs / 2)).min(self.for_jobs);
        of_attempt.div_ceil(lease.ranks.max(1).into())
    }
}

fn count(cores_by_numa: &[u32]) -> u64 {
    cores_by_numa.iter().copied().map(u64::from).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_ids_are_shared_by_cores_with_a_minimum_for_each_attempt() {
        for (for_jobs, cores, ranks, expected) in
            [(640_000, 8, 1, 80_000), (640_000, 64, 8, 80_000), (28_672, 1, 1, 4_096), (1_000, 1, 2, 250)]
        {
            let lease = v1::DesiredLease { cores_by_numa: vec![cores], ranks, ..Default::default() };
            assert_eq!(ProcessIds { for_jobs, cores: 64 }.per_rank(&lease), expected);
        }
    }
}
