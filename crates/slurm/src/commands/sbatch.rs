//! `sbatch`: submits a batch script, which runs on the first node of its job.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;

use client::connect::follow::{Follower, until_ended};
use client::connect::{client, runtime, user};
use client::exit::of_job;
use client::global::Global;
use client::job_sources::script_lines::{Mark, directive_words, header};
use client::job_sources::slurm_site::SiteSettings;
use client::output::while_read;
use client::process::interrupt_message::InterruptMessage;
use client::user_text::excerpt::Source;
use client::user_text::shell_script::arguments_of;
use proto::{Client, v1};

use super::common::COMMON;
use super::{check_clusters, srun};
use crate::error::SlurmError;
use crate::format::times::moment;
use crate::options::getopt::Arity::{Nothing, Perhaps, Value};
use crate::options::getopt::Support::{But, Idle, No, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::options::input_variables;
use crate::options::spellings;
use crate::options::submit_options::{ALIASES, SHARED};
use crate::query::lookup::{self, SlurmJobRef};
use crate::query::states::INFEASIBLE;
use crate::submit::command_path::Links;
use crate::submit::request::{described, refused};
use crate::submit::{batch_input, command_path, environment, login_environment, translation};

/// Slurm has no limit, but a script that always fails must end.
const MAX_EXIT_REQUEUES: u32 = 20;

const OPTIONS: &[Opt] = &[
    opt("array", 'a', Value, Yes),
    opt("batch", '\0', Value, No("the script runs on the first node of its job")),
    opt("error", 'e', Value, Yes),
    opt("export", '\0', Value, Yes),
    opt("export-file", '\0', Value, No("pass variables with --export")),
    opt("get-user-env", '\0', Perhaps, But("shell scripts get a login's environment whenever --export lacks ALL")),
    opt("gid", '\0', Value, No("jobs run as the submitting user")),
    opt("ignore-pbs", '\0', Nothing, But("#PBS and #BSUB lines are never read; without this they are refused")),
    opt("input", 'i', Value, But("only for shell scripts")),
    opt("kill-on-invalid-dep", '\0', Value, Idle),
    opt("no-requeue", '\0', Nothing, But("scontrol requeue still works")),
    opt("open-mode", '\0', Value, Yes),
    opt("output", 'o', Value, Yes),
    opt("parsable", '\0', Nothing, Yes),
    opt("propagate", '\0', Perhaps, But("the default is NONE")),
    opt("requeue", '\0', Perhaps, But("=expedite is an ordinary requeue")),
    opt("test-only", '\0', Nothing, Yes),
    opt("uid", '\0', Value, No("jobs run as the submitting user")),
    opt("wait", 'W', Nothing, Yes),
    opt("wait-all-nodes", '\0', Value, Idle),
    opt("wrap", '\0', Value, Yes),
];

pub static PROGRAM: Program = Program {
    name: "sbatch",
    operands: " [SCRIPT [ARGS]...]",
    about: "Submits a batch script; without one it reads standard input.",
    options: &[OPTIONS, SHARED, COMMON],
    aliases: ALIASES,
    variables: input_variables::SBATCH,
    runs_a_command: true,
};

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let script = script(&line)?;
    let line = line.over(directives(&script)?);
    check_clusters(&line)?;
    let (line, program) = prepare(line, script, command_path::links_dir().map(Links::In).as_ref())?;
    let client = client(global)?;
    runtime()?.block_on(async {
        let failed = |fault: SlurmError| fault.with_context("Batch job submission failed");
        let mut spec = described(&client, &line, &program, global).await.map_err(failed)?;
        apply_requeue_exit(&mut spec, &SiteSettings::load()?);
        let is_waited_for = line.has("wait");
        let request = v1::SubmitJobRequest::new(spec.clone(), user());
        if line.has("test-only") {
            return preview(&client, request).await;
        }
        let mut words =
            InterruptMessage::install("sbatch: interrupted; the job may have been submitted: squeue --me lists yours");
        let reply = client.submit_job(request).await.map_err(|error| failed(refused(error)))?;
        words.change(&format!("sbatch: interrupted; job {} was submitted", reply.job_id));
        let message = match (line.has("parsable"), line.has("quiet")) {
            (true, _) => format!("{}\n", reply.job_id),
            (false, true) => String::new(),
            (false, false) => format!("Submitted batch job {}\n", reply.job_id),
        };
        while_read(message.as_bytes())?;
        drop(words);
        client::messages::accepted::print_warning("sbatch", &reply.warning);
        client::job::mail::no_program_warning(&reply, &spec).iter().for_each(|warning| eprintln!("sbatch: {warning}"));
        if !is_waited_for {
            return Ok(ExitCode::SUCCESS);
        }
        let job = until_ended(&Follower::new(&client, global).answered(), reply.job_id, false).await?;
        Ok(ExitCode::from(exit_code(&client, &job).await))
    })
}

/// The options of the script's `#SBATCH` lines.
pub(super) fn directives(script: &Source) -> Result<Line, SlurmError> {
    let words = directive_words(script, Mark::Slurm)?.into_iter().map(|word| word.text).collect();
    let line = spellings::parse(&PROGRAM, words)?;
    if let Some(stray) = line.operands.first() {
        return Err(SlurmError::new(format!("Invalid directive found in batch script: {stray}")));
    }
    spellings::expand_node_lists(line)
}

/// What the job runs, and the line without the options that are now part of that. `links`: where the script finds srun,
/// unless every PATH has it.
pub(super) fn prepare(
    line: Line,
    mut script: Source,
    links: Option<&Links>,
) -> Result<(Line, translation::Program), SlurmError> {
    if !line.has("ignore-pbs") && header(&script.text).any(|text| text.starts_with("#PBS") || text.starts_with("#BSUB"))
    {
        return Err(SlurmError::new(
            "#PBS and #BSUB lines are not supported: write them as #SBATCH lines, or add #SBATCH --ignore-pbs",
        ));
    }
    for refusal in srun_refusals(&script.text) {
        eprintln!("sbatch: warning: a step of this script will fail if reached: {refusal}");
    }
    if let Some(file) = line.value("input").filter(|file| *file != "/dev/null") {
        script.text = batch_input::redirect(&script.text, file)?;
    }
    if let Some(links) = links {
        script.text = command_path::restore_after_profile(&script.text, links);
    }
    if let Some(export) = line.value("export")
        && !line.has("container-image")
    {
        script.text = login_environment::import(&script.text, export);
    }
    let line = crate::container::standalone::wrap_script(line, &mut script.text)?;
    let mut program = program(&line, script);
    program.env = environment::batch_variables(line.value("export"), links);
    Ok((line, program))
}

/// Turns the site's `requeue-exit` into retries.
fn apply_requeue_exit(spec: &mut v1::JobSpec, site: &SiteSettings) {
    if !site.requeue_exit.is_empty() && !spec.no_requeue {
        let retry = spec.retry.get_or_insert_default();
        retry.max = MAX_EXIT_REQUEUES;
        retry.on_exit = site.requeue_exit.iter().map(|code| code.get().into()).collect();
    }
}

/// The exit code of a job that has ended. That of a failed array is the highest among the tasks that are still known.
async fn exit_code(client: &Client, job: &v1::Job) -> u8 {
    let code = of_job(job);
    if code == 0 || job.array.is_none() {
        return code;
    }
    let array = SlurmJobRef { id: job.id, indexes: Vec::new(), step: None };
    let rows = lookup::named(client, &[array], true).await.unwrap_or_default();
    rows.iter().map(|row| of_job(&row.job)).fold(code, u8::max)
}

/// The script: the text of `--wrap`, the file that is named, or what is piped.
fn script(line: &Line) -> Result<Source, SlurmError> {
    let script = match (line.value("wrap"), line.operands.first()) {
        (Some(_), Some(_)) => return Err(SlurmError::new("Script arguments not permitted with --wrap option")),
        (Some(text), None) => {
            let text = format!("#!/bin/sh\n# This script was created by sbatch --wrap.\n\n{text}\n");
            return Ok(Source { name: "wrap".to_owned(), text });
        }
        (None, Some(file)) if !Path::new(file).exists() => {
            return Err(SlurmError::new(format!("Unable to open file {file}")));
        }
        (None, file) => Source::read(file.map_or("-", String::as_str))?,
    };
    if !script.text.starts_with("#!") {
        return Err(SlurmError::new(
            "This does not look like a batch script.  The first line must start with #! followed by the path to an \
             interpreter. For instance: #!/bin/sh",
        ));
    }
    Ok(script)
}

/// The errors that the script's srun calls will report, as far as their options are literal.
fn srun_refusals(script: &str) -> BTreeSet<String> {
    let refusal = |mut words: Vec<String>| {
        let is_unknown =
            |word: &String| word.starts_with('-') && word.split('=').next().is_some_and(|name| name.contains('$'));
        words.truncate(words.iter().position(is_unknown).unwrap_or(words.len()));
        let checked = spellings::parse(&srun::PROGRAM, words).and_then(|mut line| {
            line.options.retain(|option| !option.value.as_ref().is_some_and(|value| value.contains('$')));
            srun::validate(&line)
        });
        Some(checked.err()?.lines("srun").lines().next()?.replace(char::is_control, " "))
    };
    arguments_of(script, "srun").into_iter().filter_map(refusal).collect()
}

/// The name of a job whose user names none.
fn name(script: &Source) -> String {
    let file = Path::new(&script.name).file_name().and_then(|name| name.to_str()).unwrap_or("sbatch");
    if script.name == "stdin" { "sbatch" } else { file }.to_owned()
}

/// What runs, and where its output goes.
fn program(line: &Line, script: Source) -> translation::Program {
    let is_array = line.has("array");
    let default_output = if is_array { "slurm-%A_%a.out" } else { "slurm-%j.out" };
    // Scripts find their own directory through `scontrol show job`.
    let path = line.operands.first().and_then(|file| std::path::absolute(file).ok());
    let mut command = vec![path.map_or_else(|| name(&script), |path| path.display().to_string())];
    command.extend(line.operands.iter().skip(1).cloned());
    translation::Program {
        name: name(&script),
        command,
        script: script.text,
        stdout: Some(batch_pattern(line.value("output").unwrap_or(default_output), is_array)),
        stderr: line.value("error").map(|pattern| batch_pattern(pattern, is_array)),
        appends: line.value("open-mode").is_some_and(|mode| mode.starts_with('a')),
        env: Vec::new(),
    }
}

/// A file's pattern with Slurm's values for the batch step, and for the index of a job that is not an array.
fn batch_pattern(pattern: &str, is_array: bool) -> String {
    let index = if is_array { "%a" } else { "4294967294" };
    pattern.split("%%").map(|part| part.replace("%s", "batch").replace("%a", index)).collect::<Vec<_>>().join("%%")
}

/// When the job would start.
async fn preview(client: &Client, request: v1::SubmitJobRequest) -> Result<ExitCode, SlurmError> {
    let partition = request.job.as_ref().and_then(|job| job.body.as_ref()?.env.get("SLURM_JOB_PARTITION").cloned());
    let begin_ms = request.job.as_ref().map_or(0, |job| job.begin_unix_ms);
    let why = client.preview_job(request).await.map_err(refused)?;
    let partition = partition.unwrap_or_default();
    let cpus: u32 = why.parts.iter().map(|part| part.cores).sum();
    let nodes = job_runtime::slurm_env::hostlist(why.parts.iter().map(|part| part.node.as_str()));
    let starts = match (why.parts.is_empty(), why.latest_unix_ms) {
        (false, _) => moment(why.now_unix_ms, "now"),
        (true, 0) if INFEASIBLE.contains(&why.code.as_str()) => {
            return Err(SlurmError::new(format!("allocation failure: {}", why.reason)));
        }
        (true, 0) => moment(why.soonest_unix_ms.max(begin_ms), "Unknown"),
        (true, latest) => moment(latest, ""),
    };
    let place = if nodes.is_empty() { String::new() } else { format!(" using {cpus} processors on nodes {nodes}") };
    eprintln!("sbatch: Job {} to start at {starts}{place} in partition {partition}", why.job_id);
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(words: &[&str]) -> Line {
        PROGRAM.read(words.iter().map(|word| (*word).to_owned())).expect("good options")
    }

    #[test]
    fn sbatch_takes_its_script_from_a_file_or_the_wrap_option() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("job.sh");
        let path = file.display().to_string();
        std::fs::write(&file, "#!/bin/sh\n#SBATCH -c 2 --time=5 # minutes\ntrue\n").expect("a file");
        let line = read(&["-J", "a", &path, "-n", "2"]);
        let script = script(&line).expect("a script");
        assert_eq!(directives(&script), Ok(read(&["-c", "2", "--time=5"])));
        let program = program(&line, script);
        assert_eq!(program.command, [path.as_str(), "-n", "2"]);
        assert_eq!(program.stdout.as_deref(), Some("slurm-%j.out"));
        let wrapped = super::script(&read(&["--wrap=echo a"])).expect("a script");
        assert!(wrapped.name == "wrap" && wrapped.text.ends_with("\n\necho a\n"));
        std::fs::write(&file, "true\n").expect("a file");
        for (line, wanted) in [
            (read(&[&path]), "The first line must start with #!"),
            (read(&["--wrap=x", &path]), "not permitted with --wrap"),
            (read(&["/no/such.sh"]), "Unable to open file /no/such.sh"),
        ] {
            let fault = super::script(&line).expect_err(wanted);
            assert!(fault.lines("sbatch").contains(wanted), "{wanted}");
        }
    }

    #[test]
    fn only_literal_unsupported_srun_options_in_a_script_cause_a_warning() {
        for (script, warnings) in [
            ("srun -n $N \\\n  --multi-prog x", 1),
            ("ARGS=\" --wait=60 --frob\"\nA=1 time srun $ARGS x", 1),
            ("ip=$(srun --gpu-bind=bad x); srun a : b", 2),
            ("# srun --frob\necho srun --frob; srun python --frob; srun $CMD --frob", 0),
            ("srun -n $(nproc) x; srun --nodes=$((N - 1)) x; srun -w \"$(hostname)\" x; srun --$OPTION x", 0),
        ] {
            assert_eq!(srun_refusals(script).len(), warnings, "{script}");
        }
    }

    #[test]
    fn random_srun_lines_yield_printable_warnings() {
        let pieces = [
            ";srun ",
            " --gpu-bind=",
            "map_gpu:",
            "mask_gpu:",
            "single:",
            " -N",
            " -G",
            " --",
            "0",
            "4294967295",
            "*",
            ",",
            "-",
            ":",
            "$",
            "(",
            "'",
            "é",
            "\x1b",
        ];
        let mut seed = 1u64;
        let mut piece = |_| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            pieces[(seed >> 33) as usize % pieces.len()]
        };
        for _ in 0..3_000 {
            let script = format!("srun {}", (0..6).map(&mut piece).collect::<String>());
            assert!(srun_refusals(&script).iter().all(|text| !text.contains(char::is_control)), "{script:?}");
        }
    }

    #[test]
    fn each_array_task_gets_its_own_output_file_by_default() {
        assert_eq!(program(&read(&["-a", "0-9"]), Source::default()).stdout.as_deref(), Some("slurm-%A_%a.out"));
        let own = program(&read(&["-o", "%x", "-e", "%x.err", "--open-mode=append"]), Source::default());
        assert_eq!([own.stdout.as_deref(), own.stderr.as_deref()], [Some("%x"), Some("%x.err")]);
        assert!(own.appends);
    }
}
