//! Gives a process another command line, as /proc shows it. Agents of all releases find shims by theirs.

use std::ffi::OsString;
use std::io;

use rustix::process::{PrctlMmMap, configure_virtual_memory_map};

use super::kernel_text;
use crate::ipc::record::stat_fields;

/// The fields of /proc/self/stat from the third on. The kernel accepts a new command line only together with the rest
/// of the memory layout, which a fork inherits.
pub struct Title(Vec<u64>);

impl Title {
    pub fn current() -> io::Result<Self> {
        let stat = kernel_text::read("/proc/self/stat")?;
        Ok(Self(stat_fields(&stat).map(|field| field.parse().unwrap_or(0)).collect()))
    }

    /// Fails on a kernel without CONFIG_CHECKPOINT_RESTORE.
    pub fn set(&self, words: &[OsString]) -> io::Result<()> {
        let field = |number: usize| self.0.get(number - 3).copied().unwrap_or(0);
        let line = words.iter().flat_map(|word| word.as_encoded_bytes().iter().copied().chain([0]));
        let line = line.collect::<Vec<u8>>().leak().as_ptr_range();
        let map = PrctlMmMap {
            start_code: field(26),
            end_code: field(27),
            start_data: field(45),
            end_data: field(46),
            start_brk: field(47),
            // SAFETY: only asks where the heap ends.
            brk: unsafe { nix::libc::sbrk(0) } as u64,
            start_stack: field(28),
            arg_start: line.start as u64,
            arg_end: line.end as u64,
            env_start: field(50),
            env_end: field(51),
            auxv: std::ptr::null_mut(),
            auxv_size: 0,
            exe_fd: -1,
        };
        // SAFETY: all stays as it is but for the command line, whose memory is never freed.
        Ok(unsafe { configure_virtual_memory_map(&map) }?)
    }
}
