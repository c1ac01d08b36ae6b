//! The shim, not srun, starts and stops the tasks on srun's own node.

use super::{TASK, sorted};
use crate::slurm::commands::{Site, read};

/// Runs a Bash script as a batch job on one node, to its end. Returns its output.
fn run_script(site: &Site, script: &str) -> String {
    std::fs::write(site.here.join("job.sh"), format!("#!/bin/bash\n{script}\n")).expect("a file");
    site.batch(&["--wait", "-w", "cores", "-n2", "-o", "out", "job.sh"]);
    read(&site.here, "out")
}

#[test]
fn a_local_task_inherits_sruns_process_settings_without_being_its_child() {
    let site = Site::new();
    let parent = run_script(&site, "srun -n1 sh -c 'cat /proc/$PPID/comm'");
    assert_eq!(parent, "step:0\n");

    let probe =
        "umask; ulimit -Sn; ulimit -Hn; ulimit -m; grep -E \"^Sig(Ign|Blk)\" /proc/self/status; ls /proc/self/fd; pwd";
    let setup =
        "umask 027; ulimit -n 900; ulimit -Sn 800 -m 9000; trap '' USR2; exec 7</dev/null; mkdir -p sub; cd sub";
    run_script(&site, &format!("{setup}\nbash -c '{probe}' >../child\nsrun -n1 bash -c '{probe}' >../task"));
    assert!(read(&site.here, "child").starts_with("0027\n800\n900\n"));
    assert_eq!(read(&site.here, "task"), read(&site.here, "child"));

    let unread = "printf 'a\\nb\\n' | while read -r word; do srun -n1 echo $word; done; srun -n1 cat <(echo c)";
    assert_eq!(run_script(&site, unread), "a\nb\nc\n");
    let statuses = "srun -n1 yes | head -n1; srun -n1 no-such-program 2>/dev/null; echo $?\n\
                    srun -n1 echo lost >/dev/full 2>/dev/null; echo $?";
    assert_eq!(run_script(&site, &format!("exec 2>/dev/null\n{statuses}")), "y\n1\n1\n");
}

#[test]
fn long_lines_of_local_tasks_do_not_mix() {
    let site = Site::new();
    let task = "line=$(printf %20000s | tr \" \" $SLURM_PROCID); for i in {1..100}; do echo $line; done";
    let lines = run_script(&site, &format!("srun bash -c '{task}' | tr -s 01 | sort | uniq -c"));
    assert_eq!(lines.split_whitespace().collect::<Vec<_>>(), ["100", "0", "100", "1"]);
}

#[test]
fn a_background_process_outlives_its_task_and_keeps_its_output() {
    let site = Site::new();
    let daemon = "(until [ -e go ]; do sleep 0.1; done; echo daemon; : >done) &";
    let script =
        format!("srun -n1 sh -c '{daemon}'; srun -n2 touch go; until [ -e done ] && [ -s out ]; do sleep 0.1; done");
    assert_eq!(run_script(&site, &script), "daemon\n");
}

#[test]
fn a_wrapped_program_is_stopped_when_srun_is_killed() {
    let site = Site::new();
    site.script("task.sh", &TASK.replace("echo saved", "echo saved >>saves"));
    // The wrapper forwards no signal, so only a supervisor that sees the whole tree reaches the program.
    site.script(
        "job.sh",
        "srun sh -c 'sh task.sh; :' &\n\
         until [ $(grep -c ready out) = 2 ]; do sleep 0.1; done; kill -s KILL $!; sleep 600",
    );
    let job = site.batch(&["-N2", "-o", "out", "job.sh"]);
    site.until_written("saves", "saved", 2);
    site.cluster.until("the step has ended", |_| site.out(&["squeue", "-hs", "-j", &job]).is_empty());
    site.out(&["scancel", "-s", "KILL", &job]);
    site.cluster.until_state(&job, "CANCELLED");
}

#[test]
fn a_task_gets_one_sigterm_when_both_its_script_and_scancel_send_one() {
    let site = Site::new();
    let task = "trap 'echo term' TERM; echo ready; until [ -e finish ]; do sleep 0.1; done 2>/dev/null; echo saved";
    site.script("task.sh", task);
    // `timeout` signals srun and then its whole process group.
    site.script("job.sh", "timeout 600 srun sh task.sh &\nuntil [ -e stop ]; do sleep 0.1; done; kill $!; wait");
    let job = site.batch(&["-N2", "-o", "out", "job.sh"]);
    site.until_written("out", "ready", 2);
    site.script("stop", "");
    site.until_written("out", "term\n", 2);
    site.out(&["scancel", &job]);
    site.script("finish", "");
    site.cluster.until_state(&job, "CANCELLED");
    let text = read(&site.here, "out");
    assert_eq!(["term\n", "saved"].map(|word| text.matches(word).count()), [2, 2], "{text}");
    assert!(text.contains("[ares: SIGTERM goes first to sh]"), "{text}");
}

#[test]
fn the_signal_scope_applies_to_tasks_on_every_node() {
    let site = Site::new();
    site.script("inner.sh", "trap 'echo inner >>order$1; exit' TERM; echo ready; while :; do sleep 0.1; done");
    site.script(
        "outer.sh",
        "trap 'sleep 2; echo outer >>order$SLURM_PROCID; exit' TERM\nsh inner.sh $SLURM_PROCID & wait",
    );
    std::fs::write(site.here.join("site.toml"), "[defaults]\nsignal-scope = 'first'\n").expect("a file");
    site.out(&["ares", "site", "apply", "site.toml"]);
    let job = site.batch(&["-N2", "-o", "out", "--wrap=srun sh outer.sh"]);
    site.until_written("out", "ready", 2);
    site.out(&["scancel", &job]);
    site.cluster.until_state(&job, "CANCELLED");
    assert_eq!(["order0", "order1"].map(|name| read(&site.here, name)), ["outer\ninner\n"; 2]);
}

#[test]
fn a_trap_can_start_a_step_during_the_grace_period() {
    let site = Site::new();
    site.script("job.sh", "trap 'srun -n2 echo saved; exit' TERM; echo ready; sleep 600 & wait");
    let job = site.batch(&["-n2", "-w", "cores", "-o", "out", "job.sh"]);
    site.until_written("out", "ready", 1);
    site.out(&["scancel", &job]);
    site.cluster.until_state(&job, "CANCELLED");
    assert_eq!(read(&site.here, "out").matches("saved").count(), 2);
}

#[test]
fn a_failed_task_ends_the_others_which_keep_their_grace_period() {
    let site = Site::new();
    site.script(
        "task.sh",
        "case $SLURM_PROCID in 0) until [ -e ready ]; do sleep 0.1; done; exit 3;; 1) exec sleep 600;; esac\n\
         trap 'sleep 0.5; echo saved; exit' TERM; : >ready; while :; do sleep 0.1; done",
    );
    let text = run_script(&site, "srun -K -n3 --overlap sh task.sh 2>/dev/null; echo $?");
    let lines: Vec<&str> =
        sorted(&text).into_iter().filter(|line| !line.is_empty() && !line.starts_with('[')).collect();
    assert_eq!(lines, ["143", "saved"]);
}

#[test]
fn a_restart_appends_to_the_output_of_its_steps() {
    let site = Site::new();
    let script = "srun -n1 -o kept echo $ARES_ATTEMPT; srun -n1 -o replaced --open-mode=truncate echo $ARES_ATTEMPT\n\
                  for word in first last; do srun -n1 -o reused echo $word; done\n\
                  [ $ARES_ATTEMPT = 2 ] || { scontrol requeue $SLURM_JOB_ID; sleep 600; }";
    run_script(&site, script);
    assert_eq!(["kept", "replaced", "reused"].map(|name| read(&site.here, name)), ["1\n2\n", "2\n", "last\n"]);
}

#[test]
fn srun_forwards_suspend_resume_and_interrupt_signals_to_its_task() {
    let site = Site::new();
    site.script("task.sh", "trap 'sleep 0.5; echo saved; exit' INT; echo $$ >pid; while :; do sleep 0.1; done");
    // With job control, a command in the background does not ignore SIGINT.
    let script = "set -m; exec 2>/dev/null; srun -n1 sh task.sh >task & srun=$!; until [ -s pid ]; do sleep 0.1; done\n\
                  is_stopped() { grep -q 'State:.T' /proc/$1/status; }\n\
                  kill -TSTP $srun; until is_stopped $(<pid) && is_stopped $srun; do sleep 0.1; done\n\
                  kill -CONT $srun; while is_stopped $(<pid); do sleep 0.1; done\n\
                  kill -INT $srun; while [ -e /proc/$srun ]; do sleep 0.1; done";
    run_script(&site, script);
    assert_eq!(read(&site.here, "task").lines().last(), Some("saved"));
}

#[test]
fn a_step_ends_if_its_supervisor_is_killed() {
    let site = Site::new();
    let script = "srun -n1 sh -c 'kill -9 $PPID; sleep 600' 2>/dev/null; echo $?\n\
                  while [ -n \"$(squeue -hs -j $SLURM_JOB_ID)\" ]; do sleep 0.1; done";
    assert_eq!(run_script(&site, script), "1\n");
}
