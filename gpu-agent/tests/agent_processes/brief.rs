//! Tasks of an array that go the short way: they have all that others have, and whatever is unusual ends as it does for those.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use gpu_agent::shim::journal;
use gpu_agent::shim::record::{self, Ended, Pid};
use proto::v1::report_item::What;
use proto::v1::{DesiredLease, Exit, JobBody};

use crate::leader::{lease, said};
use crate::limits::consumed;
use crate::site::{is_root, signal, until, with_argument, word};
use crate::staying::Row;
use crate::tests;

tests![
    a_brief_task_has_all_that_an_ordinary_one_has,
    a_brief_task_ends_as_it_ends_and_leaves_nothing,
    the_start_of_a_task_is_told_with_its_own_time,
    the_next_agent_tells_when_tasks_started,
    a_task_that_lasts_is_watched_like_any_other,
    a_task_that_lasts_has_its_deadline_without_the_agent,
    a_task_whose_shim_is_ended_is_lost_and_has_no_result,
    a_task_that_the_short_way_can_not_start_gets_the_ordinary_one,
    a_task_whose_start_hangs_runs_once_or_can_be_cancelled,
    brief_tasks_have_their_memory_to_themselves,
    ends_of_brief_tasks_are_restored_after_a_power_cut,
];

/// On a busy machine many tasks take too long to be brief.
const TRIES: usize = 300;

fn task() -> DesiredLease {
    DesiredLease { array_job_id: 7, ..lease(0) }
}

impl Row {
    fn dir(&self) -> PathBuf {
        self.site.rank_dir(self.token, 0)
    }

    /// Waits for its exit record, and tells whether a journal has that.
    async fn has_ended_briefly(&self) -> bool {
        until("it has ended", || matches!(Ended::read(&self.dir()), Ok(Some(_)))).await;
        let journals = fs::read_dir(self.site.dir.path().join("attempts").join(journal::DIR)).into_iter().flatten();
        journals.flatten().any(|file| journal::read(&fs::read(file.path()).unwrap()).any(|end| end.token == self.token))
    }

    /// Runs the script until it has gone the short way to its end.
    async fn briefly(&mut self, lease: &DesiredLease, script: &str) {
        for _ in 0..TRIES {
            self.grant(lease.clone(), script);
            if self.has_ended_briefly().await {
                return;
            }
        }
        panic!("no task was brief");
    }

    /// Starts the script by the short way: its `pid` record then is a link to that of an earlier task.
    async fn begin(&mut self, lease: &DesiredLease, script: &str) -> Pid {
        for _ in 0..TRIES {
            self.briefly(lease, "true").await;
            self.exit().await;
            self.grant(lease.clone(), script);
            until("it has a shim", || Pid::read(&self.dir()).is_ok()).await;
            if self.dir().join(record::PID).metadata().unwrap().nlink() > 1 {
                return self.shim();
            }
            self.cancel().await;
        }
        panic!("no task went the short way");
    }

    /// Grants a task to a shim that expects a brief one.
    async fn offer(&mut self, program: &Path, body: JobBody) {
        self.briefly(&task(), "true").await;
        self.exit().await;
        self.leader.set_body(JobBody { job_id: self.token + 1, argv: vec![program.display().to_string()], ..body });
        self.grant(task(), "");
    }
}

/// A directory that every user may enter, with programs in it.
fn programs(all: &[(&str, &str)]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
    for (name, text) in all {
        fs::write(dir.path().join(name), text.replace("DIR", dir.path().to_str().unwrap())).unwrap();
        fs::set_permissions(dir.path().join(name), PermissionsExt::from_mode(0o755)).unwrap();
    }
    dir
}

async fn a_brief_task_has_all_that_an_ordinary_one_has() {
    let look = "echo /proc/self/fd/*; [ $PWD = $ARES_ATTEMPT_DIR/work ] && echo own; read -r _ _ _ _ group session _ </proc/self/stat; \
                echo $((group - $$)) $((session - $$)) $ARES_ARRAY_JOB_ID; cd /proc/self; cat limits oom_score_adj coredump_filter; \
                grep -E '^(Umask|Uid|Gid|Groups|SigIgn|SigBlk|Cap...|NoNewPrivs|Cpus_allowed):' /proc/self/status; grep -c /ares- /proc/self/cgroup; \
                env | cut -d= -f1; echo errors >&2";
    for (token, user) in [(980_000, "root"), (981_000, if is_root() { "as=nobody" } else { "root" })] {
        let Some(mut row) = Row::new(token, &[user, "deaf", "open_file", "soft_largest=1048576"]).await else { return };
        row.grant(task(), look);
        assert!(!row.has_ended_briefly().await, "the first one of an array");
        let ordinary = row.log();
        assert!(ordinary.contains("own\n0 0 7\n") && ordinary.ends_with("errors\n"), "{ordinary}");
        row.begin(&task(), look).await;
        assert_eq!(row.exit().await.exit, Some(Exit::default()));
        assert_eq!(row.log(), ordinary);
    }
}

async fn a_brief_task_ends_as_it_ends_and_leaves_nothing() {
    let Some(mut row) = Row::new(982_000, &["root"]).await else { return };
    for (script, code, signal, log) in [("echo a; exit 3", 3, 0, "a\n"), ("kill -9 $$", 0, 9, "")] {
        row.briefly(&task(), script).await;
        let end = row.exit().await;
        assert_eq!((end.exit, end.cause.as_str(), row.log().as_str()), (Some(Exit { code, signal }), "OWN", log));
    }
    row.begin(&task(), "kill $PPID; exit 4").await;
    let end = row.exit().await;
    assert_eq!((end.exit.unwrap().code, end.cause.as_str()), (4, "OWN"), "that is no shutdown");

    row.begin(&task(), "seq 200000").await;
    row.exit().await;
    assert!(row.log().lines().map(|line| line.parse::<u32>().unwrap()).eq(1..=200_000), "more than a pipe holds");

    row.begin(&task(), &format!("setsid sleep {} >&- 2>&- & exit 5", word(982_000))).await;
    assert_eq!(row.exit().await.exit.unwrap().code, 5);
    assert_eq!(with_argument(&word(982_000)), [0; 0]);

    row.briefly(&task(), "true").await;
    let (shim, groups) = (row.shim(), record::groups(&row.dir()));
    until("the shim has ended", || !shim.is_alive()).await;
    assert!(groups.iter().all(|group| !group.exists()), "{groups:?}");
}

async fn the_start_of_a_task_is_told_with_its_own_time() {
    let Some(mut row) = Row::new(982_500, &["root"]).await else { return };
    let age = |row: &Row| {
        let ago_ms = |what: &What| if let What::Started(started) = what { Some(started.started_ago_ms) } else { None };
        said(&row.leader.state(), row.token).find_map(ago_ms).unwrap()
    };
    row.briefly(&task(), "sleep 0.05").await;
    row.exit().await;
    assert!(age(&row) >= 25, "told with its end, {} ms after its start", age(&row));
    // Its start is dated by its shim's word, if that comes in time.
    for _ in 0..10 {
        row.begin(&task(), "sleep 60").await;
        row.leader.started(row.token).await;
        row.cancel().await;
        if age(&row) >= 100 {
            return;
        }
    }
    panic!("told {} ms after its start", age(&row));
}

async fn the_next_agent_tells_when_tasks_started() {
    const AWAY_MS: u64 = 500;
    let Some(mut row) = Row::new(982_700, &["root"]).await else { return };
    let began = Instant::now();
    row.begin(&task(), "sleep 60").await;
    row.leader.started(row.token).await;
    let lasts = row.token;
    row.grant(lease(0), "sleep 60");
    row.leader.started(row.token).await;
    let ordinary = row.token;
    row.leader.state().takes_no_reports = true;
    row.briefly(&task(), "sleep 0.05").await;
    row.site.kill_agent();
    tokio::time::sleep(Duration::from_millis(AWAY_MS)).await;
    row.site.start(&row.leader.addr);
    let registered = row.leader.registered(2).await;
    for token in [lasts, ordinary] {
        let ago_ms = registered.running.iter().find(|part| part.token == token).unwrap().started_ago_ms;
        assert!(ago_ms >= AWAY_MS && Duration::from_millis(ago_ms) <= began.elapsed(), "{token}: {ago_ms} ms ago");
    }
    let ended = registered.finished.iter().find(|part| part.token == row.token).unwrap();
    assert!(ended.started_ago_ms > ended.exits[0].ended_ago_ms, "{ended:?}");
}

async fn a_task_that_lasts_is_watched_like_any_other() {
    let Some(mut row) = Row::new(983_000, &["root"]).await else { return };
    let saves = "trap 'echo saved; exit 9' TERM; echo up; until [ -e end ]; do sleep 0.02; done; exit 7";
    row.begin(&DesiredLease { ttl_ms: 3_000, kill_grace_ms: 700, ..task() }, saves).await;
    row.leader.started(row.token).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(row.log(), "up\n", "its lease is extended");
    let groups = record::groups(&row.dir());
    let end = row.cancel().await;
    assert_eq!((end.exit.unwrap().code, end.cause.as_str()), (9, "STOPPED"));
    assert!(row.log().ends_with("saved\n") && groups.iter().all(|group| !group.exists()), "{groups:?}");

    row.begin(&DesiredLease { limit_ms: 1_200, ..task() }, "sleep 60").await;
    assert_eq!(row.exit().await.cause, "TIME_LIMIT");

    row.begin(&task(), saves).await;
    row.site.kill_agent();
    row.site.start(&row.leader.addr);
    assert!(row.leader.registered(2).await.running.iter().any(|part| part.token == row.token));
    fs::write(row.dir().with_file_name("work/end"), "").unwrap();
    assert_eq!((row.exit().await.exit.unwrap().code, row.log().as_str()), (7, "up\n"));
}

async fn a_task_that_lasts_has_its_deadline_without_the_agent() {
    let Some(mut row) = Row::new(984_000, &["root"]).await else { return };
    let deaf = format!("trap '' TERM; while true; do sleep {}; done", word(984_000));
    let shim = row.begin(&DesiredLease { ttl_ms: 4_000, kill_grace_ms: 300, ..task() }, &deaf).await;
    until("it sleeps", || !with_argument(&word(984_000)).is_empty()).await;
    signal(shim.number, "STOP");
    row.site.kill_agent();
    until("the shim has ended", || !shim.is_alive()).await;
    assert_eq!(with_argument(&word(984_000)), [0; 0]);
    let record = fs::read_to_string(row.dir().join(record::EXIT)).unwrap();
    assert!(record.contains("LeaseEnd"), "{record}");
}

async fn a_task_whose_shim_is_ended_is_lost_and_has_no_result() {
    let Some(mut row) = Row::new(985_000, &["root"]).await else { return };
    let (word, script) = (word(985_000), format!("trap 'exit 0' TERM; : >up; sleep {} & wait", word(985_000)));
    for name in ["TERM", "KILL"] {
        let shim = row.begin(&task(), &script).await;
        until("it runs", || row.dir().with_file_name("work/up").exists()).await;
        signal(shim.number, name);
        match name {
            "TERM" => assert_eq!(row.exit().await.cause, "LEASE_END"),
            _ => assert_eq!(row.leader.registered(2).await.dead, [row.token]),
        }
        assert_eq!(with_argument(&word), [0; 0]);
    }
}

async fn a_task_that_the_short_way_can_not_start_gets_the_ordinary_one() {
    let Some(mut row) = Row::new(986_000, &["root"]).await else { return };
    let dir = programs(&[
        ("bare", "echo bare\n"),
        ("where", "#!/bin/sh\necho $PWD $VIRTUAL_ENV\n"),
        ("dos", "#!/usr/bin/env sh\r\n"),
    ]);
    let (here, inode) = (dir.path().display().to_string(), dir.path().metadata().unwrap().ino());
    let activated =
        |bin: &str| [("ARES_PATH_PREPEND".into(), bin.to_owned()), ("VIRTUAL_ENV".into(), "venv".into())].into();
    let within = |cwd: &str, cwd_inode| JobBody { cwd: cwd.to_owned(), cwd_inode, ..Default::default() };
    for (program, body, wanted) in [
        (dir.path().join("bare"), JobBody::default(), "bare\n"),
        ("./where".into(), within(&here, inode), &format!("{here}\n")),
        (dir.path().join("where"), within(&here, inode + 1), "is not the directory that the job was submitted from"),
        (dir.path().join("where"), within("/no/such", 9), "there is no /no/such"),
        ("where".into(), JobBody { env: activated(&here), ..Default::default() }, "/work venv\n"),
        (dir.path().join("where"), JobBody { env: activated("/no/such"), ..Default::default() }, "runs without it"),
    ] {
        row.offer(&program, body).await;
        assert_eq!(row.exit().await.exit, Some(Exit::default()));
        assert_eq!(row.log().matches(wanted).count(), 1, "{wanted:?} in {:?}", row.log());
        // Its shim may now keep to the ordinary way for this array.
        let shim = row.shim();
        until("the shim has ended", || !shim.is_alive()).await;
    }
    for (name, wanted) in [("none", "not found"), ("dos", "Windows line end")] {
        row.offer(&dir.path().join(name), JobBody::default()).await;
        let failed = row.leader.failure(row.token).await;
        assert!(!failed.node_fault && failed.why.contains(wanted), "{failed:?}");
    }
}

async fn a_task_whose_start_hangs_runs_once_or_can_be_cancelled() {
    /// While a process has a lease on a file, each other one waits that opens it.
    const HOLD: &str = "import fcntl, signal, sys; signal.signal(signal.SIGIO, signal.SIG_IGN); file = open(sys.argv[1]); \
                        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK); print(flush=True); sys.stdin.read()";
    let Some(mut row) = Row::new(987_000, &["root"]).await else { return };
    let dir = programs(&[("script", "#!DIR/sh\necho ran\n")]);
    fs::copy("/bin/sh", dir.path().join("sh")).unwrap();
    for is_cancelled in [true, false] {
        let mut python = Command::new("python3");
        let mut holder = python
            .args(["-c", HOLD])
            .arg(dir.path().join("sh"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        if BufReader::new(holder.stdout.take().unwrap()).lines().next().is_none() {
            holder.wait().unwrap();
            return eprintln!("SKIPPED: a_task_whose_start_hangs: this file system gives no leases");
        }
        row.offer(&dir.path().join("script"), JobBody::default()).await;
        until("it is started the ordinary way", || row.dir().join("steps").exists()).await;
        if is_cancelled {
            assert_eq!(row.cancel().await.cause, "STOPPED");
        }
        holder.wait().unwrap();
        row.exit().await;
        assert_eq!(row.log(), if is_cancelled { "" } else { "ran\n" });
    }
}

async fn brief_tasks_have_their_memory_to_themselves() {
    let Some(mut row) = Row::new(988_000, &["root"]).await else { return };
    let limited = DesiredLease { mem_limit_mib: 128, ..task() };
    row.begin(&limited, "exec python3 -c \"import time; much = b'x' * 300_000_000; time.sleep(60)\"").await;
    assert_eq!(consumed(&row.leader, row.token).await.starved_rank, Some(0));
    assert!(row.log().contains("more memory than the 128 MiB of --mem"), "{}", row.log());

    row.briefly(&limited, "exec dd if=/dev/zero of=/dev/null bs=8M count=1").await;
    let (large, groups) = (consumed(&row.leader, row.token).await, record::groups(&row.dir()));
    assert!(large.peak_mem_mib >= 8, "{large:?}");
    assert!(groups.iter().all(|group| !group.exists()), "no other task gets what it may have left in {groups:?}");
    row.briefly(&limited, "exit 1").await;
    let small = consumed(&row.leader, row.token).await;
    assert!((small.peak_mem_mib < 8 || groups.is_empty()) && small.oom_killed_rank.is_none(), "{small:?}");
}

async fn ends_of_brief_tasks_are_restored_after_a_power_cut() {
    let Some(mut row) = Row::new(989_000, &["root"]).await else { return };
    row.leader.state().takes_no_reports = true;
    let mut tokens = Vec::new();
    for code in 1..=3 {
        row.briefly(&task(), &format!("exit {code}")).await;
        tokens.push(row.token);
    }
    let shim = row.shim();
    row.site.kill_agent();
    until("the shim has ended", || !shim.is_alive()).await;
    let dirs: Vec<PathBuf> = tokens.iter().map(|token| row.site.rank_dir(*token, 0)).collect();
    fs::write(dirs[0].join(record::EXIT), "").unwrap();
    fs::remove_file(dirs[1].join(record::EXIT)).unwrap();
    fs::remove_dir_all(dirs[2].parent().unwrap()).unwrap();
    row.site.start(&row.leader.addr);
    let registered = row.leader.registered(2).await;
    let code =
        |token: &u64| registered.finished.iter().find(|part| part.token == *token)?.exits[0].exit.map(|exit| exit.code);
    assert_eq!(tokens.iter().map(code).collect::<Vec<_>>(), [Some(1), Some(2), Some(3)]);
    assert!(registered.dead.is_empty(), "{:?}", registered.dead);
}
