//! A model of `members_read`, which knows only the exported settings and the order of events.

use std::collections::{BTreeMap, BTreeSet};

use statemachine::auth::redaction::Reader;
use statemachine::record::Role;
use statemachine::{JobId, State};

/// A member of some tenants, who owns none and submits nothing.
pub const TEAMMATE: &str = "cy";

#[derive(Default)]
pub struct Model {
    seen: BTreeSet<JobId>,
    /// For each tenant with the setting, the jobs and arrays that were older. A later job may also be moved into it.
    private: BTreeMap<String, BTreeSet<JobId>>,
}

impl Model {
    /// Call it after each command.
    pub fn check(&mut self, state: &State) {
        let mut sharing = state.site().tenants;
        sharing.retain(|tenant| tenant.members_read == Some(true));
        self.private.retain(|name, _| sharing.iter().any(|tenant| tenant.name == *name));
        for tenant in &sharing {
            self.private.entry(tenant.name.clone()).or_insert_with(|| self.seen.clone());
        }
        for (&id, job) in state.jobs.iter() {
            let (job, whole) = (&job.value, job.value.element().map_or(id, |element| element.array));
            self.seen.insert(whole);
            let Some(tenant) = state.tenants.get(&job.tenant) else { continue };
            // A log may lower the default role, which is the teammate's.
            let expected = state.role_of(TEAMMATE) >= Role::User
                && sharing.iter().find(|it| it.name == tenant.name && !tenant.removed).is_some_and(|settings| {
                    let lists = |name: &str| settings.members.iter().flatten().any(|member| member == name);
                    !self.private[&tenant.name].contains(&whole) && lists(TEAMMATE) && lists(state.user_name(job.user))
                });
            let view = |name, role| state.redacted(Some(Reader { name, role }), (id, job), state.body(id), None);
            let seen = view(TEAMMATE, Role::User);
            assert_eq!((!seen.is_partial, seen.is_shared), (expected, expected), "job {id}");
            assert!(seen.body.is_none_or(|body| body.env.is_empty()), "job {id}");
            assert!(view(TEAMMATE, Role::Viewer).is_partial && view("eve", Role::User).is_partial, "job {id}");
        }
    }
}
