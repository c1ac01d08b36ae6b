//! The binaries' global allocator: mimalloc, with fewer requests for a given alignment. Crate `mimalloc` passes the
//! alignment with every request. If no block of the exact size is free, mimalloc then takes `size + alignment - 1`
//! bytes, often from the next size class, and has to search for the block. Its ordinary blocks are already aligned for
//! nearly all types.

mod region;

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys::{
    mi_free, mi_malloc, mi_malloc_aligned, mi_realloc, mi_realloc_aligned, mi_zalloc, mi_zalloc_aligned,
};

pub use region::use_region;

/// mimalloc aligns every block of at least this many bytes to this many bytes (`MI_MAX_ALIGN_SIZE`). A smaller block is
/// aligned to the largest power of two in its size.
const ALIGNED: usize = 16;

pub struct Allocator;

/// Whether an ordinary block has this alignment anyway.
const fn is_plain(align: usize, size: usize) -> bool {
    align <= ALIGNED && align <= size
}

// SAFETY: each block returns to where it came from, mimalloc or the region, and each has at least the requested size and alignment.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if let Some(block) = region::take(layout) {
            return block;
        }
        let (size, align) = (layout.size(), layout.align());
        unsafe { if is_plain(align, size) { mi_malloc(size) } else { mi_malloc_aligned(size, align) } }.cast()
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if let Some(block) = region::take(layout) {
            unsafe { block.write_bytes(0, layout.size()) };
            return block;
        }
        let (size, align) = (layout.size(), layout.align());
        unsafe { if is_plain(align, size) { mi_zalloc(size) } else { mi_zalloc_aligned(size, align) } }.cast()
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if region::holds(block) { region::give_back(block, layout.size()) } else { unsafe { mi_free(block.cast()) } }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if region::holds(block) {
            return unsafe { self.moved(block, layout, size) };
        }
        let (block, align) = (block.cast(), layout.align());
        unsafe { if is_plain(align, size) { mi_realloc(block, size) } else { mi_realloc_aligned(block, size, align) } }
            .cast()
    }
}

impl Allocator {
    /// `realloc` for a block of the region.
    #[cold]
    unsafe fn moved(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let new = unsafe { self.alloc(Layout::from_size_align_unchecked(size, layout.align())) };
        if !new.is_null() {
            unsafe { new.copy_from_nonoverlapping(block, layout.size().min(size)) };
        }
        new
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
