//! Checks the table in docs/reference/slurm-fields.md against every field that the listings print.
//!
//! Three samples show what a field depends on: one without facts, one with the cluster's records, and one with the
//! nodes' measurements too. A new field needs a row in the table, and a new fact a value in the samples.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api_model::view::Ran;
use client::agents::srun_steps::SrunStep;
use proto::v1;
use serde_json::Value;

use super::scontrol::show;
use super::{sacct, seff, sinfo, squeue, sshare, sstat};
use crate::format::columns::Field;
use crate::format::table::Column;
use crate::query::job_view::SlurmJob;
use crate::query::nodes::GpuTypes;
use crate::query::steps::JobStep;

const REFERENCE: &str = "docs/reference/slurm-fields.md";
/// JSON objects that count as one field.
const WHOLE_OBJECTS: [&str; 5] = ["exit_code", "derived_exit_code", "job_resources", "id", "step/id"];
const START_MS: i64 = 1_800_000_000_000;

/// A listing and one of its fields.
type Key = (String, String);

struct Sample {
    jobs: Vec<SlurmJob>,
    step: SrunStep,
    node: v1::Node,
    partition: v1::Partition,
    shares: Vec<sshare::Row>,
    live_usage: sstat::Row,
}

fn blank() -> Sample {
    let job = v1::Job { state: "SUCCEEDED".into(), result: Some(v1::Result::default()), ..Default::default() };
    Sample {
        jobs: SlurmJob::rows(job, Some(Ran { started_unix_ms: 1, run_ms: 0 }), 0),
        step: SrunStep::default(),
        node: v1::Node::default(),
        partition: v1::Partition::default(),
        shares: vec![sshare::Row::default()],
        live_usage: sstat::Row { ranks: vec![Default::default()], ..Default::default() },
    }
}

fn spec() -> v1::JobSpec {
    let shape = v1::Shape {
        nodes: 2,
        ranks_per_node: 1,
        gpus_per_rank: 2,
        cores_per_rank: 8,
        mem_mib_per_rank: 4_096,
        topology: "switch:prefer".into(),
        constraint: "ssd".into(),
        nodelist: vec!["n1".into(), "n2".into()],
        exclude: vec!["n3".into()],
        whole_nodes: true,
        ..Default::default()
    };
    let (mail_types, mail_user) = (vec!["END".into()], "ann@example.org".into());
    let attached = Some(v1::Attached { stdout: "/out".into(), mail_types, mail_user, ..Default::default() });
    let labels = [("comment", "sweep"), ("tasks", "4")];
    v1::JobSpec {
        name: "train".into(),
        priority: 5,
        nice: 7,
        shape: Some(shape),
        limit_ms: 3_600_000,
        labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        tenant: "lab".into(),
        body: Some(v1::Body { argv: vec!["job.sh".into()], cwd: "/home".into(), attached, ..Default::default() }),
        image: "debian".into(),
        deadline_unix_ms: 2 * START_MS,
        priority_class: "urgent".into(),
        reservation: "course".into(),
        devices: [("matlab".to_owned(), 1)].into(),
        no_requeue: true,
        partitions: vec!["gpu".into()],
        ..Default::default()
    }
}

/// A waiting array, a running task, and a task that has ended.
fn jobs() -> Vec<SlurmJob> {
    let submitted_unix_ms = START_MS - 60_000;
    let job = v1::Job { id: 17, user: "root".into(), submitted_unix_ms, spec: Some(spec()), ..Default::default() };
    let waiting_spec = v1::JobSpec {
        array: client::array::parse("0-9%3").ok(),
        after: vec![v1::After { kind: "afterok".into(), job_id: 3, delay_ms: 0 }],
        shape: Some(v1::Shape { gpus_per_rank: 16, ..Default::default() }),
        ..spec()
    };
    let waiting = v1::Job {
        state: "PENDING".into(),
        reason_code: "HELD".into(),
        lost_nodes: vec!["n3".into()],
        array: Some(v1::ArrayProgress { tasks: 10, left: 8, next_index: 2, ..Default::default() }),
        spec: Some(waiting_spec),
        ..job.clone()
    };
    let task = v1::Job { id: 19, array_job_id: 17, array_index: 1, attempt: 2, ..job };
    let part = |node: &str| v1::PlacedPart {
        node: node.into(),
        gpu_slots: vec![0, 1],
        cores: 16,
        mem_mib: 4_096,
        ..Default::default()
    };
    let running = v1::Job { state: "RUNNING".into(), token: 7, parts: vec![part("n1"), part("n2")], ..task.clone() };
    let exit = Some(v1::Exit { code: 3, signal: 0 });
    let ended = v1::Job {
        state: "FAILED".into(),
        result: Some(v1::Result { exit, has_exit: true, cancelled_by: "bob".into(), ..Default::default() }),
        attempts: vec![v1::Attempt { nodes: vec!["n1".into(), "n2".into()], ..Default::default() }],
        ended_unix_ms: START_MS + 65_000,
        ..task
    };
    let ran = Some(Ran { started_unix_ms: START_MS, run_ms: 65_000 });
    let all = [(waiting, None), (running, ran), (ended, ran)].into_iter();
    let rows = all.flat_map(|(job, ran)| SlurmJob::rows(job, ran, START_MS + 65_000));
    rows.map(|seen| SlurmJob { highest_step_exit: exit, ..seen }).collect()
}

fn node() -> v1::Node {
    v1::Node {
        name: "n1".into(),
        address: "10.0.0.1:7420".into(),
        version: "0.6.0".into(),
        state: "READY".into(),
        reason: "a fan is slow".into(),
        since_unix_ms: 1_800_000_000_000,
        changed_by: "olga".into(),
        cores: 64,
        cores_free: 48,
        cores_by_numa: vec![32, 32],
        mem_mib: 65_536,
        mem_free_mib: 61_440,
        gpus: [7, 0].map(|token| v1::Gpu { r#type: "h100".into(), token, ..Default::default() }).to_vec(),
        labels: [("ssd".to_owned(), String::new())].into(),
        leases: 1,
        windows: vec![v1::NodeWindow { reservation: "course".into(), begun: true, ..Default::default() }],
        ..Default::default()
    }
}

fn recorded() -> Sample {
    let budget =
        v1::Budget { budget_gpu_ms: 600_000, used_gpu_ms: 120_000, committed_gpu_ms: 60_000, ..Default::default() };
    let tenant = v1::Tenant {
        name: "lab".into(),
        weight: 3,
        usage_gpu_ms: 9_000,
        fair_ppm: 750_000,
        used_ppm: 500_000,
        budget: Some(budget),
        ..Default::default()
    };
    let share = |user| sshare::Row { tenant: tenant.clone(), user, usage_gpu_ms: Some(3_000) };
    let rank = |rank| (format!("n{}", rank + 1), v1::MeasuredRank { rank, ..Default::default() });
    Sample {
        jobs: jobs(),
        step: SrunStep {
            number: 1,
            name: "fit".into(),
            nodes: vec!["n1".into(), "n2".into()],
            tasks: 4,
            started_unix_ms: START_MS,
            ended_unix_ms: Some(START_MS + 30_000),
            cores: 8,
            gpus: 2,
            limit_ms: 120_000,
            ..Default::default()
        },
        node: node(),
        partition: v1::Partition {
            name: "gpu".into(),
            default_limit_ms: 600_000,
            max_limit_ms: 3_600_000,
            is_default: true,
            nodes: vec!["n1".into()],
            tenants: vec!["lab".into()],
            ..Default::default()
        },
        shares: vec![share(None), share(Some("ann".into()))],
        live_usage: sstat::Row { id: "17".into(), ranks: vec![rank(0), rank(1)], ..Default::default() },
    }
}

fn measured() -> Sample {
    let mut sample = recorded();
    for attempt in sample.jobs.iter_mut().flat_map(|seen| &mut seen.job.attempts) {
        (attempt.cpu_ms, attempt.system_cpu_ms, attempt.peak_mem_mib) = (90_500, 10_100, 900);
        (attempt.gpu_busy_pct, attempt.peak_gpu_mem_mib) = (Some(40), 2_048);
    }
    sample.node.host_load = Some(v1::HostLoad { load_centi: 435, mem_total_mib: 65_536, mem_available_mib: 50_000 });
    sample.step.max_mem_node = "n2".into();
    sample.step.usage = v1::SrunStepUsage {
        tasks: 4,
        user_cpu_ms: 40_200,
        system_cpu_ms: 5_050,
        total_mem_mib: 1_000,
        max_mem_mib: 400,
        max_mem_task: 3,
    };
    for (_, rank) in &mut sample.live_usage.ranks {
        let factor = u64::from(rank.rank) + 1;
        (rank.mem_mib, rank.peak_mem_mib, rank.cpu_ms) = (100 * factor, 200 * factor, 3_000 * factor);
    }
    sample
}

/// The values that each field has in a sample.
#[derive(Default)]
struct Printed(BTreeMap<Key, BTreeSet<String>>);

impl Printed {
    fn of(sample: Sample) -> Self {
        let Sample { jobs, step, node, partition, shares, live_usage } = sample;
        let mut printed = Self::default();
        jobs.iter().for_each(|seen| printed.add_job(seen, &step));
        // Only a node that takes no jobs shows who gave it its reason.
        if !node.name.is_empty() {
            printed.add_node(v1::Node { state: "OUT".into(), ..node.clone() }, partition.clone());
        }
        printed.add_node(node, partition);
        shares.iter().for_each(|row| printed.add_columns("sshare", &sshare::COLUMNS, row));
        printed.add_columns("sstat", sstat::COLUMNS, &live_usage);
        printed.add_lines("scontrol show config", &show::config(), "= ");
        printed
    }

    fn add_job(&mut self, seen: &SlurmJob, step: &SrunStep) {
        self.add_fields("squeue", squeue::field_values::FIELDS, seen);
        self.add_json("squeue --json", "", squeue::json::job(seen, &GpuTypes::new()).into());
        self.add_record("scontrol show job", show::job(seen, true));
        let rows = sacct::fields::Row::for_job(seen.clone(), vec![step.clone()], &[], false);
        rows.iter().for_each(|row| self.add_columns("sacct", sacct::fields::COLUMNS, row));
        let mut job = Value::from(sacct::json::job(seen, &rows));
        let Some(Value::Array(steps)) = job.as_object_mut().unwrap().remove("steps") else { panic!("no steps") };
        self.add_json("sacct --json", "", job);
        steps.into_iter().for_each(|step| self.add_json("sacct --json steps", "", step));
        if seen.state().has_ended() {
            self.add_lines("seff", &seff::report(seen), ": ");
        }
        let step = JobStep { job: seen.clone(), step: step.clone() };
        self.add_fields("squeue --steps", squeue::step_fields::FIELDS, &step);
        self.add_json("squeue --steps --json", "", squeue::json::step(&step).into());
        self.add_record("scontrol show step", show::step(&step));
    }

    fn add_node(&mut self, node: v1::Node, partition: v1::Partition) {
        let (nodes, partitions) = (std::slice::from_ref(&node), std::slice::from_ref(&partition));
        self.add_record("scontrol show node", show::node(&node, partitions));
        self.add_json("scontrol --json show node", "", sinfo::json::node(&node, partitions).into());
        // Counts of nodes differ only if some are out of service.
        let out = v1::Node { name: "n2".into(), state: "OUT".into(), leases: 0, ..node.clone() };
        let idle = v1::Node { name: "n3".into(), leases: 0, ..node.clone() };
        let members =
            if node.name.is_empty() { vec![node.clone()] } else { vec![node.clone(), out.clone(), out, idle] };
        self.add_record("scontrol show partition", show::partition(&partition, &members));
        self.add_json("scontrol --json show partition", "", sinfo::json::partition(&partition, &members).into());
        let group = sinfo::fields::Group { partition: partition.clone(), nodes: members };
        self.add_fields("sinfo", sinfo::fields::FIELDS, &group);
        let mut row = Value::from(sinfo::json::group(&group, nodes));
        row.as_object_mut().unwrap().remove("partition").expect("as in scontrol");
        self.add_json("sinfo --json", "", row);
    }

    fn add(&mut self, listing: &str, field: &str, value: String) {
        self.0.entry((listing.to_owned(), field.to_owned())).or_default().insert(value);
    }

    fn add_fields<T>(&mut self, listing: &str, fields: &[Field<T>], row: &T) {
        fields.iter().for_each(|field| self.add(listing, field.name, (field.of)(row)));
    }

    fn add_columns<T>(&mut self, listing: &str, columns: &[Column<T>], row: &T) {
        columns.iter().for_each(|column| self.add(listing, column.name, (column.of)(row)));
    }

    fn add_record(&mut self, listing: &str, record: show::Record) {
        record.into_iter().flatten().for_each(|(name, value)| self.add(listing, name, value));
    }

    fn add_lines(&mut self, listing: &str, text: &str, separator: &str) {
        for (name, value) in text.lines().filter_map(|line| line.split_once(separator)) {
            self.add(listing, name.trim(), value.to_owned());
        }
    }

    fn add_json(&mut self, listing: &str, path: &str, value: Value) {
        match value {
            Value::Object(fields)
                if !fields.is_empty() && !fields.contains_key("set") && !WHOLE_OBJECTS.contains(&path) =>
            {
                for (name, value) in fields {
                    self.add_json(listing, format!("{path}/{name}").trim_start_matches('/'), value);
                }
            }
            value => self.add(listing, path, value.to_string()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dependence {
    Nothing,
    Records,
    Measurements,
}

/// What each field of the reference's table may depend on. A row is `| listing | class | fields | source |`.
fn documented() -> BTreeMap<Key, Dependence> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(REFERENCE);
    let page = std::fs::read_to_string(path).expect(REFERENCE);
    let (mut fields, mut listing) = (BTreeMap::new(), "");
    for row in page.lines().skip_while(|line| !line.starts_with("| Listing |")).skip(2) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let ["", named, class, names, source, ""] = cells[..] else { panic!("not a row: {row}") };
        if !named.is_empty() {
            listing = named.trim_matches(['`', '*']);
        }
        let dependence = match class {
            "measured" => Dependence::Measurements,
            "derived" if source.starts_with("Always") => Dependence::Nothing,
            "derived" => Dependence::Records,
            "empty" => Dependence::Nothing,
            _ => panic!("unknown class in {row}"),
        };
        for name in names.split(", ") {
            let key = (listing.to_owned(), name.trim_matches('`').to_owned());
            assert_eq!(fields.insert(key, dependence), None, "{name} of {listing} is listed twice");
        }
    }
    fields
}

#[test]
fn every_field_is_in_the_reference_and_depends_on_what_its_class_says() {
    let [blank, recorded, measured] = [blank(), recorded(), measured()].map(|sample| Printed::of(sample).0);
    let documented = documented();
    let all: BTreeSet<&Key> = blank.keys().chain(measured.keys()).chain(documented.keys()).collect();
    let mut mismatches = Vec::new();
    for key in all {
        let actual = match [&blank, &recorded, &measured].map(|sample| sample.get(key)) {
            [None, None, None] => None,
            [_, recorded, measured] if recorded != measured => Some(Dependence::Measurements),
            [blank, recorded, _] if blank != recorded => Some(Dependence::Records),
            _ => Some(Dependence::Nothing),
        };
        let expected = documented.get(key).copied();
        if actual != expected {
            mismatches.push(format!("{key:?} depends on {actual:?}, not on {expected:?}: {:?}", measured.get(key)));
        }
    }
    assert!(mismatches.is_empty(), "{REFERENCE} differs from the listings:\n{}", mismatches.join("\n"));
}
