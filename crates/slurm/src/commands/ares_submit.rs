//! A script with `#SBATCH` lines under `ares submit` and `ares run`, which take sbatch's translation of it.

use api_model::request::Gpus;
use client::connect::{client, runtime};
use client::exit::{Failure, in_one_line};
use client::global::Global;
use client::job::environment::chosen_export;
use client::job::{self, FileContext, JobArgs};
use client::job_sources::directives::{Directive, merged, overridden_fields};
use client::job_sources::job_file::{Caller, SlurmScript};
use job_runtime::steps::task_setup::OVERRIDE_PREFIX;

use super::{check_clusters, sbatch};
use crate::error::SlurmError;
use crate::options::getopt::{Line, ParsedOption};
use crate::options::{input_variables, spellings};
use crate::submit::command_path::Links;
use crate::submit::draft::Draft;
use crate::submit::{request, translation};

/// Options of Ares that become sbatch's, since Slurm's variables or other options follow from them.
const CONVERTED: [(&str, &str); 18] = [
    ("name", "job-name"),
    ("nodes", "nodes"),
    ("gpus", "gpus"),
    ("gpu-mem", "gpus"),
    ("gpus-per-node", "gpus-per-node"),
    ("cores", "cpus-per-task"),
    ("mem", "mem"),
    ("time-limit", "time"),
    ("signal", "signal"),
    ("array", "array"),
    ("tenant", "account"),
    ("priority", "priority"),
    ("priority-class", "qos"),
    ("reservation", "reservation"),
    ("constraint", "constraint"),
    ("stdout", "output"),
    ("stderr", "error"),
    ("image", "container-image"),
];
/// Options of Ares that keep their own meaning, and the option of sbatch that each takes the place of.
const REPLACING: [(&str, &str); 3] = [("after", "dependency"), ("nodelist", "nodelist"), ("export", "export")];

/// The job for a script, with the script attached.
pub fn job(script: SlurmScript, context: FileContext, global: &Global) -> Result<JobArgs, Failure> {
    let SlurmScript { source, operands, defaults, overrides, caller } = script;
    if overrides.iter().any(|it| it.option == "ranks-per-node" && it.values().any(|ranks| ranks != "1")) {
        return Err(Failure::usage("--ranks-per-node does not apply to a script with #SBATCH lines, which runs once")
            .advise("write #SBATCH --ntasks-per-node, and start the tasks with srun"));
    }
    let (weakest, mut defaults) = convert(defaults);
    let (strongest, mut overrides) = convert(overrides);
    // A project's default is for its other jobs.
    defaults.retain(|default| default.option != "ranks-per-node");
    overrides.retain(|it| it.option != "ranks-per-node");

    let variables = spellings::parse_variables(&sbatch::PROGRAM, input_variables::lookup)?;
    let directives = sbatch::directives(&source).map_err(|error| Failure::from(error).about(&source.name))?;
    let mut line = Line { operands, ..strongest.over(variables).over(directives).over(weakest) };
    check_clusters(&line)?;
    check_sbatch_modes(&line, caller)?;
    let has_native_gpus = line.options.iter().any(|option| option.name == "gpus" && option.value.is_none());
    if has_native_gpus {
        line.remove("gpus-per-task");
    } else {
        defaults.retain(|it| !is_native_gpus(it));
        overrides.retain(|it| !is_native_gpus(it));
    }
    let has_own_export = line.has("export");
    for (ours, theirs) in REPLACING {
        if overrides.iter().any(|it| it.option == ours) {
            line.remove(theirs);
        }
    }
    // An empty value only cancels a weaker one.
    for (_, theirs) in CONVERTED {
        if line.value(theirs) == Some("") {
            line.remove(theirs);
        }
    }

    let has_own_directory = merged(vec![defaults.clone(), overrides.clone()]).iter().any(gives_own_directory);
    let (line, mut program) = sbatch::prepare(line, source, Some(&Links::OfNode))?;
    if caller == Caller::Terminal {
        program.stdout = None;
        program.stderr = None;
    } else if !line.has("output") && (caller == Caller::Run || has_own_directory) {
        program.stdout = None;
    }
    if has_own_directory {
        program.env.push((format!("{OVERRIDE_PREFIX}SLURM_SUBMIT_DIR"), "${PWD}".to_owned()));
    }
    let mut draft = draft_between(defaults, &overrides, &line)?;
    if !has_own_export {
        export_whole_environment(&mut draft, &context)?;
    }
    let client = client(global)?;
    let mut job = runtime()?.block_on(async {
        let line = request::with_node_count(&client, &line, &program).await?;
        translation::translate(&client, &line, &program, draft).await
    })?;
    if has_native_gpus && (job.request.nodes > 1 || job.request.gpus_per_node > 0) {
        let what = "a share, a range or alternatives of GPUs cannot be combined with several nodes or --ntasks-per-gpu";
        return Err(Failure::usage(what).advise("use --gpus-per-node"));
    }
    // Variables and labels add up, and the last value counts.
    let strongest = parse(&overrides)?.request;
    job.request.env.extend(strongest.env);
    job.request.label.extend(strongest.label);
    job.context = context;
    job.attach(program.script)?;
    Ok(job)
}

fn parse(directives: &[Directive]) -> Result<JobArgs, Failure> {
    let words = directives.iter().flat_map(|directive| &directive.words).map(String::as_str);
    job::parse(words).map_err(|error| Failure::usage(in_one_line(&error)))
}

/// A job with the options of Ares, in which Slurm's can replace the defaults, but not the overrides.
fn draft_between(mut defaults: Vec<Directive>, overrides: &[Directive], line: &Line) -> Result<Draft, Failure> {
    let mut overridden = overridden_fields(overrides);
    // The line has the strongest number of nodes. If that conflicts with the GPUs, the job is refused.
    overridden.retain(|field| field != "nodes");
    // Only a relative directory is one within the upload.
    if line.value("chdir").is_some_and(|dir| dir.starts_with('/')) && !overridden.iter().any(|field| field == "chdir") {
        defaults.retain(|default| !["upload", "persist"].contains(&default.option.as_str()));
    }
    Ok(Draft { job: parse(&merged(vec![defaults, overrides.to_vec()]))?, overridden })
}

/// Exports all variables, as sbatch does, unless the user has chosen `none` here or in a setting.
fn export_whole_environment(draft: &mut Draft, context: &FileContext) -> Result<(), Failure> {
    draft.overridden.push("export".to_owned());
    let request = &mut draft.job.request;
    let project = context.project.as_ref().map_or("", |project| &project.export);
    if chosen_export(request.export.as_deref(), project)?.is_none() {
        return Ok(());
    }
    if !request.is_federated() {
        request.export = Some(format!("all,{}", request.export.as_deref().unwrap_or_default()));
    } else if request.export.is_none() {
        return Err(Failure::usage("a script with #SBATCH lines would send all your variables to a partner")
            .advise("name those that it needs with --export, or add --export all"));
    }
    Ok(())
}

/// Splits options of Ares into those that become sbatch's, and the others.
fn convert(directives: Vec<Directive>) -> (Line, Vec<Directive>) {
    let mut line = Line::default();
    let mut others = Vec::new();
    for directive in directives {
        let Some((_, name)) = CONVERTED.iter().find(|(ours, _)| *ours == directive.option) else {
            others.push(directive);
            continue;
        };
        let value = directive.values().last().unwrap_or_default();
        // Slurm has no words for such GPUs, so the line gets the option only for its precedence.
        let is_native = is_native_gpus(&directive);
        if is_native || value.is_empty() {
            others.push(directive);
        }
        line.options.push(ParsedOption { name, value: if is_native { None } else { Some(value) } });
    }
    (line.without_repeats(), others)
}

/// Whether it requests a share, a range or alternatives of GPUs, as opposed to `8` or `h100:8`.
fn is_native_gpus(directive: &Directive) -> bool {
    let value = directive.values().last().unwrap_or_default();
    match (directive.option.as_str(), value.parse()) {
        ("gpus", Ok(Gpus::Count(count))) => count.least != count.most,
        ("gpus", Ok(Gpus::Types(types, count))) => types.len() > 1 || count.least != count.most,
        ("gpus" | "gpu-mem", _) => !value.is_empty(),
        _ => false,
    }
}

/// Such a job does not start in the submitter's directory, which its node may lack.
fn gives_own_directory(directive: &Directive) -> bool {
    ["upload", "input"].contains(&directive.option.as_str()) && directive.words.iter().any(|word| !word.ends_with('='))
}

/// Refuses the options that are about sbatch itself, and not its job.
fn check_sbatch_modes(line: &Line, caller: Caller) -> Result<(), SlurmError> {
    if line.has("test-only") {
        return Err(SlurmError::new("--test-only needs sbatch; or remove it, and use ares submit --dry-run"));
    }
    if line.has("wait") && caller == Caller::Submit {
        return Err(SlurmError::new("ares submit cannot --wait for the job; use ares run or sbatch"));
    }
    Ok(())
}
