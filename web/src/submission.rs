//! A job as a program describes it over HTTP. Its fields have the names under which `ares show -o json` prints them.

use std::collections::HashMap;

use proto::json::item_line;
use proto::{reason, v1};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::document::is_submitted;
use crate::problem::{Fault, Problem};

/// What `ares submit` takes where it is told nothing.
const RETRIES: u32 = 3;
const KILL_GRACE_MS: u64 = 30_000;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Submission {
    command: Vec<String>,
    script: String,
    name: String,
    tenant: String,
    priority: i32,
    priority_class: String,
    nice: i32,
    gpus: u32,
    nodes: u32,
    ranks_per_node: u32,
    gpus_per_node: u32,
    gpus_per_rank: u32,
    gpu_types: Vec<String>,
    mix_types: bool,
    cores_per_rank: u32,
    mem_mib_per_rank: u64,
    min_bandwidth_mbps: u32,
    topology: String,
    constraint: String,
    nodelist: Vec<String>,
    exclude: Vec<String>,
    devices: HashMap<String, u32>,
    limit_ms: u64,
    lease_ttl_ms: u64,
    kill_grace_ms: u64,
    checkpoint_signal: u32,
    retries: Option<u32>,
    retry_initial_ms: u64,
    retry_max_ms: u64,
    retry_on: Vec<u32>,
    hold: bool,
    begin: String,
    deadline: String,
    after: Vec<After>,
    reservation: String,
    array: Vec<(u32, u32)>,
    array_limit: u32,
    /// From the text of the body.
    #[serde(skip)]
    items: Vec<String>,
    labels: HashMap<String, String>,
    env: HashMap<String, String>,
    directory: String,
    stdout: String,
    stderr: String,
    mail_types: Vec<String>,
    mail_user: String,
    image: String,
    mounts: Vec<Mount>,
    workdir: String,
    container_env: HashMap<String, String>,
    gpu_ids: String,
    rank_variables: Option<bool>,
    warning: Option<Warning>,
    anywhere: bool,
    clusters: Vec<String>,
    region: String,
    max_price: Option<f64>,
    data_mib: HashMap<String, u64>,
    return_after_ms: u64,
}

#[derive(Clone, Copy, Debug, Deserialize)]
struct Warning {
    signal: u32,
    before_ms: u64,
}

#[derive(Debug, Deserialize)]
pub(crate) struct After {
    kind: String,
    job: u64,
    #[serde(default)]
    delay_ms: u64,
}

impl From<&After> for v1::After {
    fn from(after: &After) -> Self {
        Self { kind: after.kind.clone(), job_id: after.job, delay_ms: after.delay_ms }
    }
}

#[derive(Debug, Deserialize)]
struct Mount {
    source: String,
    target: String,
    #[serde(default)]
    read_only: bool,
}

impl Submission {
    /// With the items of this body, as they are written there.
    pub(crate) fn with_items(self, text: &str) -> Result<Self, Problem> {
        #[derive(Deserialize)]
        struct Sweep<'a> {
            #[serde(borrow, default)]
            items: Vec<&'a RawValue>,
        }
        let Sweep { items } =
            serde_json::from_str(text).map_err(|error| Problem::of_field("items", error.to_string()))?;
        Ok(Self { items: items.into_iter().map(item_line).collect(), ..self })
    }

    /// The fields that replicas of the first release don't know.
    pub(crate) fn newer(&self) -> Vec<&'static str> {
        let newer = [
            ("script", !self.script.is_empty()),
            ("items", !self.items.is_empty()),
            ("nice", self.nice != 0),
            ("after", self.after.iter().any(|after| after.kind == "after")),
            ("devices", !self.devices.is_empty()),
            ("stdout", !self.stdout.is_empty()),
            ("stderr", !self.stderr.is_empty()),
            ("mail_types", !self.mail_types.is_empty()),
            ("image", !self.image.is_empty()),
            ("gpu_ids", self.is_by_index()),
            ("rank_variables", self.rank_variables == Some(false)),
            ("warning", self.warning.is_some()),
            ("anywhere", self.anywhere),
            ("clusters", !self.clusters.is_empty()),
            ("region", !self.region.is_empty()),
        ];
        newer.into_iter().filter(|(_, is_given)| *is_given).map(|(name, _)| name).collect()
    }

    fn is_by_index(&self) -> bool {
        self.gpu_ids == "index"
    }

    pub(crate) fn into_spec(self) -> Result<v1::JobSpec, Problem> {
        // The document has them checked.
        let ms = |time: &str| time.parse::<jiff::Timestamp>().map_or(0, jiff::Timestamp::as_millisecond);
        let (kill_grace_ms, shape) = (self.grace_ms(), self.shape()?);
        let ranges = self.ranges()?;
        if !self.directory.is_empty() && !self.directory.starts_with('/') {
            return Err(Problem::of_field(
                "directory",
                format!("{:?}; it takes a path that begins with /", self.directory),
            ));
        }
        let array = (!ranges.is_empty()).then_some(v1::Array { ranges, throttle: self.array_limit });
        let retry = v1::Retry {
            max: self.retries.unwrap_or(RETRIES),
            initial_ms: self.retry_initial_ms,
            mult_milli: 0,
            max_ms: self.retry_max_ms,
            on_exit: self.retry_on.clone(),
        };
        Ok(v1::JobSpec {
            name: self.name.clone(),
            priority: self.priority,
            shape: Some(shape),
            limit_ms: self.limit_ms,
            lease_ttl_ms: self.lease_ttl_ms,
            kill_grace_ms,
            retry: Some(retry),
            labels: self.labels.clone(),
            tenant: self.tenant.clone(),
            queue: String::new(),
            image: self.image.clone(),
            hold: self.hold,
            begin_unix_ms: ms(&self.begin),
            deadline_unix_ms: ms(&self.deadline),
            after: self.after.iter().map(v1::After::from).collect(),
            priority_class: self.priority_class.clone(),
            checkpoint_signal: self.checkpoint_signal,
            reservation: self.reservation.clone(),
            array,
            nice: self.nice,
            devices: self.devices.clone(),
            abroad: self.abroad()?,
            body: Some(self.into_body()),
        })
    }

    fn abroad(&self) -> Result<Option<v1::Abroad>, Problem> {
        let is_named = !self.clusters.is_empty() || !self.region.is_empty();
        if self.anywhere && is_named {
            return Err(Problem::of_field("anywhere", "true beside clusters or region; name either"));
        }
        let conditions = [
            ("max_price", self.max_price.is_some()),
            ("data_mib", !self.data_mib.is_empty()),
            ("return_after_ms", self.return_after_ms > 0),
        ];
        if let Some((field, _)) = conditions.into_iter().find(|(_, is_set)| *is_set && !self.anywhere && !is_named) {
            return Err(Problem::of_field(field, "set without anywhere, clusters or region; name one"));
        }
        Ok((self.anywhere || is_named).then(|| v1::Abroad {
            clusters: self.clusters.clone(),
            region: self.region.clone(),
            max_price: self.max_price.map(|price| (price * 100.0).round() as u32),
            data: self.data_mib.clone(),
            return_after_ms: self.return_after_ms,
        }))
    }

    /// The indexes of the tasks: those that are named, or one for each item.
    fn ranges(&self) -> Result<Vec<v1::IndexRange>, Problem> {
        let range = |(first, last): &(u32, u32)| v1::IndexRange { first: *first, last: *last };
        let last_item = (self.items.len() as u32).checked_sub(1);
        match (last_item, self.array.iter().map(|(_, last)| *last).max()) {
            (Some(last), None) => Ok(vec![range(&(0, last))]),
            (Some(last), Some(named)) if named > last => {
                Err(Problem::of_field("array", format!("it names index {named}; the last of items is {last}")))
            }
            (None, None) if self.array_limit > 0 => {
                Err(Problem::of_field("array_limit", format!("{} without array or items; name one", self.array_limit)))
            }
            _ => Ok(self.array.iter().map(range).collect()),
        }
    }

    fn grace_ms(&self) -> u64 {
        match (self.kill_grace_ms, self.lease_ttl_ms) {
            // The site's lease is long enough for the default.
            (0, 0) => KILL_GRACE_MS,
            (0, lease_ms) => KILL_GRACE_MS.min(lease_ms / 4),
            (given, _) => given,
        }
    }

    fn shape(&self) -> Result<v1::Shape, Problem> {
        let ranks_per_node = self.ranks_per_node.max(1);
        let (field, gpus, others, has_others) = match self.gpus {
            0 => ("gpus_per_node", self.gpus_per_node, "gpus_per_rank", false),
            gpus => ("gpus", gpus, "nodes, gpus_per_node or gpus_per_rank", self.nodes > 0 || self.gpus_per_node > 0),
        };
        let gpus_per_rank = match gpus {
            0 => self.gpus_per_rank,
            gpus if has_others || self.gpus_per_rank > 0 => {
                return Err(Problem::of_field(field, format!("{gpus} beside {others}; name either")));
            }
            gpus if !gpus.is_multiple_of(ranks_per_node) => {
                let what = format!("{gpus}; a multiple of ranks_per_node, {ranks_per_node}");
                return Err(Problem::of_field(field, what));
            }
            gpus => gpus / ranks_per_node,
        };
        Ok(v1::Shape {
            nodes: if self.gpus_per_node > 0 { self.nodes.max(1) } else { self.nodes },
            ranks_per_node,
            gpus_per_rank,
            gpu_types: self.gpu_types.clone(),
            cores_per_rank: self.cores_per_rank,
            mem_mib_per_rank: self.mem_mib_per_rank,
            min_bandwidth_mbps: self.min_bandwidth_mbps,
            mix_types: self.mix_types,
            topology: self.topology.clone(),
            constraint: self.constraint.clone(),
            nodelist: self.nodelist.clone(),
            exclude: self.exclude.clone(),
            most_gpus_per_rank: 0,
        })
    }

    fn into_body(self) -> v1::Body {
        let gpu_indexes = self.is_by_index();
        let attached = v1::Attached {
            script: self.script,
            items: self.items.join("\n"),
            json_items: !self.items.is_empty(),
            stdout: self.stdout,
            stderr: self.stderr,
            mail_types: self.mail_types,
            mail_user: self.mail_user,
            ..Default::default()
        };
        let mount = |Mount { source, target, read_only }| v1::Mount { source, target, read_only };
        v1::Body {
            argv: self.command,
            env: self.env,
            cwd: self.directory,
            cwd_inode: 0,
            input: false,
            gpu_indexes,
            no_rank_variables: self.rank_variables == Some(false),
            attached: (attached != v1::Attached::default()).then_some(attached),
            mounts: self.mounts.into_iter().map(mount).collect(),
            workdir: self.workdir,
            container_env: self.container_env,
            terminal: false,
            warning: self.warning.map(|Warning { signal, before_ms }| v1::Warning { signal, before_ms }),
        }
    }
}

/// What the cluster calls by another name than a submission does, beside the structures around its fields.
const NAMES: [(&str, &str); 11] = [
    ("data", "data_mib"),
    ("argv", "command"),
    ("cwd", "directory"),
    ("retry.max", "retries"),
    ("retry.initial_ms", "retry_initial_ms"),
    ("retry.max_ms", "retry_max_ms"),
    ("retry.on_exit", "retry_on"),
    ("begin_wall_ms", "begin"),
    ("deadline_wall_ms", "deadline"),
    ("gpu_indexes", "gpu_ids"),
    ("no_rank_variables", "rank_variables"),
];

/// The submission's name of a field.
fn named(field: &str) -> &str {
    let inner = ["shape.", "body.", "attached.", "abroad."].into_iter().find_map(|outer| field.strip_prefix(outer));
    let field = inner.unwrap_or(field);
    NAMES.iter().find(|(theirs, _)| *theirs == field).map_or(field, |known| known.1)
}

/// The cluster's refusal of this body, with the fields that it has, and times as it writes them.
pub(crate) fn as_sent(problem: Problem, body: &Value) -> Problem {
    let problem = of_texts(in_its_words(problem), body);
    // With more ranks the cluster speaks of another number than was sent.
    let has_one_rank = body["ranks_per_node"].as_u64().is_none_or(|ranks| ranks <= 1);
    let gpus = ["gpus", "gpus_per_node"].into_iter().find(|field| body.get(field).is_some() && has_one_rank);
    let is_of_class = problem.reason == reason::PRIORITY_UNKNOWN.name;
    let is_of_times = problem.reason == reason::DEADLINE_TOO_SOON.name;
    let sent = |text: &String| match gpus {
        _ if is_of_times => with_times(text),
        _ if is_of_class && text.starts_with("priority") => text.replacen("priority", "priority_class", 1),
        Some(gpus) => text.replace("gpus_per_rank", gpus),
        None => text.clone(),
    };
    let fields = problem.fields.iter().map(|(field, what)| (sent(field), sent(what))).collect();
    Problem { detail: sent(&problem.detail), fields, ..problem }
}

/// The cluster judges the texts of a job together, and labels one by one. Names the fields of this body that are at fault.
fn of_texts(mut problem: Problem, body: &Value) -> Problem {
    const TEXTS: [&str; 7] = ["command", "env", "directory", "script", "items", "stdout", "stderr"];
    let size = |field: &&str| body.get(field).map_or(0, |value| value.to_string().len());
    let has_nul = |value: &Value| value.as_str().is_some_and(|text| text.contains('\0'));
    let with_nul = |field: &&str| {
        let value = &body[field];
        has_nul(value) || (*field == "command" && value.as_array().is_some_and(|words| words.iter().any(has_nul)))
    };
    let fault = |clause: &str| {
        if let Some(rest) = clause.strip_prefix("command, env and directory hold ") {
            return Some((TEXTS.into_iter().max_by_key(size)?, format!("with the job's other texts it has {rest}")));
        }
        if let Some(at) = clause.find("has a NUL byte") {
            return Some((TEXTS.into_iter().find(with_nul)?, clause[at..].to_owned()));
        }
        ["label ", "a label's "].iter().any(|word| clause.starts_with(word)).then(|| ("labels", clause.to_owned()))
    };
    let found = problem.detail.split("; ").filter_map(fault).map(|(field, what)| (field.to_owned(), what));
    problem.fields.extend(found);
    problem.detail = problem.detail.replace("env and directory hold", "env, directory, script and items hold");
    problem
}

/// `is 1577836800000; the job starts at 1798237537219 at the earliest`, with times that people read.
fn with_times(text: &str) -> String {
    // A job without a time limit.
    let words: Vec<&str> = text.trim_end_matches(" and may run 0 ms").split(' ').collect();
    let told = |(at, word): (usize, &&str)| {
        let number = word.trim_end_matches(';');
        let is_time = at > 0 && ["is", "at"].contains(&words[at - 1]);
        let time = number.parse::<i64>().ok().filter(|_| is_time);
        time.map_or_else(|| (*word).to_owned(), |ms| format!("{}{}", proto::json::time(ms), &word[number.len()..]))
    };
    words.iter().enumerate().map(told).collect::<Vec<_>>().join(" ")
}

/// The cluster's refusal of a submission, in the names of its fields.
fn in_its_words(problem: Problem) -> Problem {
    let word = |word: &str| {
        let field = word.trim_end_matches([':', ',', ';']);
        format!("{}{}", named(field), &word[field.len()..])
    };
    let worded = |text: &str| text.split(' ').map(word).collect::<Vec<_>>().join(" ");
    let detail = worded(&problem.detail);
    let mut fields: Vec<Fault> =
        problem.fields.iter().map(|(field, what)| (named(field).to_owned(), worded(what))).collect();
    if fields.is_empty() {
        // Texts such as `nodes is 5000, the limit is 4096; retries is ...`.
        let field = |clause: &&str| is_submitted(clause.split([' ', '[']).next().unwrap_or_default());
        let fault = |clause: &str| {
            let (field, what) = clause.split_once(' ').unwrap_or((clause, ""));
            (field.to_owned(), what.to_owned())
        };
        fields = detail.split("; ").filter(field).map(fault).collect();
    }
    Problem { detail, fields, ..problem }
}

#[cfg(test)]
mod tests {
    use proto::error;
    use serde_json::json;

    use super::*;
    use crate::document::DOCUMENT;

    fn spec(job: Value) -> Result<v1::JobSpec, Problem> {
        serde_json::from_value::<Submission>(job).expect("it fits").into_spec()
    }

    #[test]
    fn a_submission_has_the_fields_of_the_document() {
        let wanted = DOCUMENT["components"]["schemas"]["Submission"]["properties"].as_object().expect("properties");
        let shown = format!("{:?}", Submission::default());
        for name in wanted.keys() {
            assert!(shown.contains(&format!(" {name}: ")), "{name} is not read");
        }
        assert_eq!(shown.matches(": ").count(), wanted.len(), "{shown}");
    }

    #[test]
    fn gpus_are_shared_by_the_processes() {
        let shape =
            |job| spec(job).map(|spec| spec.shape.unwrap_or_default()).map_err(|problem| problem.fields[0].0.clone());
        let open = shape(json!({ "command": ["a"], "gpus": 8, "ranks_per_node": 4 })).expect("it fits");
        assert_eq!((open.nodes, open.ranks_per_node, open.gpus_per_rank), (0, 4, 2));
        let each = shape(json!({ "gpus_per_node": 8, "ranks_per_node": 4 })).expect("it fits");
        assert_eq!((each.nodes, each.gpus_per_rank), (1, 2));
        assert_eq!(shape(json!({ "gpus_per_node": 8, "gpus_per_rank": 1 })).expect_err("refused"), "gpus_per_node");
        for wrong in [
            json!({ "gpus": 8, "gpus_per_node": 8 }),
            json!({ "gpus": 8, "nodes": 2 }),
            json!({ "gpus": 3, "ranks_per_node": 2 }),
        ] {
            assert_eq!(shape(wrong).expect_err("it is refused"), "gpus");
        }
    }

    #[test]
    fn what_is_left_out_is_as_in_ares_submit() {
        let plain = spec(json!({ "command": ["true"] })).expect("it fits");
        assert_eq!((plain.retry.map(|retry| retry.max), plain.kill_grace_ms), (Some(3), 30_000));
        let body = plain.body.expect("a body");
        assert!(body.attached.is_none() && !body.no_rank_variables && !body.gpu_indexes);
        assert_eq!(
            spec(json!({ "command": ["true"], "lease_ttl_ms": 40_000 })).expect("it fits").kill_grace_ms,
            10_000
        );
        let timed =
            spec(json!({ "begin": "2027-01-15T08:00:00Z", "array": [[0, 9]], "array_limit": 2 })).expect("it fits");
        assert_eq!((timed.begin_unix_ms, timed.array.expect("an array").throttle), (1_800_000_000_000, 2));
    }

    #[test]
    fn a_refusal_names_the_fields_of_the_submission() {
        let told = |status: tonic::Status| in_its_words(status.into());
        let by_api = told(error::invalid_fields(&[("shape.nodes".into(), "5000 is above the limit of 4096".into())]));
        assert_eq!(by_api.detail, "nodes: 5000 is above the limit of 4096");
        assert_eq!(by_api.fields, [("nodes".to_owned(), "5000 is above the limit of 4096".to_owned())]);
        let by_state = told(error::refusal(
            reason::INVALID_SPEC,
            "argv has 5002 entries, the limit is 4096; retry.max is 2000, the limit is 1000",
        ));
        let fields: Vec<&str> = by_state.fields.iter().map(|(field, _)| field.as_str()).collect();
        assert_eq!(fields, ["command", "retries"], "{by_state:?}");
        let other = told(error::refusal(reason::QUOTA_PENDING, "tenant \"lab\" has 9 jobs that wait, its limit is 9"));
        assert_eq!(other.fields, [("tenant".to_owned(), "\"lab\" has 9 jobs that wait, its limit is 9".to_owned())]);
    }
}
