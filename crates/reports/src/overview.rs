//! Summarizes an overview for the dashboard and `ares top`: the headline, map marks and unhealthy nodes.

use std::collections::BTreeMap;

use api_model::view;
use proto::v1::{self, GpuState};
use vocabulary::text::grouped;

/// Up to this many nodes, the map has a cell per GPU; beyond it, a cell per node.
pub const IN_DETAIL: usize = 256;
/// Maximum nodes in a part of the map, with and without a rack.
const MAX_RACK_NODES: usize = 64;
const MAX_GROUP_NODES: usize = 32;
/// With more racks, the map is not grouped by rack.
const MAX_RACKS: usize = 512;

/// What a cell of the map shows, for a GPU or for a whole node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    Held,
    /// A GPU that is divided into shares.
    Shared,
    /// A held GPU that does no work, or a node with one.
    Idle,
    /// A node with only some GPUs held.
    Partly,
    Free,
    SetAside,
    Sick,
    Out,
    Silent,
    Gone,
}

impl Mark {
    pub const ALL: [Mark; 10] = [
        Mark::Held,
        Mark::Shared,
        Mark::Idle,
        Mark::Partly,
        Mark::Free,
        Mark::SetAside,
        Mark::Sick,
        Mark::Out,
        Mark::Silent,
        Mark::Gone,
    ];

    /// By slot.
    pub fn of_gpus(node: &v1::MachineGlance) -> impl Iterator<Item = Self> {
        (0..).zip(node.gpus()).map(|(slot, state)| match state {
            GpuState::Held if node.idle_slots.contains(&slot) => Mark::Idle,
            GpuState::Held if node.shares.iter().any(|share| share.slot == slot) => Mark::Shared,
            GpuState::Held => Mark::Held,
            GpuState::Free => Mark::Free,
            GpuState::SetAside => Mark::SetAside,
            GpuState::Sick => Mark::Sick,
            GpuState::Out => Mark::Out,
            GpuState::Silent => Mark::Silent,
            GpuState::Gone => Mark::Gone,
        })
    }

    pub fn is_held(self) -> bool {
        matches!(self, Mark::Held | Mark::Shared | Mark::Idle)
    }

    /// Problems take precedence over usage.
    pub fn of_machine(node: &v1::MachineGlance) -> Self {
        let has = |state| node.gpus().any(|its| its == state);
        match node.leases > 0 || has(GpuState::Held) {
            _ if node.silent => Mark::Silent,
            _ if node.out => Mark::Out,
            _ if !node.trouble.is_empty() => Mark::Sick,
            _ if !node.idle_slots.is_empty() => Mark::Idle,
            true if has(GpuState::Free) || has(GpuState::SetAside) => Mark::Partly,
            true => Mark::Held,
            false if has(GpuState::SetAside) => Mark::SetAside,
            false => Mark::Free,
        }
    }

    pub fn word(self) -> &'static str {
        match self {
            Mark::Held => "held",
            Mark::Shared => "shared",
            Mark::Idle => "held but idle",
            Mark::Partly => "partly held",
            Mark::Free => "free",
            Mark::SetAside => "reserved",
            Mark::Sick => "unhealthy",
            Mark::Out => "out of service",
            Mark::Silent => "unreachable",
            Mark::Gone => "missing",
        }
    }
}

/// GPUs or nodes by their marks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally([u64; Mark::ALL.len()]);

impl Tally {
    pub fn of_gpus(nodes: &[v1::MachineGlance]) -> Self {
        Self::of(nodes.iter().flat_map(Mark::of_gpus))
    }

    pub fn of_machines(nodes: &[v1::MachineGlance]) -> Self {
        Self::of(nodes.iter().map(Mark::of_machine))
    }

    pub fn by_gpu_type(nodes: &[v1::MachineGlance]) -> BTreeMap<&str, Self> {
        let mut types: BTreeMap<&str, Self> = BTreeMap::new();
        for node in nodes {
            for (slot, mark) in Mark::of_gpus(node).enumerate() {
                types.entry(gpu_type(node, slot)).or_default().0[mark as usize] += 1;
            }
        }
        types
    }

    fn of(marks: impl Iterator<Item = Mark>) -> Self {
        let mut tally = Self::default();
        marks.for_each(|mark| tally.0[mark as usize] += 1);
        tally
    }

    pub fn count(&self, mark: Mark) -> u64 {
        self.0[mark as usize]
    }

    /// Including shared and idle GPUs.
    pub fn held(&self) -> u64 {
        self.present().filter(|(mark, _)| mark.is_held()).map(|(_, count)| count).sum()
    }

    /// Without those that are gone.
    pub fn all(&self) -> u64 {
        self.0.iter().sum::<u64>() - self.count(Mark::Gone)
    }

    /// The marks that occur.
    pub fn present(&self) -> impl Iterator<Item = (Mark, u64)> {
        Mark::ALL.into_iter().zip(self.0).filter(|(_, count)| *count > 0)
    }
}

pub fn gpu_type(node: &v1::MachineGlance, slot: usize) -> &str {
    node.gpu_types.get(slot).or(node.gpu_types.last()).map_or("", String::as_str)
}

/// The thousandths of GPUs that each user holds on these nodes, the most first.
pub fn gpu_milli_by_user<'a>(overview: &'a v1::Overview, nodes: &[v1::MachineGlance]) -> Vec<(&'a str, u64)> {
    let mut held = BTreeMap::<u32, u64>::new();
    for node in nodes {
        for (slot, (job, user)) in (0..).zip(node.jobs.iter().zip(&node.users)) {
            if *job != 0 && node.shares.iter().all(|share| share.slot != slot) {
                *held.entry(*user).or_default() += u64::from(proto::gpu_share::MILLI_PER_GPU);
            }
        }
        node.shares.iter().for_each(|share| *held.entry(share.user).or_default() += u64::from(share.milli));
    }
    let named = held.into_iter().filter_map(|(user, milli)| Some((&*overview.users.get(user as usize)?.name, milli)));
    let mut users = Vec::from_iter(named);
    users.sort_by_key(|(_, milli)| std::cmp::Reverse(*milli));
    users
}

/// `1 node`, `1,200 nodes`.
pub fn counted(count: u64, what: &str) -> String {
    format!("{} {what}{}", grouped(count), if count == 1 { "" } else { "s" })
}

/// A job's GPUs in a table: `8`, `0.25`, or `?` until the number is decided.
pub fn gpu_count(job: &v1::Job) -> String {
    view::share_of(job).unwrap_or_else(|| view::gpus(job).map_or("?".to_owned(), |gpus| gpus.to_string()))
}

fn are(count: u64) -> &'static str {
    if count == 1 { "is" } else { "are" }
}

/// What to say above a page or a screen whose replica has had no leader since `since_unix_ms`.
pub fn outage(since_unix_ms: i64, now_unix_ms: i64) -> String {
    let age = vocabulary::text::span(now_unix_ms.saturating_sub(since_unix_ms).unsigned_abs() / 1_000 * 1_000);
    format!("This replica cannot reach a leader with a quorum. This is the last known state, from {age} ago.")
}

/// The [`headline`], after a warning if it is out of date.
pub fn sentence(overview: &v1::Overview) -> String {
    if overview.cut_off_since_unix_ms == 0 {
        return headline(overview);
    }
    format!("{} {}", outage(overview.cut_off_since_unix_ms, overview.now_unix_ms), headline(overview))
}

/// The cluster in one sentence. Its numbers of GPUs add up to all of them.
pub fn headline(overview: &v1::Overview) -> String {
    let nodes = &overview.machines;
    let silent = nodes.iter().filter(|node| node.silent).count() as u64;
    let silent = (silent > 0).then(|| format!("{} {} unreachable", counted(silent, "node"), are(silent)));
    let clauses: Vec<String> =
        [Some(of_gpus(overview)), silent, Some(of_queue(overview))].into_iter().flatten().collect();
    format!("{}.", clauses.join("; "))
}

fn of_gpus(overview: &v1::Overview) -> String {
    let (nodes, gpus) = (&overview.machines, Tally::of_gpus(&overview.machines));
    if nodes.is_empty() {
        return "No nodes have joined".to_owned();
    }
    if gpus.all() == 0 {
        let running = overview.running.as_ref().map_or(0, |running| running.count);
        let (jobs, run) = (counted(running, "job"), if running == 1 { "is running" } else { "are running" });
        return format!("{jobs} {run} on {} without GPUs", counted(nodes.len() as u64, "node"));
    }
    let sick_on = nodes.iter().filter(|node| node.gpus().any(|gpu| gpu == GpuState::Sick)).count();
    let sick = match gpus.count(Mark::Sick) {
        1 => "unhealthy".to_owned(),
        _ => format!("unhealthy on {}", counted(sick_on as u64, "node")),
    };
    let (held, free) = (gpus.held(), gpus.count(Mark::Free));
    let mut text = format!("{} of {} {} held by jobs", grouped(held), counted(gpus.all(), "GPU"), are(held));
    text += &format!(", {} {} free", if free == 0 { "none".to_owned() } else { grouped(free) }, are(free.max(1)));
    for (count, what) in [
        (gpus.count(Mark::SetAside), "reserved".to_owned()),
        (gpus.count(Mark::Sick), sick),
        (gpus.count(Mark::Out) + gpus.count(Mark::Silent), "out of service".to_owned()),
    ] {
        if count > 0 {
            text += &format!(", {} {} {what}", grouped(count), are(count));
        }
    }
    text
}

fn of_queue(overview: &v1::Overview) -> String {
    let Some(waiting) = overview.waiting.as_ref().filter(|waiting| waiting.count > 0) else {
        return "no jobs are waiting".to_owned();
    };
    let (wait, next) = if waiting.count == 1 { ("is waiting", "it") } else { ("are waiting", "the next") };
    let start = waiting.first.iter().map(|job| job.latest_start_unix_ms).filter(|start| *start != 0).min();
    let start = start.map(|start| format!(", {next} starts {}", within(start, overview.now_unix_ms)));
    format!("{} {wait}{}", counted(waiting.count, "job"), start.unwrap_or_default())
}

/// `now`, `within 25 min`: rounded up, since the time is the latest one.
pub fn within(unix_ms: i64, now: i64) -> String {
    match unix_ms.saturating_sub(now) {
        ..1_000 => "now".to_owned(),
        ms => format!("within {}", minutes(ms.unsigned_abs().div_ceil(60_000))),
    }
}

/// `25 min`, `2 h 5 min`; from two days on, rounded up, `3 d 4 h`.
pub fn minutes(minutes: u64) -> String {
    match minutes {
        ..60 => format!("{minutes} min"),
        60..2_880 => vocabulary::text::span(minutes * 60_000),
        _ => vocabulary::text::span(minutes.div_ceil(60) * 3_600_000),
    }
}

/// Nodes that stand together on the map.
pub struct Part<'a> {
    /// The rack's name, or those of the first and last node.
    pub name: String,
    pub machines: &'a [v1::MachineGlance],
}

/// The racks; large ones, and nodes without one, in several parts.
pub fn parts(nodes: &[v1::MachineGlance]) -> Vec<Part<'_>> {
    let racks = || nodes.chunk_by(|one, next| one.rack == next.rack);
    let run = |nodes| Part { name: span_of(nodes), machines: nodes };
    if racks().count() > MAX_RACKS {
        return nodes.chunks(MAX_GROUP_NODES).map(run).collect();
    }
    let mut parts = Vec::new();
    for rack in racks() {
        match rack[0].rack.as_str() {
            "" => parts.extend(rack.chunks(MAX_GROUP_NODES).map(run)),
            name if rack.len() <= MAX_RACK_NODES => parts.push(Part { name: name.to_owned(), machines: rack }),
            name => {
                let numbered = (1..).zip(rack.chunks(MAX_RACK_NODES));
                parts
                    .extend(numbered.map(|(nth, nodes)| Part { name: format!("{name}, part {nth}"), machines: nodes }));
            }
        }
    }
    parts
}

fn span_of(nodes: &[v1::MachineGlance]) -> String {
    match nodes {
        [first, .., last] => format!("{} to {}", first.name, last.name),
        few => few.iter().map(|only| only.name.as_str()).collect(),
    }
}

/// Nodes that need attention: silent, then faulty, then out of service.
pub fn troubled(nodes: &[v1::MachineGlance]) -> Vec<&v1::MachineGlance> {
    let mut found: Vec<_> = nodes.iter().filter(|node| node.silent || !node.trouble.is_empty()).collect();
    found.sort_by_key(|node| (node.out, !node.silent));
    found
}

/// What is wrong with a node; empty if all is well.
pub fn trouble(node: &v1::MachineGlance) -> String {
    let silence = match node.leases {
        0 => "its agent is not responding".to_owned(),
        leases => format!("its agent is not responding, which affects {}", counted(leases.into(), "job")),
    };
    let parts = [node.silent.then_some(&*silence), Some(&*node.trouble).filter(|text| !text.is_empty())];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use GpuState::{Free, Gone, Held, Out, SetAside, Sick, Silent};

    use super::*;

    fn machine(name: &str, gpus: &[GpuState]) -> v1::MachineGlance {
        let (silent, out) = (gpus.contains(&Silent), gpus.contains(&Out));
        let gpus = gpus.iter().map(|gpu| i32::from(*gpu)).collect();
        v1::MachineGlance { name: name.to_owned(), gpus, silent, out, ..Default::default() }
    }

    fn sentence_for(nodes: &[&[GpuState]], count: u64, starts_in_ms: &[i64]) -> String {
        const NOW: i64 = 1_800_000_000_000;
        let job = |ms: &i64| v1::Job { latest_start_unix_ms: if *ms < 0 { 0 } else { NOW + ms }, ..Default::default() };
        let waiting = v1::JobsGlance { count, first: starts_in_ms.iter().map(job).collect(), ..Default::default() };
        let nodes = nodes.iter().map(|gpus| machine("n", gpus)).collect();
        sentence(&v1::Overview { now_unix_ms: NOW, machines: nodes, waiting: Some(waiting), ..Default::default() })
    }

    #[test]
    fn the_summary_sentence_describes_gpu_states_and_waiting_jobs() {
        assert_eq!(
            sentence_for(
                &[&[Held, Held, Sick, Gone], &[Free, Sick, SetAside], &[Out], &[Silent, Held]],
                1_037,
                &[-1, 7_200_000, 1_440_001]
            ),
            "3 of 9 GPUs are held by jobs, 1 is free, 1 is reserved, 2 are unhealthy on 2 nodes, 2 are out of service; \
             1 node is unreachable; 1,037 jobs are waiting, the next starts within 25 min."
        );
        assert_eq!(
            sentence_for(&[&[Held]], 1, &[0]),
            "1 of 1 GPU is held by jobs, none is free; 1 job is waiting, it starts now."
        );
        assert_eq!(
            sentence_for(&[&[Free, Free]], 0, &[]),
            "0 of 2 GPUs are held by jobs, 2 are free; no jobs are waiting."
        );
        assert_eq!(
            sentence_for(&[&[], &[]], 0, &[]),
            "0 jobs are running on 2 nodes without GPUs; no jobs are waiting."
        );
        assert_eq!(sentence_for(&[], 2, &[-1, -1]), "No nodes have joined; 2 jobs are waiting.");
        let cut_off = sentence(&v1::Overview { cut_off_since_unix_ms: 1, ..Default::default() });
        assert!(cut_off.starts_with("This replica cannot reach a leader"), "{cut_off}");
        assert_eq!([125, 2_880, 2_881].map(minutes), ["2 h 5 min", "2 d", "2 d 1 h"]);
    }

    #[test]
    fn node_groups_cover_each_node_once_and_are_bounded_in_number() {
        for (in_rack, count, first) in
            [(0, 313, "n0 to n31"), (40, 250, "r0"), (4, 313, "n0 to n31"), (100, 200, "r0, part 1")]
        {
            let racked = |nth: usize| v1::MachineGlance {
                rack: nth.checked_div(in_rack).map(|rack| format!("r{rack}")).unwrap_or_default(),
                ..machine(&format!("n{nth}"), &[])
            };
            let nodes: Vec<_> = (0..10_000).map(racked).collect();
            let parts = parts(&nodes);
            assert_eq!((parts.len(), parts[0].name.as_str()), (count, first));
            assert!(parts.iter().flat_map(|part| part.machines).eq(&nodes));
        }
    }
}
