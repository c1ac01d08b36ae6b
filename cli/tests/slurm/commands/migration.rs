//! What a site that comes from Slurm relies on: Slurm's own results, its names, its settings and its restart rules.

use std::fs;
use std::process::Command;

use super::{Site, read};
use crate::harness::{Cluster, run};

#[test]
fn results_match_those_recorded_from_slurm() {
    let mut cluster = Cluster::start();
    for node in ["n1", "n2", "n3", "n4"] {
        cluster.agent(node, &["--gpus", "sim:hgx-h100"]);
    }
    cluster.until("all nodes are ready", |cluster| cluster.ares(&["nodes"]).out.matches("READY").count() == 4);
    // Slurm lets a job without GPUs take a whole node.
    cluster.ares(&["policy", "set", "--cpu-job-share", "1"]).ok();
    let site = Site::on(cluster);
    // This one needs idle nodes.
    compare(&site, "slurm-values", &["--every=5"]);
    compare(&site, "slurm-commands", &["--every=10"]);
}

fn compare(site: &Site, scenario: &str, options: &[&str]) {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../jepsen-style-tests/scenario");
    let mut compare = Command::new("python3");
    compare.args(["-B", script, scenario, "check"]).args(options);
    compare.env_clear().envs(site.command(&["sbatch"]).get_envs().filter_map(|(name, value)| Some((name, value?))));
    let output = compare.output().expect("python3 starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

#[test]
fn site_names_settings_and_requeue_rules_apply_to_slurm_commands() {
    let site = Site::new();
    names(&site);
    settings(&site);
    preemption(&site);
}

fn names(site: &Site) {
    for (tenant, account) in [("Abc@v100", "Abc@v100"), ("proj-22", "PROJ-22")] {
        site.cluster.ares(&["tenant", "create", tenant]).ok();
        site.out(&["sbatch", "--test-only", "--begin=now+1hour", "-A", account, "--wrap=true"]);
    }
    site.script(
        "job.sh",
        "scontrol update JobId=$SLURM_JOB_ID JobName=new Comment=short\n\
        squeue -h -j $SLURM_JOB_ID -o '%j %k %o'\n\
        srun -N1 -r1 printenv NODE_RANK ARES_NODES",
    );
    site.batch(&["-W", "-N2", "-o", "names", "--comment", &"long".repeat(50), "job.sh"]);
    assert_eq!(read(&site.here, "names"), format!("new short {}/job.sh\n0\n1\n", site.here.display()));
}

fn settings(site: &Site) {
    site.script(
        "job.sh",
        "#SBATCH --module gpu -N2\nsrun --nv -o site.%N printenv SITE SLURM_TMPDIR\nexit\nsrun --frob x",
    );
    let submit = |settings: &str| {
        fs::write(site.here.join("slurm.toml"), settings).expect("a file");
        let mut command = site.command(&["sbatch", "-W", "job.sh"]);
        command.env("ARES_SLURM_CONFIG", "slurm.toml");
        run(command)
    };
    submit("").code(1).says(&["unrecognized option '--module'"]);
    submit("ignore = []").code(1).says(&["slurm.toml", "unknown field `ignore`"]);
    submit("ignore-options = ['--module=', '--nv']\n[env]\nSITE = 'a'\nSLURM_TMPDIR = '/${ARES_NODE}/${TYPO}'")
        .ok()
        .says(&["sbatch: warning:", "--frob"]);
    for node in ["cores", "gpus"] {
        assert_eq!(read(&site.here, &format!("site.{node}")), format!("a\n/{node}/${{TYPO}}\n"));
    }
}

fn preemption(site: &Site) {
    site.cluster.ares(&["priority", "create", "low", "--value", "0", "--preemptible"]).ok();
    site.cluster.ares(&["priority", "create", "urgent", "--value", "100", "--preempts"]).ok();
    site.script(
        "task.sh",
        "trap 'sleep 0.3; echo saved; exit' USR1\necho ready\nwhile :; do sleep 0.1; done 2>/dev/null",
    );
    site.script(
        "job.sh",
        "#SBATCH -N2 -q low -t 60 --signal=SIGUSR1@90 --warn-on-preempt --no-requeue\nsrun sh task.sh",
    );
    let job = site.batch(&["-o", "preempted", "job.sh"]);
    site.until_written("preempted", "ready", 2);
    site.batch(&["-W", "-q", "urgent", "-w", "gpus", "--exclusive", "--wrap=true"]);
    site.cluster.until_state(&job, "FAILED");
    assert_eq!(site.recorded(&job, "State"), "PREEMPTED");
    site.until_written("preempted", "saved", 2);

    site.script(
        "task.sh",
        "trap 'scontrol requeue $SLURM_JOB_ID; echo requeue $?; exit' USR1\necho ready\nsleep 600 & wait",
    );
    site.batch(&["--requeue", "-o", "requeued", "job.sh"]);
    site.until_written("requeued", "ready", 2);
    site.batch(&["-W", "-q", "urgent", "-w", "gpus", "--exclusive", "--wrap=true"]);
    site.until_written("requeued", "requeue 0", 2);
    site.until_written("requeued", "ready", 4);
}
