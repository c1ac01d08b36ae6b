//! Scripts with `#SBATCH` lines under `ares submit` and `ares run`. The oracle is sbatch.

use serde_json::Value;

use super::{Site, read};
use crate::harness::{Ran, run};

/// What a script does, in words that depend on neither its job's ID nor its nodes.
const PROBE: &str = "echo $LR $RANK $SLURM_JOB_NAME $SLURM_NNODES $SLURM_NTASKS $SLURM_CPUS_PER_TASK \"$@\"\n\
                     srun printenv SLURM_PROCID 2>/dev/null | sort";

#[test]
fn ares_submit_and_run_treat_a_script_as_sbatch_does() {
    let site = Site::new();
    the_job_is_that_of_sbatch(&site);
    it_runs_once_with_srun(&site);
    the_project_supplies_defaults(&site);
    the_user_chooses_what_is_exported(&site);
    what_cannot_work_is_refused(&site);
}

fn the_user_chooses_what_is_exported(site: &Site) {
    site.script("job.sh", "#SBATCH -t 5\ncd /\necho ${LR-unset}\ntest -e \"$SLURM_SUBMIT_DIR/job.sh\"");
    let project = site.here.join("ares.toml");
    for (file, option, wanted) in [
        ("", "--export=PATH", "0.5\n"),
        ("", "--export=none", "unset\n"),
        ("export = 'none'", "--nice=1", "unset\n"),
        ("", "--upload=.", "0.5\n"),
    ] {
        std::fs::write(&project, file).expect("a file");
        assert_eq!(ares(site, &["run", option, "job.sh"]).ok().out, wanted, "{file} {option}");
    }
    std::fs::remove_file(project).expect("it is there");
    ares(site, &["submit", "--anywhere", "job.sh"]).code(2);
}

/// A user who has no links, and one variable.
fn ares(site: &Site, words: &[&str]) -> Ran {
    let mut command = site.cluster.command(words);
    command.current_dir(&site.here).env_remove("PWD").env("PATH", "/usr/bin:/bin").env("LR", "0.5");
    run(command)
}

fn submit(site: &Site, words: &[&str]) -> String {
    ares(site, &[&["submit"], words].concat()).ok().out.trim_end().to_owned()
}

/// What a job asks for.
fn request(site: &Site, job: &str) -> Vec<Value> {
    let shown = site.cluster.json(&["show", job]);
    let fields = "name command nodes ranks_per_node gpus_per_rank cores_per_rank mem_mib_per_rank limit_ms labels \
                  once compat stdout stderr directory exclude rank_variables gpu_ids whole_nodes no_requeue";
    fields.split_whitespace().map(|field| shown.get(field).unwrap_or_else(|| panic!("{field}")).clone()).collect()
}

fn the_job_is_that_of_sbatch(site: &Site) {
    for (directives, ours, theirs) in [
        ("-t 90", "", ""),
        ("-N2 --ntasks-per-node=2 -c2 --mem-per-cpu=1G -e %j.err", "", ""),
        ("--gpus=2 --partition=main --comment=a --no-requeue", "", ""),
        ("--exclusive --exclude='cores' -a 0-3", "", ""),
        ("-N1 -n4", "--nodes 2 --cores 2", "-N2 -c2"),
        ("-N2 -J a", "--nodes 1 --name b --stdout o", "-N1 -J b -o o"),
        ("--gres=gpu:2 --mem-per-gpu=1G -t 5", "--gpus 1 -t 2h", "--gpus=1 -t 120"),
        ("--mem-per-cpu=1G -c4", "--mem 2GiB", "--mem=2G"),
    ] {
        site.script("job.sh", &format!("#SBATCH {directives} --wait-for-nodes\ntrue"));
        let line = |options: &'static str| options.split_whitespace().chain(["--hold", "job.sh", "a b"]);
        let expected = request(site, &site.batch(&Vec::from_iter(line(theirs))));
        assert_eq!(request(site, &submit(site, &Vec::from_iter(line(ours)))), expected, "{directives} under {ours}");

        site.script("job.sh", &format!("#ARES {ours}\n#SBATCH {directives} --wait-for-nodes\ntrue"));
        assert_eq!(request(site, &submit(site, &Vec::from_iter(line("")))), expected, "{directives} and #ARES {ours}");
    }
}

fn it_runs_once_with_srun(site: &Site) {
    site.script("job.sh", &format!("#SBATCH -N1 -n2\n{PROBE}"));
    let output = |job: &str| {
        site.cluster.ares(&["wait", job]).ok();
        read(&site.here, &format!("slurm-{job}.out"))
    };
    let options = ["--request-id", "once", "job.sh", "x"];
    let job = submit(site, &options);
    assert_eq!(output(&job), "0.5 job.sh 1 2 x\n0\n1\n");
    assert_eq!(submit(site, &options), job);
    assert_eq!(site.cluster.json(&["show", &job])["retries"], 3);
    assert_eq!(output(&submit(site, &["-N2", "-c1", "-e", "LR=1", "job.sh"])), "1 job.sh 2 2 1\n0\n1\n");
    assert_eq!(ares(site, &["run", "-N2", "job.sh"]).ok().out, "0.5 job.sh 2 2\n0\n1\n");
    ares(site, &["submit", "--dry-run", "job.sh"]).ok();

    site.cluster.ares(&["resubmit", &job, "--nodes", "2"]).code(5);
    let gang = submit(site, &["-N2", "job.sh"]);
    output(&gang);
    let again = site.cluster.ares(&["resubmit", &gang, "--nice", "1"]).ok().out;
    assert_eq!(output(again.trim_end()), "0.5 job.sh 2 2\n0\n1\n");

    site.script("job.sh", "#SBATCH --no-requeue\ntrue");
    assert_eq!(site.cluster.json(&["show", &submit(site, &["--hold", "job.sh"])])["retries"], 0);
    site.script("job.sh", "#SBATCH --exclusive\nares show $SLURM_JOB_ID -o json");
    let shown: Value = serde_json::from_str(&ares(site, &["run", "job.sh"]).ok().out).expect("JSON");
    assert_eq!(shown["whole_nodes"], true);
}

fn the_project_supplies_defaults(site: &Site) {
    let project = site.here.join("ares.toml");
    std::fs::write(&project, "gpus = 2\ntime-limit = '1h'\nrank-variables = 'on'\nnice = 5\n").expect("a file");
    for (directives, gpus, minutes) in [("-t 5", 2, 5), ("--gres=gpu:1", 1, 60)] {
        site.script("job.sh", &format!("#SBATCH {directives} --wait-for-nodes\ntrue"));
        let shown = site.cluster.json(&["show", &submit(site, &["--hold", "job.sh"])]);
        let found = ["gpus_per_rank", "limit_ms", "nice", "rank_variables"].map(|field| shown[field].clone());
        assert_eq!(Value::from(found), serde_json::json!([gpus, minutes * 60_000, 5, false]), "{directives}");
    }
    std::fs::remove_file(project).expect("it is there");
}

fn what_cannot_work_is_refused(site: &Site) {
    for lines in [
        "set -e\n#SBATCH -N2",
        "  #SBATCH -N2",
        "#SBATCH -N1\n#PBS -l nodes=2",
        "#SBATCH --partition=absent",
        "#SBATCH --clusters=other",
        "#SBATCH --gres=gpu:h100:two",
        "#SBATCH --mem=1G --mem-per-cpu=1G",
        "#SBATCH --resv-ports",
        "#SBATCH --container-mounts=/a:/b",
        "#SBATCH --container-image=debian --container-mounts=/a:/b:readonly",
    ] {
        site.script("job.sh", &format!("{lines}\ntrue"));
        site.run(&["sbatch", "--hold", "job.sh"]).code(1);
        ares(site, &["submit", "--hold", "job.sh"]).code(2);
    }
    site.script("job.sh", "#SBATCH -N1\ntrue");
    for line in ["submit --once", "submit --compat=slurm", "submit --leave-out=tmp", "run --ranks-per-node=2", "dev"] {
        ares(site, &Vec::from_iter(line.split(' ').chain(["job.sh"]))).refused(2, &["#SBATCH"]);
    }
    for option in ["--wait", "--test-only"] {
        site.script("job.sh", &format!("#SBATCH {option}\ntrue"));
        ares(site, &["submit", "job.sh"]).code(2);
    }
    for variable in ["SLURM_CLUSTERS", "SLURM_HOSTFILE", "SBATCH_GPU_FREQ"] {
        let mut command = site.command(&["sbatch", "--hold", "--wrap=true"]);
        command.env(variable, "other");
        run(command).code(1).says(&[variable]);
    }
    site.run(&["srun", "-n3", "--gres=gpu:2", "--gpu-bind=per_task:1", "true"]).code(1);
}
