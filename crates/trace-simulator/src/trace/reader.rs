//! Reads lists of jobs and nodes: tables with a header, where an empty field is unknown. Errors name the file,
//! the line and the column. The caller opens, unpacks and decodes the files.

use super::table::{Row, Table, TraceError};
use crate::interner::Interner;
use crate::resources::{Capacity, MILLI_PER_GPU, Request, UNBOUNDED};

/// A job of a trace. Policies must not see its `duration_s`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceJob {
    pub id: String,
    pub submit_s: u64,
    pub duration_s: u64,
    pub request: Request,
    /// The tenant's place in `Trace::tenants`.
    pub tenant: u32,
    pub requested_s: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct Trace {
    pub jobs: Vec<TraceJob>,
    pub tenants: Vec<String>,
    pub nodes: Vec<Capacity>,
    pub types: Vec<String>,
}

/// Reads both lists. The first text of each pair names the file in errors.
pub fn read(jobs: (&str, &str), nodes: (&str, &str)) -> Result<Trace, TraceError> {
    lists(jobs, nodes, true)
}

/// As `read`, for experiments without time: an unknown submission or duration is 0.
pub fn read_untimed(jobs: (&str, &str), nodes: (&str, &str)) -> Result<Trace, TraceError> {
    lists(jobs, nodes, false)
}

const JOB_COLUMNS: &[&str] =
    &["id", "submit_s", "duration_s", "gpus", "gpu_milli", "cpus", "mem_mib", "tenant", "requested_s", "gpu_type"];
const NODE_COLUMNS: &[&str] = &["name", "gpus", "gpu_type", "cpus", "mem_mib"];

fn lists(jobs: (&str, &str), nodes: (&str, &str), timed: bool) -> Result<Trace, TraceError> {
    let mut types: Vec<String> = Vec::new();
    let table = Table::find(nodes.0, nodes.1, NODE_COLUMNS, 2)?;
    let machines = table.rows()?.iter().map(|row| read_node(row, &mut types)).collect::<Result<Vec<_>, _>>()?;
    if machines.is_empty() {
        let what = "there is no node below the header; list one per line".to_owned();
        return Err(TraceError { file: nodes.0.to_owned(), line: 2, column: "name".to_owned(), what });
    }
    let mut tenants = Interner::default();
    let table = Table::find(jobs.0, jobs.1, JOB_COLUMNS, 4)?;
    let read = |row: &Row<'_>| {
        let job = read_job(row, &types, timed)?;
        Ok(TraceJob { tenant: tenants.intern(row.text("tenant")), ..job })
    };
    let jobs = table.rows()?.iter().map(read).collect::<Result<Vec<_>, _>>()?;
    let tenants = tenants.names;
    Ok(Trace { jobs, tenants, nodes: machines, types })
}

fn read_node(row: &Row<'_>, types: &mut Vec<String>) -> Result<Capacity, TraceError> {
    let name = row.text("gpu_type");
    let at = types.iter().position(|known| known == name).unwrap_or_else(|| {
        types.push(name.to_owned());
        types.len() - 1
    });
    if at >= 64 {
        return Err(row.error("gpu_type", format!("{name:?} is the 65th type; the limit is 64")));
    }
    let gpus = row.number("gpus")?.ok_or_else(|| row.error("gpus", "it is empty; write 0 for none".to_owned()))?;
    Ok(Capacity {
        gpus: row.bounded("gpus", gpus, 1 << 20)?,
        gpu_type: at as u8,
        cpus: bounded_or_unknown(row, "cpus", row.thousandths("cpus")?)?,
        mem_mib: bounded_or_unknown(row, "mem_mib", row.number("mem_mib")?)?,
    })
}

fn bounded_or_unknown(row: &Row<'_>, column: &str, value: Option<u64>) -> Result<u32, TraceError> {
    value.map_or(Ok(UNBOUNDED), |value| row.bounded(column, value, u64::from(UNBOUNDED)))
}

fn read_job(row: &Row<'_>, types: &[String], timed: bool) -> Result<TraceJob, TraceError> {
    if row.text("id").is_empty() {
        return Err(row.error("id", "it is empty; write a name for the job, or remove the line".to_owned()));
    }
    let seconds = |column: &str| match row.number(column)? {
        None if timed => Err(row.error(column, "it is empty; write whole seconds".to_owned())),
        known => Ok(known.unwrap_or(0)),
    };
    let gpus = row.number("gpus")?.ok_or_else(|| row.error("gpus", "it is empty; write 0 for none".to_owned()))?;
    let milli = row.number("gpu_milli")?.unwrap_or(u64::from(MILLI_PER_GPU));
    if milli > u64::from(MILLI_PER_GPU) {
        return Err(row.error("gpu_milli", format!("{milli} is more than the {MILLI_PER_GPU} thousandths of a GPU")));
    }
    let milli = if gpus == 0 || milli == 0 { MILLI_PER_GPU } else { milli as u32 };
    let mask = row.text("gpu_type").split('|').filter(|name| !name.is_empty()).fold(0u64, |mask, name| {
        // The highest bit stands for all types that no node has: it never fits.
        mask | types.iter().position(|known| known == name).map_or(1 << 63, |at| 1 << at)
    });
    let requested = row.number("requested_s")?;
    let request = Request {
        gpus: row.bounded("gpus", gpus, 1 << 20)?,
        milli,
        cpus: row.bounded("cpus", row.thousandths("cpus")?.unwrap_or(0), u64::from(UNBOUNDED))?,
        mem_mib: row.bounded("mem_mib", row.number("mem_mib")?.unwrap_or(0), u64::from(UNBOUNDED))?,
        types: mask,
    };
    Ok(TraceJob {
        id: row.text("id").to_owned(),
        submit_s: seconds("submit_s")?,
        duration_s: seconds("duration_s")?,
        request,
        tenant: 0,
        requested_s: requested,
    })
}
