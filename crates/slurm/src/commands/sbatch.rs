//! `sbatch`: submits a batch script, which runs on the first machine of its job.

use std::path::Path;
use std::process::ExitCode;

use client::connect::follow::{Follower, until_ended};
use client::connect::{client, runtime, user};
use client::exit::of_job;
use client::global::Global;
use client::input::excerpt::Source;
use client::output::while_read;
use client::partitions::MAIN;
use client::process::interrupt_message::InterruptMessage;
use client::submit::directives::sbatch_words;
use proto::{Client, v1};

use super::common::COMMON;
use crate::error::SlurmError;
use crate::format::times::moment;
use crate::options::getopt::Arity::{Nothing, Perhaps, Value};
use crate::options::getopt::Support::{But, Idle, No, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::options::submit_options::{ALIASES, SHARED};
use crate::submit::request::{self, described, refused};

const OPTIONS: &[Opt] = &[
    opt("array", 'a', Value, Yes),
    opt("batch", '\0', Value, No("the script runs on the first machine of its job")),
    opt("error", 'e', Value, Yes),
    opt("export", '\0', Value, Yes),
    opt("export-file", '\0', Value, No("--export names variables")),
    opt("get-user-env", '\0', Perhaps, But("the script has the machine's own; #!/bin/bash -l reads a profile")),
    opt("gid", '\0', Value, No("jobs run as their user")),
    opt("ignore-pbs", '\0', Nothing, Idle),
    opt("input", 'i', Value, But("/dev/null alone: write <FILE behind the command that reads it")),
    opt("kill-on-invalid-dep", '\0', Value, Idle),
    opt("no-requeue", '\0', Nothing, But("a job whose machine was lost starts again all the same")),
    opt("open-mode", '\0', Value, Yes),
    opt("output", 'o', Value, Yes),
    opt("parsable", '\0', Nothing, Yes),
    opt("propagate", '\0', Perhaps, Idle),
    opt("requeue", '\0', Nothing, Idle),
    opt("test-only", '\0', Nothing, Yes),
    opt("uid", '\0', Value, No("jobs run as their user")),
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
    variables: &[
        ("SBATCH_ACCOUNT", "account"),
        ("SBATCH_ARRAY_INX", "array"),
        ("SBATCH_CONSTRAINT", "constraint"),
        ("SBATCH_CPUS_PER_GPU", "cpus-per-gpu"),
        ("SBATCH_ERROR", "error"),
        ("SBATCH_EXCLUSIVE", "exclusive"),
        ("SBATCH_EXPORT", "export"),
        ("SBATCH_GPUS", "gpus"),
        ("SBATCH_GPUS_PER_NODE", "gpus-per-node"),
        ("SBATCH_GPUS_PER_TASK", "gpus-per-task"),
        ("SBATCH_GRES", "gres"),
        ("SBATCH_JOB_NAME", "job-name"),
        ("SBATCH_MEM_PER_CPU", "mem-per-cpu"),
        ("SBATCH_MEM_PER_GPU", "mem-per-gpu"),
        ("SBATCH_MEM_PER_NODE", "mem"),
        ("SBATCH_OPEN_MODE", "open-mode"),
        ("SBATCH_OUTPUT", "output"),
        ("SBATCH_PARTITION", "partition"),
        ("SBATCH_QOS", "qos"),
        ("SBATCH_RESERVATION", "reservation"),
        ("SBATCH_SIGNAL", "signal"),
        ("SBATCH_TIMELIMIT", "time"),
        ("SBATCH_WAIT", "wait"),
    ],
    runs_a_command: true,
};

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let script = script(&line)?;
    let lines = PROGRAM.read(sbatch_words(&script)?)?;
    if let Some(stray) = lines.operands.first() {
        return Err(SlurmError::new(format!("Invalid directive found in batch script: {stray}")));
    }
    let line = line.over(lines);
    if line.value("input").is_some_and(|file| file != "/dev/null") {
        return Err(SlurmError::new("--input can't be had: write <FILE behind the command that reads it"));
    }
    let client = client(global)?.staying();
    runtime()?.block_on(async {
        let failed = |fault: SlurmError| fault.with_context("Batch job submission failed");
        let spec = described(&client, &line, &name(&script), program(&line, script)).await.map_err(failed)?;
        let is_waited_for = line.has("wait");
        let request = v1::SubmitJobRequest::new(spec.clone(), user());
        if line.has("test-only") {
            return preview(&client, request).await;
        }
        let mut words =
            InterruptMessage::install("sbatch: interrupted; the job may have been submitted: squeue --me lists yours");
        let reply = client.submit_job(request).await.map_err(|error| failed(refused(error)))?;
        words.change(&format!("sbatch: interrupted; job {} was submitted", reply.job_id));
        let told = match (line.has("parsable"), line.has("quiet")) {
            (true, _) => format!("{}\n", reply.job_id),
            (false, true) => String::new(),
            (false, false) => format!("Submitted batch job {}\n", reply.job_id),
        };
        while_read(told.as_bytes())?;
        drop(words);
        if !reply.hopeless.is_empty() {
            eprintln!("sbatch: job {} waits for other machines: {}", reply.job_id, reply.hopeless);
        }
        client::job::mail::no_program_warning(&reply, &spec).iter().for_each(|warning| eprintln!("sbatch: {warning}"));
        if !is_waited_for {
            return Ok(ExitCode::SUCCESS);
        }
        let job = until_ended(&Follower::new(&client, global).answered(), reply.job_id, false).await?;
        Ok(ExitCode::from(of_job(&job)))
    })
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

/// The name of a job whose user names none.
fn name(script: &Source) -> String {
    let file = Path::new(&script.name).file_name().and_then(|name| name.to_str()).unwrap_or("sbatch");
    if script.name == "stdin" { "sbatch" } else { file }.to_owned()
}

/// What runs, and where its output goes.
fn program(line: &Line, script: Source) -> request::Program {
    let output = if line.has("array") { "slurm-%A_%a.out" } else { "slurm-%j.out" };
    let mut words = vec![format!("--stdout={}", line.value("output").unwrap_or(output))];
    words.extend(line.value("error").map(|file| format!("--stderr={file}")));
    let appends = line.value("open-mode").is_some_and(|mode| mode.starts_with('a'));
    words.extend(appends.then(|| "--open-mode=append".to_owned()));
    let arguments = line.operands.iter().skip(1).cloned();
    let command = std::iter::once(name(&script)).chain(arguments).collect();
    request::Program { command, script: script.text, words }
}

/// When the job would start.
async fn preview(client: &Client, request: v1::SubmitJobRequest) -> Result<ExitCode, SlurmError> {
    let partition = request.job.as_ref().and_then(|job| job.labels.get(client::partitions::LABEL).cloned());
    let why = client.preview_job(request).await.map_err(refused)?;
    let partition = partition.unwrap_or_else(|| MAIN.to_owned());
    let cpus: u32 = why.parts.iter().map(|part| part.cores).sum();
    let nodes = job_runtime::slurm_env::hostlist(why.parts.iter().map(|part| part.node.as_str()));
    let starts = match (why.parts.is_empty(), why.latest_unix_ms) {
        (false, _) => moment(why.now_unix_ms, "now"),
        (true, 0) => return Err(SlurmError::new(format!("allocation failure: {}", why.reason))),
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
    fn a_script_comes_from_a_file_or_an_option() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("job.sh");
        let path = file.display().to_string();
        std::fs::write(&file, "#!/bin/sh\n#SBATCH -c 2 --time=5 # minutes\ntrue\n").expect("a file");
        let line = read(&["-J", "a", &path, "-n", "2"]);
        let script = script(&line).expect("a script");
        assert_eq!(
            sbatch_words(&script).map_err(|failure| failure.message),
            Ok(["-c", "2", "--time=5"].map(str::to_owned).to_vec())
        );
        let program = program(&line, script);
        assert_eq!(program.command, ["job.sh", "-n", "2"]);
        assert_eq!(program.words, ["--stdout=slurm-%j.out"]);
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
    fn arrays_have_a_file_for_each_task() {
        let words = |options: &[&str]| program(&read(options), Source::default()).words.join(" ");
        assert_eq!(words(&["-a", "0-9"]), "--stdout=slurm-%A_%a.out");
        let own = words(&["-o", "%x", "-e", "%x.err", "--open-mode=append"]);
        assert_eq!(own, "--stdout=%x --stderr=%x.err --open-mode=append");
    }
}
