//! Options of Slurm in the terms of Ares.
//!
//! In Slurm a job's script runs once, and its tasks are what `srun` starts. So the script gets the cores, memory and GPUs
//! of all tasks on its node, in one process.

use api_model::view::format_gpus;
use client::submit::directives::{Directive, merged};
use client::submit::slurm_site::SiteSettings;
use client::values::{of_slurm, size_mib, spelled_mib};
use proto::gpu_share::MILLI_PER_GPU;

use crate::error::SlurmError;
use crate::options::getopt::Line;
use crate::options::submit_options::MAY_BE_EMPTY;
use crate::options::values::{export_items, gpus, is_no_limit};

/// Slurm's options with a counterpart, and those of pyxis: and the option of Ares. Those without one
/// tell how many tasks there are.
const SAME: [(&str, &str); 41] = [
    ("--job-name", "--name"),
    ("--nodes", "--nodes"),
    ("--ntasks-per-node", ""),
    ("--ntasks", ""),
    ("--cpus-per-task", "--cores"),
    ("--cpus-per-gpu", "--cores"),
    ("--mem", "--mem"),
    ("--mem-per-cpu", "--mem"),
    ("--mem-per-gpu", "--mem"),
    ("--time", "--time-limit"),
    ("--array", "--array"),
    ("--gpus", "--gpus"),
    ("--gpus-per-node", "--gpus"),
    ("--gpus-per-task", "--gpus"),
    ("--constraint", "--constraint"),
    ("--nodelist", "--nodelist"),
    ("--exclude", "--exclude"),
    ("--dependency", "--after"),
    ("--account", "--tenant"),
    ("--qos", "--priority-class"),
    ("--priority", "--priority"),
    ("--nice", "--nice"),
    ("--licenses", "--device"),
    ("--chdir", "--chdir"),
    ("--begin", "--begin"),
    ("--deadline", "--deadline"),
    ("--export", "--export"),
    ("--hold", "--hold"),
    ("--reservation", "--reservation"),
    ("--signal", "--signal"),
    ("--no-requeue", "--retries"),
    ("--output", "--stdout"),
    ("--error", "--stderr"),
    ("--open-mode", "--open-mode"),
    ("--comment", "--label"),
    ("--mail-type", "--mail-type"),
    ("--mail-user", "--mail-user"),
    ("--container-image", "--image"),
    ("--container-mounts", "--mount"),
    ("--container-workdir", "--workdir"),
    ("--container-env", "--env"),
];
/// Those of them that `request` or `sbatch` translates, because that takes more than their value.
const TRANSLATED_ELSEWHERE: [&str; 9] =
    ["begin", "comment", "deadline", "error", "export", "no-requeue", "open-mode", "output", "qos"];
/// Generic resources that are no devices.
const SHARES: [&str; 2] = ["mps", "tmpdisk"];
const NO_SHARES: &str = "MPS and disk space cannot be reserved; --gres=shard:N requests part of a GPU";
const SHARD: &str = "--gres=shard";
/// Pairs in which the second option wins if a script has both, since Slurm would merge them.
const OUTRANKED: [(&str, &str); 5] = [
    ("--gpus-per-task", "--gpus-per-node"),
    ("--gpus-per-task", "--gpus"),
    ("--gpus", "--gpus-per-node"),
    ("--ntasks", "--ntasks-per-node"),
    ("--mem-per-cpu", "--mem"),
];

/// An option by its long name, with its dashes.
#[derive(Clone)]
struct SlurmOption {
    name: String,
    value: String,
}

/// The parts of a script's request on which the translation of its other options depends.
struct RequestContext {
    names_nodes: bool,
    nodes: u32,
    /// Tasks, and their GPUs, on each node.
    tasks: u32,
    gpus: u32,
    cpus: Option<u32>,
    cpus_of_gpu: Option<u32>,
}

impl RequestContext {
    fn of(options: &[SlurmOption]) -> Self {
        let value = |name: &str| options.iter().find(|option| option.name == name).map(|option| option.value.as_str());
        let number =
            |name: &str| value(name).and_then(|value| least(value).parse::<u32>().ok()).filter(|value| *value > 0);
        let nodes = number("--nodes").unwrap_or(1);
        let tasks = number("--ntasks-per-node").unwrap_or_else(|| number("--ntasks").unwrap_or(nodes).div_ceil(nodes));
        let gpus = |name: &str| value(name).map(|value| gpus(value).1);
        Self {
            names_nodes: value("--nodes").is_some(),
            nodes,
            tasks,
            gpus: gpus("--gpus-per-node")
                .or_else(|| gpus("--gpus").map(|all| all.div_ceil(nodes)))
                .or_else(|| gpus("--gpus-per-task").map(|each| each.saturating_mul(tasks)))
                .unwrap_or(0),
            cpus: number("--cpus-per-task"),
            cpus_of_gpu: number("--cpus-per-gpu"),
        }
    }
}

/// The options of Ares for those of the line that have a counterpart.
pub fn counterparts(line: &Line) -> Result<Vec<String>, SlurmError> {
    let options = effective(line);
    let context = RequestContext::of(&options);
    let has_shards = options.iter().any(|option| option.name == SHARD);
    let mut words = Vec::new();
    for SlurmOption { name, value } in &options {
        let unsupported = |advice: &str| SlurmError::new(format!("{name} is not supported: {advice}"));
        if name == SHARD {
            words.extend(translate_shards(value, &context).map_err(unsupported)?);
        } else if let Some(device) = name.strip_prefix("--gres=") {
            if SHARES.contains(&device.split(':').next().unwrap_or_default()) {
                return Err(unsupported(NO_SHARES));
            }
            words.push(format!("--device={device}"));
        } else if let Some((_, ours)) = SAME.iter().find(|(theirs, _)| theirs == name)
            && !(name == "--nodes" && has_shards)
        {
            words.extend(translate(name, ours, value, &context));
        }
    }
    // Several of Slurm's options can become the same one.
    let directives = words.into_iter().map(Directive::of_word).collect();
    Ok(merged(vec![directives]).into_iter().flat_map(|directive| directive.words).collect())
}

/// Replaces the Ares option names in a message with Slurm's.
pub fn in_their_words(text: &str) -> String {
    let word = |word: &str| {
        let option = word.trim_end_matches([':', ',', ';', '.']);
        if option == "--env" {
            return word.replacen(option, "--export", 1);
        }
        if option == "--device" {
            return word.replacen(option, "--gres or --licenses", 1);
        }
        let mut theirs = SAME.iter().filter(|(_, ours)| !ours.is_empty() && *ours == option).map(|(theirs, _)| *theirs);
        let is_the_same = theirs.clone().any(|theirs| theirs == option);
        let next = theirs.next();
        let other = if is_the_same { None } else { next };
        other.map_or_else(|| word.to_owned(), |theirs| word.replacen(option, theirs, 1))
    };
    text.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

/// The options that take effect in Slurm, where the last duplicate wins. `--gres` is split by resource.
fn effective(line: &Line) -> Vec<SlurmOption> {
    let mut options = Vec::new();
    for option in line.options.iter().filter(|option| !TRANSLATED_ELSEWHERE.contains(&option.name)) {
        let value = option.value.as_deref().unwrap_or(if option.name == "nice" { "100" } else { "" });
        if !(value.is_empty() && MAY_BE_EMPTY.contains(&option.name)) {
            options.push(SlurmOption { name: format!("--{}", option.name), value: value.to_owned() });
        }
    }
    let resources = |theirs: SlurmOption| -> Vec<SlurmOption> {
        let resource = |one: &str| {
            let one = one.trim_start_matches("gres").trim_start_matches([':', '/']);
            let (name, value) = match one.split_once(':').unwrap_or((one, "1")) {
                ("gpu", count) => ("--gpus-per-node".to_owned(), count.to_owned()),
                ("shard", count) => (SHARD.to_owned(), count.to_owned()),
                _ => (format!("--gres={one}"), String::new()),
            };
            SlurmOption { name, value }
        };
        if theirs.name != "--gres" {
            return vec![theirs];
        }
        // A count of 0 requests nothing, and for GPUs it also overrides a default.
        let is_request = |one: &SlurmOption| !(one.name.starts_with("--gres=") && one.name.ends_with(":0"));
        theirs.value.split(',').filter(|one| *one != "none").map(resource).filter(is_request).collect()
    };
    let options: Vec<SlurmOption> = options.into_iter().flat_map(resources).collect();
    let counts = |at: &usize| {
        let name = &options[*at].name;
        let is_there = |other: &str| options.iter().any(|option| option.name == other);
        let is_outranked = |(less, more): &(&str, &str)| name == less && is_there(more);
        !options[at + 1..].iter().any(|later| later.name == *name) && !OUTRANKED.iter().any(is_outranked)
    };
    (0..options.len()).filter(counts).map(|at| options[at].clone()).collect()
}

/// Translates one option. Slurm counts some resources for the whole job; Ares counts them per node if the job names
/// nodes, and cores and memory per process.
fn translate(theirs: &str, ours: &str, value: &str, context: &RequestContext) -> Vec<String> {
    let one = |value: &str| vec![format!("{ours}={value}")];
    let number = || value.parse::<u32>().unwrap_or(1);
    let cores = |all: u32| vec![format!("--cores={}", all.max(1))];
    match theirs {
        "--gpus" | "--gpus-per-node" | "--gpus-per-task" => {
            let (kind, count) = gpus(value);
            let count = match theirs {
                "--gpus" => count.div_ceil(context.nodes),
                "--gpus-per-task" => count.saturating_mul(context.tasks),
                _ => count,
            };
            let option = if context.names_nodes { "--gpus-per-node" } else { "--gpus" };
            let kind = kind.map(|kind| format!("--gpu-type={}", kind.to_ascii_lowercase()));
            std::iter::once(format!("{option}={count}")).chain(kind).collect()
        }
        // Beside GPUs a job gets their share of the cores.
        "--ntasks" | "--ntasks-per-node" => {
            let has_cores = context.cpus.is_some() || context.gpus > 0 || context.tasks <= 1;
            if has_cores { Vec::new() } else { cores(context.tasks) }
        }
        "--cpus-per-task" => cores(number().saturating_mul(context.tasks)),
        "--cpus-per-gpu" => cores(number().saturating_mul(context.gpus.max(1))),
        // `--mem 0` is Slurm's form for all memory of the node.
        "--mem" if value == "0" => Vec::new(),
        "--mem" => one(value),
        "--mem-per-cpu" => {
            let by_gpus = context.cpus_of_gpu.map(|each| each.saturating_mul(context.gpus.max(1)));
            one(&times(value, by_gpus.unwrap_or(context.cpus.unwrap_or(1).saturating_mul(context.tasks))))
        }
        "--mem-per-gpu" => one(&times(value, context.gpus.max(1))),
        // Slurm's forms for no limit.
        "--time" if is_no_limit(value) => Vec::new(),
        "--time" => one(&of_slurm(value).unwrap_or_else(|| value.to_owned())),
        "--nodes" => one(least(value)),
        // Of the prefixes `B:`, `R:` and `RB:`, only B has an equivalent.
        "--signal" => match value.rsplit_once(':') {
            Some((prefix, signal)) if prefix.contains(['B', 'b']) => one(&format!("B:{signal}")),
            Some((_, signal)) => one(signal),
            None => one(value),
        },
        "--hold" => vec![ours.to_owned()],
        // `nvcr.io#nvidia/pytorch:24.07-py3`.
        "--container-image" => one(&value.replacen('#', "/", 1)),
        "--container-mounts" => {
            let plain = |text: &str| job_runtime::mount::Mount::parse(text).ok()?.0.as_job_option();
            value.split(',').map(|mount| format!("{ours}={}", plain(mount).as_deref().unwrap_or(mount))).collect()
        }
        "--container-env" => {
            let set = |name: &str| Some(format!("{ours}={name}={}", std::env::var(name).ok()?));
            value.split(',').filter_map(set).collect()
        }
        _ => one(value),
    }
}

/// `2` or `a100:2` shards as a share of one GPU.
fn translate_shards(value: &str, context: &RequestContext) -> Result<Vec<String>, &'static str> {
    let per_gpu = SiteSettings::shards_per_gpu().ok_or("the site's slurm.toml cannot be read")?;
    let (kind, count) = gpus(value);
    if context.gpus > 0 {
        return Err("request either shards or whole GPUs");
    }
    if count == 0 || kind != Some(value) && value.rsplit(':').next() != Some(&count.to_string()) {
        return Err("the number of shards must be a positive integer");
    }
    if context.nodes > 1 || count > per_gpu {
        return Err("a job's shards must fit on one GPU; see shards-per-gpu in slurm.toml");
    }
    let share = format!("--gpus={}", format_gpus((count * MILLI_PER_GPU / per_gpu).into()));
    Ok(std::iter::once(share).chain(kind.map(|kind| format!("--gpu-type={}", kind.to_ascii_lowercase()))).collect())
}

/// `2-4`, `2,4`: the least number of nodes.
fn least(value: &str) -> &str {
    value.split(['-', ',']).next().unwrap_or(value)
}

fn times(size: &str, factor: u32) -> String {
    match size_mib("--mem", size) {
        Ok(mib) if factor != 1 => spelled_mib(mib.saturating_mul(factor.into()).max(1)),
        _ => size.to_owned(),
    }
}

/// `ALL,FOO=1`: Slurm copies and sets variables with one option, Ares with two.
pub fn exported(value: &str) -> Vec<String> {
    let (set, named): (Vec<&str>, Vec<&str>) = export_items(value).into_iter().partition(|word| word.contains('='));
    let word = |word: &str| match word.to_ascii_lowercase().as_str() {
        keyword @ ("all" | "none") => Some(keyword.to_owned()),
        // Slurm leaves out variables that are not set.
        _ => std::env::var_os(word).map(|_| word.to_owned()),
    };
    let named: Vec<String> = named.into_iter().filter_map(word).collect();
    let named = (!named.is_empty()).then(|| format!("--export={}", named.join(",")));
    named.into_iter().chain(set.into_iter().map(|word| format!("--env={word}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::sbatch::PROGRAM;
    use crate::options::spellings;

    fn translate_line(line: &str) -> String {
        let line = spellings::parse(&PROGRAM, line.split(' ').map(str::to_owned).collect()).expect("good options");
        counterparts(&line).map_or_else(|_| "refused".to_owned(), |words| words.join(" "))
    }

    #[test]
    fn slurm_options_translate_to_equivalent_ares_options() {
        for (line, wanted) in [
            ("--gres=gpu:2 --time=1:30:00 -c 4 --array=0-3", "--gpus=2 --time-limit=90m --cores=4 --array=0-3"),
            ("--nodes=1 --ntasks-per-node=8 --gpus-per-node=8 --mem=300G", "--nodes=1 --gpus-per-node=8 --mem=300G"),
            ("--ntasks=4 --mem=64G --gpus-per-task=a100:2", "--mem=64G --gpus=8 --gpu-type=a100"),
            ("--mem=64G -N2 -n8 --gpus=a100:8", "--mem=64G --nodes=2 --gpus-per-node=4 --gpu-type=a100"),
            ("--mem-per-cpu=4G -c 4 -n 2", "--mem=32GiB --cores=8"),
            ("--gres=gpu:2 --cpus-per-gpu=6 --mem-per-gpu 20G", "--gpus=2 --cores=12 --mem=40GiB"),
            ("--gres=gpu:2 --cpus-per-gpu=6 --mem-per-cpu 1G", "--gpus=2 --cores=12 --mem=12GiB"),
            ("-n 16", "--cores=16"),
            ("--mem=0 -c 4", "--cores=4"),
            ("--nodes=2-4 --gres=gpu:1", "--nodes=2 --gpus-per-node=1"),
            ("--gres=gpu:1,tmpdisk:10", "refused"),
            ("--gres=gpu:2080ti", "--gpus=1 --gpu-type=2080ti"),
            ("--gpus-per-node=4 --gpus-per-task=1 --ntasks-per-node=4", "--gpus=4"),
            ("--time=10 -c 2 -t 20", "--cores=2 --time-limit=20m"),
            ("-d afterok:12:13 --time=UNLIMITED", "--after=afterok:12:13"),
            ("--signal=B:USR1@60 -H", "--signal=B:USR1@60 --hold"),
            ("--gres=gpu:a100:2(S:0)", "--gpus=2 --gpu-type=a100"),
            ("--requeue --hint=nomultithread --mail-type END --mail-type FAIL", "--mail-type=END,FAIL"),
            ("--licenses=matlab:2,solver", "--device=matlab:2,solver"),
            ("--gres=gpu:1,fpga:2 -L solver", "--gpus=1 --device=fpga:2 --device=solver"),
            ("--gres=none", ""),
            ("--gres=fpga:0 --time=00:00:00", ""),
            ("-N1 --gres=shard:A100:3", "--gpus=0.75 --gpu-type=a100"),
            ("--gres=shard", "--gpus=0.25"),
            ("--gres=shard:4", "--gpus=1"),
            ("--gres=shard:5", "refused"),
            ("--gres=shard:1.5", "refused"),
            ("-N2 --gres=shard:1", "refused"),
            (
                "--container-image=nvcr.io#nvidia/cuda:12 --container-mounts=/a:/b:ro --container-mounts=/c --container-workdir /b",
                "--image=nvcr.io/nvidia/cuda:12 --mount=/a:/b:ro --mount=/c --workdir=/b",
            ),
            ("--container-env=NO_SUCH_VARIABLE --no-container-mount-home --container-remap-root", ""),
        ] {
            assert_eq!(translate_line(line), wanted, "{line}");
        }
    }

    #[test]
    fn errors_use_the_slurm_option_names() {
        let message = "--time-limit \"x\" is not a valid duration: correct --tenant, --mem";
        assert_eq!(in_their_words(message), "--time \"x\" is not a valid duration: correct --account, --mem");
    }
}
