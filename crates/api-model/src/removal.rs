//! Removing the files of many jobs, and waiting for the nodes to confirm it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use vocabulary::array::MAX_RANGES;
use vocabulary::removal::{EVERYTHING, is_everything};

use crate::view::removed_paths;

/// How long a removal waits for its nodes.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The ended jobs of a listing that may have files.
#[derive(Default)]
pub struct Selection {
    jobs: BTreeSet<u64>,
    /// By array and job ID, the index. Only listed tasks count, since a filter may match an array but not all its tasks.
    tasks: BTreeMap<u64, BTreeMap<u64, u32>>,
}

impl Selection {
    /// The job must come from a listing with directories.
    pub fn add(&mut self, job: &v1::Job) {
        if !may_have_files(job) {
            return;
        }
        if job.array_job_id == 0 {
            self.jobs.insert(job.id);
        } else {
            self.tasks.entry(job.array_job_id).or_default().insert(job.id, job.array_index);
        }
    }

    /// Neighbouring tasks share a request.
    pub fn into_targets(self) -> Vec<Target> {
        let mut targets: Vec<Target> =
            self.jobs.into_iter().map(|id| Target { job_id: id, ranges: Vec::new(), jobs: vec![id] }).collect();
        for (array, tasks) in self.tasks {
            let tasks = Vec::from_iter(tasks);
            let runs: Vec<&[(u64, u32)]> = tasks.chunk_by(|one, next| one.0 + 1 == next.0).collect();
            targets.extend(runs.chunks(MAX_RANGES).map(|runs| Target {
                job_id: array,
                ranges: runs.iter().map(|run| v1::IndexRange { first: run[0].1, last: run[run.len() - 1].1 }).collect(),
                jobs: runs.iter().copied().flatten().map(|(id, _)| *id).collect(),
            }));
        }
        targets
    }
}

fn may_have_files(job: &v1::Job) -> bool {
    let has_own_directory = job.spec.iter().flat_map(|spec| &spec.body).all(|body| body.cwd.is_empty());
    if job.result.is_none() || job.array.is_some() || !has_own_directory {
        return false;
    }
    // A resubmission has its original's versions before it starts.
    let has_versions = !job.checkpoint_snapshots.is_empty();
    has_versions || job.attempts.last().is_some_and(|last| !is_everything(&removed_paths(job, last.token)))
}

/// A job, or some tasks of an array, whose files one request removes.
#[derive(Debug, PartialEq)]
pub struct Target {
    pub job_id: u64,
    pub ranges: Vec<v1::IndexRange>,
    /// The IDs of the job or the tasks.
    pub jobs: Vec<u64>,
}

impl Target {
    /// The request's ID follows from that of the whole removal.
    pub fn request(&self, removal_id: &[u8], user: &str) -> v1::RemoveFilesRequest {
        let request_id = crate::request::derived_request_id(removal_id, &format!("remove/{:?}", self.jobs)).into();
        let paths = vec![EVERYTHING.to_owned()];
        v1::RemoveFilesRequest {
            request_id,
            job_id: self.job_id,
            user: user.to_owned(),
            ranges: self.ranges.clone(),
            paths,
            // The filter has judged each rerun by itself.
            with_reruns: false,
        }
    }
}

/// The removals that the cluster has accepted.
#[derive(Default)]
pub struct Accepted {
    /// A node that confirms the newest has carried out the others. 0 if the leader is too old to tell.
    newest: u64,
    nodes: BTreeSet<String>,
    warnings: BTreeSet<String>,
}

impl Accepted {
    pub fn add(&mut self, reply: v1::RemoveFilesReply) {
        self.newest = self.newest.max(reply.removal);
        self.nodes.extend(reply.nodes);
        self.warnings.extend(reply.warnings);
    }

    /// Waits for the nodes. `await_removal` calls the RPC of that name; if it fails, the removals hold all the same.
    pub async fn confirm<F, E>(self, await_removal: impl Fn(v1::AwaitRemovalRequest) -> F) -> Remainder
    where
        F: Future<Output = Result<v1::AwaitRemovalReply, E>>,
    {
        let mut remainder = Remainder { warnings: Vec::from_iter(self.warnings), ..Default::default() };
        if self.newest == 0 {
            return remainder;
        }
        let request = v1::AwaitRemovalRequest { removal: self.newest, nodes: Vec::from_iter(self.nodes) };
        remainder.deleting.clone_from(&request.nodes);
        let began = Instant::now();
        while !remainder.deleting.is_empty() && began.elapsed() < CONFIRMATION_TIMEOUT {
            let Ok(reply) = await_removal(request.clone()).await else { break };
            remainder.deleting = reply.deleting;
            remainder.unreachable = reply.unreachable;
        }
        remainder
    }
}

/// What a removal has not deleted yet.
#[derive(Debug, Default, Serialize, JsonSchema)]
#[schemars(rename = "RemovedFiles")]
pub struct Remainder {
    /// What is not deleted at once, and why.
    pub warnings: Vec<String>,
    /// Nodes that had not confirmed the removal after 10 seconds. They go on deleting.
    pub deleting: Vec<String>,
    /// Nodes that delete the files when they return.
    pub unreachable: Vec<String>,
}

/// Jobs whose files a removal by filters has left alone.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Kept {
    /// A job, or tasks of one array.
    pub jobs: Vec<u64>,
    /// A stable code; CONFLICT if the files are in use.
    pub reason: String,
    pub detail: String,
}

/// The result of a removal by filters.
#[derive(Debug, Serialize, JsonSchema)]
pub struct BulkRemoval {
    /// The jobs and tasks whose files were removed.
    pub removed: Vec<u64>,
    pub kept: Vec<Kept>,
    #[serde(flatten)]
    pub remainder: Remainder,
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::convert::Infallible;
    use std::future::ready;

    use super::*;
    use crate::reader::tests::now;

    fn ended(id: u64) -> v1::Job {
        v1::Job { id, result: Some(Default::default()), attempts: vec![Default::default()], ..Default::default() }
    }

    #[test]
    fn only_the_listed_tasks_of_an_array_and_jobs_with_an_own_directory_are_selected() {
        let task = |id, array_index| v1::Job { array_job_id: 10, array_index, ..ended(id) };
        let body = Some(v1::Body { cwd: "/shared".into(), ..Default::default() });
        let shared = v1::Job { spec: Some(v1::JobSpec { body, ..Default::default() }), ..ended(3) };
        let array = v1::Job { array: Some(Default::default()), ..ended(10) };
        let unstarted = v1::Job { attempts: Vec::new(), ..ended(4) };
        let running = v1::Job { result: None, ..ended(5) };
        let mut selection = Selection::default();
        for job in [ended(2), shared, unstarted, running, array, task(14, 6), task(12, 2), task(11, 0)] {
            selection.add(&job);
        }
        let ranges = vec![v1::IndexRange { first: 0, last: 2 }, v1::IndexRange { first: 6, last: 6 }];
        let wanted = [
            Target { job_id: 2, ranges: Vec::new(), jobs: vec![2] },
            Target { job_id: 10, ranges, jobs: vec![11, 12, 14] },
        ];
        assert_eq!(selection.into_targets(), wanted);
    }

    #[test]
    fn all_nodes_are_asked_for_the_newest_removal_until_none_is_deleting() {
        let confirm = |tokens: [u64; 2]| {
            let mut accepted = Accepted::default();
            for (removal, node) in tokens.into_iter().zip(["a", "b"]) {
                accepted.add(v1::RemoveFilesReply { removal, nodes: vec![node.into()], ..Default::default() });
            }
            let requests = RefCell::new(Vec::new());
            let call = |request| {
                requests.borrow_mut().push(request);
                let deleting = if requests.borrow().len() == 1 { vec!["a".to_owned()] } else { Vec::new() };
                ready(Ok::<_, Infallible>(v1::AwaitRemovalReply { deleting, unreachable: vec!["b".into()] }))
            };
            let remainder = now(async { Ok(accepted.confirm(call).await) });
            (requests.into_inner(), remainder.unreachable)
        };
        let request = v1::AwaitRemovalRequest { removal: 9, nodes: vec!["a".into(), "b".into()] };
        assert_eq!(confirm([9, 8]), (vec![request; 2], vec!["b".to_owned()]));
        assert_eq!(confirm([0, 0]), (Vec::new(), Vec::new()));
    }
}
