//! The `array` key of a job: an array's progress, or a task's position in its array.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use vocabulary::JobState;

use crate::view::format::non_empty;

// Exactly one field is set. An enum would turn the released schema, a single object, into `anyOf`.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Array {
    #[serde(flatten)]
    pub task: Option<ArrayTask>,
    #[serde(flatten)]
    pub progress: Option<ArrayProgress>,
}

impl Array {
    pub fn new(job: &v1::Job) -> Option<Self> {
        Some(match job.array_job_id {
            0 => Self { task: None, progress: Some(ArrayProgress::new(job, job.array.as_ref()?)) },
            _ => Self { task: Some(ArrayTask::new(job)), progress: None },
        })
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct ArrayTask {
    pub job: u64,
    pub index: u32,
    /// The task's value from items (integers beyond 64 bits are rounded), or its line as a string; null if it has
    /// neither.
    pub item: Value,
    /// The task's value from items as exact JSON text, or null.
    pub item_json: Option<String>,
}

impl ArrayTask {
    pub fn new(job: &v1::Job) -> Self {
        let parsed = item_json(job).and_then(|text| serde_json::from_str(text).ok());
        Self {
            job: job.array_job_id,
            index: job.array_index,
            item: parsed.unwrap_or_else(|| non_empty(&job.item).into()),
            item_json: item_json(job).map(str::to_owned),
        }
    }
}

/// The task's sweep item, as its original JSON text.
fn item_json(job: &v1::Job) -> Option<&str> {
    let attached = job.spec.as_ref()?.body.as_ref()?.attached.as_ref()?;
    (attached.json_items && !job.item.is_empty()).then_some(job.item.as_str())
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct ArrayProgress {
    pub tasks: u32,
    /// The inclusive ranges of all its indexes.
    pub indexes: Vec<[u32; 2]>,
    pub not_started: u32,
    pub next_index: Option<u32>,
    pub under_way: u32,
    pub succeeded: u32,
    pub failed: u32,
    pub timed_out: u32,
    pub cancelled: u32,
    pub skipped: u32,
    pub held: Vec<[u32; 2]>,
    pub cancelled_before_start: Vec<[u32; 2]>,
    /// The jobs that rerun its unsuccessful tasks, oldest first. Its state and counts then include them. Left out in
    /// lists, where each job stands for itself.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reruns: Vec<u64>,
}

impl ArrayProgress {
    pub fn new(job: &v1::Job, progress: &v1::ArrayProgress) -> Self {
        Self {
            tasks: progress.tasks,
            indexes: index_ranges(crate::tasks::ranges(job)),
            not_started: progress.left,
            next_index: (progress.left > 0).then_some(progress.next_index),
            under_way: progress.open,
            succeeded: progress.succeeded,
            failed: progress.failed,
            timed_out: progress.timed_out,
            cancelled: progress.cancelled,
            skipped: progress.skipped,
            held: index_ranges(&job.held_indexes),
            cancelled_before_start: index_ranges(&job.cancelled_indexes),
            reruns: crate::sweep::reruns(job).iter().map(|rerun| rerun.job_id).collect(),
        }
    }
}

pub fn index_ranges(ranges: &[v1::IndexRange]) -> Vec<[u32; 2]> {
    ranges.iter().map(|range| [range.first, range.last]).collect()
}

/// The state to show in a list. A running array's row stands for its waiting tasks, as the others have their own rows.
pub fn listed_state(job: &v1::Job) -> JobState<'_> {
    let has_waiting_tasks = job.array.as_ref().is_some_and(|tasks| tasks.left > 0);
    if has_waiting_tasks && job.state == JobState::Running && job.ending.is_empty() {
        JobState::Pending
    } else {
        JobState::parse(&job.state)
    }
}

/// `218 (SUCCEEDED), 240 (RUNNING)`: the newest reruns of a sweep; empty if it has none.
pub fn describe_reruns(job: &v1::Job) -> String {
    const MAX_LISTED_JOBS: usize = 5;
    let reruns = crate::sweep::reruns(job);
    let older = reruns.len().saturating_sub(MAX_LISTED_JOBS);
    let named: Vec<String> = reruns[older..].iter().map(|it| format!("{} ({})", it.job_id, it.state)).collect();
    let more = if older > 0 { format!(" and {older} earlier") } else { String::new() };
    named.join(", ") + &more
}
