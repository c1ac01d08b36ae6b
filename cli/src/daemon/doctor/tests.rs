use std::fs;
use std::os::unix::fs::PermissionsExt;

use gpu_agent::discovery::Inventory;

use super::*;

fn write(root: &Path, files: &[(&str, &str)]) {
    for (path, text) in files {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), text).unwrap();
    }
}

#[track_caller]
fn assert_fix(finding: Finding, expected: &str) {
    assert!(finding.fix.as_ref().is_some_and(|fix| fix.contains(expected)), "{finding:?}");
}

#[test]
fn doctor_checks_the_driver_fabric_manager_and_device_files_of_an_hgx_node() {
    let (root, none) = (tempfile::tempdir().unwrap(), Inventory::default());
    let host = Host { root: root.path(), run: &|_| None };
    assert_eq!([gpus::driver(&host, &none).status, gpus::fabric_manager(&host, &none).status], [Status::Skipped; 2]);
    let bus =
        [("a/vendor", "0x10de\n"), ("a/class", "0x030200\n"), ("b/vendor", "0x10de\n"), ("b/class", "0x068000\n")];
    write(&host.root.join("sys/bus/pci/devices"), &bus);
    assert!(gpus::driver(&host, &none).detail.starts_with("0 of 1 NVIDIA"));
    assert_fix(gpus::fabric_manager(&host, &none), "enable --now nvidia-fabricmanager");
    write(host.root, &[("proc/7/comm", "nv-fabricmanage\n"), ("dev/nvidia0", "")]);
    assert_eq!(gpus::fabric_manager(&host, &none).status, Status::Ok);
    for (mode, status) in [(0o660, Status::Warning), (0o666, Status::Ok)] {
        fs::set_permissions(host.root.join("dev/nvidia0"), fs::Permissions::from_mode(mode)).unwrap();
        assert_eq!(gpus::device_permissions(&host).status, status);
    }
}

#[test]
fn doctor_warns_of_a_replica_without_a_recent_backup() {
    const DAY_MS: i64 = 86_400_000;
    let root = tempfile::tempdir().unwrap();
    let now = jiff::Timestamp::now();
    let status = |timer: &str, days: i64| {
        let host = Host { root: root.path(), run: &|_| Some(format!("{timer}\n")) };
        backups::check_age(&host, Some(Path::new("replica")), now.as_millisecond() + days * DAY_MS).status
    };
    assert_eq!(status("inactive", 0), Status::Skipped);
    write(root.path(), &[("run/systemd/system/unit", ""), ("replica/IDENTITY", "")]);
    let statuses = || [status("active", 1), status("inactive", 1), status("active", 2)];
    assert_eq!(statuses(), [Status::Ok, Status::Warning, Status::Warning]);
    write(root.path(), &[("replica/last-backup", &format!("{}\n", now.as_second()))]);
    assert_eq!(statuses(), [Status::Ok, Status::Ok, Status::Warning]);
}

#[test]
fn doctor_suggests_fixes_for_harmful_system_settings() {
    let root = tempfile::tempdir().unwrap();
    let unit = "LoadState=loaded\nKillMode=control-group\nLimitNOFILE=524288\nLimitNOFILESoft=1024";
    let run = |command: &str| Some(if command.starts_with("busctl") { "b true" } else { unit }.to_owned());
    let host = Host { root: root.path(), run: &run };
    write(host.root, &[("proc/self/limits", "Max open files  1024  524288  files")]);
    assert_fix(system::limits(&host), "ulimit -n");
    write(host.root, &[("run/systemd/system/unit", ""), ("sys/fs/cgroup/cgroup.controllers", "cpuset cpu io")]);
    write(host.root, &[("proc/sys/user/max_user_namespaces", "0\n")]);
    assert_fix(system::limits(&host), "LimitNOFILE=");
    assert_fix(system::service(&host), "KillMode=process");
    assert_fix(system::remove_ipc(&host), "RemoveIPC=no");
    assert_fix(system::cgroups(&host), "cgroup_disable=memory");
    assert_fix(system::namespaces(&host, Err("ENOSPC".into())), "user.max_user_namespaces=");
    assert_fix(system::persistent_path(&host, true, false), "/var/lib/ares/work");
    assert_fix(system::persistent_path(&host, false, true), "namespaces");
    assert_eq!(system::persistent_path(&host, true, true).status, Status::Ok);
    assert_fix(system::clock(&host, Some(61_000)), "set-ntp");
}

#[test]
fn doctor_suggests_fixes_for_podman_and_apparmor_defaults_on_ubuntu() {
    let engine = |error: &str| system::containers(EngineStatus::Failed(format!("podman: Error: {error}")));
    assert_fix(engine("stat nvidia.com/gpu=all: no such file or directory"), "install Docker");
    assert_fix(engine("setting up CDI devices: unresolvable CDI devices nvidia.com/gpu=all"), "--feature-flag");
    let root = tempfile::tempdir().unwrap();
    let host = Host { root: root.path(), run: &|_| None };
    write(host.root, &[("proc/sys/kernel/apparmor_restrict_unprivileged_userns", "1\n")]);
    assert_fix(system::namespaces(&host, Err("EPERM".into())), "/etc/apparmor.d");
}

#[test]
fn persistence_mode_must_be_on_for_every_gpu_that_has_it() {
    let check = |modes: &str| gpus::persistence_mode(&Host { root: Path::new("/"), run: &|_| Some(modes.to_owned()) });
    assert_fix(check("0, Enabled\n1, Disabled"), "nvidia-persistenced");
    assert_eq!([check("0, Enabled\n1, [N/A]").status, check("0, [N/A]").status], [Status::Ok, Status::Skipped]);
}

#[test]
fn exclusive_gpus_and_missing_mounts_are_reported() {
    let (root, account) = (tempfile::tempdir().unwrap(), Account::choose(None).unwrap());
    let host = Host { root: root.path(), run: &|_| Some("0, Default\n1, Exclusive_Process\n2, [N/A]".to_owned()) };
    assert_fix(gpus::compute_mode(&host), "-i 1 -c DEFAULT");
    write(host.root, &[("etc/nccl.conf", "NCCL_IB_HCA=mlx5")]);
    let mounts = |mount: &str| job_account::mounts(&host, &account, &[mount.to_owned()]);
    assert_fix(mounts("/etc/passwd"), "/etc/nccl.conf:ro");
    assert_fix(mounts("/absent:/etc/nccl.conf"), "/absent");
    assert_eq!(mounts("/etc/passwd:/etc/nccl.conf:ro").status, Status::Ok);
}

#[test]
fn a_host_name_that_other_nodes_cannot_use_is_reported() {
    assert_fix(network::own_name("g1", Some([127, 0, 1, 1].into())), "/etc/hosts");
    assert_fix(network::own_name("g1", None), "/etc/hosts");
    assert_eq!(network::own_name("g1", Some([10, 0, 0, 1].into())).status, Status::Ok);
}

#[test]
fn a_default_lease_that_is_too_short_for_the_cluster_is_reported() {
    assert_fix(cluster::default_lease(120_000, 6_000), "policy set --lease");
    assert_eq!(cluster::default_lease(120_000, 5_000).status, Status::Ok);
}

#[test]
fn a_feature_level_that_was_not_raised_is_reported() {
    let status = proto::v1::StatusReply { level: 8, known_level: 9, ..Default::default() };
    assert_fix(cluster::feature_level(&status), "ares cluster level 9");
    assert_eq!(cluster::feature_level(&proto::v1::StatusReply { level: 9, ..status }).status, Status::Ok);
}
