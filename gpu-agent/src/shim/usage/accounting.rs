//! Measures a rank's memory and CPU time, and detects that it exceeded its memory limit.
//!
//! The memory cgroup measures usage and enforces the limit: the kernel kills the largest process, and the others
//! continue. Without a cgroup, the shim sums the processes' memory and does the same. Both measurements exclude the
//! page cache, which is reclaimable.

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{Signal, kill};
use nix::sys::time::TimeValLike;
use nix::unistd::Pid;

use crate::clock::boot_ms;
use crate::ipc::record::{Group, Resource, ResourceUsage};
use crate::sys::kernel_text;
use crate::sys::processes::descendants;

/// The assumed maximum allocation rate, which determines the sampling interval.
const MAX_FILL_BYTES_PER_MS: u64 = 4 << 20;
/// Bounds of the sampling interval.
const MIN_SAMPLE_INTERVAL_MS: u64 = 100;
pub(super) const MAX_SAMPLE_INTERVAL_MS: u64 = 10_000;
/// Delay before the first cgroup sample. Later intervals are half the rank's age, so short ranks are measured too.
pub(super) const FIRST_SAMPLE_DELAY_MS: u64 = 250;
/// Sampling takes at most 1/N of the time, since the kernel walks all memory of large processes.
pub(crate) const DUTY_CYCLE_DIVISOR: u64 = 20;
/// cgroup v1 reports peak usage, but not whether the limit was hit.
const LIMIT_MARGIN_BYTES: u64 = 1 << 20;

pub struct UsageTracker {
    /// In bytes; 0 = none.
    limit: u64,
    /// In bytes, if the rank borrows what it uses beyond this; else 0.
    share: u64,
    /// The group that counts the rank's memory.
    group: Option<Group>,
    /// The group that limits its processes.
    process_group: Option<Group>,
    /// The highest sampled usage, in bytes.
    peak: u64,
    is_over: bool,
    is_reported: bool,
    began: u64,
    next_sample_at: Option<u64>,
}

impl UsageTracker {
    /// `held`: the groups that the rank enters.
    pub fn new(limit_mib: u64, held: &[Group]) -> Self {
        let limit = limit_mib.saturating_mul(1 << 20);
        let group = held.iter().find(|group| group.of == Resource::Memory).cloned();
        let process_group = held.iter().find(|group| group.of == Resource::Processes).cloned();
        let mut gauge = Self {
            limit,
            share: 0,
            group,
            process_group,
            peak: 0,
            is_over: false,
            is_reported: false,
            began: boot_ms(),
            next_sample_at: None,
        };
        gauge.next_sample_at = gauge.wait(0, 0).map(|wait| gauge.began + wait);
        gauge
    }

    pub fn with_share(self, share_mib: u64) -> Self {
        Self { share: share_mib.saturating_mul(1 << 20), ..self }
    }

    /// Call it before the rank is killed for the memory that its attempt has borrowed. Returns false if that is known.
    pub fn record_eviction(&mut self) -> bool {
        if self.is_over {
            return false;
        }
        self.sample();
        self.is_over = true;
        true
    }

    /// Whether a fork has failed at the rank's limit on processes.
    pub fn has_hit_process_limit(&self) -> bool {
        self.process_group.as_ref().and_then(|group| number(group, "pids.events", "max")).is_some_and(|times| times > 0)
    }

    /// When the next sample is due, in ms of CLOCK_BOOTTIME; `None` if sampling is unnecessary.
    pub fn next_sample(&self) -> Option<u64> {
        self.next_sample_at
    }

    /// Takes a sample if one is due, and then returns [`Self::newly_exceeded_limit`].
    pub fn sample_if_due(&mut self) -> bool {
        let now = boot_ms();
        if self.next_sample_at.is_none_or(|at| now < at) {
            return false;
        }
        let in_use = self.sample();
        let took = boot_ms().saturating_sub(now);
        self.next_sample_at =
            self.wait(in_use, now.saturating_sub(self.began)).map(|wait| now + wait.max(took * DUTY_CYCLE_DIVISOR));
        self.newly_exceeded_limit()
    }

    /// Returns true once after the rank exceeds its memory limit.
    pub fn newly_exceeded_limit(&mut self) -> bool {
        self.is_over && !std::mem::replace(&mut self.is_reported, true)
    }

    fn sample(&mut self) -> u64 {
        let in_use = match &self.group {
            Some(group) => {
                self.is_over |= self.limit > 0 && is_starved(group, self.limit);
                in_use(group)
            }
            None => {
                let all = of_processes(self.limit);
                let in_use = sum(&all);
                for pid in too_large(all, self.limit) {
                    self.is_over = true;
                    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
                }
                in_use
            }
        };
        self.peak = self.peak.max(in_use);
        in_use
    }

    fn wait(&self, in_use: u64, age: u64) -> Option<u64> {
        match &self.group {
            // The kernel enforces the limit.
            Some(_) => Some((age / 2).clamp(FIRST_SAMPLE_DELAY_MS, MAX_SAMPLE_INTERVAL_MS)),
            None if self.limit == 0 => None,
            None => Some(
                (self.limit.saturating_sub(in_use) / MAX_FILL_BYTES_PER_MS)
                    .clamp(MIN_SAMPLE_INTERVAL_MS, MAX_SAMPLE_INTERVAL_MS),
            ),
        }
    }

    /// How many processes of the rank the kernel has killed for lack of memory; `None` = no group counts them.
    pub fn oom_kills(&self) -> Option<u64> {
        killed(self.group.as_ref()?)
    }

    /// What the rank used, now that its processes have ended. Its group must still be there.
    pub fn total(&mut self) -> ResourceUsage {
        let ReapedUsage { user_cpu_ms, system_cpu_ms, largest } = ReapedUsage::now();
        // Sampling may have missed the largest process. Its RSS includes mapped files, so cap it at the cgroup's peak.
        let most = self.group.as_ref().and_then(peak_bytes).unwrap_or(u64::MAX);
        // Sampling is expensive, so skip it unless it can change the result.
        if self.limit > 0 || most > largest {
            self.sample();
        }
        let peak = self.peak.max(largest).min(most).max(if self.is_over { self.limit } else { 0 });
        let oom_killed = self.is_over || self.oom_kills().is_some_and(|killed| killed > 0);
        // The kernel kills a borrower at a limit that the agent keeps changing, and first of all on a full node.
        let has_hit_limit = || self.group.as_ref().is_some_and(|group| is_starved(group, self.share));
        self.is_over |= self.share > 0 && oom_killed && (peak > self.share || has_hit_limit());
        ResourceUsage {
            peak_mib: peak.div_ceil(1 << 20),
            cpu_ms: user_cpu_ms + system_cpu_ms,
            system_cpu_ms,
            run_ms: 0,
            out_of_memory: self.is_over,
            oom_killed,
        }
    }
}

/// What the descendants of this process used, as far as they have been reaped.
#[derive(Default)]
pub(super) struct ReapedUsage {
    pub user_cpu_ms: u64,
    pub system_cpu_ms: u64,
    /// The peak RSS of the largest one, in bytes.
    pub largest: u64,
}

impl ReapedUsage {
    pub fn now() -> Self {
        let Ok(usage) = getrusage(UsageWho::RUSAGE_CHILDREN) else { return Self::default() };
        Self {
            user_cpu_ms: usage.user_time().num_milliseconds().unsigned_abs(),
            system_cpu_ms: usage.system_time().num_milliseconds().unsigned_abs(),
            largest: usage.max_rss().unsigned_abs() << 10,
        }
    }
}

/// Reads a number of one of the group's files.
fn number(group: &Group, file: &str, name: &str) -> Option<u64> {
    field(&kernel_text::read(group.path.join(file)).ok()?, name)
}

pub(crate) fn in_use(group: &Group) -> u64 {
    let names = if group.is_v2 { ["anon", "shmem"] } else { ["total_rss", "total_shmem"] };
    let stat = kernel_text::read(group.path.join("memory.stat")).unwrap_or_default();
    names.iter().filter_map(|name| field(&stat, name)).sum()
}

/// The cgroup's peak usage, including page cache.
pub(super) fn peak_bytes(group: &Group) -> Option<u64> {
    let file = if group.is_v2 { "memory.peak" } else { "memory.max_usage_in_bytes" };
    kernel_text::read(group.path.join(file)).ok()?.trim().parse().ok()
}

fn killed(group: &Group) -> Option<u64> {
    number(group, if group.is_v2 { "memory.events" } else { "memory.oom_control" }, "oom_kill")
}

/// Whether an OOM kill was caused by the cgroup's own limit rather than by a shortage on the node.
fn is_starved(group: &Group, limit: u64) -> bool {
    let has_reached = || match group.is_v2 {
        true => number(group, "memory.events", "oom").is_some_and(|times| times > 0),
        false => peak_bytes(group).is_some_and(|most| most.saturating_add(LIMIT_MARGIN_BYTES) >= limit),
    };
    killed(group).is_some_and(|killed| killed > 0) && has_reached()
}

/// (Bytes, PID) for each descendant. Empty if there is no limit, because the scan is slow.
fn of_processes(limit: u64) -> Vec<(u64, i32)> {
    if limit == 0 {
        return Vec::new();
    }
    let all = descendants(Pid::this().as_raw());
    let each = |file: &str, names: [&str; 2]| -> Vec<(u64, i32)> {
        let read = |pid: &i32| {
            let text = kernel_text::read(format!("/proc/{pid}/{file}")).ok()?;
            Some((kib(&text, names) << 10, *pid))
        };
        all.iter().filter_map(read).collect()
    };
    // RSS counts shared memory once per process. PSS is accurate but much slower, so read it only above the limit.
    let most = each("status", ["RssAnon", "RssShmem"]);
    if sum(&most) <= limit { most } else { each("smaps_rollup", ["Pss_Anon", "Pss_Shmem"]) }
}

fn sum(all: &[(u64, i32)]) -> u64 {
    all.iter().map(|(size, _)| size).sum()
}

/// The processes to kill, largest first, so that the rest fit within the limit.
fn too_large(mut all: Vec<(u64, i32)>, limit: u64) -> Vec<i32> {
    all.sort_unstable();
    let (mut in_use, mut found) = (sum(&all), Vec::new());
    while in_use > limit {
        let Some((size, pid)) = all.pop() else { break };
        in_use -= size;
        found.push(pid);
    }
    found
}

pub(super) fn kib<const N: usize>(text: &str, names: [&str; N]) -> u64 {
    names.iter().filter_map(|name| field(text, name)).sum()
}

/// The number behind a name in lines such as `anon 4096` and `RssAnon:    4 kB`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split([' ', ':', '\t']).filter(|word| !word.is_empty());
        words.next().filter(|first| *first == name)?;
        words.next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// A copy of a group's files.
    fn group(is_v2: bool, files: &[(&str, &str)]) -> (tempfile::TempDir, Group) {
        let dir = tempfile::tempdir().unwrap();
        files.iter().for_each(|(name, text)| fs::write(dir.path().join(name), text).unwrap());
        let group = Group { of: Resource::Memory, is_v2, path: dir.path().to_owned() };
        (dir, group)
    }

    const MIB: u64 = 1 << 20;

    #[test]
    fn an_oom_kill_counts_as_out_of_memory_only_at_the_ranks_own_limit() {
        let v2 =
            |events: &str| group(true, &[("memory.events", events), ("memory.stat", "anon 2097152\nshmem 1048576\n")]);
        let v1 = |most: u64| {
            let killed = ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n");
            let stat = ("memory.stat", "rss 7\ntotal_rss 2097152\ntotal_shmem 1048576\n");
            group(false, &[("memory.max_usage_in_bytes", most.to_string().as_str()), killed, stat])
        };
        for ((_dir, group), starved) in [
            (v2("oom 1\noom_kill 1\noom_group_kill 1\n"), true),
            (v2("oom 0\noom_kill 1\n"), false),
            (v2("oom 3\noom_kill 0\n"), false),
            (v1(64 * MIB), true),
            (v1(9 * MIB), false),
        ] {
            assert_eq!((in_use(&group), is_starved(&group, 64 * MIB)), (3 * MIB, starved), "{group:?}");
            let mut gauge = UsageTracker::new(64, std::slice::from_ref(&group));
            assert_eq!(gauge.total().out_of_memory, starved);
            assert_eq!(gauge.total().oom_killed, killed(&group) == Some(1), "also where the machine was full");
            assert!(!starved || gauge.total().peak_mib >= 64, "it used all that it may");
        }
    }

    #[test]
    fn a_new_rank_is_sampled_more_often() {
        let (_dir, group) = group(false, &[]);
        let gauge = UsageTracker::new(0, &[group]);
        assert_eq!(gauge.next_sample(), Some(gauge.began + FIRST_SAMPLE_DELAY_MS));
        assert_eq!(
            [FIRST_SAMPLE_DELAY_MS, 4_000, 60_000].map(|age| gauge.wait(0, age)),
            [FIRST_SAMPLE_DELAY_MS, 2_000, MAX_SAMPLE_INTERVAL_MS].map(Some)
        );
    }

    #[test]
    fn the_sample_interval_shrinks_as_memory_nears_the_limit() {
        let (_dir, group) = group(false, &[]);
        let wait = |limit_mib, held: &[Group], in_use| UsageTracker::new(limit_mib, held).wait(in_use, 3_600_000);
        assert_eq!(wait(0, &[], 0), None);
        assert_eq!(wait(64, &[], 0), Some(MIN_SAMPLE_INTERVAL_MS));
        assert_eq!(wait(16_384, &[], 8_192 * MIB), Some(2_048));
        assert_eq!(wait(64, &[], 65 * MIB), Some(MIN_SAMPLE_INTERVAL_MS));
        let counted = [group];
        assert_eq!(
            (wait(0, &counted, 0), wait(64, &counted, 64 * MIB)),
            (Some(MAX_SAMPLE_INTERVAL_MS), Some(MAX_SAMPLE_INTERVAL_MS))
        );
    }

    #[test]
    fn the_largest_processes_are_killed_until_the_rest_fit_the_limit() {
        let all = vec![(30, 1), (10, 2), (50, 3), (5, 4)];
        for (limit, ended) in [(100, vec![]), (60, vec![3]), (20, vec![3, 1]), (0, vec![3, 1, 2, 4])] {
            assert_eq!(too_large(all.clone(), limit), ended, "{limit}");
        }
    }

    #[test]
    fn an_exceeded_limit_is_reported_once() {
        let (_dir, group) = group(true, &[("memory.events", "oom 1\noom_kill 1\n")]);
        let mut gauge = UsageTracker::new(64, &[group]);
        assert!(!gauge.newly_exceeded_limit());
        assert!(gauge.total().out_of_memory && gauge.newly_exceeded_limit() && !gauge.newly_exceeded_limit());
    }

    #[test]
    fn proc_status_and_cgroup_stat_fields_are_parsed() {
        let status = "Name:\tsh\nRssAnon:\t     120 kB\nRssFile:\t 9 kB\nRssShmem:\t       8 kB\n";
        assert_eq!(kib(status, ["RssAnon", "RssShmem"]), 128);
        assert_eq!((field("anon_thp 5\nanon 4096\n", "anon"), field("anon x\n", "anon")), (Some(4_096), None));
    }

    #[test]
    fn a_ranks_memory_is_summed_over_its_processes() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let memory = sum(&of_processes(u64::MAX));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(memory > 0, "{memory}");
        assert!(of_processes(0).is_empty(), "without a limit nothing is counted");
    }
}
