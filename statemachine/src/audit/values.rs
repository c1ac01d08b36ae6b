//! Operator settings, named as in `ares policy set` and similar commands. A new object's default values are omitted, so
//! that adding a field in a later release does not change this release's records.

use std::collections::BTreeMap;
use std::fmt::Display;

use crate::id::GpuTypeId;
use crate::record::{Ceiling, IdlePolicy, Policy, Priority, Reservation, ReservationPurpose, Tenant};
use crate::settings::Planning;
use crate::state::State;
use crate::text::{span, utc};

pub(super) type Values = Vec<(&'static str, String)>;

#[derive(Clone, Copy)]
pub(super) enum Kind {
    Policy,
    Tenant,
    Priority,
    Reservation,
    /// With the names of its nodes, since a change may keep their number.
    ChangedReservation,
}

impl Kind {
    pub fn subject(self, name: &str) -> String {
        match self {
            Kind::Policy => "policy".to_owned(),
            Kind::Tenant => format!("tenant {name}"),
            Kind::Priority => format!("priority {name}"),
            Kind::Reservation | Kind::ChangedReservation => format!("reservation {name}"),
        }
    }

    /// `None` if the object does not exist.
    pub fn values(self, state: &State, name: &str) -> Option<Values> {
        match self {
            Kind::Policy => {
                Some(policy(&Planning { lease_ms: state.meta.lease_ms(), ..state.meta.settings.planning.clone() }))
            }
            Kind::Tenant => {
                let id = state.index.tenant_by_name.get(name)?;
                state.tenants.get(id).map(|found| tenant(state, found))
            }
            Kind::Priority => state.priorities.get(&name.to_owned()).map(|found| priority(state, found)),
            Kind::Reservation => state.reservation(name).map(|(_, found)| reservation(state, found)),
            Kind::ChangedReservation => state.reservation(name).map(|(_, found)| {
                let names: Vec<&str> = found.nodes.iter().map(|id| state.node_name(*id)).collect();
                [reservation(state, found), vec![("nodes", crate::text::clip(&names.join(",")))]].concat()
            }),
        }
    }

    /// The default values of a new object.
    fn defaults(self, state: &State) -> Values {
        match self {
            Kind::Policy => policy(&Planning::default()),
            Kind::Tenant => tenant(state, &Tenant::default()),
            Kind::Priority => priority(state, &Priority::default()),
            Kind::Reservation | Kind::ChangedReservation => {
                ["tenants", "users", "reason"].map(|name| (name, or_none(None::<&str>))).into()
            }
        }
    }

    /// The difference to the values before, as `order fair -> fifo`; `None` if there is none.
    pub fn describe_change(self, before: Option<Values>, after: &State, name: &str) -> Option<String> {
        let now = self.values(after, name);
        let (changed, begin): (Vec<String>, &str) = match (before, now) {
            (None, None) => return None,
            (Some(_), None) => return Some("removed".to_owned()),
            (None, Some(now)) => {
                let defaults = self.defaults(after);
                let set = now.iter().filter(|value| !defaults.contains(value));
                (set.map(|(name, value)| format!("{name} {value}")).collect(), "created")
            }
            (Some(before), Some(now)) => {
                let pairs = before.iter().zip(&now).filter(|(old, new)| old != new);
                (pairs.map(|((name, old), (_, new))| format!("{name} {old} -> {new}")).collect(), "")
            }
        };
        match (changed.join(", "), begin) {
            (changed, "") => (!changed.is_empty()).then_some(changed),
            (changed, begin) if changed.is_empty() => Some(begin.to_owned()),
            (changed, begin) => Some(format!("{begin} with {changed}")),
        }
    }
}

fn or_none(value: Option<impl Display>) -> String {
    value.map_or_else(|| "none".to_owned(), |value| value.to_string())
}

fn text(value: &str) -> String {
    or_none((!value.is_empty()).then_some(value))
}

fn idle_policy(policy: &IdlePolicy) -> String {
    let IdlePolicy { mode, window_ms, grace_ms, threshold_pct, exempt_classes } = policy;
    let fields = [
        mode.map(|mode| mode.name().to_owned()),
        window_ms.map(|ms| format!("window {}", span(ms))),
        grace_ms.map(|ms| format!("grace {}", span(ms))),
        threshold_pct.map(|pct| format!("threshold {pct}%")),
        exempt_classes.as_ref().map(|classes| format!("exempt {}", text(&classes.join(",")))),
    ];
    text(&fields.into_iter().flatten().collect::<Vec<_>>().join(" "))
}

fn policy(planning: &Planning) -> Values {
    let Planning {
        order,
        reservations,
        aged_after_ms,
        min_run_ms,
        preemptions,
        claim_ms,
        preempt_grace_ms,
        turn_gpu_ms,
        turn_run_ms,
        turn_wait_ms,
        idle,
        default_class,
        max_priority,
        lease_ms,
        stall,
        trace_collector,
        uploads,
        checkpoints,
        gpu_sharing,
        keep_files_ms: _,
        agents_keep_ms: _,
    } = planning;
    vec![
        ("order", order.name().to_owned()),
        ("reservations", reservations.to_string()),
        ("aged-after", span(*aged_after_ms)),
        ("min-run", span(*min_run_ms)),
        ("preemptions", preemptions.to_string()),
        ("claim", span(*claim_ms)),
        ("preempt-grace", span(*preempt_grace_ms)),
        ("turn-gpu-time", span(*turn_gpu_ms)),
        ("turn-run", span(*turn_run_ms)),
        ("idle", idle_policy(idle)),
        ("turn-wait", span(*turn_wait_ms)),
        ("default-priority-class", text(default_class)),
        ("max-priority", or_none(*max_priority)),
        ("stall-timeout", span(stall.limits.timeout_ms)),
        ("stall-startup", span(stall.limits.startup_ms)),
        (
            "lease",
            if *lease_ms == crate::settings::UNLIMITED_LEASE_TTL_MS { "unlimited".to_owned() } else { span(*lease_ms) },
        ),
        ("trace-collector", text(trace_collector)),
        ("upload-size", format!("{}MiB", uploads.max_mib)),
        ("upload-files", uploads.max_files.to_string()),
        ("upload-quota", format!("{}MiB", uploads.quota_mib)),
        ("upload-keep", span(uploads.keep_ms)),
        ("checkpoint-size", format!("{}MiB", checkpoints.max_mib)),
        ("checkpoint-quota", format!("{}MiB", checkpoints.quota_mib)),
        ("gpu-sharing", gpu_sharing.name().to_owned()),
        ("keep-files", span(planning.files_keep_ms())),
    ]
}

fn tenant(state: &State, tenant: &Tenant) -> Values {
    let by_type = |counts: &BTreeMap<GpuTypeId, u32>| {
        let count = |(id, count): (&GpuTypeId, &u32)| format!("{}:{count}", state.gpu_type_name(*id));
        text(&counts.iter().map(count).collect::<Vec<_>>().join(","))
    };
    let Policy {
        weight,
        guaranteed,
        limit: Ceiling { gpus, by_type: types, cores, mem_mib },
        may_borrow,
        default_limit_ms,
        max_limit_ms,
        max_pending,
        idle,
        max_pending_per_user,
        budget_gpu_ms,
        default_class,
        owners,
        members,
        promise,
        default_for,
        limit_gpus_per_user,
        limit_jobs_per_user,
        direct_members,
        first_shared_job,
    } = &tenant.policy;
    let parent = tenant.parent.and_then(|id| state.tenants.get(&id));
    let mut values = vec![
        ("parent", or_none(parent.map(|parent| &parent.name))),
        ("weight", weight.to_string()),
        ("guarantee", by_type(guaranteed)),
        ("limit-gpus", or_none(*gpus)),
        ("limit-types", by_type(types)),
        ("limit-cores", or_none(*cores)),
        ("limit-mem", or_none(mem_mib.map(|mib| format!("{mib}MiB")))),
        ("may-borrow", may_borrow.to_string()),
        ("default-limit", span(*default_limit_ms)),
        ("max-limit", span(*max_limit_ms)),
        ("idle", idle_policy(idle)),
        ("max-pending", max_pending.to_string()),
        ("max-pending-per-user", or_none(*max_pending_per_user)),
        ("default-priority-class", text(default_class)),
        ("owners", text(&owners.join(","))),
        ("members", text(&members.join(","))),
        ("start-within", or_none((promise.within_ms > 0).then(|| span(promise.within_ms)))),
        ("start-share", or_none((promise.share_ppm > 0).then(|| f64::from(promise.share_ppm) / 10_000.0))),
    ];
    if state.meta.level >= 3 {
        values.push(("budget", or_none(budget_gpu_ms.map(|ms| ms as f64 / 3_600_000.0))));
    }
    if state.meta.level >= 5 {
        values.push(("default-for", text(&default_for.join(","))));
        values.push(("limit-gpus-per-user", or_none(*limit_gpus_per_user)));
        values.push(("limit-jobs-per-user", or_none(*limit_jobs_per_user)));
    }
    if state.meta.level == 6 {
        values.push(("direct-members", direct_members.as_ref().map_or("*".to_owned(), |names| text(&names.join(",")))));
    }
    if state.meta.level >= 6 {
        values.push(("members-read", first_shared_job.is_some().to_string()));
    }
    values
}

fn priority(state: &State, priority: &Priority) -> Values {
    let Priority { value, tenants, preempts, preemptible, across_tenants } = priority;
    let tenants: Vec<&str> = tenants.iter().filter_map(|id| state.listed_tenant_name(*id)).collect();
    vec![
        ("value", value.to_string()),
        ("tenants", text(&tenants.join(","))),
        ("preempts", preempts.to_string()),
        ("preemptible", preemptible.to_string()),
        ("across-tenants", across_tenants.to_string()),
    ]
}

fn reservation(state: &State, window: &Reservation) -> Values {
    let (tenants, users) = match &window.whom {
        ReservationPurpose::Maintenance => (Vec::new(), Vec::new()),
        ReservationPurpose::Jobs { tenants, users } => (
            tenants.iter().filter_map(|id| state.listed_tenant_name(*id)).collect(),
            users.iter().map(|id| state.user_name(*id)).collect(),
        ),
    };
    vec![
        ("machines", window.nodes.len().to_string()),
        ("maintenance", window.is_maintenance().to_string()),
        ("from", utc(window.start_wall_ms)),
        ("to", utc(window.end_wall_ms)),
        ("tenants", text(&tenants.join(","))),
        ("users", text(&users.join(","))),
        ("reason", text(&window.reason)),
    ]
}
