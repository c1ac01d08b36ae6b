//! The options with which sbatch, salloc and srun describe a job. `request` translates them.

use super::getopt::Arity::{Nothing, Perhaps, Value};
use super::getopt::Support::{But, Idle, No, Warns, Yes};
use super::getopt::{Opt, opt};

const NO_BUFFERS: &str = "there are no burst buffers";
const NO_IMAGE: &str = "specify an image with --container-image";
const OWN_CORES: &str = "a job can use all of its cores; set their number with --cpus-per-task";

/// Options common to sbatch, salloc and srun.
pub const SHARED: &[Opt] = &[
    opt("account", 'A', Value, Yes),
    opt("acctg-freq", '\0', Value, Idle),
    opt("bb", '\0', Value, No(NO_BUFFERS)),
    opt("bbf", '\0', Value, No(NO_BUFFERS)),
    opt("begin", 'b', Value, Yes),
    opt("chdir", 'D', Value, Yes),
    opt("cluster-constraint", '\0', Value, Idle),
    opt("clusters", 'M', Value, But("ares is the only cluster")),
    opt("comment", '\0', Value, Yes),
    opt("consolidate-segments", '\0', Nothing, Idle),
    opt("constraint", 'C', Value, But("matches node labels, such as ssd or 'rack=r1|rack=r2'")),
    opt("container", '\0', Value, No(NO_IMAGE)),
    opt("container-entrypoint", '\0', Nothing, But("it runs for each task")),
    opt("container-entrypoint-log", '\0', Nothing, Idle),
    opt("container-env", '\0', Value, Yes),
    opt("container-id", '\0', Value, No(NO_IMAGE)),
    opt("container-image", '\0', Value, Yes),
    opt("container-mount-home", '\0', Nothing, Yes),
    opt("container-mounts", '\0', Value, Yes),
    opt("container-name", '\0', Value, But("the container lasts until the job ends or restarts")),
    opt("container-readonly", '\0', Nothing, Yes),
    opt("container-remap-root", '\0', Nothing, Yes),
    opt("container-save", '\0', Value, Yes),
    opt("container-unshare", '\0', Value, No("a container shares its job's network, IPC and host name")),
    opt("container-workdir", '\0', Value, Yes),
    opt("container-writable", '\0', Nothing, Idle),
    opt("contiguous", '\0', Nothing, Warns("nodes are chosen by topology, not by name")),
    opt("core-spec", 'S', Value, No(OWN_CORES)),
    opt("cores-per-socket", '\0', Value, Idle),
    opt("cpu-freq", '\0', Value, No("jobs cannot set the CPU frequency")),
    opt("cpus-per-gpu", '\0', Value, Yes),
    opt("cpus-per-task", 'c', Value, Yes),
    opt("deadline", '\0', Value, Yes),
    opt("delay-boot", '\0', Value, Idle),
    opt("dependency", 'd', Value, But("after, afterok, afterany, afternotok, aftercorr, singleton; all must hold")),
    opt("distribution", 'm', Value, But("block, cyclic or plane, across nodes only")),
    opt("exclude", 'x', Value, Yes),
    opt("exclusive", '\0', Perhaps, But("whole nodes with all their cores and GPUs, whatever its value")),
    opt("extra", '\0', Value, Idle),
    opt("extra-node-info", 'B', Value, Idle),
    opt("gpu-bind", '\0', Value, But("closest shows all GPUs of the step; maps and masks count within the step")),
    opt("gpu-freq", '\0', Value, No("jobs cannot set the GPU frequency")),
    opt("gpus", 'G', Value, But("a job's total is rounded up to the same number on each node")),
    opt("gpus-per-node", '\0', Value, Yes),
    opt("gpus-per-socket", '\0', Value, No("--gpus-per-node")),
    opt("gpus-per-task", '\0', Value, Yes),
    opt("gres", '\0', Value, But("gpu, shard and declared devices; not mps")),
    opt("gres-flags", '\0', Value, Idle),
    opt("help", 'h', Nothing, Yes),
    opt("hint", '\0', Value, Idle),
    opt("hold", 'H', Nothing, Yes),
    opt("job-name", 'J', Value, Yes),
    opt("licenses", 'L', Value, Yes),
    opt(
        "mail-type",
        '\0',
        Value,
        But("BEGIN, END, FAIL, TIME_LIMIT, ALL, NONE; the others are accepted, and send nothing"),
    ),
    opt("mail-user", '\0', Value, Yes),
    opt("mcs-label", '\0', Value, Idle),
    opt("mem", '\0', Value, Yes),
    opt("mem-bind", '\0', Value, Idle),
    opt("mem-per-cpu", '\0', Value, Yes),
    opt("mem-per-gpu", '\0', Value, Yes),
    opt("mem-update", '\0', Value, No("a job keeps the memory that it requested")),
    opt("mincpus", '\0', Value, Yes),
    opt("network", '\0', Value, Idle),
    opt("nice", '\0', Perhaps, Yes),
    opt("no-container-entrypoint", '\0', Nothing, Idle),
    opt("no-container-mount-home", '\0', Nothing, Idle),
    opt("no-container-remap-root", '\0', Nothing, Idle),
    opt("no-kill", 'k', Perhaps, Warns("a job that loses a node is restarted")),
    opt("nodefile", 'F', Value, But("as --nodelist")),
    opt("nodelist", 'w', Value, But("the job runs only on these nodes; without --nodes, on all of them")),
    opt("nodes", 'N', Value, But("a range gets as many nodes as are free at submission, or else the fewest that fit")),
    opt("ntasks", 'n', Value, Yes),
    opt("ntasks-per-core", '\0', Value, Idle),
    opt("ntasks-per-gpu", '\0', Value, Yes),
    opt("ntasks-per-node", '\0', Value, Yes),
    opt("ntasks-per-socket", '\0', Value, Idle),
    opt("oom-kill-step", '\0', Perhaps, No("srun --kill-on-bad-exit ends a step with its first failure")),
    opt("overcommit", 'O', Nothing, But("a job still reserves a core for each task; steps may always overcommit")),
    opt("oversubscribe", 's', Nothing, Idle),
    opt("partition", 'p', Value, Yes),
    opt("power", '\0', Value, Idle),
    opt("prefer", '\0', Value, Idle),
    opt("priority", '\0', Value, Yes),
    opt("profile", '\0', Value, Idle),
    opt("qos", 'q', Value, But("a priority class; normal means no class")),
    opt("quiet", 'Q', Nothing, Yes),
    opt("reboot", '\0', Nothing, No("nodes are not rebooted for a job")),
    opt("reservation", '\0', Value, Yes),
    opt("resources", '\0', Value, No("--licenses")),
    opt("resv-ports", '\0', Perhaps, Warns("only MASTER_PORT is reserved")),
    opt("runtime", '\0', Value, No(NO_IMAGE)),
    opt("segment", '\0', Value, But("above 1, all nodes share one switch label; refused if no switch has that many")),
    opt("signal", '\0', Value, But("without B:, a script that traps the signal also receives it")),
    opt("sockets-per-node", '\0', Value, Idle),
    opt("spread-job", '\0', Nothing, Warns("set the number of nodes with --nodes")),
    opt("ready", '\0', Value, But("Ares only: as for ares submit")),
    opt("stall-file", '\0', Value, But("Ares only: as for ares submit")),
    opt("stall-pattern", '\0', Value, But("Ares only: as for ares submit")),
    opt("stall-startup", '\0', Value, But("Ares only: as for ares submit")),
    opt("stall-timeout", '\0', Value, But("Ares only: as for ares submit, such as 10m or off")),
    opt("spread-segments", '\0', Nothing, No("all segments of a job share one switch")),
    opt("stepmgr", '\0', Nothing, Idle),
    opt("switches", '\0', Value, But("1 places all nodes under one switch if possible")),
    opt("thread-spec", '\0', Value, No(OWN_CORES)),
    opt("threads-per-core", '\0', Value, Idle),
    opt("time", 't', Value, Yes),
    opt("time-min", '\0', Value, Idle),
    opt(
        "tmp",
        '\0',
        Value,
        Warns("disk space is neither checked nor reserved; choose nodes with large disks by --constraint"),
    ),
    opt("tres-bind", '\0', Value, But("only gres/gpu")),
    opt("tres-per-task", '\0', Value, But("only cpu and gres/gpu")),
    opt("use-min-nodes", '\0', Nothing, Yes),
    opt("warn-on-preempt", '\0', Perhaps, But("Ares only: sends --signal at a preemption too; =no overrides the site")),
    opt("wckey", '\0', Value, Idle),
];

/// Their other names.
pub const ALIASES: &[(&str, &str)] = &[
    ("tasks-per-node", "ntasks-per-node"),
    ("cluster", "clusters"),
    ("workdir", "chdir"),
    ("share", "oversubscribe"),
    ("cpu_bind", "cpu-bind"),
    ("mem_bind", "mem-bind"),
];

/// Those that `request` or `container` reads by itself, since they have no counterpart.
pub const OWN: &[&str] = &[
    "begin",
    "clusters",
    "comment",
    "container-entrypoint",
    "container-mount-home",
    "container-name",
    "container-readonly",
    "container-remap-root",
    "container-save",
    "deadline",
    "distribution",
    "error",
    "exclusive",
    "export",
    "get-user-env",
    "gid",
    "gpu-bind",
    "input",
    "mincpus",
    "no-requeue",
    "nodefile",
    "ntasks-per-gpu",
    "open-mode",
    "output",
    "partition",
    "qos",
    "segment",
    "switches",
    "test-only",
    "tmp",
    "tres-bind",
    "tres-per-task",
    "use-min-nodes",
    "ready",
    "stall-file",
    "stall-pattern",
    "stall-startup",
    "stall-timeout",
    "wait",
    "warn-on-preempt",
    "wrap",
];

#[cfg(test)]
mod tests {
    use client::submit::slurm_options::{SlurmOption, Translation, translated};

    use super::*;

    /// These commands and `#SBATCH` lines under `ares submit` must accept the same options.
    #[test]
    fn only_supported_options_translate_to_ares_options() {
        for option in SHARED.iter().filter(|option| !OWN.contains(&option.long)) {
            let theirs = SlurmOption { name: format!("--{}", option.long), value: "1".to_owned(), at: 0..0 };
            let fate = translated(vec![theirs], &[]).pop().map(|(_, fate)| fate);
            let is_known = match option.here {
                Yes | But(_) => matches!(fate, None | Some(Translation::Same(_))),
                Idle | Warns(_) | No(_) => !matches!(fate, Some(Translation::Same(ours)) if !ours.is_empty()),
            };
            assert!(is_known || option.long == "help", "{}", option.long);
        }
    }
}
