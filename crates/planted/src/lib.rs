//! Planted bugs test the tests: a check counts only once it has caught the bugs that it is there for. Each bug is one
//! line at its real place in the code, `if planted(Bug::X)`, and is chosen at run time. Without the feature `on`,
//! `planted` is a constant `false`; a release build can't have the feature.

#![forbid(unsafe_code)]

#[cfg(all(feature = "on", not(debug_assertions)))]
compile_error!("planted bugs are for builds with debug assertions: no release build may hold one");

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident $word:literal;)*) => {
        /// A realistic bug that can be switched on.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            /// Every bug, in the order of the list.
            pub const ALL: &[Bug] = &[$(Bug::$bug),*];

            /// The bug's name on the command line and in reports.
            pub fn name(self) -> &'static str {
                match self {
                    $(Bug::$bug => $word,)*
                }
            }
        }
    };
}

bugs! {
    /// Tokens come from the memory of the process, not from the replicated state.
    TokenFromMemory "token_from_memory";
    /// A report counts for the node's present lease, whatever token it names.
    ResultWithoutToken "result_without_token";
    /// An exit is identified only by job and attempt number, so a preempted attempt's exit counts for its successor.
    ResultByAttempt "result_by_attempt";
    /// Silence is measured by the wall clock.
    LeaseByWallClock "lease_by_wall_clock";
    /// The leader ends a lease at its TTL, without the drift bound and the kill margin.
    NoMargin "no_margin";
    /// A new leader ends leases at once, without a TTL of grace.
    NoGrace "no_grace";
    /// A heartbeat is acknowledged without a quorum check: a deposed leader extends leases.
    AckWithoutQuorum "ack_without_quorum";
    /// The agent counts a deadline from the receipt of the acknowledgement.
    DeadlineFromAck "deadline_from_ack";
    /// The shim leaves the kill at the deadline to the agent.
    ShimTrustsAgent "shim_trusts_agent";
    /// Deadlines follow a clock that stands still while the machine is suspended.
    MonotonicClock "monotonic_clock";
    /// A request id is forgotten while requests of its age are still accepted.
    ForgottenTooEarly "forgotten_too_early";
    /// Request ids are kept only in the leader's memory, and are lost with it.
    DedupInLeader "dedup_in_leader";
    /// A repeated request id gets the old answer even if the request's body differs.
    DedupIgnoresBody "dedup_ignores_body";
    /// A watch from a given revision starts after the newest revision at its opening, and so skips changes.
    WatchSkips "watch_skips";
    /// The token counter is missing from snapshots: a replica that loads one counts from the beginning.
    TokenNotInSnapshot "token_not_in_snapshot";
    /// Any replica answers reads without asking the leader's quorum.
    ReadWithoutQuorum "read_without_quorum";
    /// Apply trusts the plan and does not check placements again.
    TrustedPlan "trusted_plan";
    /// A part's GPUs are freed when its first rank ends.
    FreedOnFirstExit "freed_on_first_exit";
    /// A heartbeat's epoch is not compared.
    EpochIgnored "epoch_ignored";
    /// Apply draws a random number.
    RandomInApply "random_in_apply";
    /// A lock goes to a waiter whose session has ended.
    LockAfterSession "lock_after_session";
    /// The loss of a node uses up one of the job's retries.
    LostBurnsRetry "lost_burns_retry";
    /// The first bad exit decides an attempt for good, even if the loss of a peer's node caused it.
    FirstExitDecides "first_exit_decides";
    /// A heartbeat is acknowledged after the end of its lease has been proposed.
    AckAfterEnd "ack_after_end";
    /// A restore does not wait for its confirmation.
    RestoreHoldIgnored "restore_hold_ignored";
    /// The log is not synced before an append is answered.
    AckWithoutFsync "ack_without_fsync";
    /// The log goes on after a failed sync.
    FsyncErrorIgnored "fsync_error_ignored";
    /// A vote is answered but never written to disk.
    VoteNotKept "vote_not_kept";
    /// An append counts as stored by the follower as soon as it is sent.
    AckBeforeQuorum "ack_before_quorum";
    /// A replica that receives a membership counts its learners as voters.
    LearnerCounts "learner_counts";
    /// An attempt starts before the fence file that names it is on disk.
    FenceNotSynced "fence_not_synced";
    /// A partner reports that it has no guest for a loan, without permanently refusing that loan.
    UnknownIsBack "unknown_is_back";
    /// Home starts a job whose loan is open.
    StartWhileAway "start_while_away";
    /// A partner forgets a guest's result before home has it.
    ResultForgottenEarly "result_forgotten_early";
    /// A guest's fencing token is the partner's own.
    TokensOfThePartner "tokens_of_the_partner";
    /// A restored partner accepts offers made to its earlier generation.
    OfferToAnyLife "offer_to_any_life";
    /// A restored partner returns jobs before the attempts that its backup lacks are dead.
    NoSpan "no_span";
    /// A restored partner starts its guests again, with tokens that they may have had.
    TokensGoOn "tokens_go_on";
    /// A restored home starts jobs before its partners have reported what they hold.
    HomeAsksNoPartner "home_asks_no_partner";
    /// A restored home never learns of partners that its backup lacks.
    PartnersNotNamed "partners_not_named";
    /// A restored home adopts every reported loan, even an older one.
    AnyLoanAdopted "any_loan_adopted";
    /// A restored home ends a cancelled job before its partners have reported.
    CancelledAtOnce "cancelled_at_once";
    /// A partner accepts messages from a restored home's earlier generation.
    OldHomeHeard "old_home_heard";
    /// A restored home accepts responses meant for its earlier generation.
    AnswersToAnyLife "answers_to_any_life";
    /// Home takes the result of a loan that is over.
    AnyLoanMayEndIt "any_loan_may_end_it";
    /// A partner's new leader restarts the time bounds of its guests.
    RightByOffice "right_by_office";
    /// A partner counts a time bound from home's response, not from its own challenge.
    RightByAnswer "right_by_answer";
    /// Home responds to a challenge without confirming that its leader still leads.
    DeposedAnswers "deposed_answers";
}

#[cfg(feature = "on")]
mod chosen {
    use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

    use super::Bug;

    static MEMORY: AtomicU64 = AtomicU64::new(0);
    const NONE: u8 = u8::MAX;
    static CHOSEN: AtomicU8 = AtomicU8::new(NONE);

    /// Chooses the one bug of this process; `None` = none.
    pub fn choose(bug: Option<Bug>) {
        CHOSEN.store(bug.map_or(NONE, |bug| bug as u8), Ordering::Relaxed);
    }

    /// A number unique within this process, which is therefore not in the replicated log.
    pub fn process_memory() -> u64 {
        MEMORY.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// A number that also differs between processes, whose counters advance alike while they apply the same log.
    pub fn unrepeatable() -> u64 {
        process_memory() ^ (u64::from(std::process::id()) << 32)
    }

    /// Whether this bug was chosen.
    pub fn planted(bug: Bug) -> bool {
        CHOSEN.load(Ordering::Relaxed) == bug as u8
    }
}

#[cfg(feature = "on")]
pub use chosen::{choose, planted, process_memory, unrepeatable};

/// Without planted bugs always 0.
#[cfg(not(feature = "on"))]
pub const fn process_memory() -> u64 {
    0
}

/// Without planted bugs always 0.
#[cfg(not(feature = "on"))]
pub const fn unrepeatable() -> u64 {
    0
}

/// Without planted bugs always false.
#[cfg(not(feature = "on"))]
#[inline(always)]
pub const fn planted(_bug: Bug) -> bool {
    false
}
