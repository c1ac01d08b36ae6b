//! The spans of a job that has ended: the job, and below it each wait and each attempt with its start. They hold nothing
//! that is hidden from the cluster's viewers.

use std::ops::RangeInclusive;

use proto::trace::{PARENT, Parent};
use serde_json::{Value, json};
use statemachine::jobs::view::ShownState;
use statemachine::record::{AttemptRow, Body, Job, Task, TaskOutcome, VerdictKind};
use statemachine::{JobId, State};
use xxhash_rust::xxh3::xxh3_128;

/// OTLP's numbers for the kind of a span, and for its status.
const INTERNAL: u8 = 1;
const UNSET: u8 = 0;
const ERROR: u8 = 2;
/// Maximum number of nodes listed in an attempt's span.
const MAX_LISTED_NODES: usize = 16;

/// The records of a job.
pub(super) struct EndedJob<'a> {
    pub id: JobId,
    pub job: &'a Job,
    pub body: &'a Body,
    pub task: Option<&'a Task>,
}

/// Builds the body of an OTLP export request.
pub(super) fn document(state: &State, spans: Vec<Value>) -> Value {
    let resource = [text("service.name", "ares"), text("ares.cluster.id", &cluster(state))];
    let scope = json!({ "name": "ares", "version": env!("CARGO_PKG_VERSION") });
    json!({ "resourceSpans": [{ "resource": { "attributes": resource }, "scopeSpans": [{ "scope": scope, "spans": spans }] }] })
}

fn cluster(state: &State) -> String {
    format!("{:032x}", u128::from_be_bytes(state.meta.cluster))
}

fn text(key: &str, value: &str) -> Value {
    json!({ "key": key, "value": { "stringValue": value } })
}

/// OTLP writes numbers of 64 bits as text.
fn number(key: &str, value: impl ToString) -> Value {
    json!({ "key": key, "value": { "intValue": value.to_string() } })
}

/// The spans of one job. Their IDs are deterministic, so every leader derives the same ones.
struct Trace {
    seed: String,
    trace_id: String,
    spans: Vec<Value>,
}

/// A span without its IDs.
struct Span {
    name: &'static str,
    unix_ms: RangeInclusive<i64>,
    attributes: Vec<Value>,
    /// What went wrong, if anything did.
    error: Option<&'static str>,
}

impl Span {
    fn plain(name: &'static str, unix_ms: RangeInclusive<i64>) -> Self {
        Self { name, unix_ms, attributes: Vec::new(), error: None }
    }
}

impl Trace {
    /// Returns the span's id.
    fn add(&mut self, parent: &str, span: Span) -> String {
        let id = format!("{:016x}", xxh3_128(format!("{} {}", self.seed, self.spans.len()).as_bytes()) as u64 | 1);
        let nanos = |ms: &i64| (i128::from(*ms).max(0) * 1_000_000).to_string();
        self.spans.push(json!({
            "traceId": self.trace_id,
            "spanId": id,
            "parentSpanId": parent,
            "name": span.name,
            "kind": INTERNAL,
            "startTimeUnixNano": nanos(span.unix_ms.start()),
            "endTimeUnixNano": nanos(span.unix_ms.end()),
            "attributes": span.attributes,
            "status": span.error.map_or(json!({ "code": UNSET }), |error| json!({ "code": ERROR, "message": error })),
        }));
        id
    }
}

pub(super) fn job_spans(state: &State, ended: &EndedJob<'_>) -> Vec<Value> {
    let EndedJob { id, job, body, task } = *ended;
    let Some(end) = job.ended.as_deref() else { return Vec::new() };
    let parent = body.env.get(PARENT).and_then(|text| Parent::read(text));
    let seed = format!("{} {id}", cluster(state));
    let own_id = || format!("{:032x}", xxh3_128(seed.as_bytes()) | 1);
    let trace_id = parent.map_or_else(own_id, |parent| parent.trace_id.to_owned());
    let mut trace = Trace { seed, trace_id, spans: Vec::new() };

    let (first, last) = (job.submitted_wall_ms, end.wall_ms.max(job.submitted_wall_ms));
    let outcome = ShownState::from(end.outcome).name();
    let error = matches!(end.outcome, TaskOutcome::Failed | TaskOutcome::TimedOut).then_some(outcome);
    let whole = Span { name: "job", unix_ms: first..=last, attributes: of_job(state, id, job, outcome), error };
    let root = trace.add(parent.map_or("", |parent| parent.span_id), whole);

    // Clamp the times, so that spans stay ordered and within their job even if the wall clock was adjusted.
    let mut at = first;
    for row in task.into_iter().flat_map(|task| &task.attempts) {
        let granted = state.wall_of(row.granted_ms).clamp(at, last);
        let over = state.wall_of(row.ended_ms).clamp(granted, last);
        let started = row.started_ms.map_or(over, |ms| state.wall_of(ms).clamp(granted, over));
        trace.add(&root, Span::plain("queued", at..=granted));
        let is_fine = matches!(row.verdict, VerdictKind::Succeeded | VerdictKind::Cancelled | VerdictKind::Preempted);
        let error = (!is_fine).then(|| row.verdict.name());
        let attempt = Span { name: "attempt", unix_ms: granted..=over, attributes: of_attempt(state, row), error };
        let attempt = trace.add(&root, attempt);
        trace.add(&attempt, Span::plain("starting", granted..=started));
        at = over;
    }
    let has_waited = task.and_then(|task| task.result.as_ref()).is_none_or(|result| result.token.is_none());
    if has_waited && job.array().is_none() {
        trace.add(&root, Span::plain("queued", at..=last));
    }
    trace.spans
}

fn of_job(state: &State, id: JobId, job: &Job, outcome: &str) -> Vec<Value> {
    let mut attributes = vec![
        number("ares.job.id", id),
        text("ares.job.name", &job.spec.name),
        text("ares.job.state", outcome),
        number("ares.job.gpus", job.spec.shape.gpus()),
        text("ares.tenant", state.tenants.get(&job.tenant).map_or("", |tenant| &tenant.name)),
        text("user.name", state.user_name(job.user)),
    ];
    if let Some(element) = job.element() {
        attributes.extend([number("ares.array.id", element.array), number("ares.array.index", element.index)]);
    }
    attributes
}

fn of_attempt(state: &State, row: &AttemptRow) -> Vec<Value> {
    let nodes: Vec<&str> = row.nodes.iter().take(MAX_LISTED_NODES).map(|node| state.node_name(*node)).collect();
    let mut attributes = vec![
        number("ares.attempt.number", row.attempt),
        text("ares.attempt.verdict", row.verdict.name()),
        text("ares.attempt.nodes", &nodes.join(",")),
    ];
    attributes.extend(row.exit.map(|exit| number("process.exit.code", exit.shell_code())));
    attributes.extend(row.consumed.gpus.busy_pct().map(|busy| number("ares.attempt.gpu_busy_percent", busy)));
    attributes
}
