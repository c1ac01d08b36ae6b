//! Partitions: those that `ares partition` has set, and one with all nodes if none of them can be the default.

use proto::{Client, Error, v1};

use crate::connect::calls::read_mode;
use crate::exit::Failure;

/// The label of a job that names its partition.
pub const LABEL: &str = proto::filter::PARTITION_LABEL;
/// The partition of a site that has set none, or only restricted ones.
pub const MAIN: &str = proto::filter::MAIN_PARTITION;

/// `with_nodes`: with the names of their nodes.
pub async fn all(client: &Client, with_nodes: bool) -> Result<Vec<v1::Partition>, Error> {
    let request = v1::ListPartitionsRequest { read: read_mode(false), nodes: with_nodes };
    Ok(with_main(client.list_partitions(request).await?.partitions))
}

/// Restricting some nodes to one tenant must not leave the other tenants without a partition.
fn with_main(mut set: Vec<v1::Partition>) -> Vec<v1::Partition> {
    if default_of(&set).is_none() {
        set.push(v1::Partition { name: MAIN.to_owned(), is_default: true, ..Default::default() });
    }
    set
}

/// The partition that is marked as the default, else the first that all tenants may use, else the site's own `main`.
fn default_of(all: &[v1::Partition]) -> Option<&v1::Partition> {
    let marked = all.iter().find(|partition| partition.is_default);
    let open = all.iter().find(|partition| partition.tenants.is_empty());
    marked.or(open).or_else(|| all.iter().find(|partition| partition.name == MAIN))
}

pub fn has(partition: &v1::Partition, node: &str) -> bool {
    partition.constraint.is_empty() || partition.nodes.iter().any(|name| name == node)
}

/// The partitions that a job names, or the default one.
pub fn chosen<'a>(all: &'a [v1::Partition], named: &[String]) -> Result<Vec<&'a v1::Partition>, Failure> {
    if named.is_empty() {
        return Ok(default_of(all).into_iter().collect());
    }
    let one = |name: &String| {
        let found = all.iter().find(|partition| partition.name == *name);
        let known = || all.iter().map(|partition| partition.name.as_str()).collect::<Vec<_>>().join(", ");
        found.ok_or_else(|| Failure::usage(format!("invalid partition specified: {name}; the cluster has {}", known())))
    };
    named.iter().map(one).collect()
}

/// Whether the node's labels are as `ssd&rack!=r1|big` says.
pub fn meets_constraint(node: &v1::Node, constraint: &str) -> bool {
    let is = |key: &str, value: &str| node.labels.get(key.trim()).is_some_and(|its| its == value.trim());
    let holds = |term: &str| match (term.split_once("!="), term.split_once('=')) {
        (Some((key, value)), _) => !is(key, value),
        (None, Some((key, value))) => is(key, value),
        (None, None) => node.labels.contains_key(term.trim()),
    };
    constraint.split('|').any(|terms| terms.split('&').all(holds))
}

/// A job's own constraint and time limit in ms (0 = none) within these partitions. A long grace period counts
/// against their maximum.
pub fn bounded(
    chosen: &[&v1::Partition],
    constraint: &str,
    limit_ms: u64,
    grace_ms: u64,
) -> Result<(String, u64), Failure> {
    let most = |limit: fn(&v1::Partition) -> u64| chosen.iter().map(|partition| limit(partition)).max().unwrap_or(0);
    let is_bounded = chosen.iter().all(|partition| partition.max_limit_ms > 0);
    let max_ms = if is_bounded { most(|partition| partition.max_limit_ms) } else { 0 };
    let allowed_ms = max_ms.saturating_sub(vocabulary::grace::counted_ms(grace_ms));
    let limit_ms = match (limit_ms, most(|partition| partition.default_limit_ms)) {
        (0, 0) => allowed_ms,
        (0, default_ms) if max_ms > 0 => default_ms.min(allowed_ms),
        (0, default_ms) => default_ms,
        (limit_ms, _) => limit_ms,
    };
    if max_ms > 0 && limit_ms > max_ms {
        return Err(Failure::usage("Requested time limit is invalid (missing or exceeds some limit)"));
    }
    if max_ms > 0 && limit_ms.max(1) > allowed_ms {
        return Err(Failure::usage(
            "Requested time limit is invalid (with the kill grace, it exceeds the partition's limit)",
        ));
    }
    Ok((within(chosen, constraint), limit_ms))
}

/// The nodes of any of the partitions that meet the job's own constraint, too.
fn within(chosen: &[&v1::Partition], own: &str) -> String {
    if chosen.is_empty() || chosen.iter().any(|partition| partition.constraint.is_empty()) {
        return own.to_owned();
    }
    let both = |theirs: &str| -> Vec<String> {
        let one = |own: &str| if own.trim().is_empty() { theirs.to_owned() } else { format!("{theirs}&{own}") };
        own.split('|').map(one).collect()
    };
    chosen.iter().flat_map(|partition| partition.constraint.split('|')).flat_map(both).collect::<Vec<_>>().join("|")
}

/// The job's own part of the constraint that it got within these partitions; `None` if they have changed since.
fn own_part(chosen: &[&v1::Partition], whole: &str) -> Option<String> {
    let theirs = within(chosen, "");
    if theirs.is_empty() {
        return Some(whole.to_owned());
    }
    let first = theirs.split('|').next()?;
    let alternatives = whole.split('|').take(whole.split('|').count() / theirs.split('|').count());
    let own: Option<Vec<&str>> =
        alternatives.map(|one| Some(one.strip_prefix(first)?.trim_start_matches('&'))).collect();
    Some(own?.join("|")).filter(|own| within(chosen, own) == whole)
}

/// Changes a pending job's partitions, or its constraint within them. An empty `named` keeps the partitions.
pub fn moved(
    all: &[v1::Partition],
    job: &v1::JobSpec,
    named: &[String],
    request: &mut v1::UpdateJobRequest,
) -> Result<(), Failure> {
    let label = job.labels.get(LABEL);
    let is_slurms = job.body.as_ref().and_then(|body| body.attached.as_ref()).is_some_and(|attached| attached.slurm);
    let former = label.map(String::as_str).or(is_slurms.then_some(MAIN));
    let former: Option<Vec<&v1::Partition>> =
        former.iter().flat_map(|names| names.split(',')).map(|name| all.iter().find(|it| it.name == name)).collect();
    let whole = job.shape.as_ref().map_or("", |shape| shape.constraint.as_str());
    let needs = request.needs.get_or_insert_default();
    let own = needs.constraint.clone().or_else(|| own_part(former.as_ref()?, whole));
    let Some(own) = own.or_else(|| (label.is_none() || whole.is_empty()).then(|| whole.to_owned())) else {
        let what = format!("the job's partition has changed since it got the constraint {whole:?}");
        return Err(Failure::usage(format!("{what}: also specify the job's own constraint, which may be empty")));
    };
    if named.is_empty() {
        needs.constraint = Some(within(&former.unwrap_or_default(), &own));
        return Ok(());
    }
    let limit_ms = request.limit_ms.unwrap_or(job.limit_ms.saturating_add_signed(request.limit_change_ms));
    let (constraint, bounded_ms) = bounded(&chosen(all, named)?, &own, limit_ms, job.kill_grace_ms)?;
    needs.constraint = Some(constraint);
    needs.labels.insert(LABEL.to_owned(), Some(named.join(",")).filter(|names| names != MAIN).unwrap_or_default());
    if bounded_ms != limit_ms {
        request.limit_ms = Some(bounded_ms);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site() -> Vec<v1::Partition> {
        let partition = |name: &str, constraint: &str, default_limit_ms, max_limit_ms| v1::Partition {
            name: name.into(),
            constraint: constraint.into(),
            default_limit_ms,
            max_limit_ms,
            is_default: name == "gpu",
            ..Default::default()
        };
        vec![partition("debug", "rack=r1", 0, 600_000), partition("gpu", "gpu|fast", 60_000, 0)]
    }

    fn effective_bounds(named: &[&str], limit_ms: u64, own: &str) -> Result<(String, u64), String> {
        let (all, named) = (site(), named.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
        let done = chosen(&all, &named).and_then(|chosen| bounded(&chosen, own, limit_ms, 0));
        done.map_err(|failure| failure.message)
    }

    #[test]
    fn a_long_grace_period_counts_against_the_partition_time_limit() {
        let all = site();
        for (limit, grace, expected) in [(10, 5, Some(10)), (10, 6, None), (0, 8, Some(7)), (0, 15, None)] {
            let result = bounded(&[&all[0]], "", limit * 60_000, grace * 60_000);
            assert_eq!(result.ok().map(|(_, ms)| ms / 60_000), expected, "{limit} min, {grace} min of grace");
        }
    }

    #[test]
    fn a_jobs_own_constraint_is_recovered_after_merging_with_partitions() {
        let all = site();
        for chosen in [vec![], vec![&all[0]], vec![&all[1]], vec![&all[0], &all[1]]] {
            for own in ["", "ssd", "gpu", "ssd&fast|rack=r2"] {
                assert_eq!(own_part(&chosen, &within(&chosen, own)).as_deref(), Some(own));
            }
        }
        assert_eq!(own_part(&[&all[0]], "rack=r10&ssd"), None);
    }

    #[test]
    fn partitions_set_a_jobs_constraint_and_time_limit() {
        let job = |constraint: &str, limit_ms| Ok((constraint.to_owned(), limit_ms));
        assert_eq!(effective_bounds(&[], 0, ""), job("gpu|fast", 60_000));
        assert_eq!(effective_bounds(&["gpu"], 5, "ssd|rack=r2"), job("gpu&ssd|gpu&rack=r2|fast&ssd|fast&rack=r2", 5));
        assert_eq!(effective_bounds(&["debug"], 0, ""), job("rack=r1", 600_000), "the longest one is the default");
        assert_eq!(effective_bounds(&["debug", "gpu"], 700_000, ""), job("rack=r1|gpu|fast", 700_000));
        assert!(
            effective_bounds(&["debug"], 700_000, "").is_err_and(|message| message.contains("time limit is invalid"))
        );
        assert_eq!(
            effective_bounds(&["x"], 0, ""),
            Err("invalid partition specified: x; the cluster has debug, gpu".to_owned())
        );
    }

    #[test]
    fn a_restricted_partition_is_the_default_only_if_it_is_marked() {
        let open = |name: &str| v1::Partition { name: name.into(), ..Default::default() };
        let closed = |name: &str| v1::Partition { tenants: vec!["vision".into()], ..open(name) };
        for (set, default, count) in [
            (vec![], MAIN, 1),
            (vec![open("a"), open("b")], "a", 2),
            (vec![closed("a")], MAIN, 2),
            (vec![closed("a"), open("b")], "b", 2),
            (vec![open("a"), v1::Partition { is_default: true, ..closed("b") }], "b", 2),
            (vec![closed("a"), closed(MAIN)], MAIN, 2),
        ] {
            let all = with_main(set);
            let found = chosen(&all, &[]).expect("a default");
            assert_eq!((found[0].name.as_str(), all.len()), (default, count), "{all:?}");
        }
    }
}
