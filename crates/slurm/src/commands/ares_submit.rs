//! A script with `#SBATCH` lines under `ares submit` and `ares run`, which take sbatch's translation of it.

use api_model::request::Gpus;
use client::connect::{client, runtime};
use client::exit::Failure;
use client::global::Global;
use client::job::environment::chosen_export;
use client::job::{FileContext, JobArgs};
use client::submit::directives::{Directive, merged};
use client::submit::job_file::{Caller, SlurmScript};
use job_runtime::steps::task_setup::OVERRIDE_PREFIX;

use super::{check_clusters, sbatch};
use crate::error::SlurmError;
use crate::options::getopt::{Line, ParsedOption};
use crate::options::{input_variables, spellings};
use crate::submit::command_path::Links;
use crate::submit::request;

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

    let variables = spellings::parse_variables(&sbatch::PROGRAM, input_variables::lookup)?;
    let directives = sbatch::directives(&source).map_err(|error| Failure::from(error).about(&source.name))?;
    let mut line = Line { operands, ..strongest.over(variables).over(directives).over(weakest) };
    check_clusters(&line)?;
    check_sbatch_modes(&line, caller)?;
    let native_gpus = take_native_gpus(&mut line);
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
    let name = sbatch::name(&source);
    let (line, mut program) = sbatch::prepare(line, source, Some(&Links::OfNode))?;
    if caller == Caller::Terminal {
        program.words.retain(|word| !word.starts_with("--stdout=") && !word.starts_with("--stderr="));
    } else if !line.has("output") && (caller == Caller::Run || has_own_directory) {
        program.words.retain(|word| !word.starts_with("--stdout="));
    }
    if has_own_directory {
        program.words.push(format!("--env={OVERRIDE_PREFIX}SLURM_SUBMIT_DIR=${{PWD}}"));
    }
    let client = client(global)?;
    let mut translation = runtime()?.block_on(async {
        let line = request::with_node_count(&client, &line, &name, &program).await?;
        request::translate(&client, &line, &name).await
    })?;
    translation.words.append(&mut program.words);
    if let Some(word) = native_gpus {
        // They conflict with any other number of nodes, which the parser reports.
        translation.words.retain(|word| word != "--nodes=1");
        translation.words.push(word);
    }
    overrides.retain(|it| it.option != "ranks-per-node");
    if !has_own_export {
        translation.words.retain(|word| word != "--export=all");
        let options = merged(vec![defaults.clone(), overrides.clone()]);
        overrides.extend(whole_environment(&options, &context)?);
    }
    let translated = translation.words.into_iter().map(Directive::of_word).collect();
    translation.words = merged(vec![defaults, translated, overrides]).into_iter().flat_map(|it| it.words).collect();
    let mut job = translation.parse(&program.command)?;
    job.context = context;
    job.attach(program.script)?;
    Ok(job)
}

/// The option that exports all variables, as sbatch does, unless the user has chosen `none` here or in a setting.
fn whole_environment(options: &[Directive], context: &FileContext) -> Result<Option<Directive>, Failure> {
    let named = options.iter().filter(|it| it.option == "export").flat_map(Directive::values).last();
    let project = context.project.as_ref().map_or("", |project| &project.export);
    if chosen_export(named.as_deref(), project)?.is_none() {
        return Ok(None);
    }
    let may_leave = options.iter().any(|it| ["anywhere", "cluster", "region"].contains(&it.option.as_str()));
    match named {
        Some(_) if may_leave => Ok(None),
        None if may_leave => {
            Err(Failure::usage("a script with #SBATCH lines would send all your variables to a partner")
                .advise("name those that it needs with --export, or add --export all"))
        }
        named => Ok(Some(Directive::of_word(format!("--export=all,{}", named.unwrap_or_default())))),
    }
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
        let mut value = directive.values().last().unwrap_or_default();
        if value.is_empty() {
            others.push(directive);
        } else if *name == "gpus" && (directive.option != "gpus" || !is_fixed_count(&value)) {
            value = format!("--{}={value}", directive.option);
        }
        line.options.push(ParsedOption { name, value: Some(value) });
    }
    (line.without_repeats(), others)
}

/// Whether a value of `--gpus` means the same to Slurm: `8` or `h100:8`.
fn is_fixed_count(gpus: &str) -> bool {
    match gpus.parse() {
        Ok(Gpus::Count(count)) => count.least == count.most,
        Ok(Gpus::Types(types, count)) => types.len() == 1 && count.least == count.most,
        _ => false,
    }
}

/// Slurm cannot say a share, a range or alternatives of GPUs. Such an option of Ares stands in the line only to take
/// part in the precedence.
fn take_native_gpus(line: &mut Line) -> Option<String> {
    let word = line.value("gpus").filter(|value| value.starts_with("--"))?.to_owned();
    line.remove("gpus");
    line.remove("gpus-per-task");
    Some(word)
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
