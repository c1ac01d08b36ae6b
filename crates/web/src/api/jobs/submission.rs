//! Job submissions over HTTP: the rules that span several fields, and refusals in terms of the request's JSON keys.

use std::sync::LazyLock;

use api_model::request::{Input, Items, JobRequest, child, field_key, is_boolean_word};
use job_runtime::variables::RANK_VARIABLES;
use proto::{reason, v1};
use serde::Deserialize;
use serde_json::Value;

use super::inputs;
use crate::problem::{FieldError, Problem};
use crate::rpc::RpcClient;

/// Converts a request that has passed schema validation. `body_text` is the body as it was sent. Pins are still pending.
pub(crate) async fn job_spec(
    rpc: &RpcClient,
    mut request: JobRequest,
    body_text: &str,
) -> Result<v1::JobSpec, Problem> {
    request.items = verbatim_items(body_text)?;
    validate(&request)?;
    if request.rank_variables.is_none() && request.auto_rank_variables.is_none() && expands_rank_variable(&request) {
        request.auto_rank_variables = Some(false);
    }
    let given = std::mem::take(&mut request.input);
    let mut spec = request.into_spec();
    spec.body.get_or_insert_default().inputs = inputs::resolve(rpc, given, &spec).await?;
    rpc.require_level_of(&spec).await?;
    child::add_parent_input(rpc, &mut spec).await?;
    Ok(spec)
}

/// A job with a single rank has no rank variables by default, and its shell would silently take them for empty.
fn expands_rank_variable(request: &JobRequest) -> bool {
    let mut texts = request.command.iter().chain([&request.script]);
    texts.any(|text| {
        RANK_VARIABLES.iter().any(|name| text.contains(&format!("${name}")) || text.contains(&format!("${{{name}}}")))
    })
}

/// Reads the items from the text, since the validated `Value` has rounded long integers.
fn verbatim_items(body_text: &str) -> Result<Option<Items>, Problem> {
    #[derive(Deserialize)]
    struct Sweep {
        items: Option<Items>,
    }
    let Sweep { items } =
        serde_json::from_str(body_text).map_err(|error| Problem::invalid_field("items", error.to_string()))?;
    Ok(items)
}

fn validate(request: &JobRequest) -> Result<(), Problem> {
    check_gpus(request)?;
    check_array(request)?;
    if request.upload.is_none() && !(request.upload_directory.is_empty() && request.git_commit.is_empty()) {
        return Err(Problem::invalid_field("upload", "required with upload_directory or git_commit"));
    }
    if let Some(word) = request.persist.as_deref().filter(|dir| is_boolean_word(dir)) {
        let what = format!("{word:?}; expected a directory: \".\" for all results, \"\" for none, or \"./{word}\"");
        return Err(Problem::invalid_field("persist", what));
    }
    let directory = &request.chdir;
    if !directory.is_empty() && !directory.starts_with('/') {
        return Err(Problem::invalid_field("directory", format!("{directory:?}; expected an absolute path")));
    }
    if request.parent.is_some() && (request.upload.is_some() || !directory.is_empty()) {
        return Err(Problem::invalid_field("parent", "cannot be combined with directory or upload"));
    }
    check_federation(request)
}

fn check_gpus(request: &JobRequest) -> Result<(), Problem> {
    let JobRequest { nodes, gpus_per_node, gpus_per_rank, .. } = *request;
    let (field, gpus, others, has_others) = match request.total_gpus().map_or(0, |(count, _)| count.least) {
        0 => ("gpus_per_node", gpus_per_node, "gpus_per_rank", false),
        gpus => ("gpus", gpus, "nodes, gpus_per_node or gpus_per_rank", nodes > 0 || gpus_per_node > 0),
    };
    let shares = [("gpu_share", request.gpu_share.is_some()), ("gpu_mem_mib", request.gpu_mem != Input::Value(0))];
    if let Some((share, _)) = shares.into_iter().find(|(_, is_set)| *is_set && (gpus > 0 || gpus_per_rank > 1)) {
        return Err(Problem::invalid_field(share, "a share of a GPU cannot be combined with a GPU count"));
    }
    if gpus > 0 && (has_others || gpus_per_rank > 0) {
        return Err(Problem::invalid_field(field, format!("{gpus} cannot be combined with {others}")));
    }
    let ranks = request.ranks_per_node.max(1);
    if !gpus.is_multiple_of(ranks) {
        return Err(Problem::invalid_field(field, format!("{gpus}; expected a multiple of ranks_per_node, {ranks}")));
    }
    Ok(())
}

fn check_array(request: &JobRequest) -> Result<(), Problem> {
    let highest = match &request.array {
        Some(Input::Value(ranges)) => ranges.iter().map(|[_, last]| *last).max(),
        _ => None,
    };
    match (request.items.as_ref().and_then(Items::last_index), highest) {
        (Some(last), Some(index)) if index > last => Err(Problem::invalid_field(
            "array",
            format!("index {index} is out of range; the last index of items is {last}"),
        )),
        (None, None) if request.array_limit > 0 => {
            Err(Problem::invalid_field("array_limit", format!("{} requires array or items", request.array_limit)))
        }
        _ => Ok(()),
    }
}

fn check_federation(request: &JobRequest) -> Result<(), Problem> {
    if request.anywhere && request.names_clusters() {
        return Err(Problem::invalid_field("anywhere", "cannot be combined with clusters or region"));
    }
    let conditions = [
        ("max_price", request.max_price.is_some()),
        ("data_mib", !request.data.is_empty()),
        ("return_after_ms", request.return_after != Input::Value(0)),
    ];
    match conditions.into_iter().find(|(_, is_set)| *is_set && !request.is_federated()) {
        Some((field, _)) => Err(Problem::invalid_field(field, "requires anywhere, clusters or region")),
        None => Ok(()),
    }
}

/// Rewrites the cluster's refusal in terms of the fields in `body`.
pub(crate) fn as_sent(problem: Problem, body: &Value) -> Problem {
    let problem = with_text_fields(with_request_keys(problem), body);
    // With several ranks, the cluster's number differs from the one sent.
    let has_one_rank = body["ranks_per_node"].as_u64().is_none_or(|ranks| ranks <= 1);
    let gpus = ["gpus", "gpus_per_node"].into_iter().find(|field| body.get(field).is_some() && has_one_rank);
    let is_of_class = problem.reason == reason::PRIORITY_UNKNOWN.name;
    let sent = |text: &String| match gpus {
        _ if is_of_class && text.starts_with("priority") => text.replacen("priority", "priority_class", 1),
        Some(gpus) => text.replace("gpus_per_rank", gpus),
        None => text.clone(),
    };
    let fields = problem.fields.iter().map(|(field, what)| (sent(field), sent(what))).collect();
    Problem { detail: sent(&problem.detail), fields, ..problem }
}

/// Names the fields at fault. The cluster validates a job's strings together, and its labels one by one.
fn with_text_fields(mut problem: Problem, body: &Value) -> Problem {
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

/// The cluster's refusal of a submission, in the names of its fields.
fn with_request_keys(problem: Problem) -> Problem {
    let word = |word: &str| {
        let field = word.trim_end_matches([':', ',', ';']);
        format!("{}{}", field_key(field), &word[field.len()..])
    };
    let worded = |text: &str| text.split(' ').map(word).collect::<Vec<_>>().join(" ");
    let detail = worded(&problem.detail);
    let mut fields: Vec<FieldError> =
        problem.fields.iter().map(|(field, what)| (field_key(field).to_owned(), worded(what))).collect();
    if fields.is_empty() {
        // Texts such as `nodes is 5000, the limit is 4096; retries is ...`.
        let field = |clause: &&str| is_request_field(clause.split([' ', '[']).next().unwrap_or_default());
        let fault = |clause: &str| {
            let (field, what) = clause.split_once(' ').unwrap_or((clause, ""));
            (field.to_owned(), what.to_owned())
        };
        fields = detail.split("; ").filter(field).map(fault).collect();
    }
    Problem { detail, fields, ..problem }
}

pub(crate) fn is_request_field(name: &str) -> bool {
    static SCHEMA: LazyLock<Value> = LazyLock::new(|| schemars::schema_for!(JobRequest).into());
    SCHEMA["properties"].get(name).is_some()
}

#[cfg(test)]
mod tests {
    use proto::error;
    use serde_json::json;

    use super::*;

    fn spec(job: Value) -> Result<v1::JobSpec, Problem> {
        let request: JobRequest = serde_json::from_value(job).expect("it fits");
        validate(&request).map(|()| request.into_spec())
    }

    #[test]
    fn a_boolean_in_quotes_is_no_persistent_directory() {
        for word in ["true", "false", "True"] {
            assert_eq!(spec(json!({ "persist": word })).expect_err(word).fields[0].0, "persist");
        }
        assert!(spec(json!({ "persist": "./true" })).is_ok());
    }

    #[test]
    fn gpus_are_divided_among_the_ranks() {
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
    fn omitted_fields_default_as_in_ares_submit() {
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
    fn submission_errors_use_the_json_field_names() {
        let translate = |status: tonic::Status| with_request_keys(status.into());
        let by_api =
            translate(error::invalid_fields(&[("shape.nodes".into(), "5000 is above the limit of 4096".into())]));
        assert_eq!(by_api.detail, "nodes: 5000 is above the limit of 4096");
        assert_eq!(by_api.fields, [("nodes".to_owned(), "5000 is above the limit of 4096".to_owned())]);
        let by_state = translate(error::refusal(
            reason::INVALID_SPEC,
            "argv has 5002 entries, the limit is 4096; retry.max is 2000, the limit is 1000",
        ));
        let fields: Vec<&str> = by_state.fields.iter().map(|(field, _)| field.as_str()).collect();
        assert_eq!(fields, ["command", "retries"], "{by_state:?}");
        let other =
            translate(error::refusal(reason::QUOTA_PENDING, "tenant \"lab\" has 9 jobs that wait, its limit is 9"));
        assert_eq!(other.fields, [("tenant".to_owned(), "\"lab\" has 9 jobs that wait, its limit is 9".to_owned())]);
    }

    #[test]
    fn a_gpu_share_replaces_the_gpu_count() {
        let shape = |job| spec(job).expect("valid").shape.expect("a shape");
        let (fraction, memory) = (shape(json!({ "gpu_share": 0.25 })), shape(json!({ "gpu_mem_mib": 10_240 })));
        assert_eq!((fraction.gpus_per_rank, fraction.gpu_share_milli), (1, 250));
        assert_eq!((memory.gpus_per_rank, memory.gpu_share_mib), (1, 10_240));
        assert!(spec(json!({ "gpu_share": 0.25, "gpus": 2 })).is_err());
    }
}
