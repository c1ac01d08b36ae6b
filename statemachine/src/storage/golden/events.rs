//! A sample of each change that events tell of.

use super::*;
use crate::event::{Change, Event, QueuePosition};
use crate::jobs::view::{LeaseView, PartView, ShownState, TaskView};

/// Names the samples of a change. A new change needs an arm here, and a sample below.
fn change_name(change: &Change) -> &'static str {
    match change {
        Change::JobSubmitted { .. } => "job_submitted",
        Change::TaskState { .. } => "task_state",
        Change::Queued { .. } => "queued",
        Change::Dequeued { .. } => "dequeued",
        Change::RetrySet { .. } => "retry_set",
        Change::RetryOver { .. } => "retry_over",
        Change::LeaseShown { .. } => "lease_shown",
        Change::LeaseClosed { .. } => "lease_closed",
        Change::JobFenced { .. } => "job_fenced",
        Change::GpusFenced { .. } => "gpus_fenced",
        Change::ResultCommitted { .. } => "result_committed",
        Change::NodeShown { .. } => "node_shown",
        Change::LockShown { .. } => "lock_shown",
        Change::LockFree { .. } => "lock_free",
        Change::NodeGone { .. } => "node_gone",
        Change::UserKey { .. } => "user_key",
    }
}

fn changes() -> Vec<Change> {
    let task = TaskKey { job: JobId(300), index: 1 };
    let place = QueuePosition { tenant: TenantId(1), priority: -1, seq: 2, task };
    let view = |state| TaskView {
        state,
        attempt: 1,
        token: Some(Token(2)),
        ending: Some(VerdictKind::Lost),
        not_before_ms: Some(3),
        holds: Holds {
            launch: false,
            orphan: true,
            user: false,
            begin: false,
            after: false,
            restore: false,
            ..Holds::default()
        },
        exit: Some(EXIT),
    };
    let lease = LeaseView {
        task,
        attempt: 1,
        phase: LeasePhase::Go,
        verdict: Some(VerdictKind::Failed),
        master: Some(Master { node: NodeId(1), port: 2 }),
        granted_ms: 3,
        started_ms: Some(4),
        ttl_ms: 5,
        parts: vec![PartView {
            node: NodeId(1),
            first_rank: 2,
            ranks: 3,
            gpus: vec![GpuUuid([4; 16])],
            share_milli: 0,
        }],
    };
    let shown = [
        ShownState::Pending,
        ShownState::Starting,
        ShownState::Running,
        ShownState::Retrying,
        ShownState::Lost,
        ShownState::Preempted,
        ShownState::Succeeded,
        ShownState::Failed,
        ShownState::TimedOut,
        ShownState::Cancelled,
        ShownState::Skipped,
    ];
    let mut changes: Vec<Change> = shown.map(|state| Change::TaskState { task, state: view(state) }).into();
    changes.extend([
        Change::JobSubmitted { job: JobId(1) },
        Change::Queued { place },
        Change::Dequeued { place },
        Change::RetrySet { task, attempt: 1, not_before_ms: 2 },
        Change::RetryOver { task },
        Change::LeaseShown { token: Token(1), lease: Box::new(lease) },
        Change::LeaseClosed { token: Token(1) },
        Change::JobFenced { task, token: Token(1) },
        Change::GpusFenced { token: Token(1), gpus: vec![GpuUuid([2; 16])] },
        Change::ResultCommitted { task, result: result(TaskOutcome::TimedOut) },
        Change::NodeShown { node: NodeId(1), record: Box::new(node(NodeAdmin::Ready, KillStrength::Weak)) },
        Change::LockShown {
            name: "l".into(),
            holder: Some(Holder { session: SessionId(1), token: Token(2) }),
            waiters: 3,
        },
        Change::LockFree { name: "l".into() },
        Change::NodeGone { node: NodeId(1), name: "n".into(), gpus: vec![GpuUuid([2; 16])] },
        Change::UserKey { key: "/user/a".into(), before: None, now: Some(versioned(user_key()).into()) },
        Change::UserKey { key: "/user/a".into(), before: Some(versioned(user_key()).into()), now: None },
    ]);
    changes
}

fn event(what: Change, key_revisions: Vec<(Revision, u32)>) -> Event {
    Event { rev: Revision(1 << 20), sub: 2, clock_ms: 3, wall_ms: -4, what, lives: key_revisions }
}

#[test]
fn event_encodings_match_the_golden_file() {
    let mut golden = Golden::open("events");
    let mut seen = BTreeMap::new();
    for what in changes() {
        let count = seen.entry(change_name(&what)).and_modify(|count| *count += 1).or_insert(1);
        let sample = format!("{}.{count}", change_name(&what));
        golden.record(&sample, &event(what, Vec::new()));
    }
    let key_revisions = vec![(Revision(300), 2), (Revision(1 << 20), 1)];
    golden.record("lives", &event(Change::LockFree { name: "l".into() }, key_revisions));
    golden.check();
}
