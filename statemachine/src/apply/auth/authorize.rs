//! A command's log entry names its actor, and `apply` grants the role of that name. A token or a pass may carry a lower
//! role, so the leader checks such a caller's commands against that role before it proposes them.

use crate::apply::cluster::tenant;
use crate::apply::jobs::{operator_holds, push, update};
use crate::apply::services;
use crate::command::context::Ctx;
use crate::command::{Cmd, Command, NewOption, Rejection};
use crate::record::Role;
use crate::state::State;

impl State {
    /// Rejects what only an operator may do, or rewrites it to what it means for a user. Ownership is checked
    /// separately.
    pub fn restrict_to(&self, role: Role, cmd: &mut Cmd) -> Result<(), Rejection> {
        if role >= Role::Operator || !self.is_at_least(Role::Operator, &cmd.actor) {
            return Ok(());
        }
        let checked = self.cap_as_user(&mut cmd.body).and(self.check_as_user(cmd));
        // A retry gets its stored response.
        if cmd.request.is_some_and(|id| self.requests.contains(&id)) { Ok(()) } else { checked }
    }

    /// Applies the site's cap on priorities, from which the actor's own role is exempt.
    fn cap_as_user(&self, command: &mut Command) -> Result<(), Rejection> {
        let priority = match command {
            Command::SubmitJob(job) => {
                self.cap_nice(false, &mut job.spec);
                job.spec.priority
            }
            Command::DeployService(deploy) => {
                self.cap_nice(false, &mut deploy.template.spec);
                deploy.template.spec.priority
            }
            Command::UpdateJob(change) => {
                change.order.nice = change.order.nice.map(|nice| self.allowed_nice(false, nice));
                change.order.priority.unwrap_or(0)
            }
            _ => 0,
        };
        if priority == 0 { Ok(()) } else { self.check_own_priority(false, priority) }
    }

    fn check_as_user(&self, cmd: &mut Cmd) -> Result<(), Rejection> {
        match &mut cmd.body {
            Command::SubmitJob(job) => tenant::check_member_as_user(self, &cmd.actor, tenant::find(self, &job.tenant)?),
            Command::DeployService(deploy) => {
                tenant::check_member_as_user(self, &cmd.actor, tenant::find(self, &deploy.template.tenant)?)
            }
            Command::RollbackService { name } => {
                let Some(previous) = self.service(name).and_then(|it| it.previous.as_ref()) else { return Ok(()) };
                tenant::check_member_as_user(self, &cmd.actor, tenant::find(self, &previous.template.tenant)?)
            }
            Command::RemoveService { name } | Command::RevokeServiceToken { service: name, .. } => {
                services::managed(self, name, &cmd.actor, Role::User).map(drop)
            }
            Command::Release { job } => operator_holds::check_user_may_release(self, *job, &[]),
            Command::HoldTasks { array, ranges, held: false } => {
                operator_holds::check_user_may_release(self, *array, ranges)
            }
            Command::UpdateJob(change) if change.top.is_some() => Err(push::needs_operator()),
            Command::UpdateJob(change) => {
                for option in &change.options {
                    if let NewOption::Tenant(name) = option {
                        tenant::check_member_as_user(self, &cmd.actor, tenant::find(self, name)?)?;
                    }
                }
                // An operator is exempt from the site's rules, so try the update without that role.
                let mut trial = self.clone();
                update::change_spec(&mut trial, &mut Ctx::new(self, 0, &cmd.actor, None), change, false)?;
                // From an operator 0 means no limit; from a user, the default.
                if change.limit_ms == Some(0) {
                    change.limit_ms = trial.jobs.get(&change.job).map(|job| job.value.spec.limit_ms);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
