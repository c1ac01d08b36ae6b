//! `ares simulate --sacct`: what it says of a small site, and to files that are no log.

use std::fs;
use std::path::PathBuf;

use crate::harness::{Ran, ares, run};
use serde_json::Value;
use trace_simulator::slurm::sacct_command;

/// A node of 8 GPUs. Until noon 6 of them are busy, and bob waits for all. Slurm lets cy's tasks wait behind him,
/// though they would fit beside. All else is what such a log also holds.
const LOG: &str = "\
JobID|User|Account|Partition|QOS|State|Submit|Eligible|Start|End|Timelimit|ReqTRES|AllocTRES|NodeList|Constraints|Reason|Reservation
101|ann|lab|gpu|normal|COMPLETED|2026-11-03T09:00:00|2026-11-03T09:00:00|2026-11-03T09:00:00|2026-11-03T12:00:00|03:00:00|billing=24,cpu=24,gres/gpu=6,mem=96G,node=1|billing=24,cpu=24,gres/gpu:a100=6,gres/gpu=6,mem=96G,node=1|gpu01||None|
101.batch|||||COMPLETED|2026-11-03T09:00:00|2026-11-03T09:00:00|2026-11-03T09:00:00|2026-11-03T12:00:00|||cpu=24,gres/gpu=6,mem=96G,node=1|gpu01|||
101.extern|||||COMPLETED|2026-11-03T09:00:00|2026-11-03T09:00:00|2026-11-03T09:00:00|2026-11-03T12:00:00|||cpu=24,gres/gpu=6,mem=96G,node=1|gpu01|||
102|bob|lab|gpu|normal|TIMEOUT|2026-11-03T09:10:00|2026-11-03T09:10:00|2026-11-03T12:00:00|2026-11-03T13:00:00|01:00:00|cpu=32,gres/gpu=8,mem=500G,node=1|cpu=32,gres/gpu=8,mem=500G,node=1|gpu01||Resources|
103_1|cy|art|gpu|normal|COMPLETED|2026-11-03T09:20:00|2026-11-03T09:20:00|2026-11-03T13:00:00|2026-11-03T13:30:00|00:30:00|cpu=4,gres/gpu=1,mem=16G,node=1|cpu=4,gres/gpu=1,mem=16G,node=1|gpu01||Priority|
103_2|cy|art|gpu|normal|COMPLETED|2026-11-03T09:20:00|2026-11-03T09:20:00|2026-11-03T13:00:00|2026-11-03T13:30:00|00:30:00|cpu=4,gres/gpu=1,mem=16G,node=1|cpu=4,gres/gpu=1,mem=16G,node=1|gpu01||Priority|
103_3|cy|art|gpu|normal|COMPLETED|2026-11-03T09:20:00|2026-11-03T09:20:00|2026-11-03T13:00:00|2026-11-03T13:30:00|00:30:00|cpu=4,gres/gpu=1,mem=16G,node=1|cpu=4,gres/gpu=1,mem=16G,node=1|gpu01||Priority|
103_4|cy|art|gpu|normal|COMPLETED|2026-11-03T09:20:00|2026-11-03T09:20:00|2026-11-03T13:00:00|2026-11-03T13:30:00|00:30:00|cpu=4,gres/gpu=1,mem=16G,node=1|cpu=4,gres/gpu=1,mem=16G,node=1|gpu01||Priority|
103_[5-6%4]|cy|art|gpu|normal|PENDING|2026-11-03T09:20:00|2026-11-03T09:20:00|Unknown|Unknown|00:30:00|cpu=4,gres/gpu=1,mem=16G,node=1||None assigned||Priority|
104|dan|art|gpu|normal|CANCELLED by 1000|2026-11-03T09:30:00|2026-11-03T09:30:00|None|2026-11-03T09:40:00|1-00:00:00|cpu=4,gres/gpu=1,node=1||None assigned||None|
105|dan|art|gpu|normal|COMPLETED|2026-11-03T09:40:00|2026-11-03T09:40:00|2026-11-03T14:00:00|2026-11-03T14:10:00|1-00:00:00|cpu=4,gres/gpu=1,node=1|cpu=4,gres/gpu=1,node=1|gpu01||QOSMaxJobsPerUserLimit|
";

const NODES: &str = "\
NodeName=gpu01 Arch=x86_64 CoresPerSocket=32 CPUAlloc=0 CPUEfctv=64 CPUTot=64 CPULoad=0.01 AvailableFeatures=a100 \
ActiveFeatures=a100 Gres=gpu:a100:8(S:0-1) OS=Linux 5.15.0-92-generic #102-Ubuntu SMP RealMemory=1031000 State=IDLE \
Partitions=gpu CfgTRES=cpu=64,mem=1031000M,billing=64,gres/gpu=8 AllocTRES=
NodeName=gpu02 Arch=x86_64 CPUTot=64 RealMemory=1031000 Gres=gpu:a100:8(S:0-1) State=IDLE Partitions=gpu CfgTRES=cpu=64
";

struct Site(tempfile::TempDir);

impl Site {
    fn of(log: impl AsRef<[u8]>) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("month.txt"), log).expect("written");
        fs::write(dir.path().join("nodes.txt"), NODES).expect("written");
        Self(dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn simulate(&self, args: &[&str]) -> Ran {
        let log = self.path("month.txt");
        run(ares(&[&["simulate", "--sacct", log.to_str().expect("text")], args].concat()))
    }

    /// With the list of nodes.
    fn with_nodes(&self, args: &[&str]) -> Ran {
        let nodes = self.path("nodes.txt");
        self.simulate(&[&["--scontrol-nodes", nodes.to_str().expect("text")], args].concat())
    }
}

fn doubts(found: &Value) -> Vec<(&str, u64)> {
    let all = found["not_told"].as_array().expect("a list").iter();
    all.filter_map(|doubt| Some((doubt["name"].as_str()?, doubt["jobs"].as_u64()?))).collect()
}

#[test]
fn sacct_replay_compares_slurm_and_ares_wait_times() {
    let site = Site::of(LOG);
    let found = site.simulate(&["-o", "json"]).json();
    let is = |pointer: &str, value: Value| assert_eq!(found.pointer(pointer), Some(&value), "{pointer} of {found}");
    is("/from", "2026-11-03T00:00:00".into());
    is("/machines_from", "sacct".into());
    is("/gpus", 8.into());
    is("/all/jobs", 6.into());
    is("/users/0/name", "cy".into());
    is("/users/0/slurm_wait/median_s", 13_200.into());
    is("/users/0/ares_wait/median_s", 0.into());
    is("/users/0/ares_wait/p90_s", 1_800.into());
    is("/users/0/change", "gains".into());
    is("/users/0/why", "fit into gaps that larger jobs leave".into());
    is("/users/2/ares_wait/p90_s", 10_200.into());
    is("/users/2/change", "equal".into());
    is("/sizes/0/name", "1 GPU".into());
    assert_eq!(doubts(&found), [("still_waiting", 2), ("never_started", 1), ("kept_back", 1)]);
    site.simulate(&[]).ok().shows(&[
        "2026-11-03 to 2026-11-03. Jobs: 7. Nodes on which jobs ran: 1. GPUs: 8. CPUs: 32.",
        "idle GPU hours while jobs waited",
        "3.7 h",
        "gains",
        "1 QOSMaxJobsPerUserLimit",
        "2 jobs were still pending when the log was saved",
        "In practice, shorter waits change what they submit.",
    ]);
    assert_eq!(site.simulate(&["-o", "name"]).ok().out, "cy\nann\nbob\n");
}

#[test]
fn sacct_replay_uses_idle_nodes_from_the_node_list() {
    let site = Site::of(LOG);
    let found = site.with_nodes(&["-o", "json"]).json();
    assert_eq!((&found["gpus"], &found["machines_from"]), (&16.into(), &"scontrol".into()));
    // bob has a node at once, and cy's tasks are still two at a time.
    assert_eq!((&found["all"]["ares_wait"]["mean_s"], &found["users"][0]["name"]), (&600.into(), &"cy".into()));
    let written = site.path("waits.csv");
    site.simulate(&["--waits", written.to_str().expect("text")]).ok();
    let waits = fs::read_to_string(&written).expect("written");
    assert!(waits.starts_with("id,slurm_wait_s,ares_wait_s\n101,0,0\n102,10200,10200\n103_1,13200,0\n"), "{waits}");
}

#[test]
fn sacct_html_report_is_self_contained_and_escapes_names() {
    let site = Site::of(LOG.replace("|cy|", "|c<b>y|"));
    let written = site.path("page.html");
    site.simulate(&["--html", written.to_str().expect("text")]).ok().shows(&["c<b>y"]);
    let page = fs::read_to_string(&written).expect("written");
    assert!(page.starts_with("<!doctype html>") && page.trim_end().ends_with("</html>"), "{page}");
    assert!(page.contains("c&lt;b&gt;y") && !page.contains("c<b>y"), "{page}");
    assert!(!page.contains("<script") && !page.contains("http"), "nothing from elsewhere");
    assert_eq!(page.matches("<svg").count(), 3);
    assert_eq!(site.simulate(&["-o", "html"]).ok().out, page);
}

/// One log as programs and people save it.
#[test]
fn sacct_parser_ignores_encoding_and_column_order() {
    let plain = Site::of(LOG).simulate(&["-o", "json"]).json();
    let backwards = |line: &str| line.split('|').rev().collect::<Vec<_>>().join("|") + "\n";
    let marked: Vec<u8> = format!("\u{feff}{LOG}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let named = |(at, line): (usize, &str)| format!("{line}|{}\n", if at == 0 { "JobName" } else { "J?rg|s job" });
    let mut named: Vec<u8> = LOG.lines().enumerate().map(named).collect::<String>().into_bytes();
    named.iter_mut().filter(|byte| **byte == b'?').for_each(|byte| *byte = 0xfc);
    for (how, log) in [
        ("line ends of Windows", LOG.replace('\n', "\r\n").into_bytes()),
        ("UTF-16", marked),
        ("columns in another order", LOG.lines().map(backwards).collect::<String>().into_bytes()),
        ("names in another encoding, with a separator", named),
        ("a command above", format!("$ sacct -a -P\n{LOG}").into_bytes()),
        ("twice the same", [LOG, LOG].concat().into_bytes()),
        ("a bar at the end of each line", LOG.replace('\n', "|\n").into_bytes()),
    ] {
        assert_eq!(Site::of(log).simulate(&["-o", "json"]).json(), plain, "{how}");
    }
    let cut = Site::of(&LOG[..LOG.len() - 60]).simulate(&["-o", "json"]).json();
    assert_eq!(doubts(&cut), [("cut_off", 1), ("still_waiting", 2), ("never_started", 1)]);
}

#[test]
fn missing_sacct_input_is_reported_with_the_command_that_produces_it() {
    let without = |column: &str| {
        let at = LOG.lines().next().and_then(|head| head.split('|').position(|name| name == column)).expect(column);
        let kept = |line: &str| {
            let cells = line.split('|').enumerate().filter(|(other, _)| *other != at).map(|(_, cell)| cell);
            cells.collect::<Vec<_>>().join("|") + "\n"
        };
        Site::of(LOG.lines().map(kept).collect::<String>())
    };
    let command = "Run on the Slurm cluster: sacct -a -D -X -P -S 2";
    let page = include_str!("../../../docs/guide/slurm.md");
    assert!(page.contains(&sacct_command("2026-11-01", "2026-12-01")), "docs/guide/slurm.md has another command");
    for column in ["User", "Start", "Timelimit", "AllocTRES", "NodeList"] {
        without(column).simulate(&[]).misused(&[&format!("month.txt has no column {column}"), command]);
    }
    without("NodeList").with_nodes(&[]).ok().shows(&["3.7 h"]);
    without("Reason").simulate(&[]).ok();
    Site::of("JobID    JobName\n------- --------\n17 train\n").simulate(&[]).misused(&["made without -P", command]);
    let site = Site::of(LOG);
    fs::write(site.path("nodes.txt"), "PARTITION AVAIL\n").expect("written");
    site.with_nodes(&[]).misused(&["nodes.txt is not a node list", "scontrol show node -o > nodes.txt"]);
    site.simulate(&["--policy", "easy"]).misused(&["--sacct", "--policy"]);
    run(ares(&["simulate"])).misused(&["--jobs <FILE>", "--nodes <FILE>"]);
}
