//! Copies are deleted on instruction, and disk use is bounded.

use gpu_agent::agent::files::versions::surplus::MAX_VERSIONS_PER_JOB;
use statemachine::Command;

use super::model::Site;
use super::with_durable;

/// Node 0 was away for so long that its copy was replaced.
fn with_surplus() -> Site {
    let mut site = with_durable(3, &[0]);
    site.set_down(0, true);
    site.world.wait(400_000);
    site.settle();
    site.set_down(0, false);
    site.sync_all();
    assert_eq!((site.saved(), site.copies_on_disks()), (vec![(1, 2)], 3));
    site
}

#[test]
fn an_empty_reply_from_the_leader_deletes_no_checkpoint_copy() {
    let mut site = with_durable(2, &[0]);
    site.rewrite_reply = |reply| *reply = Default::default();
    site.sync_all();
    assert_eq!((site.copies_on_disks(), site.agents[0].directories.len()), (2, 1));
}

#[test]
fn a_surplus_copy_is_deleted_when_superseded_or_old_or_when_the_disk_is_low() {
    let causes: [fn(&mut Site); 3] = [
        |site| site.save(),
        |site| site.world.wait(7 * 24 * 3_600_000),
        |site| site.agents.iter_mut().for_each(|agent| agent.is_low_on_space = true),
    ];
    for cause in causes {
        let mut site = with_surplus();
        cause(&mut site);
        site.settle();
        site.sync_all();
        assert_eq!((site.saved(), site.copies_on_disks()), (vec![(site.step, 2)], 2));
    }
}

#[test]
fn a_surplus_checkpoint_copy_counts_again_when_the_other_copies_are_lost() {
    let mut site = with_surplus();
    (1..3).for_each(|at| site.set_down(at, true));
    site.sync_all();
    assert_eq!(site.saved(), [(1, 1)]);
}

#[test]
fn a_report_on_another_job_omits_surplus_copies() {
    let mut site = with_surplus();
    site.agents[0].core.request_sync_of(&[site.job.0 + 1]);
    assert_eq!(site.agents[0].core.begin_sync().unwrap().copies, []);
}

#[test]
fn a_partial_report_from_a_low_disk_evicts_a_surplus_copy_unless_it_is_needed_again() {
    for (are_others_down, copies) in [(false, 0), (true, 1)] {
        let mut site = with_surplus();
        (1..3).for_each(|at| site.set_down(at, are_others_down));
        site.agents[0].is_low_on_space = true;
        site.agents[0].core.request_sync_of(&[site.job.0 + 1]);
        while site.exchange(0) {}
        assert_eq!(site.agents[0].disk.len(), copies);
    }
}

#[test]
fn disk_use_is_bounded_if_the_leader_never_marks_copies_obsolete() {
    let mut site = with_durable(2, &[0]);
    site.rewrite_reply = |reply| reply.obsolete.clear();
    for _ in 0..20 {
        site.save();
        site.settle();
    }
    assert_eq!((site.saved(), site.copies_on_disks()), (vec![(21, 2)], 2 * (1 + MAX_VERSIONS_PER_JOB)));
}

#[test]
fn checkpoint_files_are_kept_only_for_the_current_and_the_last_saving_attempt() {
    let mut site = with_durable(3, &[0]);
    let mut last_saved = site.token.0;
    for round in 1..=12 {
        site.preempt();
        site.world.wait(600_000);
        site.start(&[round % 3]).unwrap();
        if round % 4 == 0 {
            site.save();
            site.settle();
            last_saved = site.token.0;
        }
        site.sync_all();
        let kept: std::collections::BTreeSet<u64> = site.agents.iter().flat_map(|it| it.directories.clone()).collect();
        assert_eq!(kept, [last_saved, site.token.0].into(), "round {round}");
    }
    site.preempt();
    site.run(Command::Cancel { job: site.job });
    site.sync_all();
    assert!(site.agents[0].directories.contains(&last_saved));
}

#[test]
fn a_work_directory_keeps_its_files_until_their_successor_is_durable() {
    let mut site = with_durable(2, &[0]);
    site.preempt();
    site.start(&[0]).unwrap();
    site.save();
    site.settle_on(&[0]);
    assert_eq!(site.agents[0].directories.len(), 2);
    site.settle();
    assert_eq!(site.agents[0].directories, [site.token.0].into());
}
