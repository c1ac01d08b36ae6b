//! What an administrator expects of the planner's choices. Each property judges one episode, by the model alone.

use super::model::{Cluster, Job, ids};
use super::play::{Episode, Preemption, Start};
use super::scenario::GPU;

/// The error describes the violation.
pub type Check = fn(&Episode) -> Result<(), String>;

pub const PROPERTIES: [(&str, Check); 9] = [
    ("no job waits while it fits", no_job_waits_while_it_fits),
    ("no victim can be spared", no_victim_can_be_spared),
    ("borrowers and lower classes stop first", borrowers_and_lower_classes_stop_first),
    ("no victim preempts in turn needlessly", no_victim_preempts_in_turn_needlessly),
    ("a job starts if it may preempt enough", a_job_starts_if_it_may_preempt_enough),
    ("only a class or a guarantee stops a job", only_a_class_or_a_guarantee_stops_a_job),
    ("no guaranteed job stops for another tenant", no_guaranteed_job_stops_for_another_tenant),
    ("one more node keeps no job from starting", one_more_node_keeps_no_job_from_starting),
    ("shares fill used nodes first", shares_fill_used_nodes_first),
];

fn no_job_waits_while_it_fits(episode: &Episode) -> Result<(), String> {
    match episode.waiting.iter().find(|job| episode.after.can_start(job)) {
        Some(job) => Err(format!("job {} waits", job.id)),
        None => Ok(()),
    }
}

fn no_victim_can_be_spared(episode: &Episode) -> Result<(), String> {
    for Preemption { before, job, victims, .. } in &episode.preemptions {
        for spared in victims {
            let mut others = before.jobs(victims);
            others.retain(|victim| victim.id != *spared);
            if before.without(&others).can_start(job) {
                return Err(format!("job {} stops {victims:?}, but fits beside {spared}", job.id));
            }
        }
    }
    Ok(())
}

/// How many of the guarantees that have room for the job also cover the victim; 0 for a borrower.
fn shared_guarantees(cluster: &Cluster, job: &Job, victim: &Job) -> usize {
    cluster.guarantors(job).filter(|tenant| victim.held_milli() > 0 && cluster.is_in(victim, tenant)).count()
}

/// The allowed choices that would have spared this victim. Taking a tenant below its guarantee is a last resort, which
/// does not serve to spare a borrower.
fn choices_without<'a>(preemption: &'a Preemption, victim: &Job) -> Vec<Vec<&'a Job>> {
    let Preemption { before, job, victims, .. } = preemption;
    let must_keep_guarantees =
        shared_guarantees(before, job, victim) == 0 && before.keeps_guarantees(job, &before.jobs(victims));
    let mut choices = before.victim_sets(job);
    choices.retain(|set| !ids(set).contains(&victim.id));
    choices.retain(|set| !must_keep_guarantees || before.keeps_guarantees(job, set));
    choices
}

fn borrowers_and_lower_classes_stop_first(episode: &Episode) -> Result<(), String> {
    for preemption @ Preemption { before, job, victims, .. } in &episode.preemptions {
        let standing = |victim: &Job| (shared_guarantees(before, job, victim), victim.priority());
        // A gang takes its nodes one by one, so only its highest victim is sure to be the lowest possible.
        let stops_anyway = |other: &Job| job.request.nodes == 1 && victims.contains(&other.id);
        for victim in before.jobs(victims) {
            let is_lower = |set: &Vec<&Job>| set.iter().all(|it| standing(it) < standing(victim) || stops_anyway(it));
            if let Some(lower) = choices_without(preemption, victim).into_iter().find(is_lower) {
                return Err(format!("job {} stops {victims:?} instead of {:?}", job.id, ids(&lower)));
            }
        }
    }
    Ok(())
}

/// A victim may preempt in turn only if the first job could not have done with the other jobs that stop.
fn no_victim_preempts_in_turn_needlessly(episode: &Episode) -> Result<(), String> {
    let Some((first, later)) = episode.preemptions.split_first() else { return Ok(()) };
    for next in later {
        let Some(victim) = first.before.jobs(&first.victims).into_iter().find(|it| it.id == next.job.id) else {
            continue;
        };
        // The manual's exception: a job beyond a guarantee stops several jobs, and so frees room in it for one of them.
        let reclaims = next.before.guarantors(&next.job).next().is_some();
        if reclaims && first.victims.len() > 1 && shared_guarantees(&first.before, &first.job, victim) == 0 {
            continue;
        }
        let stops_anyway = |job: &&Job| first.victims.contains(&job.id) || next.victims.contains(&job.id);
        if let Some(direct) = choices_without(first, victim).iter().find(|set| set.iter().all(stops_anyway)) {
            let chain =
                format!("job {} stops {:?}, and {} stops {:?}", first.job.id, first.victims, victim.id, next.victims);
            return Err(format!("{chain}; {:?} would have been enough", ids(direct)));
        }
    }
    Ok(())
}

/// This covers a job within its guarantee, and an urgent one whose victims have high numbers of their own.
fn a_job_starts_if_it_may_preempt_enough(episode: &Episode) -> Result<(), String> {
    for job in episode.waiting.iter().filter(|job| !episode.after.can_start(job)) {
        if let Some(victims) = episode.after.victim_sets(job).first() {
            return Err(format!("job {} waits, but may stop {:?}", job.id, ids(victims)));
        }
    }
    Ok(())
}

fn only_a_class_or_a_guarantee_stops_a_job(episode: &Episode) -> Result<(), String> {
    for Preemption { before, job, victims, .. } in &episode.preemptions {
        if let Some(victim) = before.jobs(victims).iter().find(|victim| !before.has_ground(job, victim)) {
            return Err(format!("job {} has no right to stop {}", job.id, victim.id));
        }
    }
    Ok(())
}

/// A tenant falls below its guarantee only for another guarantee, and only by jobs that do not fit into the rest of it.
fn no_guaranteed_job_stops_for_another_tenant(episode: &Episode) -> Result<(), String> {
    for Preemption { before, job, victims, .. } in &episode.preemptions {
        let after = before.without(&before.jobs(victims));
        for victim in before.jobs(victims) {
            for (tenant, guaranteed_milli) in before.guarantees_against(job, victim) {
                let unused_milli = guaranteed_milli.saturating_sub(after.used_milli(tenant));
                if victim.held_milli() <= unused_milli || unused_milli > 0 && before.guarantors(job).next().is_none() {
                    return Err(format!(
                        "job {} stops {victims:?}, but {} is guaranteed {}",
                        job.id, tenant.name, victim.id
                    ));
                }
            }
        }
    }
    Ok(())
}

fn one_more_node_keeps_no_job_from_starting(episode: &Episode) -> Result<(), String> {
    match episode.starts_with_spare_node {
        Some([false, _]) if episode.has_started() => Err(format!("an idle node keeps job {} waiting", episode.job)),
        Some([_, false]) if episode.has_started() => Err(format!("a silent node keeps job {} waiting", episode.job)),
        _ => Ok(()),
    }
}

fn shares_fill_used_nodes_first(episode: &Episode) -> Result<(), String> {
    for Start { before, job } in episode.starts.iter().filter(|start| start.job.request.gpu_milli % GPU != 0) {
        let is_used = |node: &usize| before.parts_on(*node).next().is_some();
        let used_with_room = (0..before.nodes.len()).filter(is_used).find(|node| before.has_room_on(*node, job));
        if let Some(node) = used_with_room.filter(|_| !is_used(&job.parts[0].node)) {
            return Err(format!("job {} opens node {}, but fits on node {node}", job.id, job.parts[0].node));
        }
    }
    Ok(())
}
