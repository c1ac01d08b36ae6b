//! AMD's GPUs out of what KFD showed on real machines: $ARES_TEST_DATA/amd, whose README names the source. Needs tar and gzip.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use gpu_agent::discovery::GpuBackend;
use gpu_agent::discovery::amd::AmdBackend;
use gpu_agent::discovery::machine::{Gpu, Topology};

/// A machine's files.
struct Recorded(tempfile::TempDir);

impl Recorded {
    /// Reports a skip and returns `None` if the test data lacks the recordings.
    fn of(name: &str) -> Option<Self> {
        let data = std::env::var_os("ARES_TEST_DATA").expect("ARES_TEST_DATA names the test data");
        let folder = Path::new(&data).join("amd");
        if !folder.is_dir() {
            eprintln!("SKIPPED: the recorded machine {name}: there is no {}", folder.display());
            return None;
        }
        let recorded = Self(tempfile::tempdir().unwrap());
        fs::create_dir_all(recorded.topology()).unwrap();
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(folder.join(format!("{name}.tar.gz"))).arg("-C").arg(recorded.topology());
        assert!(tar.status().unwrap().success(), "{tar:?}");
        Some(recorded)
    }

    fn topology(&self) -> PathBuf {
        self.0.path().join("sys/class/kfd/kfd/topology")
    }

    /// Adds the banks of memory, which some recordings leave out.
    fn with_memory(self, gib: u64) -> Self {
        for device in fs::read_dir(self.topology().join("nodes")).unwrap() {
            let bank = device.unwrap().path().join("mem_banks/0");
            fs::create_dir_all(&bank).unwrap();
            fs::write(bank.join("properties"), format!("heap_type 1\nsize_in_bytes {}\n", gib << 30)).unwrap();
        }
        self
    }

    fn read(&self) -> (Vec<Gpu>, Topology) {
        let amd = AmdBackend::open(self.0.path(), "n1", 7).expect("it has GPUs");
        let gpus = amd.inventory().unwrap().gpus;
        assert_eq!(distinct(&gpus, |gpu| &gpu.uuid).len(), gpus.len());
        assert_eq!(distinct(&gpus, |gpu| &gpu.rocr).len(), gpus.len());
        (gpus, amd.topology().unwrap())
    }
}

fn distinct<'a>(gpus: &'a [Gpu], of: impl Fn(&'a Gpu) -> &'a String) -> Vec<&'a str> {
    let mut all: Vec<&str> = gpus.iter().map(|gpu| of(gpu).as_str()).collect();
    all.sort_unstable();
    all.dedup();
    all
}

/// A matrix of `count` GPUs in consecutive groups of `size`, with `links` links per pair within a group.
fn in_groups(count: usize, size: usize, links: u32) -> Vec<Vec<u32>> {
    (0..count).map(|a| (0..count).map(|b| if a != b && a / size == b / size { links } else { 0 }).collect()).collect()
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn recorded_mi210_gpus_form_two_linked_groups_of_four() {
    let Some(recorded) = Recorded::of("mi210-xgmi-pcie") else { return };
    let (gpus, topology) = recorded.with_memory(64).read();
    assert_eq!(distinct(&gpus, |gpu| &gpu.gpu_type), ["mi210"]);
    assert_eq!(
        (gpus[0].bus_id.as_str(), gpus[0].rocr.clone()),
        ("0000:63:00.0", format!("GPU-{:016x}", 1_801_979_520_617_338_022_u64))
    );
    assert_eq!(gpus.iter().map(|gpu| gpu.minor).collect::<Vec<_>>(), (128..136).map(Some).collect::<Vec<_>>());
    assert_eq!((topology.nvlinks, topology.nvlink_mbps, topology.p2p), (in_groups(8, 4, 1), 36_000, true));
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn recorded_mi308x_partitions_are_linked_and_share_a_bus_id() {
    let Some(recorded) = Recorded::of("mi308x-cpx") else { return };
    let (gpus, topology) = recorded.read();
    assert_eq!((gpus.len(), distinct(&gpus, |gpu| &gpu.gpu_type)), (32, vec!["mi308x"]));
    assert_eq!(gpus[..4].iter().map(|gpu| gpu.memory_mib).collect::<Vec<_>>(), [49_152, 49_152, 49_152, 49_136]);
    assert!(gpus[..4].iter().all(|gpu| gpu.bus_id == "0000:0a:00.0"), "{:?}", &gpus[..4]);
    assert_eq!(distinct(&gpus, |gpu| &gpu.bus_id).len(), 8);
    assert_eq!((topology.nvlinks, topology.p2p), (in_groups(32, 4, 16), true));
    // They have the number of their GPU, so ROCR knows them by their places.
    assert!(gpus.iter().enumerate().all(|(place, gpu)| gpu.rocr == place.to_string() && gpu.minor.is_none()));
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn recorded_mi300x_partitions_form_linked_groups_of_eight() {
    let Some(recorded) = Recorded::of("mi300x-cpx") else { return };
    let (gpus, topology) = recorded.with_memory(24).read();
    assert_eq!((distinct(&gpus, |gpu| &gpu.gpu_type), distinct(&gpus, |gpu| &gpu.bus_id).len()), (vec!["mi300x"], 8));
    // The recording lacks the last one.
    assert_eq!(topology.nvlinks, in_groups(63, 8, 16));
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn recorded_mi25_has_a_type_without_a_gfx_version() {
    let Some(recorded) = Recorded::of("mi25") else { return };
    let (gpus, topology) = recorded.read();
    assert_eq!((gpus[0].gpu_type.as_str(), gpus[0].memory_mib, gpus[0].minor), ("mi25", 16_368, Some(128)));
    assert_eq!((topology.nvlinks, topology.p2p), (in_groups(2, 1, 0), false));
}
