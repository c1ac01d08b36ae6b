//! `ares invite`: a secret with which one more machine joins a secure cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use proto::{Secret, v1};
use serde_json::json;
use trust::{Ca, Invitation, Role, generate_secret};

use crate::connect::{client_of, local_replica, reachable, runtime, users_ca};
use crate::exit::{FAILURE, Failure, Outcome};
use crate::global::Global;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
An invitation is valid for one hour and one host. Creating one requires the
admin role or the cluster's join token; on a replica's host, --dir DIR reads the
token for you.")]
pub struct Args {
    /// Invite a replica instead of a compute node
    #[arg(long)]
    replica: bool,
    /// Invite a login node, which authenticates its local accounts with at most the user role
    #[arg(long, conflicts_with = "replica")]
    login: bool,
    /// Read the join token from this replica data directory
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The cluster's join token, from a replica's DIR/env
    #[arg(long, env = "ARES_JOIN_TOKEN", hide_env_values = true, default_value = "", hide_default_value = true)]
    join_token: Secret,
}

pub fn run(args: Args, mut global: Global) -> Outcome {
    let (mut token, mut ca) = (args.join_token, users_ca()?);
    if let Some(dir) = args.dir {
        (token, ca) = local_replica::use_cluster(&dir, &mut global)?;
    }
    let client = client_of(&global, &token, ca)?;
    let failed = |error: &dyn std::fmt::Display| Failure::new(FAILURE, error.to_string());
    let role = match (args.replica, args.login) {
        (true, _) => Some(Role::Replica),
        (_, true) => None,
        _ => Some(Role::Agent),
    };
    let secret = generate_secret().map_err(|error| failed(&error))?;
    let request = v1::InviteRequest {
        request_id: proto::request_id(),
        secret_hash: Invitation::lookup_hash(role, &secret).to_vec().into(),
        replica: args.replica,
    };
    let reply = runtime()?.block_on(client.invite(request))?;
    let ca: Ca = reply.ca.parse().map_err(|error: String| failed(&error))?;
    let server = reachable(&client).into_iter().next().unwrap_or_default();
    let invitation = Invitation::new(ca, role, secret).expose();
    match global.output {
        Format::Json | Format::Jsonl => {
            output::json(&json!({ "server": server, "invitation": invitation, "lasts_ms": reply.lasts_ms }))
        }
        Format::Name => println!("{invitation}"),
        Format::Table => {
            println!("sudo ares join {server} {invitation}");
            eprintln!("{} To install it as a service there, replace join with setup.", next(role));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// What to do with the printed command.
fn next(role: Option<Role>) -> &'static str {
    match role {
        Some(Role::Replica) => {
            "Run this on the new replica's host within an hour. Use sudo -u USER if the service should run as USER."
        }
        None => "Run this on the login node within an hour. Users can then run ares commands there.",
        Some(Role::Agent) => {
            "Run this on the new node within an hour. Each job runs there as the user that submitted it; append -- \
             --run-as USER to run all jobs as USER."
        }
    }
}
