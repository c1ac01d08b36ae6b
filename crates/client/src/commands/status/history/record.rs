//! An ended job as a line: for people, programs and spreadsheets.

use api_model::view::{Clock, Ran, gpu_ms, gpus, share_of, time};
use proto::v1;
use serde::Serialize;
use serde_json::{Value, json};

use crate::array::label;
use crate::messages::outcome::place_and_cause;
use crate::messages::usage::hours;
use crate::output;
use crate::output::humanize::minute;

/// Its fields are the columns of a spreadsheet, in this order, and named as in the JSON of a job.
#[derive(Debug, Serialize)]
pub struct Record {
    pub id: u64,
    array_job: Option<u64>,
    array_index: Option<u32>,
    pub name: String,
    pub user: String,
    pub tenant: String,
    state: String,
    exit_code: Option<i32>,
    signal: Option<u32>,
    submitted: String,
    started: Option<String>,
    ended: String,
    run_ms: Option<i64>,
    attempt: u32,
    gpus: Option<u32>,
    /// `None` if it is not known, and for an array, whose tasks have their own.
    pub gpu_ms: Option<i64>,
    /// Where its last attempt ran, with spaces between the nodes.
    ran_on: String,
    again_of: Option<u64>,
    /// These five are of its last attempt; `None` = not measured.
    gpu_busy_pct: Option<u32>,
    peak_gpu_mem_mib: Option<u64>,
    peak_mem_mib: Option<u64>,
    cpu_ms: Option<u64>,
    oom_killed_rank: Option<u32>,
    /// What counts towards the quota: its persistent directory or managed checkpoint.
    pub files_bytes: Option<u64>,
    /// `None` unless its first start is known.
    #[serde(skip)]
    pub wait_ms: Option<i64>,
    #[serde(skip)]
    is_array: bool,
}

impl Record {
    pub fn from_job(job: &v1::Job) -> Self {
        let (name, tenant) = job.spec.as_ref().map(|spec| (spec.name.clone(), spec.tenant.clone())).unwrap_or_default();
        let ran = Ran::of_ended(job);
        let exit = job.result.as_ref().filter(|result| result.has_exit).and_then(|result| result.exit.as_ref());
        let (is_task, is_array) = (job.array_job_id != 0, job.array.is_some());
        let last = job.attempts.last();
        let measured = |of: fn(&v1::Attempt) -> u64| last.map(of).filter(|value| *value > 0);
        Self {
            id: job.id,
            array_job: is_task.then_some(job.array_job_id),
            array_index: is_task.then_some(job.array_index),
            name,
            user: job.user.clone(),
            tenant,
            state: job.state.clone(),
            exit_code: exit.filter(|exit| exit.signal == 0).map(|exit| exit.code),
            signal: exit.map(|exit| exit.signal).filter(|signal| *signal > 0),
            submitted: time(job.submitted_unix_ms),
            started: ran.map(|ran| time(ran.started_unix_ms)),
            ended: time(job.ended_unix_ms),
            run_ms: ran.map(|ran| ran.run_ms),
            attempt: job.attempt,
            gpus: if is_array { None } else { gpus(job) },
            gpu_ms: if is_array { None } else { gpu_ms(job) },
            ran_on: last.map(|last| last.nodes.join(" ")).unwrap_or_default(),
            again_of: (job.again_of != 0).then_some(job.again_of),
            gpu_busy_pct: last.and_then(|last| last.gpu_busy_pct),
            peak_gpu_mem_mib: measured(|last| last.peak_gpu_mem_mib),
            peak_mem_mib: measured(|last| last.peak_mem_mib),
            cpu_ms: last.filter(|last| last.peak_mem_mib > 0).map(|last| last.cpu_ms),
            oom_killed_rank: last.and_then(|last| last.oom_killed_rank),
            files_bytes: job.checkpoint_snapshots.first().map(|newest| newest.bytes),
            wait_ms: first_wait_ms(job),
            is_array,
        }
    }

    /// Its contribution to a total. An array adds nothing, since its tasks are counted as jobs.
    pub fn used(&self) -> Option<i64> {
        if self.is_array { Some(0) } else { self.gpu_ms }
    }

    pub fn json(&self) -> Value {
        let mut document = json!(self);
        document["ran_on"] = self.ran_on.split_whitespace().collect();
        document
    }
}

/// From the submission, or the begin time, until the job first got its nodes.
fn first_wait_ms(job: &v1::Job) -> Option<i64> {
    let first = job.attempts.first().filter(|first| first.attempt == 1)?;
    let since_ms = job.submitted_unix_ms.max(job.spec.as_ref()?.begin_unix_ms);
    Some((Clock::at_end(job)?.unix_ms_of(first.granted_clock_ms) - since_ms).max(0))
}

pub const HEADS: [&str; 14] = [
    "JOB",
    "NAME",
    "USER",
    "TENANT",
    "STATE",
    "STARTED",
    "RAN",
    "ENDED",
    "GPUS",
    "GPU HOURS",
    "BUSY",
    "GPU MEM",
    "FILES",
    "NODES / REASON",
];

/// One word, so that the table's columns can be split at spaces.
pub fn size(bytes: u64) -> String {
    if bytes == 0 { "-".to_owned() } else { vocabulary::text::memory(bytes.div_ceil(1 << 20)).replace(' ', "") }
}

pub fn cells(job: &v1::Job, record: &Record) -> Vec<String> {
    let ran = Ran::of_ended(job);
    let or_none = |text: Option<String>| text.unwrap_or("-".to_owned());
    vec![
        label(job),
        record.name.clone(),
        record.user.clone(),
        record.tenant.clone(),
        record.state.clone(),
        or_none(ran.map(|ran| minute(ran.started_unix_ms))),
        or_none(ran.map(|ran| output::age(ran.run_ms))),
        minute(job.ended_unix_ms),
        or_none(record.gpus.map(|gpus| share_of(job).unwrap_or(gpus.to_string()))),
        if record.is_array { "-".to_owned() } else { hours(record.gpu_ms) },
        or_none(record.gpu_busy_pct.map(|busy| format!("{busy}%"))),
        or_none(record.peak_gpu_mem_mib.map(|mib| format!("{:.1}GiB", mib as f64 / 1_024.0))),
        size(record.files_bytes.unwrap_or(0)),
        job.result.as_ref().map(|result| place_and_cause(job, result)).unwrap_or_default(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_record_has_the_jobs_resources_nodes_and_outcome() {
        let shape = v1::Shape { nodes: 2, ranks_per_node: 1, gpus_per_rank: 4, ..Default::default() };
        let spec = v1::JobSpec { name: "train".into(), tenant: "lab".into(), shape: Some(shape), ..Default::default() };
        let last = v1::Attempt {
            token: 5,
            nodes: vec!["n1".into(), "n2".into()],
            started_clock_ms: 1_000,
            ended_clock_ms: 3_601_000,
            gpu_busy_pct: Some(0),
            peak_gpu_mem_mib: 30_720,
            ..Default::default()
        };
        let exit = Some(v1::Exit { code: 3, signal: 0 });
        let result = v1::Result { outcome: "FAILED".into(), token: 5, has_exit: true, exit, ..Default::default() };
        let job = v1::Job {
            id: 20,
            user: "ann".into(),
            state: "FAILED".into(),
            spec: Some(spec),
            attempts: vec![last],
            result: Some(result),
            attempt: 1,
            ended_unix_ms: 1_800_000_000_000,
            array_job_id: 17,
            array_index: 2,
            ..Default::default()
        };
        let record = Record::from_job(&job);
        let document = record.json();
        assert_eq!((&document["exit_code"], &document["signal"]), (&json!(3), &Value::Null));
        assert_eq!((&document["gpu_ms"], &document["ran_on"]), (&json!(28_800_000), &json!(["n1", "n2"])));
        assert_eq!((&document["array_job"], &document["started"]), (&json!(17), &json!("2027-01-15T07:00:00Z")));
        let cells = cells(&job, &record);
        assert_eq!(cells.len(), HEADS.len());
        assert_eq!((cells[0].as_str(), cells[6].as_str(), cells[9].as_str()), ("17_2", "1h", "8.0"));
        assert_eq!(cells[10..12], ["0%", "30.0GiB"]);
        assert_eq!(
            (&document["gpu_busy_pct"], &document["cpu_ms"]),
            (&json!(0), &Value::Null),
            "idle, and not measured"
        );
        let array = Record::from_job(&v1::Job { array: Some(v1::ArrayProgress::default()), array_job_id: 0, ..job });
        assert_eq!((array.gpu_ms, array.used()), (None, Some(0)));
    }
}
