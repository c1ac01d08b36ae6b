//! Loans: a job's *home* lends it to a partner, where it is a *guest*. Home's leader periodically sends a [`Ledger`]
//! and receives a [`Statement`]. Both are derived from the state, so they may be lost, duplicated or delayed. `home`
//! and `host` build the messages; `apply::federation::lend` and `apply::federation::host` apply them.
//!
//! 1. A loan ends by its guest's [`End`](crate::record::End), by its time bound, or by a person's word.
//! 2. An answer follows the commit that keeps it true: before a partner says that a loan has no guest, it refuses that loan
//!    and all older ones for good.
//! 3. Messages name the *generations* of both clusters, which grow with each restore. Words from or to an older generation change nothing.
//! 4. A guest's fencing tokens are home's: the loan's id and the 255 behind it.
//! 5. A restored partner gives nothing back until attempts that it can't know are dead. Its guests run on, and start no more.
//! 6. In a restored home, jobs that may leave neither start nor end until each partner reports what it holds, and which
//!    other partners of home it knows. The newest loan of a job is taken up.

mod home;
mod host;
mod invariants;

use serde::{Deserialize, Serialize};

use crate::command::SubmitJob;
use crate::id::*;
use crate::record::{GuestStatus, GuestVersion, Origin, Wish};

/// Tokens of one loan.
pub const TOKENS_PER_LOAN: u64 = 256;
/// Attempts of one guest.
pub(crate) const MAX_GUEST_ATTEMPTS: u32 = 255;
/// Open loans to one partner.
pub const MAX_LOANS: usize = 10_000;
/// Offers in one ledger, and loans in one command.
pub const MAX_OFFERS: usize = 64;
/// A guest that misses its promised start by this much is recalled.
pub const LATE_START_TIMEOUT_MS: u64 = 10 * 60_000;
/// Maximum number of times that a job is moved.
pub const MAX_MOVES: u16 = 3;
/// The shortest `FederationPolicy::return_after_ms`: its half is a lease.
pub const MIN_RETURN_TIMEOUT_MS: u64 = 30_000;

/// All of home's open loans to one partner. Unlisted loans up to `upto` are over, unless `is_asking` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    pub generation: Token,
    /// Home's newest token.
    pub upto: Token,
    /// The names of all of home's partners.
    pub partners: Vec<String>,
    /// Home was restored, and wants [`Holdings`].
    pub is_asking: bool,
    /// The longest lease of the jobs that this is about.
    pub lease_ms: u64,
    /// By id.
    pub loans: Vec<LedgerEntry>,
    /// Offers for the oldest loans that the partner has not answered.
    pub offers: Vec<Offer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LedgerEntry {
    pub loan: Token,
    pub to_generation: Token,
    pub wish: Wish,
    pub seen: Option<GuestVersion>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The partner fills in `home`, `cluster` and `promised_ms`.
    pub origin: Origin,
    pub to_generation: Token,
    pub within_ms: Option<u64>,
    /// The partner sets tenant and priority.
    pub submit: SubmitJob,
    /// Its path and step.
    pub checkpoint: Option<(String, u64)>,
    /// Set by the partner's leader: why it does not take the job.
    pub declined: Option<String>,
}

/// What a ledger changes in the partner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intake {
    pub generation: Token,
    /// With the ledger's `upto`; `None` = as before.
    pub partners: Option<(Vec<String>, Token)>,
    pub offers: Vec<Offer>,
    /// Loans up to this one that have no guest will never have one.
    pub refuses: Token,
    pub wishes: Vec<(Token, Wish)>,
    pub over: Vec<Token>,
}

/// A partner's answer to a ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    pub generation: Token,
    /// The `generation` of the ledger that this answers.
    pub to_generation: Token,
    /// The partner's real time.
    pub now_ms: u64,
    pub news: Vec<GuestStatus>,
    pub holdings: Option<Holdings>,
}

/// The loans that a partner holds from a restored home.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holdings {
    /// Each loan that has had an attempt or has not gone back, with home's id of its job.
    pub guests: Vec<(Token, JobId)>,
    /// Home deferred some guests to its next command.
    pub has_more: bool,
    /// Home's partners, as it last reported them.
    pub partners: Vec<String>,
}

/// Lends a job, or an array's next task, to a partner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lend {
    pub job: JobId,
    pub partner: String,
    pub within_ms: Option<u64>,
}
