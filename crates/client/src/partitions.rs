//! Partitions: those that `ares partition` has set, and one with all nodes if none of them can be the default.

use proto::partition::MAIN;
use proto::{Client, Error, v1};

use crate::connect::calls::read_mode;
use crate::exit::Failure;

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
pub(crate) fn default_of(all: &[v1::Partition]) -> Option<&v1::Partition> {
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

#[cfg(test)]
mod tests {
    use super::*;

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
