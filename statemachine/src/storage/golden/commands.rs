//! A sample of each command.

use super::*;
use crate::auth::rbac::CreateToken;
use crate::command::txn::{Compare, KeyOp, Operand, Relation, Txn};
use crate::command::{Accept, ApplySite, Invite, Site};
use crate::federation::Federate;
use crate::keyspace::KeyRange;

/// Names the samples of a command. A new command needs an arm here, and a sample below.
pub(super) fn name(command: &Command) -> &'static str {
    match command {
        Command::SubmitJob(_) => "submit_job",
        Command::Cancel { .. } => "cancel",
        Command::Plan(_) => "plan",
        Command::RegisterNode(_) => "register_node",
        Command::GpuHealth(_) => "gpu_health",
        Command::Report(_) => "report",
        Command::NodeSilent { .. } => "node_silent",
        Command::LeaseDue { .. } => "lease_due",
        Command::ConfirmDead { .. } => "confirm_dead",
        Command::OpenSession { .. } => "open_session",
        Command::EndSession { .. } => "end_session",
        Command::Acquire { .. } => "acquire",
        Command::Unlock { .. } => "unlock",
        Command::Member { .. } => "member",
        Command::Compact { .. } => "compact",
        Command::Retain { .. } => "retain",
        Command::Mark => "mark",
        Command::Tick => "tick",
        Command::NodeAdmin { .. } => "node_admin",
        Command::Hold { .. } => "hold",
        Command::Release { .. } => "release",
        Command::Requeue { .. } => "requeue",
        Command::Restore { .. } => "restore",
        Command::SetTenant(_) => "set_tenant",
        Command::RemoveTenant { .. } => "remove_tenant",
        Command::SetPriority(_) => "set_priority",
        Command::RemovePriority { .. } => "remove_priority",
        Command::SetPolicy(_) => "set_policy",
        Command::Preempt(_) => "preempt",
        Command::WarnIdle { .. } => "warn_idle",
        Command::ReclaimIdle(_) => "reclaim_idle",
        Command::Checkpoint { .. } => "checkpoint",
        Command::CreateReservation(_) => "create_reservation",
        Command::EndReservation { .. } => "end_reservation",
        Command::RemoveNode { .. } => "remove_node",
        Command::UpdateJob(_) => "update_job",
        Command::Invite(_) => "invite",
        Command::Accept(_) => "accept",
        Command::CancelTasks { .. } => "cancel_tasks",
        Command::HoldTasks { .. } => "hold_tasks",
        Command::SetPerson { .. } => "set_person",
        Command::CreateToken(_) => "create_token",
        Command::RevokeToken { .. } => "revoke_token",
        Command::ShutOut(_) => "shut_out",
        Command::Note { .. } => "note",
        Command::Txn(_) => "txn",
        Command::GpuAdmin { .. } => "gpu_admin",
        Command::SetLicense { .. } => "set_license",
        Command::SetPartition { .. } => "set_partition",
        Command::Traced { .. } => "traced",
        Command::RecordReachability { .. } => "record_reachability",
        Command::Federate(_) => "federate",
        Command::History(_) => "history",
        Command::ExtendLeases { .. } => "extend_leases",
        Command::Stall { .. } => "stall",
        Command::ApplySite(_) => "apply_site",
        Command::Kill { .. } => "kill",
        Command::RecordFencing { .. } => "record_fencing",
        Command::ReserveUpload { .. } => "reserve_upload",
        Command::ConfirmUpload { .. } => "confirm_upload",
        Command::ReportCheckpoints { .. } => "report_checkpoints",
        Command::ReconcileCheckpoints { .. } => "reconcile_checkpoints",
        Command::DeployService(_) => "deploy_service",
        Command::RemoveService { .. } => "remove_service",
        Command::ScaleService { .. } => "scale_service",
        Command::CreateServiceToken { .. } => "create_service_token",
        Command::RevokeServiceToken { .. } => "revoke_service_token",
        Command::HoldRestore => "hold_restore",
        Command::ConfirmRestore => "confirm_restore",
        Command::PlaceCopies { .. } => "place_copies",
        Command::RollbackService { .. } => "rollback_service",
        Command::ControlJob(_) => "control_job",
    }
}

/// The submission with all that can come with a job's command.
pub(super) fn with_attached(mut body: Command) -> Option<Cmd> {
    let Command::SubmitJob(submit) = &mut body else { return None };
    submit.body.attached = Some(Box::new(Attachments {
        script: "#!/bin/sh\n".into(),
        items: "a\nb".into(),
        json_items: true,
        stdout: "/o/%j".into(),
        stderr: "/e/%j".into(),
        appends: true,
        known_as: "python3".into(),
        once: true,
        slurm: true,
        ..Attachments::default()
    }));
    Some(Cmd { request: None, actor: "ann".into(), body })
}

pub(super) fn commands() -> Vec<Command> {
    let exits = |cause| RankExit { rank: 1, exit: EXIT, cause, ended_ms: 0 };
    let report = |what| ReportItem { token: Token(5), what, began_ms: 0, consumed: Consumption::default() };
    let place = PlacementPart {
        node: NodeId(1),
        epoch: 2,
        gpu_order: vec![3, 0],
        cores_by_numa: vec![4],
        mem_mib: 5,
        devices: Devices::default(),
        share: None,
    };
    let gpu = |health| GpuFacts {
        uuid: GpuUuid([7; 16]),
        gpu_type: "h100".into(),
        mem_mib: 81_559,
        numa: 1,
        health,
        reason: "r".into(),
    };
    vec![
        Command::SubmitJob(Box::new(SubmitJob {
            tenant: "t".into(),
            queue: "q".into(),
            gpu_types: vec!["h100".into()],
            spec: spec(),
            body: body(),
            hold: true,
            priority_class: "urgent".into(),
            request_digest: None,
        })),
        Command::Cancel { job: JobId(1) },
        Command::Plan(Plan {
            base_index: 9,
            places: vec![TaskPlacement { task: TaskKey::only(JobId(1)), attempt: 2, parts: vec![place.clone()] }],
        }),
        Command::RegisterNode(Box::new(RegisterNode {
            name: "n".into(),
            address: "a:1".into(),
            host: "a".into(),
            machine_id: [1; 16],
            boot_id: [2; 16],
            version: "0.1.0".into(),
            class: class(),
            cores_by_numa: vec![64],
            mem_mib: 9,
            gpus: HEALTHS.map(gpu).into(),
            simulated: false,
            kill: KillStrength::Cgroup,
            labels: [("k".into(), "v".into())].into(),
            max_token: Token(3),
            fence_new: true,
            running: vec![RunningPart {
                token: Token(1),
                job: JobId(2),
                gpus: vec![GpuUuid([3; 16])],
                started: true,
                devices: Devices::default(),
            }],
            finished: vec![FinishedPart {
                token: Token(4),
                exits: CAUSES.map(exits).into(),
                consumed: Consumption::default(),
            }],
            dead: vec![Token(6)],
            after_epoch: 7,
            key: MachineKey::NONE,
            has_join_token: false,
            enforced: Default::default(),
            devices: Devices::default(),
            linked: DeviceLinks::default(),
            began_ms: Default::default(),
        })),
        Command::GpuHealth(GpuHealthChange {
            node: NodeId(1),
            epoch: 2,
            slot: 3,
            health: GpuHealth::Dirty,
            xid: 79,
            reason: "fell off".into(),
            end_lease: true,
        }),
        Command::Report(Report {
            node: NodeId(1),
            epoch: 2,
            items: vec![
                report(PartReport::Prepared { port: 1 }),
                report(PartReport::Started { port: 2 }),
                report(PartReport::Exited { exits: vec![exits(ExitCause::Own)], released: true }),
                report(PartReport::Released),
                report(PartReport::LaunchFailed { fault: LaunchFault::Job, why: "no file".into(), in_vain: false }),
                report(PartReport::LaunchFailed { fault: LaunchFault::Node, why: "disk".into(), in_vain: false }),
            ],
        }),
        Command::NodeSilent { node: NodeId(1), epoch: 2, tokens: vec![Token(3)] },
        Command::LeaseDue { token: Token(1), cause: DueCause::StartTimeout },
        Command::LeaseDue { token: Token(1), cause: DueCause::TimeLimit },
        Command::ConfirmDead { node: NodeId(1), token: Some(Token(2)) },
        Command::OpenSession { owner: "o".into(), ttl_ms: 3 },
        Command::EndSession { session: SessionId(1) },
        Command::Acquire { session: SessionId(1), name: "l".into() },
        Command::Unlock { session: SessionId(1), name: "l".into() },
        Command::Member { replica: 1 << 60, level: 2 },
        Command::Compact { rev: Revision(1) },
        Command::Retain { bucket: 1 },
        Command::Mark,
        Command::Tick,
        Command::NodeAdmin { node: NodeId(1), out: Some(NodeOut { reason: "why".into(), evict_in_ms: Some(2) }) },
        Command::Hold { job: JobId(1) },
        Command::Release { job: JobId(1) },
        Command::Requeue { job: JobId(1) },
        Command::Restore { generation: 1, within_ms: 0 },
        Command::SetTenant(Box::new(SetTenant {
            name: "a".into(),
            create: true,
            parent: Some("b".into()),
            weight: Some(2),
            guaranteed: Some([("h100".into(), 8)].into()),
            limit_by_type: Some([("h100".into(), 9)].into()),
            limit_gpus: Some(Some(10)),
            limit_cores: Some(None),
            limit_mem_mib: None,
            may_borrow: Some(true),
            default_limit_ms: Some(11),
            max_limit_ms: Some(13),
            max_pending: Some(12),
            ..SetTenant::default()
        })),
        Command::RemoveTenant { name: "a".into() },
        Command::SetPriority(SetPriority {
            name: "urgent".into(),
            create: true,
            value: -1,
            tenants: vec!["a".into()],
            preempts: true,
            preemptible: true,
        }),
        Command::RemovePriority { name: "urgent".into() },
        Command::SetPolicy(Box::new(SetPolicy {
            order: Some(OrderBy::Fifo),
            reservations: Some(2),
            aged_after_ms: Some(60_000),
            min_run_ms: Some(1),
            preemptions: Some(2),
            claim_ms: Some(3_000),
            turn_gpu_ms: Some(0),
            turn_run_ms: Some(1_000),
            turn_wait_ms: Some(60_000),
            ..SetPolicy::default()
        })),
        Command::Preempt(Preempt {
            task: TaskKey { job: JobId(1), index: 0 },
            victims: vec![Token(7)],
            parts: vec![place.clone()],
        }),
        Command::Checkpoint { token: Token(7), path: "/c".into(), step: 9 },
        Command::CreateReservation(Box::new(CreateReservation {
            name: "spring".into(),
            maintenance: false,
            tenants: vec!["a".into()],
            users: vec!["u".into()],
            nodes: NodeSelection {
                names: vec!["n".into()],
                gpu_type: "h100".into(),
                labels: [("rack".into(), "r1".into())].into(),
                count: 2,
            },
            start_wall_ms: 1_800_000_000_000,
            duration_ms: 3_600_000,
            requeue: true,
            reason: "r".into(),
        })),
        Command::EndReservation { name: "spring".into() },
        Command::RemoveNode { node: NodeId(1) },
        Command::UpdateJob(UpdateJob { job: JobId(1), limit_ms: Some(3_600_000), ..UpdateJob::default() }),
        Command::Invite(Invite { secret: [1; 32], replica: true, lasts_ms: 3_600_000 }),
        Command::Accept(Accept { secret: [1; 32], replica: true, machine: [2; 32] }),
        Command::CancelTasks { array: JobId(300), ranges: vec![(0, 9), (300, u32::MAX)] },
        Command::SetPerson { name: "carol".into(), role: Role::Admin },
        Command::CreateToken(CreateToken {
            name: "grafana".into(),
            user: "carol".into(),
            secret: [3; 32],
            role: Role::Viewer,
            lasts_ms: 3_600_000,
        }),
        Command::RevokeToken { name: "grafana".into() },
        Command::ShutOut(ShutOut::Node(NodeId(1))),
        Command::ShutOut(ShutOut::Replica { id: 1 << 60, key: MachineKey([7; 32]) }),
        Command::Note { subject: "cluster".into(), change: "copied".into() },
        Command::Txn(txn()),
        Command::GpuAdmin { node: NodeId(1), gpu: GpuUuid([7; 16]), out: Some("fans".into()) },
        Command::SetLicense { name: "solver".into(), count: 300 },
        Command::SetPartition { name: "gpu".into(), partition: Some(partition()) },
        Command::Traced { rev: Revision(70_000) },
        Command::HoldTasks { array: JobId(300), ranges: vec![(0, 9), (300, u32::MAX)], held: true },
        Command::Federate(Box::new(Federate::Leave { name: "berlin".into() })),
        Command::History(History {
            node: NodeId(4),
            epoch: 300,
            parts: vec![past_part()],
            is_last: true,
            ..History::default()
        }),
        Command::ExtendLeases { tokens: vec![Token(7), Token(300)], ttl_ms: 70_000 },
        Command::ReserveUpload { digest: "ab".repeat(32), size: 70_000 },
        Command::ConfirmUpload { digest: "ab".repeat(32), serial: 300 },
        Command::WarnIdle { tokens: vec![Token(7), Token(300)], is_idle: true },
        Command::ReclaimIdle(Preempt { task: TaskKey::only(JobId(300)), victims: vec![Token(7)], parts: Vec::new() }),
        Command::RecordReachability { unreachable: vec![NodeId(300)], reachable: vec![NodeId(1)] },
        Command::Stall { token: Token(7), change: StallChange::End { silent_ms: 70_000 } },
        Command::RecordFencing { node: NodeId(300), boot_id: [7; 16], status: FenceStatus::Fenced { epoch: 9 } },
        Command::ApplySite(Box::new(ApplySite { site: site(), prune: true, may_change_roles: false })),
        Command::Kill { job: JobId(300), ranges: vec![(0, 9), (300, u32::MAX)] },
        super::checkpoints::report(),
        Command::ReconcileCheckpoints { jobs: vec![JobId(300)] },
        super::services::deploy(),
        super::services::scale(),
        Command::RemoveService { name: "qwen".into() },
        Command::CreateServiceToken { service: "qwen".into(), name: "ci".into(), secret: [9; 32], lasts_ms: 300 },
        Command::RevokeServiceToken { service: "qwen".into(), name: "ci".into() },
        Command::HoldRestore,
        Command::ConfirmRestore,
        super::checkpoints::place(),
        Command::RollbackService { name: "qwen".into() },
        super::services::deploy_and_start(),
        super::services::scale_at_level_5(),
        Command::ControlJob(Box::new(crate::command::ControlJob {
            job: JobId(300),
            ranges: vec![(0, 9)],
            action: crate::command::JobAction::OperatorHold,
            reason: "fills the disk".into(),
        })),
    ]
}

pub(super) fn past_part() -> PastPart {
    PastPart {
        token: Token(300),
        job: JobId(7),
        attempt: 2,
        nodes: 3,
        first_rank: 4,
        ranks: 1,
        gpus: vec![GpuUuid([5; 16])],
        cores_by_numa: vec![6, 0],
        mem_mib: 1_024,
        ttl_ms: 70_000,
        is_running: true,
        began_ms: 9,
        checkpoint: Some(("/c".into(), 8)),
        ..PastPart::default()
    }
}

pub(super) fn partition() -> Partition {
    let constraint = "gpu&rack!=r1".parse().unwrap();
    Partition {
        constraint,
        default_limit_ms: 3_600_000,
        max_limit_ms: 70_000_000,
        is_default: true,
        tenants: Vec::new(),
    }
}

fn site() -> Site {
    Site {
        policy: Some(Default::default()),
        job_defaults: Some(crate::record::JobDefaults { flags: vec!["--nice=1".into()], spec: vec![208, 1, 1] }),
        tenants: vec![Default::default()],
        priorities: vec![Default::default()],
        partitions: [("gpu".into(), partition())].into(),
        licenses: [("solver".into(), 300)].into(),
        roles: [("ann".into(), Role::Viewer)].into(),
    }
}

fn txn() -> Txn {
    let compare = |is, to| Compare { span: KeyRange::one("/user/a"), is, to };
    Txn {
        compares: vec![
            compare(Relation::Equal, Operand::Version(1)),
            compare(Relation::Greater, Operand::CreateRevision(-300)),
            compare(Relation::Less, Operand::ModRevision(70_000)),
            compare(Relation::NotEqual, Operand::Value("v".into())),
            compare(Relation::Equal, Operand::Session(2)),
        ],
        then: vec![
            KeyOp::Get(KeyRange::below("/user/")),
            KeyOp::Put { key: "/user/a".into(), value: Some("v".into()), session: Some(SessionId(300)) },
        ],
        otherwise: vec![
            KeyOp::Put { key: "/user/a".into(), value: None, session: None },
            KeyOp::Delete(KeyRange::one("/user/a")),
        ],
    }
}
