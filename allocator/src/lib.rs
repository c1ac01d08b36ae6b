//! The binaries' global allocator: mimalloc, with fewer requests for a given alignment. Crate `mimalloc` passes the
//! alignment with every request. If no block of the exact size is free, mimalloc then takes `size + alignment - 1`
//! bytes, often from the next size class, and has to search for the block. Its ordinary blocks are already aligned for
//! nearly all types. Before mimalloc is asked, a thread takes the blocks that it has just freed (`recent`).

mod recent;
mod region;
pub mod stretches;

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys::{
    mi_free, mi_malloc, mi_malloc_aligned, mi_realloc, mi_realloc_aligned, mi_zalloc, mi_zalloc_aligned,
};

use recent::Class;
pub use region::use_region;

/// mimalloc aligns every block of at least this many bytes to this many bytes (`MI_MAX_ALIGN_SIZE`). A smaller block is
/// aligned to the largest power of two in its size.
const ALIGNED: usize = 16;

pub struct Allocator;

/// Whether an ordinary block has this alignment anyway.
const fn is_plain(layout: Layout) -> bool {
    layout.align() <= ALIGNED && layout.align() <= layout.size()
}

// SAFETY: each block has at least the requested size and alignment, and returns to where it came from, mimalloc or the region. One of
// mimalloc whose layout has a class has that class's size, so it can serve each other layout of the class.
unsafe impl GlobalAlloc for Allocator {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if let Some(block) = region::take(layout) {
            return block;
        }
        match Class::of(layout) {
            Some(class) => class.take().unwrap_or_else(|| stretches::note(unsafe { mi_malloc(class.size()) }.cast())),
            None if is_plain(layout) => stretches::note(unsafe { mi_malloc(layout.size()) }.cast()),
            None => unsafe { mi_malloc_aligned(layout.size(), layout.align()) }.cast(),
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let (size, align) = (layout.size(), layout.align());
        if Class::of(layout).is_none() {
            return unsafe { if is_plain(layout) { mi_zalloc(size) } else { mi_zalloc_aligned(size, align) } }.cast();
        }
        let block = unsafe { self.alloc(layout) };
        if !block.is_null() {
            unsafe { block.write_bytes(0, size) };
        }
        block
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match Class::of(layout) {
            _ if region::holds(block) => region::give_back(block, layout.size()),
            Some(class) => unsafe { class.give_back(block) },
            None => unsafe { mi_free(block.cast()) },
        }
    }

    unsafe fn realloc(&self, block: *mut u8, old: Layout, size: usize) -> *mut u8 {
        let new = unsafe { Layout::from_size_align_unchecked(size, old.align()) };
        match Class::of(new) {
            class if region::holds(block) || class != Class::of(old) => unsafe { self.moved(block, old, new) },
            Some(_) => block,
            None if is_plain(new) => unsafe { mi_realloc(block.cast(), size) }.cast(),
            None => unsafe { mi_realloc_aligned(block.cast(), size, new.align()) }.cast(),
        }
    }
}

impl Allocator {
    /// `realloc` by a new block.
    unsafe fn moved(&self, block: *mut u8, old: Layout, new: Layout) -> *mut u8 {
        let moved = unsafe { self.alloc(new) };
        if !moved.is_null() {
            unsafe {
                moved.copy_from_nonoverlapping(block, old.size().min(new.size()));
                self.dealloc(block, old);
            }
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator;

    #[test]
    fn every_block_is_aligned_and_keeps_what_is_in_it() {
        for align in (0..13).map(|bits| 1usize << bits) {
            let layout = |size| Layout::from_size_align(size, align).expect("a power of two");
            for size in (1..200).chain([255, 256, 320, 1_000, 1_024, 5_000, 70_000, 3_000_000]) {
                // Two at a time, so that not every block is the first of its page.
                let blocks = [(); 2].map(|()| unsafe { ALLOCATOR.alloc_zeroed(layout(size)) });
                for block in blocks {
                    assert!((block as usize).is_multiple_of(align), "{size} bytes at {block:p}, asked for {align}");
                    unsafe {
                        assert_eq!((*block, *block.add(size - 1)), (0, 0));
                        *block.add(size - 1) = 7;
                        let grown = ALLOCATOR.realloc(block, layout(size), 2 * size);
                        assert!(
                            (grown as usize).is_multiple_of(align),
                            "{size} bytes grown at {grown:p}, asked for {align}"
                        );
                        assert_eq!(*grown.add(size - 1), 7);
                        ALLOCATOR.dealloc(grown, layout(2 * size));
                    }
                }
            }
        }
    }
}
