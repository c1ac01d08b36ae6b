//! How the GPUs of the real backend are connected: NVLinks, PCIe and memory that they reach of each other. The pure
//! function [`count_links`] decides which links count.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use nvml_wrapper::enum_wrappers::device::{P2pCapabilitiesIndex, P2pStatus, TopologyLevel};
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper::{Device, Nvml};

use super::Found;
use super::devices::{Handle, is_unsupported};
use crate::discovery::machine::{PcieClass, Topology, renumber};
use crate::discovery::{hardware_specs, host, pci};

/// More NVLinks than any GPU has.
pub(super) const MAX_LINKS: u32 = 36;

/// The driver's number for a switch at the remote end of a link (`nvmlIntNvLinkDeviceType_t`).
const REMOTE_IS_SWITCH: u32 = 2;

/// What one GPU or slice reports of its connections.
pub(super) struct Connections {
    is_slice: bool,
    bus_id: Option<String>,
    ends: Vec<LinkEnd>,
    compute_capability: Option<String>,
    pcie_mbps: u32,
}

impl Connections {
    pub fn read(gpu: &Handle<'_>) -> Self {
        Self {
            is_slice: gpu.is_slice,
            bus_id: gpu.bus_id().ok().flatten(),
            ends: link_ends(gpu).unwrap_or_default(),
            compute_capability: gpu.compute_capability().ok(),
            pcie_mbps: pcie_mbps(gpu.board),
        }
    }
}

/// What the driver reports of two GPUs.
#[derive(Clone, Copy, Default)]
pub(super) struct Pair {
    class: Option<PcieClass>,
    has_peer_access: bool,
}

/// By the driver's indexes, the lower one first.
pub(super) type Pairs = BTreeMap<(u32, u32), Pair>;

/// Takes handles by index, because a search by UUID fails if any GPU of the node is lost.
pub(super) fn read_pairs(nvml: &Nvml, indexes: &BTreeSet<u32>) -> Pairs {
    let mut pairs = Pairs::new();
    for (&a, &b) in indexes.iter().flat_map(|a| indexes.range(a + 1..).map(move |b| (a, b))) {
        let (Ok(one), Ok(other)) = (nvml.device_by_index(a), nvml.device_by_index(b)) else { continue };
        let allows = |kind| matches!(one.p2p_status(&other, kind), Ok(P2pStatus::Ok));
        let has_peer_access = allows(P2pCapabilitiesIndex::Read) && allows(P2pCapabilitiesIndex::Write);
        pairs.insert((a, b), Pair { class: one.topology_common_ancestor(other).ok().map(class_of), has_peer_access });
    }
    pairs
}

pub(super) fn topology(root: &Path, devices: &[Found<Connections>], pairs: &Pairs) -> Topology {
    let bus_ids: Vec<Option<String>> = devices.iter().map(|gpu| gpu.value.bus_id.clone()).collect();
    let tree: Vec<Option<pci::Device>> =
        bus_ids.iter().map(|bus| bus.as_deref().and_then(|bus| pci::device(root, bus))).collect();
    let ends: Vec<Vec<LinkEnd>> = devices.iter().map(|gpu| gpu.value.ends.clone()).collect();
    let (nvlinks, switched) = count_links(&bus_ids, &ends);
    let capability = devices.iter().find_map(|gpu| gpu.value.compute_capability.as_deref());
    let cpu = host::cpu(root);
    Topology {
        nvlink_mbps: if nvlinks.iter().flatten().any(|links| *links > 0) {
            hardware_specs::nvlink_mbps(capability.unwrap_or_default())
        } else {
            0
        },
        p2p: peer_access(devices, pairs, &nvlinks),
        pcie: pcie_classes(devices, pairs, &tree, root),
        pcie_mbps: devices.iter().map(|gpu| gpu.value.pcie_mbps).collect(),
        inter_socket_mbps: cpu.inter_socket_mbps,
        intel_cpu: cpu.intel,
        domains: renumber(
            &tree.iter().map(|device| device.as_ref().and_then(|device| device.numa_node)).collect::<Vec<_>>(),
        ),
        nics: pci::nics(root, &tree),
        nvlinks,
        switched,
    }
}

/// PCIe bandwidth from the highest generation that the GPU supports (the current one drops when it is idle) and the
/// present width. Unknown values count as generation 3 and x16.
fn pcie_mbps(device: &Device<'_>) -> u32 {
    let width = device.current_pcie_link_width().or_else(|_| device.max_pcie_link_width()).unwrap_or(16);
    hardware_specs::pcie_mbps(device.max_pcie_link_gen().unwrap_or(3), width)
}

/// PCIe classes from the driver, or from the PCIe tree where the driver does not answer. Slices of one GPU count as
/// PIX.
fn pcie_classes(
    devices: &[Found<Connections>],
    pairs: &Pairs,
    tree: &[Option<pci::Device>],
    root: &Path,
) -> Vec<Vec<PcieClass>> {
    let nodes = host::node_directories(root).len();
    let mut classes = vec![vec![PcieClass::Own; devices.len()]; devices.len()];
    for a in 0..devices.len() {
        for b in a + 1..devices.len() {
            let reported = pairs.get(&(devices[a].index, devices[b].index)).and_then(|pair| pair.class);
            let class = match (reported, &tree[a], &tree[b]) {
                _ if devices[a].index == devices[b].index => PcieClass::Pix,
                (Some(class), _, _) => class,
                (None, Some(one), Some(other)) => pci::class(one, other, nodes),
                (None, _, _) => PcieClass::Sys,
            };
            classes[a][b] = class;
            classes[b][a] = class;
        }
    }
    classes
}

fn class_of(level: TopologyLevel) -> PcieClass {
    match level {
        // Two GPUs on one board share its PCIe switch.
        TopologyLevel::Internal | TopologyLevel::Single => PcieClass::Pix,
        TopologyLevel::Multiple => PcieClass::Pxb,
        TopologyLevel::HostBridge => PcieClass::Phb,
        TopologyLevel::Node => PcieClass::Node,
        TopologyLevel::System => PcieClass::Sys,
    }
}

/// Whether all pairs without an NVLink can reach each other's memory; if every pair has NVLinks, whether all pairs can.
/// Slices never can.
fn peer_access(devices: &[Found<Connections>], reported: &Pairs, nvlinks: &[Vec<u32>]) -> bool {
    if devices.iter().any(|gpu| gpu.value.is_slice) {
        return false;
    }
    let ok = |a: usize, b: usize| {
        reported.get(&(devices[a].index, devices[b].index)).is_some_and(|pair| pair.has_peer_access)
    };
    let pairs: Vec<(usize, usize)> =
        (0..devices.len()).flat_map(|a| (a + 1..devices.len()).map(move |b| (a, b))).collect();
    let unlinked: Vec<(usize, usize)> = pairs.iter().copied().filter(|(a, b)| nvlinks[*a][*b] == 0).collect();
    let judged = if unlinked.is_empty() { pairs } else { unlinked };
    judged.into_iter().all(|(a, b)| ok(a, b))
}

/// Where an active NVLink ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkEnd {
    Switch,
    /// Another device, by bus address.
    Device(String),
    /// The driver does not say.
    Unknown,
}

/// The active links; a slice has none. `None` = the state of a link could not be read, so it may well be up.
pub(super) fn link_ends(gpu: &Handle<'_>) -> Option<Vec<LinkEnd>> {
    let mut ends = Vec::new();
    for number in (0..MAX_LINKS).filter(|_| !gpu.is_slice) {
        let link = gpu.device.link_wrapper_for(number);
        match link.is_active() {
            Ok(true) => {}
            Ok(false) => continue,
            // Past the last link.
            Err(NvmlError::InvalidArg) => break,
            Err(error) if is_unsupported(&error) => continue,
            Err(_) => return None,
        }
        let remote = link.remote_pci_info().ok().and_then(|info| pci::bus_id(&info.bus_id));
        let is_switch = remote_type(gpu.nvml, gpu.device, number).is_ok_and(|kind| kind == REMOTE_IS_SWITCH)
            || remote.as_deref().is_some_and(|bus| is_switch_class(gpu.root, bus));
        ends.push(if is_switch { LinkEnd::Switch } else { remote.map_or(LinkEnd::Unknown, LinkEnd::Device) });
    }
    Some(ends)
}

/// How many links a GPU of this model should have, given the name and links of each GPU in the node; 0 = unknown.
///
/// GPUs on a switch or an HGX baseboard are wired alike. Elsewhere an inactive link may just lack a bridge.
pub(super) fn expected(name: &str, gpus: &[(&str, &[LinkEnd])]) -> u32 {
    let is_hgx = ["SXM4", "HBM3"].iter().any(|form| name.contains(form));
    let peers = gpus.iter().filter(|(other, ends)| *other == name && (is_hgx || ends.contains(&LinkEnd::Switch)));
    peers.map(|(_, ends)| ends.len() as u32).max().unwrap_or(0)
}

/// The kind of device at the remote end. It asks the library directly, since the wrapper's `remote_device_type` loses the
/// answer (nvml-wrapper 0.13).
pub(super) fn remote_type(nvml: &Nvml, device: &Device<'_>, link: u32) -> Result<u32, NvmlError> {
    let ask = nvml_sym(nvml.lib().nvmlDeviceGetNvLinkRemoteDeviceType.as_ref())?;
    let mut kind = u32::MAX;
    // SAFETY: the handle is of a live device of this `Nvml`, and `kind` outlives the call, which writes one u32.
    unsafe { nvml_try(ask(device.handle(), link, &mut kind)) }.map(|()| kind)
}

/// PCI class 0680, "other bridge": an NVSwitch. A GPU is 0302 or 0300.
fn is_switch_class(root: &Path, bus: &str) -> bool {
    let class = std::fs::read_to_string(root.join("sys/bus/pci/devices").join(bus).join("class"));
    class.is_ok_and(|class| class.trim().starts_with("0x0680"))
}

/// The number of NVLinks between each pair, and whether they go through a switch. Through a switch a pair has as many
/// links as the GPU with fewer of them. Links to a device that is no GPU of this machine (a CPU, a bridge) count for no
/// pair.
pub fn count_links(bus_ids: &[Option<String>], ends: &[Vec<LinkEnd>]) -> (Vec<Vec<u32>>, bool) {
    let to_switch: Vec<u32> =
        ends.iter().map(|ends| ends.iter().filter(|end| **end == LinkEnd::Switch).count() as u32).collect();
    let direct = |a: usize, b: usize| {
        let ends_at = |end: &&LinkEnd| matches!(end, LinkEnd::Device(bus) if Some(bus) == bus_ids[b].as_ref());
        ends[a].iter().filter(ends_at).count() as u32
    };
    let links = |a: usize, b: usize| match a == b {
        true => 0,
        // Both ends report a direct link; a link that only one end reports still counts.
        false => direct(a, b).max(direct(b, a)) + to_switch[a].min(to_switch[b]),
    };
    let matrix = (0..ends.len()).map(|a| (0..ends.len()).map(|b| links(a, b)).collect()).collect();
    (matrix, to_switch.iter().any(|links| *links > 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bus(n: u32) -> Option<String> {
        Some(format!("0000:{n:02x}:00.0"))
    }

    fn to(n: u32) -> LinkEnd {
        LinkEnd::Device(bus(n).unwrap())
    }

    #[test]
    fn direct_links_are_counted_by_pair() {
        let ends = [vec![to(2), to(2), to(3)], vec![to(1), to(1)], vec![to(1), to(9)]];
        let (links, switched) = count_links(&[bus(1), bus(2), bus(3)], &ends);
        assert_eq!(links, [[0, 2, 1], [2, 0, 0], [1, 0, 0]]);
        assert!(!switched);
    }

    #[test]
    fn nvswitch_links_connect_every_pair_of_gpus() {
        let ends = [vec![LinkEnd::Switch; 18], vec![LinkEnd::Switch; 17], vec![]];
        let (links, switched) = count_links(&[bus(1), bus(2), None], &ends);
        assert_eq!(links, [[0, 17, 0], [17, 0, 0], [0, 0, 0]]);
        assert!(switched);
    }
}
