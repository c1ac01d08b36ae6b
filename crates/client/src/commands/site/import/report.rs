//! Formats an import: the site file, and comments on the nodes and on every setting.

use std::collections::BTreeMap;

use job_runtime::slurm_env::hostlist;
use serde_json::{Value, json};

use super::nodes::Node;
use super::record::{Kind, Record, Setting, Verdict};
use super::{Import, export};
use crate::config::format_value;
use crate::output::{visible, wrapped};

const WIDTH: usize = 112;

const SECTIONS: [(Verdict, &str); 4] = [
    (Verdict::Lost, "LOST: these settings do not carry over, or only in part"),
    (Verdict::Unknown, "UNKNOWN: these settings were not imported"),
    (Verdict::Translated, "TRANSLATED"),
    (Verdict::Irrelevant, "IRRELEVANT"),
];

fn settings(records: &[Record]) -> impl Iterator<Item = (&Record, &Setting)> {
    records.iter().flat_map(|record| record.settings.iter().map(move |setting| (record, setting)))
}

/// Counts a setting that is lost in part as lost.
pub(super) fn summary(records: &[Record]) -> String {
    let verdicts: Vec<Verdict> = settings(records).filter_map(|(_, it)| Some(it.findings().first()?.0)).collect();
    let [lost, unknown, translated, irrelevant] =
        SECTIONS.map(|(verdict, _)| verdicts.iter().filter(|other| **other == verdict).count());
    let advice = if lost + unknown > 0 { " Review LOST and UNKNOWN before you apply." } else { "" };
    format!("Settings: {translated} translated, {irrelevant} irrelevant, {lost} lost, {unknown} unknown.{advice}")
}

/// Other values are not needed, and some are passwords.
fn shown_value(setting: &Setting, verdict: Verdict) -> Option<&str> {
    [Verdict::Lost, Verdict::Translated].contains(&verdict).then_some(&setting.value)
}

fn labels(node: &Node) -> Vec<String> {
    node.labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
}

pub(super) fn to_json(import: &Import, records: &[Record]) -> Value {
    let node = |node: &Node| json!({ "name": node.name, "label": labels(node), "device": node.devices });
    let mut findings = Vec::new();
    for (record, setting) in settings(records) {
        for (verdict, note) in setting.findings() {
            let (key, value) = (&setting.key, shown_value(setting, verdict));
            findings.push(json!({
                "file": record.file, "line": record.line, "key": key, "value": value, "verdict": verdict, "note": note,
            }));
        }
    }
    let nodes: Vec<Value> = import.nodes.list.iter().map(node).collect();
    json!({
        "site": export::to_json(&import.objects), "nodes": nodes, "settings": findings,
        "slurm": { "interactive-step": import.interactive_step },
    })
}

pub(super) fn to_toml(import: &Import, records: &[Record]) -> String {
    let mut text = format!("# Imported from Slurm. {}\n\n{}", summary(records), export::to_toml(&import.objects));
    let mut sections = vec![node_lines(&import.nodes.list)];
    if import.interactive_step {
        let lines = ["LOGIN NODES: add this line to /etc/ares/slurm.toml", "", "    interactive-step = true"];
        sections.push(lines.map(str::to_owned).to_vec());
    }
    sections.extend(SECTIONS.map(|(verdict, title)| finding_lines(records, verdict, title)));
    for lines in sections.iter().filter(|lines| !lines.is_empty()) {
        text.push('\n');
        for line in lines {
            // A control character would end the comment, or make the file invalid.
            text += format!("# {}", visible(line)).trim_end();
            text.push('\n');
        }
    }
    text
}

/// Groups the nodes that need the same lines.
fn node_lines(nodes: &[Node]) -> Vec<String> {
    let mut groups: BTreeMap<Vec<String>, Vec<&str>> = BTreeMap::new();
    for node in nodes {
        let keys = [("label", json!(labels(node))), ("device", json!(node.devices))];
        let needed = keys.iter().filter(|(_, list)| *list != json!([]));
        let lines = needed.map(|(key, list)| format!("    {key} = {}", format_value(list))).collect();
        groups.entry(lines).or_default().push(&node.name);
    }
    let mut groups: Vec<(String, Vec<String>)> = groups.into_iter().map(|(lines, it)| (hostlist(it), lines)).collect();
    groups.sort();
    let mut lines = Vec::new();
    if !groups.is_empty() {
        lines.push("NODES: add these lines to /etc/ares/agent.toml, and run `systemctl reload ares-agent`".to_owned());
    }
    for (names, settings) in groups {
        lines.extend([
            String::new(),
            if settings.is_empty() { format!("{names}: nothing") } else { format!("{names}:") },
        ]);
        lines.extend(settings);
    }
    lines
}

/// Each note, above the settings that it is about.
fn finding_lines(records: &[Record], verdict: Verdict, title: &str) -> Vec<String> {
    let mut groups: BTreeMap<String, Vec<(&Record, &Setting)>> = BTreeMap::new();
    for (record, setting) in settings(records) {
        for (_, note) in setting.findings().into_iter().filter(|(other, _)| *other == verdict) {
            groups.entry(note).or_default().push((record, setting));
        }
    }
    let mut lines = Vec::from_iter((!groups.is_empty()).then(|| title.to_owned()));
    if verdict == Verdict::Translated && !groups.is_empty() {
        let mut rows: Vec<String> = groups.iter().map(|(note, members)| format!("{}: {note}", keys(members))).collect();
        rows.sort();
        return [lines, vec![String::new()], rows].concat();
    }
    for (note, members) in groups {
        lines.push(String::new());
        lines.extend(wrapped(&note, WIDTH));
        let entries = if verdict == Verdict::Irrelevant { vec![keys(&members)] } else { places(&members, verdict) };
        lines.extend(entries.iter().flat_map(|entry| wrapped(entry, WIDTH)).map(|line| format!("    {line}")));
    }
    lines
}

/// `Weight=10 (slurm.conf: 12, 14)` for each distinct setting.
fn places(members: &[(&Record, &Setting)], verdict: Verdict) -> Vec<String> {
    let mut places: BTreeMap<(&str, String), Vec<String>> = BTreeMap::new();
    for (record, setting) in members {
        let value = shown_value(setting, verdict).map(|value| format!("={value}")).unwrap_or_default();
        let line = if record.kind == Kind::Implied { "by default".to_owned() } else { record.line.to_string() };
        places.entry((&record.file, format!("{}{value}", setting.key))).or_default().push(line);
    }
    places.iter().map(|((file, setting), lines)| format!("{setting} ({file}: {})", lines.join(", "))).collect()
}

fn keys(members: &[(&Record, &Setting)]) -> String {
    let keys: BTreeMap<String, &str> = members.iter().map(|(_, it)| (it.key.to_lowercase(), it.key.as_str())).collect();
    Vec::from_iter(keys.into_values()).join(", ")
}
