//! Writes down each step that any test or simulation applies to a state. `record.py` adds the calls to `State`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::Write;
use std::sync::Mutex;

use super::step::Step;

/// Tests of limits apply far more steps than a stored log may have.
const MAX_STEPS_PER_THREAD: usize = 60_000;

/// Replicas repeat each other's steps.
static WRITTEN: Mutex<BTreeSet<(u128, u128)>> = Mutex::new(BTreeSet::new());

thread_local! {
    static STEPS: Cell<usize> = const { Cell::new(0) };
}

/// Appends the step to the trace. The digests of the states before and after it link the steps into a tree, whose root
/// has the digest 0.
pub fn append(before: u128, after: u128, step: &Step) {
    let Some(path) = std::env::var_os("ARES_TRACE") else { return };
    let mut written = WRITTEN.lock().expect("no writer panics");
    if STEPS.get() >= MAX_STEPS_PER_THREAD || !written.insert((before, after)) {
        return;
    }
    STEPS.set(STEPS.get() + 1);
    let line = format!("{before} {after} {}\n", step.to_line());
    let mut file = OpenOptions::new().create(true).append(true).open(path).expect("the trace opens");
    file.write_all(line.as_bytes()).expect("the disk has room");
}
