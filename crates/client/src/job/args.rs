//! The options that describe a job, and the description that they make.

use proto::{Client, v1};

use super::abroad::AbroadArgs;
use super::container::ContainerArgs;
use super::devices::{self, Device};
use super::files::FileArgs;
use super::gpus::{Count, Gpus};
use super::mail::MailArgs;
use super::{after, directory, environment, title};
use crate::connect::calls::ahead_ms;
use crate::exit::Failure;
use crate::input::stdin::is_waiting;
use crate::output::humanize::signal_number;
use crate::settings::{self, Start};
use crate::values::{duration_ms, optional_ms, pairs, rate_mbps, size_mib, unix_ms};

/// The lease that release 0.1.0 sent if the user named none.
const FORMER_LEASE_MS: u64 = 300_000;
/// Groups of options in the help.
const MACHINES: &str = "Machines and GPUs";
const TIME: &str = "Time and retries";

/// Long enough to save a checkpoint of some GB.
const KILL_GRACE_MS: u64 = 30_000;

/// A number of at least `least`; the cluster checks the upper limit.
fn at_least(least: i64) -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(least..)
}

/// What to run, and on what.
#[derive(Clone, Debug, clap::Args)]
pub struct JobArgs {
    /// Name of the job [default: the command's]
    #[arg(long, short = 'J', default_value = "", hide_default_value = true)]
    name: String,
    /// GPUs of a job, on as few machines as hold them in equal parts: 8, 8..32 (as many as there is room for), or by types
    /// such as 'h100:8|a100:8'
    #[arg(long, conflicts_with_all = ["gpus_per_node", "nodes"], value_name = "N", allow_negative_numbers = true)]
    #[arg(help_heading = MACHINES)]
    gpus: Vec<Gpus>,
    /// Machines of a gang
    #[arg(long, short = 'N', default_value_t = 1, value_name = "N", value_parser = at_least(1))]
    #[arg(help_heading = MACHINES, allow_negative_numbers = true)]
    nodes: u32,
    /// GPUs on each machine
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = at_least(0))]
    #[arg(help_heading = MACHINES, allow_negative_numbers = true)]
    gpus_per_node: u32,
    /// Processes on each machine; they share its GPUs evenly
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = at_least(1))]
    #[arg(help_heading = MACHINES, allow_negative_numbers = true)]
    ranks_per_node: u32,
    /// Acceptable GPU types in order of preference, such as h100,a100
    #[arg(long, value_delimiter = ',', value_name = "TYPE", help_heading = MACHINES)]
    gpu_type: Vec<String>,
    /// Let the machines of a gang have GPUs of different types
    #[arg(long, help_heading = MACHINES)]
    mix_types: bool,
    /// Cores of each process, where its machine can bind it to them [default: the machine's share beside GPUs, else 1]
    #[arg(long, short = 'c', default_value_t = 0, hide_default_value = true, value_name = "N", value_parser = at_least(0))]
    #[arg(help_heading = MACHINES, allow_negative_numbers = true)]
    cores: u32,
    /// Memory of each process with all that it starts, such as 512MiB or 16GiB: reserved for it; beyond that the largest of them is killed
    /// [default: reserved is the machine's share beside GPUs, else 1GiB, and nothing is limited]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "SIZE", help_heading = MACHINES)]
    mem: String,
    /// Run the command on the first machine alone, as a batch script; the others are held for what it starts there
    #[arg(long, help_heading = MACHINES)]
    once: bool,
    /// How CUDA_VISIBLE_DEVICES names GPUs: uuid, or index for programs that can't read UUIDs
    #[arg(long, default_value = "uuid", value_name = "uuid|index", value_parser = ["uuid", "index"], help_heading = MACHINES)]
    #[arg(hide_possible_values = true)]
    gpu_ids: String,
    /// off: without RANK, LOCAL_RANK, WORLD_SIZE and their like, for a framework that starts its own processes
    #[arg(long, default_value = "on", value_name = "on|off", value_parser = ["on", "off"], help_heading = MACHINES)]
    #[arg(hide_possible_values = true)]
    rank_variables: String,
    /// Least predicted bandwidth among the GPUs of a machine, such as 100GB/s
    #[arg(long, default_value = "", hide_default_value = true, value_name = "RATE", help_heading = MACHINES)]
    min_bandwidth: String,
    /// Other devices on each machine, or licenses of the cluster for the whole job, such as fpga:2; may be repeated
    #[arg(long = "device", value_delimiter = ',', value_name = "TYPE:N", help_heading = MACHINES)]
    devices: Vec<Device>,
    /// Machines of a gang in one block, rack or switch: rack:require (or it waits), rack:prefer (where one has room)
    #[arg(long, default_value = "", hide_default_value = true, value_name = "LEVEL:HOW", help_heading = MACHINES)]
    topology: String,
    /// Machines by their labels: KEY=VALUE, KEY!=VALUE or KEY, joined by &, alternatives by |, such as 'ssd&rack!=r1'
    #[arg(long, default_value = "", hide_default_value = true, value_name = "EXPR", help_heading = MACHINES)]
    constraint: String,
    /// Only these machines: as many of them as it needs, and no other
    #[arg(long, value_delimiter = ',', value_name = "NODE", help_heading = MACHINES)]
    nodelist: Vec<String>,
    /// None of these machines
    #[arg(long, value_delimiter = ',', value_name = "NODE", help_heading = MACHINES)]
    exclude: Vec<String>,
    /// Higher goes first
    #[arg(long, short = 'p', default_value_t = 0, allow_negative_numbers = true, value_name = "N")]
    priority: i32,
    /// Among jobs of its priority less goes first, from -10000 to 10000
    #[arg(long, default_value_t = 0, allow_negative_numbers = true, value_name = "N")]
    nice: i32,
    /// A named priority, in place of a number: ares priority list
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAME", conflicts_with = "priority")]
    priority_class: String,
    /// The tenant whose share and limits it counts for: ares tenant list [default: default]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TENANT")]
    tenant: String,
    /// Run on the machines of this reservation, in its time: ares reservation list
    #[arg(long, default_value = "", hide_default_value = true, value_name = "NAME", help_heading = TIME)]
    reservation: String,
    /// A task for each index, which it finds in ARES_TASK_INDEX: 0-99 is 100 tasks; 1,4,7-9, 0-15:4, or 0-999%50 for 50 at a time
    #[arg(long, value_name = "INDEXES")]
    array: Option<String>,
    /// Wait until `ares release` lets it start
    #[arg(long, short = 'H', help_heading = TIME)]
    hold: bool,
    /// Start no sooner, such as now+1h, 08:30 or 2026-11-25T08:30
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    begin: String,
    /// Cancel it when it can't start by then any more; with --time-limit: start and end
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    deadline: String,
    /// Start after jobs have ended: afterok:ID, afterany:ID, afternotok:ID or aftercorr:ID; after:ID+MINUTES counts from its start. Several with commas; 17_5 is a task, last your newest job
    #[arg(long, value_delimiter = ',', value_name = "KIND:ID", help_heading = TIME)]
    after: Vec<String>,
    /// Longest run time of one attempt, such as 90s, 30m, 2h or 1-12:00:00 (days before the dash) [default: none]
    #[arg(long, short = 't', default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    time_limit: String,
    /// How long an attempt outlives its agent's contact to the cluster: 10s to 24h, or unlimited [default: the site's: ares policy show]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    lease_ttl: String,
    /// From SIGTERM to SIGKILL, to save work in; at most a quarter of the lease [default: 30s, or that quarter if it is less]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = TIME)]
    kill_grace: String,
    /// Tells an attempt that goes back to the queue to save its work, such as USR1 [default: TERM]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "SIGNAL", help_heading = TIME)]
    checkpoint_signal: String,
    /// This signal so long before the time limit, such as USR1@10m, to the job's processes that catch it [default time: 1m]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "SIGNAL@TIME", help_heading = TIME)]
    signal: String,
    /// Retries after a non-zero exit [default: 3 for submit, 0 for run and dev]
    #[arg(long, value_name = "N", value_parser = at_least(0), help_heading = TIME, allow_negative_numbers = true)]
    retries: Option<u32>,
    /// Wait before the first retry
    #[arg(long, default_value = "1s", value_name = "TIME", help_heading = TIME)]
    retry_initial: String,
    /// Factor from one wait to the next
    #[arg(long, default_value_t = 2.0, value_name = "X", help_heading = TIME, allow_negative_numbers = true)]
    retry_multiplier: f64,
    /// Longest wait before a retry
    #[arg(long, default_value = "5m", value_name = "TIME", help_heading = TIME)]
    retry_max: String,
    /// Exit codes that are retried [default: every failure]
    #[arg(long, value_delimiter = ',', value_name = "CODE", value_parser = at_least(0), help_heading = TIME)]
    #[arg(allow_negative_numbers = true)]
    retry_on: Vec<u32>,
    /// Environment of the job, NAME=VALUE; NAME alone copies yours
    #[arg(long, short = 'e', value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// What of your environment it gets: none, all, or names [default: an activated Python or conda environment]
    #[arg(long, value_name = "none|all|NAMES")]
    export: Option<String>,
    /// slurm: its processes find the variables of Slurm, too, such as SLURM_JOB_ID and SLURM_PROCID
    #[arg(long, value_name = "slurm", value_parser = ["slurm"], hide_possible_values = true)]
    compat: Option<String>,
    /// Working directory, from where you stand [default: the one you are in if the command names something there, for --pty and for dev;
    /// else a fresh one on the machine]
    #[arg(long, short = 'D', default_value = "", hide_default_value = true, value_name = "DIR")]
    chdir: String,
    /// Labels, NAME=VALUE
    #[arg(long, short = 'l', value_name = "NAME=VALUE")]
    label: Vec<String>,
    #[command(flatten)]
    pub mail: MailArgs,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    container: ContainerArgs,
    #[command(flatten)]
    abroad: AbroadArgs,
    /// The command and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
    /// Its user types to it.
    #[arg(skip)]
    pub has_terminal: bool,
}

impl JobArgs {
    /// The simulated machine that `--gpus sim:NAME` asks for.
    pub fn machine(&self) -> Option<String> {
        self.gpus.iter().find_map(|gpus| match gpus {
            Gpus::Machine(machine) => Some(machine.clone()),
            Gpus::Count(_) | Gpus::Types(..) => None,
        })
    }

    /// The number of GPUs, and their types if the option names them.
    fn gpus(&self) -> Option<(Count, &[String])> {
        self.gpus.iter().rev().find_map(|gpus| match gpus {
            Gpus::Count(count) => Some((*count, [].as_slice())),
            Gpus::Types(types, count) => Some((*count, types.as_slice())),
            Gpus::Machine(_) => None,
        })
    }

    /// Whether the time limit is a plain number, which other schedulers read as minutes.
    pub fn has_plain_limit(&self) -> bool {
        !self.time_limit.is_empty() && self.time_limit.bytes().all(|byte| byte.is_ascii_digit())
    }

    /// Whether the options name a number of GPUs.
    pub fn says_gpus(&self) -> bool {
        self.gpus().is_some() || self.gpus_per_node > 0
    }

    pub fn has_image(&self) -> bool {
        !self.container.image().is_empty()
    }

    pub fn has_command(&self) -> bool {
        !self.command.is_empty()
    }

    /// Takes along the text of a script, empty for none, and what the files of a sweep say.
    pub fn attach(&mut self, script: String) -> Result<(), Failure> {
        self.files.attach(script)
    }

    /// The spec for a cluster, which can't simulate a machine for the job.
    pub fn cluster_spec(&self, retries: u32) -> Result<v1::JobSpec, Failure> {
        if let Some(machine) = self.machine() {
            return Err(Failure::usage(format!("--gpus {machine:?} is no number of GPUs"))
                .advise("a machine is simulated by `ares agent --gpus` and `ares dev --gpus`"));
        }
        self.spec(retries, None)
    }

    /// The spec as release 0.1.0 sent it: jobs got no part of the user's environment or directory by default.
    pub fn former_spec(&self, retries: u32) -> Result<v1::JobSpec, Failure> {
        let export = self.export.clone().or_else(|| Some("none".to_owned()));
        let mut spec = Self { export, ..self.clone() }.spec(retries, Some(Start::Fresh))?;
        if self.lease_ttl.is_empty() {
            spec.lease_ttl_ms = FORMER_LEASE_MS;
        }
        // It left the names of jobs to the cluster, too.
        spec.name.clone_from(&self.name);
        spec.body.get_or_insert_default().attached = None;
        // Release 0.1.0 left this to the cluster, whose default is shorter.
        Ok(v1::JobSpec { kill_grace_ms: optional_ms("--kill-grace", &self.kill_grace)?, ..spec })
    }

    /// Adjusts times relative to now to the cluster's clock, in case this machine's is wrong, and asks it for the ids of
    /// parents.
    pub async fn by_its_clock(&self, client: &Client, spec: &mut v1::JobSpec) -> Result<(), Failure> {
        spec.begin_unix_ms += ahead_ms(client, &self.begin).await?;
        spec.deadline_unix_ms += ahead_ms(client, &self.deadline).await?;
        if let Some(parents) = after::known(client, &self.after).await? {
            spec.after = parents;
        }
        Ok(())
    }

    /// `spec` as these options made it at the time of `first`: `now+1h`, `23:30`, `last` and spans of ids meant something else
    /// then, and a file that the command names may be the job's own output.
    pub fn as_at(&self, first: v1::JobSpec, mut spec: v1::JobSpec) -> v1::JobSpec {
        let moves = |time: &str| !time.is_empty() && !time.contains('-');
        if moves(&self.begin) && first.begin_unix_ms != 0 {
            spec.begin_unix_ms = first.begin_unix_ms;
        }
        if moves(&self.deadline) && first.deadline_unix_ms != 0 {
            spec.deadline_unix_ms = first.deadline_unix_ms;
        }
        let kinds = |all: &[v1::After]| -> std::collections::BTreeSet<_> {
            all.iter().map(|it| (it.kind.clone(), it.delay_ms)).collect()
        };
        let has_moved = self.after.iter().any(|after| after.contains("last") || after.contains('-'));
        if has_moved && kinds(&first.after) == kinds(&spec.after) {
            spec.after = first.after;
        }
        let was_fresh = first.body.is_some_and(|body| body.cwd.is_empty());
        if let Some(body) = spec.body.as_mut().filter(|body| was_fresh && body.cwd_inode != 0) {
            (body.cwd, body.cwd_inode) = (String::new(), 0);
        }
        spec
    }

    /// The spec as it is sent; `retries` and `start` apply where the options name none.
    pub fn spec(&self, retries: u32, start: Option<Start>) -> Result<v1::JobSpec, Failure> {
        self.check_types()?;
        self.check_command()?;
        self.check_numbers()?;
        let lease_ttl_ms =
            if self.lease_ttl.is_empty() { 0 } else { crate::values::lease_ms("--lease-ttl", &self.lease_ttl)? };
        let kill_grace_ms = self.kill_grace_ms(lease_ttl_ms)?;
        let (name, known_as) = self.names();
        Ok(v1::JobSpec {
            name,
            priority: self.priority,
            nice: self.nice,
            shape: Some(self.shape()?),
            limit_ms: optional_ms("--time-limit", &self.time_limit)?,
            lease_ttl_ms,
            checkpoint_signal: match self.checkpoint_signal.as_str() {
                "" => 0,
                named => signal("--checkpoint-signal", named)?,
            },
            kill_grace_ms,
            retry: Some(self.retry(retries)?),
            labels: pairs("--label", &self.label, |name| {
                Err(Failure::usage(format!("--label {name:?} has no value; write NAME=VALUE")))
            })?,
            tenant: self.tenant.clone(),
            priority_class: self.priority_class.clone(),
            queue: String::new(),
            body: Some(self.body(start, known_as)?),
            image: self.container.image(),
            hold: self.hold,
            begin_unix_ms: unix_ms("--begin", &self.begin)?,
            deadline_unix_ms: unix_ms("--deadline", &self.deadline)?,
            after: after::read(&self.after)?,
            reservation: self.reservation.clone(),
            array: self.files.array(self.array.as_deref())?,
            devices: devices::counts(&self.devices),
            abroad: self.abroad.read()?,
        })
    }

    /// The job's name, and that in its environment if it differs: there the program names it, and scripts use that in paths.
    fn names(&self) -> (String, String) {
        if !self.name.is_empty() || self.files.has_script() {
            return (self.name.clone(), String::new());
        }
        title::of(&self.command).map(|name| (name, title::of_program(&self.command))).unwrap_or_default()
    }

    fn check_types(&self) -> Result<(), Failure> {
        if !self.on_each_node().1.is_empty() && !self.gpu_type.is_empty() {
            return Err(Failure::usage("--gpus and --gpu-type both name GPU types").advise("leave --gpu-type out"));
        }
        Ok(())
    }

    fn check_command(&self) -> Result<(), Failure> {
        let Some(program) = self.command.first() else {
            let advice = match is_waiting() {
                true => {
                    "ares run -- bash runs the script that is piped to it; others are named behind --, such as: -- bash job.sh"
                }
                false => "write it behind --, such as: -- python3 train.py",
            };
            let advice = self.files.missing_command().unwrap_or_else(|| advice.to_owned());
            return Err(Failure::usage("no command is given").advise(advice));
        };
        if program.is_empty() {
            let advice = "a variable in it may be empty; write it behind --, such as: -- python3 train.py";
            return Err(Failure::usage("the command is empty").advise(advice));
        }
        Ok(())
    }

    fn check_numbers(&self) -> Result<(), Failure> {
        let (gpus, ranks) = (self.on_each_node().0.least, self.ranks_per_node);
        if !gpus.is_multiple_of(ranks) {
            return Err(Failure::usage(format!(
                "{gpus} GPUs on a machine can't be shared evenly by {ranks} processes (--ranks-per-node)"
            ))
            .advise("make one a multiple of the other"));
        }
        if !(1.0..=100.0).contains(&self.retry_multiplier) {
            return Err(Failure::usage(format!("--retry-multiplier {} is not from 1 to 100", self.retry_multiplier)));
        }
        Ok(())
    }

    /// The GPUs on each machine, and their types if `--gpus` names them.
    fn on_each_node(&self) -> (Count, &[String]) {
        self.gpus().unwrap_or((Count::exactly(self.gpus_per_node), &[]))
    }

    /// The machines, and what each process gets there.
    fn shape(&self) -> Result<v1::Shape, Failure> {
        let (Count { least, most }, types) = self.on_each_node();
        let ranks_per_node = self.ranks_per_node;
        // With --gpus the cluster chooses the number of machines.
        let is_chosen = self.gpus().is_some_and(|(gpus, _)| gpus.least > 0);
        Ok(v1::Shape {
            nodes: if is_chosen { 0 } else { self.nodes },
            ranks_per_node,
            gpus_per_rank: least / ranks_per_node,
            most_gpus_per_rank: if most > least { most / ranks_per_node } else { 0 },
            gpu_types: if types.is_empty() { self.gpu_type.clone() } else { types.to_vec() },
            mix_types: self.mix_types,
            cores_per_rank: self.cores,
            mem_mib_per_rank: if self.mem.is_empty() { 0 } else { size_mib("--mem", &self.mem)? },
            topology: self.topology.clone(),
            constraint: self.constraint.clone(),
            nodelist: self.nodelist.clone(),
            exclude: self.exclude.clone(),
            min_bandwidth_mbps: if self.min_bandwidth.is_empty() { 0 } else { rate_mbps(&self.min_bandwidth)? },
        })
    }

    fn kill_grace_ms(&self, lease_ttl_ms: u64) -> Result<u64, Failure> {
        Ok(match optional_ms("--kill-grace", &self.kill_grace)? {
            // The site's lease is long enough for the default.
            0 if lease_ttl_ms == 0 => KILL_GRACE_MS,
            0 => KILL_GRACE_MS.min(lease_ttl_ms / 4),
            given => given,
        })
    }

    fn retry(&self, retries: u32) -> Result<v1::Retry, Failure> {
        Ok(v1::Retry {
            max: self.retries.unwrap_or(retries),
            initial_ms: duration_ms("--retry-initial", &self.retry_initial)?,
            mult_milli: (self.retry_multiplier * 1_000.0).round() as u32,
            max_ms: duration_ms("--retry-max", &self.retry_max)?,
            on_exit: self.retry_on.clone(),
        })
    }

    fn body(&self, start: Option<Start>, known_as: String) -> Result<v1::Body, Failure> {
        let has_image = self.has_image();
        // A script or a shell starts where its user stands, unless a setting says otherwise. So does what runs in an image, which has none of
        // the user's files, and no use for an environment that was activated here.
        let is_here = start.is_none() && (has_image || self.has_terminal || self.files.has_script());
        let start = if is_here { settings::start()?.or(Some(Start::Here)) } else { start };
        let export = self.export.as_deref().or(has_image.then_some("none"));
        let (cwd, cwd_inode) = directory::of(&self.chdir, &self.command, start)?;
        let mut attached = self.files.attached(&cwd, known_as)?;
        if self.once || self.compat.is_some() {
            let attached = attached.get_or_insert_default();
            (attached.once, attached.slurm) = (self.once, self.compat.is_some());
        }
        self.mail.attach(&mut attached);
        let mut env = environment::exported(export)?;
        env.extend(environment::given(&self.env)?);
        Ok(v1::Body {
            argv: self.command.clone(),
            env,
            cwd,
            cwd_inode,
            input: false,
            gpu_indexes: self.gpu_ids == "index",
            no_rank_variables: self.rank_variables == "off",
            terminal: false,
            warning: self.warning()?,
            mounts: self.container.mounts()?,
            workdir: self.container.workdir(),
            container_env: self.container.env()?,
            attached,
        })
    }

    /// `USR1@10m`: a signal, and how long before the time limit it comes.
    fn warning(&self) -> Result<Option<v1::Warning>, Failure> {
        const OPTION: &str = "--signal";
        if self.signal.is_empty() {
            return Ok(None);
        }
        let (named, before) = self.signal.split_once('@').unwrap_or((self.signal.as_str(), "1m"));
        // Slurm's `B:USR1` is for the script's shell alone. Here that gets it, too.
        let named = named.strip_prefix("B:").unwrap_or(named);
        let warning = v1::Warning { signal: signal(OPTION, named)?, before_ms: duration_ms(OPTION, before)? };
        if (1..=warning.before_ms).contains(&optional_ms("--time-limit", &self.time_limit)?) {
            let what = format!("--signal {}: the whole time limit is {}", self.signal, self.time_limit);
            return Err(Failure::usage(what).advise("write a shorter time behind @"));
        }
        Ok(Some(warning))
    }
}

/// `USR1`, `SIGUSR1` or `10`.
fn signal(option: &str, text: &str) -> Result<u32, Failure> {
    signal_number(text)
        .ok_or_else(|| Failure::usage(format!("{option} {text:?} is no signal")).advise("write such as USR1 or TERM"))
}
