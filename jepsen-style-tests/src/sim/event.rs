//! Simulation events and their queue. Times are microseconds of true (unskewed) virtual time since the run began.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::sync::Arc;

use gpu_agent::agent::core::{self, Launch};
use proto::v1;
use statemachine::{Command, JobId, MachineKey, Outcome, RequestId, SessionId};

use super::faults::schedule::Fault;

/// The sender or receiver of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Endpoint {
    Replica(usize),
    Agent(usize),
    User(usize),
}

/// A request to any replica.
#[derive(Clone, Debug)]
pub enum Rpc {
    Propose {
        request: RequestId,
        actor: String,
        command: Command,
    },
    Read {
        job: JobId,
    },
    KeepAlive {
        session: SessionId,
    },
    /// With the key behind the certificate that the machine shows.
    Register(Box<v1::RegisterRequest>, MachineKey),
    /// Completes the registration that got this reply.
    History {
        parts: Vec<v1::PastPart>,
        reply: v1::RegisterReply,
    },
    Report(v1::ReportRequest),
    Health(v1::ReportHealthRequest),
    Fetch(Vec<u64>),
    SyncVersions(Box<v1::SyncCheckpointsRequest>, MachineKey),
    /// `then`: the call that waits for it.
    Checkpoint {
        token: u64,
        serial: u64,
        then: Arc<Rpc>,
    },
    /// Opens an agent's stream; `hello` is its first message.
    Session {
        agent: usize,
        process_epoch: u64,
        session: u64,
        hello: v1::AgentMessage,
    },
}

/// A replica's response.
#[derive(Clone, Debug)]
pub enum RpcResponse {
    NotLeader(Option<usize>),
    /// It may have taken effect.
    Unknown,
    /// The connection was reset before the request was read.
    Unreachable,
    Outcome(Outcome, u64),
    Registered(v1::RegisterReply),
    RegisterRefused,
    Undecided(Vec<u64>),
    Reported(Vec<String>),
    Refused,
    Snapshots(Box<v1::SyncCheckpointsReply>),
    Bodies(Vec<v1::JobBody>),
    Opened {
        replica: usize,
        conn: u64,
    },
    /// Revision of the state that was read, and whether the job is there.
    Seen {
        revision: u64,
        found: bool,
    },
    Alive(bool),
}

/// A wait for a quorum, and what it is for.
#[derive(Debug)]
pub enum Check {
    Beats(Vec<Beat>),
    SyncVersions(super::model::leader::Waiter),
    Read { from: Endpoint, call: u64, attempt: u32, job: JobId },
    KeepAlive { from: Endpoint, call: u64, attempt: u32, session: SessionId, received_ms: u64 },
}

/// A heartbeat received by the leader. `known_epoch` is the newest epoch committed when it arrived.
#[derive(Clone, Debug)]
pub struct Beat {
    pub conn: u64,
    pub node: u32,
    pub epoch: u64,
    pub number: u64,
    pub known_epoch: u64,
}

/// A message from the leader on an agent's stream.
#[derive(Clone, Debug)]
pub enum StreamMessage {
    /// With its connection, since a duplicated request opens a second one for the same session.
    Message(u64, v1::LeaderMessage),
    Closed,
}

#[derive(Debug)]
pub enum Event {
    Fault(Fault),
    FaultOver(Fault),
    Request {
        replica: usize,
        from: Endpoint,
        call: u64,
        attempt: u32,
        rpc: Arc<Rpc>,
        /// When it was sent.
        restores: u32,
    },
    Reply {
        to: Endpoint,
        call: u64,
        attempt: u32,
        answer: RpcResponse,
    },
    CallReady {
        call: u64,
    },
    CallTimeout {
        call: u64,
    },
    RaftTick,
    Commit,
    Apply {
        replica: usize,
        process_epoch: u64,
    },
    Pack {
        replica: usize,
        leadership: u64,
    },
    FromAgent {
        replica: usize,
        conn: u64,
        message: v1::AgentMessage,
    },
    ToAgent {
        agent: usize,
        process_epoch: u64,
        session: u64,
        word: StreamMessage,
    },
    Gather {
        replica: usize,
        leadership: u64,
    },
    Checked {
        replica: usize,
        leadership: u64,
        began_index: u64,
        check: Check,
    },
    Duty {
        replica: usize,
        leadership: u64,
    },
    Links {
        replica: usize,
        leadership: u64,
    },
    Plan {
        replica: usize,
        leadership: u64,
        serial: u64,
    },
    Planned {
        replica: usize,
        leadership: u64,
        /// Placements, then preemptions.
        plans: Vec<statemachine::Command>,
    },
    AgentTick {
        agent: usize,
        process_epoch: u64,
        at: u64,
    },
    Agent {
        agent: usize,
        process_epoch: u64,
        event: Box<core::Event>,
    },
    CheckpointVersion {
        agent: usize,
        process_epoch: u64,
        event: Box<super::model::versions::VersionEvent>,
    },
    /// The next step of a clean reboot or a retirement.
    Maintenance {
        agent: usize,
    },
    StartAgent {
        agent: usize,
    },
    Fence {
        agent: usize,
        process_epoch: u64,
        set: (u32, u64),
        launches: Vec<Launch>,
    },
    Spawn {
        agent: usize,
        process_epoch: u64,
        launches: Vec<Launch>,
    },
    Shim {
        agent: usize,
        boot: u64,
        key: (u64, u32),
        serial: u64,
    },
    Process {
        agent: usize,
        boot: u64,
        key: (u64, u32),
        what: Process,
    },
    /// A process that survived its node's sleep, or a late SIGKILL, must be gone by now.
    Judge {
        agent: usize,
        key: (u64, u32),
    },
    Wake {
        agent: usize,
        slept_us: u64,
    },
    User(super::model::users::UserAction),
    Service(Box<super::model::services::ServiceEvent>),
    /// The operator requests the next step of a CA rotation.
    Rotation,
}

/// What happens to a rank's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Process {
    /// The process has executed its command.
    Runs,
    /// It saves a managed checkpoint.
    Saves,
    /// It ends by itself.
    Ends { code: i32 },
    /// It ends after a SIGTERM, or because it lost a peer.
    Aborts { code: i32 },
    /// It ends because its node shuts down.
    GivesWay { code: i32 },
    /// SIGKILL takes effect.
    Killed,
}

impl Event {
    /// Where the event is handled. A paused receiver gets it later.
    pub fn site(&self) -> Option<Endpoint> {
        match self {
            Event::Request { replica, .. }
            | Event::Apply { replica, .. }
            | Event::Pack { replica, .. }
            | Event::FromAgent { replica, .. }
            | Event::Gather { replica, .. }
            | Event::Checked { replica, .. }
            | Event::Duty { replica, .. }
            | Event::Links { replica, .. }
            | Event::Plan { replica, .. }
            | Event::Planned { replica, .. } => Some(Endpoint::Replica(*replica)),
            Event::ToAgent { agent, .. }
            | Event::AgentTick { agent, .. }
            | Event::Agent { agent, .. }
            | Event::CheckpointVersion { agent, .. }
            | Event::StartAgent { agent }
            | Event::Maintenance { agent }
            | Event::Fence { agent, .. }
            | Event::Spawn { agent, .. } => Some(Endpoint::Agent(*agent)),
            Event::Reply { to, .. } => Some(*to),
            _ => None,
        }
    }

    /// The node whose suspension delays this event.
    pub fn machine(&self) -> Option<usize> {
        match self {
            Event::Shim { agent, .. } | Event::Process { agent, .. } => Some(*agent),
            _ => match self.site() {
                Some(Endpoint::Agent(agent)) => Some(agent),
                _ => None,
            },
        }
    }

    /// The event's name and two arguments, for the trace.
    pub fn mark(&self) -> (&'static str, u64, u64) {
        match self {
            Event::Fault(_) => ("fault", 0, 0),
            Event::FaultOver(_) => ("fault over", 0, 0),
            Event::Request { replica, call, .. } => ("request", *replica as u64, *call),
            Event::Reply { call, attempt, .. } => ("reply", *call, u64::from(*attempt)),
            Event::CallReady { call } => ("call again", *call, 0),
            Event::CallTimeout { call } => ("call timeout", *call, 0),
            Event::RaftTick => ("raft", 0, 0),
            Event::Commit => ("commit", 0, 0),
            Event::Apply { replica, .. } => ("apply", *replica as u64, 0),
            Event::Pack { replica, leadership } => ("pack", *replica as u64, *leadership),
            Event::FromAgent { replica, message, .. } => ("beat", *replica as u64, u64::from(message.node_id)),
            Event::ToAgent { agent, session, .. } => ("to agent", *agent as u64, *session),
            Event::Gather { replica, leadership } => ("gather", *replica as u64, *leadership),
            Event::Checked { replica, leadership, .. } => ("checked", *replica as u64, *leadership),
            Event::Duty { replica, leadership } => ("duty", *replica as u64, *leadership),
            Event::Links { replica, leadership } => ("links", *replica as u64, *leadership),
            Event::Plan { replica, leadership, .. } => ("plan", *replica as u64, *leadership),
            Event::Planned { replica, plans, .. } => ("planned", *replica as u64, plans.len() as u64),
            Event::AgentTick { agent, at, .. } => ("agent tick", *agent as u64, *at),
            Event::Agent { agent, .. } => ("agent", *agent as u64, 0),
            Event::Maintenance { agent } => ("maintenance", *agent as u64, 0),
            Event::CheckpointVersion { agent, .. } => ("snapshot", *agent as u64, 0),
            Event::StartAgent { agent } => ("agent starts", *agent as u64, 0),
            Event::Fence { agent, launches, .. } => ("fence", *agent as u64, launches.len() as u64),
            Event::Spawn { agent, launches, .. } => ("spawn", *agent as u64, launches.len() as u64),
            Event::Shim { agent, key, .. } => ("shim", *agent as u64, key.0),
            Event::Process { agent, key, .. } => ("process", *agent as u64, key.0),
            Event::Judge { agent, key } => ("judge", *agent as u64, key.0),
            Event::Wake { agent, .. } => ("wake", *agent as u64, 0),
            Event::User(wish) => ("user", wish.number(), 0),
            Event::Service(_) => ("service", 0, 0),
            Event::Rotation => ("rotation", 0, 0),
        }
    }
}

struct Due {
    at: u64,
    serial: u64,
    /// The event's slot. Events are stored separately because the heap moves its elements.
    place: usize,
}

impl PartialEq for Due {
    fn eq(&self, other: &Self) -> bool {
        self.serial == other.serial
    }
}

impl Eq for Due {}

impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Due {
    /// Reversed for the max-heap: earliest first, with ties in insertion order.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.serial).cmp(&(self.at, self.serial))
    }
}

/// Events by their time.
#[derive(Default)]
pub struct Queue {
    heap: BinaryHeap<Due>,
    events: Vec<Option<Event>>,
    free: Vec<usize>,
    serial: u64,
}

impl Queue {
    pub fn push(&mut self, at: u64, event: Event) {
        self.serial += 1;
        let place = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[place] = Some(event);
        self.heap.push(Due { at, serial: self.serial, place });
    }

    pub fn pop(&mut self) -> Option<(u64, Event)> {
        let Due { at, place, .. } = self.heap.pop()?;
        self.free.push(place);
        Some((at, self.events[place].take()?))
    }
}
