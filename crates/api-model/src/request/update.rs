//! The options of a submission that a waiting job accepts too.
//!
//! [`OPTIONS`] only names fields of `JobRequest`. `ares update`, `scontrol update` and HTTP take their syntax and help from
//! there, and the cluster reads their values as it reads a submission's.

/// An option that a waiting job accepts, under its name in each interface.
#[derive(Debug)]
pub struct UpdateOption {
    pub field: Field,
    /// Its name in `JobRequest`, and in `UpdateJobRequest.option_names`.
    pub name: &'static str,
    /// Its flag in `ares update`, where `--tenant` and `--nodelist` select jobs.
    pub flag: &'static str,
    /// Its key over HTTP; empty = none.
    pub key: &'static str,
    /// Its names in `scontrol update`.
    pub slurm: &'static [&'static str],
}

macro_rules! options {
    ($($field:ident $name:literal $flag:literal $key:literal $slurm:expr;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Field {
            $($field),*
        }

        pub const OPTIONS: &[UpdateOption] =
            &[$(UpdateOption { field: Field::$field, name: $name, flag: $flag, key: $key, slurm: &$slurm }),*];
    };
}

options! {
    Nodes "nodes" "--nodes" "nodes" ["NumNodes", "ReqNodes"];
    Nodelist "nodelist" "--set-nodelist" "nodelist" ["ReqNodeList", "NodeList"];
    Exclude "exclude" "--exclude" "exclude" ["ExcNodeList"];
    Partition "partition" "--partition" "partitions" ["Partition"];
    WaitForNodes "wait_for_nodes" "--wait-for-nodes" "wait_for_nodes" [];
    Topology "topology" "--topology" "topology" [];
    MixTypes "mix_types" "--mix-types" "mix_types" [];
    MinGpuMem "min_gpu_mem" "--min-gpu-mem" "min_gpu_mem_mib" [];
    MinBandwidth "min_bandwidth" "--min-bandwidth" "min_bandwidth_mbps" [];
    Devices "devices" "--device" "devices" [];
    Tenant "tenant" "--set-tenant" "tenant" ["Account"];
    Reservation "reservation" "--reservation" "reservation" ["ReservationName", "Reservation"];
    Begin "begin" "--begin" "begin" ["StartTime", "EligibleTime"];
    Deadline "deadline" "--deadline" "deadline" ["Deadline"];
    KillGrace "kill_grace" "--kill-grace" "kill_grace_ms" [];
    CheckpointSignal "checkpoint_signal" "--checkpoint-signal" "checkpoint_signal" [];
    StallTimeout "stall_timeout" "--stall-timeout" "stall_timeout_ms" [];
    StallStartup "stall_startup" "--stall-startup" "stall_startup_ms" [];
    NoRequeue "no_requeue" "--no-requeue" "no_requeue" ["Requeue"];
    Retries "retries" "--retries" "retries" [];
    RetryInitial "retry_initial" "--retry-initial" "retry_initial_ms" [];
    RetryMultiplier "retry_multiplier" "--retry-multiplier" "" [];
    RetryMax "retry_max" "--retry-max" "retry_max_ms" [];
    RetryOn "retry_on" "--retry-on" "retry_on" [];
    MailType "mail_type" "--mail-type" "mail_types" ["MailType"];
    MailUser "mail_user" "--mail-user" "mail_user" ["MailUser"];
}

pub fn option(name: &str) -> Option<&'static UpdateOption> {
    OPTIONS.iter().find(|option| option.name == name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Args;

    use super::*;
    use crate::request::JobRequest;

    /// These have fields of their own in `UpdateJobRequest`.
    const WITH_OWN_FIELD: &str = "name label time_limit priority priority_class nice array_limit gpus gpus_per_node
        gpus_per_rank ranks_per_node gpu_type cores mem constraint after";

    const FIXED: &[(&str, &str)] = &[
        (
            "command script items each_line from_json env env_file export chdir cwd_inode known_as upload upload_directory
             git_commit input persist parent stdout stderr open_mode image mount workdir exported",
            "a manager of the job could otherwise run code, or read and write files, as its user",
        ),
        (
            "gpu_ids rank_variables auto_rank_variables ready signal signal_scope stall_pattern stall_file",
            "they belong to the command, which an array shares with its started tasks",
        ),
        ("anywhere cluster region max_price data return_after", "only its user may send a job's variables elsewhere"),
        ("gpu_share gpu_mem", "a share would put the job on a GPU with other users' processes"),
        ("array", "the tasks' IDs are assigned at submission"),
        ("lease_ttl", "a restore waits for the lease that its backup knows"),
        ("hold", "ares hold and ares release change it"),
        ("file no_project", "they only say where a submission's options are read from"),
    ];

    #[test]
    fn every_field_of_a_submission_is_changeable_or_fixed_for_a_reason() {
        let shown = format!("{:#?}", JobRequest::default());
        let own_lines = shown.lines().filter_map(|line| line.strip_prefix("    ")).filter(|it| !it.starts_with(' '));
        let fields: BTreeSet<&str> = own_lines.filter_map(|line| Some(line.split_once(": ")?.0)).collect();
        let fixed = FIXED.iter().flat_map(|(names, _)| names.split_whitespace());
        let mut classified: Vec<&str> =
            OPTIONS.iter().map(|option| option.name).chain(WITH_OWN_FIELD.split_whitespace()).chain(fixed).collect();
        classified.sort_unstable();
        assert_eq!(classified, Vec::from_iter(fields));
    }

    #[test]
    fn an_option_has_the_flag_and_key_of_its_submission_field() {
        let flags = JobRequest::augment_args(clap::Command::new("job"));
        let schema = schemars::schema_for!(JobRequest).to_value();
        for UpdateOption { name, flag, key, .. } in OPTIONS {
            let own = flags.get_arguments().find(|arg| arg.get_id() == name).and_then(clap::Arg::get_long);
            assert_eq!(own, Some(flag.trim_start_matches("--").trim_start_matches("set-")));
            let mut keys = schema["properties"].as_object().expect("properties").keys();
            let exists = keys.any(|known| if key.is_empty() { known.starts_with(name) } else { known == key });
            assert_eq!(exists, !key.is_empty(), "{name}");
            assert!(key.is_empty() || key.starts_with(name), "{name}");
        }
    }
}
