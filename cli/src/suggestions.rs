//! Answers invalid command lines that follow other schedulers' habits with the option or command of Ares.

use std::error::Error;
use std::ffi::OsString;
use std::num::{IntErrorKind, ParseFloatError, ParseIntError};

use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use client::exit::Failure;
use client::job_sources::directives::advice_for_removed;
use client::lint::corrections;
use client::output::humanize::quoted;
use client::selectors::{JobRef, none_named};

const TERMINAL: &str =
    "use ares run --pty -- bash for a new interactive job, or ares exec --pty JOB -- bash for a shell in a running job";
/// How other schedulers let a job be named.
const JOB: [&str; 4] = ["-j", "--job", "--jobs", "--jobid"];
const STREAMS: [&str; 6] = ["--stderr", "--err", "--error", "-e", "--stdout", "--out"];
const TIMES: [&str; 2] = ["--since", "--since-time"];
const NO_TIMES: &str = "use --timestamps to show the time of each line, or -n LINES for the last lines";
const CHOOSING: [&str; 6] = ["--failed", "--state", "--name", "--me", "--user", "--label"];
/// The commands that select jobs by state and node.
const FILTERING: [&str; 7] = ["queue", "history", "wait", "cancel", "hold", "release", "requeue"];
const ONE_JOB: &str =
    "ares logs takes an id: ares history --name NAME lists jobs, and ares wait ARRAY names the tasks that failed";
const APART: &str = "stdout and stderr are merged; use submit --stderr FILE to separate them";
const MEMORY: &str = "--mem is per process; by default a job gets memory in proportion to its GPUs";
const ALWAYS_HOLDS: &str = "omit it: every restore now holds until you run ares backup confirm";
const GIVES_UP: &str = "it sets the timeout of each request in seconds; use --patience 10m to limit the wait";
const LIMITS: &str = "it sets the timeout of each request in seconds; use --time-limit 10m to limit the job";

/// One sentence of advice, for cases in which clap's most similar name would be a wrong guess.
pub fn suggest(error: &clap::Error, args: &[OsString]) -> Option<Failure> {
    let of_a_job = ["submit", "run", "dev", "deploy"].iter().any(|verb| args.iter().any(|arg| arg == verb));
    let named = |kind| match error.get(kind) {
        Some(ContextValue::String(named)) => named.as_str(),
        _ => "",
    };
    let wrong = [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand].map(named);
    if let Some(failure) = wrong.into_iter().find_map(|wrong| long_dash(wrong, args)) {
        return Some(failure);
    }
    match error.kind() {
        ErrorKind::UnknownArgument => of_option(named(ContextKind::InvalidArg), args, of_a_job),
        ErrorKind::InvalidSubcommand => of_command(named(ContextKind::InvalidSubcommand), args),
        ErrorKind::InvalidValue if of_a_job && named(ContextKind::InvalidArg).starts_with("--output") => {
            let format = named(ContextKind::InvalidValue);
            let advice =
                "job output is saved automatically: read it with ares logs JOB, or redirect it with --stdout FILE";
            Some(
                Failure::usage(format!("--output (-o) must be table, json, jsonl or name, not {format:?}"))
                    .advise(advice),
            )
        }
        // `scontrol update job=17 TimeLimit=240`
        ErrorKind::ValueValidation if is_verb(args, "update") && named(ContextKind::InvalidValue).contains('=') => {
            let words: Vec<&str> = args.iter().filter_map(|arg| arg.to_str()).collect();
            let job = job_in(&words).map_or("JOB".to_owned(), |job| job.to_string());
            let what = format!("{:?} is not a job id", named(ContextKind::InvalidValue));
            Some(Failure::usage(what).advise(format!("for example, ares update {job} --time-limit 4h")))
        }
        ErrorKind::ValueValidation => {
            no_number(error, named(ContextKind::InvalidArg), named(ContextKind::InvalidValue), args)
        }
        ErrorKind::InvalidValue if named(ContextKind::InvalidArg).starts_with("--output") && queues(args) => {
            let format = named(ContextKind::InvalidValue);
            Some(
                Failure::usage(format!("--output (-o) must be table, json, jsonl or name, not {format:?}"))
                    .advise(FIELDS),
            )
        }
        ErrorKind::MissingRequiredArgument if lacks(error, "<JOB>") => Some(none_named()),
        ErrorKind::MissingRequiredArgument if args.iter().any(|arg| arg == "checkpoint" || arg == "fence") => {
            lacks(error, "--token").then(|| {
                Failure::usage("this works only inside a job, which has ARES_FENCING_TOKEN")
                    .advise("outside a job, pass the attempt's token with --token; ares show JOB prints it")
            })
        }
        ErrorKind::ArgumentConflict if of_a_job => machines(args),
        _ => None,
    }
}

fn restores(args: &[OsString]) -> bool {
    args.iter().any(|arg| arg == "restore" || arg == "recover")
}

/// Advice for an unknown option, and for a word where an option or the command of a job should be.
fn of_option(theirs: &str, args: &[OsString], of_a_job: bool) -> Option<Failure> {
    const CHANGES: &str =
        "the job is unchanged. See ares update --help for what can be changed, or submit a new job with ares submit";
    const NO_USERS: &str = "list a tenant's users with ares tenant set TENANT --members";
    if let Some(failure) = named_by_kind(theirs, args) {
        return Some(failure);
    }
    let no_option = Failure::usage(format!("there is no option {theirs}"));
    if let Some(ours) = on_each_node(theirs, args).filter(|_| of_a_job) {
        return Some(no_option.advise(ours));
    }
    if let Some(ours) = option_of_command(theirs, args) {
        return Some(no_option.advise(format!("did you mean {ours}?")));
    }
    // `ares run` has its own -q, which is not an error.
    let changes_limit = is_verb(args, "update") && option(theirs) == option("--time");
    if let Some(ours) = option(theirs).filter(|_| of_a_job || changes_limit) {
        return Some(no_option.advise(format!("did you mean {ours}?")));
    }
    if theirs == "--direct-members" {
        return Some(no_option.advise(client::commands::policies::tenant::NO_DIRECT_MEMBERS));
    }
    let names_users = ["--users", "--user", "--members"].contains(&theirs);
    let advice = sentence(theirs)
        .filter(|_| of_a_job)
        .or_else(|| is_verb(args, "update").then_some(CHANGES))
        .or_else(|| advice_for_removed_agent_option(theirs.trim_start_matches('-')))
        .or_else(|| (is_verb(args, "tenant") && names_users).then_some(NO_USERS))
        .or_else(|| listing(theirs).filter(|_| queues(args)))
        .or_else(|| (is_verb(args, "logs") && STREAMS.contains(&theirs)).then_some(APART))
        .or_else(|| (is_verb(args, "logs") && TIMES.contains(&theirs)).then_some(NO_TIMES))
        .or_else(|| (is_verb(args, "logs") && CHOOSING.contains(&theirs)).then_some(ONE_JOB))
        .or_else(|| (is_verb(args, "exec") && sentence(theirs) == Some(TERMINAL)).then_some("did you mean --pty?"))
        .or_else(|| (is_verb(args, "logs") && theirs == "--no-follow").then_some("omit it: only ares logs -f follows"))
        .or_else(|| ["--yes", "-y"].contains(&theirs).then_some("omit it: ares never asks for confirmation"))
        .or_else(|| (theirs == "--hold" && restores(args)).then_some(ALWAYS_HOLDS))
        .or_else(|| (theirs == "--json").then_some("did you mean -o json?"))
        .map(str::to_owned)
        .or_else(|| of_machines(theirs, args).filter(|_| is_verb(args, "nodes")))
        .or_else(|| steering(theirs, args));
    if let Some(advice) = advice {
        return Some(no_option.advise(advice));
    }
    // An unknown option is a typo.
    if !of_a_job && !is_verb(args, "exec") || theirs.starts_with('-') {
        return None;
    }
    if args.iter().any(|arg| arg == "--") {
        let is_of_a_job = !["lock", "fence"].iter().any(|verb| is_verb(args, verb));
        return is_of_a_job.then(|| corrections::stray(theirs, args));
    }
    if of_a_job && [".yaml", ".yml"].iter().any(|extension| theirs.ends_with(extension)) {
        let advice = "put the options in ares.toml, which ares init creates, or in the #ARES lines of a script";
        return Some(Failure::usage(format!("{theirs:?} is not a script, and Ares reads no YAML")).advise(advice));
    }
    // The most likely mistake: `ares run python3 train.py`.
    let line = corrections::with_dashes(theirs, args);
    Some(Failure::usage(format!("the job's command goes after --: {line}")))
}

/// Advice for an unknown command.
fn of_command(theirs: &str, args: &[OsString]) -> Option<Failure> {
    // `ares tenant update` and the like are not about jobs.
    let command = crate::Cli::command();
    let is_nested = |pair: &&[OsString]| pair[1] == theirs && command.find_subcommand(&pair[0]).is_some();
    if let Some(pair) = args.windows(2).find(is_nested) {
        let above = pair[0].to_string_lossy();
        let advice = nested(&above, theirs)?;
        return Some(Failure::usage(format!("there is no command \"{above} {theirs}\"")).advise(advice));
    }
    let behind = args.iter().skip_while(|arg| *arg != theirs).skip(1);
    let behind: Vec<&str> = behind.filter_map(|arg| arg.to_str()).collect();
    let no_command = Failure::usage(format!("there is no command {theirs:?}"));
    let ours = of_jobs(theirs, behind.first().copied().unwrap_or_default());
    if let Some(advice) = missing(theirs).filter(|_| ours.is_none()) {
        return Some(no_command.advise(advice));
    }
    let job = job_in(&behind).map_or("JOB".to_owned(), |job| job.to_string());
    let ours = ours.or_else(|| verb(theirs))?.replace("JOB", &job);
    Some(no_command.advise(format!("did you mean ares {ours}?")))
}

/// Whether a required argument that begins so is missing.
fn lacks(error: &clap::Error, begin: &str) -> bool {
    match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::Strings(missing)) => missing.iter().any(|arg| arg.starts_with(begin)),
        _ => false,
    }
}

fn queues(args: &[OsString]) -> bool {
    args.iter().any(|arg| arg == "queue")
}

fn is_verb(args: &[OsString], verb: &str) -> bool {
    args.get(1).is_some_and(|first| first == verb)
}

/// Editors and chats put one long dash in place of two short ones: `—gpus 1`, `submit — python3 train.py`.
fn long_dash(theirs: &str, args: &[OsString]) -> Option<Failure> {
    let rest = theirs.strip_prefix(['\u{2014}', '\u{2013}', '\u{2015}', '\u{2212}'])?;
    let failure = Failure::usage(format!("{theirs:?} begins with a long dash"));
    if !rest.is_empty() {
        let dashes = if rest.chars().count() == 1 { "-" } else { "--" };
        return Some(failure.advise(format!("did you mean {dashes}{rest}?")));
    }
    let words = corrections::typed(args);
    let at = words.iter().position(|word| word == theirs).filter(|at| at + 1 < words.len());
    let command = |at: usize| corrections::command(&words[at + 1..], &corrections::here());
    let line = at.map(|at| format!(" Try: ares {} -- {}", quoted(&words[..at]), command(at)));
    Some(failure.advise(format!("did you mean --?{}", line.unwrap_or_default())))
}

/// The first job that these words name: `17`, `-j17`, `--job=17`, `JobId=17`, and not `TimeLimit=240`.
fn job_in(words: &[&str]) -> Option<JobRef> {
    let is_job = |name: &str| name.trim_start_matches('-').to_ascii_lowercase().starts_with('j');
    let id = |word: &&str| match word.split_once('=') {
        Some((name, id)) => id.parse().ok().filter(|_| is_job(name)),
        None => word.trim_start_matches("-j").parse().ok(),
    };
    // Any other word could be a job's name.
    words.iter().filter_map(id).find(|job: &JobRef| job.name().is_none())
}

/// `show job 17`, `logs -j 17` and `show node n1`.
fn named_by_kind(theirs: &str, args: &[OsString]) -> Option<Failure> {
    let words: Vec<&str> = args.iter().skip(1).filter_map(|arg| arg.to_str()).collect();
    match words.as_slice() {
        ["show", "node" | "nodes", name, ..] if *name == theirs && !name.starts_with('-') => {
            Some(Failure::usage("ares nodes lists all nodes").advise(format!("did you mean ares topology {name}?")))
        }
        [
            verb @ ("show" | "why" | "logs" | "attach" | "fetch" | "wait" | "cancel" | "hold" | "release" | "requeue"
            | "resubmit" | "queue"),
            rest @ ..,
        ] if JOB.contains(&theirs) || rest.first() == Some(&"job") => {
            let job = job_in(rest)?;
            Some(Failure::usage("specify a job by its id only").advise(format!("did you mean ares {verb} {job}?")))
        }
        _ => None,
    }
}

/// A word in place of a number: `-p gpu`, `logs -r all`, `wait --timeout 10m`.
fn no_number(error: &clap::Error, option: &str, value: &str, args: &[OsString]) -> Option<Failure> {
    let source = error.source()?;
    let is_word = match source.downcast_ref::<ParseIntError>() {
        Some(error) => matches!(error.kind(), IntErrorKind::InvalidDigit | IntErrorKind::Empty),
        None => source.is::<ParseFloatError>(),
    };
    let name = option.split(' ').next().unwrap_or_default();
    let kind = if value.contains('.') && value.parse::<f64>().is_ok() { "whole number" } else { "number" };
    let failure = Failure::usage(format!("{name} must be a {kind}, not {value:?}"));
    is_word.then(|| match name {
        "--priority" => failure.advise("to choose a partition, use --partition"),
        "--cores" if value.starts_with(char::is_alphabetic) => failure.advise("to name the job, use --name (-J)"),
        "--timeout" if is_verb(args, "wait") => failure.advise(GIVES_UP),
        "--timeout" if ["submit", "run"].iter().any(|verb| is_verb(args, verb)) => failure.advise(LIMITS),
        "--rank" => {
            failure.advise("--rank 0 is the first process; ares logs --all-ranks JOB prints the output of all ranks")
        }
        _ => failure,
    })
}

/// `ares cancel --all`.
fn steering(theirs: &str, args: &[OsString]) -> Option<String> {
    let verbs = ["cancel", "hold", "release", "requeue", "wait"];
    let verb = verbs.into_iter().find(|verb| args.iter().any(|arg| arg == verb))?;
    let ours = match theirs {
        "--all" | "-a" => "--me",
        "--jobname" => "--name",
        "--account" => "--tenant",
        _ => return None,
    };
    Some(format!("did you mean ares {verb} {ours}?"))
}

const FIELDS: &str = "use --long for more columns, or ares queue -o json with a tool such as jq for all fields";

/// Advice for options of `squeue` without a counterpart.
fn listing(theirs: &str) -> Option<&'static str> {
    Some(match theirs {
        "-i" | "--iterate" | "-f" | "--follow" => "did you mean --watch?",
        "--start" => "the START column shows the latest expected start; see ares why JOB for details",
        "-S" | "--starttime" | "-E" | "--endtime" => "use --since 7d to include jobs that ended in the last seven days",
        "--format" | "--Format" | "-O" | "--noheader" | "--sort" => FIELDS,
        "-p" | "--partition" => "squeue -p filters by partition; here, use --tenant or --node",
        _ => return None,
    })
}

/// Advice for `ares nodes --free 8`, and for options of `sinfo`.
fn of_machines(theirs: &str, args: &[OsString]) -> Option<String> {
    Some(match theirs {
        "--free" | "--idle" | "--available" | "--gpus" | "--gpu" | "-G" | "-g" => {
            let number = |arg: &OsString| arg.to_str()?.rsplit('=').next()?.parse::<u32>().ok();
            let gpus = args.iter().find_map(number).unwrap_or(1);
            format!(
                "see the GPUS FREE column, or check whether a job would start now with ares submit --gpus {gpus} \
                 --dry-run -- true"
            )
        }
        "-i" | "--iterate" | "--watch" | "-f" | "--follow" => {
            "to refresh the list periodically, run watch -n 5 ares nodes".to_owned()
        }
        "-n" | "--nodes" | "--node" | "-w" | "--nodelist" | "--name" => {
            "ares nodes n1 n2 lists only those nodes".to_owned()
        }
        "-a" | "--all" | "-l" | "--long" | "-N" | "--Node" => "ares nodes lists all nodes by default".to_owned(),
        "-t" | "--state" | "--states" | "--type" | "--gpu-type" | "--label" | "--format" | "--sort" | "--noheader" => {
            "use ares nodes -o json with a tool such as jq for all fields".to_owned()
        }
        _ => return None,
    })
}

/// The usage text without the options that came from the environment, which the user did not type.
pub fn plain_usage(mut error: clap::Error, args: &[OsString]) -> clap::Error {
    // Following the tip "To pass '-w' as a value, use '-- -w'" would make -w the job's command.
    if let Some(ContextValue::StyledStrs(tips)) = error.get(ContextKind::Suggested) {
        let tips = tips.iter().filter(|tip| !tip.to_string().contains("as a value, use")).cloned().collect();
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    }
    // The message has several lines, so a newline in a quoted word would pass for one of clap's own.
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(word)) = error.get(kind) {
            error.insert(kind, ContextValue::String(client::output::visible(word)));
        }
    }
    if error.get(ContextKind::Usage).is_some() {
        let mut command = crate::Cli::command();
        command.build();
        for arg in args.iter().skip(1).filter_map(|arg| arg.to_str()) {
            if let Some(named) = command.find_subcommand(arg) {
                command = named.clone();
            }
        }
        error.insert(ContextKind::Usage, ContextValue::StyledStr(command.render_usage()));
    }
    error
}

fn option(theirs: &str) -> Option<&'static str> {
    Some(match theirs {
        "--time" | "--limit" | "--timelimit" | "--walltime" => "--time-limit (-t)",
        "--job-name" => "--name (-J)",
        "--gres" | "--gpus-per-task" | "--gpu" | "-G" | "-g" | "--accelerators" | "--num-gpus" => "--gpus",
        "--num-nodes" | "--nnodes" => "--nodes (-N)",
        "--cpus-per-task" | "--cpus" | "--cpus-per-gpu" | "--mincpus" => "--cores (-c)",
        "--memory" => "--mem",
        "--secret" | "--envs" => "--env (-e)",
        "--max-restarts-on-errors" => "--retries",
        "--switches" => "--topology",
        "--ntasks-per-node" | "--ntasks" | "-n" => "--ranks-per-node",
        "--dependency" | "-d" => "--after",
        "--workdir" | "--cwd" => "--chdir (-D)",
        "--account" | "-A" => "--tenant",
        "--qos" | "-q" => "--priority-class",
        "--licenses" | "-L" => "--device",
        "--container-image" | "--image-id" => "--image",
        "--container-mounts" => "--mount",
        "--container-workdir" => "--workdir",
        "-w" => "--nodelist",
        "-x" => "--exclude",
        "-a" => "--array",
        "-C" => "--constraint",
        "-b" => "--begin",
        "--test-only" => "--dry-run",
        "--max-fails" | "--crash-limit" => "--retries",
        "--comment" => "--label comment=TEXT",
        "--error" => "--stderr",
        _ => return None,
    })
}

/// Likely guesses for the options of commands that submit no job.
fn option_of_command(theirs: &str, args: &[OsString]) -> Option<&'static str> {
    Some(match (args.get(1)?.to_str()?, theirs) {
        (_, "--mine") => "--me",
        ("queue", "-w") => "--watch, or --node",
        ("update", "-w" | "--nodelist") => "--node to select jobs, or --set-nodelist to move them",
        (verb, "-w" | "--nodelist") if FILTERING.contains(&verb) => "--node",
        (verb, "-t") if FILTERING.contains(&verb) => "--state",
        ("node", "--deadline") => "--evict-after",
        ("tenant", "--share") => "--start-share",
        _ => return None,
    })
}

/// Advice for options without a counterpart.
fn sentence(theirs: &str) -> Option<&'static str> {
    Some(match theirs {
        "--pty" | "--interactive" | "--tty" | "-i" | "-it" => TERMINAL,
        "--wrap" => "put the command after --, such as: ares submit -- sh -c 'python3 a.py && python3 b.py'",
        "--dry-run" => "ares submit --dry-run shows when and where it would start",
        "--exclusive" => "request all GPUs of a node, such as --gpus 8; its cores and memory are included",
        "--mem-per-gpu" | "--mem-per-cpu" => MEMORY,
        "--wait" | "-W" => {
            "ares run waits for the job and exits with its code; ares wait JOB does so for a submitted one"
        }
        "--use-spot" | "--no-use-spot" => {
            "jobs of a lower --priority-class can be preempted, and then restart; ares priority list shows the classes"
        }
        "--infra" | "--cloud" | "--zone" | "--instance-type" => {
            "choose nodes with --gpu-type or --constraint, and a partner cluster with --cluster"
        }
        "--disk-size" | "--disk-tier" | "--tmp" => "omit it: a job uses its node's disk",
        "--ports" => "use ares forward JOB PORT to reach a job's port, or ares service deploy for a stable URL",
        "--detach-run" | "--detach" | "--async" => "ares submit returns at once, and ares run stays attached",
        "--down" | "--idle-minutes-to-autostop" => "omit it: a job releases its GPUs when it ends",
        "--retry-until-up" | "--job-recovery" => "omit it: a job waits for its GPUs, and restarts if its node is lost",
        "--mpi" => "use it with srun in a batch script: ares slurm-links creates sbatch and srun",
        "--parsable" => "omit it: ares submit prints only the job id on stdout",
        "--requeue" => "a job restarts automatically if its node is lost; use --retries N to retry after a failure",
        _ => return advice_for_removed(theirs.trim_start_matches('-')),
    })
}

/// What took the place of an option that `ares agent` had in an earlier release.
pub fn advice_for_removed_agent_option(option: &str) -> Option<&'static str> {
    match option {
        "private-tmp" => {
            Some("remove it: in a secure cluster, an agent that runs as root gives every job its own /tmp")
        }
        "limit-memory" => Some(
            "remove it: in a secure cluster, an agent that runs as root keeps every job out of others' memory. For a \
             fixed limit, set mem in the site's [defaults]",
        ),
        _ => None,
    }
}

/// Advice for commands without a counterpart.
fn missing(theirs: &str) -> Option<&'static str> {
    Some(match theirs {
        "rerun" | "retry" | "restart" => {
            "use ares resubmit JOB to run a finished job again, or ares requeue JOB to move a running job"
        }
        "launch" | "start" => "use ares run -- COMMAND to watch a job, or ares submit -- COMMAND to queue it",
        "autostop" => "a job releases its GPUs when it ends; limit its run time with --time-limit",
        "storage" | "volumes" | "sbcast" => {
            "send files with --upload, pass results on with --input, and get them with ares fetch"
        }
        _ => return None,
    })
}

/// Advice for what operators type behind `ares node`, `ares tenant` and their like.
fn nested(above: &str, theirs: &str) -> Option<&'static str> {
    Some(match (above, theirs) {
        ("node", "list" | "ls" | "show" | "get" | "status" | "describe" | "info") => {
            "use ares nodes for all nodes, ares nodes NAME for one, or ares topology NAME for its GPUs and their jobs"
        }
        ("node", "undrain" | "undo" | "enable" | "in" | "up" | "ready") => "did you mean ares node resume?",
        ("node", "out") => "did you mean ares node drain?",
        ("node", "delete") => "did you mean ares node remove?",
        ("cluster", "snapshot") => "did you mean ares backup?",
        ("cluster", "list") => "did you mean ares cluster members?",
        ("cluster", "delete") => "did you mean ares cluster remove?",
        ("clusters", "remove") => "did you mean ares clusters leave?",
        ("report", "service") => "did you mean ares report waits?",
        ("policy", "list") => "did you mean ares policy show?",
        ("tenant", "add") => "did you mean ares tenant create?",
        ("tenant", "delete") => "did you mean ares tenant remove?",
        ("priority", "add") => "did you mean ares priority create?",
        ("priority", "delete") => "did you mean ares priority remove?",
        ("partition", "create" | "add") => "did you mean ares partition set?",
        ("partition", "delete" | "rm") => "did you mean ares partition remove?",
        ("reservation", "add") => "did you mean ares reservation create?",
        ("reservation", "remove") => "did you mean ares reservation delete?",
        ("license", "create" | "add") => "did you mean ares license set?",
        ("node", "add" | "create" | "join") => "a node joins when its agent starts: ares help agent",
        ("node", "rename") => "to rename a node, restart its agent with --name while no job runs there",
        ("tenant", "update" | "modify" | "edit" | "change") => "did you mean ares tenant set?",
        ("priority", "update" | "modify" | "edit" | "change") => "did you mean ares priority set?",
        ("service", "up" | "update" | "create" | "start" | "scale") => "did you mean ares service deploy?",
        ("service", "status") => "use ares service list, or ares service show NAME",
        ("service", "down" | "stop") => "did you mean ares service remove?",
        ("service", "logs") => "did you mean ares logs NAME?",
        ("license", "remove" | "delete") => "ares license set NAME 0 deletes a license",
        _ => return None,
    })
}

/// Commands of two words: HyperQueue's `job list`, SkyPilot's `jobs launch` and `serve up`, and those of `scontrol`.
fn of_jobs(theirs: &str, next: &str) -> Option<&'static str> {
    Some(match (theirs, next) {
        ("jobs" | "job", "launch" | "submit") => "submit -- COMMAND",
        ("jobs", "logs") => "logs -f JOB",
        ("jobs", "cancel") => "cancel JOB",
        ("jobs", "dashboard") => "open",
        ("serve", "status") => "service list",
        ("serve", "down") => "service remove NAME",
        ("serve", "logs") => "logs NAME",
        ("job" | "task", "cat" | "log" | "logs" | "output") => "logs JOB",
        ("job" | "task", "info" | "explain" | "show" | "status") => "show JOB",
        ("job", "wait" | "progress") => "wait JOB",
        ("job", "cancel" | "close" | "forget") => "cancel JOB",
        ("job" | "task", _) => "queue, or ares queue --all",
        ("scontrol", "update") => "update JOB --time-limit 4h",
        ("scontrol", "hold" | "uhold") => "hold JOB",
        ("scontrol", "release") => "release JOB",
        ("scontrol", "requeue") => "requeue JOB",
        _ => return None,
    })
}

fn verb(theirs: &str) -> Option<&'static str> {
    Some(match theirs {
        "sbatch" | "qsub" | "bsub" => "submit SCRIPT, or submit -- COMMAND",
        "srun" => "run -- COMMAND",
        "salloc" | "shell" => "run --pty -- bash",
        "squeue" | "qstat" | "bjobs" | "ps" | "jobs" | "list" => "queue",
        "status" => "queue, or ares cluster status",
        "sacct" => "history --me --since 1d",
        "modify" => "update JOB --time-limit 4h",
        "sinfo" | "nodes" | "hosts" | "gpus" | "free" | "show-gpus" => "nodes",
        "info" => "show JOB, or ares nodes",
        "dashboard" | "ui" | "web" | "sview" => "open",
        "stats" => "report share, or ares show JOB",
        "scancel" | "qdel" | "bkill" | "kill" | "delete" | "del" | "remove" | "stop" | "abort" | "down" => "cancel JOB",
        "sreport" | "cost-report" => "report usage",
        "check" | "sdiag" => "cluster status",
        "api" => "login, or ares config server HOST:PORT",
        "download" | "cp" | "rsync" => "fetch JOB PATH",
        "seff" | "sstat" | "describe" => "show JOB",
        "sprio" => "why JOB, or ares queue",
        "deploy" | "serve" => "service deploy",
        "sacctmgr" => "tenant",
        "cat" | "log" | "output" => "logs JOB",
        "suspend" | "pause" => "hold, which does not stop a running job",
        "resume" => "release, or ares node resume",
        "drain" => "node drain",
        "scontrol" => "show JOB, or ares node",
        "sshare" | "share" => "report share",
        "user" | "users" => "people",
        "completions" => "completion",
        "sattach" => "attach JOB",
        "tail" => "logs -f JOB",
        _ => return None,
    })
}

/// The number that an option before the job's command has, or ends with: `-N 2`, `-N2`, `--gres=gpu:2`.
fn number_of(names: &[&str], args: &[OsString]) -> Option<u32> {
    let words: Vec<&str> = args.iter().map_while(|arg| arg.to_str()).take_while(|arg| *arg != "--").collect();
    words.iter().enumerate().find_map(|(at, word)| {
        let short = word.split_at_checked(2).filter(|(name, value)| *name != "--" && !value.is_empty());
        let apart = (*word, words.get(at + 1).copied().unwrap_or_default());
        let (name, value) = word.split_once('=').or(short).unwrap_or(apart);
        value.rsplit(':').next().filter(|_| names.contains(&name))?.parse().ok()
    })
}

/// Advice for `-n 4` and `--gres gpu:2` in a job of several machines.
fn on_each_node(theirs: &str, args: &[OsString]) -> Option<String> {
    let nodes = number_of(&["--nodes", "-N"], args).filter(|nodes| *nodes > 1)?;
    let number = number_of(&[theirs], args);
    Some(match (theirs, number) {
        ("--gres", Some(gpus)) => format!("did you mean --gpus-per-node {gpus}?"),
        ("--gres", None) => "did you mean --gpus-per-node?".to_owned(),
        ("--ntasks" | "-n", Some(all)) if all.is_multiple_of(nodes) => {
            format!("did you mean --ranks-per-node {}? That makes {all} on {nodes} nodes", all / nodes)
        }
        ("--ntasks" | "-n", _) => format!("--ranks-per-node N starts N processes on each of the {nodes} nodes"),
        _ => return None,
    })
}

/// `--gpus 8 --nodes 2`: the valid options for the same request.
fn machines(args: &[OsString]) -> Option<Failure> {
    let (gpus, nodes) = (number_of(&["--gpus"], args)?, number_of(&["--nodes", "-N"], args)?);
    let whole = gpus.checked_rem(nodes)? == 0;
    let advice = match whole {
        true => format!("use --nodes {nodes} --gpus-per-node {}", gpus / nodes),
        false => {
            format!("use --nodes {nodes} --gpus-per-node N; {gpus} GPUs cannot be split evenly across {nodes} nodes")
        }
    };
    Some(
        Failure::usage("--gpus chooses the number of nodes automatically, and cannot be used with --nodes")
            .advise(advice),
    )
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn syntax_from_other_schedulers_gets_a_suggestion() {
        for (line, wanted) in [
            ("run --pty bash", "goes after --: ares run --pty -- bash"),
            ("submit -it -- bash", "Use ares run --pty -- bash for a new interactive job"),
            ("exec -it 17 -- bash", "Did you mean --pty?"),
            ("exec 17 nvidia-smi", "goes after --: ares exec 17 -- nvidia-smi"),
            ("attach --job 17", "Did you mean ares attach 17?"),
            ("submit --wrap x", "Put the command after --"),
            ("submit -n 4 -- x", "--ranks-per-node"),
            ("run -N 2 -n 4 -- x", "Did you mean --ranks-per-node 2? That makes 4 on 2 nodes"),
            ("run -N2 --ntasks=3 -- x", "N processes on each of the 2 nodes"),
            ("run -N 2 --gres=gpu:2 -- x", "Did you mean --gpus-per-node 2?"),
            ("submit -o x.out -- x", "read it with ares logs JOB"),
            ("submit --gpus=8 --nodes 2 -- x", "Use --nodes 2 --gpus-per-node 4"),
            ("submit --gpus 9 -N 2 -- x", "cannot be split evenly across 2"),
            ("run --gpus 1 python3 train.py", "goes after --: ares run --gpus 1 -- python3 train.py"),
            ("submit train.py", "ares submit -- train.py"),
            ("cancel --all", "Did you mean ares cancel --me?"),
            ("kill 3", "ares cancel 3?"),
            ("tail 17_5", "ares logs -f 17_5?"),
            ("scancel", "ares cancel JOB?"),
            ("show", "check for an empty shell variable or $(...) ares queue --me --all lists yours"),
            ("logs -f", "no job was specified"),
            ("queue -o %i", "Use --long for more columns, or ares queue -o json with"),
            ("queue -i 5", "Did you mean --watch?"),
            ("queue --start", "column shows the latest expected start"),
            ("submit --error x -- true", "Did you mean --stderr?"),
            ("sbatch job.sh", "ares submit SCRIPT, or submit -- COMMAND?"),
            ("submit --gpus 1 \u{2014} python3 x", "Did you mean --? Try: ares submit --gpus 1 -- python3 x"),
            ("submit \u{2014}gpus 1 -- x", "Did you mean --gpus?"),
            ("submit \u{2013}t 5m -- x", "Did you mean -t?"),
            ("cancel \u{2014}all", "Did you mean --all?"),
            ("queue -j 5", "Did you mean ares queue 5?"),
            ("queue --job=17_5", "Did you mean ares queue 17_5?"),
            ("show job 17", "specify a job by its id only Did you mean ares show 17?"),
            ("logs -f --jobid=17_5", "Did you mean ares logs 17_5?"),
            ("cancel -j 5", "Did you mean ares cancel 5?"),
            ("show node n1", "Did you mean ares topology n1?"),
            ("nodes --free 8", "whether a job would start now with ares submit --gpus 8 --dry-run -- true"),
            ("nodes --state=idle", "Use ares nodes -o json with"),
            ("nodes -w n1", "ares nodes n1 n2 lists only those nodes"),
            ("queue --json", "Did you mean -o json?"),
            ("logs --since 1h 3", "-n LINES for the last lines"),
            ("run LR=1 -- x", "-e to set a variable: ares run -e "),
            ("submit --name my job -- x", "Quote values that contain spaces"),
            ("run 'python3 train.py'", "goes after --: ares run -- python3 train.py"),
            ("run 'cd src && make'", "goes after --: ares run -- sh -c 'cd src && make'"),
            ("logs --stderr 3", "submit --stderr FILE"),
            ("update 17 TimeLimit=240", "For example, ares update 17 --time-limit 4h"),
            ("update TimeLimit=+30 JobId=5", "ares update 5 --time-limit 4h"),
            ("scontrol show job 17", "ares show 17, or ares node?"),
            ("scontrol update job=17 TimeLimit=240", "ares update 17 --time-limit 4h?"),
            ("update 280 --image ubuntu", "The job is unchanged. See ares update --help for what can be changed"),
            ("update 313 --time 1m", "there is no option --time Did you mean --time-limit (-t)?"),
            ("update 313 --limit=+1h", "Did you mean --time-limit (-t)?"),
            ("modify 280", "Did you mean ares update 280 --time-limit 4h?"),
            ("sacct -X", "Did you mean ares history --me --since 1d?"),
            ("info 3", "ares show 3, or ares nodes?"),
            ("dashboard", "ares open?"),
            ("stats", "ares report share, or ares show JOB?"),
            ("run --dry-run -- true", "ares submit --dry-run shows when"),
            ("submit --exclusive -- true", "Request all GPUs of a node, such as --gpus 8"),
            ("submit --gpu 2 -- true", "Did you mean --gpus?"),
            ("submit -gpus 2 -- true", "Did you mean --gpus?"),
            ("submit -w n1 -- true", "Did you mean --nodelist?"),
            ("submit -x n1 -- true", "Did you mean --exclude?"),
            ("submit -a 0-3 -- true", "Did you mean --array?"),
            ("submit -C ssd -- true", "Did you mean --constraint?"),
            ("submit -q high -- true", "Did you mean --priority-class?"),
            ("submit --test-only -- true", "Did you mean --dry-run?"),
            ("submit --comment x -- true", "Did you mean --label comment=TEXT?"),
            ("submit --cwd /x -- true", "Did you mean --chdir (-D)?"),
            ("submit --container-image x -- true", "Did you mean --image?"),
            ("submit --wait -- true", "ares run waits for the job"),
            ("submit --requeue -- true", "--retries N to retry after a failure"),
            ("submit --parsable -- true", "ares submit prints only the job id"),
            ("submit --mem-per-gpu 8G -- true", "--mem is per process"),
            ("submit -p gpu -- true", "--priority must be a number, not \"gpu\" To choose a partition"),
            ("logs -r all 3", "--rank must be a number, not \"all\" --rank 0 is the first process"),
            ("queue --limit many", "--limit must be a number, not \"many\""),
            ("wait 5 --timeout 10m", "--timeout must be a number, not \"10m\" It sets the timeout of each request"),
            ("run --timeout 10m -- x", "--time-limit 10m to limit the job"),
            ("checkpoint done x", "this works only inside a job"),
            ("delete 5", "ares cancel 5?"),
            ("stop 5", "ares cancel 5?"),
            ("sreport", "ares report usage?"),
            ("seff 5", "ares show 5?"),
            ("rerun 5", "ares resubmit JOB to run a finished job again"),
            ("job list", "ares queue, or ares queue --all?"),
            ("job cat 5 stdout", "ares logs 5?"),
            ("task list 5", "ares queue --all?"),
            ("node list", "there is no command \"node list\" Use ares nodes for all"),
            ("node undrain n7", "ares node resume?"),
            ("node rename n7 n8", "--name"),
            ("tenant update lab --weight 2", "Did you mean ares tenant set?"),
            ("tenant create lab --users ann", "--members"),
            ("launch task.yaml", "Use ares run -- COMMAND to watch a job, or ares submit"),
            ("jobs launch task.yaml", "ares submit -- COMMAND?"),
            ("jobs logs 5", "ares logs -f 5?"),
            ("serve status", "ares service list?"),
            ("service up x", "ares service deploy?"),
            ("show-gpus", "ares nodes?"),
            ("down mine", "ares cancel JOB?"),
            ("submit --num-nodes 2 -- x", "Did you mean --nodes (-N)?"),
            ("submit --memory 32 -- x", "Did you mean --mem?"),
            ("run --use-spot -- x", "--priority-class"),
            ("submit task.yaml", "Put the options in ares.toml"),
            ("submit -c mine -- x", "use --name"),
            ("cancel 5 -y", "never asks for confirmation"),
        ] {
            let words = shlex::split(line).expect("whole quotes");
            let args: Vec<OsString> = ["ares".to_owned()].into_iter().chain(words).map(OsString::from).collect();
            let error = crate::Cli::try_parse_from(&args).expect_err("it is wrong");
            let failure = suggest(&error, &args).unwrap_or_else(|| panic!("{line}: {error}"));
            let message = format!("{} {}", failure.message, client::exit::sentence(&failure.advice));
            assert!(message.contains(wanted), "{line}: {message}");
        }
    }

    #[test]
    fn a_synonym_is_refused_with_the_one_name() {
        for (line, wanted) in [
            ("cluster snapshot save copy", "ares backup"),
            ("share", "ares report share"),
            ("user list", "ares people"),
            ("report service", "ares report waits"),
            ("completions bash", "ares completion"),
            ("node out n7", "ares node drain"),
            ("node ready n7", "ares node resume"),
            ("node delete n7", "ares node remove"),
            ("tenant add lab", "ares tenant create"),
            ("tenant delete lab", "ares tenant remove"),
            ("priority add urgent --value 1", "ares priority create"),
            ("priority delete urgent", "ares priority remove"),
            ("reservation add spring --all --duration 1h", "ares reservation create"),
            ("reservation remove spring", "ares reservation delete"),
            ("partition create short", "ares partition set"),
            ("partition add short", "ares partition set"),
            ("partition delete short", "ares partition remove"),
            ("partition rm short", "ares partition remove"),
            ("license create matlab 1", "ares license set"),
            ("license add matlab 1", "ares license set"),
            ("cluster list", "ares cluster members"),
            ("cluster delete gpu3", "ares cluster remove"),
            ("clusters remove berlin", "ares clusters leave"),
            ("policy list", "ares policy show"),
            ("node drain n7 --deadline 30m", "--evict-after"),
            ("tenant set lab --share 10", "--start-share"),
            ("queue -w", "--watch"),
            ("queue -w n1", "--node"),
            ("queue --nodelist n1", "--node"),
            ("queue -t running", "--state"),
            ("history -w n1", "--node"),
            ("cancel -t pending", "--state"),
            ("wait -t pending", "--state"),
            ("update 17 --nodelist n1", "--set-nodelist"),
            ("queue --mine", "--me"),
            ("cancel --mine", "--me"),
            ("report usage --mine", "--me"),
        ] {
            let args: Vec<OsString> = ["ares"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
            let error = crate::Cli::try_parse_from(&args).expect_err(line);
            let failure = suggest(&error, &args).unwrap_or_else(|| panic!("{line}: {error}"));
            assert!(failure.advice.contains(wanted), "{line}: {}", failure.advice);
        }
    }

    #[test]
    fn an_unknown_option_is_not_suggested_as_the_command() {
        for (line, wanted) in
            [("submit --frobnicate -- true", "--frobnicate"), ("run --ndoes 2 python3 x", "'--nodes'")]
        {
            let args: Vec<OsString> = ["ares"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
            let error = crate::Cli::try_parse_from(&args).expect_err("it is wrong");
            assert!(suggest(&error, &args).is_none(), "{line}");
            let message = plain_usage(error, &args).to_string();
            assert!(message.contains(wanted) && !message.contains("as a value"), "{message}");
        }
    }
}
