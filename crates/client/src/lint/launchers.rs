//! Refuses launchers that would not form one group of workers.

use super::{Submission, refuse};
use crate::exit::Failure;

const LAUNCHERS: [&str; 6] =
    ["torchrun", "torch.distributed.run", "torch.distributed.launch", "mpirun", "mpiexec", "horovodrun"];
const ACCELERATE_FLAGS: [(&str, &str); 5] = [
    ("--num_machines", "$ARES_NODES"),
    ("--machine_rank", "$NODE_RANK"),
    ("--num_processes", "$ARES_GPUS"),
    ("--main_process_ip", "$MASTER_ADDR"),
    ("--main_process_port", "$MASTER_PORT"),
];

pub(super) fn check(job: &Submission) -> Result<(), Failure> {
    let Some(shape) = &job.spec.shape else { return Ok(()) };
    let words = job.scripts.words(job.body);
    let words: Vec<&str> = words.iter().map(|word| word.rsplit('/').next().unwrap_or(word)).collect();
    let has_accelerate = words.windows(2).any(|pair| pair == ["accelerate", "launch"]);
    if shape.ranks_per_node > 1 {
        let launcher = match words.first() {
            _ if has_accelerate => Some("accelerate"),
            Some(&"deepspeed") => Some("deepspeed"),
            _ => words.iter().copied().find(|word| LAUNCHERS.contains(word)),
        };
        // A script that looks at its rank may start the launcher only once.
        let tells_ranks_apart = job.scripts.shells().any(|shell| tests_rank(&shell.text));
        if let Some(launcher) = launcher
            && !tells_ranks_apart
        {
            let ranks = shape.ranks_per_node;
            let problem = format!("{launcher} starts its own processes, and would run {ranks} times on each node");
            return refuse(problem, format!("remove --ranks-per-node, or run the program without {launcher}"));
        }
    } else if has_accelerate && shape.nodes > 1 && shape.gpus_per_rank > 1 {
        // With one GPU per node, accelerate runs the program directly, and the rank variables reach it.
        return check_accelerate(job);
    }
    Ok(())
}

fn tests_rank(text: &str) -> bool {
    ["$RANK", "${RANK", "LOCAL_RANK"].iter().any(|name| text.contains(name))
}

/// `accelerate launch` inherits torchrun's defaults, but replaces the port with 29500, and a node where that port is
/// taken trains alone. It reads no variable for these options, so only its flags can fix that.
fn check_accelerate(job: &Submission) -> Result<(), Failure> {
    // A launch with a node rank was written for several nodes, and a configuration file may supply the rest.
    if has_flag(job, "--machine_rank") || has_flag(job, "--main_process_port") {
        return Ok(());
    }
    let mut missing = Vec::new();
    for (flag, value) in ACCELERATE_FLAGS {
        if !has_flag(job, flag) {
            missing.push(format!("{flag} {value}"));
        }
    }
    refuse(
        "accelerate launch could hang, or train separately on each node",
        format!("in a script or sh -c '...', add {} after launch", missing.join(" ")),
    )
}

/// accelerate accepts hyphens for underscores.
fn has_flag(job: &Submission, flag: &str) -> bool {
    [flag.to_owned(), flag.replace('_', "-")]
        .iter()
        .any(|flag| job.scripts.mention(flag) || job.body.argv.iter().any(|word| word.starts_with(flag)))
}
