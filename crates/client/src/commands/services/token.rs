//! `ares service token`: bearer tokens that can only call one service.

use api_model::view;
use proto::{Client, v1};
use serde_json::json;

use crate::connect::user;
use crate::exit::{FAILURE, Failure, NOT_FOUND};
use crate::output::{self, Format, Row};
use crate::selectors::ServiceName;
use crate::values::duration_ms;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Verb {
    /// Create a token and print it; it cannot be shown again
    Create {
        /// Service name
        service: ServiceName,
        /// How long the token is valid, such as 12h or 90d
        #[arg(long, value_name = "DURATION")]
        expires: String,
        /// Token name [default: generated]
        #[arg(long, default_value = "", hide_default_value = true)]
        name: String,
    },
    /// List a service's tokens
    List {
        /// Service name
        service: ServiceName,
    },
    /// Revoke a token
    Revoke {
        /// Service name
        service: ServiceName,
        /// Token name, as shown by `ares service token list`
        name: String,
    },
}

pub(super) async fn run(client: &Client, verb: Verb, format: Format) -> Result<(), Failure> {
    let (Verb::Create { service, .. } | Verb::List { service } | Verb::Revoke { service, .. }) = &verb;
    let (tokens, service) = (service.fetch(client, false).await?.tokens, service.to_string());
    let (request_id, user) = (proto::request_id(), user());
    match verb {
        Verb::Create { expires, name, .. } => {
            let ttl_ms = duration_ms("--expires", &expires)?;
            let secret = trust::generate_secret().map_err(|error| Failure::new(FAILURE, error.to_string()))?;
            let secret = format!("{}{secret}", trust::SERVICE_TOKEN_PREFIX);
            let secret_hash = trust::hash(secret.as_bytes()).to_vec().into();
            let request = v1::CreateServiceTokenRequest { request_id, user, service, name, secret_hash, ttl_ms };
            print_created(&client.create_service_token(request).await?.token.unwrap_or_default(), &secret, format);
        }
        Verb::List { .. } => {
            let rows = tokens.iter().map(|token| Row {
                name: token.name.clone(),
                cells: vec![token.name.clone(), output::time(token.expires_unix_ms)],
                json: view::to_json(view::ServiceToken::new(token)),
            });
            output::rows(format, &["TOKEN", "EXPIRES"], rows.collect());
        }
        Verb::Revoke { name, .. } => {
            let advice = format!("see ares service token list {service}");
            let request = v1::RevokeServiceTokenRequest { request_id, user, service, name: name.clone() };
            let result = client.revoke_service_token(request).await.map_err(Failure::from);
            result.map_err(|failure| if failure.code == NOT_FOUND { failure.advise(advice) } else { failure })?;
            match format {
                Format::Json | Format::Jsonl => output::json(&json!({ "name": name })),
                Format::Name => output::data_line(&name),
                Format::Table => eprintln!("Token {name} is revoked."),
            }
        }
    }
    Ok(())
}

fn print_created(token: &v1::ServiceToken, secret: &str, format: Format) {
    match format {
        Format::Json | Format::Jsonl => {
            let mut json = view::to_json(view::ServiceToken::new(token));
            json["token"] = secret.into();
            output::json(&json);
        }
        Format::Name => println!("{secret}"),
        Format::Table => {
            println!("{secret}");
            let expires = output::time(token.expires_unix_ms);
            eprintln!("Token {} is valid until {expires}. It will not be shown again.", token.name);
        }
    }
}
