//! SetPartition: defines or removes a named set of nodes.
//!
//! SetPartition refuses INVALID_SPEC, LIMIT, TENANT_UNKNOWN and NOT_FOUND (there is no such partition to remove). It
//! changes no key. A job keeps the time limit with which it was submitted, but the partition's nodes and tenants apply to
//! existing jobs too.

use crate::apply::cluster::tenant;
use crate::apply::interning::broken_name_rule;
use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply};
use crate::record::{Attribute, Partition};
use crate::state::State;

const MAX_PARTITIONS: usize = 64;

pub(crate) fn set(state: &mut State, name: &str, partition: Option<&Partition>) -> Result<Reply, Rejection> {
    if partition.is_none() {
        state.check_unnamed_by_rules(Attribute::Partition, name)?;
    }
    let was_restricted = state.has_restricted_partitions();
    store(state, name, partition)?;
    if state.meta.level >= 7 || was_restricted || state.has_restricted_partitions() {
        state.refresh_partition_access();
    }
    DONE
}

/// Like `set`, for a caller that changes several partitions and then refreshes the jobs once.
pub(crate) fn store(state: &mut State, name: &str, partition: Option<&Partition>) -> Result<Reply, Rejection> {
    tenant::find_all(state, partition.map_or(&[], |partition| &partition.tenants))?;
    tenant::check_owners(state, partition.map_or(&[], |partition| &partition.owners))?;
    let broken_rule = broken_name_rule(state, name);
    let partitions = &mut state.meta.partitions;
    let refuse = |code, detail: String| Err(Rejection::new(code, detail));
    let Some(partition) = partition else {
        return match partitions.remove(name) {
            Some(_) => DONE,
            None => refuse(Code::NotFound, format!("there is no partition {:?}", crate::text::clip(name))),
        };
    };
    if let Some(rule) = broken_rule {
        return refuse(Code::InvalidSpec, format!("a partition's name must be {rule}"));
    }
    if partition.max_limit_ms > 0 && partition.default_limit_ms > partition.max_limit_ms {
        return refuse(Code::InvalidSpec, "default_limit_ms is above max_limit_ms".into());
    }
    if !partitions.contains_key(name) && partitions.len() >= MAX_PARTITIONS {
        return refuse(Code::Limit, format!("there are {MAX_PARTITIONS} partitions, the limit"));
    }
    if partition.is_default {
        partitions.values_mut().for_each(|other| other.is_default = false);
    }
    partitions.insert(name.to_owned(), partition.clone());
    DONE
}
