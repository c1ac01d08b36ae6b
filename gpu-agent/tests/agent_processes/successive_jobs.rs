//! Successive jobs on one node: none inherits anything from another, and each has its own start time.

use std::process::Command;
use std::time::Duration;

use gpu_agent::clock::boot_ms;
use proto::v1::{DesiredLease, Exit};

use crate::fake_leader::{Leader, lease};
use crate::limits::consumed;
use crate::test_node::{AWAIT_RELEASE, TestNode, is_root, until};
use crate::tests;

tests![
    a_job_is_charged_only_for_its_own_usage,
    changes_that_a_job_makes_to_its_shim_do_not_leak_into_later_jobs,
    a_job_sees_the_nodes_current_mounts_and_none_of_an_earlier_job,
    a_restarted_agent_reports_when_attempts_started,
];

struct Machine {
    leader: Leader,
    site: TestNode,
    /// Of the latest task.
    token: u64,
}

impl Machine {
    async fn start(options: &[&str]) -> Self {
        let (leader, mut site) = (Leader::start().await, TestNode::new("n1").and(options));
        site.start(&leader.addr);
        Self { leader, site, token: 0 }
    }

    fn grant(&mut self, script: &str) -> u64 {
        self.token += 1;
        self.leader.grant("n1", DesiredLease { array_job_id: 7, ..lease(self.token) }, &["sh", "-c", script]);
        self.token
    }

    /// Returns the output of a script, which must succeed.
    async fn run(&mut self, script: &str) -> String {
        let token = self.grant(script);
        let exit = self.leader.exits(token).await[0].exit;
        let log = self.site.log(token, 0);
        assert_eq!(exit, Some(Exit::default()), "{script}: {log}");
        log
    }
}

async fn a_job_is_charged_only_for_its_own_usage() {
    let mut machine = Machine::start(&["soft_largest=1048576"]).await;
    machine.run("python3 -c \"import time\nmuch = b'x' * 200_000_000\nwhile time.process_time() < 1: pass\"").await;
    let blocks = machine.run("ulimit -Sf").await;
    assert!(matches!(blocks.trim(), "1024" | "2048"), "a shim raises only its own file size limit: {blocks}");
    let (first, second) = (consumed(&machine.leader, 1).await, consumed(&machine.leader, 2).await);
    assert!(first.cpu_ms >= 900 && first.peak_mem_mib >= 150, "{first:?}");
    assert!(second.cpu_ms < 500 && second.peak_mem_mib < 100, "{second:?}");
}

async fn changes_that_a_job_makes_to_its_shim_do_not_leak_into_later_jobs() {
    let mut machine = Machine::start(&[]).await;
    let inspect = "nice; ionice; chrt -p $$ | cut -d: -f2; cat /proc/self/timerslack_ns; cd /proc/self; \
                   sed -E 's/(file locks) +1[0-9]{18}/\\1 MARKER/' limits; cat oom_score_adj coredump_filter; nproc";
    let untouched = machine.run(inspect).await;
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
        // Root in a container may lack the capability.
        "echo 70000 >/proc/$PPID/timerslack_ns || true",
    ] {
        let may_fail = !is_root();
        machine.run(&format!("{change} || {may_fail}")).await;
        assert_eq!(machine.run(inspect).await, untouched, "after {change}");
    }
}

async fn a_job_sees_the_nodes_current_mounts_and_none_of_an_earlier_job() {
    let (leader, mut site) = (Leader::start().await, TestNode::new("n1"));
    if !site.start_without_groups(&leader.addr) || leader.registered(1).await.machine.unwrap().kill != "pidns" {
        return eprintln!(
            "SKIPPED: a_job_sees_the_nodes_current_mounts_and_none_of_an_earlier_job: needs mount and PID namespaces"
        );
    }
    let mut machine = Machine { leader, site, token: 0 };
    let mount_point = tempfile::tempdir().unwrap();
    let dir = mount_point.path().display();
    let mount = |name: &str| format!("mount -t tmpfs none '{dir}' && touch '{dir}/{name}'");
    machine.run(&mount("job")).await;
    assert_eq!(machine.run(&format!("ls '{dir}'")).await, "");

    let mut nsenter = Command::new("nsenter");
    nsenter.args(["--mount", "--target", &machine.site.agent_pid().to_string(), "sh", "-c", &mount("machine")]);
    assert!(nsenter.status().unwrap().success());
    assert_eq!(machine.run(&format!("ls '{dir}'")).await, "machine\n");
}

async fn a_restarted_agent_reports_when_attempts_started() {
    const DOWNTIME_MS: u64 = 500;
    let mut machine = Machine::start(&[]).await;
    let began = boot_ms();
    let running = machine.grant("sleep 600");
    let finished = machine.grant(AWAIT_RELEASE);
    let Machine { leader, site, .. } = &mut machine;
    leader.started(running).await;
    leader.started(finished).await;
    site.kill_agent();
    tokio::time::sleep(Duration::from_millis(DOWNTIME_MS)).await;
    site.release(finished);
    until("the exit record", || site.rank_dir(finished, 0).join("exit").exists()).await;
    site.start(&leader.addr);
    let registered = leader.registered(2).await;
    let age_ms = registered.running.iter().find(|part| part.token == running).unwrap().started_ago_ms;
    assert!((DOWNTIME_MS..=boot_ms() - began).contains(&age_ms), "{age_ms} ms ago");
    let part = registered.finished.iter().find(|part| part.token == finished).unwrap();
    assert!(part.started_ago_ms > part.exits[0].ended_ago_ms, "{part:?}");
}
