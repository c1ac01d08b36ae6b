//! Preemption as stories: which job may end which, what is kept for it, what is lost, and how often.

use crate::world::*;
use proptest::prelude::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

/// Two priorities: `high` ends what is `low`; one that is neither; and a node of four GPUs.
fn site() -> (World, NodeId) {
    let mut world = World::new();
    for (name, value, preempts, preemptible) in
        [("low", 0, false, true), ("high", 100, true, true), ("top", 200, true, false)]
    {
        let set = SetPriority {
            name: name.into(),
            create: true,
            value,
            tenants: vec![],
            preempts,
            preemptible,
            across_tenants: false,
        };
        assert!(matches!(world.run(Command::SetPriority(set)), Outcome::Done(_)));
    }
    let (node, _) = world.register(new_node("n1", 1, 4));
    (world, node)
}

fn job_in_class(class: &str, gpus: u16) -> SubmitJob {
    SubmitJob { priority_class: class.into(), ..job(on_nodes(1).gpus(gpus)) }
}

fn policy(world: &mut World, set: SetPolicy) {
    assert!(matches!(world.run(Command::SetPolicy(Box::new(set))), Outcome::Done(_)));
}

fn start(world: &mut World, node: NodeId, job: SubmitJob) -> (JobId, Token) {
    let id = world.submit(job);
    let token = world.place(id, &[node]).expect("it fits");
    world.report(node, token, PartReport::Started { port: 29_500 }).expect("a live part");
    (id, token)
}

/// Its ranks ended after the signal, and nothing is left of it.
fn drain(world: &mut World, node: NodeId, token: Token) {
    let exits = exits(0, 1, 0, ExitCause::Stopped);
    world.report(node, token, PartReport::Exited { exits, released: true }).expect("a live part");
}

#[test]
fn a_preempted_job_with_a_persistent_directory_is_not_told_that_it_lost_work() {
    let (mut world, _) = site();
    let (node, _) = world.register(RegisterNode { version: "0.6.0".into(), ..new_node("n2", 2, 4) });
    let mut persistent = job_in_class("low", 4);
    persistent.body.persist = ".".into();
    let (victim, token) = start(&mut world, node, persistent);
    let urgent = world.submit(job_in_class("high", 2));
    world.wait(9_500);
    assert!(matches!(world.preempt(urgent, &[token], &[node]), Outcome::Done(_)));
    drain(&mut world, node, token);
    let row = world.task(victim).attempts.back().unwrap();
    assert_eq!(row.text, format!("made room for job {urgent}, of priority 100 over 0"));
}

#[test]
fn preemption_reserves_the_freed_gpus_for_the_preempting_job() {
    let (mut world, node) = site();
    let (victim, token) = start(&mut world, node, job_in_class("low", 4));
    let seq = world.state.jobs.get(&victim).unwrap().value.seq;
    let urgent = world.submit(job_in_class("high", 2));
    world.wait(9_500);
    assert!(matches!(world.preempt(urgent, &[token], &[node]), Outcome::Done(_)));
    assert_eq!((world.shown(victim).as_str(), world.shown(urgent).as_str()), ("PREEMPTED", "PENDING"));
    drain(&mut world, node, token);
    let task = world.task(victim);
    assert_eq!((task.displaced, task.used.preempted, task.used.retries, &task.phase), (1, 1, 0, &Phase::Pending));
    let row = task.attempts.back().unwrap();
    assert_eq!((row.preemptor, row.lost_gpu_ms), (Some(urgent), 38_000));
    let held = "it had held 38 GPU-s, and recorded no checkpoint with Ares";
    assert_eq!(row.text, format!("made room for job {urgent}, of priority 100 over 0; {held}"));
    assert_eq!(world.state.jobs.get(&victim).unwrap().value.seq, seq);

    // The victim, like every other job, finds only what is not kept.
    assert_eq!(world.place(victim, &[node]).unwrap_err().code, Code::Claimed);
    let small = world.submit(job_in_class("low", 2));
    assert_eq!(world.place(small, &[node]).unwrap_err().code, Code::Claimed);
    let beside = world.placement(small, &[node]);
    let mine = world.state.claims.get(&TaskKey::only(urgent)).unwrap().parts[0].gpu_order.clone();
    let others: Vec<u8> = (0..4).filter(|slot| !mine.contains(slot)).collect();
    let part = PlacementPart { gpu_order: others, cores_by_numa: vec![0, 8], ..beside.parts[0].clone() };
    assert!(world.plan(vec![TaskPlacement { parts: vec![part], ..beside }])[0].is_ok());
    let mut place = world.placement(urgent, &[node]);
    place.parts[0].gpu_order = mine;
    assert!(world.plan(vec![place])[0].is_ok());
    assert!(world.state.claims.is_empty() && world.state.index.claims.is_empty());
}

#[test]
fn only_a_higher_preempting_class_can_preempt_a_preemptible_one() {
    let (mut world, node) = site();
    let cases = [
        ("low", "high", true),
        ("low", "top", true),
        ("high", "top", true),
        ("low", "low", false),
        ("high", "high", false),
        ("high", "low", false),
        ("top", "high", false),
        ("", "high", false),
        ("low", "", false),
    ];
    for (victim, preemptor, may) in cases {
        let (id, token) = start(&mut world, node, job_in_class(victim, 4));
        let waits = world.submit(job_in_class(preemptor, 4));
        let outcome = world.preempt(waits, &[token], &[node]);
        assert_eq!(matches!(outcome, Outcome::Done(_)), may, "{preemptor:?} over {victim:?}: {outcome:?}");
        assert!(may || World::code(&outcome) == Some(Code::VictimProtected), "{outcome:?}");
        world.run(Command::Cancel { job: id });
        world.run(Command::Cancel { job: waits });
        drain(&mut world, node, token);
    }
}

#[test]
fn invalid_preemptions_are_rejected_and_create_no_claim() {
    let (mut world, node) = site();
    policy(&mut world, SetPolicy { min_run_ms: Some(60_000), ..SetPolicy::default() });
    let (_, token) = start(&mut world, node, job_in_class("low", 2));
    let (_, other) = start(&mut world, node, job_in_class("low", 2));
    let urgent = world.submit(job_in_class("high", 2));
    let refused = |world: &mut World, victims: &[Token]| {
        let digest = world.state.digest();
        let outcome = world.preempt(urgent, victims, &[node]);
        assert!(world.state.claims.is_empty() && world.state.digest() != 0 && digest != 0);
        World::code(&outcome)
    };
    assert_eq!(refused(&mut world, &[token]), Some(Code::VictimProtected), "it has not run for a minute");
    world.wait(60_000);
    assert_eq!(refused(&mut world, &[token, other]), Some(Code::VictimProtected), "one could be spared");
    assert_eq!(refused(&mut world, &[token, token]), Some(Code::InvalidSpec));
    assert_eq!(refused(&mut world, &[]), Some(Code::Limit));
    policy(&mut world, SetPolicy { preemptions: Some(0), ..SetPolicy::default() });
    assert_eq!(refused(&mut world, &[token]), Some(Code::VictimProtected), "no job makes room");
    policy(&mut world, SetPolicy { preemptions: Some(1), ..SetPolicy::default() });
    assert!(matches!(world.preempt(urgent, &[token], &[node]), Outcome::Done(_)));
    assert_eq!(World::code(&world.preempt(urgent, &[other], &[node])), Some(Code::Conflict));
}

#[test]
fn a_preemption_claim_ends_on_timeout_or_when_its_job_is_cancelled_or_held() {
    for end in 0..3 {
        let (mut world, node) = site();
        let (victim, token) = start(&mut world, node, job_in_class("low", 4));
        let urgent = world.submit(job_in_class("high", 4));
        assert!(matches!(world.preempt(urgent, &[token], &[node]), Outcome::Done(_)));
        drain(&mut world, node, token);
        match end {
            // The minute of the policy, since the victim is gone.
            0 => {
                world.wait(59_999);
                assert!(!world.state.claims.is_empty());
                world.wait(1);
            }
            1 => drop(world.run(Command::Cancel { job: urgent })),
            _ => drop(world.run(Command::Hold { job: urgent })),
        }
        assert!(world.state.claims.is_empty() && world.state.index.claims.is_empty());
        assert!(world.place(victim, &[node]).is_ok());
    }
}

#[test]
fn a_gang_is_preempted_whole_but_only_the_needed_node_is_claimed() {
    let (mut world, first) = site();
    let (second, _) = world.register(new_node("n2", 2, 4));
    let gang = world.submit(SubmitJob { priority_class: "low".into(), ..job(on_nodes(2).gpus(4)) });
    let token = world.place(gang, &[first, second]).unwrap();
    let urgent = world.submit(job_in_class("high", 4));
    assert!(matches!(world.preempt(urgent, &[token], &[second]), Outcome::Done(_)));
    for node in [first, second] {
        world.report(node, token, PartReport::Released).unwrap();
    }
    assert!(world.task(gang).attempts.back().unwrap().text.ends_with("nothing was lost, it had not started"));
    let small = world.submit(job_in_class("low", 4));
    assert_eq!(world.place(small, &[second]).unwrap_err().code, Code::Claimed);
    assert!(world.place(small, &[first]).is_ok());
    assert!(world.place(urgent, &[second]).is_ok());
}

#[test]
fn work_lost_to_preemption_counts_from_the_attempts_last_checkpoint() {
    let (mut world, node) = site();
    let (victim, token) = start(&mut world, node, job_in_class("low", 4));
    world.wait(100_000);
    let record = |path: &str| Command::Checkpoint { token, path: path.into(), step: 7 };
    assert!(matches!(world.run(record("/ckpt/7")), Outcome::Done(_)));
    world.wait(5_000);
    let lease = world.state.leases.get(&token).unwrap().value.clone();
    assert_eq!(world.state.loss(&lease).gpu_ms, 20_000);
    assert_eq!(World::code(&world.run(record(""))), Some(Code::InvalidSpec));
    assert_eq!(World::code(&world.run(record(&"x".repeat(1_025)))), Some(Code::InvalidSpec));
    let urgent = world.submit(job_in_class("high", 4));
    assert!(matches!(world.preempt(urgent, &[token], &[node]), Outcome::Done(_)));
    // The victim saves a checkpoint while it stops.
    world.wait(1_000);
    assert!(matches!(world.run(record("/ckpt/8")), Outcome::Done(_)));
    drain(&mut world, node, token);
    let task = world.task(victim);
    assert_eq!(task.attempts.back().unwrap().lost_gpu_ms, 0);
    assert_eq!(task.checkpoint.as_ref().unwrap().path, "/ckpt/8");
    assert_eq!(World::code(&world.run(record("/ckpt/9"))), Some(Code::TokenStale));
    // The next attempt has recorded none yet.
    world.run(Command::Cancel { job: urgent });
    let again = world.place(victim, &[node]).unwrap();
    world.report(node, again, PartReport::Started { port: 1 }).unwrap();
    world.wait(2_000);
    let lease = world.state.leases.get(&again).unwrap().value.clone();
    assert_eq!(world.state.loss(&lease).gpu_ms, 8_000);
}

/// A tenant of this name with so many guaranteed GPUs.
fn tenant(world: &mut World, name: &str, guaranteed: u32) {
    let set = SetTenant {
        name: name.into(),
        create: true,
        guaranteed: Some([("h100".into(), guaranteed)].into()),
        ..SetTenant::default()
    };
    assert!(matches!(world.run(Command::SetTenant(Box::new(set))), Outcome::Done(_)));
}

#[test]
fn a_tenant_reclaims_its_guarantee_only_from_borrowed_gpus() {
    let (mut world, node) = site();
    tenant(&mut world, "a", 2);
    tenant(&mut world, "b", 2);
    let of = |tenant: &str, class: &str| SubmitJob { tenant: tenant.into(), ..job_in_class(class, 1) };
    let held: Vec<(JobId, Token)> = (0..4).map(|_| start(&mut world, node, of("b", ""))).collect();
    // Two of the four are borrowed.
    let own: Vec<JobId> = (0..3).map(|_| world.submit(of("a", ""))).collect();
    assert!(matches!(world.preempt(own[0], &[held[0].1], &[node]), Outcome::Done(_)));
    assert!(matches!(world.preempt(own[1], &[held[1].1], &[node]), Outcome::Done(_)));
    let third = world.preempt(own[2], &[held[2].1], &[node]);
    assert_eq!(World::code(&third), Some(Code::VictimProtected), "neither is a's: {third:?}");
    drain(&mut world, node, held[0].1);
    drain(&mut world, node, held[1].1);
    let text = &world.task(held[0].0).attempts.back().unwrap().text;
    assert!(text.contains("tenant \"a\" takes what is guaranteed to it"), "{text}");
    let token = world.place(own[0], &[node]).unwrap();
    // Not by priority either: what is guaranteed to a is a's.
    let back = world.submit(of("b", "top"));
    let refused = world.preempt(back, &[token], &[node]);
    assert_eq!(World::code(&refused), Some(Code::VictimProtected), "{refused:?}");
}

#[test]
fn a_guaranteed_job_may_preempt_a_borrower_that_is_partly_within_its_guarantee() {
    let (mut world, node) = site();
    tenant(&mut world, "a", 2);
    tenant(&mut world, "b", 2);
    let of = |tenant: &str, class: &str, gpus| SubmitJob { tenant: tenant.into(), ..job_in_class(class, gpus) };
    let (_, large) = start(&mut world, node, of("b", "low", 4));
    let urgent = world.submit(of("default", "top", 1));
    let refused = world.preempt(urgent, &[large], &[node]);
    assert_eq!(World::code(&refused), Some(Code::VictimProtected), "a priority may not: {refused:?}");
    let own = world.submit(of("a", "", 1));
    assert!(matches!(world.preempt(own, &[large], &[node]), Outcome::Done(_)));
}

#[test]
fn a_victim_cannot_preempt_the_job_that_preempted_it() {
    let (mut world, node) = site();
    tenant(&mut world, "a", 2);
    let of = |tenant: &str, class: &str, gpus| SubmitJob { tenant: tenant.into(), ..job_in_class(class, gpus) };
    let (top, token) = start(&mut world, node, of("default", "top", 1));
    let (filler, rest) = start(&mut world, node, of("default", "", 3));
    let own = world.submit(of("a", "low", 1));
    // A class that is not preemptible protects no job that borrows.
    assert!(matches!(world.preempt(own, &[token], &[node]), Outcome::Done(_)));
    drain(&mut world, node, token);
    let token = world.place(own, &[node]).unwrap();
    world.run(Command::Cancel { job: filler });
    drain(&mut world, node, rest);
    start(&mut world, node, of("a", "low", 3));
    let back = world.preempt(top, &[token], &[node]);
    assert!(format!("{back:?}").contains("this task made room for it"), "{back:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Whichever job tries to end which, and however often: no job makes room more often than it may, none ends the job
    /// that took its place, and every job that was preempted goes on.
    #[test]
    fn random_preemptions_respect_the_limit_and_are_never_mutual(
        tries in proptest::collection::vec((any::<u8>(), any::<u8>(), 0..4u8), 20..120),
    ) {
        let (mut world, node) = site();
        tenant(&mut world, "a", 2);
        policy(&mut world, SetPolicy { preemptions: Some(2), ..SetPolicy::default() });
        let mut jobs = Vec::new();
        for nth in 0..9u16 {
            let class = ["low", "high", "top"][usize::from(nth % 3)];
            let tenant = ["default", "a"][usize::from(nth / 3 % 2)];
            jobs.push(world.submit(SubmitJob { tenant: tenant.into(), ..job_in_class(class, 1 + nth % 2) }));
        }
        let mut ended_by: Vec<(JobId, JobId)> = Vec::new();
        for (job, victim, what) in tries {
            let job = jobs[usize::from(job) % jobs.len()];
            let leases: Vec<(Token, Lease)> =
                world.state.leases.iter().map(|(token, lease)| (*token, lease.value.clone())).collect();
            let Some((token, lease)) = leases.get(usize::from(victim) % leases.len().max(1)).cloned() else {
                let _ = world.place(job, &[node]);
                continue;
            };
            match what {
                0 if lease.verdict.is_some() => drain(&mut world, node, token),
                0 | 1 => drop(world.place(job, &[node])),
                _ => {
                    if let Outcome::Done(_) = world.preempt(job, &[token], &[node]) {
                        let back = (lease.task.job, job);
                        prop_assert!(!ended_by.contains(&back), "{job} ended {} back", lease.task.job);
                        ended_by.push((job, lease.task.job));
                    }
                }
            }
            for (_, task) in world.state.tasks.iter() {
                prop_assert!(task.value.displaced <= 2, "{} times", task.value.displaced);
                let goes_on = task.value.result.is_none();
                prop_assert!(goes_on);
            }
        }
    }
}

#[test]
fn preempting_within_a_tenant_frees_quota_and_claims_it() {
    let (mut world, node) = site();
    let limit_gpus = Some(Some(2));
    let set = SetTenant { name: "lab".into(), create: true, limit_gpus, ..SetTenant::default() };
    assert!(matches!(world.run(Command::SetTenant(Box::new(set))), Outcome::Done(_)));
    let of = |tenant: &str, class: &str, gpus| SubmitJob { tenant: tenant.into(), ..job_in_class(class, gpus) };
    let (empty, _) = world.register(new_node("n2", 2, 1));
    let (_, others) = start(&mut world, node, of("default", "low", 1));
    let (_, first) = start(&mut world, node, of("lab", "low", 1));
    let (_, second) = start(&mut world, node, of("lab", "low", 1));
    let urgent = world.submit(of("lab", "high", 1));
    let late = world.submit(of("lab", "low", 1));
    assert_eq!(world.place(urgent, &[node]).map_err(|no| no.code), Err(Code::Quota), "a GPU is free, the limit is not");
    assert_eq!(World::code(&world.preempt(urgent, &[others], &[node])), Some(Code::Quota), "another tenant's");
    let both = world.preempt(urgent, &[first, second], &[node]);
    assert_eq!(World::code(&both), Some(Code::VictimProtected), "one could be spared");
    assert!(matches!(world.preempt(urgent, &[first], &[node]), Outcome::Done(_)));
    drain(&mut world, node, first);
    assert_eq!(world.place(late, &[empty]).map_err(|no| no.code), Err(Code::Quota), "it is kept for the urgent one");
    assert!(world.place(urgent, &[node]).is_ok());
}

#[test]
fn a_preempted_job_fails_if_it_must_not_be_requeued() {
    let (mut world, node) = site();
    let mut once = job_in_class("low", 4);
    once.spec.terms.get_or_insert_default().no_requeue = true;
    let (victim, token) = start(&mut world, node, once);
    let urgent = world.submit(job_in_class("high", 2));
    world.wait(9_500);
    assert!(matches!(world.preempt(urgent, &[token], &[node]), Outcome::Done(_)));
    drain(&mut world, node, token);
    assert_eq!(world.shown(victim), "FAILED");
}
