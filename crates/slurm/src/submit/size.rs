//! Derives a job's node and task counts from the options that imply them. All nodes of a job get the same resources.

use proto::v1;

use crate::error::SlurmError;
use crate::options::getopt::Line;
use crate::options::values::{GpuOptions, node_counts};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// `None`: the cluster chooses the fewest nodes that hold the GPUs.
    pub nodes: Option<u32>,
    /// `None`: no option implies a count, so there is one task per node.
    pub tasks: Option<u32>,
}

impl Size {
    /// Whether the result of [`Size::derive`] can depend on the cluster's nodes.
    pub fn depends_on_cluster(line: &Line) -> Result<bool, SlurmError> {
        Ok(node_counts(line)?.len() != 1
            && ["ntasks", "gpus"].iter().any(|name| line.value(name).is_some_and(|count| count != "1")))
    }

    /// The smallest acceptable size.
    pub fn derive(line: &Line, cluster: &[&v1::Node]) -> Result<Self, SlurmError> {
        let (gpus, counts) = (GpuOptions::parse(line)?, node_counts(line)?);
        let per_gpu = line.number("ntasks-per-gpu")?;
        let tasks_for =
            |count: u32| per_gpu.map(|each| each.saturating_mul(count)).or_else(|| count.checked_div(gpus.per_task?));
        let tasks = line.number("ntasks")?.or(gpus.total.and_then(tasks_for));
        let per_node = line.number("ntasks-per-node")?.or(gpus.per_node.and_then(tasks_for));
        if tasks == Some(0) || per_gpu == Some(0) {
            return Err(SlurmError::new("invalid number of tasks: 0"));
        }
        if per_gpu.is_some() && tasks.or(per_node).is_none() {
            return Err(SlurmError::new("--ntasks-per-gpu needs --ntasks, or a number of GPUs"));
        }

        let usable = |node: &v1::Node| {
            node.gpus.iter().filter(|gpu| gpus.model.is_none_or(|model| gpu.r#type.eq_ignore_ascii_case(model))).count()
                as u32
        };
        let cpus = line.number("cpus-per-task")?.unwrap_or(1).max(1);
        let capacity = |node: &&v1::Node| (node.cores / cpus).min(tasks_for(usable(node)).unwrap_or(u32::MAX));
        let split = |total: Option<u32>, each: Option<u32>| {
            total.zip(each).filter(|(_, each)| *each > 0).map_or(1, |(total, each)| total.div_ceil(each))
        };
        let by_tasks = split(tasks, per_node.or(cluster.iter().map(capacity).max()));
        let by_gpus = split(gpus.total, gpus.per_node.or(cluster.iter().map(|node| usable(node)).max()));
        let listed = line
            .value("nodelist")
            .and_then(|list| vocabulary::hostlist::expand(list, 4_096))
            .map_or(0, |names| names.len() as u32);
        let needed = by_tasks.max(by_gpus).max(listed);

        let is_open = gpus.total.is_some() && gpus.per_node.or(tasks).or(per_node).is_none() && listed == 0;
        if counts.is_empty() && is_open {
            return Ok(Self { nodes: None, tasks });
        }
        let nodes = counts.iter().find(|count| **count >= needed).or(counts.last()).copied().unwrap_or(needed);
        let nodes = nodes.min(tasks.unwrap_or(nodes));
        if gpus.total.is_some_and(|total| (1..nodes).contains(&total)) {
            return Err(SlurmError::new(format!("--gpus must be at least the number of nodes, {nodes}")));
        }
        if (1..nodes).contains(&listed) {
            return Err(SlurmError::new(format!("--nodelist must name all {nodes} nodes of the job")));
        }
        if per_node.is_some() && by_tasks > nodes {
            return Err(SlurmError::new(format!(
                "Requested node configuration is not available: the tasks need {by_tasks} nodes"
            )));
        }
        Ok(Self { nodes: Some(nodes), tasks: tasks.or(per_node.map(|each| each.saturating_mul(nodes))) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_and_task_counts_are_derived_from_other_options() {
        let node = v1::Node { cores: 32, gpus: vec![v1::Gpu::default(); 8], ..Default::default() };
        for (options, expected) in [
            ("nodes=2-4 ntasks-per-node=8", Some((2, 16))),
            ("nodes=1-4 ntasks=64", Some((2, 64))),
            ("nodes=1-8:3 ntasks=64", Some((4, 64))),
            ("ntasks=3 ntasks-per-node=8", Some((1, 3))),
            ("ntasks=8 cpus-per-task=16", Some((4, 8))),
            ("ntasks-per-gpu=2 gpus=16", Some((2, 32))),
            ("ntasks-per-gpu=1 gres=gpu:a100:4 nodes=2", Some((2, 8))),
            ("nodelist=n[1-3] ntasks-per-node=2", Some((3, 6))),
            ("nodes=1 nodelist=n[1-3] ntasks-per-node=2", Some((1, 2))),
            ("nodes=4 ntasks=2", Some((2, 2))),
            ("nodes=4 gpus=2 ntasks=4", None),
            ("nodes=4-2 ntasks=4", None),
            ("ntasks=x", None),
        ] {
            let mut line = Line::default();
            options
                .split(' ')
                .filter_map(|option| option.split_once('='))
                .for_each(|(name, value)| line.set(name, value));
            assert_eq!(
                Size::derive(&line, &[&node]).ok().and_then(|size| size.nodes.zip(size.tasks)),
                expected,
                "{options}"
            );
        }
    }
}
