//! Queues health facts until the leader acknowledges them. The leader keeps the last value it receives, so only one
//! report is in flight, and the facts of a failed one precede newer ones. Pure.

use proto::v1::GpuHealthFact;

use super::facts::is_transient;

/// How often transient conditions are resent: a new leader needs them when an operator returns a GPU or node to
/// service.
const RESEND_INTERVAL_MS: u64 = 5_000;

/// Why a node can take no new work: a fixed word, and an explanation. `None` = it can.
pub type UnfitReason = Option<(&'static str, String)>;

/// The node's current transient conditions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TransientState {
    pub unfit: UnfitReason,
    /// The conditions of individual GPUs.
    pub troubles: Vec<GpuHealthFact>,
}

#[derive(Default)]
pub struct HealthReports {
    pub passing: TransientState,
    /// Reports are repeated, since only their replies tell that an operator has released a GPU.
    pub awaits_release: bool,
    waiting: Vec<GpuHealthFact>,
    under_way: Option<Vec<GpuHealthFact>>,
    /// The epoch and state of the last report, unless it failed.
    reported: Option<(u64, TransientState)>,
    /// When to resend the state, in ms of CLOCK_BOOTTIME.
    again: Option<u64>,
    had_trouble: bool,
}

impl HealthReports {
    /// Queues facts. A transient fact replaces its predecessor, so the queue stays short during an outage.
    pub fn add(&mut self, facts: Vec<GpuHealthFact>) {
        for fact in facts {
            if is_transient(&fact) {
                self.waiting.retain(|older| older.gpu_uuid != fact.gpu_uuid || !is_transient(older));
            }
            self.waiting.push(fact);
        }
    }

    /// The faults that no leader has acknowledged.
    pub fn unreported_faults(&self) -> impl Iterator<Item = &GpuHealthFact> {
        self.under_way.iter().flatten().chain(&self.waiting).filter(|fact| !is_transient(fact))
    }

    /// The facts to send now along with [`Self::passing`]; `None` if no report is due.
    pub fn next(&mut self, epoch: u64, now: u64) -> Option<Vec<GpuHealthFact>> {
        let is_reported =
            self.reported.as_ref().is_some_and(|reported| reported.0 == epoch && reported.1 == self.passing);
        let is_due = !is_reported || !self.waiting.is_empty() || self.again.is_some_and(|at| now >= at);
        if self.under_way.is_some() || !is_due {
            return None;
        }
        // A cleared condition is reported twice: an abandoned request or an operator's command may have reinstated it.
        let has_trouble = self.passing != TransientState::default();
        let had_trouble = std::mem::replace(&mut self.had_trouble, has_trouble);
        self.again = (has_trouble || had_trouble || self.awaits_release).then_some(now + RESEND_INTERVAL_MS);
        self.reported = Some((epoch, self.passing.clone()));
        Some(self.under_way.insert(std::mem::take(&mut self.waiting)).clone())
    }

    /// Whether the leader has the current transient state.
    pub fn is_acknowledged(&self) -> bool {
        self.under_way.is_none() && self.reported.as_ref().is_some_and(|reported| reported.1 == self.passing)
    }

    /// Makes a repetition due at once, since another replica may lead now.
    pub fn resend_now(&mut self) {
        self.again = self.again.map(|_| 0);
    }

    /// The report under way has ended. `is_heard`: it need not be repeated.
    pub fn ended(&mut self, is_heard: bool) {
        let facts = self.under_way.take().unwrap_or_default();
        if !is_heard {
            let newer = std::mem::replace(&mut self.waiting, facts);
            self.add(newer);
            self.reported = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::agent::health::facts::{DISK_FULL, READ_ONLY};

    const GPUS: usize = 2;
    /// Health and reason; the last one is a fault of the GPU itself.
    const STATES: [(&str, &str); 4] =
        [("OK", ""), ("DRAIN_WHEN_IDLE", READ_ONLY), ("DRAIN_WHEN_IDLE", DISK_FULL), ("QUARANTINED", "XID 48")];

    #[derive(Clone, Debug)]
    enum Step {
        Gpu {
            gpu: usize,
            state: usize,
        },
        Machine {
            is_fit: bool,
        },
        /// The report in flight fails after the leader has applied `taken` of its facts.
        Fails {
            taken: usize,
        },
        Heard,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            3 => (0..GPUS, 0..STATES.len()).prop_map(|(gpu, state)| Step::Gpu { gpu, state }),
            1 => any::<bool>().prop_map(|is_fit| Step::Machine { is_fit }),
            1 => (0..4usize).prop_map(|taken| Step::Fails { taken }),
            1 => Just(Step::Heard),
        ]
    }

    /// What the agent or the leader knows.
    #[derive(Debug, Default, PartialEq)]
    struct View {
        unfit: UnfitReason,
        gpus: [Option<GpuHealthFact>; GPUS],
        /// Each by its number.
        faults: std::collections::BTreeSet<u32>,
    }

    impl View {
        fn take(&mut self, fact: GpuHealthFact) {
            self.faults.extend(fact.end_lease.then_some(fact.xid));
            let slot = fact.slot as usize;
            self.gpus[slot] = Some(fact);
        }
    }

    #[test]
    fn a_transient_condition_is_reported_repeatedly_until_it_clears() {
        let mut reports = HealthReports::default();
        let mut reported_at = Vec::new();
        for second in 0..60 {
            reports.passing.troubles = (10..22).contains(&second).then(GpuHealthFact::default).into_iter().collect();
            if [5, 16].contains(&second) {
                reports.resend_now();
            }
            if reports.next(1, second * 1_000).is_some() {
                reported_at.push(second);
                reports.ended(true);
            }
        }
        assert_eq!(reported_at, [0, 10, 15, 16, 21, 22, 27]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_leader_converges_to_the_agents_view_and_receives_every_fault(steps in prop::collection::vec(step(), 0..40)) {
            let (mut reports, mut agent, mut leader) = (HealthReports::default(), View::default(), View::default());
            let mut sent: Option<(UnfitReason, Vec<GpuHealthFact>)> = None;
            for (number, step) in (0..).zip(steps.into_iter().chain([Step::Heard, Step::Heard])) {
                match step {
                    Step::Gpu { gpu, state } => {
                        let (health, reason) = STATES[state];
                        let fact = GpuHealthFact {
                            slot: gpu as u32,
                            gpu_uuid: format!("GPU-{gpu}"),
                            health: health.into(),
                            reason: reason.into(),
                            xid: number,
                            end_lease: health == "QUARANTINED",
                        };
                        agent.take(fact.clone());
                        reports.add(vec![fact]);
                    }
                    Step::Machine { is_fit } => agent.unfit = (!is_fit).then(|| (READ_ONLY, String::new())),
                    Step::Fails { .. } | Step::Heard => {
                        let taken = if let Step::Fails { taken } = step { taken } else { usize::MAX };
                        if let Some((unfit, facts)) = sent.take() {
                            if taken > 0 {
                                leader.unfit = unfit;
                                facts.into_iter().take(taken - 1).for_each(|fact| leader.take(fact));
                            }
                            reports.ended(matches!(step, Step::Heard));
                        }
                    }
                }
                reports.passing.unfit.clone_from(&agent.unfit);
                if let Some(facts) = reports.next(1, 0) {
                    prop_assert!(facts.iter().filter(|fact| !fact.end_lease).count() <= GPUS, "{facts:?}");
                    prop_assert!(sent.replace((agent.unfit.clone(), facts)).is_none(), "two at a time");
                }
            }
            prop_assert!(sent.is_none(), "it falls silent");
            prop_assert_eq!(leader, agent);
        }
    }
}
