//! How the GPUs of the real backend are connected: NVLinks, PCIe and memory that they reach of each other. The pure
//! function [`count_links`] decides which links count.

use std::path::Path;

use nvml_wrapper::enum_wrappers::device::{P2pCapabilitiesIndex, P2pStatus, TopologyLevel};
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper::{Device, Nvml};

use super::slots::Slots;
use super::{SlottedDevice, devices};
use crate::discovery::machine::{PcieClass, Topology, renumber};
use crate::discovery::{hardware_specs, host, pci};

/// More NVLinks than any GPU has.
const MAX_LINKS: u32 = 36;

/// The driver's number for a switch at the remote end of a link (`nvmlIntNvLinkDeviceType_t`).
const REMOTE_IS_SWITCH: u32 = 2;

pub(super) fn topology(nvml: &Nvml, root: &Path, slots: &mut Slots) -> Result<Topology, NvmlError> {
    let devices = devices(nvml, slots, &mut Vec::new())?;
    let bus_ids: Vec<Option<String>> =
        devices.iter().map(|d| d.board().pci_info().ok().and_then(|info| pci::bus_id(&info.bus_id))).collect();
    let tree: Vec<Option<pci::Device>> =
        bus_ids.iter().map(|bus| bus.as_deref().and_then(|bus| pci::device(root, bus))).collect();
    let ends = devices.iter().map(|d| if d.is_slice() { Vec::new() } else { link_ends(nvml, &d.device, root) });
    let ends: Vec<Vec<LinkEnd>> = ends.collect();
    let (nvlinks, switched) = count_links(&bus_ids, &ends);
    let capability = devices
        .first()
        .and_then(|d| d.board().cuda_compute_capability().ok())
        .map(|c| format!("{}.{}", c.major, c.minor));
    let cpu = host::cpu(root);
    Ok(Topology {
        nvlink_mbps: if nvlinks.iter().flatten().any(|links| *links > 0) {
            hardware_specs::nvlink_mbps(&capability.unwrap_or_default())
        } else {
            0
        },
        p2p: peer_access(&devices, &nvlinks),
        pcie: pcie_classes(nvml, &devices, &tree, root)?,
        pcie_mbps: devices.iter().map(|d| pcie_mbps(d.board())).collect(),
        inter_socket_mbps: cpu.inter_socket_mbps,
        intel_cpu: cpu.intel,
        domains: renumber(
            &tree.iter().map(|device| device.as_ref().and_then(|device| device.numa_node)).collect::<Vec<_>>(),
        ),
        nics: pci::nics(root, &tree),
        nvlinks,
        switched,
    })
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
    nvml: &Nvml,
    devices: &[SlottedDevice<'_>],
    tree: &[Option<pci::Device>],
    root: &Path,
) -> Result<Vec<Vec<PcieClass>>, NvmlError> {
    let nodes = host::node_directories(root).len();
    let mut classes = vec![vec![PcieClass::Own; devices.len()]; devices.len()];
    for a in 0..devices.len() {
        for b in a + 1..devices.len() {
            let (one, uuid) = (devices[a].board(), devices[b].board().uuid()?);
            let is_same = devices[a].is_slice() && one.uuid()? == uuid;
            // The wrapper takes the other device by value, so it gets a second handle of the same device.
            let class = match (one.topology_common_ancestor(nvml.device_by_uuid(uuid)?), &tree[a], &tree[b]) {
                _ if is_same => PcieClass::Pix,
                (Ok(level), _, _) => class_of(level),
                (Err(_), Some(one), Some(other)) => pci::class(one, other, nodes),
                (Err(_), _, _) => PcieClass::Sys,
            };
            classes[a][b] = class;
            classes[b][a] = class;
        }
    }
    Ok(classes)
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
fn peer_access(devices: &[SlottedDevice<'_>], nvlinks: &[Vec<u32>]) -> bool {
    if devices.iter().any(SlottedDevice::is_slice) {
        return false;
    }
    let ok = |a: usize, b: usize| {
        let status = |kind| matches!(devices[a].device.p2p_status(&devices[b].device, kind), Ok(P2pStatus::Ok));
        status(P2pCapabilitiesIndex::Read) && status(P2pCapabilitiesIndex::Write)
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
}

pub(super) fn link_ends(nvml: &Nvml, device: &Device<'_>, root: &Path) -> Vec<LinkEnd> {
    let mut ends = Vec::new();
    for number in 0..MAX_LINKS {
        let link = device.link_wrapper_for(number);
        match link.is_active() {
            Ok(true) => {}
            // Past the last link.
            Err(NvmlError::InvalidArg) => break,
            Ok(false) | Err(_) => continue,
        }
        let remote = link.remote_pci_info().ok().and_then(|info| pci::bus_id(&info.bus_id));
        let switch = is_switch(nvml, device, number).unwrap_or(false)
            || remote.as_deref().is_some_and(|bus| is_switch_class(root, bus));
        match (switch, remote) {
            (true, _) => ends.push(LinkEnd::Switch),
            (false, Some(bus)) => ends.push(LinkEnd::Device(bus)),
            (false, None) => {}
        }
    }
    ends
}

/// How many links a GPU of this model should have, given the name and links of each GPU in the node; 0 = unknown.
///
/// GPUs on a switch or an HGX baseboard are wired alike. Elsewhere an inactive link may just lack a bridge.
pub(super) fn expected(name: &str, gpus: &[(String, Vec<LinkEnd>)]) -> u32 {
    let is_hgx = ["SXM4", "HBM3"].iter().any(|form| name.contains(form));
    let peers = gpus.iter().filter(|(other, ends)| other == name && (is_hgx || ends.contains(&LinkEnd::Switch)));
    peers.map(|(_, ends)| ends.len() as u32).max().unwrap_or(0)
}

/// Whether the remote end is a switch. It asks the library directly, since the wrapper's `remote_device_type` loses the
/// answer (0.13.0).
fn is_switch(nvml: &Nvml, device: &Device<'_>, link: u32) -> Option<bool> {
    let ask = nvml_sym(nvml.lib().nvmlDeviceGetNvLinkRemoteDeviceType.as_ref()).ok()?;
    let mut kind = u32::MAX;
    // SAFETY: the handle is of a live device of this `Nvml`, and `kind` outlives the call, which writes one u32.
    let result = unsafe { nvml_try(ask(device.handle(), link, &mut kind)) };
    result.ok().map(|()| kind == REMOTE_IS_SWITCH)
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
    fn links_to_a_switch_join_every_pair() {
        let ends = [vec![LinkEnd::Switch; 18], vec![LinkEnd::Switch; 17], vec![]];
        let (links, switched) = count_links(&[bus(1), bus(2), None], &ends);
        assert_eq!(links, [[0, 17, 0], [17, 0, 0], [0, 0, 0]]);
        assert!(switched);
    }
}
