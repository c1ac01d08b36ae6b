//! Detects output that bypasses the shim, as with `train.py > log` or `srun --output`, by the file offsets in /proc. The
//! files themselves are never touched.

use std::collections::BTreeSet;
use std::fs;

use crate::ipc::record::PROC;
use crate::sys::kernel_text;

/// Process, descriptor and offset. A new element means new output.
pub(super) type Offsets = BTreeSet<(i32, u32, u64)>;

pub(super) fn offsets(pids: &[i32]) -> Offsets {
    let of_process = |&pid: &i32| descriptors(pid).into_iter().filter_map(move |fd| Some((pid, fd, offset(pid, fd)?)));
    pids.iter().flat_map(of_process).collect()
}

/// Standard output and error only: monitoring libraries keep writing their own files while a job hangs. The exception is
/// srun, which writes labelled output for its tasks.
fn descriptors(pid: i32) -> Vec<u32> {
    if !kernel_text::read(format!("{PROC}/{pid}/comm")).is_ok_and(|name| name.trim_end() == "srun") {
        return vec![1, 2];
    }
    let entries = fs::read_dir(format!("{PROC}/{pid}/fdinfo")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// `None` for pipes, terminals and files without output.
fn offset(pid: i32, fd: u32) -> Option<u64> {
    let info = kernel_text::read(format!("{PROC}/{pid}/fdinfo/{fd}")).ok()?;
    info.lines().next()?.strip_prefix("pos:")?.trim().parse().ok().filter(|offset| *offset > 0)
}
