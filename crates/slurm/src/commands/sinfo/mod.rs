//! `sinfo`: partitions and nodes.

pub mod fields;
pub mod json;

use std::collections::{HashMap, HashSet};
use std::process::ExitCode;

use client::connect::{client, runtime};
use client::global::Global;
use client::partitions;
use futures::future::try_join;
use proto::v1;

use super::common::{COMMON, print_each_time};
use crate::error::SlurmError;
use crate::format::columns::{Piece, by_letters, by_names, line as printed};
use crate::format::json::{document, element, is_requested};
use crate::options::getopt::Arity::{Nothing, Perhaps, Value};
use crate::options::getopt::Support::{But, Idle, No, Yes};
use crate::options::getopt::{Line, Opt, Program, opt};
use crate::query::filters::nodes as named_nodes;
use crate::query::nodes::{self, State};
use fields::{COUNTS, FIELDS, Group, RANGES};

const OPTIONS: &[Opt] = &[
    opt("all", 'a', Nothing, Idle),
    opt("clusters", 'M', Value, But("ares is the only cluster")),
    opt("dead", 'd', Nothing, Yes),
    opt("exact", 'e', Nothing, Yes),
    opt("federation", '\0', Nothing, Idle),
    opt("format", 'o', Value, Yes),
    opt("Format", 'O', Value, Yes),
    opt("future", 'F', Nothing, Idle),
    opt("hide", '\0', Nothing, Idle),
    opt("iterate", 'i', Value, Yes),
    opt("json", '\0', Perhaps, Yes),
    opt("list-reasons", 'R', Nothing, Yes),
    opt("local", '\0', Nothing, Idle),
    opt("long", 'l', Nothing, Yes),
    opt("noconvert", '\0', Nothing, Idle),
    opt("Node", 'N', Nothing, Yes),
    opt("nodelist", 'n', Value, Yes),
    opt("noheader", 'h', Nothing, Yes),
    opt("partition", 'p', Value, Yes),
    opt("reservation", 'T', Nothing, No("ares reservation list")),
    opt("responding", 'r', Nothing, Yes),
    opt("sort", 'S', Value, No("rows are sorted by partition and state")),
    opt("states", 't', Value, Yes),
    opt("summarize", 's', Nothing, Yes),
    opt("yaml", '\0', Perhaps, No("use --json")),
];

pub static PROGRAM: Program = Program {
    name: "sinfo",
    operands: "",
    about: "Lists partitions and their nodes.",
    options: &[OPTIONS, COMMON],
    aliases: &[("cluster", "clusters"), ("nodes", "nodelist")],
    variables: &[("SINFO_PARTITION", "partition")],
    runs_a_command: false,
};

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let client = client(global)?;
    let runtime = runtime()?;
    let wanted = SinfoQuery::of(&line)?;
    print_each_time(&line, || {
        let (nodes, partitions) = runtime.block_on(try_join(nodes::all(&client), partitions::all(&client, true)))?;
        Ok(wanted.lines(&partitions, &nodes))
    })
}

struct SinfoQuery {
    pieces: Option<Vec<Piece<Group>>>,
    /// The default format needs the width of the longest partition.
    default: fn(usize) -> String,
    nodes: Vec<String>,
    partitions: Vec<String>,
    states: Vec<String>,
    dead: bool,
    responding: bool,
    with_heads: bool,
    /// A row for each node.
    is_by_node: bool,
    exact: bool,
    is_json: bool,
}

impl SinfoQuery {
    fn of(line: &Line) -> Result<Self, SlurmError> {
        let set = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let (long, by_node) = (line.has("long"), line.has("Node"));
        let default: fn(usize) -> String = match (line.has("list-reasons"), line.has("summarize"), by_node, long) {
            (true, _, _, false) => |_| "%20E %9u %19H %N".to_owned(),
            (true, _, _, true) => |_| "%20E %12U %19H %6t %N".to_owned(),
            (_, true, ..) => |wide| format!("%{wide}P %.5a %.10l %.16F  %N"),
            (_, _, true, false) => |wide| format!("%10N %.6D %{wide}P %6t"),
            (_, _, true, true) => |wide| format!("%10N %.6D %{wide}P %.11T %.4c %.8z %.6m %.8d %.6w %.8f %20E"),
            (_, _, _, true) => |wide| format!("%{wide}P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %.11i %N"),
            _ => |wide| format!("%{wide}P %.5a %.10l %.6D %.6t %N"),
        };
        let read = match (line.value("format"), line.value("Format")) {
            (Some(letters), _) => Some(by_letters(letters, FIELDS)),
            (None, Some(names)) => Some(by_names(names, FIELDS)),
            (None, None) if long || by_node || line.has("summarize") || line.has("list-reasons") => None,
            (None, None) => set("SINFO_FORMAT").map(|letters| by_letters(&letters, FIELDS)),
        };
        let unknown = read.iter().flat_map(|(_, unknown)| unknown);
        unknown.for_each(|name| eprintln!("sinfo: error: Invalid node format specification: {name}"));
        let (states, is_json) = (line.list("states"), is_requested(line)?);
        Ok(Self {
            pieces: read.map(|(pieces, _)| pieces),
            default,
            nodes: named_nodes(line)?,
            partitions: line.list("partition"),
            states: if line.has("list-reasons") && states.is_empty() {
                vec!["drain".into(), "down".into()]
            } else {
                states
            },
            dead: line.has("dead"),
            responding: line.has("responding"),
            with_heads: !line.has("noheader"),
            is_by_node: by_node,
            exact: line.has("exact") || is_json,
            is_json,
        })
    }

    fn lines(&self, partitions: &[v1::Partition], nodes: &[v1::Node]) -> Vec<String> {
        if self.is_json {
            let groups = self.groups(&by_names(json::SHARED_COLUMNS, FIELDS).0, partitions, nodes);
            return document("sinfo", groups.iter().map(|group| element(json::group(group, nodes))).collect());
        }
        let widest = partitions.iter().map(|partition| partition.name.len() + 1).max().unwrap_or(0).max(9);
        let default;
        let pieces = match &self.pieces {
            Some(pieces) => pieces,
            None => {
                default = by_letters(&(self.default)(widest), FIELDS).0;
                &default
            }
        };
        let rows = self.groups(pieces, partitions, nodes);
        let heads = self.with_heads.then(|| printed(pieces, None));
        heads.into_iter().chain(rows.iter().map(|row| printed(pieces, Some(row)))).collect()
    }

    /// The rows: nodes that have the same in all columns but those that count or list them.
    fn groups(&self, pieces: &[Piece<Group>], partitions: &[v1::Partition], nodes: &[v1::Node]) -> Vec<Group> {
        let is_common = |name: &str| !COUNTS.contains(&name) && (self.exact || !RANGES.contains(&name));
        let key = |group: &Group| -> Vec<String> {
            let of = |piece: &Piece<Group>| match piece {
                Piece::Column { field, .. } if is_common(field.name) => Some((field.of)(group)),
                _ => None,
            };
            let node = group.nodes.first().filter(|_| self.is_by_node).map(|node| node.name.clone());
            node.into_iter().chain(pieces.iter().filter_map(of)).collect()
        };
        let mut groups: Vec<Group> = Vec::new();
        let (mut places, mut counted) = (HashMap::new(), HashSet::new());
        let is_wanted =
            |partition: &&v1::Partition| self.partitions.is_empty() || self.partitions.contains(&partition.name);
        for partition in partitions.iter().filter(is_wanted) {
            let mut own: Vec<&v1::Node> = nodes.iter().filter(|node| partitions::has(partition, &node.name)).collect();
            if own.is_empty() && !self.is_by_node && self.nodes.is_empty() && self.states.is_empty() {
                let group = Group { partition: partition.clone(), nodes: Vec::new() };
                places.entry(key(&group)).or_insert(groups.len());
                groups.push(group);
            }
            own.retain(|node| self.has(node));
            own.sort_by_key(|node| if self.is_by_node { State::Mixed } else { State::from_node(node) });
            for node in own {
                let one = Group { partition: partition.clone(), nodes: vec![node.clone()] };
                let at = *places.entry(key(&one)).or_insert(groups.len());
                // Partitions may share nodes.
                match (counted.insert((at, &node.name)), groups.get_mut(at)) {
                    (false, _) => {}
                    (true, Some(group)) => group.nodes.extend(one.nodes),
                    (true, None) => groups.push(one),
                }
            }
        }
        groups
    }

    fn has(&self, node: &v1::Node) -> bool {
        let state = State::from_node(node);
        (self.nodes.is_empty() || self.nodes.contains(&node.name))
            && (self.states.is_empty() || self.states.iter().any(|word| state.is(word)))
            && (!self.dead || state == State::Down)
            && (!self.responding || state != State::Down)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered_lines(words: &[&str]) -> Vec<String> {
        let node = |name: &str, state: &str, leases| v1::Node {
            name: name.into(),
            state: state.into(),
            leases,
            cores: 8,
            cores_free: if leases > 0 { 7 } else { 8 },
            mem_mib: 64_000,
            gpus: vec![v1::Gpu { r#type: "h100".into(), token: leases.into(), ..Default::default() }],
            ..Default::default()
        };
        let nodes =
            [node("n01", "READY", 0), node("n02", "READY", 0), node("n03", "READY", 1), node("n07", "READY", 0)];
        let main = v1::Partition { name: "main".into(), is_default: true, ..Default::default() };
        let line = PROGRAM.read(words.iter().map(|word| (*word).to_owned())).unwrap_or_default();
        SinfoQuery::of(&line).expect("good options").lines(&[main], &nodes)
    }

    #[test]
    fn sinfo_prints_slurms_default_columns() {
        assert_eq!(
            rendered_lines(&[]),
            [
                "PARTITION AVAIL  TIMELIMIT  NODES  STATE NODELIST",
                "main*        up   infinite      1  alloc n03",
                "main*        up   infinite      3   idle n[01-02,07]",
            ]
        );
    }

    #[test]
    fn sinfo_applies_format_and_filter_options() {
        assert_eq!(rendered_lines(&["-o", "%P"]), ["PARTITION", "main*"]);
        assert_eq!(rendered_lines(&["-aho", "%F/%C"]), ["1/3/0/4/1/31/0/32"]);
        assert_eq!(rendered_lines(&["-ho", "%c %n %f", "-n", "n01"]), ["8 n01 (null)"]);
        assert_eq!(
            rendered_lines(&["-ahNO", "nodehost:5,gres:12,gresused:12,statelong", "-t", "alloc"]),
            ["n03  gpu:h100:1  gpu:h100:1  allocated           "]
        );
        assert_eq!(rendered_lines(&["-h", "-o", "%8N|%10G", "-t", "alloc"]), ["n03     |gpu:h100:1"]);
    }
}
