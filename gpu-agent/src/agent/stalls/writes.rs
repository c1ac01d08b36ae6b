//! Detects writes that bypass the shim by the counters in /proc. The files themselves are never touched.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use rustix::fs::OFlags;

use crate::ipc::record::PROC;
use crate::shim::steps::process_name::{self, UNTRACKED_STEP};
use crate::sys::kernel_text;
use crate::sys::processes::ProcessTable;

/// Per process. Writes to further descriptors still show in its total.
const MAX_DESCRIPTORS: usize = 256;

/// A counter that was not in the previous sample means a new write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Counter {
    pub target: Target,
    pub pid: i32,
    pub process: String,
    pub value: u64,
}

/// From the most to the least specific.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// Standard output or error, as with `train.py > log` or `srun --output`.
    Redirected { file: PathBuf, fd: u32 },
    /// Output that a filter such as grep has read, and may be buffering.
    Filter,
    /// A file that the process keeps open.
    File(PathBuf),
    /// Any other write, as with `echo >> log`.
    Unknown,
}

pub(super) struct Process {
    pub pid: i32,
    name: String,
    descriptors: BTreeMap<u32, PathBuf>,
}

/// The processes that do a rank's work, parents first: no supervisors, and nothing under `ares exec`.
pub(super) fn working_processes(process_table: &ProcessTable, shim: i32) -> Vec<Process> {
    let (mut processes, mut untracked) = (Vec::new(), BTreeSet::new());
    for pid in process_table.below(shim) {
        let name = read(pid, "comm").trim_end().to_owned();
        if name.as_bytes() == UNTRACKED_STEP.to_bytes() {
            untracked.extend(process_table.below(pid));
        } else if !process_name::is_supervisor(&name) && !untracked.contains(&pid) {
            let entries = fs::read_dir(format!("{PROC}/{pid}/fd")).into_iter().flatten().flatten();
            let link =
                |fd: fs::DirEntry| Some((fd.file_name().to_str()?.parse().ok()?, fs::read_link(fd.path()).ok()?));
            processes.push(Process {
                pid,
                name,
                descriptors: entries.take(MAX_DESCRIPTORS).filter_map(link).collect(),
            });
        }
    }
    processes
}

pub(super) fn counters(processes: &[Process]) -> BTreeSet<Counter> {
    let outputs = processes.iter().flat_map(|it| it.descriptors.range(1..=2).map(move |(_, link)| (link, it)));
    let pipe_writers: BTreeMap<_, _> =
        outputs.filter(|(link, _)| link.to_string_lossy().starts_with("pipe:")).rev().collect();
    let mut counters = BTreeSet::new();
    for process in processes {
        let (pid, io) = (process.pid, read(process.pid, "io"));
        let mut add = |target, writer: &Process, value: Option<&str>| {
            let value = value.and_then(|value| value.parse().ok());
            counters.extend(value.map(|value| Counter { target, pid, process: writer.name.clone(), value }));
        };
        if let Some(writer) = process.descriptors.get(&0).and_then(|input| pipe_writers.get(input)) {
            add(Target::Filter, writer, field(&io, "rchar:"));
        }
        add(Target::Unknown, process, field(&io, if process.may_poll() { "write_bytes:" } else { "wchar:" }));
        for (&fd, file) in process.descriptors.iter().filter(|(_, link)| link.is_absolute()) {
            let info = read(pid, &format!("fdinfo/{fd}"));
            let flags = field(&info, "flags:").and_then(|flags| u32::from_str_radix(flags, 8).ok()).unwrap_or(0);
            if OFlags::from_bits_retain(flags).intersects(OFlags::WRONLY | OFlags::RDWR) {
                // srun writes the labelled output of its tasks on other nodes.
                let (file, is_output) = (file.clone(), fd <= 2 || process.name == "srun");
                add(
                    if is_output { Target::Redirected { file, fd } } else { Target::File(file) },
                    process,
                    field(&info, "pos:"),
                );
            }
        }
    }
    counters
}

impl Process {
    /// Keepalives and event loop wakeups go on while a job hangs, so only such a process's writes to storage count.
    fn may_poll(&self) -> bool {
        let mut links = self.descriptors.values().map(|link| link.to_string_lossy());
        links.any(|link| link.starts_with("socket:") || link.starts_with("anon_inode:"))
    }
}

fn read(pid: i32, name: &str) -> String {
    kernel_text::read(format!("{PROC}/{pid}/{name}")).unwrap_or_default()
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}
