//! A node that is briefly silent has lost nothing, so a job waits for its files.

use jepsen_style_tests::sim::random::Rng;
use raft_node::files::versions::persist::copies_to_fetch;
use raft_node::leader::node_needs::Kind;
use statemachine::command::{LaunchFault, PartReport};
use statemachine::record::FenceStatus;
use statemachine::{Command, TaskKey};

use super::model::{SILENCE_TIMEOUT_MS, Site, node};
use super::persist::{AFTER_EXIT, running};
use super::with_durable;

/// A job with `--persist` on three nodes, whose first save has two copies.
fn after_first_save(gang: &[usize]) -> Site {
    let mut site = running(3, gang);
    site.save();
    site.settle();
    site
}

fn report_exit(site: &mut Site, at: usize) {
    site.world.report(node(at), site.token, PartReport::Released).unwrap();
}

fn has_need(site: &Site, at: usize, kind: Kind) -> bool {
    site.needs(at).iter().any(|need| need.kind == kind)
}

/// The sequence numbers of the copies that `ares fetch` is offered: as they are, and only with `--allow-stale`.
fn offered_copies(site: &Site) -> [Vec<u64>; 2] {
    let state = &site.world.state;
    let attempts: Vec<_> = state.tasks.get(&TaskKey::only(site.job)).unwrap().value.attempts.iter().collect();
    let copies = copies_to_fetch(state, site.job, &site.set(), &attempts);
    [copies.current, copies.stale].map(|copies| copies.iter().map(|copy| copy.shard.unwrap().sequence).collect())
}

/// Nodes fall silent and return at random before the exit, during the capture and during the copy. An exit may be
/// reported before its node's return is recorded. The planner tries to restart the job at every step.
fn resume_after_short_outages(seed: u64) -> Option<u64> {
    let (mut rng, width) = (Rng::new(seed, 0), 1 + seed as usize % 2);
    let (gang, next_gang) = (&[0, 1][..width], &[2, 1][..width]);
    let mut site = after_first_save(gang);
    site.run(Command::Requeue { job: site.job });
    let mut unreported = gang.to_vec();
    // All steps together take less time than a job waits.
    for _ in 0..SILENCE_TIMEOUT_MS / 2_000 {
        let at = rng.below(3) as usize;
        match rng.below(20) {
            0..2 => site.set_down(at, true),
            2..4 => site.set_down(at, false),
            4..6 => unreported.pop().into_iter().for_each(|at| report_exit(&mut site, at)),
            6 => site.agents[at].core.request_sync(),
            _ if site.agents[at].is_down => {}
            7 => site.restart(at),
            8..12 => _ = site.work(at),
            _ => _ = site.exchange(at),
        }
        site.world.wait(1_000);
        site.reconcile();
        if let Some(resumed_from) = site.start(next_gang) {
            return Some(resumed_from);
        }
    }
    unreported.into_iter().for_each(|at| report_exit(&mut site, at));
    (0..3).for_each(|at| site.set_down(at, false));
    site.sync_all();
    site.start(next_gang)
}

#[test]
fn short_outages_around_an_exit_lose_no_save() {
    for seed in 0..32 {
        assert_eq!(resume_after_short_outages(seed), Some(AFTER_EXIT), "seed {seed}");
    }
}

#[test]
fn the_wait_for_a_silent_node_ends_when_it_is_confirmed_dead_fenced_removed_or_silent_for_long() {
    let ends: [fn(&mut Site); 4] = [
        |site| site.run(Command::ConfirmDead { node: node(0), token: None }),
        |site| {
            let known = &site.world.state.nodes.get(&node(0)).unwrap().value;
            let (boot_id, status) = (known.boot_id, FenceStatus::Fenced { epoch: known.epoch });
            site.run(Command::RecordFencing { node: node(0), boot_id, status });
        },
        |site| site.run(Command::RemoveNode { node: node(0) }),
        |site| site.world.wait(2_000),
    ];
    for (case, end_wait) in ends.into_iter().enumerate() {
        for is_captured in [false, true] {
            let mut site = after_first_save(&[0]);
            site.preempt();
            if is_captured {
                site.agents[0].core.request_sync();
                site.settle_on(&[0]);
            }
            site.set_down(0, true);
            site.world.wait(SILENCE_TIMEOUT_MS - 1_000);
            site.sync_all();
            let (nodes, _) = site.world.state.awaited_files(site.job).expect("the job waits");
            assert_eq!((Vec::from_iter(nodes), site.start(&[1])), (vec![node(0)], None), "case {case}");
            end_wait(&mut site);
            site.sync_all();
            assert_eq!(site.start(&[1]), Some(1), "case {case}, captured: {is_captured}");
        }
    }
}

#[test]
fn a_node_that_reports_an_exit_after_a_long_outage_is_waited_for() {
    let mut site = after_first_save(&[0]);
    site.lose(0);
    site.preempt();
    site.reconcile();
    site.set_down(0, false);
    site.sync_all();
    assert_eq!(site.start(&[1]), Some(AFTER_EXIT));
}

#[test]
fn a_confirmation_of_death_does_not_outlast_the_outage() {
    let mut site = after_first_save(&[0]);
    let bystander = (1..3).find(|at| !site.holders().contains(at)).unwrap();
    site.set_down(bystander, true);
    site.run(Command::ConfirmDead { node: node(bystander), token: None });
    site.set_down(bystander, false);
    site.preempt();
    site.sync_all();
    site.start(&[bystander]).unwrap();
    site.preempt();
    site.set_down(bystander, true);
    assert_eq!(site.start(&[0]), None);
}

/// The cluster notices a silent node only after some seconds, and restores from it fail meanwhile.
#[test]
fn restores_that_failed_before_an_outage_ended_cause_no_fallback() {
    let mut site = with_durable(2, &[0]);
    site.save();
    site.settle_on(&[0]);
    site.preempt();
    for _ in 0..3 {
        assert_eq!(site.start(&[1]), Some(2));
        let why = "cannot restore the checkpoint: no route".into();
        let failed = PartReport::LaunchFailed { fault: LaunchFault::Node, why, in_vain: false };
        site.world.report(node(1), site.token, failed).unwrap();
        report_exit(&mut site, 1);
        site.world.wait(600_000);
    }
    site.set_down(0, true);
    assert_eq!(site.start(&[1]), None);
    site.set_down(0, false);
    assert_eq!(site.start(&[1]), Some(2));
}

#[test]
fn final_files_without_a_copy_keep_their_node_and_make_earlier_copies_stale() {
    for has_earlier_save in [false, true] {
        let mut site = if has_earlier_save { after_first_save(&[0]) } else { running(3, &[0]) };
        site.run(Command::Cancel { job: site.job });
        report_exit(&mut site, 0);
        site.agents[0].is_full = true;
        site.sync_all();
        assert!(has_need(&site, 0, Kind::FinalFiles) && !has_need(&site, 1, Kind::FinalFiles));
        assert!(offered_copies(&site).iter().all(Vec::is_empty), "the node itself serves them");

        site.set_down(0, true);
        site.run(Command::RemoveNode { node: node(0) });
        site.sync_all();
        assert_eq!(offered_copies(&site), [vec![], Vec::<u64>::from_iter(has_earlier_save.then_some(1))]);
    }
}

#[test]
fn final_files_keep_their_node_until_another_has_a_copy() {
    let mut site = running(2, &[0]);
    site.set_down(1, true);
    site.run(Command::Cancel { job: site.job });
    report_exit(&mut site, 0);
    site.sync_all();
    assert!(has_need(&site, 0, Kind::Checkpoint));
    site.set_down(1, false);
    site.sync_all();
    assert_eq!(site.needs(0), []);
    site.set_down(0, true);
    assert_eq!(offered_copies(&site), [vec![AFTER_EXIT], vec![]]);
}

#[test]
fn final_files_without_a_copy_expire_with_the_results() {
    const DAY_MS: u64 = 24 * 3_600_000;
    let mut site = running(2, &[0]);
    site.run(Command::Cancel { job: site.job });
    report_exit(&mut site, 0);
    site.agents[0].is_full = true;
    site.sync_all();
    let mut is_needed_after = |days: u64| {
        site.world.wait(days * DAY_MS);
        (0..3).for_each(|_| site.sync_all());
        has_need(&site, 0, Kind::FinalFiles)
    };
    assert_eq!([is_needed_after(29), is_needed_after(2)], [true, false]);
}

/// The node of such an attempt is asked for a capture, since a start may go unreported, and has nothing to give.
#[test]
fn an_attempt_that_is_cancelled_before_its_start_leaves_the_final_files_final() {
    let mut site = after_first_save(&[0]);
    site.preempt();
    site.sync_all();
    let bystander = (1..3).find(|at| !site.holders().contains(at)).unwrap();
    site.start(&[bystander]).unwrap();
    site.run(Command::Cancel { job: site.job });
    report_exit(&mut site, bystander);
    site.agents[bystander].is_full = true;
    site.sync_all();
    assert_eq!((offered_copies(&site), site.needs(bystander)), ([vec![AFTER_EXIT], vec![]], vec![]));
}
