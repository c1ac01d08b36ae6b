//! Samples a running rank's usage from outside its shim, which must never wait for a reader. Memory is counted as in
//! the shim's own accounting.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use super::accounting::{in_use, kib, peak_bytes};
use crate::ipc::record::{self, Group, PROC, Pid, Resource, TICK_MS};
use crate::sys::kernel_text;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageSample {
    pub bytes: u64,
    /// The highest known usage: the current total, or the peak of a live process.
    pub peak_bytes: u64,
    pub cpu_ms: u64,
}

/// A snapshot of the node's processes, as a map from parent to children.
pub struct ProcessSnapshot(BTreeMap<i32, Vec<i32>>);

impl ProcessSnapshot {
    pub fn now() -> Self {
        let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
        for entry in fs::read_dir(PROC).into_iter().flatten().flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            if let Some(stat) = Stat::for_pid(pid) {
                children.entry(stat.parent).or_default().push(pid);
            }
        }
        Self(children)
    }

    /// The descendants of `top`. Each appears once, even if PIDs were reused during the scan.
    pub fn below(&self, top: i32) -> Vec<i32> {
        let (mut found, mut at) = (vec![top], 0);
        while let Some(pid) = found.get(at).copied() {
            found.extend(self.0.get(&pid).into_iter().flatten().filter(|child| **child != top));
            at += 1;
        }
        found.split_off(1)
    }

    /// `None`: the rank has no shim, or no process yet.
    pub fn sample_rank(&self, dir: &Path) -> Option<UsageSample> {
        let shim = Pid::read(dir).ok().filter(Pid::is_alive)?.number;
        let all = self.below(shim);
        if all.is_empty() {
            return None;
        }
        // Parents first: a child that is reaped meanwhile is missed this once, and never counted twice.
        let reaped = Stat::for_pid(shim)?.reaped_ticks;
        let living: u64 =
            all.iter().filter_map(|pid| Stat::for_pid(*pid)).map(|it| it.own_ticks + it.reaped_ticks).sum();
        let group = memory_group(dir);
        let (mut bytes, mut largest) = (group.as_ref().map_or(0, in_use), 0);
        for pid in &all {
            let read = |file: &str| kernel_text::read(format!("{PROC}/{pid}/{file}")).ok();
            let Some(status) = read("status") else { continue };
            largest = largest.max(kib(&status, ["VmHWM"]) << 10);
            if group.is_none() {
                // Forked workers share most of their memory, so prefer PSS. Old kernels lack these fields.
                let shares = (all.len() > 1).then(|| read("smaps_rollup")).flatten();
                let own = shares.map(|text| kib(&text, ["Pss_Anon", "Pss_Shmem"])).filter(|own| *own > 0);
                bytes += own.unwrap_or_else(|| kib(&status, ["RssAnon", "RssShmem"])) << 10;
            }
        }
        let peak_bytes = largest.min(group.as_ref().and_then(peak_bytes).unwrap_or(u64::MAX)).max(bytes);
        let cpu_ms = ((reaped + living) * TICK_MS.unsigned_abs()).saturating_sub(record::earlier_cpu_ms(dir));
        Some(UsageSample { bytes, peak_bytes, cpu_ms })
    }
}

fn memory_group(dir: &Path) -> Option<Group> {
    let path = record::groups(dir).into_iter().find(|path| path.join("memory.stat").exists())?;
    Some(Group { of: Resource::Memory, is_v2: path.join("memory.current").exists(), path })
}

/// Fields of `/proc/PID/stat`.
#[derive(Debug, PartialEq, Eq)]
struct Stat {
    parent: i32,
    own_ticks: u64,
    /// CPU time of the children that it has waited for.
    reaped_ticks: u64,
}

impl Stat {
    fn for_pid(pid: i32) -> Option<Self> {
        Self::read(&String::from_utf8_lossy(&fs::read(format!("{PROC}/{pid}/stat")).ok()?))
    }

    fn read(text: &str) -> Option<Self> {
        // The command's name, in parentheses, may hold blanks and parentheses.
        let words: Vec<&str> = text.rsplit(')').next()?.split_ascii_whitespace().collect();
        let ticks = |at: usize| words.get(at)?.parse::<u64>().ok();
        let (own_ticks, reaped_ticks) = (ticks(11)? + ticks(12)?, ticks(13)? + ticks(14)?);
        Some(Self { parent: words.get(1)?.parse().ok()?, own_ticks, reaped_ticks })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_behind_any_name() {
        let stat = Stat::read("7 (a) b) S 3 7 7 0 -1 4194560 90 0 0 0 100 20 4000 5 20 0 1 0 999");
        assert_eq!(stat, Some(Stat { parent: 3, own_ticks: 120, reaped_ticks: 4_005 }));
        assert_eq!(Stat::read("7 (a) S 3"), None);
    }

    #[test]
    fn a_rank_is_all_below_its_shim_and_its_group_tells_its_memory() {
        let processes = ProcessSnapshot([(1, vec![2, 9]), (2, vec![3, 4]), (4, vec![5]), (5, vec![2])].into());
        assert_eq!(processes.below(2), [3, 4, 5]);
        let dir = tempfile::tempdir().unwrap();
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let processes = ProcessSnapshot::now();
        let unstarted = processes.sample_rank(dir.path());
        Pid::current(Path::new(PROC)).unwrap().write(dir.path(), &["/nowhere".into(), dir.path().into()]).unwrap();
        fs::write(dir.path().join("memory.current"), "9000\n").unwrap();
        fs::write(dir.path().join("memory.stat"), "anon 4096\nfile 3880\nshmem 1024\n").unwrap();
        let counted = processes.sample_rank(dir.path());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!((unstarted, counted.map(|it| it.bytes)), (None, Some(5_120)));
    }
}
