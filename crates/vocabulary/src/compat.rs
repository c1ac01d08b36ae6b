//! Frozen wording: text that `apply` stores, or that released servers send.

/// First words of the reasons for which a machine's own agent takes it out of service, and back once they are over.
const UNFIT: [&str; 10] = [
    "DISK_FULL",
    "DISK_HANGS",
    "READ_ONLY",
    "ADDRESS_GONE",
    "ROOT_JOBS",
    "CAP_KILL",
    "DIR_CLOSED",
    "NO_NAMESPACES",
    "CHECK_FAILED",
    RENAMED,
];
/// The same for a name that a machine had before.
pub const RENAMED: &str = "RENAMED";

/// Whether the machine's agent, not an operator, ends this reason.
pub fn is_unfit(reason: &str) -> bool {
    UNFIT.iter().any(|word| reason.starts_with(word))
}

/// In the reason of a silent node whose machine has another agent by now: an operator must not take the machine for dead.
pub const LIVES: &str = "its machine lives";

/// The reason text of a removed machine that registered again.
pub const REMOVED: &str = "removed by an operator; ares node resume takes it back";

/// How the verdict of a reclaimed attempt begins.
pub const RECLAIMED: &str = "idle GPUs reclaimed";
