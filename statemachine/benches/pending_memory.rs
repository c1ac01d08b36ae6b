//! What one more waiting job takes in memory, exact: submissions as the replicas apply them, under an allocator that counts.
//!
//!     cargo bench -p statemachine --bench pending_memory
//!
//! Each job has a 300-byte command, which is part of what is counted. An allocator rounds up to its size classes and leaves holes; resident
//! memory of real replicas is what `jepsen-style-tests/figures memory` measures.

mod jobs;

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};

use jobs::{COMMAND_BYTES, plain_body, submission, wall_ms};
use statemachine::settings::Settings;
use statemachine::storage::codec::{self, EncodedCmd, EntryHead};
use statemachine::{Outcome, State};

struct Counting;

static HELD: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every call goes to the system's allocator as it came.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        HELD.fetch_add(layout.size(), Ordering::Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        HELD.fetch_sub(layout.size(), Ordering::Relaxed);
        unsafe { System.dealloc(block, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const ENTRY: u64 = 25;
const ROUNDS: usize = 4;
const JOBS: u64 = 100_000;

fn main() {
    let mut state = State::new([1; 16], Settings::default());
    let (mut number, mut held) = (0, HELD.load(Ordering::Relaxed));
    for round in 1..=ROUNDS {
        while number < JOBS * round as u64 {
            let cmds: Vec<EncodedCmd> =
                (number..number + ENTRY).map(|job| EncodedCmd::new(&submission(job, plain_body()))).collect();
            number += ENTRY;
            let head =
                EntryHead { level: statemachine::LEVEL, clock_ms: number, wall_ms: wall_ms(number), salt: number };
            let entry = codec::read_entry(&codec::encode_entry_of(&head, &cmds)).expect("just encoded");
            let outcomes = state.apply_logged(entry).expect("of this level");
            assert!(outcomes.iter().all(|outcome| matches!(outcome, Outcome::Done(_))), "{outcomes:?}");
        }
        // As after a digest and a cut of the image: nothing is noted as changed.
        state.digest();
        drop(state.begin_flush());
        let now = HELD.load(Ordering::Relaxed);
        let each = (now - held) / JOBS as usize;
        held = now;
        println!("{number} jobs: {each} bytes a job more, {} beyond its command", each - COMMAND_BYTES);
    }
}
