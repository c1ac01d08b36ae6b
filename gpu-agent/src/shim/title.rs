//! Gives a process another command line, as /proc shows it. Agents of all releases find shims by theirs.

use std::ffi::{OsStr, OsString};
use std::io;

use rustix::process::{PrctlMmMap, configure_virtual_memory_map};

use super::record::fields;
use crate::kernel_text;

/// Enough for most command lines.
const BYTES: usize = 1 << 10;

/// It has the memory of the command line, so keep it.
pub struct Title {
    /// The fields of /proc/self/stat from the third on. The kernel takes a new command line only with all else that it knows of the
    /// memory of a process; a fork has the same.
    stat: Vec<u64>,
    /// How each command line begins.
    first: Vec<OsString>,
    shown: Vec<u8>,
    /// The next one is written here, so that no reader sees half of it.
    next: Vec<u8>,
}

impl Title {
    pub fn of_self(first: Vec<OsString>) -> io::Result<Self> {
        let stat = fields(&kernel_text::read("/proc/self/stat")?).map(|field| field.parse().unwrap_or(0)).collect();
        Ok(Self { stat, first, shown: Vec::with_capacity(BYTES), next: Vec::with_capacity(BYTES) })
    }

    /// Sets the words behind the first ones. Fails on a kernel without CONFIG_CHECKPOINT_RESTORE.
    pub fn set(&mut self, words: &[&OsStr]) -> io::Result<()> {
        let field = |number: usize| self.stat.get(number - 3).copied().unwrap_or(0);
        self.next.clear();
        for word in self.first.iter().map(OsString::as_os_str).chain(words.iter().copied()) {
            self.next.extend(word.as_encoded_bytes());
            self.next.push(0);
        }
        let line = self.next.as_ptr_range();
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
        // SAFETY: all stays as it is but for the command line, which only the kernel reads.
        unsafe { configure_virtual_memory_map(&map) }?;
        std::mem::swap(&mut self.shown, &mut self.next);
        Ok(())
    }
}
