//! `ares backup confirm`.

use std::process::ExitCode;

use proto::{Client, reason, v1};
use serde_json::json;
use vocabulary::Cause;

use crate::connect::{client_of_account, runtime};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::output::{self, Row};
use crate::values::node_names;

/// `off`: lists of node names and ranges.
pub fn confirm(review_code: String, off: &[String], global: &Global) -> Outcome {
    let off_nodes = node_names("--off", off)?;
    // Every token is refused until the confirmation, so a saved one must not lock root out.
    let client = client_of_account(global)?;
    let request = v1::ConfirmRestoreRequest { request_id: proto::request_id(), off_nodes, review_code };
    let Err(failure) = runtime()?.block_on(client.confirm_restore(request)).map_err(Failure::from) else {
        eprintln!("The restore is confirmed: jobs start again.");
        return Ok(ExitCode::SUCCESS);
    };
    let advice = match failure.cause.as_deref() {
        Some(Cause::AccessUnreviewed { review_code }) => {
            let rows = runtime()?.block_on(list_access(&client))?;
            output::rows(global.output, &["KIND", "NAME", "USER", "ROLE", "ENDS"], rows);
            let off: String = off.iter().map(|nodes| format!(" --off {}", output::humanize::quoted([nodes]))).collect();
            format!(
                "remove those that lost their access after the backup, with ares people remove, ares token revoke or \
                 ares service token revoke, and list them again. If the list is right, run ares backup confirm \
                 {review_code}{off} to admit them"
            )
        }
        Some(Cause::NodesUnreported { .. }) => {
            "ares nodes lists them. Connect their agents, or name those that are off with --off NODES".to_owned()
        }
        _ if [reason::LOGIN_NEEDED.name, reason::TLS_NEEDED.name, reason::RESTORE_UNCONFIRMED.name]
            .contains(&failure.reason.as_str()) =>
        {
            "run it as root on a replica's host".to_owned()
        }
        _ => return Err(failure),
    };
    Err(failure.advise(advice))
}

/// The roles and credentials that a confirmation admits again.
async fn list_access(client: &Client) -> Result<Vec<Row>, proto::Error> {
    let people = client.list_people(v1::ListPeopleRequest::default()).await?;
    let mut rows = vec![row("default role", "", "", &people.newcomers, None)];
    rows.extend(people.people.iter().map(|person| row("role", "", &person.name, &person.role, None)));
    for token in client.list_tokens(v1::ListTokensRequest::default()).await?.tokens {
        let kind = if token.user == "*" { "login node" } else { "token" };
        rows.push(row(kind, &token.name, &token.user, &token.role, Some(token.ends_unix_ms)));
    }
    for service in client.list_services(v1::ListServicesRequest::default()).await?.services {
        let service_name = service.spec.unwrap_or_default().name;
        for token in service.tokens {
            let name = format!("{service_name}/{}", token.name);
            rows.push(row("service token", &name, &service.user, "", Some(token.expires_unix_ms)));
        }
    }
    Ok(rows)
}

fn row(kind: &str, name: &str, user: &str, role: &str, ends_unix_ms: Option<i64>) -> Row {
    let ends = ends_unix_ms.map(output::time);
    let cells = [kind, name, user, role, ends.as_deref().unwrap_or_default()];
    Row {
        name: if name.is_empty() { user } else { name }.to_owned(),
        cells: cells.map(|cell| if cell.is_empty() { "-" } else { cell }.to_owned()).into(),
        json: json!({ "kind": kind, "name": name, "user": user, "role": role, "ends": ends }),
    }
}
