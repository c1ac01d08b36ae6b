//! srun outlives the replacement of its binary.

use std::fs;
use std::process::{Command, Stdio};

use crate::harness::{Running, run};
use crate::slurm::commands::{Site, read};

/// The first step occupies both nodes until `go` exists, so the other two wait.
const JOB: &str = "srun --exact sh -c 'echo begun >>begun; until [ -e go ]; do sleep 0.1; done' &\n\
                   until [ -s begun ]; do sleep 0.1; done\n\
                   srun --exact echo plain >>ran 2>plain.err &\n\
                   srun --exact --mpi=pmi2 echo mpi >>ran 2>mpi.err &\n\
                   wait";

#[test]
fn waiting_steps_and_jobs_start_after_the_binary_is_replaced() {
    let site = Site::new();
    let (installed, links) = (site.here.join("ares"), site.here.join("bin"));
    // A copy that this process wrote could still be open in another test's forked child, and would not execute.
    assert!(Command::new("cp").arg(env!("CARGO_BIN_EXE_ares")).arg(&installed).status().expect("cp runs").success());
    let mut link = Command::new(&installed);
    link.arg("slurm-links").arg(&links);
    run(link).ok();

    site.script("job.sh", JOB);
    let job = site.batch(&["-N2", "-n2", "-c1", "job.sh"]);
    for waiting in ["plain.err", "mpi.err"] {
        site.until_written(waiting, "\n", 1);
    }
    let mut srun = Command::new(links.join("srun"));
    for (name, value) in site.command(&["srun"]).get_envs() {
        match value {
            Some(value) => srun.env(name, value),
            None => srun.env_remove(name),
        };
    }
    srun.arg(format!("--dependency=afterany:{job}")).args(["echo", "queued"]).stdin(Stdio::null());
    srun.current_dir(&site.here);
    let queued = Running::start(srun);
    site.cluster.until("srun has queued its job", |_| !site.out(&["squeue", "-h", "-t", "PD"]).is_empty());
    assert_eq!(read(&site.here, "ran"), "");

    // The successor cannot run, so the tasks start only if each srun uses its own version.
    site.script("successor", "exit 99");
    fs::rename(site.here.join("successor"), &installed).expect("replaced");
    site.script("go", "");
    site.cluster.until_state(&job, "SUCCEEDED");
    let ran = read(&site.here, "ran");
    let errors = ["plain.err", "mpi.err"].map(|name| read(&site.here, name));
    assert_eq!(["plain", "mpi"].map(|step| ran.matches(step).count()), [2, 2], "{errors:?}");
    assert_eq!(queued.ended().ok().out, "queued\n");
}
