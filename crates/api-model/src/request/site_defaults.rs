//! The job options that a site can set defaults for, and how each is merged into a submission.
//!
//! A default fills a field that is empty or has its built-in default, unless the submission lists the key in
//! `explicit_options`. So it also reaches the jobs of programs that list none.

use std::collections::HashMap;

use proto::v1;

use super::defaults::{RETRIES, RETRY_INITIAL_MS, RETRY_MAX_MS, RETRY_MULTIPLIER, kill_grace_ms};

const MULTIPLIER_MILLI: u32 = (RETRY_MULTIPLIER * 1_000.0) as u32;

pub struct Key {
    /// As in `ares.toml`.
    pub name: &'static str,
    /// The fields of `JobRequest` that override it, by their names in Rust and in JSON.
    overridden_by: &'static [&'static str],
    suits: fn(&Parts) -> bool,
    merge: fn(&mut Parts, &Parts),
}

impl Key {
    const fn new(
        name: &'static str,
        overridden_by: &'static [&'static str],
        suits: fn(&Parts) -> bool,
        merge: fn(&mut Parts, &Parts),
    ) -> Self {
        Self { name, overridden_by, suits, merge }
    }
}

pub(super) const PERSIST: &str = "persist";
const TIME_LIMIT: &str = "time-limit";
const GPU_TYPE: &str = "gpu-type";
const GPU_MODEL_FIELDS: &[&str] = &["gpu_type", "gpu_types", "min_gpu_mem", "min_gpu_mem_mib"];
const SIZE_FIELDS: &[&str] =
    &["gpus", "nodes", "gpus_per_node", "gpus_per_rank", "gpu_share", "gpu_mem", "gpu_mem_mib"];

/// In the order in which they are merged: a key's condition may depend on earlier keys.
#[rustfmt::skip]
pub const KEYS: &[Key] = &[
    Key::new("gpus", SIZE_FIELDS, has_no_size, merge_gpus),
    Key::new(GPU_TYPE, GPU_MODEL_FIELDS, always, merge_gpu_model),
    Key::new("min-gpu-mem", GPU_MODEL_FIELDS, always, merge_gpu_model),
    Key::new("cores", &["cores", "cores_per_rank"], always,
        |job, site| fill(&mut job.shape.cores_per_rank, &site.shape.cores_per_rank)),
    Key::new("mem", &["mem", "mem_mib_per_rank"], always,
        |job, site| fill(&mut job.shape.mem_mib_per_rank, &site.shape.mem_mib_per_rank)),
    Key::new("topology", &["topology"], takes_any_node,
        |job, site| fill(&mut job.shape.topology, &site.shape.topology)),
    Key::new("constraint", &["constraint"], takes_any_node,
        |job, site| fill(&mut job.shape.constraint, &site.shape.constraint)),
    Key::new("nice", &["nice"], always, |job, site| fill(&mut job.spec.nice, &site.spec.nice)),
    Key::new(TIME_LIMIT, &["time_limit", "limit_ms"], always,
        |job, site| fill(&mut job.spec.limit_ms, &site.spec.limit_ms)),
    Key::new("kill-grace", &["kill_grace", "kill_grace_ms"], always,
        |job, site| replace(&mut job.spec.kill_grace_ms, &site.spec.kill_grace_ms, &[0, kill_grace_ms(job.spec.lease_ttl_ms)])),
    Key::new("checkpoint-signal", &["checkpoint_signal"], always,
        |job, site| fill(&mut job.spec.checkpoint_signal, &site.spec.checkpoint_signal)),
    Key::new("signal-scope", &["signal_scope"], always,
        |job, site| fill(&mut job.body.signal_scope, &site.body.signal_scope)),
    Key::new(PERSIST, &["persist"], is_batch_job_in_own_directory, merge_persist),
    Key::new("stall-pattern", &["stall_pattern", "stall_file"], always,
        |job, site| fill(&mut job.body.stall_pattern, &site.body.stall_pattern)),
    // `ares run` and the Slurm commands send 0, which stays.
    Key::new("retries", &["retries"], always, |job, site| replace(&mut job.retry.max, &site.retry.max, &[RETRIES])),
    Key::new("retry-max", &["retry_max", "retry_max_ms"], always,
        |job, site| replace(&mut job.retry.max_ms, &site.retry.max_ms, &[0, RETRY_MAX_MS])),
    Key::new("retry-initial", &["retry_initial", "retry_initial_ms"], always,
        |job, site| replace(&mut job.retry.initial_ms, &site.retry.initial_ms, &[0, RETRY_INITIAL_MS])),
    Key::new("retry-multiplier", &["retry_multiplier"], always,
        |job, site| replace(&mut job.retry.mult_milli, &site.retry.mult_milli, &[0, MULTIPLIER_MILLI])),
    Key::new("retry-on", &["retry_on"], always, |job, site| fill(&mut job.retry.on_exit, &site.retry.on_exit)),
    Key::new("gpu-ids", &["gpu_ids"], always, |job, site| fill(&mut job.body.gpu_indexes, &site.body.gpu_indexes)),
    Key::new("env", &[], always, merge_env),
    Key::new("label", &[], always, |job, site| merge(&mut job.spec.labels, &site.spec.labels)),
    Key::new("mount", &["mount", "mounts"], has_image, |job, site| fill(&mut job.body.mounts, &site.body.mounts)),
    Key::new("mail-type", &["mail_type", "mail_types"], always,
        |job, site| fill(&mut job.attached.mail_types, &site.attached.mail_types)),
    Key::new("rank-variables", &["rank_variables", "auto_rank_variables"], always, merge_rank_variables),
    Key::new("signal", &["signal", "warning"], always, merge_warning),
];

/// The `explicit_options` of a request, given a test for whether the user set a field.
pub fn explicit_options(is_set: &dyn Fn(&str) -> bool) -> Vec<String> {
    let overridden = KEYS.iter().filter(|key| key.overridden_by.iter().any(|field| is_set(field)));
    overridden.map(|key| key.name.to_owned()).collect()
}

/// Whether the job does without a persistent directory, which it would have by default.
pub fn is_persist_off(spec: &v1::JobSpec) -> bool {
    names_persist(spec) && spec.body.as_ref().is_some_and(|body| body.persist.is_empty())
}

/// Whether the user has asked for no time limit, as opposed to leaving it open.
pub fn wants_no_time_limit(spec: &v1::JobSpec) -> bool {
    spec.limit_ms == 0 && spec.explicit_options.iter().any(|name| name == TIME_LIMIT)
}

fn names_persist(spec: &v1::JobSpec) -> bool {
    spec.explicit_options.iter().any(|name| name == PERSIST)
}

/// The keys that flags such as `--mem=4G` set.
pub fn keys_in(flags: &[String]) -> Vec<&'static Key> {
    let names = || flags.iter().filter_map(|flag| flag.strip_prefix("--")?.split('=').next());
    // Stored defaults may have `--container-env`.
    KEYS.iter().filter(|key| names().any(|name| name.trim_start_matches("container-") == key.name)).collect()
}

/// Copies the values of `keys` from `site` into `job`, where it has none of its own.
pub fn merged(job: v1::JobSpec, site: v1::JobSpec, keys: &[&Key]) -> v1::JobSpec {
    let (mut job, site) = (Parts::from(job), Parts::from(site));
    for key in keys {
        if (key.suits)(&job) && !job.spec.explicit_options.iter().any(|name| name == key.name) {
            (key.merge)(&mut job, &site);
        }
    }
    let Parts { spec, shape, retry, mut body, attached } = job;
    body.attached = (attached != v1::Attached::default()).then_some(attached);
    v1::JobSpec { shape: Some(shape), retry: Some(retry), body: Some(body), ..spec }
}

/// A spec with its optional messages unwrapped.
struct Parts {
    spec: v1::JobSpec,
    shape: v1::Shape,
    retry: v1::Retry,
    body: v1::Body,
    attached: v1::Attached,
}

impl From<v1::JobSpec> for Parts {
    fn from(mut spec: v1::JobSpec) -> Self {
        let mut body = spec.body.take().unwrap_or_default();
        let (shape, retry) = (spec.shape.take().unwrap_or_default(), spec.retry.take().unwrap_or_default());
        Self { attached: body.attached.take().unwrap_or_default(), spec, shape, retry, body }
    }
}

fn always(_: &Parts) -> bool {
    true
}

/// The Slurm commands always state a size.
fn has_no_size(job: &Parts) -> bool {
    job.shape.gpus_per_rank == 0 && job.shape.nodes <= 1 && job.shape.ranks_per_node <= 1 && !job.attached.slurm
}

fn takes_any_node(job: &Parts) -> bool {
    job.shape.nodelist.is_empty()
        && job.spec.partitions.is_empty()
        && job.spec.reservation.is_empty()
        && job.spec.abroad.is_none()
}

/// Servers and shells resume nothing, and a job that may move to a partner cluster cannot take its files along.
fn is_batch_job_in_own_directory(job: &Parts) -> bool {
    job.body.cwd.is_empty() && job.body.ready.is_empty() && !job.body.terminal && job.spec.abroad.is_none()
}

fn has_image(job: &Parts) -> bool {
    !job.spec.image.is_empty()
}

fn fill<T: Clone + Default + PartialEq>(field: &mut T, value: &T) {
    replace(field, value, &[T::default()]);
}

fn replace<T: Clone + PartialEq>(field: &mut T, value: &T, unset: &[T]) {
    if unset.contains(field) {
        field.clone_from(value);
    }
}

fn merge(own: &mut HashMap<String, String>, site: &HashMap<String, String>) {
    for (name, value) in site {
        own.entry(name.clone()).or_insert_with(|| value.clone());
    }
}

/// Like `--env`, the site's variables override an image's. Its search paths do not, since they are for the nodes' software.
fn merge_env(job: &mut Parts, site: &Parts) {
    if has_image(job) {
        let mut added = site.body.env.clone();
        added.retain(|name, _| !job.body.env.contains_key(name) && !name.ends_with("PATH"));
        merge(&mut job.body.container_env, &site.body.container_env);
        merge(&mut job.body.container_env, &added);
    }
    merge(&mut job.body.env, &site.body.env);
}

fn merge_persist(job: &mut Parts, site: &Parts) {
    fill(&mut job.body.persist, &site.body.persist);
    if job.body.persist.is_empty() && names_persist(&site.spec) {
        job.spec.explicit_options.push(PERSIST.to_owned());
    }
}

fn merge_gpus(job: &mut Parts, site: &Parts) {
    job.shape.nodes = site.shape.nodes;
    job.shape.gpus_per_rank = site.shape.gpus_per_rank;
    job.shape.most_gpus_per_rank = site.shape.most_gpus_per_rank;
    job.shape.gpu_share_milli = site.shape.gpu_share_milli;
    if !job.spec.explicit_options.iter().any(|name| name == GPU_TYPE) {
        merge_gpu_model(job, site);
    }
}

/// Only for a job that takes any GPU. A choice of its own, or its partition's constraint, could contradict the site's.
fn merge_gpu_model(job: &mut Parts, site: &Parts) {
    let own = &job.shape;
    let has_chosen = !own.gpu_types.is_empty() || own.min_gpu_mem_mib > 0 || !own.constraint.is_empty();
    if own.gpus_per_rank > 0 && !has_chosen && takes_any_node(job) {
        job.shape.gpu_types.clone_from(&site.shape.gpu_types);
        job.shape.min_gpu_mem_mib = site.shape.min_gpu_mem_mib;
    }
}

fn merge_rank_variables(job: &mut Parts, site: &Parts) {
    if !job.body.no_rank_variables {
        job.body.no_rank_variables = site.body.no_rank_variables;
        job.body.auto_rank_variables = site.body.auto_rank_variables;
    }
}

fn merge_warning(job: &mut Parts, site: &Parts) {
    let fits = site.body.warning.is_some_and(|warning| warning.before_ms < job.spec.limit_ms);
    if fits && job.body.warning.is_none() {
        (job.body.warning, job.body.batch_signal) = (site.body.warning, site.body.batch_signal);
    }
}

#[cfg(test)]
mod tests {
    use clap::Args;
    use serde_json::{Value, json};

    use super::*;
    use crate::request::JobRequest;

    fn spec(request: &Value) -> v1::JobSpec {
        let spec = serde_json::from_value::<JobRequest>(request.clone()).unwrap().into_spec();
        v1::JobSpec { explicit_options: explicit_options(&|field| request.get(field).is_some()), ..spec }
    }

    #[test]
    fn site_default_keys_and_overrides_are_job_request_fields() {
        let flags = JobRequest::augment_args(clap::Command::new("job"));
        let schema = schemars::schema_for!(JobRequest).to_value();
        for key in KEYS {
            assert!(flags.get_arguments().any(|flag| flag.get_long() == Some(key.name)), "{}", key.name);
            for field in key.overridden_by {
                let is_flag = flags.get_arguments().any(|flag| flag.get_id() == field);
                assert!(is_flag || schema["properties"].get(field).is_some(), "{field}");
            }
        }
    }

    #[test]
    fn an_explicit_value_wins_even_if_it_is_the_built_in_default() {
        let site = spec(&json!({
            "gpus": 2, "gpu_types": ["h100"], "limit_ms": 60_000, "retries": 7, "kill_grace_ms": 9_000, "nice": 5,
            "gpu_ids": "index", "rank_variables": false, "env": { "A": "site" }, "mail_types": ["FAIL"],
        }));
        let keys: Vec<&Key> = KEYS.iter().collect();
        let plain = merged(spec(&json!({})), site.clone(), &keys);
        assert_eq!(plain, v1::JobSpec { explicit_options: Vec::new(), ..site.clone() });
        let own = spec(&json!({
            "gpus": 0, "limit_ms": 0, "retries": 3, "kill_grace_ms": 30_000, "nice": 0,
            "gpu_ids": "uuid", "rank_variables": true, "env": { "A": "" }, "mail_types": [],
        }));
        assert_eq!(merged(own.clone(), site, &keys), own);
    }

    #[test]
    fn a_site_turns_persistence_off_unless_the_job_names_a_directory() {
        let is_off = |job: Value, site: Value| is_persist_off(&merged(spec(&job), spec(&site), &Vec::from_iter(KEYS)));
        assert!(is_off(json!({}), json!({ "persist": "" })));
        assert!(is_off(json!({ "persist": "" }), json!({ "persist": "out" })));
        assert!(!is_off(json!({ "persist": "out" }), json!({ "persist": "" })));
        assert!(!is_off(json!({}), json!({})));
    }

    #[test]
    fn an_image_keeps_its_search_paths_against_the_sites_variables() {
        let site = spec(&json!({ "env": { "HF_HOME": "/hf", "PATH": "/opt/bin", "LD_LIBRARY_PATH": "/opt/lib" } }));
        let job = merged(spec(&json!({ "image": "debian" })), site, &Vec::from_iter(KEYS));
        assert_eq!(Vec::from_iter(job.body.unwrap().container_env.into_keys()), ["HF_HOME"]);
    }
}
