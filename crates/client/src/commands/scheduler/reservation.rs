//! `ares reservation`: nodes set aside for a window of time, for maintenance or for the jobs of certain tenants and
//! users.

use std::process::ExitCode;

use api_model::view::{self, reservation_state};
use proto::error::detailed;
use proto::v1;
use serde_json::json;

use crate::connect::calls::{ahead_ms, read_mode};
use crate::connect::feature_level::require_level_of;
use crate::connect::refusal::by_options;
use crate::connect::{client, runtime};
use crate::exit::{self, Failure, Outcome};
use crate::global::Global;
use crate::output::humanize::counted;
use crate::output::{self, Format, Row, time};
use crate::values::{duration_ms, node_names, pairs, unix_ms};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Reserve nodes for a time window; jobs that could overlap it start there only if submitted with --reservation
    #[command(after_help = "\
EXAMPLES:
  ares reservation create fans --maintenance --nodes n01,n02 --start now+2d --duration 4h
  ares reservation create demo --count 2 --gpu-type h100 --tenants lab --start now+1h --duration 30m
  ares submit --reservation demo --nodes 2 --gpus-per-node 8 -- python3 train.py")]
    #[command(alias = "add")]
    Create(Box<Create>),
    /// List current and future reservations by start time
    List,
    /// Show the details of a reservation
    Show {
        /// Reservation name
        reservation: String,
    },
    /// End a reservation now, opening its nodes to all jobs; running jobs continue
    #[command(alias = "remove")]
    Delete {
        /// Reservation name
        reservation: String,
    },
}

#[derive(Debug, clap::Args)]
struct Create {
    /// Reservation name, 1 to 64 characters (a-z A-Z 0-9 . _ - @)
    reservation: String,
    /// Reserve the nodes for maintenance: no job can start on them
    #[arg(long, conflicts_with_all = ["tenants", "users"])]
    maintenance: bool,
    /// Allow these tenants and their subtenants to use the reservation [default: all]
    #[arg(long, value_delimiter = ',', value_name = "TENANT")]
    tenants: Vec<String>,
    /// Allow these users to use the reservation, regardless of tenant
    #[arg(long, value_delimiter = ',', value_name = "USER")]
    users: Vec<String>,
    /// Reserve these nodes, such as n1,n2 or gpu[01-04]
    #[arg(long, value_delimiter = ',', value_name = "NODE", conflicts_with_all = ["all", "count", "gpu_type", "label"])]
    nodes: Vec<String>,
    /// Reserve all nodes currently in the cluster
    #[arg(long, conflicts_with_all = ["count", "gpu_type", "label"])]
    all: bool,
    /// Reserve this many nodes, preferring those that will be free by the start [default: all that match]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// Select nodes with this GPU type
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TYPE")]
    gpu_type: String,
    /// Select nodes with these labels
    #[arg(long, short = 'l', value_name = "NAME=VALUE")]
    label: Vec<String>,
    /// Start time, such as now+1h, 08:30 or 2026-11-25T08:30
    #[arg(long, default_value = "now", value_name = "TIME")]
    start: String,
    /// Duration, such as 90m or 2d
    #[arg(long, value_name = "TIME")]
    duration: String,
    /// Requeue jobs still running on the nodes when the reservation starts [default: let them run]
    #[arg(long)]
    requeue: bool,
    /// Reason to show to users
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Create(options) => create(*options, &global),
        Verb::List => list(&global),
        Verb::Show { reservation } => show(&reservation, &global),
        Verb::Delete { reservation } => {
            let request = v1::DeleteReservationRequest { request_id: proto::request_id(), name: reservation.clone() };
            runtime()?.block_on(client(&global)?.delete_reservation(request))?;
            eprintln!("Reservation {reservation} is deleted; its nodes are available to all jobs again.");
            eprintln!("Pending jobs that name it, if any, cannot start: cancel them, or create it again.");
            match global.output {
                Format::Json | Format::Jsonl => output::json(&json!({ "name": reservation })),
                Format::Name => println!("{reservation}"),
                Format::Table => {}
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// How far ahead a window may begin.
const YEAR_MS: i64 = 366 * 24 * 3_600_000;

fn create(options: Create, global: &Global) -> Outcome {
    let chosen = options.count.is_some() || !options.gpu_type.is_empty() || !options.label.is_empty();
    if options.nodes.is_empty() && !options.all && !chosen {
        return Err(
            Failure::usage("no nodes were specified").advise("use --nodes, --count, --gpu-type, --label or --all")
        );
    }
    // 0 makes the cluster use its own clock for "now".
    let start_unix_ms = if options.start == "now" { 0 } else { unix_ms("--start", &options.start)? };
    if start_unix_ms > jiff::Timestamp::now().as_millisecond() + YEAR_MS {
        return Err(Failure::usage(format!("--start {} is more than a year ahead", options.start))
            .advise("specify a time within a year from now"));
    }
    let duration_ms = duration_ms("--duration", &options.duration)?;
    if start_unix_ms > 0
        && start_unix_ms.saturating_add_unsigned(duration_ms) <= jiff::Timestamp::now().as_millisecond()
    {
        return Err(Failure::usage(format!(
            "--start {} with --duration {} ends in the past",
            options.start, options.duration
        ))
        .advise("use a later --start, such as now, 08:30 or now+1h"));
    }
    let mut request = v1::CreateReservationRequest {
        request_id: proto::request_id(),
        name: options.reservation,
        maintenance: options.maintenance,
        tenants: options.tenants,
        users: options.users,
        nodes: node_names("--nodes", &options.nodes)?,
        gpu_type: options.gpu_type,
        labels: pairs("--label", &options.label, |name| {
            Err(Failure::usage(format!("--label {name:?} has no value; use NAME=VALUE")))
        })?,
        count: options.count.unwrap_or(0),
        start_unix_ms,
        duration_ms,
        requeue: options.requeue,
        reason: options.reason,
    };
    let name = request.name.clone();
    let client = client(global)?;
    let reply = runtime()?.block_on(async {
        if request.start_unix_ms > 0 {
            request.start_unix_ms += ahead_ms(&client, &options.start).await?;
        }
        require_level_of(&client, &request).await?;
        detailed(client.create_reservation(request)).await.map_err(by_options)
    })?;
    let made = reply.reservation.unwrap_or_default();
    eprintln!(
        "Reservation {name} sets aside {} from {} to {}.",
        nodes_of(&made),
        time(made.start_unix_ms),
        time(made.end_unix_ms)
    );
    if !made.begun {
        eprintln!(
            "Other jobs now start on these nodes only if they have a time limit that ends before the reservation."
        );
    }
    if made.strangers > 0 {
        let then = if made.requeue {
            "any still running when it begins will be requeued, or end if it has --no-requeue"
        } else {
            "they will keep running"
        };
        eprintln!("{} there now outside the reservation; {then}.", counted(made.strangers, "attempt"));
    }
    match global.output {
        Format::Json | Format::Jsonl => output::json(&view::to_json(view::Reservation::new(&made))),
        Format::Name => println!("{name}"),
        Format::Table => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn all(global: &Global) -> Result<Vec<v1::Reservation>, Failure> {
    let request = v1::ListReservationsRequest { read: read_mode(false) };
    Ok(runtime()?.block_on(client(global)?.list_reservations(request))?.reservations)
}

fn list(global: &Global) -> Outcome {
    let windows = all(global)?;
    let rows = windows.iter().map(|window| Row {
        name: window.name.clone(),
        cells: vec![
            window.name.clone(),
            reservation_state(window).to_owned(),
            time(window.start_unix_ms),
            time(window.end_unix_ms),
            admitted(window),
            nodes_of(window),
            window.strangers.to_string(),
            window.reason.clone(),
        ],
        json: view::to_json(view::Reservation::new(window)),
    });
    let heads = ["RESERVATION", "STATE", "START", "END", "FOR", "NODES", "STRANGERS", "REASON"];
    output::rows(global.output, &heads, rows.collect());
    Ok(ExitCode::SUCCESS)
}

fn show(name: &str, global: &Global) -> Outcome {
    let found = all(global)?.into_iter().find(|window| window.name == name);
    let window = found.ok_or_else(|| {
        Failure::new(exit::NOT_FOUND, format!("there is no reservation {name:?}"))
            .advise("ares reservation list shows current and future reservations")
    })?;
    match global.output {
        Format::Json | Format::Jsonl => output::json(&view::to_json(view::Reservation::new(&window))),
        Format::Name => println!("{name}"),
        Format::Table => {
            let lines = [
                ("Reservation", window.name.clone()),
                ("State", reservation_state(&window).to_owned()),
                ("Start", time(window.start_unix_ms)),
                ("End", time(window.end_unix_ms)),
                ("For", admitted(&window)),
                ("Nodes", window.nodes.join(",")),
                (
                    "At start",
                    if window.requeue { "running jobs are requeued" } else { "running jobs continue" }.to_owned(),
                ),
                ("Strangers", window.strangers.to_string()),
                ("Reason", window.reason.clone()),
            ];
            lines.iter().filter(|(_, text)| !text.is_empty()).for_each(|(what, text)| println!("{what:<12} {text}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn admitted(window: &v1::Reservation) -> String {
    if window.maintenance {
        return "no job (maintenance)".to_owned();
    }
    let users = window.users.iter().map(|user| format!("user {user}"));
    let named: Vec<String> = window.tenants.iter().cloned().chain(users).collect();
    if named.is_empty() { "all jobs".to_owned() } else { named.join(",") }
}

/// The names of up to four nodes, or the number of nodes.
fn nodes_of(window: &v1::Reservation) -> String {
    if window.nodes.len() > 4 { format!("{} machines", window.nodes.len()) } else { window.nodes.join(",") }
}
