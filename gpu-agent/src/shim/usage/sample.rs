//! Samples a running rank's usage from outside its shim, which must never wait for a reader. Memory is counted as in
//! the shim's own accounting.

use std::path::Path;

use super::accounting::{in_use, kib, peak_bytes};
use crate::ipc::record::{self, Group, PROC, Pid, Resource, TICK_MS};
use crate::sys::kernel_text;
use crate::sys::processes::{self, ProcessTable, Stat};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageSample {
    pub bytes: u64,
    /// The highest known usage: the current total, or the peak of a live process.
    pub peak_bytes: u64,
    pub cpu_ms: u64,
}

impl ProcessTable {
    /// `None`: the rank has no shim, or no process yet.
    pub fn sample_rank(&self, dir: &Path) -> Option<UsageSample> {
        let shim = Pid::read(dir).ok().filter(Pid::is_alive)?.number;
        let all = self.below(shim);
        if all.is_empty() {
            return None;
        }
        // Parents first: a child that is reaped meanwhile is missed this once, and never counted twice.
        let reaped = reaped_ticks(&processes::stat(shim).ok()?);
        let stats = all.iter().filter_map(|pid| processes::stat(*pid).ok());
        let living: u64 = stats.map(|stat| stat.utime + stat.stime + reaped_ticks(&stat)).sum();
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

pub(crate) fn memory_group(dir: &Path) -> Option<Group> {
    let path = record::groups(dir).into_iter().find(|path| path.join("memory.stat").exists())?;
    Some(Group { of: Resource::Memory, is_v2: path.join("memory.current").exists(), path })
}

/// The CPU time of the children that a process has waited for.
fn reaped_ticks(stat: &Stat) -> u64 {
    (stat.cutime + stat.cstime).unsigned_abs()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_ranks_memory_comes_from_its_cgroup() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let processes = ProcessTable::now();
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
