//! AMD's GPUs out of the kernel's files.

use std::path::Path;

use gpu_agent::discovery::amd::AmdBackend;
use gpu_agent::discovery::machine::PcieClass::{Own, Sys};
use gpu_agent::discovery::telemetry::Load;
use gpu_agent::discovery::{Fault, GpuBackend};

use super::lay;

const TREE: &str = include_str!("../../fixtures/two-mi300x.tree");
const SECOND: &str = "GPU-00000000-0000-0000-0000-0000000000fe";

fn open(root: &Path) -> AmdBackend {
    AmdBackend::open(root, "n1", 7).expect("it has GPUs")
}

#[test]
fn amd_gpus_and_their_links_are_discovered_from_sysfs() {
    let root = lay(TREE);
    let amd = open(root.path());
    let inventory = amd.inventory().unwrap();
    assert_eq!(inventory.driver.as_deref(), Some("6.10.5"));
    let [first, second] = &inventory.gpus[..] else { panic!("{:?}", inventory.gpus) };
    assert_eq!((first.gpu_type.as_str(), first.name.as_str(), first.memory_mib), ("mi300x", "AMD MI300X", 196_592));
    assert_eq!(first.uuid, "GPU-00000000-0000-0000-9442-66ea1f75cd3b");
    assert_eq!((first.rocr.as_str(), second.rocr.as_str()), ("GPU-944266ea1f75cd3b", "GPU-00000000000000fe"));
    assert_eq!((second.uuid.as_str(), second.bus_id.as_str()), (SECOND, "0000:85:00.0"));
    assert_eq!((first.numa_node, second.numa_node), (Some(0), Some(1)));
    assert_eq!((first.minor, second.minor), (Some(128), Some(136)));

    let topology = amd.topology().unwrap();
    assert_eq!((topology.nvlinks, topology.nvlink_mbps), (vec![vec![0, 1], vec![1, 0]], 48_000));
    assert_eq!((topology.pcie, topology.pcie_mbps), (vec![vec![Own, Sys], vec![Sys, Own]], vec![48_000, 24_000]));
    assert_eq!((topology.domains, topology.p2p, topology.switched), (vec![0, 1], true, false));
    let computing: Vec<_> = amd.occupancy().unwrap().into_iter().map(|gpu| (gpu.gpu_uuid, gpu.pids)).collect();
    assert_eq!(computing, [(first.uuid.clone(), vec![]), (SECOND.to_owned(), vec![4_711])]);
    let device = root.path().join("sys/bus/pci/devices").join(&second.bus_id);
    std::fs::write(device.join("gpu_busy_percent"), "87\n").unwrap();
    std::fs::write(device.join("mem_info_vram_used"), "1073741824\n").unwrap();
    let loads: Vec<_> = amd.vitals().unwrap().into_iter().map(|gpu| (gpu.slot, gpu.vitals.load)).collect();
    assert_eq!(loads, [(0, Load::default()), (1, Load { busy_pct: Some(87), used_mib: 1_024 })]);
}

#[test]
fn a_gpu_that_vanishes_is_reported_and_the_others_keep_their_slots() {
    let root = lay(TREE);
    let amd = open(root.path());
    assert_eq!(amd.inventory().unwrap().gpus.len(), 2);
    std::fs::remove_dir_all(root.path().join("sys/class/kfd/kfd/topology/nodes/2")).unwrap();
    let left = amd.inventory().unwrap().gpus;
    assert_eq!(left.iter().map(|gpu| (gpu.slot, gpu.uuid.as_str())).collect::<Vec<_>>(), [(1, SECOND)]);
    let events = amd.drain_health();
    assert_eq!(events.iter().map(|event| (event.slot, &event.what)).collect::<Vec<_>>(), [(0, &Fault::Lost)]);
}

/// Cards for games have no number of their own, and processors have a small GPU.
#[test]
fn a_gpu_without_a_unique_id_is_identified_by_its_location() {
    let device = |number: u32, id: u32, location: u32, memory: u64| {
        let at = format!("sys/class/kfd/kfd/topology/nodes/{number}");
        let is = format!("simd_count 96\\ngfx_target_version 110000\\ndevice_id {id}\\nlocation_id {location}");
        let bank = format!("heap_type 1\\nsize_in_bytes {memory}");
        format!("{at}/properties = {is}\\nunique_id 0\\n\n{at}/mem_banks/0/properties = {bank}\n")
    };
    let root = lay(&(device(1, 5_710, 2_816, 512 << 20) + &device(2, 29_772, 768, 24 << 30)));
    let gpus = open(root.path()).inventory().unwrap().gpus;
    let [gpu] = &gpus[..] else { panic!("{gpus:?}") };
    assert_eq!((gpu.gpu_type.as_str(), gpu.rocr.as_str(), gpu.minor), ("rx7900", "1", None));
    let other = AmdBackend::open(root.path(), "n2", 7).unwrap().inventory().unwrap().gpus;
    assert_ne!(gpu.uuid, other[0].uuid, "each machine has its own");

    let small = lay(&device(1, 5_710, 2_816, 512 << 20));
    assert!(AmdBackend::open(small.path(), "n1", 7).is_none());
}

/// The first GPU in two partitions, as recorded machines have them.
#[test]
fn a_partition_inherits_its_gpus_bus_id_and_numa_node() {
    let at = "sys/class/kfd/kfd/topology/nodes";
    let inside = |to: u32| format!("type 11\\nnode_to {to}\\nweight 13\\nmax_bandwidth 819200");
    let root = lay(&format!(
        "{TREE}{at}/2/io_links/2/properties = {}\n{at}/4/io_links/0/properties = {}\n\
         {at}/4/properties = simd_count 152\\ndevice_id 1\\nlocation_id 1281\n\
         {at}/4/mem_banks/0/properties = heap_type 1\\nsize_in_bytes 25769803776\n",
        inside(4),
        inside(2)
    ));
    std::fs::write(root.path().join("sys/bus/pci/devices/0000:05:00.0/gpu_busy_percent"), "87\n").unwrap();
    let amd = open(root.path());
    let gpu = amd.inventory().unwrap().gpus.remove(2);
    assert_eq!((gpu.bus_id.as_str(), gpu.numa_node, gpu.gpu_type.as_str()), ("0000:05:00.0", Some(0), "gfx-0001"));
    let topology = amd.topology().unwrap();
    assert_eq!(
        (&topology.nvlinks[2], topology.pcie_mbps[2], topology.domains),
        (&vec![16, 0, 0], 48_000, vec![0, 1, 0])
    );
    assert!(amd.vitals().unwrap().iter().all(|gpu| gpu.vitals.load == Load::default()), "it is that of the whole GPU");
}
