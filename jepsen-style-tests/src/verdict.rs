//! The verdict of a run. A run that proves nothing is as bad as one that found a violation.

use std::fmt;

/// Violations, and reasons why the run is inconclusive.
#[derive(Debug, Default)]
pub struct Verdict {
    /// The violations that the checks reported.
    pub violations: Vec<String>,
    /// Why the run is inconclusive, such as an early end or too little load.
    pub empty: Vec<String>,
    /// The requested fault kinds that never took effect, and so were not tested.
    pub idle: Vec<String>,
    /// Figures, in the order in which they are shown.
    pub figures: Vec<(String, String)>,
}

impl Verdict {
    pub fn check(&mut self, outcome: Result<(), String>) {
        self.violations.extend(outcome.err());
    }

    pub fn figure(&mut self, name: impl Into<String>, value: impl fmt::Display) {
        self.figures.push((name.into(), value.to_string()));
    }

    pub fn is_valid(&self) -> bool {
        self.violations.is_empty() && self.empty.is_empty() && self.idle.is_empty()
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, value) in &self.figures {
            writeln!(f, "  {name}: {value}")?;
        }
        for violation in &self.violations {
            writeln!(f, "  VIOLATION {violation}")?;
        }
        for reason in &self.empty {
            writeln!(f, "  NO EVIDENCE {reason}")?;
        }
        for kind in &self.idle {
            writeln!(f, "  NO EVIDENCE {kind} never took effect")?;
        }
        f.write_str(if self.is_valid() { "VALID" } else { "INVALID" })
    }
}
