//! Values of the `event` field of a daemon's log lines. Programs recognise a line by this field, since its message may
//! be reworded. A released value never changes.

/// A starting replica cannot use one of its files, and goes on with another copy of the data.
pub const DAMAGED_FILE: &str = "damaged_file";
/// The leader's wall clock disagrees with the other replicas', so it uses their time.
pub const WRONG_CLOCK: &str = "wrong_clock";
/// An agent starts its part of an attempt.
pub const ATTEMPT_STARTED: &str = "attempt_started";
/// No process of that part is left.
pub const ATTEMPT_ENDED: &str = "attempt_ended";
