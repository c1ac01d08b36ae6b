//! The binary under the names of Slurm's programs.

mod access_rules;
mod everyday_options;
mod field_values;
mod json;
mod migration;
mod under_ares;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::harness::{Cluster, Ran, USER, run};

/// A cluster, and a directory in which its user works.
pub struct Site {
    pub cluster: Cluster,
    pub here: PathBuf,
}

impl Site {
    pub fn new() -> Self {
        Self::on(Cluster::with_nodes())
    }

    fn on(cluster: Cluster) -> Self {
        let here = cluster.path("project");
        fs::create_dir(&here).expect("a directory");
        let here = here.canonicalize().expect("it is there");
        cluster
            .ares(&["slurm-links", &here.join("bin").display().to_string()])
            .ok()
            .shows(&["/bin/sbatch", "/bin/srun"]);
        Self { cluster, here }
    }

    /// A program of Slurm's name. Its jobs find the others, too.
    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = self.cluster.command(&words[1..]);
        let path = std::env::var("PATH").unwrap_or_default();
        command.arg0(words[0]).current_dir(&self.here).env_remove("PWD");
        command.env("PATH", format!("{}:{path}", self.here.join("bin").display()));
        command
    }

    pub fn run(&self, words: &[&str]) -> Ran {
        run(self.command(words))
    }

    /// Submits with these options; the job's id.
    pub fn batch(&self, words: &[&str]) -> String {
        self.out(&[&["sbatch", "--parsable"], words].concat())
    }

    /// These columns of a job in `sacct`.
    pub fn recorded(&self, job: &str, columns: &str) -> String {
        self.out(&["sacct", "-nXP", "-j", job, "-o", columns])
    }

    /// Waits until a file contains `text` this many times.
    pub fn until_written(&self, name: &str, text: &str, times: usize) {
        let what = format!("{name} has {text:?} {times} times");
        self.cluster.until(&what, |_| read(&self.here, name).matches(text).count() >= times);
    }

    pub fn out(&self, words: &[&str]) -> String {
        self.run(words).ok().out.trim_end().to_owned()
    }

    pub fn script(&self, name: &str, text: &str) {
        fs::write(self.here.join(name), format!("#!/bin/sh\n{text}\n")).expect("a file");
    }
}

pub fn read(here: &Path, name: &str) -> String {
    fs::read_to_string(here.join(name)).unwrap_or_default()
}

#[test]
fn a_batch_job_can_be_managed_with_slurm_commands() {
    let site = Site::new();
    let lines = "#SBATCH -J train --time=5 # minutes\ntrap '' TERM\n\
                 echo $SLURM_JOB_NAME $SLURM_JOB_NODELIST $SLURM_NTASKS\nuntil [ -e go ]; do sleep 0.1; done";
    site.script("job.sh", lines);
    let printed = site.out(&["sbatch", "-w", "cores", "job.sh"]);
    let job = printed.strip_prefix("Submitted batch job ").expect("its id").to_owned();
    site.cluster.until_state(&job, "RUNNING");
    let queue = |format: &str| site.out(&["squeue", "-h", "-j", &job, "-o", format]);
    assert_eq!(queue("%i|%T|%j|%P|%l|%B"), format!("{job}|RUNNING|train|main|5:00|cores"));
    let recorded = || site.out(&["sacct", "-nXP", "-j", &job, "-o", "JobID,State"]);
    assert_eq!(recorded(), format!("{job}|RUNNING"));
    let output = format!("slurm-{job}.out");
    site.cluster.until("it has printed", |_| !read(&site.here, &output).is_empty());
    assert_eq!(read(&site.here, &output), "train cores\n", "no number of tasks was asked for");

    assert_eq!(site.out(&["scancel", &job]), "");
    assert_eq!(recorded(), format!("{job}|CANCELLED"), "while it ignores SIGTERM");
    assert_ne!(site.recorded(&job, "End"), "Unknown");
    fs::write(site.here.join("go"), "").expect("a file");
    assert_eq!(site.out(&["scancel", &job]), "", "the second time it may be over");
    site.cluster.until_state(&job, "CANCELLED");
    assert_eq!(recorded(), format!("{job}|CANCELLED"));
    assert_eq!(queue("%i"), "", "an ended job is hidden");
    assert_eq!(site.out(&["squeue", "-h", "-t", "all", "-j", &job, "-o", "%t"]), "CA");
    let shown = site.out(&["scontrol", "show", "job", &job, "-o"]);
    assert!(
        shown.contains(" JobState=CANCELLED ") && shown.contains(&format!("StdOut={}/", site.here.display())),
        "{shown}"
    );
    site.run(&["squeue", "-j", "999999"]).code(1).says(&["slurm_load_jobs error: Invalid job id specified\n"]);
    assert_eq!(site.out(&["scancel", "999999"]), "");

    let held = site.batch(&["--hold", "--mem=102401K", "--wrap=true"]);
    assert_eq!(site.recorded(&held, "ReqMem"), "101M");
    site.run(&["scancel", "-v", &held]).ok().says(&[&format!("Terminating job {held}")]);
}

#[test]
fn srun_runs_steps_within_a_batch_job() {
    let site = Site::new();
    let step = "srun -n2 --label sh -c 'echo $SLURM_PROCID/$SLURM_NTASKS on $SLURMD_NODENAME; exit $SLURM_PROCID'";
    site.script(
        "steps.sh",
        &format!("{step}\necho code $?\nsrun -n1 sleep 0.1 & srun -n1 --output=own.%s hostname & wait"),
    );
    let job = site.out(&["sbatch", "--parsable", "--wait", "-n2", "-N1", "-w", "cores", "-o", "out/%j", "steps.sh"]);
    let text = read(&site.here, &format!("out/{job}"));
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    let wanted =
        ["0: 0/2 on cores", "1: 1/2 on cores", "code 1", "srun: error: cores: task 1: Exited with exit code 1"];
    assert_eq!(lines, wanted);
    let own = fs::read_dir(&site.here).expect("it is there").flatten();
    assert!(own.filter(|file| file.file_name().to_string_lossy().starts_with("own.")).count() == 1);
    // Without a job srun makes one.
    assert_eq!(site.run(&["srun", "-w", "cores", "sh", "-c", "echo $SLURM_NTASKS; exit 3"]).code(3).out, "1\n");
}

#[test]
fn a_partition_sets_the_default_and_maximum_time_limit_of_its_jobs() {
    let site = Site::new();
    assert_eq!(site.out(&["sinfo", "-h", "-o", "%P %D %t"]), "main* 2 idle");
    site.cluster.ares(&["node", "drain", "gpus", "--reason", "fans"]).ok();
    let stamp = site.out(&["sinfo", "-hR", "-o", "%u@%H"]);
    assert!(stamp.contains("@20") && !stamp.contains("Unknown"), "{stamp}");
    assert!(site.out(&["scontrol", "show", "node", "gpus"]).contains(&format!("Reason=fans [{stamp}]")));
    site.cluster.ares(&["node", "resume", "gpus"]).ok();
    site.cluster.ares(&["partition", "set", "short", "--default", "--default-limit", "10m", "--max-limit", "1h"]).ok();
    assert_eq!(site.out(&["sinfo", "-h", "-o", "%P %l"]), "short* 1:00:00");
    let job = site.out(&["sbatch", "--parsable", "--hold", "--wrap", "true"]);
    assert_eq!(site.out(&["squeue", "-h", "-j", &job, "-o", "%P %l %T %r"]), "short 10:00 PENDING JobHeldUser");
    site.run(&["sbatch", "--time=2:00:00", "--wrap", "true"]).code(1).says(&["requires time-limit"]);
    site.run(&["sbatch", "-p", "none", "--wrap", "true"]).code(1).says(&["invalid partition specified: none"]);
    site.run(&["sbatch", "--bbf=x", "--wrap", "true"])
        .code(1)
        .says(&["--bbf is not supported: there are no burst buffers"]);
    site.cluster.ares(&["partition", "remove", "short"]).ok();
    assert_eq!(site.out(&["sinfo", "-h", "-o", "%P"]), "main*");
}

#[test]
fn scontrol_drains_and_resumes_nodes() {
    let site = Site::new();
    let node = site.cluster.nodes()[0].name.clone();
    let named = format!("NodeName={node}");
    let shown = || site.out(&["sinfo", "-h", "-N", "-n", &node, "-o", "%t"]);
    for refused in [&["State=DRAIN"][..], &["State=DOWN", "Reason=fan"], &["State=DRAIN", "Reason=fan", "Weight=2"]] {
        site.run(&[&["scontrol", "update", &named], refused].concat()).code(1);
    }
    assert_eq!(shown(), "idle");
    site.out(&["scontrol", "update", "state=drain", &named, "reason=new fan"]);
    assert_eq!((shown().as_str(), site.cluster.nodes()[0].reason.as_str()), ("drain", "new fan"));
    site.out(&["scontrol", "update", &named, "State=RESUME"]);
    assert_eq!(shown(), "idle");
}

#[test]
fn a_job_with_several_partitions_reports_the_one_in_which_it_runs() {
    let site = Site::new();
    site.cluster.ares(&["partition", "set", "far", "--constraint", "nowhere"]).ok();
    site.cluster.ares(&["partition", "set", "near", "--constraint", "rack!=r9"]).ok();
    site.cluster.ares(&["priority", "create", "usual", "--value", "0"]).ok();
    site.cluster.ares(&["policy", "set", "--default-priority-class", "usual"]).ok();
    let job =
        site.batch(&["--hold", "-p", "far,near", "-o", "out", "--wrap", "echo $SLURM_JOB_PARTITION $SLURM_JOB_QOS"]);
    assert_eq!(site.out(&["squeue", "-h", "-j", &job, "-o", "%P"]), "far,near");
    site.cluster.ares(&["release", &job]).ok();
    site.cluster.until_state(&job, "SUCCEEDED");
    assert_eq!(read(&site.here, "out").trim(), "near usual");
    // The job's record holds it, whatever becomes of the partition.
    site.cluster.ares(&["partition", "set", "near", "--constraint", "nowhere"]).ok();
    assert_eq!(site.recorded(&job, "Partition"), "near");
    assert_eq!(site.out(&["sacct", "-nXP", "-r", "far", "-o", "JobID"]), "");
}

#[test]
fn the_guides_trainer_reaches_its_rollout_server_on_another_node() {
    let mut cluster = Cluster::with_gpu_node();
    cluster.agent("second", &["--gpus", "sim:dgx1-v100"]);
    cluster.until_ready(2);
    let site = Site::on(cluster);
    let guide = include_str!("../../../docs/guide/distributed-training.md");
    let recipe = guide.split("```sh rollout-servers\n").nth(1).and_then(|rest| rest.split("```").next());
    let describe = "echo $SLURMD_NODENAME $SLURM_GPUS_ON_NODE";
    let serve = format!("#!/bin/sh\n{describe} >server; exec python3 -u -m http.server --bind 127.0.0.1 0 >port");
    let train = format!(
        "#!/bin/sh\n{describe} >trainer; until grep -qs port port; do sleep 0.1; done
        python3 -c 'import sys, http.client as h; c = h.HTTPConnection(sys.argv[1], int(open(\"port\").read().split()[5]))
c.request(\"GET\", \"/server\"); print(c.getresponse().read().decode(), end=\"\")' \"$1\" >>trainer"
    );
    for (name, text) in [("job.sh", recipe.expect("the recipe")), ("serve.sh", &serve), ("train.sh", &train)] {
        fs::write(site.here.join(name), text).expect("a file");
        fs::set_permissions(site.here.join(name), fs::Permissions::from_mode(0o755)).expect("it is ours");
    }
    site.run(&["sbatch", "--wait", "job.sh"]).ok();
    let seen = read(&site.here, "trainer");
    assert!(["gpus 8\nsecond 8\n", "second 8\ngpus 8\n"].contains(&seen.as_str()), "{seen}");
}

#[test]
fn slurm_commands_give_the_output_that_workflow_tools_rely_on() {
    let mut site = Site::new();
    submissions(&site);
    arrays(&site);
    steered_tasks(&site);
    whole_nodes(&site);
    accounts(&site);
    without_a_cluster(&mut site);
}

fn submissions(site: &Site) {
    let comment = "rule_a_wildcards_".repeat(20);
    let options = ["-H", "-J", "chain", "-n4", "-c2", "-t1", "--signal=USR2@90", "--comment", &comment, "--wrap=true"];
    let first = site.batch(&options);
    assert_eq!(site.recorded(&first, "State,Comment"), format!("PENDING|{comment}"), "it is there at once");
    let shown = site.out(&["scontrol", "show", &format!("job={first}")]);
    assert!(shown.contains(" NumTasks=4 CPUs/Task=2"), "{shown}");
    let second = site.batch(&["-J", "chain", "-d", "singleton", "--mem=1500", "--wrap=true"]);
    let queue = |format: &str| site.out(&["squeue", "-h", "--name", "chain", "-u", USER, "-S", "i", "-o", format]);
    assert_eq!(queue("%r %E"), format!("JobHeldUser (null)\nDependency afterany:{first}"));
    assert_eq!(queue("%Z").lines().next(), site.here.to_str(), "a list has commands and directories if it shows them");
    site.out(&["scontrol", "update", "job", &first, "TimeLimit+=9"]);
    site.out(&["scontrol", "update", "job", &second, "TimeLimit+=9"]);
    for empty in ["--name=", "--user=", "--state=,"] {
        site.run(&["scancel", empty]).code(1);
    }
    assert_eq!(queue("%l"), "10:00\nUNLIMITED");
    assert_eq!(site.out(&["sacct", "-nXP", "-j", &second, "--units=G", "-o", "ReqMem"]), "1.46G");
    site.run(&["sacct", "-B", "-j", &first]).ok().shows(&["Batch Script for ", "\n\ntrue\n"]);
    site.run(&["sprio", "-h", "-j", &first]).ok().shows(&[&format!("{first} main "), USER]);
    site.out(&["scancel", "--me", "--name", "chain"]);
    let listed = site.out(&["sacct", "-nXP", "--name", "chain", "-o", "JobID"]);
    assert_eq!(listed, format!("{first}\n{second}"), "the oldest comes first");
    site.run(&["scontrol", "requeue", &first]).code(1).says(&[&format!("ares resubmit {first} ")]);
    // What snakemake guesses an account with: there is no shell that would read the pipe.
    site.run(&["sacct", "-nu", USER, "-o", "Account%256", "|", "tail", "-1"]).code(1).says(&["invalid option -- '1'"]);
    site.run(&["srun", "--include", "cores", "true"]).code(1).says(&["unrecognized option '--include'"]);
    assert_eq!(site.out(&["srun", "--version"]), "slurm 23.02.0");
}

fn arrays(site: &Site) {
    let array = site.batch(&[
        "-H",
        "--array=0-2%2",
        "-w",
        "cores",
        "-o",
        "logs/%j/%x-%A_%a",
        "--wrap=echo $SLURM_ARRAY_TASK_ID",
    ]);
    assert_eq!(site.recorded(&array, "JobID"), format!("{array}_[0-2%2]"));
    assert_eq!(site.out(&["sacct", "-nXP", "--array", "-j", &array, "-o", "JobID"]).lines().count(), 3);
    site.out(&["scontrol", "release", &format!("{array}_[0-2]")]);
    site.cluster.ares(&["wait", &array]).ok();
    let id = |nth: u64| array.parse::<u64>().expect("a number") + 1 + nth;
    let rows = format!("{array}_0|{}\n{array}_1|{}\n{array}_2|{array}", id(0), id(1));
    assert_eq!(site.recorded(&array, "JobID,JobIDRaw"), rows, "the last task has the array's own number");
    assert_eq!(read(&site.here, &format!("logs/{}/wrap-{array}_1", id(1))), "1\n");
    let steps = site.out(&["sacct", "-nP", "-j", &format!("{array}_0"), "-o", "JobID,NTasks,AdminComment"]);
    assert_eq!(steps, format!("{array}_0||\n{array}_0.batch|1|"));

    let array = site.batch(&["--array=0-1%1", "-w", "cores", "-t10", "-o", "began", "--wrap=echo yes; sleep 600"]);
    site.until_written("began", "yes", 1);
    site.out(&["scontrol", "update", &format!("JobId={array}"), "TimeLimit=+5"]);
    assert_eq!(site.out(&["squeue", "-h", "-j", &array, "-o", "%l"]), "15:00\n15:00", "the running task, too");
    site.out(&["scancel", &array]);
    site.cluster.until_state(&array, "CANCELLED");
}

/// A job that names no GPUs has all of its node; and what it had is known after its end.
fn whole_nodes(site: &Site) {
    let script = "--wrap=echo $CUDA_VISIBLE_DEVICES/$SLURM_JOB_GPUS $((SLURM_JOB_END_TIME - SLURM_JOB_START_TIME))";
    site.batch(&["--wait", "--exclusive", "-w", "gpus", "-t5", "-o", "whole", script]);
    let printed = read(&site.here, "whole");
    let (gpus, seconds) = printed.trim_end().split_once(' ').expect("two words");
    let numbers: Vec<u32> = gpus.split([',', '/']).filter_map(|gpu| gpu.parse().ok()).collect();
    assert_eq!((numbers.len(), seconds), (16, "300"), "{printed}");
    let job = site.batch(&["--wait", "--gres=gpu:4", "-o", "half", "--wrap=echo $SLURM_CPUS_ON_NODE"]);
    let cores = read(&site.here, "half");
    assert_eq!(site.recorded(&job, "AllocCPUS"), cores.trim_end());
    unrequested_resources(site, 2 * cores.trim_end().parse::<u32>().expect("a number"));
    site.run(&["seff", &job]).ok().shows(&["State: COMPLETED (exit code 0)", &format!("Cores per node: {cores}")]);
    site.run(&["seff", &format!("{job}.0")]).code(1).says(&["sacct"]);
}

/// Beside a one-core job, a plain job gets the other cores. An exclusive one waits, and then gets everything.
fn unrequested_resources(site: &Site, node_cores: u32) {
    let small = site.batch(&["-w", "gpus", "-o", "/dev/null", "--wrap=sleep 600"]);
    site.cluster.until_state(&small, "RUNNING");
    let plain = site.batch(&["--wait", "--gres=gpu:8", "-o", "plain", "--wrap=echo $SLURM_CPUS_ON_NODE"]);
    let others = (node_cores - 1).to_string();
    assert_eq!((read(&site.here, "plain").trim_end(), site.recorded(&plain, "AllocCPUS")), (&*others, others.clone()));

    let script = "--wrap=echo $SLURM_GPUS_ON_NODE $SLURM_TASKS_PER_NODE; srun -n1 printenv SLURM_GPUS_ON_NODE";
    let exclusive = site.batch(&["--exclusive", "--gres=gpu:2", "-o", "exclusive", script]);
    assert_eq!(site.out(&["squeue", "-h", "-j", &exclusive, "-o", "%T"]), "PENDING");
    site.out(&["scancel", &small]);
    site.cluster.until_state(&exclusive, "SUCCEEDED");
    assert_eq!(read(&site.here, "exclusive"), format!("8 {node_cores}\n2\n"));
    assert_eq!(site.recorded(&exclusive, "AllocCPUS"), node_cores.to_string());
}

fn accounts(site: &Site) {
    site.cluster.ares(&["tenant", "create", "lab", "--weight", "3"]).ok();
    let of_user = site.out(&["sacctmgr", "-n", "-s", "list", "user", USER, "format=account%256"]);
    assert_eq!(of_user.split_whitespace().collect::<Vec<_>>(), ["default", "lab"]);
    assert_eq!(site.out(&["sshare", "-nP", "-A", "lab", "-o", "Account,RawShares"]), "lab|3");
    site.cluster.ares(&["tenant", "set", "lab", "--budget", "10"]).ok();
    assert_eq!(site.out(&["sshare", "-nP", "-A", "lab", "-o", "GrpTRESMins"]), "gres/gpu=600");
    site.cluster.ares(&["tenant", "set", "lab", "--budget", "none"]).ok();
    let job = site.batch(&["-H", "-A", "lab", "--wrap=true"]);
    assert_eq!(site.out(&["squeue", "-h", "--account=lab", "-o", "%i %a %q"]), format!("{job} lab normal"));
}

/// Clients keep tracking their jobs only if the error has this wording.
fn without_a_cluster(site: &mut Site) {
    const WORDS: &str = "Unable to contact slurm controller (connect failure)\n";
    site.cluster.kill_replica(0);
    for (words, begin) in [
        (["squeue", "-h"], "slurm_load_jobs error: "),
        (["sbatch", "--wrap=true"], "sbatch: error: Batch job submission failed: "),
    ] {
        let mut command = site.command(&words);
        command.env("ARES_TIMEOUT", "1");
        run(command).code(1).says(&[&format!("{begin}{WORDS}")]);
    }
}

/// Tasks are held one by one, the limit of their array changes, and a job waits for a start.
fn steered_tasks(site: &Site) {
    let array = site.batch(&["--array=0-5%1", "--hold", "--wrap=sleep 300"]);
    let of = |indexes: &str| format!("{array}_{indexes}");
    let behind = site.batch(&[&format!("--dependency=after:{array}+5"), "--wrap=true"]);
    assert_eq!(site.out(&["squeue", "-h", "-j", &behind, "-o", "%r %E"]), format!("Dependency after:{array}+5"));
    let until_listed = |wanted: &[(&str, &str)]| {
        let listed = || site.out(&["squeue", "-h", "-j", &array, "-o", "%i %t %r"]);
        let has = |rows: String| wanted.iter().all(|(tasks, what)| rows.contains(&format!("{} {what}", of(tasks))));
        site.cluster.until(&format!("squeue lists {wanted:?}"), |_| has(listed()));
    };
    site.out(&["scontrol", "release", &of("[1-5]")]);
    site.out(&["scontrol", "hold", &of("5")]);
    until_listed(&[("1", "R"), ("[2-4%1]", "PD JobArrayTaskLimit"), ("[0,5%1]", "PD JobHeldUser")]);
    site.out(&["scontrol", "update", &format!("JobId={array}"), "ArrayTaskThrottle=2"]);
    site.out(&["scontrol", "requeuehold", &of("[1,3]")]);
    until_listed(&[("1", "PD JobHeldUser"), ("2", "R"), ("[0,3,5%2]", "PD JobHeldUser")]);
    site.out(&["scancel", &behind, &array]);
    site.cluster.ares(&["wait", &array]).code(130);
    assert!(site.recorded(&array, "jobid,state").contains(&format!("{}|CANCELLED", of("[0,3-5]"))));
}

#[test]
fn a_job_without_a_gpu_type_can_run_on_nodes_of_two_types() {
    let mut cluster = Cluster::start();
    cluster.agent("new", &["--gpus", "sim:hgx-h100"]);
    cluster.agent("old", &["--gpus", "sim:dgx1-v100"]);
    cluster.until_ready(2);
    let site = Site::on(cluster);
    for gpus in ["--gres=gpu:1", "--gpus=16"] {
        site.batch(&["--wait", "-N2", gpus, "-o", "out", "--wrap=echo $SLURM_JOB_NODELIST"]);
        let nodes = read(&site.here, "out");
        assert!(["new,old\n", "old,new\n"].contains(&nodes.as_str()), "{gpus}: {nodes}");
    }
    let typed = site.batch(&["--hold", "--wait-for-nodes", "-N2", "--gres=gpu:h100:1", "--wrap=true"]);
    assert_eq!(site.cluster.json(&["show", &typed])["mix_types"], false);

    // The advice for a job of sbatch is a command that works.
    let absent = site.batch(&["--wait-for-nodes", "-N1", "--gres=gpu:a100:1", "--wrap=true"]);
    let why = site.cluster.ares(&["why", &absent]).ok().out;
    let advice = why.split("ares update").nth(1).and_then(|rest| rest.split(':').next()).expect(&why);
    site.cluster.ares(&Vec::from_iter(["update"].into_iter().chain(advice.split_whitespace()))).ok();
    site.cluster.until_state(&absent, "SUCCEEDED");
}
