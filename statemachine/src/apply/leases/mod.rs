//! Commands that grant, extend and end the leases of attempts, and record agents' reports about them.
//!
//! # Protocol
//!
//! A lease holds the resources of one attempt. It is identified by its fencing token and has one *part* per node.
//!
//! - **Grant.** The scheduler may have planned against an older state, so `grant` validates each placement again. It
//!   then issues a token and raises the fences of the job and its GPUs.
//! - **Start.** A gang on several nodes waits in `Prepare` until every agent has prepared its part; a single node
//!   begins in `Go`. The lease is `Running` once all parts have started (`report`).
//! - **Verdict.** Rank exits, a cancellation, `preempt`, `timeout`, `stall` or `expire` decide how the attempt ends. A
//!   verdict frees nothing, because processes may still be running.
//! - **Release.** A part is freed when its agent reports that its processes are gone, or when the leader has not heard
//!   of it for the TTL plus a margin (`expire`). If the node can't guarantee the kill, an expired part is `Stuck` until
//!   its agent reports or an operator confirms it dead (`confirm_dead`).
//! - **Close.** Releasing the last part removes the lease, and requeues or ends the task (`jobs::lease`).
//!
//! Renewals are not replicated: the leader tracks them and proposes only expiry.
//!
//! # Invariants
//!
//! - A task has at most one lease, so its next attempt starts only after every part of the previous one is released.
//! - Tokens are never reused, and fences never decrease.
//! - A report changes a lease only if it has that lease's token and the node's current epoch.
//! - The first verdict in log order stands, unless `jobs::blame` revises it or a restore finds a later attempt.
//! - A TTL never shrinks, because an agent may already rely on it (`extend`).

pub(super) mod checkpoint;
pub(super) mod confirm_dead;
pub(super) mod expire;
pub(super) mod extend;
pub(super) mod grant;
pub(super) mod idle;
pub(super) mod pin_image;
pub(super) mod preempt;
pub(super) mod report;
pub(super) mod stall;
pub(super) mod timeout;
