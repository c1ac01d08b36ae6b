//! Steps beside a job's command, terminals, and the signal before a time limit.

use std::time::Duration;

use gpu_agent::clock::wall_ms;
use gpu_agent::ipc::record::ExitRecord;
use proto::v1::agent_steps_client::AgentStepsClient;
use proto::v1::step_call::What;
use proto::v1::{
    Attached, DesiredLease, FromStep, JobBody, StepCall, StepEnd, StepStart, TerminalSize, ToStep, Warning,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::fake_leader::{Leader, lease};
use crate::test_node::{AWAIT_RELEASE, TestNode, until, with_argument, word};
use crate::tests;

tests![
    a_step_has_the_ranks_environment_and_its_own_streams,
    a_step_inherits_neither_the_jobs_script_nor_its_output_files,
    a_step_that_cannot_start_reports_the_reason,
    a_terminal_step_receives_resizes_and_ctrl_c,
    steps_share_the_jobs_gpus_or_lock_some_exclusively,
    a_step_survives_an_agent_restart,
    a_repeated_request_starts_a_durable_step_once,
    steps_end_with_their_job,
    a_client_can_end_or_signal_its_step,
    a_job_with_a_terminal_receives_typed_input,
    a_shell_on_a_terminal_ends_when_its_job_is_stopped,
    the_time_limit_warning_is_sent_only_if_the_job_handles_the_signal,
];

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A step's client, and the output that it has received.
pub struct StepCaller {
    to: mpsc::Sender<ToStep>,
    from: Streaming<FromStep>,
    step: u32,
    seen: u64,
    pub output: String,
    errors: String,
    waits: bool,
    end: Option<StepEnd>,
}

impl StepCaller {
    async fn try_to(address: &str, call: StepCall) -> Result<Self, Status> {
        let (to, stream) = mpsc::channel(8);
        to.send(ToStep { call: Some(call), ..Default::default() }).await.unwrap();
        let mut agent = AgentStepsClient::connect(format!("http://{address}")).await.unwrap();
        let from = agent.talk(ReceiverStream::new(stream)).await?.into_inner();
        let (output, errors) = (String::new(), String::new());
        Ok(Self { to, from, step: 0, seen: 0, output, errors, waits: false, end: None })
    }

    pub async fn with(address: &str, token: u64, what: What) -> Self {
        Self::try_to(address, StepCall { token, what: Some(what), ..Default::default() }).await.unwrap()
    }

    async fn say(&self, message: ToStep) {
        self.to.send(message).await.unwrap();
    }

    async fn type_in(&self, text: &str) {
        self.say(ToStep { input: text.as_bytes().to_vec().into(), ..Default::default() }).await;
    }

    async fn hear(&mut self) -> Result<(), Status> {
        let heard = tokio::time::timeout(WAIT_TIMEOUT, self.from.message()).await;
        let heard = heard.unwrap_or_else(|_| panic!("silence after {:?} {:?}", self.output, self.errors))?;
        let message = heard.expect("a status ends it");
        self.step = self.step.max(message.step);
        self.seen = self.seen.max(message.number);
        self.output.push_str(std::str::from_utf8(&message.output).unwrap());
        self.errors.push_str(std::str::from_utf8(&message.errors).unwrap());
        self.waits |= message.waits;
        self.end = message.end.or(self.end.take());
        Ok(())
    }

    async fn until(&mut self, is: impl Fn(&Self) -> bool) {
        while !is(self) {
            self.hear().await.unwrap();
        }
    }

    pub async fn ended(&mut self) -> StepEnd {
        self.until(|talk| talk.end.is_some()).await;
        // The agent need not wait for the last word of a step that never ran.
        let _ = self.to.send(ToStep { seen: self.seen, ..Default::default() }).await;
        self.end.clone().unwrap()
    }

    pub async fn code(&mut self) -> i32 {
        let end = self.ended().await;
        end.exit.unwrap_or_else(|| panic!("{end:?}")).code
    }
}

pub fn shell(script: &str) -> StepStart {
    StepStart { argv: ["sh", "-c", script].map(str::to_owned).to_vec(), ..Default::default() }
}

async fn a_repeated_request_starts_a_durable_step_once() {
    let (_leader, _site, address) = busy(830, lease(830)).await;
    let env = [(job_runtime::steps::DURABLE_ID.to_owned(), uuid::Uuid::now_v7().to_string())].into();
    let start = What::Start(StepStart { env, ..shell("echo $$; read line") });
    let mut first = StepCaller::with(&address, 830, start.clone()).await;
    first.until(|talk| !talk.output.is_empty()).await;
    for what in [start, What::Step(first.step)] {
        let mut again = StepCaller::with(&address, 830, what).await;
        again.until(|talk| !talk.output.is_empty()).await;
        assert_eq!((again.step, &again.output), (first.step, &first.output));
    }
}

/// A node with a job that sleeps, and the address of its agent.
async fn busy(token: u64, lease: DesiredLease) -> (Leader, TestNode, String) {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    leader.grant("n1", lease, &["sleep", "600"]);
    leader.started(token).await;
    (leader, site, address)
}

async fn a_step_has_the_ranks_environment_and_its_own_streams() {
    let (_leader, site, address) = busy(801, lease(801)).await;
    let env = [("MINE".to_owned(), "own".to_owned())].into();
    let start = StepStart { env, ..shell("echo $RANK $ARES_JOB_ID $MINE; pwd; cat; echo bad >&2; exit 7") };
    let mut talk = StepCaller::with(&address, 801, What::Start(start)).await;
    talk.say(ToStep { input: b"from here\n".as_slice().into(), input_ends: true, ..Default::default() }).await;
    assert_eq!(talk.code().await, 7);
    let work = site.dir.path().canonicalize().unwrap().join("attempts/801/work");
    assert_eq!(talk.output, format!("0 801 own\n{}\nfrom here\n", work.display()));
    assert_eq!((talk.errors.as_str(), site.log(801, 0).as_str()), ("bad\n", ""), "the job's own output has none of it");
    let large = StepStart { cwd: "/".into(), ..shell("pwd; head -c 3000000 /dev/zero | tr '\\0' x") };
    let mut talk = StepCaller::with(&address, 801, What::Start(large)).await;
    while talk.end.is_none() {
        talk.hear().await.unwrap();
        talk.say(ToStep { seen: talk.seen, ..Default::default() }).await;
    }
    assert!(talk.output.starts_with("/\nxxx") && talk.output.len() == 3_000_002, "{}", talk.output.len());
}

async fn a_step_inherits_neither_the_jobs_script_nor_its_output_files() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    let out = site.dir.path().join("out");
    let script = "#!/bin/sh\necho of the job\nsleep 600\n".to_owned();
    let attached = Some(Attached { script, stdout: out.display().to_string(), ..Default::default() });
    leader.set_body(JobBody { job_id: 812, argv: vec!["job.sh".into()], attached, ..Default::default() });
    leader.grant("n1", lease(812), &[]);
    leader.started(812).await;
    let mut talk = StepCaller::with(&address, 812, What::Start(shell("echo of the step"))).await;
    assert_eq!(talk.code().await, 0);
    assert_eq!(talk.output, "of the step\n");
    let written = || std::fs::read_to_string(&out).unwrap_or_default();
    until("the job writes", || !written().is_empty()).await;
    assert_eq!(written(), "of the job\n");
}

async fn a_step_that_cannot_start_reports_the_reason() {
    let (_leader, _site, address) = busy(802, lease(802)).await;
    let failure = async |start| StepCaller::with(&address, 802, What::Start(start)).await.ended().await.failure;
    let missing = StepStart { argv: vec!["no-such-command".into()], ..Default::default() };
    assert!(failure(missing).await.contains("\"no-such-command\" not found"));
    assert!(failure(StepStart { cwd: "/no/such".into(), ..shell("true") }).await.contains("/no/such"));
    assert!(failure(StepStart { gpus: 1, ..shell("true") }).await.contains("this rank has 0"));
    let call = |token, what| StepCall { token, what: Some(what), ..Default::default() };
    for (call, code) in [
        (call(899, What::Start(shell("true"))), Code::NotFound),
        (call(802, What::Step(9)), Code::NotFound),
        (call(802, What::Step(0)), Code::FailedPrecondition),
        (call(802, What::Start(shell(&"x".repeat(200_000)))), Code::InvalidArgument),
        (StepCall { token: 802, ..Default::default() }, Code::InvalidArgument),
    ] {
        let refused = StepCaller::try_to(&address, call).await.err().unwrap();
        assert_eq!(refused.code(), code, "{refused}");
    }
}

async fn a_terminal_step_receives_resizes_and_ctrl_c() {
    let (_leader, _site, address) = busy(803, lease(803)).await;
    let size = |rows, columns| Some(TerminalSize { rows, columns });
    let script = "trap 'C=1' INT; stty size; until [ \"$C\" ]; do sleep 0.05; done; stty size </dev/tty; exit 5";
    let start = StepStart { terminal: size(30, 100), ..shell(script) };
    let mut talk = StepCaller::with(&address, 803, What::Start(start)).await;
    talk.until(|talk| talk.output.contains("30 100\r\n")).await;
    talk.say(ToStep { size: size(40, 90), ..Default::default() }).await;
    talk.type_in("\u{3}").await;
    assert_eq!(talk.code().await, 5);
    assert!(talk.output.contains("^C") && talk.output.ends_with("40 90\r\n"), "{:?}", talk.output);
}

async fn steps_share_the_jobs_gpus_or_lock_some_exclusively() {
    let gpu_uuids = vec!["GPU-a".to_owned(), "GPU-b".to_owned()];
    let (_leader, _site, address) = busy(804, DesiredLease { gpu_uuids, gpus_per_rank: 2, ..lease(804) }).await;
    let start = |gpus| What::Start(StepStart { gpus, ..shell("echo $CUDA_VISIBLE_DEVICES; cat") });
    let line = |talk: &StepCaller| talk.output.ends_with('\n');
    let mut all = Vec::new();
    for (gpus, wanted) in [(1, "GPU-a\n"), (1, "GPU-b\n"), (0, "GPU-a,GPU-b\n")] {
        let mut talk = StepCaller::with(&address, 804, start(gpus)).await;
        talk.until(line).await;
        assert_eq!(talk.output, wanted);
        all.push(talk);
    }
    let mut later = StepCaller::with(&address, 804, start(1)).await;
    later.until(|talk| talk.waits).await;
    all[1].say(ToStep { input_ends: true, ..Default::default() }).await;
    assert_eq!(all[1].code().await, 0);
    later.until(line).await;
    assert_eq!(later.output, "GPU-b\n");
}

async fn a_step_survives_an_agent_restart() {
    let (leader, mut site, address) = busy(805, lease(805)).await;
    let mut talk = StepCaller::with(&address, 805, What::Start(shell("cat; exit 4"))).await;
    talk.type_in("one\n").await;
    talk.until(|talk| talk.output == "one\n").await;
    site.kill_agent();
    site.start(&leader.addr);
    let address = leader.registered(2).await.machine.unwrap().address;
    let what = Some(What::Step(talk.step));
    let call = StepCall { token: 805, what, seen: talk.seen, ..Default::default() };
    let mut again = StepCaller::try_to(&address, call).await.unwrap();
    again.say(ToStep { input: b"two\n".as_slice().into(), input_ends: true, ..Default::default() }).await;
    assert_eq!(again.code().await, 4);
    assert_eq!(again.output, "two\n");
}

async fn steps_end_with_their_job() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    let go = site.dir.path().join("go");
    let script = format!("until [ -e '{}' ]; do sleep 0.05; done", go.display());
    leader.grant("n1", lease(806), &["sh", "-c", &script]);
    leader.started(806).await;
    let sleeps = word(806);
    let start = StepStart { argv: vec!["sleep".into(), sleeps.clone()], ..Default::default() };
    let mut talk = StepCaller::with(&address, 806, What::Start(start)).await;
    until("the step runs", || !with_argument(&sleeps).is_empty()).await;
    let released_ms = wall_ms();
    std::fs::write(go, "").unwrap();
    assert_eq!(leader.exits(806).await[0].exit.as_ref().unwrap().code, 0);
    assert!(with_argument(&sleeps).is_empty());
    let ended = ExitRecord::read(&site.rank_dir(806, 0)).unwrap().unwrap();
    assert!(ended.wall_ms < released_ms + 1_900, "the job waited for its step: {released_ms}, {ended:?}");
    assert!(ended.left.is_empty(), "the command left nothing behind: {ended:?}");
    let refused = loop {
        if let Err(refused) = talk.hear().await {
            break refused;
        }
    };
    assert_eq!(refused.code(), Code::NotFound, "{refused}");
}

async fn a_client_can_end_or_signal_its_step() {
    let (_leader, _site, address) = busy(807, lease(807)).await;
    let sleeps = word(807);
    let script = format!("trap 'exit 0' TERM; sleep {sleeps} & wait");
    for last in [ToStep { ends: true, ..Default::default() }, ToStep { signal: 15, ..Default::default() }] {
        let talk = StepCaller::with(&address, 807, What::Start(shell(&script))).await;
        until("the step runs", || !with_argument(&sleeps).is_empty()).await;
        talk.say(last).await;
        until("the step ends", || with_argument(&sleeps).is_empty()).await;
    }
}

/// A job whose command has a terminal.
async fn on_terminal(token: u64, argv: &[&str]) -> (Leader, TestNode, StepCaller) {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    let argv = argv.iter().map(|word| (*word).to_owned()).collect();
    leader.set_body(JobBody { job_id: token, argv, terminal: true, ..Default::default() });
    leader.grant("n1", lease(token), &[]);
    leader.started(token).await;
    let talk = StepCaller::with(&address, token, What::Step(0)).await;
    (leader, site, talk)
}

async fn a_job_with_a_terminal_receives_typed_input() {
    let (leader, site, mut talk) = on_terminal(808, &["sh"]).await;
    talk.type_in("test -t 0 && echo $((40 + 2)); exit 3\n").await;
    talk.until(|talk| talk.output.contains("42\r\n")).await;
    assert_eq!(talk.ended().await, StepEnd::default(), "the job tells how it ended");
    assert_eq!(leader.exits(808).await[0].exit.as_ref().unwrap().code, 3);
    assert!(site.log(808, 0).contains("42\r\n"), "{}", site.log(808, 0));
}

async fn a_shell_on_a_terminal_ends_when_its_job_is_stopped() {
    let (leader, _site, mut talk) = on_terminal(809, &["bash", "--norc", "-i"]).await;
    talk.type_in("echo $((40 + 2)); sleep 600\n").await;
    talk.until(|talk| talk.output.contains("42\r\n")).await;
    leader.change("n1", |leases| leases[0].stop = "CANCELLED".into());
    let exit = leader.exits(809).await[0].exit.unwrap();
    assert_ne!(exit.signal, 9, "it ignores SIGTERM, and was not killed after its grace");
}

async fn the_time_limit_warning_is_sent_only_if_the_job_handles_the_signal() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    leader.registered(1).await;
    let listens = "trap 'echo saved; exit 0' USR1; while :; do sleep 0.05; done";
    for (token, script, wanted) in [(810, listens, "saved\n"), (811, AWAIT_RELEASE, "SIGUSR1 was not sent")] {
        let argv = ["sh", "-c", script].map(str::to_owned).to_vec();
        let warning = Some(Warning { signal: 10, before_ms: 58_000 });
        leader.set_body(JobBody { job_id: token, argv, warning, ..Default::default() });
        leader.grant("n1", DesiredLease { limit_ms: 60_000, ..lease(token) }, &[]);
        site.until_log(token, 0, |log| log.contains(wanted)).await;
        site.release(token);
        assert_eq!(leader.exits(token).await[0].exit.as_ref().unwrap().code, 0);
    }
}
