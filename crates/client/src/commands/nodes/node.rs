//! `ares nodes` and `ares node`: the machines.

use std::process::ExitCode;
use std::time::Duration;

use api_model::view;
use proto::{Client, reason, v1};
use vocabulary::enforcement::NOT_ISOLATED;
use vocabulary::text::gpu_repair_advice;
use vocabulary::text::memory_available;
use vocabulary::{Cause, GpuHealth, NodeState};

use super::drain_reasons::{self, DEFAULT_REASON};
use crate::connect::calls::{named, no_node, read_mode};
use crate::connect::refusal::by_options;
use crate::connect::{allow_slow_response, client, runtime};
use crate::exit::{Failure, Outcome, sentence};
use crate::global::Global;
use crate::output::humanize::{counted, minute, to_come};
use crate::output::{self, Format, Row};
use crate::values::{duration_or_none_ms, node_names, single_node};

#[derive(Debug, clap::Args)]
pub struct ListArgs {
    /// Show only these nodes, such as n1 or gpu[01-04]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Show each node's users and jobs, and its measured load and memory beside what the jobs hold
    #[arg(long)]
    usage: bool,
    /// Read from the contacted replica without checking with the leader; results may be out of date
    #[arg(long)]
    stale: bool,
}

pub fn list(mut args: ListArgs, global: Global) -> Outcome {
    args.nodes = node_names("NODE", &args.nodes)?;
    let client = client(&global)?;
    let reply = runtime()?
        .block_on(client.list_nodes(v1::ListNodesRequest { read: read_mode(args.stale), ..named(&args.nodes) }))?;
    if let Some(name) = args.nodes.iter().find(|name| reply.nodes.iter().all(|node| node.name != **name)) {
        // `ares nodes drain n07`
        let is_verb = <Verbs as clap::Subcommand>::has_subcommand(name);
        let meant = format!("did you mean ares node {}?", args.nodes.join(" "));
        return Err(if is_verb { no_node(name).advise(meant) } else { no_node(name) });
    }
    let is_meant = |node: &&v1::Node| args.nodes.is_empty() || args.nodes.contains(&node.name);
    if args.usage && global.output == Format::Table {
        super::usage::print(reply.nodes.iter().filter(is_meant));
        return Ok(ExitCode::SUCCESS);
    }
    let heads = ["NODE", "STATE", "GPUS FREE", "TYPE", "CORES FREE", "MEM FREE", "CONTAINMENT", "REASON"];
    output::rows(
        global.output,
        &heads,
        reply.nodes.iter().filter(is_meant).map(|node| row(node, global.output)).collect(),
    );
    Ok(ExitCode::SUCCESS)
}

/// ` +0.75 shared`: what is left of the GPUs that jobs share.
fn free_shares(node: &v1::Node) -> String {
    let shared = node.gpus.iter().filter(|gpu| !gpu.shares.is_empty() && gpu.health == GpuHealth::Ok);
    let held = shared.map(|gpu| gpu.shares.iter().map(|share| share.milli).sum());
    match held.map(|milli| u64::from(proto::gpu_share::MILLI_PER_GPU.saturating_sub(milli))).sum() {
        0 => String::new(),
        milli => format!(" +{} shared", view::format_gpus(milli)),
    }
}

fn row(node: &v1::Node, format: Format) -> Row {
    let free = node.gpus.iter().filter(|gpu| gpu.token == 0 && gpu.health == GpuHealth::Ok).count();
    let mut types: Vec<&str> = Vec::new();
    for gpu in &node.gpus {
        if !types.contains(&gpu.r#type.as_str()) {
            types.push(&gpu.r#type);
        }
    }
    let kind = match (types.is_empty(), node.simulated) {
        (true, _) => "-".to_owned(),
        (false, true) => format!("{} (simulated)", types.join(",")),
        (false, false) => types.join(","),
    };
    let needs = view::describe_needs(node).map(|needs| format!("still has {needs}"));
    let reason = std::iter::once(node.reason.clone()).filter(|reason| !reason.is_empty());
    let reason =
        reason.chain(since(node)).chain(draining(node)).chain(needs).chain(left_behind(node)).chain(way_back(node));
    let reason = reason.chain(sickness(node)).chain(remedy(node)).chain(missing_remedy(node));
    let reason = reason.chain(open_devices(node)).chain(devices(node));
    let reason = reason.chain(node.windows.iter().map(window));
    Row {
        name: node.name.clone(),
        cells: vec![
            node.name.clone(),
            node.state.clone(),
            format!("{free}/{}{}", expected_gpus(node), free_shares(node)),
            kind,
            format!("{}/{}", node.cores_free, node.cores),
            format!(
                "{}/{}",
                memory_available(node.mem_free_mib).trim_end_matches(" GiB"),
                memory_available(node.mem_mib)
            ),
            node.kill.clone(),
            reason.collect::<Vec<_>>().join("; "),
        ],
        // With thousands of nodes it would take a third of the time of a table.
        json: if matches!(format, Format::Json | Format::Jsonl) {
            view::to_json(view::Node::new(node))
        } else {
            Default::default()
        },
    }
}

/// When a node stopped taking jobs, and who took it out of service.
fn since(node: &v1::Node) -> Option<String> {
    let time = Some(node.since_unix_ms).filter(|unix_ms| *unix_ms != 0).map(minute)?;
    match NodeState::parse(&node.state) {
        NodeState::Ready => None,
        NodeState::Out => Some(format!("since {time}, by {}", node.changed_by)),
        _ => Some(format!("since {time}")),
    }
}

/// The node's GPUs, including missing ones. One of those may still have a slot.
fn expected_gpus(node: &v1::Node) -> usize {
    let has_no_slot = |missing: &&v1::MissingGpu| node.gpus.iter().all(|gpu| gpu.uuid != missing.uuid);
    node.gpus.len() + node.missing_gpus.iter().filter(has_no_slot).count()
}

fn missing_remedy(node: &v1::Node) -> Option<String> {
    match node.missing_gpus.as_slice() {
        [] => None,
        [gpu] => Some(super::gpu::how_to_accept(gpu)),
        _ => Some(format!("ares node health {} lists them", node.name)),
    }
}

/// The remark for a node that does not isolate jobs' GPUs and devices.
fn open_devices(node: &v1::Node) -> Option<String> {
    let is_open = node.enforced.get("devices").is_some_and(|means| means == "open");
    let has_gpus = !node.simulated && !node.gpus.is_empty();
    let what = if has_gpus { Some("GPUs") } else { (!node.devices.is_empty()).then_some("devices") };
    what.filter(|_| is_open).map(|what| format!("devices: open (a job can use the {what} of other jobs)"))
}

/// Its devices beside GPUs: `fpga: 1/2 free, tpu: 4/4 free`.
fn devices(node: &v1::Node) -> Option<String> {
    let describe =
        |(of, devices): (&String, &v1::DeviceCount)| format!("{of}: {}/{} free", devices.free, devices.count);
    let mut devices: Vec<String> = node.devices.iter().map(describe).collect();
    devices.sort_unstable();
    (!devices.is_empty()).then(|| devices.join(", "))
}

/// The remark on a silent node's jobs, which wait for lease expiry or `confirm-dead`.
fn left_behind(node: &v1::Node) -> Option<String> {
    let is_silent = node.state == NodeState::Silent || node.is_silent;
    // A refused agent is silent while its jobs run, and its node's reason names the remedy.
    if !is_silent || node.leases == 0 || vocabulary::release::is_unserved(&node.version) {
        return None;
    }
    let jobs = counted(node.leases, "job");
    let name = &node.name;
    Some(if node.is_host_alive {
        format!("once no job process is left there, run ares node confirm-dead {name} to let its {jobs} restart")
    } else {
        format!("if the node is dead, ares node confirm-dead {name} lets its {jobs} start elsewhere")
    })
}

/// How many jobs are left on a node that is out of service, and when they go back to the queue.
fn draining(node: &v1::Node) -> Option<String> {
    let left = Some(node.leases).filter(|left| *left > 0 && node.state == NodeState::Out)?;
    let then = node.evict_in_ms.map(|in_ms| format!(", to be requeued at {}", coming(in_ms)));
    Some(format!("draining: {} left{}", counted(left, "job"), then.unwrap_or_default()))
}

/// What brings a node back that is out of service; `None` if it comes back by itself, or its reason says how.
fn way_back(node: &v1::Node) -> Option<String> {
    (node.out_cause() == v1::OutCause::Operator)
        .then(|| format!("ares node resume {} returns it to service", node.name))
}

/// `21:41 (in 20 min)`
fn coming(in_ms: u64) -> String {
    let now = jiff::Timestamp::now().as_millisecond();
    to_come(now.saturating_add_unsigned(in_ms), now)
}

/// "maintenance spring until TIME", "reservation demo from TIME to TIME".
fn window(window: &v1::NodeWindow) -> String {
    let what = if window.maintenance { "maintenance" } else { "reservation" };
    let (name, start, end) =
        (&window.reservation, output::time(window.start_unix_ms), output::time(window.end_unix_ms));
    if window.begun { format!("{what} {name} until {end}") } else { format!("{what} {name} from {start} to {end}") }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares node health                        # list unhealthy nodes and GPUs
  ares node drain n01 --reason 'new fan'  # let running jobs finish, but start no more
  ares node drain n01 --evict-after 30m   # requeue jobs still running in 30 minutes
  ares node resume n01")]
pub struct Args {
    #[command(subcommand)]
    verb: Verbs,
}

#[derive(Debug, clap::Subcommand)]
enum Verbs {
    /// Show node and GPU problems and how to fix them
    Health(super::health::Args),
    #[command(flatten)]
    Change(Verb),
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Stop scheduling jobs on a node until `ares node resume`; running jobs continue unless --evict-after is given
    Drain {
        /// Nodes, such as n01 or gpu[01-04] (see `ares nodes`)
        node: String,
        /// Requeue jobs still running on the node after this long, such as 30m; 0 requeues them immediately
        #[arg(long, value_name = "TIME")]
        evict_after: Option<String>,
        /// Reason to show to users. In a range, nodes that already have a reason keep it
        #[arg(long, default_value = DEFAULT_REASON, value_parser = clap::builder::NonEmptyStringValueParser::new())]
        reason: String,
    },
    /// Return a drained node to service
    Resume {
        /// Nodes, such as n01 or gpu[01-04]. If their reasons differ, those with a reason stay out of service
        node: String,
        /// Also release GPUs that are draining or quarantined after a fault; use this if they were repaired, reset or
        /// found healthy without a reboot
        #[arg(long)]
        gpus: bool,
    },
    /// Remove a retired node from all lists and reservations. It reappears if its agent reconnects, which in a secure
    /// cluster requires a new invitation
    Remove {
        /// Node name
        node: String,
        /// Remove a stolen or compromised node even if it is online or running jobs; a secure cluster revokes its
        /// access immediately
        #[arg(long)]
        shut_out: bool,
    },
    /// Confirm that nothing is running on an unresponsive node, so that its attempts are marked lost and restart
    /// elsewhere. If you are wrong, those jobs run twice
    ConfirmDead {
        /// Node name
        node: String,
        /// Confirm only the lease with this fencing token
        #[arg(long)]
        token: Option<u64>,
    },
    /// Power off a drained, empty node with the fence program, and check that it goes silent
    TestFencing {
        /// Node name
        node: String,
    },
}

/// The error for a node with no job that waits for `confirm-dead`.
fn not_stuck(error: proto::Error, node: &str) -> Failure {
    let failure = Failure::from(error);
    if matches!(failure.cause.as_deref(), Some(Cause::RecentHeartbeat { .. })) {
        return failure.advise("");
    }
    match failure.reason == reason::NOT_STUCK.name {
        true => Failure { message: format!("no job is waiting for confirmation that {node} is dead"), ..failure }
            .advise("its agent is responding, or it has no jobs; check with ares nodes"),
        false => failure,
    }
}

/// Why a resumed node still can't take all jobs, and what to do.
fn still_out(node: &v1::Node) -> Option<String> {
    if node.state == NodeState::Silent {
        return Some(
            "Its agent is not responding: no job starts there until it reconnects. Check the agent's log.".to_owned(),
        );
    }
    if node.state == NodeState::Out {
        return Some(format!("It cannot accept jobs yet: {}.", node.reason));
    }
    let (sick, count) = (sickness(node), node.gpus.iter().filter(|gpu| gpu.health != GpuHealth::Ok).count());
    let all =
        if count == node.gpus.len() { "no job that needs a GPU starts there" } else { "the others are available" };
    (count > 0).then(|| {
        let stay = if count == 1 { "stays" } else { "stay" };
        let then = remedy(node).map_or_else(String::new, |then| format!(" {}.", sentence(&then)));
        format!("{count} of its {} GPUs {stay} out of service, and {all}: {}.{then}", node.gpus.len(), sick.join("; "))
    })
}

/// The reason of a GPU that an operator took out already says how it comes back.
fn needs_repair(gpu: &v1::Gpu) -> bool {
    match gpu.cause() {
        v1::GpuCause::Xid => gpu.health == GpuHealth::Quarantined || gpu.health == GpuHealth::DrainWhenIdle,
        v1::GpuCause::Agent => gpu.health == GpuHealth::Quarantined && !gpu.reason.starts_with(NOT_ISOLATED),
        v1::GpuCause::Operator | v1::GpuCause::Reset | v1::GpuCause::Left | v1::GpuCause::Unspecified => false,
    }
}

/// What brings GPUs back into service; `None` if they come back by themselves.
fn remedy(node: &v1::Node) -> Option<String> {
    if node.gpus.iter().any(needs_repair) {
        return Some(gpu_repair_advice(&node.name));
    }
    let is_gone = node.gpus.iter().any(|gpu| gpu.health == GpuHealth::Gone);
    is_gone.then(|| "reboot to recover a lost GPU; if it was removed or repartitioned, restart the agent".to_owned())
}

/// The faults of the node's GPUs that are out of service; GPUs with the same fault share an entry.
fn sickness(node: &v1::Node) -> Vec<String> {
    let mut faults: Vec<(&str, &str, Vec<String>)> = Vec::new();
    for gpu in node.gpus.iter().filter(|gpu| gpu.health != GpuHealth::Ok) {
        match faults.iter_mut().find(|(health, reason, _)| (*health, *reason) == (&*gpu.health, &*gpu.reason)) {
            Some((.., slots)) => slots.push(gpu.slot.to_string()),
            None => faults.push((&gpu.health, &gpu.reason, vec![gpu.slot.to_string()])),
        }
    }
    let describe = |(health, reason, slots): (&str, &str, Vec<String>)| {
        let gpus = if slots.len() == 1 { "GPU" } else { "GPUs" };
        format!("{gpus} {} {}", slots.join(", "), super::health::with_reason(health, reason))
    };
    faults.into_iter().map(describe).collect()
}

/// What was done to a node, in words.
struct NodeChange {
    node: String,
    what: String,
    also: Vec<String>,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verbs::Health(args) => super::health::run(&args, &global),
        Verbs::Change(verb) => change(verb, &global),
    }
}

/// Does what `ares node drain NODES --reason REASON` does.
pub fn drain_nodes(nodes: &str, reason: &str, global: &Global) -> Outcome {
    change(Verb::Drain { node: nodes.to_owned(), evict_after: None, reason: reason.to_owned() }, global)
}

/// Does what `ares node resume NODES` does.
pub fn resume_nodes(nodes: &str, global: &Global) -> Outcome {
    change(Verb::Resume { node: nodes.to_owned(), gpus: false }, global)
}

impl Verb {
    /// The nodes to change, and whether they were given as a list. What cannot be undone takes one node at a time.
    fn nodes(&self) -> Result<(Vec<String>, bool), Failure> {
        match self {
            Verb::Drain { node, .. } | Verb::Resume { node, .. } if node.contains([',', '[', '*']) => {
                Ok((node_names("NODE", std::slice::from_ref(node))?, true))
            }
            Verb::Drain { node, .. }
            | Verb::Resume { node, .. }
            | Verb::Remove { node, .. }
            | Verb::ConfirmDead { node, .. }
            | Verb::TestFencing { node } => single_node(node).map(|()| (vec![node.clone()], false)),
        }
    }

    async fn apply(&self, client: &Client, node: String, is_list: bool) -> Result<NodeChange, Failure> {
        match self {
            Verb::Drain { evict_after, reason, .. } => {
                drain(client, node, evict_after.as_deref(), reason, is_list).await
            }
            Verb::Resume { gpus, .. } => resume(client, node, *gpus).await,
            Verb::Remove { shut_out: revoke_access, .. } => remove(client, node, *revoke_access).await,
            Verb::ConfirmDead { token, .. } => confirm_dead(client, node, *token).await,
            Verb::TestFencing { .. } => test_fencing(client.clone(), node).await,
        }
    }
}

fn change(verb: Verb, global: &Global) -> Outcome {
    let (client, runtime) = (client(global)?, runtime()?);
    let (mut nodes, is_list) = verb.nodes()?;
    let mut left_out = Vec::new();
    if is_list {
        // A mistake in a range must change no node.
        let known = runtime.block_on(client.list_nodes(named(&nodes)))?.nodes;
        if let Some(name) = nodes.iter().find(|name| known.iter().all(|node| node.name != **name)) {
            return Err(no_node(name));
        }
        if matches!(verb, Verb::Resume { .. }) {
            left_out = drain_reasons::leave_out(&mut nodes, &known);
        }
    }
    let code = if nodes.is_empty() { ExitCode::from(crate::exit::CONFLICT) } else { ExitCode::SUCCESS };
    let mut changed = Vec::new();
    for node in nodes {
        let NodeChange { node, what, also } = runtime.block_on(verb.apply(&client, node, is_list))?;
        eprintln!("Node {node} {what}.");
        also.iter().for_each(|text| eprintln!("{text}"));
        let json = serde_json::json!({ "node": node });
        match global.output {
            Format::Json if is_list => changed.push(json),
            Format::Json | Format::Jsonl => output::json(&json),
            Format::Name => output::data_line(&node),
            Format::Table => {}
        }
    }
    if is_list && global.output == Format::Json {
        output::json(&changed.into());
    }
    left_out.iter().for_each(|sentence| eprintln!("{sentence}"));
    Ok(code)
}

async fn drain(
    client: &Client,
    node: String,
    evict_after: Option<&str>,
    reason: &str,
    is_list: bool,
) -> Result<NodeChange, Failure> {
    let evict_in_ms = evict_after.map(|text| duration_or_none_ms("--evict-after", text)).transpose()?;
    // A failure must not pass for a node without a reason.
    let listed = client.list_nodes(named([&node])).await?.nodes;
    let before = listed.into_iter().find(|known| known.name == node).unwrap_or_default();
    let stated = drain_reasons::stated(&before);
    let keeps_reason = !stated.is_empty() && stated != reason && (is_list || reason == DEFAULT_REASON);
    let about_reason = match keeps_reason {
        true => Some(format!("It keeps its reason \"{stated}\".")),
        false => drain_reasons::former(&before).filter(|_| stated != reason),
    };
    if keeps_reason && is_list && evict_in_ms.is_none() {
        return Ok(NodeChange {
            node,
            what: "is already out of service".to_owned(),
            also: about_reason.into_iter().collect(),
        });
    }
    let dropped = before.evict_in_ms.filter(|_| evict_in_ms.is_none());
    let admin = v1::SetNodeAdminRequest {
        request_id: proto::request_id(),
        node: node.clone(),
        out_reason: if keeps_reason { stated } else { reason }.to_owned(),
        evict_in_ms,
        ..Default::default()
    };
    client.set_node_admin(admin).await.map_err(by_options)?;
    let what = match (evict_in_ms, dropped) {
        (None, None) => "accepts no new jobs; running jobs continue".to_owned(),
        (None, Some(in_ms)) => {
            format!("accepts no new jobs; running jobs continue, and will no longer be requeued at {}", coming(in_ms))
        }
        (Some(0), _) => "accepts no new jobs; running jobs are being requeued".to_owned(),
        (Some(in_ms), _) => {
            format!("accepts no new jobs; jobs still running at {} will be requeued", coming(in_ms))
        }
    };
    let next = format!(
        "ares nodes {node} shows the jobs and files that are left. ares node resume {node} returns it to service."
    );
    Ok(NodeChange { node, what, also: about_reason.into_iter().chain([next]).collect() })
}

async fn resume(client: &Client, node: String, release_gpus: bool) -> Result<NodeChange, Failure> {
    let request_id = proto::request_id();
    let admin = v1::SetNodeAdminRequest { request_id, node: node.clone(), release_gpus, ..Default::default() };
    let before = found(client, &node).await.unwrap_or_default();
    client.set_node_admin(admin).await?;
    let after = found(client, &node).await;
    let obstacle = after.as_ref().and_then(still_out);
    let what = if obstacle.is_some() { "is resumed" } else { "accepts jobs again" }.to_owned();
    let remaining = sickness(after.as_ref().unwrap_or(&before));
    let released = sickness(&before).into_iter().filter(|fault| release_gpus && !remaining.contains(fault));
    let cleared = drain_reasons::former(&before).into_iter().chain(released.map(|fault| format!("It had {fault}.")));
    Ok(NodeChange { node, what, also: cleared.chain(obstacle).collect() })
}

async fn remove(client: &Client, node: String, revoke_access: bool) -> Result<NodeChange, Failure> {
    let admin = v1::SetNodeAdminRequest {
        request_id: proto::request_id(),
        node: node.clone(),
        remove: true,
        shut_out: revoke_access,
        ..Default::default()
    };
    let before = reservations(client).await;
    let listed = found(client, &node).await.unwrap_or_default();
    let jobs_with_results = listed.jobs_with_results;
    client.set_node_admin(admin).await?;
    let mut also = left_reservations(client, &node, before).await;
    let needs = api_model::view::describe_needs(&v1::Node { jobs_with_results: 0, ..listed });
    also.extend(needs.filter(|_| !revoke_access).map(|needs| format!("It still had {needs}.")));
    also.extend((jobs_with_results > 0).then(|| {
        format!(
            "Its disk has the results of {}, under attempts/ in the agent's directory. Keep it if they are wanted: \
             ares fetch no longer reads them.",
            counted(jobs_with_results, "job")
        )
    }));
    also.extend(revoke_access.then(|| {
        format!(
            "Its jobs restart elsewhere when their leases expire, if its KILL mode is pidns. If you are sure that \
             it is off, run ares node confirm-dead {node} to end the leases now."
        )
    }));
    let what = if revoke_access { "is barred from the cluster" } else { "is no longer listed" }.to_owned();
    Ok(NodeChange { node, what, also })
}

/// `None` if the request fails.
async fn reservations(client: &Client) -> Option<Vec<v1::Reservation>> {
    Some(client.list_reservations(v1::ListReservationsRequest::default()).await.ok()?.reservations)
}

/// A sentence for each reservation that had the node `before` it was removed, and has it no more.
async fn left_reservations(client: &Client, node: &str, before: Option<Vec<v1::Reservation>>) -> Vec<String> {
    let has_it = |reservation: &v1::Reservation| reservation.nodes.iter().any(|name| name == node);
    let had: Vec<_> = before.into_iter().flatten().filter(has_it).collect();
    if had.is_empty() {
        return Vec::new();
    }
    let Some(now) = reservations(client).await else { return Vec::new() };
    let describe = |v1::Reservation { name, .. }| match now.iter().find(|now| now.name == name) {
        Some(now) if has_it(now) => None,
        Some(now) => {
            let left = counted(u32::try_from(now.nodes.len()).unwrap_or(u32::MAX), "node");
            Some(format!("It is removed from reservation {name}, even if it rejoins, which leaves {left}."))
        }
        None => Some(format!("Reservation {name} is deleted, since it had no other node.")),
    };
    had.into_iter().filter_map(describe).collect()
}

async fn confirm_dead(client: &Client, node: String, token: Option<u64>) -> Result<NodeChange, Failure> {
    let (request_id, token) = (proto::request_id(), token.unwrap_or_default());
    let request = v1::ConfirmDeadRequest { request_id, node: node.clone(), token };
    client.confirm_dead(request).await.map_err(|error| not_stuck(error, &node))?;
    let what = "is confirmed dead: its attempts are marked lost, and its jobs may start elsewhere";
    Ok(NodeChange { node, what: what.to_owned(), also: Vec::new() })
}

async fn test_fencing(mut client: Client, node: String) -> Result<NodeChange, Failure> {
    /// Covers the program's timeout and the wait for the node's silence.
    const TEST_TIMEOUT: Duration = Duration::from_secs(90);
    allow_slow_response(&mut client, TEST_TIMEOUT);
    client.test_fencing(v1::TestFencingRequest { node: node.clone() }).await?;
    let also = vec![format!("Once it has booted again, run ares node resume {node}.")];
    Ok(NodeChange { node, what: "went down: fencing works".to_owned(), also })
}

/// Looks up a node; `None` if that fails.
async fn found(client: &Client, name: &str) -> Option<v1::Node> {
    let nodes = client.list_nodes(named([&name.to_owned()])).await.unwrap_or_default().nodes;
    nodes.into_iter().find(|node| node.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_jobs_are_shown_with_their_eviction_time() {
        let node = |state: &str, leases, evict_in_ms| {
            draining(&v1::Node { state: state.into(), leases, evict_in_ms, ..Default::default() })
        };
        assert_eq!((node("READY", 2, None), node("OUT", 0, Some(9))), (None, None));
        assert_eq!(node("OUT", 2, None).as_deref(), Some("draining: 2 jobs left"));
        let out_of_service = |state: &str, reason: &str, leases| {
            let (name, state, reason) = ("n7".into(), state.into(), reason.into());
            v1::Node { name, state, reason, leases, ..Default::default() }
        };
        let left = |state: &str, leases| out_of_service(state, "its machine lives; its agent is silent", leases);
        for quiet in [left("READY", 2), left("SILENT", 0), left("OUT", 1)] {
            assert_eq!(left_behind(&quiet), None);
        }
        for silent in [left("SILENT", 1), v1::Node { is_silent: true, ..left("OUT", 1) }] {
            let remark = left_behind(&silent).unwrap_or_default();
            assert!(remark.contains("dead, ares node confirm-dead n7 lets its 1 job start elsewhere"), "{remark}");
        }
        let remark = left_behind(&v1::Node { is_host_alive: true, ..left("SILENT", 1) }).unwrap_or_default();
        assert!(remark.contains("confirm-dead n7") && !remark.contains("dead,"), "{remark}");
        let back = |cause: v1::OutCause| {
            way_back(&v1::Node { out_cause: cause.into(), ..out_of_service("OUT", "DISK_FULL", 0) })
        };
        assert_eq!(back(v1::OutCause::Operator).as_deref(), Some("ares node resume n7 returns it to service"));
        for cause in [v1::OutCause::Agent, v1::OutCause::Removed, v1::OutCause::Revoked, v1::OutCause::LaunchFailures] {
            assert_eq!(back(cause), None, "{cause:?}");
        }
        let remark = node("OUT", 1, Some(1_200_000)).unwrap_or_default();
        assert!(remark.starts_with("draining: 1 job left, to be requeued at ") && remark.ends_with("(in 20 min)"));
    }

    #[test]
    fn a_node_without_device_isolation_gets_a_warning() {
        let node = |devices: &str, gpus: usize| v1::Node {
            gpus: vec![v1::Gpu::default(); gpus],
            enforced: [("devices".to_owned(), devices.to_owned())].into(),
            ..Default::default()
        };
        assert!(open_devices(&node("open", 1)).is_some_and(|remark| remark.starts_with("devices: open")));
        assert_eq!((open_devices(&node("open", 0)), open_devices(&node("cgroup2", 1))), (None, None));
        assert_eq!(open_devices(&v1::Node { simulated: true, ..node("open", 1) }), None);
        let devices = [("fpga".to_owned(), v1::DeviceCount::default())].into();
        assert!(
            open_devices(&v1::Node { devices, ..node("open", 0) })
                .is_some_and(|remark| remark.contains("the devices of"))
        );
    }

    #[test]
    fn resuming_a_node_reports_what_is_still_out_of_service() {
        let gpu = |slot: u32, health: &str| v1::Gpu {
            slot,
            health: health.into(),
            reason: "XID 79".into(),
            cause: v1::GpuCause::Xid.into(),
            ..Default::default()
        };
        let node = |state: &str, gpus: Vec<v1::Gpu>| v1::Node { state: state.into(), gpus, ..Default::default() };
        assert_eq!(still_out(&node("READY", vec![gpu(0, "OK")])), None);
        assert_eq!(still_out(&node("READY", Vec::new())), None);
        let one = still_out(&node("READY", vec![gpu(0, "OK"), gpu(1, "QUARANTINED")])).unwrap_or_default();
        assert!(one.starts_with(
            "1 of its 2 GPUs stays out of service, and the others are available: GPU 1 QUARANTINED: XID 79."
        ));
        let all = still_out(&node("READY", vec![gpu(0, "QUARANTINED"), gpu(1, "QUARANTINED")])).unwrap_or_default();
        assert!(all.contains("2 of its 2 GPUs stay out of service, and no job that needs a GPU starts there"), "{all}");
        assert!(all.contains("GPUs 0, 1 QUARANTINED: XID 79."), "{all}");
        assert!(all.ends_with("once the GPUs are repaired."), "{all}");
        let remark = |health: &str, cause: v1::GpuCause| {
            let gpus = vec![v1::Gpu {
                health: health.into(),
                reason: "XID 63".into(),
                cause: cause.into(),
                ..Default::default()
            }];
            remedy(&v1::Node { name: "n7".into(), gpus, ..Default::default() }).unwrap_or_default()
        };
        for health in ["QUARANTINED", "DRAIN_WHEN_IDLE"] {
            assert!(remark(health, v1::GpuCause::Xid).contains("ares node resume n7 --gpus"), "{health}");
        }
        assert!(remark("GONE", v1::GpuCause::Agent).starts_with("reboot to recover a lost GPU"));
        assert_eq!(remark("DRAIN_WHEN_IDLE", v1::GpuCause::Agent), "", "the node comes back by itself");
        assert_eq!(remark("QUARANTINED", v1::GpuCause::Operator), "", "its reason says how it returns");
        assert!(still_out(&node("SILENT", Vec::new())).is_some_and(|text| text.contains("agent is not responding")));
    }
}
