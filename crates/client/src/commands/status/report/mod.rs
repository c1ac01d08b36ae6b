//! `ares report`: what GPUs were used for, which of them are held and do nothing, and how long jobs waited.

mod budget;
mod efficiency;
mod idle;
mod share;
mod usage;
mod waits;

use jiff::Timestamp;
use proto::days::midnight_ms;
use serde_json::Value;

use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::output::{self, RequestedFormat, Row, spreadsheet};
use crate::values::{since_ms, until_ms};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares report usage           # GPU hours by tenant for the last 30 days
  ares report usage --month 2026-11 --by tenant,user -o csv
  ares report usage --since 7d --by day,gpu-type --tenant vision
  ares report efficiency      # where all GPU hours went
  ares report idle --for 30m  # jobs whose GPUs have been idle for 30 minutes
  ares report share           # each tenant's usage and fair share
  ares report waits           # wait times compared with their targets")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Show allocated, busy and lost GPU hours by day, tenant, user or GPU type
    Usage(usage::Args),
    /// List running jobs whose GPUs are idle
    Idle(idle::Args),
    /// Show how long each tenant's jobs waited to start, compared with its target
    Waits(waits::Args),
    /// Show each tenant's usage and fair share
    Share,
    /// Split all GPU hours into busy, idle, lost, free and out of service
    Efficiency(efficiency::Args),
    /// Show this month's balance of each tenant that has a GPU-hour budget
    Budget,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Usage(args) => usage::run(args, &global),
        Verb::Idle(args) => idle::run(args, &global),
        Verb::Waits(args) => waits::run(args, &global),
        Verb::Share => share::run(&global),
        Verb::Efficiency(args) => efficiency::run(args, &global),
        Verb::Budget => budget::run(&global),
    }
}

/// The days of a report.
#[derive(Debug, clap::Args)]
struct Days {
    /// First day to include (UTC), such as 2026-11-01 or 7d (seven days ago) [default: the last 30 days]
    #[arg(long, value_name = "DAY")]
    since: Option<String>,
    /// End the report before this day (UTC) [default: now]
    #[arg(long, value_name = "DAY")]
    until: Option<String>,
    /// Report on one month (UTC), such as 2026-11
    #[arg(long, value_name = "MONTH", conflicts_with_all = ["since", "until"])]
    month: Option<String>,
}

const DAY_MS: i64 = 86_400_000;

impl Days {
    /// The start and end in Unix ms, for the RPCs.
    fn span(&self) -> Result<(i64, i64), Failure> {
        if let Some(month) = &self.month {
            let first = midnight_ms(month).filter(|_| month.len() == "2026-11".len());
            let next = first.and_then(|first| midnight_ms(day(first + 31 * DAY_MS).get(.."2026-11".len())?));
            let wrong =
                || Failure::usage(format!("--month {month:?} is not a valid month")).advise("for example, 2026-11");
            return first.zip(next).map(|(first, next)| (first.max(1), next.max(1))).ok_or_else(wrong);
        }
        let now = Timestamp::now().as_millisecond();
        let read = |text: &Option<String>, other: fn(&str, i64) -> Result<i64, Failure>| match text {
            None => Ok(0),
            Some(text) => midnight_ms(text).map_or_else(|| other(text, now), Ok).map(|ms| ms.max(1)),
        };
        Ok((read(&self.since, since_ms)?, read(&self.until, until_ms)?))
    }
}

/// `2026-11-25`, in UTC.
fn day(unix_ms: i64) -> String {
    output::time(unix_ms.max(1)).chars().take("2026-11-25".len()).collect()
}

/// `From 2026-11-01 to 2026-11-30 (UTC)`.
fn from_to(since_unix_ms: i64, until_unix_ms: i64) -> String {
    format!("From {} to {} (UTC)", day(since_unix_ms), day(until_unix_ms - 1))
}

/// A report in all its forms.
struct RenderedReport {
    /// What `-o json` prints, and HTTP answers.
    document: Value,
    heads: Vec<String>,
    rows: Vec<Row>,
    /// The spreadsheet, its heads first.
    sheet: Vec<Vec<String>>,
}

impl RenderedReport {
    fn print(self, global: &Global) -> Result<(), Failure> {
        match global.requested_format {
            RequestedFormat::Csv => output::data(&spreadsheet::lines(self.sheet)?),
            RequestedFormat::Json => output::json(&self.document),
            RequestedFormat::Table if self.rows.is_empty() => {}
            _ => output::rows(global.output, &self.heads.iter().map(String::as_str).collect::<Vec<_>>(), self.rows),
        }
        Ok(())
    }
}

/// A spreadsheet with these keys of each row's JSON.
fn sheet_of(keys: &[&str], rows: &[Row]) -> Vec<Vec<String>> {
    fn cell(value: &Value) -> String {
        match value {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(" "),
            other => other.to_string(),
        }
    }
    let lines = rows.iter().map(|row| keys.iter().map(|key| cell(&row.json[*key])).collect());
    std::iter::once(texts(keys)).chain(lines).collect()
}

fn texts(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_month_spans_its_first_to_last_day_in_utc() {
        let describe = |month: &str| {
            let span = Days { since: None, until: None, month: Some(month.into()) }.span();
            span.map(|(since, until)| from_to(since, until)).unwrap_or_else(|failure| failure.message)
        };
        assert_eq!(describe("2024-02"), "From 2024-02-01 to 2024-02-29 (UTC)");
        assert_eq!(describe("2026-12"), "From 2026-12-01 to 2026-12-31 (UTC)");
        assert_eq!(describe("2026-12-05"), "--month \"2026-12-05\" is not a valid month");
    }
}
