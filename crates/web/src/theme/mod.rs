//! The look of all pages: those of the dashboard, and the files that `ares simulate` writes.

pub mod plots;

pub use vocabulary::text::grouped;

/// Light or dark follows the reader's system.
pub const STYLE: &str = include_str!("theme.css");
