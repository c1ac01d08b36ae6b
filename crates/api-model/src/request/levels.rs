//! The fields that are new in the latest feature level. A leader of the previous release silently drops them, so every
//! client refuses them until the cluster is at that level.

use proto::v1;
use vocabulary::release::LEVEL;

use crate::settings;

/// A field that is new in the latest feature level.
#[derive(Clone, Copy, Debug)]
pub struct NewField {
    /// Its name on the command line.
    pub flag: &'static str,
    /// Its name over HTTP.
    pub key: &'static str,
}

/// A request that has such fields.
pub trait NeedsLevel {
    /// The first of them that is set.
    fn new_field(&self) -> Option<NewField>;
}

/// Refuses the new field of this name, unless the cluster's `level` has it.
pub fn check_level(name: &str, level: u32) -> Result<(), String> {
    if level < LEVEL.into() {
        return Err(format!("{name} needs feature level {LEVEL}, the cluster uses {level}"));
    }
    Ok(())
}

const PARTITIONS: NewField = NewField { flag: "--partition", key: "partitions" };

/// `wait_for_nodes` needs no gate: below the level, every job waits for nodes.
impl NeedsLevel for v1::JobSpec {
    fn new_field(&self) -> Option<NewField> {
        if !self.partitions.is_empty() {
            return Some(PARTITIONS);
        }
        let body = self.body.as_ref()?;
        if body.parent.is_some() {
            return Some(NewField { flag: "a job without --upload from another job's directory", key: "parent" });
        }
        if body.inputs.iter().any(|input| input.pin != 0) {
            return Some(NewField { flag: "--input with @now", key: "an input with now" });
        }
        if body.inputs.iter().any(|input| input.read_only) {
            return Some(NewField { flag: "--input with :ro", key: "an input with read_only" });
        }
        if body.inputs.iter().any(|input| input.by_index) {
            return Some(NewField { flag: "--input with %a", key: "an input with %a or same_index" });
        }
        None
    }
}

impl NeedsLevel for v1::UpdateJobRequest {
    fn new_field(&self) -> Option<NewField> {
        if self.limit_change_ms != 0 {
            return Some(NewField { flag: "a time limit with + or -", key: "limit_change_ms" });
        }
        if self.option_names.iter().any(|name| name == "partition") {
            return Some(PARTITIONS);
        }
        if self.option_names.iter().any(|name| name == "wait_for_nodes") {
            return Some(NewField { flag: "--wait-for-nodes", key: "wait_for_nodes" });
        }
        None
    }
}

impl NeedsLevel for v1::SetPolicyRequest {
    fn new_field(&self) -> Option<NewField> {
        settings::new_field(self)
    }
}

impl NeedsLevel for v1::SetTenantRequest {
    fn new_field(&self) -> Option<NewField> {
        if self.forbids_pending.is_some() {
            return Some(NewField {
                flag: "--max-pending 0, which refuses every job unlike none,",
                key: "max_pending 0",
            });
        }
        if self.forbids_pending_per_user.is_some() {
            let flag = "--max-pending-per-user 0, which refuses every job unlike none,";
            return Some(NewField { flag, key: "max_pending_per_user 0" });
        }
        settings::new_field(self)
    }
}

impl NeedsLevel for v1::Priority {
    fn new_field(&self) -> Option<NewField> {
        self.across_tenants.then_some(NewField { flag: "--across-tenants", key: "across_tenants" })
    }
}

impl NeedsLevel for v1::Partition {
    fn new_field(&self) -> Option<NewField> {
        (!self.owners.is_empty()).then_some(NewField { flag: "--owners of a partition", key: "owners" })
    }
}

impl NeedsLevel for v1::ApplySiteRequest {
    fn new_field(&self) -> Option<NewField> {
        let site = self.site.as_ref()?;
        let of_policy = site.policy.as_ref().and_then(NeedsLevel::new_field);
        of_policy
            .or_else(|| site.tenants.iter().find_map(NeedsLevel::new_field))
            .or_else(|| site.priorities.iter().find_map(NeedsLevel::new_field))
            .or_else(|| site.partitions.iter().find_map(NeedsLevel::new_field))
            .or_else(|| site.rules.as_ref()?.rules.first().map(|_| NewField { flag: "[rules]", key: "rules" }))
    }
}

impl NeedsLevel for v1::SetReservationRequest {
    fn new_field(&self) -> Option<NewField> {
        if self.duration_change_ms != 0 {
            return Some(NewField { flag: "a duration with + or -", key: "duration_change_ms" });
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use vocabulary::release::FLOOR;

    use super::*;

    #[test]
    fn a_new_field_is_refused_below_the_latest_level() {
        assert!(check_level("--new", FLOOR.into()).is_err());
        assert_eq!(check_level("--new", LEVEL.into()), Ok(()));
        assert!(v1::UpdateJobRequest { limit_change_ms: -1, ..Default::default() }.new_field().is_some());
        assert!(v1::UpdateJobRequest { limit_ms: Some(1), ..Default::default() }.new_field().is_none());
        assert!(v1::SetReservationRequest { duration_change_ms: 1, ..Default::default() }.new_field().is_some());
        assert!(v1::Priority { across_tenants: true, ..Default::default() }.new_field().is_some());
        assert!(v1::Partition { owners: vec!["lab".into()], ..Default::default() }.new_field().is_some());
        assert!(v1::SetReservationRequest::default().new_field().is_none());
        assert!(v1::SetPolicyRequest { keep_files_ms: Some(1), ..Default::default() }.new_field().is_some());
    }

    #[test]
    fn a_partition_a_parent_and_each_new_kind_of_input_are_gated() {
        let is_new = |request: &str| {
            serde_json::from_str::<crate::request::JobRequest>(request).unwrap().into_spec().new_field().is_some()
        };
        assert!(is_new(r#"{"partitions": ["short"]}"#) && !is_new(r#"{"wait_for_nodes": true}"#));
        assert!(is_new(r#"{"parent": {"job": 1, "root": "/w"}}"#));
        for field in ["now", "read_only", "same_index"] {
            assert!(is_new(&format!(r#"{{"inputs": [{{"job": 1, "path": "a", "{field}": true}}]}}"#)), "{field}");
        }
        assert!(is_new(r#"{"inputs": [{"job": 1, "path": "%a"}]}"#));
        assert!(!is_new(r#"{"inputs": [{"job": 1, "path": "a"}], "persist": ""}"#));
    }

    /// A field that is added to one of these requests stops this test from compiling. Before you list it here, return it
    /// from `new_field`, and have the command, HTTP and Slurm call `require_level_of` before they send the request.
    /// A test in `raft-node/src/api/admin/settings.rs` tries each field of tenants and the policy.
    #[test]
    #[rustfmt::skip]
    fn each_field_is_known_to_the_previous_release_or_is_gated() {
        let v1::JobSpec {
            shape: _, body: _, image: _, after: _, nice: _, devices: _, abroad: _, no_requeue: _, stall_timeout_ms: _,
            stall_startup_ms: _, name: _, priority: _, limit_ms: _, lease_ttl_ms: _, kill_grace_ms: _, retry: _,
            labels: _, tenant: _, queue: _, hold: _, begin_unix_ms: _, deadline_unix_ms: _, priority_class: _,
            checkpoint_signal: _, reservation: _, array: _, explicit_options: _, partitions: _, wait_for_nodes: _,
        } = Default::default();
        let v1::Shape {
            min_gpu_mem_mib: _, gpu_share_milli: _, gpu_share_mib: _, whole_nodes: _, nodes: _, ranks_per_node: _,
            gpus_per_rank: _, most_gpus_per_rank: _, gpu_types: _, cores_per_rank: _, mem_mib_per_rank: _,
            min_bandwidth_mbps: _, mix_types: _, topology: _, constraint: _, nodelist: _, exclude: _,
        } = Default::default();
        let v1::Body {
            gpu_indexes: _, no_rank_variables: _, attached: _, terminal: _, warning: _, upload: _, signal_scope: _,
            batch_signal: _, stall_pattern: _, stall_file: _, inputs: _, ready: _, persist: _, auto_rank_variables: _,
            argv: _, env: _, cwd: _, cwd_inode: _, input: _, mounts: _, workdir: _, container_env: _, parent: _,
        } = Default::default();
        let v1::JobInput { job_id: _, path: _, task: _, pin: _, read_only: _, by_index: _, replaces: _ } =
            Default::default();
        let v1::Attached {
            script: _, items: _, stdout: _, stderr: _, once: _, slurm: _, mail_types: _, json_items: _, appends: _,
            known_as: _, mail_user: _,
        } = Default::default();
        let v1::Abroad { clusters: _, region: _, max_price: _, data: _, return_after_ms: _ } = Default::default();
        let v1::UpdateJobRequest {
            needs: _, name: _, option_names: _, tasks: _, top: _, limit_change_ms: _, request_id: _, job_id: _, user: _,
            limit_ms: _, priority: _, priority_class: _, nice: _, array_limit: _, options: _,
        } = Default::default();
        let v1::NewNeeds {
            parents: _, gpus: _, most_gpus: _, gpus_per_node: _, ranks_per_node: _, gpu_types: _, cores_per_rank: _,
            mem_mib_per_rank: _, constraint: _, labels: _,
        } = Default::default();
        let v1::CancelJobRequest { request_id: _, job_id: _, user: _, reason: _ } = Default::default();
        let v1::CancelTasksRequest { request_id: _, array_job_id: _, ranges: _, user: _, reason: _ } =
            Default::default();
        let v1::KillJobRequest { request_id: _, job_id: _, user: _, ranges: _, reason: _ } = Default::default();
        let v1::SteerJobRequest { request_id: _, job_id: _, user: _, reason: _, as_operator: _ } = Default::default();
        let v1::SteerTasksRequest { request_id: _, array_job_id: _, ranges: _, user: _, reason: _, as_operator: _ } =
            Default::default();
        let v1::Site { policy: _, job_defaults: _, tenants: _, priorities: _, partitions: _, licenses: _, roles: _, rules: _ } =
            Default::default();
        let v1::Priority { name: _, value: _, tenants: _, preempts: _, preemptible: _, across_tenants: _ } =
            Default::default();
        let v1::Partition {
            tenants: _, name: _, constraint: _, default_limit_ms: _, max_limit_ms: _, is_default: _, nodes: _, owners: _,
        } = Default::default();
        let v1::CreateReservationRequest {
            request_id: _, name: _, maintenance: _, tenants: _, users: _, nodes: _, gpu_type: _, labels: _, count: _,
            start_unix_ms: _, duration_ms: _, requeue: _, reason: _,
        } = Default::default();
        let v1::SetReservationRequest {
            duration_change_ms: _, request_id: _, name: _, maintenance: _, tenants: _, users: _, nodes: _,
            start_unix_ms: _, duration_ms: _, requeue: _, reason: _,
        } = Default::default();
    }
}
