//! `ares service`, and the parts of `logs` and `why` that are about services.

mod deploy;
pub(crate) mod logs;
pub(crate) mod status;
mod token;

use std::process::ExitCode;

use proto::{Client, v1};
use serde_json::json;

use crate::connect::feature_level::level;
use crate::connect::{client, runtime, user};
use crate::exit::{CONFLICT, Failure, Outcome};
use crate::global::Global;
use crate::job::JobArgs;
use crate::output::{self, Format};
use crate::selectors::ServiceName;
use crate::submit::args::DeployArgs;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each instance of a service is an ordinary job. ares why, ares logs and
ares forward also take a service's name.")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a service or roll out a new version, and print its URL
    Deploy(Box<DeployArgs>),
    /// List services
    List,
    /// Show a service and its instances
    Show {
        /// Service name
        service: ServiceName,
    },
    /// Remove a service, cancel its instances and revoke its tokens
    Remove {
        /// Service name
        service: ServiceName,
    },
    /// Manage tokens that can only call one service
    #[command(subcommand)]
    Token(token::Verb),
}

impl Args {
    /// The job template, if the command has one.
    pub fn job(&mut self) -> Option<&mut JobArgs> {
        if let Verb::Deploy(args) = &mut self.verb { Some(&mut args.job) } else { None }
    }
}

pub fn run(args: Args, global: Global) -> Outcome {
    let (client, format) = (&client(&global)?, global.output);
    runtime()?.block_on(async {
        match args.verb {
            Verb::Deploy(args) => deploy::run(client, *args, format).await,
            Verb::List => status::list(client, format).await,
            Verb::Show { service } => status::show(client, &service, format).await,
            Verb::Remove { service } => remove(client, &service, format).await,
            Verb::Token(verb) => token::run(client, verb, format).await,
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn check_level(client: &Client) -> Result<(), Failure> {
    match level(client).await? {
        4.. => Ok(()),
        level => Err(Failure::new(CONFLICT, format!("services need feature level 4, the cluster uses {level}"))
            .advise("ask an admin to upgrade all replicas and run ares cluster level 4")),
    }
}

async fn remove(client: &Client, name: &ServiceName, format: Format) -> Result<(), Failure> {
    name.fetch(client, false).await?;
    let request = v1::RemoveServiceRequest { request_id: proto::request_id(), user: user(), name: name.to_string() };
    client.remove_service(request).await?;
    match format {
        Format::Json | Format::Jsonl => output::json(&json!({ "name": name.0 })),
        Format::Name => println!("{name}"),
        Format::Table => eprintln!("Service {name} is removed."),
    }
    Ok(())
}
