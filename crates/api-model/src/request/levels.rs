//! The feature levels that requests need. Replicas of an earlier release silently drop the fields that they don't know,
//! so every client checks these first. Each request is destructured exhaustively, so that a new field needs a decision.

use proto::{Message, v1};

use super::{Dependency, update};

/// A field that replicas below a feature level would drop silently, so that clients must refuse it there.
#[derive(Clone, Copy, Debug)]
pub struct LevelRequirement {
    pub level: u32,
    /// The field's name on the command line.
    pub flag: &'static str,
    /// The field's name over HTTP.
    pub key: &'static str,
}

pub trait NeedsLevel {
    /// The fields that are set and need more than feature level 1.
    fn level_requirements(&self) -> Vec<LevelRequirement>;
}

/// Each row has a level, a flag, an HTTP key, and whether the request sets the field.
fn of_set_fields(rows: &[(u32, &'static str, &'static str, bool)]) -> Vec<LevelRequirement> {
    rows.iter()
        .filter_map(|&(level, flag, key, is_set)| is_set.then_some(LevelRequirement { level, flag, key }))
        .collect()
}

impl NeedsLevel for v1::JobSpec {
    #[rustfmt::skip]
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self {
            shape, body, image, after, nice, devices, abroad, no_requeue, stall_timeout_ms, stall_startup_ms,
            // Level 1.
            name: _, priority: _, limit_ms: _, lease_ttl_ms: _, kill_grace_ms: _, retry: _, labels: _, tenant: _,
            queue: _, hold: _, begin_unix_ms: _, deadline_unix_ms: _, priority_class: _, checkpoint_signal: _,
            reservation: _, array: _,
            // A replica that drops it has no job defaults either.
            explicit_options: _,
        } = self;
        let empty = <(v1::Shape, v1::Body, v1::Attached, v1::Abroad)>::default();
        let v1::Shape {
            min_gpu_mem_mib, gpu_share_milli, gpu_share_mib, whole_nodes,
            // Level 1.
            nodes: _, ranks_per_node: _, gpus_per_rank: _, most_gpus_per_rank: _, gpu_types: _, cores_per_rank: _,
            mem_mib_per_rank: _, min_bandwidth_mbps: _, mix_types: _, topology: _, constraint: _, nodelist: _,
            exclude: _,
        } = shape.as_ref().unwrap_or(&empty.0);
        let v1::Body {
            gpu_indexes, no_rank_variables, attached, terminal, warning, upload, signal_scope, batch_signal,
            stall_pattern, stall_file, inputs, ready, persist,
            // It is the default, so a replica below its level leaves it out.
            auto_rank_variables: _,
            // Level 1.
            argv: _, env: _, cwd: _,
            // The client adds these, and leaves them out below their level.
            cwd_inode: _, input: _,
            // These apply only with an image.
            mounts: _, workdir: _, container_env: _,
        } = body.as_ref().unwrap_or(&empty.1);
        let v1::Attached {
            script, items, stdout, stderr, once, slurm, mail_types,
            // These only qualify the fields above.
            json_items: _, appends: _, known_as: _, mail_user: _,
        } = attached.as_ref().unwrap_or(&empty.2);
        let v1::Abroad { clusters, region, max_price: _, data: _, return_after_ms: _ } =
            abroad.as_ref().unwrap_or(&empty.3);
        let federated = "a job in another cluster";
        of_set_fields(&[
            (6, "--exclusive", "whole_nodes", *whole_nodes),
            (5, "--input with an array", "inputs", inputs.iter().any(|input| input.task.is_some())),
            (5, "--persist", "persist", !persist.is_empty()),
            (4, "--stall-pattern", "stall_pattern", !stall_pattern.is_empty()),
            (4, "--stall-file", "stall_file", !stall_file.is_empty()),
            (4, "--ready", "ready", !ready.is_empty()),
            (4, "--after ready:ID", "after", after.iter().any(|after| after.kind == Dependency::READY)),
            (4, "--input", "inputs", !inputs.is_empty()),
            (4, "--signal-scope", "signal_scope", !signal_scope.is_empty()),
            (4, "--signal B:", "warning", *batch_signal),
            (3, "--no-requeue", "no_requeue", *no_requeue),
            (3, "--stall-timeout", "stall_timeout_ms", *stall_timeout_ms > 0),
            (3, "--stall-startup", "stall_startup_ms", *stall_startup_ms > 0),
            (2, "--nice", "nice", *nice != 0),
            (2, "--after after:ID", "after", after.iter().any(|after| after.kind == "after")),
            (2, "--device", "devices", !devices.is_empty()),
            (3, "a share of a GPU", "gpu_share", *gpu_share_milli > 0),
            (3, "--gpu-mem", "gpu_mem_mib", *gpu_share_mib > 0),
            (2, "--gpu-ids", "gpu_ids", *gpu_indexes),
            (2, "--rank-variables", "rank_variables", *no_rank_variables),
            (2, "--image", "image", !image.is_empty()),
            (3, "--upload", "upload", upload.is_some()),
            (2, federated, "anywhere", abroad.is_some() && clusters.is_empty() && region.is_empty()),
            (2, federated, "clusters", !clusters.is_empty()),
            (2, federated, "region", !region.is_empty()),
            (2, "--pty", "terminal", *terminal),
            (2, "--signal", "warning", warning.is_some()),
            (2, "a script that travels with its job", "script", !script.is_empty()),
            (2, "a task for each line or element", "items", !items.is_empty()),
            (2, "--stdout", "stdout", !stdout.is_empty()),
            (2, "--stderr", "stderr", !stderr.is_empty()),
            (2, "a batch script on several nodes", "once", *once),
            (2, "a job with Slurm's variables", "compat", *slurm),
            (2, "--mail-type", "mail_types", !mail_types.is_empty()),
            (3, "--min-gpu-mem", "min_gpu_mem_mib", *min_gpu_mem_mib > 0),
        ])
    }
}

impl NeedsLevel for v1::SetTenantRequest {
    #[rustfmt::skip]
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self {
            members_read, direct_members, default_for, limit_gpus_per_user, limit_jobs_per_user, idle, budget_gpu_ms,
            max_pending_per_user, default_priority_class, owners, members, start_within_ms, start_share_ppm,
            // Level 1.
            request_id: _, name: _, create: _, parent: _, weight: _, guaranteed: _, limit_by_type: _, limit_gpus: _,
            limit_cores: _, limit_mem_mib: _, may_borrow: _, default_limit_ms: _, max_pending: _, max_limit_ms: _,
        } = self;
        of_set_fields(&[
            (6, "--members-read", "members_read", members_read.is_some()),
            (6, "--direct-members", "direct_members", direct_members.is_some()),
            (5, "--default-for", "default_for", default_for.is_some()),
            (5, "--limit-gpus-per-user", "limit_gpus_per_user", limit_gpus_per_user.is_some()),
            (5, "--limit-jobs-per-user", "limit_jobs_per_user", limit_jobs_per_user.is_some()),
            (3, "an idle policy", "idle", idle.is_some()),
            (3, "--budget", "budget_gpu_ms", budget_gpu_ms.is_some()),
            (2, "--max-pending-per-user", "max_pending_per_user", max_pending_per_user.is_some()),
            (2, "--default-priority-class", "default_priority_class", default_priority_class.is_some()),
            (2, "--owners", "owners", owners.is_some()),
            (2, "--members", "members", members.is_some()),
            (2, "--start-within", "start_within_ms", start_within_ms.is_some()),
            (2, "--start-share", "start_share_ppm", start_share_ppm.is_some()),
        ])
    }
}

impl NeedsLevel for v1::SetPolicyRequest {
    #[rustfmt::skip]
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self {
            preempt_grace_ms, checkpoint_size_mib, checkpoint_quota_mib, trace_collector, idle, gpu_sharing, lease_ms,
            stall_timeout_ms, stall_startup_ms, uploads, default_priority_class, max_priority,
            // Level 1.
            request_id: _, order: _, reservations: _, aged_after_ms: _, min_run_ms: _, preemptions: _, claim_ms: _,
            turn_gpu_ms: _, turn_run_ms: _, turn_wait_ms: _,
        } = self;
        let is_https = trace_collector.as_ref().is_some_and(|url| url.starts_with("https:"));
        of_set_fields(&[
            (4, "--preempt-grace", "preempt_grace_ms", preempt_grace_ms.is_some_and(|ms| ms > 0)),
            (4, "--checkpoint-size", "checkpoint_size_mib", checkpoint_size_mib.is_some()),
            (4, "--checkpoint-quota", "checkpoint_quota_mib", checkpoint_quota_mib.is_some()),
            (4, "an HTTPS collector", "trace_collector", is_https),
            (3, "an idle policy", "idle", idle.is_some()),
            (3, "--gpu-sharing", "gpu_sharing", gpu_sharing.is_some()),
            (3, "--lease unlimited", "lease_ms", *lease_ms == Some(proto::lease::UNLIMITED_MS)),
            (3, "--stall-timeout", "stall_timeout_ms", stall_timeout_ms.is_some()),
            (3, "--stall-startup", "stall_startup_ms", stall_startup_ms.is_some()),
            (3, "an upload limit", "an upload limit", uploads.is_some()),
            (2, "--default-priority-class", "default_priority_class", default_priority_class.is_some()),
            (2, "--max-priority", "max_priority", max_priority.is_some()),
            (2, "--lease", "lease_ms", lease_ms.is_some()),
            (2, "--trace-collector", "trace_collector", trace_collector.is_some()),
        ])
    }
}

impl NeedsLevel for v1::Priority {
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self { name: _, value: _, tenants: _, preempts: _, preemptible: _ } = self;
        Vec::new()
    }
}

impl NeedsLevel for v1::Partition {
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self { tenants, name: _, constraint: _, default_limit_ms: _, max_limit_ms: _, is_default: _, nodes: _ } =
            self;
        of_set_fields(&[(5, "--tenants", "tenants", !tenants.is_empty()), (2, "ares partition set", "partition", true)])
    }
}

impl NeedsLevel for v1::CreateReservationRequest {
    #[rustfmt::skip]
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self {
            request_id: _, name: _, maintenance: _, tenants: _, users: _, nodes: _, gpu_type: _, labels: _, count: _,
            start_unix_ms: _, duration_ms: _, requeue: _, reason: _,
        } = self;
        Vec::new()
    }
}

impl NeedsLevel for v1::Site {
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self { policy, job_defaults, tenants, priorities, partitions, licenses: _, roles: _ } = self;
        let defaults = job_defaults.as_ref().and_then(|defaults| v1::JobSpec::decode(&defaults.spec[..]).ok());
        let mut all = of_set_fields(&[(4, "ares site", "site", true)]);
        all.extend(policy.iter().flat_map(NeedsLevel::level_requirements));
        all.extend(defaults.iter().flat_map(NeedsLevel::level_requirements));
        all.extend(tenants.iter().flat_map(NeedsLevel::level_requirements));
        all.extend(priorities.iter().flat_map(NeedsLevel::level_requirements));
        all.extend(partitions.iter().flat_map(NeedsLevel::level_requirements));
        all
    }
}

impl NeedsLevel for v1::UpdateJobRequest {
    #[rustfmt::skip]
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self {
            needs, name, option_names, tasks, top, limit_change_ms,
            // As old as the request.
            request_id: _, job_id: _, user: _, limit_ms: _, priority: _, priority_class: _, nice: _, array_limit: _,
            // It applies only with option_names.
            options: _,
        } = self;
        let v1::NewNeeds {
            parents,
            // As old as the request.
            gpus: _, most_gpus: _, gpus_per_node: _, ranks_per_node: _, gpu_types: _, cores_per_rank: _,
            mem_mib_per_rank: _, constraint: _, labels: _,
        } = needs.clone().unwrap_or_default();
        let names_server = parents.unwrap_or_default().after.iter().any(|after| after.kind == Dependency::READY);
        let mut rows = vec![
            (2, "ares update", "update", true),
            (3, "--set-name", "name", name.is_some()),
            (4, "--after ready:ID", "after", names_server),
            (6, "--top", "top", top.is_some()),
            (6, "NumTasks", "tasks", tasks.is_some()),
            (7, "a time limit with + or -", "limit_change_ms", *limit_change_ms != 0),
        ];
        rows.extend(option_names.iter().filter_map(|name| update::option(name)).map(|it| (6, it.flag, it.key, true)));
        of_set_fields(&rows)
    }
}

impl NeedsLevel for v1::SetReservationRequest {
    #[rustfmt::skip]
    fn level_requirements(&self) -> Vec<LevelRequirement> {
        let Self {
            duration_change_ms,
            // As old as the request.
            request_id: _, name: _, maintenance: _, tenants: _, users: _, nodes: _, start_unix_ms: _, duration_ms: _,
            requeue: _, reason: _,
        } = self;
        of_set_fields(&[
            (6, "ares reservation set", "changing a reservation", true),
            (7, "a duration with + or -", "duration_change_ms", *duration_change_ms != 0),
        ])
    }
}
