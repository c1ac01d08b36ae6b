//! The users' workload, with the real client's retry logic around each call. Users are unaware of faults; the responses
//! they get are checked against the log.

use std::sync::Arc;

use proto::retry::{Action, Event as Tried, Retry};
use statemachine::command::{
    Code, CreateReservation, NodeSelection, Outcome, Reply, RequirementsUpdate, SetReservation, SubmitJob, UpdateJob,
};
use statemachine::record::StoredReply;
use statemachine::spec::{After, AfterKind};
use statemachine::{Command, JobId, RequestId, SessionId};

use super::follow_ups::FollowUp;
use super::net::EPOCH_MS;
use super::site::USERS;
use super::submissions::{PREEMPTIBLE, URGENT, WINDOWS, draw_submission, priority_of, window_name};
use crate::sim::coverage::RUN_REFUSED;
use crate::sim::event::{Endpoint, Event, Rpc, RpcResponse};
use crate::sim::features::Feature;
use crate::sim::random::Rng;
use crate::sim::world::{CALM_AFTER_US, World};

const CALL_TIMEOUT_MS: u64 = 15_000;
const TRY_TIMEOUT_MS: u64 = 5_000;
const LOCKERS: usize = 3;

/// A scheduled user action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserAction {
    Submit(usize),
    /// Resends the same request ID and body much later.
    Again(usize),
    /// Reuses a request ID for a different job.
    OtherBody(usize),
    Cancel(usize),
    Requeue(usize),
    Hold(usize),
    Release(usize),
    /// Changes the time limit. For an array, may also change its task limit or cancel some tasks.
    Update(usize),
    Read(usize),
    /// Removes all files of the job, which is refused while they are in use.
    RemoveFiles(usize),
    /// Orders the version that this submission needs.
    Capture(usize, Box<Command>),
    Operate(Box<Command>),
    /// A command from someone other than the jobs' owner, sent once.
    As(&'static str, Box<Command>),
    OpenSession(usize),
    Acquire(usize),
    KeepAlive(usize),
    Unlock(usize),
}

impl UserAction {
    pub fn number(&self) -> u64 {
        match self {
            UserAction::Submit(n)
            | UserAction::Again(n)
            | UserAction::OtherBody(n)
            | UserAction::Cancel(n)
            | UserAction::RemoveFiles(n)
            | UserAction::Capture(n, _)
            | UserAction::Requeue(n) => *n as u64,
            UserAction::Hold(n) | UserAction::Release(n) | UserAction::Update(n) | UserAction::Read(n) => *n as u64,
            UserAction::OpenSession(n) | UserAction::Acquire(n) | UserAction::KeepAlive(n) | UserAction::Unlock(n) => {
                *n as u64
            }
            UserAction::Operate(_) | UserAction::As(..) => 0,
        }
    }
}

/// The agent or user that makes a call.
#[derive(Clone, Debug)]
pub enum Owner {
    Agent { agent: usize, process_epoch: u64 },
    User { wish: UserAction, floor: u64 },
}

pub struct Call {
    owner: Owner,
    rpc: Arc<Rpc>,
    retry: Retry,
    began: u64,
    attempt: u32,
    /// The current try's deadline, and when it is next checked.
    lost_at: u64,
    look_at: u64,
}

/// One job that a user wants run.
pub struct Submission {
    request: RequestId,
    pub(super) user: &'static str,
    pub command: SubmitJob,
    /// Set until the submission has what it needs of an earlier job.
    pub(super) follow_up: Option<FollowUp>,
    pub job: Option<JobId>,
    /// The revision in the first response that named the job.
    accepted_revision: u64,
    pub submit_sent: bool,
    /// The user does not resubmit after a call without a response.
    pub gives_up: bool,
    cancel_request: Option<RequestId>,
}

#[derive(Default)]
pub struct Users {
    pub jobs: Vec<Submission>,
    sessions: Vec<Option<SessionId>>,
    /// Highest revision that was acknowledged to any user.
    pub acknowledged: u64,
    pub lockers_stop: bool,
}

impl World {
    // --------------------------------------------------------------------------------------------------- calls

    pub fn call(&mut self, owner: Owner, rpc: Rpc, call_ms: u64, try_ms: u64) {
        let id = self.fresh();
        let servers = (0..self.replicas.len()).map(|at| at.to_string()).collect();
        let start = self.rng.below(self.replicas.len() as u64) as usize;
        let retry = Retry::new(servers, None, start, call_ms, try_ms);
        self.calls
            .insert(id, Call { owner, rpc: Arc::new(rpc), retry, began: self.now, attempt: 0, lost_at: 0, look_at: 0 });
        self.drive(id, Tried::Ready);
    }

    fn drive(&mut self, id: u64, event: Tried) {
        let now = self.now;
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.lost_at = u64::MAX;
        match call.retry.step(event, (now - call.began) / 1_000) {
            Action::GiveUp => self.call_over(id, None),
            Action::Wait { ms } => self.after(ms * 1_000, Event::CallReady { call: id }),
            Action::Call { addr, timeout_ms } => {
                call.attempt += 1;
                let (attempt, rpc, from) = (call.attempt, call.rpc.clone(), site_of(&call.owner));
                let replica = addr.parse().unwrap_or(0);
                call.lost_at = now + timeout_ms * 1_000;
                self.watch_call(id);
                self.send_request(replica, from, id, attempt, rpc);
            }
        }
    }

    fn send_request(&mut self, replica: usize, from: Endpoint, call: u64, attempt: u32, rpc: Arc<Rpc>) {
        if !self.replicas[replica].up {
            let way = self.net.way(&mut self.rng);
            return self.after(way, Event::Reply { to: from, call, attempt, answer: RpcResponse::Unreachable });
        }
        let twice = self.net.duplicate_permille > 0 && self.rng.chance(self.net.duplicate_permille);
        if twice {
            // The network duplicates the request, possibly much later.
            let late = self.rng.range(10_000, 20_000_000);
            self.after(
                late,
                Event::Request { replica, from, call, attempt, rpc: rpc.clone(), restores: self.restores },
            );
        }
        if self.net.loses(&mut self.rng) {
            return;
        }
        let way = self.net.way(&mut self.rng);
        self.after(way, Event::Request { replica, from, call, attempt, rpc, restores: self.restores });
    }

    pub fn call_ready(&mut self, id: u64) {
        self.drive(id, Tried::Ready);
    }

    /// Schedules at most one timeout check per call, no later than the try's deadline: by then most tries are answered
    /// or superseded.
    fn watch_call(&mut self, id: u64) {
        let Some(call) = self.calls.get_mut(&id).filter(|call| call.look_at <= self.now || call.lost_at < call.look_at)
        else {
            return;
        };
        call.look_at = call.lost_at;
        self.queue.push(call.look_at, Event::CallTimeout { call: id });
    }

    pub fn call_timeout(&mut self, id: u64) {
        let now = self.now;
        match self.calls.get(&id) {
            Some(call) if call.lost_at <= now => self.drive(id, Tried::Lost),
            Some(call) if call.lost_at < u64::MAX => self.watch_call(id),
            _ => {}
        }
    }

    pub fn replied(&mut self, id: u64, attempt: u32, answer: RpcResponse) {
        let Some(call) = self.calls.get_mut(&id).filter(|call| call.attempt == attempt) else { return };
        // Whatever comes of it, the timeout of this try is over.
        call.attempt += 1;
        match answer {
            RpcResponse::NotLeader(hint) => self.drive(id, Tried::NotLeader(hint.map(|at| at.to_string()))),
            RpcResponse::Unknown => self.drive(id, Tried::Lost),
            RpcResponse::Unreachable => self.drive(id, Tried::Unreachable),
            answer => self.call_over(id, Some(answer)),
        }
    }

    fn call_over(&mut self, id: u64, answer: Option<RpcResponse>) {
        let Some(call) = self.calls.remove(&id) else { return };
        match call.owner {
            Owner::Agent { agent, process_epoch } => self.agent_answered(agent, process_epoch, &call.rpc, answer),
            Owner::User { wish, floor } => self.user_answered(wish, floor, answer),
        }
    }

    // ----------------------------------------------------------------------------------------------------- load

    /// Generates all user actions before the run.
    pub fn draw_load(&mut self) {
        let mut rng = Rng::new(self.setup.seed, 3);
        let until = self.setup.busy_ms * 3 / 4;
        let mut at_ms = 500;
        for n in 0..self.setup.jobs {
            // Bursts with pauses between them.
            let wait =
                if rng.chance(800) { rng.range(0, 40) } else { rng.range(0, until * 9 / self.setup.jobs as u64) };
            at_ms = (at_ms + wait).min(until);
            let is_late = self.setup.has(Feature::LateLoad) && 2 * n >= self.setup.jobs;
            let late_ms = self.setup.safety_ms + CALM_AFTER_US / 1_000 + at_ms / 4;
            self.draw_job(&mut rng, n, if is_late { late_ms } else { at_ms });
        }
        for (at_ms, priority) in [(350, PREEMPTIBLE), (400, URGENT)] {
            self.at_ms(at_ms, UserAction::Operate(Box::new(Command::SetPriority(priority_of(priority)))));
        }
        let mut deletions = Rng::new(self.setup.seed, 97);
        let deletes_early = deletions.chance(100);
        let mut changes = Rng::new(self.setup.seed, 108);
        let changes_windows = changes.chance(200);
        for nth in 0..WINDOWS {
            let at_ms = rng.range(300, until);
            if changes_windows {
                let CreateReservation { name, nodes, duration_ms, .. } = self.draw_window(&mut changes, nth, at_ms);
                let (nodes, duration_ms) = (changes.chance(500).then_some(nodes), Some(duration_ms));
                let set = Box::new(SetReservation { name, nodes, duration_ms, ..SetReservation::default() });
                let change = UserAction::Operate(Box::new(Command::SetReservation(set)));
                self.at_ms(at_ms + changes.range(200, 3_000), change);
            }
            if deletes_early {
                let delete = Command::EndReservation { name: window_name(nth) };
                self.at_ms(at_ms + deletions.range(500, 5_000), UserAction::Operate(Box::new(delete)));
            }
            let create = self.draw_window(&mut rng, nth, at_ms);
            self.at_ms(at_ms, UserAction::Operate(Box::new(Command::CreateReservation(Box::new(create)))));
        }
        for locker in 0..LOCKERS {
            self.users.sessions.push(None);
            self.at_ms(rng.range(300, 3_000), UserAction::OpenSession(locker));
        }
    }

    /// A reservation of one or two nodes, starting now or soon, for maintenance or for jobs. It may harmlessly be
    /// rejected because it overlaps another or its nodes have not joined.
    fn draw_window(&self, rng: &mut Rng, nth: u64, at_ms: u64) -> CreateReservation {
        let count = rng.range(1, 2).min(self.nodes.len() as u64);
        let first = rng.below(self.nodes.len() as u64);
        let name_of = |at: u64| self.nodes[(at % self.nodes.len() as u64) as usize].name.clone();
        let maintenance = nth.is_multiple_of(2);
        CreateReservation {
            name: window_name(nth),
            maintenance,
            // Without a list it would admit nobody once the run has become secure.
            users: if maintenance { Vec::new() } else { USERS.map(str::to_owned).to_vec() },
            nodes: NodeSelection { names: (first..first + count).map(name_of).collect(), ..NodeSelection::default() },
            start_wall_ms: if rng.chance(300) { 0 } else { EPOCH_MS + (at_ms + rng.range(0, 15_000)) as i64 },
            duration_ms: rng.range(1_000, 15_000),
            requeue: rng.chance(500),
            ..CreateReservation::default()
        }
    }

    fn draw_job(&mut self, rng: &mut Rng, n: usize, at_ms: u64) {
        let (mut command, endless) = draw_submission(rng, &self.setup, n);
        let user = super::options::add(&self.setup, &mut command, n, at_ms);
        let (limited, is_array) = (command.spec.limit_ms > 0, command.spec.array().is_some());
        let request = request_id(rng, at_ms);
        self.users.jobs.push(Submission {
            request,
            user,
            command,
            follow_up: None,
            job: None,
            accepted_revision: 0,
            submit_sent: false,
            gives_up: !endless && rng.chance(200),
            cancel_request: None,
        });
        self.draw_files(n, at_ms);
        self.at_ms(at_ms, UserAction::Submit(n));
        let soon = at_ms + rng.range(5, 12_000);
        if (endless && !limited) || rng.chance(150) {
            self.at_ms(soon, UserAction::Cancel(n));
        }
        if rng.chance(150) {
            let late = if rng.chance(500) { rng.range(50, 20_000) } else { rng.range(350_000, 800_000) };
            self.at_ms(at_ms + late, UserAction::Again(n));
        }
        if rng.chance(60) {
            self.at_ms(soon, UserAction::OtherBody(n));
        }
        if rng.chance(60) {
            self.at_ms(soon, UserAction::Requeue(n));
        }
        if rng.chance(40) || is_array && n % 4 == 1 {
            self.at_ms(soon, UserAction::Hold(n));
            self.at_ms(soon + rng.range(500, 9_000), UserAction::Release(n));
        }
        if rng.chance(300) {
            self.at_ms(soon, UserAction::Read(n));
        }
        if rng.chance(60) || is_array && n % 4 != 1 {
            self.at_ms(soon, UserAction::Update(n));
        }
        if self.removes_files(n) {
            // The first falls into a hold, if there is one.
            for delay_ms in [400, 20_000] {
                self.at_ms(soon + delay_ms, UserAction::RemoveFiles(n));
            }
        }
    }

    pub fn at_ms(&mut self, ms: u64, wish: UserAction) {
        self.queue.push(ms * 1_000, Event::User(wish));
    }

    pub fn wish_after(&mut self, us: u64, wish: UserAction) {
        self.after(us, Event::User(wish));
    }

    pub fn user(&mut self, wish: UserAction) {
        let (request, command) = match &wish {
            UserAction::Submit(n) | UserAction::Again(n) => {
                // Two of three arrays wait, task by task, for those of an older one.
                let is_new = !self.users.jobs[*n].submit_sent;
                let older = if is_new && n % 3 > 0 { self.users.array_before(*n) } else { None };
                if matches!(wish, UserAction::Again(_)) && is_new {
                    return;
                }
                if is_new {
                    let is_follow_up = self.users.jobs[*n].follow_up.is_some();
                    if !self.prepare_follow_up(*n) {
                        return self.wish_after(300_000, wish);
                    }
                    self.users.resolve_parents(*n);
                    if !is_follow_up {
                        self.users.jobs[*n].resolve_inputs();
                    }
                }
                if let Some(upload) = &self.users.jobs[*n].command.body.upload {
                    self.advance_upload(self.users.jobs[*n].user, upload.digest.clone());
                }
                let job = &mut self.users.jobs[*n];
                if let Some((parent, ranges)) = older {
                    job.follow(parent, ranges);
                    // Of the other jobs a few wait for the start of that array's second task.
                    if n % 16 == 5 && job.command.spec.terms.is_none() {
                        let kind = AfterKind::Started { delay_ms: *n as u64 % 3 * 500 };
                        job.command.spec.terms.get_or_insert_default().after =
                            vec![After { kind, job: parent.nth_task(1) }];
                    }
                }
                job.submit_sent = true;
                let command = Command::SubmitJob(Box::new(job.command.clone()));
                (job.request, command)
            }
            UserAction::OtherBody(n) => {
                let job = &self.users.jobs[*n];
                let mut other = job.command.clone();
                other.body.argv.push("other".to_owned());
                if job.job.is_none() {
                    // Otherwise this request might arrive first, and run.
                    return;
                }
                (job.request, Command::SubmitJob(Box::new(other)))
            }
            UserAction::Cancel(n) => {
                let Some(job) = self.users.jobs[*n].job else {
                    // The submission has no answer yet, so its job's number is not known.
                    if !self.users.jobs[*n].gives_up {
                        self.wish_after(500_000, wish);
                    }
                    return;
                };
                let fresh = self.fresh_request();
                let request = *self.users.jobs[*n].cancel_request.get_or_insert(fresh);
                (request, Command::Cancel { job })
            }
            UserAction::Requeue(n) | UserAction::Hold(n) | UserAction::Release(n) | UserAction::Update(n) => {
                let Some(job) = self.users.jobs[*n].job else {
                    if matches!(wish, UserAction::Release(_)) && !self.users.jobs[*n].gives_up {
                        self.wish_after(700_000, wish);
                    }
                    return;
                };
                let is_array = self.users.jobs[*n].command.spec.array().is_some();
                let command = match wish {
                    UserAction::Requeue(_) => Command::Requeue { job },
                    UserAction::Hold(n) | UserAction::Release(n) if is_array && n % 2 == 1 => Command::HoldTasks {
                        array: job,
                        ranges: vec![(7, 8)],
                        held: matches!(wish, UserAction::Hold(_)),
                    },
                    UserAction::Update(n) if is_array && n % 4 == 3 => Command::UpdateJob(UpdateJob {
                        job,
                        array_limit: Some(1 + n as u32 / 4 % 2),
                        ..UpdateJob::default()
                    }),
                    UserAction::Hold(_) => Command::Hold { job },
                    UserAction::Update(n) if is_array && n % 2 == 0 => {
                        Command::CancelTasks { array: job, ranges: vec![(7, 8)] }
                    }
                    // Fits on every node.
                    UserAction::Update(n) if n % 3 == 0 => {
                        let needs = Some(Box::new(RequirementsUpdate {
                            mem_mib_per_rank: Some(64),
                            ..RequirementsUpdate::default()
                        }));
                        Command::UpdateJob(UpdateJob { job, needs, ..UpdateJob::default() })
                    }
                    // Never unlimited: some jobs end only at their time limit.
                    UserAction::Update(n) => {
                        let limit_ms = Some(1_000 + n as u64 % 12 * 1_000);
                        Command::UpdateJob(UpdateJob { job, limit_ms, ..UpdateJob::default() })
                    }
                    _ => Command::Release { job },
                };
                (self.fresh_request(), command)
            }
            UserAction::Read(n) => {
                let Some(job) = self.users.jobs[*n].job else { return };
                let owner = Owner::User { wish, floor: self.users.acknowledged };
                return self.call(owner, Rpc::Read { job }, CALL_TIMEOUT_MS, TRY_TIMEOUT_MS);
            }
            UserAction::RemoveFiles(n) => {
                let job = &self.users.jobs[*n];
                let Some(id) = job.job else { return };
                let command = super::removals::command(id, job.user, &job.command);
                (self.fresh_request(), command)
            }
            UserAction::Operate(command) | UserAction::As(_, command) | UserAction::Capture(_, command) => {
                (self.fresh_request(), (**command).clone())
            }
            UserAction::OpenSession(n) => {
                if self.users.lockers_stop {
                    return;
                }
                let command = Command::OpenSession { owner: format!("locker {n}"), ttl_ms: 4_000 };
                (self.fresh_request(), command)
            }
            UserAction::Acquire(n) | UserAction::Unlock(n) => {
                let Some(session) = self.users.sessions[*n].filter(|_| !self.users.lockers_stop) else { return };
                let name = "lock".to_owned();
                let command = match wish {
                    UserAction::Acquire(_) => Command::Acquire { session, name },
                    _ => Command::Unlock { session, name },
                };
                (self.fresh_request(), command)
            }
            UserAction::KeepAlive(n) => {
                let Some(session) = self.users.sessions[*n] else { return };
                let owner = Owner::User { wish, floor: 0 };
                return self.call(owner, Rpc::KeepAlive { session }, CALL_TIMEOUT_MS, TRY_TIMEOUT_MS);
            }
        };
        let actor = match wish {
            UserAction::As(name, _) => name,
            // Without an actor, a command may change any job.
            UserAction::Operate(_) => "",
            _ => self.users.jobs[wish.number() as usize].user,
        }
        .to_owned();
        let owner = Owner::User { wish, floor: self.users.acknowledged };
        self.call(owner, Rpc::Propose { request, actor, command }, CALL_TIMEOUT_MS, TRY_TIMEOUT_MS);
    }

    fn fresh_request(&mut self) -> RequestId {
        let now_ms = self.now / 1_000;
        request_id(&mut self.rng, now_ms)
    }

    fn user_answered(&mut self, wish: UserAction, floor: u64, answer: Option<RpcResponse>) {
        if let Some(RpcResponse::Outcome(_, revision)) = &answer {
            self.users.acknowledged = self.users.acknowledged.max(*revision);
        }
        match (wish, answer) {
            (UserAction::Submit(n), None) if self.users.jobs[n].gives_up => {}
            (UserAction::Capture(n, _), answer) => self.capture_answered(n, answer),
            (
                wish
                @ (UserAction::Submit(_) | UserAction::Cancel(_) | UserAction::Release(_) | UserAction::Operate(_)),
                None,
            ) => {
                self.wish_after(300_000, wish);
            }
            // The leader's wall clock is wrong: users try again until an operator has set it right.
            (wish, Some(RpcResponse::Outcome(Outcome::Rejected(no), _))) if no.code == Code::RequestFromFuture => {
                self.sometimes.hit("a request id was refused as from the future");
                if let UserAction::Cancel(n) = wish {
                    self.users.jobs[n].cancel_request = None;
                }
                // Each retry of a submission repeats its upload's step.
                let is_upload = matches!(&wish, UserAction::As(_, command)
                    if matches!(**command, Command::ReserveUpload { .. } | Command::ConfirmUpload { .. }));
                if !is_upload && !matches!(wish, UserAction::Again(_) | UserAction::OtherBody(_)) {
                    self.wish_after(1_000_000, wish);
                }
            }
            (UserAction::Submit(n) | UserAction::Again(n), Some(RpcResponse::Outcome(outcome, revision))) => {
                self.submitted(n, outcome, floor, revision)
            }
            (UserAction::OtherBody(n), Some(RpcResponse::Outcome(outcome, _))) => {
                let accepted = !matches!(outcome, Outcome::Rejected(_));
                if accepted && self.restores == 0 {
                    let text = format!("request {n} was answered with {outcome:?} for another body");
                    self.violate("request_once", text);
                }
            }
            (UserAction::Read(n), Some(RpcResponse::Seen { revision, found })) => {
                if revision < floor {
                    let text = format!("a read saw revision {revision} after {floor} was acknowledged");
                    self.violate("clients_linearizable", text);
                } else if !found {
                    self.violate(
                        "nothing_lost",
                        format!("job {:?} was acknowledged, a read lacks it", self.users.jobs[n].job),
                    );
                }
            }
            (UserAction::Cancel(n), Some(_)) if self.setup.has(Feature::Kills) => {
                if let Some(job) = self.users.jobs[n].job {
                    let kill = Command::Kill { job, ranges: Vec::new() };
                    self.wish_after(1_000 + n as u64 % 4 * 50_000, UserAction::Operate(Box::new(kill)));
                }
            }
            (UserAction::OpenSession(n), answer) => self.session_opened(n, answer),
            (UserAction::KeepAlive(n), answer) => self.session_kept(n, answer),
            (UserAction::Acquire(n), _) => {
                let wait = self.rng.range(200_000, 6_000_000);
                self.wish_after(wait, UserAction::Unlock(n));
            }
            (UserAction::Unlock(n), _) => {
                let wait = self.rng.range(100_000, 2_000_000);
                self.wish_after(wait, UserAction::Acquire(n));
            }
            _ => {}
        }
    }

    fn submitted(&mut self, n: usize, outcome: Outcome, floor: u64, revision: u64) {
        match outcome {
            Outcome::Done(Reply::Stored(StoredReply::Job(job))) | Outcome::Replayed(StoredReply::Job(job)) => {
                let known = self.users.jobs[n].job.replace(job);
                if known.is_none() {
                    self.users.jobs[n].accepted_revision = revision;
                } else if known != Some(job) {
                    self.violate("request_once", format!("request {n} was job {known:?}, and now job {job}"));
                }
            }
            Outcome::Rejected(no) if no.code == Code::RequestExpired => {
                self.sometimes.hit("a request id was refused as too old");
                if self.users.jobs[n].job.is_none() && !self.users.jobs[n].gives_up {
                    self.users.jobs[n].request = self.fresh_request();
                    self.wish_after(500_000, UserAction::Submit(n));
                }
            }
            // The reservation may still be created.
            Outcome::Rejected(no) if no.code == Code::ReservationUnknown => {
                if self.healed_at.is_some() {
                    self.users.jobs[n].gives_up = true;
                } else if self.users.jobs[n].job.is_none() && !self.users.jobs[n].gives_up {
                    self.wish_after(2_000_000, UserAction::Submit(n));
                }
            }
            // It was refused or lost for so long that the array whose tasks it follows has left memory.
            Outcome::Rejected(no)
                if no.code == Code::DependencyUnknown && self.users.jobs[n].follows_unconfirmed_tasks() =>
            {
                self.users.jobs[n].gives_up = true;
            }
            Outcome::Rejected(no) if self.is_expected_refusal(n, no.code, floor) => {
                if no.code == Code::Conflict {
                    self.sometimes.hit(RUN_REFUSED);
                }
                self.sometimes.hit_code("a submission was refused", no.code.name());
                self.users.jobs[n].gives_up = true;
            }
            // No node with its device has joined yet, or its upload is not complete.
            Outcome::Rejected(no) if no.code == Code::NotFound => {
                self.users.jobs[n].gives_up |= self.healed_at.is_some() && self.rng.chance(100);
                if self.users.jobs[n].job.is_none() && !self.users.jobs[n].gives_up {
                    self.wish_after(2_000_000, UserAction::Submit(n));
                }
            }
            other => self.violate("request_once", format!("submission {n} was answered with {other:?}")),
        }
    }

    /// Whether a policy or a restore explains it. `floor` is the revision that was acknowledged when the call began.
    fn is_expected_refusal(&self, n: usize, code: Code, floor: u64) -> bool {
        let has = |feature| self.setup.has(feature);
        let is_explained = match code {
            Code::InvalidSpec => [Feature::MaxTimeLimits, Feature::PolicyChanges, Feature::Sweeps, Feature::Calendar]
                .into_iter()
                .any(has),
            Code::TenantUnknown | Code::PriorityUnknown | Code::NeverFits => has(Feature::PolicyChanges),
            Code::PriorityDenied => {
                // The first role makes the cluster secure, and with that no user may raise a priority.
                let job = &self.users.jobs[n].command;
                let is_raised = job.spec.priority > 0 || job.priority_class == URGENT;
                has(Feature::PolicyChanges) || (is_raised && self.took.contains_key("change_role"))
            }
            Code::Conflict => self.users.jobs[n].command.body.run.is_some_and(|run| run.first != JobId(0)),
            Code::QuotaPending => has(Feature::TenantLimits),
            Code::DeadlineTooSoon => has(Feature::Calendar),
            Code::DependencyUnknown | Code::RequestMismatch => self.restores > 0,
            _ => false,
        };
        // Of two concurrent calls, the later one may be accepted, and its response may overtake the refusal.
        let submission = &self.users.jobs[n];
        is_explained && (submission.job.is_none() || floor < submission.accepted_revision)
    }

    fn session_opened(&mut self, n: usize, answer: Option<RpcResponse>) {
        if let Some(RpcResponse::Outcome(Outcome::Done(Reply::Stored(StoredReply::Session(session))), _)) = answer {
            self.users.sessions[n] = Some(session);
            self.wish_after(50_000, UserAction::Acquire(n));
            self.wish_after(1_200_000, UserAction::KeepAlive(n));
        } else {
            self.wish_after(1_000_000, UserAction::OpenSession(n));
        }
    }

    /// Renews or reopens a session. Occasionally a user stays silent until the session expires.
    fn session_kept(&mut self, n: usize, answer: Option<RpcResponse>) {
        if self.users.lockers_stop {
            return;
        }
        if matches!(answer, Some(RpcResponse::Alive(false))) {
            self.users.sessions[n] = None;
            return self.wish_after(100_000, UserAction::OpenSession(n));
        }
        let wait = if self.rng.chance(80) { 6_000_000 } else { 1_200_000 };
        self.wish_after(wait, UserAction::KeepAlive(n));
    }

    /// After a restore. Responses of the old cluster that are still in flight are dropped.
    pub fn forget_lost_jobs(&mut self) {
        self.calls.retain(|_, call| !matches!(*call.rpc, Rpc::Read { .. }));
        self.calls.values_mut().for_each(|call| call.attempt += 1);
        self.users.acknowledged = 0;
        for submission in &mut self.users.jobs {
            submission.gives_up |= submission.job.take_if(|job| !self.audit.log.jobs.contains_key(job)).is_some();
            // Every call to the restored cluster is sent after the acceptance, whatever its revision.
            submission.accepted_revision = 0;
        }
    }
}

fn site_of(owner: &Owner) -> Endpoint {
    match owner {
        Owner::Agent { agent, .. } => Endpoint::Agent(*agent),
        Owner::User { wish, .. } => Endpoint::User((wish.number() % 3) as usize),
    }
}

impl Users {
    /// Replaces the numbers of submissions in its dependencies by their job IDs.
    fn resolve_parents(&mut self, n: usize) {
        let resolve = |after: &After| Some(After { job: self.jobs[after.job.0 as usize].job?, ..*after });
        let parents: Vec<After> = self.jobs[n].command.spec.after().iter().filter_map(resolve).collect();
        if let Some(options) = &mut self.jobs[n].command.spec.terms {
            options.after = parents;
        }
    }

    /// The newest array before the n-th job that was accepted, with its indexes.
    fn array_before(&self, n: usize) -> Option<(JobId, Vec<(u32, u32)>)> {
        let older = self.jobs[..n].iter().rev();
        older.filter_map(|older| Some((older.job?, older.command.spec.array()?.ranges.clone()))).next()
    }
}

impl Submission {
    /// Its inputs come from its first parent.
    fn resolve_inputs(&mut self) {
        let SubmitJob { spec, body, .. } = &mut self.command;
        match spec.after().first() {
            // An array's dependency may still be replaced by one on another array.
            Some(parent) if spec.array().is_none() => body.inputs.iter_mut().for_each(|input| input.job = parent.job),
            _ => body.inputs.clear(),
        }
    }

    /// Whether it follows an array task by task, and is not known to be a job.
    fn follows_unconfirmed_tasks(&self) -> bool {
        self.job.is_none() && self.command.spec.after().iter().any(|after| after.kind == AfterKind::Corr)
    }

    /// If it is an array it has these indexes, and each task waits for the one of its index.
    fn follow(&mut self, parent: JobId, ranges: Vec<(u32, u32)>) {
        let Some(terms) = self.command.spec.terms.as_mut() else { return };
        let Some(array) = terms.array.as_mut() else { return };
        array.ranges = ranges;
        terms.after = vec![After { kind: AfterKind::Corr, job: parent }];
    }
}

/// A UUIDv7 of this time: the users' clocks are right, the replicas' may have jumped.
fn request_id(rng: &mut Rng, at_ms: u64) -> RequestId {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&((EPOCH_MS as u64 + at_ms) << 16).to_be_bytes());
    bytes[8..].copy_from_slice(&rng.draw().to_be_bytes());
    let low = rng.draw();
    bytes[6] = 0x70 | (low & 0xf) as u8;
    bytes[7] = (low >> 8) as u8;
    RequestId(bytes)
}
