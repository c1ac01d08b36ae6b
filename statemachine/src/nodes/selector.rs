//! Which nodes a job may use, by their labels, names and devices.
//!
//! The labels and devices count that a node has when the job is placed. Later changes don't affect running jobs.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use crate::record::Node;
use crate::record::nodes::selector::Term;
use crate::spec::Shape;

pub use crate::record::nodes::selector::{Constraint, GpuMemory, PartitionAccess, Selector};
/// Longest constraint, in bytes.
const MAX_CONSTRAINT_BYTES: usize = 1_024;
/// Maximum number of terms of a constraint, in all its alternatives.
const MAX_TERMS: usize = 16;
/// Maximum number of node names in both lists together.
const MAX_NODE_NAMES: usize = 128;
/// Types of devices that a job may ask for, licenses included.
const MAX_DEVICE_TYPES: usize = 16;
/// The label of nodes that run containers, which their agents set. Its value names the program.
const CONTAINERS: &str = "containers";
/// Keeps out a node that the job's user has no account on.
pub(crate) const NO_ACCOUNT: &str = "its user has no account there that may run jobs";
/// Keeps out a node that lacks the job's directory, environment or program.
pub(crate) const LACKING: &str = "it lacks what the job needs";
/// Keeps out a node of a partition that the job's tenant may not use.
pub(crate) const CLOSED_PARTITION: &str = "its partition is closed to the job's tenant";
/// Keeps out a node that is in none of the job's partitions.
pub(crate) const OTHER_PARTITION: &str = "it is not in the job's partition";

impl Term {
    fn holds(&self, node: &Node) -> bool {
        match self {
            Term::Has(key) => node.labels.contains_key(key),
            Term::Is(key, value) => node.labels.get(key) == Some(value),
            Term::IsNot(key, value) => node.labels.get(key) != Some(value),
        }
    }
}

impl Constraint {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn holds(&self, node: &Node) -> bool {
        self.is_empty() || self.0.iter().any(|terms| terms.iter().all(|term| term.holds(node)))
    }
}

/// Terms are `KEY=VALUE`, `KEY!=VALUE` or `KEY`; `&` joins them, and binds closer than `|`.
impl FromStr for Constraint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        if text.len() > MAX_CONSTRAINT_BYTES {
            return Err(format!("{} bytes, the limit is {MAX_CONSTRAINT_BYTES}", text.len()));
        }
        let alternative = |text: &str| text.split('&').map(|term| term.trim().parse()).collect();
        let alternatives = text.split('|').map(alternative).collect::<Result<Vec<Vec<Term>>, String>>()?;
        let constraint = Self(alternatives);
        constraint.wrong().map_or(Ok(constraint), Err)
    }
}

impl Constraint {
    fn wrong(&self) -> Option<String> {
        let terms = self.0.iter().fold(0usize, |sum, terms| sum.saturating_add(terms.len()));
        let bytes = self.to_string().len();
        if terms > MAX_TERMS {
            return Some(format!("{terms} terms, the limit is {MAX_TERMS}"));
        }
        if bytes > MAX_CONSTRAINT_BYTES {
            return Some(format!("{bytes} bytes, the limit is {MAX_CONSTRAINT_BYTES}"));
        }
        // An empty alternative would allow every node.
        self.0.iter().any(Vec::is_empty).then(|| "an alternative has no term".to_owned())
    }
}

impl FromStr for Term {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, value, is) = match text.split_once('=') {
            None => (text, None, true),
            Some((key, value)) => match key.strip_suffix('!') {
                Some(key) => (key, Some(value), false),
                None => (key, Some(value), true),
            },
        };
        let named = |text: &str| !text.is_empty() && !text.contains(['!', '=']) && !text.chars().any(char::is_control);
        let (key, value) = (key.trim(), value.map(str::trim));
        if !named(key) || value.is_some_and(|value| !named(value)) {
            return Err(format!(
                "term {text:?} is none of KEY=VALUE, KEY!=VALUE and KEY; & joins terms, | alternatives"
            ));
        }
        let key = key.to_owned();
        Ok(match value {
            None => Term::Has(key),
            Some(value) if is => Term::Is(key, value.to_owned()),
            Some(value) => Term::IsNot(key, value.to_owned()),
        })
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Term::Has(key) => f.write_str(key),
            Term::Is(key, value) => write!(f, "{key}={value}"),
            Term::IsNot(key, value) => write!(f, "{key}!={value}"),
        }
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (nth, terms) in self.0.iter().enumerate() {
            f.write_str(if nth > 0 { "|" } else { "" })?;
            for (nth, term) in terms.iter().enumerate() {
                write!(f, "{}{term}", if nth > 0 { "&" } else { "" })?;
            }
        }
        Ok(())
    }
}

impl Selector {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn allows(&self, node: &Node) -> bool {
        self.refusal(node).is_none()
    }

    /// The conditions that the user specified.
    pub fn user_specified(&self) -> Self {
        Self {
            account: String::new(),
            things: BTreeSet::new(),
            containers: false,
            uploads: false,
            activity_reports: false,
            stated_progress: false,
            persist: false,
            checkpoints: false,
            inputs: false,
            task_inputs: false,
            image_pins: false,
            file_versions: false,
            readiness: false,
            server_nodes: BTreeSet::new(),
            gpu_share: None,
            per_gpu: Default::default(),
            partitions: PartitionAccess::default(),
            ..self.clone()
        }
    }

    /// The condition that excludes a node. A static string, because the planner calls this for every node.
    pub fn refusal(&self, node: &Node) -> Option<&'static str> {
        if self.without.contains(&node.name) {
            return Some("the job excludes it");
        }
        if !self.only.is_empty() && !self.only.contains(&node.name) {
            return Some("it is none of those that the job names");
        }
        if !self.constraint.holds(node) {
            return Some("the job's constraint does not hold");
        }
        if self.devices.iter().any(|(of, needs)| node.devices.count(of) < *needs) {
            return Some("it has too few of the devices that the job needs");
        }
        if !self.gpu_memory.allows(node) {
            return Some("its GPUs do not have the requested memory");
        }
        if self.containers && !node.runs_containers() {
            return Some("it runs no containers, and the job has an image");
        }
        if self.image_pins && node.has_agent_before_0_7() {
            return Some("its agent is too old to run the same version of an image as other nodes");
        }
        if self.file_versions && node.has_agent_before_0_7() {
            return Some("its agent is too old for the job's inputs or persistent directory");
        }
        if self.activity_reports && node.has_old_agent() {
            return Some("its agent is too old for a job with a stall timeout");
        }
        if self.stated_progress && node.has_agent_before_0_4() {
            return Some("its agent is too old for --stall-pattern and --stall-file");
        }
        if self.inputs && node.has_agent_before_0_4() {
            return Some("its agent is too old for --input");
        }
        if self.task_inputs && node.has_agent_before_0_5() {
            return Some("its agent is too old for --input with an array");
        }
        if self.readiness && node.has_agent_before_0_4() {
            return Some("its agent is too old for --ready and --after ready:JOB");
        }
        if self.server_nodes.iter().any(|name| *name != node.name) {
            return Some("the job's server listens only on the loopback address of another node");
        }
        if self.checkpoints && node.has_agent_before_0_4() {
            return Some("its agent is too old to restore the job's checkpoint");
        }
        if self.persist && node.has_agent_before_0_5() {
            return Some("its agent is too old for --persist");
        }
        if self.uploads && node.has_old_agent() {
            return Some("its agent is too old for a job with an upload");
        }
        if self.gpu_share.is_some() && node.has_old_agent() {
            return Some("its agent is too old for a GPU share");
        }
        if !self.partitions.includes(node) {
            return Some(OTHER_PARTITION);
        }
        if !self.partitions.is_open(node) {
            return Some(CLOSED_PARTITION);
        }
        if node.lacks.contains(&self.account) {
            return Some(NO_ACCOUNT);
        }
        self.things.iter().any(|thing| node.lacks.contains(thing)).then_some(LACKING)
    }

    /// What is wrong with the selector, for a gang of `nodes` machines.
    pub(crate) fn validation_error(&self, nodes: u16) -> Option<String> {
        let names = self.only.len().saturating_add(self.without.len());
        if names > MAX_NODE_NAMES {
            return Some(format!("shape.nodelist and shape.exclude have {names} names, the limit is {MAX_NODE_NAMES}"));
        }
        if let Some(both) = self.only.intersection(&self.without).next() {
            return Some(format!("shape.nodelist and shape.exclude both name {:?}", crate::text::clip(both)));
        }
        if !self.only.is_empty() && self.only.len() < usize::from(nodes) {
            let named = self.only.len();
            return Some(format!(
                "shape.nodelist has {named} names, shape.nodes is {nodes}: it must name as many or more"
            ));
        }
        if self.devices.len() > MAX_DEVICE_TYPES {
            return Some(format!("devices names {} types, the limit is {MAX_DEVICE_TYPES}", self.devices.len()));
        }
        if let Some((of, _)) = self.devices.iter().find(|(_, count)| **count == 0) {
            return Some(format!("devices asks for 0 of {:?}, must be at least 1", crate::text::clip(of)));
        }
        self.constraint.wrong().map(|what| format!("shape.constraint has {what}"))
    }
}

impl Node {
    /// Whether its agent is older than 0.3.0.
    pub fn has_old_agent(&self) -> bool {
        ["0.1.0", "0.2.0"].contains(&self.version.as_str())
    }

    pub fn has_agent_before_0_4(&self) -> bool {
        self.has_old_agent() || self.version == "0.3.0"
    }

    pub fn has_agent_before_0_5(&self) -> bool {
        self.has_agent_before_0_4() || self.version == "0.4.0"
    }

    pub fn has_agent_before_0_6(&self) -> bool {
        self.has_agent_before_0_5() || self.version == "0.5.0"
    }

    pub fn has_agent_before_0_7(&self) -> bool {
        self.has_agent_before_0_6() || self.version == "0.6.0"
    }

    /// All that [`Selector::refusal`] asks about the agent's version. Selectors treat nodes alike that agree in this.
    pub fn agent_limits(&self) -> [bool; 4] {
        [self.has_old_agent(), self.has_agent_before_0_4(), self.has_agent_before_0_5(), self.has_agent_before_0_7()]
    }

    /// Whether the node has a working container runtime.
    pub fn runs_containers(&self) -> bool {
        self.labels.contains_key(CONTAINERS)
    }
}

impl Shape {
    /// The job may use this node.
    pub fn allows(&self, node: &Node) -> bool {
        self.node_selector.as_ref().is_none_or(|selector| selector.allows(node))
    }
}

/// What its user wrote, as command-line options: "--constraint rack=r1 --exclude n2 --device fpga:1 --image".
impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |names: &BTreeSet<String>| names.iter().map(String::as_str).collect::<Vec<_>>().join(",");
        let partitions: Vec<&str> = self.partitions.own.keys().map(String::as_str).collect();
        let options = [
            ("--partition", partitions.join(",")),
            ("--constraint", self.constraint.to_string()),
            ("--nodelist", names(&self.only)),
            ("--exclude", names(&self.without)),
        ];
        let devices = self.devices.iter().map(|(of, count)| ("--device", format!("{of}:{count}")));
        let given = options.into_iter().filter(|(_, value)| !value.is_empty()).chain(devices);
        let mut flags: Vec<String> = given.map(|(option, value)| format!("{option} {value}")).collect();
        let GpuMemory { min_mib, sizes } = &self.gpu_memory;
        flags.extend((*min_mib > 0).then(|| format!("--min-gpu-mem {min_mib}MiB")));
        flags.extend(sizes.values().flatten().map(|gb| format!("--gpu-type *-{gb}gb")));
        if self.image_pins {
            flags.push("--image (agent 0.7.0 or later)".to_owned());
        } else if self.containers {
            flags.push("--image".to_owned());
        }
        flags.extend(self.activity_reports.then(|| "--stall-timeout (agent 0.3.0 or later)".to_owned()));
        flags.extend(self.stated_progress.then(|| "--stall-pattern or --stall-file (agent 0.4.0 or later)".to_owned()));
        if self.task_inputs {
            flags.push("--input with an array (agent 0.5.0 or later)".to_owned());
        } else if self.inputs {
            flags.push("--input (agent 0.4.0 or later)".to_owned());
        }
        if !self.server_nodes.is_empty() {
            flags.push(format!("--after ready (server on the loopback address of {})", names(&self.server_nodes)));
        } else if self.readiness {
            flags.push("--ready or --after ready (agent 0.4.0 or later)".to_owned());
        }
        flags.extend(self.checkpoints.then(|| "a managed checkpoint (agent 0.4.0 or later)".to_owned()));
        if self.file_versions {
            flags.push("its files (agent 0.7.0 or later)".to_owned());
        } else if self.persist {
            flags.push("--persist (agent 0.5.0 or later)".to_owned());
        }
        flags.extend(self.uploads.then(|| "--upload (agent 0.3.0 or later)".to_owned()));
        flags.extend(self.gpu_share.map(|request| format!("{} (agent 0.3.0 or later)", request.size)));
        if !self.partitions.denied.is_empty() {
            let denied = crate::auth::rbac::abbreviate_names(self.partitions.denied.keys().map(String::as_str));
            let joint = if flags.is_empty() { "" } else { "and " };
            flags.push(format!("{joint}partition access (its tenant may not use {denied})"));
        }
        f.write_str(&flags.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraint_parsing_round_trips_and_rejects_invalid_text() {
        for text in ["rack=r1", "ssd", "rack!=r1", "rack=r1&ssd", "zone=a&rack!=r1|zone=b&ssd|x"] {
            assert_eq!(text.parse::<Constraint>().map(|it| it.to_string()), Ok(text.to_owned()));
        }
        assert_eq!(" rack = r1 & ssd | x ".parse::<Constraint>().map(|it| it.to_string()), Ok("rack=r1&ssd|x".into()));
        assert!("".parse::<Constraint>().is_ok_and(|it| it.is_empty()));
        for wrong in ["=r1", "rack=", "rack!=", "a=b=c", "&", "a&", "a||b", "|a", "!rack", "a==b", "a&&b"] {
            let error = wrong.parse::<Constraint>().unwrap_err();
            assert!(error.contains("is none of KEY=VALUE, KEY!=VALUE and KEY"), "{wrong}: {error}");
        }
        let many = vec!["a"; MAX_TERMS + 1];
        assert_eq!(many.join("|").parse::<Constraint>(), Err("17 terms, the limit is 16".into()));
        assert!(many[1..].join("&").parse::<Constraint>().is_ok());
        let long = "x".repeat(MAX_CONSTRAINT_BYTES + 1);
        assert_eq!(long.parse::<Constraint>(), Err("1025 bytes, the limit is 1024".into()));
    }

    #[test]
    fn a_selector_is_displayed_as_its_options() {
        let selector = Selector {
            constraint: "rack=r1|ssd".parse().expect("a constraint"),
            only: ["a".into(), "b".into()].into(),
            without: ["c".into()].into(),
            account: "ann".into(),
            devices: [("fpga".to_owned(), 2), ("tpu".to_owned(), 1)].into(),
            containers: true,
            per_gpu: Default::default(),
            activity_reports: false,
            stated_progress: false,
            persist: false,
            checkpoints: false,
            inputs: false,
            task_inputs: false,
            image_pins: false,
            file_versions: false,
            partitions: PartitionAccess::default(),
            readiness: false,
            server_nodes: BTreeSet::new(),
            uploads: false,
            things: ["program train".into()].into(),
            gpu_memory: GpuMemory::default(),
            gpu_share: None,
        };
        let expected = "--constraint rack=r1|ssd --nodelist a,b --exclude c --device fpga:2 --device tpu:1 --image";
        assert_eq!(selector.to_string(), expected);
    }
}
