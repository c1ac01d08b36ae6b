//! A job's partitions, as clients show them.

use crate::v1::{Job, JobSpec};

/// The partition of all nodes, which a site has if none of its own can be the default.
pub const MAIN: &str = "main";

impl JobSpec {
    /// A job that an earlier release stored may have them only in a label.
    pub fn listed_partitions(&self) -> Vec<String> {
        if !self.partitions.is_empty() {
            return self.partitions.clone();
        }
        self.labels.get("partition").map_or(MAIN, String::as_str).split(',').map(str::to_owned).collect()
    }
}

impl Job {
    /// The partition that it runs or ran in, or those that it may start in.
    pub fn shown_partitions(&self) -> Vec<String> {
        if !self.partitions_in_use.is_empty() {
            return self.partitions_in_use.clone();
        }
        self.spec.as_ref().map_or_else(|| vec![MAIN.to_owned()], JobSpec::listed_partitions)
    }
}
