//! Samples of jobs that were changed or run again, and of an hour of history.

use super::*;
use crate::spec::{After, AfterKind};

pub(super) fn records(golden: &mut Golden) {
    let mut again = job();
    again.spec.terms.get_or_insert_default().again_of = JobId(300);
    golden.record("job.again_of", &versioned(again));
    let some = Progress { held: vec![(7, 7), (400, 70_000)], released: vec![(8, 9)], surplus: 300, ..progress() };
    golden.record("job.some_held", &versioned(Job { rare: Some(rare(ArrayRole::Whole(some))), ..job() }));
    let mut delayed = job();
    let kind = AfterKind::Started { delay_ms: 600_000 };
    delayed.spec.terms.get_or_insert_default().after = vec![After { kind, job: JobId(300) }];
    delayed.rare.get_or_insert_default().delayed_wall_ms = 1_800_000_600_000;
    golden.record("job.after_start", &versioned(delayed));
    golden.record("bucket.first_end_ms", &Bucket { rows: 1, first_end_ms: 1_800_000_000_000, ..Bucket::default() });
}

/// Another place in the queue.
pub(super) fn told() -> Vec<Cmd> {
    let order = NewOrder { priority: Some(-300), class: Some("urgent".into()), nice: Some(7) };
    let body = Command::UpdateJob(UpdateJob { job: JobId(1), order, ..UpdateJob::default() });
    vec![Cmd { request: None, actor: "ann".into(), body }]
}

/// Another limit on the open tasks of an array.
pub(super) fn array_limit() -> Vec<Cmd> {
    let body = Command::UpdateJob(UpdateJob { job: JobId(1), array_limit: Some(300), ..UpdateJob::default() });
    vec![Cmd { request: None, actor: "ann".into(), body }]
}
