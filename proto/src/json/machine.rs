use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{none_if_empty, time, token};
use crate::devices::numbers;
use crate::v1;

pub fn node(node: &v1::Node) -> Value {
    json!({
        "id": node.id,
        "name": node.name,
        "state": node.state,
        "reason": none_if_empty(&node.reason),
        "address": node.address,
        "epoch": node.epoch,
        "version": node.version,
        "simulated": node.simulated,
        "kill": node.kill,
        "enforced": node.enforced,
        "cores": node.cores,
        "cores_free": node.cores_free,
        "cores_by_numa": node.cores_by_numa,
        "mem_mib": node.mem_mib,
        "mem_free_mib": node.mem_free_mib,
        "heard_ms_ago": node.heard_ms_ago,
        "evict_in_ms": node.evict_in_ms,
        "leases": node.leases,
        "windows": node.windows.iter().map(window).collect::<Vec<_>>(),
        "labels": node.labels,
        "gpus": node.gpus.iter().map(gpu).collect::<Vec<_>>(),
        "devices": node.devices.iter().map(|(of, it)| (of, device(it))).collect::<BTreeMap<_, _>>(),
    })
}

fn device(device: &v1::DeviceCount) -> Value {
    let linked: Vec<Vec<u32>> = device.linked.iter().map(|group| numbers(*group).collect()).collect();
    json!({ "count": device.count, "free": device.free, "linked": linked })
}

fn window(window: &v1::NodeWindow) -> Value {
    json!({
        "reservation": window.reservation,
        "maintenance": window.maintenance,
        "start": time(window.start_unix_ms),
        "end": time(window.end_unix_ms),
        "begun": window.begun,
    })
}

fn gpu(gpu: &v1::Gpu) -> Value {
    json!({
        "slot": gpu.slot,
        "uuid": gpu.uuid,
        "type": gpu.r#type,
        "mem_mib": gpu.mem_mib,
        "numa": gpu.numa,
        "health": gpu.health,
        "reason": none_if_empty(&gpu.reason),
        "token": token(gpu.token),
        "job": (gpu.job_id != 0).then_some(gpu.job_id),
    })
}

/// The links between a machine's GPUs.
pub fn links(links: &v1::MachineLinks) -> Value {
    let gpus = links.gpus as usize;
    let matrix: Vec<Vec<String>> = (0..gpus).map(|a| (0..gpus).map(|b| link_word(links, a, b)).collect()).collect();
    json!({
        "classes": matrix,
        "nvlink_mbps_per_link": links.nvlink_mbps_per_link,
        "nvswitch": links.nvswitch,
        "pcie_mbps": links.pcie_mbps,
        "inter_socket_mbps": links.inter_socket_mbps,
        "nics": links.nics.iter().map(|nic| json!({ "name": nic.name, "mbps": nic.mbps })).collect::<Vec<_>>(),
    })
}

/// `NV4` for four NVLinks between two GPUs, otherwise the nearest that they have in common, such as `PHB`.
pub fn link_word(links: &v1::MachineLinks, a: usize, b: usize) -> String {
    let at = a * links.gpus as usize + b;
    let pci = links.pci.get(at).and_then(|class| v1::PciClass::try_from(*class).ok()).unwrap_or_default();
    match links.nvlinks.get(at) {
        _ if a == b => "X".to_owned(),
        Some(count) if *count > 0 => format!("NV{count}"),
        _ => pci.as_str_name().trim_start_matches("PCI_CLASS_").to_owned(),
    }
}
