//! `ares audit`: shows the audit log, or verifies a saved copy.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use api_model::view::{self, AuditRecord};
use jiff::Timestamp;
use proto::{Client, v1};
use serde_json::{Value, json};

use crate::connect::calls::{named, no_node, read_mode};
use crate::connect::{client, runtime};
use crate::exit::{FAILURE, Failure, Outcome};
use crate::global::Global;
use crate::output::humanize::moment;
use crate::output::{self, Format, Row};
use crate::values::{since_ms, single_node};

/// Jobs that a row of the table lists.
const MAX_LISTED_JOBS: usize = 10;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each record contains the SHA-256 hash of the previous one, so a copy kept
outside the cluster reveals tampering, even by admins. The replicas' logs
contain the same records and can also serve as the copy.

EXAMPLES:
  ares audit --node n07 --since 30d               # what happened to a node
  ares audit --since 400d -o jsonl > audit.jsonl  # save a copy
  ares audit --verify audit.jsonl                 # verify it later")]
pub struct Args {
    /// Show records since this time, such as 7d (seven days ago), 2026-11-25 or 08:30
    #[arg(long, value_name = "TIME", default_value = "7d")]
    since: String,
    /// Show only this user's actions
    #[arg(long, short = 'u', value_name = "USER")]
    user: Option<String>,
    /// Show only this node's history: outages, reboots, drains, GPU faults, and new hardware or software
    #[arg(long, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Check that a saved copy of the log is intact and matches the cluster's
    #[arg(long, value_name = "FILE", conflicts_with_all = ["since", "user", "node"])]
    verify: Option<PathBuf>,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match &args.verify {
        Some(file) => verify(file, &global),
        None => list(&args, &global),
    }
}

fn list(args: &Args, global: &Global) -> Outcome {
    let node = args.node.as_deref();
    node.map(single_node).transpose()?;
    let wanted = v1::ListRecordsRequest {
        read: read_mode(false),
        after: 0,
        since_unix_ms: since_ms(&args.since, Timestamp::now().as_millisecond())?,
        user: args.user.clone().unwrap_or_default(),
        node: args.node.clone().unwrap_or_default(),
        newest: 0,
    };
    let (client, runtime) = (client(global)?, runtime()?);
    let lines = runtime.block_on(fetch(&client, wanted, u64::MAX))?;
    let records: Vec<_> = lines.iter().filter_map(|line| Some((AuditRecord::parse(line)?, line))).collect();
    // A removed node keeps its history, so only a name without records can be a mistake.
    if let Some(name) = args.node.as_ref().filter(|_| records.is_empty()) {
        let nodes = runtime.block_on(client.list_nodes(named([name])))?.nodes;
        if nodes.iter().all(|node| node.name != *name) {
            return Err(no_node(name).advise("ares nodes lists them; for a removed one, try an earlier --since"));
        }
    }
    if global.output == Format::Jsonl {
        // Verbatim, since the next record holds this line's hash.
        records.iter().for_each(|(_, line)| output::data_line(line));
        return Ok(ExitCode::SUCCESS);
    }
    let rows = records.into_iter().map(|(record, _)| row(record, node));
    output::rows(global.output, &["NUMBER", "TIME", "USER", "SUBJECT", "CHANGE"], rows.collect());
    Ok(ExitCode::SUCCESS)
}

/// With `node`, a record about many nodes shows only that one's part.
fn row(record: AuditRecord, node: Option<&str>) -> Row {
    let subject = match (node, record.nodes.len()) {
        (Some(node), count @ 2..) => format!("node {node} and {} more", count - 1),
        _ => record.subject.clone(),
    };
    let jobs = record.jobs(node);
    let listed: Vec<String> = jobs.iter().take(MAX_LISTED_JOBS).map(u64::to_string).collect();
    let change = match (listed.join(", "), jobs.len() - listed.len()) {
        _ if jobs.is_empty() => record.change.clone(),
        (listed, 0) => format!("{}; jobs hit: {listed}", record.change),
        (listed, more) => format!("{}; jobs hit: {listed} and {more} more", record.change),
    };
    let number = record.number.to_string();
    let cells = vec![number.clone(), moment(record.unix_ms()), record.user.clone(), subject, change];
    Row { name: number, cells, json: view::to_json(record) }
}

/// The cluster's records, at least up to the one with the number `last`.
async fn fetch(client: &Client, mut wanted: v1::ListRecordsRequest, last: u64) -> Result<Vec<String>, proto::Error> {
    let mut lines = Vec::new();
    loop {
        let reply = client.list_records(&wanted).await?;
        lines.extend(reply.records);
        if reply.next == 0 || reply.next >= last {
            return Ok(lines);
        }
        wanted.after = reply.next;
    }
}

fn verify(file: &Path, global: &Global) -> Outcome {
    let copy = records_in(file)?;
    let Some((first, last)) = copy.ends() else {
        return Err(Failure::new(FAILURE, format!("{} contains no audit records", file.display()))
            .advise("export them with ares audit -o jsonl, or use a replica's log"));
    };
    let wanted = v1::ListRecordsRequest { after: first - 1, ..Default::default() };
    let theirs = runtime()?.block_on(fetch(&client(global)?, wanted, last))?;
    let compared = Records::of(theirs.iter().map(String::as_str)).and_then(|theirs| copy.compare(&theirs));
    let gone = compared.map_err(|what| Failure::new(FAILURE, what).advise(CHANGED))?;
    let (records, missing) = (copy.0.len(), last - first + 1 - copy.0.len() as u64);
    match global.output {
        Format::Table => {
            let some = |count: u64, what: &str| if count == 0 { String::new() } else { format!("; {count} {what}") };
            let missing = some(missing, "in that range are missing from the file");
            let gone = some(gone, "have expired from the cluster");
            println!("PASS: {records} records from {first} to {last} match the cluster's{missing}{gone}");
        }
        Format::Name => println!("{last}"),
        Format::Json | Format::Jsonl => output::json(&json!({
            "records": records,
            "first": first,
            "last": last,
            "missing": missing,
            "gone": gone,
        })),
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads line by line: the log of a replica may be larger than the memory.
fn records_in(file: &Path) -> Result<Records, Failure> {
    let failed = |what: String| Failure::new(FAILURE, what);
    let unread = |error: io::Error| failed(format!("{}: {error}", file.display()));
    let mut records = Records::default();
    for line in BufReader::new(File::open(file).map_err(unread)?).split(b'\n') {
        let line = line.map_err(unread)?;
        let line = line.strip_suffix(b"\r").unwrap_or(&line);
        records.add(&String::from_utf8_lossy(line)).map_err(failed)?;
    }
    records.chained().map_err(failed)
}

/// Advice where copy and cluster differ.
const CHANGED: &str = "this is expected if the cluster was restored from a backup. Otherwise the file or the \
     cluster's log was altered: keep both, and compare them with the logs of all replicas";

/// Lines of the audit log by their numbers.
#[derive(Debug, Default)]
struct Records(BTreeMap<u64, Record>);

#[derive(Debug, PartialEq, Eq)]
struct Record {
    /// The verbatim line.
    line: String,
    /// The hash of the line before, as this one has it.
    before: String,
}

impl Record {
    /// Parses a line of `ares audit -o jsonl` or of a replica's log, where the record is a message. `journalctl` adds a
    /// prefix.
    fn read(line: &str) -> Option<(u64, Self)> {
        let line = line.get(line.find('{')?..)?;
        let value: Value = serde_json::from_str(line).ok()?;
        if let Some(message) = value["message"].as_str() {
            return Self::read(message);
        }
        let before = value["before"].as_str()?.to_owned();
        Some((value["number"].as_u64().filter(|number| *number > 0)?, Self { line: line.to_owned(), before }))
    }

    fn hash(&self) -> String {
        hex::encode(trust::hash(self.line.as_bytes()))
    }
}

impl Records {
    fn of<'a>(mut lines: impl Iterator<Item = &'a str>) -> Result<Self, String> {
        let mut records = Self::default();
        lines.try_for_each(|line| records.add(line))?;
        Ok(records)
    }

    /// A line that is no record is left out. Several replicas may have logged the same one.
    fn add(&mut self, line: &str) -> Result<(), String> {
        let Some((number, record)) = Record::read(line) else { return Ok(()) };
        if self.0.get(&number).is_some_and(|known| *known != record) {
            return Err(format!("record {number} appears twice with different contents"));
        }
        self.0.insert(number, record);
        Ok(())
    }

    fn ends(&self) -> Option<(u64, u64)> {
        Some((*self.0.first_key_value()?.0, *self.0.last_key_value()?.0))
    }

    /// Compares each record with the hash that the next one holds.
    fn chained(self) -> Result<Self, String> {
        let next = |number: &u64| self.0.get(&(number + 1));
        let broken = self.0.iter().find(|(number, record)| next(number).is_some_and(|it| it.before != record.hash()));
        match broken {
            Some((number, _)) => {
                Err(format!("record {number} or the one after it was changed: the hash does not match"))
            }
            None => Ok(self),
        }
    }

    /// Compares a copy with the cluster's records. Returns how many the cluster no longer retains.
    fn compare(&self, theirs: &Self) -> Result<u64, String> {
        let oldest = theirs.0.first_key_value();
        let mut gone = 0;
        for (number, record) in &self.0 {
            match (theirs.0.get(number), oldest) {
                (Some(same), _) if same == record => {}
                (Some(other), _) => {
                    return Err(format!("record {number} differs in the cluster: {}", other.line));
                }
                (None, Some((oldest, next))) if number < oldest => {
                    if number + 1 == *oldest && next.before != record.hash() {
                        return Err(format!(
                            "record {oldest} of the cluster does not follow record {number} of the file"
                        ));
                    }
                    gone += 1;
                }
                (None, _) => return Err(format!("the cluster has no record {number}")),
            }
        }
        Ok(gone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A valid chain of `count` records.
    fn log(count: u64) -> Vec<String> {
        (1..=count).fold(Vec::new(), |mut lines: Vec<String>, number| {
            let before = lines.last().map(|line| hex::encode(trust::hash(line.as_bytes()))).unwrap_or_default();
            lines.push(format!(r#"{{"number":{number},"user":"bob","before":"{before}"}}"#));
            lines
        })
    }

    fn read(lines: &[String]) -> Result<Records, String> {
        Records::of(lines.iter().map(String::as_str)).and_then(Records::chained)
    }

    #[test]
    fn an_audit_copy_is_checked_for_tampering_and_against_the_cluster() {
        let all = log(9);
        let cluster = read(&all[3..]).expect("whole");
        assert_eq!(read(&all).expect("whole").compare(&cluster), Ok(3), "the cluster forgot the first ones");
        assert_eq!(read(&[all[4].clone(), all[7].clone()]).expect("some").compare(&cluster), Ok(0));

        let mut changed = all.clone();
        changed[5] = changed[5].replace("bob", "eve");
        assert!(read(&changed).is_err_and(|what| what.starts_with("record 6 or the one after it was changed")));
        let alone = read(&changed[5..6]).expect("nothing to compare it with");
        assert!(alone.compare(&cluster).is_err_and(|what| what.starts_with("record 6 differs in the cluster")));
        let old = read(&[all[2].replace("bob", "eve")]).expect("one").compare(&cluster);
        assert_eq!(old, Err("record 4 of the cluster does not follow record 3 of the file".to_owned()));
        let cut = read(&all[..5]).expect("a log that lost its end");
        assert_eq!(read(&all).expect("whole").compare(&cut), Err("the cluster has no record 6".to_owned()));
    }

    #[test]
    fn audit_records_are_parsed_from_a_replica_log() {
        let all = log(3);
        let logged = |line: &String| json!({ "level": "INFO", "message": line, "target": "audit" }).to_string();
        let of_system = |line: &String| format!("Nov 25 08:30:12 r1 ares[7]: {}", logged(line));
        let other = ["became the leader".to_owned(), "{\"message\":\"{\"}".to_owned(), "{".to_owned(), "7".to_owned()];
        let lines: Vec<String> = all.iter().map(logged).chain(all.iter().map(of_system)).chain(other).collect();
        assert_eq!(read(&lines).expect("whole").0, read(&all).expect("whole").0);
        let twice = [all[0].clone(), all[0].replace("bob", "eve")];
        assert!(read(&twice).is_err_and(|what| what.starts_with("record 1 appears twice")));
    }
}
