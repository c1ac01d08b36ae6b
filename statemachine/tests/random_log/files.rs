//! Versions of files in random logs: captures on demand, the nodes' reports, and copies that a low disk gives up. They
//! name jobs in any state.

use statemachine::command::{CaptureFiles, CapturePurpose};
use statemachine::files::versions::{JobReport, ShardReport};
use statemachine::record::{NodeFilter, ShardContent};
use statemachine::{Command, JobId, NodeId, State, TaskKey, Token};

use super::pick;

pub fn command(state: &State, what: u8, nth: u8) -> Option<Command> {
    if state.meta.level < 7 {
        return None;
    }
    let nodes: Vec<NodeId> = state.nodes.iter().map(|(id, _)| *id).collect();
    let node = pick(&nodes, nth / 4)?;
    let keys: Vec<JobId> = state.checkpoints.iter().map(|(key, _)| *key).collect();
    match what % 8 {
        0..3 => capture(state, what / 8, nth, node),
        3 => Some(Command::ReleaseCopies { node, sets: keys }),
        4 => state.checkpoints_due(),
        _ => report(state, what / 8, pick(&keys, nth)?, node),
    }
}

/// Of the job's last attempt. If it has none, the command makes one up.
fn capture(state: &State, what: u8, nth: u8, node: NodeId) -> Option<Command> {
    let job = JobId(1 + u64::from(nth) % state.meta.next_job);
    let last = state.tasks.get(&TaskKey::only(job)).and_then(|task| task.value.attempts.back());
    let token = state.lease_of(job).or(last.map(|row| row.token)).unwrap_or(Token(nth.into()));
    let (attempt, nodes) = state.latest_attempt(job, token).unwrap_or((1, vec![node]));
    let path = pick(&[".", "out", "out/a", "../a"], what / 3)?.to_owned();
    let purpose =
        pick(&[CapturePurpose::Exit, CapturePurpose::Results(path.clone()), CapturePurpose::Present(path)], what)?;
    Some(Command::CaptureFiles(Box::new(CaptureFiles {
        job,
        purpose,
        user: "ada".into(),
        task: (job, 0),
        allowed_nodes: NodeFilter::default(),
        token,
        attempt,
        nodes,
        removed: Default::default(),
    })))
}

/// About the set's newest version, from a node that is to capture it or else from any.
fn report(state: &State, what: u8, job: JobId, any_node: NodeId) -> Option<Command> {
    let version = state.checkpoints.get(&job)?.versions.last()?;
    let node = version.shards.iter().find_map(|shard| shard.target).unwrap_or(any_node);
    let sequence = state.checkpoints.get(&job)?.reports.get(&node).map_or(1, |last| last + 1);
    let mut report = JobReport { job, sequence, ..JobReport::default() };
    if what.is_multiple_of(8) {
        report.failures.push((version.id, 0, "full".into()));
        report.blocks_restart.push(version.id);
    } else {
        let sealed = ShardContent::Sealed { bytes: 1 << 20, digest: [1; 32] };
        let content = if what % 8 == 1 { ShardContent::Empty } else { sealed };
        let count = version.shards.len() as u32;
        let shard = |index| ShardReport { version: version.id, index, count, content, ..ShardReport::default() };
        report.shards.extend((0..count).map(shard));
    }
    Some(Command::ReportCheckpoints { node, reports: vec![report] })
}
