//! A random world, in which no attempt may start twice or outlive its last acknowledgement.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proto::v1;

use super::{ack, body, desired_of, ended, lease, registered};
use crate::agent::core::part::{Container, ContainerRoot, RankState};
use crate::agent::core::{Action, Core, Event};
use crate::ipc::record::{Failure, Pid};

/// A world of one agent. The leader grants and ends leases, and acknowledges late or not at all; shims start, end and
/// vanish; calls fail. Every third job has an image.
#[derive(Default)]
struct World {
    now: u64,
    epoch: u64,
    index: u64,
    token: u64,
    leases: Vec<v1::DesiredLease>,
    /// (epoch, number, sent)
    beats: Vec<(u64, u64, u64)>,
    started: BTreeSet<u64>,
    /// Attempts whose containers are made.
    contained: BTreeSet<u64>,
    /// By token: the deadline of its live shim.
    alive: BTreeMap<u64, u64>,
    /// By token: the latest deadline that acknowledgements allow.
    allowed: BTreeMap<u64, u64>,
    pending_events: Vec<Event>,
    reports: Vec<usize>,
    registering: bool,
}

fn any_body(job: u64) -> v1::JobBody {
    v1::JobBody { image: if job.is_multiple_of(3) { "debian:12".into() } else { String::new() }, ..body(job) }
}

fn is_of(event: &Event, of: u64) -> bool {
    matches!(event, Event::Launched { token, .. } | Event::Rank { token, .. } if *token == of)
}

impl World {
    fn act(&mut self, actions: Vec<Action>) -> Result<(), TestCaseError> {
        for action in actions {
            match action {
                Action::Register(listing) => {
                    self.registering = true;
                    for token in listing.dead {
                        prop_assert!(!self.alive.contains_key(&token), "said dead, but alive");
                    }
                    for part in listing.running {
                        let known = self.started.contains(&part.token) || self.contained.contains(&part.token);
                        prop_assert!(known, "said running, but never started");
                    }
                }
                Action::Heartbeat { number, tokens } => {
                    for token in tokens {
                        let is_contained = self.contained.contains(&token) && !self.started.contains(&token);
                        let known = is_contained
                            || self.alive.contains_key(&token)
                            || self.pending_events.iter().any(|event| is_of(event, token));
                        prop_assert!(known, "token {token} is asked for, but gone");
                    }
                    self.beats.push((self.epoch, number, self.now));
                }
                Action::Fetch(jobs) => {
                    self.pending_events.push(Event::Bodies(jobs.into_iter().map(any_body).collect()))
                }
                Action::Contain { token, .. } => {
                    prop_assert!(self.contained.insert(token), "token {token} has two containers");
                    let made = match token.is_multiple_of(2) {
                        true => Container::Failed(Failure::node_fault("no room".into())),
                        false => {
                            Container::Made(ContainerRoot { holder: Pid { number: 7, start: 1 }, env: BTreeMap::new() })
                        }
                    };
                    let events = [Container::Fetching, made].map(|container| Event::Container { token, container });
                    self.pending_events.extend(events);
                }
                Action::Launch { launches, .. } => {
                    for launch in launches {
                        let token = launch.lease.token;
                        prop_assert!(self.started.insert(token), "token {token} started twice");
                        prop_assert_eq!(launch.root.is_some(), !launch.body.image.is_empty());
                        prop_assert!(launch.deadline > self.now + 1_000, "started with less than its grace");
                        let allowed = self.allowed.get(&0).copied().unwrap_or(0);
                        prop_assert!(launch.deadline <= allowed, "{} > {allowed}", launch.deadline);
                        self.alive.insert(token, launch.deadline);
                        self.allowed.insert(token, launch.deadline);
                        let ranks = vec![RankState::Started];
                        self.pending_events.push(Event::Launched { token, port: 1, ranks });
                    }
                }
                Action::Extend { token, deadline } => {
                    prop_assert!(deadline <= self.allowed.get(&token).copied().unwrap_or(0), "extended too far");
                    if let Some(at) = self.alive.get_mut(&token) {
                        *at = deadline.max(*at);
                    }
                }
                Action::Notice { token, .. } | Action::Limit { token, .. } => {
                    prop_assert!(self.alive.contains_key(&token), "token {token} got a limit, but is gone");
                }
                Action::Stop { token, .. } => {
                    if self.alive.remove(&token).is_some() {
                        self.pending_events.push(Event::Rank { token, local: 0, rank: ended(15) });
                    }
                }
                Action::Report(items) => self.reports.push(items.len()),
                Action::Probe { token, .. } => {
                    self.pending_events.push(Event::Probed { token, finding: v1::Finding::Node })
                }
                Action::Open { .. } | Action::ProbeServer { .. } => {}
                Action::Doubt | Action::Connect | Action::Forget(_) | Action::Leave(_) => {}
            }
        }
        Ok(())
    }

    fn event(&mut self, kind: u8, pick: usize) -> Option<Event> {
        match kind {
            0 | 1 => Some(Event::Tick),
            2 => {
                self.token += 1;
                self.index += 1;
                self.leases.push(lease(self.token));
                Some(desired_of(1, self.epoch, self.index, self.leases.clone()))
            }
            3 if !self.leases.is_empty() => {
                self.index += 1;
                self.leases.remove(pick % self.leases.len());
                Some(desired_of(1, self.epoch, self.index, self.leases.clone()))
            }
            4 => {
                // An old set, delivered late.
                let some = self.leases.iter().take(pick % 3).cloned().collect();
                Some(desired_of(1, self.epoch, self.index.saturating_sub(1 + pick as u64 % 3), some))
            }
            5 | 6 if !self.beats.is_empty() => {
                let (epoch, number, sent) = self.beats[pick % self.beats.len()];
                let tokens: Vec<u64> = self.leases.iter().map(|lease| lease.token).collect();
                if epoch == self.epoch {
                    for token in tokens.iter().chain([&0]) {
                        let allowed = self.allowed.entry(*token).or_default();
                        *allowed = (*allowed).max(sent + 10_000);
                    }
                }
                Some(ack(epoch, number, &tokens))
            }
            7 => {
                let token = *self.alive.keys().nth(pick % self.alive.len().max(1))?;
                self.alive.remove(&token);
                let rank = if pick.is_multiple_of(4) { RankState::Vanished } else { ended(pick as i32 % 3) };
                Some(Event::Rank { token, local: 0, rank })
            }
            8 if !self.pending_events.is_empty() => Some(self.pending_events.remove(pick % self.pending_events.len())),
            9 if !self.reports.is_empty() => {
                let count = self.reports.remove(0);
                Some(match pick % 5 {
                    0 => Event::ReportFailed { stale_epoch: false },
                    1 => Event::Reported(vec!["TOKEN_STALE".into(); count]),
                    2 => Event::Reported(vec!["EPOCH_STALE".into(); count]),
                    _ => Event::Reported(vec![String::new(); count]),
                })
            }
            10 if self.registering => {
                self.registering = false;
                if pick.is_multiple_of(3) {
                    return Some(Event::RegisterFailed);
                }
                self.epoch += 1;
                self.allowed.remove(&0);
                Some(registered(self.epoch))
            }
            11 => Some(if pick.is_multiple_of(2) { Event::Connected } else { Event::Disconnected }),
            _ => None,
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_attempt_starts_twice_or_outlives_its_acknowledged_lease(
        steps in proptest::collection::vec((0u8..12, 0usize..64, 0u64..900), 20..250)
    ) {
        let mut core = Core::new((0, 0));
        let mut world = World { now: 1_000, ..World::default() };
        world.act(core.step(Event::Tick, world.now))?;
        for (kind, pick, wait) in steps {
            world.now += wait;
            // A shim kills at its own deadline, whatever the agent does.
            let due: Vec<u64> =
                world.alive.iter().filter(|(_, at)| **at <= world.now).map(|(token, _)| *token).collect();
            for token in due {
                world.alive.remove(&token);
                world.pending_events.push(Event::Rank { token, local: 0, rank: ended(9) });
            }
            if let Some(event) = world.event(kind, pick) {
                let actions = core.step(event, world.now);
                world.act(actions)?;
            }
        }
    }
}
