//! The nodes, GPUs, cores, memory and devices that Slurm's options request.
//!
//! In Slurm a job's script runs once, and its tasks are what `srun` starts. So the script gets the cores, memory and GPUs
//! of all tasks on its node, in one process.

use api_model::request::{GpuCount, Gpus, Input, parse_device};
use client::job_sources::slurm_site::SiteSettings;
use client::values::size_mib;
use proto::gpu_share::MILLI_PER_GPU;

use super::draft::{Draft, set};
use super::size::Size;
use crate::error::SlurmError;
use crate::options::getopt::Line;
use crate::options::values::gpus;

/// Generic resources that are no devices.
const SHARES: [&str; 2] = ["mps", "tmpdisk"];

/// What a job requests on each node. `None`: no option says.
#[derive(Clone, Copy, Debug, Default)]
pub struct PerNode {
    /// Whole GPUs; also `None` where the cluster chooses the number of nodes.
    pub gpus: Option<u32>,
    pub cores: Option<u32>,
}

pub fn fill(draft: &mut Draft, line: &Line, size: Size) -> Result<PerNode, SlurmError> {
    let nodes = size.nodes.unwrap_or(1);
    let tasks = match line.number("ntasks-per-node")? {
        None | Some(0) => size.tasks.unwrap_or(nodes).div_ceil(nodes).max(1),
        Some(each) => each,
    };
    let whole = whole_gpus(line, size, tasks)?;
    let count = whole.map_or(0, |(_, count)| count);
    let mut per_node = PerNode { gpus: None, cores: cores(line, tasks, count)? };
    if let Some(shards) = last_resource(line, "shard") {
        let share = share_of_gpu(shards, nodes, count)
            .map_err(|advice| SlurmError::new(format!("--gres=shard is not supported: {advice}")))?;
        set!(draft.gpus = vec![share]);
        fill_gpu_type(draft, gpus(shards).0, true);
    } else {
        if size.nodes.is_some() {
            set!(draft.nodes = nodes);
        }
        if let Some((model, count)) = whole {
            if size.nodes.is_some() {
                set!(draft.gpus_per_node = count);
                per_node.gpus = Some(count);
            } else {
                set!(draft.gpus = vec![Gpus::Count(GpuCount::exactly(count))]);
            }
            fill_gpu_type(draft, model, size.nodes != Some(1));
        }
    }
    if let Some(cores) = per_node.cores {
        set!(draft.cores = cores);
    }
    if let Some(mib) = memory_mib(line, tasks, count)? {
        set!(draft.mem = Input::Value(mib));
    }
    let devices = devices(line)?;
    if !devices.is_empty() {
        set!(draft.devices = devices);
    }
    Ok(per_node)
}

/// In Slurm, a request for GPUs without a type takes any on each node. The planner still prefers one type.
fn fill_gpu_type(draft: &mut Draft, model: Option<&str>, may_mix: bool) {
    match model {
        Some(model) => set!(draft.gpu_type = vec![model.to_ascii_lowercase()]),
        None if may_mix => set!(draft.mix_types = true),
        None => {}
    }
}

/// The type and the number of GPUs on each node, or in all where the cluster chooses the number of nodes.
fn whole_gpus(line: &Line, size: Size, tasks: u32) -> Result<Option<(Option<&str>, u32)>, SlurmError> {
    let nodes = size.nodes.unwrap_or(1);
    let per_node = line.options.iter().rev().find_map(|option| match option.name {
        "gpus-per-node" => option.value.as_deref(),
        "gres" => last_resource(line, "gpu"),
        _ => None,
    });
    if let Some(value) = per_node {
        return Ok(Some(gpus(value)));
    }
    if let Some((model, total)) = line.value("gpus").map(gpus) {
        return Ok(Some((model, total.div_ceil(nodes))));
    }
    if let Some((all_tasks, each)) = size.tasks.zip(line.number("ntasks-per-gpu")?) {
        return Ok(Some((None, all_tasks.div_ceil(each).div_ceil(nodes))));
    }
    Ok(line.value("gpus-per-task").map(gpus).map(|(model, each)| (model, each.saturating_mul(tasks))))
}

/// `2` or `a100:2` shards as a share of one GPU.
fn share_of_gpu(shards: &str, nodes: u32, whole_gpus: u32) -> Result<Gpus, &'static str> {
    let per_gpu = SiteSettings::shards_per_gpu().ok_or("the site's slurm.toml cannot be read")?;
    let (model, count) = gpus(shards);
    if whole_gpus > 0 {
        return Err("request either shards or whole GPUs");
    }
    if count == 0 || model != Some(shards) && shards.rsplit(':').next() != Some(&count.to_string()) {
        return Err("the number of shards must be a positive integer");
    }
    if nodes > 1 || count > per_gpu {
        return Err("a job's shards must fit on one GPU; see shards-per-gpu in slurm.toml");
    }
    if count == per_gpu {
        return Ok(Gpus::Count(GpuCount::exactly(1)));
    }
    Ok(Gpus::Share(Vec::new(), count * MILLI_PER_GPU / per_gpu))
}

/// The cores of a node that has so many tasks and GPUs.
fn cores(line: &Line, tasks: u32, gpus: u32) -> Result<Option<u32>, SlurmError> {
    let last = line.options.iter().rfind(|option| ["cpus-per-task", "cpus-per-gpu"].contains(&option.name));
    let requested = match last.map(|option| option.name) {
        Some("cpus-per-task") => line.number("cpus-per-task")?.map(|each| each.saturating_mul(tasks).max(1)),
        Some(_) if gpus == 0 => line.number("cpus-per-gpu")?.map(|each| each.max(tasks)),
        Some(_) => line.number("cpus-per-gpu")?.map(|each| each.saturating_mul(gpus).max(1)),
        None if gpus == 0 && tasks > 1 => Some(tasks),
        // Beside GPUs a job gets their share of the cores.
        None => None,
    };
    let least = line.number("mincpus")?.map(|least| least.max(1));
    Ok(requested.max(least))
}

/// The memory of a node that has so many tasks and GPUs; 0 for no limit.
fn memory_mib(line: &Line, tasks: u32, gpus: u32) -> Result<Option<u64>, SlurmError> {
    let cpus = match line.number("cpus-per-gpu")? {
        None | Some(0) => line.number("cpus-per-task")?.unwrap_or(1).max(1).saturating_mul(tasks),
        Some(each) => each.saturating_mul(gpus.max(1)),
    };
    for (name, factor) in [("mem", 1), ("mem-per-gpu", gpus.max(1)), ("mem-per-cpu", cpus)] {
        match (name, line.value(name)) {
            (_, None) => {}
            // `--mem 0` is Slurm's form for all memory of the node.
            (_, Some("")) | ("mem", Some("0")) => return Ok(Some(0)),
            (_, Some(size)) => return Ok(Some(size_mib(&format!("--{name}"), size)?.saturating_mul(factor.into()))),
        }
    }
    Ok(None)
}

/// The devices of `--gres`, and the licenses.
fn devices(line: &Line) -> Result<Vec<(String, u32)>, SlurmError> {
    let mut devices = Vec::new();
    let mut seen = Vec::new();
    for resource in generic_resources(line) {
        let name = resource.split(':').next().unwrap_or_default();
        // A count of 0 requests nothing.
        if ["gpu", "shard"].contains(&name) || resource.ends_with(":0") || seen.contains(&resource) {
            continue;
        }
        if SHARES.contains(&name) {
            return Err(SlurmError::new(format!(
                "--gres={resource} is not supported: MPS and disk space cannot be reserved; --gres=shard:N requests \
                 part of a GPU"
            )));
        }
        seen.push(resource);
        devices.push(parse_device(resource).map_err(|fault| SlurmError::new(fault).with_context("--gres"))?);
    }
    for license in line.nonempty("licenses").into_iter().flat_map(|list| list.split(',')) {
        devices.push(parse_device(license).map_err(|fault| SlurmError::new(fault).with_context("--licenses"))?);
    }
    Ok(devices)
}

/// The items of `--gres`, such as `gpu:a100:2` and `fpga`.
fn generic_resources(line: &Line) -> impl Iterator<Item = &str> {
    let items = line.nonempty("gres").into_iter().flat_map(|list| list.split(',')).filter(|item| *item != "none");
    items.map(|item| item.trim_start_matches("gres").trim_start_matches([':', '/']))
}

/// The type and count, such as `a100:2`, of the last item of `--gres` with this name.
fn last_resource<'a>(line: &'a Line, name: &str) -> Option<&'a str> {
    let items = generic_resources(line).map(|item| item.split_once(':').unwrap_or((item, "1")));
    items.filter(|(known, _)| *known == name).map(|(_, count)| count).last()
}

#[cfg(test)]
mod tests {
    use api_model::request::Flags;
    use client::job::flags::to_words;

    use super::*;
    use crate::commands::sbatch::PROGRAM;
    use crate::options::spellings;

    /// The flags of `ares submit` that request the same.
    fn equivalent_flags(options: &str) -> Result<String, SlurmError> {
        let line = spellings::parse(&PROGRAM, options.split(' ').map(str::to_owned).collect())?;
        let mut draft = Draft::default();
        fill(&mut draft, &line, Size::derive(&line, &[])?)?;
        draft.job.request.command = vec!["true".to_owned()];
        let spec = draft.job.spec(api_model::request::defaults::RETRIES, Some(client::settings::Start::Fresh))?;
        let words = to_words(Flags::from_spec(proto::v1::JobSpec { name: String::new(), ..spec }));
        Ok(words.join(" "))
    }

    #[test]
    fn slurm_options_request_the_resources_of_all_tasks_on_a_node() {
        for (options, wanted) in [
            ("--gres=gpu:2 -c 4", "--gpus-per-node 2 --cores 4"),
            ("--nodes=1 --ntasks-per-node=8 --gpus-per-node=8 --mem=300G", "--gpus-per-node 8 --mem 300GiB"),
            ("--ntasks=4 --mem=64G --gpus-per-task=a100:2", "--gpus-per-node 8 --gpu-type a100 --mem 64GiB"),
            ("--mem=64G -N2 -n8 --gpus=a100:8", "--nodes 2 --gpus-per-node 4 --gpu-type a100 --mem 64GiB"),
            ("--gpus=16", "--gpus 16 --mix-types"),
            ("--mem-per-cpu=4G -c 4 -n 2", "--cores 8 --mem 32GiB"),
            ("--gres=gpu:2 --cpus-per-gpu=6 --mem-per-gpu 20G", "--gpus-per-node 2 --cores 12 --mem 40GiB"),
            ("--gres=gpu:2 --cpus-per-gpu=6 --mem-per-cpu 1G", "--gpus-per-node 2 --cores 12 --mem 12GiB"),
            ("-n 16", "--cores 16"),
            ("--cpus-per-gpu=2 -n 4", "--cores 4"),
            ("-n 2 --mincpus=6", "--cores 6"),
            ("-n 4 --ntasks-per-gpu=2", "--gpus-per-node 2"),
            ("--mem=0 -c 4", "--cores 4"),
            ("--nodes=2-4 --gres=gpu:1", "--nodes 2 --gpus-per-node 1 --mix-types"),
            ("--gres=gpu:2080ti", "--gpus-per-node 1 --gpu-type 2080ti"),
            ("--gpus-per-node=4 --gpus-per-task=1 --ntasks-per-node=4", "--gpus-per-node 4"),
            ("--gres=gpu:a100:2(S:0)", "--gpus-per-node 2 --gpu-type a100"),
            ("--licenses=matlab:2,solver", "--device matlab:2,solver:1"),
            ("--gres=gpu:1,fpga:2 -L solver", "--gpus-per-node 1 --device fpga:2,solver:1"),
            ("--gres=none", ""),
            ("--gres=fpga:0", ""),
            ("-N1 --gres=shard:A100:3", "--gpus 0.75 --gpu-type a100"),
            ("--gres=shard", "--gpus 0.25 --mix-types"),
            ("--gres=shard:4", "--gpus 1 --mix-types"),
        ] {
            assert_eq!(equivalent_flags(options).as_deref(), Ok(wanted), "{options}");
        }
    }

    #[test]
    fn a_refusal_names_the_slurm_option() {
        for (options, named) in [
            ("--gres=gpu:1,tmpdisk:10", "--gres"),
            ("--gres=shard:5", "--gres"),
            ("--gres=shard:1.5", "--gres"),
            ("-N2 --gres=shard:1", "--gres"),
            ("--gres=fpga:x", "--gres"),
            ("--licenses=solver:x", "--licenses"),
            ("--mem-per-cpu=x", "--mem-per-cpu"),
            ("--mem-per-gpu=0", "--mem-per-gpu"),
            ("--cpus-per-gpu=x", "--cpus-per-gpu"),
        ] {
            let error = equivalent_flags(options).expect_err(options);
            assert!(error.lines("sbatch").contains(named), "{options}");
        }
    }
}
