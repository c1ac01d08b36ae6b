//! Extension fields: those added to stored structs after the first release.
//!
//! Records and commands are encoded by position: with one more field among the others, no stored record could be read
//! any more. So a released struct keeps its bytes, and newer fields follow in a *tail*: one item for each that differs
//! from its default. Without such a field, the bytes are those of the first release.
//!
//! A new field is declared in its struct and gets a line in [`FIELDS`]:
//!
//! ```ignore
//! /// The default must stand for what happened before the field existed.
//! #[serde(with = "Extension::<1>")]
//! pub nice: i16,
//! ```
//!
//! | an item of a tail | |
//! |---|---|
//! | number u16 | the field's number in `FIELDS` |
//! | visit u32 | how many structs with this field come before this one in the record |
//! | value | its length, then its canonical bytes |

use std::cell::RefCell;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{CodecError, put, put_bytes, take, take_all, take_bytes};

/// The fields by number. Append-only: a number is never used for another field.
pub const FIELDS: &[Field] = &[
    Field { number: 1, of: "JobOptions", name: "nice", level: 2 },
    Field { number: 2, of: "Command::Restore", name: "within_ms", level: 2 },
    Field { number: 3, of: "NodeAdmin::Out", name: "back_ms", level: 2 },
    Field { number: 4, of: "Request", name: "ahead", level: 2 },
    Field { number: 5, of: "Meta", name: "wall_ahead_ms", level: 2 },
    Field { number: 6, of: "Meta", name: "leaps", level: 2 },
    Field { number: 7, of: "Body", name: "cwd_inode", level: 2 },
    Field { number: 8, of: "Body", name: "input", level: 2 },
    Field { number: 9, of: "Body", name: "gpu_indexes", level: 2 },
    Field { number: 10, of: "Body", name: "no_rank_variables", level: 2 },
    Field { number: 11, of: "PartReport::LaunchFailed", name: "in_vain", level: 2 },
    Field { number: 12, of: "Verdict", name: "in_vain", level: 2 },
    Field { number: 13, of: "Bucket", name: "oldest_ms", level: 2 },
    Field { number: 14, of: "Policy", name: "max_pending_per_user", level: 2 },
    Field { number: 15, of: "SetTenant", name: "max_pending_per_user", level: 2 },
    Field { number: 16, of: "Policy", name: "default_class", level: 2 },
    Field { number: 17, of: "SetTenant", name: "default_class", level: 2 },
    Field { number: 18, of: "Planning", name: "default_class", level: 2 },
    Field { number: 19, of: "SetPolicy", name: "default_class", level: 2 },
    Field { number: 20, of: "Planning", name: "max_priority", level: 2 },
    Field { number: 21, of: "SetPolicy", name: "max_priority", level: 2 },
    Field { number: 22, of: "Planning", name: "lease_ms", level: 2 },
    Field { number: 23, of: "SetPolicy", name: "lease_ms", level: 2 },
    Field { number: 24, of: "JobExtras", name: "changed", level: 2 },
    Field { number: 25, of: "Meta", name: "invitations", level: 2 },
    Field { number: 26, of: "Progress", name: "cancelled", level: 2 },
    Field { number: 27, of: "Progress", name: "stopping", level: 2 },
    Field { number: 28, of: "Policy", name: "owners", level: 2 },
    Field { number: 29, of: "SetTenant", name: "owners", level: 2 },
    Field { number: 30, of: "RankExit", name: "ended_ms", level: 2 },
    Field { number: 31, of: "Node", name: "lacks", level: 2 },
    Field { number: 32, of: "Selector", name: "account", level: 2 },
    Field { number: 33, of: "AttemptCounts", name: "refused", level: 2 },
    Field { number: 34, of: "Node", name: "key", level: 2 },
    Field { number: 35, of: "RegisterNode", name: "key", level: 2 },
    Field { number: 36, of: "RegisterNode", name: "has_join_token", level: 2 },
    Field { number: 37, of: "Policy", name: "members", level: 2 },
    Field { number: 38, of: "SetTenant", name: "members", level: 2 },
    Field { number: 39, of: "Meta", name: "paused_ms", level: 2 },
    Field { number: 40, of: "Meta", name: "resumes", level: 2 },
    Field { number: 41, of: "Lease", name: "paused_ms", level: 2 },
    Field { number: 42, of: "Lease", name: "told_start_ms", level: 2 },
    Field { number: 43, of: "ReportItem", name: "began_ms", level: 2 },
    Field { number: 44, of: "Progress", name: "cancelled_by", level: 2 },
    Field { number: 45, of: "Lease", name: "consumed", level: 2 },
    Field { number: 46, of: "AttemptRow", name: "consumed", level: 2 },
    Field { number: 47, of: "ReportItem", name: "consumed", level: 2 },
    Field { number: 48, of: "FinishedPart", name: "consumed", level: 2 },
    Field { number: 49, of: "RegisterNode", name: "enforced", level: 2 },
    Field { number: 50, of: "Node", name: "enforced", level: 2 },
    Field { number: 51, of: "Event", name: "lives", level: 2 },
    Field { number: 52, of: "Node", name: "withheld", level: 2 },
    Field { number: 53, of: "Selector", name: "devices", level: 2 },
    Field { number: 54, of: "JobOptions", name: "licenses", level: 2 },
    Field { number: 55, of: "Node", name: "devices", level: 2 },
    Field { number: 56, of: "Alloc", name: "devices_free", level: 2 },
    Field { number: 57, of: "Orphan", name: "devices", level: 2 },
    Field { number: 58, of: "Part", name: "devices", level: 2 },
    Field { number: 59, of: "PlacementPart", name: "devices", level: 2 },
    Field { number: 60, of: "RegisterNode", name: "devices", level: 2 },
    Field { number: 61, of: "RunningPart", name: "devices", level: 2 },
    Field { number: 62, of: "Meta", name: "licenses", level: 2 },
    Field { number: 63, of: "Selector", name: "containers", level: 2 },
    Field { number: 64, of: "Body", name: "container", level: 2 },
    Field { number: 65, of: "Lease", name: "fetch", level: 2 },
    Field { number: 66, of: "Body", name: "attached", level: 2 },
    Field { number: 67, of: "Consumption", name: "gpus", level: 2 },
    Field { number: 68, of: "Body", name: "terminal", level: 2 },
    Field { number: 69, of: "Body", name: "warning", level: 2 },
    Field { number: 70, of: "UpdateJob", name: "order", level: 2 },
    Field { number: 71, of: "JobOptions", name: "again_of", level: 2 },
    Field { number: 72, of: "Bucket", name: "first_end_ms", level: 2 },
    Field { number: 73, of: "Selector", name: "things", level: 2 },
    Field { number: 74, of: "Meta", name: "partitions", level: 2 },
    Field { number: 75, of: "Policy", name: "promise", level: 2 },
    Field { number: 76, of: "SetTenant", name: "start_within_ms", level: 2 },
    Field { number: 77, of: "SetTenant", name: "start_share_ppm", level: 2 },
    Field { number: 78, of: "JobExtras", name: "eligible_wall_ms", level: 2 },
    Field { number: 79, of: "Planning", name: "trace_collector", level: 2 },
    Field { number: 80, of: "SetPolicy", name: "trace_collector", level: 2 },
    Field { number: 81, of: "Meta", name: "traced_rev", level: 2 },
    Field { number: 82, of: "Consumption", name: "oom_killed", level: 2 },
    Field { number: 83, of: "Node", name: "linked", level: 2 },
    Field { number: 84, of: "RegisterNode", name: "linked", level: 2 },
    Field { number: 85, of: "Progress", name: "held", level: 2 },
    Field { number: 86, of: "Progress", name: "released", level: 2 },
    Field { number: 87, of: "Progress", name: "surplus", level: 2 },
    Field { number: 88, of: "UpdateJob", name: "array_limit", level: 2 },
    Field { number: 89, of: "JobExtras", name: "delayed_wall_ms", level: 2 },
    Field { number: 90, of: "UpdateJob", name: "needs", level: 2 },
    Field { number: 91, of: "Attachments", name: "mail", level: 2 },
    Field { number: 92, of: "JobExtras", name: "mailed_begin", level: 2 },
    Field { number: 93, of: "Meta", name: "federation", level: 2 },
    Field { number: 94, of: "JobOptions", name: "abroad", level: 2 },
    Field { number: 95, of: "JobExtras", name: "lending", level: 2 },
    Field { number: 96, of: "JobExtras", name: "origin", level: 2 },
    Field { number: 97, of: "Holds", name: "away", level: 2 },
    Field { number: 98, of: "Holds", name: "elsewhere", level: 2 },
    Field { number: 99, of: "Holds", name: "partners", level: 2 },
    Field { number: 100, of: "AttemptRow", name: "stay", level: 2 },
    Field { number: 101, of: "Ended", name: "unbegun", level: 2 },
    Field { number: 102, of: "RegisterNode", name: "began_ms", level: 2 },
    Field { number: 103, of: "Consumption", name: "run_ms", level: 3 },
    Field { number: 104, of: "Progress", name: "suspects", level: 3 },
    Field { number: 105, of: "Node", name: "probation", level: 3 },
    Field { number: 106, of: "Meta", name: "reconciliation", level: 3 },
    Field { number: 107, of: "JobExtras", name: "recovered", level: 3 },
    Field { number: 108, of: "Meta", name: "partners_without_history", level: 3 },
    Field { number: 109, of: "Selector", name: "gpu_memory", level: 3 },
    Field { number: 110, of: "JobExtras", name: "gpu_faults_ms", level: 3 },
    Field { number: 111, of: "JobOptions", name: "no_requeue", level: 3 },
    Field { number: 112, of: "UpdateJob", name: "name", level: 3 },
    Field { number: 113, of: "SetPolicy", name: "uploads", level: 3 },
    Field { number: 114, of: "Body", name: "upload", level: 3 },
    Field { number: 115, of: "Selector", name: "uploads", level: 3 },
    Field { number: 116, of: "Meta", name: "next_upload", level: 3 },
    Field { number: 117, of: "Planning", name: "uploads", level: 3 },
    Field { number: 118, of: "Planning", name: "idle", level: 3 },
    Field { number: 119, of: "SetPolicy", name: "idle", level: 3 },
    Field { number: 120, of: "Policy", name: "idle", level: 3 },
    Field { number: 121, of: "SetTenant", name: "idle", level: 3 },
    Field { number: 122, of: "Lease", name: "idle_warning", level: 3 },
    Field { number: 123, of: "Selector", name: "gpu_share", level: 3 },
    Field { number: 124, of: "Part", name: "share", level: 3 },
    Field { number: 125, of: "PlacementPart", name: "share", level: 3 },
    Field { number: 126, of: "Alloc", name: "shared", level: 3 },
    Field { number: 127, of: "Amounts", name: "fractions", level: 3 },
    Field { number: 128, of: "PartView", name: "share_milli", level: 3 },
    Field { number: 129, of: "PastPart", name: "share_milli", level: 3 },
    Field { number: 130, of: "Planning", name: "gpu_sharing", level: 3 },
    Field { number: 131, of: "SetPolicy", name: "gpu_sharing", level: 3 },
    Field { number: 132, of: "Policy", name: "budget_gpu_ms", level: 3 },
    Field { number: 133, of: "SetTenant", name: "budget_gpu_ms", level: 3 },
    Field { number: 134, of: "Meta", name: "capacity", level: 3 },
    Field { number: 135, of: "JobOptions", name: "stall", level: 3 },
    Field { number: 136, of: "Selector", name: "activity_reports", level: 3 },
    Field { number: 137, of: "Lease", name: "stalled_since_wall_ms", level: 3 },
    Field { number: 138, of: "Consumption", name: "stalled", level: 3 },
    Field { number: 139, of: "Planning", name: "stall", level: 3 },
    Field { number: 140, of: "SetPolicy", name: "stall_timeout_ms", level: 3 },
    Field { number: 141, of: "SetPolicy", name: "stall_startup_ms", level: 3 },
    Field { number: 142, of: "Consumption", name: "gpu_overrun_mib", level: 3 },
    Field { number: 143, of: "Body", name: "signal_scope", level: 4 },
    Field { number: 144, of: "Body", name: "batch_signal", level: 4 },
    Field { number: 145, of: "Body", name: "auto_rank_variables", level: 4 },
    Field { number: 146, of: "Lease", name: "killed", level: 4 },
    Field { number: 147, of: "Lease", name: "returned", level: 4 },
    Field { number: 148, of: "Tenant", name: "returned", level: 4 },
    Field { number: 149, of: "Task", name: "held_gpu_ms", level: 4 },
    Field { number: 150, of: "AttemptRow", name: "gpu_milli", level: 4 },
    Field { number: 151, of: "RemoteAttempt", name: "gpu_milli", level: 4 },
    Field { number: 152, of: "Totals", name: "refunded_ms", level: 4 },
    Field { number: 153, of: "Body", name: "progress", level: 4 },
    Field { number: 154, of: "Selector", name: "stated_progress", level: 4 },
    Field { number: 155, of: "Planning", name: "preempt_grace_ms", level: 4 },
    Field { number: 156, of: "SetPolicy", name: "preempt_grace_ms", level: 4 },
    Field { number: 157, of: "Lease", name: "grace_cap", level: 4 },
    Field { number: 158, of: "Consumption", name: "evidence", level: 4 },
    Field { number: 159, of: "Node", name: "last_outage", level: 4 },
    Field { number: 160, of: "Meta", name: "lease_extensions", level: 4 },
    Field { number: 161, of: "History", name: "lease_extensions", level: 4 },
    Field { number: 162, of: "Node", name: "fence_status", level: 4 },
    Field { number: 163, of: "Meta", name: "job_defaults", level: 4 },
    Field { number: 164, of: "SubmitJob", name: "request_digest", level: 4 },
    Field { number: 165, of: "Body", name: "inputs", level: 4 },
    Field { number: 166, of: "Selector", name: "inputs", level: 4 },
    Field { number: 167, of: "Holds", name: "checkpoint", level: 4 },
    Field { number: 168, of: "Checkpoint", name: "is_managed", level: 4 },
    Field { number: 169, of: "Selector", name: "checkpoints", level: 4 },
    Field { number: 170, of: "Planning", name: "checkpoints", level: 4 },
    Field { number: 171, of: "SetPolicy", name: "checkpoint_size_mib", level: 4 },
    Field { number: 172, of: "SetPolicy", name: "checkpoint_quota_mib", level: 4 },
    Field { number: 173, of: "Body", name: "ready", level: 4 },
    Field { number: 174, of: "Lease", name: "server", level: 4 },
    Field { number: 175, of: "Lease", name: "ready_urls", level: 4 },
    Field { number: 176, of: "Selector", name: "readiness", level: 4 },
    Field { number: 177, of: "Selector", name: "server_nodes", level: 4 },
    Field { number: 178, of: "JobExtras", name: "service", level: 4 },
    Field { number: 179, of: "JobEnd", name: "paused_ms", level: 4 },
    Field { number: 180, of: "Meta", name: "restore_token", level: 4 },
    Field { number: 181, of: "Meta", name: "restore_hold", level: 5 },
    Field { number: 182, of: "CheckpointSet", name: "allowed_nodes", level: 5 },
    Field { number: 183, of: "Body", name: "persist", level: 5 },
    Field { number: 184, of: "Selector", name: "persist", level: 5 },
    Field { number: 185, of: "Snapshot", name: "persist", level: 5 },
    Field { number: 186, of: "ShardReport", name: "persist", level: 5 },
    Field { number: 187, of: "JobReport", name: "has_expired", level: 5 },
    Field { number: 188, of: "CheckpointSet", name: "persist", level: 5 },
    Field { number: 189, of: "Consumption", name: "left_files", level: 5 },
    Field { number: 190, of: "JobInput", name: "task", level: 5 },
    Field { number: 191, of: "Selector", name: "task_inputs", level: 5 },
    Field { number: 192, of: "Service", name: "has_worked", level: 5 },
    Field { number: 193, of: "Service", name: "previous", level: 5 },
    Field { number: 194, of: "Service", name: "starts_now", level: 5 },
    Field { number: 195, of: "DeployService", name: "starts_now", level: 5 },
    Field { number: 196, of: "Instance", name: "full_limit_ms", level: 5 },
    Field { number: 197, of: "Instance", name: "is_delayed", level: 5 },
    Field { number: 198, of: "Policy", name: "default_for", level: 5 },
    Field { number: 199, of: "Policy", name: "limit_gpus_per_user", level: 5 },
    Field { number: 200, of: "Policy", name: "limit_jobs_per_user", level: 5 },
    Field { number: 201, of: "SetTenant", name: "default_for", level: 5 },
    Field { number: 202, of: "SetTenant", name: "limit_gpus_per_user", level: 5 },
    Field { number: 203, of: "SetTenant", name: "limit_jobs_per_user", level: 5 },
    Field { number: 204, of: "Partition", name: "tenants", level: 5 },
    Field { number: 205, of: "Selector", name: "partitions", level: 5 },
    Field { number: 206, of: "Outage", name: "last_sign", level: 6 },
    Field { number: 207, of: "CheckpointSet", name: "uncopied", level: 6 },
    Field { number: 208, of: "Shape", name: "host", level: 6 },
    Field { number: 209, of: "AttemptRow", name: "cores_and_mem_mib", level: 6 },
    Field { number: 210, of: "JobExtras", name: "node_losses", level: 6 },
    Field { number: 211, of: "Policy", name: "direct_members", level: 6 },
    Field { number: 212, of: "SetTenant", name: "direct_members", level: 6 },
    Field { number: 213, of: "Consumption", name: "system_cpu_ms", level: 6 },
    Field { number: 214, of: "JobExtras", name: "notes", level: 6 },
    Field { number: 215, of: "JobExtras", name: "push", level: 6 },
    Field { number: 216, of: "UpdateJob", name: "top", level: 6 },
    Field { number: 217, of: "UpdateJob", name: "options", level: 6 },
    Field { number: 218, of: "Node", name: "driver", level: 6 },
    Field { number: 219, of: "Node", name: "missing_gpus", level: 6 },
    Field { number: 220, of: "Node", name: "history", level: 6 },
    Field { number: 221, of: "RegisterNode", name: "driver", level: 6 },
    Field { number: 222, of: "Meta", name: "node_audit", level: 6 },
    Field { number: 223, of: "Snapshot", name: "removed", level: 6 },
    Field { number: 224, of: "Body", name: "mounts_work", level: 6 },
    Field { number: 225, of: "Policy", name: "first_shared_job", level: 6 },
    Field { number: 226, of: "SetTenant", name: "members_read", level: 6 },
    Field { number: 227, of: "UpdateJob", name: "limit_change_ms", level: 7 },
    Field { number: 228, of: "SetReservation", name: "duration_change_ms", level: 7 },
    Field { number: 229, of: "Body", name: "image_pin", level: 7 },
    Field { number: 230, of: "Selector", name: "image_pins", level: 7 },
    Field { number: 231, of: "NodeAdmin::Out", name: "recorded_cause", level: 7 },
    Field { number: 232, of: "NodeOut", name: "cause", level: 7 },
    Field { number: 233, of: "Gpu", name: "recorded_cause", level: 7 },
    Field { number: 234, of: "GpuHealthChange", name: "cause", level: 7 },
    Field { number: 235, of: "Node", name: "withheld_causes", level: 7 },
    Field { number: 236, of: "Command::GpuAdmin", name: "cause", level: 7 },
    Field { number: 237, of: "Verdict", name: "recorded_cause", level: 7 },
    Field { number: 238, of: "AttemptRow", name: "recorded_cause", level: 7 },
    Field { number: 239, of: "RemoteAttempt", name: "recorded_cause", level: 7 },
    Field { number: 240, of: "Node", name: "fence_failed_wall_ms", level: 7 },
    Field { number: 241, of: "CheckpointSet", name: "pin", level: 7 },
    Field { number: 242, of: "CheckpointSet", name: "is_unsaved", level: 7 },
    Field { number: 243, of: "CheckpointSet", name: "keeps_one_copy", level: 7 },
    Field { number: 244, of: "JobReport", name: "blocks_restart", level: 7 },
    Field { number: 245, of: "JobInput", name: "pin", level: 7 },
    Field { number: 246, of: "JobInput", name: "read_only", level: 7 },
    Field { number: 247, of: "JobInput", name: "by_index", level: 7 },
    Field { number: 248, of: "JobInput", name: "replaces", level: 7 },
    Field { number: 249, of: "Body", name: "run", level: 7 },
    Field { number: 250, of: "Body", name: "persists_by_default", level: 7 },
    Field { number: 251, of: "Body", name: "parent", level: 7 },
    Field { number: 252, of: "Selector", name: "file_versions", level: 7 },
    Field { number: 253, of: "Planning", name: "keep_files_ms", level: 7 },
    Field { number: 254, of: "Planning", name: "agents_keep_ms", level: 7 },
    Field { number: 255, of: "SetPolicy", name: "keep_files_ms", level: 7 },
    Field { number: 256, of: "SetPolicy", name: "agents_keep_ms", level: 7 },
    Field { number: 257, of: "UserKey", name: "owner", level: 7 },
    Field { number: 258, of: "Txn", name: "access", level: 7 },
    Field { number: 259, of: "AccessToken", name: "sessions", level: 7 },
    Field { number: 260, of: "Priority", name: "across_tenants", level: 7 },
    Field { number: 261, of: "SetPriority", name: "across_tenants", level: 7 },
    Field { number: 262, of: "Partition", name: "owners", level: 7 },
    Field { number: 263, of: "JobOptions", name: "partitions", level: 7 },
    Field { number: 264, of: "PartitionAccess", name: "own", level: 7 },
    Field { number: 265, of: "JobOptions", name: "wait_for_nodes", level: 7 },
    Field { number: 266, of: "Policy", name: "forbids_pending", level: 7 },
    Field { number: 267, of: "Policy", name: "forbids_pending_per_user", level: 7 },
    Field { number: 268, of: "SetTenant", name: "forbids_pending", level: 7 },
    Field { number: 269, of: "SetTenant", name: "forbids_pending_per_user", level: 7 },
    Field { number: 270, of: "Planning", name: "cpu_job_share_ppm", level: 7 },
    Field { number: 271, of: "SetPolicy", name: "cpu_job_share_ppm", level: 7 },
    Field { number: 272, of: "Alloc", name: "cpu_jobs", level: 7 },
    Field { number: 273, of: "JobExtras", name: "rules", level: 7 },
    Field { number: 274, of: "Selector", name: "per_gpu", level: 7 },
    Field { number: 275, of: "Site", name: "rules", level: 7 },
    Field { number: 276, of: "SubmitJob", name: "job_defaults", level: 7 },
    Field { number: 277, of: "Amounts", name: "blocked_milli", level: 7 },
    Field { number: 278, of: "JobOptions", name: "wants_no_limit", level: 7 },
    Field { number: 279, of: "JobOptions", name: "lone_task", level: 7 },
    Field { number: 280, of: "Consumption", name: "parts", level: 7 },
    Field { number: 281, of: "JobExtras", name: "partitions_in_use", level: 7 },
    Field { number: 282, of: "Node", name: "has_unified_memory", level: 7 },
    Field { number: 283, of: "RegisterNode", name: "has_unified_memory", level: 7 },
];

#[derive(Debug, PartialEq, Eq)]
pub struct Field {
    /// N in `Extension::<N>`: 1 for the first line, 2 for the second.
    pub number: u16,
    /// The struct that has the field, or the variant of an enum.
    pub of: &'static str,
    /// The name that users know.
    pub name: &'static str,
    /// Feature level from which on the field may differ from its default.
    pub level: u16,
}

const _: () = {
    let mut place = 0;
    while place < FIELDS.len() {
        assert!(FIELDS[place].number as usize == place + 1, "the numbers of FIELDS must be 1, 2, 3 ...");
        place += 1;
    }
};

/// Encodes the field of this number for serde: nothing in its place, and an item in the tail if it differs from its
/// default.
pub(crate) struct Extension<const NUMBER: usize>;

/// The newer fields of one record or command, which follow its released part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tail {
    pub bytes: Vec<u8>,
    /// The field with the highest level; `None` = the tail is empty.
    pub newest: Option<&'static Field>,
}

/// Room for most tails, and so for most values, which spares growing them in several steps.
const USUAL_BYTES: usize = 64;

impl Tail {
    fn push(&mut self, field: &'static Field, visit: u32, value: &[u8]) {
        if self.bytes.is_empty() {
            self.bytes.reserve(USUAL_BYTES);
        }
        put(&(field.number, visit), &mut self.bytes);
        put_bytes(value, &mut self.bytes);
        self.newest = newer(self.newest, field);
    }
}

/// How many structs with each field came so far.
type Visits = [u32; FIELDS.len()];
const NO_VISITS: Visits = [0; FIELDS.len()];

struct Writing {
    visits: Visits,
    tail: Tail,
}

struct Reading {
    visits: Visits,
    items: Vec<Item>,
}

struct Item {
    number: u16,
    visit: u32,
    value: Vec<u8>,
}

// serde passes a field only its own value, so the state of the whole record is kept here.
thread_local! {
    static WRITING: RefCell<Writing> =
        const { RefCell::new(Writing { visits: NO_VISITS, tail: Tail { bytes: Vec::new(), newest: None } }) };
    /// `None` while reading a record without a tail.
    static READING: RefCell<Option<Reading>> = const { RefCell::new(None) };
}

impl<const NUMBER: usize> Extension<NUMBER> {
    const PLACE: usize = {
        assert!(NUMBER >= 1 && NUMBER <= FIELDS.len(), "the field has no line in FIELDS");
        NUMBER - 1
    };

    pub fn serialize<T, S>(value: &T, serializer: S) -> Result<S::Ok, S::Error>
    where
        T: Serialize + Default + PartialEq,
        S: Serializer,
    {
        let visit = WRITING.with_borrow_mut(|writing| next(&mut writing.visits[Self::PLACE]));
        if *value != T::default() {
            // The tail must not be borrowed here: the value may have newer fields of its own.
            let mut bytes = Vec::with_capacity(USUAL_BYTES);
            put(value, &mut bytes);
            WRITING.with_borrow_mut(|writing| writing.tail.push(&FIELDS[Self::PLACE], visit, &bytes));
        }
        serializer.serialize_unit()
    }

    pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: DeserializeOwned + Default + PartialEq,
        D: Deserializer<'de>,
    {
        <()>::deserialize(deserializer)?;
        let item = READING.with_borrow_mut(|reading| {
            let Reading { visits, items } = reading.as_mut()?;
            let visit = next(&mut visits[Self::PLACE]);
            let at = items.iter().position(|item| (usize::from(item.number), item.visit) == (NUMBER, visit))?;
            Some(items.swap_remove(at))
        });
        let Some(item) = item else { return Ok(T::default()) };
        let value = take_all(&item.value).map_err(serde::de::Error::custom)?;
        if value == T::default() {
            return Err(serde::de::Error::custom("a field in the tail has its default"));
        }
        Ok(value)
    }
}

fn newer(known: Option<&'static Field>, other: &'static Field) -> Option<&'static Field> {
    Some(known.filter(|known| known.level >= other.level).unwrap_or(other))
}

fn next(visits: &mut u32) -> u32 {
    *visits += 1;
    *visits - 1
}

/// Runs `write`, which encodes one record, and returns the tail to store after it.
pub(crate) fn written(write: impl FnOnce()) -> Tail {
    WRITING.with_borrow_mut(|writing| writing.visits = NO_VISITS);
    write();
    WRITING.with_borrow_mut(|writing| std::mem::take(&mut writing.tail))
}

/// Runs `read`, which decodes the record that has this tail. Also returns the highest level of the tail's fields.
pub(crate) fn read<T>(tail: &[u8], read: impl FnOnce() -> Result<T, CodecError>) -> Result<(T, u16), CodecError> {
    if tail.is_empty() {
        return Ok((read()?, 0));
    }
    let items = items(tail)?;
    let mut level = 0;
    for item in &items {
        let field = FIELDS.get(usize::from(item.number).wrapping_sub(1)).ok_or(CodecError::Field(item.number))?;
        level = level.max(field.level);
    }
    READING.set(Some(Reading { visits: NO_VISITS, items }));
    let value = read();
    let left = READING.take().map_or(0, |reading| reading.items.len());
    match value {
        Ok(_) if left > 0 => Err(CodecError::Payload(format!("{left} fields of the tail belong to no struct"))),
        value => Ok((value?, level)),
    }
}

fn items(mut tail: &[u8]) -> Result<Vec<Item>, CodecError> {
    let mut items = Vec::new();
    while !tail.is_empty() {
        let left = tail.len();
        let ((number, visit), used) = take(tail).map_err(|_| CodecError::Trailing(left))?;
        tail = &tail[used..];
        let value = take_bytes(&mut tail).map_err(|_| CodecError::Trailing(left))?;
        items.push(Item { number, visit, value: value.to_vec() });
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use super::*;

    /// (number, struct or variant, name) of each field with `Extension` in a source.
    fn uses(source: &str) -> Vec<(u16, String, String)> {
        let (mut uses, mut number, mut item, mut variant) = (Vec::new(), None, "", "");
        for line in source.lines() {
            let named = line.strip_prefix("    ").and_then(|line| line.strip_suffix(" {"));
            if let Some(rest) = line.strip_prefix("pub struct ").or(line.strip_prefix("pub enum ")) {
                (item, variant) = (rest.split([' ', '<', '(', ';']).next().unwrap_or_default(), "");
            } else if let Some(name) = named.filter(|name| name.chars().all(char::is_alphanumeric)) {
                variant = name;
            } else if let Some(rest) = line.trim().strip_prefix("#[serde(with = \"Extension::<") {
                number = Some(rest.trim_end_matches(">\")]").parse().expect("a number"));
            } else if let Some(number) = number.take() {
                let name = line.trim().trim_start_matches("pub ").split(':').next().unwrap_or_default();
                let of = if variant.is_empty() { item.to_owned() } else { format!("{item}::{variant}") };
                uses.push((number, of, name.to_owned()));
            }
        }
        uses
    }

    fn uses_below(dir: &Path) -> Vec<(u16, String, String)> {
        let paths = std::fs::read_dir(dir).expect("the sources").map(|entry| entry.expect("an entry").path());
        let of = |path: PathBuf| match path.is_dir() {
            true => uses_below(&path),
            false => uses(&std::fs::read_to_string(&path).expect("a source")),
        };
        paths.flat_map(of).collect()
    }

    #[test]
    fn each_extension_field_number_is_used_only_by_its_registered_field() {
        let mut uses = uses_below(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
        uses.sort();
        let fields = FIELDS.iter().map(|field| (field.number, field.of.to_owned(), field.name.to_owned()));
        assert_eq!(uses, fields.collect::<Vec<_>>());
    }
}
