//! Serves `RemoveFiles`, for which it checks what `apply` cannot see: the history and the nodes' disks. `AwaitRemoval` then
//! tells which nodes are done.

use std::collections::BTreeSet;
use std::future::ready;
use std::time::Duration;

use futures::future::join_all;
use proto::v1::agent_files_client::AgentFilesClient;
use proto::{error, reason, v1};
use statemachine::command::{Command, RemoveFiles};
use statemachine::record::{Job, Role};
use statemachine::{JobId, NodeId, State, Token};
use tonic::{Code, Status};
use vocabulary::removal::{is_everything, normalized};

use super::history::HistoryReadError;
use super::sweeps::Subject;
use crate::api::security::users::check_rights;
use crate::api::{Api, errors, requests};
use crate::auth::authenticate::Person;
use crate::auth::rbac::explain_rejection;

/// The tasks whose attempts are looked up, and the directories that are searched for a path. A larger removal is
/// recorded without that check.
const MAX_PLACES: usize = 64;
/// For the search of all paths, well within a client's timeout.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// For one call of `AwaitRemoval`.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(1);
const MIN_CONFIRMATION_POLL: Duration = Duration::from_millis(10);

/// An attempt's work directory on a node, or a stored shard there.
struct Place {
    node: NodeId,
    token: Token,
    shard: Option<v1::ShardId>,
}

/// Where the files are.
#[derive(Default)]
struct Places {
    known: Vec<Place>,
    /// There are more than were looked up.
    has_more: bool,
    /// An attempt ran in a partner cluster.
    has_remote: bool,
}

impl Places {
    fn add(&mut self, other: Self) {
        self.known.extend(other.known);
        self.has_more |= other.has_more;
        self.has_remote |= other.has_remote;
    }

    /// The nodes that may have the files. Any reachable one may, in its cache of read-only inputs.
    fn node_names(&self, state: &State) -> Vec<String> {
        let mut nodes: BTreeSet<NodeId> = self.known.iter().map(|place| place.node).collect();
        nodes.extend(state.nodes.iter().map(|(id, _)| *id).filter(|id| state.serves_checkpoints(*id)));
        nodes.into_iter().map(|id| state.node_name(id).to_owned()).collect()
    }
}

/// An agent of the previous release deletes without saying so.
fn confirms_removals(state: &State, node: NodeId) -> bool {
    state.captures_on_demand(&[node])
}

impl Api {
    pub(super) async fn remove_job_files(
        &self,
        person: Option<&Person>,
        request: v1::RemoveFilesRequest,
    ) -> Result<v1::RemoveFilesReply, Status> {
        let id = requests::request_id(&request.request_id)?;
        let user = requests::user(person, &request.user)?;
        self.context()?;
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let ranges = if request.ranges.is_empty() { None } else { Some(request.ranges) };
        let mut subjects = vec![Subject { id: JobId(request.job_id), request: id, ranges }];
        if request.with_reruns
            && let Some(sweep) = self.sweep(&state, subjects[0].id).await?
        {
            for rerun in sweep.reruns() {
                subjects.extend(subjects[0].within(rerun, &user)?);
            }
        }
        let paths: Vec<String> = request.paths.iter().map(|path| normalized(path)).collect();
        let mut warnings = BTreeSet::new();
        let mut places = Places::default();
        let mut removals = Vec::new();
        // All members are checked first, so that a refusal removes nothing.
        for subject in &subjects {
            let (remove, cwd) = self.checked_removal(&state, person, &user, subject, &paths).await?;
            places.add(self.read_with_repair(|| ready(self.places(&state, &remove))).await?);
            if !cwd.is_empty() {
                warnings.insert(format!("Ares deletes nothing in {cwd:?}, where the job may have run"));
            }
            removals.push((subject.request, remove));
        }
        if places.has_remote {
            warnings.insert("files in a partner cluster stay there until they expire".to_owned());
        }
        let is_repeated = state.requests.contains(&id);
        if !is_repeated && !is_everything(&paths) && !self.check_paths(&state, &removals[0].1, &places).await? {
            warnings.insert("nobody checked that these paths exist; they are relative to each task's directory".into());
        }
        for (request, remove) in removals {
            let committed = self.commit(Some(request), user.clone(), Command::RemoveFiles(remove.into())).await;
            committed.map_err(|refusal| explain_rejection(refusal, person))?;
        }
        // A later removal does as well, since the nodes carry them out in order.
        let removal = self.replica.with_state(State::last_removal).0;
        Ok(v1::RemoveFilesReply { warnings: Vec::from_iter(warnings), removal, nodes: places.node_names(&state) })
    }

    /// The removal for one job, if `apply` would accept it, and the directory that the job has named.
    async fn checked_removal(
        &self,
        state: &State,
        person: Option<&Person>,
        user: &str,
        subject: &Subject,
        paths: &[String],
    ) -> Result<(RemoveFiles, String), Status> {
        let id = subject.id;
        let array = state.unstarted_task(id).map(|(array, _)| array);
        let (job, body) = self.read_with_repair(|| ready(self.records(state, array.unwrap_or(id)))).await?;
        if let Some(person) = person.filter(|person| person.role < Role::Operator) {
            check_rights(state, person, id, (job.user, job.tenant), "removing its files")?;
        }
        if !body.cwd.is_empty() && body.cwd_inode == 0 {
            let what = format!("job {id} has no directory of its own; Ares deletes nothing in {:?}", body.cwd);
            return Err(error::refusal(reason::CONFLICT, what));
        }
        let own_record = if array.is_none() { Some(&job) } else { None };
        let remove = RemoveFiles {
            subject: id,
            jobs: selected_jobs(id, own_record, subject.ranges.as_deref().unwrap_or_default())?,
            paths: paths.to_vec(),
            owner: state.user_name(job.user).to_owned(),
            tenant: job.tenant,
        };
        // A repeated request gets its stored response, although its paths are gone by now.
        if !state.requests.contains(&subject.request) {
            state.check_removal(user, &remove).map_err(|no| explain_rejection(errors::rejected(&no), person))?;
        }
        Ok((remove, body.cwd))
    }

    pub(super) async fn await_nodes_removal(
        &self,
        request: v1::AwaitRemovalRequest,
    ) -> Result<v1::AwaitRemovalReply, Status> {
        let began = tokio::time::Instant::now();
        loop {
            let inventory = self.context()?.inventory().clone();
            let state = self.state_now();
            let mut reply = v1::AwaitRemovalReply::default();
            for name in request.nodes.iter().take(state.nodes.len()) {
                let Some(&node) = state.index.node_by_name.get(name) else { continue };
                if inventory.has_removed(node, Token(request.removal)) {
                    continue;
                }
                if !state.serves_checkpoints(node) {
                    reply.unreachable.push(name.clone());
                } else if confirms_removals(&state, node) {
                    reply.deleting.push(name.clone());
                }
            }
            if reply.deleting.is_empty() || began.elapsed() >= CONFIRMATION_WAIT {
                return Ok(reply);
            }
            tokio::time::sleep((began.elapsed() / 4).max(MIN_CONFIRMATION_POLL)).await;
        }
    }

    fn places(&self, state: &State, remove: &RemoveFiles) -> Result<Places, HistoryReadError> {
        let mut places = Places::default();
        let mut jobs = remove.jobs.iter().flat_map(|(first, last)| (first.0..=last.0).map(JobId));
        for job in jobs.by_ref().take(MAX_PLACES) {
            let attempts = self.task_record(state, job)?.map(|task| task.attempts).unwrap_or_default();
            for attempt in &attempts {
                places.has_remote |= attempt.nodes.is_empty();
                let directory = |node: &NodeId| Place { node: *node, token: attempt.token, shard: None };
                places.known.extend(attempt.nodes.iter().map(directory));
            }
            let sets = state.checkpoints.get(&job).into_iter().chain(state.pins_of(job, job).map(|(_, set)| set));
            for version in sets.flat_map(|set| &set.versions) {
                let token = version.id.token;
                for (index, shard) in (0..).zip(&version.shards) {
                    let id = Some(v1::ShardId { token: token.0, sequence: version.id.sequence, index });
                    places.known.extend(shard.holders.iter().map(|node| Place { node: *node, token, shard: id }));
                    // A resubmission has no attempt of its own there.
                    let capturing = shard.target.filter(|_| version.is_pending_exit());
                    places.known.extend(capturing.map(|node| Place { node, token, shard: None }));
                }
            }
        }
        places.has_more = jobs.next().is_some();
        places.known.retain(|place| state.nodes.contains(&place.node));
        Ok(places)
    }

    /// Refuses a misspelt path. One that a node might have, for all that is known, passes. Returns false if the search was
    /// too large or too slow.
    async fn check_paths(&self, state: &State, remove: &RemoveFiles, places: &Places) -> Result<bool, Status> {
        if places.has_more || places.known.len() > MAX_PLACES {
            return Ok(false);
        }
        let first_missing = async {
            for path in &remove.paths {
                let answers = join_all(places.known.iter().map(|place| self.look_for(state, place, path))).await;
                if answers.iter().all(|answer| answer.as_ref().is_err_and(|status| status.code() == Code::NotFound)) {
                    return Some(path);
                }
            }
            None
        };
        let Ok(missing) = tokio::time::timeout(SEARCH_TIMEOUT, first_missing).await else { return Ok(false) };
        let Some(path) = missing else { return Ok(true) };
        let what = format!("job {} has no {path:?}; patterns are not expanded, nor links followed", remove.subject);
        Err(error::refusal(reason::NOT_FOUND, what))
    }

    async fn look_for(&self, state: &State, place: &Place, path: &str) -> Result<(), Status> {
        let node = state.nodes.get(&place.node).filter(|_| state.serves_checkpoints(place.node));
        let node = node.ok_or_else(|| Status::unavailable("the node is unreachable"))?;
        let request = v1::FetchFilesRequest {
            token: place.token.0,
            path: path.to_owned().into(),
            permit: self.permit_of(vec![place.token.0], false, None)?,
            shard: place.shard,
            list: true,
            only_checks_path: true,
            ..Default::default()
        };
        let mut agent = AgentFilesClient::new(self.anonymous_transport(&node.value.address)?);
        agent.fetch_files(request).await?.into_inner().message().await.map(drop)
    }
}

/// The IDs of the job with all its tasks, or of the tasks with these indexes. `job` is `None` for an unstarted task.
fn selected_jobs(id: JobId, job: Option<&Job>, indexes: &[v1::IndexRange]) -> Result<Vec<(JobId, JobId)>, Status> {
    let array = job.and_then(|job| job.array()).map(|(array, _)| array);
    if indexes.is_empty() {
        return Ok(vec![(id, JobId(id.0 + array.map_or(0, |array| u64::from(array.tasks()))))]);
    }
    let Some(array) = array else { return Err(error::refusal(reason::CONFLICT, format!("job {id} is not an array"))) };
    let ids = |range: &v1::IndexRange| {
        let ends = array.nth_of(range.first).zip(array.nth_of(range.last)).filter(|(first, last)| first <= last);
        let unknown = || format!("array {id} has no tasks {}-{}", range.first, range.last);
        let (first, last) = ends.ok_or_else(|| error::refusal(reason::NOT_FOUND, unknown()))?;
        Ok((id.nth_task(first), id.nth_task(last)))
    };
    indexes.iter().map(ids).collect()
}
