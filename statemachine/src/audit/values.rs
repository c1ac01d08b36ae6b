//! Operator settings, named as in `ares policy set` and similar commands. A new object's default values are omitted, so
//! that adding a field in a later release does not change this release's records.

use crate::record::{Priority, Reservation, ReservationPurpose, Tenant};
pub(super) use crate::settings::table::Values;
use crate::settings::table::{Pass, or_none, text_or_none as text};
use crate::settings::{Planning, SetPolicy, SetTenant};
use crate::state::State;
use crate::text::utc;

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
                Some(policy(Planning { lease_ms: state.meta.lease_ms(), ..state.meta.settings.planning.clone() }))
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
            Kind::Policy => policy(Planning::default()),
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

fn policy(mut planning: Planning) -> Values {
    let mut values = Values::new();
    planning.table(&mut SetPolicy::default(), Pass::Audit(&mut values));
    values
}

fn tenant(state: &State, tenant: &Tenant) -> Values {
    let parent = tenant.parent.and_then(|id| state.tenants.get(&id));
    let mut values = vec![("parent", or_none(parent.map(|parent| &parent.name)))];
    tenant.policy.clone().table(state, &mut SetTenant::default(), Pass::Audit(&mut values));
    values
}

fn priority(state: &State, priority: &Priority) -> Values {
    let Priority { value, tenants, preempts, preemptible, across_tenants } = priority;
    let tenants: Vec<&str> = tenants.iter().filter_map(|id| state.listed_tenant_name(*id)).collect();
    vec![
        ("value", value.to_string()),
        ("tenants", text(tenants.join(","))),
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
        ("tenants", text(tenants.join(","))),
        ("users", text(users.join(","))),
        ("reason", text(&window.reason)),
    ]
}
