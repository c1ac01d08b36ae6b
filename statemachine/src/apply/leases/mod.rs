//! Commands that grant, extend and end the leases of attempts, and record agents' reports about them.

pub(super) mod checkpoint;
pub(super) mod confirm_dead;
pub(super) mod expire;
pub(super) mod extend;
pub(super) mod grant;
pub(super) mod idle;
pub(super) mod preempt;
pub(super) mod report;
pub(super) mod stall;
pub(super) mod timeout;
