//! Lets attempts without `--mem` borrow the memory that nobody has reserved, and takes it back.
//!
//! The kernel holds each of their ranks to its attempt's reservation plus all spare memory, which stops a single process at
//! once. Several can exceed the spare memory together, and a new reservation shrinks it. So this thread also measures them,
//! and evicts the attempts that have borrowed most.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use proto::v1::MachineFacts;

use crate::agent::data_dir::attempts::Attempts;
use crate::agent::launch::shims::Shims;
use crate::ipc::record::Group;
use crate::shim::isolation::cgroup_limits;
use crate::shim::usage::accounting::{DUTY_CYCLE_DIVISOR, in_use};
use crate::shim::usage::sample::memory_group;
use crate::sys::oom;
use crate::sys::processes::ProcessTable;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How fast all jobs together are assumed to allocate, which determines the interval.
const MAX_FILL_BYTES_PER_MS: u64 = 32 << 20;

/// The memory that a node of this size offers to jobs. The rest is for the system, and for what jobs allocate between two
/// polls.
pub fn offered_mib(total_mib: u64) -> u64 {
    total_mib - (total_mib / 32).clamp(512, 8_192).min(total_mib / 4)
}

/// An attempt with a live shim. Amounts are in bytes.
#[derive(Default)]
struct Holder {
    reserved: u64,
    /// What its GPU share takes of unified memory, beside `reserved`. No cgroup counts it.
    for_gpu: u64,
    may_borrow: bool,
    /// Its use beyond the reservation.
    borrowed: u64,
    is_evicted: bool,
    ranks: BTreeMap<PathBuf, Rank>,
}

#[derive(Default)]
struct Rank {
    /// `None` until its shim has created one.
    group: Option<Group>,
    /// The limit of that group; 0 = none yet.
    ceiling: u64,
    /// Whether the OOM killer takes its processes first.
    is_exposed: bool,
}

pub struct MemoryLender {
    capacity: u64,
    has_unified_memory: bool,
    has_cgroups: bool,
    shims: Shims,
    attempts: Attempts,
    /// By token.
    holders: BTreeMap<u64, Holder>,
}

impl MemoryLender {
    pub fn new(node: &MachineFacts, has_cgroups: bool, shims: Shims, attempts: Attempts) -> Self {
        Self {
            capacity: node.mem_mib << 20,
            has_unified_memory: node.has_unified_memory,
            has_cgroups,
            shims,
            attempts,
            holders: BTreeMap::new(),
        }
    }

    pub fn run(mut self) {
        loop {
            self.follow_shims();
            let began = Instant::now();
            self.measure();
            let least_pause = began.elapsed() * DUTY_CYCLE_DIVISOR as u32;
            let promised = self.holders.values().map(|holder| holder.reserved + holder.for_gpu).sum();
            let spare = self.capacity.saturating_sub(promised);
            for token in choose_evictions(&self.holders, spare) {
                tracing::info!(token, spare_mib = spare >> 20, "killing an attempt that uses memory beyond its share");
                self.shims.evict_for_memory(token);
                self.holders.entry(token).and_modify(|holder| holder.is_evicted = true);
            }
            for holder in self.holders.values_mut().filter(|holder| holder.may_borrow && !holder.is_evicted) {
                holder.limit_ranks(spare);
            }
            let unused = spare.saturating_sub(self.holders.values().map(|holder| holder.borrowed).sum());
            let until_full = Duration::from_millis(unused / MAX_FILL_BYTES_PER_MS);
            std::thread::sleep(until_full.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL).max(least_pause));
        }
    }

    /// A shim ends before the leader can grant its memory again, so no reservation is counted twice.
    fn follow_shims(&mut self) {
        let mut live: BTreeMap<u64, Vec<PathBuf>> = BTreeMap::new();
        for (token, _, dir) in self.shims.rank_dirs() {
            live.entry(token).or_default().push(dir);
        }
        self.holders.retain(|token, _| live.contains_key(token));
        for (token, dirs) in live {
            if !self.holders.contains_key(&token)
                && let Ok(record) = self.attempts.read_record(token)
            {
                let granted = record.grant.map_or(0, |grant| grant.mem_mib << 20);
                let for_gpu = match record.live.share {
                    Some(share) if self.has_unified_memory => share.limit_mib << 20,
                    _ => 0,
                };
                // The grant leaves out the share until the cluster has recorded that the memory is unified.
                let reserved = granted.checked_sub(for_gpu).unwrap_or(granted);
                let holder = Holder { reserved, for_gpu, may_borrow: record.borrows_memory, ..Holder::default() };
                self.holders.insert(token, holder);
            }
            let Some(holder) = self.holders.get_mut(&token) else { continue };
            let mut known = std::mem::take(&mut holder.ranks);
            holder.ranks =
                dirs.into_iter().map(|dir| known.remove_entry(&dir).unwrap_or((dir, Rank::default()))).collect();
        }
    }

    fn measure(&mut self) {
        let mut processes = None;
        for holder in self.holders.values_mut().filter(|holder| holder.may_borrow) {
            let mut used = 0;
            for (dir, rank) in &mut holder.ranks {
                if self.has_cgroups {
                    rank.group = rank.group.take().or_else(|| memory_group(dir));
                    used += rank.group.as_ref().map_or(0, in_use);
                } else {
                    let sample = processes.get_or_insert_with(ProcessTable::now).sample_rank(dir);
                    used += sample.map_or(0, |sample| sample.bytes);
                }
            }
            holder.borrowed = used.saturating_sub(holder.reserved);
        }
    }
}

impl Holder {
    fn limit_ranks(&mut self, spare: u64) {
        let ceiling = self.reserved + spare;
        let is_borrowing = self.borrowed > 0;
        for rank in self.ranks.values_mut() {
            let Some(group) = &rank.group else { continue };
            // If the node runs out between two polls, the kernel must not choose a neighbour for being larger.
            if rank.is_exposed != is_borrowing {
                oom::expose_cgroup(&group.path, is_borrowing);
                rank.is_exposed = is_borrowing;
            }
            // v1 refuses a limit below the use. The next poll then evicts the attempt.
            if rank.ceiling != ceiling && cgroup_limits::limit_memory(&group.path, group.is_v2, ceiling).is_ok() {
                rank.ceiling = ceiling;
            }
        }
    }
}

/// The attempts to kill so that the others' borrowing fits into `spare`. One that is dying already makes room enough.
fn choose_evictions(holders: &BTreeMap<u64, Holder>, spare: u64) -> Vec<u64> {
    let living = holders.iter().filter(|(_, holder)| !holder.is_evicted);
    let mut loans: Vec<(u64, u64)> = living.map(|(token, holder)| (holder.borrowed, *token)).collect();
    loans.sort_unstable();
    let mut lent: u64 = loans.iter().map(|(borrowed, _)| borrowed).sum();
    let mut evictions = Vec::new();
    while lent > spare
        && let Some((borrowed, token)) = loans.pop()
    {
        lent -= borrowed;
        evictions.push(token);
    }
    evictions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_borrowers_are_evicted_until_the_rest_fit() {
        let holder = |reserved, borrowed| Holder { reserved, borrowed, ..Holder::default() };
        let mut holders = BTreeMap::from([(1, holder(900, 0)), (2, holder(10, 30)), (3, holder(500, 20))]);
        for (spare, evicted) in [(50, vec![]), (49, vec![2]), (0, vec![2, 3])] {
            assert_eq!(choose_evictions(&holders, spare), evicted, "{spare}");
        }
        holders.insert(2, Holder { is_evicted: true, ..holder(10, 30) });
        assert!(choose_evictions(&holders, 20).is_empty(), "nobody dies for memory that is about to be free");
    }

    #[test]
    fn a_node_keeps_some_memory_for_its_system() {
        assert_eq!([0, 1_024, 4_096, 65_536, 2 << 20].map(offered_mib), [0, 768, 3_584, 63_488, (2 << 20) - 8_192]);
    }
}
