//! The variables that a job gets from its submitter, its site and its options.

use client::array::{self, MAX_RANGES};
use client::job::directory;
use client::job_sources::slurm_site::{INHERITED, SiteSettings};
use client::values::size_mib;
use job_runtime::slurm_env::{SLOTS_BY_CORES, TASK_SLOTS};
use job_runtime::steps::task_setup::{LIMITS, OVERRIDE_PREFIX, is_template};
use proto::v1;

use super::command_path::{Links, NODE_LINKS};
use super::draft::{Draft, set};
use super::resources::PerNode;
use crate::error::SlurmError;
use crate::options::getopt::Line;
use crate::options::values::{export_items, propagated_limits};

/// The GPUs per node that an exclusive job requested. It holds more, but its steps see only that many by default.
pub const REQUESTED_GPUS: &str = "SLURM_REQUESTED_GPUS_PER_NODE";

/// The variables that repeat an option's value.
const ECHOED: [(&str, &str); 17] = [
    ("SLURM_NTASKS_PER_NODE", "ntasks-per-node"),
    ("SLURM_CPUS_PER_TASK", "cpus-per-task"),
    ("SLURM_GPUS", "gpus"),
    ("SLURM_GPUS_PER_NODE", "gpus-per-node"),
    ("SLURM_GPUS_PER_TASK", "gpus-per-task"),
    ("SLURM_GPU_BIND", "gpu-bind"),
    ("SLURM_NTASKS_PER_GPU", "ntasks-per-gpu"),
    ("SLURM_CPUS_PER_GPU", "cpus-per-gpu"),
    ("SLURM_NTASKS_PER_CORE", "ntasks-per-core"),
    ("SLURM_NTASKS_PER_SOCKET", "ntasks-per-socket"),
    ("SLURM_THREADS_PER_CORE", "threads-per-core"),
    ("SLURM_HINT", "hint"),
    ("SLURM_DISTRIBUTION", "distribution"),
    ("SLURM_JOB_DEPENDENCY", "dependency"),
    ("SLURM_JOB_LICENSES", "licenses"),
    ("SLURM_JOB_RESERVATION", "reservation"),
    ("SLURM_JOB_SEGMENT_SIZE", "segment"),
];
/// The same for sizes, in MiB.
const SIZES: [(&str, &str); 3] =
    [("SLURM_MEM_PER_GPU", "mem-per-gpu"), ("SLURM_MEM_PER_NODE", "mem"), ("SLURM_MEM_PER_CPU", "mem-per-cpu")];

/// The site's variables, and what the job takes from the submitter's process.
pub fn fill_from_submitter(draft: &mut Draft, line: &Line, site: &SiteSettings) -> Result<(), SlurmError> {
    for (name, value) in &site.env {
        // A template is expanded on each node, and a plain value is a default.
        if is_template(value) {
            draft.add_variable(&format!("{OVERRIDE_PREFIX}{name}"), value);
        } else {
            draft.add_variable(name, std::env::var(name).as_ref().unwrap_or(value));
        }
    }
    if !site.text.is_empty() {
        draft.add_variable(INHERITED, &site.text);
    }
    fill_exported(draft, line.value("export").unwrap_or("ALL"))?;
    if let Some(names) = line.value("propagate") {
        draft.add_variable(LIMITS, propagated_limits(names)?);
    }
    for name in line.list("container-env") {
        if let Ok(value) = std::env::var(&name) {
            draft.add_variable(&name, value);
        }
    }
    if let Ok(here) = directory::current() {
        draft.add_variable("SLURM_SUBMIT_DIR", here.display());
    }
    draft.add_variable("SLURM_SUBMIT_HOST", rustix::system::uname().nodename().to_string_lossy());
    Ok(())
}

/// `ALL,A=1`: Slurm copies and sets variables with one option. Naming variables exports only those.
fn fill_exported(draft: &mut Draft, list: &str) -> Result<(), SlurmError> {
    let mut copied = Vec::new();
    for item in export_items(list) {
        match item.split_once('=') {
            Some(("", _)) => return Err(SlurmError::new(format!("--export {item:?} has no name; use NAME=VALUE"))),
            Some((name, value)) => draft.add_variable(name, value),
            None if item.eq_ignore_ascii_case("all") => copied.push("all"),
            // Slurm leaves out variables that are not set.
            None if std::env::var_os(item).is_some() => copied.push(item),
            None => {}
        }
    }
    if copied != ["all"] {
        copied.insert(0, "none");
    }
    set!(draft.export = Some(copied.join(",")));
    Ok(())
}

/// Slurm's variables that describe the request, which only the submission knows.
pub fn fill_from_options(
    draft: &mut Draft,
    line: &Line,
    tasks: Option<u32>,
    per_node: PerNode,
) -> Result<(), SlurmError> {
    for (name, option) in ECHOED {
        if let Some(value) = line.value(option) {
            draft.add_variable(name, value);
        }
    }
    for (name, option) in SIZES {
        if let Some(Ok(mib)) = line.value(option).map(|size| size_mib(option, size)) {
            draft.add_variable(name, mib);
        }
    }
    let cpus_per_task = line.number("cpus-per-task")?.unwrap_or(1);
    if let Some(tasks) = tasks {
        draft.add_variable("SLURM_NTASKS", tasks);
        draft.add_variable("SLURM_NPROCS", tasks);
    } else if line.has("exclusive") {
        draft.add_variable(TASK_SLOTS, SLOTS_BY_CORES);
    } else if let Some(slots @ 2..) = per_node.cores.and_then(|cores| cores.checked_div(cpus_per_task)) {
        draft.add_variable(TASK_SLOTS, slots);
    }
    if line.has("exclusive")
        && let Some(gpus @ 1..) = per_node.gpus
    {
        draft.add_variable(REQUESTED_GPUS, gpus);
    }
    if line.has("overcommit") {
        draft.add_variable("SLURM_OVERCOMMIT", 1);
    }
    if line.value("open-mode").is_some_and(|mode| mode.starts_with('a')) {
        draft.add_variable("SLURM_OPEN_MODE", "a");
    }
    if let Some(Ok(array)) = line.value("array").map(|text| array::read(text, MAX_RANGES)) {
        fill_from_array(draft, &array.ranges);
    }
    Ok(())
}

/// The variables of an array's tasks that are the same for all.
fn fill_from_array(draft: &mut Draft, ranges: &[v1::IndexRange]) {
    let lengths = ranges.iter().map(|range| (range.last - range.first).saturating_add(1));
    let count = lengths.fold(0, u32::saturating_add);
    let steps: Vec<u32> = ranges.windows(2).map(|pair| pair[1].first - pair[0].first).collect();
    let step = match steps.first() {
        Some(first) if count as usize == ranges.len() && steps.iter().all(|step| step == first) => *first,
        _ => 1,
    };
    draft.add_variable("SLURM_ARRAY_TASK_MIN", ranges.first().map_or(0, |range| range.first));
    draft.add_variable("SLURM_ARRAY_TASK_MAX", ranges.last().map_or(0, |range| range.last));
    draft.add_variable("SLURM_ARRAY_TASK_COUNT", count);
    draft.add_variable("SLURM_ARRAY_TASK_STEP", step);
}

/// The variables that only a batch job has. `export`: the value of `--export`.
pub fn batch_variables(export: Option<&str>, links: Option<&Links>) -> Vec<(String, String)> {
    let list = export.unwrap_or("ALL");
    let items = export_items(list);
    let exports_all = items.iter().any(|item| item.eq_ignore_ascii_case("all"));
    let mut variables = Vec::new();
    // Applications use this name too, so the submitter's value wins.
    let inherits_own = (exports_all || items.contains(&"ENVIRONMENT")) && std::env::var_os("ENVIRONMENT").is_some();
    if !inherits_own && !items.iter().any(|item| item.starts_with("ENVIRONMENT=")) {
        variables.push(("ENVIRONMENT".to_owned(), "BATCH".to_owned()));
    }
    if !list.eq_ignore_ascii_case("all") {
        variables.push(("SLURM_EXPORT_ENV".to_owned(), list.to_owned()));
    }
    let path = format!("{OVERRIDE_PREFIX}PATH");
    match links {
        // First, since the submitter's PATH may lead to a real Slurm.
        Some(Links::OfNode) => variables.push((path, format!("{NODE_LINKS}:${{PATH}}"))),
        Some(Links::In(dir)) if !exports_all && !items.contains(&"PATH") => {
            variables.push((path, format!("${{PATH}}:{dir}")));
        }
        _ => {}
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_list_copies_and_sets_variables() {
        for (list, copied, value) in [
            ("ALL,A=1", "all", "1"),
            ("All,A='1,2',B=it's", "all", "'1,2'"),
            ("A=", "none", ""),
            ("PATH,NO_SUCH_VARIABLE,A=1", "none,PATH", "1"),
        ] {
            let mut draft = Draft::default();
            fill_exported(&mut draft, list).expect("a list");
            assert_eq!([draft.job.request.export.as_deref(), draft.variable("A")], [Some(copied), Some(value)]);
        }
    }

    #[test]
    fn a_batch_scripts_slurm_variables_reflect_its_submit_options() {
        for (array, last, step) in [("1-9:4", "9", "4"), ("1-2,7", "7", "1")] {
            let mut line = Line::default();
            line.set("cpus-per-task", 4);
            line.set("array", array);
            let mut draft = Draft::default();
            fill_from_options(&mut draft, &line, None, PerNode::default()).expect("good options");
            assert_eq!(draft.variable("SLURM_NTASKS"), None);
            assert_eq!(draft.variable("SLURM_CPUS_PER_TASK"), Some("4"));
            assert_eq!(draft.variable("SLURM_ARRAY_TASK_MAX"), Some(last));
            assert_eq!(draft.variable("SLURM_ARRAY_TASK_STEP"), Some(step));
        }
    }
}
