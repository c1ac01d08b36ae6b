//! File systems that do not answer, and disks that are full.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use gpu_agent::agent::data_dir::attempts::Attempts;
use gpu_agent::agent::data_dir::retention::DAY_MS;
use gpu_agent::clock::wall_ms;
use gpu_agent::ipc::record::{Cause, ExitRecord, Outcome};
use gpu_agent::sys::processes::descendants;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use proto::v1::{Attached, DesiredLease, JobBody, LaunchFailed, report_item::What};
use rustix::fs::{OFlags, fcntl_setfl};

use crate::artifacts::fetch;
use crate::basics::say;
use crate::fake_leader::{Leader, lease, reports_for};
use crate::test_node::{TestNode, follow, is_root, signal, until, with_argument, word};
use crate::tests;

tests![
    a_hung_launch_does_not_affect_other_jobs,
    an_uninterruptible_launch_runs_nothing_after_its_lease_expires,
    a_hung_working_directory_fails_the_job_and_not_the_node,
    a_full_disk_drains_the_node_and_its_job_can_still_be_stopped,
    a_gpu_fault_is_persisted_on_a_full_disk,
    inode_exhaustion_is_reported_as_a_full_disk,
    a_jobs_log_is_capped_so_that_it_cannot_fill_the_disk,
    an_agent_starts_on_a_full_disk,
    scripts_run_from_a_noexec_mount,
    a_job_does_not_start_where_its_mount_is_gone_or_read_only,
    output_is_synced_before_the_result_is_reported,
    a_full_disk_removes_nothing_before_its_date,
    the_clusters_retention_frees_a_disk_without_inodes,
    an_attempt_without_output_is_packed_into_one_inode,
];

const REQUEST_BYTES: usize = 1 << 20;

/// A file system whose server never answers: each look into it hangs until it is killed.
struct HungMount {
    dir: tempfile::TempDir,
    device: File,
}

impl HungMount {
    fn mount(test: &str) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let mounted = OpenOptions::new().read(true).write(true).open("/dev/fuse").and_then(|device| {
            let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
            mount(Some("dead"), dir.path(), Some("fuse"), MsFlags::empty(), Some(options.as_str()))?;
            Ok(device)
        });
        match mounted {
            Ok(device) => Some(Self { dir, device }),
            Err(error) => {
                eprintln!("SKIPPED: {test}: needs root and /dev/fuse: {error}");
                None
            }
        }
    }

    /// From now on the server can take requests.
    fn greet(&self) {
        let mut request = vec![0; REQUEST_BYTES];
        assert!((&self.device).read(&mut request).unwrap() > 0);
        // The length, no error, the request's number, and version 7.31 without options.
        let mut reply = [80u32.to_ne_bytes(), [0; 4]].concat();
        reply.extend(&request[8..16]);
        reply.extend([7u32, 31].map(u32::to_ne_bytes).concat());
        reply.resize(80, 0);
        (&self.device).write_all(&reply).unwrap();
        fcntl_setfl(&self.device, OFlags::NONBLOCK).unwrap();
    }

    /// Whether a request has come. No signal ends the wait for one that was taken.
    fn take(&self) -> bool {
        (&self.device).read(&mut vec![0; REQUEST_BYTES]).is_ok()
    }

    fn body(&self, job_id: u64) -> JobBody {
        let cwd = self.dir.path().join("data").display().to_string();
        JobBody { job_id, argv: vec!["true".into()], cwd, ..Default::default() }
    }
}

impl Drop for HungMount {
    fn drop(&mut self) {
        let _ = umount2(self.dir.path(), MntFlags::MNT_DETACH);
    }
}

async fn a_hung_launch_does_not_affect_other_jobs() {
    const TTL_MS: u64 = 3_000;
    let Some(dead) = HungMount::mount("a_hung_launch_does_not_affect_other_jobs") else { return };
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let (lives, dies) = (word(301), word(302));
    leader.grant("n1", DesiredLease { ttl_ms: TTL_MS, ..lease(301) }, &["sleep", &lives]);
    leader.grant("n1", lease(302), &["sleep", &dies]);
    leader.started(301).await;
    leader.started(302).await;
    leader.set_body(dead.body(303));
    leader.grant("n1", lease(303), &[]);
    until("the third is on its way", || site.rank_dir(303, 0).join("pid").exists()).await;
    // Only a registration can report a killed shim.
    signal(site.shim(302, 0).number, "KILL");
    assert_eq!(leader.registered(2).await.dead, vec![302]);
    tokio::time::sleep(Duration::from_millis(TTL_MS + 1_000)).await;
    assert_eq!(with_argument(&lives).len(), 1, "a healthy job lost its lease");
    leader.change("n1", |leases| leases.iter_mut().for_each(|lease| lease.stop = "CANCELLED".into()));
    leader.exits(303).await;
    leader.exits(301).await;
}

fn is_killed(pid: i32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let pending = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("ShdPnd:\t")?, 16).ok());
    // The kernel queues no further signals for a process that SIGTERM has already doomed.
    pending.is_some_and(|mask| mask & ((1 << (nix::libc::SIGKILL - 1)) | (1 << (nix::libc::SIGTERM - 1))) != 0)
}

/// The job may have started on another node by then.
async fn an_uninterruptible_launch_runs_nothing_after_its_lease_expires() {
    const TTL_MS: u64 = 4_000;
    let Some(dead) = HungMount::mount("an_uninterruptible_launch_runs_nothing_after_its_lease_expires") else { return };
    dead.greet();
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    let env = [("PATH".to_owned(), format!("{}:/bin", dead.dir.path().display()))].into();
    leader.set_body(JobBody { job_id: 305, argv: vec!["echo".into(), "ran".into()], env, ..Default::default() });
    leader.grant("n1", DesiredLease { ttl_ms: TTL_MS, ..lease(305) }, &[]);
    let dir = site.rank_dir(305, 0);
    until("its shim is there", || dir.join("pid").exists()).await;
    until("its process looks for the program", || dead.take()).await;
    site.kill_agent();
    tokio::time::sleep(Duration::from_millis(TTL_MS)).await;
    let shim = site.shim(305, 0).number;
    until("its process has a fatal signal pending", || descendants(shim).into_iter().any(is_killed)).await;
    drop(dead);
    until("its end is on record", || ExitRecord::read(&dir).is_ok_and(|ended| ended.is_some())).await;
    assert_eq!(site.log(305, 0), "");
    let outcome = ExitRecord::read(&dir).unwrap().unwrap().outcome;
    assert!(matches!(outcome, Outcome::Exited { cause: Cause::LeaseEnd, .. }), "{outcome:?}");
}

async fn a_hung_working_directory_fails_the_job_and_not_the_node() {
    let Some(dead) = HungMount::mount("a_hung_working_directory_fails_the_job_and_not_the_node") else { return };
    let leader = Leader::start().await;
    let mut site = TestNode::with("n1", &["root", "hangs=1500"]);
    site.start(&leader.addr);
    leader.set_body(dead.body(304));
    leader.grant("n1", lease(304), &[]);
    let failed = leader.failure(304).await;
    assert!(!failed.node_fault && failed.why.contains("command hangs"), "{failed:?}");
    leader
        .until("Released", |state| reports_for(state, 304).find(|what| matches!(what, What::Released(_))).cloned())
        .await;
}

/// A disk of 8 MiB.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount(test: &str) -> Option<Self> {
        Self::with("size=8m", test)
    }

    fn with(options: &str, test: &str) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        match mount(Some("small"), dir.path(), Some("tmpfs"), MsFlags::empty(), Some(options)) {
            Ok(()) => Some(Self(dir)),
            Err(error) => {
                eprintln!("SKIPPED: {test}: needs to mount a tmpfs: {error}");
                None
            }
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

async fn scripts_run_from_a_noexec_mount() {
    let Some(small) = SmallDisk::mount("scripts_run_from_a_noexec_mount") else { return };
    let none: Option<&str> = None;
    mount(none, small.0.path(), none, MsFlags::MS_REMOUNT | MsFlags::MS_NOEXEC, none).unwrap();
    let leader = Leader::start().await;
    let mut site = TestNode::with("n1", &["root"]).within(small.0.path());
    site.start(&leader.addr);
    leader.registered(1).await;
    for (token, first_line, flags) in
        [(341, "#! /bin/sh  -u ", "u"), (342, "#!/usr/bin/env sh", ""), (343, "# none", "")]
    {
        let script = format!("{first_line}\necho \"${{0##*/}} <$1> $-\"\n");
        let (argv, attached) = (vec!["job.sh".into(), "a b".into()], Some(Attached { script, ..Default::default() }));
        leader.set_body(JobBody { job_id: token, argv, attached, ..Default::default() });
        leader.grant("n1", lease(token), &[]);
        assert_eq!(leader.exits(token).await[0].exit.as_ref().unwrap().code, 0);
        let log = site.log(token, 0);
        let set = log.strip_prefix("job.sh <a b> ").unwrap_or_else(|| panic!("{log}"));
        assert_eq!(set.matches('u').collect::<String>(), flags);
    }
}

async fn a_full_disk_drains_the_node_and_its_job_can_still_be_stopped() {
    let Some(small) = SmallDisk::mount("a_full_disk_drains_the_node_and_its_job_can_still_be_stopped") else { return };
    let leader = Leader::start().await;
    let mut site = TestNode::with("n1", &["root", "gpus=sim:dgx1-v100", "keep=1000", "limit=0"]).within(small.0.path());
    site.start(&leader.addr);
    leader.registered(1).await;
    let word = word(305);
    leader.grant("n1", lease(305), &["sh", "-c", &format!("seq 2000000; echo all; sleep {word}")]);
    let health_report = |health: &'static str| {
        leader.until(health, move |state| {
            state.health.iter().rev().find(|fact| fact.slot == 0 && fact.health == health).cloned()
        })
    };
    assert!(health_report("DRAIN_WHEN_IDLE").await.reason.starts_with("DISK_FULL"));
    until("its output did not hold it up", || !with_argument(&word).is_empty()).await;
    leader.change("n1", |leases| leases[0].stop = "CANCELLED".into());
    assert_eq!(leader.exits(305).await[0].cause, "STOPPED");
    // Its output goes by its age, and there is room.
    health_report("OK").await;
}

async fn a_gpu_fault_is_persisted_on_a_full_disk() {
    let Some(small) = SmallDisk::mount("a_gpu_fault_is_persisted_on_a_full_disk") else { return };
    let gone = Leader::start().await;
    let mut site = TestNode::with("n1", &["root", "gpus=sim:dgx1-v100"]).within(small.0.path());
    site.start(&gone.addr);
    gone.until("its first report", |state| (state.unfit == "OK").then_some(())).await;
    until("it has reserved space", || site.dir.path().join("spare").metadata().is_ok_and(|spare| spare.len() > 0))
        .await;
    let mut filler = std::fs::File::create(small.0.path().join("filler")).unwrap();
    std::io::copy(&mut std::io::repeat(1), &mut filler).unwrap_err();
    gone.state().next_health = Some((Duration::from_secs(600), false));
    say(&site, r#"{"do":"xid","gpu":2,"code":79}"#);
    until("it has kept the fault", || site.dir.path().join("unheard-faults").exists()).await;
}

async fn inode_exhaustion_is_reported_as_a_full_disk() {
    let small = SmallDisk::with("size=64m,nr_inodes=600", "inode_exhaustion_is_reported_as_a_full_disk");
    let Some(small) = small else { return };
    let leader = Leader::start().await;
    let mut site = TestNode::with("n1", &["root", "gpus=sim:dgx1-v100", "keep=1000"]).within(small.0.path());
    site.start(&leader.addr);
    leader.registered(1).await;
    let script = format!("while touch $((i += 1)) 2>/dev/null; do :; done; sleep {}", word(309));
    leader.grant("n1", lease(309), &["sh", "-c", &script]);
    let health_report = leader.until("DRAIN_WHEN_IDLE", |state| {
        state.health.iter().rev().find(|fact| fact.health == "DRAIN_WHEN_IDLE").cloned()
    });
    let reason = health_report.await.reason;
    assert!(reason.starts_with("DISK_FULL") && reason.contains("inodes") && reason.contains("df -i"), "{reason}");
    leader.until("the job is blamed", |state| (state.disk_filler == 309).then_some(())).await;
}

async fn a_jobs_log_is_capped_so_that_it_cannot_fill_the_disk() {
    let Some(small) = SmallDisk::mount("a_jobs_log_is_capped_so_that_it_cannot_fill_the_disk") else { return };
    let leader = Leader::start().await;
    let mut site = TestNode::with("n1", &["root", "gpus=sim:dgx1-v100"]).within(small.0.path());
    site.start(&leader.addr);
    leader.grant("n1", lease(308), &["sh", "-c", "seq 2000000; echo all"]);
    assert_eq!(leader.exits(308).await[0].exit.as_ref().unwrap().code, 0);
    let log = site.rank_dir(308, 0).join("log");
    let text = std::fs::read(&log).unwrap();
    assert!(text.starts_with(b"1\n2\n") && text.ends_with(b"2000000\nall\n"), "its beginning and its end stay");
    assert!(std::fs::metadata(&log).unwrap().blocks() * 512 <= 2 << 20);
}

async fn an_agent_starts_on_a_full_disk() {
    let Some(small) = SmallDisk::mount("an_agent_starts_on_a_full_disk") else { return };
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1").within(small.0.path());
    site.start(&leader.addr);
    let word = word(306);
    leader.grant("n1", lease(306), &["sleep", &word]);
    leader.started(306).await;
    leader.grant("n1", lease(307), &["sh", "-c", "cat /dev/zero > all; exit 7"]);
    assert_eq!(leader.exits(307).await[0].exit.as_ref().unwrap().code, 7, "how it ended has room on a full disk");
    site.kill_agent();
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    assert_eq!(registered.running.iter().map(|part| part.token).collect::<Vec<_>>(), vec![306]);
    assert_eq!(with_argument(&word).len(), 1);
}

async fn refused(leader: &Leader, body: JobBody) -> LaunchFailed {
    let token = body.job_id;
    leader.set_body(body);
    leader.grant("n1", lease(token), &[]);
    leader.failure(token).await
}

async fn a_job_does_not_start_where_its_mount_is_gone_or_read_only() {
    let Some(small) = SmallDisk::mount("a_job_does_not_start_where_its_mount_is_gone_or_read_only") else { return };
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    leader.registered(1).await;
    let cwd = small.0.path().display().to_string();
    let cwd_inode = small.0.path().metadata().unwrap().ino();
    let body = |job_id| JobBody { job_id, argv: vec!["pwd".into()], cwd: cwd.clone(), cwd_inode, ..Default::default() };
    leader.set_body(body(341));
    leader.grant("n1", lease(341), &[]);
    leader.exits(341).await;
    assert_eq!(site.log(341, 0), format!("{cwd}\n"));

    let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
    mount(None::<&str>, small.0.path(), None::<&str>, read_only, None::<&str>).unwrap();
    leader.state().elsewhere = true;
    let failed = refused(&leader, body(342)).await;
    assert!(failed.lacks.is_some() && failed.why == format!("{cwd} is read-only on n1"), "{failed:?}");

    umount2(small.0.path(), MntFlags::MNT_DETACH).unwrap();
    leader.state().elsewhere = false;
    let failed = refused(&leader, body(343)).await;
    assert!(failed.lacks.is_some() && failed.why == format!("{cwd} is not mounted on n1"), "{failed:?}");
}

/// Mounts an ext4 image that commits only on an explicit sync.
fn mount_image(image: &Path) -> Option<SmallDisk> {
    let dir = tempfile::tempdir().unwrap();
    let mounted = Command::new("mount").args(["-o", "loop,commit=600"]).arg(image).arg(dir.path()).status();
    mounted.ok()?.success().then(|| SmallDisk(dir))
}

/// A copy of the block device holds what a power cut would leave.
async fn output_is_synced_before_the_result_is_reported() {
    let images = tempfile::tempdir().unwrap();
    let (image, copy) = (images.path().join("disk"), images.path().join("copy"));
    File::create(&image).unwrap().set_len(16 << 20).unwrap();
    let is_made =
        is_root() && Command::new("mkfs.ext4").arg("-q").arg(&image).status().is_ok_and(|made| made.success());
    let Some(disk) = is_made.then(|| mount_image(&image)).flatten() else {
        return eprintln!(
            "SKIPPED: output_is_synced_before_the_result_is_reported: needs root, mkfs.ext4 and loop devices"
        );
    };
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1").within(disk.0.path());
    site.start(&leader.addr);
    leader.grant("n1", lease(350), &["sh", "-c", "mkdir out; echo weights >out/model"]);
    let attempt = site.dir.path().join("attempts/350");
    until("its results are synced", || attempt.join("synced").exists()).await;
    let stderr = disk.0.path().join("errors").display().to_string();
    let attached = Some(Attached { stderr, appends: true, ..Default::default() });
    let argv = ["sh", "-c", "echo accuracy; echo warning >&2"].map(str::to_owned).to_vec();
    leader.set_body(JobBody { job_id: 351, argv, attached, ..Default::default() });
    leader.grant("n1", lease(351), &[]);
    leader.exits(351).await;
    site.kill_agent();
    std::fs::copy(&image, &copy).unwrap();
    let rebooted = mount_image(&copy).unwrap();
    let read = |path: &Path| std::fs::read_to_string(rebooted.0.path().join(path)).unwrap();
    let log = read(site.rank_dir(351, 0).join("log").strip_prefix(disk.0.path()).unwrap());
    assert!(log.ends_with("accuracy\n"), "{log:?}");
    assert_eq!(read(Path::new("errors")), "warning\n");
    assert_eq!(read(attempt.join("work/out/model").strip_prefix(disk.0.path()).unwrap()), "weights\n");
}

/// Runs each script as an attempt, stops the agent, and makes it look as if two days had passed.
async fn run_two_days_ago(site: &mut TestNode, leader: &Leader, scripts: &[(u64, &str)]) {
    site.start(&leader.addr);
    for (token, script) in scripts {
        leader.grant("n1", lease(*token), &["sh", "-c", script]);
        leader.exits(*token).await;
    }
    let clock = site.dir.path().join("clock");
    let has_forgotten = |fence: Vec<u8>| !String::from_utf8_lossy(&fence).contains("job_id");
    until("the ends are settled", || {
        clock.exists() && std::fs::read(site.dir.path().join("fence")).is_ok_and(has_forgotten)
    })
    .await;
    site.kill_agent();
    let mut steady: serde_json::Value = serde_json::from_slice(&std::fs::read(&clock).unwrap()).unwrap();
    steady["for_ms"] = (2 * DAY_MS).into();
    std::fs::write(clock, steady.to_string()).unwrap();
    let then = wall_ms() - 2 * DAY_MS;
    for (token, _) in scripts {
        let dir = site.rank_dir(*token, 0);
        ExitRecord { wall_ms: then, ..ExitRecord::read(&dir).unwrap().unwrap() }.write(&dir).unwrap();
        File::open(dir.parent().unwrap()).unwrap().set_modified(UNIX_EPOCH + Duration::from_millis(then)).unwrap();
    }
}

async fn a_full_disk_removes_nothing_before_its_date() {
    let Some(small) = SmallDisk::mount("a_full_disk_removes_nothing_before_its_date") else { return };
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1").within(small.0.path());
    run_two_days_ago(&mut site, &leader, &[(355, "head -c 2000000 /dev/zero >model")]).await;
    let mut filler = File::create(small.0.path().join("filler")).unwrap();
    std::io::copy(&mut std::io::repeat(1), &mut filler).unwrap_err();
    site.start(&leader.addr);
    let advice = format!("ares rm {}", lease(355).job_id);
    leader.until("the job is named", |state| state.unfit.ends_with(&advice).then_some(())).await;
    assert!(Attempts::open(site.dir.path()).unwrap().work(355).join("model").exists());
    assert_eq!(leader.state().disk_filler, 0);
}

async fn the_clusters_retention_frees_a_disk_without_inodes() {
    let small = SmallDisk::with("size=64m,nr_inodes=600", "the_clusters_retention_frees_a_disk_without_inodes");
    let Some(small) = small else { return };
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1").within(small.0.path());
    let scripts: Vec<(u64, &str)> = (361..=372).map(|token| (token, "echo done")).collect();
    run_two_days_ago(&mut site, &leader, &scripts).await;
    let free = || rustix::fs::statvfs(small.0.path()).unwrap().f_favail;
    // The agent has used up its reserves.
    for name in ["spare", "fence.new"] {
        let _ = std::fs::remove_file(site.dir.path().join(name));
    }
    for number in 0..free() {
        File::create(small.0.path().join(number.to_string())).unwrap();
    }
    leader.state().keep_files_ms = DAY_MS;
    leader.state().pinned = vec![lease(372).job_id];
    site.start(&leader.addr);
    until("a tenth of the inodes is free", || free() >= 60).await;
    let attempts = Attempts::open(site.dir.path()).unwrap();
    until("the removal is noted", || attempts.removed(361).is_some()).await;
    assert_eq!(attempts.removed(361), attempts.removed(364), "they went in one round");
    assert_eq!(attempts.removed(372), None, "its job's date has not come");
}

async fn an_attempt_without_output_is_packed_into_one_inode() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    let scripts = [(381, "echo done"), (382, "touch model"), (383, "true"), (384, "exit 3")];
    run_two_days_ago(&mut site, &leader, &scripts).await;
    let attempts = Attempts::open(site.dir.path()).unwrap();
    site.start(&leader.addr);
    leader.registered(2).await;
    until("the empty attempts are packed", || !attempts.dir(383).exists() && !attempts.dir(384).exists()).await;
    assert_eq!(scripts.map(|(token, _)| attempts.is_packed(token)), [false, false, true, true]);

    site.kill_agent();
    site.start(&leader.addr);
    let registered = leader.registered(3).await;
    let finished = registered.finished.iter().find(|part| part.token == 384).expect("its result is still reported");
    assert_eq!(finished.exits[0].exit.as_ref().unwrap().code, 3);
    let address = registered.machine.unwrap().address;
    assert_eq!(follow(&address, 384, 0).await, "");
    assert!(fetch(&address, 384, "", true).await.unwrap().is_empty());

    // Stands for an attempt that is too old for the agent to hold in memory.
    std::fs::copy(attempts.root().join("384.packed"), attempts.root().join("385.packed")).unwrap();
    leader.grant("n1", lease(385), &["true"]);
    leader.failure(385).await;
    assert!(!attempts.dir(385).exists(), "no attempt starts twice");
}
