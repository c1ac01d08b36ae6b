//! Accounting, from feature level 2 on: resource use (`usage`) and queue waits (`wait_times`) by day (`periods`), and
//! counters for monitoring (`totals`). `apply` writes them, so all replicas and backups agree. `held` defines the
//! GPU time that an attempt is charged, and `remote` adds that in partner clusters.

mod efficiency;
mod held;
mod periods;
pub(crate) mod remote;
mod totals;
mod usage;
mod wait_times;

pub use periods::{Days, MAX_DETAILED_ROWS, RETENTION_DAYS, RETENTION_MONTHS, day_of};
pub use totals::{MAX_GPU_TYPES, MAX_TENANTS, OTHERS};
pub use usage::{Grouping, UsageKey};
pub use wait_times::{DEFAULT_REPORT_DAYS, WaitStats};

use crate::id::TenantId;
use crate::record::{WAIT_BOUNDS_MS, WaitObjective};
use crate::state::violation::{Violation, must};
use crate::state::{HOUR_MS, State};

pub const MAX_BUDGET_GPU_HOURS: u64 = 1_000_000_000;

/// All of a tenant's jobs, in parts per million.
pub const WHOLE_PPM: u32 = 1_000_000;

impl State {
    fn keeps_accounts(&self) -> bool {
        self.meta.level >= 2
    }

    pub(crate) fn name_of_tenant(&self, id: TenantId) -> &str {
        self.tenants.get(&id).map_or("", |tenant| tenant.name.as_str())
    }

    pub(crate) fn check_accounts(&self) -> Result<(), Violation> {
        let is_empty = self.spent.is_empty() && self.waits.is_empty() && self.totals.is_empty();
        must(self.keeps_accounts() || is_empty, "accounts_bounded", || "there are accounts below level 2".into())?;
        let few = periods::is_bounded(&self.spent) && periods::is_bounded(&self.waits);
        must(few, "accounts_bounded", || format!("{} rows of use, {} of waits", self.spent.len(), self.waits.len()))?;
        must(self.totals.len() <= MAX_TENANTS + 1, "accounts_bounded", || format!("{} totals", self.totals.len()))?;
        for (account, spent) in self.spent.iter() {
            must(spent.adds_up(), "accounts_add_up", || format!("{account:?} has {spent:?}"))?;
        }
        for (name, totals) in self.totals.iter() {
            must(totals.gpus.len() <= MAX_GPU_TYPES + 1, "accounts_bounded", || {
                format!("tenant {name} has {totals:?}")
            })?;
            let adds_up = totals.gpus.values().all(|spent| spent.adds_up());
            must(adds_up, "accounts_add_up", || format!("tenant {name} has {totals:?}"))?;
        }
        for (_, tenant) in self.tenants.iter() {
            let budget = tenant.policy.budget_gpu_ms;
            must(budget <= Some(MAX_BUDGET_GPU_HOURS * HOUR_MS), "policy_in_bounds", || {
                format!("tenant {} has a budget of {budget:?}", tenant.name)
            })?;
            let promise = tenant.policy.promise;
            let is_sound = WAIT_BOUNDS_MS.contains(&promise.within_ms) && (1..=WHOLE_PPM).contains(&promise.share_ppm);
            must(is_sound || promise == WaitObjective::default(), "policy_in_bounds", || {
                format!("tenant {} is promised {promise:?}", tenant.name)
            })?;
        }
        self.check_returned()?;
        self.check_gpu_time()
    }
}
