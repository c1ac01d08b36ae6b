//! `ares license`: counted, cluster-wide resources.

use std::process::ExitCode;

use api_model::view;
use proto::v1;
use serde_json::json;

use crate::connect::calls::read_mode;
use crate::connect::refusal::by_options;
use crate::connect::{client, runtime};
use crate::exit::{Failure, NOT_FOUND, Outcome};
use crate::global::Global;
use crate::output::{self, Format, Row};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a license or change its count. Jobs request it with --device NAME:N; running jobs keep theirs
    Set {
        /// License name, 1 to 64 characters (a-z 0-9 . _ -)
        license: String,
        /// Number that can be in use at once; 0 removes the license
        count: u32,
    },
    /// List licenses and how many are in use
    List,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Set { license, count } => set(license, count, &global),
        Verb::List => list(&global),
    }
}

fn set(name: String, count: u32, global: &Global) -> Outcome {
    let client = client(global)?;
    let request = v1::SetLicenseRequest { request_id: proto::request_id(), name: name.clone(), count };
    runtime()?.block_on(client.set_license(request)).map_err(refused)?;
    match count {
        0 => eprintln!("License {name} is deleted."),
        _ => eprintln!("License {name}: at most {count} in use at a time."),
    }
    match global.output {
        Format::Json | Format::Jsonl => output::json(&json!({ "license": name })),
        Format::Name => output::data_line(&name),
        Format::Table => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn refused(error: proto::Error) -> Failure {
    let failure = by_options(error);
    match failure.code {
        NOT_FOUND => failure.advise("see ares license list"),
        _ => failure,
    }
}

fn list(global: &Global) -> Outcome {
    let request = v1::ListLicensesRequest { read: read_mode(false) };
    let reply = runtime()?.block_on(client(global)?.list_licenses(request))?;
    let rows = reply.licenses.iter().map(|license| Row {
        name: license.name.clone(),
        cells: vec![license.name.clone(), license.count.to_string(), license.held.to_string()],
        json: view::to_json(view::License::new(license)),
    });
    output::rows(global.output, &["LICENSE", "COUNT", "IN USE"], rows.collect());
    Ok(ExitCode::SUCCESS)
}
