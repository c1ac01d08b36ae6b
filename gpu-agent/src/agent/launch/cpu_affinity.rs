//! Chooses the CPUs of each rank: the lease's count in each NUMA domain, those nearest to the rank's GPUs first. A
//! simulated machine pins no CPUs.
//!
//! The hyperthreads of a core stay together. Two attempts share a core only if their NUMA domain has no idle one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::discovery::cpulist::CpuList;

const SYSFS: &str = "/sys/devices/system/cpu";

/// The hyperthreads of one physical core.
type Core = Vec<u32>;

/// The CPUs of this node by NUMA domain (in the order of the registration), and the attempts that use them.
#[derive(Clone, Debug, Default)]
pub struct CpuAllocator {
    by_numa: Vec<Vec<Core>>,
    taken: BTreeMap<u64, Vec<u32>>,
}

impl CpuAllocator {
    /// `by_numa` empty = pin nothing.
    pub fn new(by_numa: Vec<Vec<u32>>) -> Self {
        Self::with_topology(&by_numa, Path::new(SYSFS))
    }

    fn with_topology(by_numa: &[Vec<u32>], sysfs: &Path) -> Self {
        Self { by_numa: by_numa.iter().map(|cpus| cores(cpus, sysfs)).collect(), taken: BTreeMap::new() }
    }

    /// Records the CPUs of an attempt that was re-attached.
    pub fn adopt(&mut self, token: u64, cpus: Vec<u32>) {
        self.taken.insert(token, cpus);
    }

    /// One list per rank; an empty list = unpinned. `near`: the NUMA domain of each rank's GPU.
    pub fn take(&mut self, token: u64, wanted: &[u32], near: &[Option<usize>]) -> Vec<Vec<u32>> {
        let ranks = near.len();
        let used: BTreeSet<u32> = self.taken.values().flatten().copied().collect();
        let mut free: Vec<Vec<u32>> = Vec::new();
        for (domain, cores) in self.by_numa.iter().enumerate() {
            let count = wanted.get(domain).copied().unwrap_or(0) as usize;
            let mut cores: Vec<&Core> = cores.iter().collect();
            cores.sort_by_key(|core| core.iter().any(|cpu| used.contains(cpu)));
            free.push(cores.into_iter().flatten().copied().filter(|cpu| !used.contains(cpu)).take(count).collect());
        }
        let all: Vec<u32> = free.iter().flatten().copied().collect();
        let short = all.len() < wanted.iter().map(|count| *count as usize).sum();
        if all.is_empty() || short {
            // The leader's counts do not match this node. Unpinned ranks are only slower; a wrong pin takes another
            // job's CPUs.
            return vec![Vec::new(); ranks];
        }
        self.taken.insert(token, all.clone());
        if all.len() < ranks {
            return vec![all; ranks];
        }
        let each = all.len() / ranks.max(1);
        near.iter().map(|near| pick(&mut free, each, *near)).collect()
    }

    pub fn release(&mut self, token: u64) {
        self.taken.remove(&token);
    }
}

/// Groups CPUs by core. A CPU whose siblings are unknown counts as a core.
fn cores(cpus: &[u32], sysfs: &Path) -> Vec<Core> {
    let first_sibling = |cpu: u32| {
        let list = std::fs::read_to_string(sysfs.join(format!("cpu{cpu}/topology/thread_siblings_list"))).ok()?;
        CpuList::parse(&list).ok()?.ids().next()
    };
    let mut cores: BTreeMap<u32, Core> = BTreeMap::new();
    for &cpu in cpus {
        cores.entry(first_sibling(cpu).unwrap_or(cpu)).or_default().push(cpu);
    }
    cores.into_values().collect()
}

fn pick(free: &mut [Vec<u32>], count: usize, near: Option<usize>) -> Vec<u32> {
    let mut order: Vec<usize> = (0..free.len()).collect();
    order.sort_by_key(|domain| Some(*domain) != near);
    let mut picked = Vec::new();
    for domain in order {
        let n = free[domain].len().min(count - picked.len());
        picked.extend(free[domain].drain(..n));
    }
    picked
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpus() -> CpuAllocator {
        CpuAllocator::with_topology(&[vec![0, 1, 2, 3], vec![4, 5, 6, 7]], Path::new("/nonexistent"))
    }

    #[test]
    fn each_rank_is_pinned_to_cpus_on_its_gpus_numa_node() {
        let mut cpus = cpus();
        assert_eq!(cpus.take(1, &[2, 2], &[Some(1), Some(0)]), vec![vec![4, 5], vec![0, 1]]);
        assert_eq!(cpus.take(2, &[2, 0], &[None]), vec![vec![2, 3]]);
        cpus.release(1);
        assert_eq!(cpus.take(3, &[2, 0], &[None]), vec![vec![0, 1]]);
    }

    #[test]
    fn a_request_that_does_not_fit_the_cpu_topology_pins_nothing() {
        let mut cpus = cpus();
        assert_eq!(cpus.take(1, &[9, 0], &[None]), vec![Vec::<u32>::new()]);
        assert_eq!(CpuAllocator::default().take(1, &[1], &[None, None]), vec![Vec::<u32>::new(); 2]);
    }

    #[test]
    fn ranks_share_cpus_when_they_outnumber_them() {
        let mut cpus = cpus();
        assert_eq!(cpus.take(1, &[1, 0], &[None, None]), vec![vec![0], vec![0]]);
    }

    #[test]
    fn hyperthreads_of_a_core_stay_together() {
        let sysfs = tempfile::tempdir().unwrap();
        for cpu in 0..8 {
            let dir = sysfs.path().join(format!("cpu{cpu}/topology"));
            std::fs::create_dir_all(&dir).unwrap();
            std::fs::write(dir.join("thread_siblings_list"), format!("{},{}\n", cpu % 4, cpu % 4 + 4)).unwrap();
        }
        let mut cpus = CpuAllocator::with_topology(&[(0..8).collect()], sysfs.path());
        assert_eq!(cpus.take(1, &[1], &[None]), [[0]]);
        assert_eq!(cpus.take(2, &[4], &[None, None]), [[1, 5], [2, 6]]);
        assert_eq!(cpus.take(3, &[3], &[None]), [[3, 7, 4]], "a core is shared last");
    }
}
