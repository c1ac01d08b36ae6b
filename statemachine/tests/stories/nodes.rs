//! What leases and nodes go through, as stories: each name is a sentence that must stay true.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

pub(super) fn code<T>(answer: Result<T, Rejection>) -> Option<Code> {
    answer.err().map(|rejection| rejection.code)
}

// -------------------------------------------------------------------------------------------------------------- fencing

#[test]
fn a_report_with_an_earlier_attempts_token_is_refused() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let first = world.place(id, &[node]).unwrap();
    world.report(node, first, ended(0, 1, 1)).unwrap();
    world.wait(2_000);
    let second = world.place(id, &[node]).unwrap();
    assert!(second > first);
    assert_eq!(code(world.report(node, first, ended(0, 1, 0))), Some(Code::TokenStale));
    assert_eq!(world.shown(id), "STARTING");
}

#[test]
fn a_report_after_lease_expiry_is_refused() {
    let mut world = World::new();
    let (node, epoch) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    world.run(Command::NodeSilent { node, epoch, tokens: vec![token] });
    assert_eq!(world.shown(id), "RETRYING");
    assert_eq!(code(world.report(node, token, ended(0, 1, 0))), Some(Code::TokenStale));
    assert!(world.task(id).result.is_none());
}

#[test]
fn a_report_from_before_a_nodes_latest_registration_is_rejected() {
    let mut world = World::new();
    let (node, old) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    let mut again = new_node("n1", 1, 1);
    again.running = vec![RunningPart {
        token,
        job: id,
        gpus: vec![again.gpus[0].uuid],
        started: true,
        devices: Default::default(),
    }];
    let (_, new) = world.register(again);
    assert_eq!(new, old + 1);
    assert_eq!(code(world.report_in(node, old, token, ended(0, 1, 0))), Some(Code::EpochStale));
    let silent = world.run(Command::NodeSilent { node, epoch: old, tokens: vec![token] });
    assert_eq!(World::code(&silent), Some(Code::EpochStale));
    assert_eq!(world.shown(id), "RUNNING");
}

#[test]
fn the_token_counter_is_raised_above_the_highest_token_an_agent_reports() {
    let mut world = World::new();
    let mut seen = new_node("n1", 1, 1);
    seen.max_token = Token(500);
    let (node, _) = world.register(seen);
    let id = world.submit(one_gpu());
    assert_eq!(world.place(id, &[node]), Ok(Token(501)));
}

// ----------------------------------------------------------------------------------------------------------------- time

#[test]
fn start_timeout_and_time_limit_are_due_in_cluster_time_only() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let mut limited = one_gpu();
    limited.spec.limit_ms = 5_000;
    let id = world.submit(limited);
    let token = world.place(id, &[node]).unwrap();
    let due = |world: &mut World, cause| world.run(Command::LeaseDue { token, cause });
    world.wait(59_999);
    assert_eq!(World::code(&due(&mut world, DueCause::StartTimeout)), Some(Code::NotDue));
    assert_eq!(World::code(&due(&mut world, DueCause::TimeLimit)), Some(Code::NotDue));
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    world.wait(4_999);
    assert_eq!(World::code(&due(&mut world, DueCause::StartTimeout)), Some(Code::NotDue));
    assert_eq!(World::code(&due(&mut world, DueCause::TimeLimit)), Some(Code::NotDue));
    world.wait(1);
    assert!(matches!(due(&mut world, DueCause::TimeLimit), Outcome::Done(_)));
    assert_eq!(World::code(&due(&mut world, DueCause::TimeLimit)), Some(Code::AlreadyDecided));
    assert_eq!(world.shown(id), "RUNNING ending=TIMED_OUT");
    let stopped = PartReport::Exited { exits: exits(0, 1, 143, ExitCause::TimeLimit), released: true };
    let _ = world.report(node, token, stopped);
    assert_eq!(world.shown(id), "TIMED_OUT");
}

#[test]
fn the_start_timeout_begins_once_all_nodes_have_pulled_the_image() {
    let mut world = World::new();
    let nodes = [world.register(new_node("a", 1, 1)).0, world.register(new_node("b", 2, 1)).0];
    let id = world.submit(job(on_nodes(2).gpus(1)));
    let token = world.place(id, &nodes).unwrap();
    let due = |world: &mut World| World::code(&world.run(Command::LeaseDue { token, cause: DueCause::StartTimeout }));
    for node in nodes {
        world.report(node, token, PartReport::Fetching).unwrap();
    }
    world.wait(3_600_000);
    world.report(nodes[0], token, PartReport::Prepared { port: 1 }).unwrap();
    assert_eq!(due(&mut world), Some(Code::NotDue));
    world.report(nodes[1], token, PartReport::Prepared { port: 0 }).unwrap();
    world.wait(59_999);
    assert_eq!(due(&mut world), Some(Code::NotDue));
    world.wait(1);
    assert_eq!(due(&mut world), None);
    assert_eq!(world.shown(id), "STARTING ending=LAUNCH_FAILED_BY_NODE");
}

#[test]
fn a_gangs_start_timeout_names_the_nodes_that_were_not_ready() {
    let mut world = World::new();
    let nodes = [world.register(new_node("a", 1, 1)).0, world.register(new_node("b", 2, 1)).0];
    let id = world.submit(job(on_nodes(2).gpus(1)));
    let token = world.place(id, &nodes).unwrap();
    world.report(nodes[0], token, PartReport::Prepared { port: 1 }).unwrap();
    world.wait(60_000);
    world.run(Command::LeaseDue { token, cause: DueCause::StartTimeout });
    assert_eq!(world.shown(id), "STARTING ending=LAUNCH_FAILED_BY_NODE");
    assert_eq!(world.state.job_view(id).unwrap().verdict_text, "not started in time: b");
    assert_eq!(world.state.leases.get(&token).unwrap().value.verdict.as_ref().unwrap().node, Some(nodes[1]));
    for node in nodes {
        world.report(node, token, PartReport::Released).unwrap();
    }
    assert_eq!((world.shown(id).as_str(), world.task(id).used.launch), ("RETRYING", 1));
}

#[test]
fn cluster_time_never_goes_backwards() {
    let mut world = World::new();
    world.wait(5_000);
    world.clock_ms = 10;
    world.entry(Vec::new());
    assert_eq!(world.state.meta.clock_ms, 6_000);
}

#[test]
fn an_entry_of_a_newer_feature_level_is_not_applied() {
    let mut world = World::new();
    let entry = Entry { level: LEVEL + 1, clock_ms: 9_999, wall_ms: 0, salt: 0, cmds: Vec::new() };
    assert_eq!(world.state.apply(&entry), Err(TooNew { needs: LEVEL + 1 }));
    assert_eq!(world.state.meta.clock_ms, 0);
}

// ---------------------------------------------------------------------------------------------------- nodes come and go

#[test]
fn a_node_reboot_releases_its_leases_at_once() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    let mut booted = new_node("n1", 1, 1);
    booted.boot_id = [2; 16];
    world.register(booted);
    assert_eq!((world.shown(id).as_str(), world.task(id).used.lost), ("RETRYING", 1));
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 1);
}

#[test]
fn re_registration_reconciles_running_finished_and_dead_attempts() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 4));
    let ids: Vec<JobId> = (0..4).map(|_| world.submit(one_gpu())).collect();
    let tokens: Vec<Token> = ids.iter().map(|id| world.place(*id, &[node]).unwrap()).collect();
    for token in &tokens[..3] {
        world.report(node, *token, PartReport::Started { port: 1 }).unwrap();
    }
    let mut back = new_node("n1", 1, 4);
    back.running = vec![RunningPart {
        token: tokens[0],
        job: ids[0],
        gpus: vec![back.gpus[0].uuid],
        started: true,
        devices: Default::default(),
    }];
    back.finished =
        vec![FinishedPart { token: tokens[1], exits: exits(0, 1, 0, ExitCause::Own), consumed: Default::default() }];
    back.dead = vec![tokens[2]];
    world.register(back);
    let shown: Vec<String> = ids.iter().map(|id| world.shown(*id)).collect();
    // The last one was never started: it still may be.
    assert_eq!(shown, ["RUNNING", "SUCCEEDED", "RETRYING", "STARTING"]);
    for kept in [tokens[0], tokens[3]] {
        assert_eq!(world.state.leases.get(&kept).unwrap().value.parts[0].epoch, 2);
    }
    world.report(node, tokens[3], PartReport::Started { port: 1 }).unwrap();
    assert_eq!(world.shown(ids[3]), "RUNNING");
}

#[test]
fn an_attempt_unknown_to_its_agent_is_lost_but_holds_gpus_until_lease_expiry() {
    let mut world = World::new();
    let (node, old) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    let (_, new) = world.register(new_node("n1", 1, 1));
    assert_eq!(world.shown(id), "LOST");
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 0);
    // The part stays in its old epoch, so no heartbeat extends it.
    assert_eq!(world.state.leases.get(&token).unwrap().value.parts[0].epoch, old);
    world.run(Command::NodeSilent { node, epoch: new, tokens: vec![token] });
    assert_eq!(world.shown(id), "RETRYING");
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 1);
}

#[test]
fn a_new_fence_file_marks_even_unstarted_attempts_as_lost() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    world.place(id, &[node]).unwrap();
    let mut amnesic = new_node("n1", 1, 1);
    amnesic.fence_new = true;
    world.register(amnesic);
    assert_eq!(world.shown(id), "LOST");
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 0);
}

/// The agent has declined the part meanwhile, in vain, and does not do so again. In the new epoch it would never end.
#[test]
fn a_lost_lease_keeps_its_old_epoch_when_its_node_registers_again() {
    for (level, epoch) in [(1, 3), (2, 1)] {
        let mut world = World::new();
        world.level = level;
        let (node, _) = world.register(new_node("n1", 1, 1));
        let id = world.submit(one_gpu());
        let token = world.place(id, &[node]).unwrap();
        world.register(RegisterNode { fence_new: true, ..new_node("n1", 1, 1) });
        assert_eq!(code(world.report(node, token, PartReport::Released)), Some(Code::TokenStale));
        world.register(new_node("n1", 1, 1));
        assert_eq!(world.state.leases.get(&token).unwrap().value.parts[0].epoch, epoch, "level {level}");
    }
}

#[test]
fn a_silent_node_without_a_pid_namespace_needs_an_operators_confirmation() {
    stuck_until_confirmed(KillStrength::Weak);
    stuck_until_confirmed(KillStrength::Cgroup);
}

fn stuck_until_confirmed(kill: KillStrength) {
    let mut world = World::new();
    let mut weak = new_node("n1", 1, 1);
    weak.kill = kill;
    let (node, epoch) = world.register(weak);
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    assert_eq!(World::code(&world.run(Command::ConfirmDead { node, token: None })), Some(Code::NotStuck));
    world.run(Command::NodeSilent { node, epoch, tokens: vec![token] });
    assert_eq!(world.shown(id), "LOST");
    assert_eq!(world.state.leases.get(&token).unwrap().value.parts[0].state, PartState::Stuck);
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 0);
    world.run(Command::ConfirmDead { node, token: Some(token) });
    assert_eq!(world.shown(id), "RETRYING");
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 1);
}

/// A log of the first release says nothing else: a replica that replays it must not know better.
#[test]
fn below_level_2_a_silent_nodes_cgroup_is_assumed_killed() {
    let mut world = World::new();
    world.level = 1;
    let (node, epoch) = world.register(RegisterNode { kill: KillStrength::Cgroup, ..new_node("n1", 1, 1) });
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    world.run(Command::NodeSilent { node, epoch, tokens: vec![token] });
    assert_eq!((world.state.meta.level, world.state.allocs.get(&node).unwrap().free_gpus), (1, 1));
}

#[test]
fn confirming_an_orphan_dead_frees_its_gpus_and_job() {
    let mut world = World::new();
    let (node, epoch) = world.register(new_node("n1", 1, 2));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.run(Command::NodeSilent { node, epoch, tokens: vec![token] });
    let mut back = new_node("n1", 1, 2);
    back.running =
        vec![RunningPart { token, job: id, gpus: vec![back.gpus[0].uuid], started: true, devices: Default::default() }];
    world.register(back);
    assert!(world.state.jobs.get(&id).unwrap().value.holds.orphan);
    world.run(Command::ConfirmDead { node, token: Some(token) });
    assert!(!world.state.jobs.get(&id).unwrap().value.holds.any());
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 0b11);
}

#[test]
fn a_job_does_not_restart_while_its_orphaned_attempt_still_runs() {
    let mut world = World::new();
    let (node, epoch) = world.register(new_node("n1", 1, 2));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    world.run(Command::NodeSilent { node, epoch, tokens: vec![token] });
    world.wait(1);
    let mut back = new_node("n1", 1, 2);
    back.running =
        vec![RunningPart { token, job: id, gpus: vec![back.gpus[0].uuid], started: true, devices: Default::default() }];
    world.register(back);
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 0b10);
    assert!(world.state.job_view(id).unwrap().task.holds.orphan);
    assert_eq!(code(world.place(id, &[node])), Some(Code::TaskGone));
    world.report(node, token, PartReport::Released).unwrap();
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 0b11);
    assert!(world.place(id, &[node]).is_ok());
}

/// A registration that was held up on its way while the node booted: it says of a boot that is over that nothing runs.
#[test]
fn a_stale_registration_is_rejected() {
    let mut world = World::new();
    world.register(new_node("n1", 1, 1));
    let late = RegisterNode { after_epoch: 1, ..new_node("n1", 1, 1) };
    let booted = RegisterNode { boot_id: [2; 16], ..new_node("n1", 1, 1) };
    let (node, epoch) = world.register(booted);
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    let refused = world.run(Command::RegisterNode(Box::new(late)));
    assert_eq!(World::code(&refused), Some(Code::EpochStale), "{refused:?}");
    assert_eq!((world.state.node_epoch("n1"), world.shown(id).as_str()), (epoch, "RUNNING"));
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 0);
}

#[test]
fn a_different_host_cannot_take_a_node_name_that_has_leases() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    let other = new_node("n1", 2, 1);
    let refused = world.run(Command::RegisterNode(Box::new(other.clone())));
    assert_eq!(World::code(&refused), Some(Code::IdentityConflict));
    world.report(node, token, ended(0, 1, 0)).unwrap();
    assert_eq!(world.register(other), (node, 2));
}

#[test]
fn a_gpu_in_use_on_one_node_can_not_be_registered_by_another() {
    let mut world = World::new();
    let (a, _) = world.register(new_node("a", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[a]).unwrap();
    let mut thief = new_node("b", 2, 1);
    thief.gpus[0].uuid = new_node("a", 1, 1).gpus[0].uuid;
    let refused = world.run(Command::RegisterNode(Box::new(thief.clone())));
    assert_eq!(World::code(&refused), Some(Code::IdentityConflict));
    world.report(a, token, ended(0, 1, 0)).unwrap();
    let (b, _) = world.register(thief);
    assert_eq!(world.state.nodes.get(&a).unwrap().value.gpus[0].health, GpuHealth::Gone);
    let id = world.submit(one_gpu());
    assert!(world.place(id, &[b]).is_ok());
}

#[test]
fn gpu_slots_are_not_renumbered_while_the_node_has_leases() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 3));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    let mut fewer = new_node("n1", 1, 3);
    fewer.gpus.swap(0, 2);
    fewer.gpus.remove(1);
    fewer.class = new_node("n1", 1, 2).class;
    fewer.running = vec![RunningPart {
        token,
        job: id,
        gpus: vec![fewer.gpus[1].uuid],
        started: true,
        devices: Default::default(),
    }];
    world.register(fewer.clone());
    let gpus = world.state.nodes.get(&node).unwrap().value.gpus.clone();
    let seen: Vec<(u8, GpuHealth)> = gpus.iter().map(|gpu| (gpu.uuid.0[1], gpu.health)).collect();
    assert_eq!(seen, [(0, GpuHealth::Ok), (1, GpuHealth::Gone), (2, GpuHealth::Ok)]);
    let class = world.state.nodes.get(&node).unwrap().value.class;
    assert_eq!(world.state.classes.get(&class).unwrap().gpus, 3);
    world.report(node, token, ended(0, 1, 0)).unwrap();
    fewer.running.clear();
    world.register(fewer);
    let gpus = &world.state.nodes.get(&node).unwrap().value.gpus;
    assert_eq!(gpus.iter().map(|gpu| gpu.uuid.0[1]).collect::<Vec<_>>(), [2, 0]);
}

#[test]
fn a_gpu_fault_requeues_its_job_without_consuming_a_retry() {
    let mut world = World::new();
    let (node, epoch) = world.register(new_node("n1", 1, 2));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    let change = GpuHealthChange {
        node,
        epoch,
        slot: 0,
        health: GpuHealth::Quarantined,
        xid: 79,
        reason: "fell off the bus".into(),
        end_lease: true,
        cause: None,
    };
    world.run(Command::GpuHealth(change));
    assert_eq!(world.shown(id), "STARTING ending=GPU_FAULT");
    world.report(node, token, PartReport::Released).unwrap();
    let task = world.task(id);
    assert_eq!((task.used.gpu_fault, task.used.retries, task.avoid.back()), (1, 0, Some(&node)));
    world.wait(60_000);
    let mut place = world.placement(id, &[node]);
    assert_eq!(place.parts[0].gpu_order, [1]);
    place.parts[0].gpu_order = vec![0];
    assert_eq!(code(world.plan(vec![place]).remove(0)), Some(Code::GpuUnhealthy));
    // The agent's restart does not make the GPU good.
    world.register(new_node("n1", 1, 2));
    assert_eq!(world.state.nodes.get(&node).unwrap().value.gpus[0].health, GpuHealth::Quarantined);
    // An operator's word does, though the agent goes on telling of the fault that it saw.
    let epoch = world.epoch(node);
    let sound = GpuHealthChange {
        node,
        epoch,
        slot: 0,
        health: GpuHealth::Ok,
        xid: 0,
        reason: RELEASED.to_owned(),
        end_lease: false,
        cause: None,
    };
    world.run(Command::GpuHealth(sound));
    let mut again = new_node("n1", 1, 2);
    again.gpus[0].health = GpuHealth::Quarantined;
    world.register(again);
    assert_eq!(world.state.nodes.get(&node).unwrap().value.gpus[0].health, GpuHealth::Ok);
}

#[test]
fn a_lost_gpu_stays_out_of_service_until_the_node_reboots() {
    let mut world = World::new();
    let (node, epoch) = world.register(new_node("n1", 1, 3));
    for (slot, health, xid) in
        [(0, GpuHealth::Gone, 0), (1, GpuHealth::DrainWhenIdle, 63), (2, GpuHealth::DrainWhenIdle, 0)]
    {
        let reason = "GPU lost".to_owned();
        world.run(Command::GpuHealth(GpuHealthChange {
            node,
            epoch,
            slot,
            health,
            xid,
            reason,
            end_lease: false,
            cause: None,
        }));
    }
    let health = |world: &World| -> Vec<GpuHealth> {
        world.state.nodes.get(&node).unwrap().value.gpus.iter().map(|gpu| gpu.health).collect()
    };
    world.register(new_node("n1", 1, 3));
    assert_eq!(health(&world), [GpuHealth::Quarantined, GpuHealth::DrainWhenIdle, GpuHealth::Ok]);
    let mut booted = new_node("n1", 1, 3);
    booted.boot_id = [9; 16];
    world.register(booted);
    assert_eq!(health(&world), [GpuHealth::Ok; 3]);
}

#[test]
fn a_plan_made_before_a_registration_is_refused() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let place = world.placement(id, &[node]);
    world.register(new_node("n1", 1, 1));
    assert_eq!(code(world.plan(vec![place.clone()]).remove(0)), Some(Code::EpochMoved));
    let mut wrong = world.placement(id, &[node]);
    wrong.attempt = 2;
    assert_eq!(code(world.plan(vec![wrong]).remove(0)), Some(Code::AttemptMoved));
}

#[test]
fn an_agent_cannot_release_a_lease_that_its_registration_omitted() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    let (_, epoch) = world.register(new_node("n1", 1, 1));
    for what in [PartReport::Released, ended(0, 1, 0)] {
        assert_eq!(code(world.report(node, token, what)), Some(Code::TokenStale));
    }
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 0);
    world.run(Command::NodeSilent { node, epoch, tokens: vec![token] });
    assert_eq!(world.state.allocs.get(&node).unwrap().free_gpus, 1);
}

#[test]
fn removing_a_node_keeps_the_fence_of_a_gpu_that_another_node_has_leased() {
    let mut world = World::new();
    let (first, epoch) = world.register(new_node("n1", 1, 1));
    let job = world.submit(one_gpu());
    let token = world.place(job, &[first]).unwrap();
    let health = GpuHealth::Gone;
    let gone = GpuHealthChange {
        node: first,
        epoch,
        slot: 0,
        health,
        xid: 0,
        reason: String::new(),
        end_lease: false,
        cause: None,
    };
    assert_eq!(World::code(&world.run(Command::GpuHealth(gone))), None);
    let gpus = new_node("n1", 1, 1).gpus;
    let uuid = gpus[0].uuid;
    let (second, _) = world.register(RegisterNode { gpus, ..new_node("n2", 2, 1) });
    assert_eq!(World::code(&world.run(Command::RemoveNode { node: second })), None);
    assert_eq!(world.state.gpu_tokens.get(&uuid).map(|fence| fence.value), Some(token));
}
