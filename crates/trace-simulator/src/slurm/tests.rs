//! Logs as sites and people write them: whatever their form, the same jobs are read.

use jiff::Timestamp;
use jiff::tz::Offset;

use super::caveats::Caveat;
use super::parse::fields::{JobId, Part};
use super::parse::rows::COLUMNS;
use super::parse::sacct::{JobRecord, Log, read};
use super::{Remedy, compare};
use crate::rng::Rng;

/// Some day in November 2026.
const BEGIN_S: u64 = 1_793_664_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RandomJob {
    id: JobId,
    user: usize,
    since_s: u64,
    start_s: u64,
    end_s: Option<u64>,
    limit_s: Option<u64>,
    gpus: u32,
    nodes: u32,
}

fn draw(rng: &mut Rng, number: u64) -> RandomJob {
    let part = [Part::Whole, Part::Task(number % 7), Part::Component(1)][rng.below(3)];
    let since_s = BEGIN_S + rng.below(1_000_000) as u64;
    let start_s = since_s + rng.below(100_000) as u64;
    let nodes = 1 + rng.below(3) as u32;
    RandomJob {
        id: JobId { job: 1_000 + number, part },
        user: rng.below(4),
        since_s,
        start_s,
        end_s: (rng.below(9) > 0).then(|| start_s + 1 + rng.below(200_000) as u64),
        limit_s: (rng.below(5) > 0).then(|| 60 * (1 + rng.below(9_000) as u64)),
        gpus: nodes * rng.below(9) as u32,
        nodes,
    }
}

/// How a log writes its times.
type Write = fn(u64) -> String;

fn plain(second: u64) -> String {
    Offset::UTC.to_datetime(Timestamp::from_second(second as i64).expect("a time")).to_string()
}

fn zoned(second: u64) -> String {
    format!("{}+0100", plain(second))
}

fn counted(second: u64) -> String {
    second.to_string()
}

fn cell(job: &RandomJob, name: &str, write: Write) -> String {
    let limit = |limit_s: u64| {
        let (days, rest) = (limit_s / 86_400, limit_s % 86_400);
        let clock = format!("{:02}:{:02}:{:02}", rest / 3_600, rest / 60 % 60, rest % 60);
        if days > 0 { format!("{days}-{clock}") } else { clock }
    };
    match name {
        "JobID" => job.id.to_string(),
        "User" => ["ann", "bob", "Zoë", "x y"][job.user].to_owned(),
        "State" => job.end_s.map_or("RUNNING", |_| "CANCELLED by 1000").to_owned(),
        "Submit" | "Eligible" => write(job.since_s),
        "Start" => write(job.start_s),
        "End" => job.end_s.map_or("Unknown".to_owned(), write),
        "Timelimit" => job.limit_s.map_or("UNLIMITED".to_owned(), limit),
        "AllocTRES" => format!("billing=9,cpu={},gres/gpu={},mem=62.50G,node={}", 4 * job.nodes, job.gpus, job.nodes),
        "NodeList" if job.nodes > 1 => format!("gpu[01-{:02}]", job.nodes),
        "NodeList" => "gpu01".to_owned(),
        "Reason" => "Priority".to_owned(),
        _ => String::new(),
    }
}

/// Renders these jobs as a log with a random format and order of columns and rows, interleaved with steps.
fn written(jobs: &[RandomJob], rng: &mut Rng) -> String {
    let mut columns: Vec<&str> = COLUMNS.iter().map(|(_, name, _)| *name).chain(["ExitCode"]).collect();
    rng.shuffle(&mut columns);
    // Free text that contains separators.
    let has_names = rng.below(2) == 0;
    let separator = ["|", "\t", "^|^"][rng.below(3)];
    let end = ["\n", "\r\n", "\r"][rng.below(3)];
    let forms: [Write; 3] = [plain, zoned, counted];
    let write = forms[rng.below(3)];
    let line = |cells: Vec<String>, name: &str| {
        let cells = cells.into_iter().chain(has_names.then(|| name.to_owned()));
        cells.collect::<Vec<_>>().join(separator) + end
    };
    let mut rows: Vec<String> = Vec::new();
    for job in jobs {
        let cells = |suffix: &str| -> Vec<String> {
            let of = |name: &&str| cell(job, name, write) + if *name == "JobID" { suffix } else { "" };
            columns.iter().map(of).collect()
        };
        rows.push(line(cells(""), &format!("a{separator}b")));
        rows.push(line(cells(".batch"), "batch"));
    }
    rng.shuffle(&mut rows);
    let head = line(columns.iter().map(|name| (*name).to_owned()).collect(), "JobName");
    let title = ["", "$ sacct -a -P\n"][rng.below(2)].replace('\n', end);
    title + &head + &rows.concat()
}

fn as_drawn(log: &Log, job: &JobRecord) -> RandomJob {
    let users = ["ann", "bob", "Zoë", "x y"];
    RandomJob {
        id: job.id,
        user: users.iter().position(|name| *name == log.users.name(job.user)).expect("a known user"),
        since_s: job.since_s,
        start_s: job.start_s,
        end_s: job.end_s,
        limit_s: job.limit_s,
        gpus: job.gpus,
        nodes: job.nodes,
    }
}

#[test]
fn random_sacct_logs_round_trip_in_any_format() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut jobs: Vec<RandomJob> = (0..20).map(|number| draw(&mut rng, number)).collect();
        let text = written(&jobs, &mut rng);
        let log = read("month.txt", &text).unwrap_or_else(|error| panic!("seed {seed}: {error:?}\n{text}"));
        jobs.sort_by_key(|job| (job.since_s, job.id));
        let found: Vec<RandomJob> = log.jobs.iter().map(|job| as_drawn(&log, job)).collect();
        assert_eq!(found, jobs, "seed {seed}:\n{text}");
        assert!(log.caveats.unread().is_none(), "seed {seed}: {:?}\n{text}", log.caveats);
    }
}

/// Arbitrary input is either compared or rejected.
#[test]
fn corrupted_logs_never_panic_the_comparison() {
    const PIECES: [&str; 16] =
        ["|", "\n", "\r", "-", ":", "9999999999", "Unknown", "é", "[1-", "%", "=", ",", "K", "\0", "+", "JobID|"];
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let jobs: Vec<RandomJob> = (0..6).map(|number| draw(&mut rng, number)).collect();
        let mut text = written(&jobs, &mut rng);
        for _ in 0..1 + rng.below(6) {
            let from = text.floor_char_boundary(rng.below(text.len()));
            let until = text.floor_char_boundary((from + rng.below(12)).min(text.len())).max(from);
            text.replace_range(from..until, PIECES[rng.below(PIECES.len())]);
        }
        if let Ok(comparison) = compare(("month.txt", &text), None) {
            let used = comparison.usage(|job| job.ares_start_s).used_hours;
            assert!(used.is_finite() && comparison.jobs.len() <= jobs.len() * 2, "seed {seed}");
        }
    }
}

const HEAD: &str = "JobID|User|State|Submit|Eligible|Start|End|Timelimit|AllocTRES|NodeList|Reason\n";

fn row(id: &str, state: &str, times: [&str; 4], reason: &str) -> String {
    let times = times.map(|time| if time.len() == 5 { format!("2026-11-03T{time}:00") } else { time.to_owned() });
    let node = if times[2] == "Unknown" { ["", "None assigned"] } else { ["cpu=4,gres/gpu=1,node=1", "n1"] };
    format!("{id}|ann|{state}|{}|01:00:00|{}|{reason}\n", times.join("|"), node.join("|"))
}

#[test]
fn incomplete_sacct_rows_are_counted_as_caveats_of_the_comparison() {
    let unknown = "Unknown";
    let rows = [
        row("1", "COMPLETED", ["08:00", "08:00", "08:00", "08:30"], "None"),
        row("2_1", "REQUEUED", ["08:00", "08:00", "08:10", "08:20"], "None"),
        row("2_1", "NODE_FAIL", ["08:20", "08:22", "08:30", "08:50"], "BeginTime"),
        row("2_[2-9%3]", "PENDING", ["08:00", "08:00", unknown, unknown], "JobArrayTaskLimit"),
        row("3", "CANCELLED by 1000", ["08:00", unknown, "None", "08:40"], "Dependency"),
        row("4", "COMPLETED", ["08:00", "08:00", "09:00", "09:10"], "QOSMaxJobsPerUserLimit"),
        row("5", "COMPLETED", ["08:00", "08:00", "09:00", "09:10"], "ReqNodeNotAvail, UnavailableNodes:n2"),
        row("6", "RUNNING", ["08:00", "08:00", "09:00", unknown], "None"),
        row("7", "COMPLETED", ["soon", "08:00", "09:00", "09:10"], "None"),
    ];
    let log = read("month.txt", &format!("{HEAD}{}8|ann|COMPL", rows.concat())).expect("a log");
    let found: Vec<(Caveat, u64)> = log.caveats.all().collect();
    let wanted = [
        (Caveat::Unreadable, 1),
        (Caveat::CutOff, 1),
        (Caveat::StillWaiting, 8),
        (Caveat::NeverStarted, 1),
        (Caveat::KeptBack, 2),
        (Caveat::Later, 1),
        (Caveat::Unfinished, 1),
        (Caveat::StartedAgain, 1),
        (Caveat::Interrupted, 1),
    ];
    assert_eq!(found, wanted);
    assert_eq!(log.caveats.reasons(), [("QOSMaxJobsPerUserLimit", 1), ("ReqNodeNotAvail", 1)]);
    assert_eq!(log.caveats.unread(), Some((10, "Submit is \"soon\"")));
}

#[test]
fn concatenated_logs_keep_the_latest_row_of_each_job() {
    let one = row("1", "RUNNING", ["08:00", "08:00", "08:00", "Unknown"], "None");
    let waits = row("2", "PENDING", ["08:00", "08:00", "Unknown", "Unknown"], "None");
    let ended = row("1", "COMPLETED", ["08:00", "08:00", "08:00", "09:00"], "None");
    let ran = row("2", "COMPLETED", ["08:00", "08:00", "09:00", "09:30"], "None");
    let log = read("days.txt", &[HEAD, &one, &waits, HEAD, &ended, &ran].concat()).expect("a log");
    assert!(log.jobs.iter().map(|job| job.end_s.is_some()).eq([true, true]), "{:?}", log.jobs);
    assert_eq!(log.caveats.all().count(), 0, "{:?}", log.caveats);
}

#[test]
fn an_invalid_sacct_log_is_rejected_with_the_reason() {
    let refused = |text: &str| read("month.txt", text).expect_err(text);
    for (text, what) in [
        ("", "has no header with JobID"),
        ("17|ann|COMPLETED\n", "has no header with JobID"),
        ("{\"jobs\": []}", "was made with --json"),
        (&HEAD.replace("Timelimit|", ""), "has no column Timelimit"),
        (HEAD, "has no job that ran"),
        (&format!("{HEAD}17|ann\n"), "line 2: 2 fields, the header has 11"),
        (&format!("{HEAD}{}", row("1", "COMPLETED", ["tomorrow", "", "", ""], "")), "line 2: Submit is \"tomorrow\""),
    ] {
        let error = refused(text);
        assert!(error.what.contains(what) && error.remedy == Remedy::Log, "{error:?}");
    }
}

#[test]
fn a_log_without_resources_is_refused() {
    let log = format!("{HEAD}{}", row("1", "COMPLETED", ["09:00", "09:00", "09:00", "10:00"], ""));
    for resources in ["", "billing=1,node=1"] {
        let log = log.replace("cpu=4,gres/gpu=1,node=1", resources);
        for nodes in [None, Some(("nodes.txt", "NodeName=n1 CPUTot=8 State=IDLE\n"))] {
            let error = compare(("month.txt", &log), nodes).expect_err(resources);
            assert!(error.what.contains("column AllocTRES") && error.remedy == Remedy::Log, "{error:?}");
        }
    }
}
