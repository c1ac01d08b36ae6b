//! Damaged files and a full disk: refuse, rebuild or wait, never invent.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jepsen_style_tests::checkers::replica_checks::{self, Digests};
use jepsen_style_tests::cluster::disk::Disk;
use jepsen_style_tests::cluster::log_events::has_event;
use jepsen_style_tests::cluster::{Cluster, Setup, WAIT_TIMEOUT, block_on};
use jepsen_style_tests::faults::file_damage::Damage;
use jepsen_style_tests::workloads::submissions::Load;
use proto::{Patience, v1};
use rand::SeedableRng;
use rand::rngs::StdRng;
use vocabulary::log_event::DAMAGED_FILE;

/// Largest file below a directory.
fn largest(dir: &Path) -> PathBuf {
    let mut found: Vec<(u64, PathBuf)> = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("listed").flatten() {
            let meta = entry.metadata().expect("looked at");
            if meta.is_dir() { dirs.push(entry.path()) } else { found.push((meta.len(), entry.path())) }
        }
    }
    found.into_iter().max().expect("there are files").1
}

#[test]
fn log_corruption_stops_only_that_replica_and_reports_file_and_offset() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let load = Load::start(&cluster.client(), 4);
        load.more(200, WAIT_TIMEOUT).await.expect("it runs");
        let (leader, _) = cluster.wait_for_leader().await;
        cluster.kill_replica(leader);
        // In the middle of what was durable: an entry that this replica acknowledged.
        let segments = fs::read_dir(cluster.replica_dir(leader).join("log")).expect("listed").flatten();
        let mut segments: Vec<PathBuf> =
            segments.map(|entry| entry.path()).filter(|path| path.extension().is_some()).collect();
        segments.sort();
        let segment = segments.first().expect("there is a segment").clone();
        let bytes = fs::read(&segment).expect("read");
        let end = bytes.iter().rposition(|byte| *byte != 0).expect("it holds frames");
        let file = fs::OpenOptions::new().write(true).open(&segment).expect("opened");
        file.write_all_at(&[bytes[end / 2] ^ 0x10], (end / 2) as u64).expect("written");

        let (code, log) = cluster.restart_and_end(leader).expect("it ends");
        let name = segment.file_name().and_then(|name| name.to_str()).expect("a name");
        assert!(code == 1 && log.contains(name) && log.contains("offset"), "{log}");
        assert_eq!(fs::read(&segment).expect("read")[end / 2], bytes[end / 2] ^ 0x10, "the files are as they were");
        load.more(50, WAIT_TIMEOUT).await.expect("the others go on");
        let acks = load.finish().await;
        replica_checks::nothing_lost(&cluster, &acks).await.expect("nothing is lost");
    });
}

#[test]
fn a_corrupt_image_is_moved_aside_and_rebuilt() {
    block_on(async {
        let mut cluster = Cluster::start(1).await;
        let load = Load::start(&cluster.client(), 4);
        load.more(300, WAIT_TIMEOUT).await.expect("it runs");
        let acks = load.finish().await;
        assert_eq!(cluster.stop_replica(0).expect("it ends"), 0);
        let dir = cluster.replica_dir(0);
        let victim = largest(&dir.join("image"));
        let len = fs::metadata(&victim).expect("looked at").len();
        let file = fs::OpenOptions::new().write(true).open(&victim).expect("opened");
        for at in (0..len).step_by(512) {
            file.write_all_at(&[0xa5; 16], at).expect("written");
        }

        cluster.restart_replica(0);
        cluster.wait_for_leader().await;
        replica_checks::nothing_lost(&cluster, &acks).await.expect("nothing is lost");
        replica_checks::request_once(&cluster.client(), &acks[..20]).await.expect("the request ids are known");
        let names = fs::read_dir(&dir).expect("listed").flatten().map(|entry| entry.file_name());
        let names: Vec<String> = names.map(|name| name.to_string_lossy().into_owned()).collect();
        let aside = names.iter().any(|name| name.starts_with("image") && name != "image");
        assert!(aside, "the damaged image is kept for an operator to look at: {names:?}");
        assert_eq!(cluster.stop_replica(0).expect("it ends"), 0);
        let log = cluster.replica_log(0);
        assert!(has_event(&log, DAMAGED_FILE), "{log}");
        // The new image is good: it is what the next start loads.
        cluster.restart_replica(0);
        cluster.wait_for_leader().await;
        replica_checks::nothing_lost(&cluster, &acks).await.expect("nothing is lost");
    });
}

/// `run corrupt` depends on these reports. The image is damaged twice, because the first one is still kept then.
#[test]
fn a_replica_logs_each_damage_that_it_survives() {
    block_on(async {
        let mut cluster = Cluster::start(1).await;
        let mut rng = StdRng::seed_from_u64(1);
        assert_eq!(cluster.stop_replica(0).expect("it ends"), 0);
        assert!(!has_event(&cluster.replica_log(0), DAMAGED_FILE));
        for damage in [Damage::OneVote, Damage::Image, Damage::Image] {
            let before = cluster.replica_log(0).len();
            damage.inject(&cluster.replica_dir(0), &mut rng).expect("there is something to damage");
            cluster.restart_replica(0);
            cluster.wait_for_leader().await;
            // It answers a moment before it greets, and until then SIGTERM ends it at once.
            cluster
                .until("it greets", async |cluster| cluster.replica_log(0)[before..].contains("clients and agents"))
                .await;
            assert_eq!(cluster.stop_replica(0).expect("it ends"), 0);
            let log = &cluster.replica_log(0)[before..];
            assert!(has_event(log, DAMAGED_FILE), "{damage:?}: {log}");
        }
    });
}

#[test]
fn a_leader_with_a_full_disk_steps_down_and_recovers_when_space_is_freed() {
    if let Err(why) = Disk::available() {
        eprintln!("SKIPPED: no disk was filled, that needs root, loop devices and mkfs.ext4: {why}");
        return;
    }
    block_on(async {
        let setup = Setup { disk_mib: Some(128), ..Setup::with_replicas(3) };
        let mut cluster = Cluster::with(setup).await.expect("it starts");
        let (leader, term) = cluster.wait_for_leader().await;
        let load = Load::start(&cluster.client(), 4);
        load.more(50, WAIT_TIMEOUT).await.expect("it begins");

        cluster.disk(leader).fill().expect("filled");
        let (next, _) = cluster.find_leader(term, WAIT_TIMEOUT).await.expect("leadership moves");
        assert_ne!(next, leader, "a full replica does not lead");
        load.more(50, WAIT_TIMEOUT).await.expect("the others go on");
        let full = cluster.status(leader).await.expect("it answers");
        assert!(full.disk_full, "it says so: {full:?}");
        let jobs = v1::ListJobsRequest { limit: 1, read: v1::ReadMode::Stale as i32, ..Default::default() };
        cluster.client_at(leader).list_jobs(jobs).await.expect("reads go on");

        // With a second full disk there is no quorum: nothing may be acknowledged.
        cluster.disk(next).fill().expect("filled");
        let (client, mut unacknowledged) = (cluster.client(), 0);
        let client = client.with_patience(Patience { call: Duration::from_secs(2), attempt: Duration::from_secs(2) });
        cluster
            .until("two of three are full", async |cluster| {
                cluster.status(next).await.is_ok_and(|status| status.disk_full)
            })
            .await;
        for at in 0..6 {
            let open = v1::OpenSessionRequest {
                request_id: proto::request_id(),
                // Large enough that the log's reserve cannot hold all of these requests.
                owner: format!("{at}{}", "x".repeat(200)),
                ttl_ms: 60_000,
            };
            unacknowledged += u32::from(client.open_session(open).await.is_err());
        }
        assert_eq!(unacknowledged, 6, "a write was acknowledged without a quorum that could keep it");
        for at in [leader, next] {
            let jobs = v1::ListJobsRequest { limit: 1, read: v1::ReadMode::Stale as i32, ..Default::default() };
            cluster.client_at(at).list_jobs(jobs).await.expect("reads go on");
            cluster.disk(at).empty().expect("emptied");
        }
        load.more(50, WAIT_TIMEOUT).await.expect("it resumes by itself");
        let acks = load.finish().await;
        cluster
            .until("no disk is full", async |cluster| {
                cluster.status(leader).await.is_ok_and(|status| !status.disk_full)
            })
            .await;
        replica_checks::nothing_lost(&cluster, &acks).await.expect("nothing is lost");
        replica_checks::replicas_equal(&cluster, &mut Digests::default()).await.expect("the replicas are equal");
    });
}
