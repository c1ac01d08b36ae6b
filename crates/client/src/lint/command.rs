//! Finds mistakes in a job's command before it is submitted. Only a command that fails on every node is refused,
//! since a node may have what is missing here.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use job_runtime::own_binary;
use job_runtime::script::{first_line, is_shell_builtin};
use job_runtime::variables::{RANK_VARIABLES, RESERVED_VARIABLES};
use proto::v1;

use super::{ignored_directives, missing_variables, script_startup, slurm_usage, sweep_items, unexpanded_variables};
use crate::exit::Failure;
use crate::input::shell_script;
use crate::output::humanize::quoted;
use crate::submit::command_line::Line;

/// Programs whose first argument is a script.
const INTERPRETERS: [&str; 7] = ["python", "bash", "sh", "zsh", "perl", "ruby", "node"];
/// Script extensions.
const SCRIPTS: [&str; 6] = [".py", ".sh", ".bash", ".pl", ".R", ".jl"];
/// Bytes of a script that are looked at.
const MAX_SCANNED_BYTES: u64 = 1 << 18;
/// Directories of programs that every node has.
const USUAL: [&str; 6] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// Where the user typed the command.
pub struct SubmitContext<'a> {
    /// The current directory.
    pub here: &'a Path,
    /// The user's PATH.
    pub path: &'a OsStr,
    /// Names of the user's variables, without those that each node sets for its jobs.
    pub own: &'a BTreeSet<String>,
    /// The options before the command.
    pub options: &'a [String],
}

/// Refuses a first word that no node can execute.
pub fn check_program(body: &v1::Body, place: &SubmitContext, starts_now: bool) -> Result<(), Failure> {
    let Some(program) = body.argv.first().filter(|_| attached_script(body).is_none()) else { return Ok(()) };
    let is_line =
        program.split_once(' ').is_some_and(|(first, _)| !first.contains('/') && found(first, place.path).is_some());
    // With --chdir, "test runs/go.sh" may be a path on the nodes.
    let may_be_there = program.contains('/') && !body.cwd.is_empty() && body.cwd_inode == 0;
    let is_no_program = is_line || is_assignment(program, place.here);
    let why = match is_no_program && !may_be_there && !place.here.join(program).exists() {
        true => of_program(body, program, place),
        // With an inode the job starts in this very directory.
        false if starts_now && body.cwd_inode != 0 && program.contains('/') && Path::new(program).is_relative() => {
            script_startup::unexecutable(program, place.here)
                .filter(|_| !script_startup::is_executable(&place.here.join(program)))
        }
        false => None,
    };
    why.map_or(Ok(()), |why| Err(Failure::usage("the command cannot start, so nothing was submitted").advise(why)))
}

/// Warnings about the command; an error if it can't work on any node.
pub fn lint_command(body: &v1::Body, place: &SubmitContext) -> Result<Vec<String>, Failure> {
    let Some(program) = body.argv.first() else { return Ok(Vec::new()) };
    if let Some(text) = attached_script(body) {
        let hints = of_file(body, Some((program.as_str(), text)), place);
        return Ok(hints.into_iter().chain(unexpanded_variables::beside_script(&body.argv)).collect());
    }
    let here = place.here;
    let is_fresh = body.cwd.is_empty() && body.upload.is_none() && body.inputs.is_empty();
    let is_missing = |word: &str| Path::new(word).is_relative() && !here.join(word).exists();
    if is_fresh && program.contains('/') && !program.contains(' ') && is_missing(program) {
        return Err(Failure::usage(format!("there is no {program} in {}: nothing was submitted", here.display()))
            .advise("check the name, or give its absolute path on the nodes"));
    }
    let mut hints: Vec<String> = of_program(body, program, place).into_iter().collect();
    let interprets = interprets(program);
    hints.extend(idle_shell_hint(body, place.options));
    if let Some(script) = body.argv.get(1).filter(|word| interprets && !word.starts_with('-') && word.contains('.'))
        && is_missing(script)
        && (is_fresh || body.cwd_inode != 0)
    {
        hints.push(format!("There is no {script} in this directory."));
    }
    let started = if interprets { body.argv[1..].iter().find(|word| !word.starts_with('-')) } else { Some(program) };
    if let Some(file) = started.filter(|word| Path::new(word).is_relative() && here.join(word).is_file())
        && !body.inputs.is_empty()
        && body.upload.is_none()
    {
        hints.push(format!("With --input the job starts in its own directory: add --upload to bring {file} along."));
    }
    if let Some(notebook) = started.filter(|word| word.ends_with(".ipynb")) {
        hints.push(format!(
            "{notebook} is a notebook, not a script. Run it with: jupyter nbconvert --to notebook --execute --inplace {}",
            quoted([notebook])
        ));
    }
    for (at, word) in body.argv.iter().enumerate().take(2) {
        hints.extend(ignored_directives::directives_hint(&body.argv[at..], &here.join(word), place.options));
    }
    if program.contains('/') {
        hints.extend(script_startup::unexecutable(program, here));
    }
    let file = script(body, here).and_then(|name| Some((name, beginning(name, here)?)));
    let file = file.as_ref().map(|(name, text)| (*name, text.as_str()));
    hints.extend(of_file(body, file, place));
    // A sweep's tasks already differ in their arguments.
    let is_array = names_array(place.options) && !sweep_items::has_some(body);
    let alike = || {
        let (name, text) = file.filter(|(name, text)| is_array && !slurm_usage::is_of_a_shell(body, name, text))?;
        unexpanded_variables::unused_index_hint(&body.argv, name, text)
    };
    hints.extend(unexpanded_variables::unexpanded_variables_hint(&body.argv, is_array).or_else(alike));
    Ok(hints)
}

/// The hint about a shell, or another interpreter, that has nothing to run.
pub fn idle_shell_hint(body: &v1::Body, options: &[String]) -> Option<String> {
    let program = body.argv.first().filter(|_| reads_its_program(body) && !body.input && !body.terminal)?;
    let line = Line::read(&mut options.to_vec());
    let mut words: Vec<String> = line.as_ref().map(|line| options[1..line.verb].to_vec()).unwrap_or_default();
    words.push("run".to_owned());
    let given = line.as_ref().map(|line| line.parsed_options(options)).unwrap_or_default();
    let is_kept = |name: &str| !["dry-run", "request-id", "stdout", "stderr", "all-ranks"].contains(&name);
    for option in given.iter().filter(|option| is_kept(option.name())) {
        words.extend(std::iter::once(format!("--{}", option.name())).chain(option.value.clone()));
    }
    Some(format!(
        "{program} has no terminal or input, so it will exit at once. To use it interactively: ares {} --pty -- {}",
        quoted(&words),
        quoted(&body.argv)
    ))
}

/// The text of a script that comes with the job.
pub fn attached_script(body: &v1::Body) -> Option<&str> {
    body.attached.as_ref().map(|attached| attached.script.as_str()).filter(|script| !script.is_empty())
}

/// The text of the job's script, attached or local, if it is a shell script.
pub fn shell_script_text(body: &v1::Body, here: &Path) -> Option<String> {
    let (name, text) = match attached_script(body) {
        Some(text) => (body.argv.first()?.as_str(), text.to_owned()),
        None => script(body, here).and_then(|name| Some((name, beginning(name, here)?)))?,
    };
    slurm_usage::is_of_a_shell(body, name, &text).then_some(text)
}

/// Hints about the job's script and options. `file` is as in `of_scripts`.
fn of_file(body: &v1::Body, file: Option<(&str, &str)>, place: &SubmitContext) -> Vec<String> {
    let link_dir = |program: &str| {
        let path = found(program, place.path)?;
        let is_ours = own_binary::is_installed_at(&path);
        path.parent().filter(|_| is_ours).map(Path::to_owned)
    };
    let mut hints = slurm_usage::slurm_hints_with_links(body, file, &link_dir);
    hints.extend(of_scripts(body, file, place));
    hints.extend(sweep_items::sweep_hint(body, file, &|name| beginning(name, place.here)));
    hints.extend(emptied(place.options));
    hints.extend(joined(place.options));
    hints.extend(overridden(place.options, body.no_rank_variables, names_array(place.options)));
    hints
}

fn names_array(options: &[String]) -> bool {
    options.iter().any(|word| word == "--array" || word.starts_with("--array="))
}

/// What the job's scripts need and don't get. `file`: the name and text of the one that is a file here.
fn of_scripts(body: &v1::Body, file: Option<(&str, &str)>, place: &SubmitContext) -> Vec<String> {
    // `env LR=1 sh -c 'echo $LR'`
    let given = body.argv.iter().filter_map(|word| word.split_once('='));
    let mut env = body.env.clone();
    env.extend(given.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let typed = shell_script::scripts(&body.argv).map(|at| ("The command", body.argv[at].as_str(), true));
    let read = typed.chain(file.map(|(name, text)| (name, text, slurm_usage::is_of_a_shell(body, name, text))));
    let mut hints = Vec::new();
    for (name, text, is_of_a_shell) in read {
        // A profile may set any variable.
        let has_profile = is_of_a_shell && script_startup::reads_profile(name, text, &body.argv);
        let own = if has_profile { BTreeSet::new() } else { place.own.clone() };
        hints.extend(missing_variables::missing_variables_hint(name, text, is_of_a_shell, &own, &env));
        if is_of_a_shell {
            hints.extend(script_startup::of_shell(name, text, &body.argv, &env));
            hints.extend(script_startup::late_trap(name, text, body.warning));
            // `sh -c 'python3 train.py $ARES_TASK_INDEX'`
            let own = missing_variables::unset_by(text, &own);
            let called: BTreeSet<String> =
                shell_script::needed(text).into_iter().filter(|word| word.ends_with(".py")).collect();
            let lacks = |name: &String| {
                missing_variables::missing_variables_hint(name, &beginning(name, place.here)?, false, &own, &env)
            };
            hints.extend(called.iter().filter_map(lacks));
        }
    }
    let mut programs = slurm_usage::called_programs(body, file);
    programs.extend(file.map(|(name, _)| name.to_owned()));
    hints.extend(missing_variables::modules(&programs, place.own, &env));
    hints
}

fn beginning(script: &str, here: &Path) -> Option<String> {
    ignored_directives::beginning(&here.join(script), MAX_SCANNED_BYTES)
}

/// `--env A=1,B=2`: other schedulers read two variables, Ares one. The hint leaves the values out, since they may be
/// secret.
fn joined(options: &[String]) -> Option<String> {
    // A value that contains another = is a list that belongs together.
    let name = |part: &'_ str| {
        let (name, value) = part.split_once('=')?;
        (shell_script::is_variable(part) && !value.contains('=')).then(|| name.to_owned())
    };
    variables(options).find_map(|given| {
        let names: Vec<String> = given.split(',').map(name).collect::<Option<_>>()?;
        let (first, rest) = names.split_first().filter(|(_, rest)| !rest.is_empty())?;
        let are = if rest.len() == 1 { "is" } else { "are" };
        let each: Vec<String> = names.iter().map(|name| format!("-e {name}=...")).collect();
        Some(format!(
            "{} {are} part of {first}'s value. To set separate variables, use {}",
            rest.join(", "),
            each.join(" ")
        ))
    })
}

/// Warns about empty values, as in `--time-limit "$LIMIT"` with LIMIT unset, which would silently mean no limit.
fn emptied(options: &[String]) -> Option<String> {
    let is_option = |word: &str| word.starts_with('-') && !word.contains('=');
    let behind = options.windows(2).filter(|pair| is_option(&pair[0]) && pair[1].is_empty()).map(|pair| &*pair[0]);
    // `-eLR=` gives a variable an empty value.
    let is_long = |name: &&str| name.starts_with("--") && is_option(name);
    let within = options.iter().filter_map(|word| word.strip_suffix('=')).filter(is_long);
    // An empty `--upload` or `--persist` turns off the project's setting.
    let names: Vec<&str> = behind.chain(within).filter(|name| !["--upload", "--persist"].contains(name)).collect();
    let (has, is) = if names.len() == 1 { ("has", "is") } else { ("have", "are") };
    (!names.is_empty()).then(|| {
        format!("{} {has} an empty value and {is} ignored. Check for an unset shell variable.", names.join(", "))
    })
}

/// The values of `--env`.
fn variables(options: &[String]) -> impl Iterator<Item = &str> {
    let behind = options.windows(2).filter(|pair| ["--env", "-e"].contains(&pair[0].as_str())).map(|pair| &*pair[1]);
    behind.chain(options.iter().filter_map(|word| word.strip_prefix("--env=")))
}

/// Warns about variables that Ares overrides, as in `--env RANK=7`.
fn overridden(options: &[String], no_rank_variables: bool, is_array: bool) -> Option<String> {
    let named: Vec<&str> = variables(options).map(|given| given.split('=').next().unwrap_or_default()).collect();
    let is_of_ranks = |name: &&str| !no_rank_variables && RANK_VARIABLES.contains(name);
    let is_of_tasks = |name: &&str| is_array && *name == "ARES_ARRAY_JOB_ID";
    let is_ours = |name: &&str| is_of_ranks(name) || RESERVED_VARIABLES.contains(name) || is_of_tasks(name);
    let ours: Vec<&str> = named.into_iter().filter(is_ours).collect();
    let more = match ours.first()? {
        first if *first == "CUDA_VISIBLE_DEVICES" => " Use --gpus N to request GPUs.",
        first if is_of_ranks(first) => " Use --rank-variables off to set it yourself.",
        _ => "",
    };
    Some(format!("Ares sets {} itself for each process, so your --env value is ignored.{more}", ours.join(", ")))
}

/// What is wrong with the command's first word as a program.
fn of_program(body: &v1::Body, program: &str, place: &SubmitContext) -> Option<String> {
    let here = place.here;
    let rest = || quoted(&body.argv[1..]);
    if program == "--" {
        return Some("-- appears twice, so the second one is treated as the program. Remove one.".to_owned());
    }
    // The hint leaves the value out, since it may be a secret.
    if let Some((name, _)) = program.split_once('=').filter(|_| is_assignment(program, here)) {
        return Some(format!("{name}=... is treated as a program. To set {name}, put --env {name}=... before --."));
    }
    if program.contains(' ') && !here.join(program).exists() {
        let shell = if rest().is_empty() { format!(", or use sh -c {}", quoted([program])) } else { String::new() };
        return Some(format!("{program:?} is treated as a single program name. Remove the quotes{shell}"));
    }
    if program == "conda" && body.argv.get(1).is_some_and(|word| word == "activate") {
        return Some(
            "conda activate only works in a shell. Activate the environment before you submit, or use conda run -n NAME COMMAND."
                .to_owned(),
        );
    }
    if program.contains('/') {
        return None;
    }
    match (program, body.argv.len()) {
        ("cd", 2) => {
            return Some(format!("cd only works in a shell. To start the job there, put -D {} before --.", rest()));
        }
        _ if is_shell_builtin(program) => {
            // Some shells named sh lack `source`, and `module` exists only in a login shell.
            let shell = if program == "module" { "bash -lc" } else { "bash -c" };
            return Some(format!("{program} only works in a shell. Use {shell} '{program} ... && COMMAND'."));
        }
        _ => {}
    }
    (found(program, place.path).is_none() && here.join(program).is_file()).then(|| {
        let line = script_startup::command_of(program, here).unwrap_or_else(|| format!("./{program}"));
        format!("{program} will be looked up in the node's PATH. To run the file in this directory, use {line}")
    })
}

/// Whether the first word sets a variable, as it would in a shell. `lr=0.1/run.sh` may also be a file.
fn is_assignment(program: &str, here: &Path) -> bool {
    shell_script::is_variable(program) && !here.join(program).exists()
}

/// The program as the user's own shell finds it.
fn found(program: &str, path: &OsStr) -> Option<PathBuf> {
    std::env::split_paths(path).map(|dir| dir.join(program)).find(|path| path.is_file())
}

/// The hint about a program in a nonstandard local directory, which nodes may lack.
pub fn local_program_hint(body: &v1::Body, path: &OsStr) -> Option<String> {
    let is_named = |program: &&String| attached_script(body).is_none() && !program.contains(['/', ' ', '=']);
    // Each agent gives its jobs its own program.
    let program = body.argv.first().filter(is_named).filter(|program| *program != "ares")?;
    let found = found(program, path)?;
    let dir = found.parent()?;
    let comes_along = ["PATH", "ARES_PATH_PREPEND"].iter().filter_map(|name| body.env.get(*name));
    let is_sent = |relative: &str| std::env::home_dir().is_some_and(|home| home.join(relative) == dir);
    let is_in_home = body.env.get(proto::PATH_IN_HOME).is_some_and(|dirs| dirs.split(':').any(is_sent));
    let is_known = is_in_home
        || USUAL.iter().any(|usual| dir == Path::new(usual))
        || comes_along.flat_map(std::env::split_paths).any(|path| path == dir);
    (!is_known).then(|| {
        format!(
            "{program} is {} here. If the nodes cannot find it, use that absolute path or add --export PATH.",
            found.display()
        )
    })
}

/// Whether a program takes a script.
fn interprets(program: &str) -> bool {
    let name = program.rsplit('/').next().unwrap_or_default();
    INTERPRETERS.contains(&name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'))
}

/// Whether the command reads its program from standard input: `bash`, `python3 -`, `bash -s`.
pub fn reads_its_program(body: &v1::Body) -> bool {
    let Some((program, words)) = body.argv.split_first() else { return false };
    let reads = match words.iter().find(|word| !["-i", "-l", "--login", "-u"].contains(&word.as_str())) {
        None => true,
        Some(word) => ["-", "-s", "/dev/stdin"].contains(&word.as_str()),
    };
    interprets(program) && reads
}

/// The script that the job runs, if it is a local file: its content is read only when the job starts.
pub fn script<'a>(body: &'a v1::Body, here: &Path) -> Option<&'a str> {
    let program = body.argv.first()?;
    let is_script = |at: usize, word: &String| match at {
        0 => word.contains('/') && starts_with(&here.join(word), b"#!"),
        _ => {
            (at == 1 && interprets(program) || SCRIPTS.iter().any(|end| word.ends_with(end)))
                && here.join(word).is_file()
        }
    };
    body.argv.iter().enumerate().find(|(at, word)| is_script(*at, word)).map(|(_, word)| word.as_str())
}

fn starts_with(path: &Path, wanted: &[u8]) -> bool {
    first_line(path).is_some_and(|line| line.starts_with(wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_commands_that_cannot_work_are_detected_before_submission() {
        let dir = tempfile::tempdir().unwrap();
        let here = dir.path();
        std::fs::write(here.join("job.sh"), "#!/bin/sh\n#SBATCH --gres=gpu:2\ntrue\n").unwrap();
        std::fs::write(here.join("dos.sh"), "#!/bin/sh\r\ntrue\r\n").unwrap();
        std::fs::write(here.join("train.py"), "").unwrap();
        std::fs::write(here.join("fold.py"), "os.environ['SLURM_ARRAY_TASK_ID']").unwrap();
        std::fs::write(here.join("lr.py"), "os.environ.get('DATA', '1e-3')").unwrap();
        let body = |line: &str| v1::Body { argv: shlex::split(line).unwrap(), ..Default::default() };
        let tools = here.join("tools");
        std::fs::create_dir(&tools).unwrap();
        std::fs::write(tools.join("mytool"), "").unwrap();
        let own = ["DATA".to_owned()].into();
        let place = SubmitContext { here, path: tools.as_os_str(), own: &own, options: &[] };
        for line in ["KEY=hush python3 train.py", "KEY=a/hush python3 train.py", "'KEY=hush python3 train.py'"] {
            let refusal = check_program(&body(line), &place, false).expect_err(line);
            assert!(refusal.advice.contains("--env KEY=") && !refusal.advice.contains("hush"), "{}", refusal.advice);
        }
        let spaced = body("'mytool runs/go.sh'");
        assert!(check_program(&spaced, &place, true).is_err());
        assert!(check_program(&v1::Body { cwd: "/on/machines".into(), ..spaced }, &place, true).is_ok());
        let hints = |line: &str| match lint_command(&body(line), &place) {
            Ok(hints) => hints.join(" "),
            Err(failure) => failure.message,
        };
        for (line, wanted) in [
            ("'python3 train.py'", "Remove the quotes, or use sh -c 'python3 train.py'"),
            ("'python3 train.py' --lr 1", "\"python3 train.py\" is treated as a single program name"),
            ("job.sh", "To run the file in this directory, use sh job.sh"),
            ("bash dos.sh", "dos.sh has Windows line endings"),
            ("./fold.py", "./fold.py is not executable. Run chmod +x ./fold.py, or use python3 ./fold.py."),
            ("python3 eval.ipynb", "eval.ipynb is a notebook"),
            ("sh -c 'ls $DATA'", "The command reads DATA, which is not exported to the job. Add --export DATA"),
            ("python3 lr.py", "lr.py reads DATA, which is not exported to the job. Add --export DATA"),
            ("sh -c 'python3 lr.py $ARES_TASK_INDEX'", "lr.py reads DATA, which is not exported"),
            ("sh -c 'SEED=1 python3 lr.py'", "lr.py reads DATA, which is not exported"),
            ("conda activate t", "Activate the environment before you submit"),
            ("sh -c 'nohup python3 train.py &'", "The command exits while a background command"),
            ("./job.sh", "The #SBATCH lines in ./job.sh are ignored after --."),
            ("./dos.sh", "./dos.sh has Windows line endings"),
            ("./jb.sh", "there is no ./jb.sh in /"),
            ("python3 trian.py", "There is no trian.py in this directory."),
            ("bash", "has no terminal or input"),
            ("python3 -", "has no terminal or input"),
            ("cd src", "-D src before --"),
            ("source venv/bin/activate", "source only works in a shell. Use bash -c 'source ..."),
            ("module load cuda", "Use bash -lc 'module ..."),
            (
                "python3 fold.py",
                "fold.py reads Slurm variables that are not set. Add --compat slurm, or replace them: SLURM_ARRAY_TASK_ID is",
            ),
            ("sh -c 'echo $SLURM_JOB_ID'", "The command reads Slurm variables"),
            ("python3 train.py '$SLURM_ARRAY_TASK_ID'", "use sh -c 'python3 train.py $ARES_TASK_INDEX'"),
            ("X=1 python3 train.py", "To set X, put --env X=... before --"),
            ("-- python3 train.py", "-- appears twice"),
            ("sh -c 'srun true'", "The job calls srun"),
        ] {
            assert!(hints(line).contains(wanted), "{line}: {}", hints(line));
        }
        for fine in [
            "python3 train.py",
            "python3 train.py eval.ipynb",
            "sh -c 'a b'",
            "sh -c 'DATA=/x python3 lr.py'",
            "env DATA=/x sh -c 'ls $DATA'",
            "bash -lc 'ls $DATA; python3 lr.py'",
            "python3 /x/y.py",
            "true",
            "/x/y",
            "mytool",
        ] {
            assert_eq!(hints(fine), "", "{fine}");
        }
        let attached = Some(v1::Attached { script: "true\n".into(), ..Default::default() });
        let sent = v1::Body { attached, ..body("job.sh '$SLURM_PROCID'") };
        let of_sent = super::lint_command(&sent, &place).unwrap_or_default().join(" ");
        assert!(
            of_sent.ends_with("$SLURM_PROCID will not be expanded in an argument: use it inside the script."),
            "{of_sent}"
        );
        let warning = Some(v1::Warning { signal: 10, before_ms: 6_000 });
        let late = v1::Body { warning, ..body("sh -c 'trap save USR1; python3 train.py'") };
        let of_late = super::lint_command(&late, &place).unwrap_or_default().join(" ");
        assert!(of_late.starts_with("The command traps USR1, but"), "{of_late}");
        let away = local_program_hint(&body("mytool"), place.path).unwrap_or_default();
        assert!(away.ends_with(
            "/tools/mytool here. If the nodes cannot find it, use that absolute path or add --export PATH."
        ));
        for (line, wanted) in [
            ("submit --env A=1,B=2", "B is part of A's value. To set separate variables, use -e A=... -e B=..."),
            ("submit --env=A=1,B=,C=3", "B, C are part of A's value"),
            ("submit -e A=1,2 -e B=x=1,y=2 -l A=1,B=2", ""),
        ] {
            let hints = joined(&shlex::split(line).unwrap()).unwrap_or_default();
            assert!(hints.starts_with(wanted) && hints.is_empty() == wanted.is_empty(), "{line}: {hints}");
        }
        for (line, off, wanted) in [
            ("submit -e CUDA_VISIBLE_DEVICES=3", false, "Ares sets CUDA_VISIBLE_DEVICES itself for each process"),
            ("submit --env=RANK=7 -e A=1 -e MASTER_PORT=1", false, "Ares sets MASTER_PORT, RANK itself"),
            ("submit -e ARES_LIMIT_MS=5 --array=1", false, "Ares sets ARES_LIMIT_MS itself"),
            ("submit --array=1 -e ARES_ARRAY_JOB_ID=5", false, "Ares sets ARES_ARRAY_JOB_ID itself"),
            ("submit -e RANK=7 -e ARES_SERVER=x:1 -e ARES_ARRAY_JOB_ID=5 -e ARES_RESTORE_FROM=x", true, ""),
        ] {
            let hints = overridden(&shlex::split(line).unwrap(), off, line.contains("--array")).unwrap_or_default();
            assert!(hints.starts_with(wanted) && hints.is_empty() == wanted.is_empty(), "{line}: {hints}");
        }
        for (line, wanted) in [
            ("submit --time-limit '' -c 2 --begin=", "--time-limit, --begin have an empty value"),
            ("submit -t ''", "-t has an empty value"),
            ("submit -e A= --env=B= -eC= -t 5m", ""),
        ] {
            let hints = emptied(&shlex::split(line).unwrap()).unwrap_or_default();
            assert!(hints.starts_with(wanted) && hints.is_empty() == wanted.is_empty(), "{line}: {hints}");
        }
        for (line, wanted) in [
            ("python3 -u train.py", Some("train.py")),
            ("./job.sh x", Some("./job.sh")),
            ("sh -c true", None),
            ("cat job.txt", None),
        ] {
            assert_eq!(script(&body(line), here), wanted, "{line}");
        }
    }
}
