//! Reports that cover only some of a node's jobs.

use proto::v1;
use raft_node::files::versions::sync;
use statemachine::{Command, JobId};

use super::model::{Site, node};
use super::{with_durable, world};

fn cancel(site: &mut Site) {
    site.preempt();
    site.run(Command::Cancel { job: site.job });
    site.settle();
}

/// Runs one job after the other. Each keeps its checkpoint on both nodes, and the last one still runs.
fn with_jobs(jobs: usize, rewrite_reply: fn(&mut v1::SyncCheckpointsReply)) -> Site {
    let mut site = with_durable(2, &[0]);
    site.rewrite_reply = rewrite_reply;
    for _ in 1..jobs {
        cancel(&mut site);
        site.job = site.world.submit(world::one_gpu());
        site.start(&[0]).unwrap();
        site.save();
        site.settle();
    }
    assert_eq!((site.durable, site.copies_on_disks()), (jobs as u64, 2 * jobs));
    site
}

/// Node 0's report after a notification about this job.
fn report_on(site: &mut Site, job: JobId) -> v1::SyncCheckpointsRequest {
    site.agents[0].core.request_sync_of(&[job.0]);
    site.agents[0].core.begin_sync().unwrap()
}

/// Cancels the job and resubmits it. Returns the original, under which the nodes have stored the shared copies.
fn resubmit(site: &mut Site) -> JobId {
    cancel(site);
    let mut again = world::one_gpu();
    again.spec.terms.get_or_insert_default().again_of = site.job;
    again.spec.shape.node_selector.get_or_insert_default().checkpoints = true;
    let heir = site.world.submit(again);
    std::mem::replace(&mut site.job, heir)
}

#[test]
fn the_entries_of_all_syncs_grow_in_proportion_to_the_jobs() {
    let [few, many] = [5, 50].map(|jobs| with_jobs(jobs, |_| {}).entries_sent);
    assert!(many <= 12 * few, "{few} and {many}");
}

#[test]
fn an_unanswered_partial_report_is_followed_by_a_full_one() {
    let mut site = with_jobs(3, |_| {});
    let job = site.job;
    let [lost, next] = [(); 2].map(|()| report_on(&mut site, job));
    assert_eq!((lost.copies.len(), lost.only_jobs), (1, vec![job.0]));
    assert_eq!((next.copies.len(), next.only_jobs), (3, vec![]));
}

#[test]
fn a_void_reply_to_a_partial_report_changes_nothing_and_makes_a_full_one_due() {
    let mut site = with_jobs(3, |_| {});
    let job = site.job;
    let partial = report_on(&mut site, job);
    let obsolete = partial.copies.iter().filter_map(|copy| copy.id).collect();
    site.agents[0].reply = Some((partial, v1::SyncCheckpointsReply { obsolete, ..Default::default() }));
    site.exchange(0);
    assert_eq!(site.agents[0].core.begin_sync().unwrap().copies.len(), 3);
}

#[test]
fn a_notification_without_jobs_makes_the_next_report_a_full_one() {
    let mut site = with_jobs(3, |_| {});
    let job = site.job;
    site.agents[0].core.request_sync_of(&[]);
    assert_eq!(report_on(&mut site, job).copies.len(), 3);
}

#[test]
fn a_delayed_partial_report_changes_nothing() {
    let mut site = with_jobs(3, |_| {});
    let job = site.job;
    let delayed = report_on(&mut site, job);
    site.save();
    site.settle();
    assert_eq!(sync::commands(&site.world.state, node(0), &delayed), []);
    assert_eq!((site.saved(), site.copies_on_disks()), (vec![(4, 2)], 6));
}

#[test]
fn only_a_full_report_takes_a_copy_away() {
    let mut site = with_jobs(2, |_| {});
    let job = site.job;
    let mut report = report_on(&mut site, job);
    report.copies.clear();
    assert_eq!(sync::commands(&site.world.state, node(0), &report), []);
    assert!(!sync::reply(&site.world.state, &Default::default(), node(0), &report, |_, _| None).accepts_partial);
    report.only_jobs.clear();
    assert_eq!(sync::commands(&site.world.state, node(0), &report).len(), 1);
}

#[test]
fn a_resubmitted_job_keeps_the_copies_that_are_stored_under_its_original() {
    let mut site = with_durable(2, &[0]);
    resubmit(&mut site);
    site.agents[0].core.request_sync_of(&[site.job.0]);
    site.settle_on(&[0]);
    assert_eq!(site.saved(), [(1, 2)]);
}

#[test]
fn a_shared_copy_stays_when_the_original_job_drops_it() {
    let mut site = with_durable(2, &[0]);
    let original = resubmit(&mut site);
    site.world.wait(site.world.state.files_keep_ms());
    site.settle();
    assert!(site.world.state.checkpoints.get(&original).is_none_or(|set| set.versions.is_empty()));
    assert_eq!((site.saved(), site.copies_on_disks()), (vec![(1, 2)], 2));

    // The first newer checkpoint frees the copies, although it belongs to another job than they do.
    site.start(&[0]).unwrap();
    site.save();
    site.settle();
    assert_eq!((site.saved(), site.copies_on_disks()), (vec![(2, 2)], 2));
}
