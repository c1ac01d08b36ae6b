//! The settings with which a secure cluster starts, and the migration of a site's settings at feature level 7.

use vocabulary::members::{EVERYONE, UNLISTED, has, is_wildcard};
use vocabulary::release::LEVEL;

use super::tenant;
use crate::apply::jobs::submit;
use crate::command::LEADER_NAME;
use crate::id::{ReservationId, TenantId};
use crate::nodes::cpu_job_share::DEFAULT_CPU_JOB_SHARE_PPM;
use crate::record::{GpuSharing, ReservationPurpose, Service};
use crate::rules::JobKind;
use crate::settings::Planning;
use crate::state::State;

/// Long enough to save a large model, and as long as a borrower may delay a guarantee.
const PREEMPT_GRACE_MS: u64 = 5 * 60_000;
const MAX_LISTED_JOBS: usize = 10;

/// A setting that the migration changes, in the words of an audit record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigratedSetting {
    pub subject: String,
    pub change: String,
}

impl Planning {
    /// Replaces each value that lets one user harm another. Returns the changes.
    pub(super) fn restrict_users(&mut self) -> Vec<&'static str> {
        let mut changes = Vec::new();
        if self.max_priority.is_none() {
            self.max_priority = Some(0);
            changes.push("max-priority any -> 0");
        }
        if self.preempt_grace_ms == 0 {
            self.preempt_grace_ms = PREEMPT_GRACE_MS;
            changes.push("preempt-grace none -> 5m");
        }
        if self.gpu_sharing == GpuSharing::Anyone {
            self.gpu_sharing = GpuSharing::SameUser;
            changes.push("gpu-sharing anyone -> same-user");
        }
        changes
    }
}

impl State {
    /// For a cluster that has just got its first admin.
    pub(crate) fn start_secure(&mut self) {
        self.restrict_policy();
        self.tenants.update(&TenantId(0), |tenant| {
            if tenant.policy.members.is_empty() {
                tenant.policy.members.push(UNLISTED.to_owned());
            }
        });
    }

    fn restrict_policy(&mut self) -> Vec<&'static str> {
        let changes = self.meta.settings.planning.restrict_users();
        self.set_gpu_sharing(self.meta.settings.planning.gpu_sharing);
        self.meta.policy = self.meta.policy.saturating_add(1);
        changes
    }

    /// The settings that raising the cluster to the latest level would change.
    pub fn settings_to_migrate(&self) -> Vec<MigratedSetting> {
        if self.is_at_latest_level() { Vec::new() } else { self.clone().change_defaults() }
    }

    /// The services whose next instance would be refused once the cluster is at the latest level, with the reason.
    pub fn services_refused_after_migration(&self) -> Vec<(String, String)> {
        let mut migrated = self.clone();
        migrated.meta.level = LEVEL;
        migrated.change_defaults();
        let refusal_of = |service: &Service| {
            let tenant = tenant::find(&migrated, &service.template.tenant).ok()?;
            submit::admit(&migrated, &service.owner, JobKind::Service, tenant, &service.template).err()
        };
        self.services.iter().filter_map(|(name, service)| Some((name.clone(), refusal_of(service)?.detail))).collect()
    }

    pub(in crate::apply) fn migrate_settings(&mut self) {
        for MigratedSetting { subject, change } in self.change_defaults() {
            self.append_audit_entry(LEADER_NAME, &subject, &change);
        }
    }

    fn change_defaults(&mut self) -> Vec<MigratedSetting> {
        let mut changes = self.write_out_access();
        changes.extend(self.start_cpu_job_share());
        changes
    }

    /// Returns the change if it affects a node, with the jobs that could then never start.
    fn start_cpu_job_share(&mut self) -> Option<MigratedSetting> {
        let too_large = self.jobs_too_large_for_share(DEFAULT_CPU_JOB_SHARE_PPM);
        self.meta.settings.planning.cpu_job_share_ppm = Some(DEFAULT_CPU_JOB_SHARE_PPM);
        if self.nodes.iter().all(|(_, node)| node.value.gpus.is_empty()) {
            return None;
        }
        self.apply_cpu_job_share();
        self.meta.policy = self.meta.policy.saturating_add(1);
        let mut change = "cpu-job-share 1 -> 0.5".to_owned();
        if !too_large.is_empty() {
            let ids: Vec<String> = too_large.iter().take(MAX_LISTED_JOBS).map(ToString::to_string).collect();
            let more = if too_large.len() > ids.len() {
                format!(" and {} more", too_large.len() - ids.len())
            } else {
                String::new()
            };
            change += &format!(
                "; too large to start or restart until it is raised, or they are submitted with sbatch --exclusive: job {}{more}",
                ids.join(", ")
            );
        }
        Some(MigratedSetting { subject: "policy".to_owned(), change })
    }

    /// Rewrites each list so that it admits the same users under the rules of level 7.
    fn write_out_access(&mut self) -> Vec<MigratedSetting> {
        let mut changes = self.write_out_members();
        if self.people.is_empty() {
            return changes;
        }
        let opened = |subject: String| MigratedSetting { subject, change: format!("tenants none -> {EVERYONE}") };
        for (name, class) in self.priorities.clone().iter() {
            if class.preempts && class.tenants.is_empty() {
                self.priorities.update(name, |class| class.tenants.push(TenantId::ALL));
                changes.push(opened(format!("priority {name}")));
            }
        }
        for (id, window) in self.reservations.clone().iter() {
            if self.write_out_reservation(*id) {
                changes.push(opened(format!("reservation {}", window.name)));
            }
        }
        for change in self.restrict_policy() {
            changes.push(MigratedSetting { subject: "policy".to_owned(), change: change.to_owned() });
        }
        changes
    }

    /// Returns whether the reservation was open to all.
    fn write_out_reservation(&mut self, id: ReservationId) -> bool {
        let Some(mut window) = self.reservations.get(&id).cloned() else { return false };
        let ReservationPurpose::Jobs { tenants, users } = &mut window.whom else { return false };
        let was_open = tenants.is_empty() && users.is_empty();
        if was_open {
            tenants.push(TenantId::ALL);
        }
        // It was a name like any other, and so admitted nobody.
        users.retain(|user| self.user_name(*user) != EVERYONE);
        self.reservations.insert(id, window);
        was_open
    }

    fn write_out_members(&mut self) -> Vec<MigratedSetting> {
        let before = self.clone();
        let mut changes = Vec::new();
        for (id, tenant) in before.tenants.iter().filter(|(_, tenant)| !tenant.removed) {
            let members = match before.submitters_at_level_6(*id) {
                Some(users) => users,
                None if before.people.is_empty() => Vec::new(),
                None => vec![EVERYONE.to_owned()],
            };
            let old = &tenant.policy;
            if members == old.members && old.direct_members.is_none() {
                continue;
            }
            let listed = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(",") };
            let mut change = format!("members {} -> {}", listed(&old.members), listed(&members));
            // Without members of its own it shared nothing, and its new members must not read each other's earlier jobs.
            let stops_sharing = old.members.is_empty() && old.first_shared_job.is_some();
            if stops_sharing {
                change += ", members-read true -> false";
            }
            self.tenants.update(id, |tenant| {
                tenant.policy.members = members;
                tenant.policy.direct_members = None;
                if stops_sharing {
                    tenant.policy.first_shared_job = None;
                }
            });
            changes.push(MigratedSetting { subject: format!("tenant {}", tenant.name), change });
        }
        changes
    }

    /// The users on the tenant's direct list and on every list of members along its path; `None` if there is no list.
    fn submitters_at_level_6(&self, id: TenantId) -> Option<Vec<String>> {
        let member_lists = self.tenant_chain(id).map(|(_, tenant)| &tenant.policy.members);
        let mut lists: Vec<&Vec<String>> = member_lists.filter(|members| !members.is_empty()).collect();
        lists.extend(&self.tenants.get(&id)?.policy.direct_members);
        let mut users = lists.first()?.to_vec();
        // The wildcards were names like any other, and so admitted nobody.
        users.retain(|user| !is_wildcard(user) && lists.iter().all(|list| has(list, user)));
        Some(users)
    }
}
