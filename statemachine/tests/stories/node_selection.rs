//! Which nodes a job may be on: what is refused at its submission and at its placement.

use std::collections::BTreeSet;

use crate::world::*;
use statemachine::command::*;
use statemachine::nodes::selector::Selector;
use statemachine::record::{Nic, PciClass};
use statemachine::settings::Settings;
use statemachine::spec::Shape;
use statemachine::*;

fn refusal(world: &mut World, nodes: u16, machines: Selector) -> String {
    let submit = job(Shape { node_selector: Some(Box::new(machines)), ..on_nodes(nodes).gpus(1) });
    match world.run(Command::SubmitJob(Box::new(submit))) {
        Outcome::Rejected(refused) => refused.detail,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_placement_that_violates_the_node_selector_is_rejected() {
    let mut world = World::new();
    let label = |rack: &str| [("rack".to_owned(), rack.to_owned())].into();
    let nodes: Vec<NodeId> = (1u8..)
        .zip(["r1", "r1", "r2"])
        .map(|(nth, rack)| {
            world.register(RegisterNode { labels: label(rack), ..new_node(&format!("n{nth}"), nth, 8) }).0
        })
        .collect();
    let named = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    let by_labels = |text: &str| Selector { constraint: text.parse().expect("a constraint"), ..Selector::default() };
    let wants = |nodes: u16, machines: Selector| {
        job(Shape { node_selector: Some(Box::new(machines)), ..on_nodes(nodes).gpus(1) })
    };
    let only = Selector { only: named(&["n1", "n2"]), ..Selector::default() };
    let without = Selector { without: named(&["n1"]), ..Selector::default() };
    // Each with a node that it may not have, the reason, and one that it may.
    let stories = [
        (by_labels("rack=r2"), 0, "node n1: the job's constraint does not hold", 2),
        (by_labels("rack!=r1"), 1, "node n2: the job's constraint does not hold", 2),
        (by_labels("ssd|rack&rack!=r2"), 2, "node n3: the job's constraint does not hold", 1),
        (without, 0, "node n1: the job excludes it", 1),
        (only.clone(), 2, "node n3: it is none of those that the job names", 0),
    ];
    for (selector, wrong, reason, right) in stories {
        let job = world.submit(wants(1, selector));
        let refused = world.place(job, &[nodes[wrong]]).unwrap_err();
        assert_eq!((refused.code, refused.detail.as_str()), (Code::NoFit, reason));
        world.place(job, &[nodes[right]]).expect("a machine that it may have");
    }
    let both = world.submit(wants(2, only));
    assert_eq!(world.place(both, &[nodes[1], nodes[2]]).unwrap_err().code, Code::NoFit);
    assert!(world.place(both, &[nodes[1], nodes[0]]).is_ok());

    // It runs on where the label changes; what starts next knows.
    let job = world.submit(wants(1, by_labels("rack=r2")));
    world.wait(1_000);
    let token = world.place(job, &[nodes[2]]).expect("a machine in r2");
    let third = new_node("n3", 3, 8);
    let running =
        vec![RunningPart { token, job, gpus: vec![third.gpus[6].uuid], started: false, devices: Default::default() }];
    world.wait(1_000);
    world.register(RegisterNode { labels: label("r9"), running, ..third });
    assert!(world.state.leases.contains(&token));
    world.state.check().expect("what counts is the label of that time");
}

#[test]
fn invalid_nodelist_and_exclude_options_are_rejected() {
    let mut world = World::new();
    world.register(new_node("n1", 1, 1));
    let many: BTreeSet<String> = (0..129).map(|nth| format!("m{nth}")).collect();
    let named = |name: &str| BTreeSet::from([name.to_owned()]);
    let refusals = [
        (Selector { only: named("n9"), ..Selector::default() }, "shape.nodelist names \"n9\", there is no such node"),
        (Selector { without: named("n9"), ..Selector::default() }, "shape.exclude names \"n9\", there is no such node"),
        (
            Selector { without: many, ..Selector::default() },
            "shape.nodelist and shape.exclude have 129 names, the limit is 128",
        ),
        (
            Selector { only: named("n1"), without: named("n1"), ..Selector::default() },
            "shape.nodelist and shape.exclude both name \"n1\"",
        ),
    ];
    for (selector, wanted) in refusals {
        assert_eq!(refusal(&mut world, 1, selector), wanted);
    }
    let two = Selector { only: named("n1"), ..Selector::default() };
    let wanted = "shape.nodelist has 1 names, shape.nodes is 2: it must name as many or more";
    assert_eq!(refusal(&mut world, 2, two), wanted);
}

/// Two whole GPUs, and one in two slices.
fn sliced() -> RegisterNode {
    let mut node = new_node("n1", 1, 4);
    node.gpus[2..].iter_mut().for_each(|gpu| gpu.gpu_type = "a100-1g.5gb".into());
    node
}

fn of_type(gpu_type: &str, ranks: u16, gpus: u16) -> SubmitJob {
    SubmitJob { gpu_types: vec![gpu_type.into()], ..job(on_nodes(1).ranks(ranks).gpus(gpus)) }
}

#[test]
fn mig_slices_must_be_requested_by_type_and_one_per_rank() {
    let mut world = World::new();
    let (node, _) = world.register(sliced());
    let any = world.submit(job(gpus(1)));
    let mut place = world.placement(any, &[node]);
    place.parts[0].gpu_order = vec![2];
    let refused = world.plan(vec![place.clone()]).remove(0).expect_err("a slice");
    assert!(refused.detail.contains("of a type that the job does not accept"), "{}", refused.detail);
    place.parts[0].gpu_order = vec![0];
    world.plan(vec![place]).remove(0).expect("a whole one");

    let two = world.submit(of_type("a100-1g.5gb", 2, 1));
    let token = world.place(two, &[node]).expect("both slices");
    assert_eq!(world.state.leases.get(&token).unwrap().value.parts[0].gpu_order, [2, 3]);

    let refused = world.run(Command::SubmitJob(Box::new(of_type("a100-1g.5gb", 1, 2))));
    let Outcome::Rejected(refused) = refused else { panic!("{refused:?}") };
    assert_eq!(refused.code, Code::InvalidSpec);
    assert!(
        refused.detail.contains("shape.gpus_per_rank is 2, must be 1 with gpu_types a100-1g.5gb"),
        "{}",
        refused.detail
    );
}

/// A link that is down, a network card with another name: thousands of them over the years.
#[test]
fn unused_node_topology_classes_are_pruned() {
    let settings = Settings { classes: 3, ..Settings::default() };
    let mut world = World::with(settings);
    let with_card = |seed: u8, name: &str| {
        let mut node = new_node(&format!("n{seed}"), seed, 2);
        node.class.nics = vec![Nic { name: name.to_owned(), mbps: 1, class_to_gpu: vec![PciClass::Sys; 2] }];
        node
    };
    world.register(with_card(1, "eth0"));
    world.register(with_card(2, "eth0"));
    for nth in 0..9 {
        world.register(with_card(1, &format!("eth{nth}")));
        world.state.check().expect("all invariants hold");
    }
    assert_eq!(world.state.classes.len(), 2);
}

#[test]
fn a_gpu_memory_requirement_excludes_nodes_with_smaller_gpus() {
    let mut world = World::new();
    let models = [[("a100", 40_442); 2], [("a100", 81_051); 2], [("h100", 81_079), ("t4", 14_912)]];
    for (nth, gpus) in (1..).zip(models) {
        let mut node = new_node(&format!("n{nth}"), nth, 2);
        for (gpu, (name, mib)) in node.gpus.iter_mut().zip(gpus) {
            (gpu.gpu_type, gpu.mem_mib) = (name.into(), mib);
        }
        world.register(node);
    }
    for (types, min_mib, allowed) in [
        ("", 71_680, [false, true, false]),
        ("h100 a100", 71_680, [false, true, true]),
        ("a100-40gb t4-16gb", 0, [true, false, true]),
        ("a100-80gb t4", 0, [false, true, true]),
        ("a100-40gb a100-80gb h100-94gb", 0, [true, true, false]),
    ] {
        let mut submit = SubmitJob { gpu_types: types.split_whitespace().map(str::to_owned).collect(), ..one_gpu() };
        submit.spec.shape.node_selector.get_or_insert_default().gpu_memory.min_mib = min_mib;
        submit.spec.shape.node_selector.take_if(|selector| selector.is_empty());
        let id = world.submit(submit);
        let shape = &world.state.jobs.get(&id).unwrap().value.spec.shape;
        let found: Vec<bool> = world.state.nodes.iter().map(|(_, node)| shape.allows(&node.value)).collect();
        assert_eq!(found, allowed, "{types}");
        assert_eq!(world.state.requested_gpu_types(shape).join(" "), types);
    }
}
