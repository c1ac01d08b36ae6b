//! Options and messages that users of Slurm know from everyday work.

use std::fs;
use std::process::Stdio;

use super::{Site, read};
use crate::harness::run;

#[test]
fn everyday_options_behave_as_in_slurm() {
    let site = Site::new();
    input_files(&site);
    steps(&site);
    cancellations(&site);
    pending_jobs(&site);
    unwritable_output(&site);
    steps_that_run_out_of_memory(&site);
    requeue_on_exit(&site);
    waiting_for_a_drained_node(&site);
}

fn unwritable_output(site: &Site) {
    let job = site.batch(&["-o", "/proc/none/out", "--wrap=true"]);
    site.cluster.ares(&["wait", &job]).code(1).says(&["/proc/none/out"]);
    site.run(&["srun", "-o", "/proc/none/step", "true"]).code(1).says(&["/proc/none/step"]);
}

/// The second node reports its loss only after the script has exited with 0.
fn steps_that_run_out_of_memory(site: &Site) {
    for node in 0..2 {
        let task = format!(
            "[ $SLURM_NODEID != {node} ] || python3 -c \"import time; x = b'x' * (300 << 20); time.sleep(60)\""
        );
        fs::write(site.here.join("greedy.sh"), task).expect("a file");
        let job = site.batch(&["-N2", "--mem=150M", "--wrap=srun sh greedy.sh; true"]);
        site.cluster.ares(&["wait", &job]).code(137);
        assert_eq!(site.recorded(&job, "State"), "OUT_OF_MEMORY");
    }
}

fn requeue_on_exit(site: &Site) {
    fs::write(site.here.join("requeue.toml"), "requeue-exit = [75]").expect("a file");
    for (option, exit_code) in [("--requeue", 3), ("--no-requeue", 75)] {
        let mut command = site.command(&["sbatch", "-W", option, "--wrap=exit $((SLURM_RESTART_COUNT ? 3 : 75))"]);
        command.env("ARES_SLURM_CONFIG", "requeue.toml");
        run(command).code(exit_code);
    }
}

fn waiting_for_a_drained_node(site: &Site) {
    site.cluster.ares(&["node", "drain", "cores"]).ok();
    let mut command = site.command(&["srun", "-w", "cores", "true"]);
    command.stdin(Stdio::null()).stderr(fs::File::create(site.here.join("queued")).expect("a file"));
    let mut srun = command.spawn().expect("it starts");
    site.until_written("queued", " waits", 1);
    site.cluster.ares(&["node", "resume", "cores"]).ok();
    assert!(srun.wait().expect("it ends").success());
}

fn input_files(site: &Site) {
    fs::write(site.here.join("in.2"), "data\n").expect("a file");
    site.batch(&["-W", "-a2", "--input=in.%a", "-o", "copy", "--wrap=cat"]);
    assert_eq!(read(&site.here, "copy"), "data\n");

    let mut command = site.command(&["srun", "-v", "-w", "cores", "cat"]);
    command.envs([("SLURM_STDINMODE", "in.2"), ("SLURM_STDOUTMODE", "second")]);
    run(command).ok().says(&["srun: jobid ", ".0 on host cores"]);
    assert_eq!(read(&site.here, "second"), "data\n");
}

fn steps(site: &Site) {
    let script = "--wrap=export NODE_RANK=0; srun bash -c 'echo $NODE_RANK $(ulimit -m)'";
    site.batch(&["-W", "-N2", "--mem=500", "--gres=fpga:0", "-o", "ranks", script]);
    assert_eq!(read(&site.here, "ranks"), "0 512000\n0 512000\n");

    site.script(
        "busy.sh",
        "srun -n1 -c2 --exclusive sh -c 'touch started; until [ -e go ]; do sleep 0.1; done' &\n\
         until [ -e started ]; do sleep 0.1; done\n\
         srun -n1 --exclusive --immediate true; echo busy $?; touch go; wait\n\
         srun -n2 --wait=1 sh -c '[ $SLURM_PROCID = 0 ] || exec sleep 300'; true",
    );
    site.batch(&["-W", "-N1", "-n2", "-w", "cores", "-o", "busy", "busy.sh"]);
    let output = read(&site.here, "busy");
    assert!(output.contains("busy 1\n") && output.contains(" task 1: running\n"), "{output}");
}

fn cancellations(site: &Site) {
    let jobs = [(); 3].map(|()| site.batch(&["-H", "-J", "asked", "--wrap=true"]));
    let cancel = format!("printf 'n\\nwhat\\ny\\n' | scancel -i {}", jobs.join(" "));
    let mut shell = std::process::Command::new("sh");
    shell.env_clear().envs(site.command(&["scancel"]).get_envs().filter_map(|(name, value)| Some((name, value?))));
    shell.args(["-c", &cancel]);
    run(shell).ok().shows(&[&format!("Cancel job_id={} ", jobs[2])]);
    assert_eq!(jobs.each_ref().map(|job| site.recorded(job, "State")), ["PENDING", "CANCELLED", "PENDING"]);

    site.cluster.until_state(&jobs[1], "CANCELLED");
    site.run(&["scancel", "-v", &jobs[1]]).ok().says(&["already completing or completed"]);
    site.run(&["scancel", "-v", "--name=absent"]).ok().says(&["No active jobs"]);
    site.run(&["scancel", "0"]).code(1);
    site.run(&["scontrol", "suspend", &jobs[0]]).code(1).says(&["requeuehold"]);
    site.run(&["sdiag"]).ok().shows(&["Jobs pending:   2\n"]);
}

fn pending_jobs(site: &Site) {
    let parent = site.batch(&["--begin=now+1day", "--wrap=true"]);
    let times = site.out(&["squeue", "-h", "-j", &parent, "-O", "StartTime:|,EligibleTime:"]);
    assert!(times.split_once('|').is_some_and(|(start, eligible)| start != "N/A" && start >= eligible), "{times}");

    let child = site.batch(&["-d", &format!("afterok:{parent}"), "--wrap=true"]);
    site.out(&["scancel", &parent]);
    site.cluster.until_state(&child, "SKIPPED");
    assert_eq!(site.recorded(&child, "State,Reason"), "CANCELLED|Dependency");
    site.run(&["squeue", "-w", "absent"]).code(1);
}
