//! Which machine speaks for which node in a secure cluster, as stories. Its certificate proves a machine's key.

use crate::world::*;
use statemachine::auth::machine_keys::ShutOut;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

const OWN: MachineKey = MachineKey([1; 32]);
const OTHER: MachineKey = MachineKey([2; 32]);

fn with_key(key: MachineKey, register: RegisterNode) -> RegisterNode {
    RegisterNode { key, ..register }
}

/// The refusal of a registration that follows the name's newest one.
fn refusal(world: &mut World, mut register: RegisterNode) -> Rejection {
    register.after_epoch = world.state.node_epoch(&register.name);
    match world.run(Command::RegisterNode(Box::new(register))) {
        Outcome::Rejected(rejection) => rejection,
        other => panic!("{other:?}"),
    }
}

fn admin(world: &World, node: NodeId) -> &NodeAdmin {
    &world.state.nodes.get(&node).expect("it is known").value.admin
}

#[test]
fn a_node_name_is_bound_to_the_key_that_registered_it() {
    let mut world = World::new();
    let (node, _) = world.register(with_key(OWN, new_node("n1", 1, 1)));
    for key in [OTHER, MachineKey::NONE] {
        let refused = refusal(&mut world, with_key(key, new_node("n1", 1, 1)));
        assert_eq!(refused.code, Code::IdentityConflict);
        assert!(refused.detail.ends_with("ares node remove n1"), "{}", refused.detail);
    }
    assert_eq!(world.register(with_key(OWN, new_node("n1", 1, 1))).0, node);
    assert_eq!(world.state.key_of("n1"), OWN);
}

#[test]
fn a_removed_node_can_rejoin_only_with_a_new_key() {
    let mut world = World::new();
    let (node, _) = world.register(with_key(OWN, new_node("n1", 1, 1)));
    assert_eq!(World::code(&world.run(Command::RemoveNode { node })), None);
    let refused = refusal(&mut world, with_key(OWN, new_node("n1", 1, 1)));
    assert_eq!((refused.code, refused.detail.starts_with("n1 was removed")), (Code::MachineRemoved, true));
    assert_eq!(refusal(&mut world, with_key(OWN, new_node("n2", 1, 1))).code, Code::MachineRemoved);
    let (again, _) = world.register(with_key(OTHER, new_node("n1", 2, 1)));
    assert_eq!(*admin(&world, again), NodeAdmin::Ready, "nothing of the old one comes back by itself");
}

#[test]
fn an_agent_with_the_join_token_can_take_over_a_node_name() {
    let mut world = World::new();
    let (node, _) = world.register(with_key(OWN, new_node("n1", 1, 1)));
    let booted = RegisterNode { has_join_token: true, ..with_key(OTHER, new_node("n1", 2, 1)) };
    assert_eq!(world.register(booted).0, node);
    assert_eq!(refusal(&mut world, with_key(OWN, new_node("n1", 1, 1))).code, Code::IdentityConflict);
    world.register(with_key(OWN, new_node("n2", 1, 0)));
}

/// Otherwise the removal of its old name would shut it out.
#[test]
fn a_renamed_node_unbinds_its_key_from_the_old_name() {
    let mut world = World::new();
    let (old, _) = world.register(with_key(OWN, new_node("n1", 1, 1)));
    let (new, _) = world.register(with_key(OWN, new_node("n2", 1, 1)));
    assert_eq!((world.state.key_of("n1"), world.state.key_of("n2")), (MachineKey::NONE, OWN));
    assert_eq!(World::code(&world.run(Command::RemoveNode { node: old })), None);
    assert_eq!(world.register(with_key(OWN, new_node("n2", 1, 1))).0, new);
}

#[test]
fn a_nodes_key_can_be_revoked_while_it_still_has_leases() {
    let mut world = World::new();
    let (node, epoch) = world.register(with_key(OWN, new_node("n1", 1, 1)));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).expect("it fits");
    let shut_out = || Command::ShutOut(ShutOut::Node(node));
    assert_eq!(World::code(&world.run(Command::RemoveNode { node })), Some(Code::Conflict));
    assert_eq!(World::code(&world.run(shut_out())), None);
    assert!(admin(&world, node).is_revoked());
    for out in [None, Some(NodeOut { reason: "new fans".into(), evict_in_ms: None, cause: None })] {
        let Outcome::Rejected(refused) = world.run(Command::NodeAdmin { node, out }) else { panic!("it stays out") };
        assert_eq!((refused.code, refused.detail.contains("ares invite")), (Code::Conflict, true));
    }
    assert_eq!(refusal(&mut world, with_key(OWN, new_node("n1", 1, 1))).code, Code::MachineRemoved);
    assert_eq!(World::code(&world.run(shut_out())), Some(Code::Conflict), "it has no key any more");

    world.run(Command::NodeSilent { node, epoch, tokens: vec![token] });
    let (same, _) = world.register(with_key(OTHER, new_node("n1", 2, 1)));
    assert_eq!((same, admin(&world, node)), (node, &NodeAdmin::Ready));
}

#[test]
fn a_removed_replicas_key_is_revoked() {
    let mut world = World::new();
    for _ in 0..2 {
        let replica = ShutOut::Replica { id: 7, key: OTHER };
        assert_eq!(World::code(&world.run(Command::ShutOut(replica))), None, "a call may be repeated");
    }
    let removed = world.state.removed_machines.get(&OTHER).expect("it is listed");
    assert!(removed.rejection_message().starts_with("replica 7 was removed"));
    assert_eq!(world.state.index.removed_replicas.iter().collect::<Vec<_>>(), [&OTHER]);
}

#[test]
fn nodes_of_an_open_cluster_have_no_keys_to_revoke() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    assert_eq!(World::code(&world.run(Command::ShutOut(ShutOut::Node(node)))), Some(Code::Conflict));
    assert_eq!(world.register(new_node("n1", 2, 1)).0, node);
    assert_eq!(World::code(&world.run(Command::RemoveNode { node })), None);
    assert!(world.state.removed_machines.is_empty());
    let (again, _) = world.register(new_node("n1", 2, 1));
    assert!(matches!(admin(&world, again), NodeAdmin::Out { reason, .. } if reason == REMOVED));
}
