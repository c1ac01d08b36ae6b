//! What `ares server` and `ares agent` need as services of a machine: a file with their settings, a way to change them while the
//! service runs, and a word to systemd.

mod file;
pub mod former;
mod reload;
mod systemd;

pub use file::{ExpandedArgs, File, Service, completed_anew, expand_args};
pub use reload::Reload;
pub use systemd::Systemd;
