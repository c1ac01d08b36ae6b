//! Has the kernel map memory just ahead of a replica's growing heap. Many pages in one call cost half of their faults, and the thread that
//! applies entries does not wait for them (docs/decisions/0066-memory-that-is-mapped-ahead.md).

use std::collections::BTreeSet;
use std::ptr::without_provenance_mut;
use std::time::{Duration, Instant};

use allocator::stretches::{self, BYTES};
use nix::libc;
use rustix::mm::{Advice, madvise};

/// Stretches that a replica may use before any is mapped ahead, so that a small one stays small.
const SMALL: usize = 32;
/// A replica that has had more files open maps nothing ahead: the buffers of a fleet's connections are mostly never written, and would
/// take memory.
const FEW_FILES: usize = 512;
/// Bytes of one call, during which other threads can't change the process's mappings.
const PIECE: usize = 128 << 10;
/// Time between two looks for stretches that the allocator has given back to the kernel.
const LOOK: Duration = Duration::from_secs(10);

/// Without its thread, with many connections, or before Linux 5.14, each page is mapped when it is first written.
pub fn map_ahead() {
    let _ = std::thread::Builder::new().name("ares-heap".to_owned()).spawn(follow);
}

fn follow() {
    stretches::watch();
    // A parent with many open files leaves its child a large table.
    let few = file_places().unwrap_or_default().max(FEW_FILES);
    let (mut used, mut next_look) = (BTreeSet::new(), Instant::now() + LOOK);
    loop {
        std::thread::park_timeout(LOOK);
        for start in stretches::take_new() {
            used.insert(start);
            if used.len() > SMALL
                && !used.contains(&(start + BYTES))
                && file_places().is_some_and(|places| places <= few)
            {
                map(start + BYTES);
            }
        }
        if Instant::now() >= next_look {
            used.extract_if(.., |start| !has_pages(*start)).for_each(stretches::forget);
            next_look = Instant::now() + LOOK;
        }
    }
}

/// Places in the kernel's table of this process's open files. It grows by powers of two, and never shrinks.
fn file_places() -> Option<usize> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    status.lines().find_map(|line| line.strip_prefix("FDSize:"))?.trim().parse().ok()
}

fn map(start: usize) {
    for piece in (start..start + BYTES).step_by(PIECE) {
        // SAFETY: this changes no byte, also of a mapping that is not the heap's. It fails for addresses that can't be written.
        if unsafe { madvise(without_provenance_mut(piece), PIECE, Advice::LinuxPopulateWrite) }.is_err() {
            return;
        }
    }
}

/// False also where a part of the stretch is no mapping of this process.
fn has_pages(start: usize) -> bool {
    let mut pages = [0u8; BYTES / 4096];
    // SAFETY: the kernel writes a byte for each page, and none is smaller than 4 KiB.
    let is_mapping = unsafe { libc::mincore(without_provenance_mut(start), BYTES, pages.as_mut_ptr()) } == 0;
    is_mapping && pages.iter().any(|page| page & 1 == 1)
}

#[cfg(test)]
mod tests {
    use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};

    use super::*;

    #[test]
    fn many_open_files_are_known_after_they_are_closed() {
        drop(rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), FEW_FILES as i32).unwrap());
        assert!(file_places() > Some(FEW_FILES));
    }

    #[test]
    fn a_stretch_gets_its_pages_and_keeps_its_bytes() {
        let writable = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new mapping, within which all addresses below lie.
        unsafe {
            let room = mmap_anonymous(std::ptr::null_mut(), 2 * BYTES, writable, MapFlags::PRIVATE).unwrap();
            let start = room.with_addr(room.addr().next_multiple_of(BYTES));
            if madvise(start, PIECE, Advice::LinuxPopulateWrite).is_err() {
                return eprintln!("SKIPPED: a_stretch_gets_its_pages_and_keeps_its_bytes: needs Linux 5.14");
            }
            madvise(start, BYTES, Advice::LinuxDontNeed).unwrap();
            assert!(!has_pages(start.addr()));
            map(start.addr());
            assert!(has_pages(start.addr()));
            let last = start.cast::<u8>().add(BYTES - 1);
            last.write_volatile(7);
            map(start.addr());
            assert_eq!(last.read_volatile(), 7);
        }
    }
}
