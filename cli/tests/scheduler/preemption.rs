//! Preemption with real processes: how soon an urgent job runs on a full cluster, and what becomes of the jobs that made room.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::harness::Cluster;

/// Urgent jobs of the measured test, one after the other.
const URGENT: usize = 20;

fn site() -> Cluster {
    let cluster = Cluster::with_nodes();
    cluster.ares(&["priority", "create", "low", "--value", "0", "--preemptible"]).ok();
    cluster.ares(&["priority", "create", "urgent", "--value", "100", "--preempts"]).ok();
    cluster
}

fn read(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap_or_default()
}

/// Until the file has so many lines.
fn until_lines(cluster: &Cluster, file: &Path, count: usize) {
    cluster.until(&format!("{} has {count} lines", file.display()), |_| read(file).lines().count() >= count);
}

#[test]
fn urgent_jobs_preempt_on_a_full_cluster_and_each_victim_completes_once() {
    let cluster = site();
    cluster.ares(&["policy", "set", "--preemptions", "1000"]).ok();
    let (starts, stop) = (cluster.path("starts"), cluster.path("stop"));
    // Each job records its start and waits to be released. It exits at once on a signal, so that the measurement
    // excludes the grace period.
    let script = format!(
        "trap 'exit 0' TERM; echo \"$ARES_JOB_ID $ARES_ATTEMPT\" >> '{}'; while [ ! -e '{}' ]; do sleep 0.05; done",
        starts.display(),
        stop.display()
    );
    let low: Vec<String> = (0..4)
        .map(|_| cluster.submit(&["--priority-class", "low", "--gpus", "2", "--retries", "0"], &script))
        .collect();
    until_lines(&cluster, &starts, 4);
    let mut took: Vec<Duration> = Vec::new();
    for nth in 0..URGENT {
        let file = cluster.path(&format!("urgent{nth}"));
        let began = Instant::now();
        let urgent =
            cluster.submit(&["--priority-class", "urgent", "--gpus", "2"], &format!("echo up > '{}'", file.display()));
        let deadline = began + Duration::from_secs(20);
        while read(&file).is_empty() {
            assert!(Instant::now() < deadline, "urgent job {nth} does not run: {}", cluster.json(&["show", &urgent]));
            std::thread::sleep(Duration::from_millis(2));
        }
        took.push(began.elapsed());
        cluster.ares(&["wait", &urgent]).ok();
        // The victim is back before the next one comes.
        until_lines(&cluster, &starts, 4 + nth + 1);
    }
    took.sort_unstable();
    println!(
        "from submission to running, {URGENT} urgent jobs on a full cluster: median {} ms, p95 {} ms, worst {} ms",
        took[URGENT / 2].as_millis(),
        took[URGENT * 19 / 20].as_millis(),
        took[URGENT - 1].as_millis()
    );

    std::fs::write(&stop, "").expect("a file");
    let mut made_room = 0;
    for job in &low {
        cluster.ares(&["wait", job]).ok();
        let shown = cluster.json(&["show", job]);
        assert_eq!((&shown["state"], &shown["retries_used"]), (&"SUCCEEDED".into(), &0.into()), "{shown}");
        assert_eq!(shown["result"]["attempt"], shown["attempt"], "{shown}");
        made_room += shown["made_room"].as_u64().expect("a number");
    }
    assert_eq!(made_room, URGENT as u64);
}

#[test]
fn the_site_caps_the_grace_period_of_running_and_of_cancelled_victims() {
    let cluster = site();
    cluster.ares(&["policy", "set", "--preempt-grace", "1s"]).ok();
    let log = cluster.path("log");
    let script = format!("exec >> '{}'; trap 'echo term' TERM; echo up; while :; do sleep 0.05; done", log.display());
    let options = ["--priority-class", "low", "--gpus", "4", "--lease-ttl", "4h", "--kill-grace", "1h", "--no-requeue"];
    let [cancelled, _] = [(); 2].map(|()| cluster.submit(&options, &script));
    until_lines(&cluster, &log, 2);
    cluster.ares(&["cancel", &cancelled]).ok();
    until_lines(&cluster, &log, 3);
    let urgent = cluster.submit(&["--priority-class", "urgent", "--gpus", "8"], "true");
    cluster.ares(&["wait", &urgent]).ok();
    assert_eq!(cluster.json(&["show", &cancelled])["state"], "CANCELLED");
}

#[test]
fn a_preempted_job_checkpoints_resumes_and_reports_the_preemption() {
    let cluster = site();
    let (log, ares) = (cluster.path("log"), env!("CARGO_BIN_EXE_ares"));
    let script = format!(
        "trap \"'{ares}' checkpoint done s3://ckpt/$ARES_ATTEMPT --step 7; exit 0\" USR1; \
         echo \"$ARES_ATTEMPT from ${{ARES_RESTORE_FROM:-nothing}}\" >> '{}'; \
         [ \"$ARES_ATTEMPT\" = 2 ] || while :; do sleep 0.05; done",
        log.display()
    );
    let options = ["--priority-class", "low", "--gpus", "8", "--checkpoint-signal", "USR1", "--kill-grace", "30s"];
    let low = cluster.submit(&options, &script);
    until_lines(&cluster, &log, 1);
    let end_marker = cluster.path("asked");
    let stays = format!("while [ ! -e '{}' ]; do sleep 0.05; done", end_marker.display());
    let urgent = cluster.submit(&["--priority-class", "urgent", "--gpus", "8"], &stays);
    cluster.until_state(&urgent, "RUNNING");
    let why = cluster.ares(&["why", &low]).ok();
    assert!(why.out.contains(&urgent), "the job that has what it waits for: {why:?}");
    std::fs::write(end_marker, "").expect("a file");
    cluster.ares(&["wait", &urgent]).ok();
    cluster.ares(&["wait", &low]).ok();
    assert_eq!(read(&log), "1 from nothing\n2 from s3://ckpt/1\n");

    let shown = cluster.json(&["show", &low]);
    assert_eq!((&shown["made_room"], &shown["checkpoint"]["path"]), (&1.into(), &"s3://ckpt/1".into()), "{shown}");
    let first = &shown["attempts"][0];
    assert_eq!((&first["verdict"], first["preemptor"].to_string()), (&"PREEMPTED".into(), urgent.clone()), "{shown}");
    let text = first["text"].as_str().unwrap_or_default();
    assert!(
        text.starts_with(&format!("made room for job {urgent}, of priority 100 over 0; "))
            && text.contains(" GPU-s lost since the checkpoint"),
        "{text}"
    );
    cluster.ares(&["show", &low]).ok().shows(&[
        "Preempted  1 time",
        "Checkpoint s3://ckpt/1 by attempt 1, step 7",
        text,
    ]);
    // The token of an attempt that is over records nothing.
    let token = first["token"].as_str().expect("a token").to_owned();
    cluster
        .ares(&["checkpoint", "done", "s3://late", "--token", &token])
        .refused(5, &["TOKEN_STALE", "the attempt is over"]);
}

#[test]
fn a_tenant_reclaims_its_guarantee_without_preempting_other_jobs() {
    let cluster = site();
    cluster.ares(&["tenant", "create", "lab", "--guarantee", "v100:4"]).ok();
    let borrowers: Vec<String> =
        (0..2).map(|_| cluster.submit(&["--gpus", "4", "--retries", "0"], "exec sleep 600")).collect();
    borrowers.iter().for_each(|job| cluster.until_state(job, "RUNNING"));
    // Its class cannot preempt, so without a guarantee the job waits.
    let plain = cluster.submit(&["--gpus", "4"], "true");
    let own = cluster.submit(&["--tenant", "lab", "--gpus", "4"], "exec sleep 600");
    cluster.until_state(&own, "RUNNING");
    assert_eq!(cluster.json(&["show", &plain])["state"], "PENDING");
    let states: Vec<String> =
        borrowers.iter().map(|job| cluster.json(&["show", job])["state"].as_str().unwrap_or("").to_owned()).collect();
    let waits = states.iter().position(|state| state == "PENDING").expect("one of them made room");
    assert_eq!(states.iter().filter(|state| *state == "RUNNING").count(), 1, "{states:?}");
    let shown = cluster.json(&["show", &borrowers[waits]]);
    let text = shown["attempts"][0]["text"].as_str().unwrap_or_default().to_owned();
    assert!(text.contains("tenant \"lab\" takes what is guaranteed to it"), "{text}");
    cluster.ares(&["why", &borrowers[waits]]).ok().shows(&[&format!("attempt 1 was ended: {text}")]);
    cluster.ares(&["policy", "set", "--preemptions", "0", "--min-run", "10m", "--claim", "30s"]).ok().shows(&[
        "Preemption    at most 0 times per job, after an attempt has run 10m",
        "Claim         freed resources are held for 30s after the grace period",
    ]);
    cluster
        .ares(&["policy", "set", "--claim", "2h"])
        .refused(2, &["--claim is 2 h, must be 1 s to 1 h", "Correct --claim."]);
    let asks = ["--hold", "--gpus", "1", "--min-bandwidth", "20GB/s", "--mix-types", "--checkpoint-signal", "USR1"];
    let asks = cluster.submit(&asks, "true");
    cluster.ares(&["show", &asks]).ok().shows(&[
        "GPU types  may differ",
        "Bandwidth  at least 20 GB/s",
        "Signal     USR1 ",
    ]);
    let shown = cluster.json(&["show", &asks]);
    assert_eq!((&shown["min_bandwidth_mbps"], &shown["mix_types"]), (&20_000.into(), &true.into()), "{shown}");
    assert_eq!(shown["checkpoint_signal"], 10, "{shown}");
    cluster.ares(&["submit", "--checkpoint-signal", "KILL", "--", "true"]).refused(2, &["--checkpoint-signal is 9"]);
    cluster
        .ares(&["submit", "--checkpoint-signal", "LOUD", "--", "true"])
        .refused(2, &["\"LOUD\" is not a valid signal"]);
}

#[test]
fn idle_gpus_are_reclaimed_after_a_warning_in_the_output() {
    let mut cluster = Cluster::start();
    cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
    cluster.until_node(0, "READY");
    cluster.ares(&["policy", "set", "--idle-window", "1s"]).refused(2, &["--idle-window"]);
    cluster.ares(&["policy", "set", "--idle", "warn", "--idle-window", "10s", "--idle-grace", "10s"]).ok();
    cluster.ares(&["tenant", "set", "default", "--idle", "preempt"]).ok();
    cluster.ares(&["tenant", "show", "default"]).ok().shows(&["warn after 10s below 1%, preempt 10s later"]);
    let file = cluster.path("idle.out");
    let idle =
        crate::observability::reports::start(&cluster, &["--gpus", "4", "--stdout", &file.display().to_string()], 0);
    let busy = crate::observability::reports::start(&cluster, &["--gpus", "4"], 60);

    let warning = "GPUs were less than 1% busy for 10 s";
    cluster.until("the output file has the warning", |_| {
        std::fs::read_to_string(&file).is_ok_and(|text| text.contains(warning))
    });
    for command in ["why", "show"] {
        cluster.until("the warning is shown", |cluster| cluster.ares(&[command, &idle]).out.contains(warning));
    }
    // A terminal that the step opens itself, as sshd does.
    let login = cluster.command(&["exec", &idle, "--", "python3", "-c", "import pty; pty.spawn(['sleep', '900'])"]);
    crate::jobs::interactive::Terminal::start(login).shows(warning);
    let waiting = cluster.submit(&["--gpus", "2"], "true");
    cluster.until_state(&waiting, "SUCCEEDED");
    cluster.ares(&["why", &idle]).ok().shows(&["HELD", &format!("for job {waiting} because its GPUs were idle")]);
    assert_eq!(cluster.json(&["show", &busy])["state"], "RUNNING");
    cluster.ares(&["release", &idle]).ok();
    cluster.until_state(&idle, "RUNNING");
}
