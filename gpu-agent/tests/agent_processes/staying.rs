//! Shims that stay for the next rank: it finds nothing of the last one, and has all that a new shim gives.

use std::process::Command;

use gpu_agent::shim::glance::Processes;
use gpu_agent::shim::record::Pid;
use proto::v1::{DesiredLease, Exit, JobBody, RankExit};

use crate::leader::{Leader, lease};
use crate::limits::consumed;
use crate::site::{Site, is_root, signal, until, with_argument, word};
use crate::tests;

tests![
    a_later_rank_of_a_shim_finds_nothing_of_the_earlier_one,
    a_later_rank_of_a_shim_has_its_own_deadline_without_the_agent,
    a_later_rank_of_a_shim_is_taken_over_by_the_next_agent,
    a_shim_serves_one_user_and_no_rank_after_a_stop,
    what_a_job_does_to_its_shim_reaches_no_other_job,
    a_shim_that_is_killed_or_stopped_between_two_ranks_costs_no_job,
    a_rank_sees_the_machines_present_mounts_and_none_of_an_earlier_rank,
];

/// How often two ranks are tried until they have one shim: on a busy machine the second may come too late.
const TRIES: usize = 10;

/// A machine whose jobs come one after the other.
pub struct Row {
    pub leader: Leader,
    pub site: Site,
    pub token: u64,
}

impl Row {
    pub async fn new(token: u64, words: &[&str]) -> Option<Self> {
        let (leader, mut site) = (Leader::start().await, Site::with("n1", words));
        site.start(&leader.addr);
        Self { leader, site, token }.if_shims_stay().await
    }

    async fn if_shims_stay(mut self) -> Option<Self> {
        self.leader.registered(1).await;
        self.run("echo $PPID").await;
        if self.log() != "1\n" || with_argument("--forker").is_empty() {
            eprintln!("SKIPPED: tests of shims that stay: they need a PID namespace, and a forker");
            return None;
        }
        Some(self)
    }

    pub fn grant(&mut self, lease: DesiredLease, script: &str) {
        self.token += 1;
        let (token, job_id) = (self.token, self.token);
        self.leader.grant("n1", DesiredLease { token, job_id, ..lease }, &["sh", "-c", script]);
    }

    /// Returns the shim.
    async fn run(&mut self, script: &str) -> Pid {
        self.grant(lease(0), script);
        self.exit().await;
        self.shim()
    }

    /// Runs the first script, and starts the second one under the same shim.
    async fn follow(&mut self, first: (DesiredLease, &str), second: (DesiredLease, &str)) -> Pid {
        for _ in 0..TRIES {
            self.grant(first.0.clone(), first.1);
            self.exit().await;
            let shim = self.shim();
            self.grant(second.0.clone(), second.1);
            until("it has a shim", || Pid::read(&self.site.rank_dir(self.token, 0)).is_ok()).await;
            if self.shim() == shim {
                return shim;
            }
            self.cancel().await;
        }
        panic!("no shim took a second rank");
    }

    pub async fn cancel(&self) -> RankExit {
        self.leader.change("n1", |leases| leases.last_mut().unwrap().stop = "CANCELLED".into());
        self.exit().await
    }

    pub async fn exit(&self) -> RankExit {
        self.leader.exits(self.token).await.remove(0)
    }

    pub fn shim(&self) -> Pid {
        self.site.shim(self.token, 0)
    }

    pub fn log(&self) -> String {
        self.site.log(self.token, 0)
    }

    fn titled(&self, token: u64) -> Vec<i32> {
        with_argument(&self.site.rank_dir(token, 0).display().to_string())
    }
}

async fn a_later_rank_of_a_shim_finds_nothing_of_the_earlier_one() {
    let Some(mut row) = Row::new(97_000, &["root", "soft_largest=1048576"]).await else { return };
    let burn = "import time\nmuch = b'x' * 200_000_000\nwhile time.process_time() < 1: pass";
    let first = format!("setsid sleep {} >&- 2>&- & python3 -c \"{burn}\"; echo first; exit 3", word(97_000));
    let second = "ulimit -Sf; echo /proc/[0-9]* | wc -w; until [ -e end ]; do sleep 0.1; done";
    let shim = row.follow((lease(0), &first), (lease(0), second)).await;
    let (earlier, dir) = (row.token - 1, row.site.rank_dir(row.token, 0));
    let log = row.site.until_log(row.token, 0, |log| log.lines().count() == 2).await;
    let numbers: Vec<u32> = log.lines().map(|line| line.trim().parse().unwrap()).collect();
    // In blocks of 512 or 1,024 bytes. The shim, the shell, and at most both ends of the pipe.
    assert!(matches!(numbers[..], [1_024 | 2_048, 2..=4]), "{log}");
    assert_eq!(with_argument(&word(97_000)), [0; 0]);
    assert_eq!((row.titled(earlier), row.titled(row.token)), (vec![], vec![shim.number]));
    let glance = Processes::now().of_rank(&dir).unwrap();
    assert!(glance.cpu_ms < 500 && glance.peak_bytes < 100 << 20, "{glance:?}");

    std::fs::write(dir.with_file_name("work/end"), "").unwrap();
    assert_eq!(row.exit().await.exit, Some(Exit::default()));
    let (before, after) = (consumed(&row.leader, earlier).await, consumed(&row.leader, row.token).await);
    assert!(before.cpu_ms >= 900 && before.peak_mem_mib >= 150, "{before:?}");
    assert!(after.cpu_ms < 500 && after.peak_mem_mib < 100, "{after:?}");
    assert_eq!(row.leader.exits(earlier).await[0].exit.as_ref().unwrap().code, 3);
    assert_eq!(row.site.log(earlier, 0), "first\n");
    until("the shim has ended", || !shim.is_alive()).await;
}

async fn a_later_rank_of_a_shim_has_its_own_deadline_without_the_agent() {
    let Some(mut row) = Row::new(97_100, &["root"]).await else { return };
    let short = DesiredLease { ttl_ms: 3_000, kill_grace_ms: 300, ..lease(0) };
    row.follow((short.clone(), "true"), (lease(0), "sleep 4")).await;
    assert_eq!(row.exit().await.exit, Some(Exit::default()), "it outlives the earlier one's deadline");

    let deaf = format!("trap '' TERM; while true; do sleep {}; done", word(97_100));
    let shim = row.follow((DesiredLease { ttl_ms: 600_000, ..lease(0) }, "true"), (short, &deaf)).await;
    until("it sleeps", || !with_argument(&word(97_100)).is_empty()).await;
    row.site.kill_agent();
    signal(shim.number, "STOP");
    until("the shim has ended", || !shim.is_alive()).await;
    assert_eq!(with_argument(&word(97_100)), [0; 0]);
    let record = std::fs::read_to_string(row.site.rank_dir(row.token, 0).join("exit")).unwrap();
    assert!(record.contains("LeaseEnd"), "{record}");
}

async fn a_later_rank_of_a_shim_is_taken_over_by_the_next_agent() {
    let Some(mut row) = Row::new(97_200, &["root"]).await else { return };
    let waits = "echo up; until [ -e end ]; do sleep 0.02; done; exit 7";
    let shim = row.follow((lease(0), "true"), (lease(0), waits)).await;
    row.site.until_log(row.token, 0, |log| log == "up\n").await;
    row.site.kill_agent();
    row.site.start(&row.leader.addr);
    row.leader.registered(2).await;
    std::fs::write(row.site.rank_dir(row.token, 0).with_file_name("work/end"), "").unwrap();
    assert_eq!(row.exit().await.exit.unwrap().code, 7);
    assert_eq!(row.log(), "up\n", "it ran once");
    assert!(!shim.is_alive());
}

async fn a_shim_serves_one_user_and_no_rank_after_a_stop() {
    let user = if is_root() { &["as=nobody"] } else { &["root"] };
    let Some(mut row) = Row::new(97_300, user).await else { return };
    let mut shims = Vec::new();
    for user in ["ann", "bob"] {
        let (job_id, argv) = (row.token + 1, vec!["true".into()]);
        row.leader.set_body(JobBody { job_id, argv, user: user.into(), ..Default::default() });
        shims.push(row.run("").await);
    }
    assert_ne!(shims[0], shims[1]);

    let shim = row.follow((lease(0), "true"), (lease(0), "echo up; sleep 60")).await;
    row.site.until_log(row.token, 0, |log| log == "up\n").await;
    assert_eq!(row.cancel().await.cause, "STOPPED");
    assert!(!shim.is_alive());
}

async fn what_a_job_does_to_its_shim_reaches_no_other_job() {
    let Some(mut row) = Row::new(97_600, &["root"]).await else { return };
    let look = "nice; ionice; chrt -p $$ | cut -d: -f2; cat /proc/self/timerslack_ns; cd /proc/self; cat limits oom_score_adj coredump_filter; nproc";
    row.run(look).await;
    let untouched = row.log();
    for change in [
        "renice -n 19 -p $PPID",
        "prlimit --pid $PPID --nofile=200:200",
        "prlimit --pid $PPID --msgqueue=1:",
        "prlimit --pid $PPID --fsize=9999999:9999999",
        "ionice -c 3 -p $PPID",
        "chrt --batch -p 0 $PPID",
        "taskset -cp $(taskset -cp $PPID | grep -o '[0-9]*$') $PPID",
        "echo 700 >/proc/$PPID/oom_score_adj",
        "echo 0x3f >/proc/$PPID/coredump_filter",
        // Root in a container may lack the right.
        "echo 70000 >/proc/$PPID/timerslack_ns || true",
    ] {
        row.run(change).await;
        assert!(row.exit().await.exit == Some(Exit::default()) || !is_root(), "{change}: {}", row.log());
        row.run(look).await;
        assert_eq!(row.log(), untouched, "after {change}");
    }
}

async fn a_shim_that_is_killed_or_stopped_between_two_ranks_costs_no_job() {
    let Some(mut row) = Row::new(97_400, &["root"]).await else { return };
    for name in ["KILL", "STOP", "TERM"] {
        let shim = row.run("true").await;
        if shim.is_alive() {
            signal(shim.number, name);
        }
        until("it is dead", || name != "KILL" || !shim.is_alive()).await;
        row.run("sleep 0.1; echo done").await;
        assert_eq!((row.exit().await.exit, row.log()), (Some(Exit::default()), "done\n".into()), "after {name}");
    }
    let shim = row.run("true").await;
    if shim.is_alive() {
        signal(shim.number, "STOP");
    }
    row.site.kill_agent();
    until("it has ended", || !shim.is_alive()).await;
}

async fn a_rank_sees_the_machines_present_mounts_and_none_of_an_earlier_rank() {
    let (leader, mut site) = (Leader::start().await, Site::new("n1"));
    if !site.start_without_groups(&leader.addr) {
        return eprintln!("SKIPPED: a_rank_sees_the_machines_present_mounts: no mount namespace can be made here");
    }
    let Some(mut row) = Row { leader, site, token: 97_500 }.if_shims_stay().await else { return };
    let place = tempfile::tempdir().unwrap();
    let dir = place.path().display();
    let mount = |name: &str| format!("mount -t tmpfs none '{dir}' && touch '{dir}/{name}'");
    row.run(&mount("of_a_job")).await;
    assert_eq!(row.exit().await.exit, Some(Exit::default()), "{}", row.log());
    row.run(&format!("ls '{dir}'")).await;
    assert_eq!(row.log(), "");

    // No mount of the agent's namespace is shared, so this one does not reach the shim's.
    let mut beside = Command::new("nsenter");
    beside.args(["--mount", "--target", &row.site.agent_pid().to_string(), "sh", "-c", &mount("of_the_machine")]);
    assert!(beside.status().unwrap().success());
    row.run(&format!("ls '{dir}'")).await;
    assert_eq!(row.log(), "of_the_machine\n");
}
