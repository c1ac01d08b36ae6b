//! Values as users type them, for the options of any command: durations, times, sizes, nodes, and names with values.

mod change;
mod duration;
mod nodes;
mod share;
mod size;
mod time;

use std::collections::HashMap;

use crate::exit::Failure;

pub use change::change_ms;
pub use duration::{
    duration_ms, duration_or_none_ms, lease_ms, of_slurm, optional_ms, stall_timeout_ms, time_limit_ms, with_unit_ms,
};
pub use nodes::{node_names, single_node};
pub use share::{percent, share_ppm};
pub use size::{rate_mbps, size_mib, spelled_mib};
pub use time::{here, since_ms, unix_ms, until_ms};

/// `NAME=VALUE`, several times. `bare`: the value of a name that stands alone.
pub fn pairs(
    option: &str,
    given: &[String],
    bare: impl Fn(&str) -> Result<String, Failure>,
) -> Result<HashMap<String, String>, Failure> {
    let mut map = HashMap::new();
    for item in given {
        let (name, value) = item.split_once('=').map_or((item.as_str(), None), |(name, value)| (name, Some(value)));
        if name.is_empty() {
            return Err(Failure::usage(format!("{option} {item:?} has no name; use NAME=VALUE")));
        }
        map.insert(name.to_owned(), value.map_or_else(|| bare(item), |value| Ok(value.to_owned()))?);
    }
    Ok(map)
}

/// The names in a list such as `alice,bob`.
pub fn listed(names: &str) -> Vec<String> {
    names.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect()
}
