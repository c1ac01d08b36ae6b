//! `ares reservation`: nodes set aside for a window of time, for maintenance or for the jobs of certain tenants and
//! users.

use std::process::ExitCode;

use api_model::view::{self, reservation_state};
use proto::v1;
use serde_json::json;
use vocabulary::members::{EVERYONE, has};

use crate::connect::calls::{ahead_ms, read_mode};
use crate::connect::feature_level::require_level_of;
use crate::connect::refusal::by_options;
use crate::connect::{client, runtime};
use crate::exit::{self, Failure, Outcome};
use crate::global::Global;
use crate::output::humanize::counted;
use crate::output::{self, Format, Row, time};
use crate::values::{change_ms, node_names, pairs, unix_ms, with_unit_ms};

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
    Create(Box<Create>),
    /// Change a reservation in one step, so that no other job takes its nodes meanwhile; omitted options stay unchanged
    #[command(after_help = "\
EXAMPLES:
  ares reservation set demo --duration +2d             # extend it
  ares reservation set demo --count 4 --gpu-type h100  # keep its nodes, and add more")]
    Set(Box<Set>),
    /// List current and future reservations by start time
    List,
    /// Show the details of a reservation
    Show {
        /// Reservation name
        reservation: String,
    },
    /// End a reservation now, opening its nodes to all jobs; running jobs continue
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
    /// Allow these tenants and their subtenants to use the reservation; "*" admits all [default: nobody in a
    /// secure cluster]
    #[arg(long, value_delimiter = ',', value_name = "TENANT")]
    tenants: Vec<String>,
    /// Allow these users to use the reservation, regardless of tenant
    #[arg(long, value_delimiter = ',', value_name = "USER")]
    users: Vec<String>,
    #[command(flatten)]
    nodes: Nodes,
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

#[derive(Debug, clap::Args)]
struct Set {
    /// Reservation name
    reservation: String,
    /// Reserve the nodes for maintenance, or with false for jobs
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "true|false", hide_possible_values = true)]
    maintenance: Option<bool>,
    /// Replace the tenants that may use the reservation; '' clears the list
    #[arg(long, value_delimiter = ',', value_name = "TENANT")]
    tenants: Option<Vec<String>>,
    /// Replace the users who may use the reservation; '' clears the list
    #[arg(long, value_delimiter = ',', value_name = "USER")]
    users: Option<Vec<String>>,
    #[command(flatten)]
    nodes: Nodes,
    /// Start time, if the reservation has not begun; it keeps its duration
    #[arg(long, value_name = "TIME")]
    start: Option<String>,
    /// Duration from its start, such as 90m or 2d; +1d extends it, and -1d shortens it
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    duration: Option<String>,
    /// Requeue other jobs on the nodes when the reservation starts, or at once if it has begun
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_name = "true|false", hide_possible_values = true)]
    requeue: Option<bool>,
    /// Reason to show to users
    #[arg(long)]
    reason: Option<String>,
}

#[derive(Debug, clap::Args)]
#[group(skip)]
struct Nodes {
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
}

impl Nodes {
    /// `None` if no option is given.
    fn read(self) -> Result<Option<v1::ReservationNodes>, Failure> {
        let nodes = v1::ReservationNodes {
            names: node_names("--nodes", &self.nodes)?,
            gpu_type: self.gpu_type,
            labels: pairs("--label", &self.label, |name| {
                Err(Failure::usage(format!("--label {name:?} has no value; use NAME=VALUE")))
            })?,
            count: self.count.unwrap_or(0),
        };
        Ok((self.all || nodes != v1::ReservationNodes::default()).then_some(nodes))
    }
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Create(options) => create(*options, &global),
        Verb::Set(options) => set(*options, &global),
        Verb::List => list(&global),
        Verb::Show { reservation } => show(&reservation, &global),
        Verb::Delete { reservation } => {
            let request = v1::DeleteReservationRequest { request_id: proto::request_id(), name: reservation.clone() };
            runtime()?.block_on(client(&global)?.delete_reservation(request))?;
            eprintln!("Reservation {reservation} is deleted; its nodes are available to all jobs again.");
            eprintln!(
                "Pending jobs that name it, if any, cannot start: run ares update JOB --reservation '', or create it again."
            );
            match global.output {
                Format::Json | Format::Jsonl => output::json(&json!({ "name": reservation })),
                Format::Name => output::data_line(&reservation),
                Format::Table => {}
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// How far ahead a window may begin.
const YEAR_MS: i64 = 366 * 24 * 3_600_000;

/// 0 makes the cluster use its own clock for "now".
fn start_ms(text: &str) -> Result<i64, Failure> {
    let start_unix_ms = if text == "now" { 0 } else { unix_ms("--start", text)? };
    if start_unix_ms > jiff::Timestamp::now().as_millisecond() + YEAR_MS {
        return Err(Failure::usage(format!("--start {text} is more than a year ahead"))
            .advise("specify a time within a year from now"));
    }
    Ok(start_unix_ms)
}

fn create(options: Create, global: &Global) -> Outcome {
    let Some(nodes) = options.nodes.read()? else {
        return Err(
            Failure::usage("no nodes were specified").advise("use --nodes, --count, --gpu-type, --label or --all")
        );
    };
    let start_unix_ms = start_ms(&options.start)?;
    let duration_ms = with_unit_ms("--duration", &options.duration)?;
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
        nodes: nodes.names,
        gpu_type: nodes.gpu_type,
        labels: nodes.labels,
        count: nodes.count,
        start_unix_ms,
        duration_ms,
        requeue: options.requeue,
        reason: options.reason,
    };
    let client = client(global)?;
    let reply = runtime()?.block_on(async {
        if request.start_unix_ms > 0 {
            request.start_unix_ms += ahead_ms(&client, &options.start).await?;
        }
        client.create_reservation(request).await.map_err(by_options)
    })?;
    report(reply.reservation.unwrap_or_default(), global)
}

fn set(options: Set, global: &Global) -> Outcome {
    let access = |names: Vec<String>| v1::Names { names: names.into_iter().filter(|name| !name.is_empty()).collect() };
    let has_filter = !options.nodes.gpu_type.is_empty() || !options.nodes.label.is_empty();
    if has_filter && options.nodes.count.is_none() {
        // In `create` that means all matching nodes, whose jobs a stored --requeue would stop at once.
        return Err(Failure::usage("--gpu-type and --label need --count here").advise("or name the nodes with --nodes"));
    }
    let unchanged = v1::SetReservationRequest { name: options.reservation, ..Default::default() };
    let mut request = v1::SetReservationRequest {
        maintenance: options.maintenance,
        tenants: options.tenants.map(access),
        users: options.users.map(access),
        nodes: options.nodes.read()?,
        start_unix_ms: options.start.as_deref().map(start_ms).transpose()?,
        requeue: options.requeue,
        reason: options.reason,
        ..unchanged.clone()
    };
    if let Some(text) = &options.duration {
        match change_ms(text, |amount| with_unit_ms("--duration", amount))? {
            Some(change_ms) => request.duration_change_ms = change_ms,
            None => request.duration_ms = Some(with_unit_ms("--duration", text)?),
        }
    }
    if request == unchanged {
        return Err(Failure::usage("no change is given").advise("use an option such as --duration, --nodes or --count"));
    }
    request.request_id = proto::request_id();
    let client = client(global)?;
    let reply = runtime()?.block_on(async {
        require_level_of(&client, &request).await?;
        if let Some(start_ms) = request.start_unix_ms.as_mut().filter(|ms| **ms > 0) {
            *start_ms += ahead_ms(&client, options.start.as_deref().unwrap_or_default()).await?;
        }
        client.set_reservation(request).await.map_err(by_options)
    })?;
    report(reply.reservation.unwrap_or_default(), global)
}

/// Describes a reservation that was just created or changed.
fn report(made: v1::Reservation, global: &Global) -> Outcome {
    let name = &made.name;
    eprintln!(
        "Reservation {name} sets aside {} from {} to {}.",
        nodes_of(&made),
        time(made.start_unix_ms),
        time(made.end_unix_ms)
    );
    eprintln!("It is for {}.", admitted(&made, is_closed(global)?));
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
        Format::Name => output::data_line(name),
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
    let is_closed = is_closed(global)?;
    let rows = windows.iter().map(|window| Row {
        name: window.name.clone(),
        cells: vec![
            window.name.clone(),
            reservation_state(window).to_owned(),
            time(window.start_unix_ms),
            time(window.end_unix_ms),
            admitted(window, is_closed),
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

fn find(name: &str, global: &Global) -> Result<v1::Reservation, Failure> {
    all(global)?.into_iter().find(|window| window.name == name).ok_or_else(|| {
        Failure::new(exit::NOT_FOUND, format!("there is no reservation {name:?}"))
            .advise("ares reservation list shows current and future reservations")
    })
}

fn show(name: &str, global: &Global) -> Outcome {
    let window = find(name, global)?;
    match global.output {
        Format::Json | Format::Jsonl => output::json(&view::to_json(view::Reservation::new(&window))),
        Format::Name => output::data_line(name),
        Format::Table => {
            let lines = [
                ("Reservation", window.name.clone()),
                ("State", reservation_state(&window).to_owned()),
                ("Start", time(window.start_unix_ms)),
                ("End", time(window.end_unix_ms)),
                ("For", admitted(&window, is_closed(global)?)),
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

fn is_closed(global: &Global) -> Result<bool, Failure> {
    Ok(super::tenant::tenants(global)?.closed_by_default)
}

fn admitted(window: &v1::Reservation, is_closed_by_default: bool) -> String {
    if window.maintenance {
        return "no job (maintenance)".to_owned();
    }
    let users = window.users.iter().map(|user| format!("user {user}"));
    let named: Vec<String> = window.tenants.iter().cloned().chain(users).collect();
    if named.is_empty() && is_closed_by_default {
        return "nobody, until it has --tenants or --users".to_owned();
    }
    if named.is_empty() || has(&window.tenants, EVERYONE) { "all jobs".to_owned() } else { named.join(",") }
}

/// The names of up to four nodes, or the number of nodes.
fn nodes_of(window: &v1::Reservation) -> String {
    if window.nodes.len() > 4 { format!("{} machines", window.nodes.len()) } else { window.nodes.join(",") }
}
