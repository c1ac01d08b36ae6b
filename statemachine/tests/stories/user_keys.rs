//! Keys that clients write themselves.

use bytes::Bytes;
use statemachine::auth::redaction::Reader;
use statemachine::command::txn::{Compare, KeyAccess, KeyOp, Operand, Relation, Txn, TxnReply};
use statemachine::command::*;
use statemachine::keyspace::user_keys::USER_PREFIX;
use statemachine::keyspace::{KeyRange, Keyspace, Kv};
use statemachine::record::Role;
use statemachine::settings::Settings;
use statemachine::*;

use crate::world::*;

fn put(key: &str, value: &str) -> KeyOp {
    in_session(key, value, 0)
}

fn in_session(key: &str, value: &str, session: u64) -> KeyOp {
    let (key, value) = (format!("{USER_PREFIX}{key}"), Some(Bytes::copy_from_slice(value.as_bytes())));
    KeyOp::Put { key, value, session: Some(SessionId(session)) }
}

fn run(world: &mut World, then: Vec<KeyOp>) -> Result<TxnReply, Code> {
    run_txn(world, Txn { then, ..Txn::default() })
}

fn run_txn(world: &mut World, txn: Txn) -> Result<TxnReply, Code> {
    match world.run(Command::Txn(txn)) {
        Outcome::Done(Reply::Txn(reply)) => Ok(reply),
        Outcome::Rejected(rejection) => Err(rejection.code),
        other => panic!("txn: {other:?}"),
    }
}

/// `a=1` for each key.
fn format_kvs<'a>(kvs: impl IntoIterator<Item = &'a Kv>) -> String {
    let one = |kv: &Kv| format!("{}={}", kv.key.trim_start_matches(USER_PREFIX), keyspace::text(kv.value.clone()));
    kvs.into_iter().map(one).collect::<Vec<_>>().join(" ")
}

fn all(world: &World) -> Vec<Kv> {
    keyspace::range(&world.state, USER_PREFIX, usize::MAX, None).0
}

#[test]
fn a_keys_version_counts_writes_and_resets_after_deletion() {
    let mut world = World::new();
    let reply = run(&mut world, vec![put("a", "1"), put("b", "1"), KeyOp::Get(KeyRange::below(USER_PREFIX))]).unwrap();
    assert_eq!((reply.succeeded, reply.rev, format_kvs(&reply.found[2])), (true, Revision(1), "a=1 b=1".into()));
    assert_eq!(format_kvs(&run(&mut world, vec![put("a", "2")]).unwrap().found[0]), "a=1");
    let key_revisions = |world: &World| -> Vec<_> {
        all(world).into_iter().map(|kv| (kv.create_rev.0, kv.mod_rev.0, kv.version)).collect()
    };
    assert_eq!(key_revisions(&world), [(1, 2, 2), (1, 1, 1)]);
    let gone = run(&mut world, vec![KeyOp::Delete(KeyRange::below(USER_PREFIX))]).unwrap();
    assert_eq!((format_kvs(&gone.found[0]), gone.rev), ("a=2 b=1".into(), Revision(3)));
    let nothing = run(&mut world, vec![KeyOp::Delete(KeyRange::below(USER_PREFIX))]).unwrap();
    assert_eq!((nothing.found[0].len(), nothing.rev), (0, Revision(3)), "nothing changed");
    run(&mut world, vec![put("a", "3")]).unwrap();
    assert_eq!(key_revisions(&world), [(4, 4, 1)]);
}

#[test]
fn a_transaction_runs_the_branch_that_its_comparisons_select() {
    let mut world = World::new();
    let is_absent = |key: &str| Compare {
        span: KeyRange::one(&format!("{USER_PREFIX}{key}")),
        is: Relation::Equal,
        to: Operand::CreateRevision(0),
    };
    let take = |by: &str| Txn {
        access: KeyAccess::Shared,
        compares: vec![is_absent("lock")],
        then: vec![put("lock", by)],
        otherwise: vec![KeyOp::Get(KeyRange::one(&format!("{USER_PREFIX}lock")))],
    };
    assert!(run_txn(&mut world, take("ada")).unwrap().succeeded);
    let late = run_txn(&mut world, take("bob")).unwrap();
    assert_eq!((late.succeeded, format_kvs(&late.found[0])), (false, "lock=ada".into()));
    run(&mut world, vec![put("m", "5")]).unwrap();
    for (is, to, holds) in [
        (Relation::Greater, Operand::Value("4".into()), true),
        (Relation::Less, Operand::Value("4".into()), false),
        (Relation::Equal, Operand::Version(1), true),
        (Relation::NotEqual, Operand::ModRevision(2), false),
        (Relation::Equal, Operand::Session(0), true),
    ] {
        let compare = Compare { span: KeyRange::one(&format!("{USER_PREFIX}m")), is, to };
        let txn = Txn { compares: vec![compare.clone()], ..Txn::default() };
        assert_eq!(run_txn(&mut world, txn).unwrap().succeeded, holds, "{compare:?}");
    }
    let none = Compare { span: KeyRange::one("/user/none"), is: Relation::NotEqual, to: Operand::Value("4".into()) };
    let txn = Txn { compares: vec![none], ..Txn::default() };
    assert!(!run_txn(&mut world, txn).unwrap().succeeded, "a missing key has no value to compare");
}

#[test]
fn keys_are_deleted_when_their_session_ends() {
    let mut world = World::new();
    for _ in 0..2 {
        world.run(Command::OpenSession { owner: "ada".into(), ttl_ms: 10_000 });
    }
    run(&mut world, vec![in_session("a", "1", 1), in_session("b", "1", 2), put("c", "1")]).unwrap();
    run(&mut world, vec![in_session("b", "2", 1)]).unwrap();
    assert_eq!(world.state.keys_of_session(SessionId(1)), ["/user/a", "/user/b"]);
    assert!(world.state.keys_of_session(SessionId(2)).is_empty());
    let before = world.state.meta.rev;
    world.run(Command::EndSession { session: SessionId(1) });
    assert_eq!(format_kvs(&all(&world)), "c=1");
    let keys = Keyspace::new(&world.state);
    let events = world.state.events_since(before).expect("kept");
    let changes: Vec<_> = events.flat_map(|event| keys.changes(event, &KeyRange::below("/"))).collect();
    assert!(changes.iter().all(|change| change.now.is_none()), "{changes:?}");
    assert_eq!(format_kvs(changes.iter().filter_map(|change| change.before.as_ref())), "a=1 b=2");
    assert_eq!(run(&mut world, vec![in_session("a", "1", 1)]), Err(Code::SessionUnknown));
}

#[test]
fn an_invalid_transaction_is_rejected_and_changes_nothing() {
    let mut world = World::new();
    run(&mut world, vec![put("a", "1")]).unwrap();
    let keep = |key: &str| KeyOp::Put { key: key.into(), value: None, session: Some(SessionId(0)) };
    let outside = KeyOp::Put { key: "/jobs/1".into(), value: Some(Bytes::new()), session: Some(SessionId(0)) };
    for (ops, code) in [
        (vec![put("b", "1"), outside], Code::InvalidSpec),
        (vec![put("b", "1"), put("b", "2")], Code::InvalidSpec),
        (vec![KeyOp::Delete(KeyRange::below(USER_PREFIX)), put("b", "2")], Code::InvalidSpec),
        (vec![put(&"k".repeat(600), "1")], Code::InvalidSpec),
        (vec![put("b", "1"), keep("/user/none")], Code::NotFound),
        (vec![put("b", &"v".repeat((3 << 19) + 1))], Code::Limit),
        (vec![KeyOp::Get(KeyRange::below(USER_PREFIX)); 129], Code::Limit),
    ] {
        assert_eq!(run(&mut world, ops), Err(code));
    }
    assert_eq!((format_kvs(&all(&world)), world.state.meta.rev), ("a=1".into(), Revision(1)));
    run(&mut world, vec![keep("/user/a")]).unwrap();
    assert_eq!(format_kvs(&all(&world)), "a=1");
}

#[test]
fn past_revisions_are_readable_until_their_events_are_compacted() {
    let mut world = World::with(Settings { event_ring: 3, ..Settings::default() });
    for value in ["1", "2", "3", "4", "5"] {
        run(&mut world, vec![put("a", value)]).unwrap();
    }
    let as_of = |rev| {
        let keys = Keyspace::new(&world.state);
        let found = keys.as_of(Revision(rev), &KeyRange::below(USER_PREFIX)).map(|kvs| kvs.collect::<Vec<_>>());
        found.map(|kvs| (format_kvs(&kvs), kvs[0].version))
    };
    assert_eq!(as_of(5), Ok(("a=5".into(), 5)));
    assert_eq!(as_of(3), Ok(("a=3".into(), 3)));
    assert_eq!(as_of(2), Ok(("a=2".into(), 2)), "the first event tells what the key was");
    assert_eq!(as_of(1), Err(Compacted { floor: Revision(2) }));
}

#[test]
fn watch_events_carry_a_job_keys_historical_revisions() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    let keys = Keyspace::new(&world.state);
    let events = world.state.events_since(Revision(0)).expect("all are kept");
    let span = KeyRange::one("/state/1");
    let actual: Vec<_> = events
        .flat_map(|event| keys.changes(event, &span))
        .map(|change| change.now.map(|kv| (kv.create_rev.0, kv.mod_rev.0, kv.version)))
        .collect();
    assert_eq!(actual, [Some((2, 2, 1)), Some((2, 3, 2)), Some((2, 4, 3))]);
    assert_eq!(keys.changes(world.state.events.front().expect("one"), &KeyRange::below(USER_PREFIX)), []);
}

/// A secure cluster with a key from before keys had owners, and two of ada's, of which one has a session.
fn keys_of_ada() -> World {
    let mut world = World::new();
    run(&mut world, vec![put("old", "shared")]).unwrap();
    world.run_as("root", None, Command::SetPerson { name: "root".into(), role: Role::Admin });
    world.run(Command::OpenSession { owner: "ada".into(), ttl_ms: 60_000 });
    let then = vec![put("best", "secret"), in_session("lock/1", "secret", 1)];
    transact_as(&mut world, "ada", Txn { then, ..Txn::default() }).unwrap();
    world
}

fn reader(name: &str) -> Option<Reader<'_>> {
    Some(Reader { name, role: Role::Admin })
}

fn transact_as(world: &mut World, user: &str, txn: Txn) -> Result<TxnReply, Code> {
    let access = world.state.key_access(reader(user));
    match world.run_as(user, None, Command::Txn(Txn { access, ..txn })) {
        Outcome::Done(Reply::Txn(reply)) => Ok(reply),
        refused => Err(World::code(&refused).unwrap()),
    }
}

#[test]
fn no_way_of_reading_shows_another_users_value() {
    let mut world = keys_of_ada();
    let everything = KeyRange::below(USER_PREFIX);
    let own = "best=secret lock/1=secret old=shared";
    for (user, expected) in [("ada", own), ("root", own), ("bob", "lock/1= old=shared")] {
        let read = Txn { then: vec![KeyOp::Get(everything.clone())], ..Txn::default() };
        assert_eq!(format_kvs(&transact_as(&mut world, user, read).unwrap().found[0]), expected, "{user}");
        let keys = Keyspace::new(&world.state).seen_by(reader(user));
        assert_eq!(format_kvs(&keys.range(USER_PREFIX, usize::MAX, None).0), expected, "{user}");
        let revision = world.state.meta.rev;
        assert_eq!(format_kvs(&Vec::from_iter(keys.as_of(revision, &everything).unwrap())), expected, "{user}");
        let events = || world.state.events_since(Revision(0)).unwrap();
        let watched: Vec<_> = events().map(|event| (keys.project(event), keys.changes(event, &everything))).collect();
        assert_eq!(format!("{watched:?}").contains("secret"), user != "bob", "{user}");
        assert_eq!(format!("{watched:?}").contains("best"), user != "bob", "{user}");
        assert_eq!(world.state.check_key_visible(reader(user), "/user/best").is_ok(), user != "bob", "{user}");
        for key in ["/user/best", "/user/lock/1"] {
            let guess = Compare { span: KeyRange::one(key), is: Relation::Equal, to: Operand::Value("secret".into()) };
            let reply = transact_as(&mut world, user, Txn { compares: vec![guess], ..Txn::default() }).unwrap();
            assert_eq!(reply.succeeded, user != "bob", "{user} {key}");
        }
    }
}

#[test]
fn only_its_creator_and_admins_change_a_key() {
    let mut world = keys_of_ada();
    let mut change = |user: &str, op: KeyOp| {
        transact_as(&mut world, user, Txn { then: vec![op], ..Txn::default() }).map(|reply| format_kvs(&reply.found[0]))
    };
    for op in [put("best", "0"), put("lock/1", "0"), KeyOp::Delete(KeyRange::one("/user/best"))] {
        assert_eq!(change("bob", op.clone()), Err(Code::NotOwner), "{op:?}");
    }
    assert_eq!(change("bob", put("old", "changed")), Ok("old=shared".into()));
    assert_eq!(change("cy", KeyOp::Delete(KeyRange::below(USER_PREFIX))), Ok("old=changed".into()));
    assert_eq!(change("root", put("best", "repaired")), Ok("best=secret".into()));
    assert_eq!(change("ada", KeyOp::Delete(KeyRange::one("/user/best"))), Ok("best=repaired".into()));
}

#[test]
fn one_user_gets_at_most_half_of_the_keys_sessions_and_locks() {
    let mut world = World::with(Settings { sessions: 4, locks: 4, ..Settings::default() });
    world.run_as("root", None, Command::SetPerson { name: "root".into(), role: Role::Admin });
    let write = |key: &str, value: &str| Txn { then: vec![put(key, value)], ..Txn::default() };
    let is_refused = |world: &World, user: &str| {
        let state = &world.state;
        let keys = state.check_share_of_keys(user, &write("new", "1"));
        [keys, state.check_share_of_sessions(user), state.check_share_of_locks(user)].map(|checked| checked.is_err())
    };
    let mebibyte = "x".repeat(1 << 20);
    for nth in 1..=2 {
        assert_eq!(is_refused(&world, "ada"), [false; 3]);
        world.run(Command::OpenSession { owner: "ada".into(), ttl_ms: 60_000 });
        world.run(Command::Acquire { session: SessionId(nth), name: nth.to_string() });
        for key in 0..32 {
            transact_as(&mut world, "ada", write(&format!("{nth}/{key}"), &mebibyte)).unwrap();
        }
    }
    assert_eq!(is_refused(&world, "ada"), [true; 3]);
    assert_eq!(is_refused(&world, "bob"), [false; 3]);
    assert_eq!(world.state.check_share_of_keys("ada", &write("1/0", "shorter")), Ok(()));
}
