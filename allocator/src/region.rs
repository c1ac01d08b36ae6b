//! Memory for a fork that lives only a moment. mimalloc has a page for each size of block, and a fork copies each one that it
//! writes to, at a page fault each. Here all blocks lie side by side, until the region is used up.

use std::alloc::Layout;
use std::cell::UnsafeCell;
use std::sync::atomic::{AtomicUsize, Ordering};

const BYTES: usize = 128 << 10;
/// Larger blocks are mimalloc's.
const LARGEST: usize = 8 << 10;

/// It begins a page, so that none of it is mapped from the program's file: /proc reads no command line from there.
#[repr(align(4096))]
struct Region(UnsafeCell<[u8; BYTES]>);

// SAFETY: `FREE` gives each byte to one owner at a time.
unsafe impl Sync for Region {}

static REGION: Region = Region(UnsafeCell::new([0; BYTES]));
/// The bytes below this offset are free.
static FREE: AtomicUsize = AtomicUsize::new(0);

/// Lets this process take its next small blocks from the region. Only the first call counts.
pub fn use_region() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| FREE.store(BYTES, Ordering::Release));
}

fn start() -> *mut u8 {
    REGION.0.get().cast()
}

#[inline]
pub(crate) fn take(layout: Layout) -> Option<*mut u8> {
    if FREE.load(Ordering::Relaxed) == 0 { None } else { take_next(layout) }
}

#[cold]
fn take_next(layout: Layout) -> Option<*mut u8> {
    if layout.size() > LARGEST || layout.align() > align_of::<Region>() {
        return None;
    }
    let below = |free: usize| Some(free.checked_sub(layout.size())? & !(layout.align() - 1));
    let free = FREE.fetch_update(Ordering::AcqRel, Ordering::Acquire, below).ok()?;
    Some(start().wrapping_add(below(free)?))
}

#[inline]
pub(crate) fn holds(block: *mut u8) -> bool {
    block.addr().wrapping_sub(start().addr()) < BYTES
}

/// Only the newest block becomes free again.
#[cold]
pub(crate) fn give_back(block: *mut u8, size: usize) {
    let at = block.addr() - start().addr();
    let _ = FREE.compare_exchange(at, at + size, Ordering::AcqRel, Ordering::Relaxed);
}
