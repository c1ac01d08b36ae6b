//! Signs permits to read a job's output or run steps in it. Agents do not know users, so the replica that authenticated
//! the caller vouches for them.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use proto::v1::permit_steps_request::Purpose;
use proto::{error, reason, v1};
use statemachine::record::Role;
use statemachine::{JobId, NodeId, State, TenantId, UserId};
use tonic::Status;

use super::users::{check_rights, not_owner};
use crate::api::Api;
use crate::api::jobs::history::HistoryReadError;
use crate::auth::authenticate::Person;

/// Minimum interval between audit records for the same reader and job.
const READ_AUDIT_INTERVAL: Duration = Duration::from_secs(3_600);

/// The attempts in a permit for several jobs. Every request to an agent carries all of them.
const MAX_SHARED_TOKENS: usize = 256;

/// When each read of another user's job output was last audited.
#[derive(Clone, Default)]
pub(crate) struct AuditedReads(Arc<Mutex<BTreeMap<(String, JobId), Instant>>>);

impl AuditedReads {
    fn is_new(&self, reader: &str, job: JobId) -> bool {
        let mut audited = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        audited.retain(|_, at| at.elapsed() < READ_AUDIT_INTERVAL);
        let key = (reader.to_owned(), job);
        let is_new = !audited.contains_key(&key);
        if is_new {
            audited.insert(key, Instant::now());
        }
        is_new
    }
}

impl Api {
    /// Writes an audit record if `reader` opens the output of another user's job.
    pub(crate) async fn note_reader(&self, reader: Option<&Person>, job: JobId) -> Result<(), Status> {
        let Some(reader) = reader else { return Ok(()) };
        let state = self.replica.state();
        let Some((user, _)) = self.read_with_repair(|| ready(self.ownership(&state, job))).await? else {
            return Ok(());
        };
        let owner = state.user_name(user);
        // One record covers an array, whose table reads all its tasks.
        let (whole, _) = self.read_with_repair(|| ready(self.array_position(&state, job))).await?;
        if owner != reader.name && self.readings.is_new(&reader.name, whole) {
            self.record(reader.name.as_str(), format!("job {job} of {owner}"), "its output was opened");
        }
        Ok(())
    }

    /// Rejects a reader without rights over the job. `reader` is `None` if no output was requested or the cluster is
    /// open.
    pub(crate) async fn check_reader(&self, reader: Option<&Person>, job: JobId) -> Result<(), Status> {
        let Some(reader) = reader else { return Ok(()) };
        let state = self.replica.state();
        let Some((user, tenant)) = self.read_with_repair(|| ready(self.ownership(&state, job))).await? else {
            return Ok(());
        };
        if state.read_right(reader.reader_of(job), tenant, Some((job, user))).is_some() {
            return Ok(());
        }
        // A long watch may have outlived the role that it began with.
        let reader = Person { role: reader.role.min(state.role_of(&reader.name)), ..reader.clone() };
        Err(not_owner(&state, &reader, job, (user, tenant), "its output"))
    }

    /// The job with a permit for the output of its attempts, if there is a reader.
    pub(crate) async fn with_permit(&self, reader: Option<&Person>, job: v1::Job) -> Result<v1::Job, Status> {
        let Some(person) = reader else { return Ok(job) };
        self.check_reader(reader, JobId(job.id)).await?;
        Ok(v1::Job { permit: self.permit(&job, false, reader_grant(person, &job))?, ..job })
    }

    /// Gives each job a permit for its output, after [`Api::check_reader`]. Jobs that are read by the same right share one.
    pub(crate) fn add_shared_permits(&self, reader: &Person, jobs: &mut [v1::Job]) -> Result<(), Status> {
        let grant_of = |job: &v1::Job| lasting(reader_grant(reader, job), job);
        for jobs in jobs.chunk_by_mut(|one, next| grant_of(one) == grant_of(next)) {
            let most_attempts = jobs.iter().map(|job| job.attempts.len() + 1).max().unwrap_or(1);
            for jobs in jobs.chunks_mut((MAX_SHARED_TOKENS / most_attempts).max(1)) {
                let tokens = jobs.iter().flat_map(tokens_of).collect();
                let permit = self.permit_of(tokens, false, Some(grant_of(&jobs[0])))?;
                jobs.iter_mut().for_each(|job| job.permit.clone_from(&permit));
            }
        }
        Ok(())
    }

    /// A permit for the job's steps. Steps have all the access of the job's user, so operators and tenant owners may
    /// only list and signal them. Admins may also run them, since they could create a token for that user anyway.
    pub(crate) async fn permit_for_steps(
        &self,
        state: &State,
        person: &Person,
        job: &v1::Job,
        purpose: Purpose,
    ) -> Result<Option<v1::Permit>, Status> {
        let (id, user) = (job.id, job.user.as_str());
        let role = person.role.min(state.role_of(&person.name));
        let is_own = person.name == user && person.covers(JobId(id));
        let audit = |what: &str| self.record(person.name.as_str(), format!("job {id} of {user}"), what);
        if is_own && role >= Role::User {
            return self.permit(job, true, person.grant(Role::User));
        }
        if role >= Role::Admin && purpose == Purpose::Run {
            audit("commands could be run in it");
            return self.permit(job, true, person.grant(Role::Admin));
        }
        if purpose == Purpose::Run {
            let what =
                format!("job {id} is {user}'s, and you are {person}: only {user} or an admin can run commands in it");
            return Err(error::refusal(reason::NOT_OWNER, what));
        }
        if role < Role::Operator
            && let Some(ownership) = self.read_with_repair(|| ready(self.ownership(state, JobId(id)))).await?
        {
            check_rights(state, &Person { role, ..person.clone() }, JobId(id), ownership, "access to its steps")?;
        }
        let signals = purpose == Purpose::Signal;
        if signals {
            audit("its processes could be signalled");
        }
        let grant = Some(reader_grant(person, job));
        self.sign(v1::PermitTerms { managed_tokens: tokens_of(job), signals, grant, ..Default::default() })
    }

    /// Signs a permit for the job's attempts; `None` in an open cluster.
    fn permit(&self, job: &v1::Job, steps: bool, grant: v1::Grant) -> Result<Option<v1::Permit>, Status> {
        self.permit_of(tokens_of(job), steps, Some(lasting(grant, job)))
    }

    /// Refuses what an agent would refuse, for a call that this replica relays.
    pub(crate) fn check_permit(&self, permit: Option<&v1::Permit>, token: u64) -> Result<(), Status> {
        if !self.replica.is_secure() {
            return Ok(());
        }
        let authority = self.authority()?;
        let left = permit
            .ok_or("the request has no permit")
            .and_then(|it| it.left(token, self.permit_clock_ms(), authority.ca()));
        left.map(drop).map_err(Status::permission_denied)
    }

    pub(crate) fn permit_of(
        &self,
        tokens: Vec<u64>,
        steps: bool,
        grant: Option<v1::Grant>,
    ) -> Result<Option<v1::Permit>, Status> {
        self.sign(v1::PermitTerms { tokens, steps, grant, ..Default::default() })
    }

    /// How the agent of `reader` gets a tree from that of `holder`.
    pub(crate) fn tree_source(
        &self,
        state: &State,
        tree: v1::Tree,
        holder: NodeId,
        reader: NodeId,
    ) -> Result<v1::TreeSource, Status> {
        let (node, tree) = (state.node_name(holder).to_owned(), Some(tree));
        if holder == reader {
            return Ok(v1::TreeSource { tree, node, ..Default::default() });
        }
        let Some(holder) = state.nodes.get(&holder) else {
            return Err(error::refusal(reason::NOT_FOUND, format!("node {node} was removed")));
        };
        let permit = self.sign(v1::PermitTerms { tree: tree.clone(), ..Default::default() })?;
        Ok(v1::TreeSource { tree, node, address: holder.value.address.clone(), permit })
    }

    fn sign(&self, terms: v1::PermitTerms) -> Result<Option<v1::Permit>, Status> {
        let Some(own) = self.replica.certificate() else { return Ok(None) };
        let terms = v1::PermitTerms { given_unix_ms: self.permit_clock_ms(), ..terms };
        v1::Permit::sign(&terms, own).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    /// The wall time that leaders send to agents. Cluster time is unsuitable: between entries only the leader knows it,
    /// and the next leader resumes from the last entry.
    fn permit_clock_ms(&self) -> i64 {
        let context = self.board.context();
        context.map_or_else(|| self.replica.shown_ms(), |context| self.replica.wall_ms(&context.leadership))
    }

    /// The user and the tenant of a job. `None` for a task of an ended array that never started: it has no output.
    fn ownership(&self, state: &State, id: JobId) -> Result<Option<(UserId, TenantId)>, HistoryReadError> {
        let of_array = state.unstarted_task(id).map_or(id, |(array, _)| array);
        if let Some(job) = state.jobs.get(&of_array) {
            return Ok(Some((job.value.user, job.value.tenant)));
        }
        let row = self.image()?.history(state, id)?;
        Ok(row.map(|row| (row.job.value.user, row.job.value.tenant)))
    }
}

fn tokens_of(job: &v1::Job) -> Vec<u64> {
    job.attempts.iter().map(|attempt| attempt.token).chain([job.token]).filter(|token| *token != 0).collect()
}

/// A job's own steps end with its attempt, and must last through the grace period.
fn lasting(mut grant: v1::Grant, job: &v1::Job) -> v1::Grant {
    if grant.attempt == job.token {
        grant.attempt = 0;
    }
    grant
}

/// The right by which a person has access to a job. Agents end that access when it is revoked.
fn reader_grant(person: &Person, job: &v1::Job) -> v1::Grant {
    if person.name == job.user {
        person.grant(Role::User)
    } else if person.role >= Role::Operator {
        person.grant(Role::Operator)
    } else {
        let tenant = job.spec.as_ref().map(|spec| spec.tenant.clone()).unwrap_or_default();
        v1::Grant { tenant, ..person.grant(Role::User) }
    }
}
