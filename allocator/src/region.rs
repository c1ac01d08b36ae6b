//! Memory for a process that is a fork, or that forks. mimalloc has a page for each size of block, and after a fork each one that is
//! written to costs a page fault. Here all blocks lie side by side, until the region is used up.

use std::alloc::Layout;
use std::cell::UnsafeCell;
use std::sync::atomic::{AtomicU64, Ordering};

const BYTES: usize = 128 << 10;
/// Larger blocks are mimalloc's.
const LARGEST: usize = 8 << 10;

/// It begins a page, so that none of it is mapped from the program's file: /proc reads no command line from there.
#[repr(align(4096))]
struct Region(UnsafeCell<[u8; BYTES]>);

// SAFETY: `ROUND` gives each byte to one owner at a time.
unsafe impl Sync for Region {}

static REGION: Region = Region(UnsafeCell::new([0; BYTES]));
static ROUND: AtomicU64 = AtomicU64::new(0);

/// The blocks since the last call of [`use_region`]. They lie between two offsets, the newest lowest.
#[derive(Clone, Copy)]
struct Round {
    top: usize,
    free: usize,
    in_use: usize,
}

impl Round {
    /// Of each field in `ROUND`.
    const BITS: u32 = BYTES.ilog2() + 1;

    fn at(top: usize) -> Self {
        Self { top, free: top, in_use: 0 }
    }

    /// Returns the new one. `None` = it stays as it is.
    fn change(change: impl Fn(Self) -> Option<Self>) -> Option<Self> {
        let mut changed = None;
        let _ = ROUND.fetch_update(Ordering::AcqRel, Ordering::Acquire, |word| {
            let field = |place: u32| (word >> (place * Self::BITS)) as usize & ((1 << Self::BITS) - 1);
            changed = change(Self { top: field(2), free: field(1), in_use: field(0) });
            let Self { top, free, in_use } = changed?;
            Some([top, free, in_use].into_iter().fold(0, |word, field| word << Self::BITS | field as u64))
        });
        changed
    }
}

/// Lets this process take its next small blocks from the region. Their room is used again once all of them are freed. A further call
/// gives up the room of those that are not.
pub fn use_region() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| _ = Round::change(|_| Some(Round::at(BYTES))));
    Round::change(|round| Some(Round::at(round.free)));
}

fn start() -> *mut u8 {
    REGION.0.get().cast()
}

#[inline]
pub(crate) fn take(layout: Layout) -> Option<*mut u8> {
    if ROUND.load(Ordering::Relaxed) == 0 { None } else { take_next(layout) }
}

#[cold]
fn take_next(layout: Layout) -> Option<*mut u8> {
    if layout.size() > LARGEST || layout.align() > align_of::<Region>() {
        return None;
    }
    let round = Round::change(|round| {
        let free = round.free.checked_sub(layout.size())? & !(layout.align() - 1);
        Some(Round { free, in_use: round.in_use + 1, ..round })
    })?;
    Some(start().wrapping_add(round.free))
}

#[inline]
pub(crate) fn holds(block: *mut u8) -> bool {
    block.addr().wrapping_sub(start().addr()) < BYTES
}

/// Only the newest block becomes free at once.
#[cold]
pub(crate) fn give_back(block: *mut u8, size: usize) {
    let at = block.addr() - start().addr();
    Round::change(|Round { top, free, in_use }| match in_use {
        _ if at >= top => None,
        1 => Some(Round::at(top)),
        _ => Some(Round { top, free: if at == free { at + size } else { free }, in_use: in_use - 1 }),
    });
}
