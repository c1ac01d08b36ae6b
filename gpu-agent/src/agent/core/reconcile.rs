//! Compares what the leader wants with what runs here: a pure function of the whole desired set and the whole actual
//! state. It is called again after every change, so a step that was not possible yet is found again.

use std::collections::BTreeMap;

use proto::gpu_share::MILLI_PER_GPU;
use proto::v1::DesiredLease;

use super::part::{Part, RankState, SIGKILL};
use crate::shim::state_machine::SIGTERM;

/// The verdict that sends a job back to the queue.
const PREEMPTED: &str = "PREEMPTED";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Prepare the attempt, or start it at once if the barrier is open. One with an image gets its container first.
    Launch { token: u64, open: bool },
    /// The barrier opened.
    Open { token: u64 },
    /// Send the signal, and SIGKILL after the grace.
    Stop { token: u64, signal: u8, grace_ms: u64 },
    /// The job's time limit has changed; 0 = none.
    Limit { token: u64, limit_ms: u64 },
    /// The leader's message for the job's output has changed.
    Notice { token: u64, text: String },
    /// The attempt is to end and never started here, so its GPUs are free at once. Its container may be under way.
    Decline { token: u64 },
}

/// `desired`: the newest set; `actual`: every attempt that is alive here or whose end is not acknowledged; `ended`: the
/// settled ones, which never start again.
pub fn reconcile(desired: &[DesiredLease], actual: &BTreeMap<u64, Part>, ended: impl Fn(u64) -> bool) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut wanted: Vec<u64> = desired.iter().map(|lease| lease.token).collect();
    wanted.sort_unstable();
    for (token, part) in actual {
        if wanted.binary_search(token).is_err() {
            stop(&mut steps, *token, part, (SIGTERM, part.grace_ms));
        }
    }
    let mut new_shares = Vec::new();
    for lease in desired {
        let token = lease.token;
        // Before a stop, whose reason it may be.
        if actual.get(&token).is_some_and(|part| has_new_notice(lease, part)) {
            steps.push(Step::Notice { token, text: lease.notice.clone() });
        }
        match actual.get(&token) {
            Some(part) if lease.kill => stop(&mut steps, token, part, (SIGKILL, 0)),
            Some(part) if !lease.stop.is_empty() => {
                stop(&mut steps, token, part, (signal_of(lease), lease.kill_grace_ms));
            }
            Some(part) if part.is_preparing() => {
                steps.extend(part.is_prepared.then(|| Step::Launch { token, open: is_open(lease) }));
            }
            Some(part) if part.ranks.contains(&RankState::Vanished) || part.failure().is_some() => {
                stop(&mut steps, token, part, (SIGTERM, part.grace_ms));
            }
            Some(part) => {
                let is_there = part.is_alive() && !part.ranks.contains(&RankState::Launching);
                if is_there && part.limit_ms != Some(lease.limit_ms) {
                    steps.push(Step::Limit { token, limit_ms: lease.limit_ms });
                }
                if lease.go && !part.open && part.ranks.contains(&RankState::Waiting) {
                    steps.push(Step::Open { token });
                }
            }
            None if ended(token) => {}
            None if !lease.stop.is_empty() => steps.push(Step::Decline { token }),
            None if gpu_in_use(lease, actual, &new_shares) => {}
            None => {
                new_shares.extend((lease.gpu_share_milli > 0).then_some(lease));
                steps.push(Step::Launch { token, open: is_open(lease) });
            }
        }
    }
    steps
}

fn has_new_notice(lease: &DesiredLease, part: &Part) -> bool {
    let is_there = !part.is_preparing() && part.is_alive() && !part.ranks.contains(&RankState::Launching);
    // A stopping attempt needs no withdrawal of an earlier notice.
    is_there && part.notice != lease.notice && (lease.stop.is_empty() || !lease.notice.is_empty())
}

/// Whether no barrier holds the ranks up.
fn is_open(lease: &DesiredLease) -> bool {
    lease.nodes == 1 || lease.go
}

/// Stops a part once; only a kill or a shorter grace period may follow. If its shims are still starting, the stop
/// follows when they are there.
fn stop(steps: &mut Vec<Step>, token: u64, part: &Part, (signal, grace_ms): (u8, u64)) {
    let is_sent = if signal == SIGKILL { part.killed } else { part.stopping && part.stop_grace_ms <= grace_ms };
    if part.is_preparing() {
        steps.push(Step::Decline { token });
    } else if part.is_alive() && !is_sent && !part.ranks.contains(&RankState::Launching) {
        steps.push(Step::Stop { token, signal, grace_ms });
    }
}

/// A preempted job gets its checkpoint signal, if it requested one.
fn signal_of(lease: &DesiredLease) -> u8 {
    match u8::try_from(lease.checkpoint_signal) {
        Ok(signal) if signal > 0 && lease.stop == PREEMPTED => signal,
        _ => SIGTERM,
    }
}

/// Whether a GPU has no room for the lease beside the live parts and the shares that are about to start.
fn gpu_in_use(lease: &DesiredLease, actual: &BTreeMap<u64, Part>, new_shares: &[&DesiredLease]) -> bool {
    let needed = if lease.gpu_share_milli == 0 { MILLI_PER_GPU } else { lease.gpu_share_milli };
    lease.gpu_uuids.iter().any(|gpu| {
        let live = actual.values().filter(|part| part.has(gpu) && part.is_alive());
        let held = live.map(|part| part.share.map_or(MILLI_PER_GPU, |share| share.milli));
        let starting = new_shares.iter().filter(|new| new.gpu_uuids.contains(gpu)).map(|new| new.gpu_share_milli);
        held.chain(starting).fold(needed, u32::saturating_add) > MILLI_PER_GPU
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::core::part::{Container, ContainerRoot};
    use crate::ipc::record::{Outcome, Pid};

    fn lease(token: u64) -> DesiredLease {
        DesiredLease { token, ranks: 1, nodes: 1, go: true, ttl_ms: 40_000, kill_grace_ms: 7, ..Default::default() }
    }

    fn gang(token: u64, go: bool) -> DesiredLease {
        DesiredLease { nodes: 2, go, ..lease(token) }
    }

    fn with(lease: &DesiredLease, rank: RankState) -> BTreeMap<u64, Part> {
        BTreeMap::from([(lease.token, Part::new(lease, rank))])
    }

    fn never(_: u64) -> bool {
        false
    }

    #[test]
    fn a_new_lease_is_launched_and_a_known_one_is_not() {
        let want = [lease(1)];
        assert_eq!(reconcile(&want, &BTreeMap::new(), never), vec![Step::Launch { token: 1, open: true }]);
        assert_eq!(reconcile(&want, &with(&want[0], RankState::Launching), never), vec![]);
        assert_eq!(reconcile(&want, &with(&want[0], RankState::Started), never), vec![]);
    }

    #[test]
    fn an_attempt_that_already_ended_is_not_relaunched() {
        assert_eq!(reconcile(&[lease(1)], &BTreeMap::new(), |token| token == 1), vec![]);
    }

    #[test]
    fn a_multi_node_gang_is_launched_once_and_its_barrier_opened_once() {
        let mut actual = BTreeMap::new();
        assert_eq!(reconcile(&[gang(1, false)], &actual, never), vec![Step::Launch { token: 1, open: false }]);
        actual = with(&gang(1, false), RankState::Waiting);
        assert_eq!(reconcile(&[gang(1, false)], &actual, never), vec![]);
        assert_eq!(reconcile(&[gang(1, true)], &actual, never), vec![Step::Open { token: 1 }]);
        actual.get_mut(&1).unwrap().open = true;
        assert_eq!(reconcile(&[gang(1, true)], &actual, never), vec![]);
    }

    #[test]
    fn a_container_attempt_is_launched_when_ready_or_declined_if_unwanted() {
        let want = [lease(1)];
        let mut actual = with(&want[0], RankState::Preparing);
        assert_eq!(reconcile(&want, &actual, never), vec![]);
        assert_eq!(reconcile(&[], &actual, never), vec![Step::Decline { token: 1 }]);
        let root = ContainerRoot { holder: Pid { number: 7, start: 1 }, env: BTreeMap::new() };
        actual.get_mut(&1).unwrap().update_container(Container::Made(root));
        assert_eq!(reconcile(&want, &actual, never), vec![Step::Launch { token: 1, open: true }]);
        let over = [DesiredLease { stop: "CANCELLED".into(), ..lease(1) }];
        assert_eq!(reconcile(&over, &actual, never), vec![Step::Decline { token: 1 }]);
    }

    #[test]
    fn a_changed_time_limit_is_sent_once_the_shims_exist() {
        let old = lease(1);
        let new = [DesiredLease { limit_ms: 9_000, ..lease(1) }];
        assert_eq!(reconcile(&new, &with(&old, RankState::Launching), never), vec![]);
        let mut actual = with(&old, RankState::Started);
        assert_eq!(reconcile(&new, &actual, never), vec![Step::Limit { token: 1, limit_ms: 9_000 }]);
        actual.get_mut(&1).unwrap().limit_ms = Some(9_000);
        assert_eq!(reconcile(&new, &actual, never), vec![]);
    }

    #[test]
    fn an_attempt_missing_from_the_desired_set_is_stopped_once() {
        let mut actual = with(&lease(1), RankState::Started);
        assert_eq!(reconcile(&[], &actual, never), vec![Step::Stop { token: 1, signal: 15, grace_ms: 7 }]);
        actual.get_mut(&1).unwrap().stopping = true;
        assert_eq!(reconcile(&[], &actual, never), vec![]);
    }

    #[test]
    fn only_a_shorter_grace_period_repeats_a_stop() {
        let want = [DesiredLease { stop: "CANCELLED".into(), ..lease(1) }];
        let mut actual = with(&want[0], RankState::Started);
        for (sent_ms, steps) in [(8, vec![Step::Stop { token: 1, signal: 15, grace_ms: 7 }]), (7, vec![]), (6, vec![])]
        {
            let part = actual.get_mut(&1).unwrap();
            (part.stopping, part.stop_grace_ms) = (true, sent_ms);
            assert_eq!(reconcile(&want, &actual, never), steps);
        }
    }

    #[test]
    fn a_kill_after_a_stop_is_sent_once() {
        let want = [DesiredLease { stop: "PREEMPTED".into(), kill: true, ..lease(1) }];
        let mut actual = with(&want[0], RankState::Started);
        actual.get_mut(&1).unwrap().stopping = true;
        assert_eq!(reconcile(&want, &actual, never), vec![Step::Stop { token: 1, signal: 9, grace_ms: 0 }]);
        actual.get_mut(&1).unwrap().killed = true;
        assert_eq!(reconcile(&want, &actual, never), vec![]);
    }

    #[test]
    fn only_a_preemption_uses_the_checkpoint_signal() {
        for (stop, signal) in [("PREEMPTED", 10), ("CANCELLED", 15), ("LOST", 15)] {
            let want = [DesiredLease { stop: stop.into(), checkpoint_signal: 10, ..lease(1) }];
            let steps = reconcile(&want, &with(&want[0], RankState::Started), never);
            assert_eq!(steps, vec![Step::Stop { token: 1, signal, grace_ms: 7 }], "{stop}");
        }
    }

    #[test]
    fn a_stop_is_deferred_until_the_shims_exist() {
        let want = [DesiredLease { stop: "CANCELLED".into(), ..lease(1) }];
        assert_eq!(reconcile(&want, &with(&want[0], RankState::Launching), never), vec![]);
        assert_eq!(
            reconcile(&want, &with(&want[0], RankState::Started), never),
            vec![Step::Stop { token: 1, signal: 15, grace_ms: 7 }]
        );
    }

    #[test]
    fn a_lease_cancelled_before_its_launch_is_declined() {
        let want = [DesiredLease { stop: "CANCELLED".into(), ..lease(1) }];
        assert_eq!(reconcile(&want, &BTreeMap::new(), never), vec![Step::Decline { token: 1 }]);
    }

    #[test]
    fn a_gpu_is_not_given_to_a_second_attempt_while_the_first_lives() {
        let old = DesiredLease { gpu_uuids: vec!["GPU-a".into()], ..lease(1) };
        let new = DesiredLease { gpu_uuids: vec!["GPU-a".into()], ..lease(2) };
        let mut actual = with(&old, RankState::Started);
        assert_eq!(
            reconcile(std::slice::from_ref(&new), &actual, never),
            vec![Step::Stop { token: 1, signal: 15, grace_ms: 7 }]
        );
        actual.get_mut(&1).unwrap().ranks[0] = RankState::Ended(Outcome::NeverStarted);
        assert_eq!(reconcile(&[new], &actual, never), vec![Step::Launch { token: 2, open: true }]);
    }

    #[test]
    fn a_vanished_shim_stops_the_other_ranks() {
        let want = [DesiredLease { ranks: 2, ..lease(1) }];
        let mut actual = with(&want[0], RankState::Started);
        actual.get_mut(&1).unwrap().ranks[0] = RankState::Vanished;
        assert_eq!(reconcile(&want, &actual, never), vec![Step::Stop { token: 1, signal: 15, grace_ms: 7 }]);
    }

    #[test]
    fn a_lease_waits_until_a_stale_one_leaves_room_on_its_gpu() {
        let on_gpu =
            |token, gpu_share_milli| DesiredLease { gpu_uuids: vec!["g".into()], gpu_share_milli, ..lease(token) };
        for (stale, wanted, expected) in [(500, [250, 250], 2), (500, [500, 500], 1), (0, [1, 1], 0), (1, [0, 0], 0)] {
            let desired = [on_gpu(2, wanted[0]), on_gpu(3, wanted[1])];
            let steps = reconcile(&desired, &with(&on_gpu(1, stale), RankState::Started), never);
            let launches = steps.iter().filter(|step| matches!(step, Step::Launch { .. })).count();
            assert_eq!(launches, expected, "{wanted:?} beside {stale}");
        }
    }
}
