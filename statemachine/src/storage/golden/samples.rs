//! The records that the samples are made of.

use crate::id::*;
use crate::nodes::network_domain::{Level, Topology};
use crate::nodes::selector::Selector;
use crate::record::*;
use crate::settings::Settings;
use crate::spec::{After, AfterKind, Container, JobOptions, Mount, Retry, Shape};

pub(super) fn versioned<T>(value: T) -> Versioned<T> {
    Versioned { create_rev: Revision(300), mod_rev: Revision(70_000), version: 2, value }
}

pub(super) fn spec() -> JobSpec {
    let shape = Shape {
        nodes: 2,
        ranks_per_node: 4,
        gpus_per_rank: 1,
        gpu_types: [GpuTypeId(1), GpuTypeId(300)].into(),
        cores_per_rank: 8,
        mem_mib_per_rank: 65_536,
        mix_types: false,
        min_bandwidth_mbps: 20_000,
        host: Default::default(),
        topology: Some(Topology { level: Level::Rack, required: true }),
        node_selector: Some(Box::new(Selector {
            constraint: "rack=r1&ssd|rack!=r2".parse().expect("a constraint"),
            only: ["n1".into(), "n2".into()].into(),
            without: ["n3".into()].into(),
            ..Selector::default()
        })),
    };
    let retry = Retry { max: 3, initial_ms: 1_000, mult_milli: 2_000, max_ms: 300_000, on_exit: [1, 137].into() };
    JobSpec {
        name: "digits".into(),
        priority: -2,
        shape,
        limit_ms: 3_600_000,
        lease_ttl_ms: 30_000,
        kill_grace_ms: 5_000,
        retry,
        labels: [("team".into(), "vision".into()), ("a".into(), "".into())].into(),
        terms: Some(Box::new(terms())),
    }
}

fn terms() -> JobOptions {
    let kinds = [AfterKind::Ok, AfterKind::Any, AfterKind::NotOk, AfterKind::Corr];
    JobOptions {
        begin_wall_ms: 1_800_000_000_000,
        deadline_wall_ms: -2,
        after: kinds.map(|kind| After { kind, job: JobId(300) }).into(),
        class: "urgent".into(),
        checkpoint_signal: 10,
        reservation: "spring".into(),
        array: Some(Array { ranges: vec![(0, 9), (300, 300)], throttle: 3 }),
        doublings: 2,
        ..JobOptions::default()
    }
}

pub(super) fn body() -> Body {
    let argv = vec!["python3".into(), "train.py".into()];
    Body { argv, env: [("SEED".into(), "7".into())].into(), cwd: "/work".into(), ..Body::default() }
}

pub(super) fn container() -> Container {
    let mounts = vec![Mount { source: "/data".into(), target: "/d".into(), read_only: true }];
    let env = [("A".into(), "b".into())].into();
    Container { image: "docker.io/library/debian:12".into(), mounts, workdir: "/opt".into(), env }
}

pub(super) fn progress() -> Progress {
    let rest = Some((TaskOutcome::Skipped, Some(EndCause::Parent(JobId(2)))));
    let paced = Some(DependencyProgress { parents: 8, freed: 301, due: true });
    Progress {
        begun: 300,
        open: 1,
        ended: [1, 0, 2, 3, 4],
        rest,
        sweep: Some(JobId(7)),
        queued: Revision(6),
        paced,
        ..Progress::default()
    }
}

pub(super) fn rare(role: ArrayRole) -> Box<JobExtras> {
    JobExtras { stop: Some(Stop { by: UserId(9), rev: Revision(8) }), role: Some(role), ..JobExtras::default() }.into()
}

pub(super) fn job() -> Job {
    Job {
        spec: spec(),
        tenant: TenantId(1),
        user: UserId(2),
        queue: QueueId(3),
        request: Some(RequestId([0xab; 16])),
        submitted_clock_ms: 1 << 33,
        submitted_wall_ms: 1_800_000_000_000,
        seq: 42,
        holds: Holds {
            launch: true,
            orphan: false,
            user: true,
            begin: true,
            after: true,
            restore: true,
            ..Holds::default()
        },
        rare: Some(rare(ArrayRole::Whole(progress()))),
        ended: Some(JobEnd { outcome: TaskOutcome::Succeeded, clock_ms: 5, wall_ms: -6, paused_ms: 0 }.into()),
        unmet: 1 << 63 | 1,
    }
}

pub(super) fn user_key() -> UserKey {
    UserKey { value: vec![0, 0xff, b'v'].into(), session: SessionId(300), owner: None }
}

pub(super) const EXIT: Exit = Exit { code: -1, signal: 9 };

pub(super) fn attempt(verdict: VerdictKind) -> AttemptRow {
    AttemptRow {
        attempt: 2,
        token: Token(1 << 40 | 7),
        verdict,
        exit: Some(EXIT),
        nodes: vec![NodeId(1), NodeId(2)],
        granted_ms: 10,
        started_ms: Some(20),
        ended_ms: 30,
        text: "why".into(),
        preemptor: Some(JobId(300)),
        lost_gpu_ms: 1 << 40,
        consumed: Consumption::default(),
        stay: None,
        gpu_milli: 0,
        cores_and_mem_mib: (0, 0),
        recorded_cause: None,
    }
}

pub(super) fn result(outcome: TaskOutcome) -> TaskResult {
    TaskResult {
        outcome,
        token: Some(Token(5)),
        attempt: 2,
        exit: Some(EXIT),
        rev: Revision(9),
        wall_ms: -1,
        cause: Some(EndCause::Parent(JobId(4))),
    }
}

pub(super) fn task(phase: Phase) -> Task {
    Task {
        phase,
        attempt: 4,
        used: AttemptCounts { retries: 1, lost: 2, launch: 3, gpu_fault: 4, preempted: 5, timeout: 6, refused: 0 },
        excused_in_row: 7,
        avoid: [NodeId(3)].into(),
        attempts: VERDICTS.map(attempt).into(),
        result: Some(result(TaskOutcome::Failed)),
        fence: Some(versioned(Token(77))),
        displaced: 8,
        checkpoint: Some(
            Checkpoint { path: "/c".into(), attempt: 2, clock_ms: 3, step: 300, is_managed: false }.into(),
        ),
        had: TimeSliceUsage { gpu_ms: 300, run_ms: 301, turn: true, given: 9 },
        held_gpu_ms: 0,
    }
}

const VERDICTS: [VerdictKind; 9] = [
    VerdictKind::Succeeded,
    VerdictKind::Failed,
    VerdictKind::TimedOut,
    VerdictKind::Cancelled,
    VerdictKind::Lost,
    VerdictKind::LaunchJob,
    VerdictKind::LaunchNode,
    VerdictKind::GpuFault,
    VerdictKind::Preempted,
];
pub(super) const OUTCOMES: [TaskOutcome; 5] =
    [TaskOutcome::Failed, TaskOutcome::TimedOut, TaskOutcome::Cancelled, TaskOutcome::Skipped, TaskOutcome::Succeeded];
pub(super) const CAUSES: [ExitCause; 5] =
    [ExitCause::Own, ExitCause::Stopped, ExitCause::TimeLimit, ExitCause::LeaseEnd, ExitCause::GpuFault];
pub(super) const HEALTHS: [GpuHealth; 6] = [
    GpuHealth::Ok,
    GpuHealth::DrainWhenIdle,
    GpuHealth::Quarantined,
    GpuHealth::Dirty,
    GpuHealth::Unresponsive,
    GpuHealth::Gone,
];

pub(super) fn part(state: PartState) -> Part {
    Part {
        node: NodeId(4),
        epoch: 5,
        gpus: 1 << 100 | 3,
        gpu_order: vec![1, 0, 100],
        first_rank: 8,
        ranks: 2,
        cores_by_numa: vec![4, 300],
        mem_mib: 1 << 20,
        state,
        exits: CAUSES.map(|cause| RankExit { rank: 9, exit: EXIT, cause, ended_ms: 0 }).into(),
        devices: Devices::default(),
        share: None,
    }
}

pub(super) fn lease(phase: LeasePhase) -> Lease {
    let parts = [
        PartState::Held,
        PartState::Prepared { port: 40_000 },
        PartState::Started,
        PartState::Exited,
        PartState::Released,
        PartState::Stuck,
    ];
    Lease {
        task: TaskKey { job: JobId(11), index: 0 },
        attempt: 2,
        phase,
        granted_ms: 1,
        go_ms: Some(2),
        started_ms: None,
        ttl_ms: 30_000,
        verdict: Some(Verdict {
            kind: VerdictKind::GpuFault,
            rev: Revision(6),
            clock_ms: 7,
            exit: None,
            node: Some(NodeId(8)),
            preemptor: Some(JobId(9)),
            for_turn: true,
            text: "XID 79".into(),
            in_vain: false,
            recorded_cause: None,
        }),
        master: Some(Master { node: NodeId(4), port: 29_500 }),
        parts: parts.map(part).into(),
        amounts: Amounts { gpu_milli: [(GpuTypeId(1), 300_000)].into(), cores: 4, mem_mib: 5, ..Amounts::default() },
        paused_ms: 0,
        told_start_ms: 0,
        consumed: Consumption::default(),
        idle_warning: None,
        fetch: ImagePull::default(),
        stalled_since_wall_ms: 0,
        killed: false,
        grace_cap: None,
        server: None,
        ready_urls: Vec::new(),
        returned: Vec::new(),
    }
}

pub(super) fn node(admin: NodeAdmin, kill: KillStrength) -> Node {
    let gpu = |health| Gpu {
        uuid: GpuUuid([0xcd; 16]),
        gpu_type: GpuTypeId(1),
        mem_mib: 81_559,
        numa: 1,
        health,
        reason: "r".into(),
        xid: 79,
        recorded_cause: None,
    };
    Node {
        name: "n1".into(),
        address: "10.0.0.1:7000".into(),
        host: "10.0.0.1".into(),
        machine_id: [1; 16],
        boot_id: [2; 16],
        epoch: 3,
        version: "0.1.0".into(),
        class: ClassId(4),
        cores_by_numa: vec![64, 64],
        mem_mib: 2_000_000,
        gpus: HEALTHS.map(gpu).into(),
        simulated: true,
        kill,
        admin,
        launch_fails: vec![JobId(5)],
        labels: [("rack".into(), "7".into())].into(),
        registered_clock_ms: 6,
        lacks: Default::default(),
        key: MachineKey::NONE,
        enforced: Default::default(),
        withheld: Default::default(),
        probation: Default::default(),
        fence_status: Default::default(),
        withheld_causes: Default::default(),
        fence_failed_wall_ms: None,
        last_outage: None,
        driver: String::new(),
        has_unified_memory: false,
        missing_gpus: Vec::new(),
        history: Default::default(),
        devices: Devices::default(),
        linked: DeviceLinks::default(),
    }
}

pub(super) fn class() -> Class {
    let pci = vec![PciClass::Same, PciClass::Pix, PciClass::Pxb, PciClass::Phb, PciClass::Node, PciClass::Sys];
    Class {
        gpus: 2,
        nvlinks: vec![0, 12, 12, 0],
        pci: pci.clone(),
        nvlink_mbps_per_link: 25_000,
        nvswitch: true,
        pcie_mbps: 26_000,
        inter_socket_mbps: 19_000,
        intel_cpu: false,
        p2p: true,
        numa: vec![0, 1],
        nics: vec![Nic { name: "mlx5_0".into(), mbps: 50_000, class_to_gpu: pci }],
    }
}

pub(super) fn alloc() -> Alloc {
    Alloc {
        free_gpus: 0xf0,
        cores_free: vec![60, 64],
        mem_free_mib: 1_000_000,
        holders: [(0, Token(5)), (1, Token(6))].into(),
        leases: vec![Token(5), Token(6)],
        orphans: vec![Orphan { token: Token(4), job: JobId(3), gpus: 4, devices: Devices::default() }],
        devices_free: Devices::default(),
        shared: Default::default(),
        cpu_jobs: None,
    }
}

pub(super) fn meta() -> Meta {
    Meta {
        cluster: [9; 16],
        generation: 1,
        applied: LogPosition { term: 2, leader: 1 << 60, index: 3 },
        membership: vec![1, 2, 255],
        clock_ms: 4,
        wall_ms: -5,
        rev: Revision(6),
        compacted_rev: Revision(5),
        next_job: 7,
        next_node: 8,
        next_class: 9,
        next_user: 10,
        next_gpu_type: 11,
        next_session: 12,
        next_tenant: 16,
        next_reservation: 19,
        policy: 17,
        token: Token(13),
        level: 1,
        settings: Settings::default(),
        members: [(1 << 60, 1)].into(),
        request_horizon_wall_ms: i64::MIN,
        retiring: [(14, 15)].into(),
        restored_ms: Some(16),
        ..Meta::default()
    }
}
