//! Where copies go.

use job_runtime::checkpoint_log::Response;
use statemachine::Command;
use statemachine::files::versions::CopyPlacement;
use statemachine::nodes::selector::Selector;

use super::model::{Site, node};
use super::with_durable;

fn saved_with(nodes: u8, selector: Selector) -> Site {
    let mut site = Site::with_job(nodes, &[0], |job| job.spec.shape.node_selector = Some(selector.into()));
    site.save();
    site.settle();
    site
}

fn excluding(names: &[&str]) -> Selector {
    Selector { without: names.iter().map(|name| (*name).to_owned()).collect(), ..Selector::default() }
}

#[test]
fn copies_go_only_to_nodes_that_the_job_may_use() {
    let listed = Selector { only: ["n1".to_owned(), "n4".to_owned()].into(), ..Selector::default() };
    for selector in [excluding(&["n2", "n3", "n5"]), listed] {
        let mut site = saved_with(5, selector);
        assert_eq!(site.holders(), [0, 3]);
        site.drain(0);
        site.set_down(3, true);
        site.world.wait(400_000);
        site.settle();
        assert_eq!(site.copies_on_disks(), 2);
    }
}

#[test]
fn a_job_that_excludes_all_other_nodes_is_warned_of_its_single_checkpoint_copy() {
    let site = saved_with(2, excluding(&["n2"]));
    assert!(matches!(site.response(), Some(Response::Durable { warning }) if !warning.is_empty()));
    assert_eq!(site.copies_on_disks(), 1);
}

#[test]
fn a_command_that_moves_a_checkpoint_copy_to_an_excluded_node_is_ignored() {
    let mut site = saved_with(3, excluding(&["n3"]));
    let (before, target, released) = (site.set(), Some(node(2)), vec![node(0)]);
    let placement = CopyPlacement { job: site.job, version: before.versions[0].id, index: 0, target, released };
    site.run(Command::PlaceCopies { placements: vec![placement] });
    assert_eq!(site.set(), before);
}

#[test]
fn draining_nodes_moves_their_checkpoint_copies_to_nodes_in_service() {
    let mut site = with_durable(4, &[0]);
    let drained = site.holders();
    drained.iter().for_each(|at| site.drain(*at));
    site.settle();
    let others: Vec<usize> = (0..4).filter(|at| !drained.contains(at)).collect();
    assert_eq!(site.holders(), others);

    others.iter().for_each(|at| site.drain(*at));
    site.settle();
    assert_eq!(site.holders(), others, "no copy moves between drained nodes");
}
