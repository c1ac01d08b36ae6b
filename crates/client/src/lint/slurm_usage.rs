//! Finds scripts that expect Slurm around them, in a job that was not submitted as Slurm's.

use job_runtime::own_binary;

use super::{Submission, refuse};
use crate::exit::Failure;
use crate::job::environment::find_in_path;
use crate::user_text::{shell_parts, shell_script, variable_reads};

const INDEX: &str = "SLURM_ARRAY_TASK_ID";
/// Slurm's variables, and the variables of Ares that replace them.
const VARIABLES: [(&str, &str); 16] = [
    ("SLURM_ARRAY_TASK_ID", "ARES_TASK_INDEX"),
    ("SLURM_ARRAY_JOB_ID", "ARES_ARRAY_JOB_ID"),
    ("SLURM_JOB_ID", "ARES_JOB_ID"),
    ("SLURM_JOBID", "ARES_JOB_ID"),
    ("SLURM_JOB_NAME", "ARES_JOB_NAME"),
    ("SLURM_PROCID", "RANK"),
    ("SLURM_NTASKS", "WORLD_SIZE"),
    ("SLURM_NPROCS", "WORLD_SIZE"),
    ("SLURM_LOCALID", "LOCAL_RANK"),
    ("SLURM_NTASKS_PER_NODE", "LOCAL_WORLD_SIZE"),
    ("SLURM_NODEID", "NODE_RANK"),
    ("SLURM_NNODES", "ARES_NODES"),
    ("SLURM_JOB_NUM_NODES", "ARES_NODES"),
    ("SLURM_GPUS", "ARES_GPUS"),
    ("SLURM_JOB_GPUS", "CUDA_VISIBLE_DEVICES"),
    ("SLURMD_NODENAME", "ARES_NODE"),
];
/// Slurm's variables without a counterpart among variables, and what to use instead.
const OTHERWISE: [(&str, &str); 5] = [
    ("SLURM_SUBMIT_DIR", "the working directory with --chdir"),
    ("SLURM_RESTART_COUNT", "ARES_ATTEMPT minus 1"),
    ("SLURM_CPUS_PER_TASK", "the value of --cores"),
    ("SLURM_JOB_NODELIST", "not needed (MASTER_ADDR is the first node)"),
    ("SLURM_NODELIST", "not needed (MASTER_ADDR is the first node)"),
];
/// Slurm's programs, and what to do instead.
const PROGRAMS: [(&str, &str); 8] = [
    ("srun", "remove it and use --ranks-per-node N, or submit the job with sbatch (see ares slurm-links)"),
    ("sbatch", "use ares submit -- COMMAND"),
    ("salloc", "use ares run -- COMMAND"),
    ("scontrol", "use ares show JOB, or MASTER_ADDR for the address of the first node"),
    ("squeue", "use ares queue"),
    ("scancel", "use ares cancel JOB"),
    ("sacct", "use ares history"),
    ("sinfo", "use ares nodes"),
];

/// A shell takes a variable that is not set for empty, and goes on. Other languages fail, or were written to do without.
pub(super) fn check(job: &Submission) -> Result<(), Failure> {
    for script in job.scripts.started() {
        let work = shell_parts::work(&script.text);
        let mut lacking = Vec::new();
        if script.is_shell && !is_portable(&script.text) {
            lacking.extend(variable_reads::expected_by_shell(&work));
        }
        // With its default, each task of an array would do the same work.
        let needs_index = job.spec.array.is_some() && !job.is_sweep() && !job.scripts.mention("ARES_TASK_");
        if needs_index && !lacking.contains(&INDEX) && script.variables().contains(INDEX) {
            lacking.push(INDEX);
        }
        lacking.retain(|name| is_slurms(name) && !is_given(job, name));
        if !lacking.is_empty() {
            let replacements: Vec<String> = lacking.iter().map(|name| replacement(name)).collect();
            return refuse(
                format!("{} reads {}, which only a Slurm job has", script.name, lacking.join(", ")),
                format!(
                    "add an #SBATCH line and submit the script itself, give each a value with -e, or rewrite it: {}",
                    replacements.join(", ")
                ),
            );
        }
    }
    Ok(())
}

/// Whether a shell script was written to run without Slurm too.
fn is_portable(text: &str) -> bool {
    let names = variable_reads::expanded_by_shell(text);
    names.iter().any(|name| name.starts_with("ARES_") || is_slurms(name) && variable_reads::is_optional(text, name))
}

fn is_slurms(name: &str) -> bool {
    name.starts_with("SLURM_") || name.starts_with("SLURMD_")
}

/// Whether the job's options or one of its scripts set the variable.
fn is_given(job: &Submission, name: &str) -> bool {
    let assignment = format!("{name}=");
    job.body.env.contains_key(name)
        || job.scripts.mention(&assignment)
        || job.body.argv.iter().any(|word| word.starts_with(&assignment))
}

fn replacement(theirs: &str) -> String {
    match VARIABLES.iter().chain(&OTHERWISE).find(|(name, _)| *name == theirs) {
        Some((_, ours)) => format!("{theirs} is {ours}"),
        None => format!("{theirs} has no equivalent"),
    }
}

/// The variable of Ares that has the value of this one of Slurm.
pub(super) fn ares_variable(theirs: &str) -> Option<&'static str> {
    VARIABLES.iter().find(|(name, _)| *name == theirs).map(|(_, ours)| *ours)
}

/// The note about a Slurm command that the job calls. Only the nodes know whether they have it.
pub(super) fn missing_program_note(job: &Submission) -> Option<String> {
    let mut called: Vec<String> = job.scripts.shells().flat_map(|shell| shell_script::programs(&shell.text)).collect();
    called.extend(job.body.argv.first().cloned());
    let (theirs, instead) = PROGRAMS.iter().find(|(theirs, _)| called.iter().any(|program| program == theirs))?;
    let Some(link) = find_in_path(theirs, job.path).filter(|path| own_binary::is_installed_at(path)) else {
        return Some(format!("The job calls {theirs}, a Slurm command: {instead}."));
    };
    let dir = link.parent()?;
    if job.body.env.get("PATH").is_some_and(|path| std::env::split_paths(path).any(|known| known == dir)) {
        return None;
    }
    let dir = dir.display();
    Some(format!(
        "The job calls {theirs}. If the nodes' PATH lacks {dir}, add --export PATH, or submit it with sbatch."
    ))
}
