//! Every command, job option and setting is either simulated or exempt for a reason. A new one fails the tests here.

use statemachine::Command;

/// Each is a coverage condition: a long enough campaign must see it applied.
pub const COVERED_COMMANDS: &str = "
    SubmitJob Cancel Kill Hold Release Requeue UpdateJob CancelTasks HoldTasks Checkpoint ReserveUpload ConfirmUpload
    Plan Preempt Tick LeaseDue NodeSilent Stall WarnIdle ReclaimIdle RecordReachability RecordFencing
    RegisterNode Report GpuHealth History ConfirmDead NodeAdmin GpuAdmin RemoveNode ShutOut ExtendLeases Restore
    SetTenant RemoveTenant SetPriority RemovePriority SetPolicy SetLicense CreateReservation EndReservation SetPerson
    SetPartition OpenSession EndSession Acquire Unlock ReportCheckpoints ReconcileCheckpoints PlaceCopies
    DeployService RollbackService ScaleService RemoveService Member SetReservation HoldRestore ConfirmRestore
    RemoveFiles CaptureFiles ReleaseCopies ApplySite";

/// The name of its variant.
pub fn condition_of(command: &Command) -> String {
    format!("{command:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::sim::model::site;
    use crate::sim::setup::Setup;
    use crate::sim::trace::Trace;
    use crate::sim::world::World;

    const EXEMPT_COMMANDS: &[(&str, &str)] = &[
        ("Federate", "the federation tier covers it"),
        ("Mark", "the audit compares the replicas directly"),
        ("Compact Retain", "they need more events, or days, than a run has"),
        (
            "Invite Accept CreateToken RevokeToken CreateServiceToken RevokeServiceToken SignIn SignOut",
            "there is no TLS or authentication",
        ),
        ("Note Traced Txn RecordFencingFailure", "no job or node depends on them"),
        ("PinImage", "no job has an image, and no placement depends on its pin"),
        ("ControlJob", "it runs the code of Cancel, Hold and the like, and adds a note that no placement depends on"),
    ];

    const EXEMPT_FIELDS: &[(&str, &str)] = &[
        (
            "Body.env Body.cwd Body.cwd_inode Body.input Body.terminal Body.gpu_indexes Body.no_rank_variables
             Body.auto_rank_variables Body.signal_scope Body.batch_signal Warning.signal Warning.before_ms
             Attachments.script Attachments.items Attachments.json_items Attachments.stdout Attachments.stderr
             Attachments.appends Attachments.known_as Upload.directory Body.progress Selector.stated_progress
             JobInput.task Selector.task_inputs Body.mounts_work JobInput.read_only Parent.root Parent.directory
             Run.suffix",
            "they act on real processes and their output",
        ),
        (
            "Container.image Container.mounts Container.workdir Container.env Selector.containers
             Selector.image_pins Body.image_pin",
            "the agent's core prepares a container as it does an upload",
        ),
        (
            "Shape.gpu_types JobOptions.class JobOptions.licenses Selector.account Selector.things GpuMemory.sizes
             Selector.checkpoints Selector.readiness Selector.server_nodes PartitionAccess.denied
             PartitionAccess.allowed PartitionAccess.own JobOptions.partitions",
            "the state machine fills them in",
        ),
        (
            "JobSpec.labels Upload.git_commit Mail.types Mail.to SetPolicy.trace_collector
             SetTenant.start_within_ms SetTenant.start_share_ppm",
            "no decision depends on them",
        ),
        ("SetTenant.owners SetTenant.direct_members SetTenant.members_read", "there is no authentication"),
        ("SetPolicy.keep_files_ms SetPolicy.agents_keep_ms", "the shortest retention is longer than a run"),
        ("SetTenant.forbids_pending SetTenant.forbids_pending_per_user", "the tenant would get no jobs"),
        ("SetPolicy.cpu_job_share_ppm", "its default binds in every run"),
        ("SubmitJob.request_digest", "the API sets it when it adds job defaults"),
        (
            "JobOptions.wants_no_limit SubmitJob.job_defaults Rule.defaults Rule.require Rule.message Rule.is_derived",
            "they act at admission, which no fault interrupts",
        ),
        (
            "ApplySite.may_change_roles ApplySite.prune Site.job_defaults Site.licenses Site.partitions Site.policy
             Site.priorities Site.roles Site.tenants",
            "they run the code of the single commands",
        ),
        (
            "Cap.cores Cap.mem_mib Cap.pending Cap.types Partition.owners SetPriority.across_tenants",
            "the audit has no oracle for them; the planner's tests and the stories cover them",
        ),
        ("JobOptions.wait_for_nodes", "only the API reads it"),
        ("JobOptions.lone_task", "it names a job's index to its program, and no decision depends on it"),
        ("JobOptions.abroad", "the federation tier covers it"),
    ];

    fn names(exemptions: &[(&'static str, &str)]) -> BTreeSet<&'static str> {
        exemptions.iter().flat_map(|(names, _)| names.split_whitespace()).collect()
    }

    #[test]
    fn every_command_is_covered_or_exempt() {
        // The error lists the unknown variant and then all known ones, in backticks.
        let error = serde_json::from_str::<Command>("\"?\"").unwrap_err().to_string();
        let variants: BTreeSet<&str> = error.split('`').skip(3).step_by(2).collect();
        let listed = names(EXEMPT_COMMANDS).into_iter().chain(COVERED_COMMANDS.split_whitespace()).collect();
        assert_eq!(variants.symmetric_difference(&listed).collect::<Vec<_>>(), [&""; 0]);
    }

    /// Notes for each `Type.field` whether it has had a value other than its default.
    fn note_fields(value: &impl std::fmt::Debug, is_used: &mut BTreeMap<String, bool>) {
        let (text, mut types) = (format!("{value:#?}"), Vec::new());
        for line in text.lines().map(str::trim) {
            if let Some((field, value)) = line.split_once(": ").filter(|_| !line.starts_with('"')) {
                let is_default =
                    ["0,", "false,", "None,", "\"\",", "[],", "{},", "Auto,", "Exact,", "JobId("].contains(&value);
                *is_used.entry(format!("{}.{field}", types.last().unwrap())).or_default() |= !is_default;
            }
            if line.ends_with('{') {
                types.push(line.rsplit(' ').nth(1).unwrap_or_default());
            } else if line.starts_with('}') {
                types.pop();
            }
        }
    }

    #[test]
    fn every_job_option_and_setting_is_generated_or_exempt() {
        // A user fills in these IDs once the other job has been accepted.
        let job_ids = ["After.job", "JobInput.job", "JobOptions.again_of", "Parent.job", "Run.first"];
        let mut is_used = BTreeMap::from(job_ids.map(|field| (field.to_owned(), true)));
        for setup in (1..=40).map(|seed| Setup::from_seed(seed, None)) {
            site::commands(&setup).iter().for_each(|(_, command)| note_fields(command, &mut is_used));
            let world = World::new(setup, &[], Trace::new(false));
            world.users.jobs.iter().for_each(|job| note_fields(&job.command, &mut is_used));
        }
        let unused: BTreeSet<&str> = is_used.iter().filter(|(_, used)| !**used).map(|(name, _)| &**name).collect();
        assert_eq!(unused.symmetric_difference(&names(EXEMPT_FIELDS)).collect::<Vec<_>>(), [&""; 0]);
    }
}
