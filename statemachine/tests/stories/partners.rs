//! How clusters become partners, as stories.

use crate::world::*;
use statemachine::command::*;
use statemachine::federation::{Federate, INVITATION_TTL_MS};
use statemachine::record::*;

const SECRET: [u8; 32] = [4; 32];

fn run(world: &mut World, change: Federate) -> Option<Code> {
    World::code(&world.run_as("ada", None, Command::Federate(Box::new(change))))
}

fn named(name: &str) -> Federate {
    Federate::Set { name: Some(name.into()), region: None }
}

fn at(address: &str) -> PartnerEndpoints {
    PartnerEndpoints { addresses: vec![address.into()], ca: String::new() }
}

fn partner(id: u8, key: u8) -> Partner {
    Partner::new([id; 16], PairKey([key; 16]), Vec::new(), at("b1:7401"))
}

fn admit(name: &str, partner: Partner) -> Federate {
    Federate::Admit { secret: SECRET, name: name.into(), partner }
}

fn inviting() -> World {
    let mut world = World::new();
    assert_eq!(run(&mut world, Federate::Invite { secret: SECRET }), Some(Code::Conflict), "it has no name");
    assert_eq!(run(&mut world, named("munich")), None);
    assert_eq!(run(&mut world, Federate::Invite { secret: SECRET }), None);
    world
}

#[test]
fn an_invitation_admits_only_one_partner_cluster() {
    let mut world = inviting();
    assert_eq!(run(&mut world, admit("berlin", partner(101, 1))), None);
    assert_eq!(run(&mut world, admit("tokyo", partner(102, 1))), Some(Code::InvitationRefused));
    assert_eq!(run(&mut world, admit("berlin", partner(101, 2))), None);
    assert_eq!(run(&mut world, Federate::Heard { cluster: [101; 16], place: at("b2:7401") }), None);
    assert_eq!(run(&mut world, admit("berlin", partner(101, 3))), Some(Code::InvitationRefused));
    let wanted = Partner { place: at("b2:7401"), ..partner(101, 2) };
    assert_eq!(world.state.partners.iter().collect::<Vec<_>>(), [(&"berlin".to_owned(), &wanted)]);
}

#[test]
fn an_invitation_expires_after_an_hour_or_when_its_partner_leaves() {
    let mut world = inviting();
    world.wait(INVITATION_TTL_MS);
    assert_eq!(run(&mut world, admit("berlin", partner(101, 1))), Some(Code::InvitationRefused));
    assert_eq!(run(&mut world, Federate::Invite { secret: SECRET }), None);
    assert_eq!(run(&mut world, admit("berlin", partner(101, 1))), None);
    assert_eq!(run(&mut world, Federate::Leave { name: "berlin".into() }), None);
    assert_eq!(run(&mut world, admit("berlin", partner(101, 1))), Some(Code::InvitationRefused));
    assert_eq!(run(&mut world, Federate::Leave { name: "berlin".into() }), Some(Code::NotFound));
}

#[test]
fn an_invited_cluster_cannot_reuse_an_existing_name_or_id() {
    let mut world = inviting();
    assert_eq!(run(&mut world, Federate::Join { name: "berlin".into(), partner: partner(101, 1) }), None);
    let itself = Partner { cluster: world.state.meta.cluster, ..partner(0, 2) };
    let taken = [("berlin", partner(101, 2)), ("bonn", partner(101, 2)), ("berlin", partner(102, 2))];
    for (name, partner) in taken.into_iter().chain([("munich", partner(102, 2)), ("copy", itself)]) {
        assert_eq!(run(&mut world, admit(name, partner)), Some(Code::Conflict), "{name}");
    }
    assert_eq!(run(&mut world, admit("Tokyo", partner(102, 2))), Some(Code::InvalidSpec));
    assert_eq!(
        run(&mut world, admit("tokyo", Partner { place: at("a\nb"), ..partner(102, 2) })),
        Some(Code::InvalidSpec)
    );
    assert_eq!(run(&mut world, admit("tokyo", partner(102, 2))), None, "a refusal does not use the invitation up");
}

#[test]
fn a_cluster_cannot_be_renamed_while_it_has_partners() {
    let mut world = inviting();
    assert_eq!(run(&mut world, admit("berlin", partner(101, 1))), None);
    assert_eq!(run(&mut world, named("berlin")), Some(Code::Conflict));
    assert_eq!(run(&mut world, Federate::Set { name: Some("munich".into()), region: Some("eu".into()) }), None);
    assert_eq!(run(&mut world, Federate::Leave { name: "berlin".into() }), None);
    assert_eq!(run(&mut world, named("berlin")), None);
    let actual: Vec<String> =
        world.state.audit_entries(2, "").map(|(act, _)| format!("{}: {}", act.subject, act.change)).collect();
    let wanted = [
        "partner berlin: joined by an invitation, at b1:7401",
        "cluster: region \"\" -> \"eu\"",
        "partner berlin: removed",
        "cluster: name \"munich\" -> \"berlin\"",
    ];
    assert_eq!(actual, wanted);
}

#[test]
fn partner_commands_keep_invariants_in_any_order() {
    let changes = [
        named("berlin"),
        Federate::Invite { secret: SECRET },
        admit("berlin", partner(101, 1)),
        admit("bonn", partner(101, 2)),
        Federate::Join { name: "berlin".into(), partner: partner(102, 3) },
        Federate::Join { name: "bonn".into(), partner: partner(101, 4) },
        Federate::Heard { cluster: [101; 16], place: at("b2:7401") },
        Federate::Leave { name: "berlin".into() },
    ];
    let federation = |world: &World| {
        let partners = world.state.partners.iter().map(|(name, partner)| (name.clone(), partner.clone()));
        (world.state.meta.federation.clone(), partners.collect::<Vec<_>>())
    };
    for order in 0..changes.len().pow(4) {
        let mut world = inviting();
        for change in (0..4).map(|step| &changes[order / changes.len().pow(step) % changes.len()]) {
            let before = federation(&world);
            let is_refused = run(&mut world, change.clone()).is_some();
            assert!(!is_refused || federation(&world) == before, "{change:?} after {before:?}");
            assert_eq!(world.state.check(), Ok(()));
        }
    }
}
