//! How a refusal crosses the wire: a gRPC status with google.rpc details, built by servers and read by clients.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation, StatusExt};

use crate::reason::{self, Reason};

/// `ErrorInfo.domain` of every refusal.
pub const DOMAIN: &str = "ares";
/// Metadata key in the details of NOT_LEADER: the leader's address.
pub const LEADER: &str = "leader";

/// A refusal, with the status code of its reason.
pub fn refusal(reason: Reason, message: impl Into<String>) -> Status {
    Status::with_error_details(reason.code, message, details(reason, HashMap::new()))
}

/// A refusal with `ErrorInfo.metadata`.
pub fn refusal_with_metadata(reason: Reason, message: impl Into<String>, metadata: BTreeMap<String, String>) -> Status {
    Status::with_error_details(reason.code, message, details(reason, metadata.into_iter().collect()))
}

/// The `ErrorInfo.metadata` of a refusal; `None` for other statuses.
pub fn metadata(status: &Status) -> Option<BTreeMap<String, String>> {
    let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN)?;
    Some(info.metadata.into_iter().collect())
}

/// NOT_LEADER, with the leader's address if it is known.
pub fn not_leader(leader: Option<&str>) -> Status {
    let message = match leader {
        Some(addr) => format!("this replica is not the leader; the leader is {addr}"),
        None => "this replica is not the leader, and no leader is known".to_owned(),
    };
    let metadata = leader.map(|addr| (LEADER.to_owned(), addr.to_owned())).into_iter().collect();
    Status::with_error_details(reason::NOT_LEADER.code, message, details(reason::NOT_LEADER, metadata))
}

/// TLS_NEEDED. Clients go on to the next address if the text says "tcp connect error".
pub fn tls_needed() -> Status {
    refusal(
        reason::TLS_NEEDED,
        "this cluster is secure: it takes plaintext only from the same machine (tcp connect error: no TLS)",
    )
}

/// A refusal that says when to retry.
pub fn retry_later(reason: Reason, message: impl Into<String>, after: Duration) -> Status {
    let mut details = details(reason, HashMap::new());
    details.set_retry_info(Some(after));
    Status::with_error_details(reason.code, message, details)
}

/// Most field errors in one refusal, and most characters of each: a status travels in headers, whose size is limited.
const MAX_FIELD_ERRORS: usize = 16;
const MAX_FIELD_CHARS: usize = 256;

/// All field errors of a request at once: (field, what is wrong with its value and which limit holds). Longer lists and
/// texts are cut.
pub fn invalid_fields(fields: &[(String, String)]) -> Status {
    let short = |text: &String| text.chars().take(MAX_FIELD_CHARS).collect::<String>();
    let mut shown: Vec<(String, String)> =
        fields.iter().take(MAX_FIELD_ERRORS).map(|(field, what)| (short(field), short(what))).collect();
    if fields.len() > MAX_FIELD_ERRORS {
        shown.push(("...".to_owned(), format!("and {} more", fields.len() - MAX_FIELD_ERRORS)));
    }
    let fields = shown.as_slice();
    let mut details = details(reason::INVALID_ARGUMENT, HashMap::new());
    details.set_bad_request(
        fields.iter().map(|(field, what)| FieldViolation::new(field.clone(), what.clone())).collect::<Vec<_>>(),
    );
    let message = fields.iter().map(|(field, what)| format!("{field}: {what}")).collect::<Vec<_>>().join("; ");
    Status::with_error_details(Code::InvalidArgument, message, details)
}

fn details(reason: Reason, metadata: HashMap<String, String>) -> ErrorDetails {
    let mut details = ErrorDetails::new();
    details.set_error_info(reason.name, DOMAIN, metadata);
    details
}

/// Why a call did not succeed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// An expected answer: the server decided, and nothing changed.
    #[error("{message}")]
    Refused {
        reason: String,
        code: Code,
        message: String,
        retry_after: Option<Duration>,
        metadata: BTreeMap<String, String>,
    },
    /// The call may have taken effect or not: repeating it with the same request id tells.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// No replica could be reached.
    #[error("no replica answered: {0}")]
    Unreachable(String),
}

impl Error {
    /// The name of the refusal's reason; empty for the other kinds.
    pub fn reason(&self) -> &str {
        match self {
            Error::Refused { reason, .. } => reason,
            _ => "",
        }
    }

    /// The refusal's `ErrorInfo.metadata`; empty for the other kinds.
    pub fn metadata(&self) -> BTreeMap<String, String> {
        match self {
            Error::Refused { metadata, .. } => metadata.clone(),
            _ => BTreeMap::new(),
        }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Failure::from(status).into()
    }
}

/// A status, taken apart for the retry logic and for messages to users.
#[derive(Clone, Debug)]
pub struct Failure {
    pub code: Code,
    pub reason: String,
    pub message: String,
    pub leader: Option<String>,
    pub retry_after: Option<Duration>,
    pub metadata: BTreeMap<String, String>,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        // A replica may have passed on the failure of its own connection.
        let status = normalize(status);
        let info = status.get_details_error_info();
        let (reason, leader) = match info {
            Some(info) if info.domain == DOMAIN => (info.reason, info.metadata.get(LEADER).cloned()),
            _ => (String::new(), None),
        };
        Failure {
            code: status.code(),
            reason,
            message: describe(&status),
            leader,
            retry_after: status.get_details_retry_info().and_then(|info| info.retry_delay),
            metadata: metadata(&status).unwrap_or_default(),
        }
    }
}

/// h2 drops a whole connection that has too many cancelled calls or unread small frames. tonic reports that as
/// RESOURCE_EXHAUSTED, which reads as a refusal although the call may have taken effect. Real refusals have details.
pub(crate) fn normalize(status: Status) -> Status {
    if status.code() == Code::ResourceExhausted && status.details().is_empty() {
        return Status::unavailable(describe(&status));
    }
    status
}

/// The prefix of tonic's error for a plain HTTP response.
const NO_GRPC: &str = "grpc-status header missing, mapped from HTTP status code ";
const BY_PROXY: &str = "another program than Ares, such as a proxy, answered with HTTP status";

impl Failure {
    /// A proxy or a web server has refused the call, so no replica has got it.
    pub fn is_by_proxy(&self) -> bool {
        self.reason.is_empty() && self.message.starts_with(BY_PROXY)
    }
}

/// The status's text; where the transport gave only a label, the deepest cause in its chain as well.
fn describe(status: &Status) -> String {
    let mut text = status.message().to_owned();
    if text.is_empty() && status.code() == Code::Unimplemented {
        text = "the replica's version does not support this request: upgrade it first".to_owned();
    }
    if let Some(code) = text.strip_prefix(NO_GRPC).filter(|code| code.starts_with('4')) {
        text = format!("{BY_PROXY} {code}");
    }
    let mut source = std::error::Error::source(status);
    let mut deepest = None;
    while let Some(error) = source {
        deepest = Some(error.to_string());
        source = error.source();
    }
    if let Some(cause) = deepest.filter(|cause| !text.contains(cause.as_str())) {
        text = format!("{text}: {cause}");
    }
    text
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        if failure.is_by_proxy()
            || failure.reason.is_empty()
                && matches!(failure.code, Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled)
        {
            return Error::Unreachable(failure.message);
        }
        if failure.code == Code::DeadlineExceeded || failure.reason == reason::OUTCOME_UNKNOWN.name {
            return Error::Unknown(failure.message);
        }
        Error::Refused {
            reason: failure.reason,
            code: failure.code,
            message: failure.message,
            retry_after: failure.retry_after,
            metadata: failure.metadata,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_keeps_the_metadata_of_its_refusal() {
        let sent = BTreeMap::from([("cause".to_owned(), "REQUEST_EXPIRED".to_owned())]);
        let error = Error::from(Failure::from(refusal_with_metadata(reason::CONFLICT, "refused", sent.clone())));
        assert_eq!(error.metadata(), sent);
    }

    #[test]
    fn an_error_with_many_large_fields_is_truncated() {
        let fields: Vec<_> = (0..10_000).map(|at| (format!("field {at}"), "x".repeat(200_000))).take(40).collect();
        let status = invalid_fields(&fields);
        assert!(status.message().len() < 8_192, "{}", status.message().len());
        assert!(status.message().ends_with("...: and 24 more"));
    }
}
