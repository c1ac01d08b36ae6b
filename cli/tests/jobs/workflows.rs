//! A researcher's week: reused scripts, sweeps, resubmitted chains and checkpoint signals.

use std::fs;

use crate::harness::{Cluster, ares, run};
use crate::slurm::commands::{Site, read};

#[test]
fn common_research_workflows_work_end_to_end() {
    let site = Site::new();
    the_command_line_goes_before_the_environment_and_the_script(&site);
    a_running_job_is_shown_and_gets_signals(&site);
    the_tasks_of_a_sweep_are_read_together(&site.cluster);
    a_chain_is_run_again_in_its_order(&site.cluster);
    a_failure_leads_to_its_output(&site.cluster);
    mistakes_are_reported_before_submission(&site.cluster);
}

fn the_command_line_goes_before_the_environment_and_the_script(site: &Site) {
    site.script("old.sh", "#SBATCH --partition=elsewhere --gres=gpu:8 --mem=64G\ntrue");
    let job = site.batch(&["-H", "-p", "main", "--gpus=1", "--mem-per-cpu=100M", "old.sh"]);
    assert_eq!(site.recorded(&job, "partition,reqtres"), "main|cpu=1,mem=100M,node=1,billing=1,gres/gpu=1");
    let with = |partition: &str, words: &[&str]| {
        let mut command = site.command(words);
        command.env("SBATCH_PARTITION", partition).env("SQUEUE_PARTITION", partition);
        run(command)
    };
    with("main", &["sbatch", "-H", "old.sh"]).ok();
    with("other", &["sbatch", "-H", "-p", "main", "old.sh"]).ok();
    with("", &["sbatch", "-H", "old.sh"]).code(1).says(&["invalid partition specified: elsewhere"]);
    assert_eq!(with("main", &["squeue", "-h", "-p", "other"]).out, "");
}

fn a_running_job_is_shown_and_gets_signals(site: &Site) {
    let cluster = &site.cluster;
    // The outer shell and `cat` would die of the signal.
    site.script("saves.sh", "trap 'echo saved >>notes' USR1\necho up >>notes\nwhile :; do sleep 0.1; done");
    let job = cluster.submit(&["--gpus", "1", "-D", "project", "--kill-grace", "1s"], "sh saves.sh | cat");
    site.until_written("notes", "up", 1);
    cluster.until_state(&job, "RUNNING");
    let seff = site.out(&["seff", &job]);
    assert!(seff.contains("after the job has ended.") && !seff.contains("0.00"), "{seff}");
    cluster.ares(&["cancel", "--signal", "USR1", &job]).ok().says(&[&format!("Sent USR1 to 1 process of job {job}.")]);
    site.until_written("notes", "saved", 1);
    site.out(&["scancel", "-s", "USR1", &job]);
    site.until_written("notes", "saved", 2);
    cluster.ares(&["cancel", "--signal", "USR2", &job]).refused(5, &["catches USR2, so it was not sent"]);
    cluster.ares(&["cancel", "--signal", "STOP", &job]).refused(2, &["omit --signal"]);
    cluster.ares(&["update", &job, "-t", "90"]).refused(2, &["Use 90m for minutes"]);
    assert_eq!(read(&site.here, "notes"), "up\nsaved\nsaved\n");

    cluster.ares(&["requeue", &job]).ok();
    site.until_written("notes", "up", 2);
    let rows = site.out(&["sacct", "-DnXP", "-j", &job, "-o", "alloctres"]);
    let rows: Vec<&str> = rows.lines().collect();
    assert!(rows.len() == 2 && rows[0] == rows[1] && rows[0].contains("mem="), "{rows:?}");
    cluster.ares(&["cancel", &job]).ok();
    cluster.until_state(&job, "CANCELLED");
    cluster.ares(&["cancel", "--signal", "USR1", &job]).refused(5, &["is not running"]);
}

fn the_tasks_of_a_sweep_are_read_together(cluster: &Cluster) {
    let array = cluster
        .submit(&["--array", "1-3%1", "--retries", "0"], "echo a; printf $ARES_TASK_INDEX; [ $ARES_TASK_INDEX != 2 ]");
    let lines =
        |indexes: &[u32]| indexes.iter().map(|at| format!("{array}_{at}: a\n{array}_{at}: {at}\n")).collect::<String>();
    let sorted = |text: &str| text.lines().map(str::to_owned).collect::<std::collections::BTreeSet<_>>();
    assert_eq!(sorted(&cluster.ares(&["logs", "-f", &array]).ok().out), sorted(&lines(&[1, 2, 3])));
    cluster.ares(&["wait", &array]).code(1).says(&[&format!("ares logs -n 20 {array}_2 shows")]);
    assert_eq!(cluster.ares(&["logs", &array]).ok().out, lines(&[1, 2, 3]));
    assert_eq!(
        cluster.ares(&["logs", "-n", "1", &format!("{array}_2-3")]).ok().out,
        format!("{array}_2: 2\n{array}_3: 3\n")
    );
    cluster.ares(&["logs", "--tail", "1", &format!("{array}_1")]).ok().says(&["--lines 1 counts lines"]);

    let slow = cluster.submit(&["--array", "0-5%1"], "echo up; exec sleep 600");
    cluster
        .until("the first task has written", |cluster| cluster.ares(&["logs", &slow]).out == format!("{slow}_0: up\n"));
    cluster.ares(&["logs", &slow]).ok().says(&[&format!("no output: {slow}_1-5; use ares logs -f {slow} to wait")]);
    cluster.ares(&["logs", &format!("{slow}_4-5")]).refused(3, &["have not started"]);
    let rest = format!("{slow}_[1-5%1]");
    let queue = cluster.ares(&["queue"]).ok().out;
    assert!(queue.lines().any(|row| row.contains(&rest) && row.contains("PENDING")), "{queue}");
    assert!(!cluster.ares(&["queue", "--state", "running"]).ok().out.contains(&rest));
    cluster.ares(&["cancel", &slow]).ok();
}

fn a_chain_is_run_again_in_its_order(cluster: &Cluster) {
    let first = cluster.submit(&["--retries", "0", "--hold"], "false");
    let second = cluster.submit(&["--after", &format!("afterok:{first}")], "true");
    cluster.ares(&["why", &second]).ok().shows(&[&format!("ares why {first}\n")]);
    cluster.ares(&["wait", "--patience", "2s", &second]).says(&[&format!("Job {second} waits for job {first} ")]);
    cluster.ares(&["release", &first]).ok();
    cluster.until_state(&second, "SKIPPED");
    cluster.ares(&["show", &second]).ok().shows(&[&format!("--after afterok:{first}, which the job had")]);
    let both = cluster.ares(&["resubmit", &second, &first]).ok();
    let new: Vec<&str> = both.out.lines().collect();
    assert!(both.err.contains(&format!("dependencies: --after afterok:{}.", new[0])), "{both:?}");
    cluster.until_state(new[1], "SKIPPED");
    let alone = cluster.ares(&["resubmit", &second]).ok().says(&["It has no dependencies, although job"]);
    cluster.ares(&["wait", alone.out.trim_end()]).ok();
    cluster.ares(&["wait", &first]).code(1).says(&[&format!("ares logs -n 20 {first} shows its last output.")]);
}

fn a_failure_leads_to_its_output(cluster: &Cluster) {
    let lacking = cluster.ares(&["submit", "--", "no-such-program"]).ok().out;
    cluster.until_state(lacking.trim_end(), "FAILED");
    cluster.ares(&["logs", lacking.trim_end()]).says(&["could not start on", "no-such-program"]);
    let all = cluster.ares(&["submit", "--array", "0-1", "--", "no-such-program"]).ok().out;
    cluster.ares(&["logs", "-f", all.trim_end()]).says(&["_0: ", "_1: ", "could not start on"]);
    let scattered = cluster.submit(&["--array", "0-16:2", "--retries", "0"], "false");
    cluster.ares(&["wait", &scattered]).code(1).says(&["the last output of the first failed tasks"]);

    let gang = cluster.submit(&["--ranks-per-node", "2", "--retries", "0"], "[ $RANK = 0 ] && exec sleep 600; exit 3");
    cluster.ares(&["wait", &gang]).code(3);
    cluster.ares(&["logs", &gang]).ok().says(&[&format!("rank 1 failed. See its output with ares logs {gang} -r 1")]);
    assert_eq!(cluster.ares(&["logs", &gang, "-r", "1"]).ok().err, "");
    cluster.ares(&["why", &gang]).ok().shows(&[&format!("ares logs {gang} -r 1 --attempt 1")]);
    for option in ["--failed", "--name"] {
        cluster.ares(&["logs", option, &gang]).code(2).says(&["ares history --name", "ares wait ARRAY"]);
    }
    let with = |file: &str| cluster.ares(&["run", "--stderr", file, "--", "sh", "-c", "echo out; echo err >&2"]).ok();
    assert_eq!(with("/dev/stderr").says(&["has no effect"]).out, "out\nerr\n");
    assert_eq!(with("errors").says(&["its stderr is in "]).out, "out\n");
}

fn mistakes_are_reported_before_submission(cluster: &Cluster) {
    let twice = ["submit", "--dry-run", "--gpus", "2", "--ranks-per-node", "2", "--", "torchrun", "ddp.py"];
    cluster.ares(&twice).misused(&["--ranks-per-node"]);
    fs::write(cluster.path("train.py"), "print()\n").expect("a file");
    cluster.ares(&["run", "--each-line", "train.py", "--", "true"]).refused(2, &["--each-line creates a job array"]);
    cluster.ares(&["run", "--", "./train.py"]).refused(2, &["chmod +x"]);
    cluster.ares(&["submit", "--", "sh train.py"]).misused(&["Remove the quotes"]);
    cluster.ares(&["submit", "--hold", "--", "./train.py"]).misused(&["chmod +x"]);
}

#[test]
fn dev_rejects_an_oversized_job_and_suggests_options_that_fit() {
    let dev = |options: &[&str]| run(ares(&[&["dev"], options, &["--", "true"]].concat()));
    let refused = dev(&["-N", "2", "-c", "4000", "--mem", "30000G"]).code(2);
    let refused = refused.says(&["asks for 2 machines and 4000 cores and 30000GiB of memory"]);
    assert!(!refused.err.contains("GPU"), "{refused:?}");
    let advised = refused.err.split_once("Use ").and_then(|(_, rest)| rest.split_once(" instead"));
    dev(&advised.expect("options").0.split(' ').collect::<Vec<_>>()).ok();
    dev(&["--array", "0-2"]).refused(2, &["ares dev without a command to start a local cluster"]);
}

#[test]
fn a_resubmitted_job_still_waits_for_a_parent_that_has_not_ended() {
    let cluster = Cluster::start();
    let parent = cluster.submit(&["--hold"], "true");
    let other = cluster.submit(&["--hold"], "true");
    let child = cluster.submit(&["--after", &format!("afterok:{parent}")], "true");
    cluster.ares(&["cancel", &child]).ok();
    let parents = |options: &[&str]| -> Vec<String> {
        let again = cluster.ares(&[&["resubmit", child.as_str()], options].concat()).ok().out;
        let after = cluster.job(again.trim_end()).spec.expect("a spec").after;
        after.iter().map(|after| after.job_id.to_string()).collect()
    };
    assert_eq!(parents(&[]), [parent.as_str()]);
    assert_eq!(parents(&["--nice=1"]), [parent.as_str()]);
    assert_eq!(parents(&["--after", &format!("afterok:{other}")]), [other.as_str()]);
    cluster.ares(&["cancel", &parent]).ok();
    assert_eq!(parents(&[]), [""; 0]);
}
