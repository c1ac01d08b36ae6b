//! What a caller over HTTP can do about a refusal. The advice of the reasons themselves is for the command line.

use proto::reason::{self, Reason};
use tonic::codegen::http::StatusCode;

use crate::problem::Problem;

const OVER_HTTP: [(Reason, &str); 13] = [
    (reason::NOT_FOUND, "GET /v1/jobs?ended=true lists the jobs, and /v1/nodes the machines"),
    (reason::ALREADY_ENDED, "GET /v1/jobs/ID tells how it ended; POST /v1/jobs/ID/resubmit runs it again"),
    (reason::CONFLICT, "GET what it names, then ask for what goes with that"),
    (reason::NOT_OWNER, "let its owner or an operator do it; in an open cluster the header Ares-User names the user"),
    (reason::OUTCOME_UNKNOWN, "repeat the request with the same Idempotency-Key: it takes effect once"),
    (reason::BUSY, "wait as long as Retry-After says, and repeat the request with the same Idempotency-Key"),
    (reason::IMAGE_BEHIND, "the disk is slower than the load: wait as long as Retry-After says"),
    (reason::REQUEST_MISMATCH, "use a new Idempotency-Key for another request"),
    (reason::TENANT_UNKNOWN, "name one of GET /v1/tenants; PUT /v1/tenants/NAME makes one"),
    (reason::PRIORITY_UNKNOWN, "name one of GET /v1/priorities"),
    (reason::RESERVATION_UNKNOWN, "name one of GET /v1/reservations"),
    (reason::DEPENDENCY_UNKNOWN, "name jobs that exist: GET /v1/jobs?ended=true lists them"),
    (reason::DEADLINE_TOO_SOON, "name a later deadline, an earlier begin or reservation, or a shorter limit_ms"),
];

pub(crate) fn of(problem: &Problem) -> Option<&'static str> {
    if problem.status == StatusCode::METHOD_NOT_ALLOWED {
        return Some(
            "use a method that the header Allow names; POST /v1/jobs/ID/cancel ends a job, and POST /v1/jobs/ID/update changes one",
        );
    }
    let own = OVER_HTTP.iter().find(|(reason, _)| reason.name == problem.reason).map(|(_, advice)| *advice);
    own.or_else(|| reason::find(&problem.reason).map(|reason| reason.advice))
}
