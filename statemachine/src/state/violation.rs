//! The error that invariant checks return.

/// A broken invariant: always a bug, never a client's fault.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{invariant} is broken: {detail}")]
pub struct Violation {
    pub invariant: &'static str,
    pub detail: String,
}

pub(crate) fn must(holds: bool, invariant: &'static str, detail: impl FnOnce() -> String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation { invariant, detail: detail() }) }
}
