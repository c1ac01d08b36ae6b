//! `ares login`: a token for this user's commands. ssh proves the account: the token is made on a replica's machine.

use std::process::{Command, ExitCode, Stdio};

use serde_json::{Value, json};
use trust::AccessToken;

use crate::connect::{self, access_token};
use crate::exit::{FAILURE, Failure, NOT_ALLOWED, Outcome};
use crate::global::Global;
use crate::output::{self, Format};
use crate::settings::{self, Key};
use crate::values::duration_ms;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Runs `ares token create` on HOST over SSH. If the replica there does not listen
on port 7401, give its address with --server.

The token is saved in your configuration directory and used for this cluster
from then on. The cluster's CA certificate is saved next to it as ca.pem, for
other programs such as etcdctl.")]
pub struct Args {
    /// SSH destination: a host that runs a replica
    #[arg(value_name = "USER@HOST")]
    to: String,
    /// How long the token is valid
    #[arg(long, default_value = "90d", value_name = "DURATION")]
    expires: String,
}

/// The addresses at which the remote `ares` finds its local replica, unless `given` names them.
fn servers_there(to: &str, given: &[String]) -> Result<Vec<String>, Failure> {
    let mut given = given.iter().filter(|server| !server.is_empty()).peekable();
    if given.peek().is_some() {
        return given.map(|server| connect::address(server)).collect();
    }
    let host = to.rsplit_once('@').map_or(to, |(_, host)| host);
    // ssh may know the machine by a name that is no address.
    let by_name = connect::address(&format!("{host}:7401")).ok();
    Ok(by_name.into_iter().chain([connect::DEFAULT_SERVER.to_owned()]).collect())
}

pub fn run(args: Args, global: Global) -> Outcome {
    duration_ms("--expires", &args.expires)?;
    let servers = servers_there(&args.to, &global.server)?.join(",");
    // Without a token: both machines may share the user's directory, and the account there is the proof.
    let words = ["env", "ARES_TOKEN=", "ares", "-o", "json", "token", "create", "--expires", &args.expires];
    let words = words.into_iter().chain(["--server", &servers]);
    let line = shlex::try_join(words).map_err(|error| Failure::usage(error.to_string()))?;
    // Only the token is captured; remote messages go to the terminal.
    let ran = Command::new("ssh").args(["--", &args.to, &line]).stderr(Stdio::inherit()).output();
    let ran = ran.map_err(|error| Failure::new(FAILURE, format!("cannot run ssh: {error}")))?;
    let to = &args.to;
    if !ran.status.success() {
        return Err(Failure::new(NOT_ALLOWED, format!("{to} did not issue a token"))
            .advise("see the error above; HOST must run a replica of a secure cluster and have ares in its PATH"));
    }
    let answer: Value = serde_json::from_slice(&ran.stdout).unwrap_or_default();
    let token = answer["token"].as_str().and_then(|token| token.parse::<AccessToken>().ok());
    let servers: Vec<String> = serde_json::from_value(answer["servers"].clone()).unwrap_or_default();
    let Some(token) = token.filter(|_| !servers.is_empty()) else {
        return Err(Failure::new(FAILURE, format!("the response from {to} contains no token"))
            .advise("upgrade ares on that host"));
    };
    let path = access_token::save_token(&servers, &token)?;
    let ca = answer["ca_certificate"].as_str().map(access_token::keep_ca).transpose()?;
    settings::set(Key::Server, &servers.join(","))?;
    let (user, ends) = (answer["user"].as_str().unwrap_or_default(), answer["ends"].as_str().unwrap_or_default());
    eprintln!("Logged in as {user} to the cluster at {} until {ends}.", servers.join(","));
    match global.output {
        Format::Json | Format::Jsonl => {
            output::json(&json!({ "user": user, "ends": ends, "servers": servers, "file": path, "ca_file": ca }))
        }
        Format::Name => output::data_line(user),
        Format::Table => {}
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remote_replica_is_tried_by_name_and_on_loopback() {
        let there = |to: &str, given: &[&str]| {
            let given: Vec<String> = given.iter().map(|server| (*server).to_owned()).collect();
            servers_there(to, &given).map_err(|failure| failure.code)
        };
        for to in ["alice@head", "head"] {
            assert_eq!(there(to, &[""]), Ok(vec!["head:7401".to_owned(), connect::DEFAULT_SERVER.to_owned()]));
        }
        assert_eq!(there("fd99::13", &[]), Ok(vec![connect::DEFAULT_SERVER.to_owned()]));
        assert_eq!(there("head", &["head:7501"]), Ok(vec!["head:7501".to_owned()]));
        assert_eq!(there("head", &["head"]), Err(crate::exit::USAGE));
    }
}
