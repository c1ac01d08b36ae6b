//! Judges an exported history of a cluster: does each job have at most one committed result and each GPU at most one
//! lease, or shares that sum to at most 1? Do tokens and attempts grow, are gangs whole? It shares no code with the
//! state machine, so a fault there cannot hide here. `parse` parses the file; `invariants` holds the invariants.
//!
//! A history is JSON lines: first a [`Header`], then the changes of the keyspace in order, as
//! `ares watch / --prefix -o jsonl` prints them. Without a header it counts as an excerpt whose beginning is unknown.

#![forbid(unsafe_code)]

mod invariants;
mod parse;

use std::fmt;
use std::io::BufRead;

use serde::{Deserialize, Serialize};

pub use parse::{FORMAT, Header, MAX_LINE_BYTES, ParseError};

/// The verdict on a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Judgement {
    Holds(Counts),
    Broken(Counterexample),
}

/// Statistics of a checked history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Revisions of the first and the last event; 0 in an empty history.
    pub first_revision: u64,
    pub last_revision: u64,
    /// The history begins with the cluster, or with its last restore: nothing happened before it.
    pub from_the_beginning: bool,
    pub events: u64,
    pub jobs: u64,
    /// Grants in the history, and leases granted before it began.
    pub grants: u64,
    pub leases_before: u64,
    pub results: u64,
    pub gpus: u64,
    pub lock_tokens: u64,
    /// GPUs granted again while their earlier lease, of a gang on several nodes, was still open: their node must have
    /// released its part first, which a history doesn't show.
    pub handed_on: u64,
}

/// The first violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counterexample {
    /// The invariant's name, as in the documentation.
    pub invariant: &'static str,
    /// What happened, in a sentence.
    pub what: String,
    /// The events that show it, in order.
    pub facts: Vec<Fact>,
    /// What the violation means for the job's owner.
    pub meaning: &'static str,
}

/// One event that the counterexample rests on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fact {
    /// The line number, from 1.
    pub line: u64,
    pub revision: u64,
    pub text: String,
}

impl fmt::Display for Counterexample {
    /// Several lines: the violation, its events, their meaning.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} ({})", self.what, self.invariant)?;
        for fact in &self.facts {
            writeln!(f, "  revision {}, line {}: {}", fact.revision, fact.line, fact.text)?;
        }
        write!(f, "{}", self.meaning)
    }
}

/// Reads a history to its end, or to the first counterexample.
pub fn judge(history: impl BufRead) -> Result<Judgement, ParseError> {
    let mut lines = parse::Lines::new(history);
    let header = lines.header()?;
    let mut model = invariants::Model::new(header);
    while let Some(revision) = lines.next_revision()? {
        if let Err(counterexample) = model.take(&revision) {
            return Ok(Judgement::Broken(*counterexample));
        }
    }
    Ok(match model.finish() {
        Ok(counts) => Judgement::Holds(counts),
        Err(counterexample) => Judgement::Broken(*counterexample),
    })
}
