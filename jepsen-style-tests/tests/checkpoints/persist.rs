//! The checkpoint version after an exit, and how long a finished job keeps it.

use raft_node::leader::node_needs::Kind;
use statemachine::Command;
use statemachine::command::{PartReport, RegisterNode, SetPolicy};
use statemachine::spec::JobInput;

use super::model::{Site, node};
use super::world;

/// The sequence number of the version after an exit.
pub const AFTER_EXIT: u64 = u64::MAX;
const DAY_MS: u64 = 24 * 3_600_000;

fn persisting(nodes: u8) -> Site {
    persisting_gang(nodes, &[0])
}

pub fn persisting_gang(nodes: u8, gang: &[usize]) -> Site {
    Site::with_job(nodes, gang, |job| {
        job.body.persist = "out".into();
        job.spec.shape.node_selector.get_or_insert_default().persist = true;
    })
}

pub fn running(nodes: u8, gang: &[usize]) -> Site {
    let mut site = persisting_gang(nodes, gang);
    // A gang has run only once it has passed its barrier.
    for at in gang.iter().filter(|_| gang.len() > 1) {
        site.world.report(node(*at), site.token, PartReport::Prepared { port: 1 }).unwrap();
    }
    for at in gang {
        site.world.report(node(*at), site.token, PartReport::Started { port: 1 }).unwrap();
    }
    site
}

fn finish(site: &mut Site) {
    site.run(Command::Cancel { job: site.job });
    site.world.report(node(0), site.token, PartReport::Released).unwrap();
    site.sync_all();
}

#[test]
fn a_preempted_job_waits_without_a_lease_until_its_directory_is_synced() {
    let mut site = persisting(2);
    site.preempt();
    assert!(site.world.state.leases.is_empty());
    assert!(site.needs(0).iter().any(|need| need.kind == Kind::Capture && need.delays_shutdown));
    assert_eq!(site.start(&[1]), None);
    site.sync_all();
    assert_eq!((site.holders(), site.start(&[1])), (vec![0, 1], Some(AFTER_EXIT)));
}

#[test]
fn a_failed_save_after_exit_resumes_from_the_previous_checkpoint() {
    for is_lost in [true, false] {
        let mut site = persisting(2);
        site.save();
        site.settle();
        site.preempt();
        if is_lost {
            site.lose(0);
        } else {
            site.agents[0].is_full = true;
        }
        site.sync_all();
        assert!(!site.set().warning.is_empty());
        assert_eq!(site.start(&[1]), Some(1));
    }
}

#[test]
fn after_a_restore_the_exit_of_an_earlier_attempt_does_not_displace_a_later_save() {
    // A gang's later save is known only in part until its last node has returned.
    let attempts: [(&[usize], &[usize]); 3] = [(&[0], &[1]), (&[0, 1], &[2, 3]), (&[0, 1], &[1, 2])];
    for (first_gang, second_gang) in attempts {
        for order in orders_of_four() {
            let case = format!("{first_gang:?}, then {second_gang:?}, return in the order {order:?}");
            let mut site = running(4, first_gang);
            let (backup, first_token) = (site.world.state.clone(), site.token);
            site.preempt();
            site.sync_all();
            site.start(second_gang).unwrap();
            site.save();
            site.settle();

            site.world.state = backup;
            site.run(Command::Restore { generation: 1, within_ms: 0 });
            for at in order {
                let number = at as u8 + 1;
                let registration = world::new_node(&format!("n{number}"), number, 1);
                let dead = if first_gang.contains(&at) { vec![first_token] } else { Vec::new() };
                site.world.register(RegisterNode {
                    version: vocabulary::release::PREVIOUS.into(),
                    dead,
                    ..registration
                });
                site.restart(at);
                site.settle_on(&[at]);
                assert!(site.set().versions.is_sorted_by_key(|version| version.id), "{case}");
            }
            site.sync_all();
            assert!(site.world.state.leases.is_empty(), "{case}");
            assert_eq!(site.set().durable().map(|version| version.id.token), Some(site.token), "{case}");
        }
    }
}

fn orders_of_four() -> impl Iterator<Item = [usize; 4]> {
    let sequences = (0..256).map(|digits| [digits % 4, digits / 4 % 4, digits / 16 % 4, digits / 64]);
    sequences.filter(|sequence| (0..4).all(|at| sequence.contains(&at)))
}

#[test]
fn a_checkpoint_on_shared_storage_does_not_discard_the_directory() {
    let mut site = persisting(2);
    site.save();
    site.settle();
    site.run(Command::Checkpoint { token: site.token, path: "/shared/step-2".into(), step: 2 });
    assert_eq!(site.saved(), [(1, 2)]);
}

#[test]
fn a_finished_jobs_copies_expire_with_its_results() {
    let mut site = persisting(2);
    finish(&mut site);
    let mut copies_after = |days: u64| {
        site.world.wait(days * DAY_MS);
        site.sync_all();
        site.agents.iter().map(|agent| agent.disk.len()).sum::<usize>()
    };
    assert_eq!([copies_after(29), copies_after(2)], [2, 0]);
}

#[test]
fn the_copies_of_an_input_expire_only_long_after_its_last_reader() {
    let mut site = persisting(2);
    finish(&mut site);
    let mut reader = world::one_gpu();
    reader.body.inputs = vec![JobInput { job: site.job, path: "out".into(), ..Default::default() }];
    let reader = site.world.submit(reader);
    let copies_after = |site: &mut Site, days: u64| {
        site.world.wait(days * DAY_MS);
        (0..3).for_each(|_| site.sync_all());
        site.copies_on_disks()
    };
    assert_eq!(copies_after(&mut site, 40), 2);
    site.run(Command::Cancel { job: reader });
    assert_eq!([copies_after(&mut site, 29), copies_after(&mut site, 2)], [2, 0]);
}

#[test]
fn at_level_6_the_quota_evicts_a_finished_jobs_copies_unless_they_are_an_input() {
    for is_input in [false, true] {
        let mut site = Site::with_releases(6, "0.6.0", 2, &[0], |job| job.body.persist = "out".into());
        site.run(Command::SetPolicy(SetPolicy { checkpoint_quota_mib: Some(1), ..SetPolicy::default() }.into()));
        finish(&mut site);
        let source = site.job;
        let mut next = world::one_gpu();
        next.body.persist = "out".into();
        next.body.inputs.extend(is_input.then(|| JobInput { job: source, path: "out".into(), ..Default::default() }));
        site.job = site.world.submit(next);
        site.start(&[0]).unwrap();
        site.save();
        site.settle();
        // Each version fills the quota.
        let has_version = |job| site.world.state.checkpoints.get(&job).is_some_and(|set| set.saved().next().is_some());
        assert_eq!([source, site.job].map(has_version), [is_input, !is_input]);
    }
}
