//! Blocks that pass between threads which come and go.

use std::cell::RefCell;

#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

fn resident_mib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux has it");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("a line of it");
    line.trim_end_matches("kB").trim().parse::<usize>().expect("a number") >> 10
}

/// About 2 MiB in all sizes, each block filled with a byte of its own.
fn blocks() -> Vec<Vec<u8>> {
    (1..9_000).step_by(19).map(|size| vec![size as u8; size]).collect()
}

#[test]
fn blocks_keep_their_bytes_and_ended_threads_keep_no_blocks() {
    thread_local!(static UNTIL_THE_END: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) });
    let (mut passed, before) = (blocks(), resident_mib());
    for _ in 0..200 {
        let work = move || {
            for block in &mut passed {
                let size = block.len();
                block.extend_from_within(..);
                block.drain(..size);
                block.shrink_to_fit();
            }
            UNTIL_THE_END.set(blocks());
            passed
        };
        passed = std::thread::spawn(work).join().expect("no panic");
        assert!(passed == blocks());
    }
    assert!(resident_mib() < before + 100, "from {before} MiB to {}", resident_mib());
}
