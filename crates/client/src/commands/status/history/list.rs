//! The jobs that have ended, page by page, newest first; or what they used in all.

use std::collections::BTreeMap;
use std::process::ExitCode;

use jiff::Timestamp;
use proto::v1;
use serde::Serialize;
use serde_json::json;
use vocabulary::text::memory;

use super::record::{HEADS, Record, cells, size};
use crate::connect::calls::read_mode;
use crate::connect::{client, runtime};
use crate::exit::{FAILURE, Failure, Outcome};
use crate::global::Global;
use crate::messages::usage::{Sum, hours};
use crate::output::humanize::counted;
use crate::output::progress::Progress;
use crate::output::{self, RequestedFormat, Row};
use crate::selectors::{BULK_PAGE_SIZE, Selection};
use crate::values::{since_ms, until_ms};

/// Jobs in a table without `--limit`.
const DEFAULT_LIMIT: u32 = 1_000;

#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct HistoryQuery {
    #[command(flatten)]
    jobs: Selection,
    /// Show jobs that finished since this time, such as 7d (seven days ago), 2026-11-25 or 08:30
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show jobs that finished before this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Show job counts, total usage and mean waits grouped by `user`, `tenant` or `name`, instead of individual jobs
    #[arg(long, value_enum, hide_possible_values = true, value_name = "WHAT")]
    by: Option<GroupBy>,
    /// Maximum number of jobs to show [default: 1000 in a table, otherwise all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Read from the contacted replica without checking with the leader; results may be out of date
    #[arg(long)]
    stale: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum GroupBy {
    User,
    Tenant,
    Name,
}

impl GroupBy {
    /// As JSON names it.
    fn key(self) -> &'static str {
        match self {
            GroupBy::User => "user",
            GroupBy::Tenant => "tenant",
            GroupBy::Name => "name",
        }
    }

    fn of(self, record: &Record) -> &str {
        match self {
            GroupBy::User => &record.user,
            GroupBy::Tenant => &record.tenant,
            GroupBy::Name => &record.name,
        }
    }
}

pub fn run(wanted: &HistoryQuery, global: &Global) -> Outcome {
    let now = Timestamp::now().as_millisecond();
    let since_unix_ms = wanted.since.as_deref().map_or(Ok(0), |text| since_ms(text, now))?;
    let until_unix_ms = wanted.until.as_deref().map_or(Ok(0), |text| until_ms(text, now))?;
    let client = client(global)?;
    runtime()?.block_on(async {
        let mut chosen = wanted.jobs.read(&client).await?;
        (chosen.filter.since_unix_ms, chosen.filter.until_unix_ms) = (since_unix_ms, until_unix_ms);
        chosen.only_ended()?;
        let in_table = global.requested_format == RequestedFormat::Table && wanted.by.is_none();
        let mut left = wanted.limit.unwrap_or(if in_table { DEFAULT_LIMIT } else { u32::MAX }) as usize;
        let mut request = v1::ListJobsRequest {
            read: read_mode(wanted.stale),
            ended: true,
            filter: Some(chosen.filter.clone()),
            brief: true,
            ..Default::default()
        };
        let (mut listed, mut progress) = (ListPrinter::new(global.requested_format, wanted.by), Progress::new());
        let more = loop {
            // One job more than is shown tells whether there are more.
            request.limit = BULK_PAGE_SIZE.min(u32::try_from(left + 1).unwrap_or(u32::MAX));
            let reply = client.list_jobs(&request).await?;
            let mut jobs: Vec<v1::Job> = reply.jobs.into_iter().filter(|job| chosen.names(job)).collect();
            let more = jobs.len() > left;
            jobs.truncate(left);
            left -= jobs.len();
            listed.add(&jobs)?;
            if reply.next_page.is_empty() || more {
                break more;
            }
            progress.now_and_then(|| format!("{} so far", counted(listed.all.jobs, "job")));
            request.page = reply.next_page;
        };
        drop(progress);
        let hint = chosen.count_as_name().filter(|_| listed.all.jobs == 0);
        let files_bytes = listed.all.files_bytes;
        listed.finish(more)?;
        if global.requested_format == RequestedFormat::Table && files_bytes > 0 {
            eprintln!("{}", describe_files(&client, files_bytes).await);
        }
        hint.iter().for_each(|hint| eprintln!("{hint}"));
        Ok(ExitCode::SUCCESS)
    })
}

/// The total of the listed jobs' files, and the quota if the cluster tells it.
async fn describe_files(client: &proto::Client, bytes: u64) -> String {
    let policy = client.get_policy(v1::GetPolicyRequest::default()).await.ok();
    let quota = policy.and_then(|policy| policy.checkpoint_quota_mib);
    let quota = quota.map(|mib| format!("; the quota is {} per user", memory(mib))).unwrap_or_default();
    format!("Files: {}{quota}. Delete them with ares rm JOB, or with these filters.", memory(bytes.div_ceil(1 << 20)))
}

/// What was printed so far, and what is still to be printed.
struct ListPrinter {
    requested_format: RequestedFormat,
    by: Option<GroupBy>,
    all: Sum,
    rows: Vec<Vec<String>>,
    sums: BTreeMap<String, Sum>,
}

impl ListPrinter {
    fn new(requested_format: RequestedFormat, by: Option<GroupBy>) -> Self {
        Self { requested_format, by, all: Sum::default(), rows: Vec::new(), sums: BTreeMap::new() }
    }

    fn add(&mut self, jobs: &[v1::Job]) -> Result<(), Failure> {
        let records: Vec<Record> = jobs.iter().map(Record::from_job).collect();
        let is_first = self.all.jobs == 0;
        for record in &records {
            let group = self.by.map(|by| self.sums.entry(by.of(record).to_owned()).or_default());
            for sum in group.into_iter().chain([&mut self.all]) {
                sum.add(record.used());
                record.wait_ms.into_iter().for_each(|wait_ms| sum.add_wait(wait_ms));
                sum.files_bytes = sum.files_bytes.saturating_add(record.files_bytes.unwrap_or(0));
            }
        }
        if self.by.is_some() || records.is_empty() {
            return Ok(());
        }
        let lines = |line: &dyn Fn(&Record) -> String| records.iter().map(line).collect::<Vec<_>>();
        match self.requested_format {
            RequestedFormat::Csv => output::data(&spreadsheet(&records, is_first)?),
            RequestedFormat::Json => {
                let documents = lines(&|record| record.json().to_string()).join(",\n");
                output::data(&format!("{}\n{documents}", if is_first { "[" } else { "," }));
            }
            RequestedFormat::Jsonl => output::data_line(lines(&|record| record.json().to_string()).join("\n")),
            RequestedFormat::Name => output::data_line(lines(&|record| record.id.to_string()).join("\n")),
            RequestedFormat::Table | RequestedFormat::Html => {
                self.rows.extend(jobs.iter().zip(&records).map(|(job, record)| cells(job, record)));
            }
        }
        Ok(())
    }

    /// `more`: there are further jobs.
    fn finish(self, more: bool) -> Result<(), Failure> {
        match self.by {
            Some(by) => print_sums(self.requested_format, by, self.sums)?,
            None if self.requested_format == RequestedFormat::Json => {
                output::data_line(if self.all.jobs == 0 { "[]" } else { "\n]" })
            }
            None if self.requested_format == RequestedFormat::Table => output::table(&HEADS, self.rows.into_iter()),
            None => {}
        }
        if self.requested_format == RequestedFormat::Table {
            match self.all.jobs {
                0 => eprintln!("No finished jobs match."),
                _ => eprintln!("{}", self.all.summary(more)),
            }
        }
        if more {
            let (shown, next) = (counted(self.all.jobs, "job"), self.all.jobs.saturating_mul(10));
            eprintln!("Showing the first {shown}; use --limit {next} for more.");
        }
        Ok(())
    }
}

/// The largest first.
fn print_sums(requested_format: RequestedFormat, by: GroupBy, sums: BTreeMap<String, Sum>) -> Result<(), Failure> {
    let mut sums: Vec<(String, Sum)> = sums.into_iter().collect();
    sums.sort_by_key(|(_, sum)| std::cmp::Reverse(sum.gpu_ms));
    let Some(format) = requested_format.format() else {
        let heads = (by.key(), "jobs", "gpu_ms", "files_bytes", "mean_wait_ms");
        let lines = sums.iter().map(|(name, sum)| (name, sum.jobs, sum.gpu_ms, sum.files_bytes, sum.mean_wait_ms()));
        output::data(&spreadsheet(&[heads], false)?);
        output::data(&spreadsheet(&lines.collect::<Vec<_>>(), false)?);
        return Ok(());
    };
    let row = |(name, sum): (String, Sum)| Row {
        cells: vec![
            name.clone(),
            sum.jobs.to_string(),
            hours(Some(sum.gpu_ms)),
            size(sum.files_bytes),
            sum.mean_wait_ms().map_or("-".to_owned(), output::age),
        ],
        json: json!({
            by.key(): name,
            "jobs": sum.jobs,
            "gpu_ms": sum.gpu_ms,
            "files_bytes": sum.files_bytes,
            "mean_wait_ms": sum.mean_wait_ms(),
        }),
        name,
    };
    let head = by.key().to_ascii_uppercase();
    output::rows(format, &[&head, "JOBS", "GPU HOURS", "FILES", "MEAN WAIT"], sums.into_iter().map(row).collect());
    Ok(())
}

fn spreadsheet(lines: &[impl Serialize], with_heads: bool) -> Result<String, Failure> {
    let failed = |error: String| Failure::new(FAILURE, error);
    let mut table = csv::WriterBuilder::new().has_headers(with_heads).from_writer(Vec::new());
    lines.iter().try_for_each(|line| table.serialize(line)).map_err(|error| failed(error.to_string()))?;
    let written = table.into_inner().map_err(|error| failed(error.to_string()))?;
    let rows: Result<Vec<_>, _> =
        csv::ReaderBuilder::new().has_headers(false).from_reader(&*written).records().collect();
    crate::output::spreadsheet::lines(&rows.map_err(|error| failed(error.to_string()))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: u64, name: &str) -> v1::Job {
        let spec = v1::JobSpec { name: name.into(), ..Default::default() };
        v1::Job { id, spec: Some(spec), user: "ann".into(), state: "FAILED".into(), ..Default::default() }
    }

    #[test]
    fn history_csv_has_one_header_and_escapes_commas_and_formulas() {
        let records = [Record::from_job(&job(3, "a,b")), Record::from_job(&job(4, "=c"))];
        let text = |with_heads| spreadsheet(&records, with_heads).expect("written");
        let with_heads = text(true);
        let mut lines = with_heads.lines();
        assert!(lines.next().is_some_and(|head| head.starts_with("id,array_job,array_index,name,user,tenant,state,")));
        assert!(lines.next().is_some_and(|line| line.starts_with("3,,,\"a,b\",ann,,FAILED,")), "{with_heads}");
        assert!(lines.next().is_some_and(|line| line.starts_with("4,,,'=c,")), "no name is a formula: {with_heads}");
        assert_eq!((with_heads.lines().count(), text(false).lines().count()), (3, 2));
    }

    #[test]
    fn jobs_are_summed_by_the_requested_field() {
        let mut listed = ListPrinter::new(RequestedFormat::Table, Some(GroupBy::Name));
        listed.add(&[job(3, "a"), job(4, "b"), job(5, "a")]).expect("nothing is printed yet");
        let sums: Vec<(&str, u32)> = listed.sums.iter().map(|(name, sum)| (name.as_str(), sum.jobs)).collect();
        assert_eq!((sums, listed.all.jobs), (vec![("a", 2), ("b", 1)], 3));
    }

    #[test]
    fn the_mean_wait_covers_the_first_start_of_jobs_that_started() {
        let started = |waited_ms: u64, begin_unix_ms| {
            let attempt = |attempt, granted_clock_ms| v1::Attempt { attempt, granted_clock_ms, ..Default::default() };
            v1::Job {
                spec: Some(v1::JobSpec { begin_unix_ms, ..Default::default() }),
                attempts: vec![attempt(1, waited_ms), attempt(2, 80_000)],
                submitted_unix_ms: 1_000_000,
                ended_unix_ms: 1_090_000,
                ended_clock_ms: 90_000,
                ..job(3, "a")
            }
        };
        let mut listed = ListPrinter::new(RequestedFormat::Table, Some(GroupBy::User));
        listed.add(&[started(10_000, 0), started(70_000, 1_040_000), job(5, "never")]).expect("nothing is printed yet");
        assert_eq!((listed.sums["ann"].jobs, listed.sums["ann"].mean_wait_ms()), (3, Some(20_000)));
    }
}
