//! Service support for replicas and agents: configuration files, reloading and systemd notifications.

mod config_edit;
mod config_file;
mod reload;
pub mod rollback;
mod systemd;

pub use config_edit::ConfigEdit;
pub use config_file::{ExpandedArgs, File, Service, completed_anew, expand_args};
pub use reload::Reload;
pub use systemd::{Systemd, is_shutting_down};
