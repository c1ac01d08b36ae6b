//! The verdict of a run. A run that proves nothing fails like one that found a violation, but its last line differs.

use std::fmt;
use std::process::ExitCode;

/// The last line of a run. Of several parts, the greatest one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Conclusion {
    Valid,
    ProvesNothing,
    Broken,
}

impl Conclusion {
    pub fn of(has_violation: bool, lacks_evidence: bool) -> Self {
        match (has_violation, lacks_evidence) {
            (true, _) => Self::Broken,
            (false, true) => Self::ProvesNothing,
            (false, false) => Self::Valid,
        }
    }

    pub fn exit_code(self) -> ExitCode {
        if self == Self::Valid { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    /// Ends a run: prints its last line, and returns its exit code.
    pub fn report(self) -> ExitCode {
        println!("{self}");
        self.exit_code()
    }
}

impl fmt::Display for Conclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Valid => "VALID",
            Self::ProvesNothing => "INVALID: this run proves nothing",
            Self::Broken => "INVALID: a guarantee was broken",
        })
    }
}

/// Why a fault or a check that talks to the cluster failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// Ares did something that it must not do.
    Violation(String),
    /// The harness could not do its part, or a wait timed out, as it may on a busy machine.
    NoEvidence(String),
}

impl Finding {
    /// Says when it was found.
    pub fn during(self, occasion: &str) -> Self {
        match self {
            Self::Violation(text) => Self::Violation(format!("{occasion}: {text}")),
            Self::NoEvidence(text) => Self::NoEvidence(format!("{occasion}: {text}")),
        }
    }
}

/// An error blames Ares only where a check says so.
impl From<String> for Finding {
    fn from(text: String) -> Self {
        Self::NoEvidence(text)
    }
}

impl From<&str> for Finding {
    fn from(text: &str) -> Self {
        Self::NoEvidence(text.to_owned())
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Violation(text) | Self::NoEvidence(text)) = self;
        f.write_str(text)
    }
}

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
    /// Records the outcome of a check whose every error is a violation.
    pub fn check(&mut self, outcome: Result<(), String>) {
        self.violations.extend(outcome.err());
    }

    pub fn record(&mut self, outcome: Result<(), Finding>) {
        match outcome {
            Ok(()) => {}
            Err(Finding::Violation(text)) => self.violations.push(text),
            Err(Finding::NoEvidence(text)) => self.empty.push(text),
        }
    }

    pub fn figure(&mut self, name: impl Into<String>, value: impl fmt::Display) {
        self.figures.push((name.into(), value.to_string()));
    }

    pub fn conclusion(&self) -> Conclusion {
        Conclusion::of(!self.violations.is_empty(), !self.empty.is_empty() || !self.idle.is_empty())
    }

    pub fn is_valid(&self) -> bool {
        self.conclusion() == Conclusion::Valid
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
        self.conclusion().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_names_a_violation_even_if_evidence_is_missing_too() {
        let last_line = |verdict: &Verdict| verdict.to_string().lines().last().map(str::to_owned);
        let mut verdict = Verdict::default();
        assert_eq!(last_line(&verdict).as_deref(), Some("VALID"));
        verdict.record(Err(Finding::from("no loop device").during("cut 1")));
        assert_eq!(last_line(&verdict).as_deref(), Some("INVALID: this run proves nothing"));
        verdict.record(Err(Finding::Violation("nothing_lost".to_owned()).during("cut 2")));
        assert_eq!(last_line(&verdict).as_deref(), Some("INVALID: a guarantee was broken"));
    }

    #[test]
    fn a_fault_that_never_took_effect_proves_nothing() {
        let verdict = Verdict { idle: vec!["loss".to_owned()], ..Verdict::default() };
        assert_eq!(verdict.conclusion(), Conclusion::ProvesNothing);
    }
}
