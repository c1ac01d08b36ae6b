//! Logs that released versions applied, with the digest after each step. A running cluster is never at these feature
//! levels, so nothing else notices if a change to `apply` makes an old log reach another state. `record.py` chose the
//! logs so that their digests depend on the level checks.

#[allow(dead_code, reason = "record.py builds it into a release's source")]
mod rare_paths;
#[allow(dead_code, reason = "record.py builds it into a release's source")]
mod search;
mod step;
#[allow(dead_code, reason = "record.py builds it into a release's source")]
mod trace;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use flate2::read::GzDecoder;
use statemachine::{FLOOR, State};
use step::{Step, short_digest};

/// Replays each log of a recording, and returns the feature levels at which it applied entries.
fn replay(path: &Path) -> BTreeSet<u16> {
    let file = File::open(path).expect("the recording opens");
    let text = std::io::read_to_string(GzDecoder::new(file)).expect("it is compressed text");
    let mut levels = BTreeSet::new();
    let mut state = State::default();
    for (index, line) in text.lines().enumerate() {
        let (digest, step) = line.split_once(' ').expect("a digest and a step");
        let step = Step::parse(step);
        step.apply_to(&mut state);
        assert_eq!(short_digest(&mut state), digest, "{}, line {}: {}", path.display(), index + 1, step.describe());
        if matches!(step, Step::Entry(_)) {
            levels.insert(state.meta.level);
        }
    }
    levels
}

#[test]
fn the_logs_of_every_released_level_replay_to_their_digests() {
    let mut levels = BTreeSet::new();
    for file in Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded_logs").read_dir().expect("the folder") {
        let path = file.expect("a file").path();
        if path.extension().is_some_and(|extension| extension == "gz") {
            levels.extend(replay(&path));
        }
    }
    assert_eq!(levels, (1..=FLOOR).collect(), "record the previous release's logs");
}
