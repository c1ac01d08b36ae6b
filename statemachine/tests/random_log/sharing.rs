//! A model of `members_read`, which knows only the exported settings and the order of events.

use std::collections::BTreeSet;

use statemachine::auth::redaction::Reader;
use statemachine::record::Role;
use statemachine::{JobId, State};

/// A member of some tenants, who owns none and submits nothing.
pub const TEAMMATE: &str = "cy";

#[derive(Default)]
pub struct Model {
    seen: BTreeSet<JobId>,
    /// The jobs and arrays whose tenant has had the setting ever since their submission.
    shared: BTreeSet<JobId>,
}

impl Model {
    /// Call it after each command.
    pub fn check(&mut self, state: &State) {
        let tenants = state.site().tenants;
        for (&id, job) in state.jobs.iter() {
            let (job, whole) = (&job.value, job.value.element().map_or(id, |element| element.array));
            let tenant = state.tenants.get(&job.tenant).filter(|tenant| !tenant.removed);
            let Some(settings) = tenant.and_then(|tenant| tenants.iter().find(|it| it.name == tenant.name)) else {
                continue;
            };
            let is_new = self.seen.insert(whole);
            if settings.members_read != Some(true) {
                self.shared.remove(&whole);
            } else if is_new {
                self.shared.insert(whole);
            }
            let lists = |name: &str| settings.members.iter().flatten().any(|member| member == name);
            let expected = self.shared.contains(&whole) && lists(TEAMMATE) && lists(state.user_name(job.user));
            let view = |name, role| state.redacted(Some(Reader { name, role }), (id, job), state.body(id), None);
            let seen = view(TEAMMATE, Role::User);
            assert_eq!((!seen.is_partial, seen.is_shared), (expected, expected), "job {id}");
            assert!(seen.body.is_none_or(|body| body.env.is_empty()), "job {id}");
            assert!(view(TEAMMATE, Role::Viewer).is_partial && view("eve", Role::User).is_partial, "job {id}");
        }
    }
}
