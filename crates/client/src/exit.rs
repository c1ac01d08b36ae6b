//! Exit codes and error texts: one paragraph that says what happened and what to do.
//!
//! 0 ok, 1 failure, 2 usage, 3 not found, 4 not allowed, 5 conflict, 6 unavailable, 7 timed out, 74 if stdout takes
//! nothing or a job's output could not be read; `run`, `wait` and `dev --` pass on the job's own code, 128 + signal if it
//! was killed, 75 if the infrastructure lost it for good, 124 if its time limit ended it without a code of its own but 0;
//! 130 on Ctrl-C, 143 on SIGTERM. The text for users is `ares help exit-codes`.

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use proto::{Error, reason, v1};
use trust::{PLAINTEXT, is_permanent_error};
use vocabulary::{Cause, JobState, Verdict};

pub const FAILURE: u8 = 1;
pub const USAGE: u8 = 2;
pub const NOT_FOUND: u8 = 3;
pub const NOT_ALLOWED: u8 = 4;
pub const CONFLICT: u8 = 5;
pub const UNAVAILABLE: u8 = 6;
pub const TIMED_OUT: u8 = 7;
/// The command did its work, and its output can't be written, or a job's output or input was cut off; the same code as
/// EX_IOERR of sysexits.h.
pub const IO_ERROR: u8 = 74;
/// The infrastructure lost the job for good.
pub const LOST: u8 = 75;
/// The time limit ended the job, which left no code of its own but 0; the same code as timeout(1).
pub const OUT_OF_TIME: u8 = 124;
/// The terminal was closed.
pub const HUNG_UP: u8 = 129;
pub const INTERRUPTED: u8 = 130;
pub const TERMINATED: u8 = 143;

static REPORTS_JSON: AtomicBool = AtomicBool::new(false);

/// With `-o json` and `-o jsonl`, errors are JSON too.
pub fn report_as_json(is_json: bool) {
    REPORTS_JSON.store(is_json, Ordering::Relaxed);
}

pub fn reports_json() -> bool {
    REPORTS_JSON.load(Ordering::Relaxed)
}

/// Why a command failed, in words for the user.
#[derive(Clone, Debug)]
pub struct Failure {
    pub code: u8,
    /// The stable name of the reason, if the server sent one.
    pub reason: String,
    pub message: String,
    pub advice: String,
    /// Lines of a file that show the place of the mistake.
    pub excerpt: String,
    pub cause: Option<Box<Cause>>,
}

pub type Outcome = Result<ExitCode, Failure>;

impl Failure {
    pub fn new(code: u8, message: impl Into<String>) -> Self {
        Self {
            code,
            reason: String::new(),
            message: message.into(),
            advice: String::new(),
            excerpt: String::new(),
            cause: None,
        }
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(USAGE, message)
    }

    pub fn advise(mut self, advice: impl Into<String>) -> Self {
        self.advice = advice.into();
        self
    }

    /// Attributes the failure to this option's value.
    pub fn about(self, option: &str) -> Self {
        Self { message: format!("{option}: {}", self.message), ..self }
    }

    /// No replica answers.
    pub fn no_replica(message: impl Into<String>) -> Self {
        Self::new(UNAVAILABLE, message).advise(through_sudo("ARES_SERVER", LOOK_FOR_CLUSTER))
    }

    /// The cluster's join token is missing; `what` needs it.
    pub fn no_join_token(what: &str) -> Self {
        let advice = "source a replica's DIR/env, or set ARES_JOIN_TOKEN to the token in that file";
        Self::new(NOT_ALLOWED, format!("{what} requires the cluster's join token"))
            .advise(through_sudo("ARES_JOIN_TOKEN", advice))
    }

    /// What programs get: a stable format.
    fn json(&self) -> serde_json::Value {
        let code = match self.code {
            _ if !self.reason.is_empty() => self.reason.as_str(),
            USAGE => reason::INVALID_ARGUMENT.name,
            NOT_FOUND => reason::NOT_FOUND.name,
            NOT_ALLOWED => "PERMISSION_DENIED",
            CONFLICT => reason::CONFLICT.name,
            UNAVAILABLE => "UNAVAILABLE",
            TIMED_OUT => "TIMED_OUT",
            IO_ERROR => "IO_ERROR",
            _ => "FAILURE",
        };
        let mut values = self.cause.as_ref().map(|cause| cause.metadata()).unwrap_or_default();
        let cause = values.remove("cause");
        let optional = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
        serde_json::json!({
            "code": code,
            "exit_code": self.code,
            "message": self.message,
            "cause": cause,
            "values": values,
            "hint": optional(&self.advice),
            "excerpt": optional(&self.excerpt),
        })
    }

    /// Prints the paragraph, or one line of JSON, and returns the exit code.
    pub fn report(self) -> ExitCode {
        if reports_json() {
            eprintln!("{}", self.json());
            return ExitCode::from(self.code);
        }
        let mut text = format!("ares: {}", self.message.trim_end_matches('.'));
        if !self.reason.is_empty() {
            text.push_str(&format!(" [{}]", self.reason));
        }
        let is_last = self.reason.is_empty() && self.advice.is_empty();
        text.push_str(if is_last { end(&self.message) } else { "." });
        if !self.advice.is_empty() {
            let advice = self.advice.trim_end_matches('.');
            text.push_str(&format!(" {}{}", sentence(advice), end(advice)));
        }
        eprintln!("{text}");
        for line in self.excerpt.lines() {
            eprintln!("{line}");
        }
        ExitCode::from(self.code)
    }
}

/// The closing full stop. None follows a command line to copy, since it would become part of the last word.
fn end(text: &str) -> &'static str {
    let line = |begin: &str| text.split_once(begin).map(|(_, line)| line);
    let is_line = line(": ares ").is_some_and(|line| line.contains(" -- ") || line.contains("$("))
        || [": -- ", ": sh -c ", ": sacct ", ": scontrol "].into_iter().any(|begin| line(begin).is_some());
    if is_line || text.ends_with('?') { "" } else { "." }
}

/// What is wrong with a command line, without the usage.
pub fn in_one_line(error: &clap::Error) -> String {
    let message = error.to_string();
    let is_usage = |line: &str| line.starts_with("Usage") || line.starts_with("For more information");
    let lines = message.lines().take_while(|line| !is_usage(line)).map(str::trim);
    let what = lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ");
    what.trim_start_matches("error: ").to_owned()
}

/// Capitalizes the text, unless it begins with a command to type.
pub fn sentence(text: &str) -> String {
    let mut rest = text.chars();
    match rest.next() {
        Some(first) if !text.starts_with("ares ") => first.to_uppercase().chain(rest).collect(),
        _ => text.to_owned(),
    }
}

/// The advice when no replica answers.
const LOOK_FOR_CLUSTER: &str = "set your cluster's address with ares config server HOST:PORT (--server and \
     ARES_SERVER override it); its operator can give you the address. If the address is right, the cluster is down";

/// Advice for a replica whose TLS setup does not match the user's settings.
fn tls_mismatch_advice(message: &str) -> &'static str {
    if message.contains(PLAINTEXT) {
        "if this cluster is meant to be open, unset ARES_CA, ARES_TOKEN and ARES_TOKEN_FILE, and clear the setting with \
         ares config ca \"\""
    } else if trust::is_ca_mismatch(message) {
        "if the CA has changed, run ares login NAME@HOST, where HOST runs a replica, or set ARES_CA or ares config \
         ca from a replica's DIR/env. If this is the wrong cluster, correct --server"
    } else {
        "--server must be a replica's client address, such as HOST:7401"
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        use tonic::Code;
        let metadata = error.metadata();
        match error {
            Error::Unreachable(text) if is_permanent_error(&text) => {
                let advice = tls_mismatch_advice(&text);
                Failure::new(UNAVAILABLE, format!("no replica can be trusted: {text}")).advise(advice)
            }
            Error::Unreachable(text) => Failure::no_replica(format!("no replica answered: {text}")),
            Error::Unknown(text) => Failure::new(TIMED_OUT, format!("the request timed out: {text}")).advise(
                "the request may have taken effect: check (ares queue, ares nodes, ares cluster status) before you \
                 repeat it",
            ),
            Error::Refused { reason: word, code, message, .. } => {
                let exit = match code {
                    _ if word == reason::NO_QUORUM.name || word == reason::NOT_LEADER.name => UNAVAILABLE,
                    Code::InvalidArgument | Code::Unimplemented => USAGE,
                    Code::NotFound => NOT_FOUND,
                    Code::PermissionDenied | Code::Unauthenticated => NOT_ALLOWED,
                    Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted | Code::OutOfRange => CONFLICT,
                    Code::Unavailable | Code::ResourceExhausted => UNAVAILABLE,
                    Code::DeadlineExceeded => TIMED_OUT,
                    _ => FAILURE,
                };
                // A CONFLICT or NOT_OWNER whose message has its own advice after a colon needs no more.
                let may_tell = [reason::CONFLICT.name, reason::NOT_OWNER.name].contains(&word.as_str());
                let has_advice = may_tell && message.contains(": ");
                let advice =
                    reason::find(&word).filter(|_| !has_advice).map(|reason| reason.advice).unwrap_or_default();
                let advice = match word == reason::JOIN_TOKEN_REFUSED.name {
                    true => through_sudo("ARES_JOIN_TOKEN", advice),
                    false => advice.to_owned(),
                };
                let cause = Cause::from_metadata(&metadata).map(Box::new);
                let advice = match cause.as_deref() {
                    Some(Cause::UsedByService { service }) => service_advice(service),
                    _ => advice,
                };
                let now_ms = jiff::Timestamp::now().as_millisecond();
                let message = cause.as_ref().and_then(|cause| clock_skew(cause, now_ms)).unwrap_or(message);
                Failure { reason: word, advice, cause, ..Failure::new(exit, message) }
            }
        }
    }
}

/// Waiting does not free what a service uses, and the generation that uses it may be one that no longer runs.
fn service_advice(service: &str) -> String {
    format!(
        "the generation that service {service} keeps for rollback counts too: deploy it with another tenant or class, \
         and once more when an instance is ready, or remove the service"
    )
}

/// Explains a refused request id by this machine's clock: the id holds its time, and is refused if that is wrong.
fn clock_skew(cause: &Cause, now_ms: i64) -> Option<String> {
    // To the minute, since the call itself took time.
    let about = |ms: i64| vocabulary::text::span(ms.max(0).unsigned_abs().div_ceil(60_000) * 60_000);
    match *cause {
        Cause::RequestFromFuture { ahead_s } => {
            Some(format!("this machine's clock is {} ahead of the cluster's", about(ahead_s.saturating_mul(1_000))))
        }
        // An id that was made just now can't have expired: the clock is wrong.
        Cause::RequestExpired { created_ms, horizon_ms } if now_ms.abs_diff(created_ms) < 60_000 => {
            Some(format!("this machine's clock is more than {} behind the cluster's", about(horizon_ms - created_ms)))
        }
        _ => None,
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Failure::new(FAILURE, error.to_string())
    }
}

/// The exit code for a job that has ended: its own code; 128 + signal; 75 if the infrastructure lost it. A signal sent for a time limit or a cancellation
/// does not count as the job's own end.
pub fn of_job(job: &v1::Job) -> u8 {
    let Some(result) = &job.result else { return FAILURE };
    match (JobState::parse(&result.outcome), &result.exit) {
        (JobState::Succeeded, _) => 0,
        (_, Some(exit)) if result.has_exit && exit.signal == 0 && exit.code & 0xff != 0 => (exit.code & 0xff) as u8,
        (JobState::TimedOut, _) => OUT_OF_TIME,
        (JobState::Cancelled, _) => INTERRUPTED,
        (_, Some(exit)) if result.has_exit && exit.signal > 0 => 128u8.saturating_add(exit.signal as u8),
        _ if job.attempts.last().is_some_and(|attempt| attempt.verdict == Verdict::Lost) => LOST,
        _ => FAILURE,
    }
}

/// The same advice, with a reminder if sudo may have dropped this variable.
pub fn through_sudo(variable: &str, advice: &str) -> String {
    reminded(variable, advice, |name| std::env::var(name).is_ok_and(|value| !value.is_empty()))
}

fn reminded(variable: &str, advice: &str, is_set: impl Fn(&str) -> bool) -> String {
    match is_set("SUDO_UID") && !is_set(variable) {
        true => {
            format!("{advice}. If your shell has {variable}, sudo dropped it: sudo --preserve-env={variable} keeps it")
        }
        false => advice.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_is_capitalized_unless_it_starts_with_a_command() {
        assert_eq!(sentence("write host:port"), "Write host:port");
        assert_eq!(sentence("ares nodes lists them"), "ares nodes lists them");
        assert_eq!(sentence(""), "");
    }

    #[test]
    fn advice_that_ends_in_a_command_has_no_full_stop() {
        for line in [
            "it goes behind --: ares run -- x --lr 0.1",
            "write: ares cancel $(ares queue)",
            "such as: -- x",
            "type: sacct -P > a",
            "why?",
        ] {
            assert_eq!(end(line), "", "{line}");
        }
        for text in ["look: ares nodes", "ares run -- bash runs what is piped to it", ""] {
            assert_eq!(end(text), ".", "{text}");
        }
    }

    #[test]
    fn tls_connection_errors_get_advice_specific_to_their_cause() {
        let explain = |text: &str| {
            let failure = Failure::from(Error::Unreachable(format!("tls connect error: {text}")));
            (failure.code, failure.advice)
        };
        let (code, advice) = explain("its certificate is not of cluster CA 00");
        assert!(code == UNAVAILABLE && advice.contains("ares login") && !advice.contains("is down"), "{advice}");
        assert!(explain(PLAINTEXT).1.contains("unset ARES_CA"));
        assert!(explain("its certificate is not a replica's").1.contains("HOST:7401"));
        assert!(explain("connection reset").1.contains("the cluster is down"));
    }

    #[test]
    fn clock_skew_is_reported() {
        let ahead = clock_skew(&Cause::RequestFromFuture { ahead_s: 431_999 }, 0).unwrap();
        expect_test::expect!["this machine's clock is 5 d ahead of the cluster's"].assert_eq(&ahead);
        let expired = Cause::RequestExpired { created_ms: 1_000_000, horizon_ms: 8_200_000 };
        expect_test::expect!["this machine's clock is more than 2 h behind the cluster's"]
            .assert_eq(&clock_skew(&expired, 1_000_500).unwrap());
        assert_eq!(clock_skew(&expired, 9_000_000), None, "an old id");
    }

    #[test]
    fn a_removal_that_a_service_blocks_gets_advice_about_its_rollback_generation() {
        let refusal = proto::error::refusal(reason::NOT_EMPTY, "tenant \"a\" has the service chat");
        let without_cause = Failure::from(Error::from(refusal));
        assert!(!without_cause.advice.contains("rollback"), "{}", without_cause.advice);
        let cause = Cause::UsedByService { service: "chat".into() };
        let failure =
            Failure::from(Error::from(proto::error::refusal_with_metadata(reason::NOT_EMPTY, "", cause.metadata())));
        assert_eq!(failure.code, CONFLICT);
        assert!(failure.advice.contains("service chat keeps for rollback"), "{}", failure.advice);
    }

    #[test]
    fn a_variable_that_sudo_dropped_gets_a_hint() {
        let explain = |set: &[&str]| reminded("ARES_JOIN_TOKEN", "source DIR/env", |name| set.contains(&name));
        assert_eq!(
            (explain(&[]), explain(&["SUDO_UID", "ARES_JOIN_TOKEN"])),
            ("source DIR/env".into(), "source DIR/env".into())
        );
        assert!(explain(&["SUDO_UID"]).ends_with("sudo --preserve-env=ARES_JOIN_TOKEN keeps it"));
    }

    #[test]
    fn an_error_in_json_has_its_code_cause_and_hint() {
        let cause = Cause::TooFewNodes { matching: 1, needed: 2 };
        let refusal = proto::error::refusal_with_metadata(reason::CONFLICT, "too few", cause.metadata());
        let failure = Failure::from(Error::from(refusal)).advise("ask for less");
        expect_test::expect![[r#"{"cause":"TOO_FEW_NODES","code":"CONFLICT","excerpt":null,"exit_code":5,"hint":"ask for less","message":"too few","values":{"matching":"1","needed":"2"}}"#]]
            .assert_eq(&failure.json().to_string());
        assert_eq!(Failure::no_replica("none").json()["code"], "UNAVAILABLE");
    }
}
