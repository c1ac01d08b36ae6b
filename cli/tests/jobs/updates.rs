//! Other GPUs, memory, partitions and parents for jobs that wait.

use crate::slurm::commands::{Site, read};

#[test]
fn update_changes_the_resources_and_dependencies_of_a_pending_job() {
    let site = Site::new();
    gpus_and_parents(&site);
    a_batch_script(&site);
    let expected = ["No mail will be sent", "ares server --mail-program"];
    site.cluster.ares(&["submit", "--hold", "--mail-type", "END", "--", "true"]).ok().says(&expected);
    site.run(&["sbatch", "--hold", "--mail-type=END", "--wrap=true"]).ok().says(&expected);
}

fn gpus_and_parents(site: &Site) {
    let cluster = &site.cluster;
    let first = cluster.submit(&["--gpus", "3"], "sleep 600");
    cluster.until_state(&first, "RUNNING");
    cluster.ares(&["update", &first, "--gpus", "2"]).refused(5, &["only while it waits", "ares requeue"]);
    let job = cluster.submit(&["--gpus", "8"], "echo $CUDA_VISIBLE_DEVICES | tr , '\\n' | wc -l");
    let child = cluster.submit(&["--after", &format!("afterok:{job}")], "true");
    cluster.ares(&["update", &job, "--after", &format!("afterany:{child}")]).refused(5, &["in a circle"]);
    cluster.ares(&["update", &child, "--after", "none"]).ok().says(&["no longer has dependencies"]);
    cluster.until_state(&child, "SUCCEEDED");
    cluster.ares(&["update", &job, "--gpu-type", "h100"]).ok().says(&["8 GPUs of type h100"]);
    cluster.ares(&["update", &job, "--cores", "5000"]).refused(2, &["--cores"]);
    let options = ["update", &job, "--gpus", "5", "--gpu-type", "any", "--mem", "100M"];
    cluster.ares(&options).ok().says(&["x 5 GPUs; per rank", "100 MiB"]);
    cluster.until_state(&job, "SUCCEEDED");
    assert_eq!(cluster.ares(&["logs", &job]).ok().out.trim(), "5");
    cluster.ares(&["cancel", &first]).ok();
}

fn a_batch_script(site: &Site) {
    let cluster = &site.cluster;
    cluster.ares(&["partition", "set", "far", "--constraint", "nowhere", "--default"]).ok();
    cluster.ares(&["partition", "set", "debug", "--constraint", "rack!=r9", "--max-limit", "30m"]).ok();
    let echo = "echo $SLURM_JOB_PARTITION $SLURM_CPUS_PER_TASK $SLURM_MEM_PER_NODE $SLURM_GPUS_ON_NODE";
    site.script("job.sh", &format!("#SBATCH -t 60 -c 64 --mem=9T --gres=gpu:8 -C a!=b -o told\n{echo}"));
    let job = site.batch(&["job.sh"]);
    let named = format!("jobid={job}");
    cluster.ares(&["update", &job, "--partition", "none-such"]).refused(2, &["the cluster has debug, far"]);
    site.run(&["scontrol", "update", &named, "partition=debug"]).code(1).says(&["time limit is invalid"]);
    site.run(&["scontrol", "update", &named, "gres=mps:50"]).code(1).says(&["gpu:N"]);
    site.out(&["scontrol", "update", &named, "partition=debug", "timelimit=10"]);
    assert_eq!(cluster.json(&["show", &job])["constraint"], "rack!=r9&a!=b");
    site.out(&["scontrol", "update", &named, "gres=gpu:2", "numcpus=1", "minmemorynode=200", "dependency="]);
    cluster.until_state(&job, "SUCCEEDED");
    assert_eq!(read(&site.here, "told"), "debug 1 200 2\n");

    let job = site.batch(&["-H", "-p", "debug", "-N1", "--ntasks-per-node=2", "--gpus-per-task=1", "--wrap=true"]);
    let resizing_is_refused = |command: &str| {
        cluster.ares(&[command, &job, "--ranks-per-node", "2"]).refused(5, &["sbatch"]);
        cluster.ares(&[command, &job, "--gpus", "3"]).refused(5, &["sbatch"]);
    };
    resizing_is_refused("update");
    cluster.ares(&["update", &job, "--gpus", "4"]).ok();
    cluster.ares(&["cancel", &job]).ok();
    cluster.until_state(&job, "CANCELLED");
    resizing_is_refused("resubmit");
}
