//! A service lists exactly its live instances, so none runs unmanaged.

use super::MAX_LIVE_INSTANCES;
use crate::state::State;
use crate::state::violation::{Violation, must};

const INVARIANT: &str = "instances_listed";

impl State {
    pub(crate) fn check_services(&self) -> Result<(), Violation> {
        for (name, service) in self.services.iter() {
            let count = service.instances.len();
            must(count <= MAX_LIVE_INSTANCES, INVARIANT, || format!("service {name} has {count} instances"))?;
            for tenant in [&service.template.tenant, &service.settings.allowed_tenant] {
                let is_known = tenant.is_empty() || self.index.tenant_by_name.contains_key(tenant);
                must(is_known, "service_tenants", || format!("service {name} names the unknown tenant {tenant}"))?;
            }
            for (id, instance) in &service.instances {
                let is_own = self.jobs.get(id).map(|job| &job.value).is_some_and(|job| {
                    job.ended.is_none() && job.service() == Some(name) && self.user_name(job.user) == service.owner
                });
                let is_valid = is_own && instance.generation <= service.generation;
                must(is_valid, INVARIANT, || format!("job {id} is not a live instance of service {name}"))?;
            }
        }
        for (id, job) in self.jobs.iter().filter(|(_, job)| job.value.ended.is_none() && job.value.stop().is_none()) {
            let Some(name) = job.value.service() else { continue };
            let is_listed = self.service(name).is_some_and(|service| service.instances.contains_key(id));
            must(is_listed, INVARIANT, || format!("service {name} does not list job {id}"))?;
        }
        Ok(())
    }
}
