//! Planted bugs in real processes: those that no simulation can show, and some that it shows, too. Each has the run that must catch it and
//! the invariants by which it must be caught. Another invariant does not count, and neither does a run that proves nothing.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{corruption, duplicate_requests, nemesis, powercut};
use crate::cluster::block_on;
use crate::cluster::network::Network;
use crate::faults::{Fault, Prerequisite};
use crate::verdict::Verdict;

/// Time within which each bug must be caught.
pub const DETECTION_TIMEOUT: Duration = Duration::from_secs(600);

/// The run that is repeated, each time with another seed.
#[derive(Clone, Copy, Debug)]
pub enum Scenario {
    /// Each run injects each of these faults once.
    Nemesis(&'static [Fault]),
    Corrupt,
    Powercut,
    Replays,
}

/// A bug, the scenario that must expose it, and the invariants that it must break.
#[derive(Clone, Copy, Debug)]
pub struct Hunt {
    pub bug: &'static str,
    how: Scenario,
    breaks: &'static [&'static str],
}

/// Without `freed_on_first_exit`: an agent starts nothing on GPUs that it still sees in use, so only the simulation can show it.
pub const ALL: [Hunt; 8] = [
    Hunt { bug: "ack_without_fsync", how: Scenario::Powercut, breaks: &["nothing_lost"] },
    Hunt { bug: "token_not_in_snapshot", how: Scenario::Corrupt, breaks: &["token_grows", "replicas_equal"] },
    Hunt { bug: "watch_skips", how: Scenario::Nemesis(&[Fault::KillReplica]), breaks: &["watch"] },
    Hunt {
        bug: "read_without_quorum",
        how: Scenario::Nemesis(&[Fault::ClientsSeeOldLeader]),
        breaks: &["clients_linearizable"],
    },
    Hunt { bug: "shim_trusts_agent", how: Scenario::Nemesis(&[Fault::FreezeAgent]), breaks: &["one_attempt_alive"] },
    Hunt { bug: "random_in_apply", how: Scenario::Nemesis(&[Fault::KillAgentAndShims]), breaks: &["replicas_equal"] },
    Hunt { bug: "fence_not_synced", how: Scenario::Nemesis(&[Fault::AgentPowerCut]), breaks: &["fence_kept"] },
    Hunt { bug: "dedup_in_leader", how: Scenario::Replays, breaks: &["request_once"] },
];

/// What the runs with one bug showed.
#[derive(Clone, Debug)]
pub struct Caught {
    /// The invariant; `None`: not caught in time.
    pub by: Option<String>,
    pub runs: u64,
    pub took: Duration,
    /// The other findings of these runs.
    pub others: Vec<String>,
}

impl Hunt {
    /// Runs until a violation begins with a name that the bug breaks. Leaves files in `out`.
    pub fn run(&self, out: &Path) -> Caught {
        let began = Instant::now();
        let mut caught = Caught { by: None, runs: 0, took: Duration::ZERO, others: Vec::new() };
        while caught.by.is_none() && began.elapsed() < DETECTION_TIMEOUT {
            caught.runs += 1;
            let verdict = self.once(caught.runs, out);
            for finding in &verdict.violations {
                match self.breaks.iter().find(|name| names(finding, name)) {
                    Some(name) if caught.by.is_none() => caught.by = Some((*name).to_owned()),
                    _ => caught.others.push(finding.clone()),
                }
            }
            caught.others.extend(verdict.empty.into_iter().chain(verdict.idle));
        }
        caught.took = began.elapsed();
        caught
    }

    fn once(&self, seed: u64, out: &Path) -> Verdict {
        let planted = Some(self.bug.to_owned());
        match self.how {
            Scenario::Corrupt => block_on(corruption::run(&corruption::Plan { times: 18, seed, planted })),
            Scenario::Powercut => block_on(powercut::run(&powercut::Plan { cuts: 5, replicas: 1, seed, planted })),
            Scenario::Replays => {
                block_on(duplicate_requests::run(&duplicate_requests::Plan { ids: 2_000, times: 10, seed, planted }))
            }
            Scenario::Nemesis(faults) => {
                let network = faults.iter().any(|fault| fault.needs() == Some(Prerequisite::Network));
                let network = if network { Network::make(&nemesis::machines(), seed).map(Some) } else { Ok(None) };
                let network: Option<Arc<Network>> = match network {
                    Ok(network) => network,
                    Err(why) => return Verdict { empty: vec![why], ..Verdict::default() },
                };
                let (faults, out) = (faults.to_vec(), out.join(self.bug));
                let (duration, pairs) = (Duration::from_secs(20), false);
                block_on(nemesis::run(&nemesis::Plan { duration, seed, faults, pairs, planted, network, out }))
            }
        }
    }
}

/// Whether a finding names the invariant. The name comes first, or after a prefix that says when it was checked.
fn names(finding: &str, invariant: &str) -> bool {
    finding.split([':', ' ']).any(|word| word == invariant)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_planted_bug_exists_in_the_product() {
        for hunt in ALL {
            let known = planted::Bug::ALL.iter().any(|bug| bug.name() == hunt.bug);
            assert!(known || hunt.bug == "ack_without_fsync", "{}", hunt.bug);
        }
    }

    #[test]
    fn invariant_names_match_only_as_whole_words() {
        assert!(names("after cut 1: nothing_lost: replica 2 lacks", "nothing_lost"));
        assert!(names("watch: watcher-0 missed", "watch"));
        assert!(!names("the watcher was lost", "watch"));
    }
}
