//! `scontrol`: shows jobs, nodes and partitions, and controls jobs.

pub mod show;
mod update_node;

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::process::ExitCode;

use api_model::request::update::{self as changeable, Field, UpdateOption};
use api_model::request::{Input, JobRequest};
use client::array::all_indexes;
use client::connect::feature_level::require_level_of;
use client::connect::follow::Follower;
use client::connect::{client, refuse_home_array, runtime, user};
use client::global::Global;
use client::job::JobArgs;
use client::job::changes::add_options;
use client::output;
use client::partitions;
use client::requirements::Needs;
use client::selectors::{JobSelector, Motive, ResolvedJobs, Target, TaskAction};
use client::values::{change_ms, node_names};
use job_runtime::slurm_env::hostlist;
use proto::{Client, v1};
use vocabulary::{JobState, Verdict};

use super::common::{COMMON, VERSION, print_all};
use super::{sinfo, squeue};
use crate::error::SlurmError;
use crate::format::json;
use crate::format::times::limit_ms;
use crate::options::getopt::Arity::{Nothing, Perhaps, Value};
use crate::options::getopt::Support::{But, Idle, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::options::{constraint, dependency};
use crate::query::accounts::Accounts;
use crate::query::job_view::SlurmJob;
use crate::query::lookup::{self, SlurmJobQuery, SlurmJobRef};
use crate::query::steps::JobStep;
use crate::query::{labels, nodes, steps};
use crate::submit::{request, timing, translation};
use show::Record;

const OPTIONS: &[Opt] = &[
    opt("all", 'a', Nothing, Idle),
    opt("clusters", 'M', Value, But("ares is the only cluster")),
    opt("details", 'd', Nothing, Yes),
    opt("federation", 'F', Nothing, Idle),
    opt("future", '\0', Nothing, Idle),
    opt("help", 'h', Nothing, Yes),
    opt("hide", '\0', Nothing, Idle),
    opt("json", '\0', Perhaps, But("only for show job, step, node and partition")),
    opt("local", '\0', Nothing, Idle),
    opt("oneliner", 'o', Nothing, Yes),
    opt("quiet", 'Q', Nothing, Idle),
    opt("sibling", '\0', Nothing, Idle),
];

pub static PROGRAM: Program = Program {
    name: "scontrol",
    operands: " COMMAND",
    about: "\
show job|step|node|partition [NAME], show config, show hostnames|hostlist [LIST], requeue|requeuehold|hold|uhold|release|top JOB,
update JobId=JOB JobName=NAME|Comment=TEXT|TimeLimit=TIME|Priority=N|Nice=N|QOS=NAME|ArrayTaskThrottle=N,
and of a job that waits Gres=gpu:N|NumCPUs=N|MinCPUsNode=N|MinMemoryNode=MB|Partition=NAME|Features=EXPR|Dependency=LIST|
NumNodes=N|NumTasks=N|StartTime=TIME|Deadline=TIME|Account=NAME|ReservationName=NAME|ReqNodeList=LIST|ExcNodeList=LIST|
MailType=LIST|MailUser=ADDRESS|Requeue=0|1,
update NodeName=LIST State=DRAIN Reason=TEXT, update NodeName=LIST State=RESUME,
write batch_script JOB [FILE], ping and version.",
    options: &[OPTIONS, COMMON],
    aliases: &[("cluster", "clusters")],
    variables: &[],
    runs_a_command: false,
};

/// Most names in a list of nodes.
const MAX_HOSTLIST_NODES: usize = 1_000_000;

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let words: Vec<&str> = line.operands.iter().map(String::as_str).collect();
    let command = words.first().map(|word| word.to_ascii_lowercase()).unwrap_or_default();
    let rest = words.get(1..).unwrap_or_default();
    if line.has("json") && command != "show" {
        return Err(no_json());
    }
    match command.as_str() {
        "version" => println!("{VERSION}"),
        "ping" => {
            let status = runtime()?.block_on(client(global)?.status(v1::StatusRequest {}))?;
            println!("Slurmctld(primary) at {} is UP", status.leader_addr);
        }
        "show" => show_something(&line, rest, global)?,
        "hold" => steer(TaskAction::Hold, true, rest, global)?,
        "uhold" => steer(TaskAction::Hold, false, rest, global)?,
        "release" => steer(TaskAction::Release, false, rest, global)?,
        "requeue" => steer(TaskAction::Requeue, false, rest, global)?,
        "top" => top(rest, global)?,
        // Held first, or it could start again in between.
        "requeuehold" => {
            [TaskAction::Hold, TaskAction::Requeue].into_iter().try_for_each(|how| steer(how, false, rest, global))?
        }
        "update" if update_node::names_node(rest) => return update_node::run(rest, global),
        "update" => update(rest, global)?,
        "write" if rest.first().is_some_and(|what| "batch_script".starts_with(*what)) => {
            write_script(&rest[1..], global)?;
        }
        "suspend" | "resume" => {
            return Err(SlurmError::new(format!(
                "{command} is not supported: scontrol requeuehold JOB stops a job and frees its GPUs, and after \
                 scontrol release JOB it starts again, from its own checkpoint if it has one"
            )));
        }
        "" => return Err(SlurmError::new("a command is missing: scontrol --help lists them")),
        other => return Err(SlurmError::new(format!("invalid keyword: {other}; see scontrol --help"))),
    }
    Ok(ExitCode::SUCCESS)
}

fn no_json() -> SlurmError {
    SlurmError::new("--json is only supported for show job, step, node and partition")
}

/// Whether a word is the beginning of a name.
fn begins(word: &str, name: &str, least: usize) -> bool {
    word.len() >= least && name.get(..word.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(word))
}

fn show_something(line: &Line, words: &[&str], global: &Global) -> Result<(), SlurmError> {
    // `show job=17` is `show job 17`.
    let mut words = words.iter().flat_map(|word| word.split('='));
    let what = words.next().unwrap_or_default();
    let names = words.collect::<Vec<_>>().join(",");
    if line.has("json") && (what.to_ascii_lowercase().starts_with("host") || begins(what, "config", 1)) {
        return Err(no_json());
    }
    if begins(what, "hostnames", 5) {
        return hosts(&names).map(|names| names.iter().for_each(|name| println!("{name}")));
    }
    if begins(what, "hostlistsorted", 5) {
        let mut names = hosts(&names)?;
        if what.len() > "hostlist".len() {
            names.sort_unstable();
        }
        println!("{}", hostlist(names.iter().map(String::as_str)));
        return Ok(());
    }
    if begins(what, "config", 1) {
        output::data(&show::config());
        return Ok(());
    }
    let client = client(global)?;
    let lines = runtime()?.block_on(async {
        if begins(what, "jobs", 1) || begins(what, "jobid", 4) {
            let jobs = jobs(&client, &names).await?;
            if jobs.is_empty() && !line.has("json") {
                return Ok(vec!["No jobs in the system".to_owned()]);
            }
            let types = if line.has("json") { nodes::gpu_types(&client).await? } else { nodes::GpuTypes::new() };
            render(line, "jobs", &jobs, |it| show::job(it, line.has("details")), |it| squeue::json::job(it, &types))
        } else if begins(what, "steps", 2) {
            let steps = running_steps(&Follower::new(&client, global), &names).await?;
            render(line, "steps", &steps, show::step, squeue::json::step)
        } else if begins(what, "nodes", 1) {
            let (nodes, partitions) = tokio::try_join!(nodes::all(&client), partitions::all(&client, true))?;
            let nodes = chosen(nodes, |node| &node.name, &names, "Node")?;
            render(line, "nodes", &nodes, |it| show::node(it, &partitions), |it| sinfo::json::node(it, &partitions))
        } else if begins(what, "partitions", 1) {
            let (nodes, partitions) = tokio::try_join!(nodes::all(&client), partitions::all(&client, true))?;
            let all = chosen(partitions, |partition| &partition.name, &names, "Partition")?;
            render(line, "partitions", &all, |it| show::partition(it, &nodes), |it| sinfo::json::partition(it, &nodes))
        } else {
            Err(SlurmError::new(format!("invalid entity:{what} for keyword:show")))
        }
    })?;
    print_all(&lines);
    Ok(())
}

/// The lines for these items as text, or as a JSON document that lists them under `key`.
fn render<T>(
    line: &Line,
    key: &str,
    items: &[T],
    as_text: impl Fn(&T) -> Record,
    as_json: impl Fn(&T) -> json::Record,
) -> Result<Vec<String>, SlurmError> {
    if json::is_requested(line)? {
        return Ok(json::document(key, items.iter().map(as_json).map(json::element).collect()));
    }
    Ok(items.iter().map(|item| show::format_record(&as_text(item), line.has("oneliner"))).collect())
}

/// The names of a list, or of the job's nodes.
fn hosts(list: &str) -> Result<Vec<String>, SlurmError> {
    let own = || std::env::var("SLURM_JOB_NODELIST").unwrap_or_default();
    let list = if list.is_empty() { own() } else { list.to_owned() };
    if list.is_empty() {
        return Err(SlurmError::new("host list is empty"));
    }
    vocabulary::hostlist::expand(&list, MAX_HOSTLIST_NODES)
        .ok_or_else(|| SlurmError::new(format!("Invalid hostlist: {list}")))
}

/// All things, or those that are named.
fn chosen<T>(all: Vec<T>, name: fn(&T) -> &String, names: &str, kind: &str) -> Result<Vec<T>, SlurmError> {
    if names.is_empty() {
        return Ok(all);
    }
    let wanted = vocabulary::hostlist::expand(names, MAX_HOSTLIST_NODES).unwrap_or_default();
    let found: Vec<T> = all.into_iter().filter(|one| wanted.contains(name(one))).collect();
    if found.is_empty() { Err(SlurmError::named(format!("{kind} {names} not found"))) } else { Ok(found) }
}

async fn jobs(client: &Client, names: &str) -> Result<Vec<SlurmJob>, SlurmError> {
    let load = |fault: SlurmError| fault.of_call("slurm_load_jobs");
    let named = SlurmJobRef::read_all(names).map_err(|_| load(SlurmError::new("Invalid job id specified")))?;
    let seen = match named.is_empty() {
        true => lookup::all(client, &SlurmJobQuery { with_bodies: true, ..SlurmJobQuery::default() }).await,
        false => lookup::named(client, &named, true).await,
    };
    let seen = seen.map_err(load)?;
    if seen.is_empty() && !named.is_empty() {
        return Err(load(SlurmError::new("Invalid job id specified")));
    }
    Ok(seen)
}

async fn running_steps(follower: &Follower, names: &str) -> Result<Vec<JobStep>, SlurmError> {
    let not_found = || SlurmError::named(format!("Job step {names} not found"));
    let named = SlurmJobRef::read_all(names).map_err(|_| not_found())?;
    let jobs = match named.is_empty() {
        true => lookup::all(&follower.client, &SlurmJobQuery::default()).await?,
        false => lookup::named(&follower.client, &named, false).await?,
    };
    let steps = steps::running(follower, jobs, &named, PROGRAM.name).await;
    if steps.is_empty() && !named.is_empty() {
        return Err(not_found());
    }
    Ok(steps)
}

/// Resolves `17,18_5,19_[1-3]` to job IDs. `how` is applied directly to ranges of unstarted tasks, which then yield no
/// IDs; it is `None` for an update.
async fn ids(
    client: &Client,
    global: &Global,
    list: &str,
    how: Option<(TaskAction, &Motive)>,
) -> Result<Vec<u64>, SlurmError> {
    let wrong = |word: &str| SlurmError::new(format!("Invalid job id specified: {word}"));
    let (all, mut ids) = (SlurmJobRef::read_all(list).map_err(|word| wrong(&word))?, Vec::new());
    if all.is_empty() {
        return Err(SlurmError::new("a job id is required"));
    }
    for SlurmJobRef { id, indexes, .. } in all {
        refuse_home_array(global, id)?;
        let word = if indexes.is_empty() { id.to_string() } else { format!("{id}_{}", all_indexes(&indexes)) };
        let named: JobSelector = word.parse().map_err(|_| wrong(&word))?;
        for target in ResolvedJobs::named(client, &[named], false).await?.targets {
            let jobs = match (target, how) {
                (Target::Job(job), _) => vec![job],
                (Target::Tasks(some), Some((how, motive))) => some.steer(client, how, motive).await?.1,
                (Target::Tasks(some), None) => some.jobs(client).await?,
            };
            for job in jobs {
                ids.push(job.resolve(client).await?);
            }
        }
    }
    Ok(ids)
}

/// As in Slurm, the first job of the list ends up first.
fn top(words: &[&str], global: &Global) -> Result<(), SlurmError> {
    let client = client(global)?;
    runtime()?.block_on(async {
        for job_id in ids(&client, global, &words.join(","), None).await?.into_iter().rev() {
            let (request_id, top) = (proto::request_id(), Some(true));
            let request = v1::UpdateJobRequest { request_id, job_id, user: user(), top, ..Default::default() };
            let pushed = client.update_job(request).await;
            pushed.map_err(|error| SlurmError::from(error).with_context(&format!("job {job_id}")))?;
        }
        Ok(())
    })
}

/// Only a secure cluster can keep users from releasing this caller's holds.
async fn can_hold_as_operator(client: &Client) -> Result<bool, SlurmError> {
    // On a replica's host, the client learns only from a response that the cluster is secure.
    client.status(v1::StatusRequest {}).await?;
    Ok(client.is_encrypted())
}

fn steer(how: TaskAction, as_operator: bool, words: &[&str], global: &Global) -> Result<(), SlurmError> {
    let client = client(global)?;
    runtime()?.block_on(async {
        let motive = Motive { as_operator: as_operator && can_hold_as_operator(&client).await?, ..Motive::default() };
        for job_id in ids(&client, global, &words.join(","), Some((how, &motive))).await? {
            let request = motive.request(job_id);
            let steered = match how {
                TaskAction::Requeue => client.requeue_job(request).await,
                TaskAction::Release => client.release_job(request).await,
                TaskAction::Hold => client.hold_job(request).await,
            };
            match steered {
                Err(error) if error.reason() == proto::reason::ALREADY_ENDED.name => {
                    let instead = format!("use ares resubmit {} to run it again", words.join(" "));
                    return Err(SlurmError::new(format!("Job has already finished: {instead}")));
                }
                // Lightning and submitit requeue their job when a preemption, which does so anyway, signals them.
                Err(error)
                    if error.reason() == proto::reason::ALREADY_DECIDED.name
                        && is_requeuing(&client, job_id).await? =>
                {
                    continue;
                }
                steered => steered.map_err(|error| SlurmError::from(error).with_context(&format!("job {job_id}")))?,
            };
        }
        Ok(())
    })
}

async fn is_requeuing(client: &Client, job_id: u64) -> Result<bool, SlurmError> {
    let job = lookup::job(client, job_id).await?.unwrap_or_default();
    Ok((job.ending == Verdict::Preempted || job.state == JobState::Preempted)
        && job.spec.is_some_and(|spec| !spec.no_requeue))
}

/// `JobId=17 TimeLimit=+30`.
fn update(words: &[&str], global: &Global) -> Result<(), SlurmError> {
    let (mut jobs, mut limit, mut wanted) = ("", None, v1::UpdateJobRequest { user: user(), ..Default::default() });
    let (mut needs, mut cpus, mut comment) = (Needs::default(), None, None);
    let mut new = JobArgs::default();
    let mut options = Vec::new();
    let mut words = words.iter().copied();
    while let Some(word) = words.next() {
        // `update job 17` is `update job=17`.
        let (name, value) = word.split_once('=').unwrap_or_else(|| (word, words.next().unwrap_or_default()));
        let number = || value.parse().map_err(|_| invalid_number(word));
        match name.to_ascii_lowercase().as_str() {
            "job" | "jobid" => jobs = value,
            "timelimit" => limit = Some(value.to_owned()),
            "timelimit+" => limit = Some(format!("+{value}")),
            "timelimit-" => limit = Some(format!("-{value}")),
            "arraytaskthrottle" => {
                let most =
                    value.parse().map_err(|_| SlurmError::new(format!("Invalid ArrayTaskThrottle value: {value}")));
                wanted.array_limit = Some(most?);
            }
            "jobname" | "name" => wanted.name = Some(value.to_owned()),
            "comment" => comment = Some(value),
            "priority" => wanted.priority = Some(number()?),
            "nice" => wanted.nice = Some(number()?),
            "qos" => wanted.priority_class = Some(value.to_owned()),
            "gres" | "trespernode" => set_gpus(&mut needs, value)?,
            name @ ("numcpus" | "mincpusnode") => {
                let count =
                    value.split('-').next().and_then(|least| least.parse::<u32>().ok()).filter(|count| *count > 0);
                cpus = Some((count.ok_or_else(|| invalid_number(word))?, name == "numcpus"));
            }
            "numtasks" => wanted.tasks = Some(value.parse().map_err(|_| invalid_number(word))?),
            "minmemorynode" => needs.mem = Some(value.to_owned()),
            "features" => needs.constraint = Some(constraint::expand(value, false)?),
            "dependency" if ["", "0"].contains(&value) => needs.after = vec!["none".to_owned()],
            "dependency" => needs.after = dependency::normalize(value)?.split(',').map(str::to_owned).collect(),
            _ => options.push(set_shared_option(&mut new.request, name, value)?),
        }
    }
    if let Some(text) = &limit {
        match change_ms(text, |amount| limit_ms("TimeLimit", amount))? {
            Some(change_ms) => wanted.limit_change_ms = change_ms,
            None => wanted.limit_ms = Some(limit_ms("TimeLimit", text)?),
        }
    }
    let client = client(global)?;
    runtime()?.block_on(async {
        wanted.needs = needs.read(&client).await?;
        if !new.request.tenant.is_empty() {
            new.request.tenant = Accounts::load(&client).await?.stored_name(&new.request.tenant);
        }
        let new_nodes = options.iter().any(|option| option.field == Field::Nodes).then_some(new.request.nodes);
        if !options.is_empty() {
            add_options(&client, new, &options, &mut wanted).await?;
        }
        require_level_of(&client, &wanted).await?;
        let mut refusals: Vec<SlurmError> = Vec::new();
        for job_id in ids(&client, global, jobs, None).await? {
            let mut started = None;
            let mut request = v1::UpdateJobRequest { request_id: proto::request_id(), job_id, ..wanted.clone() };
            if limit.is_some() {
                let now = lookup::job(&client, job_id).await?.and_then(|job| job.spec).unwrap_or_default();
                // As in Slurm, no limit stays none.
                if now.limit_ms == 0 {
                    request.limit_change_ms = 0;
                }
                if now.array.is_some() {
                    started = Some(task_limits(&client, job_id).await?);
                }
            }
            if cpus.is_some() || needs.mem.is_some() {
                let mut shape = lookup::job(&client, job_id).await?.and_then(|job| job.spec?.shape).unwrap_or_default();
                shape.nodes = new_nodes.unwrap_or(shape.nodes);
                share(request.needs.get_or_insert_default(), cpus, &shape);
            }
            if let Some(comment) = comment {
                let now = lookup::job(&client, job_id).await?.and_then(|job| job.spec).unwrap_or_default();
                request.needs.get_or_insert_default().labels.extend(labels::replace_comment(&now.labels, comment));
            }
            let reply = client.update_job(request).await.map_err(request::refused)?;
            client::messages::accepted::print_warning("scontrol", &reply.warning);
            if let Some(before) = started {
                refusals.extend(limit_started_tasks(&client, job_id, &wanted, &before).await?);
            }
        }
        let what = format!("the time limit of {} started task(s) is unchanged", refusals.len());
        refusals.into_iter().next().map_or(Ok(()), |first| Err(first.with_context(&what)))
    })
}

fn invalid_number(word: &str) -> SlurmError {
    SlurmError::new(format!("Invalid numeric value in {word}"))
}

/// Sets the field of a submission that this name stands for, and returns its option. An empty value is the default.
fn set_shared_option(request: &mut JobRequest, name: &str, value: &str) -> Result<&'static UpdateOption, SlurmError> {
    let mut options = changeable::OPTIONS.iter();
    let option = options.find(|option| option.slurm.iter().any(|known| known.eq_ignore_ascii_case(name)));
    let option = option.ok_or_else(|| unsupported_update(name))?;
    let word = format!("{name}={value}");
    match option.field {
        Field::Nodes => {
            let least = value.split('-').next().unwrap_or_default();
            request.nodes = least.parse::<NonZeroU32>().map_err(|_| invalid_number(&word))?.get();
        }
        Field::Nodelist => request.nodelist.extend(node_names(name, &[value.to_owned()])?),
        Field::Exclude => request.exclude.extend(node_names(name, &[value.to_owned()])?),
        Field::Partition => request.partition.extend(client::values::listed(value)),
        Field::Tenant => value.clone_into(&mut request.tenant),
        Field::Reservation => value.clone_into(&mut request.reservation),
        Field::Begin => request.begin = new_time(value)?,
        Field::Deadline => request.deadline = new_time(value)?,
        Field::NoRequeue if ["0", "1"].contains(&value) => request.no_requeue = value == "0",
        Field::NoRequeue => return Err(invalid_number(&word)),
        Field::MailType if value.is_empty() => {}
        Field::MailType => request.mail_type.extend(translation::mail_types(name, value)?),
        Field::MailUser => value.clone_into(&mut request.mail_user),
        _ => return Err(unsupported_update(name)),
    }
    Ok(option)
}

fn new_time(text: &str) -> Result<Input<i64>, SlurmError> {
    if ["", "now"].contains(&text) { Ok(Input::Text(text.to_owned())) } else { timing::point(text) }
}

fn unsupported_update(name: &str) -> SlurmError {
    let instead = match name.to_ascii_lowercase().as_str() {
        "duration" | "endtime" | "nodes" | "nodecnt" => "see scontrol --help, or ares reservation set",
        _ => "see scontrol --help",
    };
    SlurmError::new(format!("update {name} is not supported: {instead}"))
}

/// The time limits of an array's tasks that have started and not ended, by job ID.
async fn task_limits(client: &Client, array: u64) -> Result<BTreeMap<u64, u64>, SlurmError> {
    let rows = lookup::named(client, &[SlurmJobRef { id: array, indexes: Vec::new(), step: None }], false).await?;
    let tasks = rows.iter().filter(|row| row.job.array_job_id == array && row.job.result.is_none());
    Ok(tasks.map(|row| (row.job.id, row.spec.limit_ms)).collect())
}

/// As in Slurm, an array's new limit also applies to its started tasks, which have their own. `before` has theirs from
/// before the array got the `wanted` change. Returns the refusals.
async fn limit_started_tasks(
    client: &Client,
    array: u64,
    wanted: &v1::UpdateJobRequest,
    before: &BTreeMap<u64, u64>,
) -> Result<Vec<SlurmError>, SlurmError> {
    let mut refusals = Vec::new();
    for job_id in task_limits(client, array).await?.into_keys() {
        let mut request =
            v1::UpdateJobRequest { request_id: proto::request_id(), job_id, user: user(), ..Default::default() };
        match before.get(&job_id) {
            _ if wanted.limit_ms.is_some() => request.limit_ms = wanted.limit_ms,
            Some(0) => continue,
            Some(_) => request.limit_change_ms = wanted.limit_change_ms,
            // A task that has started since may have the new limit already, so `+30` must not count twice.
            None => request.limit_ms = lookup::job(client, array).await?.and_then(|job| Some(job.spec?.limit_ms)),
        }
        match client.update_job(request).await {
            Ok(_) => {}
            Err(failed) if failed.reason() == proto::reason::ALREADY_ENDED.name => {}
            Err(failed) if matches!(failed, proto::Error::Refused { .. }) => {
                refusals.push(request::refused(failed));
            }
            Err(failed) => return Err(request::refused(failed)),
        }
    }
    Ok(refusals)
}

/// `gpu:2`, `gres/gpu:a100:2`, `gpu:a100`, `none`. As in Slurm it replaces the type, too.
fn set_gpus(needs: &mut Needs, text: &str) -> Result<(), SlurmError> {
    let words: Vec<&str> = text.trim_start_matches("gres").trim_start_matches(['/', ':']).split([':', '=']).collect();
    let read = match words[..] {
        _ if text.contains(',') => None,
        ["" | "none"] => Some(("any", 0)),
        ["gpu"] => Some(("any", 1)),
        ["gpu", last] => Some(last.parse().map_or((last, 1), |count| ("any", count))),
        ["gpu", kind, count] => count.parse().ok().map(|count| (kind, count)),
        _ => None,
    };
    let (kind, count) =
        read.ok_or_else(|| SlurmError::new(format!("Gres={text} is not supported: use gpu:N or gpu:TYPE:N")))?;
    (needs.gpu_type, needs.gpus_per_node) = (vec![kind.to_owned()], Some(count));
    Ok(())
}

/// Converts to per-process values. Slurm counts memory per node, and cores per node or, with `true`, per job.
fn share(needs: &mut v1::NewNeeds, cpus: Option<(u32, bool)>, shape: &v1::Shape) {
    let ranks = shape.ranks_per_node.max(1);
    needs.cores_per_rank =
        cpus.map(|(count, in_all)| count.div_ceil(if in_all { ranks * shape.nodes.max(1) } else { ranks }));
    needs.mem_mib_per_rank = needs.mem_mib_per_rank.map(|mib| mib.div_ceil(ranks.into()));
}

fn write_script(words: &[&str], global: &Global) -> Result<(), SlurmError> {
    let client = client(global)?;
    let (job_id, script) = runtime()?.block_on(async {
        let named = SlurmJobRef::read_all(words.first().copied().unwrap_or_default()).unwrap_or_default();
        let job_id = named.first().ok_or_else(|| SlurmError::new("a job id is required"))?.id;
        let body = lookup::job(&client, job_id).await?.and_then(|job| job.spec?.body).unwrap_or_default();
        Ok::<_, SlurmError>((job_id, body.attached.unwrap_or_default().script))
    })?;
    if script.is_empty() {
        return Err(SlurmError::new(format!("job {job_id} was submitted without a script")));
    }
    match words.get(1) {
        Some(&"-") => output::data(&script),
        named => {
            let name = named.map_or_else(|| format!("slurm-{job_id}.sh"), |name| (*name).to_owned());
            std::fs::write(&name, script)?;
            println!("batch script for job {job_id} written to {name}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slurm_name_of_a_changeable_option_sets_its_field() {
        for option in changeable::OPTIONS {
            let value = if [Field::Nodes, Field::NoRequeue].contains(&option.field) { "1" } else { "" };
            for name in option.slurm {
                let set = set_shared_option(&mut JobRequest::default(), name, value);
                assert_eq!(set.map(|set| set.field), Ok(option.field), "{name}");
            }
        }
    }

    #[test]
    fn scontrol_expands_host_lists() {
        let names = hosts("n[01-02],head").unwrap_or_default();
        assert_eq!(names, ["n01", "n02", "head"]);
    }

    #[test]
    fn a_keyword_may_be_abbreviated_down_to_its_minimum_length() {
        assert!(begins("hostname", "hostnames", 5) && !begins("host", "hostnames", 5));
    }
}
