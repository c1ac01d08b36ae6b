//! Takes an attempt through preflight checks, prolog and gang rendezvous before it starts, and through the epilog after
//! it ends.

use std::pin::pin;
use std::sync::mpsc as blocking;
use std::time::{Duration, Instant};

use super::Agent;
use crate::agent::Error;
use crate::agent::core::part::RankState;
use crate::agent::core::{Event, Launch};
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::health::prolog_epilog::FinishedAttempt;
use crate::agent::launch::launcher::LauncherRequest;
use crate::agent::launch::rendezvous;
use crate::ipc::record::Outcome;
use crate::job::environment;
use crate::preflight::requirements::UnmetRequirement;

/// A wait for site checks that is longer than this is reported, well before the cluster's start timeout.
const SLOW_CHECKS_THRESHOLD: Duration = Duration::from_secs(10);

/// An attempt whose launch had to wait.
pub struct DelayedLaunch {
    /// (generation, index) of the desired set that asks for it.
    set: (u32, u64),
    launch: Launch,
    refusal: Option<Refusal>,
}

/// Why the node does not take an attempt.
enum Refusal {
    /// It is not ready.
    Unready(String),
    Lacks(UnmetRequirement),
}

impl Agent {
    /// Starts attempts, each as soon as this node is found to be ready for it.
    pub(super) fn launch(&mut self, set: (u32, u64), launches: Vec<Launch>) {
        let newest = launches.iter().map(|launch| launch.lease.token).max();
        self.max_token = self.max_token.max(newest.unwrap_or(0));
        let given = Instant::now();
        let mut leases = Vec::new();
        for launch in launches {
            let (lease, body) = (&launch.lease, &launch.body);
            self.attempt_log.start(&self.core, lease.token, &body.user);
            let waits = self.turnover.begins(lease, body.into());
            leases.extend((!waits).then(|| lease.clone()));
            let at = (self.core.node_id(), lease.token);
            let (turnover, sender) = (self.turnover.clone(), self.senders.held_up.clone());
            let (needs, client) = (self.needs.clone(), self.client.clone());
            let events = self.senders.events.clone();
            self.lane.handle.spawn(async move {
                let lacks = needs.refusal(&launch.body, (at, given), &client).await;
                let refusal = match lacks {
                    Some(lack) => Some(Refusal::Lacks(lack)),
                    None if waits => {
                        let mut prolog = pin!(turnover.run_prolog(&launch.lease, (&launch.body).into()));
                        let admitted = match tokio::time::timeout(SLOW_CHECKS_THRESHOLD, &mut prolog).await {
                            Ok(admitted) => admitted,
                            Err(_) => {
                                let _ = events.send(Event::SlowChecks(launch.lease.token));
                                prolog.await
                            }
                        };
                        admitted.err().map(Refusal::Unready)
                    }
                    None => None,
                };
                let _ = sender.send(DelayedLaunch { set, launch, refusal });
            });
        }
        // This thread also sends the launch requests, so they arrive after this one.
        let _ = self.orders.send(LauncherRequest::Expect { set, leases });
    }

    fn order(&self, set: (u32, u64), launches: Vec<Launch>) -> Result<(), Error> {
        match self.orders.send(LauncherRequest::Launch { set, launches }) {
            Err(blocking::SendError(LauncherRequest::Launch { launches, .. })) => Err(Error::Launcher(launches.len())),
            _ => Ok(()),
        }
    }

    /// Continues a delayed launch, once the node has accepted or refused it.
    pub(super) fn admitted(&self, held_up: DelayedLaunch) -> Result<Option<Event>, Error> {
        let DelayedLaunch { set, launch, refusal } = held_up;
        let (token, ranks) = (launch.lease.token, launch.lease.ranks as usize);
        let outcome = match (refusal, self.core.delayed_launch_deadline(token)) {
            (Some(Refusal::Lacks(lack)), _) => return Ok(Some(Event::Lacks { token, lack })),
            (Some(Refusal::Unready(why)), _) => Outcome::LaunchFailed { node_fault: true, in_vain: false, why },
            (None, _) if self.shutdown.is_some() => Outcome::NeverStarted,
            (None, Some(deadline)) => return self.order(set, vec![Launch { deadline, ..launch }]).map(|()| None),
            // The attempt was stopped meanwhile.
            (None, None) => Outcome::NeverStarted,
        };
        Ok(Some(Event::Launched { token, port: 0, ranks: vec![RankState::Ended(outcome); ranks] }))
    }

    /// Lets the ranks of a gang start, once the other nodes have reached that of rank 0.
    pub(super) fn open(&self, token: u64, nodes: u32, master: (&str, u32), server_port: u32) {
        let port = self.ports.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).take(token);
        let is_first = self.core.part(token).is_none_or(|part| part.first_rank == 0);
        let address = environment::join(master.0, master.1);
        let mut variables = environment::master(master.0, master.1);
        variables.extend(environment::server_port(server_port));
        let (shims, events, unreached) = (self.shims.clone(), self.senders.events.clone(), self.unreached.clone());
        self.lane.handle.spawn(async move {
            if is_first {
                if let Some(port) = port {
                    rendezvous::accept_peers(port, nodes.saturating_sub(1)).await;
                }
            } else {
                match rendezvous::connect_to_master(&address, true).await {
                    // The ranks do not wait for this probe, which takes seconds if a firewall drops it.
                    Ok(Some(connection)) => {
                        tokio::spawn(
                            async move { unreached.note(rendezvous::probe_other_port(connection).await.err()) },
                        );
                    }
                    Ok(None) => unreached.note(None),
                    Err(why) => {
                        tracing::warn!(token, "the machine of rank 0 can't be reached {why}");
                        unreached.note(Some(why.clone()));
                        let _ = events.send(Event::Apart { token, why });
                        return;
                    }
                }
            }
            shims.open(token, &variables);
        });
    }

    /// Starts the epilogs of attempts that ended while no agent ran, or whose checks had not passed under the previous
    /// agent.
    pub(super) fn resume_epilogs(&self, attempts: &Attempts) {
        for token in attempts.tokens().unwrap_or_default() {
            let over = match self.core.part(token) {
                Some(part) if part.is_alive() => {
                    self.turnover.adopt(token, &part.gpus);
                    None
                }
                Some(part) if !part.has_run() => None,
                Some(part) if part.share.is_some() && part.gpus.iter().any(|gpu| self.core.uses(gpu)) => {
                    Some((part.job_id, Vec::new()))
                }
                Some(part) => Some((part.job_id, part.gpus.clone())),
                None if !self.turnover.is_unchecked(token) => None,
                None => attempts.read_record(token).ok().map(|kept| (kept.live.job_id, kept.live.gpus)),
            };
            if let Some((job_id, gpus)) = over.filter(|(_, gpus)| !gpus.iter().any(|gpu| self.core.uses(gpu))) {
                self.turnover.start_epilog(
                    FinishedAttempt { token, job_id, gpus, succeeded: None },
                    Vec::new,
                    &self.lane.handle,
                );
            }
        }
    }

    /// Begins what follows the end of an attempt, if it has ended.
    pub(super) fn start_epilog(&self, token: u64) {
        let Some(part) = self.core.part(token).filter(|part| !part.is_alive()) else { return };
        if part.has_run() {
            self.uploads.finish(vec![token]);
        } else if !self.turnover.is_prepared(token) {
            return;
        }
        let over = FinishedAttempt { token, job_id: part.job_id, gpus: part.gpus.clone(), succeeded: part.succeeded() };
        let idle = || {
            let all = self.facts.gpus.iter().map(|gpu| gpu.uuid.clone());
            all.filter(|gpu| !self.core.uses(gpu)).collect()
        };
        self.turnover.start_epilog(over, idle, &self.lane.handle);
    }
}
