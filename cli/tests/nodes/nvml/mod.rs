//! The NVIDIA backend against made-up nodes and recordings of real ones, by itself and in an agent.

mod error_table;
mod recording;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use gpu_agent::agent::health::facts;
use gpu_agent::agent::health::gpu_monitor::GpuMonitor;
use gpu_agent::discovery::{self, GpuBackend};
use test_cluster::wait;

use crate::harness::{Cluster, Running, SOON, account, ares, run, skipped};
use crate::security::accounts::with;
use recording::{Recording, recorded};

/// What an agent that starts now finds, as `SLOT CODE`.
fn conditions(node: &Recording) -> Vec<String> {
    let (monitor, readings) = (GpuMonitor::default(), node.backend().vitals().unwrap());
    monitor.observe(Ok(readings.clone()));
    assert_eq!(monitor.take_faults(), []);
    let reasons = readings.iter().filter_map(|gpu| Some((gpu.slot, monitor.unavailable_reason(&gpu.gpu_uuid)?)));
    reasons.map(|(slot, reason)| format!("{slot} {}", reason.split(':').next().unwrap())).collect()
}

/// The slots whose jobs an XID event ends.
fn victims(node: &Recording, backend: &dyn GpuBackend, event: &str) -> Vec<u32> {
    node.set("xid", event);
    let events = wait::poll(SOON, || Some(backend.drain_health()).filter(|events| !events.is_empty()));
    let events = events.unwrap_or_else(|| panic!("no event for {event}"));
    events.iter().filter_map(facts::from_event).filter(|fact| fact.end_lease).map(|fact| fact.slot).collect()
}

fn start_agent(node: &Recording) -> Cluster {
    let mut cluster = Cluster::start();
    spawn_agent(&mut cluster, node);
    await_nodes(&cluster, "READY");
    cluster
}

fn spawn_agent(cluster: &mut Cluster, node: &Recording) {
    let mut agent = ares(&["agent", "--name", "n1", "--allow-root-jobs", "--containers", "off"]);
    agent.args(["--join-token", &cluster.token, "--server", &cluster.servers[0]]);
    agent.arg("--dir").arg(cluster.path("n1")).env("LD_LIBRARY_PATH", node.root());
    cluster.run_agent("n1", agent);
}

/// Kills the agent, breaks the node, and waits until another agent has registered.
fn restart_agent(cluster: &mut Cluster, node: &Recording, fault: impl FnOnce()) {
    let epoch = cluster.nodes()[0].epoch;
    cluster.kill_agent("n1");
    fault();
    spawn_agent(cluster, node);
    cluster.until("the agent has registered", |cluster| cluster.nodes()[0].epoch != epoch);
}

/// Waits until the node's GPUs have this health, by slot.
fn await_health(cluster: &Cluster, health: &[&str]) {
    let is_so = |cluster: &Cluster| cluster.nodes()[0].gpus.iter().map(|gpu| &gpu.health).eq(health);
    cluster.until(&format!("the GPUs are {health:?}"), is_so);
}

fn await_nodes(cluster: &Cluster, text: &str) {
    cluster.until(text, |cluster| cluster.ares(&["nodes"]).out.contains(text));
}

#[test]
fn jobs_on_healthy_gpus_survive_a_start_with_a_lost_gpu_or_a_hung_driver() {
    let node = Recording::with_gpus(4);
    let mut cluster = start_agent(&node);
    let (bystander, finish) = cluster.submit_gated(&["--gpus", "1"], "[ \"$ARES_ATTEMPT\" = 1 ]");
    let victim = cluster.submit(&["--gpus", "1"], "[ \"$ARES_ATTEMPT\" = 2 ] || sleep 600");
    cluster.until_state(&victim, "RUNNING");
    let slot_of = |job: &str| cluster.json(&["show", job])["placement"][0]["gpus"][0].as_u64().expect("a GPU") as usize;
    let (used, lost) = (slot_of(&bystander), slot_of(&victim));
    let faulty = (0..4).find(|slot| ![used, lost].contains(slot)).expect("a free GPU");
    let mut health = ["OK"; 4];
    node.set("xid", &format!("{faulty} 48 -1"));
    health[faulty] = "QUARANTINED";
    await_health(&cluster, &health);

    restart_agent(&mut cluster, &node, || node.set(format!("gpu{lost}/error"), "15"));
    health[lost] = "GONE";
    await_health(&cluster, &health);
    cluster.ares(&["wait", &victim]).ok();
    assert_eq!(cluster.json(&["show", &victim])["attempts"][0]["verdict"], "GPU_FAULT");

    restart_agent(&mut cluster, &node, || node.inject("Init_v2", -1, -1));
    let registered = cluster.nodes().remove(0);
    assert!(registered.gpus[used].reason.starts_with(facts::DRIVER_HANGS), "{registered:?}");
    node.set("fault", "");
    await_health(&cluster, &health);
    assert_eq!(cluster.nodes()[0].epoch, registered.epoch, "known GPUs return without a restart");
    finish();
    cluster.ares(&["wait", &bystander]).ok();
}

#[test]
fn gpus_that_a_secure_node_cannot_isolate_take_no_job_until_an_operator_accepts_that() {
    const PREPARE: &str = r#"mount -t tmpfs -o ro none /sys/fs/cgroup &&
        mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#;
    let node = Recording::with_gpus(2);
    let boot_id = node.root().join("boot_id");
    fs::write(&boot_id, "00000000-0000-0000-0000-000000000001\n").unwrap();
    let without_cgroups = |program: &str| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", PREPARE]).arg(&boot_id).arg(program);
        command
    };
    if !without_cgroups("true").status().is_ok_and(|status| status.success()) {
        return skipped("a node without a device filter: needs root and mount namespaces");
    }
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let start = |cluster: &mut Cluster| {
        let epoch = |cluster: &Cluster| cluster.nodes().first().map(|node| node.epoch);
        let before = epoch(cluster);
        let mut agent = ares(&["agent", "--name", "n1", "--allow-root-jobs", "--containers", "off"]);
        agent.args(["--join-token", &cluster.token, "--server", &cluster.servers[0]]).env("ARES_CA", &cluster.ca);
        agent.arg("--dir").arg(cluster.path("n1")).env("LD_LIBRARY_PATH", node.root());
        cluster.run_agent("n1", with(without_cgroups(env!("CARGO_BIN_EXE_ares")), &agent));
        cluster.until("the agent has registered", |cluster| epoch(cluster) != before);
    };
    start(&mut cluster);
    await_health(&cluster, &["QUARANTINED"; 2]);
    let waiting = cluster.submit(&["--gpus", "2"], "true");
    cluster.ares(&["run", "--", "true"]).ok();
    cluster.ares(&["nodes"]).ok().shows(&["NOT_ISOLATED", "ares node resume n1 --gpus"]);
    cluster.ares(&["why", &waiting]).ok().shows(&["NOT_ISOLATED", "ares node resume n1 --gpus"]);

    cluster.ares(&["gpu", "release", "n1:1"]).ok();
    cluster.kill_agent("n1");
    start(&mut cluster);
    await_health(&cluster, &["QUARANTINED", "OK"]);
    cluster.ares(&["node", "resume", "n1", "--gpus"]).ok();
    cluster.ares(&["wait", &waiting]).ok();
    // The cluster forgets a release when the node boots.
    let accepted = |cluster: &Cluster| fs::read_to_string(cluster.path("n1/accepted-gpus")).unwrap_or_default();
    cluster.until("the agent has recorded both", |cluster| accepted(cluster).lines().count() == 2);
    cluster.kill_agent("n1");
    fs::write(&boot_id, "00000000-0000-0000-0000-000000000002\n").unwrap();
    start(&mut cluster);
    await_health(&cluster, &["OK"; 2]);
}

fn set_fabric(node: &Recording, gpu: u32, state: &str) {
    node.set(format!("gpu{gpu}/fabric/state"), state);
    node.set(format!("gpu{gpu}/fabric/status"), "Success");
    node.set(format!("gpu{gpu}/fabric/clusterUuid"), "00000000-0000-0000-0000-000000000000");
}

#[test]
fn a_gpu_takes_no_job_from_the_end_of_its_fabric_manager_until_it_registers_again() {
    for has_switch in [true, false] {
        let node = Recording::with_gpus(1);
        set_fabric(&node, 0, "Completed");
        node.set("sys/bus/pci/devices/0000:10:00.0/class", if has_switch { "0x068000" } else { "0x030200" });
        assert_eq!(conditions(&node), [""; 0], "the processes are hidden");
        node.set("proc/2/comm", "kthreadd\n");
        assert_eq!(conditions(&node).is_empty(), !has_switch, "without a switch the manager may run elsewhere");

        let backend = node.backend();
        let monitor = GpuMonitor::default();
        let is_out = || {
            let readings = backend.vitals().unwrap();
            monitor.observe(Ok(readings.clone()));
            monitor.unavailable_reason(&readings[0].gpu_uuid).is_some_and(|why| why.starts_with(facts::NO_FABRIC))
        };
        node.set("proc/900/comm", "nv-fabricmanage\n");
        assert!(!is_out());
        node.set("proc/900/comm", "sleep\n");
        assert!(is_out());
        node.set("proc/901/comm", "nv-fabricmanage\n");
        assert!(is_out(), "a restart is not enough");
        set_fabric(&node, 0, "In Progress");
        assert!(is_out());
        set_fabric(&node, 0, "Completed");
        assert!(!is_out());
    }
}

#[test]
fn mig_slices_need_no_fabric() {
    let node = Recording::with_gpus(1);
    node.cut(0, 2);
    set_fabric(&node, 0, "In Progress");
    let inventory = node.backend().inventory().unwrap();
    assert!(inventory.gpus.len() == 2 && !inventory.joining, "{inventory:?}");
    assert_eq!(conditions(&node), [""; 0]);
}

#[test]
fn used_memory_says_nothing_of_jobs_under_wsl() {
    let node = Recording::with_gpus(1);
    let backend = node.backend();
    assert!(backend.occupancy().unwrap()[0].used_mib.is_some());
    node.set("dev/dxg", "");
    assert_eq!(backend.occupancy().unwrap()[0].used_mib, None);
}

#[test]
fn a_share_of_unified_memory_is_taken_from_the_nodes_memory() {
    let node = Recording::with_gpus(1);
    node.set("gpu0/fb_memory_usage/total", "N/A");
    let cluster = start_agent(&node);
    let registered = cluster.nodes().remove(0);
    assert!(registered.mem_mib < registered.gpus[0].mem_mib.into(), "the system keeps some: {registered:?}");
    let half = ["--gpus", "0.5", "--cores", "1", "--mem", "10M"];
    let (first, finish) = cluster.submit_gated(&half, "true");
    cluster.until_state(&first, "RUNNING");
    let second = cluster.submit(&half, "true");
    cluster.ares(&["run", "--cores", "1", "--mem", "10M", "--", "true"]).ok();
    assert_eq!(cluster.json(&["show", &second])["state"], "PENDING");
    finish();
    cluster.ares(&["wait", &second]).ok();
}

#[test]
fn a_gpu_that_never_responded_is_reported_and_registered_once_it_does() {
    let node = Recording::with_gpus(3);
    node.inject("DeviceGetName", 1, 999);
    let cluster = start_agent(&node);
    await_nodes(&cluster, "GPU at index 1");
    await_health(&cluster, &["OK"; 2]);
    node.set("fault", "");
    await_health(&cluster, &["OK"; 3]);
}

#[test]
fn an_ambiguous_xid_is_checked_against_the_drivers_counters() {
    let node = Recording::with_gpus(2);
    node.set("gpu1/ecc_errors/volatile/dram_uncorrectable", "3");
    let backend = node.backend();
    backend.listen();
    let health = |event: &str| {
        node.set("xid", event);
        let event = wait::poll(SOON, || backend.drain_health().pop()).expect("an event");
        facts::from_event(&event).map(|fact| fact.health)
    };
    assert_eq!(health("1 94 -1").as_deref(), Some("OK"), "the count is old");
    node.set("gpu1/ecc_errors/volatile/dram_uncorrectable", "4");
    assert_eq!(health("1 94 -1").as_deref(), Some("DRAIN_WHEN_IDLE"));
    assert_eq!(health("0 74 -1").as_deref(), Some("OK"));
    node.set("gpu0/gpu_recovery_action", "Reset");
    assert_eq!(health("0 154 -1").as_deref(), Some("QUARANTINED"));
}

#[test]
fn the_nvml_mock_replays_a_gpu_test_recording() {
    let record = |node: &Recording, code| {
        node.compile("libcuda", "-O0");
        let (mut test, file) = (ares(&["gpu", "test", "--record"]), node.root().join("answers.json"));
        test.arg(&file).env("LD_LIBRARY_PATH", node.root());
        run(test).code(code);
        file
    };
    let node = Recording::with_gpus(4);
    node.cut(2, 2);
    node.set("gpu0/processes/process_info0/type", "C");
    node.set("gpu0/processes/process_info0/pid", "7");
    node.set("gpu1/temperature/gpu_temp", "error 999");
    record(&node, 0);
    node.set("gpu3/error", "15");
    let file = record(&node, 1);

    let replayed = Recording::replay(&file);
    assert_eq!(fs::read_to_string(record(&replayed, 1)).unwrap(), fs::read_to_string(&file).unwrap());
    let view = |node: &Recording| {
        let backend = node.backend();
        (discovery::survey(&backend).unwrap(), backend.vitals().unwrap(), backend.occupancy().unwrap())
    };
    assert_eq!(view(&replayed), view(&node));
    run(ares(&["gpu", "test", "--gpus", "sim:hgx-h100", "--record", "unused.json"])).code(2);
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn recorded_nodes_are_discovered_and_healthy() {
    for (name, count, gpu_type, mib) in [
        ("qx-a100", 1, "a100", 40_442),
        ("qx-h100", 8, "h100", 81_079),
        ("qx-b200", 8, "b200", 182_631),
        ("qx-gb300", 4, "gb300", 283_261),
        ("qx-l40s", 1, "l40s", 45_459),
        ("qx-t4", 1, "t4", 14_912),
        ("a10g", 1, "a10g", 22_593),
        ("a100-sxm4-v12", 4, "a100-1g.20gb", 19_968),
        ("gtx-1070-ti", 1, "gtx1070ti", 4_096),
        ("quadro-p400", 1, "p400", 1_998),
        ("rtx-3090-v12", 1, "rtx3090", 24_260),
    ] {
        let node = Recording::open(name);
        let inventory = discovery::survey(&node.backend()).unwrap().inventory;
        let first = inventory.gpus.first().map(|gpu| (gpu.gpu_type.as_str(), gpu.memory_mib));
        assert_eq!((inventory.gpus.len(), first), (count, Some((gpu_type, mib))), "{name}: {inventory:?}");
        assert_eq!(inventory.nvlink_domain.is_some(), name == "qx-gb300", "{name}");
        assert_eq!(conditions(&node), [""; 0], "{name}");
    }
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn fabric_and_link_faults_from_before_the_start_are_detected() {
    let node = Recording::open("qx-h100");
    (0..8).for_each(|gpu| node.set(format!("gpu{gpu}/nvlinks"), if gpu == 5 { "0" } else { "18" }));
    node.set("gpu2/fabric/status", "Unknown Error");
    assert_eq!(conditions(&node), ["2 NO_FABRIC", "5 NVLINK_DOWN"]);

    let with_switches = |name| {
        let node = Recording::open(name);
        for switch in recorded("lspci.nn.a100").lines().filter(|line| line.contains("[0680]: NVIDIA")) {
            node.set(format!("sys/bus/pci/devices/{}/vendor", &switch[..12]), "0x10de");
            node.set(format!("sys/bus/pci/devices/{}/class", &switch[..12]), "0x068000");
        }
        node
    };
    let node = with_switches("qx-a100");
    assert_eq!(conditions(&node), ["0 NO_FABRIC"], "in a container the links decide");
    node.set("gpu0/nvlinks", "12");
    assert_eq!(conditions(&node), [""; 0]);
    node.set("proc/2/comm", "kthreadd\n");
    assert_eq!(conditions(&node), ["0 NO_FABRIC"]);
    node.set("proc/900/comm", "nv-fabricmanage\n");
    assert_eq!(conditions(&node), [""; 0]);

    let node = with_switches("a100-sxm4-v12");
    assert_eq!(conditions(&node), [""; 0], "MIG slices have no links");
    node.set("proc/2/comm", "kthreadd\n");
    assert_eq!(conditions(&node), ["0 NO_FABRIC", "1 NO_FABRIC", "2 NO_FABRIC", "3 NO_FABRIC"]);
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn an_unreadable_gpu_is_unavailable_until_it_responds() {
    let node = Recording::open("qx-h100");
    let (backend, monitor) = (node.backend(), GpuMonitor::default());
    let gpus = backend.inventory().unwrap().gpus;
    // NVML_ERROR_UNKNOWN, NVML_SUCCESS and NVML_ERROR_GPU_IS_LOST.
    for (code, expected) in [("999", vec![3]), ("0", vec![]), ("15", vec![3])] {
        node.set("gpu3/error", code);
        monitor.observe(backend.vitals());
        let unavailable = gpus.iter().filter(|gpu| monitor.unavailable_reason(&gpu.uuid).is_some());
        assert_eq!(unavailable.map(|gpu| gpu.slot).collect::<Vec<_>>(), expected, "{code}");
    }
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn an_xid_ends_only_the_jobs_that_it_affects() {
    let node = Recording::open("qx-gb200");
    let backend = node.backend();
    backend.listen();
    assert!(victims(&node, &backend, "1 145 -1").is_empty());
    node.set("gpu1/gpu_recovery_action", "Reset");
    assert_eq!(victims(&node, &backend, "1 154 -1"), [1], "the action changed after the error");
    node.set("gpu2/gpu_recovery_action", "N/A");
    assert!(victims(&node, &backend, "2 149 -1").is_empty(), "nothing confirms it");

    let node = Recording::open("a100-sxm4-v12");
    let backend = node.backend();
    backend.listen();
    assert_eq!(victims(&node, &backend, "0 94 5"), [2]);
    assert_eq!(victims(&node, &backend, "0 48 -1"), [0, 1, 2, 3]);
    assert_eq!(victims(&node, &backend, "0 95 5"), [0, 1, 2, 3], "uncontained");
    node.set("gpu0/ecc_errors/volatile/dram_uncorrectable", "1");
    let monitor = GpuMonitor::default();
    monitor.observe(backend.vitals());
    let ended: Vec<bool> =
        monitor.take_faults().iter().filter_map(facts::from_event).map(|fact| fact.end_lease).collect();
    assert_eq!(ended, [false; 4], "the counter names no slice");
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn memory_that_a_gpu_shares_with_the_host_counts_once() {
    let node = Recording::open("qx-gb200");
    for (id, cpus, kib) in [(0, "0-7", 20 << 20), (2, "", 100 << 20)] {
        node.set(format!("sys/devices/system/node/node{id}/cpulist"), cpus);
        node.set(format!("sys/devices/system/node/node{id}/meminfo"), &format!("Node {id} MemTotal: {kib} kB"));
    }
    let backend = node.backend();
    let memory = || (backend.host().unwrap().memory_mib, backend.occupancy().unwrap()[0].used_mib);
    assert_eq!(memory(), (120 << 10, Some(0)));
    node.set("gpu0/numa_node", "2");
    assert_eq!(memory(), (20 << 10, None));
    node.set("gpu0/fb_memory_usage/total", "N/A");
    assert_eq!(backend.inventory().unwrap().gpus[0].memory_mib, 120 << 10, "as on a GB10");
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn a_graphics_process_does_not_block_a_gpu_but_a_compute_process_does() {
    let node = Recording::open("rtx-4000-sff-ada-v13");
    let python = "gpu0/processes/process_info2";
    node.set(format!("{python}/pid"), &std::process::id().to_string());
    // A small process beside a desktop would be ignored.
    node.set(format!("{python}/used_memory"), "2000");
    let cluster = start_agent(&node);
    await_nodes(&cluster, &format!("of user {} uses it outside Ares", account()));
    let job = cluster.submit(&["--gpus", "1", "--min-gpu-mem", "19G", "--gpu-type", "rtx4000sffada-20gb"], "true");
    let too_large = cluster.submit(&["--gpus", "1", "--min-gpu-mem", "70G", "--wait-for-nodes"], "true");
    assert_eq!(cluster.json(&["show", &job])["state"], "PENDING");
    node.set(format!("{python}/type"), "");
    cluster.until_state(&job, "SUCCEEDED");
    cluster.ares(&["run", "--gpus", "1", "--", "true"]).ok();
    cluster.ares(&["why", &too_large]).ok().shows(&["--min-gpu-mem 71680MiB"]);
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn gpus_of_a_late_driver_are_registered_and_can_be_reset() {
    let node = Recording::open("qx-gb200");
    let uuid = fs::read_to_string(node.root().join("gpu0/uuid")).unwrap();
    node.set("gpu0/uuid", "N/A");
    let cluster = start_agent(&node);
    node.set("gpu0/uuid", &uuid);
    await_nodes(&cluster, "4/4");
    let domain = "switch=00000001-0000-0000-0000-000000000001.2";
    let (job, finish) = cluster.submit_gated(&["--gpus", "4", "--constraint", domain], "true");
    cluster.until_state(&job, "RUNNING");

    // Like the real one, it fails while any process has the driver open.
    node.set("nvidia-smi", "#!/bin/sh\nexec flock -n \"$LD_LIBRARY_PATH\" echo \"$@\"\n");
    fs::set_permissions(node.root().join("nvidia-smi"), PermissionsExt::from_mode(0o755)).unwrap();
    let reset = |gpu: &str| {
        let mut command = cluster.command(&["gpu", "reset", gpu, "--dir"]);
        command.arg(cluster.path("n1")).env("LD_LIBRARY_PATH", node.root());
        command.env("PATH", format!("{}:/usr/bin:/bin", node.root().display()));
        command
    };
    run(reset("n2:0")).code(3).says(&["Name a GPU of this node"]);
    node.compile("libcuda", "-DBAD_MEMORY=0");
    let draining = Running::start(reset("0"));
    await_nodes(&cluster, "drained for ares gpu reset");
    let epoch = cluster.nodes()[0].epoch;
    finish();
    draining.ended().code(1).says(&[&format!("--gpu-reset -i {uuid}"), "the test after the reset failed"]);
    assert_eq!(cluster.json(&["show", &job])["state"], "SUCCEEDED");
    cluster.until("the agent has restarted", |cluster| cluster.nodes()[0].epoch != epoch);
    await_nodes(&cluster, "3/4");

    let (bystander, finish) = cluster.submit_gated(&["--gpus", "1"], "[ \"$ARES_ATTEMPT\" = 1 ]");
    cluster.until_state(&bystander, "RUNNING");
    node.compile("libcuda", "-DBAD_MEMORY=-1");
    run(reset(&uuid)).ok();
    await_nodes(&cluster, "3/4");

    // The agent keeps serving its jobs while the driver hangs after a reset.
    node.set("nvidia-smi", "#!/bin/sh\necho nvmlInit_v2 -1 -1 >\"$LD_LIBRARY_PATH/fault\"\nexit 1\n");
    fs::set_permissions(node.root().join("nvidia-smi"), PermissionsExt::from_mode(0o755)).unwrap();
    let epoch = cluster.nodes()[0].epoch;
    run(reset(&uuid)).code(1).says(&["nvidia-smi failed"]);
    cluster.until("the agent has restarted", |cluster| cluster.nodes()[0].epoch != epoch);
    assert!(node.root().join("reached").exists(), "the driver hangs");
    cluster.ares(&["exec", &bystander, "--", "true"]).ok();
    node.set("fault", "");

    finish();
    cluster.ares(&["wait", &bystander]).ok();
    await_nodes(&cluster, "3/4");
}
