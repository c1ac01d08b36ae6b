//! The reasons that `ares release` ends. It names them, and a range or filter leaves other reasons alone.

use futures::{StreamExt, stream};
use proto::{Client, v1};

use crate::selectors::{Target, each_page, reasons};

const MAX_CONCURRENT: usize = 64;

/// The reasons of the holds that releasing a target would end; `None` if they cannot be read.
async fn holds_of(client: &Client, target: &Target) -> Option<Vec<String>> {
    let (job_id, ranges) = match target {
        Target::Job(job) => (job.resolve(client).await.ok()?, None),
        Target::Tasks(some) => (some.array.number(), Some(&some.ranges)),
    };
    let job = client.get_job(v1::GetJobRequest::of_sweep(job_id)).await.ok()?;
    let is_named = |indexes: &[v1::IndexRange]| {
        indexes.is_empty() || ranges.is_none_or(|ranges| !crate::array::intersection(indexes, ranges).is_empty())
    };
    let mut notes: Vec<v1::JobNote> = job.notes.iter().filter(|note| is_named(&note.indexes)).cloned().collect();
    if job.array.is_some_and(|progress| progress.open > 0) {
        let ids = vec![v1::IdRange { first: job_id, last: job_id }];
        let filter = Some(v1::JobFilter { ids, ..Default::default() });
        let add_started = |page: Vec<v1::Job>| {
            for task in page.into_iter().filter(|task| task.array_job_id == job_id) {
                if is_named(&[v1::IndexRange { first: task.array_index, last: task.array_index }]) {
                    notes.extend(task.notes);
                }
            }
            true
        };
        each_page(client, v1::ListJobsRequest { filter, brief: true, ..Default::default() }, add_started).await.ok()?;
    }
    let mut reasons: Vec<String> =
        notes.into_iter().filter(|note| note.is_hold() && !note.reason.is_empty()).map(|note| note.reason).collect();
    reasons.sort_unstable();
    reasons.dedup();
    Some(reasons)
}

/// What a release is about to do.
#[derive(Default)]
pub(super) struct Review {
    /// The targets to release.
    pub targets: Vec<Target>,
    /// The reasons that end with them.
    pub reasons: Vec<String>,
    /// A sentence for each group of jobs that stays held.
    pub kept: Vec<String>,
}

impl Review {
    /// `is_bulk`: the user did not name the targets one by one.
    pub(super) async fn of(client: &Client, mut targets: Vec<Target>, is_bulk: bool) -> Self {
        let found: Vec<_> =
            stream::iter(&targets).map(|target| holds_of(client, target)).buffered(MAX_CONCURRENT).collect().await;
        let mut selected: Vec<(Target, String)> = Vec::new();
        for (target, reasons) in targets.iter().zip(found) {
            selected.extend(reasons.map(|reasons| (target.clone(), reasons.join("; "))));
        }
        let mut kept = Vec::new();
        let groups = if is_bulk { reasons::to_keep(selected.clone()) } else { Default::default() };
        for (reason, group) in groups {
            targets.retain(|target| !group.contains(target));
            selected.retain(|(_, other)| *other != reason);
            let names = group.iter().map(name).collect::<Vec<_>>().join(" ");
            kept.push(format!("Left on hold for \"{reason}\": {names}. To end that, run ares release {names}"));
        }
        let mut reasons: Vec<String> =
            selected.into_iter().map(|(_, reason)| reason).filter(|it| !it.is_empty()).collect();
        reasons.sort_unstable();
        reasons.dedup();
        Self { targets, reasons, kept }
    }
}

fn name(target: &Target) -> String {
    match target {
        Target::Job(job) => job.to_string(),
        Target::Tasks(some) => some.to_string(),
    }
}
