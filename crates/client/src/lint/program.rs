//! Refuses a command that cannot start, or that would exit at once without doing anything.

use std::path::Path;

use api_model::request::job_inputs;
use job_runtime::script::is_shell_builtin;
use proto::v1;

use super::{Submission, refuse, script_startup};
use crate::exit::Failure;
use crate::job::environment::{find_in_path, is_on_path_of_job};
use crate::job::scripts::{attached_script, is_interpreter};
use crate::job_sources::command_line::Line;
use crate::output::humanize::quoted;
use crate::user_text::shell_script;

pub(super) fn check(job: &Submission) -> Result<(), Failure> {
    let Some(program) = job.body.argv.first() else { return Ok(()) };
    if attached_script(job.body).is_some() {
        return Ok(());
    }
    check_first_word(job, program)?;
    check_has_program_text(job, program)?;
    let Some(file) = started_file(job.body) else { return Ok(()) };
    if file.ends_with(".ipynb") {
        let way = format!("run it with: jupyter nbconvert --to notebook --execute --inplace {}", quoted([file]));
        return refuse(format!("{file} is a notebook, not a script"), way);
    }
    if job.has_image() {
        return Ok(());
    }
    check_file_is_there(job, file)
}

/// The first word is a program, which no shell interprets.
fn check_first_word(job: &Submission, program: &str) -> Result<(), Failure> {
    let dir = &job.scripts.dir;
    let arguments = &job.body.argv[1..];
    let is_file = dir.join(program).is_file();
    if program == "--" {
        return refuse("-- appears twice, so the second one is taken for the program", "remove one");
    }
    if program == "conda" && arguments.first().is_some_and(|word| word == "activate") {
        let way = "activate the environment before you submit, or use conda run -n NAME COMMAND";
        return refuse("conda activate only works in a shell", way);
    }
    if program == "cd" && arguments.len() == 1 {
        let way = format!("to start the job there, put -D {} before --", quoted(arguments));
        return refuse("cd only works in a shell", way);
    }
    if is_shell_builtin(program) && find_in_path(program, job.path).is_none() {
        // Some shells named sh lack `source`, and `module` exists only in a login shell.
        let shell = if program == "module" { "bash -lc" } else { "bash -c" };
        return refuse(format!("{program} only works in a shell"), format!("use {shell} '{program} ... && COMMAND'"));
    }
    if is_file && !program.contains('/') && find_in_path(program, job.path).is_none() && !job.has_image() {
        let line = script_startup::command_of(program, dir).unwrap_or_else(|| format!("./{program}"));
        let problem = format!("{program} would be looked up in the node's PATH");
        return refuse(problem, format!("to run the file in this directory, use {line}"));
    }
    // With --chdir, `lr=0.1/run.sh` and `test runs/go.sh` may be paths on the nodes.
    let names_directory = !job.body.cwd.is_empty() && job.body.cwd_inode == 0;
    if is_file || names_directory && program.contains('/') {
        return Ok(());
    }
    if let Some((name, _)) = program.split_once('=')
        && shell_script::is_variable(program)
    {
        // The value may be a secret, so it is left out.
        return refuse(format!("{name}=... is taken for a program"), format!("put --env {name}=... before --"));
    }
    if let Some((first, _)) = program.split_once(' ')
        && !first.contains('/')
    {
        let mut way = "remove the quotes".to_owned();
        if arguments.is_empty() {
            way += &format!(", or use: sh -c {}", quoted([program]));
        }
        return refuse(format!("{program:?} is taken for the name of one program"), way);
    }
    Ok(())
}

/// A shell or another interpreter without a script exits at once, and succeeds.
fn check_has_program_text(job: &Submission, program: &str) -> Result<(), Failure> {
    if !reads_its_program(job.body) || job.body.input || job.body.terminal || job.is_sweep() {
        return Ok(());
    }
    let way = format!(
        "name a script, or pipe one into ares run. To use it interactively: ares {} --pty -- {}",
        quoted(&as_run_options(job.typed)),
        quoted(&job.body.argv)
    );
    refuse(format!("{program} would have no terminal or input, and exit at once"), way)
}

/// Whether the command reads its program from standard input: `bash`, `python3 -`, `bash -s`.
fn reads_its_program(body: &v1::Body) -> bool {
    let Some((program, words)) = body.argv.split_first() else { return false };
    let reads = match words.iter().find(|word| !["-i", "-l", "--login", "-u"].contains(&word.as_str())) {
        None => true,
        Some(word) => ["-", "-s", "/dev/stdin"].contains(&word.as_str()),
    };
    is_interpreter(program) && reads
}

/// The words of `ares run` that ask for the same resources as the typed command line.
fn as_run_options(typed: &[String]) -> Vec<String> {
    let Some(line) = Line::read(&mut typed.to_vec()) else { return vec!["run".to_owned()] };
    let mut words = typed[1..line.verb].to_vec();
    words.push("run".to_owned());
    for option in line.parsed_options(typed) {
        if !["dry-run", "request-id", "stdout", "stderr", "all-ranks"].contains(&option.name()) {
            words.push(format!("--{}", option.name()));
            words.extend(option.value);
        }
    }
    words
}

/// The file that the command starts: a program with a slash, or the script of an interpreter.
fn started_file(body: &v1::Body) -> Option<&str> {
    let (program, arguments) = body.argv.split_first()?;
    if is_interpreter(program)
        && let Some(script) = arguments.first()
        && !script.starts_with('-')
        && script.contains('.')
    {
        return Some(script);
    }
    Some(program.as_str()).filter(|program| program.contains('/'))
}

fn check_file_is_there(job: &Submission, file: &str) -> Result<(), Failure> {
    let body = job.body;
    let dir = &job.scripts.dir;
    let is_named_directory = !body.cwd.is_empty() && body.cwd_inode == 0 && body.upload.is_none();
    let may_be_input = body.inputs.iter().any(|input| may_bring(&input.path, file));
    // A shell looks its script up in PATH too.
    if Path::new(file).is_absolute() || is_named_directory || may_be_input || find_in_path(file, job.path).is_some() {
        return Ok(());
    }
    if dir.join(file).exists() {
        if !body.inputs.is_empty() && body.upload.is_none() && body.parent.is_none() {
            let problem = format!("with --input the job starts in its own directory, which has no {file}");
            return refuse(problem, "add --upload to bring it along");
        }
        return script_startup::check_executable(job, file);
    }
    // An earlier job, or its user, may still create the file of a job that waits.
    let waits = job.spec.hold || job.spec.begin_unix_ms != 0 || !job.spec.after.is_empty();
    if waits && (body.cwd_inode != 0 || body.parent.is_some()) {
        return Ok(());
    }
    refuse(
        format!("there is no {file} in {}: nothing was submitted", dir.display()),
        "check the name, or give its absolute path on the nodes",
    )
}

/// Whether an input of this path may contain the file. That of an array's task lies below the task's index.
fn may_bring(input: &str, file: &str) -> bool {
    let input = input.trim_start_matches("./").trim_end_matches('/');
    input == "." || input.split(job_inputs::INDEX).all(|part| file.contains(part))
}

/// The hint about a program in a nonstandard local directory, which nodes may lack.
pub fn local_program_hint(spec: &v1::JobSpec) -> Option<String> {
    let body = spec.body.as_ref()?;
    let program = body.argv.first()?;
    // Each agent gives its jobs its own program.
    if !spec.image.is_empty() || attached_script(body).is_some() || program == "ares" {
        return None;
    }
    let found = find_in_path(program, &std::env::var_os("PATH")?)?;
    if is_on_path_of_job(found.parent()?, &body.env) {
        return None;
    }
    Some(format!(
        "{program} is {} here. If the nodes cannot find it, use that absolute path or add --export PATH.",
        found.display()
    ))
}
