//! The variables and mounts that a node gives to every job: its agent's `--env` and `--mount`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use crate::mount::Mount;

/// The defaults that apply to this rank, as JSON. Unset if there are none.
pub const VARIABLE: &str = "ARES_NODE_DEFAULTS";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeDefaults {
    pub env: BTreeMap<String, String>,
    /// A container skips those whose source the job's account cannot reach.
    pub mounts: Vec<Mount>,
}

impl NodeDefaults {
    /// The defaults of the job that this process runs in.
    pub fn current() -> &'static Self {
        static CURRENT: LazyLock<NodeDefaults> = LazyLock::new(|| {
            std::env::var(VARIABLE).ok().and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default()
        });
        &CURRENT
    }

    /// Whether the value comes from this node. It must then not be exported to another, whose adapters may differ.
    pub fn provides(&self, name: &str, value: &str) -> bool {
        self.env.get(name).is_some_and(|default| default == value)
    }

    /// The value of [`VARIABLE`] for a job that sets some variables itself.
    pub fn encode(&self, is_set_by_job: impl Fn(&str) -> bool) -> Option<String> {
        let mut applied = self.clone();
        applied.env.retain(|name, _| !is_set_by_job(name));
        (applied != Self::default()).then(|| serde_json::to_string(&applied).ok())?
    }
}
