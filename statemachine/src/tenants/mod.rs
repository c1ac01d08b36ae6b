//! The tenant tree: members, quotas, budgets, guarantees and fair-share usage.

mod access;
pub mod borrowing;
pub mod budget;
pub(crate) mod members_at_level_6;
pub mod quota;
