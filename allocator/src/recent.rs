//! The small blocks that a thread has freed last, which it takes first. mimalloc gives a freed block out again only after all
//! other free ones of its page. With a page for each size, short-lived blocks so wander through more memory than a core's caches hold.

use std::alloc::Layout;
use std::cell::Cell;
use std::ptr::null_mut;

use libmimalloc_sys::mi_free;

/// Those of mimalloc's own blocks, so that rounding up wastes nothing.
const SIZES: [usize; 33] = [
    8, 16, 32, 48, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 384, 448, 512, 640, 768, 896, 1_024, 1_280, 1_536,
    1_792, 2_048, 2_560, 3_072, 3_584, 4_096, 5_120, 6_144, 7_168, 8_192,
];
const STEP: usize = SIZES[0];
const LARGEST: usize = SIZES[SIZES.len() - 1];
/// The most that a thread keeps of one size; of all sizes that is about 3 MiB.
const KEPT_BLOCKS: usize = 512;
const KEPT_BYTES: usize = 128 << 10;

/// The place of a size in [`SIZES`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Class(u8);

/// By the number of steps that a block needs.
static CLASSES: [Class; LARGEST / STEP + 1] = {
    let (mut classes, mut steps, mut class) = ([Class(0); _], 0, 0);
    while steps <= LARGEST / STEP {
        if steps * STEP > SIZES[class] {
            class += 1;
        }
        classes[steps] = Class(class as u8);
        steps += 1;
    }
    classes
};

/// Free blocks of one size. Each begins with the address of the one below it.
struct Stack {
    top: Cell<*mut u8>,
    /// For further blocks; none before the thread's [`Keeper`] is made, or after its end.
    room: Cell<usize>,
}

/// Returns the blocks to mimalloc when its thread ends.
struct Keeper;

thread_local! {
    // Without a destructor, so that other destructors can use it.
    static STACKS: [Stack; SIZES.len()] = const { [const { Stack { top: Cell::new(null_mut()), room: Cell::new(0) } }; _] };
    static KEEPER: Keeper = Keeper::new();
}

impl Class {
    /// `None` = such blocks are not kept.
    #[inline]
    pub fn of(layout: Layout) -> Option<Self> {
        CLASSES.get(layout.size().div_ceil(STEP)).copied().filter(|_| crate::is_plain(layout))
    }

    #[inline]
    pub fn size(self) -> usize {
        SIZES[usize::from(self.0)]
    }

    #[inline]
    pub fn take(self) -> Option<*mut u8> {
        STACKS.with(|stacks| stacks[usize::from(self.0)].pop())
    }

    /// # Safety
    /// mimalloc made the block for [`Class::size`], and nothing uses it any more.
    #[inline]
    pub unsafe fn give_back(self, block: *mut u8) {
        STACKS.with(|stacks| {
            let stack = &stacks[usize::from(self.0)];
            let Some(room) = stack.room.get().checked_sub(1) else { return unsafe { pass_on(block) } };
            stack.room.set(room);
            // SAFETY: even the smallest block has the size and the alignment of an address.
            unsafe { block.cast::<*mut u8>().write(stack.top.replace(block)) };
        });
    }
}

/// Frees a block that finds no room. A thread's first one makes room for the next.
#[inline(never)]
unsafe fn pass_on(block: *mut u8) {
    let _ = KEEPER.try_with(|_| ());
    unsafe { mi_free(block.cast()) }
}

impl Stack {
    #[inline]
    fn pop(&self) -> Option<*mut u8> {
        let block = Some(self.top.get()).filter(|block| !block.is_null())?;
        // SAFETY: `give_back` wrote that address, and the block had no other user since.
        self.top.set(unsafe { block.cast::<*mut u8>().read() });
        self.room.set(self.room.get() + 1);
        Some(block)
    }
}

impl Keeper {
    fn new() -> Self {
        STACKS.with(|stacks| {
            stacks.iter().zip(SIZES).for_each(|(stack, size)| stack.room.set(KEPT_BLOCKS.min(KEPT_BYTES / size)));
        });
        Self
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        STACKS.with(|stacks| {
            for stack in stacks {
                while let Some(block) = stack.pop() {
                    // SAFETY: as `give_back` was promised.
                    unsafe { mi_free(block.cast()) };
                }
                stack.room.set(0);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    fn class(size: usize) -> Option<Class> {
        Class::of(Layout::from_size_align(size, 1).expect("a small size"))
    }

    #[test]
    fn a_size_has_the_smallest_class_that_holds_it() {
        for size in 1..LARGEST + 20 {
            assert_eq!(class(size).map(Class::size), SIZES.into_iter().find(|holds| *holds >= size), "{size}");
        }
    }

    #[test]
    fn the_block_that_was_freed_last_is_taken_first() {
        let address = |size| {
            let block = black_box(Vec::<u8>::with_capacity(size));
            block.as_ptr().addr()
        };
        address(1);
        assert_eq!(address(650), address(768));
    }

    #[test]
    fn a_thread_keeps_only_so_much() {
        drop(black_box(vec![vec![1u8; LARGEST]; 100]));
        let kept = std::iter::from_fn(|| class(LARGEST)?.take()).count();
        assert_eq!(kept * LARGEST, KEPT_BYTES);
    }
}
