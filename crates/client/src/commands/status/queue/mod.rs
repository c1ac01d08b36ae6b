//! `ares queue`: running and waiting jobs, with the reason why each one waits.

mod clusters;
mod live;
mod summary;

use std::process::ExitCode;

use api_model::view::{self, Ran, gpu_ms};
use jiff::Timestamp;
use proto::{Client, v1};
use vocabulary::JobState;

use crate::array;
use crate::connect::calls::read_mode;
use crate::connect::run_time::Clock;
use crate::connect::{client, runtime};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::messages::outcome::place_and_cause;
use crate::messages::partners::SilentNodes;
use crate::messages::pending_reason::reason;
use crate::messages::usage::{Sum, hours};
use crate::messages::{status_line, unreachable_nodes};
use crate::output::humanize::{counted, minute};
use crate::output::progress::Screen;
use crate::output::{self, Format, Row};
use crate::selectors::{JobQuery, PAGE_SIZE, Selection};
use crate::values::since_ms;

#[derive(Debug, clap::Args)]
#[command(mut_arg("node", |node| node.short(None)))]
#[command(after_help = "\
START is the latest time a pending job is expected to start, assuming that
running jobs and those ahead of it use their full time limits; ? means unknown.
See `ares why JOB` for details. RAN is the run time of the latest attempt.

EXAMPLES:
  ares queue --me                # list your pending and running jobs
  ares queue --by user           # who holds GPUs, and who waits
  ares queue --watch -u ann      # watch ann's jobs until you press Ctrl-C
  ares queue --me --since 7d -l  # include the last week's jobs (see also: ares history)")]
pub struct Args {
    #[command(flatten)]
    jobs: Selection,
    /// Show totals by `user`, `tenant`, `partition` or `gpu-type`, instead of individual jobs
    #[arg(long, value_name = "WHAT", value_parser = view::QUEUE_GROUPINGS, hide_possible_values = true)]
    #[arg(conflicts_with_all = ["all", "since", "long", "limit", "clusters"])]
    by: Option<String>,
    /// Include finished jobs, newest first
    #[arg(long, short = 'a')]
    all: bool,
    /// Include jobs that finished since this time, such as 7d (seven days ago), 2026-11-25 or 08:30
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show more columns: tenant, GPU hours, and the submit, start and end (or latest possible end) times
    #[arg(long, short = 'l')]
    long: bool,
    /// Maximum number of jobs to show
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Refresh the list until you press Ctrl-C; needs a terminal
    #[arg(long)]
    watch: bool,
    /// Include jobs in partner clusters, shown as NAME/JOB
    #[arg(long, conflicts_with_all = ["all", "since", "watch", "stale"])]
    clusters: bool,
    /// Read from the contacted replica without checking with the leader; results may be out of date
    #[arg(long)]
    stale: bool,
}

const HEADS: [&str; 11] =
    ["JOB", "NAME", "USER", "PRIO", "STATE", "TRY", "GPUS", "AGE", "START", "RAN", "NODES / REASON"];
const LONG_HEADS: [&str; 14] = [
    "JOB",
    "NAME",
    "USER",
    "TENANT",
    "PRIO",
    "STATE",
    "TRY",
    "GPUS",
    "GPU HOURS",
    "SUBMITTED",
    "STARTED",
    "RAN",
    "END",
    "NODES / REASON",
];

pub fn run(args: Args, global: Global) -> Outcome {
    let client = client(&global)?;
    runtime()?.block_on(async {
        let list = QueueQuery::read(&args, &client, global.output).await?;
        if args.clusters {
            return clusters::show(&client, &list).await;
        }
        let open_screen = || if args.watch && global.output == Format::Table { Screen::open() } else { None };
        if let Some(by) = &args.by {
            return summary::show(&client, &list, by, open_screen).await;
        }
        let shown = list.ask(&client).await?;
        if let Some(screen) = open_screen() {
            // Stale reads keep refreshes off the leader.
            let list = QueueQuery { stale: true, ..list };
            let refresh = async |client: &Client| Ok(list.ask(client).await?.screen_lines(&list));
            return live::show(&client, screen, shown.screen_lines(&list), refresh).await;
        }
        output::rows(list.format, list.heads(), shown.rows(&list));
        shown.remarks(&list).iter().for_each(|remark| eprintln!("{remark}"));
        Ok(ExitCode::SUCCESS)
    })
}

/// The parameters of a listing.
struct QueueQuery {
    chosen: JobQuery,
    /// Ended jobs, too.
    ended: bool,
    limit: u32,
    long: bool,
    stale: bool,
    format: Format,
}

/// The jobs at one moment, and what is known of them besides.
struct QueueListing {
    jobs: Vec<v1::Job>,
    /// Whether the list is truncated.
    more: bool,
    silent: SilentNodes,
    clock: Option<Clock>,
}

impl QueueQuery {
    async fn read(args: &Args, client: &Client, format: Format) -> Result<Self, Failure> {
        let now = Timestamp::now().as_millisecond();
        let since_unix_ms = args.since.as_deref().map_or(Ok(0), |text| since_ms(text, now))?;
        let mut chosen = args.jobs.read(client).await?;
        chosen.filter.since_unix_ms = since_unix_ms;
        let ended = args.all || args.since.is_some() || chosen.with_ended();
        Ok(Self { chosen, ended, limit: args.limit, long: args.long, stale: args.stale, format })
    }

    /// The jobs, and whether the list ends early.
    async fn jobs(
        &self,
        page: impl AsyncFn(&v1::ListJobsRequest) -> Result<v1::ListJobsReply, proto::Error>,
    ) -> Result<(Vec<v1::Job>, bool), proto::Error> {
        let mut jobs = Vec::new();
        let mut request = v1::ListJobsRequest {
            read: read_mode(self.stale),
            ended: self.ended,
            limit: PAGE_SIZE,
            filter: (!self.chosen.takes_all()).then(|| self.chosen.filter.clone()),
            brief: self.format == Format::Name,
            ..Default::default()
        };
        loop {
            if self.chosen.takes_all() {
                // One job more than is shown tells whether there are more.
                request.limit = PAGE_SIZE.min(self.limit.saturating_add(1).saturating_sub(jobs.len() as u32));
            }
            let reply = page(&request).await?;
            jobs.extend(reply.jobs.into_iter().filter(|job| self.chosen.names(job)));
            request.page = reply.next_page;
            if request.page.is_empty() || jobs.len() > self.limit as usize {
                break;
            }
        }
        let more = jobs.len() > self.limit as usize;
        jobs.truncate(self.limit as usize);
        Ok((jobs, more))
    }

    async fn ask(&self, client: &Client) -> Result<QueueListing, proto::Error> {
        let (jobs, more) = self.jobs(async |page| client.list_jobs(page).await).await?;
        let silent = match self.format {
            Format::Table => unreachable_nodes::machines(client, &jobs).await,
            _ => SilentNodes::new(),
        };
        let is_timed = self.format != Format::Name && jobs.iter().any(|job| job.result.is_none());
        let clock = if is_timed { Clock::ask(client).await } else { None };
        Ok(QueueListing { jobs, more, silent, clock })
    }

    fn heads(&self) -> &'static [&'static str] {
        if self.long { &LONG_HEADS } else { &HEADS }
    }

    /// The remark if there is no job.
    fn none(&self) -> &'static str {
        match (self.chosen.takes_all(), self.ended) {
            (true, true) => "There are no jobs.",
            (true, false) => "No jobs are pending or running; use --all to include finished jobs.",
            (false, true) => "No jobs match.",
            (false, false) => "No pending or running jobs match; use --all to include finished jobs.",
        }
    }
}

impl QueueListing {
    fn ran(&self, job: &v1::Job) -> Option<Ran> {
        match (&job.result, self.clock) {
            (None, Some(clock)) => clock.ran(job),
            _ => Ran::of_ended(job),
        }
    }

    fn rows(&self, list: &QueueQuery) -> Vec<Row> {
        let name = |job: &v1::Job| match list.chosen.takes_rest_of(job) {
            true => format!("{}_{}", job.id, array::all_indexes(&array::unstarted(job))),
            false => job.id.to_string(),
        };
        let one = |job| Row { name: name(job), ..row(job, self.ran(job), &self.silent, list.long) };
        let states = &list.chosen.filter.states;
        let shows_waiting =
            list.format != Format::Table || states.is_empty() || states.iter().any(|state| *state == JobState::Pending);
        self.jobs.iter().filter(|job| shows_waiting || !is_of_waiting_tasks(job)).map(one).collect()
    }

    /// What `--watch` shows.
    fn screen_lines(&self, list: &QueueQuery) -> Vec<String> {
        /// Most arrays whose progress stands above the list.
        const MAX_ARRAYS: usize = 3;
        let now = Timestamp::now().as_millisecond();
        let arrays = self.jobs.iter().filter(|job| job.array.is_some() && job.result.is_none()).take(MAX_ARRAYS);
        let mut lines: Vec<String> = arrays.map(|array| status_line::line(array, now)).collect();
        lines.extend(self.remarks(list));
        lines.push(String::new());
        lines.extend(output::lines(list.heads(), self.rows(list).into_iter().map(|row| row.cells)));
        lines
    }

    fn remarks(&self, list: &QueueQuery) -> Vec<String> {
        let mut remarks = Vec::new();
        let is_table = list.format == Format::Table;
        if is_table && self.jobs.is_empty() {
            remarks.push(list.none().to_owned());
            remarks.extend(list.chosen.count_as_name());
        } else if is_table && list.long {
            let mut used = Sum::default();
            self.jobs.iter().for_each(|job| used.add(gpu_ms(job)));
            remarks.push(used.summary(self.more));
        }
        if self.more {
            let (shown, next) = (counted(list.limit, "job"), list.limit.saturating_mul(10));
            remarks.push(format!("Showing the first {shown}; use --limit {next} for more."));
        }
        remarks
    }
}

/// The row of an array that runs stands for its tasks that have not started: the others have their own.
fn is_of_waiting_tasks(job: &v1::Job) -> bool {
    job.state == JobState::Running && job.ending.is_empty() && !array::unstarted(job).is_empty()
}

/// The latest start of a waiting job, if it is known.
fn starts_by(job: &v1::Job, now: i64) -> String {
    match (job.reason_code.is_empty(), job.latest_start_unix_ms) {
        (true, _) => "-".to_owned(),
        (false, 0) => "?".to_owned(),
        (false, latest) if latest - now < 1_000 => "now".to_owned(),
        (false, latest) => output::age(latest - now),
    }
}

/// The end of an ended job, or the latest one of a job that runs with a time limit.
fn ends(job: &v1::Job, ran: Option<Ran>) -> String {
    let limit_ms = job.spec.as_ref().map_or(0, |spec| i64::try_from(spec.limit_ms).unwrap_or(i64::MAX));
    match (job.ended_unix_ms, ran.filter(|_| job.token != 0 && limit_ms > 0)) {
        (0, Some(ran)) => format!("by {}", minute(ran.started_unix_ms.saturating_add(limit_ms))),
        (0, None) => "-".to_owned(),
        (ended, _) => minute(ended),
    }
}

/// The job's GPUs, or the range that it asks for until it has some.
fn gpus(job: &v1::Job) -> String {
    if let Some(share) = view::share_of(job) {
        return share;
    }
    if let Some(gpus) = view::gpus(job) {
        return gpus.to_string();
    }
    let shape = job.spec.as_ref().and_then(|spec| spec.shape.clone()).unwrap_or_default();
    let ranks = shape.ranks_per_node;
    format!("{}..{}", shape.nodes.max(1) * ranks * shape.gpus_per_rank, ranks * shape.most_gpus_per_rank)
}

fn row(job: &v1::Job, ran: Option<Ran>, silent: &SilentNodes, long: bool) -> Row {
    let (spec, gpus) = (job.spec.clone().unwrap_or_default(), gpus(job));
    let now = jiff::Timestamp::now().as_millisecond();
    let nodes = unreachable_nodes::marked(job, silent);
    let is_plain = job.ending.is_empty() || job.ending == job.state;
    let state = match is_plain {
        _ if is_of_waiting_tasks(job) => JobState::Pending.to_string(),
        true => job.state.clone(),
        false => format!("{} ({})", job.state, job.ending),
    };
    let run = ran.map_or("-".to_owned(), |ran| output::age(ran.run_ms));
    let mut cells = vec![array::label(job), spec.name, job.user.clone()];
    cells.extend(long.then_some(spec.tenant));
    cells.extend([spec.priority.to_string(), state, job.attempt.to_string()]);
    match long {
        true => {
            let hours = hours(gpu_ms(job));
            let (submitted, started) = (minute(job.submitted_unix_ms), ran.map(|ran| minute(ran.started_unix_ms)));
            cells.extend([gpus, hours, submitted, started.unwrap_or("-".to_owned()), run, ends(job, ran)]);
        }
        false => cells.extend([gpus, output::age(now - job.submitted_unix_ms), starts_by(job, now), run]),
    }
    cells.push(match &job.result {
        Some(result) => place_and_cause(job, result),
        None if !job.held_indexes.is_empty() && job.reason_code != "HELD" => {
            format!("held: {}; the others: {}", array::indexes(&job.held_indexes), reason(job, now))
        }
        None if nodes.is_empty() => reason(job, now),
        None => view::stall_warning(job, now).map(|warning| format!("{nodes} ({warning})")).unwrap_or(nodes),
    });
    Row { name: job.id.to_string(), cells, json: view::to_json(view::Job::with_run_time(job, ran)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_columns_show_a_jobs_end_time_and_gpu_usage() {
        let shape = v1::Shape { nodes: 2, ranks_per_node: 1, gpus_per_rank: 4, ..Default::default() };
        let spec = v1::JobSpec { limit_ms: 3_600_000, shape: Some(shape), ..Default::default() };
        let runs = v1::Job { token: 5, held_gpu_ms: Some(14_400_000), spec: Some(spec), ..Default::default() };
        let ran = Some(Ran { started_unix_ms: 1_800_000_000_000, run_ms: 1_800_000 });
        assert_eq!(ends(&runs, ran), format!("by {}", minute(1_800_003_600_000)));
        assert_eq!(ends(&v1::Job { spec: None, ..runs.clone() }, ran), "-", "without a limit");
        assert_eq!(hours(gpu_ms(&runs)), "4.0");
        let failed = v1::Result { outcome: "FAILED".into(), ..Default::default() };
        let last = v1::Attempt {
            nodes: vec!["n1".into(), "n2".into()],
            text: "rank 3 exited with 1".into(),
            started_clock_ms: 1_000,
            ended_clock_ms: 3_601_000,
            ..Default::default()
        };
        let job = v1::Job { token: 0, held_gpu_ms: Some(0), attempts: vec![last], ended_unix_ms: 9, ..runs };
        assert_eq!(
            (place_and_cause(&job, &failed).as_str(), gpu_ms(&job)),
            ("n1,n2: rank 3 exited with 1", Some(28_800_000))
        );
        assert_eq!(ends(&job, ran), minute(9));
        let most =
            v1::Shape { nodes: 0, ranks_per_node: 1, gpus_per_rank: 8, most_gpus_per_rank: 32, ..Default::default() };
        let ranged = v1::Job { spec: Some(v1::JobSpec { shape: Some(most), ..Default::default() }), ..job };
        assert_eq!((gpus(&ranged).as_str(), gpu_ms(&ranged)), ("8..32", None));
    }
}
