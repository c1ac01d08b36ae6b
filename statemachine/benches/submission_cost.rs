//! The CPU time of one submission on each replica: to read and apply it, and to write it to the image. Prints JSON.
//!
//! `cargo bench -p statemachine --bench submission_cost`: the jobs of `ares bench submit`, and jobs as `ares submit`
//! sends them from a shell.

mod jobs;

use jobs::{plain_body, submission, wall_ms};
use rustix::time::{ClockId, clock_gettime};
use statemachine::settings::Settings;
use statemachine::spec::Body;
use statemachine::storage::{self, FLUSH_THRESHOLD_RECORDS, LogBounds, codec};
use statemachine::{Entry, LEVEL, Outcome, State};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const JOBS: u64 = 100_000;
/// Commands of an entry.
const ENTRY: u64 = 100;

fn main() {
    let env = (0..40).map(|number| (format!("VARIABLE_{number}"), format!("/opt/software/package-{number}/bin")));
    let argv = ["python3", "train.py", "--epochs", "90"].map(String::from).into();
    let of_shell = Body { argv, env: env.collect(), cwd: "/home/ann/vision".into(), cwd_inode: 7, ..Body::default() };
    measure("one argument of 300 bytes", &plain_body());
    measure("40 variables and a directory", &of_shell);
}

fn measure(job: &str, body: &Body) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let image = storage::open(dir.path(), LogBounds::default()).expect("an empty directory").image;
    let mut state = State::new([1; 16], Settings::default());
    let (mut apply_us, mut image_us) = (0.0, 0.0);
    for first in (0..JOBS).step_by(ENTRY as usize) {
        let cmds = (first..first + ENTRY).map(|number| submission(number, body.clone())).collect();
        let (clock_ms, wall_ms) = (first / 17, wall_ms(first));
        let bytes = codec::encode_entry(&Entry { level: LEVEL, clock_ms, wall_ms, salt: first, cmds });
        apply_us += cpu_us(|| {
            let outcomes = state.apply_logged(codec::read_entry(&bytes).expect("just encoded")).expect("a known level");
            assert!(outcomes.iter().all(|outcome| matches!(outcome, Outcome::Done(_))), "{outcomes:?}");
        });
        if state.unflushed() >= FLUSH_THRESHOLD_RECORDS || first + ENTRY == JOBS {
            image_us += cpu_us(|| {
                let persisted = image.write(state.begin_flush()).expect("a working disk");
                state.finish_flush(&persisted);
            });
        }
    }
    let each = |us: f64| (us / JOBS as f64 * 100.0).round() / 100.0;
    let digest = format!("{:032x}", state.digest());
    let figures =
        serde_json::json!({"job": job, "apply_us": each(apply_us), "image_us": each(image_us), "digest": digest});
    println!("{figures}");
}

/// Of this thread.
fn cpu_us(work: impl FnOnce()) -> f64 {
    let now = || clock_gettime(ClockId::ThreadCPUTime);
    let began = now();
    work();
    let took = now() - began;
    took.tv_sec as f64 * 1e6 + took.tv_nsec as f64 / 1e3
}
