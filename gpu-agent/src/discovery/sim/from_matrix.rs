//! Builds a machine model from a matrix. The matrix gives the links, the file's comments may name GPU and CPU, and the
//! rest is typical.
//!
//! Typical values follow from the class of the links: an `NV18` machine has GPUs with NVLink 4 and PCIe gen 5. The
//! model's source says that they are typical; a TOML model with `topo_file` can state them instead.

use super::{GpuFacts, Model};
use crate::discovery::hardware_specs::{self, GpuModel};
use crate::discovery::machine::{Host, Nic, NumaNode, PcieClass, Topology, renumber};
use crate::discovery::matrix::{Class, Facts};

/// Host memory per GPU if nothing states it, in MiB.
const HOST_MIB_PER_GPU: u64 = 65_536;

/// A CPU list with fewer CPUs per GPU was cut by a job's cpuset, and says nothing about the machine.
const MIN_CPUS_PER_GPU: usize = 2;

/// Cores of a NUMA domain per GPU if nothing states them.
const CORES_PER_GPU: u32 = 8;

/// The model of a matrix. `comments` is the free text of its file.
pub(super) fn model(name: &str, shown: &str, facts: &Facts, comments: &str) -> Result<Model, String> {
    let classes = known_classes(facts)?;
    let named = hardware_specs::gpu_in(comments);
    let gpu = named.unwrap_or_else(|| typical_gpu(facts, &classes));
    let domains = domain_of_gpus(facts);
    let (intel_cpu, inter_socket_mbps) = hardware_specs::cpu_in(comments, &gpu)
        .unwrap_or_else(|| hardware_specs::cpu_of(facts.locality_domains.len(), &gpu));
    let topology = Topology {
        nvlinks: links(&classes),
        nvlink_mbps: if gpu.nvlink_mbps > 0 { gpu.nvlink_mbps } else { typical_nvlink(facts) },
        switched: facts.nvswitch,
        pcie: pcie(&classes, &domains),
        pcie_mbps: vec![gpu.pcie_mbps; facts.gpus],
        inter_socket_mbps,
        intel_cpu,
        p2p: gpu.p2p,
        nics: nics(facts, gpu.pcie_mbps)?,
        domains,
    };
    let numa_nodes = numa_nodes(facts, &topology.domains);
    let host = host(facts, &topology.domains, &numa_nodes);
    let stated = if named.is_some() { "GPU as its comments name it" } else { "typical constants" };
    Ok(Model {
        name: name.to_owned(),
        source: format!("simulated: matrix {shown}, {stated}"),
        gpu: GpuFacts {
            name: gpu.name.to_owned(),
            memory_mib: gpu.memory_mib,
            compute_capability: gpu.compute_capability.to_owned(),
        },
        topology,
        slices: vec![None; facts.gpus],
        numa_nodes,
        host,
    })
}

fn known_classes(facts: &Facts) -> Result<Vec<Vec<Class>>, String> {
    let row = |(a, row): (usize, &Vec<Option<Class>>)| {
        let class = |(b, class): (usize, &Option<Class>)| {
            class.ok_or_else(|| format!("the matrix lacks the rows of GPU {a} and GPU {b}, so their link is unknown"))
        };
        row.iter().enumerate().map(class).collect::<Result<Vec<_>, _>>()
    };
    facts.gpu_classes.iter().enumerate().map(row).collect()
}

fn links(classes: &[Vec<Class>]) -> Vec<Vec<u32>> {
    let links = |class: &Class| if let Class::NvLink(links) = class { *links } else { 0 };
    classes.iter().map(|row| row.iter().map(links).collect()).collect()
}

/// The PCIe class of each pair. Where NVLink hides it: NODE within a domain, otherwise SYS.
fn pcie(classes: &[Vec<Class>], domains: &[u32]) -> Vec<Vec<PcieClass>> {
    let hidden = |a: usize, b: usize| if domains[a] == domains[b] { PcieClass::Node } else { PcieClass::Sys };
    let class = |a: usize, b: usize| pcie_class(classes[a][b]).unwrap_or_else(|| hidden(a, b));
    (0..classes.len()).map(|a| (0..classes.len()).map(|b| class(a, b)).collect()).collect()
}

fn pcie_class(class: Class) -> Option<PcieClass> {
    Some(match class {
        Class::Own => PcieClass::Own,
        Class::NvLink(_) => return None,
        Class::Pix => PcieClass::Pix,
        Class::Pxb => PcieClass::Pxb,
        Class::Phb => PcieClass::Phb,
        Class::Node => PcieClass::Node,
        Class::Sys => PcieClass::Sys,
    })
}

fn domain_of_gpus(facts: &Facts) -> Vec<u32> {
    let domain = |gpu: &str| facts.locality_domains.iter().position(|domain| domain.iter().any(|member| member == gpu));
    renumber(&facts.gpu_names().map(domain).collect::<Vec<_>>())
}

/// Node ids as printed (the first of a range); if they are missing, the domain's index stands for the node.
fn numa_nodes(facts: &Facts, domains: &[u32]) -> Vec<u32> {
    let printed = |gpu: &str| facts.numa_affinity.get(gpu).and_then(|text| text.as_deref()).and_then(first_id);
    let nodes: Option<Vec<u32>> = facts.gpu_names().map(printed).collect();
    let of_one_domain =
        |nodes: &Vec<u32>| (0..nodes.len()).all(|a| (0..a).all(|b| nodes[a] != nodes[b] || domains[a] == domains[b]));
    nodes.filter(of_one_domain).unwrap_or_else(|| domains.to_vec())
}

fn first_id(list: &str) -> Option<u32> {
    crate::discovery::cpulist::CpuList::parse(list).ok()?.ids().next()
}

/// Cores as the CPU lists show them, unless a cpuset cut the lists.
fn host(facts: &Facts, domains: &[u32], numa_nodes: &[u32]) -> Host {
    let counts: Vec<usize> = facts.cpu_affinity_count.0.iter().map(|(_, count)| *count).collect();
    let mut numa: Vec<NumaNode> = Vec::new();
    let all = domains.iter().max().map_or(0, |last| last + 1);
    let lists: Vec<Option<&str>> = facts.cpu_affinity.0.iter().map(|(_, list)| list.as_deref()).collect();
    // If all GPUs share one list, it covers the whole machine, or what a container may use of it.
    let sharing = if lists.windows(2).all(|pair| pair[0] == pair[1]) { all.max(1) as usize } else { 1 };
    for domain in 0..all {
        let gpus: Vec<usize> = (0..domains.len()).filter(|gpu| domains[*gpu] == domain).collect();
        let shown = gpus.iter().map(|gpu| counts[*gpu]).max().unwrap_or(0) / sharing;
        let whole = shown >= gpus.len() * MIN_CPUS_PER_GPU;
        let cores = if whole { shown as u32 } else { gpus.len() as u32 * CORES_PER_GPU };
        let node = gpus.first().map_or(domain, |gpu| numa_nodes[*gpu]);
        match numa.iter_mut().find(|known| known.node == node) {
            Some(known) => known.cores += cores,
            None => numa.push(NumaNode { node, cores, cpus: String::new() }),
        }
    }
    numa.sort_by_key(|node| node.node);
    Host { numa, memory_mib: facts.gpus as u64 * HOST_MIB_PER_GPU }
}

fn nics(facts: &Facts, pcie_mbps: u32) -> Result<Vec<Nic>, String> {
    let nic = |nic: &crate::discovery::matrix::NicColumn| {
        let class = |gpu: &str| {
            let class = facts.gpu_nic_classes.get(gpu).and_then(|nics| nics.get(nic.name())).copied().flatten();
            class
                .and_then(pcie_class)
                .ok_or_else(|| format!("the matrix does not say how {gpu} reaches {}", nic.name()))
        };
        // An old card (mlx4) is FDR. Others match the machine's PCIe generation: EDR, HDR, NDR.
        let mbps = if nic.name().starts_with("mlx4") { hardware_specs::nic_mbps(50) } else { pcie_mbps };
        let classes = facts.gpu_names().map(class).collect::<Result<Vec<_>, _>>()?;
        Ok(Nic { name: nic.name().to_owned(), mbps, bond: None, classes })
    };
    facts.nics.iter().map(nic).collect()
}

/// The usual GPU of machines with such links, for a file that names no GPU.
fn typical_gpu(facts: &Facts, classes: &[Vec<Class>]) -> GpuModel {
    let most = facts.nvlink_pairs.iter().map(|(_, _, links)| *links).max().unwrap_or(0);
    let switches = classes.iter().flatten().any(|class| matches!(class, Class::Pix | Class::Pxb));
    GpuModel {
        name: "NVIDIA GPU",
        memory_mib: 24_576,
        compute_capability: "",
        nvlink_mbps: typical_nvlink(facts),
        pcie_mbps: match most {
            0 => 24_000,
            13.. => 48_000,
            1 | 2 if !pairs_only(facts) => 12_000,
            6 if facts.nvswitch => 12_000,
            _ => 24_000,
        },
        // Peer access is the rule with NVLink or under PCIe switches, but rare on consumer boards.
        p2p: most > 0 || switches,
    }
}

/// Effective MB/s of one NVLink, from the number of links: 13 or more means NVLink 4; a pair with few links has a
/// GeForce or RTX bridge.
fn typical_nvlink(facts: &Facts) -> u32 {
    let most = facts.nvlink_pairs.iter().map(|(_, _, links)| *links).max().unwrap_or(0);
    match most {
        0 => 0,
        13.. => 20_600,
        1..=4 if pairs_only(facts) => 12_000,
        _ => 20_000,
    }
}

fn pairs_only(facts: &Facts) -> bool {
    facts.nvlink_islands.iter().all(|island| island.len() == 2)
}
