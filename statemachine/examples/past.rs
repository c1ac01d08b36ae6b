//! Gives a replica a past: so many jobs of 40 users that ran within the last 30 days, every eleventh without success. They are
//! submitted, started and ended by the commands of a real cluster, and have left memory for the history on disk.
//!
//!     cargo run --release -p statemachine --example past -- DIR JOBS
//!
//! DIR is that of the only replica of a cluster for trials, which does not run meanwhile. `jepsen-style-tests/figures history`
//! calls this.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the past ends at the present")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use statemachine::command::{
    PartReport, PlacementPart, Plan, RankExit, RegisterNode, Report, ReportItem, SubmitJob, TaskPlacement,
    default_retry,
};
use statemachine::record::{Class, Exit, ExitCause, KillStrength, LogPosition, StoredReply};
use statemachine::spec::{Body, JobSpec, Retry, Shape};
use statemachine::storage::{self, LogBounds};
use statemachine::{Cmd, Command, Entry, LEVEL, Outcome, Reply, State, TaskKey, Token};

const SPAN_MS: u64 = 30 * 24 * 3_600_000;
/// Jobs that run at a time.
const AT_ONCE: u16 = 250;
const USERS: u64 = 40;
/// Rounds between two writes of the image.
const CUT: u64 = 40;

/// The state, and its clocks.
struct Past {
    state: State,
    clock_ms: u64,
    wall_ms: i64,
}

fn main() {
    let mut words = std::env::args().skip(1);
    let dir = PathBuf::from(words.next().expect("the replica's directory"));
    let jobs: u64 = words.next().and_then(|jobs| jobs.parse().ok()).expect("a number of jobs");
    let last = LogPosition { term: u64::MAX, leader: 0, index: u64::MAX };
    let recovered = storage::open(&dir, LogBounds { purged: None, last: Some(last) }).expect("a good image");
    let (state, image) = (recovered.state, recovered.image);
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_millis() as i64;
    let linger_ms = state.meta.settings.linger_ms;
    let mut past = Past { clock_ms: state.meta.clock_ms, wall_ms: now_ms - (SPAN_MS + linger_ms) as i64, state };
    let write = |past: &mut Past| {
        past.state.digest();
        let persisted = image.write(past.state.begin_flush()).expect("a working disk");
        past.state.finish_flush(&persisted);
    };
    let Reply::Registered { node, epoch } = past.one(Command::RegisterNode(Box::new(machine()))) else {
        panic!("no registration");
    };
    let rounds = jobs.div_ceil(AT_ONCE.into());
    for round in 0..rounds {
        let first = round * u64::from(AT_ONCE);
        let submissions = (first..jobs.min(first + u64::from(AT_ONCE))).map(submission).collect();
        let place = |reply: Reply| {
            let Reply::Stored(StoredReply::Job(job)) = reply else { panic!("{reply:?}") };
            let (gpu_order, devices) = Default::default();
            let part =
                PlacementPart { node, epoch, gpu_order, cores_by_numa: vec![1], mem_mib: 1_024, devices, share: None };
            TaskPlacement { task: TaskKey::only(job), attempt: 1, parts: vec![part] }
        };
        let places = past.apply(submissions).into_iter().map(place).collect();
        let Reply::Plan(answers) = past.one(Command::Plan(Plan { base_index: 0, places })) else { panic!("no plan") };
        let tokens: Vec<Token> = answers.into_iter().map(|answer| answer.expect("it fits")).collect();
        let report = |what: fn(usize) -> PartReport| {
            let item = |(nth, token): (usize, &Token)| ReportItem {
                token: *token,
                what: what(nth),
                began_ms: 0,
                consumed: Default::default(),
            };
            Command::Report(Report { node, epoch, items: tokens.iter().enumerate().map(item).collect() })
        };
        past.one(report(|_| PartReport::Started { port: 29_500 }));
        past.pass(SPAN_MS / rounds);
        past.one(report(exited));
        if round.is_multiple_of(CUT) {
            write(&mut past);
        }
    }
    past.pass(linger_ms);
    while !past.state.jobs.is_empty() {
        past.one(Command::Tick);
    }
    write(&mut past);
}

impl Past {
    fn pass(&mut self, ms: u64) {
        self.clock_ms += ms;
        self.wall_ms += ms as i64;
    }

    fn apply(&mut self, cmds: Vec<Cmd>) -> Vec<Reply> {
        let entry = Entry { level: LEVEL, clock_ms: self.clock_ms, wall_ms: self.wall_ms, salt: 1, cmds };
        let done = |outcome| match outcome {
            Outcome::Done(reply) => reply,
            other => panic!("{other:?}"),
        };
        self.state.apply(&entry).expect("of this level").into_iter().map(done).collect()
    }

    fn one(&mut self, body: Command) -> Reply {
        self.apply(vec![Cmd { request: None, actor: String::new(), body }]).remove(0)
    }
}

fn exited(nth: usize) -> PartReport {
    // 11 has no factor in common with the number of users: each has failures.
    let exit = Exit { code: i32::from(nth.is_multiple_of(11)), signal: 0 };
    PartReport::Exited { exits: vec![RankExit { rank: 0, exit, cause: ExitCause::Own, ended_ms: 0 }], released: true }
}

fn machine() -> RegisterNode {
    RegisterNode {
        name: "past".into(),
        address: "127.0.0.1:0".into(),
        host: "past".into(),
        machine_id: [1; 16],
        boot_id: [1; 16],
        version: "past".into(),
        class: Class::default(),
        cores_by_numa: vec![AT_ONCE],
        mem_mib: u64::from(AT_ONCE) * 1_024,
        gpus: Vec::new(),
        simulated: true,
        kill: KillStrength::PidNamespace,
        labels: BTreeMap::new(),
        max_token: Token(0),
        fence_new: false,
        running: Vec::new(),
        finished: Vec::new(),
        dead: Vec::new(),
        after_epoch: 0,
        key: Default::default(),
        has_join_token: false,
        enforced: Default::default(),
        devices: Default::default(),
        linked: Default::default(),
        began_ms: Default::default(),
        driver: String::new(),
        has_unified_memory: false,
    }
}

fn submission(number: u64) -> Cmd {
    let shape = Shape {
        nodes: 1,
        ranks_per_node: 1,
        gpus_per_rank: 0,
        gpu_types: [].into(),
        mix_types: false,
        cores_per_rank: 1,
        mem_mib_per_rank: 1_024,
        min_bandwidth_mbps: 0,
        host: Default::default(),
        topology: None,
        node_selector: None,
    };
    let spec = JobSpec {
        name: format!("train-{}", number % 1_000).into(),
        priority: 0,
        shape,
        limit_ms: 0,
        lease_ttl_ms: 30_000,
        kill_grace_ms: 5_000,
        retry: Retry { max: 0, ..default_retry() },
        labels: BTreeMap::new(),
        terms: None,
    };
    let command =
        format!("python3 -m train --config configs/resnet50.yaml --seed {number} --output /results/run-{number}");
    let submit = SubmitJob {
        tenant: "default".into(),
        queue: "default".into(),
        gpu_types: Vec::new(),
        spec,
        body: Body { argv: command.split(' ').map(str::to_owned).collect(), ..Body::default() },
        hold: false,
        priority_class: String::new(),
        request_digest: None,
        job_defaults: Vec::new(),
    };
    Cmd { request: None, actor: format!("user-{}", number % USERS), body: Command::SubmitJob(Box::new(submit)) }
}
