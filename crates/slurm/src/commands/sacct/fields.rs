//! The columns of `sacct`. A job that ran has a row for each srun step, and a `batch` row that stands for its ranks.

use client::agents::srun_steps::SrunStep;
use job_runtime::slurm_env::CLUSTER;
use proto::v1;

use crate::format::table::{Column, column};
use crate::format::times::{cpu_time, full_span, moment};
use crate::format::tres::Tres;
use crate::query::job_view::{SlurmJob, exit_code};
use crate::query::lookup::SlurmJobRef;
use crate::query::resources::Resources;
use crate::query::usage::Usage;

const BATCH: &str = "batch";
const UNKNOWN: &str = "Unknown";
/// The columns that need the body of a job.
pub const OF_BODY: [&str; 4] = ["Container", "StdErr", "StdOut", "WorkDir"];

/// A job, its batch script or one of its steps.
pub struct Row {
    seen: SlurmJob,
    part: Part,
    /// `None` = not measured.
    pub usage: Option<Usage>,
}

#[derive(PartialEq, Eq)]
enum Part {
    Job,
    Batch,
    Step(SrunStep),
}

impl Row {
    /// A job's rows. `named` selects steps by name, and `alone` omits steps.
    pub fn for_job(seen: SlurmJob, srun_steps: Vec<SrunStep>, named: &[SlurmJobRef], alone: bool) -> Vec<Self> {
        let id = seen.base_id();
        let steps: Vec<Option<&str>> = named
            .iter()
            .filter(|named| [id, seen.job.id].contains(&named.id))
            .map(|named| named.step.as_deref())
            .collect();
        let is_selected = |step: Option<&str>| steps.is_empty() || steps.contains(&None) || steps.contains(&step);
        let of_job = Usage::of_job(&seen);
        let row = |part, usage| Self { seen: seen.clone(), part, usage };
        let mut rows = Vec::from_iter(is_selected(None).then(|| row(Part::Job, of_job.clone())));
        if alone || seen.started_ms() == 0 {
            return rows;
        }
        if is_selected(Some(BATCH)) {
            rows.push(row(Part::Batch, of_job.clone().map(|usage| usage.without_cpu_of(&srun_steps))));
        }
        for step in srun_steps.into_iter().filter(|step| is_selected(Some(&step.number.to_string()))) {
            let usage = Usage::of_step(&step, of_job.as_ref());
            rows.push(row(Part::Step(step), usage));
        }
        rows
    }

    pub fn srun_step(&self) -> Option<&SrunStep> {
        if let Part::Step(step) = &self.part { Some(step) } else { None }
    }

    /// A value shown only in the job's row.
    fn own(&self, value: impl FnOnce(&SlurmJob) -> String) -> String {
        if self.part == Part::Job { value(&self.seen) } else { String::new() }
    }

    /// A statistic over tasks, which the job's own row does not show.
    fn of_tasks(&self, value: impl FnOnce(&Usage) -> Option<String>) -> String {
        self.usage.as_ref().filter(|_| self.part != Part::Job).and_then(value).unwrap_or_default()
    }

    fn tres_used(&self, statistic: fn(&Usage) -> Tres) -> String {
        self.of_tasks(|usage| Some(statistic(usage).render(self.seen.unit)))
    }

    fn memory(&self, statistic: fn(&Usage) -> Tres) -> String {
        self.of_tasks(|usage| Some(statistic(usage).mem_mib).filter(|mib| *mib > 0).map(|mib| self.seen.unit.used(mib)))
    }

    /// Without a measurement it is `00:00:00`, as in Slurm: programs parse a duration.
    fn cpu_time(&self, ms: fn(&Usage) -> u64) -> String {
        self.usage.as_ref().map_or_else(|| full_span(0), |usage| cpu_time(ms(usage)))
    }

    /// `None` in the job's own row.
    pub fn step_id(&self) -> Option<String> {
        match &self.part {
            Part::Job => None,
            Part::Batch => Some(BATCH.to_owned()),
            Part::Step(step) => Some(step.number.to_string()),
        }
    }

    fn step(&self, id: String) -> String {
        match self.step_id() {
            Some(step) => format!("{id}.{step}"),
            None => id,
        }
    }

    pub fn name(&self) -> String {
        match &self.part {
            Part::Job => self.seen.spec.name.clone(),
            Part::Batch => BATCH.to_owned(),
            Part::Step(step) => step.name.clone(),
        }
    }

    pub fn state(&self) -> String {
        self.srun_step().map_or_else(|| self.seen.recorded().name(), SrunStep::state).to_owned()
    }

    pub fn exit(&self) -> v1::Exit {
        self.srun_step().map_or_else(|| self.seen.exit(), |step| step.exit)
    }

    pub fn started_ms(&self) -> i64 {
        self.srun_step().map_or_else(|| self.seen.started_ms(), |step| step.started_unix_ms)
    }

    pub fn ended_ms(&self) -> i64 {
        self.srun_step().map_or_else(|| self.seen.recorded_end_ms(), |step| step.ended_unix_ms.unwrap_or(0))
    }

    pub fn run_s(&self) -> i64 {
        self.srun_step().map_or_else(|| self.seen.run_s(), |step| step.run_ms(self.seen.now_ms) / 1_000)
    }

    /// A step is submitted, and eligible, when it starts.
    fn queued(&self, of_job: fn(&SlurmJob) -> i64) -> String {
        moment(if self.part == Part::Job { of_job(&self.seen) } else { self.started_ms() }, UNKNOWN)
    }

    pub fn task_count(&self) -> u32 {
        self.srun_step().map_or_else(|| self.seen.rank_count(), |step| step.tasks)
    }

    fn node_count(&self) -> u32 {
        self.srun_step().map_or_else(|| self.seen.node_count(), |step| step.nodes.len() as u32)
    }

    pub fn allocated(&self) -> Option<Resources> {
        self.srun_step().map_or_else(|| Resources::allocated(&self.seen), |step| Resources::of_step(&self.seen, step))
    }

    fn cpus(&self) -> u32 {
        self.allocated().map_or(0, |resources| resources.cpus)
    }

    fn requested_cpus(&self) -> u32 {
        if self.part == Part::Job { Resources::requested(&self.seen).cpus } else { self.cpus() }
    }
}

fn nothing(_: &Row) -> String {
    String::new()
}

fn nodes(row: &Row) -> String {
    let list = row.srun_step().map_or_else(|| row.seen.node_list(), SrunStep::node_list);
    if list.is_empty() { "None assigned".to_owned() } else { list }
}

fn limit(row: &Row) -> String {
    row.own(|seen| if seen.limit_s() == 0 { "UNLIMITED".to_owned() } else { full_span(seen.limit_s()) })
}

fn limit_minutes(row: &Row) -> String {
    row.own(
        |seen| {
            if seen.limit_s() == 0 { "UNLIMITED".to_owned() } else { seen.spec.limit_ms.div_ceil(60_000).to_string() }
        },
    )
}

fn planned(seen: &SlurmJob) -> String {
    full_span(if seen.eligible_ms() == 0 { 0 } else { seen.waited_s(seen.eligible_ms()) })
}

pub const COLUMNS: &[Column<Row>] = &[
    column("Account", 10, |row| row.seen.account()),
    column("AdminComment", 15, nothing),
    column("AllocCPUS", 10, |row| row.cpus().to_string()),
    column("AllocNodes", 10, |row| row.srun_step().map_or(row.seen.nodes().len(), |step| step.nodes.len()).to_string()),
    column("AllocTRES", 10, |row| row.allocated().map(|resources| resources.render(row.seen.unit)).unwrap_or_default()),
    column("AssocID", 7, nothing),
    column("AveCPU", 10, |row| row.of_tasks(|usage| Some(full_span((usage.mean().cpu_ms? / 1_000).cast_signed())))),
    column("AveCPUFreq", 10, nothing),
    column("AveDiskRead", 14, nothing),
    column("AveDiskWrite", 14, nothing),
    column("AvePages", 10, nothing),
    column("AveRSS", 10, |row| row.memory(Usage::mean)),
    column("AveVMSize", 10, nothing),
    column("BlockID", 16, nothing),
    column("Cluster", 10, |_| CLUSTER.to_owned()),
    column("Comment", 14, |row| row.own(SlurmJob::comment)),
    column("Constraints", 19, |row| row.own(|seen| seen.shape.constraint.clone())),
    column("ConsumedEnergy", 14, nothing),
    column("ConsumedEnergyRaw", 17, nothing),
    column("Container", 19, |row| row.own(|seen| seen.spec.image.clone())),
    column("CPUTime", 10, |row| full_span(row.run_s() * i64::from(row.cpus()))),
    column("CPUTimeRAW", 10, |row| (row.run_s() * i64::from(row.cpus())).to_string()),
    column("DBIndex", -21, |row| row.seen.job.id.to_string()),
    column("DerivedExitCode", 15, |row| row.own(|seen| seen.derived_exit().map(exit_code).unwrap_or_default())),
    column("Elapsed", 10, |row| full_span(row.run_s())),
    column("ElapsedRaw", 10, |row| row.run_s().to_string()),
    column("Eligible", 19, |row| row.queued(SlurmJob::eligible_ms)),
    column("End", 19, |row| moment(row.ended_ms(), UNKNOWN)),
    column("ExitCode", 8, |row| exit_code(row.exit())),
    column("Extra", 14, nothing),
    column("FailedNode", 8, nothing),
    column("Flags", 19, nothing),
    column("GID", 6, |row| row.seen.local_user().map(|user| user.gid.to_string()).unwrap_or_default()),
    column("Group", 9, |row| row.seen.group_name().unwrap_or_default()),
    column("JobID", -12, |row| row.step(row.seen.id())),
    column("JobIDRaw", -12, |row| row.step(row.seen.raw_id().to_string())),
    column("JobName", 10, Row::name),
    column("Layout", 9, nothing),
    column("Licenses", 10, |row| row.own(SlurmJob::licenses)),
    column("MaxDiskRead", 12, nothing),
    column("MaxDiskReadNode", 15, nothing),
    column("MaxDiskReadTask", 15, nothing),
    column("MaxDiskWrite", 12, nothing),
    column("MaxDiskWriteNode", 16, nothing),
    column("MaxDiskWriteTask", 16, nothing),
    column("MaxPages", 8, nothing),
    column("MaxPagesNode", 12, nothing),
    column("MaxPagesTask", 14, nothing),
    column("MaxRSS", 10, |row| row.memory(Usage::max)),
    column("MaxRSSNode", 10, |row| row.of_tasks(|usage| usage.max_mem_node.clone())),
    column("MaxRSSTask", 10, |row| row.of_tasks(|usage| Some(usage.max_mem_task?.to_string()))),
    column("MaxVMSize", 10, nothing),
    column("MaxVMSizeNode", 14, nothing),
    column("MaxVMSizeTask", 14, nothing),
    column("McsLabel", 12, nothing),
    column("MinCPU", 10, nothing),
    column("MinCPUNode", 10, nothing),
    column("MinCPUTask", 10, nothing),
    column("NCPUS", 10, |row| row.cpus().to_string()),
    column("NNodes", 8, |row| row.node_count().to_string()),
    column("NodeList", 15, nodes),
    column("NTasks", 8, |row| if row.part == Part::Job { String::new() } else { row.task_count().to_string() }),
    column("Partition", 10, |row| row.own(SlurmJob::partition)),
    column("Planned", 10, |row| row.own(planned)),
    column("PlannedCPU", 10, nothing),
    column("PlannedCPURAW", 13, nothing),
    column("Priority", 10, |row| row.own(|seen| seen.spec.priority.to_string())),
    column("QOS", 10, |row| row.own(SlurmJob::qos)),
    column("QOSRAW", 6, nothing),
    column("QOSREQ", 10, |row| row.own(SlurmJob::qos)),
    column("Reason", 22, |row| row.own(|seen| seen.reason().to_owned())),
    column("ReqCPUFreq", 10, nothing),
    column("ReqCPUFreqGov", 13, nothing),
    column("ReqCPUFreqMax", 13, nothing),
    column("ReqCPUFreqMin", 13, nothing),
    column("ReqCPUS", 8, |row| row.requested_cpus().to_string()),
    column("ReqMem", 10, |row| row.own(|seen| seen.unit.size(seen.mem_mib()))),
    column("ReqNodes", 8, |row| row.node_count().to_string()),
    column("ReqTRES", 10, |row| row.own(SlurmJob::requested_tres)),
    column("Reservation", 20, |row| row.own(|seen| seen.spec.reservation.clone())),
    column("ReservationId", 8, nothing),
    column("Restarts", 8, |row| row.own(|seen| seen.restarts().to_string())),
    column("Start", 19, |row| moment(row.started_ms(), UNKNOWN)),
    column("State", 10, Row::state),
    column("StdErr", 20, |row| row.own(|seen| seen.output(true))),
    column("StdIn", 20, |row| row.own(|_| "/dev/null".to_owned())),
    column("StdOut", 20, |row| row.own(|seen| seen.output(false))),
    column("Submit", 19, |row| row.queued(|seen| seen.job.submitted_unix_ms)),
    column("SubmitLine", 20, nothing),
    column("Suspended", 10, |_| full_span(0)),
    column("SystemComment", 15, nothing),
    column("SystemCPU", 10, |row| row.cpu_time(|usage| usage.system_cpu_ms)),
    column("Timelimit", 10, limit),
    column("TimelimitRaw", 10, limit_minutes),
    column("TotalCPU", 10, |row| row.cpu_time(Usage::cpu_ms)),
    column("TRESUsageInAve", 14, |row| row.tres_used(Usage::mean)),
    column("TRESUsageInMax", 14, |row| row.tres_used(Usage::max)),
    column("TRESUsageInMaxNode", 18, nothing),
    column("TRESUsageInMaxTask", 18, nothing),
    column("TRESUsageInMin", 14, nothing),
    column("TRESUsageInMinNode", 18, nothing),
    column("TRESUsageInMinTask", 18, nothing),
    column("TRESUsageInTot", 14, |row| row.tres_used(Usage::total)),
    column("TRESUsageOutAve", 15, nothing),
    column("TRESUsageOutMax", 15, nothing),
    column("TRESUsageOutMaxNode", 19, nothing),
    column("TRESUsageOutMaxTask", 19, nothing),
    column("TRESUsageOutMin", 15, nothing),
    column("TRESUsageOutMinNode", 19, nothing),
    column("TRESUsageOutMinTask", 19, nothing),
    column("TRESUsageOutTot", 15, nothing),
    column("UID", 6, |row| row.seen.local_user().map(|user| user.uid.to_string()).unwrap_or_default()),
    column("User", 9, |row| row.own(|seen| seen.job.user.clone())),
    column("UserCPU", 10, |row| row.cpu_time(|usage| usage.user_cpu_ms)),
    column("WCKey", 10, nothing),
    column("WCKeyID", 10, nothing),
    column("WorkDir", 20, |row| row.own(SlurmJob::work_dir)),
];

#[cfg(test)]
mod tests {
    use api_model::view::Ran;

    use super::*;
    use crate::format::table::Table;
    use crate::options::getopt::Line;

    /// The lines for a job that has ended.
    fn rendered_lines(format: &str, options: &[&str], outcome: &str) -> Vec<String> {
        let words = options.iter().map(|word| (*word).to_owned());
        let line: Line = crate::commands::sacct::PROGRAM.read(words).unwrap_or_default();
        let attempt = v1::Attempt { nodes: vec!["n01".into()], cpu_ms: 65_250, peak_mem_mib: 2, ..Default::default() };
        let job = v1::Job {
            id: 1002,
            state: outcome.into(),
            user: "ana".into(),
            result: Some(v1::Result { outcome: outcome.into(), ..Default::default() }),
            attempts: vec![attempt],
            spec: Some(v1::JobSpec { name: "train".into(), ..Default::default() }),
            ..Default::default()
        };
        let ran = Some(Ran { started_unix_ms: 1_000, run_ms: 65_000 });
        let seen = SlurmJob::rows(job, ran, 0).into_iter();
        let rows: Vec<Row> =
            seen.flat_map(|seen| Row::for_job(seen, Vec::new(), &[], line.has("allocations"))).collect();
        Table::new(format, COLUMNS, &line).expect("known columns").lines(&rows)
    }

    #[test]
    fn sacct_prints_slurms_default_columns() {
        let lines = rendered_lines("jobid,jobname,partition,account,alloccpus,state,exitcode", &["-X"], "CANCELLED");
        assert_eq!(
            lines,
            [
                "JobID           JobName  Partition    Account  AllocCPUS      State ExitCode ",
                "------------ ---------- ---------- ---------- ---------- ---------- -------- ",
                "1002              train       main    default          1  CANCELLED      0:0 ",
            ]
        );
    }

    #[test]
    fn sacct_prints_the_requested_fields_in_the_requested_format() {
        assert_eq!(
            rendered_lines("JobID,State,NodeList", &["--parsable2"], "SUCCEEDED"),
            ["JobID|State|NodeList", "1002|COMPLETED|n01", "1002.batch|COMPLETED|n01"]
        );
        assert_eq!(
            rendered_lines("JobIdRaw,State", &["-X", "--parsable2", "--noheader"], "SUCCEEDED"),
            ["1002|COMPLETED"]
        );
        assert_eq!(rendered_lines("jobid,state%20", &["-Xn"], "TIMED_OUT"), ["1002                      TIMEOUT "]);
        let used = rendered_lines("NTasks,MaxRSS,TotalCPU,Elapsed", &["-nP"], "SUCCEEDED");
        assert_eq!(used, ["||01:05.250|00:01:05", "1|2048K|01:05.250|00:01:05"]);
    }
}
