//! From a `JobSpec` back to the request: the flags that reproduce it, and the
//! user's names for the fields in a refusal.

use std::collections::HashMap;

use crate::view::{format_gpus, spelled};
use proto::v1;

use super::{GpuCount, defaults, format_mount, format_price, job_inputs, site_defaults};

/// The value of a flag. Sizes, signals and indexes are formatted by the client, which also parses them.
#[derive(Debug)]
pub enum FlagValue {
    Switch,
    Text(String),
    Mib(u64),
    DataSets(HashMap<String, u64>),
    Signal(u32),
    Warning { warning: v1::Warning, batch: bool },
    Indexes(v1::Array),
}

/// Flags of `ares submit` with their values.
#[derive(Debug, Default)]
pub struct Flags(pub Vec<(&'static str, FlagValue)>);

impl Flags {
    /// The flags that submit `spec` again, without defaults. Leaves out the command with its script and items, the
    /// environment, and what applied to the first run only: hold, times and dependencies.
    pub fn from_spec(spec: v1::JobSpec) -> Self {
        let is_persist_off = site_defaults::is_persist_off(&spec);
        let v1::JobSpec {
            name,
            priority,
            shape,
            limit_ms,
            lease_ttl_ms,
            kill_grace_ms,
            retry,
            labels,
            tenant,
            queue: _,
            body,
            image,
            hold: _,
            begin_unix_ms: _,
            deadline_unix_ms: _,
            after: _,
            priority_class,
            checkpoint_signal,
            reservation,
            array,
            nice,
            no_requeue,
            partitions,
            wait_for_nodes,
            stall_timeout_ms,
            stall_startup_ms,
            devices,
            abroad,
            explicit_options: _,
        } = spec;
        let is_share = shape.as_ref().is_some_and(v1::Shape::is_gpu_share);
        let v1::Shape {
            nodes,
            ranks_per_node,
            gpus_per_rank,
            most_gpus_per_rank,
            gpu_types,
            min_gpu_mem_mib,
            gpu_share_milli,
            gpu_share_mib,
            mix_types,
            cores_per_rank,
            mem_mib_per_rank,
            min_bandwidth_mbps,
            topology,
            constraint,
            nodelist,
            exclude,
            // `ares submit` has no flag for it.
            whole_nodes: _,
        } = shape.unwrap_or_default();
        let v1::Body {
            argv: _,
            env: _,
            cwd,
            cwd_inode: _,
            input: _,
            gpu_indexes,
            no_rank_variables,
            signal_scope,
            batch_signal,
            stall_pattern,
            stall_file,
            ready,
            persist,
            // It follows from where a job is submitted.
            parent: _,
            auto_rank_variables,
            mounts,
            workdir,
            container_env: _,
            upload,
            inputs,
            terminal: _,
            warning,
            attached,
        } = body.unwrap_or_default();
        let v1::Attached {
            script: _,
            items: _,
            json_items: _,
            stdout,
            stderr,
            appends,
            known_as: _,
            // Only a translation of Slurm's options sets these.
            once: _,
            slurm: _,
            mail_types,
            mail_user,
        } = attached.unwrap_or_default();
        let v1::Retry { max, initial_ms, mult_milli, max_ms, on_exit } = retry.unwrap_or_default();

        let ranks = ranks_per_node.max(1);
        let gpus = GpuCount { least: ranks * gpus_per_rank, most: ranks * most_gpus_per_rank.max(gpus_per_rank) };
        let has_default_grace = [0, defaults::kill_grace_ms(lease_ttl_ms)].contains(&kill_grace_ms);
        let multiplier = f64::from(mult_milli) / 1_000.0;

        let mut flags = Self::default();
        flags.text("--name", name);
        flags.text_if(gpu_share_milli > 0, "--gpus", format_gpus(gpu_share_milli.into()));
        flags.push_if(gpu_share_mib > 0, "--gpu-mem", FlagValue::Mib(gpu_share_mib));
        flags.text_if(nodes == 0 && !is_share, "--gpus", gpus);
        flags.text_if(nodes > 1, "--nodes", nodes);
        flags.text_if(nodes > 0 && gpus.least > 0 && !is_share, "--gpus-per-node", gpus.least);
        flags.text_if(ranks > 1, "--ranks-per-node", ranks);
        flags.text("--gpu-type", gpu_types.join(","));
        flags.push_if(min_gpu_mem_mib > 0, "--min-gpu-mem", FlagValue::Mib(min_gpu_mem_mib));
        flags.text_if(cores_per_rank > 0, "--cores", cores_per_rank);
        flags.push_if(mem_mib_per_rank > 0, "--mem", FlagValue::Mib(mem_mib_per_rank));
        flags.text_if(min_bandwidth_mbps > 0, "--min-bandwidth", format!("{min_bandwidth_mbps}MB/s"));
        flags.text("--topology", topology);
        flags.text("--partition", partitions.join(","));
        flags.text("--constraint", constraint);
        flags.text("--nodelist", nodelist.join(","));
        flags.text("--exclude", exclude.join(","));
        flags.text("--device", sorted_pairs(devices, ':').join(","));
        flags.text_if(gpu_indexes, "--gpu-ids", "index");
        flags.text_if(no_rank_variables, "--rank-variables", "off");
        flags.text_if(!no_rank_variables && !auto_rank_variables, "--rank-variables", "on");
        flags.text_if(priority_class.is_empty() && priority != 0, "--priority", priority);
        flags.text("--priority-class", priority_class);
        flags.text_if(nice != 0, "--nice", nice);
        flags.text_if(!["", "default"].contains(&tenant.as_str()), "--tenant", tenant);
        flags.text("--reservation", reservation);
        flags.0.extend(array.map(|array| ("--array", FlagValue::Indexes(array))));
        flags.text_if(limit_ms > 0, "--time-limit", spelled(limit_ms));
        flags.text_if(lease_ttl_ms > 0, "--lease-ttl", spelled(lease_ttl_ms));
        flags.text_if(!has_default_grace, "--kill-grace", spelled(kill_grace_ms));
        flags.text_if(stall_timeout_ms > 0, "--stall-timeout", spelled(stall_timeout_ms));
        flags.text_if(stall_startup_ms > 0, "--stall-startup", spelled(stall_startup_ms));
        flags.text("--stall-pattern", stall_pattern);
        flags.text("--stall-file", stall_file);
        flags.text("--ready", ready);
        flags.push_if(checkpoint_signal > 0, "--checkpoint-signal", FlagValue::Signal(checkpoint_signal));
        flags.0.extend(warning.map(|warning| ("--signal", FlagValue::Warning { warning, batch: batch_signal })));
        flags.text("--signal-scope", signal_scope);
        flags.text_if(max != defaults::RETRIES, "--retries", max);
        flags.text_if(initial_ms != defaults::RETRY_INITIAL_MS, "--retry-initial", spelled(initial_ms));
        flags.text_if(multiplier != defaults::RETRY_MULTIPLIER, "--retry-multiplier", multiplier);
        flags.text_if(max_ms != defaults::RETRY_MAX_MS, "--retry-max", spelled(max_ms));
        flags.text("--retry-on", on_exit.iter().map(u32::to_string).collect::<Vec<_>>().join(","));
        sorted_pairs(labels, '=').into_iter().for_each(|label| flags.text("--label", label));
        flags.text("--chdir", cwd);
        flags.text("--image", image);
        mounts.iter().for_each(|mount| flags.text("--mount", format_mount(mount)));
        flags.text("--workdir", workdir);
        if let Some(upload) = upload {
            // From the directory in which the job started.
            let up = "../".repeat(std::path::Path::new(&upload.directory).iter().count());
            flags.text("--upload", if up.is_empty() { ".".to_owned() } else { up });
        }
        job_inputs::format(&inputs).into_iter().for_each(|input| flags.text("--input", input));
        flags.text("--persist", persist);
        flags.push_if(is_persist_off, "--persist=", FlagValue::Switch);
        flags.text("--stdout", stdout);
        flags.text("--stderr", stderr);
        flags.text_if(appends, "--open-mode", "append");
        flags.text("--mail-type", mail_types.join(","));
        flags.text("--mail-user", mail_user);
        flags.0.extend(abroad.map(Self::from_federation).unwrap_or_default().0);
        flags.push_if(mix_types, "--mix-types", FlagValue::Switch);
        flags.push_if(no_requeue, "--no-requeue", FlagValue::Switch);
        flags.push_if(wait_for_nodes, "--wait-for-nodes", FlagValue::Switch);
        flags
    }

    /// The flags that select the clusters in which a job may run.
    pub fn from_federation(abroad: v1::Abroad) -> Self {
        let v1::Abroad { clusters, region, max_price, data, return_after_ms } = abroad;
        let mut flags = Self::default();
        flags.push_if(clusters.is_empty() && region.is_empty(), "--anywhere", FlagValue::Switch);
        flags.text("--cluster", clusters.join(","));
        flags.text("--region", region);
        flags.text("--max-price", max_price.map(format_price).unwrap_or_default());
        flags.push_if(!data.is_empty(), "--data", FlagValue::DataSets(data));
        flags.text_if(return_after_ms > 0, "--return-after", spelled(return_after_ms));
        flags
    }

    /// Adds the flag unless its value is empty.
    fn text(&mut self, flag: &'static str, value: String) {
        self.push_if(!value.is_empty(), flag, FlagValue::Text(value));
    }

    fn text_if(&mut self, is_set: bool, flag: &'static str, value: impl ToString) {
        self.push_if(is_set, flag, FlagValue::Text(value.to_string()));
    }

    fn push_if(&mut self, is_set: bool, flag: &'static str, value: FlagValue) {
        self.0.extend(is_set.then_some((flag, value)));
    }
}

fn sorted_pairs(map: HashMap<String, impl std::fmt::Display>, separator: char) -> Vec<String> {
    let mut pairs: Vec<String> = map.into_iter().map(|(name, value)| format!("{name}{separator}{value}")).collect();
    pairs.sort_unstable();
    pairs
}

/// The flag for each field that the cluster may name in a refusal.
pub const FIELD_FLAGS: &[(&str, &str)] = &[
    ("gpu_indexes", "--gpu-ids"),
    ("no_rank_variables", "--rank-variables"),
    ("auto_rank_variables", "--rank-variables"),
    ("signal_scope", "--signal-scope"),
    ("body.persist", "--persist"),
    ("batch_signal", "--signal"),
    ("array", "--array"),
    ("checkpoint_signal", "--checkpoint-signal"),
    ("warning.signal", "--signal"),
    ("devices", "--device"),
    ("nice", "--nice"),
    ("no_requeue", "--no-requeue"),
    ("partitions", "--partition"),
    ("wait_for_nodes", "--wait-for-nodes"),
    ("shape.nodes", "--nodes"),
    ("shape.ranks_per_node", "--ranks-per-node"),
    ("shape.gpus_per_rank", "--gpus"),
    ("shape.most_gpus_per_rank", "--gpus"),
    ("shape.gpu_types", "--gpu-type"),
    ("shape.gpu_share_milli", "--gpus"),
    ("shape.gpu_share_mib", "--gpu-mem"),
    ("shape.min_gpu_mem_mib", "--min-gpu-mem"),
    ("shape.cores_per_rank", "--cores"),
    ("mem_mib_per_rank", "--mem"),
    ("min_bandwidth_mbps", "--min-bandwidth"),
    ("shape.topology", "--topology"),
    ("shape.constraint", "--constraint"),
    ("shape.nodelist", "--nodelist"),
    ("shape.exclude", "--exclude"),
    ("limit_ms", "--time-limit"),
    ("lease_ttl_ms", "--lease-ttl"),
    ("kill_grace_ms", "--kill-grace"),
    ("stall_timeout_ms", "--stall-timeout"),
    ("stall_startup_ms", "--stall-startup"),
    ("body.stall_pattern", "--stall-pattern"),
    ("body.stall_file", "--stall-file"),
    ("body.ready", "--ready"),
    ("retry.max", "--retries"),
    ("retry.on_exit", "--retry-on"),
    ("retry.initial_ms", "--retry-initial"),
    ("retry.mult_milli", "--retry-multiplier"),
    ("labels", "--label"),
    ("inputs", "--input"),
    ("body.env", "--env"),
    ("attached.items", "--array"),
    ("attached.stdout", "--stdout"),
    ("attached.stderr", "--stderr"),
    ("attached.mail_user", "--mail-user"),
    ("image", "--image"),
    ("body.mounts", "--mount"),
    ("body.workdir", "--workdir"),
    ("body.container_env", "--env"),
    ("begin_wall_ms", "--begin"),
    ("deadline_wall_ms", "--deadline"),
    ("after", "--after"),
    ("abroad.clusters", "--cluster"),
    ("abroad.region", "--region"),
    ("abroad.data", "--data"),
    ("abroad.return_after_ms", "--return-after"),
    ("array_limit", "--array-limit"),
];

/// The JSON key for each such field whose name differs by more than its enclosing message.
const FIELD_KEYS: &[(&str, &str)] = &[
    ("data", "data_mib"),
    ("argv", "command"),
    ("gpu_share_milli", "gpu_share"),
    ("gpu_share_mib", "gpu_mem_mib"),
    ("cwd", "directory"),
    ("retry.max", "retries"),
    ("retry.initial_ms", "retry_initial_ms"),
    ("retry.max_ms", "retry_max_ms"),
    ("retry.on_exit", "retry_on"),
    ("begin_wall_ms", "begin"),
    ("deadline_wall_ms", "deadline"),
    ("gpu_indexes", "gpu_ids"),
    ("no_rank_variables", "rank_variables"),
];

/// The request's JSON key for a field that the cluster names in a refusal, such as `shape.nodes`.
pub fn field_key(field: &str) -> &str {
    let inner = ["shape.", "body.", "attached.", "abroad."].into_iter().find_map(|outer| field.strip_prefix(outer));
    let field = inner.unwrap_or(field);
    FIELD_KEYS.iter().find(|(name, _)| *name == field).map_or(field, |(_, key)| key)
}
