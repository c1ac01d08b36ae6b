//! `sstat`: what running jobs have used so far. A job has one row, as its batch script; its tasks are the job's ranks.

use std::process::ExitCode;

use client::agents::source::{agent_timeout, readable};
use client::agents::usage::measure;
use client::connect::{client, runtime};
use client::global::Global;
use job_runtime::slurm_env::hostlist;
use proto::v1;

use super::common::{COMMON, print_all};
use crate::error::SlurmError;
use crate::format::table::{Column, Table, column};
use crate::format::times::full_span;
use crate::format::tres::Tres;
use crate::options::getopt::Arity::{Nothing, Value};
use crate::options::getopt::Support::{But, Idle, No, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::query::job_view::Unit;
use crate::query::lookup::{self, SlurmJobRef};

const NORMAL: &str = "jobid,maxrss,maxrssnode,maxrsstask,averss,mincpu,avecpu,ntasks,tresusageinave%70";

const OPTIONS: &[Opt] = &[
    opt("allsteps", 'a', Nothing, Idle),
    opt("format", 'o', Value, But("columns that Ares does not measure are empty")),
    opt("help", 'h', Nothing, Yes),
    opt("helpformat", 'e', Nothing, Yes),
    opt("jobs", 'j', Value, Yes),
    opt("noconvert", '\0', Nothing, Yes),
    opt("noheader", 'n', Nothing, Yes),
    opt("parsable", 'p', Nothing, Yes),
    opt("parsable2", 'P', Nothing, Yes),
    opt("pidformat", 'i', Nothing, No("ares exec JOB -- ps lists the processes")),
];

pub static PROGRAM: Program = Program {
    name: "sstat",
    operands: " [JOB]",
    about: "Shows the memory, CPU time and GPU usage of running jobs.",
    options: &[OPTIONS, COMMON],
    aliases: &[("fields", "format")],
    variables: &[],
    runs_a_command: false,
};

#[derive(Default)]
pub(super) struct Row {
    pub id: String,
    pub unit: Unit,
    /// At least one rank, each with its node's name. Nodes that did not respond have none.
    pub ranks: Vec<(String, v1::MeasuredRank)>,
    pub gpus: Vec<v1::MeasuredGpu>,
}

/// Aggregates the values of all ranks or GPUs.
type Fold = fn(Vec<u64>) -> Option<u64>;
const MEAN: Fold = |all| all.iter().sum::<u64>().checked_div(all.len() as u64);
const MAXIMUM: Fold = |all| all.into_iter().max();
const MINIMUM: Fold = |all| all.into_iter().min();
const TOTAL: Fold = |all| all.into_iter().reduce(u64::saturating_add);

impl Row {
    fn of_ranks(&self, fold: Fold, of: fn(&v1::MeasuredRank) -> u64) -> u64 {
        fold(self.ranks.iter().map(|(_, rank)| of(rank)).collect()).unwrap_or(0)
    }

    fn cpu(&self, fold: Fold) -> String {
        full_span((self.of_ranks(fold, |rank| rank.cpu_ms) / 1_000) as i64)
    }

    /// The rank that has had most memory.
    fn largest(&self) -> Option<&(String, v1::MeasuredRank)> {
        self.ranks.iter().rev().max_by_key(|(_, rank)| rank.peak_mem_mib)
    }

    fn node_list(&self) -> String {
        let mut nodes: Vec<&str> = self.ranks.iter().map(|(node, _)| node.as_str()).collect();
        nodes.dedup();
        hostlist(nodes)
    }

    fn tres(&self, fold: Fold) -> Tres {
        let busy = fold(self.gpus.iter().filter_map(|gpu| gpu.busy_pct.map(u64::from)).collect());
        Tres {
            cpu_ms: Some(self.of_ranks(fold, |rank| rank.cpu_ms)),
            mem_mib: self.of_ranks(fold, |rank| rank.mem_mib),
            gpu_mem_mib: fold(self.gpus.iter().map(|gpu| gpu.mem_mib).collect()).unwrap_or(0),
            gpu_busy_pct: busy.and_then(|busy| u32::try_from(busy).ok()),
        }
    }

    /// As in Slurm, the maximum of memory is over time too.
    fn peak_tres(&self) -> Tres {
        let gpu_mem_mib = self.gpus.iter().map(|gpu| gpu.peak_mem_mib).max().unwrap_or(0);
        Tres { mem_mib: self.of_ranks(MAXIMUM, |rank| rank.peak_mem_mib), gpu_mem_mib, ..self.tres(MAXIMUM) }
    }
}

fn nothing(_: &Row) -> String {
    String::new()
}

pub(super) const COLUMNS: &[Column<Row>] = &[
    column("AveCPU", 10, |row| row.cpu(MEAN)),
    column("AveCPUFreq", 10, nothing),
    column("AveDiskRead", 12, nothing),
    column("AveDiskWrite", 12, nothing),
    column("AvePages", 10, nothing),
    column("AveRSS", 10, |row| row.unit.used(row.of_ranks(MEAN, |rank| rank.mem_mib))),
    column("AveVMSize", 10, nothing),
    column("JobID", -12, |row| format!("{}.batch", row.id)),
    column("MaxDiskRead", 12, nothing),
    column("MaxDiskWrite", 12, nothing),
    column("MaxPages", 8, nothing),
    column("MaxRSS", 10, |row| row.unit.used(row.of_ranks(MAXIMUM, |rank| rank.peak_mem_mib))),
    column("MaxRSSNode", 10, |row| row.largest().map(|(node, _)| node.clone()).unwrap_or_default()),
    column("MaxRSSTask", 10, |row| row.largest().map(|(_, rank)| rank.rank.to_string()).unwrap_or_default()),
    column("MaxVMSize", 10, nothing),
    column("MinCPU", 10, |row| row.cpu(MINIMUM)),
    column("Nodelist", 20, Row::node_list),
    column("NTasks", 8, |row| row.ranks.len().to_string()),
    column("TRESUsageInAve", 14, |row| row.tres(MEAN).render(row.unit)),
    column("TRESUsageInMax", 14, |row| row.peak_tres().render(row.unit)),
    column("TRESUsageInMin", 14, |row| row.tres(MINIMUM).render(row.unit)),
    column("TRESUsageInTot", 14, |row| row.tres(TOTAL).render(row.unit)),
];

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    if line.has("helpformat") {
        COLUMNS.iter().for_each(|column| println!("{}", column.name));
        return Ok(ExitCode::SUCCESS);
    }
    let jobs = [line.list("jobs"), line.operands.clone()].concat().join(",");
    let jobs = SlurmJobRef::read_all(&jobs).map_err(|text| SlurmError::new(format!("Invalid job id: {text}")))?;
    if jobs.is_empty() {
        return Err(SlurmError::new("specify a job, for example: sstat -j 17"));
    }
    let (table, unit) =
        (Table::new(line.value("format").unwrap_or(NORMAL), COLUMNS, &line)?, Unit::from_options(&line)?);
    let client = client(global)?;
    let (mut rows, mut faults) = (Vec::new(), Vec::new());
    runtime()?.block_on(async {
        for seen in lookup::named(&client, &jobs, false).await?.iter().filter(|seen| seen.job.token != 0) {
            let job = readable(&client, seen.job.id).await?;
            let mut row = Row { id: seen.id(), unit, ..Row::default() };
            for node in measure(&client, &job, agent_timeout(&client)).await {
                match node.response {
                    Ok(measured) => {
                        row.ranks.extend(measured.ranks.into_iter().map(|rank| (node.node.clone(), rank)));
                        row.gpus.extend(measured.gpus);
                    }
                    Err(why) => {
                        faults.push(format!("no usage data for job {} on {}, because {why}", row.id, node.node))
                    }
                }
            }
            rows.extend(Some(row).filter(|row| !row.ranks.is_empty()));
        }
        Ok::<_, SlurmError>(())
    })?;
    print_all(&table.lines(&rows));
    match (faults.is_empty(), rows.is_empty()) {
        (false, _) => Err(SlurmError::new(faults.join("; "))),
        (true, true) => Err(SlurmError::new("no steps running for this job; use sacct or seff for finished jobs")),
        (true, false) => Ok(ExitCode::SUCCESS),
    }
}
