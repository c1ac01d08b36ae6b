//! How the daemons start, reload and restart: configuration files, startup errors and systemd notifications.

mod config_edit;
mod config_file;
mod reload;
pub mod rollback;
mod startup;
mod systemd;

pub use config_edit::ConfigEdit;
pub use config_file::{ExpandedArgs, File, Service, completed_anew, expand_args};
pub use reload::Reload;
pub(super) use startup::{
    CA_KEY, INVITED, admitted, agent_code, agent_failure, ca_key, replica_failure, start_again, successor,
};
pub use systemd::{Systemd, is_shutting_down};
