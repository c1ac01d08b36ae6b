//! The input of one run: a seed and its faults. A failing run's minimal schedule is saved as a regression test.

use serde::{Deserialize, Serialize};

use super::driver::SAFETY_MS;
use super::fault_schedule::{self, Fault};
use crate::shrink;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corpus {
    pub seed: u64,
    /// The invariant that was broken when it was found; empty: none was.
    pub invariant: String,
    pub faults: Vec<Fault>,
}

impl Corpus {
    /// The seed's own faults, or those of these kinds.
    pub fn from_seed(seed: u64, only: &[String]) -> Self {
        Self { seed, invariant: String::new(), faults: fault_schedule::draw(seed, SAFETY_MS, only) }
    }

    /// Minimizes the faults, in at most `runs` runs, while `broken` reports the same invariant.
    pub fn shrink(&self, mut runs: usize, broken: impl Fn(&Self) -> Option<String>) -> Self {
        let with = |faults: &[Fault]| Self { faults: faults.to_vec(), ..self.clone() };
        with(&shrink::minimize(&self.faults, &mut runs, |faults| {
            broken(&with(faults)).as_ref() == Some(&self.invariant)
        }))
    }
}
