//! The waiting tasks, grouped by what makes them alike to the planner. A kin is stored once, however many tasks it has.

use std::ops::Bound;

use imbl::{OrdMap, OrdSet};

use crate::id::JobId;
use crate::state::{Kin, Waiter};

/// No kin is empty. Cloning is O(1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Kins(OrdMap<Kin, Members>);

/// A waiter's `seq` and job.
type Turn = (u64, JobId);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Members {
    /// Apart from the others: the planner asks for it most, and many kins have no second task.
    first: Turn,
    others: OrdSet<Turn>,
}

impl Kins {
    /// The first task of each kin from this one on.
    pub fn firsts(&self, from: Kin) -> impl Iterator<Item = Waiter> + '_ {
        self.0.range(from..).map(|(&kin, &Members { first: (seq, job), .. })| Waiter { kin, seq, job })
    }

    /// The tasks of the same kin behind this one, which need not wait any more.
    pub fn behind(&self, Waiter { kin, seq, job }: Waiter) -> impl Iterator<Item = Waiter> + '_ {
        let members = self.0.get(&kin);
        let first = members.map(|members| &members.first).filter(|first| **first > (seq, job));
        let mut others = members.map(|members| members.others.range((Bound::Excluded((seq, job)), Bound::Unbounded)));
        let others = std::iter::from_fn(move || others.as_mut()?.next());
        first.into_iter().chain(others).map(move |&(seq, job)| Waiter { kin, seq, job })
    }

    pub fn contains(&self, waiter: &Waiter) -> bool {
        let turn = (waiter.seq, waiter.job);
        self.0.get(&waiter.kin).is_some_and(|members| members.first == turn || members.others.contains(&turn))
    }

    pub(crate) fn insert(&mut self, waiter: Waiter) {
        let turn = (waiter.seq, waiter.job);
        match self.0.get_mut(&waiter.kin) {
            None => drop(self.0.insert(waiter.kin, Members { first: turn, others: OrdSet::new() })),
            Some(members) if members.first == turn => {}
            Some(members) => {
                members.others.insert(turn.max(members.first));
                members.first = turn.min(members.first);
            }
        }
    }

    pub(crate) fn remove(&mut self, waiter: &Waiter) {
        let turn = (waiter.seq, waiter.job);
        let Some(members) = self.0.get_mut(&waiter.kin) else { return };
        if members.first != turn {
            members.others.remove(&turn);
        } else if let Some(next) = members.others.remove_min() {
            members.first = next;
        } else {
            self.0.remove(&waiter.kin);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::id::TenantId;

    #[test]
    fn they_answer_as_a_set_of_waiters_does() {
        let (mut kins, mut all) = (Kins::default(), BTreeSet::new());
        for step in 0..5_000u64 {
            let [tenant, seq, adds, ..] = xxh3_64(&step.to_le_bytes()).to_le_bytes();
            // Kins of up to 1, 4, 16 and 64 tasks.
            let (tenant, seq) = (tenant % 4, u64::from(seq % (1 << (tenant % 4 * 2))));
            let waiter = Waiter { kin: Kin::first_of(TenantId(tenant.into())), seq: seq / 2, job: JobId(seq) };
            assert_eq!(kins.contains(&waiter), all.contains(&waiter));
            if adds % 2 == 0 {
                kins.insert(waiter);
                all.insert(waiter);
            } else {
                kins.remove(&waiter);
                all.remove(&waiter);
            }
            let behind = all.iter().copied().filter(|other| other.kin == waiter.kin && *other > waiter);
            assert!(kins.behind(waiter).eq(behind), "step {step}");
            let mut firsts: Vec<Waiter> = all.range(Waiter::first_of(waiter.kin)..).copied().collect();
            firsts.dedup_by_key(|first| first.kin);
            assert!(kins.firsts(waiter.kin).eq(firsts), "step {step}");
        }
    }
}
