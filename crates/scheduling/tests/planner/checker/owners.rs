//! On a node that a tenant owns, its jobs start at the cost of any guest, and guests preempt nothing. `play` fails if
//! jobs never stop preempting each other, or if `apply` refuses a preemption.

use proptest::prelude::*;

use super::model::{Cluster, Job};
use super::play::{Episode, Preemption, play};
use super::scenario::scenario_with_owners;

fn owns(cluster: &Cluster, job: &Job, node: usize) -> bool {
    cluster.tenants_of(job).any(|tenant| Some(tenant.name) == cluster.nodes[node].owner)
}

fn is_guest(cluster: &Cluster, job: &Job, node: usize) -> bool {
    cluster.nodes[node].owner.is_some() && !owns(cluster, job, node)
}

fn takes_back(cluster: &Cluster, job: &Job, victim: &Job, node: usize) -> bool {
    let runs_there = victim.parts.iter().any(|part| part.node == node);
    runs_there && owns(cluster, job, node) && is_guest(cluster, victim, node) && !job.preempted_for.contains(&victim.id)
}

fn an_owner_starts(Episode { after, waiting, .. }: &Episode) -> Result<(), String> {
    // Within its limits, so that only the nodes matter.
    let unlimited = |job: &&Job| after.tenants_of(job).all(|tenant| tenant.limit_gpus.is_none());
    for job in waiting.iter().filter(unlimited) {
        let has_room_without_guests = |node: &usize| {
            let guests: Vec<&Job> = after.running.iter().filter(|it| takes_back(after, job, it, *node)).collect();
            after.without(&guests).has_room_on(*node, job)
        };
        if (0..after.nodes.len()).filter(has_room_without_guests).count() >= job.request.nodes {
            return Err(format!("job {} waits in {after:?}", job.id));
        }
    }
    Ok(())
}

fn each_victim_is_a_guest_or_stops_for_the_usual_reasons(preemption: &Preemption) -> Result<(), String> {
    let Preemption { before, job, victims, nodes } = preemption;
    for victim in before.jobs(victims) {
        if nodes.iter().any(|node| takes_back(before, job, victim, *node)) {
            continue;
        }
        if !before.has_ground(job, victim) || victim.parts.iter().all(|part| is_guest(before, job, part.node)) {
            return Err(format!("job {} has no right to stop {} in {before:?}", job.id, victim.id));
        }
    }
    Ok(())
}

proptest! {
    #[test]
    fn owners_take_back_their_nodes_and_guests_preempt_nothing_there(scenario in scenario_with_owners()) {
        for episode in play(&scenario) {
            prop_assert_eq!(an_owner_starts(&episode), Ok(()));
            for preemption in &episode.preemptions {
                prop_assert_eq!(each_victim_is_a_guest_or_stops_for_the_usual_reasons(preemption), Ok(()));
                prop_assert!(preemption.victims.iter().all(|victim| !preemption.job.preempted_for.contains(victim)));
            }
        }
    }
}
