//! `ares gpu test`: tests the GPUs of this machine.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use client::exit::{FAILURE, Failure, NOT_FOUND, Outcome};
use client::global::Global;
use client::output::{self, Row};
use gpu_agent::agent::health::gpu_monitor::GpuMonitor;
use gpu_agent::discovery::machine::Gpu;
use gpu_agent::discovery::{BackendError, GpuBackend};
use job_runtime::own_binary::SELF_EXE;
use serde_json::json;
use vocabulary::GpuHealth;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Indexes of the GPUs to test; the test uses up to 256 MiB on each for a few seconds [default: all]
    #[arg(value_name = "SLOT")]
    slots: Vec<u32>,
    /// Test simulated GPUs: sim:NAME or sim:FILE
    #[arg(long, value_name = "sim:NAME")]
    gpus: Option<String>,
    /// Also save the NVIDIA driver's answers as JSON, which Ares's tests can replay; attach it to a bug report
    #[arg(long, value_name = "FILE", conflicts_with = "gpus")]
    record: Option<PathBuf>,
}

pub fn run(args: Args, global: &Global) -> Outcome {
    let unread = |error: BackendError| Failure::new(FAILURE, error.to_string());
    let backend = super::topology::opened(args.gpus.as_deref())?.backend;
    if let Some(path) = &args.record {
        record(backend.as_ref(), path)?;
    }
    let inventory = backend.inventory().map_err(unread)?;
    if let Some(slot) = args.slots.iter().find(|slot| inventory.gpus.iter().all(|gpu| gpu.slot != **slot)) {
        return Err(
            Failure::new(NOT_FOUND, format!("this machine has no GPU {slot}")).advise("ares topology lists them")
        );
    }
    if inventory.gpus.is_empty() {
        return Err(Failure::new(NOT_FOUND, format!("this machine has no GPU: {}", inventory.notes.join("; "))));
    }
    let is_meant = |gpu: &Gpu| args.slots.is_empty() || args.slots.contains(&gpu.slot);
    let gpus: Vec<Gpu> = inventory.gpus.into_iter().filter(is_meant).collect();
    let passed = report(backend.as_ref(), &gpus, global).map_err(unread)?;
    let has_missed_gpus = inventory.is_partial && args.slots.is_empty();
    if has_missed_gpus {
        eprintln!("Some GPUs were not tested: {}.", inventory.notes.join("; "));
    }
    Ok(if passed && !has_missed_gpus { ExitCode::SUCCESS } else { ExitCode::from(FAILURE) })
}

fn record(backend: &dyn GpuBackend, path: &Path) -> Result<(), Failure> {
    let answers = backend.record().map_err(|error| Failure::new(FAILURE, error.to_string()))?;
    std::fs::write(path, format!("{:#}\n", json!(answers)))
        .map_err(|error| Failure::new(FAILURE, format!("cannot write {}: {error}", path.display())))
}

/// Tests the GPUs, prints the results, and returns whether all passed.
pub(super) fn report(backend: &dyn GpuBackend, gpus: &[Gpu], global: &Global) -> Result<bool, BackendError> {
    let (rows, passed) = judge(backend, gpus)?;
    output::rows(global.output, &["GPU", "TYPE", "NVLINKS", "MEMORY ERRORS", "MEMORY IN USE", "HEALTH"], rows);
    Ok(passed)
}

/// A row for each GPU, and whether all are sound.
fn judge(backend: &dyn GpuBackend, gpus: &[Gpu]) -> Result<(Vec<Row>, bool), BackendError> {
    let (readings, used) = (backend.vitals()?, backend.occupancy()?);
    let conditions = GpuMonitor::default();
    conditions.observe(Ok(readings.clone()));
    let faults = conditions.take_faults();
    let uuids: Vec<String> = gpus.iter().map(|gpu| gpu.uuid.clone()).collect();
    let tested = backend.test(&uuids, &[SELF_EXE, "shim"].map(OsString::from));
    let failed = tested.as_deref().unwrap_or_default();
    if let Err(why) = &tested {
        eprintln!("GPU memory and links were not tested: {why}.");
    }
    let health = |uuid: &String| {
        let failed = failed.iter().find(|(gpu, _)| gpu == uuid).map(|(_, why)| why.clone());
        let fault = faults.iter().find(|fault| fault.gpu_uuid == *uuid);
        failed
            .or_else(|| fault.map(|fault| fault.judgement.meaning.to_owned()))
            .or_else(|| conditions.unavailable_reason(uuid))
    };
    let row = |gpu: &Gpu| {
        let vitals = readings.iter().find(|reading| reading.gpu_uuid == gpu.uuid).map(|reading| reading.vitals);
        let vitals = vitals.unwrap_or_default();
        let (nvlinks, memory_errors) = (vitals.nvlinks.unwrap_or(0), vitals.memory_errors.unwrap_or(0));
        let used_mib = used.iter().find(|on| on.gpu_uuid == gpu.uuid).and_then(|on| on.used_mib);
        let health = health(&gpu.uuid).unwrap_or_else(|| GpuHealth::Ok.to_string());
        Row {
            name: gpu.slot.to_string(),
            cells: vec![
                gpu.slot.to_string(),
                gpu.gpu_type.clone(),
                nvlinks.to_string(),
                memory_errors.to_string(),
                used_mib.map_or_else(|| "-".to_owned(), |mib| format!("{mib} MiB")),
                health.clone(),
            ],
            json: json!({
                "gpu": gpu.slot,
                "uuid": gpu.uuid,
                "type": gpu.gpu_type,
                "nvlinks": nvlinks,
                "memory_errors": memory_errors,
                "used_mib": used_mib,
                "health": health,
            }),
        }
    };
    let is_sound = tested.is_ok() && uuids.iter().all(|uuid| health(uuid).is_none());
    Ok((gpus.iter().map(row).collect(), is_sound))
}
