//! What drains and low disks do to the results of ended jobs.

use proto::v1;
use raft_node::files::drains;
use raft_node::files::versions::placement::release_due;
use raft_node::leader::node_needs::{Inventory, Kind, needs};
use statemachine::LEVEL;
use statemachine::command::PartReport;

use super::model::{Site, node};
use super::world;

/// On three nodes. Its directory persists by default, or not at all.
fn running(gang: &[usize], persists: bool) -> Site {
    let mut site =
        Site::with_releases(LEVEL, env!("CARGO_PKG_VERSION"), 3, gang, |job| raft_node::api::begin_run(job, !persists));
    for at in gang.iter().filter(|_| gang.len() > 1) {
        site.world.report(node(*at), site.token, PartReport::Prepared { port: 1 }).unwrap();
    }
    for at in gang {
        site.world.report(node(*at), site.token, PartReport::Started { port: 1 }).unwrap();
    }
    site
}

/// The node's rank is its number.
fn succeed_on(site: &mut Site, at: usize) {
    site.world.report(node(at), site.token, world::ended(at as u32, 1, 0)).unwrap();
}

/// A job that was not brief, with a copy on two nodes.
fn with_two_copies() -> Site {
    let mut site = running(&[0], true);
    site.world.wait(3_600_000);
    succeed_on(&mut site, 0);
    site.sync_all();
    assert_eq!(site.copies_on_disks(), 2);
    site
}

/// Node 0 has said that it has results.
fn inventory_with_results() -> Inventory {
    let mut inventory = Inventory::default();
    inventory.record_results(node(0), &v1::AgentMessage { jobs_with_results: 1, ..Default::default() });
    inventory
}

/// Node 0 lists the job's attempt, if the leader asks for that.
fn list_results(site: &mut Site, inventory: &mut Inventory) {
    inventory.drains.plan(&site.world.state);
    while let Some(after) = inventory.drains.next_page(&site.world.state, node(0)) {
        let own = v1::AttemptResults { token: site.token.0, job_id: site.job.0 };
        let page = v1::ResultsPage { after, attempts: Vec::from_iter((own.token > after).then_some(own)) };
        let orders = drains::orders(&site.world.state, None, node(0), &page).unwrap();
        orders.into_iter().for_each(|order| site.run(order));
        inventory.drains.record(&site.world.state, node(0), &page);
    }
}

fn kinds(site: &Site, inventory: &Inventory) -> Vec<Kind> {
    needs(&site.world.state, inventory, node(0)).iter().map(|need| need.kind).collect()
}

#[test]
fn a_drained_node_is_needed_until_the_results_of_a_brief_job_have_moved() {
    for persists in [true, false] {
        let mut site = running(&[0], persists);
        let mut inventory = inventory_with_results();
        succeed_on(&mut site, 0);
        assert_eq!(kinds(&site, &inventory), []);
        site.drain(0);
        assert_eq!(kinds(&site, &inventory), [Kind::Results]);
        list_results(&mut site, &mut inventory);
        assert_eq!(kinds(&site, &inventory), [Kind::Capture]);
        site.settle();
        assert_eq!((kinds(&site, &inventory), site.copies_on_disks()), (vec![], 2));
    }
}

#[test]
fn the_results_of_a_gang_move_although_it_ends_after_its_part_on_the_drained_node() {
    let mut site = running(&[0, 1], true);
    let mut inventory = inventory_with_results();
    site.drain(0);
    succeed_on(&mut site, 0);
    list_results(&mut site, &mut inventory);
    succeed_on(&mut site, 1);
    assert_eq!(kinds(&site, &inventory), [Kind::Results]);
    list_results(&mut site, &mut inventory);
    site.settle();
    assert_eq!((kinds(&site, &inventory), site.copies_on_disks()), (vec![], 4));
}

#[test]
fn a_drain_moves_only_the_last_copy_of_an_ended_job() {
    let mut site = with_two_copies();
    let holders = site.holders();
    site.drain(holders[0]);
    site.settle();
    assert_eq!((site.holders(), site.needs(holders[0])), (holders.clone(), vec![]));
    site.drain(holders[1]);
    site.settle();
    assert_eq!(site.holders(), [0, 1, 2]);
}

#[test]
fn a_second_copy_that_a_low_disk_gave_up_is_deleted_and_not_made_again() {
    let mut site = with_two_copies();
    site.agents.iter_mut().for_each(|agent| agent.is_low_on_space = true);
    for at in 0..3 {
        release_due(&site.world.state, node(at)).into_iter().for_each(|command| site.run(command));
        site.sync_all();
    }
    assert_eq!((site.holders().len(), site.copies_on_disks()), (1, 1));
}
