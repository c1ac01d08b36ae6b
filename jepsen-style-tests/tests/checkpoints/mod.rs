//! Scenarios and seeded schedules for managed checkpoints.

mod deletion;
mod drains;
mod model;
mod needs;
mod outages;
mod partial;
mod persist;
mod placement;
mod removal;
#[path = "../../../statemachine/tests/world/mod.rs"]
mod world;

use gpu_agent::agent::files::versions::core::OperationError;
use jepsen_style_tests::sim::random::Rng;
use job_runtime::checkpoint_log::Response;
use raft_node::files::versions::sync;
use statemachine::Command;
use statemachine::command::{LaunchFault, PartReport, SetPolicy};

use model::{Site, node};

fn with_durable(nodes: u8, gang: &[usize]) -> Site {
    let mut site = Site::new(nodes, gang);
    site.save();
    site.settle();
    assert_eq!(site.durable, 1);
    site
}

fn survives_the_loss_of(site: &Site, lost: usize) -> bool {
    let others = || site.agents.iter().enumerate().filter(|(at, _)| *at != lost).map(|(_, agent)| &agent.disk);
    let is_stored = |key| others().any(|disk| disk.get(&key).is_some_and(|copy| !copy.digest.is_empty()));
    (site.durable..=site.step)
        .any(|step| (0..site.gang.len() as u32).all(|index| is_stored((site.token.0, step, index))))
}

#[test]
fn a_durable_checkpoint_is_consistent_and_survives_the_loss_of_any_node() {
    for seed in 0..16 {
        let (mut rng, width) = (Rng::new(seed, 0), 1 + seed as usize % 2);
        let mut site = with_durable(3, &[0, 1][..width]);
        for _ in 0..400 {
            let at = rng.below(3) as usize;
            match rng.below(100) {
                0..4 => site.save(),
                4 => site.set_down(at, true),
                5..10 => site.set_down(at, false),
                10 => site.world.wait(400_000),
                _ if site.agents[at].is_down => {}
                11 => site.restart(at),
                12 => {
                    site.agents[at].disk.retain(|_, copy| !copy.digest.is_empty());
                    site.restart(at);
                }
                13 => site.agents[at].is_full = rng.chance(300),
                14 => {
                    (site.agents[at].reply, site.agents[at].offline_ms) = (None, 60_000);
                    site.agents[at].core.request_sync();
                    site.poll(at);
                }
                15 => site.retry_seals(at),
                16..40 => _ = site.work(at),
                _ => _ = site.exchange(at),
            }
            let set = site.set();
            assert!(set.saved().all(|version| version.bytes() == (width as u64) << 20), "seed {seed}: torn {set:#?}");
            assert!(set.versions.len() <= 6, "seed {seed}: {set:#?}");
            assert!((0..3).all(|lost| survives_the_loss_of(&site, lost)), "seed {seed}: {set:#?}");
        }
        for at in 0..3 {
            site.set_down(at, false);
            site.agents[at].is_full = false;
            site.retry_seals(at);
        }
        site.settle();
        site.world.wait(60_000);
        site.save();
        site.settle();
        // A node with only a surplus copy is not notified, and learns at its next sync that the copy is obsolete.
        site.sync_all();
        assert_eq!((site.saved(), site.copies_on_disks()), (vec![(site.step, 2)], 2 * width), "seed {seed}");
        site.set_down(0, true);
        site.preempt();
        assert_eq!(site.start(&[1, 2][..width]), Some(site.step), "seed {seed}");
    }
}

#[test]
fn a_job_falls_back_to_the_durable_checkpoint_if_newer_ones_were_not_copied() {
    let mut site = with_durable(2, &[0]);
    for _ in 0..5 {
        site.save();
        site.settle_on(&[0]);
    }
    assert_eq!(site.saved(), [(6, 1), (2, 1), (1, 2)]);
    site.set_down(0, true);
    site.preempt();
    site.lose(0);
    assert_eq!(site.start(&[1]), Some(1));
    assert!(!site.set().restore.unwrap().notice.is_empty());
}

#[test]
fn failed_restores_fall_back_to_the_durable_version() {
    for (why, step) in [("cannot restore the checkpoint: no route", 1), ("no cgroup", 2)] {
        let mut site = with_durable(2, &[0]);
        site.save();
        site.settle_on(&[0]);
        site.preempt();
        for _ in 0..3 {
            assert_eq!(site.start(&[1]), Some(2));
            let failed = PartReport::LaunchFailed { fault: LaunchFault::Node, why: why.into(), in_vain: false };
            site.world.report(node(1), site.token, failed).unwrap();
            site.world.report(node(1), site.token, PartReport::Released).unwrap();
            site.world.wait(600_000);
        }
        assert_eq!((site.start(&[1]), site.saved()), (Some(step), vec![(2, 1), (1, 2)]));
        assert_eq!(site.set().restore.unwrap().notice.is_empty(), step == 2);

        // A skipped version that cannot be fetched does not keep the next one from being copied.
        site.agents[0].disk.retain(|_, copy| copy.step <= step);
        site.save();
        site.settle_on(&[1]);
        let set = site.set();
        let newest = set.saved().next().unwrap();
        assert_eq!((newest.id.token, newest.shards[0].target), (site.token, Some(node(0))));
    }
}

#[test]
fn a_gangs_nodes_delay_shutdown_until_checkpoint_replication_ends_or_stalls() {
    for is_full in [false, true] {
        let mut site = with_durable(3, &[0, 1]);
        let replicating = |site: &Site| [0, 1, 2].map(|at| site.delays_shutdown(at));
        site.save();
        while site.saved()[0] != (2, 1) {
            assert!((0..2).any(|at| site.exchange(at) || site.work(at)));
        }
        assert_eq!(replicating(&site), [true, true, false]);
        site.agents.iter_mut().for_each(|agent| agent.is_full = is_full);
        site.settle();
        assert_eq!((replicating(&site), site.durable), ([false; 3], if is_full { 1 } else { 2 }));
    }
}

#[test]
fn a_preempted_job_restarts_only_once_its_last_checkpoint_is_stored() {
    let mut site = with_durable(2, &[0]);
    site.save();
    while site.response().is_none() {
        assert!(site.exchange(0) || site.work(0));
    }
    site.preempt();
    site.run(Command::Release { job: site.job });
    assert_eq!((site.saved(), site.start(&[1])), (vec![(2, 0), (1, 2)], None));
    site.settle_on(&[0]);
    assert_eq!(site.start(&[1]), Some(2));
}

#[test]
fn sealing_a_checkpoint_is_retried_a_limited_number_of_times_on_transient_errors() {
    for (is_transient, failures, step) in [(true, 100, 2), (true, 200, 1), (false, 1, 1)] {
        let mut site = with_durable(2, &[0]);
        site.save();
        while site.response().is_none() {
            assert!(site.exchange(0) || site.work(0));
        }
        site.preempt();
        assert!(site.agents[0].core.is_sealing());
        for _ in 0..failures {
            let Some((key, _)) = site.agents[0].operations.pop() else { break };
            site.agents[0]
                .core
                .finish(key, Err(OperationError { message: "failed".into(), is_transient, blocks_restart: false }));
            site.retry_seals(0);
            assert!(!site.agents[0].core.is_sealing());
        }
        site.settle();
        assert_eq!((site.start(&[1]), site.copies_on_disks()), (Some(step), 2), "after {failures} failures");
    }
}

#[test]
fn a_checkpoint_that_fails_to_seal_does_not_delay_the_next_checkpoint() {
    let mut site = with_durable(2, &[0]);
    for is_full in [true, false] {
        site.save();
        while site.response().is_none() {
            assert!(site.exchange(0) || site.work(0));
        }
        assert!(site.agents[0].core.is_sealing());
        site.agents[0].is_full = is_full;
        site.settle();
        site.agents[0].is_full = false;
    }
    assert_eq!(site.saved(), [(3, 1), (2, 0), (1, 2)]);
    site.retry_seals(0);
    site.settle();
    assert_eq!(site.saved(), [(3, 2)]);
}

#[test]
fn a_job_without_a_reachable_copy_starts_over_only_when_released() {
    for node_returns in [true, false] {
        let mut site = Site::new(2, &[0]);
        site.save();
        site.settle_on(&[0]);
        site.preempt();
        site.set_down(0, true);
        assert_eq!((site.start(&[1]), site.has_last_copy(0)), (None, true));
        match node_returns {
            true => site.set_down(0, false),
            false => site.run(Command::Release { job: site.job }),
        }
        assert_eq!(site.start(&[1]), Some(node_returns.into()));
    }
}

#[test]
fn a_save_that_hits_a_limit_or_a_full_disk_keeps_the_previous_checkpoint() {
    let faults: [fn(&mut Site); 3] = [
        |site| site.run(Command::SetPolicy(Box::new(SetPolicy { checkpoint_size_mib: Some(1), ..Default::default() }))),
        |site| site.agents[0].is_full = true,
        |site| site.agents[1].is_full = true,
    ];
    for fault in faults {
        let mut site = with_durable(3, &[0, 1]);
        fault(&mut site);
        site.save();
        site.settle();
        assert!(matches!(site.response(), Some(Response::Failed { .. })) && !site.set().warning.is_empty());
        assert_eq!((site.saved(), site.copies_on_disks()), (vec![(1, 2)], 4));
    }
    let mut site = with_durable(2, &[0]);
    site.agents[1].is_full = true;
    site.save();
    site.settle();
    assert!(matches!(site.response(), Some(Response::Degraded { .. })));
    assert_eq!(site.saved(), [(2, 1), (1, 2)]);
}

#[test]
fn the_quota_refuses_a_save_only_at_level_6() {
    for (level, step) in [(6, 1), (7, 2)] {
        let mut site = Site::with_releases(level, vocabulary::release::PREVIOUS, 3, &[0, 1], |_| {});
        site.save();
        site.settle();
        site.run(Command::SetPolicy(Box::new(SetPolicy { checkpoint_quota_mib: Some(1), ..Default::default() })));
        site.save();
        site.settle();
        assert_eq!((site.saved(), site.durable), (vec![(step, 2)], step), "level {level}");
    }
}

#[test]
fn corrupt_and_lost_copies_are_replaced() {
    let mut site = with_durable(3, &[0]);
    let (key, intact) = site.agents[0].disk.clone().pop_first().unwrap();
    let intact_copies = |site: &Site| site.agents.iter().filter(|it| it.disk.get(&key) == Some(&intact)).count();
    site.agents[0].disk.get_mut(&key).unwrap().digest = vec![9; 32].into();
    site.agents[0].core.suspect(key);
    site.settle();
    assert_eq!((intact_copies(&site), site.copies_on_disks()), (2, 2));
    site.set_down(site.agents.iter().position(|agent| !agent.disk.is_empty()).unwrap(), true);
    site.settle();
    assert_eq!(site.saved(), [(1, 1)]);
    site.world.wait(300_000);
    site.settle();
    assert_eq!((site.saved(), intact_copies(&site)), (vec![(1, 2)], 3));
}

#[test]
fn saves_during_an_outage_keep_only_the_newest_local_version() {
    let mut site = with_durable(1, &[0]);
    site.agents[0].offline_ms = 60_000;
    for _ in 0..9 {
        site.save();
        while site.work(0) {}
        assert!(matches!(site.response(), Some(Response::Saved { .. })));
    }
    assert_eq!((site.copies_on_disks(), site.agents[0].core.unreported().len()), (2, 1));
    site.settle();
    assert_eq!((site.saved(), site.durable), (vec![(10, 1)], 10));
}

#[test]
fn a_lost_reply_does_not_delete_a_copy_of_the_durable_version() {
    let mut site = with_durable(2, &[0]);
    site.agents[0].offline_ms = 60_000;
    site.save();
    while site.work(0) {}
    site.exchange(0);
    site.agents[0].reply = None;
    site.settle_on(&[1]);
    site.save();
    while site.work(0) {}
    assert!(site.agents[0].disk.keys().any(|key| site.agents[1].disk.contains_key(key)));
    site.settle();
    assert_eq!(site.saved(), [(3, 2)]);
}

#[test]
fn a_restored_cluster_adopts_checkpoints_saved_after_the_backup() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
        let mut site = with_durable(3, &[0, 1]);
        let backup = site.world.state.clone();
        site.preempt();
        site.start(&[1, 2]).unwrap();
        site.save();
        site.settle();
        site.world.state = backup;
        site.run(Command::Restore { generation: 1, within_ms: 0 });
        for at in order {
            site.restart(at);
            site.settle_on(&[at]);
        }
        site.settle();
        assert_eq!((site.saved(), site.copies_on_disks()), (vec![(2, 2)], 4));
    }
}

#[test]
fn an_attempt_unknown_to_a_restored_cluster_can_still_save_a_checkpoint() {
    let mut site = with_durable(2, &[0]);
    let backup = site.world.state.clone();
    site.preempt();
    site.start(&[1]).unwrap();
    site.world.state = backup;
    site.run(Command::Restore { generation: 1, within_ms: 0 });
    site.save();
    site.settle();
    assert_eq!(site.durable, 2);
}

#[test]
fn a_resubmitted_job_keeps_the_copies_after_the_original_expires() {
    let mut site = with_durable(2, &[0]);
    site.preempt();
    let mut again = world::one_gpu();
    again.spec.terms.get_or_insert_default().again_of = site.job;
    again.spec.shape.node_selector.get_or_insert_default().checkpoints = true;
    for (job, sets) in [(site.job, 1), (site.world.submit(again), 0)] {
        site.run(Command::Cancel { job });
        site.settle();
        site.world.wait(site.world.state.files_keep_ms());
        site.settle();
        assert_eq!((site.world.state.checkpoints.len(), site.copies_on_disks()), (sets, 2 * sets));
    }
}

#[test]
fn a_checkpoint_copy_on_a_removed_node_no_longer_counts_as_a_replica() {
    let mut site = with_durable(2, &[0]);
    site.preempt();
    assert!(!site.has_last_copy(0));
    site.run(Command::RemoveNode { node: node(1) });
    assert!(site.has_last_copy(0));
}

#[test]
fn a_delayed_agent_report_does_not_change_which_nodes_hold_a_checkpoint() {
    let mut site = with_durable(4, &[0]);
    assert_eq!(sync::commands(&site.world.state, node(0), &Default::default()), []);

    site.agents[0].core.request_sync();
    let with_copy = site.agents[0].core.begin_sync().unwrap();
    let holders = site.set().versions[0].shards[0].holders.clone();
    let outsider = (0..4).map(node).find(|node| !holders.contains(node)).unwrap();
    let surplus = sync::commands(&site.world.state, outsider, &with_copy).remove(0);
    site.run(surplus.clone());
    let reply = sync::reply(&site.world.state, &Default::default(), outsider, &with_copy, |_, _| None);
    assert!(reply.assignments.is_empty() && reply.obsolete.is_empty(), "the copy stays as surplus");

    site.set_down(0, true);
    site.run(surplus);
    assert_eq!(site.set().versions[0].shards[0].holders, holders);
}

#[test]
fn a_checkpoint_copy_found_on_an_unexpected_node_is_adopted() {
    let mut site = with_durable(4, &[0]);
    let (key, mut copy) = site.agents[0].disk.clone().pop_first().unwrap();
    copy.digest.clear();
    site.agents[0].disk.clear();
    site.restart(0);
    while site.exchange(0) {}
    let shard = site.set().versions[0].shards[0].clone();
    let other = (1..4).find(|at| !shard.holders.contains(&node(*at)) && shard.target != Some(node(*at))).unwrap();
    site.agents[other].disk.insert(key, copy);
    site.restart(other);
    site.settle_on(&[other]);
    assert!(site.set().versions[0].shards[0].holders.contains(&node(other)));
}

#[test]
fn a_restored_cluster_keeps_a_checkpoint_copy_made_after_the_backup() {
    let mut site = with_durable(3, &[0]);
    let (backup, holders) = (site.world.state.clone(), site.set().versions[0].shards[0].holders.clone());
    let successor = (0..3).find(|at| !holders.contains(&node(*at))).unwrap();
    site.set_down(0, true);
    site.world.wait(400_000);
    site.settle();
    assert_eq!(site.agents[successor].disk.len(), 1);

    site.world.state = backup;
    site.run(Command::Restore { generation: 1, within_ms: 0 });
    site.restart(successor);
    site.settle_on(&[successor]);
    assert_eq!(site.agents[successor].disk.len(), 1);
}

#[test]
fn a_restored_cluster_keeps_a_copy_that_is_reported_after_a_newer_version() {
    for is_in_backup in [false, true] {
        let mut site = Site::new(2, &[0]);
        let earlier = site.world.state.clone();
        site.save();
        site.settle_on(&[0]);
        let backup = if is_in_backup { site.world.state.clone() } else { earlier };
        site.settle();

        site.world.state = backup;
        site.run(Command::Restore { generation: 1, within_ms: 0 });
        site.agents[0].disk.clear();
        site.restart(0);
        site.save();
        site.settle_on(&[0]);
        site.restart(1);
        site.settle_on(&[1]);
        assert_eq!(site.saved(), [(2, 1), (1, 1)]);
    }
}

#[test]
fn a_restored_cluster_recovers_a_version_that_the_saving_node_has_lost() {
    let mut site = with_durable(2, &[0]);
    let backup = site.world.state.clone();
    site.save();
    site.settle_on(&[0]);
    site.settle_on(&[1]);
    assert!(matches!(site.response(), Some(Response::Saved { .. })));

    site.world.state = backup;
    site.run(Command::Restore { generation: 1, within_ms: 0 });
    site.agents[0].disk.clear();
    (0..2).for_each(|at| site.restart(at));
    site.settle();
    assert_eq!(site.saved(), [(2, 2)]);
}

#[test]
fn a_report_that_changes_no_checkpoint_notifies_no_node() {
    let site = with_durable(2, &[0]);
    let (before, mut set) = (&site.world.state.checkpoints, site.set());
    set.reports.insert(node(0), u64::MAX);
    let mut after = before.clone();
    after.insert(site.job, set);
    assert!(raft_node::files::versions::affected_nodes(before, &after).is_empty());
}
