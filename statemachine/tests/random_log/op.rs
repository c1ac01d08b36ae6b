//! What a random log is drawn from.

use proptest::prelude::*;

/// What a client may try. Small numbers pick among what exists at that time, so that most commands have an effect.
#[derive(Clone, Debug)]
pub enum Op {
    Submit {
        kind: u8,
        request: Option<u8>,
        stale: bool,
        terms: u8,
    },
    Cancel {
        pick: u8,
    },
    Steer {
        pick: u8,
        how: u8,
    },
    Place {
        picks: Vec<(u8, u8)>,
        twist: u8,
    },
    Register {
        machine: u8,
        boot: u8,
        gpus: u8,
        fate: u8,
        fence_new: bool,
        max_token: u64,
    },
    Report {
        pick: u8,
        part: u8,
        what: u8,
        code: u8,
        twist: u8,
    },
    Silent {
        pick: u8,
        part: u8,
        twist: u8,
    },
    Stall {
        pick: u8,
        kind: u8,
    },
    Due {
        pick: u8,
        limit: bool,
    },
    ConfirmDead {
        node: u8,
        all: bool,
    },
    Health {
        node: u8,
        slot: u8,
        health: u8,
        end_lease: bool,
    },
    Admin {
        node: u8,
        out: bool,
    },
    Open,
    End {
        session: u8,
    },
    Acquire {
        session: u8,
        name: u8,
    },
    Unlock {
        session: u8,
        name: u8,
    },
    Compact {
        back: u8,
    },
    Retain {
        bucket: u8,
    },
    Wild {
        token: u64,
        node: u32,
        job: u64,
        epoch: u64,
        which: u8,
    },
    Wait {
        ms: u32,
    },
    Tenant {
        name: u8,
        parent: u8,
        limit: u8,
        remove: bool,
    },
    /// This and the next one are inserted by `budgets`.
    Budget {
        tenant: u8,
        gpu_ms: u64,
    },
    Reachability {
        node: u8,
    },
    Preempt {
        pick: u8,
        victims: Vec<u8>,
        node: u8,
    },
    Idle {
        what: u8,
        pick: u8,
    },
    Service {
        what: u8,
        pick: u8,
    },
    PinImage {
        pick: u8,
        version: u8,
    },
    RemoveFiles {
        what: u8,
        pick: u8,
    },
    Files {
        what: u8,
        pick: u8,
    },
    Checkpoint {
        pick: u8,
        twist: u8,
    },
    Reserve {
        name: u8,
        nodes: u8,
        from_ms: u32,
        what: u8,
    },
    /// Gives a job other options.
    Update {
        pick: u8,
        how: u8,
        value: u8,
    },
    SetReservation {
        pick: u8,
        how: u8,
        value: u8,
    },
    /// A role of a person, or one of its tokens.
    Person {
        name: u8,
        role: u8,
        what: u8,
    },
    License {
        count: u8,
    },
    /// Reserves an upload, or confirms it if it is reserved.
    Upload {
        digest: u8,
    },
    Partition {
        name: u8,
        remove: bool,
    },
    /// Of a node that is gone for good.
    Remove {
        node: u8,
    },
    /// Days pass, and history that is over is dropped.
    Age {
        days: u8,
    },
    /// Of a client's own keys.
    Keys {
        name: u8,
        what: u8,
        session: u8,
    },
    /// Ends the entry: what follows sees its effect.
    Cut,
    /// Submits a job with a GPU share or, for a few kinds, changes who may share.
    Share {
        kind: u8,
    },
}

pub fn ops() -> impl Strategy<Value = Vec<Op>> {
    let op = prop_oneof![
        6 => (any::<u8>(), proptest::option::of(0..12u8), any::<bool>(), any::<u8>())
            .prop_map(|(kind, request, stale, terms)| Op::Submit { kind, request, stale, terms }),
        2 => any::<u8>().prop_map(|pick| Op::Cancel { pick }),
        3 => any::<u8>().prop_map(|kind| Op::Share { kind }),
        3 => (any::<u8>(), 0..4u8).prop_map(|(pick, how)| Op::Steer { pick, how }),
        8 => (proptest::collection::vec((any::<u8>(), any::<u8>()), 1..4), any::<u8>())
            .prop_map(|(picks, twist)| Op::Place { picks, twist }),
        3 => (0..3u8, 0..2u8, 0..5u8, any::<u8>(), any::<bool>(), any::<u64>()).prop_map(
            |(machine, boot, gpus, fate, fence_new, max_token)| {
                // Most agents have seen little; a few claim the impossible.
                let max_token = if max_token.is_multiple_of(31) { max_token } else { max_token % 50 };
                Op::Register { machine, boot, gpus, fate, fence_new: fence_new && fate.is_multiple_of(4), max_token }
            }
        ),
        12 => (any::<u8>(), 0..3u8, 0..8u8, any::<u8>(), any::<u8>())
            .prop_map(|(pick, part, what, code, twist)| Op::Report { pick, part, what, code, twist }),
        2 => (any::<u8>(), 0..3u8, any::<u8>()).prop_map(|(pick, part, twist)| Op::Silent { pick, part, twist }),
        1 => (any::<u8>(), any::<bool>()).prop_map(|(pick, limit)| Op::Due { pick, limit }),
        2 => (any::<u8>(), 0..6u8).prop_map(|(pick, kind)| Op::Stall { pick, kind }),
        1 => (0..4u8, any::<bool>()).prop_map(|(node, all)| Op::ConfirmDead { node, all }),
        1 => (0..4u8, 0..6u8, 0..6u8, any::<bool>())
            .prop_map(|(node, slot, health, end_lease)| Op::Health { node, slot, health, end_lease }),
        1 => (0..4u8, any::<bool>()).prop_map(|(node, out)| Op::Admin { node, out: out && node == 1 }),
        8 => (0..24u8, any::<u8>()).prop_map(|(what, pick)| Op::Idle { what, pick }),
        4 => (0..12u8, any::<u8>()).prop_map(|(what, pick)| Op::Service { what, pick }),
        3 => (any::<u8>(), any::<u8>()).prop_map(|(what, pick)| Op::RemoveFiles { what, pick }),
        10 => (any::<u8>(), any::<u8>()).prop_map(|(what, pick)| Op::Files { what, pick }),
        2 => (any::<u8>(), 0..4u8).prop_map(|(pick, version)| Op::PinImage { pick, version }),
        1 => Just(Op::Open),
        1 => (0..6u8).prop_map(|session| Op::End { session }),
        2 => (0..6u8, 0..2u8).prop_map(|(session, name)| Op::Acquire { session, name }),
        1 => (0..6u8, 0..2u8).prop_map(|(session, name)| Op::Unlock { session, name }),
        1 => any::<u8>().prop_map(|back| Op::Compact { back }),
        1 => (0..3u8).prop_map(|bucket| Op::Retain { bucket }),
        2 => (any::<u64>(), any::<u32>(), any::<u64>(), any::<u64>(), any::<u8>())
            .prop_map(|(token, node, job, epoch, which)| Op::Wild { token, node, job, epoch, which }),
        3 => (0..400_000u32).prop_map(|ms| Op::Wait { ms }),
        2 => (0..3u8, 0..4u8, any::<u8>(), any::<bool>())
            .prop_map(|(name, parent, limit, remove)| Op::Tenant { name, parent, limit, remove: remove && limit < 40 }),
        // Teams with few jobs or none, which come and go.
        2 => (3..5u8, any::<bool>()).prop_map(|(name, remove)| Op::Tenant { name, parent: 3, limit: 0, remove }),
        8 => (any::<u8>(), proptest::collection::vec(any::<u8>(), 1..3), any::<u8>())
            .prop_map(|(pick, victims, node)| Op::Preempt { pick, victims, node }),
        1 => (any::<u8>(), any::<u8>()).prop_map(|(pick, twist)| Op::Checkpoint { pick, twist }),
        8 => (0..3u8, 1..8u8, 0..100_000u32, any::<u8>())
            .prop_map(|(name, nodes, from_ms, what)| Op::Reserve { name, nodes, from_ms, what }),
        6 => any::<[u8; 3]>().prop_map(|[pick, how, value]| Op::Update { pick, how, value }),
        3 => any::<[u8; 3]>().prop_map(|[pick, how, value]| Op::SetReservation { pick, how, value }),
        2 => (0..4u8, 0..5u8, 0..5u8).prop_map(|(name, role, what)| Op::Person { name, role, what }),
        2 => (0..4u8).prop_map(|count| Op::License { count }),
        1 => (0..3u8, any::<bool>()).prop_map(|(name, remove)| Op::Partition { name, remove }),
        1 => (0..4u8).prop_map(|node| Op::Remove { node }),
        1 => (0..24u8).prop_map(|days| Op::Age { days }),
        2 => (any::<u8>(), any::<u8>(), 0..6u8).prop_map(|(name, what, session)| Op::Keys { name, what, session }),
        5 => (0..2u8).prop_map(|digest| Op::Upload { digest }),
        12 => Just(Op::Cut),
    ];
    // Two thirds of the logs begin with all nodes registered, or gangs would rarely find theirs.
    (0..3u8, any::<[u8; 3]>(), proptest::collection::vec(op, 1..160)).prop_map(|(start, fates, ops)| {
        let register =
            |(machine, fate)| Op::Register { machine, boot: 0, gpus: 4, fate, fence_new: false, max_token: 0 };
        (0..3).zip(fates).map(register).chain([Op::Cut]).filter(|_| start > 0).chain(ops).collect()
    })
}
