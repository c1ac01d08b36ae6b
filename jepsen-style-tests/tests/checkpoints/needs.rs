//! Whether a node is still needed.

use raft_node::leader::node_needs::Kind;
use statemachine::Command;
use statemachine::command::PartReport;

use super::model::{Site, node};
use super::with_durable;

fn kinds(site: &Site, at: usize) -> Vec<Kind> {
    site.needs(at).iter().map(|need| need.kind).collect()
}

#[test]
fn a_gangs_node_delays_shutdown_until_its_checkpoint_shard_is_copied() {
    let mut site = with_durable(3, &[0, 1]);
    assert_eq!((kinds(&site, 1), site.delays_shutdown(1)), (vec![Kind::Lease], false));
    site.run(Command::Requeue { job: site.job });
    site.world.report(node(1), site.token, PartReport::Released).unwrap();
    assert_eq!((kinds(&site, 1), site.delays_shutdown(1)), (vec![Kind::SavingPeer], true));

    site.save();
    site.exchange(0);
    assert_eq!(kinds(&site, 1), [Kind::SavingPeer, Kind::Capture]);
    while site.response().is_none() {
        assert!((0..2).any(|at| site.exchange(at) || site.work(at)));
    }
    site.world.report(node(0), site.token, PartReport::Released).unwrap();
    assert_eq!((kinds(&site, 1), site.delays_shutdown(1)), (vec![Kind::Checkpoint], true));
    site.settle();
    assert_eq!((kinds(&site, 1), site.saved()), (vec![], vec![(2, 2)]));
}

#[test]
fn a_node_is_flagged_for_the_only_copy_of_the_newest_checkpoint() {
    let mut site = with_durable(2, &[0]);
    site.save();
    site.settle_on(&[0]);
    site.preempt();
    site.lose(0);
    assert!(site.has_last_copy(0));
    assert_eq!(site.start(&[1]), Some(1));
    assert!(!site.has_last_copy(0), "the job has moved on without it");
}

#[test]
fn drained_nodes_with_all_checkpoint_copies_are_needed_until_a_copy_moves() {
    let mut site = with_durable(3, &[0]);
    site.preempt();
    let holders = site.holders();
    holders.iter().for_each(|at| site.drain(*at));
    assert!(holders.iter().all(|at| kinds(&site, *at) == [Kind::Checkpoint] && !site.has_last_copy(*at)));
    site.settle();
    assert!(holders.iter().all(|at| site.needs(*at).is_empty()));
}
