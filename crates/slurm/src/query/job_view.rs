//! A job as the Slurm commands show it.

use std::collections::HashMap;

use api_model::view::{self, Clock, Ran};
use client::array::{all_indexes, never_started, nth_of, unheld};
use client::job_sources::slurm_site::SiteSettings;
use client::output::humanize::{numbered, parent};
use job_runtime::output_pattern::expand_pattern;
use job_runtime::slurm_env::hostlist;
use nix::unistd::{Group, User};
use proto::gpu_share::MILLI_PER_GPU;
use proto::v1;
use vocabulary::Verdict;

use super::labels;
use super::resources::Resources;
use super::states::{State, reason};
use crate::error::SlurmError;
use crate::options::getopt::Line;

/// The QOS of a job without a priority class, and the account of one without a tenant.
pub const NORMAL: &str = "normal";
pub const DEFAULT: &str = "default";
/// The placeholder for a missing value.
pub const NULL: &str = "(null)";
/// The ID of a user or group that this host does not know. 0 would be root.
pub const NOBODY: u32 = 65_534;
/// Slurm's index where there is no single task of an array.
const NO_INDEX: u32 = u32::MAX - 1;
/// Default memory per process in a job without GPUs.
const DEFAULT_MEM_MIB: u64 = 1_024;

#[derive(Clone, Debug, Default)]
pub struct SlurmJob {
    pub job: v1::Job,
    pub spec: v1::JobSpec,
    pub shape: v1::Shape,
    /// The command, its files and how it is run. `None` in a row of a brief listing, which does not tell.
    pub body: Option<v1::Body>,
    pub gpus: u32,
    /// The row stands for these tasks of an array, which have not started.
    pub tasks: Vec<v1::IndexRange>,
    /// Whether `tasks` will never start.
    pub are_over: bool,
    /// The array of which this is the last task.
    pub closes: Option<u64>,
    pub ran: Option<Ran>,
    /// Dates earlier attempts if the newest has not started.
    pub clock: Option<Clock>,
    pub now_ms: i64,
    /// For an earlier attempt's row, that attempt's final state.
    pub was: Option<State>,
    pub unit: Unit,
    /// The cores and MiB that a finished job was granted, if its request leaves them open.
    pub had: Option<(u32, u64)>,
    /// The same for each attempt that is over.
    pub attempts_had: Vec<Option<(u32, u64)>>,
    /// For an earlier attempt's row, the end of the attempt before it; 0 = none.
    pub previous_end_ms: i64,
    /// The highest exit of its srun steps, if their records were read.
    pub highest_step_exit: Option<v1::Exit>,
}

/// In which unit sizes are shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Unit {
    /// The largest that leaves a whole number, up to G.
    #[default]
    Fitting,
    /// The unit in which Slurm stores the value.
    Kept,
    /// An index into `UNITS`.
    Named(usize),
}

const UNITS: [&str; 5] = ["K", "M", "G", "T", "P"];

impl Unit {
    /// By `--units` and `--noconvert`.
    pub fn from_options(line: &Line) -> Result<Self, SlurmError> {
        let Some(named) = line.value("units") else {
            return Ok(if line.has("noconvert") { Self::Kept } else { Self::Fitting });
        };
        let at = UNITS.iter().position(|unit| unit.eq_ignore_ascii_case(named));
        at.map(Self::Named)
            .ok_or_else(|| SlurmError::new(format!("Invalid unit type '{named}'. Possible options are 'KMGTP'")))
    }

    /// `64G`, `1500M`, `1.46G`.
    pub fn size(self, mib: u64) -> String {
        match self {
            Self::Fitting if mib > 0 && mib.is_multiple_of(1_024) => format!("{}G", mib / 1_024),
            Self::Fitting | Self::Kept => format!("{mib}M"),
            Self::Named(at) => {
                let (kib, each) = (mib.saturating_mul(1_024), 1 << (10 * at));
                let digits = if kib.is_multiple_of(each) { 0 } else { 2 };
                format!("{:.digits$}{}", kib as f64 / each as f64, UNITS[at])
            }
        }
    }

    /// The same for memory that was measured, which Slurm keeps in K.
    pub fn used(self, mib: u64) -> String {
        if matches!(self, Self::Named(_)) { self.size(mib) } else { Self::Named(0).size(mib) }
    }
}

impl SlurmJob {
    /// A job's rows. An array has one for its tasks that wait, one for those that are held, and one for those that never
    /// started; each other task is a job with its own.
    pub fn rows(job: v1::Job, ran: Option<Ran>, now_ms: i64) -> Vec<Self> {
        if job.spec.as_ref().is_none_or(|spec| spec.array.is_none()) {
            return vec![Self::new(job, ran, now_ms)];
        }
        let parts =
            [(unheld(&job), false, false), (job.held_indexes.clone(), true, false), (never_started(&job), false, true)];
        let row = |(tasks, are_held, are_over)| {
            let mut row = Self { tasks, are_over, ..Self::new(job.clone(), None, now_ms) };
            if are_held {
                (row.job.reason_code, row.job.latest_start_unix_ms, row.spec.hold) = ("HELD".to_owned(), 0, true);
            }
            row
        };
        parts.into_iter().filter(|(tasks, ..)| !tasks.is_empty()).map(row).collect()
    }

    fn new(mut job: v1::Job, ran: Option<Ran>, now_ms: i64) -> Self {
        let gpus = view::gpus(&job).unwrap_or_default();
        let mut spec = job.spec.take().unwrap_or_default();
        let (shape, body) = (spec.shape.take().unwrap_or_default(), spec.body.take());
        let clock = Clock::at_end(&job);
        let mut row = Self { job, spec, shape, body, gpus, ran, clock, now_ms, ..Self::default() };
        if row.job.attempts.iter().any(|attempt| attempt.cores > 0) {
            row.find_shares(&HashMap::new());
        }
        row
    }

    pub fn state(&self) -> State {
        self.was
            .unwrap_or_else(|| if self.tasks.is_empty() { State::from_job(&self.job) } else { self.state_of_tasks() })
    }

    /// The state that accounting reports.
    pub fn recorded(&self) -> State {
        if self.tasks.is_empty() && self.was.is_none() { State::recorded(&self.job) } else { self.state() }
    }

    fn state_of_tasks(&self) -> State {
        if self.are_over { State::Cancelled } else { State::Pending }
    }

    pub fn reason(&self) -> &'static str {
        let has_failed_parent = self.job.result.as_ref().is_some_and(|result| result.cause == "PARENT");
        match self.state() {
            _ if has_failed_parent => "Dependency",
            State::Pending if !self.job.lost_nodes.is_empty() => "JobHoldMaxRequeue",
            State::Pending
                if self.job.reason_code == "HELD" && self.job.notes.iter().any(|note| note.needs_operator) =>
            {
                "JobHeldAdmin"
            }
            state => reason(state, &self.job),
        }
    }

    /// The details of the reason, as in Slurm's `UnavailableNodes:n1`; empty if it has none.
    pub fn reason_details(&self) -> String {
        let nodes = &self.job.lost_nodes;
        if nodes.is_empty() { String::new() } else { format!("LostNodes:{}", nodes.join(",")) }
    }

    /// The reason with its details, in one word for the scripts that split `scontrol`'s output.
    pub fn full_reason(&self) -> String {
        match self.reason_details().as_str() {
            "" => self.reason().to_owned(),
            details => format!("{},{details}", self.reason()),
        }
    }

    pub fn is_held(&self) -> bool {
        self.state() == State::Pending && self.job.reason_code == "HELD"
    }

    /// The account of the job's user on this host.
    pub fn local_user(&self) -> Option<User> {
        User::from_name(&self.job.user).ok()?
    }

    pub fn group_name(&self) -> Option<String> {
        Some(Group::from_gid(self.local_user()?.gid).ok()??.name)
    }

    /// The tasks that the row stands for.
    pub fn each_task(&self) -> impl Iterator<Item = Self> {
        self.tasks.iter().flat_map(|range| range.first..=range.last).map(|index| self.task(index))
    }

    fn task(&self, index: u32) -> Self {
        let mut task = self.clone();
        let ranges = self.spec.array.as_ref().map(|array| array.ranges.as_slice()).unwrap_or_default();
        let nth = nth_of(ranges, index).unwrap_or_default();
        (task.job.array_job_id, task.job.array_index) = (self.job.id, index);
        task.job.id = self.job.id + 1 + u64::from(nth);
        task
    }

    /// Converts a time of the cluster's clock.
    fn unix_ms(&self, clock_ms: u64) -> Option<i64> {
        let Some(ran) = self.ran else { return self.clock.map(|clock| clock.unix_ms_of(clock_ms)) };
        // `ran` is about the newest attempt, and relates the cluster's clock to wall time.
        let newest_ms = if self.job.token == 0 {
            self.job.attempts.last().map_or(0, |it| it.started_clock_ms)
        } else {
            self.job.started_clock_ms
        };
        Some(ran.started_unix_ms.saturating_add_unsigned(clock_ms).saturating_sub_unsigned(newest_ms))
    }

    /// The attempt that the row is about, once it has ended. Those of a job that goes on are earlier ones.
    pub fn ended_attempt(&self) -> Option<&v1::Attempt> {
        self.job.attempts.last().filter(|_| self.job.result.is_some())
    }

    /// The end of the last of these attempts; 0 = none.
    fn end_of(&self, attempts: &[v1::Attempt]) -> i64 {
        attempts.last().and_then(|last| self.unix_ms(last.ended_clock_ms)).unwrap_or(0)
    }

    fn earlier_attempts(&self) -> &[v1::Attempt] {
        let own = usize::from(self.ended_attempt().is_some());
        &self.job.attempts[..self.job.attempts.len() - own]
    }

    /// A row for each earlier attempt.
    pub fn earlier(&self) -> Vec<Self> {
        let attempts = self.earlier_attempts();
        let row = |(at, attempt): (usize, &v1::Attempt)| {
            let run_ms = view::run_ms(attempt);
            let started = self.unix_ms(attempt.started_clock_ms).filter(|_| attempt.started_clock_ms > 0);
            let job = v1::Job {
                attempt: attempt.attempt,
                attempts: vec![attempt.clone()],
                parts: Vec::new(),
                result: Some(v1::Result::default()),
                ended_unix_ms: self.unix_ms(attempt.ended_clock_ms).unwrap_or(0),
                ..self.job.clone()
            };
            let was = match Verdict::parse(&attempt.verdict) {
                Verdict::Lost => State::NodeFail,
                _ if attempt.preemptor_id != 0 => State::Preempted,
                _ => State::Requeued,
            };
            let ran = started.map(|started_unix_ms| Ran { started_unix_ms, run_ms });
            let gpus = view::granted_milli(&job).map_or(self.gpus, |milli| milli.div_ceil(MILLI_PER_GPU));
            let (had, previous_end_ms) = (self.attempts_had.get(at).copied().flatten(), self.end_of(&attempts[..at]));
            Self { job, gpus, ran, was: Some(was), had, previous_end_ms, ..self.clone() }
        };
        attempts.iter().enumerate().map(row).collect()
    }

    /// Whether it had the state during this interval, in Unix ms. A final state counts at the job's end.
    pub fn had_state(&self, state: State, from_ms: i64, to_ms: i64) -> bool {
        let [started, ended] = [self.started_ms(), self.ended_ms()].map(|ms| (ms > 0).then_some(ms));
        let (since, until) = match state {
            State::Pending => (Some(self.job.submitted_unix_ms), started.or(ended)),
            State::Running if started.is_some() => {
                (started, ended.and(self.ran).map(|ran| ran.started_unix_ms + ran.run_ms))
            }
            _ => ((state == self.recorded()).then_some(ended.unwrap_or(self.now_ms)), ended),
        };
        since.is_some_and(|ms| ms <= to_ms) && until.is_none_or(|ms| ms >= from_ms)
    }

    /// Clips the run to this interval, in Unix ms.
    pub fn truncate(&mut self, from_ms: i64, to_ms: i64) {
        let Some(ran) = &mut self.ran else { return };
        let ended_ms = ran.started_unix_ms + ran.run_ms;
        ran.started_unix_ms = ran.started_unix_ms.max(from_ms).min(to_ms);
        ran.run_ms = (ended_ms.min(to_ms) - ran.started_unix_ms).max(0);
        if ended_ms > to_ms {
            self.job.ended_unix_ms = to_ms;
        }
    }

    /// `17`, of a task `17_5`, and of tasks that have not started `17_[8-99%4]`.
    pub fn id(&self) -> String {
        match (self.job.array_job_id, self.tasks.is_empty()) {
            (0, true) => self.job.id.to_string(),
            (0, false) => format!("{}_[{}]", self.job.id, self.indexes()),
            (array, _) => format!("{array}_{}", self.job.array_index),
        }
    }

    /// The job's number in the accounting, where the last task of an array has that of the array. Some clients look for it
    /// alone.
    pub fn raw_id(&self) -> u64 {
        self.closes.unwrap_or(self.job.id)
    }

    /// The array's id, or the job's own.
    pub fn base_id(&self) -> u64 {
        if self.job.array_job_id == 0 { self.job.id } else { self.job.array_job_id }
    }

    /// The indexes of the tasks that the row is about, if it is about some.
    pub fn indexes(&self) -> String {
        let throttle = self.spec.array.as_ref().map_or(0, |array| array.throttle);
        match (self.job.array_job_id, self.tasks.is_empty()) {
            (0, true) => String::new(),
            (0, false) if throttle > 0 && !self.are_over => format!("{}%{throttle}", all_indexes(&self.tasks)),
            (0, false) => all_indexes(&self.tasks),
            _ => self.job.array_index.to_string(),
        }
    }

    /// The array that the row belongs to.
    pub fn array_id(&self) -> Option<u64> {
        (self.job.array_job_id != 0 || !self.tasks.is_empty()).then(|| self.base_id())
    }

    /// The index of a row that stands for one task.
    pub fn task_index(&self) -> Option<u32> {
        (self.job.array_job_id != 0).then_some(self.job.array_index)
    }

    /// The indexes of a row that stands for the unstarted tasks of an array. Otherwise empty.
    pub fn unstarted_indexes(&self) -> String {
        if self.job.array_job_id == 0 { self.indexes() } else { String::new() }
    }

    pub fn partition(&self) -> String {
        let in_use = &self.job.partitions_in_use;
        if in_use.is_empty() { self.spec.listed_partitions().join(",") } else { in_use.join(",") }
    }

    pub fn account(&self) -> String {
        or(&self.spec.tenant, DEFAULT)
    }

    pub fn qos(&self) -> String {
        or(&self.spec.priority_class, NORMAL)
    }

    pub fn comment(&self) -> String {
        labels::comment(&self.spec.labels)
    }

    /// The nodes of the attempt that runs, or ran last.
    pub fn nodes(&self) -> Vec<&str> {
        match self.ended_attempt() {
            Some(last) if self.job.parts.is_empty() => last.nodes.iter().map(String::as_str).collect(),
            _ => self.job.parts.iter().map(|part| part.node.as_str()).collect(),
        }
    }

    pub fn node_list(&self) -> String {
        hostlist(self.nodes())
    }

    /// The nodes that the job has or had, else those that it asks for.
    pub fn node_count(&self) -> u32 {
        match self.nodes().len() {
            0 => self.shape.nodes.max(1),
            has => has as u32,
        }
    }

    pub fn cpus(&self) -> u32 {
        let has: u32 = self.job.parts.iter().map(|part| part.cores).sum();
        let requested = self.shape.cores_per_rank.max(1) * self.ranks() * self.node_count();
        let had = self.had.filter(|_| self.shape.cores_per_rank == 0 || self.shape.whole_nodes).map(|(cores, _)| cores);
        if has > 0 { has } else { had.unwrap_or(requested) }
    }

    /// Whether a finished attempt got cores or memory in proportion to its GPUs, and its record lacks the amounts, as
    /// those that early releases stored do.
    pub fn had_a_share(&self) -> bool {
        let is_open = self.shape.cores_per_rank == 0 || self.shape.mem_mib_per_rank == 0;
        self.job.attempts.iter().any(|attempt| attempt.cores == 0) && self.gpus > 0 && is_open
    }

    /// Reads what each attempt was granted. Computes unrecorded shares from the nodes' current sizes.
    pub fn find_shares(&mut self, nodes: &HashMap<String, v1::Node>) {
        let granted = |attempt: &v1::Attempt| match attempt.cores {
            0 => self.share_of(attempt, nodes),
            cores => Some((cores, attempt.mem_mib)),
        };
        self.attempts_had = self.job.attempts.iter().map(granted).collect();
        self.had = self.attempts_had.last().copied().flatten().filter(|_| self.job.result.is_some());
    }

    fn share_of(&self, attempt: &v1::Attempt, nodes: &HashMap<String, v1::Node>) -> Option<(u32, u64)> {
        let milli = [attempt.gpu_milli, self.shape.gpu_share_milli].into_iter().find(|milli| *milli > 0);
        let milli = milli.unwrap_or(self.gpus * MILLI_PER_GPU).checked_div(attempt.nodes.len() as u32)?;
        attempt.nodes.iter().try_fold((0, 0), |(cores, mem_mib), name| {
            let node = nodes.get(name)?;
            let all = u32::try_from(node.gpus.len()).ok().filter(|all| *all > 0)? * MILLI_PER_GPU;
            Some((
                cores + (node.cores * milli / all).max(1),
                mem_mib + node.mem_mib * u64::from(milli) / u64::from(all),
            ))
        })
    }

    fn ranks(&self) -> u32 {
        self.shape.ranks_per_node.max(1)
    }

    /// On all nodes. A job from sbatch has one rank on each.
    pub fn rank_count(&self) -> u32 {
        self.ranks() * self.node_count()
    }

    /// The least memory on one of its nodes; 0 = not known before the job starts.
    pub fn node_mem_mib(&self) -> u64 {
        let has = self.job.parts.iter().map(|part| part.mem_mib).min().unwrap_or(0);
        let each = if self.gpus == 0 && self.shape.mem_mib_per_rank == 0 && !self.shape.whole_nodes {
            DEFAULT_MEM_MIB
        } else {
            self.shape.mem_mib_per_rank
        };
        match (has, each) {
            (0, 0) => self.had.map_or(0, |(_, mem_mib)| mem_mib / u64::from(self.node_count())),
            (0, each) => each * u64::from(self.ranks()),
            (has, _) => has,
        }
    }

    /// The number of tasks that the job was submitted with.
    pub fn ntasks(&self) -> u32 {
        let labelled = self.spec.labels.get(labels::TASKS).and_then(|tasks| tasks.parse().ok());
        labelled.unwrap_or_else(|| self.rank_count())
    }

    /// The most tasks on one node.
    pub fn tasks_per_node(&self) -> u32 {
        self.ntasks().div_ceil(self.node_count())
    }

    pub fn cpus_of_task(&self) -> u32 {
        (self.shape.cores_per_rank * self.ranks() * self.node_count() / self.ntasks().max(1)).max(1)
    }

    /// Memory on all nodes.
    pub fn mem_mib(&self) -> u64 {
        // The nodes of a gang may have different amounts.
        let has: u64 = self.job.parts.iter().map(|part| part.mem_mib).sum();
        if has > 0 { has } else { self.node_mem_mib() * u64::from(self.node_count()) }
    }

    pub fn tres(&self) -> String {
        Resources::of_job(self).render(self.unit)
    }

    pub fn requested_tres(&self) -> String {
        Resources::requested(self).render(self.unit)
    }

    /// Empty unless the job has or had nodes.
    pub fn allocated_tres(&self) -> String {
        Resources::allocated(self).map(|resources| resources.render(self.unit)).unwrap_or_default()
    }

    /// Its GPUs, or its share of one in shards, rounded up.
    pub fn gres(&self) -> (&'static str, u32) {
        if !self.shape.is_gpu_share() {
            return ("gpu", self.gpus);
        }
        let milli = view::granted_milli(&self.job).unwrap_or(self.shape.gpu_share_milli);
        ("shard", (milli * SiteSettings::shards_per_gpu().unwrap_or(1)).div_ceil(MILLI_PER_GPU).max(1))
    }

    /// `gres/gpu:2`; empty without GPUs, and until the cluster has chosen how many nodes they are on.
    pub fn gres_of_node(&self) -> String {
        let (gres, count) = self.gres();
        let is_undecided = self.shape.nodes == 0 && self.nodes().is_empty() && count > 1;
        let gpus = count / self.node_count().max(1);
        if gpus == 0 || is_undecided { String::new() } else { format!("gres/{gres}:{gpus}") }
    }

    /// The same for a job that requested a total of GPUs, on any number of nodes.
    pub fn gres_of_job(&self) -> String {
        let Resources { gres, gres_count, .. } = Resources::requested(self);
        if gres_count == 0 || self.shape.nodes > 0 { String::new() } else { format!("gres/{gres}:{gres_count}") }
    }

    /// 1 if the job asked for nodes under one switch, else 0.
    pub fn switches(&self) -> u8 {
        self.shape.topology.starts_with("switch").into()
    }

    /// How often the job went back to the queue.
    pub fn restarts(&self) -> u32 {
        match self.job.attempts.last() {
            Some(last) if self.state() == State::Pending => last.attempt,
            _ => self.job.attempt.saturating_sub(1),
        }
    }

    pub fn run_s(&self) -> i64 {
        self.ran.filter(|_| self.state() != State::Pending).map_or(0, |ran| ran.run_ms / 1_000)
    }

    /// 0 = it has not started.
    pub fn started_ms(&self) -> i64 {
        self.ran.filter(|_| self.state() != State::Pending).map_or(0, |ran| ran.started_unix_ms)
    }

    /// The start, or for a pending job the latest possible one, or else its `--begin`. 0 = unknown.
    pub fn starts_ms(&self) -> i64 {
        let is_deferred = self.state() == State::Pending && self.spec.begin_unix_ms > self.now_ms;
        let begin_ms = if is_deferred { self.spec.begin_unix_ms } else { 0 };
        if self.started_ms() > 0 { self.started_ms() } else { self.job.latest_start_unix_ms.max(begin_ms) }
    }

    /// Since when the attempt could have started. 0 = unknown: the job is held, or waited for others until a time that is
    /// not recorded.
    pub fn eligible_ms(&self) -> i64 {
        let requeued_ms = self.previous_end_ms.max(self.end_of(self.earlier_attempts()));
        if self.is_held() || requeued_ms == 0 && !self.spec.after.is_empty() {
            return 0;
        }
        self.job.submitted_unix_ms.max(self.spec.begin_unix_ms).max(requeued_ms)
    }

    /// The seconds from `since_ms` until the job started, or else ended, or else now.
    pub fn waited_s(&self, since_ms: i64) -> i64 {
        let until_ms = [self.started_ms(), self.ended_ms()].into_iter().find(|ms| *ms > 0).unwrap_or(self.now_ms);
        (until_ms - since_ms).max(0) / 1_000
    }

    /// The end that accounting reports. A cancelled job has one, which advances during its grace period.
    pub fn recorded_end_ms(&self) -> i64 {
        let is_ending = self.state() == State::Completing && self.recorded().has_ended();
        if is_ending { self.now_ms } else { self.ended_ms() }
    }

    /// 0 = no limit.
    pub fn limit_s(&self) -> i64 {
        i64::try_from(self.spec.limit_ms / 1_000).unwrap_or(i64::MAX)
    }

    /// The end of an ended job.
    pub fn ended_ms(&self) -> i64 {
        self.job.ended_unix_ms
    }

    /// The end time or, for a running job with a time limit, the latest possible one.
    pub fn ends_ms(&self) -> i64 {
        match (self.ended_ms(), self.started_ms(), self.limit_s()) {
            (0, 0, _) | (0, _, 0) => 0,
            (0, started_ms, limit_s) => started_ms.saturating_add(limit_s.saturating_mul(1_000)),
            (ended_ms, ..) => ended_ms,
        }
    }

    pub fn exit_code(&self) -> String {
        exit_code(self.exit())
    }

    /// The highest exit of its srun steps; `None` = not known.
    pub fn derived_exit(&self) -> Option<v1::Exit> {
        if self.started_ms() == 0 { Some(v1::Exit::default()) } else { self.highest_step_exit }
    }

    /// The exit that Slurm would report.
    pub fn exit(&self) -> v1::Exit {
        let exit = self.job.result.as_ref().filter(|result| result.has_exit).and_then(|result| result.exit.as_ref());
        let (code, signal) = match (self.state(), exit) {
            (State::OutOfMemory, _) => (0, 125),
            (State::Failed | State::NodeFail, Some(exit)) if exit.signal > 0 => (0, exit.signal),
            (State::Failed | State::NodeFail, Some(exit)) => (exit.code, 0),
            // It could not start. Programs take 0:0 for success.
            (State::Failed, None) => (1, 0),
            _ => (0, 0),
        };
        v1::Exit { code, signal }
    }

    /// The command of the job, with its script's name.
    pub fn command(&self) -> String {
        self.body.as_ref().map(|body| body.argv.join(" ")).unwrap_or_default()
    }

    pub fn work_dir(&self) -> String {
        self.body.as_ref().map(|body| body.cwd.clone()).unwrap_or_default()
    }

    /// The file that takes the output, where the job has one. `stderr`: that of errors.
    pub fn output(&self, stderr: bool) -> String {
        let Some(attached) = self.body.as_ref().and_then(|body| body.attached.as_ref()) else { return String::new() };
        let pattern = if stderr && !attached.stderr.is_empty() { &attached.stderr } else { &attached.stdout };
        let value = |letter| {
            Some(match letter {
                'j' | 'J' => self.job.id.to_string(),
                'A' => self.base_id().to_string(),
                'a' if self.job.array_job_id == 0 && !self.tasks.is_empty() => NO_INDEX.to_string(),
                'a' => self.job.array_index.to_string(),
                'N' => self.nodes().first().copied().unwrap_or_default().to_owned(),
                'n' | 't' => "0".to_owned(),
                'x' => self.spec.name.clone(),
                'u' => self.job.user.clone(),
                _ => return None,
            })
        };
        expand_pattern(pattern, value).unwrap_or_default()
    }

    /// `afterok:12,afterany:13`.
    pub fn dependency(&self) -> String {
        self.spec.after.iter().map(parent).collect::<Vec<_>>().join(",")
    }

    /// Licenses and other devices.
    pub fn licenses(&self) -> String {
        numbered(&self.spec.devices).join(",")
    }
}

/// `3:0`, or `0:9` for a signal.
pub fn exit_code(v1::Exit { code, signal }: v1::Exit) -> String {
    format!("{code}:{signal}")
}

/// `gpu:2(IDX:0,3)`, or with a type `gpu:h100:2(IDX:0,3)`. Empty without GPUs.
pub fn gres_of_part(part: &v1::PlacedPart, gpu_type: Option<&String>) -> String {
    let kind = gpu_type.map(|kind| format!("{kind}:")).unwrap_or_default();
    let slots = part.gpu_slots.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    if slots.is_empty() { slots } else { format!("gpu:{kind}{}(IDX:{slots})", part.gpu_slots.len()) }
}

/// The text, or another one where it is empty.
pub fn or(text: &str, none: &str) -> String {
    if text.is_empty() { none.to_owned() } else { text.to_owned() }
}

#[cfg(test)]
mod tests {
    use client::array;

    use super::*;

    fn array_job(progress: v1::ArrayProgress) -> v1::Job {
        let spec = v1::JobSpec { array: array::parse("0-9,20-29%3").ok(), ..Default::default() };
        v1::Job { id: 17, state: "RUNNING".into(), spec: Some(spec), array: Some(progress), ..Default::default() }
    }

    fn rendered_rows(job: v1::Job) -> Vec<String> {
        let row = |seen: SlurmJob| format!("{} {}", seen.id(), seen.recorded().name());
        SlurmJob::rows(job, None, 0).into_iter().map(row).collect()
    }

    #[test]
    fn tasks_that_have_not_started_share_a_row() {
        let progress = v1::ArrayProgress { tasks: 20, left: 12, open: 1, next_index: 8, ..Default::default() };
        let cancelled_indexes = array::parse("2-3").unwrap_or_default().ranges;
        let job = v1::Job { cancelled_indexes, ..array_job(progress) };
        assert_eq!(rendered_rows(job), ["17_[8-9,20-29%3] PENDING", "17_[2-3] CANCELLED"]);
        let cut = v1::ArrayProgress { tasks: 20, never_started: 11, ..Default::default() };
        assert_eq!(rendered_rows(array_job(cut)), ["17_[9,20-29] CANCELLED"]);
        let all = v1::ArrayProgress { tasks: 20, succeeded: 20, ..Default::default() };
        assert_eq!(rendered_rows(array_job(all)), [""; 0], "each task has its own row");
        let task = v1::Job { id: 23, array_job_id: 17, array_index: 5, state: "RUNNING".into(), ..Default::default() };
        assert_eq!(rendered_rows(task), ["17_5 RUNNING"]);
    }

    #[test]
    fn a_row_shows_granted_or_else_requested_resources() {
        let shape =
            v1::Shape { nodes: 2, gpus_per_rank: 4, ranks_per_node: 1, cores_per_rank: 8, ..Default::default() };
        let spec = v1::JobSpec { limit_ms: 3_600_000, shape: Some(shape), ..Default::default() };
        let waits = v1::Job { id: 5, state: "PENDING".into(), spec: Some(spec), ..Default::default() };
        let row = |job: &v1::Job, ran| SlurmJob::rows(job.clone(), ran, 0).remove(0);
        let requested = row(&waits, None);
        assert_eq!(
            (requested.tres().as_str(), requested.node_list().as_str()),
            ("cpu=16,node=2,billing=16,gres/gpu=8", "")
        );
        assert_eq!((requested.gres_of_node().as_str(), requested.ends_ms()), ("gres/gpu:4", 0));
        let part = |node: &str| v1::PlacedPart { node: node.into(), cores: 12, mem_mib: 2_048, ..Default::default() };
        let runs = v1::Job { state: "RUNNING".into(), token: 7, parts: vec![part("n01"), part("n02")], ..waits };
        let has = row(&runs, Some(Ran { started_unix_ms: 1_000_000, run_ms: 65_000 }));
        assert_eq!((has.node_list().as_str(), has.run_s()), ("n[01-02]", 65));
        assert_eq!((has.tres().as_str(), has.ends_ms()), ("cpu=24,mem=4G,node=2,billing=24,gres/gpu=8", 4_600_000));

        let attempts = vec![v1::Attempt { nodes: vec!["n01".into(), "n02".into()], ..Default::default() }];
        let mut ended =
            row(&v1::Job { result: Some(v1::Result::default()), attempts, parts: Vec::new(), ..runs }, None);
        ended.shape.cores_per_rank = 0;
        let node = v1::Node { cores: 64, mem_mib: 8_192, gpus: vec![v1::Gpu::default(); 8], ..Default::default() };
        ended.find_shares(&["n01", "n02"].map(|name| (name.to_owned(), node.clone())).into());
        assert_eq!((ended.had_a_share(), ended.tres().as_str()), (true, "cpu=64,mem=8G,node=2,billing=64,gres/gpu=8"));

        let mut job = v1::Job { spec: Some(ended.spec), ..ended.job };
        job.spec.get_or_insert_default().shape = Some(ended.shape);
        (job.attempts[0].cores, job.attempts[0].mem_mib) = (40, 6_144);
        let recorded = row(&job, None);
        assert_eq!((recorded.had_a_share(), recorded.cpus(), recorded.mem_mib()), (false, 40, 6_144));
    }

    #[test]
    fn earlier_attempts_have_rows_with_their_own_times() {
        let attempt = |verdict: &str, started_clock_ms, ended_clock_ms| v1::Attempt {
            verdict: verdict.into(),
            started_clock_ms,
            ended_clock_ms,
            ..Default::default()
        };
        let attempts = vec![attempt("LOST", 1_000, 3_000), attempt("PREEMPTED", 5_000, 9_000)];
        let job =
            v1::Job { state: "RUNNING".into(), token: 7, started_clock_ms: 10_000, attempts, ..Default::default() };
        let mut runs = SlurmJob::rows(job, Some(Ran { started_unix_ms: 110_000, run_ms: 60_000 }), 0).remove(0);
        let summary = |seen: &SlurmJob| (seen.recorded().name(), seen.started_ms(), seen.run_s(), seen.ended_ms());
        let earlier: Vec<_> = runs.earlier().iter().map(summary).collect();
        assert_eq!(earlier, [("NODE_FAIL", 101_000, 2, 103_000), ("REQUEUED", 105_000, 4, 109_000)]);
        let waits = |seen: &SlurmJob| seen.waited_s(seen.eligible_ms());
        assert_eq!((waits(&runs.earlier()[1]), waits(&runs)), (2, 1), "since the attempt before");
        assert_eq!(runs.ended_attempt(), None, "an earlier attempt's usage is not that of the running one");
        runs.truncate(120_000, 150_000);
        assert_eq!(summary(&runs), ("RUNNING", 120_000, 30, 150_000));

        let result = Some(v1::Result::default());
        let mut job = v1::Job { token: 0, result, ended_clock_ms: 11_000, ended_unix_ms: 111_000, ..runs.job };
        job.attempts.push(attempt("LAUNCH_JOB", 0, 11_000));
        let rows = SlurmJob::rows(job, None, 0).remove(0).earlier();
        assert_eq!(rows.iter().map(summary).collect::<Vec<_>>(), earlier);

        let states = [State::Pending, State::Running, State::NodeFail];
        let had = |from_ms| states.map(|state| rows[0].had_state(state, from_ms, from_ms + 500));
        assert_eq!(had(100_000), [true, false, false]);
        assert_eq!(had(102_000), [false, true, false]);
        assert_eq!(had(102_800), [false, true, true]);
        assert_eq!(had(104_000), [false; 3]);
    }

    #[test]
    fn sizes_are_in_the_requested_unit() {
        let units = [Unit::Fitting, Unit::Kept, Unit::Named(2)];
        assert_eq!(units.map(|unit| unit.size(2_048)), ["2G", "2048M", "2G"]);
        assert_eq!(units.map(|unit| unit.used(1_500)), ["1536000K", "1536000K", "1.46G"]);
    }

    #[test]
    fn output_file_patterns_are_expanded_for_display() {
        let attached = v1::Attached { stdout: "/o/%x-%A_%a".into(), ..Default::default() };
        let job = v1::Job { id: 19, array_job_id: 17, array_index: 1, ..Default::default() };
        let spec = v1::JobSpec { name: "a".into(), ..Default::default() };
        let body = Some(v1::Body { attached: Some(attached), ..Default::default() });
        let seen = SlurmJob { job, spec, body, ..SlurmJob::default() };
        assert_eq!((seen.output(false).as_str(), seen.output(true).as_str()), ("/o/a-17_1", "/o/a-17_1"));
    }
}
