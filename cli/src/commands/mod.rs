//! The list of subcommands and their dispatch. Most are implemented in the `client` crate; those here need the whole parser,
//! combine client and daemon code, or need no cluster.

mod cluster;
mod completion;
mod config;
mod gpu;
pub mod help;
mod help_topics;
mod man;
mod simulate;
mod version;

use client::commands::access::{audit, invite, login, token, users};
use client::commands::coordination::{checkpoint, fence, get, lock, watch};
use client::commands::diagnostics::{bench, verify};
use client::commands::federation;
use client::commands::jobs::{
    attach, cancel, control, exec, fetch, forward, init, logs, resubmit, run, show, ssh, submit, update, wait, why,
};
use client::commands::nodes::{node, topology};
use client::commands::scheduler::{license, partition, policy, priority, reservation, tenant};
use client::commands::status::{history, open, queue, report, top};
use client::exit::{Failure, Outcome};
use client::global::Global;
use client::job::FileContext;
use client::output::RequestedFormat;
use client::selectors::OneJob;
use client::submit::args::{DevArgs, RunArgs, SubmitArgs};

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
    /// Run the agent of a GPU machine
    Agent(agent::Args),
    /// One replica and one agent in one command; with a command after --, run it and exit with its code
    Dev(DevArgs),
    /// Create ares.toml, with the defaults for this project's jobs
    Init(init::Args),
    /// Submit a job and print its id
    Submit(SubmitArgs),
    /// Submit a job, stream its output and exit with its code
    Run(RunArgs),
    /// Wait until jobs have ended; exit with the job's code
    Wait(wait::Args),
    /// Print a job's output
    Logs(logs::Args),
    /// Run a command within a running job, such as a shell
    #[command(after_help = exec::AFTER_HELP)]
    Exec(exec::Args),
    /// Type to a job that has a terminal
    Attach(attach::Args),
    /// Forward local ports to a job, such as a notebook's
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
    /// List or copy files that a job left in its own directory
    #[command(after_help = fetch::AFTER_HELP)]
    Fetch(fetch::Args),
    /// Cancel jobs
    #[command(after_help = control::AFTER_HELP)]
    Cancel(cancel::Args),
    /// Keep jobs from starting
    Hold(control::Args),
    /// Let held jobs start
    Release(control::Args),
    /// Send jobs back to their place in the queue; a running attempt is ended
    Requeue(control::Args),
    /// Run jobs again that have ended, or of an array what failed, under new ids
    Resubmit(resubmit::Args),
    /// Give jobs that wait or run another time limit, or other priorities
    Update(update::Args),
    /// Everything about a job
    Show(show::Args),
    /// Why a job waits, when it starts, and what would start it sooner
    #[command(after_help = why::AFTER_HELP)]
    Why(OneJob),
    /// Jobs that wait and run, in the order in which the planner looks at them
    Queue(queue::Args),
    /// The cluster at a glance: a sentence, the map of its GPUs and the queue, drawn anew until you press q
    Top(top::Args),
    /// Show the dashboard in this machine's browser, with your login
    Open(open::Args),
    /// Tenants: groups of users, with their shares, guarantees and limits
    Tenant(tenant::Args),
    /// Named priorities, and which tenants may use them
    Priority(priority::Args),
    /// Licenses of the whole cluster: what only so many jobs may use at a time
    License(license::Args),
    /// Names for selections of machines, which sbatch and sinfo know as partitions
    Partition(partition::Args),
    /// Machines set aside for a window of time: a maintenance, or some people's jobs
    Reservation(reservation::Args),
    /// The order in which jobs are looked at, and what is protected
    Policy(policy::Args),
    /// What each tenant has used, and what it is owed
    Share(tenant::ShareArgs),
    /// GPU hours by day, tenant, user and type; GPUs that are held and idle; how soon jobs start
    Report(report::Args),
    /// The GPU machines
    Nodes(node::ListArgs),
    /// Operate one machine: drain, resume, confirm dead
    Node(node::Args),
    /// One GPU: take it out of service and back, or test those of this machine
    Gpu(gpu::Args),
    /// A machine's GPUs and links: of a node, of this host, or of an nvidia-smi matrix
    Topology(topology::Args),
    /// Read the keyspace
    Get(get::Args),
    /// Follow the keyspace
    Watch(watch::Args),
    /// Jobs that have ended, and what they used; with export the cluster's events in a file
    History(history::Args),
    /// Judge the running cluster on every replica, or an exported history
    Verify(verify::Args),
    /// Who changed what in the cluster, and whether a copy of that log is still true
    Audit(audit::Args),
    /// Named locks with fencing tokens
    Lock(lock::Args),
    /// Files and steps that refuse an older attempt, by its fencing token
    Fence(fence::Args),
    /// In a job: its next attempt can go on from here
    Checkpoint(checkpoint::Args),
    /// The Raft group
    Cluster(cluster::Args),
    /// Save, inspect or restore a backup; the same as ares cluster snapshot
    Backup(backup::Args),
    /// This cluster and its partners: their free GPUs, and how another one joins
    Clusters(federation::Args),
    /// Let one more machine join a secure cluster: prints the command for it
    Invite(invite::Args),
    /// Join a secure cluster with this machine, by an invitation
    Join(join::Args),
    /// Get a token for a secure cluster by ssh, and use it from then on
    Login(login::Args),
    /// On a machine where people log in: let them call a secure cluster without a token
    Gate(gate::Args),
    /// Tokens with which programs call a secure cluster for a person
    Token(token::Args),
    /// The users of a secure cluster and their roles
    #[command(visible_alias = "user")]
    People(users::Args),
    /// Your own settings: where jobs start, what of your environment they get, which replicas to ask; and a check of a service's file
    Config(config::Args),
    /// Job traces under named policies, in virtual time: no cluster is needed
    Simulate(simulate::Args),
    /// Measure the cluster
    Bench(bench::Args),
    /// Give ares the names of Slurm's programs, such as sbatch and squeue, in a directory of links
    SlurmLinks(slurm::LinksArgs),
    /// Have your shell complete the words of ares: commands, options, jobs, machines and tenants
    #[command(alias = "completions")]
    Completion(completion::Args),
    /// What may stand at the end of a command line, for the scripts of `completion`
    #[command(hide = true)]
    Complete(completion::CompleteArgs),
    /// The manual's pages, for packages
    #[command(hide = true)]
    Man(man::Args),
    /// This binary's version, and the replica's
    Version(version::Args),
    /// Exit codes, environment, or a command's options
    Help(help::Args),
}

impl Command {
    /// One of the commands that scripts and jobs call in loops, with its options and without its help.
    pub fn frequent(name: &str) -> Option<clap::Command> {
        use clap::Args as _;
        let with_options = match name {
            "submit" => SubmitArgs::augment_args,
            "run" => RunArgs::augment_args,
            "wait" => wait::Args::augment_args,
            "logs" => logs::Args::augment_args,
            "cancel" => cancel::Args::augment_args,
            "show" => show::Args::augment_args,
            "why" => OneJob::augment_args,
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

    /// Daemons log their work; client commands log only errors unless asked.
    pub fn is_daemon(&self) -> bool {
        match self {
            Command::Server(_) | Command::Agent(_) | Command::Gate(_) => true,
            Command::Dev(args) => args.is_daemon(),
            _ => false,
        }
    }

    /// Takes along the script that was read with the command line, empty for none, and reads the files of a sweep.
    pub fn attach(&mut self, script: String, context: FileContext) -> Result<(), Failure> {
        let job = match self {
            Command::Submit(args) => &mut args.job,
            Command::Run(args) => &mut args.job,
            Command::Dev(args) => &mut args.job,
            _ => return Ok(()),
        };
        job.context = context;
        job.attach(script)
    }

    /// All mistakes in a service's options that show without a start, each with the name of its option.
    #[cfg(feature = "daemons")]
    pub fn validate(&self, global: &Global) -> Vec<Failure> {
        match self {
            Command::Server(args) => args.validate(),
            Command::Agent(args) => args.validate(global),
            _ => Vec::new(),
        }
    }

    /// Whether the command has a format that only one has.
    pub fn has_format(&self, asked: RequestedFormat) -> bool {
        match self {
            Command::Simulate(_) => asked == RequestedFormat::Html,
            Command::History(_) | Command::Report(_) => asked == RequestedFormat::Csv,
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
        Command::Init(args) => init::run(args),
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
        Command::Cancel(args) => cancel::run(args, global),
        Command::Hold(args) => control::run(args, control::Verb::Hold, global),
        Command::Release(args) => control::run(args, control::Verb::Release, global),
        Command::Requeue(args) => control::run(args, control::Verb::Requeue, global),
        Command::Resubmit(args) => resubmit::run(args, global),
        Command::Update(args) => update::run(args, global),
        Command::Show(args) => show::run(args, global),
        Command::Why(args) => why::run(args, global),
        Command::Queue(args) => queue::run(args, global),
        Command::Top(args) => top::run(args, global),
        Command::Open(args) => open::run(args, global),
        Command::Tenant(args) => tenant::run(args, global),
        Command::Priority(args) => priority::run(args, global),
        Command::Clusters(args) => federation::run(args, global),
        Command::License(args) => license::run(args, global),
        Command::Partition(args) => partition::run(args, global),
        Command::Reservation(args) => reservation::run(args, global),
        Command::Policy(args) => policy::run(args, global),
        Command::Share(args) => tenant::share(args, global),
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
