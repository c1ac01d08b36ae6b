//! Tasks of `srun` on several nodes: their output, their signals and their end.

mod containers;
mod mpi;
mod step_records;
mod supervision;
mod upgrade;

use rustix::process::Signal;

use crate::harness::{Running, run};
use crate::jobs::interactive::Terminal;
use crate::jobs::submission_context::in_dir;
use crate::slurm::commands::{Site, read};

/// A task that tells its signals, and ends after SIGTERM. Its own `sleep` gets them, too.
const TASK: &str = "trap 'echo usr1' USR1\ntrap 'sleep 0.3; echo saved; exit 0' TERM\necho ready\n\
                    while :; do sleep 0.1; done 2>/dev/null";

#[test]
fn remote_tasks_get_the_same_signals_as_local_tasks() {
    let site = Site::new();
    site.script("task.sh", TASK);
    signals(&site);
    tasks_with_a_process_title(&site);
    a_step_ends_alone(&site);
    requeued_from_within(&site);
    logs_of_batch_jobs(&site);
}

#[test]
fn srun_and_salloc_create_a_job_when_run_outside_one() {
    let site = Site::new();
    site.script("task.sh", TASK);
    streams_stay_apart(&site);
    a_killed_task_keeps_its_unfinished_line(&site);
    the_job_ends_with_srun(&site);
    allocation(&site);
    steps_of_an_allocation(&site);
    steps_inherit_cpus_per_task(&site);
    within_other_jobs(&site);
}

#[test]
fn tasks_get_one_signal_although_the_script_forwards_it() {
    let site = Site::new();
    site.script(
        "task.sh",
        "trap 'echo term' TERM\necho ready\nuntil [ -e forwarded ]; do sleep 0.1; done 2>/dev/null\nsleep 0.5; echo saved",
    );
    // It forwards only when the tasks have handled the first signal, so that the kernel cannot merge the two.
    site.script(
        "job.sh",
        "trap 'until [ -e forward ]; do sleep 0.1; done; kill $!; : >forwarded' TERM\nsrun -l sh task.sh &\nwait; wait",
    );
    let job = site.batch(&["-N2", "-o", "out", "job.sh"]);
    site.until_written("out", "ready", 2);
    site.out(&["scancel", &job]);
    site.until_written("out", ": term", 2);
    site.script("forward", "");
    site.cluster.until_state(&job, "CANCELLED");
    let text = read(&site.here, "out");
    assert_eq!([": term", ": saved"].map(|word| text.matches(word).count()), [2, 2], "{text}");
}

#[test]
fn a_trap_can_end_tasks_that_have_no_handler() {
    let site = Site::new();
    site.script(
        "job.sh",
        "trap 'kill $!; wait; echo copied; sleep 600' TERM\nsrun sh -c 'echo ready; exec sleep 600' &\nwait",
    );
    let job = site.batch(&["-o", "out", "job.sh"]);
    site.until_written("out", "ready", 1);
    site.out(&["scancel", &job]);
    site.until_written("out", "copied", 1);
    site.out(&["scancel", "-s", "KILL", &job]);
    site.cluster.until_state(&job, "CANCELLED");
}

#[test]
fn multi_node_steps_keep_lines_whole_and_use_separate_nodes() {
    let site = Site::new();
    site.script("meet.sh", "echo $SLURMD_NODENAME >>$1\nuntil [ $(wc -l <$1) = 2 ]; do sleep 0.1; done");
    site.script(
        "job.sh",
        "B=2 srun sh -c 'printf $SLURM_PROCID; sh meet.sh begun; echo /$B; printf x >&2' >lines 2>rest\n\
         for i in 1 2; do srun -N1 -n1 sh meet.sh nodes & done; wait",
    );
    site.batch(&["--wait", "-N2", "-n2", "-c2", "--export=ALL,B=1", "job.sh"]);
    assert_eq!(sorted(&read(&site.here, "lines")), ["0/2", "1/2"]);
    assert_eq!(read(&site.here, "rest"), "xx");
    assert_eq!(sorted(&read(&site.here, "nodes")), ["cores", "gpus"]);
}

#[test]
fn terminating_a_step_signals_the_children_of_its_shell() {
    let site = Site::new();
    site.script("task.sh", TASK);
    site.script(
        "job.sh",
        "srun sh -c 'sh task.sh | cat' &\nuntil grep -q ready out; do sleep 0.1; done; kill $!; sleep 600",
    );
    let job = site.batch(&["-o", "out", "job.sh"]);
    site.until_written("out", "saved", 1);
    site.out(&["scancel", "-s", "KILL", &job]);
    site.cluster.until_state(&job, "CANCELLED");
}

#[test]
fn a_step_holds_its_gpus_until_its_last_process_is_gone() {
    let site = Site::new();
    site.script("task.sh", "trap 'sleep 3; echo saved >>order; exit' TERM\n: >ready\nwhile :; do sleep 0.1; done");
    site.script(
        "job.sh",
        "for end in 'kill $!' 'scancel -s TERM $SLURM_JOB_ID'; do for setup in : 'trap : EXIT'; do\n\
           srun --gpus 1 bash -c \"$setup; sh task.sh; :\" &\n\
           until rm ready; do sleep 0.1; done\n\
           eval \"$end\"; srun --gpus 1 echo next >>order\n\
         done; done\n\
         srun --gpus 1 sh task.sh &\n\
         until rm ready; do sleep 0.1; done\n\
         kill -s KILL $!; srun --gpus 1 echo next >>order",
    );
    site.batch(&["--wait", "--gpus=1", "job.sh"]);
    assert_eq!(read(&site.here, "order"), "saved\nnext\n".repeat(5));
}

fn tasks_with_a_process_title(site: &Site) {
    let task = r#"$0 = "worker"; $| = 1; $SIG{USR1} = sub { print "usr1\n" }; print "ready\n"; sleep 1 while 1"#;
    site.script("job.sh", &format!("trap 'kill -s USR1 $!' USR2\nsrun perl -e '{task}' &\nwait; wait"));
    let job = site.batch(&["-N2", "-o", "title", "job.sh"]);
    site.until_written("title", "ready", 2);
    site.out(&["scancel", "-s", "USR1", &job]);
    site.until_written("title", "usr1", 2);
    site.out(&["scancel", "--batch", "-s", "USR2", &job]);
    site.until_written("title", "usr1", 4);
    site.out(&["scancel", &format!("{job}.0")]);
    site.cluster.ares(&["wait", &job]).ok();
}

fn a_killed_task_keeps_its_unfinished_line(site: &Site) {
    let job = site.batch(&["-o", "proxy", "--wrap=echo ready; sleep 600"]);
    site.until_written("proxy", "ready", 1);
    let mut command = site.cluster.command(&["exec", &job, "--", "sh", "-c", "printf 'line\nrest'; sleep 600"]);
    command.env("ARES_FOR_TASK", "lines").stdout(std::fs::File::create(site.here.join("lines")).expect("a file"));
    let mut proxy = command.spawn().expect("it starts");
    site.until_written("lines", "line\n", 1);
    site.out(&["scancel", "-s", "KILL", &job]);
    proxy.wait().expect("it exits");
    assert_eq!(read(&site.here, "lines"), "line\nrest");
}

fn steps_inherit_cpus_per_task(site: &Site) {
    site.script("meet.sh", "echo $SLURMD_NODENAME >>met\nuntil [ $(wc -l <met) = 2 ]; do sleep 0.1; done");
    site.batch(&[
        "--wait",
        "-N2",
        "-n2",
        "-c2",
        "--wrap=for i in 1 2; do srun --exact -N1 -n1 sh meet.sh & done; wait",
    ]);
    assert_eq!(sorted(&read(&site.here, "met")), ["cores", "gpus"]);
}

fn signals(site: &Site) {
    site.script("job.sh", "srun sh task.sh & step=$!\ntrap 'kill -s USR1 $step' USR2\nwait; wait");
    let job = site.batch(&["-N2", "-o", "signals", "job.sh"]);
    site.until_written("signals", "ready", 2);
    site.out(&["scancel", "-s", "USR1", &job]);
    site.until_written("signals", "usr1", 2);
    // The script passes it on to srun, and that to its tasks.
    site.out(&["scancel", "--batch", "-s", "USR2", &job]);
    site.until_written("signals", "usr1", 4);
    site.out(&["scancel", &job]);
    site.cluster.until_state(&job, "CANCELLED");
    let text = read(&site.here, "signals");
    assert_eq!(["usr1", "saved", "srun: error"].map(|word| text.matches(word).count()), [4, 2, 0], "{text}");
    assert!(text.ends_with("[ares: the job was asked to stop; see ares show for the reason]\n"), "{text}");
}

fn a_step_ends_alone(site: &Site) {
    let job = site.batch(&["-N2", "-o", "step", "--wrap=for step in 0 1; do srun sh task.sh; echo code $?; done"]);
    site.until_written("step", "ready", 2);
    site.out(&["scancel", &format!("{job}.0")]);
    site.until_written("step", "ready", 4);
    site.out(&["scancel", "--signal", "SIGTERM", &job]);
    site.cluster.ares(&["wait", &job]).ok();
    let text = read(&site.here, "step");
    assert!(text.contains("code 137\n") && text.ends_with("code 0\n"), "{text}");
}

/// As submitit and Lightning do it: the task ignores SIGTERM, sends its job back to the queue, and fails.
fn requeued_from_within(site: &Site) {
    let again = "echo run $SLURM_RESTART_COUNT\n[ -n \"$SLURM_RESTART_COUNT\" ] && exit 0\n\
                 trap '' TERM\nscontrol requeue $SLURM_JOB_ID\nexit 255";
    site.script("again.sh", again);
    let job = site.batch(&["-w", "cores", "-o", "again", "--wrap=srun sh again.sh"]);
    site.cluster.until("it has run again", |_| {
        let state = site.recorded(&job, "State");
        assert_ne!(state, "FAILED");
        state == "COMPLETED"
    });
    let text = read(&site.here, "again");
    assert!(text.starts_with("run\n") && text.ends_with("run 1\n"), "{text}");
    assert_eq!(site.out(&["sacct", "-nXPD", "-j", &job, "-o", "State"]), "REQUEUED\nCOMPLETED");
}

fn streams_stay_apart(site: &Site) {
    let script = "echo $SLURM_JOB_ID $SLURM_JOB_NAME; echo warning >&2; exit $((SLURM_PROCID * 3))";
    let ran = site.run(&["srun", "-Q", "-N2", "sh", "-c", script]).code(3);
    let job = ran.out.split(' ').next().expect("its id").to_owned();
    assert_eq!(
        (ran.out.clone(), ran.err.matches("warning\n").count()),
        (format!("{job} sh\n").repeat(2), 2),
        "{ran:?}"
    );
    ran.says(&["task 1: Exited with exit code 3"]);
    assert_eq!(site.recorded(&job, "State,ExitCode,NNodes"), "FAILED|3:0|2");
    let unstarted = site.cluster.ares(&["submit", "--", "no-such-command"]).ok().out.trim_end().to_owned();
    site.cluster.until_state(&unstarted, "FAILED");
    assert_eq!(site.recorded(&unstarted, "State,ExitCode"), "FAILED|1:0");

    site.script("input", "");
    for (options, wanted) in [("-l", &["0: #!/bin/sh"][..]), ("-liall", &["0: #!/bin/sh", "1: #!/bin/sh"])] {
        let mut command = site.command(&["srun", "-n2", options, "sh", "-c", "grep bin; true"]);
        command.stdin(std::fs::File::open(site.here.join("input")).expect("it is there"));
        assert_eq!(sorted(&run(command).ok().out), wanted);
    }
}

fn sorted(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines
}

fn steps_of_an_allocation(site: &Site) {
    let script = "srun -n1 --gpus 4 printenv CUDA_VISIBLE_DEVICES >all\n\
                  for run in 1 2; do srun -l printenv CUDA_VISIBLE_DEVICES >run$run; done\n\
                  srun --pty sh -c 'echo step $SLURM_STEP_ID:$SLURM_STEP_NODELIST:$SLURM_GTIDS:$SLURM_STEP_NUM_TASKS'";
    let mut terminal =
        Terminal::start(site.command(&["salloc", "-N1", "-n4", "--gpus-per-task=1", "sh", "-c", script]));
    terminal.shows("step 3:gpus:0:1");
    assert_eq!(terminal.code(), Some(0));
    let all = read(&site.here, "all");
    let wanted: Vec<String> = all.trim().split(',').enumerate().map(|(task, gpu)| format!("{task}: {gpu}")).collect();
    assert_eq!(wanted.len(), 4, "{all}");
    for name in ["run1", "run2"] {
        assert_eq!(sorted(&read(&site.here, name)), wanted);
    }
    site.batch(&["--wait", "-w", "cores", "-o", "pty", "--wrap=srun --pty printenv SLURM_STEP_NODELIST"]);
    assert_eq!(read(&site.here, "pty"), "cores\n");
}

fn logs_of_batch_jobs(site: &Site) {
    let ares = |words: &[&str]| site.cluster.ares(words);
    let job = site.batch(&["--wrap=echo one; until [ -e go ]; do sleep 0.1; done; echo two; exit 1"]);
    let mut terminal = Terminal::start(site.cluster.command(&["logs", "-f", &job]));
    terminal.shows("one\r\n");
    site.script("go", "");
    terminal.shows("one\r\ntwo\r\n");
    assert_eq!(terminal.code(), Some(0));
    let expected = ["its script exited with 1", "or the file's path if it cannot be read here"];
    ares(&["wait", &job]).code(1).says(&expected);
    ares(&["why", &job]).ok().shows(&[expected[0], "| two"]);

    let array = site.batch(&["-a", "0-1", "--wrap=echo first; echo $SLURM_ARRAY_TASK_ID"]);
    let shared = site.batch(&["-a", "0-1", "-o", "shared", "--wrap=echo $SLURM_ARRAY_TASK_ID"]);
    assert_eq!(sorted(&ares(&["logs", "-f", &shared]).ok().out), ["0", "1"]);
    ares(&["wait", &array]).ok();
    assert_eq!(ares(&["logs", "-n1", &array]).ok().out, format!("{array}_0: 0\n{array}_1: 1\n"));
    site.run(&["sbatch", "-W", "-a", "0-2", "--wrap=exit $((SLURM_ARRAY_TASK_ID * 7 % 11))"]).code(7);
    site.run(&["sbatch", "-A", "mylab", "--wrap=true"]).code(1).says(&["; choose a tenant from "]);
}

/// Also if its terminal is closed, or it is killed.
fn the_job_ends_with_srun(site: &Site) {
    for (signal, name, state) in [(Signal::HUP, "closed", "CANCELLED"), (Signal::KILL, "killed", "FAILED")] {
        let srun = Running::start(site.command(&["srun", "-J", name, "-w", "cores", "-o", name, "sh", "task.sh"]));
        site.until_written(name, "ready", 1);
        srun.signal(signal);
        site.cluster
            .until("its job has ended", |_| site.out(&["sacct", "-nXP", "--name", name, "-o", "State"]) == state);
        srun.ended();
    }
    assert_eq!(read(&site.here, "closed"), "ready\nsaved\n");
}

fn allocation(site: &Site) {
    let script = "scontrol show hostnames | sort; srun -N1 -n1 -w cores printenv SLURMD_NODENAME; exit 4";
    let ran =
        site.run(&["salloc", "-N2", "sh", "-c", script]).code(4).says(&["Granted job allocation", "Relinquishing"]);
    assert_eq!(ran.out, "cores\ngpus\ncores\n");
    let mut command = site.command(&["salloc", "-w", "cores"]);
    site.script("shell", "echo $SLURM_JOB_NAME");
    std::fs::set_permissions(site.here.join("shell"), std::os::unix::fs::PermissionsExt::from_mode(0o755))
        .expect("set");
    command.env("SHELL", site.here.join("shell"));
    assert_eq!(run(command).ok().out, "interactive\n", "by this name Lightning knows that it is on its own");

    site.script("shell", "echo ${ARES_NODE:-login} $SLURM_JOB_NAME $SLURM_NTASKS");
    for (settings, host) in [("", "login"), ("interactive-step = true", "cores")] {
        std::fs::write(site.here.join("salloc.toml"), settings).expect("a file");
        let mut command = site.command(&["salloc", "-n2", "-w", "cores"]);
        command.env("SHELL", site.here.join("shell")).env("ARES_SLURM_CONFIG", "salloc.toml");
        let ran = run(command).ok();
        assert_eq!(ran.out.trim_end(), format!("{host} interactive 2"));
        assert_eq!(ran.err.contains("srun --pty"), host == "login", "{}", ran.err);
    }
}

fn within_other_jobs(site: &Site) {
    let inner = "sbatch --wait -w cores -o inner --wrap 'echo [$SLURM_NTASKS] $SLURM_JOB_NAME'";
    site.batch(&["--wait", "-J", "outer", "-n3", "-w", "gpus", "--wrap", inner]);
    assert_eq!(read(&site.here, "inner"), "[] wrap\n", "nothing of the outer job comes along");

    let srun = site.here.join("bin/srun").display().to_string();
    let same = "[ \"$(\"$0\" printenv ARES_JOB_ID)\" = $ARES_JOB_ID ]";
    in_dir(&site.cluster, &site.here, &["run", "--gpus", "1", "--", "sh", "-c", same, &srun], &[]).ok();
    let twice = in_dir(&site.cluster, &site.here, &["run", "-N2", "--", &srun, "true"], &[]);
    let ran = twice.code(1);
    assert!(format!("{}{}", ran.out, ran.err).contains("submit the script with sbatch"), "{ran:?}");
}
