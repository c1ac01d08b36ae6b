//! Tells one thread where the heap grows: in which stretches of addresses a first block was given out.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread::Thread;

/// Of a stretch, which begins at a multiple of this.
pub const BYTES: usize = 1 << 20;

static WATCHER: OnceLock<Thread> = OnceLock::new();
/// Stretches that lie 64 GiB apart share a place, and only the first of them is told.
static KNOWN: [AtomicBool; 1 << 16] = [const { AtomicBool::new(false) }; _];
/// The starts of those that the watcher has not taken yet; 0 = none. It misses some if it is slow.
static NEW: [AtomicUsize; 64] = [const { AtomicUsize::new(0) }; _];

/// From now on this thread is unparked for each new stretch. Only the first call counts.
pub fn watch() {
    let _ = WATCHER.set(std::thread::current());
}

/// The starts of the stretches that are new since the last call.
pub fn take_new() -> impl Iterator<Item = usize> {
    NEW.iter().map(|start| start.swap(0, Relaxed)).filter(|start| *start != 0)
}

/// The next block in the stretch of this address makes it a new one again.
pub fn forget(address: usize) {
    known(address).store(false, Relaxed);
}

fn known(address: usize) -> &'static AtomicBool {
    &KNOWN[address / BYTES % KNOWN.len()]
}

/// Allocates nothing.
#[inline]
pub(crate) fn note(block: *mut u8) -> *mut u8 {
    if let Some(watcher) = WATCHER.get().filter(|_| !known(block.addr()).load(Relaxed)) {
        tell(watcher, block.addr());
    }
    block
}

#[cold]
fn tell(watcher: &Thread, address: usize) {
    known(address).store(true, Relaxed);
    NEW[address / BYTES % NEW.len()].store(address - address % BYTES, Relaxed);
    watcher.unpark();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stretch_is_told_once_until_it_is_forgotten() {
        watch();
        // Other tests allocate meanwhile, and may take the place of this one.
        let block = 5 * BYTES + 40;
        let is_told = || {
            note(std::ptr::without_provenance_mut(block));
            take_new().any(|start| start == 5 * BYTES)
        };
        let is_told_anew = || {
            forget(block);
            is_told()
        };
        assert!((0..100).any(|_| is_told_anew()));
        assert!(!is_told());
        assert!((0..100).any(|_| is_told_anew()));
    }
}
