//! The list of subcommands and their dispatch. Most are implemented in the `client` crate; those here need the whole parser,
//! combine client and daemon code, or need no cluster.

mod cluster;
mod completion;
mod config;
mod gpu;
pub mod help;
mod help_topics;
pub mod less_common;
mod man;
mod open;
pub mod short_help;
mod simulate;
mod version;

use client::commands::access::{audit, invite, login, token, users};
use client::commands::coordination::{checkpoint, fence, get, lock, watch};
use client::commands::jobs::{
    attach, cancel, control, exec, fetch, forward, init, logs, resubmit, rm, run, show, ssh, submit, update, wait, why,
};
use client::commands::nodes::{node, topology};
use client::commands::policies::{license, partition, policy, priority, reservation, rules, tenant};
use client::commands::status::{history, queue, report, top};
use client::commands::{bench, federation, services, site, verify};
use client::exit::{Failure, Outcome};
use client::global::Global;
use client::job_sources::args::{DevArgs, RunArgs, SubmitArgs};
use client::job_sources::job_file::ExpandedArgs;
use client::output::RequestedFormat;

use crate::daemon::{agent, backup, dev, doctor, gate, join, server, setup, stop_jobs};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create a cluster on this machine or join one, and start its services
    Setup(setup::Args),
    /// Check this node, and print a fix for each problem
    Doctor(doctor::Args),
    /// Stop this node's jobs during a shutdown, for ares-jobs.service
    #[command(hide = true)]
    StopJobs(stop_jobs::Args),
    /// Run a scheduler replica
    Server(server::Args),
    /// Run the agent, which executes jobs on a node
    Agent(agent::Args),
    /// Start a local one-node cluster, or run a single command on one
    Dev(DevArgs),
    /// Create ares.toml, with the defaults for this project's jobs
    Init(init::Args),
    /// Submit a job and print its ID
    Submit(SubmitArgs),
    /// Submit a job, stream its output and return its exit code
    Run(RunArgs),
    /// Wait for jobs to finish and return their exit code
    Wait(wait::Args),
    /// Print a job's output
    Logs(logs::Args),
    /// Run a command, such as a shell, inside a running job
    #[command(after_help = exec::AFTER_HELP)]
    Exec(exec::Args),
    /// Attach your terminal to an interactive job
    Attach(attach::Args),
    /// Forward local ports to a job, such as a notebook's, or to a service
    #[command(after_help = forward::AFTER_HELP)]
    Forward(forward::Args),
    /// Log in to a running job with OpenSSH
    #[command(after_help = ssh::AFTER_HELP)]
    Ssh(ssh::Args),
    /// Print the configuration that lets ssh, scp, rsync and editors reach jobs
    #[command(after_help = ssh::config::AFTER_HELP)]
    SshConfig(ssh::config::Args),
    /// The ProxyCommand of ssh-config
    #[command(hide = true)]
    SshProxy(ssh::proxy::Args),
    /// List or download the results of a job or an array
    #[command(after_help = fetch::AFTER_HELP)]
    Fetch(fetch::Args),
    /// Delete the files of a job or an array on all nodes
    #[command(after_help = rm::AFTER_HELP)]
    Rm(rm::Args),
    /// Cancel jobs
    #[command(after_help = control::AFTER_HELP)]
    Cancel(cancel::Args),
    /// Prevent jobs from starting until they are released
    Hold(control::Args),
    /// Allow held jobs to start
    Release(control::ReleaseArgs),
    /// Stop running jobs and return them to their place in the queue
    Requeue(control::Args),
    /// Submit finished jobs, or an array's failed tasks, again as new jobs
    Resubmit(resubmit::Args),
    /// Change the time limit, priority or resources of submitted jobs
    Update(update::Args),
    /// Show the details of a job, or compare the tasks of an array
    Show(show::Args),
    /// Explain why a job is pending or has failed, or which of its ranks hangs
    #[command(after_help = why::AFTER_HELP)]
    Why(why::Args),
    /// Serve models and other HTTP servers at a stable URL, scaling with demand
    Service(services::Args),
    /// List pending and running jobs in scheduling order
    Queue(queue::Args),
    /// Show a live overview of the cluster, its GPUs and the queue
    Top(top::Args),
    /// Open the dashboard in your browser, logged in as you
    Open(open::Args),
    /// List the site's rules that bind you, and your usage of their caps
    Rules(rules::Args),
    /// Export, compare or apply the cluster's configuration as one file
    Site(site::Args),
    /// Manage tenants: groups of users with shares, guarantees and limits
    Tenant(tenant::Args),
    /// Manage priority classes and which tenants may use them
    Priority(priority::Args),
    /// Manage licenses: cluster-wide resources with a limited count
    License(license::Args),
    /// Manage partitions: named sets of nodes for sbatch and sinfo
    Partition(partition::Args),
    /// Reserve nodes for maintenance or for specific users
    Reservation(reservation::Args),
    /// Show or change the scheduling and preemption policy
    Policy(policy::Args),
    /// Report GPU usage, fair shares, idle GPUs and wait times
    Report(report::Args),
    /// List nodes
    Nodes(node::ListArgs),
    /// Manage a node: check its health, drain, resume or remove it
    Node(node::Args),
    /// Quarantine, release or test GPUs
    Gpu(gpu::Args),
    /// Show a node's GPUs and how they are connected
    Topology(topology::Args),
    /// Read keys from the cluster's key-value store
    Get(get::Args),
    /// Watch keys in the cluster's key-value store for changes
    Watch(watch::Args),
    /// List finished jobs and their usage, or export the cluster's events
    History(history::Args),
    /// Check the consistency of all replicas, or of an exported history
    Verify(verify::Args),
    /// Show the audit log, or verify a saved copy of it
    Audit(audit::Args),
    /// Acquire and release distributed locks with fencing tokens
    Lock(lock::Args),
    /// Protect files and script steps from stale attempts of a job
    Fence(fence::Args),
    /// Record a checkpoint for the current job's next attempt to resume from
    Checkpoint(checkpoint::Args),
    /// Manage the cluster's replicas (the Raft group)
    Cluster(cluster::Args),
    /// Save, inspect or restore a backup
    Backup(backup::Args),
    /// Manage partner clusters and list their free GPUs
    Clusters(federation::Args),
    /// Print a command that adds one host to a secure cluster
    Invite(invite::Args),
    /// Like `ares setup` with an invitation, but run the daemon in the foreground
    Join(join::Args),
    /// Log in to a secure cluster over SSH and save the access token
    Login(login::Args),
    /// Authenticate a login node's users to a secure cluster, so that they need no token
    Gate(gate::Args),
    /// Manage access tokens for a secure cluster
    Token(token::Args),
    /// Manage the users of a secure cluster and their roles
    People(users::Args),
    /// Show or change your settings, or validate a service's configuration file
    Config(config::Args),
    /// Replay a job trace under different scheduling policies; needs no cluster
    Simulate(simulate::Args),
    /// Benchmark the cluster
    Bench(bench::Args),
    /// Create links that run ares as sbatch, squeue and other Slurm commands
    SlurmLinks(slurm::LinksArgs),
    /// Generate shell completion for commands, options, jobs, nodes and tenants
    Completion(completion::Args),
    /// Print completion candidates; used by the `completion` scripts
    #[command(hide = true)]
    Complete(completion::CompleteArgs),
    /// Generate man pages for packaging
    #[command(hide = true)]
    Man(man::Args),
    /// Print the version of this binary and, optionally, of a replica
    Version(version::Args),
    /// Show help for a command or topic
    Help(help::Args),
}

impl Command {
    /// The name that `ares gate` registers its host under; `None` for other commands.
    #[cfg(feature = "daemons")]
    pub fn gate_name(&self) -> Option<String> {
        match self {
            Command::Gate(args) => Some(args.name()),
            _ => None,
        }
    }

    /// One of the commands that scripts and jobs call in loops, with its options and without its help.
    pub fn frequent(name: &str) -> Option<clap::Command> {
        use clap::Args as _;
        let with_options = match name {
            "submit" => SubmitArgs::augment_args,
            "run" => RunArgs::augment_args,
            "wait" => wait::Args::augment_args,
            "logs" => logs::Args::augment_args,
            "exec" => exec::Args::augment_args,
            "fetch" => fetch::Args::augment_args,
            "history" => history::Args::augment_args,
            "cancel" => cancel::Args::augment_args,
            "show" => show::Args::augment_args,
            "why" => why::Args::augment_args,
            "queue" => queue::Args::augment_args,
            "nodes" => node::ListArgs::augment_args,
            "get" => get::Args::augment_args,
            "lock" => lock::Args::augment_args,
            "fence" => fence::Args::augment_args,
            "checkpoint" => checkpoint::Args::augment_args,
            _ => return None,
        };
        Some(with_options(clap::Command::new(name.to_owned())))
    }

    /// Daemons log their work; by default, client commands log only errors.
    pub fn is_daemon(&self) -> bool {
        match self {
            Command::Server(_) | Command::Agent(_) | Command::Gate(_) => true,
            Command::Dev(args) => args.is_daemon(),
            _ => false,
        }
    }

    /// Attaches the script's text (empty for none), and reads a sweep's files. A script with `#SBATCH` lines replaces the job
    /// with their translation.
    pub fn attach(&mut self, given: ExpandedArgs, global: &Global) -> Result<(), Failure> {
        let job = match self {
            Command::Submit(args) => &mut args.job,
            Command::Run(args) => &mut args.job,
            Command::Dev(args) => &mut args.job,
            Command::Service(args) => match args.job() {
                Some(job) => job,
                None => return Ok(()),
            },
            _ => return Ok(()),
        };
        if let Some(script) = given.slurm {
            *job = slurm::script_job(script, given.context, global)?;
            return Ok(());
        }
        job.context = given.context;
        job.attach(given.script)
    }

    /// All errors in a service's options that are detectable without starting it.
    #[cfg(feature = "daemons")]
    pub fn validate(&self, global: &Global) -> Vec<Failure> {
        match self {
            Command::Server(args) => args.validate(),
            Command::Agent(args) => args.validate(global),
            _ => Vec::new(),
        }
    }

    /// Whether the command supports this command-specific format.
    pub fn has_format(&self, format: RequestedFormat) -> bool {
        match self {
            Command::Simulate(_) => format == RequestedFormat::Html,
            Command::History(_) | Command::Report(_) => format == RequestedFormat::Csv,
            Command::Show(args) => args.is_table() && format == RequestedFormat::Csv,
            _ => false,
        }
    }
}

pub fn run(command: Command, global: Global) -> Outcome {
    match command {
        Command::Setup(args) => setup::run(args, global),
        Command::Doctor(args) => doctor::run(args, global),
        Command::StopJobs(args) => stop_jobs::run(args, global),
        Command::Server(args) => server::run(args, global),
        Command::Agent(args) => agent::run(args, global),
        Command::Dev(args) => dev::run(args, global),
        Command::Init(args) => init::run(args, global.output),
        Command::Submit(args) => submit::run(args, global),
        Command::Run(args) => run::run(args, global),
        Command::Wait(args) => wait::run(args, global),
        Command::Logs(args) => logs::run(args, global),
        Command::Exec(args) => exec::run(args, global),
        Command::Attach(args) => attach::run(args, global),
        Command::Forward(args) => forward::run(args, global),
        Command::Ssh(args) => ssh::run(args, global),
        Command::SshConfig(args) => ssh::config::run(args, global),
        Command::SshProxy(args) => ssh::proxy::run(args, global),
        Command::Fetch(args) => fetch::run(args, global),
        Command::Rm(args) => rm::run(args, global),
        Command::Cancel(args) => cancel::run(args, global),
        Command::Hold(args) => control::run(args, control::Verb::Hold, global),
        Command::Release(args) => control::release(args, global),
        Command::Requeue(args) => control::run(args, control::Verb::Requeue, global),
        Command::Resubmit(args) => resubmit::run(args, global),
        Command::Update(args) => update::run(args, global),
        Command::Show(args) => show::run(args, global),
        Command::Why(args) => why::run(args, global),
        Command::Service(args) => services::run(args, global),
        Command::Queue(args) => queue::run(args, global),
        Command::Top(args) => top::run(args, global),
        Command::Open(args) => open::run(args, global),
        Command::Site(args) => site::run(args, global),
        Command::Tenant(args) => tenant::run(args, global),
        Command::Priority(args) => priority::run(args, global),
        Command::Clusters(args) => federation::run(args, global),
        Command::Rules(args) => rules::run(args, global),
        Command::License(args) => license::run(args, global),
        Command::Partition(args) => partition::run(args, global),
        Command::Reservation(args) => reservation::run(args, global),
        Command::Policy(args) => policy::run(args, global),
        Command::Report(args) => report::run(args, global),
        Command::Nodes(args) => node::list(args, global),
        Command::Node(args) => node::run(args, global),
        Command::Gpu(args) => gpu::run(args, global),
        Command::Topology(args) => match &args.node {
            Some(node) => topology::of_node(node, &global),
            None => crate::daemon::topology::run(args, global),
        },
        Command::Get(args) => get::run(args, global),
        Command::Watch(args) => watch::run(args, global),
        Command::History(args) => history::run(args, global),
        Command::Verify(args) => verify::run(args, global),
        Command::Audit(args) => audit::run(args, global),
        Command::Lock(args) => lock::run(args, global),
        Command::Fence(args) => fence::run(args, global),
        Command::Checkpoint(args) => checkpoint::run(args, global),
        Command::Backup(args) => backup::run(args, &global),
        Command::Cluster(args) => cluster::run(args, global),
        Command::Invite(args) => invite::run(args, global),
        Command::Join(args) => join::run(args, global),
        Command::Login(args) => login::run(args, global),
        Command::Gate(args) => gate::run(args, global),
        Command::Token(args) => token::run(args, global),
        Command::People(args) => users::run(args, global),
        Command::Config(args) => config::run(args, global),
        Command::Simulate(args) => simulate::run(args, global),
        Command::Bench(args) => bench::run(args, global),
        Command::SlurmLinks(args) => slurm::create_links(args, global),
        Command::Completion(args) => completion::run(args),
        Command::Complete(args) => completion::complete(args, &global),
        Command::Man(args) => man::run(args),
        Command::Version(args) => version::run(args, global),
        Command::Help(args) => help::run(args),
    }
}
