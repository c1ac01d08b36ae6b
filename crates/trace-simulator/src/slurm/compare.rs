//! Replays a log's jobs on its nodes, and compares their waits with the logged ones: by user, by size and overall.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::caveats::{Caveat, Caveats};
use super::inventory::Inventory;
use super::overtaking::{Cause, Overtakes, count_overtakes};
use super::parse::fields::{JobId, Part};
use super::parse::sacct::{JobRecord, Log};
use super::parse::scontrol::Node;
use crate::interner::Interner;
use crate::planner::driver::simulate;
use crate::planner::workload::{Gang, Job, SimulationError, Submission, Workload};
use crate::resources::{Capacity, Request};
use crate::schedule::percentile;

const DAY_S: u64 = 86_400;

/// A job in both schedules. Times are seconds on the log's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComparedJob {
    pub id: JobId,
    /// From this time on, the job waited only for resources.
    pub since_s: u64,
    pub slurm_start_s: u64,
    pub ares_start_s: u64,
    pub runs_s: u64,
    pub gpus: u32,
    pub cpus: u32,
    /// Its waits can be compared.
    pub counts: bool,
    user: u32,
    account: u32,
    partition: u32,
    qos: u32,
}

impl ComparedJob {
    pub fn slurm_wait_s(&self) -> u64 {
        self.slurm_start_s - self.since_s
    }

    pub fn ares_wait_s(&self) -> u64 {
        self.ares_start_s - self.since_s
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupBy {
    All,
    Size,
    User,
    Account,
    Partition,
    Qos,
}

/// Waits of several jobs, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitStats {
    pub median_s: u64,
    /// The 90th percentile.
    pub p90_s: u64,
    pub mean_s: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Gains,
    Loses,
    Equal,
}

/// Jobs that have something in common.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    pub name: String,
    pub jobs: u64,
    /// GPU hours, or CPU hours where there are no GPUs.
    pub hours: f64,
    pub slurm: WaitStats,
    pub ares: WaitStats,
    pub change: Change,
    /// Why a user's jobs fare as they do with Ares; empty for other groups.
    pub why: &'static str,
}

/// Cluster utilization in one schedule.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// GPU hours, or CPU hours where there are no GPUs.
    pub used_hours: f64,
    /// The GPU or CPU hours that were idle while pending jobs requested as many.
    pub idle_hours: f64,
    pub used_percent: f64,
}

#[derive(Clone, Debug)]
pub struct Comparison {
    /// The time that is compared, in seconds on the log's clock.
    pub from_s: u64,
    pub until_s: u64,
    pub nodes: u64,
    pub gpus: u64,
    pub cpus: u64,
    /// The machines come from a node list, not only from the jobs in the log.
    pub is_listed: bool,
    pub jobs: Vec<ComparedJob>,
    pub caveats: Caveats,
    users: Interner,
    accounts: Interner,
    partitions: Interner,
    qos: Interner,
    overtakes: Vec<Overtakes>,
}

/// Job size buckets: the upper bound and the name.
type SizeBuckets = &'static [(u32, &'static str)];
const GPU_BUCKETS: SizeBuckets = &[
    (0, "no GPU"),
    (1, "1 GPU"),
    (4, "2 to 4 GPUs"),
    (8, "5 to 8 GPUs"),
    (32, "9 to 32 GPUs"),
    (128, "33 to 128 GPUs"),
    (u32::MAX, "more than 128 GPUs"),
];
const CPU_BUCKETS: SizeBuckets = &[
    (1, "1 CPU"),
    (8, "2 to 8 CPUs"),
    (32, "9 to 32 CPUs"),
    (128, "33 to 128 CPUs"),
    (512, "129 to 512 CPUs"),
    (u32::MAX, "more than 512 CPUs"),
];

impl Comparison {
    pub(super) fn new(mut log: Log, nodes: Option<&[Node<'_>]>) -> Result<Self, SimulationError> {
        let inventory = Inventory::of(&mut log, nodes.unwrap_or_default());
        let (from_s, until_s) = window(&log);
        let mut records = std::mem::take(&mut log.jobs);
        records.sort_by_key(|record| (submit_s(record, from_s), record.since_s, record.id));
        let mut workload = Workload { nodes: inventory.capacities(), first_cycle_s: from_s, ..Workload::default() };
        let mut node_sets = BTreeMap::new();
        for record in &records {
            let key = (record.partition, record.requested_type, record.constraint);
            let (node_set, is_relaxed) = *node_sets.entry(key).or_insert_with(|| {
                let (machines, is_relaxed) = inventory.eligible_nodes(&log, record);
                (workload.intern_node_set(machines), is_relaxed)
            });
            log.caveats.add(Caveat::Features, u64::from(is_relaxed));
            log.caveats.add(Caveat::Begun, u64::from(record.start_s < from_s));
            workload.jobs.push(simulated_job(&log, record, node_set, (from_s, until_s)));
        }
        let schedule = simulate(&workload, &mut || ())?;
        let no_machine = schedule.outcomes.iter().filter(|outcome| outcome.is_none()).count();
        log.caveats.add(Caveat::NoMachine, no_machine as u64);
        let overtakes = count_overtakes(&workload, &schedule, log.users.names.len());
        let both = records.iter().zip(&workload.jobs).zip(schedule.outcomes);
        let both = both.filter_map(|((record, job), outcome)| Some(compared(record, job, outcome?.start_s, from_s)));
        let capacities = &workload.nodes;
        let sum = |of: fn(&Capacity) -> u32| capacities.iter().map(|capacity| u64::from(of(capacity))).sum::<u64>();
        Ok(Self {
            from_s,
            until_s,
            nodes: capacities.iter().filter(|capacity| capacity.cpus > 0 || capacity.gpus > 0).count() as u64,
            gpus: sum(|capacity| capacity.gpus),
            cpus: sum(|capacity| capacity.cpus / 1_000),
            is_listed: nodes.is_some(),
            jobs: both.collect(),
            caveats: log.caveats,
            users: log.users,
            accounts: log.accounts,
            partitions: log.partitions,
            qos: log.qos,
            overtakes,
        })
    }

    /// A job's amount of the scarce resource: GPUs, or CPUs in a cluster without GPUs.
    pub fn weight(&self, job: &ComparedJob) -> u32 {
        if self.gpus > 0 { job.gpus } else { job.cpus }
    }

    /// The cluster's total of the scarce resource.
    pub fn capacity(&self) -> u64 {
        if self.gpus > 0 { self.gpus } else { self.cpus }
    }

    /// The utilization if each job starts at `start_s`.
    pub fn usage(&self, start_s: fn(&ComparedJob) -> u64) -> Usage {
        // Events: the time, the change in usage, and the change in pending demand.
        let mut changes: Vec<(u64, i64, i64)> = Vec::with_capacity(3 * self.jobs.len());
        let within = |time_s: u64| time_s.clamp(self.from_s, self.until_s);
        for job in &self.jobs {
            let (weight, start_s) = (i64::from(self.weight(job)), start_s(job));
            let (since_s, start_s, end_s) = (within(job.since_s), within(start_s), within(start_s + job.runs_s));
            changes.extend([(since_s, 0, weight), (start_s, weight, -weight), (end_s, -weight, 0)]);
        }
        changes.sort_unstable();
        let (capacity, mut before_s) = (self.capacity() as i64, self.from_s);
        let (mut used, mut demand) = (0i64, 0i64);
        let mut usage = Usage::default();
        for (at_s, more_used, more_demand) in changes {
            let hours = (at_s - before_s) as f64 / 3_600.0;
            usage.used_hours += hours * used as f64;
            usage.idle_hours += hours * demand.min(capacity - used).max(0) as f64;
            (before_s, used, demand) = (at_s, used + more_used, demand + more_demand);
        }
        let all = capacity as f64 * (self.until_s - self.from_s) as f64 / 3_600.0;
        Usage { used_percent: 100.0 * usage.used_hours / all.max(f64::MIN_POSITIVE), ..usage }
    }

    /// Groups the comparable jobs. Size groups are sorted by size, others by the time gained.
    pub fn groups(&self, by: GroupBy) -> Vec<Group> {
        let sizes = if self.gpus > 0 { GPU_BUCKETS } else { CPU_BUCKETS };
        let key = |job: &ComparedJob| match by {
            GroupBy::All => 0,
            GroupBy::Size => sizes.partition_point(|(most, _)| *most < self.weight(job)) as u32,
            GroupBy::User => job.user,
            GroupBy::Account => job.account,
            GroupBy::Partition => job.partition,
            GroupBy::Qos => job.qos,
        };
        let mut groups: BTreeMap<u32, Vec<&ComparedJob>> = BTreeMap::new();
        self.jobs.iter().filter(|job| job.counts).for_each(|job| groups.entry(key(job)).or_default().push(job));
        let mut groups: Vec<(i128, Group)> = groups
            .into_iter()
            .map(|(key, jobs)| {
                let name = match by {
                    GroupBy::All => "all",
                    GroupBy::Size => sizes[key as usize].1,
                    GroupBy::User => self.users.name(key),
                    GroupBy::Account => self.accounts.name(key),
                    GroupBy::Partition => self.partitions.name(key),
                    GroupBy::Qos => self.qos.name(key),
                };
                let overtakes =
                    Some(key as usize).filter(|_| by == GroupBy::User).and_then(|user| self.overtakes.get(user));
                self.group(name, &jobs, overtakes)
            })
            .collect();
        if by != GroupBy::Size {
            groups.sort_by_key(|(gained_s, _)| Reverse(*gained_s));
        }
        groups.into_iter().map(|(_, group)| group).collect()
    }

    /// Builds a group, and returns the total seconds that its jobs gain.
    fn group(&self, name: &str, jobs: &[&ComparedJob], overtakes: Option<&Overtakes>) -> (i128, Group) {
        let (slurm_s, slurm) = waits(jobs, ComparedJob::slurm_wait_s);
        let (ares_s, ares) = waits(jobs, ComparedJob::ares_wait_s);
        let seconds: f64 = jobs.iter().map(|job| f64::from(self.weight(job)) * job.runs_s as f64).sum();
        let change = change(slurm.mean_s, ares.mean_s);
        let group = Group {
            name: name.to_owned(),
            jobs: jobs.len() as u64,
            hours: seconds / 3_600.0,
            slurm,
            ares,
            change,
            why: overtakes.map_or("", |overtakes| why(change, &ares, overtakes)),
        };
        (slurm_s as i128 - ares_s as i128, group)
    }
}

/// From the midnight before the first end up to the one behind the last submission: `sacct -S DAY -E DAY` lists all jobs
/// of that time. Of earlier jobs it lists only those that still ran.
fn window(log: &Log) -> (u64, u64) {
    let first_end_s = log.jobs.iter().filter_map(|job| job.end_s).min();
    let first_start_s = log.jobs.iter().map(|job| job.start_s).min();
    let from_s = first_end_s.or(first_start_s).unwrap_or(0) / DAY_S * DAY_S;
    let until_s = log.last_submit_s.next_multiple_of(DAY_S).min(log.last_s);
    (from_s, until_s.max(from_s + 1))
}

/// The time from which the job waits only for resources.
fn submit_s(job: &JobRecord, from_s: u64) -> u64 {
    if job.start_s < from_s {
        from_s
    } else if job.kept_back.is_some() {
        job.start_s
    } else {
        job.since_s
    }
}

fn simulated_job(log: &Log, job: &JobRecord, node_set: usize, (from_s, until_s): (u64, u64)) -> Job {
    // How long it had run when the log begins.
    let ran_s = from_s.saturating_sub(job.start_s);
    let limit_s = job.limit_s.map(|limit_s| limit_s.saturating_sub(ran_s).max(1));
    let known_s = job.end_s.map(|end_s| end_s - job.start_s);
    let runs_s = known_s.unwrap_or_else(|| until_s.saturating_sub(job.start_s).max(job.limit_s.unwrap_or(0)));
    let runs_s = runs_s.saturating_sub(ran_s);
    // Rounded down to whole cores, so that jobs that shared a node under Slurm still can.
    let per_machine = Request { cpus: job.part.cpus / 1_000 * 1_000, ..job.part };
    let array = (matches!(job.id.part, Part::Task(_)) && ran_s == 0).then_some(job.id.job);
    Job {
        submission: Submission {
            submit_s: submit_s(job, from_s),
            user: job.user,
            gang: Gang { nodes: job.nodes, per_machine, node_set },
            limit_s,
            preemptible: false,
            array,
        },
        runtime_s: runs_s.min(limit_s.unwrap_or(u64::MAX)),
        // An array would exclude the nodes on which its tasks fail, although they are not the cause here.
        fails: array.is_none() && (!job.predicts_runtime || ran_s > 0),
        running_on: (ran_s > 0).then(|| log.lists[job.list as usize].clone()),
    }
}

fn compared(job: &JobRecord, simulated: &Job, ares_start_s: u64, from_s: u64) -> ComparedJob {
    let slurm_start_s = job.start_s.max(from_s);
    ComparedJob {
        id: job.id,
        since_s: simulated.submission.submit_s,
        slurm_start_s,
        ares_start_s,
        runs_s: simulated.runtime_s,
        gpus: job.gpus,
        cpus: (u64::from(job.part.cpus) * u64::from(job.nodes) / 1_000) as u32,
        counts: job.start_s >= from_s && job.kept_back.is_none(),
        user: job.user,
        account: job.account,
        partition: job.partition,
        qos: job.qos,
    }
}

/// The total wait, and summary statistics.
fn waits(jobs: &[&ComparedJob], wait_s: fn(&ComparedJob) -> u64) -> (u128, WaitStats) {
    let mut waits: Vec<u64> = jobs.iter().map(|job| wait_s(job)).collect();
    waits.sort_unstable();
    let sum: u128 = waits.iter().map(|wait_s| u128::from(*wait_s)).sum();
    let mean_s = (sum / waits.len().max(1) as u128) as u64;
    (sum, WaitStats { median_s: percentile(&waits, 50), p90_s: percentile(&waits, 90), mean_s })
}

/// A difference below a minute or 5% counts as equal.
fn change(slurm_s: u64, ares_s: u64) -> Change {
    let difference = slurm_s.abs_diff(ares_s);
    match difference >= 60 && difference * 20 >= slurm_s.max(ares_s) {
        true if ares_s < slurm_s => Change::Gains,
        true => Change::Loses,
        false => Change::Equal,
    }
}

fn why(change: Change, ares: &WaitStats, overtakes: &Overtakes) -> &'static str {
    const CAUSES: [Cause; 3] = [Cause::Backfill, Cause::Shorter, Cause::FairShare];
    let most = |counts: &[u64; 3]| {
        let cause = CAUSES.into_iter().max_by_key(|cause| counts[*cause as usize]);
        cause.filter(|cause| counts[*cause as usize] > 0)
    };
    match change {
        Change::Equal => "",
        Change::Gains if ares.p90_s < 60 => "nearly all start at once: enough machines are free",
        Change::Gains => match most(&overtakes.made) {
            Some(Cause::Backfill) => "fit into gaps that larger jobs leave",
            Some(Cause::Shorter) => "run shorter than the jobs that they pass",
            Some(Cause::FairShare) => "start before those of users with more running jobs",
            None => "all jobs before them are done sooner",
        },
        Change::Loses => match most(&overtakes.suffered) {
            Some(Cause::Backfill) => "ask for much at a time: smaller jobs use the gaps before them",
            Some(Cause::Shorter) => "run longer than the jobs that pass them",
            Some(Cause::FairShare) => "start after those of users with fewer running jobs",
            None => "had a Slurm priority that the log does not record",
        },
    }
}

#[cfg(test)]
mod tests {
    use super::super::compare;
    use super::*;

    /// Four GPUs are busy until ten o'clock. Then Slurm starts the two that wait one after the other. On another node
    /// a job of the day before ends.
    const LOG: &str = "JobID|User|State|Submit|Start|End|Timelimit|AllocTRES|NodeList
0|dan|COMPLETED|2026-11-02T20:00:00|2026-11-02T20:00:00|2026-11-03T09:00:00|1-00:00:00|cpu=1,gres/gpu=1,node=1|n2
1|ann|COMPLETED|2026-11-03T08:00:00|2026-11-03T08:00:00|2026-11-03T10:00:00|02:00:00|cpu=4,gres/gpu=4,node=1|n1
2|bob|COMPLETED|2026-11-03T08:10:00|2026-11-03T10:00:00|2026-11-03T10:10:00|00:10:00|cpu=2,gres/gpu=2,node=1|n1
3|cy|COMPLETED|2026-11-03T08:20:00|2026-11-03T10:10:00|2026-11-03T10:20:00|00:10:00|cpu=2,gres/gpu=2,node=1|n1
";

    #[test]
    fn comparison_reports_waits_and_gpu_hours_for_slurm_and_ares() {
        let found = compare(("month.txt", LOG), None).expect("a log");
        assert_eq!((found.nodes, found.gpus, found.until_s - found.from_s), (2, 5, 37_200));
        assert_eq!(found.caveats.all().collect::<Vec<_>>(), [(Caveat::Begun, 1)]);
        let users = found.groups(GroupBy::User);
        let summarize = |group: &Group| (group.name.clone(), group.slurm.median_s, group.ares.median_s, group.change);
        let rows: Vec<_> = users.iter().map(summarize).collect();
        let equal = |name: &str, wait_s| (name.to_owned(), wait_s, wait_s, Change::Equal);
        assert_eq!(rows, [("cy".to_owned(), 6_600, 6_000, Change::Gains), equal("ann", 0), equal("bob", 6_600)]);
        assert_eq!(users[0].why, "all jobs before them are done sooner");
        let sizes = found.groups(GroupBy::Size);
        assert_eq!((sizes.len(), sizes[0].name.as_str(), sizes[0].jobs), (1, "2 to 4 GPUs", 3));
        assert_eq!(found.groups(GroupBy::All)[0].slurm.p90_s, 6_600);
        let minutes = |hours: f64| (hours * 60.0).round();
        let (slurm, ares) = (found.usage(|job| job.slurm_start_s), found.usage(|job| job.ares_start_s));
        assert_eq!([minutes(slurm.used_hours), minutes(ares.used_hours)], [1_060.0, 1_060.0]);
        assert_eq!([minutes(slurm.idle_hours), minutes(ares.idle_hours)], [80.0, 60.0]);
    }

    /// The list has a node more, and a partition for each.
    #[test]
    fn partitions_in_the_node_list_restrict_where_jobs_run() {
        let node = |name: &str, partition: &str| {
            format!("NodeName={name} CPUTot=8 RealMemory=1000 Gres=gpu:4 State=IDLE Partitions={partition}\n")
        };
        let nodes = node("n1", "a") + &node("n2", "b") + &node("n3", "a");
        let with = |partition: &str, log: &str| {
            let rows = log.lines().enumerate();
            let rows = rows.map(|(at, row)| format!("{row}|{}\n", if at == 0 { "Partition" } else { partition }));
            compare(("month.txt", &rows.collect::<String>()), Some(("nodes.txt", &nodes))).expect("a log")
        };
        let free = with("a", LOG);
        assert_eq!((free.nodes, free.gpus, free.is_listed), (3, 12, true));
        assert_eq!(free.groups(GroupBy::All)[0].ares.p90_s, 0);
        assert_eq!(with("gone", LOG).caveats.all().collect::<Vec<_>>(), [(Caveat::Begun, 1)], "it had these machines");
        let none = with("gone", &LOG.replace("|n1\n", "|\n").replace("|n2\n", "|\n"));
        assert_eq!(none.caveats.all().collect::<Vec<_>>(), [(Caveat::NoMachine, 4), (Caveat::Begun, 1)]);
    }
}
