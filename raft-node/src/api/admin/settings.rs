//! Converts operators' settings between gRPC and commands.

use std::collections::BTreeMap;

use proto::v1;
use statemachine::command::{SetPolicy, SetPriority, SetTenant};
use statemachine::record::{GpuSharing, Partition, Tenant};
use statemachine::settings::OrderBy;
use statemachine::{LEVEL, State};
use tonic::Status;
use vocabulary::members::{EVERYONE, has};

use super::idle_policy;
use crate::api::requests::FieldErrors;
use crate::api::uploads;
use crate::files::retention::cluster_keep_ms;
use crate::leader::traces;

/// Defines a module with three functions that copy the listed fields, which have one name and type in the request, the
/// command and the reply. The reply always has a value for those before `optional`.
macro_rules! plain_fields {
    ($module:ident: $Request:ident, $Command:ident, $Reply:ident; $($field:ident),*; optional: $($optional:ident),*) => {
        mod $module {
            use super::{$Command, v1};

            pub fn to_command(from: &v1::$Request) -> $Command {
                $Command { $($field: from.$field,)* $($optional: from.$optional,)* ..Default::default() }
            }

            pub fn to_request(from: &$Command) -> v1::$Request {
                v1::$Request { $($field: from.$field,)* $($optional: from.$optional,)* ..Default::default() }
            }

            pub fn to_reply(from: &$Command) -> v1::$Reply {
                v1::$Reply {
                    $($field: from.$field.unwrap_or_default(),)*
                    $($optional: from.$optional,)*
                    ..Default::default()
                }
            }
        }
    };
}

plain_fields! {
    plain_policy: SetPolicyRequest, SetPolicy, Policy;
    reservations, aged_after_ms, min_run_ms, preemptions, claim_ms, preempt_grace_ms, turn_gpu_ms, turn_run_ms,
    turn_wait_ms, lease_ms, stall_timeout_ms, stall_startup_ms;
    optional: checkpoint_size_mib, checkpoint_quota_mib, keep_files_ms, cpu_job_share_ppm
}

plain_fields! {
    plain_tenant: SetTenantRequest, SetTenant, Tenant;
    weight, may_borrow, default_limit_ms, max_limit_ms, max_pending, max_pending_per_user, forbids_pending,
    forbids_pending_per_user, start_within_ms, start_share_ppm, members_read;
    optional:
}

pub(super) fn set_policy(request: v1::SetPolicyRequest) -> Result<SetPolicy, Status> {
    let plain = plain_policy::to_command(&request);
    Ok(SetPolicy {
        order: request.order.as_deref().map(order_by).transpose()?,
        idle: request.idle.map(idle_policy::from_proto).transpose()?,
        default_class: request.default_priority_class,
        max_priority: request.max_priority.map(|most| (most < i32::MAX).then_some(most)),
        trace_collector: request.trace_collector.as_deref().map(collector).transpose()?,
        uploads: request.uploads.map(uploads::limits_from_proto),
        gpu_sharing: request.gpu_sharing.as_deref().map(gpu_sharing).transpose()?,
        ..plain
    })
}

pub(super) fn policy_to_proto(set: SetPolicy) -> v1::SetPolicyRequest {
    let plain = plain_policy::to_request(&set);
    v1::SetPolicyRequest {
        order: set.order.map(|order| order.name().to_owned()),
        idle: set.idle.as_deref().map(idle_policy::change_to_proto),
        default_priority_class: set.default_class,
        max_priority: set.max_priority.map(|most| most.unwrap_or(i32::MAX)),
        trace_collector: set.trace_collector,
        uploads: set.uploads.map(uploads::limits_to_proto),
        gpu_sharing: set.gpu_sharing.map(|sharing| sharing.name().to_owned()),
        ..plain
    }
}

pub(super) fn policy_reply(state: &State) -> v1::Policy {
    let planning = &state.meta.settings.planning;
    v1::Policy {
        order: planning.order.name().to_owned(),
        idle: Some(idle_policy::to_proto(&[&planning.idle])),
        default_priority_class: planning.default_class.clone(),
        max_priority: planning.max_priority,
        trace_collector: planning.trace_collector.clone(),
        uploads: Some(uploads::limits_to_proto(planning.uploads)),
        gpu_sharing: planning.gpu_sharing.name().to_owned(),
        keep_files_ms: cluster_keep_ms(state),
        ..plain_policy::to_reply(&state.policy_settings())
    }
}

pub(super) fn set_priority(class: v1::Priority, create: bool) -> SetPriority {
    let v1::Priority { name, value, tenants, preempts, preemptible, across_tenants } = class;
    SetPriority { name, create, value, tenants, preempts, preemptible, across_tenants }
}

pub(super) fn set_tenant(request: v1::SetTenantRequest) -> Result<SetTenant, Status> {
    let plain = plain_tenant::to_command(&request);
    let mut fields = FieldErrors::default();
    let counts = |counts: Option<v1::TypeCounts>| {
        counts.map(|counts| counts.counts.into_iter().map(|(slug, n)| (slug.to_ascii_lowercase(), n)).collect())
    };
    let mut narrow = |field: &str, bound: Option<v1::Bound>| {
        bound.map(|bound| {
            bound.value.map(|value| {
                u32::try_from(value).unwrap_or_else(|_| {
                    fields.refuse(field, format!("{value} is above the limit of {}", u32::MAX));
                    0
                })
            })
        })
    };
    let limit_gpus = narrow("limit_gpus", request.limit_gpus);
    let limit_cores = narrow("limit_cores", request.limit_cores);
    let limit_gpus_per_user = narrow("limit_gpus_per_user", request.limit_gpus_per_user);
    let limit_jobs_per_user = narrow("limit_jobs_per_user", request.limit_jobs_per_user);
    fields.done(SetTenant {
        name: request.name,
        create: request.create,
        parent: request.parent,
        guaranteed: counts(request.guaranteed),
        limit_by_type: counts(request.limit_by_type),
        limit_gpus,
        limit_cores,
        limit_mem_mib: request.limit_mem_mib.map(|bound| bound.value),
        budget_gpu_ms: request.budget_gpu_ms.map(|bound| bound.value),
        idle: request.idle.map(idle_policy::from_proto).transpose()?,
        default_class: request.default_priority_class,
        owners: request.owners.map(|owners| owners.names),
        members: request.members.map(|members| members.names),
        default_for: request.default_for.map(|users| users.names),
        limit_gpus_per_user,
        limit_jobs_per_user,
        direct_members: request.direct_members.map(|users| users.list.map(|list| list.names)),
        ..plain
    })
}

pub(super) fn tenant_to_proto(set: SetTenant) -> v1::SetTenantRequest {
    let plain = plain_tenant::to_request(&set);
    let counts = |counts: BTreeMap<String, u32>| v1::TypeCounts { counts: counts.into_iter().collect() };
    let bound = |value: Option<u32>| v1::Bound { value: value.map(u64::from) };
    v1::SetTenantRequest {
        name: set.name,
        create: set.create,
        parent: set.parent,
        guaranteed: set.guaranteed.map(counts),
        limit_by_type: set.limit_by_type.map(counts),
        limit_gpus: set.limit_gpus.map(bound),
        limit_cores: set.limit_cores.map(bound),
        limit_mem_mib: set.limit_mem_mib.map(|value| v1::Bound { value }),
        budget_gpu_ms: set.budget_gpu_ms.map(|value| v1::Bound { value }),
        idle: set.idle.as_deref().map(idle_policy::change_to_proto),
        default_priority_class: set.default_class,
        owners: set.owners.map(|names| v1::Names { names }),
        members: set.members.map(|names| v1::Names { names }),
        default_for: set.default_for.map(|names| v1::Names { names }),
        limit_gpus_per_user: set.limit_gpus_per_user.map(bound),
        limit_jobs_per_user: set.limit_jobs_per_user.map(bound),
        direct_members: set
            .direct_members
            .map(|list| v1::OptionalNames { list: list.map(|names| v1::Names { names }) }),
        ..plain
    }
}

/// The settings in a tenant's reply, without its usage.
pub(super) fn tenant_reply(state: &State, tenant: &Tenant) -> v1::Tenant {
    let set = state.tenant_settings(tenant);
    let plain = plain_tenant::to_reply(&set);
    v1::Tenant {
        name: set.name,
        parent: set.parent.unwrap_or_default(),
        guaranteed: set.guaranteed.into_iter().flatten().collect(),
        limit_by_type: set.limit_by_type.into_iter().flatten().collect(),
        limit_gpus: set.limit_gpus.flatten(),
        limit_cores: set.limit_cores.flatten(),
        limit_mem_mib: set.limit_mem_mib.flatten(),
        idle: Some(idle_policy::to_proto(&state.idle_policies(tenant))),
        max_pending_per_user: state.max_pending_per_user(tenant).unwrap_or(0),
        default_priority_class: set.default_class.unwrap_or_default(),
        owners: set.owners.unwrap_or_default(),
        members: set.members.unwrap_or_default(),
        default_for: set.default_for.unwrap_or_default(),
        limit_gpus_per_user: set.limit_gpus_per_user.flatten(),
        limit_jobs_per_user: set.limit_jobs_per_user.flatten(),
        ..plain
    }
}

/// Below the latest level, `*` would be stored as a user's name, and admit nobody.
pub(super) fn check_wildcard(state: &State, set: &SetTenant) -> Result<(), Status> {
    let has_wildcard = set.members.iter().flatten().any(|name| name.trim_start_matches('+') == EVERYONE);
    if has_wildcard && !state.is_at_latest_level() {
        let detail =
            format!("{EVERYONE} in members needs feature level {LEVEL}; until then, an empty list admits all users");
        return Err(proto::error::refusal(proto::reason::LEVEL_TOO_OLD, detail));
    }
    Ok(())
}

/// A tenant's GPUs are counted by type, so a count for one size of a type would bind nothing.
pub(super) fn check_gpu_sizes(state: &State, set: &SetTenant) -> Result<(), Status> {
    for name in set.guaranteed.iter().chain(&set.limit_by_type).flat_map(|counts| counts.keys()) {
        let (gpu_type, size) = state.type_and_size(name);
        if size.is_some() && state.gpu_type(gpu_type).is_some() {
            let detail = format!(
                "tenant {}: guarantee and limit-types count GPUs by type, so write {gpu_type} for {name}. A cap of a \
                 rule in the site file can limit one size",
                set.name
            );
            return Err(proto::error::refusal(proto::reason::INVALID_SPEC, detail));
        }
    }
    Ok(())
}

pub(super) fn partition(request: &v1::Partition) -> Result<Partition, Status> {
    let mut fields = FieldErrors::default();
    let constraint = request.constraint.parse().map_err(|what: String| fields.refuse("constraint", what));
    fields.done(Partition {
        constraint: constraint.unwrap_or_default(),
        default_limit_ms: request.default_limit_ms,
        max_limit_ms: request.max_limit_ms,
        is_default: request.is_default,
        tenants: if has(&request.tenants, EVERYONE) { Vec::new() } else { request.tenants.clone() },
        owners: request.owners.clone(),
    })
}

fn collector(named: &str) -> Result<String, Status> {
    let url = if named.is_empty() { Ok(String::new()) } else { traces::url_of(named) };
    url.map_err(|what| proto::error::invalid_fields(&[("trace_collector".to_owned(), what)]))
}

fn order_by(name: &str) -> Result<OrderBy, Status> {
    let known = OrderBy::ALL.into_iter().find(|order| order.name() == name);
    known.ok_or_else(|| {
        let names = OrderBy::ALL.map(OrderBy::name).join(" or ");
        proto::error::invalid_fields(&[("order".to_owned(), format!("{name:?}; {names}"))])
    })
}

fn gpu_sharing(name: &str) -> Result<GpuSharing, Status> {
    let mut fields = FieldErrors::default();
    let sharing = GpuSharing::ALL.into_iter().find(|sharing| sharing.name() == name);
    if sharing.is_none() {
        fields.refuse("gpu_sharing", format!("{name:?}; expected anyone, same-user or off"));
    }
    fields.done(sharing.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use proto::Message;
    use statemachine::storage::codec::EncodedCmd;
    use statemachine::{Cmd, Command};

    use super::*;

    /// For each field number, the message in which only that field is set: to 1, or to an empty message or text.
    fn with_one_field<M: Message + Default + PartialEq>() -> impl Iterator<Item = M> {
        let encoded = |tag: u16, value: u8| [(tag & 0x7f) as u8 | 0x80, (tag >> 7) as u8, value];
        let fields = (1..128).flat_map(move |number| [encoded(number << 3, 1), encoded((number << 3) | 2, 0)]);
        fields.filter_map(|bytes| M::decode(&bytes[..]).ok()).filter(|message| *message != M::default())
    }

    /// A leader of the previous release must know each field that `NeedsLevel` does not gate.
    fn assert_stored_by_previous_release(request: &impl std::fmt::Debug, body: Command) {
        let (_, stored) = EncodedCmd::new(&Cmd { request: None, actor: String::new(), body }).needs();
        assert!(stored <= vocabulary::release::FLOOR, "clients must gate {request:?}");
    }

    #[test]
    fn every_new_setting_has_a_gate_in_the_clients() {
        let mut count = 0;
        for request in with_one_field::<v1::SetTenantRequest>() {
            if api_model::request::NeedsLevel::new_field(&request).is_none() {
                let set = set_tenant(request.clone()).unwrap();
                assert_stored_by_previous_release(&request, Command::SetTenant(Box::new(set)));
            }
            count += 1;
        }
        // The conversion refuses an empty word where it expects one of a few.
        for request in with_one_field::<v1::SetPolicyRequest>() {
            let order = request.order.as_ref().map(|_| "fifo".to_owned());
            let gpu_sharing = request.gpu_sharing.as_ref().map(|_| "off".to_owned());
            let request = v1::SetPolicyRequest { order, gpu_sharing, ..request };
            if api_model::request::NeedsLevel::new_field(&request).is_none() {
                let set = set_policy(request.clone()).unwrap();
                assert_stored_by_previous_release(&request, Command::SetPolicy(Box::new(set)));
            }
            count += 1;
        }
        assert!(count >= 44, "only {count} fields were tried");
    }
}
