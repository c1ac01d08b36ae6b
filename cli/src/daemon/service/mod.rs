//! What `ares server` and `ares agent` need as services of a machine: a file with their settings, a way to change them while the
//! service runs, and a word to systemd.

mod config_edit;
mod config_file;
mod reload;
pub mod rollback;
mod systemd;

pub use config_edit::ConfigEdit;
pub use config_file::{ExpandedArgs, File, Service, completed_anew, expand_args};
pub use reload::Reload;
pub use systemd::{Systemd, is_shutting_down};
