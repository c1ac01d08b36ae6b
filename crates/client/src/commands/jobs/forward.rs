//! `ares forward`: makes a job's TCP ports, or a service, available on this host.

use std::process::ExitCode;

use proto::Client;
use trust::AllowedAccounts;

use crate::agents::forward::{Forwards, Location, PortMapping};
use crate::agents::source::check_rank;
use crate::agents::steps::{current, permit, running};
use crate::connect::follow::{Follower, until_ended};
use crate::connect::{client, runtime, shown_user};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::selectors::{JobOrService, JobRef, ServiceName};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// ID of a pending or running job, last for your newest, or a service's name
    #[arg(value_name = "JOB")]
    job: JobOrService,
    /// A port that the job listens on. LOCAL is the port on 127.0.0.1: the same by default, or 0 for any free one. A
    /// service needs only the local port
    #[arg(required = true, value_name = "[LOCAL:]PORT")]
    ports: Vec<String>,
    /// Forward to the node of this rank
    #[arg(long, short = 'r', default_value_t = 0, value_name = "N")]
    rank: u32,
    /// Local accounts that may connect: own (you and root); those and more, such as ann,bob; or all [default: own on Linux, else all]
    #[arg(long, value_name = "ACCOUNTS")]
    allow_accounts: Option<AllowedAccounts>,
}

pub const AFTER_HELP: &str = "\
EXAMPLES:
  ares forward 17 8888            # until job 17 ends, or Ctrl-C
  ares forward 17 9000:8888 6006  # two ports, the first as local port 9000
  ares forward qwen 8000          # call a service at http://127.0.0.1:8000, without a token";

impl Args {
    fn mappings(&self, parse: fn(&str) -> Result<PortMapping, &'static str>) -> Result<Vec<PortMapping>, Failure> {
        let mapping =
            |text: &String| parse(text).map_err(|why| Failure::usage(format!("invalid port {text:?}: {why}")));
        self.ports.iter().map(mapping).collect()
    }
}

pub fn run(args: Args, global: Global) -> Outcome {
    // A port that is invalid for jobs and services alike is reported before the name is looked up.
    args.mappings(PortMapping::for_service)?;
    let client = client(&global)?;
    runtime()?.block_on(async {
        match args.job.clone().resolve(&client, false).await? {
            JobOrService::Job(job) => to_job(&Follower::new(&client, &global), job.single()?, args).await,
            JobOrService::Service(name) => to_service(&client, &name, args).await,
        }
    })
}

async fn to_job(follower: &Follower, job: JobRef, args: Args) -> Outcome {
    let mappings = args.mappings(str::parse)?;
    let job_id = job.resolve(&follower.client).await?;
    let job = current(follower, job_id).await?;
    // Report now what would make every connection fail.
    check_rank(&job, args.rank)?;
    permit(follower, job_id).await?;
    if job.result.is_some() || job.lent.is_some() {
        running(follower, job_id, args.rank).await?;
    }
    let forwards = Forwards::bind(&mappings, Location::of(&job, args.rank), args.allow_accounts).await?;
    forwards.describe(job_id).for_each(|line| println!("{line}"));
    forwards.during(follower, job_id, args.rank, until_ended(follower, job_id, false)).await?;
    eprintln!("Job {job_id} has ended.");
    Ok(ExitCode::SUCCESS)
}

async fn to_service(client: &Client, name: &ServiceName, args: Args) -> Outcome {
    let mappings = args.mappings(PortMapping::for_service)?;
    if args.rank != 0 {
        return Err(Failure::usage("--rank does not apply to a service").advise("use the job ID of an instance"));
    }
    if !cfg!(target_os = "linux") && args.allow_accounts.is_none() {
        return Err(Failure::usage("on this operating system, every local user could call the service as you")
            .advise("pass --allow-accounts all to accept that"));
    }
    // Report now what would make every connection fail.
    let owner = name.fetch(client, false).await?.user;
    drop(client.tunnel_to_service(&name.0, &owner).await?);
    if owner != shown_user(client).await? {
        eprintln!("Service {name} belongs to {owner}, who can see what you send it.");
    }
    let forwards = Forwards::bind(&mappings, Location::OtherHost, args.allow_accounts).await?;
    forwards.local_ports().for_each(|port| println!("Forwarding 127.0.0.1:{port} to service {name}."));
    let mut serving = Box::pin(forwards.serve_service(client, &name.0, &owner));
    loop {
        tokio::select! {
            service = name.poll(client) => if service?.is_none_or(|it| it.user != owner) { break },
            () = &mut serving => break,
        }
    }
    eprintln!("Service {name} was removed.");
    Ok(ExitCode::SUCCESS)
}
