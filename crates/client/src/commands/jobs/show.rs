//! `ares show`: everything about one job.

use std::process::ExitCode;

use api_model::request::{Flags, format_mount, job_inputs};
use api_model::view::{self, Ran, run_ms, why_ended};
use proto::v1;
use vocabulary::Verdict;
use vocabulary::text::memory;

use crate::agents::output_location::{AGENT_TIMEOUT, locate_output};
use crate::agents::srun_steps::{SrunStep, SrunSteps};
use crate::agents::usage::{self, NodeUsage, measure};
use crate::array;
use crate::connect::calls::{known, read_mode};
use crate::connect::follow::Follower;
use crate::connect::{client, run_time, runtime};
use crate::exit::{Failure, NOT_ALLOWED, NOT_FOUND, Outcome};
use crate::global::Global;
use crate::messages::attempts::placement;
use crate::messages::pending_reason::reason;
use crate::messages::resources::{describe_shape, each_rank};
use crate::messages::{draining, failed_tasks, out_of_memory, partners, resubmit, unreachable_nodes};
use crate::output::humanize::{counted, labelled, moment, numbered, quoted, signal_name, span};
use crate::output::{self, Format};
use crate::selectors::JobSelector;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares show 17
  ares show 17 --tasks --sort loss  # compare the tasks of a sweep, the lowest loss first
  ares show last -o json            # print your latest job as JSON
  ares show 17 --script             # print the submitted script")]
pub struct Args {
    /// A job by ID, name or `last`. With --tasks, also some tasks of an array, such as 17_0-9
    #[arg(value_name = "JOB")]
    job: JobSelector,
    /// Print a table of an array's tasks. If a task's last line of output is a JSON object or name=value pairs, its
    /// values become columns. Supports -o csv
    #[arg(long, conflicts_with_all = ["script", "items", "stale"])]
    tasks: bool,
    /// Sort the tasks by this column; -COLUMN puts the highest first. Tasks without a value come last
    #[arg(long, value_name = "COLUMN", requires = "tasks", allow_hyphen_values = true)]
    sort: Option<String>,
    /// Read from the contacted replica without checking with the leader; results may be out of date
    #[arg(long)]
    stale: bool,
    /// Print only the script submitted with the job
    #[arg(long)]
    script: bool,
    /// Print only the items of a sweep (from --each-line or --from-json)
    #[arg(long, conflicts_with = "script")]
    items: bool,
}

impl Args {
    pub fn is_table(&self) -> bool {
        self.tasks
    }
}

pub fn run(args: Args, global: Global) -> Outcome {
    let client = client(&global)?;
    if args.tasks {
        return runtime()?.block_on(super::task_table::print(&client, args.job, args.sort.as_deref(), &global));
    }
    let named = args.job.clone().single();
    let named =
        named.map_err(|failure| failure.advise("specify one job, or add --tasks for a table of an array's tasks"))?;
    let part = Part::of(&args);
    let read = read_mode(args.stale);
    if let Some(part) = part {
        return runtime()?.block_on(async {
            let job_id = named.resolve(&client).await?;
            let job = client
                .get_job(v1::GetJobRequest { job_id, read, with_reruns: false })
                .await
                .map_err(|error| known(error, job_id))?;
            output::data(&part.text(&job)?);
            Ok(ExitCode::SUCCESS)
        });
    }
    let (job, ran, output, uses, steps, more) = runtime()?.block_on(async {
        let job_id = named.resolve(&client).await?;
        let request = v1::GetJobRequest { job_id, read, with_reruns: true };
        let job = client.get_job(request).await.map_err(|error| known(error, job_id))?;
        let ran = if global.output == Format::Name { None } else { run_time::attempt_times(&client, &job).await };
        let follower = Follower::new(&client, &global);
        let (output, uses, steps) = match global.output {
            Format::Name => (None, Vec::new(), SrunSteps::default()),
            _ => tokio::join!(
                locate_output(&client, &job),
                measure(&client, &job, AGENT_TIMEOUT),
                SrunSteps::of(&follower, &job, AGENT_TIMEOUT)
            ),
        };
        let mut more = Vec::new();
        if global.output == Format::Table {
            if job.result.is_some() {
                let policy = client.get_policy(v1::GetPolicyRequest { read }).await.unwrap_or_default();
                if resubmit::is_possible(&job) {
                    more.push(("Again", resubmit::command(&job)));
                }
                if let Some(line) = resubmit::line(&job, policy.lease_ms) {
                    more.push(("  afresh", line));
                    more.extend(resubmit::without(&job).map(|names| ("  without", names)));
                    more.extend(resubmit::parents(&job).map(|after| ("  without", after)));
                    more.extend(resubmit::environment(&job).map(|detail| ("  activate", detail)));
                }
            }
            more.extend(unreachable_nodes::lines(&client, &job).await);
            more.extend(partners::staleness_warning(&client, &job).await.map(|detail| ("Partner", detail)));
            more.extend(failed_tasks::first_unstarted(&client, &job).await.map(|detail| ("Not run", detail)));
            more.push(("Rerun as", view::describe_reruns(&job)));
            let is_readable = job.array.is_some() && job.details_for.is_empty();
            more.extend(is_readable.then(|| ("Tasks", format!("ares show {} --tasks compares them", job.id))));
            let tasks = failed_tasks::lines(&client, &job).await;
            let has_tasks = !tasks.is_empty();
            more.extend(tasks.into_iter().map(|(ended, tasks)| (ended.head(), tasks)));
            if has_tasks && job.result.is_none() {
                more.push(("  so far", "the array is still running: tasks that end later are not included".to_owned()));
            }
            more.extend(output.iter().map(|output| ("Output", output.to_string())));
            more.extend(output.iter().filter_map(|output| output.cut_off(&job)).map(|detail| ("Killed", detail)));
            more.extend(output.iter().filter_map(|output| output.deleted_paths()).map(|detail| ("Deleted", detail)));
            more.extend(draining::drain_notice(&client, &job).await.map(|detail| ("Draining", detail)));
        }
        Ok::<_, Failure>((job, ran, output, uses, steps, more))
    })?;
    match global.output {
        Format::Json | Format::Jsonl => {
            let mut shown = view::to_json(view::Job::with_run_time(&job, ran));
            shown["output"] = output.map_or(serde_json::Value::Null, |output| output.json());
            shown["usage"] = uses.iter().map(NodeUsage::json).collect();
            shown["steps"] = steps.steps.iter().map(SrunStep::json).collect();
            output::json(&shown);
        }
        Format::Name => println!("{}", job.id),
        Format::Table => {
            print(&job, ran, &uses);
            let now_ms = jiff::Timestamp::now().as_millisecond();
            steps.lines(job.id, now_ms).iter().for_each(|(name, value)| line(name, value));
            more.iter().for_each(|(name, value)| line(name, value));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// A text that came with a job.
enum Part {
    Script,
    Items,
}

impl Part {
    fn of(args: &Args) -> Option<Self> {
        match (args.script, args.items) {
            (true, _) => Some(Self::Script),
            (_, true) => Some(Self::Items),
            _ => None,
        }
    }

    /// As `ares submit` takes it again.
    fn text(&self, job: &v1::Job) -> Result<String, Failure> {
        let body = job.spec.clone().unwrap_or_default().body.unwrap_or_default();
        let v1::Attached { script, items, json_items, .. } = body.attached.unwrap_or_default();
        let (text, what) = match self {
            Self::Script => (script, "script"),
            Self::Items if json_items => (format!("[\n{}\n]\n", items.replace('\n', ",\n")), "list of elements"),
            Self::Items if items.is_empty() => (items, "lines of a file"),
            Self::Items => (items + "\n", "lines of a file"),
        };
        let is_hidden = !job.details_for.is_empty();
        match text.is_empty() {
            true if is_hidden => Err(Failure::new(NOT_ALLOWED, hidden(job))),
            true => Err(Failure::new(NOT_FOUND, format!("job {} was submitted without {what}", job.id))
                .advise(format!("see ares show {} for its command", job.id))),
            false => Ok(text),
        }
    }
}

fn print(job: &v1::Job, ran: Option<Ran>, uses: &[NodeUsage]) {
    let spec = job.spec.clone().unwrap_or_default();
    print_state(job, &spec.name);
    print_wishes(job, spec);
    print_course(job, ran);
    usage::lines(uses).iter().for_each(|(name, value)| line(name, value));
    if is_gpu_share(job) && uses.iter().any(|node| node.response.as_ref().is_ok_and(|it| !it.gpus.is_empty())) {
        line("  note", "the busy time is that of the whole GPU, which other jobs may share");
    }
    print_attempts(job);
}

/// What the job does now, and why.
fn print_state(job: &v1::Job, name: &str) {
    let state = if job.ending.is_empty() { job.state.clone() } else { format!("{}, ending {}", job.state, job.ending) };
    let id = if job.array_job_id == 0 { job.id.to_string() } else { format!("{}, job {}", array::label(job), job.id) };
    line("Job", &format!("{id} ({name})"));
    line("State", &state);
    line("Hold", view::describe_hold(job).unwrap_or_default());
    line("Warning", &view::stall_warning(job, jiff::Timestamp::now().as_millisecond()).unwrap_or_default());
    if let Some(progress) = &job.array {
        line("Array", &array::summary(progress));
        line("Held", &array::all_indexes(&job.held_indexes));
    }
    line("Reason", &reason(job, jiff::Timestamp::now().as_millisecond()));
    job.notes.iter().filter(|note| !job.reason.contains(&note.text)).for_each(|note| line("Note", &note.text));
    if !job.top_by.is_empty() {
        line("Top", &format!("{} put it at the top of the queue", job.top_by));
    }
    line("Rules", &job.rules.join(", "));
    line("Defaults", &view::describe_defaults(job));
    line("Counts as", &view::describe_charge(job));
    line("Guest", &if job.home.is_empty() { String::new() } else { format!("job {} of a partner", job.home) });
    if let Some(v1::Lent { cluster, job_id, since_unix_ms, .. }) = &job.lent {
        let there = if *job_id == 0 { String::new() } else { format!(", as its job {job_id}") };
        line("Lent", &format!("to {cluster} since {}{there}", moment(*since_unix_ms)));
    } else if !job.reason.contains(&job.loan_remark) {
        line("Last loan", &job.loan_remark);
    }
    line("Server", job.server.as_ref().map_or("", |server| &server.status));
    line("Idle", &job.idle_warning);
    let start = moment(job.latest_start_unix_ms);
    line(
        "Starts by",
        &if job.array.is_some() && !start.is_empty() { format!("{start} (its next task)") } else { start },
    );
}

/// Prints the job's request.
fn print_wishes(job: &v1::Job, spec: v1::JobSpec) {
    let is_persist_off = api_model::request::site_defaults::is_persist_off(&spec);
    let partitions = job.shown_partitions();
    let v1::JobSpec {
        name: _,
        priority,
        shape,
        limit_ms,
        lease_ttl_ms: _,
        kill_grace_ms,
        retry,
        labels,
        tenant,
        queue: _,
        body,
        image,
        hold: _,
        begin_unix_ms,
        deadline_unix_ms,
        after,
        priority_class,
        checkpoint_signal,
        reservation,
        array: _,
        nice,
        no_requeue,
        partitions: _,
        wait_for_nodes: _,
        stall_timeout_ms,
        stall_startup_ms,
        devices,
        abroad,
        explicit_options: _,
    } = spec;
    let (shape, body) = (shape.unwrap_or_default(), body.unwrap_or_default());
    line("Command", &quoted(&body.argv));
    print_attached(job, body.attached);
    line("Directory", &body.cwd);
    if let Some(parent) = &body.parent {
        line("Directory", &format!("a copy of that of job {}", parent.job_id));
        line("  starts in", &parent.directory);
    }
    if let Some(upload) = &body.upload {
        line("Upload", &upload.digest);
        line("  commit", &upload.git_commit);
        line("  starts in", &upload.directory);
    }
    line("Inputs", &job_inputs::format(&body.inputs).join(" "));
    line("Persist", if is_persist_off { "off" } else { &body.persist });
    line("Probe", &body.ready);
    line("Image", &image);
    line("  digest", &job.image_digest);
    line("  shows", &body.mounts.iter().map(format_mount).collect::<Vec<_>>().join(", "));
    line("  begins in", &body.workdir);
    line("Hidden", &hidden(job));
    line("User", &job.user);
    line("Tenant", &tenant);
    let class = if priority_class.is_empty() { String::new() } else { format!(" ({priority_class})") };
    let nice = if nice == 0 { String::new() } else { format!(", nice {nice}") };
    line("Priority", &format!("{priority}{class}{nice}"));
    if partitions != [proto::partition::MAIN] {
        line("Partition", &partitions.join(", "));
    }
    print_nodes(&shape);
    line("Clusters", &crate::job::flags::to_words(abroad.map(Flags::from_federation).unwrap_or_default()).join(" "));
    line("Devices", &numbered(&devices).join(", "));
    line("Labels", &labelled(&labels).join(", "));
    line("Each rank", &each_rank(&shape));
    let limit = if limit_ms > 0 { output::age(limit_ms as i64) } else { "none".to_owned() };
    line("Limit", &limit);
    if let Some((signal, before_ms)) = body.warning.and_then(|it| Some((signal_name(it.signal)?, it.before_ms))) {
        let target = if body.batch_signal { ", to the first process only" } else { "" };
        line("  before it", &format!("{signal}, {}{target}", span(i64::try_from(before_ms).unwrap_or(i64::MAX))));
    }
    line("Requeue", if no_requeue { "only on request" } else { "" });
    line("Grace", &format!("{} from SIGTERM to SIGKILL", span(kill_grace_ms as i64)));
    line("  scope", &body.signal_scope);
    if let Some(signal) = signal_name(checkpoint_signal) {
        line("Signal", &format!("{signal} is sent before a requeue, so that the job can save its work"));
    }
    let used = if job.array.is_some() { " for each task".to_owned() } else { format!(", {} used", job.retries_used) };
    line("Retries", &format!("{}{used}", retry.map_or(0, |retry| retry.max)));
    let stall = [("timeout", stall_timeout_ms), ("startup allowance", stall_startup_ms)];
    let stall = stall.iter().filter(|(_, ms)| *ms > 0).map(|(name, ms)| format!("{name} {}", view::spelled(*ms)));
    let stated = [("pattern", &body.stall_pattern), ("file", &body.stall_file)];
    let stated = stated.iter().filter(|(_, text)| !text.is_empty()).map(|(name, text)| format!("{name} {text}"));
    line("Stall", &stall.chain(stated).collect::<Vec<_>>().join(", "));
    line("Reserved", &reservation);
    line("Begin", &moment(begin_unix_ms));
    line("Deadline", &moment(deadline_unix_ms));
    let after: Vec<String> = after.iter().map(crate::output::humanize::parent).collect();
    line("After", &after.join(", "));
    line("Rerun of", &if job.again_of == 0 { String::new() } else { job.again_of.to_string() });
}

/// What came with the command, and where the output goes.
fn print_attached(job: &v1::Job, attached: Option<v1::Attached>) {
    let v1::Attached {
        script,
        items,
        json_items: _,
        stdout,
        stderr,
        appends: _,
        known_as: _,
        once,
        slurm: _,
        mail_types,
        mail_user,
    } = attached.unwrap_or_default();
    line("Runs", if once { "once, on its first node; the other nodes are for its steps" } else { "" });
    let item = items.lines().nth(job.array_index as usize).filter(|_| job.array_job_id != 0);
    line("Item", item.unwrap_or_default());
    if !script.is_empty() {
        line("Script", &format!("stored with the job; print it with ares show {} --script", job.id));
    }
    line("Stdout", &stdout);
    line("Stderr", &stderr);
    if !mail_types.is_empty() {
        let to = if mail_user.is_empty() { &job.user } else { &mail_user };
        line("Mail", &format!("at {} to {to}", mail_types.join(", ")));
    }
}

/// Which nodes the job may get.
fn print_nodes(shape: &v1::Shape) {
    let v1::Shape {
        // In `wished`.
        nodes: _,
        ranks_per_node: _,
        gpus_per_rank: _,
        gpu_types: _,
        most_gpus_per_rank: _,
        gpu_share_milli: _,
        gpu_share_mib: _,
        // In `each_rank`.
        cores_per_rank: _,
        mem_mib_per_rank: _,
        whole_nodes,
        min_bandwidth_mbps,
        min_gpu_mem_mib,
        mix_types,
        topology,
        constraint,
        nodelist,
        exclude,
    } = shape;
    line("Shape", &describe_shape(shape));
    line("Exclusive", if *whole_nodes { "shares its nodes with no other job" } else { "" });
    line("GPU types", if *mix_types { "may differ between its nodes" } else { "" });
    if *min_gpu_mem_mib > 0 {
        line("GPU memory", &format!("at least {} each", memory(*min_gpu_mem_mib)));
    }
    if *min_bandwidth_mbps > 0 {
        line("Bandwidth", &format!("at least {} among the GPUs of a node", output::bandwidth(*min_bandwidth_mbps)));
    }
    line("Topology", topology);
    line("Constraint", constraint);
    line("Only on", &nodelist.join(", "));
    line("Not on", &exclude.join(", "));
}

/// When it was submitted, ran and ended, and where it runs.
fn print_course(job: &v1::Job, ran: Option<Ran>) {
    line("Submitted", &moment(job.submitted_unix_ms));
    if let Some(ran) = ran {
        line("Started", &moment(ran.started_unix_ms));
        line("Ran", &run_time(job, ran));
        line("Time left", &time_left(job, ran).unwrap_or_default());
    }
    // A task that never became a job has only its array's end.
    if job.result.as_ref().is_some_and(|result| result.unix_ms > 0) {
        line("Ended", &moment(job.ended_unix_ms));
    }
    if job.token != 0 {
        line("Attempt", &job.attempt.to_string());
        line("  token", &job.token.to_string());
    }
    for part in &job.parts {
        line("Placement", &format!("{} ({})", placement(part), part.state));
        if part.gpu_mem_limit_mib > 0 {
            line("GPU limit", &memory(part.gpu_mem_limit_mib));
        }
    }
    for why in &job.placement_why {
        line("  because", why);
    }
}

/// What earlier attempts left behind, and the result.
fn print_attempts(job: &v1::Job) {
    if let Some(checkpoint) = &job.checkpoint {
        let step = if checkpoint.step == 0 { String::new() } else { format!(", step {}", checkpoint.step) };
        // A partner's job may bring a checkpoint from its home.
        let by = if checkpoint.attempt == 0 { String::new() } else { format!(" by attempt {}", checkpoint.attempt) };
        line("Checkpoint", &format!("{}{by}{step}", checkpoint.path));
    }
    for version in &job.checkpoint_snapshots {
        let details = view::describe_checkpoint(version, jiff::Timestamp::now().as_millisecond());
        line("Saved", &format!("{}: {details}", version.path));
    }
    if let Some(date) = view::files_date(job) {
        line("Files", &format!("kept until {}{}", moment(date), view::reader_remark(job)));
    }
    for removal in &job.removals {
        let moment = crate::output::humanize::moment(removal.unix_ms);
        line("Removed", &format!("{} at {moment}", view::describe_removal(removal)));
    }
    job.checkpoint_warnings.iter().for_each(|warning| line("Warning", warning));
    if job.made_room > 0 {
        line("Preempted", &format!("{} for other jobs", counted(job.made_room, "time")));
    }
    for attempt in &job.attempts {
        line("Tried", &tried(attempt));
        if attempt.cores > 0 {
            let scope = if attempt.nodes.len() > 1 { " on all nodes together" } else { "" };
            line("  granted", &format!("{}, {}{scope}", counted(attempt.cores, "core"), memory(attempt.mem_mib)));
        }
        line("  used", &used(job, attempt));
        line("  warning", &out_of_memory::killed(attempt).unwrap_or_default());
    }
    view::Efficiency::of(job).iter().flat_map(view::Efficiency::lines).for_each(|(name, value)| line(&name, &value));
    if let Some(result) = &job.result {
        line("Result", &ended(job, result));
    }
}

/// What the caller may not see, and the people who do.
fn hidden(job: &v1::Job) -> String {
    match job.details_for.as_str() {
        "" => String::new(),
        people => format!(
            "command, directory, variables, labels and error messages are visible only to {people} and operators"
        ),
    }
}

/// The newest attempt's run time, such as `3m12s`, and that of all attempts if there were several.
fn run_time(job: &v1::Job, ran: Ran) -> String {
    let newest = output::age(ran.run_ms);
    let goes_on = job.token != 0;
    let now = if goes_on { ran.run_ms } else { 0 };
    let all = job.attempts.iter().map(run_ms).fold(now, i64::saturating_add);
    let attempts = job.attempts.len() + usize::from(goes_on);
    let so_far = if goes_on { " so far" } else { "" };
    // The oldest of many attempts are forgotten.
    let which = if attempts < job.attempt as usize { "the last" } else { "all" };
    let all = if attempts > 1 { format!("; {which} {attempts} attempts {}", output::age(all)) } else { String::new() };
    format!("{newest}{so_far}{all}")
}

/// The rest of the running attempt's time limit.
fn time_left(job: &v1::Job, ran: Ran) -> Option<String> {
    let limit_ms = i64::try_from(job.spec.as_ref()?.limit_ms).ok().filter(|ms| *ms > 0)?;
    let end = moment(ran.started_unix_ms.saturating_add(limit_ms));
    let left = output::age((limit_ms - ran.run_ms).max(0));
    (job.token != 0 && job.ending.is_empty()).then(|| format!("{left}, until {end}"))
}

/// `SUCCEEDED by attempt 1`, `SKIPPED: job 3 did not end as --after afterok needs`.
fn ended(job: &v1::Job, result: &v1::Result) -> String {
    match (why_ended(job, result), result.token) {
        (Some(why), _) => format!("{}: {why}", result.outcome),
        (None, 0) => result.outcome.clone(),
        (None, _) => {
            let cause = if result.cause.is_empty() { String::new() } else { format!(": {}", result.cause) };
            format!("{} by attempt {}{cause}", result.outcome, result.attempt)
        }
    }
}

fn line(name: &str, value: &str) {
    if !value.is_empty() {
        println!("{name:<10} {value}");
    }
}

fn is_gpu_share(job: &v1::Job) -> bool {
    job.spec.as_ref().and_then(|spec| spec.shape.as_ref()).is_some_and(v1::Shape::is_gpu_share)
}

/// `at most 612 MiB of memory in a rank, 90 s of CPU time in all; GPUs busy 87 % of the time, at most 39 GiB of memory on a
/// GPU`. It has only what was measured of the whole attempt, and of nothing else.
fn used(job: &v1::Job, attempt: &v1::Attempt) -> String {
    // A lost node reports nothing, so the figures would be those of the other nodes.
    if attempt.verdict == Verdict::Lost && attempt.nodes.len() > 1 {
        return String::new();
    }
    let mut clauses = Vec::new();
    if attempt.peak_mem_mib > 0 {
        // --mem can change between attempts, so it is known only for the one that ended the job.
        let is_final = job.result.as_ref().is_some_and(|result| result.token == attempt.token);
        let limit_mib = job.spec.as_ref().and_then(|spec| spec.shape.as_ref()).map_or(0, |it| it.mem_mib_per_rank);
        let is_at_limit = is_final && limit_mib > 0 && attempt.peak_mem_mib >= limit_mib;
        let remark = if is_at_limit { ", which is the --mem limit" } else { "" };
        let (peak, cpu) = (memory(attempt.peak_mem_mib), span(i64::try_from(attempt.cpu_ms).unwrap_or(i64::MAX)));
        clauses.push(format!("at most {peak} of memory in a rank{remark}, {cpu} of CPU time in all"));
    }
    let mut of_gpus = Vec::new();
    if let Some(busy) = attempt.gpu_busy_pct {
        let whose = if is_gpu_share(job) { "the whole shared GPU" } else { "GPUs" };
        of_gpus.push(format!("{whose} busy {busy} % of the time"));
    }
    if attempt.peak_gpu_mem_mib > 0 {
        of_gpus.push(format!("at most {} of memory on a GPU", memory(attempt.peak_gpu_mem_mib)));
    }
    clauses.extend((!of_gpus.is_empty()).then(|| of_gpus.join(", ")));
    clauses.join("; ")
}

fn tried(attempt: &v1::Attempt) -> String {
    let exit = match &attempt.exit {
        Some(exit) if attempt.has_exit && exit.signal > 0 => format!(", signal {}", exit.signal),
        Some(exit) if attempt.has_exit => format!(", exit code {}", exit.code),
        _ => String::new(),
    };
    let text = if attempt.text.is_empty() { String::new() } else { format!(": {}", attempt.text) };
    format!("attempt {} on {}: {}{exit}{text}", attempt.attempt, attempt.nodes.join(", "), attempt.verdict)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempts_usage_names_its_scope_or_is_left_out() {
        let job = |gpu_share_milli, token| {
            let shape = Some(v1::Shape { mem_mib_per_rank: 512, gpu_share_milli, ..Default::default() });
            let spec = Some(v1::JobSpec { shape, ..Default::default() });
            v1::Job { spec, result: Some(v1::Result { token, ..Default::default() }), ..Default::default() }
        };
        let attempt = v1::Attempt { token: 1, peak_mem_mib: 512, gpu_busy_pct: Some(80), ..Default::default() };
        assert!(used(&job(0, 1), &attempt).contains("--mem limit"));
        assert!(!used(&job(0, 2), &attempt).contains("--mem limit"), "the limit may have been another");
        assert!(used(&job(250, 1), &attempt).contains("whole shared GPU busy 80 %"));
        let lost = v1::Attempt { verdict: "LOST".into(), nodes: vec!["n1".into(), "n2".into()], ..attempt };
        assert_eq!(used(&job(0, 1), &lost), "");
    }
}
