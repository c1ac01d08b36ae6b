//! `ares fetch`: copies files that a job left in its attempt's own directory.

mod download;
mod nodes;
mod paths;
mod single;
mod tasks;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use api_model::gang_files::{first_ranks, path_of};
use futures::{StreamExt, stream};
use proto::v1;

use crate::agents::files::{copied_part, source_of_files};
use crate::agents::source::{OutputSelector, Source, check_rank, readable};
use crate::array::label;
use crate::connect::calls::known;
use crate::connect::follow::Follower;
use crate::connect::{client, runtime};
use crate::exit::{Failure, NOT_FOUND, Outcome, UNAVAILABLE};
use crate::global::Global;
use crate::output::humanize::moment;
use crate::output::{self, Format, Row};
use crate::process::signals::Signals;
use crate::selectors::JobSelector;
use download::Listing;
use nodes::{MAX_CONCURRENT_NODES, Nodes};
use paths::Wanted;

/// Arguments of `ares fetch`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// A job by ID, name or `last`. For an array or some of its tasks (17_0-3), each task's files go to a directory
    /// named after its index
    #[arg(value_name = "JOB")]
    job: JobSelector,
    /// Files, directories or quoted patterns to download; "." downloads everything [default: list the files]
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Destination directory [default: the current directory]
    #[arg(long, value_name = "DIR", requires = "paths")]
    to: Option<PathBuf>,
    /// Overwrite existing files
    #[arg(long, requires = "paths")]
    force: bool,
    /// Fetch only from the node of this rank (process number) [default: all nodes]
    #[arg(long, short = 'r', value_name = "N")]
    rank: Option<u32>,
    /// Fetch from this attempt [default: the latest]
    #[arg(long, value_name = "N")]
    attempt: Option<u32>,
    /// If the final files of a job are unreachable, read a copy from before its end
    #[arg(long, conflicts_with = "attempt")]
    allow_stale: bool,
}

pub const AFTER_HELP: &str = "\
If a job has no working directory, each attempt starts in a new one on its node.
The node keeps files there as long as the output: `ares show` gives the date.
`ares rm` deletes them sooner, and an input stays while it is in use.

EXAMPLES:
  ares fetch 17 model.pt                # download model.pt to the current directory
  ares fetch 20 '*.json' --to results   # from each task of array 20, to results/INDEX
  ares fetch 17                         # list the files of job 17
  ares fetch 17 checkpoints --to /tmp   # download a directory to /tmp/checkpoints
  ares fetch 20_5 .                     # download all files of task 5 of array 20";

/// What to fetch from each job.
struct Fetch {
    follower: Follower,
    /// Empty to list the files.
    wanted: Vec<Wanted>,
    to: PathBuf,
    force: bool,
    allows_stale: bool,
    which: OutputSelector,
    reads_all_nodes: bool,
    format: Format,
}

pub fn run(args: Args, global: Global) -> Outcome {
    let fetch = Fetch {
        follower: Follower::new(&client(&global)?, &global),
        wanted: args.paths.iter().map(|path| Wanted::new(path)).collect(),
        to: args.to.unwrap_or_else(|| PathBuf::from(".")),
        force: args.force,
        allows_stale: args.allow_stale,
        which: OutputSelector { rank: args.rank.unwrap_or(0), attempt: args.attempt, ..Default::default() },
        reads_all_nodes: args.rank.is_none(),
        format: global.output,
    };
    let transfer = async {
        let (job_id, selected) = args.job.resolve_one(&fetch.follower.client).await?;
        let job = fetch.job(job_id).await?;
        match job.array {
            Some(_) => tasks::run(&fetch, &job, selected.as_deref().unwrap_or(api_model::tasks::ranges(&job))).await,
            None => single::run(&fetch, &job).await,
        }
    };
    runtime()?.block_on(async {
        // Dropping the transfer deletes its partial files, which the signal's default action would leave.
        let mut signals = Signals::listen()?;
        tokio::select! {
            outcome = transfer => outcome,
            code = signals.next() => Ok(ExitCode::from(code)),
        }
    })
}

impl Fetch {
    /// With a permit for its files.
    async fn job(&self, job_id: u64) -> Result<v1::Job, Failure> {
        readable(&self.follower.client, job_id).await.map_err(|error| known(error, job_id))
    }

    /// With remarks on the nodes that have only a copy.
    async fn nodes(&self, job: &v1::Job) -> Result<(Nodes, Vec<String>), Failure> {
        check_rank(job, self.which.rank)?;
        let (first, remark) = self.source(job, self.which.rank).await?;
        let (mut nodes, mut remarks) = (Nodes::single(first), Vec::from_iter(remark));
        if self.reads_all_nodes {
            let ranks = first_ranks(job, self.which.attempt).into_iter().skip(1);
            let sources = stream::iter(ranks).map(|rank| async move { (rank, self.source(job, rank).await) });
            let mut sources = sources.buffered(MAX_CONCURRENT_NODES);
            while let Some((rank, found)) = sources.next().await {
                remarks.extend(found.as_ref().ok().and_then(|(_, remark)| remark.clone()));
                nodes.others.push((rank, found.map(|(source, _)| source)));
            }
        }
        Ok((nodes, remarks))
    }

    async fn source(&self, job: &v1::Job, rank: u32) -> Result<(Source, Option<String>), Failure> {
        let which = OutputSelector { rank, ..self.which };
        let source = source_of_files(&self.follower, job, which, self.allows_stale).await?;
        source.ok_or_else(|| not_started(&label(job), &job.state))
    }

    /// Fails a download that wanted more than a copy has: nobody knows what else the job left on its own node.
    fn check_complete(&self, job: &v1::Job, nodes: &Nodes, downloaded: Result<(), Failure>) -> Result<(), Failure> {
        let Some(part) = copied_part(job).filter(|_| nodes.has_copy()) else { return downloaded };
        let is_final = match &downloaded {
            Ok(()) => self.allows_stale,
            Err(failure) => failure.code != NOT_FOUND,
        };
        if is_final || !self.wanted.iter().any(|wanted| wanted.may_be_outside(&part)) {
            return downloaded;
        }
        let part = part.display();
        Err(Failure::new(UNAVAILABLE, format!("the job's node is unreachable or removed, and only {part} has a copy"))
            .advise(format!("bring the node back for other files, or fetch only {part}")))
    }

    fn print_listing(&self, mut rows: Vec<Row>) {
        let mut headers = vec!["FILE", "BYTES", "MODIFIED"];
        if rows.iter().any(|row| row.cells.len() > headers.len()) {
            headers.push("RANK");
            // The tasks of one array may differ in their number of nodes.
            rows.iter_mut().for_each(|row| row.cells.resize(headers.len(), "0".to_owned()));
        }
        output::rows(self.format, &headers, rows);
    }
}

fn not_started(job: &str, state: &str) -> Failure {
    Failure::new(NOT_FOUND, format!("job {job} left no files: it has not started, and is {state}"))
        .advise(format!("see ares why {job} for the reason"))
}

/// The hint for a job that may have had no directory of its own.
fn working_directory(job: &v1::Job) -> Option<String> {
    let directory = job.spec.as_ref()?.body.as_ref().map(|body| &body.cwd).filter(|cwd| !cwd.is_empty())?;
    Some(format!("it was submitted to run in {directory}, so look for its files there"))
}

/// `directory` is where a download of everything would put the files.
fn listed(directory: &Path, listing: &Listing) -> Vec<Row> {
    let mut rows = Vec::new();
    for (at, file) in listing.files.iter().enumerate() {
        let name = directory.join(path_of(file)).to_string_lossy().into_owned();
        let modified = i64::try_from(file.modified_unix_ms).unwrap_or(0);
        let mut row = Row {
            cells: vec![name.clone(), file.size.to_string(), moment(modified)],
            json: serde_json::json!({ "path": name, "bytes": file.size, "modified": output::time(modified) }),
            name,
        };
        if let Some(rank) = listing.ranks.get(at) {
            row.cells.push(rank.to_string());
            row.json["rank"] = (*rank).into();
        }
        rows.push(row);
    }
    rows
}

/// Prints the paths of the copies: as they arrive, or as one JSON document at the end.
struct Copies {
    format: Format,
    documents: Vec<serde_json::Value>,
}

impl Copies {
    fn new(format: Format) -> Self {
        Self { format, documents: Vec::new() }
    }

    fn add(&mut self, path: &Path, bytes: u64) {
        let document = serde_json::json!({ "path": path.to_string_lossy(), "bytes": bytes });
        match self.format {
            Format::Json => self.documents.push(document),
            Format::Jsonl => output::data_line(&document),
            Format::Table | Format::Name => output::data_line(path.display()),
        }
    }

    /// A command that failed before its first copy prints nothing.
    fn finish(self, has_failed: bool) {
        if self.format == Format::Json && !(has_failed && self.documents.is_empty()) {
            output::json(&self.documents.into());
        }
    }
}
