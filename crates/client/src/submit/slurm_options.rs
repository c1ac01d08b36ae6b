//! Options of Slurm in the terms of Ares.
//!
//! In Slurm a job's script runs once, and its tasks are what `srun` starts. So the script gets the cores, memory and GPUs
//! of all tasks on its node, in one process. Ares starts that process on each node.

use std::ops::Range;

use api_model::view::format_gpus;
use job_runtime::sweep_item::Word;
use proto::gpu_share::MILLI_PER_GPU;

use super::slurm_site::SiteSettings;
use crate::values::{of_slurm, size_mib, spelled_mib};

/// Slurm's options with a counterpart, and those of pyxis: long name, short name, and the option of Ares. Those without one
/// tell how many tasks there are.
const SAME: [(&str, &str, &str); 41] = [
    ("--job-name", "-J", "--name"),
    ("--nodes", "-N", "--nodes"),
    ("--ntasks-per-node", "", ""),
    ("--ntasks", "-n", ""),
    ("--cpus-per-task", "-c", "--cores"),
    ("--cpus-per-gpu", "", "--cores"),
    ("--mem", "", "--mem"),
    ("--mem-per-cpu", "", "--mem"),
    ("--mem-per-gpu", "", "--mem"),
    ("--time", "-t", "--time-limit"),
    ("--array", "-a", "--array"),
    ("--gpus", "-G", "--gpus"),
    ("--gpus-per-node", "", "--gpus"),
    ("--gpus-per-task", "", "--gpus"),
    ("--constraint", "-C", "--constraint"),
    ("--nodelist", "-w", "--nodelist"),
    ("--exclude", "-x", "--exclude"),
    ("--dependency", "-d", "--after"),
    ("--account", "-A", "--tenant"),
    ("--qos", "-q", "--priority-class"),
    ("--priority", "", "--priority"),
    ("--nice", "", "--nice"),
    ("--licenses", "-L", "--device"),
    ("--chdir", "-D", "--chdir"),
    ("--begin", "-b", "--begin"),
    ("--deadline", "", "--deadline"),
    ("--export", "", "--export"),
    ("--hold", "-H", "--hold"),
    ("--reservation", "", "--reservation"),
    ("--signal", "", "--signal"),
    ("--no-requeue", "", "--retries"),
    ("--output", "-o", "--stdout"),
    ("--error", "-e", "--stderr"),
    ("--open-mode", "", "--open-mode"),
    ("--comment", "", "--label"),
    ("--mail-type", "", "--mail-type"),
    ("--mail-user", "", "--mail-user"),
    ("--container-image", "", "--image"),
    ("--container-mounts", "", "--mount"),
    ("--container-workdir", "", "--workdir"),
    ("--container-env", "", "--env"),
];
/// Options that are accepted and have no effect. docs/reference/slurm.md lists them.
const QUIET: [(&str, &str); 29] = [
    ("--requeue", ""),
    ("--wait-all-nodes", ""),
    ("--no-kill", "-k"),
    ("--overcommit", "-O"),
    ("--oversubscribe", "-s"),
    ("--distribution", "-m"),
    ("--hint", ""),
    ("--cpu-bind", ""),
    ("--mem-bind", ""),
    ("--gpu-bind", ""),
    ("--threads-per-core", ""),
    ("--cores-per-socket", ""),
    ("--sockets-per-node", ""),
    ("--ntasks-per-core", ""),
    ("--ntasks-per-socket", ""),
    ("--contiguous", ""),
    ("--use-min-nodes", ""),
    ("--spread-job", ""),
    ("--kill-on-invalid-dep", ""),
    ("--acctg-freq", ""),
    ("--propagate", ""),
    ("--wckey", ""),
    ("--parsable", ""),
    ("--quiet", "-Q"),
    ("--verbose", "-v"),
    ("--container-writable", ""),
    ("--no-container-mount-home", ""),
    ("--no-container-remap-root", ""),
    ("--no-container-entrypoint", ""),
];
/// Unsupported options, with the closest alternative.
const LACKING: [(&str, &str, &str); 11] = [
    ("--partition", "-p", "only sbatch supports partitions; select nodes with --gpu-type, --constraint or --nodelist"),
    ("--exclusive", "", "request all of a node's GPUs instead, as with --gpus-per-node 8"),
    ("--clusters", "-M", "use --server to select another cluster"),
    ("--switches", "", "use --topology rack:prefer to keep the nodes close together"),
    ("--tmp", "", "disk space cannot be reserved"),
    ("--input", "-i", "redirect the command's input with <FILE"),
    ("--get-user-env", "", "start the script with #!/bin/bash -l to load your profile"),
    ("--wait", "-W", "use ares run to wait for the job"),
    ("--test-only", "", "use ares submit --dry-run"),
    ("--container-mount-home", "", "use --mount ~ to mount your home directory"),
    ("--container-remap-root", "", "containers always run under your own account"),
];
/// Generic resources that are no devices.
const SHARES: [&str; 2] = ["mps", "tmpdisk"];
const NO_SHARES: &str = "MPS and disk space cannot be reserved; --gres=shard:N requests part of a GPU";
const SHARD: &str = "--gres=shard";
const UNKNOWN: &str = "Ares has no equivalent";
/// Options without a value.
const FLAGS: [&str; 16] = [
    "--hold",
    "--requeue",
    "--no-requeue",
    "--exclusive",
    "--no-kill",
    "--overcommit",
    "--oversubscribe",
    "--contiguous",
    "--use-min-nodes",
    "--spread-job",
    "--parsable",
    "--quiet",
    "--verbose",
    "--wait",
    "--get-user-env",
    "--test-only",
];
/// Pairs in which the second option wins if a script has both, since Slurm would merge them.
const OUTRANKED: [(&str, &str); 6] = [
    ("--gpus-per-task", "--gpus-per-node"),
    ("--gpus-per-task", "--gpus"),
    ("--gpus", "--gpus-per-node"),
    ("--ntasks", "--ntasks-per-node"),
    ("--mem-per-cpu", "--mem"),
    ("--requeue", "--no-requeue"),
];

/// An option as a script has it, by its long name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlurmOption {
    pub name: String,
    pub value: String,
    pub at: Range<usize>,
}

/// The translation of a Slurm option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Translation {
    /// The equivalent Ares options.
    Same(Vec<String>),
    /// Unsupported and unsafe to ignore; holds the closest alternative.
    Lacking(&'static str),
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
    /// Processes that share what a node's tasks ask for.
    ranks: u32,
}

impl RequestContext {
    /// `explicit`: Ares options that override the script's, without dashes.
    fn of(options: &[SlurmOption], explicit: &[String]) -> Self {
        let value = |name: &str| options.iter().find(|option| option.name == name).map(|option| option.value.as_str());
        let number =
            |name: &str| value(name).and_then(|value| least(value).parse::<u32>().ok()).filter(|value| *value > 0);
        let is_explicit = |name: &str| explicit.iter().any(|option| option == name);
        let nodes = number("--nodes").unwrap_or(1);
        let tasks = number("--ntasks-per-node").unwrap_or_else(|| number("--ntasks").unwrap_or(nodes).div_ceil(nodes));
        let gpus = |name: &str| value(name).map(|value| gpus(value).1);
        Self {
            names_nodes: value("--nodes").is_some() || is_explicit("nodes"),
            nodes,
            tasks,
            gpus: gpus("--gpus-per-node")
                .or_else(|| gpus("--gpus").map(|all| all.div_ceil(nodes)))
                .or_else(|| gpus("--gpus-per-task").map(|each| each.saturating_mul(tasks)))
                .unwrap_or(0),
            cpus: number("--cpus-per-task"),
            cpus_of_gpu: number("--cpus-per-gpu"),
            ranks: if is_explicit("ranks-per-node") { tasks } else { 1 },
        }
    }
}

/// `--mem=4G -c 4 -N2`: each option with its value. An error is a word that belongs to none.
pub fn options(words: Vec<Word>) -> Result<Vec<SlurmOption>, Word> {
    let mut options: Vec<SlurmOption> = Vec::new();
    for word in words {
        let text = word.text.as_str();
        let parts = match text.strip_prefix("--") {
            Some(_) => Some(text.split_once('=').unwrap_or((text, ""))),
            None if text.starts_with('-') && text.is_char_boundary(2) && text.len() > 1 => Some(text.split_at(2)),
            None => None,
        };
        match (parts, options.last_mut()) {
            (Some((name, value)), _) => {
                options.push(SlurmOption { name: long(name), value: value.to_owned(), at: word.at.clone() });
            }
            (None, Some(last)) if last.value.is_empty() && !FLAGS.contains(&last.name.as_str()) => {
                (last.value, last.at.end) = (text.to_owned(), word.at.end);
            }
            (None, _) => return Err(word),
        }
    }
    Ok(options)
}

/// The long name of an option. Some have two.
fn long(name: &str) -> String {
    let same = SAME.iter().chain(&LACKING).map(|(long, short, _)| (*long, *short));
    let known = same.chain(QUIET).find(|(_, short)| *short == name).map(|(long, _)| long);
    known.unwrap_or(if name == "--tasks-per-node" { "--ntasks-per-node" } else { name }).to_owned()
}

/// Translates a script's options. `explicit`: Ares options that override them, without dashes.
pub fn translated(options: Vec<SlurmOption>, explicit: &[String]) -> Vec<(SlurmOption, Translation)> {
    let options = effective(options);
    let context = RequestContext::of(&options, explicit);
    let has_shards = options.iter().any(|option| option.name == SHARD);
    let fate = |theirs: &SlurmOption| {
        let name = theirs.name.as_str();
        if name == SHARD {
            return translate_shards(&theirs.value, &context).map_or_else(Translation::Lacking, Translation::Same);
        }
        if name == "--nodes" && has_shards {
            return Translation::Same(Vec::new());
        }
        if let Some(device) = name.strip_prefix("--gres=") {
            let is_share = SHARES.contains(&device.split(':').next().unwrap_or_default());
            return if is_share {
                Translation::Lacking(NO_SHARES)
            } else {
                Translation::Same(vec![format!("--device={device}")])
            };
        }
        if name == "--constraint" && theirs.value.contains(['(', '[']) {
            return Translation::Lacking("only sbatch expands brackets; write (a|b)&c as a&c|b&c");
        }
        match SAME.iter().find(|(long, ..)| *long == name) {
            Some((.., ours)) => Translation::Same(translate(name, ours, &theirs.value, &context)),
            None if QUIET.iter().any(|(long, _)| *long == name) => Translation::Same(Vec::new()),
            None => Translation::Lacking(
                LACKING.iter().find(|(long, ..)| *long == name).map_or(UNKNOWN, |(.., near)| *near),
            ),
        }
    };
    let with_fate = |theirs: SlurmOption| {
        let fate = fate(&theirs);
        (theirs, fate)
    };
    options.into_iter().map(with_fate).collect()
}

/// Replaces the Ares option names in a message with Slurm's.
pub fn in_their_words(text: &str) -> String {
    let word = |word: &str| {
        let option = word.trim_end_matches([':', ',', ';', '.']);
        if option == "--device" {
            return word.replacen(option, "--gres or --licenses", 1);
        }
        let mut theirs =
            SAME.iter().filter(|(_, _, ours)| !ours.is_empty() && *ours == option).map(|(theirs, ..)| *theirs);
        let is_the_same = theirs.clone().any(|theirs| theirs == option);
        let other = theirs.next().filter(|_| !is_the_same);
        other.map_or_else(|| word.to_owned(), |theirs| word.replacen(option, theirs, 1))
    };
    text.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

/// The tasks that a script wants on each node.
pub fn tasks(options: &[SlurmOption]) -> u32 {
    RequestContext::of(options, &[]).tasks
}

/// The options that take effect in Slurm, where the last duplicate wins. `--gres` is split by resource.
fn effective(options: Vec<SlurmOption>) -> Vec<SlurmOption> {
    let resources = |theirs: SlurmOption| -> Vec<SlurmOption> {
        let resource = |one: &str| {
            let one = one.trim_start_matches("gres").trim_start_matches([':', '/']);
            let (name, value) = match one.split_once(':').unwrap_or((one, "1")) {
                ("gpu", count) => ("--gpus-per-node".to_owned(), count.to_owned()),
                ("shard", count) => (SHARD.to_owned(), count.to_owned()),
                _ => (format!("--gres={one}"), String::new()),
            };
            SlurmOption { name, value, at: theirs.at.clone() }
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
    let cores = |all: u32| vec![format!("--cores={}", (all / context.ranks).max(1))];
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
            let has_cores = context.cpus.is_some() || context.gpus > 0 || context.tasks <= context.ranks;
            if has_cores { Vec::new() } else { cores(context.tasks) }
        }
        "--cpus-per-task" => cores(number().saturating_mul(context.tasks)),
        "--cpus-per-gpu" => cores(number().saturating_mul(context.gpus.max(1))),
        // `--mem 0` is Slurm's form for all memory of the node.
        "--mem" if value == "0" => Vec::new(),
        "--mem" => one(&times(value, 1, context.ranks)),
        "--mem-per-cpu" => {
            let by_gpus = context.cpus_of_gpu.map(|each| each.saturating_mul(context.gpus.max(1)));
            one(&times(
                value,
                by_gpus.unwrap_or(context.cpus.unwrap_or(1).saturating_mul(context.tasks)),
                context.ranks,
            ))
        }
        "--mem-per-gpu" => one(&times(value, context.gpus.max(1), context.ranks)),
        "--export" => exported(value),
        // Slurm's forms for no limit.
        "--time" if is_no_limit(value) => Vec::new(),
        "--time" => one(&of_slurm(value).unwrap_or_else(|| value.to_owned())),
        "--nodes" => one(least(value)),
        "--nodelist" | "--exclude" => one(&machines(value)),
        // Of the prefixes `B:`, `R:` and `RB:`, only B has an equivalent.
        "--signal" => match value.rsplit_once(':') {
            Some((prefix, signal)) if prefix.contains(['B', 'b']) => one(&format!("B:{signal}")),
            Some((_, signal)) => one(signal),
            None => one(value),
        },
        "--no-requeue" => one("0"),
        "--comment" => one(&format!("comment={value}")),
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

/// `a100:2`, `gpu:2`, `2(S:0)`: the type, if one is named, and the number.
pub fn gpus(value: &str) -> (Option<&str>, u32) {
    let value = value.split([',', '(']).next().unwrap_or_default();
    let value = value.strip_prefix("gpu:").unwrap_or(value);
    let (kind, count) = match value.rsplit_once(':') {
        Some((kind, count)) => (Some(kind), count),
        None if value.starts_with(|c: char| c.is_ascii_digit()) => (None, value),
        None => (Some(value), "1"),
    };
    (kind, count.parse().unwrap_or(1))
}

/// `2-4`, `2,4`: the least number of nodes.
fn least(value: &str) -> &str {
    value.split(['-', ',']).next().unwrap_or(value)
}

/// `n[01-03,7],m1`: the names one by one. A longer list stays as it is.
fn machines(list: &str) -> String {
    const MAX_HOSTLIST_NODES: usize = 128;
    vocabulary::hostlist::expand(list, MAX_HOSTLIST_NODES).map_or_else(|| list.to_owned(), |names| names.join(","))
}

/// The size multiplied by `times` and divided by `parts`.
fn times(size: &str, times: u32, parts: u32) -> String {
    match size_mib("--mem", size) {
        Ok(mib) if times != parts => spelled_mib((mib.saturating_mul(times.into()) / u64::from(parts)).max(1)),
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

/// Splits a value of `--export` at the commas outside quotes. As in Slurm, the quotes are kept.
pub fn export_items(value: &str) -> Vec<&str> {
    let (mut items, mut start, mut quote) = (Vec::new(), 0, None);
    for (at, c) in value.char_indices() {
        match (quote, c) {
            (Some(open), _) if open == c => quote = None,
            (None, '"' | '\'') if value[at + 1..].contains(c) => quote = Some(c),
            (None, ',') => {
                items.push(&value[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    items.push(&value[start..]);
    items
}

/// Whether a time limit is one of the spellings of "no limit", which include zero in any format.
pub fn is_no_limit(text: &str) -> bool {
    ["-1", "UNLIMITED", "INFINITE"].contains(&text.to_ascii_uppercase().as_str())
        || of_slurm(text).is_some_and(|duration| duration == "0h")
}

#[cfg(test)]
mod tests {
    use job_runtime::sweep_item::words;

    use super::*;

    /// The options of Ares for those of a line, and in brackets what can't be had.
    fn translate_line(line: &str, explicit: &[&str]) -> String {
        let options = options(words(line).expect("whole quotes")).expect("options alone");
        let explicit: Vec<String> = explicit.iter().map(|name| (*name).to_owned()).collect();
        let fate = |(theirs, fate): (SlurmOption, Translation)| match fate {
            Translation::Same(ours) => ours,
            Translation::Lacking(_) => vec![format!("[{}]", theirs.name)],
        };
        translated(options, &explicit).into_iter().flat_map(fate).collect::<Vec<_>>().join(" ")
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
            ("--nodes=2-4 --gres=gpu:1,tmpdisk:10", "--nodes=2 --gpus-per-node=1 [--gres=tmpdisk:10]"),
            ("--gpus-per-node=4 --gpus-per-task=1 --ntasks-per-node=4", "--gpus=4"),
            ("--time=10 -c 2 -t 20", "--cores=2 --time-limit=20m"),
            ("-d afterok:12:13 --time=UNLIMITED", "--after=afterok:12:13"),
            ("--no-requeue --signal=B:USR1@60 -H", "--retries=0 --signal=B:USR1@60 --hold"),
            ("--nodelist=n[08-10],m1", "--nodelist=n08,n09,n10,m1"),
            ("--gres=gpu:a100:2(S:0)", "--gpus=2 --gpu-type=a100"),
            ("--export=ALL,FOO=1 --comment='a b'", "--export=all --env=FOO=1 --label=comment=a b"),
            ("--export=PATH,NO_SUCH_VARIABLE", "--export=PATH"),
            ("-o logs/%j.out -e %x.err --open-mode=append", "--stdout=logs/%j.out --stderr=%x.err --open-mode=append"),
            ("--requeue --partition=gpu --mail-type END --exclusive", "[--partition] --mail-type=END [--exclusive]"),
            ("--frobnicate", "[--frobnicate]"),
            ("--licenses=matlab:2,solver", "--device=matlab:2,solver"),
            ("--gres=gpu:1,fpga:2,mps:50 -L solver", "--gpus=1 --device=fpga:2 [--gres=mps:50] --device=solver"),
            ("--gres=none", ""),
            ("--gres=fpga:0 --time=00:00:00", ""),
            ("-N1 --gres=shard:A100:3", "--gpus=0.75 --gpu-type=a100"),
            ("--gres=shard", "--gpus=0.25"),
            ("--gres=shard:4", "--gpus=1"),
            ("--gres=shard:5", "[--gres=shard]"),
            ("--gres=shard:1.5", "[--gres=shard]"),
            ("-N2 --gres=shard:1", "[--gres=shard]"),
            (
                "--container-image=nvcr.io#nvidia/cuda:12 --container-mounts=/a:/b:ro,/c --container-workdir /b",
                "--image=nvcr.io/nvidia/cuda:12 --mount=/a:/b:ro --mount=/c --workdir=/b",
            ),
            (
                "--container-env=NO_SUCH_VARIABLE --no-container-mount-home --container-remap-root",
                "[--container-remap-root]",
            ),
        ] {
            assert_eq!(translate_line(line, &[]), wanted, "{line}");
        }
    }

    #[test]
    fn errors_use_the_slurm_option_names() {
        let message = "--time-limit \"x\" is not a valid duration: correct --tenant, --mem";
        assert_eq!(in_their_words(message), "--time \"x\" is not a valid duration: correct --account, --mem");
    }

    #[test]
    fn slurm_translation_takes_command_line_options_into_account() {
        assert_eq!(translate_line("--gres=gpu:4", &["nodes"]), "--gpus-per-node=4");
        assert_eq!(translate_line("-n 4 -c 2 --mem=64G", &["ranks-per-node"]), "--cores=2 --mem=16GiB");
        let stray = options(words("--hold x").expect("whole quotes")).expect_err("a stray word");
        assert_eq!((stray.text.as_str(), stray.at), ("x", 7..8));
    }
}
