//! One job: why it waits or how it ended, its attempts and its output, and what can be done to it.

mod diagnosis;
mod efficiency;
mod gpu_plots;
mod results;
mod sweep;

use api_model::sweep::Sweep;
use api_model::tasks::nth_of;
use api_model::view::{self, Clock, Ran, run_ms};
use axum::body::Body;
use axum::http::{Response, StatusCode};
use maud::{Markup, html};
use proto::v1;
use vocabulary::JobState;
use vocabulary::removal::{EVERYTHING, is_everything};

use super::format::{self, moment, span};
use super::layout::{self, Tab, View, facts, table};
use super::nodes::map;
use super::request::PageRequest;
use super::{login, query};
use crate::api::jobs::job::JobAction;
use crate::api::jobs::resubmit::Resubmission;
use crate::guard;
use crate::problem::Problem;
use crate::rpc::RpcClient;
use reports::overview::{counted, within};

/// How much of the log's tail the page loads first.
const LOG_TAIL_BYTES: u32 = 65_536;
/// Most nodes of a gang that are listed.
const MAX_LISTED_NODES: usize = 64;
/// Maximum linked array tasks per outcome.
const MAX_LINKED_TASKS: usize = 100;
/// The part of the page that groups failed tasks. Their logs are read again only if their number changes, or after a rerun.
const GROUPS: &str = "groups";

const ACTIONS: [(JobAction, &str); 4] = [
    (JobAction::Hold, "hold"),
    (JobAction::Release, "release"),
    (JobAction::Requeue, "requeue"),
    (JobAction::Cancel, "cancel"),
];

pub(super) fn parse_action(verb: &str) -> Option<JobAction> {
    ACTIONS.into_iter().find(|(_, its)| *its == verb).map(|(how, _)| how)
}

pub(super) async fn act(visit: &PageRequest<'_>, id: u64, how: JobAction) -> Result<Response<Body>, Problem> {
    let user = acting_user(visit)?;
    how.apply(
        &visit.rpc,
        v1::SteerJobRequest { request_id: proto::request_id(), job_id: id, user, ..Default::default() },
    )
    .await?;
    Ok(layout::see_other(&query::of_job(id)))
}

/// Leads to the new job. With the field `failed`, only an array's unsuccessful tasks run again, and its page shows them.
pub(super) async fn resubmit(visit: &PageRequest<'_>, id: u64, body: Body) -> Result<Response<Body>, Problem> {
    let user = acting_user(visit)?;
    let failed = visit.query.get("failed");
    let options = if failed.is_empty() { Resubmission::default() } else { Resubmission::only_failed() };
    // A double click repeats the form's value, and so submits once.
    let request_id = match login::read_form(body).await?.get("request") {
        "" => proto::request_id(),
        once => proto::named::id_of(&user, &format!("resubmit/{id}/{failed}/{once}")).as_bytes().to_vec().into(),
    };
    let submitted = options.submit(&visit.rpc, id, &user, request_id, None, &serde_json::Value::Null).await?;
    let next = if failed.is_empty() { submitted.first().map_or(id, |new| new.job_id) } else { id };
    Ok(layout::see_other(&query::of_job(next)))
}

pub(super) async fn remove_files(visit: &PageRequest<'_>, job_id: u64) -> Result<Response<Body>, Problem> {
    let (user, paths) = (acting_user(visit)?, vec![EVERYTHING.to_owned()]);
    let request = v1::RemoveFilesRequest {
        request_id: proto::request_id(),
        job_id,
        user,
        ranges: Vec::new(),
        paths,
        with_reruns: true,
    };
    crate::api::output::remove_files::send(&visit.rpc, request).await?;
    Ok(layout::see_other(&query::of_job(job_id)))
}

fn acting_user(visit: &PageRequest<'_>) -> Result<String, Problem> {
    guard::check_change(visit.host, &visit.parts)?;
    let unknown = || Problem::new(StatusCode::UNAUTHORIZED, proto::reason::LOGIN_NEEDED, "sign in to change a job");
    visit.user().ok_or_else(unknown)
}

/// `17`, or `17_5` for a task of an array.
pub(super) fn label(job: &v1::Job) -> String {
    match job.array_job_id {
        0 => job.id.to_string(),
        array => format!("{array}_{}", job.array_index),
    }
}

pub(super) fn name(job: &v1::Job) -> &str {
    job.spec.as_ref().map_or("", |spec| &spec.name)
}

pub(super) async fn of_task(visit: &PageRequest<'_>, array: u64, index: u32) -> Result<View, Problem> {
    let indexes = read_job(visit, array).await?.spec.and_then(|spec| spec.array);
    let indexes = indexes.ok_or_else(|| Problem::not_found(format!("job {array} is not an array")))?;
    let place = nth_of(&indexes.ranges, index).map(u64::from);
    let place = place.ok_or_else(|| Problem::not_found(format!("array {array} has no task {index}")))?;
    view(visit, array + 1 + place).await
}

/// Links to the tasks of an array that failed or timed out: their pages have cause and output.
async fn failures(visit: &PageRequest<'_>, job: &v1::Job) -> Result<Markup, Problem> {
    let Some(tasks) = &job.array else { return Ok(html! {}) };
    let sweep = Sweep::new(job.clone());
    let mut cards = Vec::new();
    for (outcome, title, count) in
        [(JobState::Failed, "Failed tasks", tasks.failed), (JobState::TimedOut, "Timed-out tasks", tasks.timed_out)]
    {
        if count == 0 {
            continue;
        }
        let (read, outcomes) = (v1::ReadMode::Stale.into(), vec![outcome.to_string()]);
        let request = &v1::ListTasksRequest { array_job_id: job.id, read, outcomes, with_reruns: true };
        let ended =
            visit.rpc.read(|rpc: RpcClient| async move { rpc.jobs().list_tasks(request.clone()).await }).await?;
        let indexes = ended.ranges.iter().flat_map(|range| range.first..=range.last).take(MAX_LINKED_TASKS);
        let linked: Vec<String> = indexes.filter_map(|index| Some(sweep.task(index)?.label())).collect();
        let more = (count as usize).saturating_sub(linked.len());
        cards.push(html! {
            section.card {
                h2 { (title) " " span.soft { (count) } }
                p {
                    @for (nth, task) in linked.iter().enumerate() {
                        @if nth > 0 { ", " }
                        a href={ "/jobs/" (task) } { (task) }
                    }
                }
                @if more > 0 {
                    p.soft { "And " (more) " more: " a href={ "/v1/jobs/" (job.id) "/tasks?outcome=" (outcome) } { "all indexes" } "." }
                }
            }
        });
    }
    Ok(html! { @for card in cards { (card) } })
}

/// An array comes with its reruns.
async fn read_job(visit: &PageRequest<'_>, job_id: u64) -> Result<v1::Job, Problem> {
    let get = |rpc: RpcClient, read| async move {
        rpc.jobs().get_job(v1::GetJobRequest { job_id, read, with_reruns: true }).await
    };
    if visit.is_refresh() {
        return visit.rpc.read(|rpc| get(rpc, v1::ReadMode::Stale.into())).await;
    }
    // The first load must reflect the user's latest change.
    visit.read_newest(get).await
}

pub(super) async fn view(visit: &PageRequest<'_>, job_id: u64) -> Result<View, Problem> {
    let job = read_job(visit, job_id).await?;
    let read = v1::ReadMode::Stale.into();
    let ask = |rpc: RpcClient| async move { rpc.jobs().why_job(v1::WhyJobRequest { job_id, read }).await };
    let why = if job.reason_code.is_empty() { None } else { visit.rpc.read(ask).await.ok() };
    let why = why.filter(|why| !why.code.is_empty());
    let status = |rpc: RpcClient| async move { rpc.cluster().status(v1::StatusRequest {}).await };
    let status = visit.rpc.read(status).await?;
    let ran = if job.result.is_some() { Ran::of_ended(&job) } else { Clock::of(&status).ran(&job) };
    let failures = failures(visit, &job).await?;
    let failed = reports::diagnosis::sweep::failed_count(&job);
    let groups_version = layout::version((failed, api_model::sweep::reruns(&job).len()));
    let is_grouped = failed > 0 && visit.has_part(GROUPS, groups_version);
    // Output and files need a permit, which needs a leader.
    let reads_agents = !visit.is_cut_off();
    let mut found = None;
    if reads_agents && !is_grouped {
        found = crate::evidence::diagnose(&visit.rpc, visit.host, &job).await;
    }
    let is_diagnosed = found.as_ref().is_some_and(|found| found.first_error.is_some());
    let groups = found.as_ref().filter(|found| !found.groups.is_empty()).map(|found| diagnosis::card(job.id, found));
    let activity = if reads_agents {
        activity(visit, &job, found).await
    } else {
        html! {}
    };
    let tasks = if reads_agents {
        sweep::card(visit, &job).await
    } else {
        html! {}
    };
    let main = html! {
        div.head {
            h1 { span.soft { "Job " (label(&job)) } " " bdi { (name(&job)) } " " (format::badges(&job, &job.state)) }
            (actions(visit, &job))
        }
        p.lead id="verdict" { (verdict(&job, why.as_ref(), ran, is_diagnosed)) }
        @if let Some(hold) = view::describe_hold(&job) { p.alarm { (format::sentence(hold)) } }
        @if let Some(warning) = view::stall_warning(&job, status.now_unix_ms) { p.alarm { (format::sentence(&warning)) } }
        @if !job.idle_warning.is_empty() { p.alarm { (format::sentence(&job.idle_warning)) } }
        @for note in job.notes.iter().filter(|note| why.is_none() && !job.reason.contains(&note.text)) {
            p { bdi { (format::sentence(&note.text)) } }
        }
        @if let Some(server) = &job.server { p { "Its server is " (server.status) "." } }
        @if let Some(why) = &why { (reasons(why)) }
        (tasks)
        @if is_grouped || groups.is_some() { (layout::kept(GROUPS, groups_version, groups)) }
        (failures)
        (activity)
        @if let Some(used) = view::Efficiency::of(&job) { (efficiency::card(&used)) }
        section.card { h2 { "Details" } (described(&job)) }
        @if !job.parts.is_empty() { section.card { h2 { "Nodes" } (placement(&job)) } }
        @if !job.attempts.is_empty() { section.card { h2 { "Finished attempts" } (attempts(&job)) } }
    };
    let command = format!("ares {} {}", if why.is_some() { "why" } else { "show" }, job.id);
    let title = format!("Job {} {}", label(&job), name(&job));
    Ok(View { title, tab: Tab::Queue, command, unix_ms: status.now_unix_ms, main })
}

/// What the agents know about a job that has started, for users who may read its output.
async fn activity(visit: &PageRequest<'_>, job: &v1::Job, found: Option<view::Diagnosis>) -> Markup {
    if job.attempt == 0 || job.array.is_some() || !job.details_for.is_empty() {
        return html! {};
    }
    let chosen = |field: &str| visit.query.get(field).parse::<u32>().ok();
    let attempt = chosen("attempt").or(found.as_ref().map(|found| found.attempt)).unwrap_or(job.attempt);
    // A healthy job's outlier can change with each refresh, which must not switch the output.
    let is_healthy = job.token != 0 && attempt == job.attempt && job.stalled_since_unix_ms == 0;
    let suspect = found.as_ref().filter(|_| !is_healthy).and_then(|found| diagnosis::suspect(found, attempt));
    let task = chosen("task").map(|task| view::StepTask { step: chosen("step").unwrap_or(0), task, files: Vec::new() });
    let (rank, task) = chosen("rank").map(|rank| (rank, task.as_ref())).or(suspect).unwrap_or_default();
    let plots = gpu_plots::card(visit, job.id, attempt, rank).await;
    // The output opens on the first error, but the results are those that `ares fetch` gets.
    let results = results::card(visit, job, chosen("attempt")).await;
    html! {
        @if let Some(found) = &found { (diagnosis::card(job.id, found)) }
        (results)
        @if let Some(plots) = plots { (plots) }
        (output(job, attempt, rank, task))
    }
}

/// The job's headline.
fn verdict(job: &v1::Job, why: Option<&v1::Why>, ran: Option<Ran>, is_diagnosed: bool) -> Markup {
    let after = ran.map(|ran| format!(" after {}", span(ran.run_ms))).unwrap_or_default();
    let state = job.state.to_lowercase().replace('_', " ");
    let on = format::machines(job.parts.iter().map(|part| &part.node));
    html! {
        @if let Some(result) = &job.result {
            @if job.state == JobState::Cancelled || job.state == JobState::Skipped { "It was " } @else { "It " } (state) (after)
            // The first rank to exit may only have lost its peer, so the diagnosis takes precedence.
            @if !is_diagnosed || job.state != JobState::Failed || !result.cause.is_empty() { (cause(job, result)) }
            "."
            @if let Some(tasks) = &job.array { " Of its " (counted(tasks.tasks.into(), "task")) ", " (progress(tasks)) "." }
        } @else if let Some(tasks) = job.array.as_ref().filter(|tasks| tasks.open > 0) {
            (counted(tasks.tasks.into(), "task")) ": " (progress(tasks)) "."
            @if let Some(why) = why { " The next task is waiting: " (why.reason.trim_end_matches('.')) "." }
        } @else if let Some(why) = why {
            "Waiting: " (why.reason.trim_end_matches('.')) ". "
            @if why.latest_unix_ms != 0 { "It starts " (within(why.latest_unix_ms, why.now_unix_ms)) "." }
            @else { "Its start time is unknown." }
        } @else if !job.ending.is_empty() {
            "Stopping on " (on) ": " (job.ending.to_lowercase().replace('_', " ")) "."
        } @else if let Some(ran) = ran.filter(|_| job.state == JobState::Running && !job.parts.is_empty()) {
            "Running for " (span(ran.run_ms)) " on " (on) "."
        } @else if !job.parts.is_empty() {
            "It is " (state) " on " (on) "."
        } @else if !job.reason.is_empty() {
            "Waiting: " (job.reason.trim_end_matches('.')) "."
        } @else {
            "It is " (state) "."
        }
    }
}

fn cause(job: &v1::Job, result: &v1::Result) -> Markup {
    let text = job.attempts.last().map_or("", |last| last.text.trim_end_matches('.'));
    html! {
        @if result.cause == "PARENT" { ": " (format::job(result.parent_id)) " did not end in the required state" }
        @else if result.cause == "DEADLINE" { ": it could not meet its deadline" }
        @else if !result.cancelled_by.is_empty() { " by " bdi { (result.cancelled_by) } }
        @else if result.outcome != JobState::Succeeded && !text.is_empty() { ": " bdi { (text) } }
    }
}

fn actions(visit: &PageRequest<'_>, job: &v1::Job) -> Markup {
    if !guard::may_change(visit.host, &visit.parts) {
        return html! { p.soft { code { "ares open " (job.id) } " opens this page with the job controls." } };
    }
    if visit.user().is_none() {
        return html! { a.button href=(query::address("/login", [("next", visit.address())])) { "Sign in to manage this job" } };
    }
    let form = |verb: &str, text: &str| {
        html! { form method="post" action={ (query::of_job(job.id)) "/" (verb) } { button { (text) } } }
    };
    // Actions that end or start an attempt need confirmation.
    let with_confirmation = |verb: &str, text: &str| {
        let of = if text.ends_with("tasks") || text.ends_with("files") { " of" } else { "" };
        let action = format!("{}/{verb}", query::of_job(job.id));
        html! {
            details.confirm {
                summary.button { (text) "…" }
                div { button form=(layout::ONCE_FORM) formaction=(action) { (text) (of) " job " (label(job)) } }
            }
        }
    };
    let has_failed_tasks = job.array.is_some_and(|tasks| tasks.failed + tasks.timed_out + tasks.skipped > 0);
    // A job with a terminal or piped input cannot run again by itself.
    let body = job.spec.as_ref().and_then(|spec| spec.body.as_ref());
    let may_resubmit = visit.user().is_some_and(|user| user == job.user)
        && job.service.is_empty()
        && body.is_some_and(|body| !body.input && !body.terminal);
    let last_token = job.attempts.last().map_or(0, |attempt| attempt.token);
    let may_remove_files = job.details_for.is_empty()
        && !job.is_shared
        && body.is_some_and(|body| body.cwd.is_empty())
        && !is_everything(&view::removed_paths(job, last_token));
    html! {
        @if job.result.is_some() {
            @if may_resubmit || may_remove_files {
                div.actions {
                    @if may_resubmit {
                        @if has_failed_tasks { (with_confirmation("resubmit?failed=true", "Resubmit failed tasks")) }
                        (with_confirmation("resubmit", "Resubmit"))
                        @if body.is_some_and(|body| body.upload.is_some()) { span.soft { "It runs the files that were uploaded then." } }
                    }
                    @if may_remove_files { (with_confirmation("remove-files", "Delete all files")) }
                }
            }
        } @else if job.details_for.is_empty() && !job.is_shared {
            div.actions {
                @if job.reason_code == "HELD" || view::describe_hold(job).is_some() { (form("release", "Release")) }
                @else { (form("hold", "Hold")) }
                @if job.token != 0 || job.reason_code == "BACKOFF" { (with_confirmation("requeue", "Requeue")) }
                (with_confirmation("cancel", "Cancel"))
            }
        }
    }
}

fn reasons(why: &v1::Why) -> Markup {
    let now = why.now_unix_ms;
    let list = |items: Vec<Markup>| html! { @if !items.is_empty() { ul { @for item in items { li { (item) } } } } };
    let holder = |holder: &v1::Holder| {
        html! {
            (format::job(holder.job_id)) " (" bdi { (holder.name) } ") of " bdi { (holder.user) }
            @let holding = view::describe_holding(&v1::Holder { node: String::new(), ..holder.clone() });
            @if !holding.is_empty() { ", " (holding) }
            @if !holder.node.is_empty() { " on " (format::machine(&holder.node)) }
            @if holder.waits { "; goes first" }
            @else if holder.overdue { "; overdue" }
            @else if holder.ends_unix_ms == 0 { "; no time limit" }
            @else { "; ends " (within(holder.ends_unix_ms, now)) }
        }
    };
    let change = |change: &v1::Change| {
        html! { code { (change.ask) } ": starts " @if change.now { "now" } @else { (within(change.latest_unix_ms, now)) } }
    };
    html! {
        section.card {
            h2 { "Why it is waiting " span.soft { (why.code) } }
            (facts([
                ("What to do", html! { (why.advice) }),
                ("Latest start", moment(why.latest_unix_ms, false)),
                ("Assuming", list(why.assumes.iter().map(|assumed| html! { (assumed) }).collect())),
                ("Blocked by", list(why.holders.iter().map(holder).collect())),
                ("To start sooner", list(why.changes.iter().map(change).collect())),
            ]))
        }
    }
}

fn described(job: &v1::Job) -> Markup {
    let spec = job.spec.clone().unwrap_or_default();
    let partitions = job.shown_partitions().join(", ");
    let shape = spec.shape.unwrap_or_default();
    let body = spec.body.unwrap_or_default();
    let code = |text: &str| html! { @if !text.is_empty() { code { (text) } } };
    let mut labels: Vec<String> = spec.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
    labels.sort_unstable();
    let gpu_hours = view::gpu_ms(job).filter(|ms| *ms > 0).map(|ms| ms as f64 / 3_600_000.0);
    facts([
        ("User", format::user(&job.user)),
        ("Tenant", html! { (spec.tenant) }),
        ("Partition", html! { (partitions) }),
        ("Command", code(&format::command(body.argv.iter().map(String::as_str)))),
        ("Directory", code(&body.cwd)),
        ("Image", code(&spec.image)),
        (
            "Private",
            html! { @if !job.details_for.is_empty() { "The command and output are visible only to " (job.details_for) ", and to operators." } },
        ),
        (
            "GPUs",
            html! {
                @if let Some(share) = view::share_of(job) { "a " (share) " share of one GPU" }
                @else if let Some(gpus) = view::gpus(job) { (gpus) } @else { "as many as fit" }
                @if !shape.gpu_types.is_empty() { " (" (shape.gpu_types.join(" or ")) ")" }
            },
        ),
        ("GPU hours", html! { @if let Some(hours) = gpu_hours { (format!("{hours:.1}")) } }),
        ("Time limit", html! { @if spec.limit_ms > 0 { (span(spec.limit_ms as i64)) } @else { "none" } }),
        ("Priority", html! { (spec.priority) @if !spec.priority_class.is_empty() { " (" (spec.priority_class) ")" } }),
        ("Rules", html! { (job.rules.join(", ")) }),
        ("Defaults", html! { (view::describe_defaults(job)) }),
        ("Counts as", html! { (view::describe_charge(job)) }),
        (
            "Files",
            html! {
                @if let Some(date) = view::files_date(job) {
                    "kept until " (moment(date, true)) (view::reader_remark(job))
                }
            },
        ),
        ("Removed", html! { @for removal in &job.removals { div { bdi { (view::describe_removal(removal)) } } } }),
        ("Labels", code(&labels.join(" "))),
        (
            "Array",
            html! { @if job.array_job_id != 0 { "task " (job.array_index) " of " (format::job(job.array_job_id)) } },
        ),
        ("Tasks", html! { @if let Some(tasks) = &job.array { (progress(tasks)) } }),
        ("Rerun of", html! { @if job.again_of != 0 { (format::job(job.again_of)) } }),
        (
            "Reruns",
            html! { @for rerun in api_model::sweep::reruns(job) { div { (format::job(rerun.job_id)) " " (format::badge(&rerun.state)) } } },
        ),
        ("Checkpoint", code(job.checkpoint.as_ref().map_or("", |checkpoint| &checkpoint.path))),
        (
            "Saved files",
            html! {
                @for version in &job.checkpoint_snapshots {
                    div { (code(&version.path)) " " (view::describe_checkpoint(version, format::now())) }
                }
                @for warning in &job.checkpoint_warnings { div { strong { "Warning: " } (warning) } }
            },
        ),
        ("Submitted", moment(job.submitted_unix_ms, true)),
        ("Ended", moment(job.ended_unix_ms, true)),
    ])
}

pub(super) fn progress(tasks: &v1::ArrayProgress) -> String {
    let counts = [
        (tasks.left, "waiting"),
        (tasks.open, "in progress"),
        (tasks.succeeded, "succeeded"),
        (tasks.failed, "failed"),
        (tasks.timed_out, "timed out"),
        (tasks.cancelled, "cancelled"),
        (tasks.skipped, "skipped"),
    ];
    let parts = counts.into_iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}"));
    parts.collect::<Vec<_>>().join(", ")
}

fn placement(job: &v1::Job) -> Markup {
    let rows = html! {
        @for part in job.parts.iter().take(MAX_LISTED_NODES) {
            tr {
                th scope="row" { (format::machine(&part.node)) }
                td { (part.first_rank) @if part.ranks > 1 { " to " (part.first_rank + part.ranks - 1) } }
                td { (view::placed_gpus(part).as_deref().unwrap_or("none")) }
                td.n { (part.cores) }
                td.n { (format::memory(part.mem_mib)) }
            }
        }
    };
    html! {
        (table("Nodes", &["Node", "Ranks", "GPUs", "#Cores", "#Memory"], rows))
        @if job.parts.len() > MAX_LISTED_NODES { p.soft { "And " (counted((job.parts.len() - MAX_LISTED_NODES) as u64, "more node")) "." } }
        @if let Some(why) = job.placement_why.first() { p.soft { (why) } }
    }
}

fn attempts(job: &v1::Job) -> Markup {
    let known = |mib: u64| if mib == 0 { "unknown".to_owned() } else { format::memory(mib) };
    let rows = html! {
        @for attempt in &job.attempts {
            tr {
                th scope="row" { a href={ (query::of_job(job.id)) "?attempt=" (attempt.attempt) } { (attempt.attempt) } }
                td { (format::badge(&attempt.verdict)) }
                td { (format::machines(attempt.nodes.iter())) }
                td.n { (span(run_ms(attempt))) }
                td { @if let Some(busy) = attempt.gpu_busy_pct { (map::share(busy.into(), 100)) } @else { "unknown" } }
                td.n { (known(attempt.peak_gpu_mem_mib)) }
                td.n { (known(attempt.peak_mem_mib)) }
                td.text { (attempt.text) @if attempt.preemptor_id != 0 { " (for " (format::job(attempt.preemptor_id)) ")" } }
            }
        }
    };
    table("Attempts", &["Attempt", "Result", "Nodes", "#Ran", "GPU load", "#GPU memory", "#Memory", "Reason"], rows)
}

fn output(job: &v1::Job, attempt: u32, rank: u32, task: Option<&view::StepTask>) -> Markup {
    let whole = format!("/v1/jobs/{}/logs?rank={rank}&attempt={attempt}{}", job.id, query::of_step_task(task));
    let selector = task.map_or(format!("--rank {rank}"), |task| format!("--task {}", task.label()));
    html! {
        section.card id="output" {
            div.head {
                h2 { "Output" @if let Some(task) = task { " " span.soft { "task " (task.label()) } } }
                form.fields action={ (query::of_job(job.id)) "#output" } {
                    label.check { "Rank" input type="number" name="rank" min="0" value=(rank); }
                    label.check { "Attempt" input type="number" name="attempt" min="1" max=(job.attempt) value=(attempt); }
                    button { "Show" }
                }
            }
            pre id="log" role="group" aria-label="Latest output" tabindex="0"
                data-source={ (whole) "&tail=" (LOG_TAIL_BYTES) "&follow=true" } {}
            p.soft {
                a href=(whole) { "Full output as text" } ", or "
                code { "ares logs " (job.id) " " (selector) " --attempt " (attempt) }
            }
        }
    }
}
