//! Steps are listed, numbered across the whole job, and can be ended one by one.

use std::process::Stdio;

use super::sorted;
use crate::harness::Running;
use crate::slurm::commands::{Site, read};

#[test]
fn steps_are_listed_while_they_run_and_afterwards() {
    let site = Site::new();
    site.script(
        "job.sh",
        "srun true; srun -N1 -n1 -w gpus -J broken sh -c 'exit 3'\n\
         srun -J long sh -c 'echo ready; sleep 600'; echo $? >code; until [ -e go ]; do sleep 0.1; done",
    );
    let job = site.batch(&["-N2", "-o", "out", "job.sh"]);
    site.until_written("out", "ready", 2);
    let running = || site.out(&["squeue", "--steps", "-h", "-o", "%i %j %A"]);
    assert_eq!(running(), format!("{job}.2 long 2"));
    let shown = site.out(&["scontrol", "-o", "show", "step", &format!("{job}.2")]);
    assert!(shown.starts_with(&format!("StepId={job}.2 ")) && shown.contains(" Nodes=2 Tasks=2 Name=long"), "{shown}");
    site.run(&["scontrol", "show", "step", &format!("{job}.0")]).code(1);

    // A step from outside gets the next number of the job, so cancelling it spares the others.
    let mut visitor = site.command(&["srun", "--jobid", &job, "--overlap", "-n1", "-J", "visitor", "sleep", "600"]);
    visitor.stdin(Stdio::null());
    let visitor = Running::start(visitor);
    site.cluster.until("the visitor runs", |_| running().ends_with(&format!("{job}.3 visitor 1")));
    site.out(&["scancel", &format!("{job}.3")]);
    visitor.ended();
    assert_eq!(site.out(&["squeue", "-h", "-s", &format!("{job}.2"), "-o", "%j"]), "long");
    site.out(&["scancel", &format!("{job}.2")]);
    site.until_written("code", "137", 1);
    site.script("go", "");
    site.cluster.until_state(&job, "SUCCEEDED");

    let rows = site.out(&["sacct", "-nP", "-j", &job, "-o", "JobID,JobName,State,ExitCode,NNodes,NTasks"]);
    let expected = [
        "JOB|job.sh|COMPLETED|0:0|2|",
        "JOB.batch|batch|COMPLETED|0:0|2|2",
        "JOB.0|true|COMPLETED|0:0|2|2",
        "JOB.1|broken|FAILED|3:0|1|1",
        "JOB.2|long|CANCELLED|0:9|2|2",
        "JOB.3|visitor|CANCELLED|0:9|1|1",
    ];
    assert_eq!(rows, expected.join("\n").replace("JOB", &job));
    assert_eq!(site.out(&["sacct", "-nP", "-j", &format!("{job}.1"), "-o", "NodeList"]), "gpus");
    site.cluster.ares(&["show", &job]).ok().shows(&["Step 1     broken: FAILED with exit code 3"]);
    let json = site.cluster.ares(&["show", &job, "-o", "json"]).ok().out;
    let json: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!((&json["steps"][1]["exit_code"], &json["steps"][2]["signal"]), (&3.into(), &9.into()));
}

#[test]
fn srun_with_a_job_id_can_use_all_job_nodes_from_a_one_node_step() {
    let site = Site::new();
    site.script(
        "driver.sh",
        "env -u SLURM_JOB_NUM_NODES srun --jobid=$SLURM_JOB_ID --overlap -N2 -n2 printenv ARES_NODE",
    );
    site.batch(&["--wait", "-N2", "-o", "out", "--wrap=srun -N1 -n1 sh driver.sh"]);
    assert_eq!(sorted(&read(&site.here, "out")), ["cores", "gpus"]);

    // SkyPilot clears the variables, and needs those of the job in each task.
    let show = "srun --jobid=$ARES_JOB_ID -N2 -n2 sh -c 'echo $SLURM_JOB_NODELIST $SLURM_JOB_NAME $SLURM_JOB_ACCOUNT'";
    site.script("cleared.sh", &format!("{show}\nunset $(env | grep -o '^SLURM[A-Z_]*')\n{show}"));
    site.batch(&["--wait", "-N2", "-J", "sky", "-o", "cleared", "cleared.sh"]);
    let lines = read(&site.here, "cleared");
    // The nodes are listed in the order in which they joined.
    let expected = if lines.starts_with("gpus") { "gpus,cores sky default" } else { "cores,gpus sky default" };
    assert_eq!(lines.lines().collect::<Vec<_>>(), [expected; 4]);
}
