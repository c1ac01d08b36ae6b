//! What the leader has not heard yet of a machine's health. It keeps the last word that it hears, and an agent tells only changes. So
//! one report is under way at a time, and the facts of one that failed go before newer ones. Pure.

use proto::v1::GpuHealthFact;

use super::health::is_passing;

/// Why a machine can take no new work: a fixed word, and an explanation. `None` = it can.
pub type Unfit = Option<(&'static str, String)>;

#[derive(Default)]
pub struct HealthReports {
    waiting: Vec<GpuHealthFact>,
    under_way: Option<Vec<GpuHealthFact>>,
    /// The epoch and the machine's state of the last report, unless that failed.
    told: Option<(u64, Unfit)>,
}

impl HealthReports {
    /// What passes by itself takes the place of its like, so few facts wait however long the leader is away.
    pub fn add(&mut self, facts: Vec<GpuHealthFact>) {
        for fact in facts {
            if is_passing(&fact) {
                self.waiting.retain(|older| older.gpu_uuid != fact.gpu_uuid || !is_passing(older));
            }
            self.waiting.push(fact);
        }
    }

    /// Drops the facts that end a lease: what an agent finds when it starts is older than the jobs that run.
    pub fn end_no_lease(&mut self) {
        self.waiting.retain(|fact| !fact.end_lease);
    }

    /// The facts of a report that is to be sent now, with this state of the machine; `None` = none is.
    pub fn next(&mut self, epoch: u64, unfit: &Unfit) -> Option<Vec<GpuHealthFact>> {
        let is_told = self.told.as_ref().is_some_and(|told| told.0 == epoch && told.1 == *unfit);
        if self.under_way.is_some() || is_told && self.waiting.is_empty() {
            return None;
        }
        self.told = Some((epoch, unfit.clone()));
        Some(self.under_way.insert(std::mem::take(&mut self.waiting)).clone())
    }

    /// The report under way has ended. `is_heard`: it need not be repeated.
    pub fn ended(&mut self, is_heard: bool) {
        let facts = self.under_way.take().unwrap_or_default();
        if !is_heard {
            let newer = std::mem::replace(&mut self.waiting, facts);
            self.add(newer);
            self.told = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::agent::health::{DISK_FULL, READ_ONLY};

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
        /// The report under way fails, after the leader has taken so many of its words.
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
        unfit: Unfit,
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

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_leader_ends_with_the_agents_view_and_has_heard_each_fault(steps in prop::collection::vec(step(), 0..40)) {
            let (mut reports, mut agent, mut leader) = (HealthReports::default(), View::default(), View::default());
            let mut sent: Option<(Unfit, Vec<GpuHealthFact>)> = None;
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
                if let Some(facts) = reports.next(1, &agent.unfit) {
                    prop_assert!(facts.iter().filter(|fact| !fact.end_lease).count() <= GPUS, "{facts:?}");
                    prop_assert!(sent.replace((agent.unfit.clone(), facts)).is_none(), "two at a time");
                }
            }
            prop_assert!(sent.is_none(), "it falls silent");
            prop_assert_eq!(leader, agent);
        }
    }
}
