//! Errors of the Slurm commands, in Slurm's wording where clients match on it.

use client::connect::gate::explain_failure;
use client::exit::{FAILURE, Failure, TIMED_OUT, UNAVAILABLE, USAGE};
use client::output::visible;
use proto::reason;

const NO_CONTACT: &str = "Unable to contact slurm controller (connect failure)";
const NO_ANSWER: &str = "Socket timed out on send/recv operation";
const OWN_PREFIX: &str = "ares: ";
/// These refusals have the exit code of an outage, but Slurm's clients must not retry them as one.
const LIMITS: [&str; 4] = [reason::QUOTA.name, reason::QUOTA_PENDING.name, reason::LIMIT.name, reason::STATE_FULL.name];

#[derive(Debug, PartialEq, Eq)]
pub struct SlurmError {
    text: String,
    /// What stands between the program's name and the text.
    begin: ErrorPrefix,
    /// Details for users, after the lines that clients parse.
    more: String,
    /// The exit code and the reason, for when `ares` reports it under its own name.
    code: u8,
    reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ErrorPrefix {
    /// `squeue: error: `
    Error,
    /// `squeue: `
    Name,
    /// The text alone.
    Nothing,
}

impl SlurmError {
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), begin: ErrorPrefix::Error, more: String::new(), code: USAGE, reason: String::new() }
    }

    /// Without `error:` behind the program's name, as getopt writes.
    pub fn named(text: impl Into<String>) -> Self {
        Self { begin: ErrorPrefix::Name, ..Self::new(text) }
    }

    /// Formats an RPC failure as libslurm does: `slurm_load_jobs error: ...`.
    pub fn of_call(self, call: &str) -> Self {
        Self { text: format!("{call} error: {}", self.text), begin: ErrorPrefix::Nothing, ..self }
    }

    /// Prefixes the message with `what`.
    pub fn with_context(self, what: &str) -> Self {
        Self { text: format!("{what}: {}", self.text), ..self }
    }

    /// Adds a second line.
    pub fn with_line(self, more: String) -> Self {
        Self { more, ..self }
    }

    pub fn report(&self, program: &str) {
        self.lines(program).lines().for_each(|line| eprintln!("{line}"));
    }

    pub fn lines(&self, program: &str) -> String {
        let begin = match self.begin {
            ErrorPrefix::Error => format!("{program}: error: "),
            ErrorPrefix::Name => format!("{program}: "),
            ErrorPrefix::Nothing => String::new(),
        };
        let more = if self.more.is_empty() { String::new() } else { format!("\n{}", visible(&self.more)) };
        format!("{begin}{}{more}", visible(&self.text))
    }
}

impl From<Failure> for SlurmError {
    fn from(failure: Failure) -> Self {
        let failure = explain_failure(failure);
        let advice = if failure.advice.is_empty() { String::new() } else { format!("; {}", failure.advice) };
        let message = format!("{}{advice}", failure.message);
        let theirs = match failure.code {
            UNAVAILABLE if !LIMITS.contains(&failure.reason.as_str()) => NO_CONTACT,
            TIMED_OUT => NO_ANSWER,
            _ => return Self { code: failure.code, reason: failure.reason, ..Self::new(message) },
        };
        Self { more: format!("{OWN_PREFIX}{message}"), code: failure.code, reason: failure.reason, ..Self::new(theirs) }
    }
}

impl From<SlurmError> for Failure {
    fn from(error: SlurmError) -> Self {
        // The second line of getopt is about sbatch's help.
        let message = error.more.strip_prefix(OWN_PREFIX).unwrap_or(&error.text);
        Self { reason: error.reason, ..Self::new(error.code, message) }
    }
}

impl From<proto::Error> for SlurmError {
    fn from(error: proto::Error) -> Self {
        Failure::from(error).into()
    }
}

impl From<std::io::Error> for SlurmError {
    fn from(error: std::io::Error) -> Self {
        Failure::new(FAILURE, error.to_string()).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_error_is_not_reported_as_an_outage() {
        let text =
            |reason: &str| SlurmError::from(Failure { reason: reason.into(), ..Failure::new(UNAVAILABLE, "why") }).text;
        assert_eq!(["QUOTA", "QUOTA_PENDING", "NO_QUORUM"].map(text), ["why", "why", NO_CONTACT]);
    }

    #[test]
    fn errors_use_slurms_wording() {
        let away = || SlurmError::from(proto::Error::Unreachable("h:1".into()));
        let message = away().of_call("slurm_load_jobs").lines("squeue");
        let first =
            "slurm_load_jobs error: Unable to contact slurm controller (connect failure)\nares: no replica answered";
        assert!(message.starts_with(first), "{message}");
        let late = SlurmError::from(proto::Error::Unknown("h:1".into())).with_context("Batch job submission failed");
        let message = late.lines("sbatch");
        assert!(
            message
                .starts_with("sbatch: error: Batch job submission failed: Socket timed out on send/recv operation\n"),
            "{message}"
        );
        let usage = SlurmError::from(Failure::usage("no number").advise("write one"));
        assert_eq!(usage.lines("srun"), "srun: error: no number; write one");
    }
}
