//! Golden bytes: samples of every stored type and every variant of every stored enum. A line of `tests/golden/*.hex` is
//! a name and the bytes. Released lines never change; new ones are added by running the tests with `ARES_BLESS=1`.
//!
//! If a test here fails, the encoding has changed: this binary could not read disks and messages of the released
//! version.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::codec::{self, StoredKey, Tag};
use super::history_format::HistoryKey;
use super::image::Head;
use crate::command::*;
use crate::jobs::runtime_estimate::{RuntimeHistory, RuntimesForLimit};
use crate::record::*;
use crate::settings::{OrderBy, Planning, Settings};
use crate::spec::Warning;
use crate::*;
use commands::{commands, name, with_attached};
use samples::{
    CAUSES, EXIT, HEALTHS, OUTCOMES, alloc, attempt, body, class, container, job, lease, meta, node, progress, rare,
    result, spec, task, user_key, versioned,
};

mod access_rules;
mod accounting;
mod causes;
mod checkpoints;
mod commands;
mod devices;
mod events;
mod federation;
mod gpu_shares;
mod host_resources;
mod idle;
mod pins;
mod rules;
mod samples;
mod servers;
mod services;
mod stalls;
mod updates;
mod uploads;

struct Golden {
    path: PathBuf,
    old: BTreeMap<String, String>,
    new: BTreeMap<String, String>,
}

impl Golden {
    fn open(file: &str) -> Self {
        let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(format!("{file}.hex"));
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let old = text.lines().filter_map(|line| line.split_once(' ')).map(|(name, hex)| (name.into(), hex.into()));
        Self { path, old: old.collect(), new: BTreeMap::new() }
    }

    fn bytes(&mut self, name: &str, bytes: &[u8]) {
        let hex = hex::encode(bytes);
        assert!(self.new.insert(name.into(), hex).is_none(), "two samples are named {name}");
    }

    /// Adds a record's canonical bytes, and checks that they read back.
    fn record<T: Serialize + DeserializeOwned + PartialEq + Debug>(&mut self, name: &str, value: &T) {
        let mut bytes = Vec::new();
        codec::canonical(value, &mut bytes);
        assert_eq!(codec::decode_record::<T>(&bytes).as_ref(), Ok(value), "{name}");
        self.bytes(name, &bytes);
    }

    fn check(self) {
        for (name, hex) in &self.old {
            assert_eq!(self.new.get(name), Some(hex), "{name} of {} is encoded differently", self.path.display());
        }
        if std::env::var_os("ARES_BLESS").is_some() {
            let text: String = self.new.iter().map(|(name, hex)| format!("{name} {hex}\n")).collect();
            std::fs::create_dir_all(self.path.parent().expect("a directory")).unwrap();
            std::fs::write(&self.path, text).unwrap();
            return;
        }
        for name in self.new.keys() {
            assert!(self.old.contains_key(name), "{name} is new in {}: ARES_BLESS=1 adds it", self.path.display());
        }
    }
}

#[test]
fn record_encodings_match_the_golden_file() {
    let mut golden = Golden::open("records");
    golden.record("head", &Head { meta: meta(), digest: 1 << 127 | 1 });
    golden.record("meta", &meta());
    let clock_jump = ClockJump { from_wall_ms: 1, to_wall_ms: -2, at_ms: 300 };
    let invitation = Invitation { secret: [1; 32], replica: true, ends_ms: 7, machine: Some([2; 32]) };
    golden.record("meta.invitations", &Meta { level: 2, invitations: vec![invitation], ..meta() });
    golden.record("meta.leaps", &Meta { level: 2, wall_ahead_ms: -301, leaps: vec![clock_jump], ..meta() });
    let site =
        Planning { default_class: "normal".into(), max_priority: Some(-3), lease_ms: 600_000, ..Planning::default() };
    let settings = Settings { planning: site, ..Settings::default() };
    golden.record("meta.site", &Meta { level: 2, settings, ..meta() });
    let reconciliation = Some(Reconciliation { awaited: [NodeId(4), NodeId(300)].into() });
    golden.record("meta.reconciliation", &Meta { level: 3, reconciliation, ..meta() });
    let extension = LeaseExtension { ttl_ms: 70_000, next_node: 301 };
    let past = [(7, PastExtension { extension, first_added: 4, reported: [NodeId(300)].into() })].into();
    let lease_extensions = LeaseExtensions { current: extension, past };
    golden.record("meta.lease_extensions", &Meta { level: 4, lease_extensions, ..meta() });
    let lease_extensions = vec![ExtensionReport { generation: 7, extension, node: NodeId(300) }];
    golden.record("history.lease_extensions", &crate::record::History { lease_extensions, ..Default::default() });
    golden.record("meta.restore_token", &Meta { level: 4, restore_token: Token(300), ..meta() });
    golden.record("meta.restore_hold", &Meta { level: 5, restore_hold: RestoreHold::Confirmed, ..meta() });
    let job_defaults = crate::record::JobDefaults { flags: vec!["--nice=1".into()], spec: vec![208, 1, 1] };
    golden.record("meta.job_defaults", &Meta { level: 4, job_defaults, ..meta() });
    let Command::SubmitJob(submit) = commands().remove(0) else { panic!("the first sample is a submission") };
    golden.record("submit_job.request_digest", &SubmitJob { request_digest: Some(1 << 127 | 1), ..*submit.clone() });
    let job_defaults = vec![crate::record::DefaultValue::TimeLimitMs(300)];
    golden.record("submit_job.job_defaults", &SubmitJob { job_defaults, ..*submit });
    let survivor = Node { fence_status: FenceStatus::Survived, ..node(NodeAdmin::Ready, KillStrength::Weak) };
    golden.record("node.fence_status", &versioned(survivor));
    let partners_without_history = ["berlin".to_owned()].into();
    golden.record("meta.partners_without_history", &Meta { level: 3, partners_without_history, ..meta() });
    let parts = Recovered::Parts([(NodeId(4), (300, commands::past_part()))].into());
    for (name, recovered) in [
        ("job.parts", parts),
        ("job.deferred", Recovered::Result(result(TaskOutcome::Succeeded))),
        ("job.deferred_last", Recovered::LastResult(result(TaskOutcome::Succeeded))),
    ] {
        let rare = Some(JobExtras { recovered: Some(recovered.into()), ..JobExtras::default() }.into());
        golden.record(name, &versioned(Job { rare, ..job() }));
    }
    golden.record("meta.paused", &Meta { level: 2, paused_ms: 70_000, resumes: true, ..meta() });
    golden.record("job", &versioned(job()));
    let plain = JobSpec { terms: None, ..spec() };
    let of_array = ArrayRole::Task(Element { array: JobId(300), index: u32::MAX });
    golden.record("job.plain", &versioned(Job { spec: plain.clone(), rare: None, ..job() }));
    golden.record("job.of_array", &versioned(Job { spec: plain, rare: Some(rare(of_array)), ..job() }));
    let mut changed = job();
    changed.rare.get_or_insert_default().changed =
        Some(SpecChange { rev: Revision(301), times: 2, former_limit_ms: 300 });
    golden.record("job.changed", &versioned(changed));
    let mut kept_out = job();
    kept_out.spec.shape.node_selector.get_or_insert_default().account = "ann".into();
    golden.record("job.account", &versioned(kept_out));
    let mut choosy = job();
    choosy.spec.shape.node_selector.get_or_insert_default().things = ["program train".into()].into();
    golden.record("job.things", &versioned(choosy));
    let mut contained = job();
    contained.spec.shape.node_selector.get_or_insert_default().containers = true;
    golden.record("job.containers", &versioned(contained));
    let some = Progress { cancelled: vec![(301, 302), (400, 70_000)], stopping: vec![(7, 7)], ..progress() };
    golden.record("job.some_cancelled", &versioned(Job { rare: Some(rare(ArrayRole::Whole(some))), ..job() }));
    let by_users = Progress { cancelled_by: vec![UserId(9), UserId(300)], ..progress() };
    golden.record("job.cancelled_by", &versioned(Job { rare: Some(rare(ArrayRole::Whole(by_users))), ..job() }));
    let suspects = [(NodeId(4), Suspect { failures: 300, exclusions: 2, until_ms: 70_000 })].into();
    let failing = Progress { suspects, ..progress() };
    golden.record("job.suspects", &versioned(Job { rare: Some(rare(ArrayRole::Whole(failing))), ..job() }));
    let extras = JobExtras { gpu_faults_ms: vec![1_000, 70_000], ..JobExtras::default() };
    golden.record("job.gpu_faults", &versioned(Job { rare: Some(extras.into()), ..job() }));
    let node_losses = vec![NodeLoss { job: JobId(300), node: NodeId(4), at_ms: 70_000 }];
    golden.record("job_extras.node_losses", &JobExtras { node_losses, ..JobExtras::default() });
    let note = |kind| JobNote { kind, by: "oscar".into(), reason: "fills the disk".into(), tasks: vec![(7, 300)] };
    let kinds = [NoteKind::Hold, NoteKind::OperatorHold, NoteKind::Cancel, NoteKind::Requeue { attempt: 300 }];
    golden.record("job_extras.notes", &JobExtras { notes: kinds.map(note).into(), ..JobExtras::default() });
    let push = Some(Box::new(Push { by: "oscar".into(), serial: 300 }));
    golden.record("job_extras.push", &JobExtras { push, ..JobExtras::default() });
    golden.record("update_job.top", &crate::command::UpdateJob { top: Some(true), ..Default::default() });
    let mut sized = job();
    sized.spec.shape.node_selector.get_or_insert_default().gpu_memory.min_mib = 71_680;
    sized.spec.shape.set_gpu_types(&[(GpuTypeId(1), Some(80)), (GpuTypeId(300), None)]);
    golden.record("job.gpu_memory", &versioned(sized));
    let late = TaskResult { cause: Some(EndCause::Deadline), ..result(TaskOutcome::Cancelled) };
    golden.record("task.late", &versioned(Task { result: Some(late), ..task(Phase::Pending) }));
    let mut refused = task(Phase::Pending);
    refused.used.refused = 300;
    golden.record("task.refused", &versioned(refused));
    golden.record("body", &body());
    golden.record("body.container", &Body { container: container(), ..body() });
    golden.record("task.pending", &versioned(task(Phase::Pending)));
    golden.record("task.retrying", &versioned(task(Phase::Retrying { not_before_ms: 99 })));
    golden.record("task.leased", &versioned(task(Phase::Leased { token: Token(8) })));
    for outcome in OUTCOMES {
        golden.record(&format!("task.ended.{outcome:?}"), &versioned(task(Phase::Ended { outcome })));
    }
    for phase in [LeasePhase::Prepare, LeasePhase::Go, LeasePhase::Running] {
        golden.record(&format!("lease.{phase:?}"), &versioned(lease(phase)));
    }
    let mut permanent = lease(LeasePhase::Running);
    permanent.verdict.iter_mut().for_each(|verdict| verdict.in_vain = true);
    golden.record("lease.in_vain", &versioned(permanent));
    let timed = Lease { paused_ms: 300, told_start_ms: 70_000, ..lease(LeasePhase::Running) };
    golden.record("lease.timed", &versioned(timed));
    let consumed = Consumption { peak_mib: 4_096, cpu_ms: 70_000, starved: Some(3), ..Consumption::default() };
    golden.record("lease.consumed", &versioned(Lease { consumed: consumed.clone(), ..lease(LeasePhase::Running) }));
    let gpus = GpuUse { looks: 300, busy_sum: 70_000, peak_mib: 39_000 };
    let busy = Lease { consumed: Consumption { gpus, ..consumed.clone() }, ..lease(LeasePhase::Running) };
    golden.record("lease.gpu_use", &versioned(busy));
    let killed =
        Lease { consumed: Consumption { oom_killed: Some(3), ..consumed.clone() }, ..lease(LeasePhase::Running) };
    golden.record("lease.oom_killed", &versioned(killed));
    let measured = Lease { consumed: Consumption { run_ms: 70_000, ..consumed.clone() }, ..lease(LeasePhase::Running) };
    golden.record("lease.run_ms", &versioned(measured));
    golden.record("consumption.system_cpu_ms", &Consumption { system_cpu_ms: 20_000, ..consumed.clone() });
    let fetch = ImagePull { nodes: [NodeId(4), NodeId(300)].into(), over_ms: 70_000 };
    golden.record("lease.fetch", &versioned(Lease { fetch, ..lease(LeasePhase::Prepare) }));
    let mut starved = task(Phase::Ended { outcome: TaskOutcome::Failed });
    starved.attempts = [AttemptRow { consumed: consumed.clone(), ..attempt(VerdictKind::Failed) }].into();
    starved.result = Some(TaskResult { cause: Some(EndCause::OutOfMemory), ..result(TaskOutcome::Failed) });
    golden.record("task.out_of_memory", &versioned(starved));
    golden
        .record("consumption.gpu_overrun", &(Consumption { gpu_overrun_mib: 70_000, ..consumed }, EndCause::GpuMemory));
    for kill in [KillStrength::PidNamespace, KillStrength::Cgroup, KillStrength::Weak] {
        golden.record(&format!("node.{kill:?}"), &versioned(node(NodeAdmin::Ready, kill)));
    }
    let out = |back_ms| NodeAdmin::Out { reason: "fans".into(), evict_ms: Some(60_000), back_ms, recorded_cause: None };
    golden.record("node.out", &versioned(node(out(0), KillStrength::Weak)));
    golden.record("node.out_for_a_while", &versioned(node(out(300), KillStrength::Weak)));
    let lacks = ["ann".into(), "bob".into()].into();
    golden.record("node.lacks", &versioned(Node { lacks, ..node(NodeAdmin::Ready, KillStrength::Weak) }));
    let probation = Probation { until_ms: 70_000, awaits_return: true };
    for (name, last_sign) in [
        ("node.outage", LastSign::None),
        ("node.outage.heard", LastSign::Heard { at_ms: 400 }),
        ("node.outage.confirmed_dead", LastSign::ConfirmedDead),
    ] {
        let last_outage = Some(Outage { from_ms: 300, until_ms: Some(70_000), epoch: 2, last_sign });
        golden.record(name, &versioned(Node { last_outage, ..node(NodeAdmin::Ready, KillStrength::Weak) }));
    }
    golden.record("node.probation", &versioned(Node { probation, ..node(NodeAdmin::Ready, KillStrength::Weak) }));
    let key = MachineKey([7; 32]);
    golden.record("node.key", &versioned(Node { key, ..node(NodeAdmin::Ready, KillStrength::Weak) }));
    let enforced = [("memory".into(), "cgroup2".into())].into();
    golden.record("node.enforced", &versioned(Node { enforced, ..node(NodeAdmin::Ready, KillStrength::Weak) }));
    let withheld = [(GpuUuid([0xcd; 16]), "fans".into())].into();
    golden.record("node.withheld", &versioned(Node { withheld, ..node(NodeAdmin::Ready, KillStrength::Weak) }));
    let unrecorded = UnrecordedChanges {
        since_wall_ms: -300,
        count: 301,
        examples: [("rebooted".into(), 302)].into(),
        jobs: [JobId(303)].into(),
    };
    let history = NodeHistory {
        service: Some(Stamp { wall_ms: 70_000, author: "ann".into() }),
        is_silent: true,
        contact_wall_ms: 70_001,
        charged_until_hour: 304,
        unrecorded: Some(unrecorded.into()),
    };
    let missing =
        MissingGpu { uuid: GpuUuid([0xce; 16]), gpu_type: "h100".into(), is_slice: true, since_wall_ms: 70_002 };
    let (driver, missing_gpus) = ("570.1".into(), vec![missing]);
    let changed = Node { history, driver, missing_gpus, ..node(NodeAdmin::Ready, KillStrength::Weak) };
    golden.record("node.history", &versioned(changed));
    let unified = Node { has_unified_memory: true, ..node(NodeAdmin::Ready, KillStrength::Weak) };
    golden.record("node.has_unified_memory", &versioned(unified));
    let node_audit = NodeAuditBudget { charged_until_ms: 70_000, summaries_due_ms: Some(300) };
    golden.record("meta.node_audit", &Meta { level: 6, node_audit, ..meta() });
    golden.record("removed_machine", &RemovedMachine { name: "n1".into(), is_replica: true });
    golden.record("alloc", &alloc());
    golden.record("class", &class());
    let parent = Some(TenantId(0));
    let amounts = Amounts { gpu_milli: [(GpuTypeId(1), 300_000)].into(), cores: 4, mem_mib: 5, ..Amounts::default() };
    let tenant = Tenant {
        name: "a".into(),
        parent,
        live_jobs: 1,
        body_bytes: 2,
        leases: 3,
        policy: Policy {
            weight: 300,
            guaranteed: [(GpuTypeId(1), 8)].into(),
            limit: Ceiling { gpus: Some(16), by_type: [(GpuTypeId(2), 9)].into(), cores: None, mem_mib: Some(1 << 40) },
            may_borrow: false,
            default_limit_ms: 3_600_000,
            max_limit_ms: 7_200_000,
            max_pending: 7,
            ..Policy::default()
        },
        used: amounts.clone(),
        used_at_change: Amounts::default(),
        returned: Amounts::default(),
        usage: Usage { gpu_ms: 1 << 50, core_ms: 2, at_ms: 3, decayed_ms: 4 },
        removed: true,
    };
    golden.record("tenant", &tenant);
    let mut of_users = tenant;
    of_users.policy.max_pending_per_user = Some(0);
    of_users.policy.default_class = "normal".into();
    golden.record("tenant.of_users", &of_users);
    of_users.policy.owners = vec!["carol".into()];
    golden.record("tenant.of_owners", &of_users);
    of_users.policy.members = vec!["alice".into()];
    golden.record("tenant.of_members", &of_users);
    let closed = Policy { forbids_pending: true, forbids_pending_per_user: true, ..Policy::default() };
    golden.record("policy.forbids_pending", &closed);
    let close = crate::command::SetTenant {
        forbids_pending: Some(true),
        forbids_pending_per_user: Some(true),
        ..Default::default()
    };
    golden.record("set_tenant.forbids_pending", &close);
    let tenants = vec![TenantId(1), TenantId(300)];
    golden.record("priority", &Priority { value: -7, tenants, preempts: true, ..Priority::default() });
    let part = PlacementPart {
        node: NodeId(1),
        epoch: 2,
        gpu_order: vec![3],
        cores_by_numa: vec![4],
        mem_mib: 5,
        devices: Devices::default(),
        share: None,
    };
    golden.record("claim", &Claim { parts: vec![part], victims: vec![Token(9)], amounts, until_ms: 7 });
    let window = |whom, begun| Reservation {
        name: "spring".into(),
        whom,
        nodes: [NodeId(1), NodeId(300)].into(),
        start_wall_ms: 1_800_000_000_000,
        end_wall_ms: -2,
        requeue: true,
        reason: "r".into(),
        begun,
    };
    golden.record("reservation_maintenance", &window(ReservationPurpose::Maintenance, None));
    let whom = ReservationPurpose::Jobs { tenants: vec![TenantId(1)], users: vec![UserId(300)] };
    golden.record("reservation_jobs", &window(whom, Some(Token(9))));
    let by_limit = [
        (0, RuntimesForLimit { last_ms: vec![7], at: 300 }),
        (3_600_000, RuntimesForLimit { last_ms: vec![1 << 40, 8], at: 299 }),
    ];
    golden.record(
        "runs",
        &RuntimeHistory { last_ms: vec![7, 1 << 40, 8], by_limit: by_limit.into(), learned: 300, clock_ms: 9 },
    );
    golden.record("queue", &Queue { name: "q".into(), tenant: TenantId(1) });
    let session = Session { owner: "o".into(), ttl_ms: 1, opened_clock_ms: 2, locks: vec!["l".into()] };
    golden.record("session", &session);
    let holder = Some(Holder { session: SessionId(1), token: Token(2) });
    golden.record("lock", &versioned(Lock { holder, waiters: [SessionId(3), SessionId(4)].into() }));
    golden.record("user_key", &versioned(user_key()));
    let replies = [
        StoredReply::Done,
        StoredReply::Job(JobId(1)),
        StoredReply::Session(SessionId(2)),
        StoredReply::Lock(Some(Token(3))),
        StoredReply::Lock(None),
    ];
    for reply in replies {
        golden.record(&format!("request.{reply:?}"), &Request { body: 1 << 99, reply, bucket: 4, ahead: false });
    }
    golden.record("request.ahead", &Request { body: 1 << 99, reply: StoredReply::Done, bucket: 4, ahead: true });
    let jobs = OUTCOMES.iter().zip(250u8..).map(|(out, job)| (job, (*out, 9))).collect();
    golden.record("ended", &Ended { jobs, ..Ended::default() });
    let unstarted = [(250, UnstartedTasks { tasks: 70_000, outcome: TaskOutcome::Skipped, bucket: 9 })].into();
    golden.record("ended.unbegun", &Ended { unbegun: unstarted, ..Ended::default() });
    golden.record(
        "bucket",
        &Bucket {
            rows: 1,
            bytes: 2,
            sum: u128::MAX,
            highest_job: JobId(3),
            newest_wall_ms: i64::MAX,
            ..Bucket::default()
        },
    );
    golden.record("bucket.oldest_ms", &Bucket { rows: 1, oldest_ms: 300, ..Bucket::default() });
    golden.record("last_use", &LastUse { day: 300, rev: Revision(70_000) });
    golden.record("name", &"ann".to_string());
    for role in Role::ALL {
        golden.record(&format!("person.{}", role.name()), &Person { role });
    }
    let token = AccessToken { user: "ann".into(), secret: [3; 32], role: Role::Viewer, ends_ms: 300, sessions: vec![] };
    golden.record("access_token", &token);
    golden.record("access_token.sessions", &AccessToken { sessions: vec![[4; 32]], ..token });
    golden.record("audit_page", &AuditPage { clock_ms: 70_000, records: 1, lines: "{\"number\":300}\n".into() });
    golden.record("gpu_token", &versioned(Token(7)));
    let task = Some(versioned(task(Phase::Ended { outcome: TaskOutcome::Failed })));
    golden.record("history", &HistoryRow { id: JobId(1), job: versioned(job()), body: body(), task, bucket: 2 });
    causes::records(&mut golden);
    devices::records(&mut golden);
    federation::records(&mut golden);
    updates::records(&mut golden);
    accounting::records(&mut golden);
    uploads::records(&mut golden);
    checkpoints::records(&mut golden);
    pins::records(&mut golden);
    services::records(&mut golden);
    access_rules::records(&mut golden);
    rules::records(&mut golden);
    idle::records(&mut golden);
    gpu_shares::records(&mut golden);
    host_resources::records(&mut golden);
    stalls::records(&mut golden);
    servers::records(&mut golden);
    let grace_cap = Some(GraceCap { from_ms: 70_000, grace_ms: 300 });
    golden.record("lease.grace_cap", &Lease { grace_cap, ..lease(LeasePhase::Running) });
    golden.record("planning.preempt_grace", &Planning { preempt_grace_ms: 300, ..Planning::default() });
    golden.record("set_policy.preempt_grace", &SetPolicy { preempt_grace_ms: Some(300), ..SetPolicy::default() });
    golden.record("lease.killed", &Lease { killed: true, ..lease(LeasePhase::Running) });
    for signal_scope in [crate::spec::SignalScope::First, crate::spec::SignalScope::All] {
        golden.record(&format!("body.signal_scope.{signal_scope:?}"), &Body { signal_scope, ..body() });
    }
    golden.record("body.batch_signal", &Body { batch_signal: true, ..body() });
    golden.record("body.auto_rank_variables", &Body { auto_rank_variables: true, ..body() });
    let input = crate::spec::JobInput { job: crate::JobId(17), path: "out".into(), ..Default::default() };
    golden.record("body.inputs", &Body { inputs: vec![input.clone()], ..body() });
    let task = Some(crate::spec::InputTask { array: crate::JobId(15), index: 300, awaited: crate::JobId(15) });
    let inputs = vec![input.clone(), crate::spec::JobInput { task, ..input }];
    golden.record("body.inputs.task", &Body { inputs, ..body() });
    let task_inputs = crate::nodes::selector::Selector { task_inputs: true, ..Default::default() };
    golden.record("selector.task_inputs", &task_inputs);
    golden.record("selector.inputs", &crate::nodes::selector::Selector { inputs: true, ..Default::default() });
    let progress = crate::spec::StatedProgress { pattern: "^step".into(), file: "train.log".into() };
    golden.record("body.progress", &Body { progress: Some(Box::new(progress)), ..body() });
    golden.check();
}

#[test]
fn stored_value_and_key_encodings_match_the_golden_file() {
    let mut golden = Golden::open("values");
    let key = JobId(258).bytes();
    let value = codec::encode_value(Tag::Body, &key, &body());
    assert_eq!(codec::decode_value(Tag::Body, &key, &value), Ok(body()));
    golden.bytes("value", &value);
    golden.bytes("row_hash", &codec::hash_row(Tag::Body, &key, b"canonical").to_be_bytes());
    golden.bytes("row_hash.large", &codec::hash_row(Tag::Body, &key, &[7; 5_000]).to_be_bytes());
    golden.bytes("key.job", &key);
    golden.bytes("key.task", &TaskKey { job: JobId(258), index: 3 }.bytes());
    golden.bytes("key.token", &Token(1 << 40).bytes());
    golden.bytes("key.node", &NodeId(259).bytes());
    golden.bytes("key.class", &ClassId(260).bytes());
    golden.bytes("key.tenant", &TenantId(261).bytes());
    golden.bytes("key.learned_of", &UserId(270).bytes());
    golden.bytes("key.queue", &QueueId(262).bytes());
    golden.bytes("key.session", &SessionId(263).bytes());
    golden.bytes("key.lock", &StoredKey::bytes(&"lock".to_string()));
    golden.bytes("key.request", &RequestId([5; 16]).bytes());
    golden.bytes("key.ended", &264u64.bytes());
    golden.bytes("key.bucket", &265u32.bytes());
    golden.bytes("key.user", &NameKey::User(UserId(266)).bytes());
    golden.bytes("key.gpu_type", &NameKey::GpuType(GpuTypeId(267)).bytes());
    golden.bytes("key.removed_node", &NameKey::Node(NodeId(271)).bytes());
    golden.bytes("key.removed_tenant", &NameKey::Tenant(TenantId(272)).bytes());
    golden.bytes("key.gpu", &GpuUuid([6; 16]).bytes());
    golden.bytes("key.machine", &MachineKey([7; 32]).bytes());
    golden.bytes("key.history", &HistoryKey { bucket: 268, job: JobId(269) }.bytes());
    accounting::keys(&mut golden);
    let tags = [Tag::Meta, Tag::History, Tag::Event].into_iter().chain(super::rows::TAGS.iter().copied());
    tags.for_each(|tag| golden.bytes(&format!("tag.{tag:?}"), &[tag as u8]));
    golden.check();
}

/// A released replica would accept an addition to its level and then fail to decode it. Additions need a higher level.
#[test]
fn released_feature_levels_are_frozen() {
    for (level, field_count, command_count) in [(2, 102, 49), (3, 142, 57), (4, 180, 67), (5, 205, 71), (6, 226, 74)] {
        let fields = crate::encoding::extension::FIELDS.iter().filter(|field| field.level <= level);
        assert_eq!(fields.count(), field_count, "fields up to level {level}");
        let released = commands().into_iter().filter(|command| command.level() <= level);
        let names: std::collections::BTreeSet<_> = released.map(|command| name(&command)).collect();
        assert_eq!(names.len(), command_count, "commands up to level {level}");
    }
}

#[test]
fn log_entry_encodings_match_the_golden_file() {
    let mut golden = Golden::open("entries");
    let mut seen = BTreeMap::new();
    for body in commands() {
        let count = seen.entry(name(&body)).and_modify(|count| *count += 1).or_insert(1);
        let sample = format!("{}.{count}", name(&body));
        let cmd = Cmd { request: Some(RequestId([0x11; 16])), actor: "ann".into(), body };
        let entry = Entry { level: 1, clock_ms: 1_000, wall_ms: -1, salt: u64::MAX, cmds: vec![cmd] };
        let bytes = codec::encode_entry(&entry);
        assert_eq!(codec::decode_entry(&bytes).as_ref(), Ok(&entry), "{sample}");
        golden.bytes(&sample, &bytes);
    }
    // Each plain command stands before one with a tail, so that the sample covers the index in the entry.
    let cmds = commands().into_iter().filter(|body| matches!(body, Command::SubmitJob(_))).flat_map(|mut body| {
        let plain = Cmd { request: None, actor: "ann".into(), body: body.clone() };
        if let Command::SubmitJob(submit) = &mut body {
            submit.spec.terms.get_or_insert_default().nice = -300;
        }
        [plain, Cmd { request: None, actor: "bob".into(), body }]
    });
    let entry = Entry { level: 2, clock_ms: 1, wall_ms: 2, salt: 3, cmds: cmds.collect() };
    let bytes = codec::encode_entry(&entry);
    assert_eq!(codec::decode_entry(&bytes).as_ref(), Ok(&entry));
    golden.bytes("submit_job.nice", &bytes);
    let cmds = commands().into_iter().filter_map(|mut body| {
        let Command::SubmitJob(submit) = &mut body else { return None };
        submit.body =
            Body { cwd_inode: 70_000, input: true, gpu_indexes: true, no_rank_variables: true, ..submit.body.clone() };
        Some(Cmd { request: None, actor: "ann".into(), body })
    });
    let entry = Entry { level: 2, clock_ms: 1, wall_ms: 2, salt: 3, cmds: cmds.collect() };
    let bytes = codec::encode_entry(&entry);
    assert_eq!(codec::decode_entry(&bytes).as_ref(), Ok(&entry));
    golden.bytes("submit_job.start", &bytes);
    let cmds = commands().into_iter().filter_map(|mut body| {
        let Command::SubmitJob(submit) = &mut body else { return None };
        let warning = Warning { signal: 12, before_ms: 600_000 };
        submit.body = Body { terminal: true, warning, ..submit.body.clone() };
        Some(Cmd { request: None, actor: "ann".into(), body })
    });
    let entry = Entry { level: 2, clock_ms: 1, wall_ms: 2, salt: 3, cmds: cmds.collect() };
    let bytes = codec::encode_entry(&entry);
    assert_eq!(codec::decode_entry(&bytes).as_ref(), Ok(&entry));
    golden.bytes("submit_job.terminal", &bytes);
    let cmds = commands().into_iter().filter_map(|mut body| {
        let Command::Report(report) = &mut body else { return None };
        for item in &mut report.items {
            if let PartReport::LaunchFailed { in_vain: is_permanent, .. } = &mut item.what {
                *is_permanent = true;
            }
        }
        Some(Cmd { request: None, actor: "node 1".into(), body })
    });
    let entry = Entry { level: 2, clock_ms: 1, wall_ms: 2, salt: 3, cmds: cmds.collect() };
    let bytes = codec::encode_entry(&entry);
    assert_eq!(codec::decode_entry(&bytes).as_ref(), Ok(&entry));
    golden.bytes("report.in_vain", &bytes);
    let exit = |rank, ended_ms| RankExit { rank, exit: EXIT, cause: ExitCause::Own, ended_ms };
    let what = PartReport::Exited { exits: vec![exit(0, 0), exit(1, 70_000)], released: true };
    let nothing = Consumption::default();
    let some = Consumption { peak_mib: 4_096, cpu_ms: 70_000, starved: Some(3), ..nothing.clone() };
    let gpus = GpuUse { looks: 300, busy_sum: 70_000, peak_mib: 39_000 };
    for (sample, what, began_ms, consumed) in [
        ("report.ended_ms", what, 0, nothing.clone()),
        ("report.began_ms", PartReport::Started { port: 2 }, 70_000, nothing.clone()),
        ("report.consumed", PartReport::Released, 0, some.clone()),
        ("report.gpu_use", PartReport::Released, 0, Consumption { gpus, ..some.clone() }),
        ("report.fetching", PartReport::Fetching, 0, nothing.clone()),
        ("report.lacks", PartReport::Lacks { what: "program a".into(), why: "b".into() }, 0, nothing.clone()),
        ("report.unreached", PartReport::Unreached { why: "a".into() }, 0, nothing.clone()),
    ] {
        let items = vec![ReportItem { token: Token(5), what, began_ms, consumed }];
        let report = Command::Report(Report { node: NodeId(1), epoch: 2, items });
        let cmds = vec![Cmd { request: None, actor: "node 1".into(), body: report }];
        let entry = Entry { level: 2, clock_ms: 1, wall_ms: 2, salt: 3, cmds };
        let bytes = codec::encode_entry(&entry);
        assert_eq!(codec::decode_entry(&bytes).as_ref(), Ok(&entry));
        golden.bytes(sample, &bytes);
    }
    let site = SetPolicy {
        default_class: Some("normal".into()),
        max_priority: Some(Some(9)),
        lease_ms: Some(600_000),
        ..SetPolicy::default()
    };
    let users = SetTenant {
        name: "a".into(),
        max_pending_per_user: Some(300),
        default_class: Some(String::new()),
        ..SetTenant::default()
    };
    let by_operator = |body| Cmd { request: None, actor: "operator".into(), body };
    let owned = SetTenant { name: "a".into(), owners: Some(vec!["carol".into()]), ..SetTenant::default() };
    let closed = SetTenant { name: "a".into(), members: Some(vec!["alice".into()]), ..SetTenant::default() };
    let keyed = commands().into_iter().filter_map(|mut body| {
        let Command::RegisterNode(register) = &mut body else { return None };
        (register.key, register.has_join_token) = (MachineKey([7; 32]), true);
        Some(Cmd { request: None, actor: "agent n".into(), body })
    });
    let limited = commands().into_iter().filter_map(|mut body| {
        let Command::RegisterNode(register) = &mut body else { return None };
        register.enforced = [("memory".into(), "cgroup2".into())].into();
        register.finished.iter_mut().for_each(|part| part.consumed = some.clone());
        Some(Cmd { request: None, actor: "agent n".into(), body })
    });
    let dated = commands().into_iter().filter_map(|mut body| {
        let Command::RegisterNode(register) = &mut body else { return None };
        register.began_ms = [(Token(5), 70_000)].into();
        Some(Cmd { request: None, actor: "agent n".into(), body })
    });
    for (sample, cmds) in [
        ("policy.site", [Command::SetPolicy(Box::new(site)), Command::SetTenant(users.into())].map(by_operator).into()),
        ("set_tenant.owners", vec![by_operator(Command::SetTenant(owned.into()))]),
        ("set_tenant.members", vec![by_operator(Command::SetTenant(closed.into()))]),
        ("register_node.key", keyed.collect()),
        ("register_node.enforced", limited.collect()),
        ("submit_job.attached", commands().into_iter().filter_map(with_attached).collect()),
        ("devices", devices::sample_commands()),
        ("devices.linked", devices::linked_registration()),
        ("partners", federation::sample_commands()),
        ("loans", federation::loans()),
        ("updates", updates::reorder()),
        ("update_job.array_limit", updates::array_limit()),
        ("update_job.needs", updates::needs()),
        ("submit_job.mail", commands().into_iter().filter_map(updates::with_mail).collect()),
        ("accounts", accounting::sample_commands()),
        ("register_node.began_ms", dated.collect()),
    ] {
        let entry = Entry { level: 2, clock_ms: 1, wall_ms: 2, salt: 3, cmds };
        let bytes = codec::encode_entry(&entry);
        assert_eq!(codec::decode_entry(&bytes).as_ref(), Ok(&entry));
        golden.bytes(sample, &bytes);
    }
    let with_driver = commands().into_iter().filter_map(|mut body| {
        let Command::RegisterNode(register) = &mut body else { return None };
        register.driver = "570.1".into();
        Some(Cmd { request: None, actor: "agent n".into(), body })
    });
    let with_driver = Entry { level: 6, clock_ms: 1, wall_ms: 2, salt: 3, cmds: with_driver.collect() };
    golden.bytes("register_node.driver", &codec::encode_entry(&with_driver));
    let unified = commands().into_iter().filter_map(|mut body| {
        let Command::RegisterNode(register) = &mut body else { return None };
        register.has_unified_memory = true;
        Some(Cmd { request: None, actor: "agent n".into(), body })
    });
    let unified = Entry { level: 7, clock_ms: 1, wall_ms: 2, salt: 3, cmds: unified.collect() };
    golden.bytes("register_node.has_unified_memory", &codec::encode_entry(&unified));
    let budget = Entry { level: 3, clock_ms: 1, wall_ms: 2, salt: 3, cmds: accounting::budget_commands() };
    golden.bytes("set_tenant.budget", &codec::encode_entry(&budget));
    let rename = Entry { level: 3, clock_ms: 1, wall_ms: 2, salt: 3, cmds: updates::rename() };
    golden.bytes("update_job.name", &codec::encode_entry(&rename));
    let options = Entry { level: 6, clock_ms: 1, wall_ms: 2, salt: 3, cmds: updates::options() };
    golden.bytes("update_job.options", &codec::encode_entry(&options));
    let causes = Entry { level: 7, clock_ms: 1, wall_ms: 2, salt: 3, cmds: causes::commands() };
    golden.bytes("causes", &codec::encode_entry(&causes));
    golden.bytes("empty", &codec::encode_entry(&Entry { level: 1, clock_ms: 0, wall_ms: 0, salt: 0, cmds: vec![] }));
    golden.check();
}
