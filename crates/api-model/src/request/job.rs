//! The definition of a job request, and its conversion to the gRPC message.
//!
//! A field's name is its flag, its job file key and its JSON key; its doc comment is its help and its OpenAPI
//! description. Attributes state where the released interfaces differ. `#[serde(skip)]` marks a flag that HTTP lacks.

use std::collections::HashMap;

use proto::v1;
use schemars::JsonSchema;
use serde::Deserialize;

use super::gpus::share_milli;
use super::values::{MAX_DURATION_MS, at_least, device_counts, parse_device, parse_price, rank_variables};
use super::{
    Dependency, GpuCount, Gpus, Input, Items, JobInput, Mount, ParentJob, RankVariables, Warning, defaults, json, mail,
    site_defaults,
};
use crate::schema::request_conventions;
use crate::view::spelled;

// Headings in the help.
const MACHINES: &str = "Nodes and GPUs";
const TIME: &str = "Time and retries";
const FILES: &str = "Files";
const CONTAINER: &str = "Containers";
const CLUSTERS: &str = "Partner clusters";

const GPU_IDS: [&str; 2] = ["uuid", "index"];
const SIGNAL_SCOPES: [&str; 3] = ["auto", "first", "all"];

/// What to run, and on what.
#[derive(Clone, Debug, Default, clap::Args, Deserialize, JsonSchema)]
#[group(skip)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "Submission", extend("required" = ["command"]), transform = request_conventions)]
#[schemars(
    description = "A job to submit. Field names match Job, and omitted fields have the same defaults as in ares submit"
)]
pub struct JobRequest {
    /// Job name [default: derived from the command]
    #[arg(long, short = 'J', default_value = "", hide_default_value = true)]
    #[schemars(length(max = 128))]
    #[schemars(description = "Defaults to the name of the file that the command runs")]
    pub name: String,
    /// Total number of GPUs, split evenly over as few nodes as possible: a count (8), a range (8..32, as many as are
    /// available), alternatives by type ('h100:8|a100:8'), or a share of one GPU (0.25)
    #[arg(long, conflicts_with_all = ["gpus_per_node", "nodes"], value_name = "N", allow_negative_numbers = true)]
    #[arg(help_heading = MACHINES)]
    #[serde(deserialize_with = "json::gpus")]
    #[schemars(with = "u32")]
    #[schemars(description = "GPUs in all, on as few machines as hold them in equal parts; in place of nodes, \
        gpus_per_node and gpus_per_rank. For part of a GPU, use gpu_share")]
    pub gpus: Vec<Gpus>,
    /// Request a share of one GPU by memory, such as 10G; the job is killed if it uses more
    #[arg(long, default_value = "", hide_default_value = true, value_name = "SIZE", help_heading = MACHINES)]
    #[arg(conflicts_with_all = ["gpus_per_node", "nodes"])]
    #[serde(rename = "gpu_mem_mib")]
    #[schemars(range(max = u32::MAX))]
    #[schemars(description = "A share of one GPU by memory, in place of gpus; the job is killed if it uses more")]
    pub gpu_mem: Input<u64>,
    /// Number of nodes
    #[arg(long, short = 'N', default_value_t = 1, value_name = "N", value_parser = at_least(1))]
    #[arg(help_heading = MACHINES, allow_negative_numbers = true)]
    #[schemars(range(max = 4_096))]
    #[schemars(description = "Number of nodes; 0 lets the scheduler choose")]
    pub nodes: u32,
    /// Number of GPUs per node
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = at_least(0))]
    #[arg(help_heading = MACHINES, allow_negative_numbers = true)]
    #[schemars(range(max = 112))]
    #[schemars(description = "GPUs per node, divided evenly among its ranks")]
    pub gpus_per_node: u32,
    /// Number of processes (ranks) per node; the node's GPUs are split evenly among them
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = at_least(1))]
    #[arg(help_heading = MACHINES, allow_negative_numbers = true)]
    #[schemars(range(max = 1_024))]
    #[schemars(description = "Ranks per node; defaults to 1")]
    pub ranks_per_node: u32,
    /// Acceptable GPU types in order of preference, such as h100,a100 or a100-80gb
    #[arg(long, value_delimiter = ',', value_name = "TYPE", help_heading = MACHINES)]
    #[serde(rename = "gpu_types")]
    #[schemars(length(max = 4))]
    pub gpu_type: Vec<String>,
    /// Usable memory that each GPU must have, such as 70G
    #[arg(long, default_value = "", hide_default_value = true, value_name = "SIZE", help_heading = MACHINES)]
    #[serde(rename = "min_gpu_mem_mib")]
    #[schemars(description = "Minimum usable memory per GPU")]
    pub min_gpu_mem: Input<u64>,
    /// Allow the job's nodes to have different GPU types
    #[arg(long, help_heading = MACHINES)]
    pub mix_types: bool,
    /// CPU cores per process, pinned if the node supports it [default: up to its GPUs' share, or 1 without GPUs]
    #[arg(long, short = 'c', default_value_t = 0, hide_default_value = true, value_name = "N", value_parser = at_least(0))]
    #[arg(help_heading = MACHINES, allow_negative_numbers = true)]
    #[serde(rename = "cores_per_rank")]
    #[schemars(range(max = 4_096))]
    #[schemars(description = "Cores per rank; by default up to its GPUs' share of the node, or 1")]
    pub cores: u32,
    /// Memory to reserve per process, including its children, such as 512MiB or 16GiB; if they exceed it, the largest
    /// is killed [default: no limit; reserves up to its GPUs' share, or 1GiB without GPUs]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "SIZE", help_heading = MACHINES)]
    #[serde(rename = "mem_mib_per_rank")]
    #[schemars(description = "Memory per rank, including child processes; above it, the largest process is killed")]
    pub mem: Input<u64>,
    /// How CUDA_VISIBLE_DEVICES identifies GPUs; use `index` for programs that do not support UUIDs
    #[arg(long, default_value = "uuid", value_name = "uuid|index", value_parser = GPU_IDS, help_heading = MACHINES)]
    #[arg(hide_possible_values = true)]
    #[schemars(extend("enum" = GPU_IDS))]
    #[schemars(description = "How CUDA_VISIBLE_DEVICES identifies GPUs; defaults to uuid")]
    pub gpu_ids: String,
    /// Set RANK, LOCAL_RANK, WORLD_SIZE and related variables: `on`, `off` for frameworks that launch
    /// their own processes, or `auto` to set them if the job has several ranks or its scripts expect them
    /// [default: auto]
    #[arg(long, value_name = "on|off|auto", value_parser = rank_variables())]
    #[arg(help_heading = MACHINES, hide_possible_values = true)]
    #[schemars(
        description = "Whether to set RANK, WORLD_SIZE and related variables; by default only with several ranks"
    )]
    #[schemars(with = "Option<bool>")]
    pub rank_variables: Option<RankVariables>,
    /// Minimum predicted bandwidth between the job's GPUs on a node, such as 100GB/s
    #[arg(long, default_value = "", hide_default_value = true, value_name = "RATE", help_heading = MACHINES)]
    #[serde(rename = "min_bandwidth_mbps")]
    #[schemars(description = "Minimum bandwidth between the job's GPUs on a node")]
    pub min_bandwidth: Input<u32>,
    /// Request non-GPU devices (per node) or licenses (per job), such as fpga:2; may be repeated
    #[arg(long = "device", value_delimiter = ',', value_name = "TYPE:N", value_parser = parse_device, help_heading = MACHINES)]
    #[serde(deserialize_with = "json::entries")]
    #[schemars(with = "HashMap<String, u32>")]
    #[schemars(description = "Other devices per node, and cluster-wide licenses")]
    pub devices: Vec<(String, u32)>,
    /// Keep the job within one block, rack or switch: rack:require (wait for one) or rack:prefer (if possible)
    #[arg(long, default_value = "", hide_default_value = true, value_name = "LEVEL:HOW", help_heading = MACHINES)]
    pub topology: String,
    /// Use the nodes and limits of this partition, or of any of several (see `ares partition list`) [default: the site's]
    #[arg(long, value_delimiter = ',', value_name = "NAME", help_heading = MACHINES)]
    #[serde(rename = "partitions")]
    #[schemars(length(max = 64))]
    #[schemars(description = "The job may run in any of these partitions; by default in the site's")]
    pub partition: Vec<String>,
    /// Accept the job even if the present nodes could never run it, and wait for others to join
    #[arg(long, help_heading = MACHINES)]
    pub wait_for_nodes: bool,
    /// Select nodes by label: KEY=VALUE, KEY!=VALUE or KEY, combined with & (and) or | (or), such as 'ssd&rack!=r1'
    #[arg(long, default_value = "", hide_default_value = true, value_name = "EXPR", help_heading = MACHINES)]
    pub constraint: String,
    /// Choose only from these nodes; the job need not use all of them
    #[arg(long, value_delimiter = ',', value_name = "NODE", help_heading = MACHINES)]
    #[schemars(length(max = 128))]
    pub nodelist: Vec<String>,
    /// Do not use these nodes
    #[arg(long, value_delimiter = ',', value_name = "NODE", help_heading = MACHINES)]
    #[schemars(length(max = 128))]
    #[schemars(description = "Nodes to avoid; at most 128 names, including those in nodelist")]
    pub exclude: Vec<String>,
    /// Job priority; higher values are scheduled first
    #[arg(long, short = 'p', default_value_t = 0, allow_negative_numbers = true, value_name = "N")]
    pub priority: i32,
    /// Order among jobs of equal priority, from -10000 to 10000; lower values are scheduled first
    #[arg(long, default_value_t = 0, allow_negative_numbers = true, value_name = "N")]
    #[schemars(range(min = -10_000, max = 10_000))]
    pub nice: i32,
    /// Priority class; higher classes are scheduled first (see `ares priority list`)
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAME", conflicts_with = "priority")]
    #[schemars(description = "A class from /v1/priorities; replaces priority")]
    pub priority_class: String,
    /// Tenant whose share and limits the job counts against (see `ares tenant list`) [default: your default tenant]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TENANT")]
    #[schemars(description = "The tenant to charge; defaults to the tenant named default")]
    pub tenant: String,
    /// Run on this reservation's nodes, during its time window (see `ares reservation list`)
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAME", help_heading = TIME)]
    #[schemars(description = "Run within this reservation from /v1/reservations")]
    pub reservation: String,
    /// Submit a job array with one task per index, passed in ARES_TASK_INDEX: 0-99 (100 tasks), 1,4,7-9, 0-15:4 (every
    /// fourth) or 0-999%50 (50 at a time)
    #[arg(long, value_name = "INDEXES")]
    #[schemars(length(min = 1, max = vocabulary::array::MAX_RANGES))]
    #[schemars(description = "Run one task per index in these ranges, such as [[0, 99]]")]
    pub array: Option<Input<Vec<[u32; 2]>>>,
    /// Hold the job until you run `ares release`
    #[arg(long, short = 'H', help_heading = TIME)]
    #[schemars(description = "Hold the job until it is released")]
    pub hold: bool,
    /// Earliest start time, such as now+1h, 08:30 or 2026-11-25T08:30
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    #[serde(deserialize_with = "json::unix_ms")]
    #[schemars(with = "String", extend("format" = "date-time"))]
    #[schemars(description = "Earliest start time")]
    pub begin: Input<i64>,
    /// Cancel the job once it can no longer start by this time or, with --time-limit, finish by it
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    #[serde(deserialize_with = "json::unix_ms")]
    #[schemars(with = "String", extend("format" = "date-time"))]
    #[schemars(description = "Cancel the job if it cannot finish by this time")]
    pub deadline: Input<i64>,
    /// Wait for other jobs, comma-separated: afterok:ID (succeeded), afterany:ID (finished), afternotok:ID (did not
    /// succeed), aftercorr:ID (matching array task succeeded), after:ID+MINUTES (time since it started) or ready:ID (its
    /// server responds, at $ARES_READY_URL). ID can be an array task (17_5) or `last` (your latest job)
    #[arg(long, value_delimiter = ',', value_name = "KIND:ID", help_heading = TIME)]
    #[schemars(length(max = 64))]
    #[schemars(description = "Jobs that must first end, start or be ready, depending on the kind")]
    pub after: Vec<Input<Dependency>>,
    /// Run a server: the job gets a free port in $PORT, and is ready while this HTTP path responds there, such as /health
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PATH", help_heading = TIME)]
    pub ready: String,
    /// Maximum run time per attempt, such as 90s, 30m, 2h or 1-12:00:00 (1 day, 12 hours) [default: none]
    #[arg(long, short = 't', default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    #[serde(rename = "limit_ms")]
    #[schemars(range(max = MAX_DURATION_MS))]
    #[schemars(description = "Time limit per attempt; 0 selects the tenant's default")]
    pub time_limit: Input<u64>,
    /// How long the job keeps running if its node loses contact with the cluster: 10s to 24h, or `unlimited`
    /// [default: see `ares policy show`]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    #[serde(rename = "lease_ttl_ms")]
    #[schemars(range(min = 10_000, max = proto::lease::UNLIMITED_MS))]
    #[schemars(description = "How long an attempt keeps running without reaching the replicas: up to 86400000, or \
                              the maximum value for no expiry; the default is in /v1/policy")]
    pub lease_ttl: Input<u64>,
    #[arg(help = format!("Time between SIGTERM and SIGKILL for the job to save its work, at most a quarter of the lease \
        [default: {}, capped at that maximum]", spelled(defaults::KILL_GRACE_MS)))]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    #[serde(rename = "kill_grace_ms")]
    #[schemars(range(max = 21_600_000))]
    #[schemars(description = format!("From SIGTERM to SIGKILL, at most a quarter of the lease; \
        by default {}, or that quarter", defaults::KILL_GRACE_MS))]
    pub kill_grace: Input<u64>,
    /// Fail the attempt if no rank writes output or records a checkpoint for this long, such as 10m, or `off`. It is
    /// retried according to --retries [default: see `ares policy show`]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    #[serde(rename = "stall_timeout_ms")]
    #[schemars(range(min = 5_000, max = proto::lease::UNLIMITED_MS))]
    #[schemars(
        description = "An attempt fails as STALLED after this long without output or a checkpoint; the maximum \
        turns that off; the default is in /v1/policy"
    )]
    pub stall_timeout: Input<u64>,
    /// Startup allowance: the stall timeout ends no attempt that has run for less than this [default: see `ares policy
    /// show`]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    #[serde(rename = "stall_startup_ms")]
    #[schemars(range(max = MAX_DURATION_MS))]
    #[schemars(description = "Run time before which the stall timeout ends no attempt; the default is in /v1/policy")]
    pub stall_startup: Input<u64>,
    /// For the stall timeout, count only lines that match this regular expression, such as '^step'
    #[arg(long, default_value = "", hide_default_value = true, value_name = "REGEX", help_heading = TIME)]
    pub stall_pattern: String,
    /// For the stall timeout, count changes of this file or directory instead of output; %j is the job ID
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PATH", help_heading = TIME)]
    pub stall_file: String,
    /// Signal that asks the job to save its work when it is preempted or requeued, such as USR1 [default: TERM]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "SIGNAL", help_heading = TIME)]
    #[schemars(range(max = 31))]
    #[schemars(
        description = "Signal that asks a preempted attempt to save its work; cannot be 9 or 19, and defaults \
                              to SIGTERM"
    )]
    pub checkpoint_signal: Input<u32>,
    /// Send SIGNAL this long before the time limit, such as USR1@10m, to the job's processes that handle it [default
    /// time: 1m]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "SIGNAL@TIME", help_heading = TIME)]
    #[serde(rename = "warning")]
    #[schemars(with = "Warning")]
    #[schemars(description = "Signal to send, by number, before the time limit to processes that handle it")]
    pub signal: Input<Option<Warning>>,
    /// Which processes of a rank get stop and warning signals: `auto` signals each handler once, even behind a launcher
    /// that forwards signals; `first` only the command itself; `all` every process at once
    #[arg(long, default_value = "auto", value_name = "auto|first|all", value_parser = SIGNAL_SCOPES)]
    #[arg(hide_possible_values = true, help_heading = TIME)]
    #[schemars(extend("enum" = SIGNAL_SCOPES))]
    #[schemars(description = "Which processes of a rank get stop and warning signals; defaults to auto")]
    pub signal_scope: String,
    #[arg(help = format!("Retries after a non-zero exit [default: {} for submit, 0 for run and dev]", defaults::RETRIES))]
    #[arg(long, value_name = "N", value_parser = at_least(0), help_heading = TIME, allow_negative_numbers = true)]
    #[schemars(range(max = 1_000))]
    #[schemars(description = format!("After failures of its own; by default {}", defaults::RETRIES))]
    pub retries: Option<u32>,
    /// Fail instead of restarting after a preemption, a lost node or a GPU fault
    #[arg(long, help_heading = TIME)]
    pub no_requeue: bool,
    /// Delay before the first retry
    #[arg(long, default_value = spelled(defaults::RETRY_INITIAL_MS), value_name = "TIME", help_heading = TIME)]
    #[serde(rename = "retry_initial_ms")]
    #[schemars(range(max = 604_800_000))]
    #[schemars(description = format!("The pause before the first retry, which then doubles; \
        by default {}", defaults::RETRY_INITIAL_MS))]
    pub retry_initial: Input<u64>,
    /// Factor by which the delay grows with each retry
    #[arg(long, default_value_t = defaults::RETRY_MULTIPLIER, value_name = "X", help_heading = TIME)]
    #[arg(allow_negative_numbers = true)]
    #[serde(skip)]
    pub retry_multiplier: f64,
    /// Maximum delay before a retry
    #[arg(long, default_value = spelled(defaults::RETRY_MAX_MS), value_name = "TIME", help_heading = TIME)]
    #[serde(rename = "retry_max_ms")]
    #[schemars(range(max = 604_800_000))]
    #[schemars(description = format!("The longest such pause; by default {}", defaults::RETRY_MAX_MS))]
    pub retry_max: Input<u64>,
    /// Retry only on these exit codes [default: every failure]
    #[arg(long, value_delimiter = ',', value_name = "CODE", value_parser = at_least(0), help_heading = TIME)]
    #[arg(allow_negative_numbers = true)]
    #[schemars(length(max = 255), inner(range(min = 1, max = 255)))]
    pub retry_on: Vec<u32>,
    /// Set an environment variable
    #[arg(long, short = 'e', value_name = "NAME=VALUE")]
    #[serde(deserialize_with = "json::input_entries")]
    #[schemars(with = "HashMap<String, String>")]
    #[schemars(description = "Environment variables; none are inherited from the caller")]
    pub env: Vec<Input<(String, String)>>,
    /// Read variables from a file of NAME=VALUE lines; --env overrides them
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub env_file: Vec<String>,
    /// Variables to copy from your environment: none, all, or names and patterns such as 'HF_*' [default: an activated Python or conda environment, and the variables that the job's scripts read]
    #[arg(long, value_name = "none|all|NAMES")]
    #[serde(skip)]
    pub export: Option<String>,
    /// Working directory, absolute or relative to the current one [default: the current directory after `ares init`;
    /// otherwise usually a new directory on the node]
    #[arg(long, short = 'D', default_value = "", hide_default_value = true, value_name = "DIR")]
    #[serde(rename = "directory")]
    #[schemars(description = "Absolute working directory, which must exist on the nodes; defaults to a new directory")]
    pub chdir: String,
    /// Add a label to the job
    #[arg(long, short = 'l', value_name = "NAME=VALUE")]
    #[serde(rename = "labels", deserialize_with = "json::input_entries")]
    #[schemars(with = "HashMap<String, String>")]
    #[schemars(description = "At most 32 labels, with keys and values of up to 128 bytes each")]
    pub label: Vec<Input<(String, String)>>,
    /// Events to send email for, comma-separated: BEGIN, END, FAIL, TIME_LIMIT, ALL or NONE. An array sends one message
    /// for all its tasks
    #[arg(long, value_delimiter = ',', value_name = "TYPE", value_parser = mail::parse_type)]
    #[serde(rename = "mail_types")]
    #[schemars(description = "Events that send mail, if the site has configured it: BEGIN, END, FAIL, TIME_LIMIT")]
    pub mail_type: Vec<String>,
    /// Email recipients, comma-separated [default: your username]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "ADDRESS")]
    #[schemars(description = "Comma-separated addresses; defaults to the user name")]
    pub mail_user: String,
    /// Run in a copy of DIR, without what .gitignore and .aresignore exclude [default DIR: the current directory]
    #[arg(long, value_name = "DIR", num_args = 0..=1, default_missing_value = ".", help_heading = FILES)]
    #[schemars(length(min = 64, max = 64))]
    #[schemars(description = "Digest of an archive from PUT /v1/uploads/{digest}; each attempt runs in its own copy")]
    pub upload: Option<String>,
    /// Wait for JOB to succeed, and copy its file or directory PATH to this job. It goes to the job's directory on each
    /// node, and for the tasks of an array to INDEX/PATH. JOB@now:PATH takes it as it is now, without waiting. PATH:ro
    /// is stored once per node, and read-only. In an array, %a is the task's index: data:shards/%a.tar or 20_%a:out. May
    /// be repeated
    #[arg(long, value_name = "JOB:PATH", help_heading = FILES)]
    #[serde(rename = "inputs")]
    #[schemars(length(max = 64))]
    #[schemars(description = "Results of other jobs to wait for, and to copy into the job's directory on each node")]
    pub input: Vec<Input<JobInput>>,
    /// Keep only DIR for the next attempt, to leave scratch files out. By default, a job finds its whole own directory
    /// again on any node; --persist= turns that off. Without DIR, even a brief job's files get two copies from the start
    #[arg(long, value_name = "DIR", num_args = 0..=1, default_missing_value = ".", help_heading = FILES)]
    #[schemars(length(max = 1_024))]
    #[schemars(
        description = "The part of the job's own directory that every attempt finds as the last one left it. By \
                       default all results; . also gives a brief job's two copies, and an empty string turns it off"
    )]
    pub persist: Option<String>,
    /// Read job options, such as gpus = 2, from a file; the command line and script directives override it
    #[arg(long, value_name = "FILE", help_heading = FILES)]
    #[serde(skip)]
    pub file: Option<String>,
    /// Ignore the project's ares.toml
    #[arg(long, help_heading = FILES)]
    #[serde(skip)]
    pub no_project: bool,
    /// Run one task per line of this file; the line is appended to the command as arguments and passed in
    /// ARES_TASK_ITEM
    #[arg(long, value_name = "FILE", help_heading = FILES)]
    #[serde(skip)]
    pub each_line: Option<String>,
    /// Like --each-line, with one task per element of a JSON array; {"lr": 0.1} becomes --lr=0.1
    #[arg(long, value_name = "FILE", help_heading = FILES, conflicts_with = "each_line")]
    #[serde(skip)]
    pub from_json: Option<String>,
    /// Write the job's output to this file, such as logs/%x-%j.out [default: keep it for `ares logs`]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", help_heading = FILES)]
    #[schemars(description = "Absolute path of a file that receives the output instead of the log; %j is the job ID")]
    pub stdout: String,
    /// Write the job's stderr to a separate file [default: same as --stdout]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", help_heading = FILES)]
    #[schemars(description = "Separate file for stderr; defaults to stdout")]
    pub stderr: String,
    /// Whether the first attempt overwrites the output files (the default) or appends to them; later attempts always
    /// append
    #[arg(long, default_value = "truncate", value_name = "truncate|append", value_parser = ["truncate", "append"])]
    #[arg(hide_possible_values = true, hide_default_value = true, help_heading = FILES)]
    #[serde(skip)]
    pub open_mode: String,
    /// Run the job in this container image, such as debian:12 or nvcr.io/nvidia/pytorch:24.07-py3. Its working
    /// directory is mounted at the same path
    #[arg(long, default_value = "", hide_default_value = true, value_name = "IMAGE", help_heading = CONTAINER)]
    #[schemars(description = "Container image to run in")]
    pub image: String,
    /// Mount a file or directory from the node in the container, at the same path or at DST; `ro` makes it read-only
    #[arg(long, value_name = "SRC[:DST[:ro]]", help_heading = CONTAINER)]
    #[serde(rename = "mounts")]
    #[schemars(length(max = 64))]
    #[schemars(description = "Node paths to mount in the container")]
    pub mount: Vec<Input<Mount>>,
    /// Working directory inside the container
    #[arg(long, default_value = "", hide_default_value = true, value_name = "DIR", help_heading = CONTAINER)]
    #[schemars(description = "Working directory in the container; defaults to directory")]
    pub workdir: String,
    /// The names in `env` that were only copied from the caller's environment. The image's values override these, and no others
    #[arg(skip)]
    pub exported: Vec<String>,
    /// Run in a partner cluster if the job would start much sooner; sends its command, environment and upload
    #[arg(long, conflicts_with_all = ["cluster", "region"], help_heading = CLUSTERS)]
    pub anywhere: bool,
    /// Run in one of these clusters (see `ares clusters`); the local cluster is used only if listed
    #[arg(long, value_delimiter = ',', value_name = "NAME", help_heading = CLUSTERS)]
    #[serde(rename = "clusters")]
    #[schemars(description = "Clusters that may run the job; the local one only if it is listed")]
    pub cluster: Vec<String>,
    /// Run in a cluster in this region
    #[arg(long, value_name = "REGION", help_heading = CLUSTERS)]
    pub region: Option<String>,
    /// Only use partner clusters that charge at most this per GPU hour, such as 2.50
    #[arg(long, value_name = "PRICE", value_parser = parse_price, help_heading = CLUSTERS)]
    #[serde(deserialize_with = "json::price")]
    #[schemars(with = "f64", range(min = 0, max = 40_000_000))]
    #[schemars(description = "Maximum price that a partner may charge per GPU hour")]
    pub max_price: Option<u32>,
    /// Dataset that the job copies if a cluster lacks it, such as imagenet:150GiB; the copy time counts as waiting time
    /// when choosing a cluster. May be repeated
    #[arg(long, value_delimiter = ',', value_name = "NAME:SIZE", help_heading = CLUSTERS)]
    #[serde(rename = "data_mib", deserialize_with = "json::input_entries")]
    #[schemars(with = "HashMap<String, u64>")]
    #[schemars(description = "Data sets that the job copies if a cluster lacks them; copying counts as waiting time")]
    pub data: Vec<Input<(String, u64)>>,
    /// Take the job back if the partner cluster is unreachable for this long, at least 30s; the partner stops it first
    /// [default: never]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = CLUSTERS)]
    #[serde(rename = "return_after_ms")]
    #[schemars(range(max = MAX_DURATION_MS))]
    #[schemars(
        description = "Take the job back from a partner that is unreachable for this long; at least 30000, or \
                              0 for never"
    )]
    pub return_after: Input<u64>,
    /// Command to run, and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    #[schemars(length(min = 1, max = 4_096))]
    #[schemars(description = "The program and its arguments, run without a shell")]
    pub command: Vec<String>,

    // Fields without a flag. The command line derives them from other flags and from files.
    /// GPUs of each process, at most 112 beside nodes
    #[arg(skip)]
    #[schemars(range(max = 65_535))]
    pub gpus_per_rank: u32,
    /// A share of one GPU, such as 0.25, in place of gpus; the job is killed if it uses more of the GPU's memory
    #[arg(skip)]
    #[schemars(range(min = 0.001, max = 0.999))]
    pub gpu_share: Option<f64>,
    /// Omit the rank variables if the job has a single rank; the default unless rank_variables is given
    #[arg(skip)]
    pub auto_rank_variables: Option<bool>,
    /// With array or items: most tasks that run at once; 0 is no limit
    #[arg(skip)]
    pub array_limit: u32,
    /// The text of a script that each machine gets; the first word of command is then its name
    #[arg(skip)]
    pub script: String,
    /// With upload: the relative path in which it starts; by default the top
    #[arg(skip)]
    pub upload_directory: String,
    /// With upload: the commit that it was made from, for display
    #[arg(skip)]
    #[schemars(length(max = 128))]
    pub git_commit: String,
    /// For a job that is submitted from another job's own directory, in place of directory and upload. It gets that
    /// job's upload and inputs. Unless its own inputs name that job, it also gets that job's files: the final ones if it
    /// waits for its end, or else the present ones
    #[arg(skip)]
    pub parent: Option<ParentJob>,
    /// The values of a sweep.
    #[arg(skip)]
    #[schemars(with = "Vec<serde_json::Value>", length(min = 1))]
    #[schemars(description = "Run one task per value, from index 0; each gets its value verbatim in ARES_TASK_ITEM, \
                              and as arguments after the command")]
    pub items: Option<Items>,
    /// Inode of a working directory that the client chose; 0 if the user named it.
    #[arg(skip)]
    #[serde(skip)]
    pub cwd_inode: u64,
    /// The job's name in its own environment, if that differs from `name`.
    #[arg(skip)]
    #[serde(skip)]
    pub known_as: String,
}

impl JobRequest {
    /// The count and the types of the last `--gpus` that has a count. A share counts as one GPU.
    pub fn total_gpus(&self) -> Option<(GpuCount, &[String])> {
        self.gpus.iter().rev().find_map(|gpus| match gpus {
            Gpus::Count(count) => Some((*count, [].as_slice())),
            Gpus::Types(types, count) => Some((*count, types.as_slice())),
            Gpus::Share(types, _) => Some((GpuCount::exactly(1), types.as_slice())),
            Gpus::Machine(_) => None,
        })
    }

    /// The share of a GPU in thousandths, unless the job requests whole GPUs or a share by memory.
    pub fn gpu_share_milli(&self) -> Option<u32> {
        match self.gpus.iter().rfind(|gpus| !matches!(gpus, Gpus::Machine(_))) {
            Some(Gpus::Share(_, milli)) => Some(*milli),
            _ => self.gpu_share.map(share_milli),
        }
    }

    /// Whether the job may run in another cluster.
    pub fn is_federated(&self) -> bool {
        self.anywhere || self.names_clusters()
    }

    /// Whether the job selects clusters by name or region.
    pub fn names_clusters(&self) -> bool {
        !self.cluster.is_empty() || self.region.as_ref().is_some_and(|region| !region.is_empty())
    }

    /// Applies the defaults and builds the gRPC message.
    ///
    /// # Panics
    /// If an [`Input`] from the command line has not been parsed.
    pub fn into_spec(self) -> v1::JobSpec {
        let is_federated = self.is_federated();
        let gpu_share_milli = self.gpu_share_milli().unwrap_or(0);
        let (total, types) = self.total_gpus().map(|(count, types)| (count, types.to_vec())).unwrap_or_default();
        let Self {
            name,
            gpus: _,
            gpu_share: _,
            gpu_mem,
            nodes,
            gpus_per_node,
            ranks_per_node,
            gpu_type,
            min_gpu_mem,
            mix_types,
            cores,
            mem,
            gpu_ids,
            rank_variables,
            auto_rank_variables,
            min_bandwidth,
            devices,
            topology,
            constraint,
            nodelist,
            exclude,
            priority,
            nice,
            no_requeue,
            partition,
            wait_for_nodes,
            priority_class,
            tenant,
            reservation,
            array,
            hold,
            begin,
            deadline,
            after,
            time_limit,
            lease_ttl,
            kill_grace,
            stall_timeout,
            stall_startup,
            stall_pattern,
            stall_file,
            ready,
            checkpoint_signal,
            signal,
            signal_scope,
            retries,
            retry_initial,
            retry_multiplier,
            retry_max,
            retry_on,
            env,
            env_file: _,
            export: _,
            chdir,
            label,
            mail_type,
            mail_user,
            upload,
            input,
            upload_directory,
            git_commit,
            persist,
            parent,
            file: _,
            no_project: _,
            each_line: _,
            from_json: _,
            stdout,
            stderr,
            open_mode,
            image,
            mount,
            workdir,
            exported,
            anywhere: _,
            cluster,
            region,
            max_price,
            data,
            return_after,
            command,
            gpus_per_rank,
            array_limit,
            script,
            items,
            cwd_inode,
            known_as,
        } = self;

        let ranks_per_node = ranks_per_node.max(1);
        let gpu_share_mib = gpu_mem.value();
        let (nodes, gpus_per_rank) = match (total.least, gpus_per_node) {
            _ if gpu_share_milli > 0 || gpu_share_mib > 0 => (nodes.max(1), 1),
            (0, 0) => (nodes, gpus_per_rank),
            (0, per_node) => (nodes.max(1), per_node / ranks_per_node),
            // The cluster chooses the number of nodes.
            (total, _) => (0, total / ranks_per_node),
        };
        let shape = v1::Shape {
            nodes,
            ranks_per_node,
            gpus_per_rank,
            most_gpus_per_rank: if total.most > total.least { total.most / ranks_per_node } else { 0 },
            gpu_types: if types.is_empty() { gpu_type } else { types },
            mix_types,
            cores_per_rank: cores,
            mem_mib_per_rank: mem.value(),
            min_gpu_mem_mib: min_gpu_mem.value(),
            gpu_share_milli,
            gpu_share_mib,
            min_bandwidth_mbps: min_bandwidth.value(),
            topology,
            constraint,
            nodelist,
            exclude,
            whole_nodes: false,
        };

        let items = items.unwrap_or_default();
        let ranges = array.map(Input::value).or_else(|| items.last_index().map(|last| vec![[0, last]]));
        let array = ranges.map(|ranges| v1::Array {
            ranges: ranges.into_iter().map(|[first, last]| v1::IndexRange { first, last }).collect(),
            throttle: array_limit,
        });
        let attached = v1::Attached {
            script,
            items: items.text,
            json_items: items.are_json,
            appends: open_mode == "append" && !(stdout.is_empty() && stderr.is_empty()),
            stdout,
            stderr,
            known_as,
            once: false,
            slurm: false,
            mail_types: mail_type,
            mail_user,
        };
        let rank_variables = match (rank_variables, auto_rank_variables) {
            (None | Some(RankVariables::On), Some(true)) | (None, None) => RankVariables::Auto,
            (None, Some(false)) => RankVariables::On,
            (Some(mode), _) => mode,
        };
        let warning = signal.value();
        let env: HashMap<String, String> = env.into_iter().map(Input::value).collect();
        let mut container_env = HashMap::new();
        if !image.is_empty() {
            container_env.clone_from(&env);
            container_env.retain(|name, _| !exported.contains(name));
        }
        // An empty field alone stands for the default.
        let is_persist_off = persist.as_deref() == Some("");
        let body = v1::Body {
            argv: command,
            env,
            cwd: chdir,
            cwd_inode,
            input: false,
            terminal: false,
            gpu_indexes: gpu_ids == "index",
            no_rank_variables: rank_variables == RankVariables::Off,
            auto_rank_variables: rank_variables == RankVariables::Auto,
            signal_scope: if signal_scope == "auto" { String::new() } else { signal_scope },
            batch_signal: warning.is_some_and(|warning| warning.batch),
            stall_pattern,
            stall_file,
            ready,
            warning: warning.map(v1::Warning::from),
            mounts: mount.into_iter().map(|mount| mount.value().into()).collect(),
            workdir,
            persist: persist.unwrap_or_default(),
            parent: parent.map(v1::Parent::from),
            container_env,
            attached: (attached != v1::Attached::default()).then_some(attached),
            inputs: input.into_iter().map(|input| input.value().into()).collect(),
            upload: upload.filter(|digest| !digest.is_empty()).map(|digest| v1::Upload {
                digest,
                directory: upload_directory,
                git_commit,
            }),
        };

        let retry = v1::Retry {
            max: retries.unwrap_or(defaults::RETRIES),
            initial_ms: retry_initial.value(),
            mult_milli: (retry_multiplier * 1_000.0).round() as u32,
            max_ms: retry_max.value(),
            on_exit: retry_on,
        };
        let abroad = v1::Abroad {
            clusters: cluster,
            region: region.unwrap_or_default(),
            max_price,
            data: data.into_iter().map(Input::value).collect(),
            return_after_ms: return_after.value(),
        };
        let lease_ttl_ms = lease_ttl.value();
        v1::JobSpec {
            name,
            tenant,
            queue: String::new(),
            priority,
            priority_class,
            nice,
            no_requeue,
            shape: Some(shape),
            devices: device_counts(devices),
            limit_ms: time_limit.value(),
            stall_timeout_ms: stall_timeout.value(),
            stall_startup_ms: stall_startup.value(),
            lease_ttl_ms,
            kill_grace_ms: match kill_grace.value() {
                0 => defaults::kill_grace_ms(lease_ttl_ms),
                given => given,
            },
            checkpoint_signal: checkpoint_signal.value(),
            retry: Some(retry),
            hold,
            begin_unix_ms: begin.value(),
            deadline_unix_ms: deadline.value(),
            after: after.into_iter().map(|dependency| v1::After::from(&dependency.value())).collect(),
            reservation,
            partitions: partition,
            wait_for_nodes,
            array,
            labels: label.into_iter().map(Input::value).collect(),
            image,
            body: Some(body),
            abroad: is_federated.then_some(abroad),
            explicit_options: if is_persist_off { vec![site_defaults::PERSIST.to_owned()] } else { Vec::new() },
        }
    }
}
