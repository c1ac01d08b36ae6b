//! Parses an `sacct -P` log into job records and caveats.

use std::collections::BTreeMap;

use super::fields::{self, JobId, Limit, Part, RowId, Time, Tres};
use super::rows::{Column, Header, Row};
use crate::interner::Interner;
use crate::resources::{MILLI_PER_GPU, Request, UNBOUNDED};
use crate::slurm::caveats::{Caveat, Caveats};
use crate::slurm::error::{InputError, MAX_JOBS, MAX_MACHINES};

/// Maximum number of lines searched for the header, since other text may precede it.
const MAX_PREAMBLE_LINES: usize = 50;

/// Prefixes of the Slurm reasons that block a job even though nodes are free.
const BLOCKING_REASONS: [&str; 8] =
    ["Assoc", "QOS", "JobArrayTaskLimit", "Partition", "Licenses", "Reservation", "ReqNodeNotAvail", "BurstBuffer"];

/// One attempt of a job. Names are numbers in the lists of `Log`, times are seconds on the log's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JobRecord {
    pub id: JobId,
    pub user: u32,
    pub account: u32,
    pub partition: u32,
    pub qos: u32,
    /// From then on Slurm would have started it on free nodes.
    pub since_s: u64,
    pub start_s: u64,
    /// `None`: it still ran when the log was made.
    pub end_s: Option<u64>,
    /// `None`: there is none, or it is unknown.
    pub limit_s: Option<u64>,
    pub gpus: u32,
    /// What it had on each of its nodes.
    pub part: Request,
    pub nodes: u32,
    /// The requested and the allocated GPU type.
    pub requested_type: u32,
    pub got_type: u32,
    pub constraint: u32,
    /// The place of its nodes in `Log::lists`.
    pub list: u32,
    /// What blocked the job other than busy machines, as an index into `Log::reasons`.
    pub kept_back: Option<u32>,
    /// Its run time is a useful predictor for its user's next jobs.
    pub predicts_runtime: bool,
    came_later: bool,
    was_interrupted: bool,
    has_shares: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    /// In arrival order.
    pub jobs: Vec<JobRecord>,
    pub users: Interner,
    pub accounts: Interner,
    pub partitions: Interner,
    pub qos: Interner,
    pub gpu_types: Interner,
    pub constraints: Interner,
    pub nodes: Interner,
    /// The jobs' node lists, deduplicated.
    pub lists: Vec<Vec<u32>>,
    pub caveats: Caveats,
    /// The last submission, and the latest time in the log.
    pub last_submit_s: u64,
    pub last_s: u64,
    reasons: Interner,
    list_of: BTreeMap<String, u32>,
    /// The records that never started, each with its job count and submission time.
    unstarted: BTreeMap<JobId, (Caveat, u64, u64)>,
    /// By how much the log's clock is ahead of UTC, if the log has zones.
    ahead_s: Option<i64>,
}

/// `None` stands for a time that has not come.
struct Times {
    submit_s: Option<u64>,
    eligible_s: Option<u64>,
    start_s: Option<u64>,
    end_s: Option<u64>,
}

/// Reads a log; `file` names it in errors.
pub(crate) fn read(file: &str, text: &str) -> Result<Log, InputError> {
    if text.trim_start().starts_with('{') {
        return Err(InputError::in_log(format!("{file} was made with --json")));
    }
    // Old systems end lines with a carriage return alone.
    let end = if text.contains('\n') { '\n' } else { '\r' };
    let mut lines = text.split(end).enumerate().filter(|(_, line)| !line.trim().is_empty()).peekable();
    let Some(mut head) = lines.by_ref().take(MAX_PREAMBLE_LINES).find_map(|(_, line)| Header::find(line)) else {
        return Err(InputError::in_log(format!("{file} has no header with JobID: run sacct without -n")));
    };
    head.check(file)?;
    let mut log = Log::default();
    let mut cells = Vec::new();
    while let Some((at, line)) = lines.next() {
        if log.jobs.len() > MAX_JOBS {
            let what = format!("{file} has more than {} million jobs that ran", MAX_JOBS / 1_000_000);
            return Err(InputError::in_log(what));
        }
        head.split(line.trim_end_matches('\r'), &mut cells);
        let Err(why) = head.row(&cells).and_then(|row| log.enter(&row)) else { continue };
        if let Some(next) = Header::find(line) {
            // Another header: several logs were concatenated.
            next.check(file)?;
            head = next;
        } else if lines.peek().is_none() && !text.ends_with(['\n', '\r']) {
            log.caveats.add(Caveat::CutOff, 1);
        } else {
            log.caveats.add_unread(at + 1, why);
        }
    }
    log.check(file)?;
    log.settle();
    Ok(log)
}

impl Log {
    fn check(&self, file: &str) -> Result<(), InputError> {
        if self.nodes.names.len() > MAX_MACHINES {
            return Err(InputError::in_log(format!("{file} names more than {MAX_MACHINES} machines")));
        }
        match self.caveats.unread() {
            Some((line, why)) if self.jobs.is_empty() => Err(InputError::in_log(format!("{file}, line {line}: {why}"))),
            _ if self.jobs.is_empty() => Err(InputError::in_log(format!("{file} has no job that ran"))),
            _ => Ok(()),
        }
    }

    /// Adds a row, or says why it can't be parsed.
    fn enter(&mut self, row: &Row<'_, '_>) -> Result<(), String> {
        let id = read_cell(row, Column::Job, fields::row_id)?;
        if id == RowId::Step {
            return Ok(());
        }
        let times = self.times(row)?;
        self.last_submit_s = self.last_submit_s.max(times.submit_s.unwrap_or(0));
        // Early versions give a job that was cancelled in the queue a start, and nothing else.
        let has_run = !row.get(Column::Allocated).is_empty() || times.start_s != times.end_s;
        match (id, times.start_s.filter(|_| has_run)) {
            (RowId::Job(id), Some(start_s)) => self.enter_job(row, id, &times, start_s)?,
            (RowId::Job(id), None) => self.enter_unstarted(row, id, 1, &times),
            (RowId::Tasks { array, count }, _) => {
                self.enter_unstarted(row, JobId { job: array, part: Part::Whole }, count, &times);
            }
            (RowId::Step, _) => {}
        }
        Ok(())
    }

    fn enter_unstarted(&mut self, row: &Row<'_, '_>, id: JobId, jobs: u64, times: &Times) {
        let is_waiting = is_one_of(row.get(Column::State), &["PENDING", "REQUEUE"]);
        let caveat = if is_waiting { Caveat::StillWaiting } else { Caveat::NeverStarted };
        self.unstarted.insert(id, (caveat, jobs, times.submit_s.unwrap_or(0)));
    }

    fn enter_job(&mut self, row: &Row<'_, '_>, id: JobId, times: &Times, start_s: u64) -> Result<(), String> {
        let requested = read_cell(row, Column::Requested, fields::tres)?;
        let got = read_cell(row, Column::Allocated, fields::tres)?;
        let limit_s = match read_cell(row, Column::Limit, fields::limit)? {
            Limit::Seconds(seconds) => Some(seconds),
            Limit::Open => None,
        };
        let list = self.list(row.get(Column::Machines))?;
        let has = if got.cpus + got.gpus > 0 { got } else { requested };
        let nodes = has.nodes.max(self.lists[list as usize].len() as u64).clamp(1, MAX_MACHINES as u64);
        // While it ran, clocks were set back by an hour.
        let end_s = times.end_s.map(|end_s| if end_s < start_s { (end_s + 3_600).max(start_s) } else { end_s });
        let since_s = times.eligible_s.or(times.submit_s).unwrap_or(start_s).min(start_s);
        self.last_s = self.last_s.max(end_s.unwrap_or(start_s));
        let state = row.get(Column::State);
        self.jobs.push(JobRecord {
            id,
            user: self.users.intern(row.get(Column::User)),
            account: self.accounts.intern(row.get(Column::Account)),
            partition: self.partitions.intern(row.get(Column::Partition)),
            qos: self.qos.intern(row.get(Column::Qos)),
            since_s,
            start_s,
            end_s,
            limit_s,
            gpus: has.gpus.min(u64::from(UNBOUNDED)) as u32,
            part: part_of(&has, nodes),
            nodes: nodes as u32,
            requested_type: self.gpu_types.intern(requested.gpu_type),
            got_type: self.gpu_types.intern(got.gpu_type),
            constraint: self.constraints.intern(row.get(Column::Constraints)),
            list,
            kept_back: kept_back_by(row).map(|reason| self.reasons.intern(reason)),
            predicts_runtime: is_one_of(state, &["COMPLETED", "TIMEOUT", "CANCELLED"]),
            came_later: times.submit_s.is_some_and(|submit_s| submit_s < since_s),
            was_interrupted: is_one_of(state, &["NODE_FAIL", "PREEMPTED", "BOOT_FAIL"]),
            has_shares: has.has_shares && has.gpus == 0,
        });
        Ok(())
    }

    fn times(&mut self, row: &Row<'_, '_>) -> Result<Times, String> {
        let [submit_s, eligible_s, start_s, end_s] =
            [Column::Submit, Column::Eligible, Column::Start, Column::End].map(|column| self.time(row, column));
        Ok(Times { submit_s: submit_s?, eligible_s: eligible_s?, start_s: start_s?, end_s: end_s? })
    }

    /// Seconds on the log's clock.
    fn time(&mut self, row: &Row<'_, '_>, column: Column) -> Result<Option<u64>, String> {
        let seconds = match read_cell(row, column, fields::time)? {
            Time::Never => return Ok(None),
            Time::At(seconds, None) => seconds,
            Time::At(seconds, Some(ahead_s)) => seconds - ahead_s + *self.ahead_s.get_or_insert(ahead_s),
        };
        Ok(u64::try_from(seconds).ok())
    }

    /// The place of these nodes in `lists`.
    fn list(&mut self, text: &str) -> Result<u32, String> {
        if let Some(known) = self.list_of.get(text) {
            return Ok(*known);
        }
        let names =
            if text == "None assigned" { Some(Vec::new()) } else { vocabulary::hostlist::expand(text, MAX_MACHINES) };
        let names = names.ok_or_else(|| format!("NodeList is {text:?}"))?;
        let place = self.lists.len() as u32;
        self.lists.push(names.iter().map(|name| self.nodes.intern(name)).collect());
        self.list_of.insert(text.to_owned(), place);
        Ok(place)
    }

    /// Drops duplicate rows of an attempt, counts caveats, and sorts the jobs.
    fn settle(&mut self) {
        self.jobs.sort_by_key(|job| (job.id, job.start_s, job.end_s.is_none()));
        self.jobs.dedup_by_key(|job| (job.id, job.start_s));
        let again = self.jobs.windows(2).filter(|pair| pair[0].id == pair[1].id).count();
        self.caveats.add(Caveat::StartedAgain, again as u64);
        for job in &self.jobs {
            job.caveats().for_each(|caveat| self.caveats.add(caveat, 1));
            if let Some(reason) = job.kept_back {
                self.caveats.add_kept_back(self.reasons.name(reason));
            }
        }
        // In concatenated logs, an early one may show a job as pending that ran later.
        for (id, (caveat, jobs, submit_s)) in std::mem::take(&mut self.unstarted) {
            let behind = self.jobs.partition_point(|job| (job.id, job.start_s) < (id, submit_s));
            if self.jobs.get(behind).is_none_or(|job| job.id != id) {
                self.caveats.add(caveat, jobs);
            }
        }
        self.jobs.sort_by_key(|job| (job.since_s, job.id));
    }
}

impl JobRecord {
    fn caveats(&self) -> impl Iterator<Item = Caveat> {
        let all = [
            (Caveat::Later, self.came_later && self.kept_back.is_none()),
            (Caveat::Unfinished, self.end_s.is_none()),
            (Caveat::NoLimit, self.limit_s.is_none()),
            (Caveat::Interrupted, self.was_interrupted),
            (Caveat::Components, matches!(self.id.part, Part::Component(_))),
            (Caveat::Shares, self.has_shares),
        ];
        all.into_iter().filter(|(_, is_so)| *is_so).map(|(caveat, _)| caveat)
    }
}

/// Parses a cell. The error names the column and its content.
fn read_cell<'a, T>(row: &Row<'_, 'a>, column: Column, read: fn(&'a str) -> Option<T>) -> Result<T, String> {
    let text = row.get(column);
    read(text).ok_or_else(|| format!("{} is {text:?}", column.name()))
}

fn is_one_of(state: &str, words: &[&str]) -> bool {
    words.iter().any(|word| state.starts_with(word))
}

/// What kept the job waiting while nodes may have been free.
fn kept_back_by<'a>(row: &Row<'_, 'a>) -> Option<&'a str> {
    let reason = row.get(Column::Reason);
    match is_one_of(reason, &BLOCKING_REASONS) {
        // Slurm lists nodes behind a comma.
        true => reason.split(',').next(),
        false => Some("Reservation").filter(|_| !row.get(Column::Reservation).is_empty()),
    }
}

/// An equal part for each node, rounded up.
fn part_of(has: &Tres<'_>, nodes: u64) -> Request {
    let each = |value: u64| value.div_ceil(nodes).min(u64::from(UNBOUNDED)) as u32;
    Request {
        gpus: each(has.gpus),
        milli: MILLI_PER_GPU,
        cpus: each(has.cpus * 1_000),
        mem_mib: each(has.mem_mib),
        types: 0,
    }
}
