//! Limits on the input, and the error for a file that cannot be compared.

/// The maximum numbers of jobs and nodes in a log.
pub const MAX_JOBS: usize = 2_000_000;
pub const MAX_MACHINES: usize = 20_000;

/// Why a file can't be compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputError {
    pub what: String,
    pub remedy: Remedy,
}

/// The command that produces a usable file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// The command that `sacct_command` gives.
    Log,
    /// `scontrol show node -o`.
    Nodes,
}

impl InputError {
    pub(super) fn in_log(what: String) -> Self {
        Self { what, remedy: Remedy::Log }
    }

    pub(super) fn in_nodes(what: String) -> Self {
        Self { what, remedy: Remedy::Nodes }
    }
}
