//! Devices of nodes beside their GPUs, and licenses: what jobs get of them, and never more than there is.

use crate::world::*;
use statemachine::command::*;
use statemachine::nodes::selector::Selector;
use statemachine::record::Counts;
use statemachine::spec::Shape;
use statemachine::*;

fn wants(nodes: u16, devices: &[(&str, u32)]) -> SubmitJob {
    let devices = devices.iter().map(|(of, count)| ((*of).to_owned(), *count)).collect();
    let machines = Some(Box::new(Selector { devices, ..Selector::default() }));
    job(Shape { node_selector: machines, ..on_nodes(nodes).gpus(0) })
}

/// A node with these numbers of FPGAs.
fn with_fpgas(name: &str, seed: u8, bits: u64) -> RegisterNode {
    RegisterNode { devices: [("fpga".to_owned(), bits)].into_iter().collect(), ..new_node(name, seed, 1) }
}

fn fpgas(world: &World, token: Token) -> Vec<u64> {
    let lease = &world.state.leases.get(&token).expect("a live lease").value;
    lease.parts.iter().map(|part| part.devices.of_type("fpga")).collect()
}

fn refused(world: &mut World, body: Command) -> (Code, String) {
    match world.run(body) {
        Outcome::Rejected(refused) => (refused.code, refused.detail),
        other => panic!("{other:?}"),
    }
}

fn license(count: u32) -> Command {
    Command::SetLicense { name: "solver".into(), count }
}

fn finish(world: &mut World, node: NodeId, token: Token) {
    world.report(node, token, PartReport::Started { port: 1 }).expect("a live lease");
    world.report(node, token, ended(0, 1, 0)).expect("a live lease");
}

#[test]
fn a_device_is_allocated_to_one_job_at_a_time() {
    let mut world = World::new();
    let (node, _) = world.register(with_fpgas("n1", 1, 0b1011));
    let jobs = [2, 1, 1].map(|count| world.submit(wants(1, &[("fpga", count)])));
    let first = world.place(jobs[0], &[node]).expect("two of three");
    let second = world.place(jobs[1], &[node]).expect("the last one");
    assert_eq!((fpgas(&world, first), fpgas(&world, second)), (vec![0b0011], vec![0b1000]));
    let lack = world.place(jobs[2], &[node]).unwrap_err();
    assert_eq!((lack.code, lack.detail.as_str()), (Code::NoFit, "node n1: needs 1 of device fpga, 0 are free"));
    finish(&mut world, node, first);
    let third = world.place(jobs[2], &[node]).expect("one that came back");
    assert_eq!(fpgas(&world, third), [0b0001]);
}

fn with_links(bits: u64, groups: &[u64]) -> RegisterNode {
    let linked = groups.iter().map(|group| ("fpga".to_owned(), *group)).collect();
    RegisterNode { linked, ..with_fpgas("n1", 1, bits) }
}

#[test]
fn device_allocation_keeps_linked_groups_together() {
    let mut world = World::new();
    let (node, _) = world.register(with_links(0b111_1111, &[0b000_0101, 0b000_1010, 0b011_0000]));
    let start = |world: &mut World, count: u32| {
        let job = world.submit(wants(1, &[("fpga", count)]));
        let token = world.place(job, &[node]).expect("enough are free");
        (token, fpgas(world, token)[0])
    };
    let started = [1, 2, 1, 1].map(|count| start(&mut world, count));
    // The one without links, a pair, and both halves of the next pair.
    assert_eq!(started.map(|(_, bits)| bits), [0b100_0000, 0b000_0101, 0b000_0010, 0b000_1000]);
    assert_eq!(start(&mut world, 2).1, 0b011_0000);

    // No job waits for links.
    finish(&mut world, node, started[0].0);
    finish(&mut world, node, started[2].0);
    assert_eq!(start(&mut world, 2).1, 0b100_0010);
}

#[test]
fn device_links_are_validated_and_replaced_at_each_registration() {
    let mut world = World::new();
    for groups in [&[0b0001][..], &[0b1100], &[0b0011, 0b0110], &[0]] {
        let (code, detail) = refused(&mut world, Command::RegisterNode(Box::new(with_links(0b0111, groups))));
        assert!(code == Code::InvalidSpec && detail.starts_with("linked_devices: "), "{groups:?}: {detail}");
    }
    let (node, _) = world.register(with_links(0b0111, &[0b0101]));
    let pair = wants(1, &[("fpga", 2)]).spec.shape;
    assert_eq!(world.part(node, &pair).devices.of_type("fpga"), 0b0101);
    world.register(with_links(0b0111, &[]));
    assert_eq!(world.part(node, &pair).devices.of_type("fpga"), 0b0011);
}

#[test]
fn a_gang_gets_the_requested_devices_on_each_node() {
    let mut world = World::new();
    let nodes = [(1, 0b110), (2, 0b011), (3, 0b100)]
        .map(|(nth, bits)| world.register(with_fpgas(&format!("n{nth}"), nth, bits)).0);
    let gang = world.submit(wants(2, &[("fpga", 2)]));
    let small = world.place(gang, &[nodes[0], nodes[2]]).unwrap_err();
    assert_eq!(small.detail, "node n3: it has too few of the devices that the job needs");
    let token = world.place(gang, &nodes[..2]).expect("two on each");
    assert_eq!(fpgas(&world, token), [0b110, 0b011]);
}

/// The agent tells of an attempt that the cluster has given up: until that is gone, no other job gets its devices.
#[test]
fn an_orphaned_attempt_keeps_its_devices_until_it_is_gone() {
    let mut world = World::new();
    let machine = with_fpgas("n1", 1, 0b11);
    let left = RunningPart {
        token: Token(3),
        job: JobId(900),
        gpus: Vec::new(),
        started: true,
        devices: [("fpga".to_owned(), 0b01)].into_iter().collect(),
    };
    let (node, _) = world.register(RegisterNode { running: vec![left], ..machine.clone() });
    let job = world.submit(wants(1, &[("fpga", 2)]));
    assert_eq!(world.place(job, &[node]).unwrap_err().code, Code::NoFit);
    world.register(machine);
    assert!(world.place(job, &[node]).is_ok());
}

#[test]
fn a_submission_must_name_known_devices_or_licenses() {
    let mut world = World::new();
    let submit = |devices: &[(&str, u32)]| Command::SubmitJob(Box::new(wants(1, devices)));
    let unknown = |known: &str| {
        (Code::NotFound, format!("\"fpgo\" is neither a device of a machine nor a license; known: {known}"))
    };
    assert_eq!(refused(&mut world, submit(&[("fpgo", 1)])), unknown("none"));
    world.register(with_fpgas("n1", 1, 0b1));
    world.run(license(2));
    assert_eq!(refused(&mut world, submit(&[("fpga", 1), ("fpgo", 1)])), unknown("fpga, solver"));
    assert_eq!(refused(&mut world, submit(&[("fpga", 0)])).0, Code::InvalidSpec);

    let both = world.submit(wants(1, &[("fpga", 1), ("solver", 2)]));
    let spec = &world.state.jobs.get(&both).expect("it waits").value.spec;
    assert_eq!(spec.shape.devices(), Some(&Counts::from([("fpga".to_owned(), 1)])));
    assert_eq!(spec.licenses(), Some(&Counts::from([("solver".to_owned(), 2)])));
}

#[test]
fn licenses_are_granted_only_up_to_their_count() {
    let mut world = World::new();
    let (node, _) = world.register(with_fpgas("n1", 1, 0));
    assert_eq!(refused(&mut world, license(0)).0, Code::NotFound);
    assert_eq!(World::code(&world.run(license(3))), None);
    let jobs = [2, 1, 1, 1].map(|count| world.submit(wants(1, &[("solver", count)])));
    let tokens = [0, 1].map(|nth| world.place(jobs[nth], &[node]).expect("three in all"));
    let lack = world.place(jobs[2], &[node]).unwrap_err();
    assert_eq!((lack.code, lack.detail.as_str()), (Code::NoFit, "needs 1 of license solver, 0 of 3 are free"));

    // Running jobs keep theirs, and the next starts once fewer than one are held.
    assert_eq!(World::code(&world.run(license(1))), None);
    finish(&mut world, node, tokens[0]);
    assert!(world.place(jobs[2], &[node]).is_err());
    finish(&mut world, node, tokens[1]);
    world.place(jobs[2], &[node]).expect("the only one");
    assert!(world.place(jobs[3], &[node]).is_err());

    let acts = world.state.audit_entries(0, "").map(|(act, _)| act).filter(|act| act.subject == "license solver");
    assert_eq!(acts.map(|act| act.change).collect::<Vec<_>>(), ["count 0 -> 3", "count 3 -> 1"]);
}

#[test]
fn a_license_name_must_be_valid_and_differ_from_device_types() {
    let mut world = World::new();
    world.register(with_fpgas("n1", 1, 0b1));
    let named = |name: &str| Command::SetLicense { name: name.into(), count: 1 };
    assert_eq!(
        refused(&mut world, named("fpga")),
        (Code::Conflict, "\"fpga\" is already the name of a device type".into())
    );
    assert_eq!(refused(&mut world, named("Solver")).0, Code::InvalidSpec);
}
