//! Runs tests concurrently, each in its own process: they then share no file descriptors, and their output does not interleave.

use std::io::{Read, Seek};
use std::num::NonZeroUsize;
use std::os::unix::process::parent_id;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use crate::Test;

/// First argument of the process that runs one test. The test's name follows.
pub const RUN_ONE: &str = "--run-one";
const CALLER_PID: &str = "ARES_TEST_CALLER_PID";
/// Independent of the number of cores, because the tests mostly wait.
const DEFAULT_CONCURRENCY: usize = 8;

/// The process that started the harness.
pub fn caller_pid() -> String {
    std::env::var(CALLER_PID).unwrap_or_else(|_| parent_id().to_string())
}

/// `--test-threads=N`, or else RUST_TEST_THREADS.
fn concurrency() -> usize {
    let option = std::env::args().find_map(|arg| arg.strip_prefix("--test-threads=").map(str::to_owned));
    let value = option.or_else(|| std::env::var("RUST_TEST_THREADS").ok());
    value.map_or(DEFAULT_CONCURRENCY, |value| value.parse::<NonZeroUsize>().expect("a number of threads").get())
}

/// Returns the names of the tests that failed.
pub fn run_all(tests: &[Test]) -> Vec<&'static str> {
    let next = AtomicUsize::new(0);
    let work = || {
        let queue = std::iter::from_fn(|| tests.get(next.fetch_add(1, Ordering::Relaxed)));
        queue.map(|(name, _)| *name).filter(|name| !passes(name)).collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..concurrency()).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    })
}

fn passes(name: &str) -> bool {
    // Not a pipe, which a leftover process would keep open.
    let mut log = tempfile::tempfile().unwrap();
    let began = Instant::now();
    let status = Command::new("/proc/self/exe")
        .args([RUN_ONE, name])
        .env(CALLER_PID, caller_pid())
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log.try_clone().unwrap())
        .status()
        .unwrap();
    let mut output = Vec::new();
    log.rewind().unwrap();
    log.read_to_end(&mut output).unwrap();
    let verdict = if status.success() { format!("ok ({} ms)", began.elapsed().as_millis()) } else { "FAILED".into() };
    println!("{}test {name} ... {verdict}", String::from_utf8_lossy(&output));
    status.success()
}
