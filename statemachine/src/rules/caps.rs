//! The caps on what jobs hold together, whether a rule or a tenant's limit states them.
//!
//! An *account* is one cap's counter. Every job counts in a few accounts, and starts only if all of them have room.

use std::collections::BTreeMap;

use crate::id::*;
use crate::record::{Amounts, Cap, Job, Lease, MILLI_PER_GPU, RuleSet, Scope, Tenant};
use crate::state::{Index, State};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CapAccount {
    pub source: CapSource,
    pub holder: Holder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CapSource {
    /// The tenant's own limits, which cover its descendants.
    Tenant(TenantId),
    /// A position in `State::rules`.
    Rule(u32),
}

/// Whose jobs an account counts, of those that its source covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    User(UserId),
    Tenant(TenantId),
    All,
}

impl CapAccount {
    /// Several users compete for a shared account, so its jobs may preempt each other and hold nodes while they wait.
    pub fn is_shared(self) -> bool {
        self.scope() != Scope::PerUser
    }

    pub fn scope(self) -> Scope {
        match self.holder {
            Holder::User(_) => Scope::PerUser,
            Holder::Tenant(_) => Scope::PerTenant,
            Holder::All => Scope::Total,
        }
    }
}

/// What decides a job's accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CapKey {
    pub tenant: TenantId,
    pub user: UserId,
    pub rules: RuleSet,
}

impl CapKey {
    fn rule_account(self, position: u32, scope: Scope) -> CapAccount {
        let holder = match scope {
            Scope::PerUser => Holder::User(self.user),
            Scope::PerTenant => Holder::Tenant(self.tenant),
            Scope::Total => Holder::All,
        };
        CapAccount { source: CapSource::Rule(position), holder }
    }

    /// The index counts in all scopes of a rule, so that it need not read the rule.
    fn indexed_accounts(self) -> impl Iterator<Item = CapAccount> {
        let scopes = [Scope::PerUser, Scope::PerTenant, Scope::Total];
        self.rules.iter().flat_map(move |position| scopes.map(|scope| self.rule_account(position, scope)))
    }
}

impl Job {
    pub fn cap_key(&self) -> CapKey {
        let rules = self.applied_rules().map(|applied| applied.capped).unwrap_or_default();
        CapKey { tenant: self.tenant, user: self.user, rules }
    }
}

/// What attempts hold. Each task of an array and each instance of a service is one job.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Held {
    pub amounts: Amounts,
    pub jobs: u64,
}

impl Held {
    pub fn of_job(amounts: Amounts) -> Self {
        Self { amounts, jobs: 1 }
    }

    pub fn add(&mut self, other: &Self) {
        self.amounts.add(&other.amounts);
        self.jobs = self.jobs.saturating_add(other.jobs);
    }

    pub fn take(&mut self, other: &Self) {
        self.amounts.take(&other.amounts);
        self.jobs = self.jobs.saturating_sub(other.jobs);
    }

    pub fn add_job(&mut self, amounts: &Amounts) {
        self.amounts.add(amounts);
        self.jobs = self.jobs.saturating_add(1);
    }

    pub fn take_job(&mut self, amounts: &Amounts) {
        self.amounts.take(amounts);
        self.jobs = self.jobs.saturating_sub(1);
    }
}

/// Something that counts against caps.
pub trait Asks {
    /// GPUs are in thousandths, and include the blocked ones.
    fn amount_of(&self, resource: Resource) -> u64;
}

impl Asks for Held {
    fn amount_of(&self, resource: Resource) -> u64 {
        match resource {
            Resource::Gpus => self.amounts.charged_milli(),
            Resource::GpusOf(gpu_type) => self.amounts.charged_milli_of(gpu_type),
            Resource::Cores => self.amounts.cores.into(),
            Resource::MemMib => self.amounts.mem_mib,
            Resource::Jobs => self.jobs,
        }
    }
}

/// In the order in which an account's limits are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    Gpus,
    GpusOf(GpuTypeId),
    Cores,
    MemMib,
    Jobs,
}

impl Resource {
    /// The amount that stands for one GPU, core, MiB or job.
    pub fn unit(self) -> u64 {
        if self.is_gpu() { MILLI_PER_GPU.into() } else { 1 }
    }

    pub fn is_gpu(self) -> bool {
        matches!(self, Self::Gpus | Self::GpusOf(_))
    }
}

/// The limits of one account on running jobs, in the order of their resources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    pub account: CapAccount,
    pub by_resource: Vec<(Resource, u64)>,
}

impl Limits {
    /// The first limit that `used` and `asks` together would exceed.
    pub fn hit(&self, used: &Held, asks: &impl Asks) -> Option<QuotaHit> {
        self.by_resource.iter().find_map(|&(what, limit)| {
            let asks = asks.amount_of(what);
            if asks == 0 {
                return None;
            }
            let used = used.amount_of(what);
            (used.saturating_add(asks) > limit).then_some(QuotaHit { account: self.account, what, used, asks, limit })
        })
    }

    pub fn has_types(&self) -> bool {
        self.by_resource.iter().any(|(what, _)| matches!(what, Resource::GpusOf(_)))
    }
}

/// The limit that a grant would exceed. GPUs are in thousandths.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QuotaHit {
    pub account: CapAccount,
    pub what: Resource,
    pub used: u64,
    pub asks: u64,
    pub limit: u64,
}

impl QuotaHit {
    /// The job would exceed the limit even if nothing else ran.
    pub fn is_permanent(&self) -> bool {
        self.asks > self.limit
    }
}

impl Cap {
    fn limits_running_jobs(&self) -> bool {
        let Self { gpus, types, cores, mem_mib, jobs, pending: _ } = self;
        gpus.is_some() || !types.is_empty() || cores.is_some() || mem_mib.is_some() || jobs.is_some()
    }
}

impl Tenant {
    fn limits_running_jobs(&self, scope: Scope) -> bool {
        let policy = &self.policy;
        match scope {
            Scope::PerUser => policy.limit_gpus_per_user.is_some() || policy.limit_jobs_per_user.is_some(),
            Scope::PerTenant | Scope::Total => policy.is_bounded(),
        }
    }
}

impl State {
    /// Whether any account limits running jobs.
    pub fn has_caps(&self) -> bool {
        let limits = |tenant: &Tenant| tenant.limits_running_jobs(Scope::PerUser) || tenant.policy.is_bounded();
        self.rules.iter().any(|(_, rule)| rule.caps.values().any(Cap::limits_running_jobs))
            || self.tenants.iter().any(|(_, tenant)| limits(tenant))
    }

    /// The accounts that limit the running of such jobs: those of their tenants, lowest first, then those of rules.
    pub fn accounts_of(&self, key: CapKey) -> Vec<CapAccount> {
        let mut accounts = Vec::new();
        for (id, tenant) in self.tenant_chain(key.tenant) {
            for holder in [Holder::All, Holder::User(key.user)] {
                let account = CapAccount { source: CapSource::Tenant(id), holder };
                if tenant.limits_running_jobs(account.scope()) {
                    accounts.push(account);
                }
            }
        }
        let of_rules = self.rule_caps(key).filter(|(_, cap)| cap.limits_running_jobs());
        accounts.extend(of_rules.map(|(account, _)| account));
        accounts
    }

    /// The caps that rules put on such jobs.
    pub fn rule_caps(&self, key: CapKey) -> impl Iterator<Item = (CapAccount, &Cap)> {
        key.rules.iter().flat_map(move |position| {
            let caps = self.rules.get(&position).into_iter().flat_map(|rule| &rule.caps);
            caps.map(move |(scope, cap)| (key.rule_account(position, *scope), cap))
        })
    }

    /// Whether the account counts such jobs.
    pub fn counts_in(&self, key: CapKey, account: CapAccount) -> bool {
        let is_holder = match account.holder {
            Holder::User(user) => key.user == user,
            Holder::Tenant(tenant) => key.tenant == tenant,
            Holder::All => true,
        };
        is_holder
            && match account.source {
                CapSource::Tenant(top) => self.is_within(key.tenant, top),
                CapSource::Rule(position) => key.rules.iter().any(|own| own == position),
            }
    }

    pub fn limits_of(&self, account: CapAccount) -> Limits {
        let cap = self.cap_of(account);
        let in_milli = |gpus: u64| gpus.saturating_mul(MILLI_PER_GPU.into());
        let mut by_resource = Vec::new();
        by_resource.extend(cap.gpus.map(|gpus| (Resource::Gpus, in_milli(gpus))));
        for (name, gpus) in &cap.types {
            // No job can hold a type that the cluster has never seen.
            by_resource.extend(self.gpu_type(name).map(|id| (Resource::GpusOf(id), in_milli(*gpus))));
        }
        by_resource.extend(cap.cores.map(|cores| (Resource::Cores, cores)));
        by_resource.extend(cap.mem_mib.map(|mem_mib| (Resource::MemMib, mem_mib)));
        by_resource.extend(cap.jobs.map(|jobs| (Resource::Jobs, jobs)));
        by_resource.sort_unstable();
        Limits { account, by_resource }
    }

    /// The cap that the account counts for.
    pub fn cap_of(&self, account: CapAccount) -> Cap {
        let cap = match account.source {
            CapSource::Tenant(id) => self.tenants.get(&id).map(|tenant| self.tenant_cap(tenant, account.scope())),
            CapSource::Rule(position) => {
                self.rules.get(&position).and_then(|it| it.caps.get(&account.scope()).cloned())
            }
        };
        cap.unwrap_or_default()
    }

    /// What the account's open leases hold.
    pub fn held_in(&self, account: CapAccount) -> Held {
        match (account.source, account.holder) {
            (CapSource::Rule(_), _) => self.index.cap_usage.get(&account).cloned().unwrap_or_default(),
            (CapSource::Tenant(_), Holder::User(_)) => {
                let mut held = Held::default();
                self.leases_in(account).for_each(|lease| held.add_job(&lease.amounts));
                held
            }
            // A tenant has no limit on the number of all its jobs.
            (CapSource::Tenant(id), Holder::Tenant(_) | Holder::All) => {
                Held { amounts: self.tenants.get(&id).map(|tenant| tenant.used.clone()).unwrap_or_default(), jobs: 0 }
            }
        }
    }

    /// The open leases that the account counts. For a shared account, this reads all leases.
    pub fn leases_in(&self, account: CapAccount) -> Box<dyn Iterator<Item = &Lease> + '_> {
        let is_counted = move |lease: &&Lease| {
            self.jobs.get(&lease.task.job).is_some_and(|job| self.counts_in(job.value.cap_key(), account))
        };
        let Holder::User(user) = account.holder else {
            return Box::new(self.leases.iter().map(|(_, lease)| &lease.value).filter(is_counted));
        };
        let of_user = self.index.user_leases.range((user, TenantId(0), Token(0))..);
        let tokens = of_user.take_while(move |(holder, ..)| *holder == user).map(|(.., token)| token);
        Box::new(tokens.filter_map(|token| self.leases.get(token)).map(|lease| &lease.value).filter(is_counted))
    }

    /// A limit that the tenant exceeds although its use has grown since its policy changed: some grant must have
    /// exceeded it.
    pub(crate) fn exceeded_limit(&self, id: TenantId, tenant: &Tenant) -> Option<(Resource, u64)> {
        let now = Held::of_job(tenant.used.clone());
        let then = Held::of_job(tenant.used_at_change.clone());
        let limits = self.limits_of(CapAccount { source: CapSource::Tenant(id), holder: Holder::All });
        limits.by_resource.into_iter().find(|(what, limit)| now.amount_of(*what) > then.amount_of(*what).max(*limit))
    }

    /// What the account's tasks have claimed by preempting, apart from `except`.
    pub fn claimed_in(&self, account: CapAccount, except: Option<TaskKey>) -> Held {
        let mut held = Held::default();
        for (task, claim) in self.claims.iter() {
            let is_counted = self.jobs.get(&task.job).is_some_and(|job| self.counts_in(job.value.cap_key(), account));
            if is_counted && Some(*task) != except {
                held.add_job(&claim.amounts);
            }
        }
        held
    }
}

/// The accounts during one command of grants: their open leases when first needed, plus the command's own grants.
#[derive(Debug, Default)]
pub struct GrantedUsage(BTreeMap<CapAccount, (Limits, Held)>);

impl GrantedUsage {
    /// The limit that a start of the job would exceed. `claimant` is the task whose claim it may use.
    pub fn hit(&mut self, state: &State, job: &Job, asks: &Held, claimant: TaskKey) -> Option<QuotaHit> {
        // What others have claimed counts against a shared cap. A task's own claim was checked when it was made.
        let counts_claims = !state.claims.is_empty() && !state.claims.contains(&claimant);
        let mut accounts = state.accounts_of(job.cap_key());
        accounts.sort_by_key(|account| !account.is_shared());
        accounts.into_iter().find_map(|account| {
            let (limits, used) = self.load(state, account);
            if !counts_claims || !account.is_shared() {
                return limits.hit(used, asks);
            }
            let mut with_claims = state.claimed_in(account, None);
            with_claims.add(used);
            limits.hit(&with_claims, asks)
        })
    }

    /// Counts a grant that the state does not have yet.
    pub fn add(&mut self, state: &State, job: &Job, takes: &Held) {
        for account in state.accounts_of(job.cap_key()) {
            self.load(state, account).1.add(takes);
        }
    }

    fn load(&mut self, state: &State, account: CapAccount) -> &mut (Limits, Held) {
        self.0.entry(account).or_insert_with(|| (state.limits_of(account), state.held_in(account)))
    }
}

impl Index {
    /// Counts a lease that begins or is closed in the accounts of its job's rules.
    pub(crate) fn count_capped_lease(&mut self, key: CapKey, amounts: &Amounts, begins: bool) {
        for account in key.indexed_accounts() {
            let held = self.cap_usage.entry(account).or_default();
            if begins {
                held.add_job(amounts);
            } else {
                held.take_job(amounts);
            }
            if held.jobs == 0 {
                self.cap_usage.remove(&account);
            }
        }
    }

    /// Counts a job that enters or leaves the accounts of its rules.
    pub(crate) fn count_capped_job(&mut self, key: CapKey, enters: bool) {
        for account in key.indexed_accounts() {
            crate::state::count(&mut self.cap_jobs, account, enters);
        }
    }
}
