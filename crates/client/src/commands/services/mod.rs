//! `ares service`, and the parts of `logs` and `why` that are about services.

mod deploy;
pub(crate) mod logs;
pub(crate) mod status;
mod token;
mod wait;

use std::process::ExitCode;

use api_model::view;
use proto::{Client, v1};
use serde_json::json;

use crate::connect::follow::Follower;
use crate::connect::{client, runtime, user};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::job::JobArgs;
use crate::job_sources::args::DeployArgs;
use crate::output::{self, Format};
use crate::selectors::ServiceName;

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
    /// Deploy the previous generation that was ready again
    Rollback {
        /// Service name
        service: ServiceName,
    },
    /// List services
    List,
    /// Show a service and its instances
    Show {
        /// Service name
        service: ServiceName,
    },
    /// Remove a service, cancel its instances and revoke its tokens. In a secure cluster, its name stays its user's
    /// until an operator repeats this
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
            Verb::Deploy(args) => deploy::run(&Follower::new(client, &global), *args, &global).await,
            Verb::Rollback { service } => roll_back(client, &service, format).await,
            Verb::List => status::list(client, format).await,
            Verb::Show { service } => status::show(client, &service, format).await,
            Verb::Remove { service } => remove(client, &service, format).await,
            Verb::Token(verb) => token::run(client, verb, format).await,
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn roll_back(client: &Client, name: &ServiceName, format: Format) -> Result<(), Failure> {
    let earlier = name.fetch(client, false).await?.previous_generation;
    let request = v1::RollbackServiceRequest { request_id: proto::request_id(), user: user(), name: name.to_string() };
    let service = view::Service::new(&client.rollback_service(request).await?.service.unwrap_or_default());
    if format == Format::Table {
        eprintln!("Deployed generation {earlier} again, as {}. {}", service.generation, status::summary(&service));
    }
    deploy::print(&service, format);
    Ok(())
}

async fn remove(client: &Client, name: &ServiceName, format: Format) -> Result<(), Failure> {
    let request = v1::RemoveServiceRequest { request_id: proto::request_id(), user: user(), name: name.to_string() };
    client.remove_service(request).await.map_err(|error| match error.reason() {
        reason if reason == proto::reason::NOT_FOUND.name => name.not_found(),
        _ => error.into(),
    })?;
    match format {
        Format::Json | Format::Jsonl => output::json(&json!({ "name": name.0 })),
        Format::Name => output::data_line(name),
        Format::Table => eprintln!("Service {name} is removed."),
    }
    Ok(())
}
