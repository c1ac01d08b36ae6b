//! How srun spreads the tasks of a step over the nodes of its job.

use job_runtime::slurm_env::spread;
use job_runtime::steps::gpu_locks::ResourceLock;

use super::locks::LockDir;
use crate::error::SlurmError;

/// A node of the job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllocatedNode {
    pub name: String,
    /// The job's first process there.
    pub rank: u32,
    pub cores: u32,
    /// GPU names from the job's environment. On remote nodes, placeholders used only for locks.
    pub gpus: Vec<String>,
    /// srun runs there, too.
    pub is_here: bool,
}

impl AllocatedNode {
    fn core_names(&self) -> Vec<String> {
        (0..self.cores).map(|core| format!("{}.core{core}", self.name)).collect()
    }

    /// Cores are locked in order, so this estimates the node's load.
    fn first_free_core(&self, locks: &LockDir) -> Option<usize> {
        let cores = self.core_names();
        let free = locks.take(&cores, 1).ok()??;
        cores.iter().position(|core| free.gpus.contains(core))
    }
}

/// GPUs that a step asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Gpus {
    /// The step sees all the job's GPUs, shared with other steps.
    #[default]
    Any,
    /// It sees none.
    Hidden,
    OfTask(u32),
    /// All tasks there share them.
    OfNode(u32),
    /// Spread over the nodes of the step.
    Total(u32),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LayoutRequest {
    pub nodes: Option<u32>,
    pub tasks: Option<u32>,
    pub on_node: Option<u32>,
    /// Tasks for each GPU, unless their number is given.
    pub per_gpu: Option<u32>,
    pub cpus: u32,
    pub gpus: Gpus,
    /// Only these nodes; empty = all.
    pub named: Vec<String>,
    pub without: Vec<String>,
    /// How many leading nodes to skip.
    pub skipped: Option<usize>,
    /// It shares cores and GPUs with other steps.
    pub overlaps: bool,
}

/// The tasks on one node.
#[derive(Debug)]
pub struct NodeTasks {
    pub place: AllocatedNode,
    pub tasks: u32,
    /// The GPUs of all its tasks; empty = all.
    pub gpus: Vec<String>,
    pub(super) locks: Vec<ResourceLock>,
}

/// The chosen GPUs, and the locks on them and on the tasks' cores.
type Held = (Vec<String>, Vec<ResourceLock>);

impl LayoutRequest {
    /// The job's nodes that the step may use, and how many tasks are on each of those that it gets.
    fn shape(&self, places: &[AllocatedNode]) -> Result<(Vec<AllocatedNode>, Vec<u32>), SlurmError> {
        let has = |list: &[String], place: &AllocatedNode| list.contains(&place.name);
        let able = places.iter().skip(self.skipped.unwrap_or(0)).filter(|place| !has(&self.without, place));
        let able: Vec<AllocatedNode> =
            able.filter(|place| self.named.is_empty() || has(&self.named, place)).cloned().collect();
        if let Some(other) = self.named.iter().find(|name| !places.iter().any(|place| place.name == **name)) {
            return Err(SlurmError::new(format!("Requested nodes are not in the job: {other}")));
        }
        let all = able.len() as u32;
        let by_tasks = self.tasks.map(|tasks| tasks.div_ceil(self.on_node.unwrap_or(1).max(1)).min(all));
        let nodes = self.nodes.or(by_tasks).unwrap_or(all);
        if nodes == 0 || nodes > all {
            let what = "Requested node configuration is not available";
            return Err(SlurmError::new(format!(
                "Unable to create step: {what}: the job has {all} matching nodes, not {nodes}"
            )));
        }
        let gpus = match self.gpus {
            Gpus::Total(total) => total,
            Gpus::OfNode(each) => each.saturating_mul(nodes),
            _ => able.iter().take(nodes as usize).map(|place| place.gpus.len() as u32).sum(),
        };
        let by_gpus =
            self.per_gpu.map(|each| each.saturating_mul(gpus)).filter(|tasks| *tasks > 0 && self.on_node.is_none());
        let tasks = self.tasks.or(by_gpus).unwrap_or(nodes.saturating_mul(self.on_node.unwrap_or(1)));
        // With fewer tasks some nodes would have none.
        let nodes = nodes.min(tasks.max(1));
        Ok((able, spread(tasks, nodes)))
    }

    /// Places the step; `None` if other steps hold too many resources.
    pub fn place(&self, places: &[AllocatedNode], locks: &LockDir) -> Result<Option<Vec<NodeTasks>>, SlurmError> {
        let (mut able, counts) = self.shape(places)?;
        // Steps that lock no GPUs would otherwise all share those of the first node.
        if self.gpus == Gpus::Any && counts.len() < able.len() && self.skipped.is_none() && !self.overlaps {
            able.sort_by_cached_key(|place| place.first_free_core(locks).unwrap_or(usize::MAX));
        }
        let total = if let Gpus::Total(total) = self.gpus { total } else { 0 };
        let shares = spread(total, counts.len() as u32);
        if total > 0 && shares.contains(&0) {
            return Err(SlurmError::new(format!(
                "Unable to create step: --gpus must be at least its number of nodes, {}",
                shares.len()
            )));
        }
        let mut counts = counts.into_iter().peekable();
        let mut parts = Vec::new();
        let mut left = able.len();
        for place in able {
            let Some(tasks) = counts.peek().copied() else { break };
            left -= 1;
            if let Some((gpus, locks)) = self.lock_resources(&place, tasks, shares[parts.len()], locks)? {
                counts.next();
                parts.push(NodeTasks { place, tasks, gpus, locks });
            } else if left < counts.len() {
                return Ok(None);
            }
        }
        parts.sort_by_key(|part| part.place.rank);
        Ok(counts.peek().is_none().then_some(parts))
    }

    /// Locks GPUs and cores on one node; `None` if too few are free. `share`: the node's part of [`Gpus::Total`].
    fn lock_resources(
        &self,
        place: &AllocatedNode,
        tasks: u32,
        share: u32,
        locks: &LockDir,
    ) -> Result<Option<Held>, SlurmError> {
        let gpus = match self.gpus {
            Gpus::Total(_) => share,
            Gpus::Any | Gpus::Hidden => 0,
            Gpus::OfTask(each) => each.saturating_mul(tasks),
            Gpus::OfNode(all) => all,
        };
        let Some(first) = place.gpus.get(..gpus as usize) else {
            let (has, node) = (place.gpus.len(), &place.name);
            return Err(SlurmError::new(format!(
                "Unable to create step: it requests {gpus} GPUs, but the job has {has} on {node}"
            )));
        };
        if self.overlaps {
            return Ok(Some((first.to_vec(), Vec::new())));
        }
        let cores = place.core_names();
        // More tasks than cores share them.
        let wanted = tasks.saturating_mul(self.cpus.max(1)).min(place.cores);
        let Some(cores) = locks.take(&cores, wanted)? else { return Ok(None) };
        let Some(gpus) = locks.take(&place.gpus, gpus)? else { return Ok(None) };
        Ok(Some((gpus.gpus.clone(), vec![cores, gpus])))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places() -> Vec<AllocatedNode> {
        let place = |nth: u32| {
            let gpus = if nth == 0 { ["a", "b"].map(str::to_owned).to_vec() } else { Vec::new() };
            AllocatedNode { name: format!("n{nth}"), rank: nth, cores: 4, gpus, is_here: nth == 0 }
        };
        (0..3).map(place).collect()
    }

    fn rendered_layout(wanted: &LayoutRequest) -> Result<String, String> {
        let (able, counts) = wanted.shape(&places()).map_err(|fault| fault.lines("srun"))?;
        let pairs = able.iter().zip(counts).map(|(place, tasks)| format!("{}:{tasks}", place.name));
        Ok(pairs.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn step_tasks_are_distributed_over_nodes_in_even_blocks() {
        let any = LayoutRequest::default();
        for (wanted, expected) in [
            (any.clone(), "n0:1 n1:1 n2:1"),
            (LayoutRequest { tasks: Some(1), ..any.clone() }, "n0:1"),
            (LayoutRequest { tasks: Some(5), ..any.clone() }, "n0:2 n1:2 n2:1"),
            (LayoutRequest { on_node: Some(2), ..any.clone() }, "n0:2 n1:2 n2:2"),
            (LayoutRequest { on_node: Some(4), tasks: Some(6), ..any.clone() }, "n0:3 n1:3"),
            (LayoutRequest { nodes: Some(1), tasks: Some(1), named: vec!["n2".into()], ..any.clone() }, "n2:1"),
            (LayoutRequest { nodes: Some(2), without: vec!["n0".into()], ..any.clone() }, "n1:1 n2:1"),
            (LayoutRequest { nodes: Some(1), skipped: Some(1), ..any.clone() }, "n1:1"),
        ] {
            assert_eq!(rendered_layout(&wanted).as_deref(), Ok(expected), "{wanted:?}");
        }
        assert!(
            rendered_layout(&LayoutRequest { nodes: Some(4), ..any.clone() })
                .is_err_and(|message| message.contains("has 3 matching nodes"))
        );
        assert!(
            rendered_layout(&LayoutRequest { named: vec!["x".into()], ..any })
                .is_err_and(|message| message.contains("not in the job: x"))
        );
    }

    #[test]
    fn concurrent_steps_are_placed_only_on_nodes_with_free_resources() {
        let locks = LockDir::alone().expect("a directory");
        let step = |tasks, gpus| LayoutRequest {
            nodes: Some(1),
            tasks: Some(tasks),
            cpus: 1,
            gpus,
            ..LayoutRequest::default()
        };
        let place = |wanted: &LayoutRequest| wanted.place(&places(), &locks).expect("its files");
        let on = |parts: &Option<Vec<NodeTasks>>| {
            parts.as_ref().map(|parts| (parts[0].place.name.clone(), parts[0].gpus.clone()))
        };
        let first = place(&step(3, Gpus::OfTask(0)));
        let second = place(&step(1, Gpus::OfNode(1)));
        let third = place(&step(4, Gpus::Any));
        assert_eq!(on(&first), Some(("n0".to_owned(), Vec::new())));
        assert_eq!(on(&second), Some(("n0".to_owned(), vec!["a".to_owned()])));
        assert_eq!(on(&third), Some(("n1".to_owned(), Vec::new())));
        let all = LayoutRequest { cpus: 1, ..LayoutRequest::default() };
        assert!(place(&all).is_none(), "two machines are full");
        assert!(place(&LayoutRequest { overlaps: true, ..all.clone() }).is_some());
        drop((first, third));
        assert!(place(&all).is_some());
    }
}
