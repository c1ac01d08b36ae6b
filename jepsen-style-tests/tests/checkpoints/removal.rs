//! What `ares rm` does to the copies on the nodes, and to those that a resubmission shares.

use statemachine::command::{Code, PartReport, RemoveFiles};
use statemachine::{Command, JobId, TenantId};

use super::model::{Site, node};
use super::persist::{AFTER_EXIT, persisting_gang};
use super::world::{self, World};

fn remove(site: &mut Site, subject: JobId, path: &str) -> Option<Code> {
    let (jobs, paths) = (vec![(subject, subject)], vec![path.to_owned()]);
    let owner = site.world.state.checkpoints.get(&subject).unwrap().user.clone();
    let remove = RemoveFiles { subject, jobs, paths, owner: owner.clone(), tenant: TenantId(0) };
    World::code(&site.world.run_as(&owner, None, Command::RemoveFiles(remove.into())))
}

/// Its directory has not been captured yet.
fn just_ended() -> Site {
    let mut site = persisting_gang(3, &[0]);
    site.world.report(node(0), site.token, PartReport::Started { port: 1 }).unwrap();
    site.run(Command::Cancel { job: site.job });
    site.world.report(node(0), site.token, PartReport::Released).unwrap();
    site.reconcile();
    site
}

fn resubmit(site: &mut Site) -> JobId {
    let mut job = world::job(world::on_nodes(1).gpus(1));
    job.body.persist = "out".into();
    job.spec.terms.get_or_insert_default().again_of = site.job;
    job.spec.shape.node_selector.get_or_insert_default().checkpoints = true;
    site.world.submit(job)
}

#[test]
fn a_removal_deletes_all_copies_also_on_a_node_that_returns() {
    for path in [".", "out"] {
        let mut site = just_ended();
        site.sync_all();
        let (job, away) = (site.job, site.holders()[1]);
        site.set_down(away, true);
        assert_eq!(remove(&mut site, job, path), None);
        site.sync_all();
        assert_eq!(site.copies_on_disks(), 1);
        site.set_down(away, false);
        site.sync_all();
        assert_eq!(site.copies_on_disks(), 0);
    }
}

#[test]
fn a_removal_ends_every_need_of_the_jobs_nodes() {
    // The capture is pending, has failed, or has left a single copy.
    for full in [None, Some(vec![0]), Some(vec![1, 2])] {
        let mut site = just_ended();
        if let Some(full) = full {
            full.into_iter().for_each(|at| site.agents[at].is_full = true);
            site.sync_all();
        }
        assert!(!site.needs(0).is_empty());
        let job = site.job;
        assert_eq!(remove(&mut site, job, "."), None);
        site.sync_all();
        assert_eq!(([0, 1, 2].map(|at| site.needs(at).len()), site.copies_on_disks()), ([0; 3], 0));
    }
}

#[test]
fn a_resubmission_keeps_the_copies_that_it_shares() {
    for path in [".", "out", "out/a"] {
        let mut site = just_ended();
        site.sync_all();
        let (original, heir) = (site.job, resubmit(&mut site));
        assert_eq!(remove(&mut site, original, path), None);
        site.job = heir;
        (0..2).for_each(|_| site.sync_all());
        assert_eq!((site.copies_on_disks(), site.start(&[2])), (2, Some(AFTER_EXIT)));
        assert!(site.set().versions.iter().all(|version| version.removed.is_empty()));
    }
}

#[test]
fn files_that_are_still_being_saved_for_a_resubmission_are_in_use() {
    let mut site = just_ended();
    let (original, _) = (site.job, resubmit(&mut site));
    assert_eq!(remove(&mut site, original, "."), Some(Code::Conflict));
    site.sync_all();
    assert_eq!(remove(&mut site, original, "."), None);
}

#[test]
fn a_later_resubmission_is_told_to_omit_a_removed_path() {
    let mut site = just_ended();
    let original = site.job;
    assert_eq!(remove(&mut site, original, "out/a"), None);
    site.sync_all();
    site.job = resubmit(&mut site);
    site.sync_all();
    assert_eq!(site.start(&[2]), Some(AFTER_EXIT));
    assert!(site.exchange(2));
    assert_eq!(site.agents[2].reply.as_ref().unwrap().1.restores[0].removed_paths, ["out/a"]);
}
