//! `ares token`: manages access tokens for a secure cluster.

use std::process::ExitCode;

use proto::{Client, v1};
use serde_json::json;
use trust::{AccessToken, generate_secret, hash};

use crate::connect::calls::read_mode;
use crate::connect::{client, reachable, runtime};
use crate::exit::{FAILURE, Failure, Outcome};
use crate::global::Global;
use crate::output::{self, Format, Row};
use crate::values::duration_ms;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Pass a token to a program in ARES_TOKEN, or in a file named by ARES_TOKEN_FILE.
A token never grants more than its user's current role.

EXAMPLES:
  ares token create --name grafana --role viewer --expires 90d
  ares token revoke grafana")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a token and print it; it cannot be shown again
    Create {
        /// Role to grant: viewer, user, operator or admin [default: the user's own role]
        #[arg(long, default_value = "", hide_default_value = true)]
        role: String,
        /// How long the token is valid, such as 12h or 90d
        #[arg(long, value_name = "DURATION")]
        expires: String,
        /// Token name [default: derived from the username]
        #[arg(long, default_value = "", hide_default_value = true)]
        name: String,
        /// User that the token authenticates as; only admins can name another user
        #[arg(long, default_value = "", hide_default_value = true)]
        user: String,
    },
    /// List your tokens; admins see everyone's
    List,
    /// Revoke a token immediately
    Revoke {
        /// Token name, as shown by `ares token list`
        name: String,
    },
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Create { role, expires, name, user } => {
            let lasts_ms = duration_ms("--expires", &expires)?;
            let request = v1::CreateTokenRequest { name, user, role, lasts_ms, ..Default::default() };
            create(request, &global)
        }
        Verb::List => list(&global),
        Verb::Revoke { name } => {
            let request = v1::RevokeTokenRequest { request_id: proto::request_id(), name: name.clone() };
            runtime()?.block_on(client(&global)?.revoke_token(request))?;
            eprintln!("Token {name} is revoked.");
            match global.output {
                Format::Json | Format::Jsonl => output::json(&json!({ "token": name })),
                Format::Name => output::data_line(&name),
                Format::Table => {}
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// `request`: without its id and secret.
fn create(request: v1::CreateTokenRequest, global: &Global) -> Outcome {
    let failed = |error: String| Failure::new(FAILURE, error);
    let secret = generate_secret().map_err(|error| failed(error.to_string()))?;
    let secret_hash = hash(secret.as_bytes()).to_vec().into();
    let request = v1::CreateTokenRequest { request_id: proto::request_id(), secret_hash, ..request };
    let client: Client = client(global)?;
    let reply = runtime()?.block_on(client.create_token(request))?;
    let token = AccessToken::new(reply.ca.parse().map_err(failed)?, secret).expose();
    let made = reply.token.unwrap_or_default();
    match global.output {
        Format::Json | Format::Jsonl => {
            let mut shown = shown(&made);
            shown["token"] = token.into();
            shown["servers"] = reachable(&client).into();
            shown["ca_certificate"] = reply.ca_certificate.into();
            output::json(&shown);
        }
        Format::Name | Format::Table => println!("{token}"),
    }
    if global.output == Format::Table {
        let ends = output::time(made.ends_unix_ms);
        eprintln!(
            "Token {} authenticates {} with the role {} until {ends}. It will not be shown again.",
            made.name, made.user, made.role
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn shown(token: &v1::AccessToken) -> serde_json::Value {
    json!({ "name": token.name, "user": token.user, "role": token.role, "ends": output::time(token.ends_unix_ms) })
}

fn list(global: &Global) -> Outcome {
    let client = client(global)?;
    let reply = runtime()?.block_on(client.list_tokens(v1::ListTokensRequest { read: read_mode(false) }))?;
    let rows = reply.tokens.iter().map(|token| Row {
        name: token.name.clone(),
        cells: vec![token.name.clone(), token.user.clone(), token.role.clone(), output::time(token.ends_unix_ms)],
        json: shown(token),
    });
    output::rows(global.output, &["TOKEN", "USER", "ROLE", "ENDS"], rows.collect());
    Ok(ExitCode::SUCCESS)
}
