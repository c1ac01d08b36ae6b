//! Random logs of valid and hostile commands. After each entry all invariants hold and nothing panics; what a client
//! was told stays true; the same log gives the same state, also when one begins in its middle; a list and the events
//! after it are a later list.

mod accounting;
mod budgets;
mod files;
mod generators;
mod idle;
mod node_history;
mod op;
mod removals;
mod replies;
mod services;
mod sharing;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use statemachine::auth::machine_keys::ShutOut;
use statemachine::command::*;
use statemachine::keyspace::user_keys::USER_PREFIX;
use statemachine::keyspace::{self, KeyRange, Keyspace, Kv};
use statemachine::nodes::fit;
use statemachine::nodes::network_domain::{Level, Topology};
use statemachine::record::*;
use statemachine::settings::Settings;
use statemachine::spec::{After, AfterKind, ImagePin, JobOptions};
use statemachine::storage::codec;
use statemachine::*;

use crate::world::*;
use generators::*;
use op::{Op, ops};
use replies::ReplyLog;

fn pick<T: Clone>(from: &[T], nth: u8) -> Option<T> {
    (!from.is_empty()).then(|| from[usize::from(nth) % from.len()].clone())
}

fn command(world: &World, op: &Op) -> Option<(Option<RequestId>, Command)> {
    let state = &world.state;
    let jobs: Vec<JobId> = state.jobs.iter().map(|(id, _)| *id).collect();
    let pending: Vec<JobId> = state.index.queue.keys().map(|key| key.task.job).collect();
    let tokens: Vec<Token> = state.leases.iter().map(|(token, _)| *token).collect();
    let nodes: Vec<NodeId> = state.nodes.iter().map(|(id, _)| *id).collect();
    let lease = |nth: u8| {
        let token = pick(&tokens, nth)?;
        Some((token, state.leases.get(&token)?.value.clone()))
    };
    let body = match op {
        Op::Submit { kind, request: id, stale, terms } => {
            let mut submit = job(on_nodes(1 + u16::from(kind % 3 == 2))
                .ranks(1 + u16::from(kind & 1))
                .gpus(u16::from(kind / 4 % 3)));
            submit.spec.retry.max = u16::from(kind / 16 % 3);
            submit.spec.priority = i32::from(kind % 5) - 2;
            submit.spec.limit_ms = u64::from(kind % 2) * 50_000;
            if world.state.index.tenant_by_name.contains_key(tenant_name(kind / 64)) {
                submit.tenant = tenant_name(kind / 64).into();
            }
            if kind % 5 > 1 {
                submit.spec.priority = 0;
                submit.priority_class = ["low", "high"][usize::from(kind / 5 % 2)].into();
            }
            submit.spec.shape.topology = [None, Some(true), Some(false), Some(true)][usize::from(kind / 8 % 4)]
                .map(|required| Topology { level: Level::Rack, required });
            let known = |name: &str| state.index.node_by_name.contains_key(name);
            submit.spec.shape.node_selector =
                some_nodes(kind / 8 % 7).filter(|it| it.without.iter().all(|name| known(name)));
            let devices = some_devices(state, *kind);
            if !devices.is_empty() {
                submit.spec.shape.node_selector.get_or_insert_default().devices = devices;
            }
            submit.spec.terms = some_terms(state, &jobs, *terms);
            if kind % 7 == 3 && state.meta.level >= 2 {
                let mail = Mail { types: MailType::ALL.into(), to: String::new() };
                submit.body.attached = Some(Box::new(Attachments { mail, ..Attachments::default() }));
            }
            if kind % 2 == 0 && state.meta.level >= 7 {
                submit.body.container.image = "debian".into();
            }
            if terms % 3 == 1 && state.meta.level >= 7 {
                submit.body.persist = ".".into();
                submit.body.persists_by_default = terms % 2 == 0;
                let first = if kind % 4 == 0 { pick(&jobs, *terms).unwrap_or(JobId(0)) } else { JobId(0) };
                submit.body.run = Some(Run { first, ..Run::default() });
            }
            submit.body.upload = state
                .uploads
                .get(&StoredUpload::key("ada", &(kind % 3).to_string()))
                .filter(|stored| stored.is_durable)
                .map(|stored| Box::new(Upload { digest: stored.digest.clone(), ..Upload::default() }));
            if kind % 16 == 9 && submit.spec.shape.gpus_per_rank > 0 {
                // One that no node ever has, or had.
                submit.gpu_types = vec!["h100".into(), format!("typo-{terms}")];
            }
            let windows = state.reservations.iter().filter(|(_, window)| !window.is_maintenance());
            let windows: Vec<String> = windows.map(|(_, window)| window.name.clone()).collect();
            if let Some(reservation) = pick(&windows, kind / 8).filter(|_| kind % 2 == 1) {
                submit.spec.terms = Some(Box::new(JobOptions { reservation, ..JobOptions::default() }));
            }
            if kind % 7 == 3 {
                let array =
                    Array { ranges: vec![(0, 0), (5, 5 + u32::from(kind / 32))], throttle: u32::from(kind % 3) };
                let terms = submit.spec.terms.get_or_insert_default();
                // Some wait, task by task, for those of the newest one before them.
                let older = jobs.iter().rev().find_map(|id| Some((*id, state.jobs.get(id)?.value.array()?.0.clone())));
                match older.filter(|_| kind % 4 > 1) {
                    Some((job, older)) => {
                        terms.after = vec![After { kind: AfterKind::Corr, job }];
                        terms.array = Some(Array { ranges: older.ranges, ..array });
                    }
                    None => terms.array = Some(array),
                }
            }
            // Some leave their nodes open; of these some have no GPUs to cut.
            if kind % 16 > 12 && submit.spec.reservation().is_empty() {
                submit.spec.shape.nodes = 0;
                submit.spec.shape.ranks_per_node = 1;
                // And of those that have, some take more.
                let doublings = kind / 16 % 3;
                submit.spec.terms.get_or_insert_default().doublings = doublings;
                submit.spec.shape.gpus_per_rank *= if doublings == 0 { 2 } else { 1 };
            }
            let now = WALL0 + i64::try_from(world.clock_ms).unwrap();
            let id = id.map(|n| match n % 3 {
                0 => request(n),
                1 => request_at(WALL0, n),
                _ if *stale => request_at(now - 100_000_000, n),
                _ => request_at(now, n),
            });
            return Some((id, Command::SubmitJob(Box::new(submit))));
        }
        Op::Share { .. } if state.meta.level < 3 => return None,
        Op::Share { kind: kind @ 0..24 } => Command::SetPolicy(Box::new(SetPolicy {
            gpu_sharing: pick(&GpuSharing::ALL, *kind),
            ..SetPolicy::default()
        })),
        Op::Share { kind } => {
            let mut submit =
                job(share(pick(&[ShareSize::Milli(250), ShareSize::Milli(600), ShareSize::MemMib(30_000)], *kind)?));
            submit.priority_class = pick(&["", "low", "high"], kind / 3)?.into();
            if state.index.tenant_by_name.contains_key(tenant_name(kind / 64)) {
                submit.tenant = tenant_name(kind / 64).into();
            }
            Command::SubmitJob(Box::new(submit))
        }
        Op::Cancel { pick: nth } | Op::Steer { pick: nth, .. } if nth % 7 == 6 && state.meta.level >= 6 => {
            some_control(state, pick(&jobs, *nth / 2)?, *nth / 7)
        }
        Op::Cancel { pick: nth } if nth % 3 == 0 => Command::Kill { job: pick(&jobs, *nth)?, ranges: Vec::new() },
        Op::Cancel { pick: nth } => Command::Cancel { job: pick(&jobs, *nth)? },
        Op::Steer { pick: nth, how } => {
            let job = pick(&jobs, *nth)?;
            let array =
                Some(state.body_id(job)).filter(|id| state.jobs.get(id).is_some_and(|it| it.value.array().is_some()));
            match how {
                0..=2 if array.is_some() && nth % 4 > 0 => some_held(array?, *nth, *how < 2),
                4.. if array.is_some() && nth % 2 == 0 => {
                    let array_limit = Some(u32::from(nth / 2 % 3));
                    Command::UpdateJob(UpdateJob { job: array?, array_limit, ..UpdateJob::default() })
                }
                _ if nth % 3 == 2 => some_needs(&jobs, job, (nth / 3).wrapping_add(*how)),
                0 => Command::Hold { job },
                1 | 2 => Command::Release { job },
                // Of an array or its tasks, mostly.
                3 if nth % 4 > 0 && array.is_some() => {
                    let ranges = vec![(0, u32::from(nth % 3)), (5, 5 + u32::from(nth % 8))];
                    if nth % 5 == 0 {
                        Command::Kill { job: array?, ranges }
                    } else {
                        Command::CancelTasks { array: array?, ranges }
                    }
                }
                3 if nth % 2 == 1 && state.meta.level >= 7 => {
                    let limit_change_ms = (i64::from(*nth) - 127) * 1_000;
                    Command::UpdateJob(UpdateJob { job, limit_change_ms, ..UpdateJob::default() })
                }
                3 => {
                    let order = NewOrder {
                        priority: (nth % 3 == 1).then_some(i32::from(*nth) - 100),
                        class: (nth % 5 == 2).then(|| "high".into()),
                        nice: (nth % 7 == 3).then_some(9),
                    };
                    Command::UpdateJob(UpdateJob {
                        job,
                        limit_ms: Some(u64::from(*nth) * 1_000),
                        order,
                        ..UpdateJob::default()
                    })
                }
                _ => Command::Requeue { job },
            }
        }
        Op::Place { picks, twist } => {
            let places = picks.iter().filter_map(|(job, node)| {
                let id = pick(&pending, *job)?;
                let shape = &state.jobs.get(&id)?.value.spec.shape;
                let first = usize::from(*node);
                let count = if shape.is_open() { 1 + usize::from(*job % 2) } else { shape.nodes.into() };
                let on: Vec<NodeId> =
                    (0..count).filter_map(|nth| nodes.get((first + nth) % nodes.len().max(1)).copied()).collect();
                (!on.is_empty()).then(|| world.grown(id, &on, usize::from(*job / 64)))
            });
            let mut places: Vec<TaskPlacement> = places.collect();
            twist_plan(&mut places, *twist);
            Command::Plan(Plan { base_index: 0, places })
        }
        Op::Register { machine: n, boot, gpus, fate, fence_new, max_token } => {
            Command::RegisterNode(Box::new(registration(state, *n, *boot, *gpus, *fate, *fence_new, *max_token)))
        }
        Op::Report { pick: nth, part, what, code, twist } => {
            let (token, lease) = lease(*nth)?;
            let part = pick(&lease.parts, *part)?;
            let epoch = state.nodes.get(&part.node)?.value.epoch;
            Command::Report(Report {
                node: part.node,
                epoch: if *twist == 0 { epoch.wrapping_sub(1) } else { epoch },
                items: vec![ReportItem {
                    token,
                    what: part_report(&part, *what, *code),
                    began_ms: 0,
                    consumed: some_consumption(*code),
                }],
            })
        }
        Op::Silent { pick: nth, part, twist } => {
            let (token, lease) = lease(*nth)?;
            let part = pick(&lease.parts, *part)?;
            Command::NodeSilent {
                node: part.node,
                epoch: state.nodes.get(&part.node)?.value.epoch + u64::from(*twist == 0),
                tokens: vec![token, Token(u64::from(*twist))],
            }
        }
        Op::Stall { pick: nth, kind } => match (pick(&tokens, *nth), u64::from(*nth) * 1_000, kind) {
            (None, ms, _) | (_, ms, 0) => {
                Command::SetPolicy(Box::new(SetPolicy { stall_timeout_ms: Some(ms / 8), ..SetPolicy::default() }))
            }
            (Some(token), silent_ms, 1) => Command::Stall { token, change: StallChange::Flag { silent_ms } },
            (Some(token), _, 2) => Command::Stall { token, change: StallChange::Clear },
            (Some(token), silent_ms, 3) => Command::Stall { token, change: StallChange::EndInOutage { silent_ms } },
            (Some(token), silent_ms, _) => Command::Stall { token, change: StallChange::End { silent_ms } },
        },
        Op::Due { pick: nth, limit } => {
            let cause = if *limit { DueCause::TimeLimit } else { DueCause::StartTimeout };
            Command::LeaseDue { token: pick(&tokens, *nth)?, cause }
        }
        Op::ConfirmDead { node, all } => Command::ConfirmDead {
            node: pick(&nodes, *node)?,
            token: if *all { None } else { tokens.first().copied() },
        },
        // An operator's word on a GPU.
        Op::Health { node, slot, health: 0, end_lease: true } => {
            let node = pick(&nodes, *node)?;
            let gpu = state.nodes.get(&node)?.value.gpus.get(usize::from(*slot))?.uuid;
            Command::GpuAdmin {
                node,
                gpu,
                out: slot.is_multiple_of(2).then(|| "x".repeat(600)),
                cause: state.storable_cause(statemachine::record::GpuCause::Reset),
            }
        }
        Op::Health { node, slot, health, end_lease } => {
            let node = pick(&nodes, *node)?;
            let all = [
                GpuHealth::Ok,
                GpuHealth::DrainWhenIdle,
                GpuHealth::Quarantined,
                GpuHealth::Dirty,
                GpuHealth::Unresponsive,
                GpuHealth::Gone,
            ];
            Command::GpuHealth(GpuHealthChange {
                node,
                epoch: state.nodes.get(&node)?.value.epoch,
                slot: *slot,
                health: all[usize::from(*health) % all.len()],
                xid: 79,
                reason: "x".repeat(600),
                end_lease: *end_lease,
                cause: state.storable_cause(statemachine::record::GpuCause::Xid),
            })
        }
        Op::Admin { node: node @ 3, .. } => Command::ShutOut(ShutOut::Node(pick(&nodes, *node)?)),
        Op::Admin { node, out } => {
            let out = out.then(|| NodeOut {
                reason: "maintenance".into(),
                evict_in_ms: Some(u64::from(*node) * 9_000),
                cause: state.storable_cause(statemachine::record::OutCause::Operator),
            });
            Command::NodeAdmin { node: pick(&nodes, *node)?, out }
        }
        Op::Open => Command::OpenSession { owner: "ada".into(), ttl_ms: 5_000 },
        Op::End { session } => Command::EndSession { session: SessionId(u64::from(*session)) },
        Op::Acquire { session, name } => {
            Command::Acquire { session: SessionId(u64::from(*session)), name: format!("lock/{name}") }
        }
        Op::Unlock { session, name } => {
            Command::Unlock { session: SessionId(u64::from(*session)), name: format!("lock/{name}") }
        }
        Op::Compact { back } => {
            Command::Compact { rev: Revision(state.meta.rev.0.saturating_sub(u64::from(*back) * 8)) }
        }
        Op::Retain { bucket } => Command::Retain { bucket: u32::from(*bucket) },
        Op::Wild { token, node, job, epoch, which } => wild(*token, *node, *job, *epoch, *which),
        Op::Budget { tenant, gpu_ms } => {
            let (name, budget_gpu_ms) = (tenant_name(*tenant).into(), Some(Some(*gpu_ms)));
            Command::SetTenant(Box::new(SetTenant { name, budget_gpu_ms, ..SetTenant::default() }))
        }
        Op::Reachability { node: node @ 1 } if state.meta.level >= 7 && state.meta.rev.0.is_multiple_of(4) => {
            Command::RecordFencingFailure { node: pick(&nodes, *node)? }
        }
        Op::Reachability { node } if node % 3 == 2 => Command::RecordFencing {
            node: pick(&nodes, *node)?,
            boot_id: [1; 16],
            status: statemachine::record::FenceStatus::Fenced { epoch: 1 },
        },
        Op::Reachability { node } => Command::RecordReachability {
            unreachable: vec![pick(&nodes, *node)?],
            reachable: vec![NodeId((*node).into())],
        },
        Op::Tenant { name, remove: true, .. } => Command::RemoveTenant { name: tenant_name(*name).into() },
        Op::Tenant { name, parent, limit, remove: false } => {
            let exists = state.index.tenant_by_name.contains_key(tenant_name(*name));
            Command::SetTenant(Box::new(SetTenant {
                name: tenant_name(*name).into(),
                create: !exists,
                parent: (*parent < 3).then(|| tenant_name(*parent).into()),
                guaranteed: (limit % 2 == 0).then(|| [("h100".into(), u32::from(limit % 3))].into()),
                limit_gpus: Some((limit % 5 != 0).then(|| u32::from(limit % 7))),
                may_borrow: Some(limit % 4 != 0),
                max_pending: Some(u64::from(limit / 4 % 8)),
                default_limit_ms: Some(u64::from(limit / 32) * 10_000),
                owners: (limit % 3 == 0).then(|| vec!["bob".into()]),
                members: match limit % 3 {
                    0 => Some(vec!["*".into()]),
                    1 => Some(vec!["ada".into(), "bob".into(), sharing::TEAMMATE.into()]),
                    _ => None,
                },
                members_read: (limit % 3 != 0).then_some(limit % 7 != 0),
                start_within_ms: (limit % 3 == 2).then(|| u64::from(limit % 2) * 60_000),
                ..SetTenant::default()
            }))
        }
        Op::Preempt { pick: nth, victims, node } => {
            let job_of = |job: &JobId| state.jobs.get(job).map(|job| &job.value);
            let urgent =
                pending.iter().copied().filter(|job| job_of(job).is_some_and(|job| state.preempts_by_class(job)));
            let job = pick(&urgent.collect::<Vec<_>>(), *nth)?;
            let preemptible = |token: &&Token| {
                let lease = state.leases.get(token);
                lease.and_then(|lease| job_of(&lease.value.task.job)).is_some_and(|job| state.is_preemptible(job))
            };
            let tokens: Vec<Token> = tokens.iter().filter(preemptible).copied().collect();
            let shape = &*state.smallest_layout(&job_of(&job)?.spec);
            let fits = |node: NodeId, leaving: &[Token]| {
                let free = state.free_after(node, leaving, TaskKey::only(job)).expect("a known node");
                fit::room_for(&state.nodes.get(&node).expect("a known node").value, &free, shape).is_ok()
            };
            // Mostly one whose end is what it needs, on the node that it frees.
            let needed = |(token, node): &(Token, NodeId)| fits(*node, &[*token]) && !fits(*node, &[]);
            let pairs = tokens.iter().flat_map(|token| nodes.iter().map(move |node| (*token, *node)));
            match pick(&pairs.filter(needed).collect::<Vec<_>>(), *node) {
                Some((token, node)) if shape.nodes == 1 => Command::Preempt(world.preemption(job, &[token], &[node])),
                _ => {
                    let victims: BTreeSet<Token> = victims.iter().filter_map(|nth| pick(&tokens, *nth)).collect();
                    let count = usize::from(shape.nodes).min(nodes.len());
                    let on: Vec<NodeId> = nodes.iter().cycle().skip(usize::from(*node)).take(count).copied().collect();
                    Command::Preempt(world.preemption(job, &victims.into_iter().collect::<Vec<_>>(), &on))
                }
            }
        }
        Op::Idle { what, pick } => idle::command(world, *what, *pick)?,
        Op::Service { what, pick } => services::command(state, *what, *pick),
        Op::PinImage { .. } if state.meta.level < 7 => return None,
        Op::PinImage { pick: nth, version } => {
            // Version 0 is malformed.
            let pin = ImagePin { digest: "f".repeat(usize::from(*version)), id: String::new() };
            Command::PinImage { token: pick(&tokens, *nth)?, pin: Box::new(pin) }
        }
        Op::RemoveFiles { what, pick } => removals::command(state, *what, *pick)?,
        Op::Files { what, pick } => files::command(state, *what, *pick)?,
        Op::Checkpoint { pick: nth, twist } => {
            let token = if *twist == 0 { Token(u64::from(*nth)) } else { pick(&tokens, *nth)? };
            Command::Checkpoint { token, path: "c".repeat(usize::from(*twist) * 5), step: 1 }
        }
        Op::Reserve { name, what: 200.., .. } => Command::EndReservation { name: window_name(*name).into() },
        Op::Reserve { name, nodes: mask, from_ms, what } => {
            let named = nodes.iter().enumerate().filter(|(nth, _)| mask & (1 << nth) != 0);
            let names = named.map(|(_, id)| state.node_name(*id).to_owned()).collect();
            Command::CreateReservation(Box::new(CreateReservation {
                name: window_name(*name).into(),
                maintenance: what % 2 == 0,
                users: if what % 3 == 0 { vec!["bob".into()] } else { Vec::new() },
                nodes: NodeSelection { names, ..NodeSelection::default() },
                start_wall_ms: match what % 4 {
                    1 => 0,
                    _ => WALL0.saturating_add_unsigned(world.clock_ms) + i64::from(*from_ms),
                },
                duration_ms: 1_000 + u64::from(*what) * 1_000,
                requeue: what % 5 < 2,
                ..CreateReservation::default()
            }))
        }
        Op::Update { pick: nth, how, value } => some_options(state, pick(&jobs, *nth)?, *how, *value),
        Op::SetReservation { pick: nth, how, value } => {
            let names: Vec<&String> = state.index.reservation_by_name.keys().collect();
            some_reservation_change(state, pick(&names, *nth)?, *how, *value)
        }
        Op::Person { name, role, what } => some_person(*name, *role, *what),
        Op::License { count } => Command::SetLicense { name: "solver".into(), count: (*count).into() },
        Op::Partition { name, remove } => {
            let partition = Partition { is_default: *name > 0, ..Partition::default() };
            Command::SetPartition { name: format!("p{name}"), partition: (!remove).then_some(partition) }
        }
        Op::Upload { digest } => {
            let digest = digest.to_string();
            match state.uploads.get(&StoredUpload::key("ada", &digest)) {
                Some(upload) => Command::ConfirmUpload { digest, serial: upload.serial },
                None => Command::ReserveUpload { digest, size: 1 },
            }
        }
        Op::Remove { node } => Command::RemoveNode { node: pick(&nodes, *node)? },
        Op::Keys { name, what, session } => Command::Txn(some_txn(*name, *what, *session)),
        Op::Wait { .. } | Op::Age { .. } | Op::Cut => return None,
    };
    Some((None, body))
}

/// All keys as of a revision.
type List = (Revision, BTreeMap<String, Kv>);

const DAY_MS: u64 = 24 * 3_600_000;

/// The settings at the start of every log.
fn settings() -> Settings {
    Settings { excused_in_row: 4, excused_in_sum: 9, requests: 6, history_keep_ms: 10 * DAY_MS, ..Settings::default() }
}

fn play(ops: &[Op]) -> (World, Vec<List>) {
    let mut world = World::with(settings());
    for (name, value, preempts) in [("low", -1, false), ("high", 3, true)] {
        let tenants = vec!["*".into()];
        let set = SetPriority {
            name: name.into(),
            create: true,
            value,
            tenants,
            preempts,
            preemptible: true,
            across_tenants: false,
        };
        world.run(Command::SetPriority(set));
    }
    world.run(idle::set_policy(IdleMode::Preempt));
    let (mut reply_log, mut cmds, mut lists) = (ReplyLog::default(), Vec::new(), Vec::new());
    for op in ops.iter().chain([&Op::Cut]) {
        match op {
            Op::Wait { ms } => world.clock_ms += u64::from(*ms),
            Op::Age { days } => {
                world.clock_ms += u64::from(*days) * DAY_MS;
                let buckets = world.state.buckets.iter().map(|(bucket, _)| Command::Retain { bucket: *bucket });
                cmds.extend(buckets.map(|body| Cmd { request: None, actor: "leader".into(), body }));
            }
            Op::Idle { what: what @ 12.., pick } => {
                // Chance alone rarely lines up a start, a window, a warning and a grace period.
                for step in 0..3 {
                    let bodies = if step == 0 {
                        idle::start_all(&world)
                    } else {
                        Vec::from_iter(idle::command(&world, *what, *pick))
                    };
                    world.entry(
                        bodies.into_iter().map(|body| Cmd { request: None, actor: "leader".into(), body }).collect(),
                    );
                    world.clock_ms += u64::from(*what) * 700;
                }
            }
            Op::Cut => {
                let cmds: Vec<Cmd> = std::mem::take(&mut cmds);
                let before = world.state.clone();
                let outcomes = world.entry(cmds.clone());
                node_history::check(&before, &world.state);
                assert_eq!(cmds.len(), outcomes.len());
                reply_log.hear(&cmds, &outcomes);
                reply_log.compare(&world.state);
                if world.log.len() % 7 == 1 {
                    lists.push((world.state.meta.rev, list(&world.state)));
                }
            }
            op => {
                if let Some((request, body)) = command(&world, op) {
                    cmds.push(Cmd { request, actor: "ada".into(), body });
                }
            }
        }
    }
    (world, lists)
}

fn list(state: &State) -> BTreeMap<String, Kv> {
    let (all, more) = keyspace::range(state, "/", usize::MAX, None);
    assert!(!more);
    all.into_iter().map(|kv| (kv.key.clone(), kv)).collect()
}

/// Keys with their create revisions, last revisions and versions.
fn key_revisions<'a>(kvs: impl Iterator<Item = &'a Kv>) -> Vec<(&'a str, Revision, Revision, u32)> {
    kvs.map(|kv| (kv.key.as_str(), kv.create_rev, kv.mod_rev, kv.version)).collect()
}

fn replay(log: &[Entry], state: &mut State) {
    for entry in log {
        let bytes = codec::encode_entry(entry);
        state.apply_logged(codec::read_entry(&bytes).expect("what was encoded decodes")).expect("a known level");
    }
}

fn same(left: &mut State, right: &mut State) {
    assert_eq!(left.digest(), right.digest());
    assert_eq!(left.meta, right.meta);
    assert_eq!(left.index, right.index);
    assert_eq!(left.events, right.events);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn replaying_a_log_gives_the_same_state_with_or_without_a_restart(
        ops in ops(),
        cut in any::<prop::sample::Index>(),
    ) {
        let (world, _) = play(&ops);
        let fresh = || State::new([7; 16], settings());
        let mut whole = fresh();
        replay(&world.log, &mut whole);
        let middle = cut.index(world.log.len());
        let mut first = fresh();
        replay(&world.log[..middle], &mut first);
        let mut second = first.clone();
        second.rebuild_indexes();
        second.digest();
        replay(&world.log[middle..], &mut second);
        let mut played = world.state.clone();
        same(&mut whole, &mut second);
        same(&mut whole, &mut played);
        accounting::compare(&world.log, fresh());
    }

    #[test]
    fn a_listing_plus_later_events_equals_a_later_listing(ops in ops()) {
        let drops = |op: &Op| matches!(op, Op::Retain { .. } | Op::Compact { .. } | Op::Wild { .. } | Op::Age { .. });
        let kept: Vec<Op> = ops.into_iter().filter(|op| !drops(op)).collect();
        let (world, lists) = play(&kept);
        let last = list(&world.state);
        for (rev, kvs) in lists {
            let then = Keyspace::new(&world.state).as_of(rev, &KeyRange::below("/")).expect("nothing was compacted");
            let then: Vec<Kv> = then.collect();
            prop_assert_eq!(key_revisions(then.iter()), key_revisions(kvs.values()));
            let own = |kv: &&Kv| kv.key.starts_with(USER_PREFIX);
            prop_assert!(then.iter().filter(own).eq(kvs.values().filter(own)));
            let mut watched: BTreeMap<String, (Bytes, Revision)> =
                kvs.into_iter().map(|(key, kv)| (key, (kv.value, kv.mod_rev))).collect();
            let mut seen = BTreeSet::new();
            for event in world.state.events_since(rev).expect("nothing was compacted") {
                for (key, value) in keyspace::project(event, &world.state) {
                    prop_assert!(seen.insert((event.rev, key.clone())), "{key} changed twice in {}", event.rev);
                    match value {
                        Some(value) => watched.insert(key, (value, event.rev)),
                        None => watched.remove(&key),
                    };
                }
            }
            let listed: BTreeMap<String, (Bytes, Revision)> =
                last.iter().map(|(key, kv)| (key.clone(), (kv.value.clone(), kv.mod_rev))).collect();
            prop_assert_eq!(watched, listed);
        }
    }

    #[test]
    fn paginating_a_range_returns_the_whole_range(ops in ops(), size in 1..5usize) {
        let (world, _) = play(&ops);
        for prefix in ["/", "/jobs/", "/state/1", "/queue/pending/", "/leases/", "/fencing/", "/results/", USER_PREFIX] {
            let (all, _) = keyspace::range(&world.state, prefix, usize::MAX, None);
            let (mut pages, mut after): (Vec<Kv>, Option<String>) = (Vec::new(), None);
            loop {
                let (page, more) = keyspace::range(&world.state, prefix, size, after.as_deref());
                pages.extend(page);
                after = pages.last().map(|kv| kv.key.clone());
                if !more {
                    break;
                }
            }
            prop_assert_eq!(&pages, &all);
            for kv in &all {
                prop_assert_eq!(keyspace::get(&world.state, &kv.key), Some(kv.clone()));
                prop_assert!(kv.create_rev <= kv.mod_rev && kv.mod_rev <= world.state.meta.rev && kv.version > 0);
            }
        }
    }
}

#[test]
fn corrupted_entries_that_decode_apply_without_a_panic() {
    // Flips bytes of real entries: most of what decodes is nonsense of a kind no client would send.
    let mut world = World::new();
    world.register(new_node("n0", 1, 3));
    for _ in 0..3 {
        let id = world.submit(one_gpu());
        let _ = world.place(id, &[NodeId(1)]);
    }
    let mut applied = 0;
    for entry in world.log.clone() {
        let bytes = codec::encode_entry(&entry);
        for at in 3..bytes.len() {
            for flip in [0x01u8, 0x80, 0xff] {
                let mut bad = bytes.clone();
                bad[at] ^= flip;
                if let Ok(entry) = codec::decode_entry(&bad)
                    && entry.level <= LEVEL
                {
                    let mut state = world.state.clone();
                    state.apply(&entry).expect("a known level");
                    state.check().expect("all invariants hold");
                    applied += 1;
                }
            }
        }
    }
    assert!(applied > 500, "only {applied} entries decoded");
}

#[test]
fn random_logs_cover_the_main_verdicts_states_and_rejections() {
    use proptest::strategy::ValueTree;
    const VERDICTS: &str = "SUCCEEDED FAILED TIMED_OUT CANCELLED LOST LAUNCH_FAILED_BY_NODE GPU_FAULT PREEMPTED";
    const STATES: &str = "RUNNING RETRYING LOST PREEMPTED SUCCEEDED FAILED CANCELLED SKIPPED";
    const CODES: &str = "GPU_TAKEN EPOCH_STALE TOKEN_STALE ALREADY_DECIDED REQUEST_MISMATCH IDENTITY_CONFLICT QUOTA \
                         VICTIM_PROTECTED RESERVED RESERVATION_UNKNOWN RESERVATION_DENIED CONFLICT";
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let (mut verdicts, mut states, mut codes) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let (mut preempted, mut checkpoints, mut inside, mut sent_away) = (0, 0, 0, 0);
    let (mut together, mut chosen, mut torn, mut grown, mut cancelled, mut held) = (0, 0, 0, 0, 0, 0);
    let (mut forgotten, mut acts, mut shared) = ([0; 3], 0, 0);
    let (mut reclaimed, mut failed_instances) = (0, 0);
    let (mut moved, mut resized) = (0, 0);
    let mut stored_pins = 0;
    let mut missing: Vec<String> = Vec::new();
    // Some of these come once in a few hundred logs, and each new kind of operation changes all that are drawn.
    for played in 0..4_000 {
        let ops = ops().new_tree(&mut runner).expect("a list of operations").current();
        let (world, _) = play(&ops);
        for event in world.state.events.iter() {
            match &event.what {
                Change::TaskState { state, .. } => states.insert(state.state.name()),
                Change::LeaseShown { lease, .. } => lease.verdict.is_some_and(|kind| verdicts.insert(kind.name())),
                _ => continue,
            };
        }
        let (meta, names) = (&world.state.meta, &world.state.names);
        let types = names.iter().filter(|(key, _)| matches!(key, NameKey::GpuType(_))).count();
        let nodes = world.state.nodes.len() + world.state.index.removed_nodes.len();
        forgotten[0] += usize::from(meta.next_gpu_type) - 1 - types;
        forgotten[1] += meta.next_tenant as usize - world.state.tenants.len();
        forgotten[2] += meta.next_node as usize - 1 - nodes;
        let pins = world.state.checkpoints.iter().filter(|(_, set)| set.pin.is_some());
        stored_pins += pins.filter(|(_, set)| set.saved().any(|version| version.bytes() > 0)).count();
        acts += world.state.last_audit_number();
        checkpoints += world.state.tasks.iter().filter(|(_, task)| task.value.checkpoint.is_some()).count();
        let failures = world.state.services.iter().filter_map(|(_, service)| service.failure.as_ref()?.job);
        failed_instances += failures.count();
        let rows = world.state.tasks.iter().flat_map(|(_, task)| &task.value.attempts);
        sent_away += rows.filter(|row| row.text.starts_with("reservation ")).count();
        let mut again = State::new([7; 16], settings());
        for entry in &world.log {
            for (cmd, outcome) in entry.cmds.iter().zip(again.apply(entry).expect("a known level")) {
                preempted += usize::from(matches!((&cmd.body, &outcome), (Command::Preempt(_), Outcome::Done(_))));
                reclaimed += usize::from(matches!((&cmd.body, &outcome), (Command::ReclaimIdle(_), Outcome::Done(_))));
                held += usize::from(matches!((&cmd.body, &outcome), (Command::HoldTasks { .. }, Outcome::Done(_))));
                cancelled +=
                    usize::from(matches!((&cmd.body, &outcome), (Command::CancelTasks { .. }, Outcome::Done(_))));
                match (&cmd.body, &outcome) {
                    (Command::UpdateJob(update), Outcome::Done(_)) => {
                        let moves = |it: &NewOption| matches!(it, NewOption::Tenant(name) if name != "default");
                        moved += usize::from(update.options.iter().any(moves));
                    }
                    (Command::SetReservation(set), Outcome::Done(_)) => resized += usize::from(set.nodes.is_some()),
                    _ => {}
                }
                if let (Command::Plan(plan), Outcome::Done(Reply::Plan(all))) = (&cmd.body, &outcome) {
                    let granted = plan.places.iter().zip(all).filter(|(_, answer)| answer.is_ok());
                    let spec =
                        |place: &TaskPlacement| again.jobs.get(&place.task.job).map(|job| job.value.spec.clone());
                    let own = |place: &TaskPlacement| spec(place).is_some_and(|spec| !spec.reservation().is_empty());
                    let near =
                        |place: &TaskPlacement| spec(place).is_some_and(|spec| spec.shape.required_level().is_some());
                    shared += again.nodes.iter().filter(|(id, _)| again.gpu_holders(**id, 0).count() > 1).count();
                    together += granted.clone().filter(|(place, _)| near(place)).count();
                    let open = |place: &TaskPlacement| spec(place).is_some_and(|spec| spec.shape.is_open());
                    let cut = |place: &TaskPlacement| open(place) && place.parts.len() > 1;
                    torn += granted.clone().filter(|(place, _)| cut(place)).count();
                    let gpus =
                        |place: &TaskPlacement| place.parts.iter().map(|part| part.gpu_order.len() as u32).sum::<u32>();
                    let more = |place: &TaskPlacement| {
                        open(place) && spec(place).is_some_and(|it| gpus(place) > it.shape.gpus())
                    };
                    grown += granted.clone().filter(|(place, _)| more(place)).count();
                    let chose =
                        |place: &TaskPlacement| spec(place).is_some_and(|spec| spec.shape.node_selector.is_some());
                    chosen += granted.clone().filter(|(place, _)| chose(place)).count();
                    inside += granted.filter(|(place, _)| own(place)).count();
                }
                match outcome {
                    Outcome::Rejected(rejection) => codes.extend([rejection.code.name()]),
                    Outcome::Done(Reply::Plan(all)) => {
                        codes.extend(all.into_iter().filter_map(Result::err).map(|r| r.code.name()))
                    }
                    Outcome::Done(Reply::Report(all)) => {
                        codes.extend(all.into_iter().filter_map(Result::err).map(|r| r.code.name()))
                    }
                    _ => {}
                }
            }
        }
        let counts = [
            ("a cancel of some tasks of an array", cancelled),
            ("a gang in the rack that it requires", together),
            ("more GPUs than the least that a job takes", grown),
            ("a job cut over several machines", torn),
            ("machines that a job chose", chosen),
            ("a start in a reservation", inside),
            ("a task sent away by a reservation", sent_away),
            ("a forgotten GPU type", forgotten[0]),
            ("a forgotten tenant", forgotten[1]),
            ("a forgotten machine", forgotten[2]),
            ("a hold of some tasks of an array", held),
            ("an idle reclaim", reclaimed),
            ("a failed instance of a service", failed_instances),
            ("a job moved to a tenant", moved),
            ("a resized reservation", resized),
            ("a stored pin", stored_pins),
            ("room made", preempted),
            ("two leases on one GPU", shared),
            ("four checkpoints", checkpoints / 4),
            ("a hundred audit records", usize::from(acts > 100)),
        ];
        missing = counts.iter().filter(|(_, count)| *count == 0).map(|(what, _)| (*what).to_owned()).collect();
        for (kind, due, seen) in [("verdict", VERDICTS, &verdicts), ("state", STATES, &states), ("code", CODES, &codes)]
        {
            missing.extend(due.split(' ').filter(|name| !seen.contains(name)).map(|name| format!("{kind} {name}")));
        }
        if played % 100 == 99 {
            println!("missing after log {played}: {missing:?}");
        }
        if missing.is_empty() {
            return println!("all was reached by log {played}");
        }
    }
    panic!("no log reached {missing:?}");
}

proptest! {
    // Each command is an entry of its own, which makes a case slow.
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    #[test]
    fn a_teammate_reads_exactly_the_jobs_that_were_submitted_under_sharing(ops in ops()) {
        let share = Op::Tenant { name: 0, parent: 3, limit: 250, remove: false };
        let ops: Vec<Op> = std::iter::once(share).chain(ops).flat_map(|op| [op, Op::Cut]).collect();
        let (mut state, mut model) = (State::new([7; 16], settings()), sharing::Model::default());
        for entry in play(&ops).0.log {
            replay(&[entry], &mut state);
            model.check(&state);
        }
    }
}
