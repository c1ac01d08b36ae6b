//! `ares topology` without a cluster: the GPUs and links of this machine, a simulated one, or a saved matrix.

use std::path::Path;
use std::process::ExitCode;

use client::commands::nodes::topology::{Args, Policy, print_matrix};
use client::exit::{FAILURE, Failure, NOT_FOUND, Outcome, USAGE};
use client::global::Global;
use client::output::humanize::counted;
use client::output::{self, Format};
use gpu_agent::discovery::machine::PcieClass;
use gpu_agent::discovery::{self, OpenBackend, Selection, Survey, matrix};
use scheduling::topology::bandwidth::BandwidthTable;
use scheduling::topology::describe::{gpu_list, predict};
use scheduling::topology::gpu_selection::{GpuRequest, choose};
use scheduling::topology::links::{Mask, slots};
use scheduling::{Class, Nic, PciClass};
use serde_json::json;
use vocabulary::text::memory;

pub fn run(args: Args, global: Global) -> Outcome {
    if let Some(gpus) = args.pick {
        let machine = match &args.file {
            Some(path) => machine_of_matrix(path)?,
            None => machine(args.gpus.as_deref())?,
        };
        return pick(&machine, gpus, args.free.as_deref(), args.policy, global.output);
    }
    match &args.file {
        Some(path) => of_matrix(path, global.output),
        None => of_machine(args.gpus.as_deref(), global.output),
    }
}

fn facts_of(path: &Path) -> Result<matrix::Facts, Failure> {
    matrix::read(path).map_err(|error| {
        let code = if matches!(error, matrix::FileError::Read { .. }) { NOT_FOUND } else { USAGE };
        Failure::new(code, error.to_string())
    })
}

/// The machine that a matrix describes, with typical speeds if its comments name none.
fn machine_of_matrix(path: &Path) -> Result<Survey, Failure> {
    facts_of(path)?;
    survey(&open(&Selection::File(path.to_owned()))?)
}

fn machine(gpus: Option<&str>) -> Result<Survey, Failure> {
    survey(&opened(gpus)?)
}

/// This machine, or the simulated one that `gpus` or a variable names.
pub fn opened(gpus: Option<&str>) -> Result<OpenBackend, Failure> {
    let mock = std::env::var("ARES_MOCK_GPU").ok();
    open(&Selection::parse(gpus, mock.as_deref()).map_err(|error| Failure::usage(error.to_string()))?)
}

fn open(selection: &Selection) -> Result<OpenBackend, Failure> {
    discovery::open(selection, "here", 0).map_err(|error| Failure::usage(error.to_string()))
}

fn survey(opened: &OpenBackend) -> Result<Survey, Failure> {
    discovery::survey(opened.backend.as_ref()).map_err(|error| Failure::new(FAILURE, error.to_string()))
}

/// A choice of GPUs, and its reason.
struct Picked {
    set: Mask,
    /// In rank order.
    order: Vec<u8>,
    why: String,
    /// Only with the policy `points`.
    points: Option<i32>,
}

fn pick(machine: &Survey, gpus: u32, free: Option<&[u8]>, policy: Policy, format: Format) -> Outcome {
    let table = BandwidthTable::new(&class(machine));
    let free = free_mask(&table, free)?;
    let picked = match policy {
        Policy::Bandwidth => by_bandwidth(&table, free, gpus),
        Policy::Points => by_points(&table, free, gpus),
    }?;
    let chosen: Vec<u8> = slots(picked.set).collect();
    let mbps = predict(&table, picked.set).mbps;
    match format {
        Format::Json | Format::Jsonl => {
            let policy = if policy == Policy::Points { "points" } else { "bandwidth" };
            let mut value = json!({
                "gpus": chosen,
                "ranks": picked.order,
                "busbw_mbps": mbps,
                "policy": policy,
                "why": picked.why,
            });
            if let Some(points) = picked.points {
                value["points"] = json!(points);
            }
            output::json(&value);
        }
        Format::Name => println!("{}", chosen.iter().map(u8::to_string).collect::<Vec<_>>().join(",")),
        Format::Table => println!("{}", picked.why),
    }
    Ok(ExitCode::SUCCESS)
}

fn free_mask(table: &BandwidthTable, free: Option<&[u8]>) -> Result<Mask, Failure> {
    let all = table.links().all();
    let Some(free) = free else { return Ok(all) };
    free.iter().try_fold(0, |mask, gpu| match 1u128.checked_shl(u32::from(*gpu)) {
        Some(slot) if slot & all != 0 => Ok(mask | slot),
        _ => {
            Err(Failure::usage(format!("--free {gpu}: the machine has GPUs 0 to {}", table.links().gpus() as i64 - 1)))
        }
    })
}

fn by_bandwidth(table: &BandwidthTable, free: Mask, gpus: u32) -> Result<Picked, Failure> {
    let want = GpuRequest { gpus, several_nodes: false, min_mbps: 0 };
    let choice = choose(table, free, want).map_err(|_| too_few(free, gpus))?;
    let among = among(table, free);
    Ok(Picked { set: choice.set, order: choice.order, why: predict(table, choice.set).text + &among, points: None })
}

fn by_points(table: &BandwidthTable, free: Mask, gpus: u32) -> Result<Picked, Failure> {
    use scheduling::topology::points_policy::{MAX_SCORED_GPUS, choose_by_points};
    if table.links().gpus() > MAX_SCORED_GPUS {
        let has = table.links().gpus();
        return Err(Failure::usage(format!(
            "--policy points takes machines of up to {MAX_SCORED_GPUS} GPUs; this has {has}"
        )));
    }
    let (set, points) = choose_by_points(table.links(), free, gpus).ok_or_else(|| too_few(free, gpus))?;
    let why = format!("{points:+} points; {}{}", predict(table, set).text, among(table, free));
    Ok(Picked { set, order: slots(set).collect(), why, points: Some(points) })
}

/// Names the free GPUs, if not all are free.
fn among(table: &BandwidthTable, free: Mask) -> String {
    if free == table.links().all() { String::new() } else { format!("; free were {}", gpu_list(free)) }
}

fn too_few(free: Mask, gpus: u32) -> Failure {
    let free = counted(free.count_ones(), "GPU");
    Failure::usage(format!("--pick {gpus}: the machine has only {free} to choose from"))
}

fn of_matrix(path: &Path, format: Format) -> Outcome {
    let facts = facts_of(path)?;
    match format {
        Format::Json | Format::Jsonl => {
            output::json(&serde_json::to_value(&facts).map_err(|error| Failure::new(FAILURE, error.to_string()))?);
        }
        _ => {
            let names: Vec<&str> = facts.gpu_names().collect();
            let cell = |row: usize, column: usize| match &facts.gpu_classes[row][column] {
                Some(class) => class.to_string(),
                None => "?".to_owned(),
            };
            let heads: Vec<&str> = std::iter::once("").chain(names.iter().copied()).collect();
            let rows = (0..facts.gpus).map(|row| {
                std::iter::once(names[row].to_owned()).chain((0..facts.gpus).map(|column| cell(row, column))).collect()
            });
            output::table(&heads, rows);
            println!("NVLink islands: {:?}{}", facts.nvlink_islands, if facts.nvswitch { ", switched" } else { "" });
            println!("Locality domains: {:?}", facts.locality_domains);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn of_machine(gpus: Option<&str>, format: Format) -> Outcome {
    let machine = machine(gpus)?;
    let best = best_pair(&machine);
    match format {
        Format::Json | Format::Jsonl => {
            let mut value = serde_json::to_value(&machine).map_err(|error| Failure::new(FAILURE, error.to_string()))?;
            value["best_pair"] = json!(best.as_ref().map(|(gpus, _)| gpus));
            value["best_pair_why"] = json!(best.as_ref().map(|(_, why)| why));
            output::json(&value);
        }
        _ => {
            println!("{}", machine.source);
            machine.inventory.notes.iter().for_each(|note| println!("  {note}"));
            let gpus = &machine.inventory.gpus;
            if gpus.is_empty() {
                println!("No GPU was found here; --gpus sim:NAME shows a simulated machine.");
                return Ok(ExitCode::SUCCESS);
            }
            let rows = gpus
                .iter()
                .map(|gpu| vec![gpu.slot.to_string(), gpu.name.clone(), gpu.gpu_type.clone(), memory(gpu.memory_mib)]);
            output::table(&["GPU", "NAME", "TYPE", "MEMORY"], rows);
            let class = |a: usize, b: usize| match machine.topology.nvlinks[a][b] {
                _ if a == b => "X".to_owned(),
                0 => machine.topology.pcie[a][b].to_string(),
                links => format!("NV{links}"),
            };
            print_matrix(gpus.len(), class);
            if let Some((gpus, why)) = best {
                println!("Best pair: {gpus:?} ({why})");
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The two GPUs that a job would get on the empty machine, and why.
fn best_pair(machine: &Survey) -> Option<(Vec<u8>, String)> {
    let table = BandwidthTable::new(&class(machine));
    let all = table.links().all();
    let choice = choose(&table, all, GpuRequest { gpus: 2, several_nodes: false, min_mbps: 0 }).ok()?;
    let mut gpus = choice.order;
    gpus.sort_unstable();
    Some((gpus, predict(&table, choice.set).text))
}

/// The planner's view of what discovery found.
fn class(machine: &Survey) -> Class {
    let topology = &machine.topology;
    let gpus = machine.inventory.gpus.len();
    let pci = |class: PcieClass| match class {
        PcieClass::Own => PciClass::Same,
        PcieClass::Pix => PciClass::Pix,
        PcieClass::Pxb => PciClass::Pxb,
        PcieClass::Phb => PciClass::Phb,
        PcieClass::Node => PciClass::Node,
        PcieClass::Sys => PciClass::Sys,
    };
    Class {
        gpus: gpus as u8,
        nvlinks: topology.nvlinks.iter().flatten().map(|links| *links as u8).collect(),
        pci: topology.pcie.iter().flatten().map(|class| pci(*class)).collect(),
        nvlink_mbps_per_link: topology.nvlink_mbps,
        nvswitch: topology.switched,
        pcie_mbps: topology.pcie_mbps.iter().copied().min().unwrap_or_default(),
        inter_socket_mbps: topology.inter_socket_mbps,
        intel_cpu: topology.intel_cpu,
        p2p: topology.p2p,
        numa: topology.domains.iter().map(|domain| *domain as u8).collect(),
        nics: topology
            .nics
            .iter()
            .map(|nic| Nic {
                name: nic.name.clone(),
                mbps: nic.mbps,
                class_to_gpu: nic.classes.iter().map(|class| pci(*class)).collect(),
            })
            .collect(),
    }
}
