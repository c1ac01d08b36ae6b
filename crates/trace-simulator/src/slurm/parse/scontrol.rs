//! Reads what `scontrol show node` prints, with `-o` or without.

use super::fields::{digits, tres};
use crate::slurm::error::{InputError, MAX_MACHINES};

/// A node as Slurm knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Node<'a> {
    pub name: &'a str,
    pub cpus: u64,
    pub mem_mib: u64,
    pub gpus: u64,
    pub gpu_types: Vec<&'a str>,
    pub partitions: Vec<&'a str>,
    pub features: Vec<&'a str>,
    /// It was out of service when the list was made.
    pub is_out: bool,
}

/// `file` names the list in errors.
pub(crate) fn read<'a>(file: &str, text: &'a str) -> Result<Vec<Node<'a>>, InputError> {
    let blocks = text.split("NodeName=").skip(1);
    // A truncated last entry has no resources, and is skipped.
    let nodes: Vec<Node<'a>> = blocks.filter_map(node).collect();
    match nodes.len() {
        0 => Err(InputError::in_nodes(format!("{file} is not a node list from scontrol"))),
        more if more > MAX_MACHINES => {
            Err(InputError::in_nodes(format!("{file} has more than {MAX_MACHINES} machines")))
        }
        _ => Ok(nodes),
    }
}

/// `None` for a node without resources, or a future one.
fn node(block: &str) -> Option<Node<'_>> {
    let name = block.split_whitespace().next()?;
    let value = |key: &str| {
        let begins = |at: &usize| block[..*at].ends_with(char::is_whitespace);
        let at = block.match_indices(key).map(|(at, _)| at).find(begins)?;
        block[at + key.len()..].split(char::is_whitespace).next().filter(|value| !value.is_empty())
    };
    let number = |key: &str| value(key).and_then(digits);
    let list = |key: &str| -> Vec<&str> {
        value(key).filter(|names| *names != "(null)").map_or_else(Vec::new, |names| names.split(',').collect())
    };
    let configured = value("CfgTRES=").and_then(tres).unwrap_or_default();
    let cpus = if configured.cpus > 0 { configured.cpus } else { number("CPUTot=")? };
    let state = value("State=").unwrap_or_default();
    if state.starts_with("FUTURE") {
        return None;
    }
    let gres: Vec<(&str, u64)> = list("Gres=").into_iter().filter_map(gpus_of).collect();
    let typed = gres.iter().map(|(name, _)| *name).chain([configured.gpu_type]).filter(|name| !name.is_empty());
    Some(Node {
        name,
        cpus,
        mem_mib: if configured.mem_mib > 0 { configured.mem_mib } else { number("RealMemory=").unwrap_or(0) },
        gpus: configured.gpus.max(gres.iter().map(|(_, count)| *count).sum()),
        gpu_types: typed.collect(),
        partitions: list("Partitions="),
        features: list("ActiveFeatures="),
        is_out: ["DOWN", "DRAIN", "FAIL", "POWERED_DOWN", "MAINT"].iter().any(|word| state.contains(word)),
    })
}

/// The type, if there is one, and the number of GPUs in `gpu:a100:8(S:0-1)`.
fn gpus_of(item: &str) -> Option<(&str, u64)> {
    let item = item.strip_prefix("gpu:")?;
    let item = item.split_once('(').map_or(item, |(item, _)| item);
    let (name, count) = item.rsplit_once(':').unwrap_or(("", item));
    Some((name, digits(count)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slurm::error::Remedy;

    const ONE: &str = "NodeName=gpu01 Arch=x86_64 CoresPerSocket=32 CPUAlloc=8 CPUEfctv=128 CPUTot=128 CPULoad=0.01 \
        AvailableFeatures=a100,ib ActiveFeatures=a100,ib Gres=gpu:a100:8(S:0-1) NodeAddr=gpu01 NodeHostName=gpu01 \
        OS=Linux 5.15.0-92-generic #102-Ubuntu SMP RealMemory=1031000 AllocMem=0 State=IDLE+DRAIN Partitions=gpu,all \
        CfgTRES=cpu=128,mem=1031000M,billing=128,gres/gpu=8 AllocTRES= Reason=CfgTRES=cpu=1 [root@2026-11-03T10:22:33]\n";

    #[test]
    fn one_line_and_multi_line_scontrol_output_parse_the_same() {
        let nodes = read("nodes.txt", ONE).expect("a list");
        let wanted = Node {
            name: "gpu01",
            cpus: 128,
            mem_mib: 1_031_000,
            gpus: 8,
            gpu_types: vec!["a100"],
            partitions: vec!["gpu", "all"],
            features: vec!["a100", "ib"],
            is_out: true,
        };
        assert_eq!(nodes, [wanted]);
        let long =
            ONE.replace(" CPUAlloc", "\r\n   CPUAlloc").replace(" Gres", "\r\n   Gres").replace(" Cfg", "\r\n   Cfg");
        assert_eq!(read("nodes.txt", &format!("{long}\r\n{long}")).expect("a list").len(), 2);
        assert_eq!(read("nodes.txt", &long).expect("a list"), nodes);
    }

    #[test]
    fn truncated_node_lists_and_nodes_without_gpus_are_parsed() {
        let text = format!("{ONE}NodeName=n2 CPUTot=16 RealMemory=64000 Gres=(null) State=IDLE\nNodeName=n3 Arch=x86");
        let nodes = read("nodes.txt", &text).expect("a list");
        assert_eq!((nodes.len(), nodes[1].cpus, nodes[1].mem_mib, nodes[1].gpus), (2, 16, 64_000, 0));
        assert!(nodes[1].partitions.is_empty() && !nodes[1].is_out);
        assert_eq!((gpus_of("gpu:4"), gpus_of("gpu:a:2"), gpus_of("1)")), (Some(("", 4)), Some(("a", 2)), None));
        assert!(read("nodes.txt", "PARTITION AVAIL\n").is_err_and(|error| error.remedy == Remedy::Nodes));
    }
}
