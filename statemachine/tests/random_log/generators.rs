//! Generators for the parts of random commands.

use bytes::Bytes;
use statemachine::auth::rbac::CreateToken;
use statemachine::command::txn::{Compare, KeyOp, Operand, Relation, Txn};
use statemachine::command::*;
use statemachine::keyspace::KeyRange;
use statemachine::keyspace::user_keys::USER_PREFIX;
use statemachine::nodes::selector::Selector;
use statemachine::record::*;
use statemachine::spec::{After, AfterKind, JobOptions};
use statemachine::*;

use super::pick;
use crate::world::*;

pub fn window_name(nth: u8) -> &'static str {
    ["w0", "w1", "w2"][usize::from(nth) % 3]
}

pub fn tenant_name(nth: u8) -> &'static str {
    ["default", "a", "b", "c", "d"][usize::from(nth) % 5]
}

/// Half of the jobs have none; the others wait for jobs, times or both.
pub fn some_terms(state: &State, jobs: &[JobId], terms: u8) -> Option<Box<JobOptions>> {
    if terms < 128 {
        return None;
    }
    let kinds = [AfterKind::Ok, AfterKind::Any, AfterKind::NotOk, AfterKind::Corr];
    let after = |nth: u8| {
        let started = AfterKind::Started { delay_ms: u64::from(nth % 2) * 30_000 };
        let job = pick(jobs, nth)?;
        // Of arrays some name a task, which may not have begun.
        let is_task = nth % 3 == 1 && state.jobs.get(&job)?.value.array().is_some();
        let kind = if nth % 5 == 1 { started } else { kinds[usize::from(nth) % 4] };
        Some(After { kind, job: if is_task { job.nth_task(1) } else { job } })
    };
    let mut parents: Vec<After> = [after(terms), after(terms / 3)].into_iter().flatten().collect();
    parents.truncate(usize::from(terms % 3));
    if terms == 255 {
        parents.push(After { kind: AfterKind::Ok, job: JobId(u64::from(terms)) });
    }
    let wall_ms = state.meta.wall_ms;
    let at = |ms: i64| if ms == 0 { 0 } else { wall_ms + ms };
    let begin_wall_ms = at(i64::from(terms / 4 % 2) * 90_000);
    let deadline_wall_ms = at(i64::from(terms / 8 % 3) * 200_000);
    let reservation = if terms % 8 == 3 { window_name(terms / 16).to_owned() } else { String::new() };
    let nice = [0, 0, -7, 300][usize::from(terms / 2 % 4)];
    Some(Box::new(JobOptions {
        begin_wall_ms,
        deadline_wall_ms,
        after: parents,
        reservation,
        nice,
        ..JobOptions::default()
    }))
}

/// Holds or releases some tasks of an array, whose indexes are 0 and from 5 on.
pub fn some_held(array: JobId, nth: u8, held: bool) -> Command {
    match nth % 5 {
        0 if held => Command::Hold { job: array.nth_task(u32::from(nth % 3)) },
        0 => Command::Release { job: array.nth_task(u32::from(nth % 3)) },
        _ => Command::HoldTasks { array, ranges: vec![(5 * u32::from(nth % 2), 5 + u32::from(nth % 7))], held },
    }
}

/// A push, or an action with a reason, on a job or on some tasks of its array.
pub fn some_control(state: &State, job: JobId, nth: u8) -> Command {
    let action = match nth % 9 {
        0 => JobAction::Cancel,
        1 => JobAction::Kill,
        2 | 3 => JobAction::Hold,
        4 => JobAction::OperatorHold,
        5 => JobAction::Requeue,
        other => return Command::UpdateJob(UpdateJob { job, top: Some(other < 8), ..UpdateJob::default() }),
    };
    let (job, ranges) = match nth % 2 {
        0 => (state.body_id(job), vec![(0, 0), (5, 5 + u32::from(nth % 7))]),
        _ => (job, Vec::new()),
    };
    let is_array = state.jobs.get(&job).is_some_and(|job| job.value.array().is_some());
    let ranges = if is_array { ranges } else { Vec::new() };
    Command::ControlJob(Box::new(ControlJob { job, ranges, action, reason: format!("reason {}", nth / 9) }))
}

pub fn twist_plan(places: &mut [TaskPlacement], twist: u8) {
    let Some(place) = places.first_mut() else { return };
    let Some(part) = place.parts.first_mut() else { return };
    match twist {
        0 => place.attempt += 1,
        1 => part.epoch += 1,
        2 => part.gpu_order.push(200),
        3 => part.cores_by_numa = vec![u16::MAX; 90],
        4 => part.mem_mib = u64::MAX,
        5 => place.parts.clear(),
        6 => place.task.index = 7,
        7 => part.gpu_order.iter_mut().for_each(|slot| *slot = 0),
        _ => {}
    }
}

pub fn part_report(part: &Part, what: u8, code: u8) -> PartReport {
    let code = if code < 128 { 0 } else { i32::from(code % 5) };
    let cause = match code {
        2 => ExitCause::Stopped,
        3 => ExitCause::GpuFault,
        4 => ExitCause::TimeLimit,
        _ => ExitCause::Own,
    };
    let count = u32::from(part.ranks);
    match what {
        0 => PartReport::Prepared { port: 29_500 },
        1 | 2 => PartReport::Started { port: 29_500 },
        3 => PartReport::Exited { exits: exits(part.first_rank, 1, code, cause), released: false },
        4 | 5 => PartReport::Exited { exits: exits(part.first_rank, count, code, cause), released: true },
        6 => PartReport::Released,
        _ if code == 2 => PartReport::Lacks { what: "program train".into(), why: "there is no train".into() },
        _ if code == 3 => PartReport::Unreached { why: "at 10.0.0.1:29500".into() },
        _ => {
            let why = if code == 1 { "ACCOUNT: none" } else { "disk" };
            PartReport::LaunchFailed { fault: LaunchFault::Node, why: why.into(), in_vain: false }
        }
    }
}

/// As an agent tells it; for some attempts it tells nothing.
pub fn some_consumption(fate: u8) -> Consumption {
    let starved = fate.is_multiple_of(3).then_some(0);
    match fate {
        0..128 => Consumption::default(),
        _ => {
            let gpus = GpuUse { looks: fate.into(), busy_sum: u64::from(fate) * 50, peak_mib: 9 };
            Consumption {
                parts: vec![PartUse { cpu_ms: fate.into(), ..PartUse::default() }; usize::from(fate % 3)],
                peak_mib: fate.into(),
                cpu_ms: u64::MAX / 2,
                stalled: false,
                starved,
                gpus,
                oom_killed: fate.is_multiple_of(2).then_some(0),
                run_ms: u64::from(fate % 4) * 500,
                gpu_overrun_mib: 0,
                left_files: fate > 192,
                system_cpu_ms: 0,
                evidence: [Finding::Gpu, Finding::Network, Finding::DiskFull]
                    .get(usize::from(fate % 7))
                    .map(|&finding| Evidence { finding, rank: u32::from(fate % 2) }),
            }
        }
    }
}

/// Nodes by their rack, or without one of them.
pub fn some_nodes(kind: u8) -> Option<Box<Selector>> {
    let selector = match kind {
        1 => Selector { constraint: "rack=r0".parse().expect("a constraint"), ..Selector::default() },
        2 => Selector { constraint: "rack!=r0&rack|cold".parse().expect("a constraint"), ..Selector::default() },
        3 => Selector { without: ["n0".to_owned()].into(), ..Selector::default() },
        _ => return None,
    };
    Some(Box::new(selector))
}

/// What some jobs ask for of the devices and licenses that there are.
pub fn some_devices(state: &State, kind: u8) -> Counts {
    let of_machines = state.nodes.iter().flat_map(|(_, node)| node.value.devices.iter().map(|(of, _)| of));
    let known = of_machines.chain(state.meta.licenses.keys().map(String::as_str));
    known.filter(|_| kind % 4 == 1).map(|of| (of.to_owned(), 1 + u32::from(kind / 64 % 2))).collect()
}

/// An agent that tells one of several stories about each lease the state has on its node.
pub fn registration(
    state: &State,
    n: u8,
    boot: u8,
    gpus: u8,
    fate: u8,
    fence_new: bool,
    max_token: u64,
) -> RegisterNode {
    let mut register = new_node(&format!("n{n}"), n + 1, gpus);
    register.boot_id = [boot; 16];
    if fate % 8 != 7 {
        register.version =
            if fate % 8 == 6 { "0.3.0" } else { ["0.4.0", "0.7.0", "0.7.0"][usize::from(fate % 3)] }.into();
    }
    register.fence_new = fence_new;
    // Two of three nodes stand in one rack, until one is carried away.
    let rack = if fate.is_multiple_of(5) { 2 } else { n / 2 };
    register.labels = [("rack".to_owned(), format!("r{rack}"))].into();
    register.max_token = Token(max_token);
    if boot == 1 && fate.is_multiple_of(3) {
        // Another board each time.
        register.gpus.iter_mut().skip(2).for_each(|gpu| gpu.gpu_type = format!("type-{fate}"));
    }
    let fpgas = [0b111, 0b011, 0b100, 0][usize::from(fate / 4 % 4)];
    register.devices = [("fpga".to_owned(), fpgas), ("tpu".to_owned(), u64::from(n))].into_iter().collect();
    // Now and then with a device that the node lacks, which is refused.
    let is_linked = fpgas == 0b111 || fate % 32 == 4;
    register.linked = is_linked.then(|| ("fpga".to_owned(), 0b101)).into_iter().collect();
    register.kill = if n == 1 { KillStrength::Weak } else { KillStrength::Cgroup };
    if fate % 5 == 4 {
        // A GPU of another node.
        register.gpus.truncate(1);
        if let Some(gpu) = register.gpus.first_mut() {
            gpu.uuid.0[0] = (n + 1) % 3 + 1;
            register.class = new_node("x", 0, 1).class;
        }
    }
    // Some machines get a certificate, and are refused once they were removed. Sometimes another one comes in their name.
    register.key = match fate / 16 {
        0..4 => MachineKey([1 + n; 32]),
        15 => MachineKey([9; 32]),
        _ => state.key_of(&register.name),
    };
    register.has_join_token = fate % 2 == 1;
    // Of two in one entry the second comes late.
    register.after_epoch = state.node_epoch(&register.name);
    let Some(id) = state.index.node_by_name.get(&register.name) else { return register };
    for token in state.allocs.get(id).map(|alloc| alloc.leases.clone()).unwrap_or_default() {
        let Some(lease) = state.leases.get(&token) else { continue };
        let Some(part) = lease.value.parts.iter().find(|part| part.node == *id) else { continue };
        match (fate ^ u8::try_from(token.0 % 7).unwrap()) % 4 {
            0 => register.running.push(RunningPart {
                token,
                job: lease.value.task.job,
                gpus: vec![],
                started: true,
                devices: Default::default(),
            }),
            1 => register.finished.push(FinishedPart {
                token,
                exits: exits(part.first_rank, u32::from(part.ranks), 0, ExitCause::Own),
                consumed: some_consumption(fate),
            }),
            2 => register.dead.push(token),
            _ => {}
        }
        if state.meta.level >= 2 && fate % 3 == 1 {
            register.began_ms.insert(token, state.meta.real_ms().saturating_sub(u64::from(fate) * 10));
        }
    }
    if fate.is_multiple_of(6) {
        let gpus = register.gpus.iter().take(2).map(|gpu| gpu.uuid).collect();
        let devices = register.devices.clone();
        register.running.push(RunningPart { token: Token(3), job: JobId(2), gpus, started: true, devices });
    }
    register
}

pub fn wild(token: u64, node: u32, job: u64, epoch: u64, which: u8) -> Command {
    let (token, node, job) = (Token(token), NodeId(node), JobId(job));
    match which % 8 {
        0 => Command::Cancel { job },
        1 => Command::NodeSilent { node, epoch, tokens: vec![token] },
        2 => Command::LeaseDue { token, cause: DueCause::TimeLimit },
        3 => Command::ConfirmDead { node, token: Some(token) },
        4 if which > 200 => Command::Note { subject: "x".repeat(which.into()), change: "\n\"".repeat(300) },
        4 => Command::Compact { rev: Revision(epoch) },
        5 => Command::Retain { bucket: node.0 },
        6 => Command::Member { replica: epoch, level: u16::from(which) },
        _ => {
            let devices = [("fpga".to_owned(), epoch)].into_iter().collect();
            let part = PlacementPart {
                node,
                epoch,
                gpu_order: vec![which],
                cores_by_numa: vec![],
                mem_mib: epoch,
                devices,
                share: None,
            };
            let place = TaskPlacement { task: TaskKey { job, index: node.0 }, attempt: node.0, parts: vec![part] };
            Command::Plan(Plan { base_index: epoch, places: vec![place] })
        }
    }
}

/// A role or a token. `ada`, who gives them, may lose her own role by it.
pub fn some_person(name: u8, role: u8, what: u8) -> Command {
    let (user, token) = (["ada", "bob", "", "root"][usize::from(name) % 4].to_owned(), format!("t{}", role % 3));
    let role = Role::ALL[usize::from(role) % Role::ALL.len()];
    match what {
        0 | 1 => Command::SetPerson { name: user, role },
        2 | 3 => {
            let lasts_ms = u64::from(name) * 86_400_000;
            Command::CreateToken(CreateToken { name: token, user, secret: [name; 32], role, lasts_ms })
        }
        _ if name % 4 == 1 => Command::SignIn { token: [name; 32], session: [role as u8; 32] },
        _ if name % 8 == 2 => Command::SignOut { token: [name - 1; 32], session: [role as u8; 32] },
        _ => Command::RevokeToken { name: token },
    }
}

/// Writes, reads and deletions of a client's own keys; some are refused.
pub fn some_txn(name: u8, what: u8, session: u8) -> Txn {
    let key = |nth: u8| format!("{USER_PREFIX}{}", nth % 5);
    let put = |nth: u8, value: Option<Vec<u8>>| {
        let session = Some(SessionId(session.into())).filter(|_| !what.is_multiple_of(7));
        KeyOp::Put { key: key(nth), value: value.map(Bytes::from), session }
    };
    let then = match what % 6 {
        0 => vec![put(name, None)],
        1 => vec![
            KeyOp::Delete(KeyRange::one(&key(name))),
            put(name.wrapping_add(1), Some(vec![0xff; usize::from(what)])),
        ],
        2 => vec![put(name, Some(vec![what])), KeyOp::Delete(KeyRange::below(USER_PREFIX))],
        3 if name < 64 => vec![KeyOp::Delete(KeyRange::below(USER_PREFIX))],
        _ => vec![
            put(name, Some(vec![what])),
            KeyOp::Get(KeyRange::below(USER_PREFIX)),
            put(name.wrapping_add(1), Some(Vec::new())),
        ],
    };
    let is = [Relation::Equal, Relation::NotEqual][usize::from(what / 6 % 2)];
    let compares = match what / 12 % 3 {
        0 => vec![Compare { span: KeyRange::one(&key(name)), is, to: Operand::CreateRevision(0) }],
        1 => vec![Compare { span: KeyRange::below(USER_PREFIX), is, to: Operand::Value(Bytes::from(vec![what])) }],
        _ => Vec::new(),
    };
    Txn { compares, then, otherwise: vec![KeyOp::Get(KeyRange::one(&key(name)))], ..Txn::default() }
}

/// Other needs of a job. Its new parent may be any job, or the id behind one.
pub fn some_needs(jobs: &[JobId], job: JobId, how: u8) -> Command {
    let kinds =
        [AfterKind::Ok, AfterKind::Any, AfterKind::Corr, AfterKind::Started { delay_ms: 5_000 }, AfterKind::Ready];
    let kind = kinds[usize::from(how / 4) % kinds.len()];
    let parent = pick(jobs, how / 2).map(|id| After { kind, job: JobId(id.0 + u64::from(how % 7 == 1)) });
    let count = u16::from(how % 5);
    let gpus = [NewGpus::InAll { count, doublings: how / 64 }, NewGpus::OnEach(count)][usize::from(how / 8 % 2)];
    let needs = RequirementsUpdate {
        gpus: (how % 4 < 2).then_some(gpus),
        gpu_types: (how % 16 == 5).then(|| vec!["h100".into()]),
        mem_mib_per_rank: (how % 8 == 4).then_some(512),
        after: (!how.is_multiple_of(4)).then(|| parent.into_iter().filter(|_| !how.is_multiple_of(5)).collect()),
        ..RequirementsUpdate::default()
    };
    Command::UpdateJob(UpdateJob { job, needs: Some(Box::new(needs)), ..UpdateJob::default() })
}

/// Other options of a job: one or two, of those that indexes, counters or claims depend on.
pub fn some_options(state: &State, job: JobId, how: u8, value: u8) -> Command {
    let soon_ms = state.meta.wall_ms + (i64::from(value) - 64) * 1_000;
    let node = || state.index.node_by_name.keys().skip(usize::from(value % 4)).take(1).cloned().collect();
    let option = |nth: u8| match nth % 13 {
        0..=2 => NewOption::Tenant(tenant_name(value).into()),
        3 | 4 => NewOption::BeginWallMs(soon_ms),
        5 => NewOption::DeadlineWallMs(soon_ms),
        6 => NewOption::Nodes(u16::from(value % 3)),
        7 => NewOption::Reservation(if value < 64 { String::new() } else { window_name(value).into() }),
        8 => [NewOption::Exclude, NewOption::Nodelist][usize::from(value / 128)](node()),
        9 => NewOption::Devices(some_devices(state, value)),
        10 => NewOption::MailTypes(MailType::ALL.into_iter().skip(usize::from(value % 2)).collect()),
        11 if value.is_multiple_of(2) && state.is_at_latest_level() => {
            NewOption::Partitions(vec![format!("p{}", value % 3)])
        }
        11 => NewOption::MailUser("a".repeat(value.into())),
        _ => NewOption::Retries(u16::from(value % 3)),
    };
    let options = [how, how / 13].into_iter().take(1 + usize::from(value % 2)).map(option).collect();
    Command::UpdateJob(UpdateJob { job, options, ..UpdateJob::default() })
}

/// Changes the fields of a reservation that the bits of `how` select.
pub fn some_reservation_change(state: &State, name: &str, how: u8, value: u8) -> Command {
    let has = |bit: u8| how & (1 << bit) != 0;
    Command::SetReservation(Box::new(SetReservation {
        name: name.to_owned(),
        maintenance: (has(0) && has(1)).then_some(value < 128),
        users: (has(0) && !has(1)).then(|| vec!["ada".into()]),
        nodes: has(2).then(|| NodeSelection { count: u32::from(value % 4), ..NodeSelection::default() }),
        start_wall_ms: (has(3) && has(4)).then(|| state.meta.wall_ms + (i64::from(value) - 64) * 1_000),
        duration_ms: has(5).then_some(u64::from(value) * 2_000),
        duration_change_ms: if has(1) && has(3) && state.meta.level >= 7 {
            (i64::from(value) - 128) * 1_000
        } else {
            0
        },
        requeue: has(6).then_some(has(7)),
        ..SetReservation::default()
    }))
}
