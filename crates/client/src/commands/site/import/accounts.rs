//! Slurm's tree of accounts, and its associations.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use super::names;
use super::priorities::QosTable;
use super::record::{Kind, Record, Setting, of_kind};
use super::rules::Scope;
use crate::exit::Failure;

pub(super) const ROOT: &str = "root";
pub(super) const DEFAULT_TENANT: &str = "default";
const MAX_TENANT_DEPTH: usize = 8;

pub(super) struct Accounts<'a> {
    /// The root account is first, and a parent precedes its children.
    pub list: Vec<Account<'a>>,
    pub associations: Vec<Association<'a>>,
    index: BTreeMap<String, usize>,
}

#[derive(Default)]
pub(super) struct Account<'a> {
    /// In lower case, as Slurm stores it.
    pub name: String,
    pub tenant: String,
    /// In Ares, where the root account is a tenant beside the others, for its own users.
    pub parent: Option<usize>,
    pub children: Vec<usize>,
    slurm_parent: Option<usize>,
    /// Empty if only a partition names the account.
    pub records: Vec<&'a Record>,
    pub users: Vec<&'a Record>,
}

/// A user in an account. An account without users or subtenants has one for its future users.
pub(super) struct Association<'a> {
    pub account: usize,
    pub user: Option<&'a Record>,
    /// The lines that it inherits from, beginning with the root account's and ending with the user's.
    pub layers: Vec<&'a Record>,
    /// The QOS that it may use.
    pub qos: BTreeSet<String>,
}

impl<'a> Association<'a> {
    /// `None` for future users, and for a name that Ares does not accept.
    pub fn user_name(&self) -> Option<&'a str> {
        self.user.map(Record::name).filter(|name| names::is_user_name(name))
    }

    /// Slurm's name for the only partition that it is for.
    pub fn partition(&self) -> Option<&'a str> {
        self.user?.get("partition")?.items().next()
    }
}

impl<'a> Accounts<'a> {
    pub fn new(records: &'a [Record], qos: &QosTable) -> Result<Self, Failure> {
        let mut accounts = Self { list: Vec::new(), associations: Vec::new(), index: BTreeMap::new() };
        accounts.add(ROOT, None);
        for record in records.iter().filter(|record| [Kind::Account, Kind::User].contains(&record.kind)) {
            let unknown = || record.error(format!("no earlier line defines the parent {:?}", record.parent));
            let parent = accounts.find(&record.parent).ok_or_else(unknown)?;
            if record.kind == Kind::User {
                accounts.list[parent].users.push(record);
                continue;
            }
            let name = if record.head().id == "name/cluster" { ROOT } else { record.name() };
            let index = accounts.add(name, Some(parent));
            accounts.list[index].records.push(record);
        }
        let allowed = of_kind(records, Kind::Partition).filter_map(|record| record.get("allowaccounts"));
        for name in allowed.filter(|setting| !setting.is(&["all"])).flat_map(Setting::items) {
            accounts.add(name, Some(0));
        }
        accounts.name_tenants();
        accounts.associate(qos);
        Ok(accounts)
    }

    fn add(&mut self, name: &str, slurm_parent: Option<usize>) -> usize {
        if let Some(index) = self.find(name) {
            return index;
        }
        let mut parent = slurm_parent.filter(|parent| *parent > 0);
        if let Some(deepest) = parent.filter(|parent| self.ancestry(*parent).count() == MAX_TENANT_DEPTH) {
            parent = self.list[deepest].parent;
        }
        let index = self.list.len();
        if let Some(parent) = parent {
            self.list[parent].children.push(index);
        }
        self.index.insert(name.to_lowercase(), index);
        self.list.push(Account { name: name.to_lowercase(), parent, slurm_parent, ..Account::default() });
        index
    }

    fn name_tenants(&mut self) {
        let assigned = names::assign(&Vec::from_iter(self.list.iter().map(|it| &*it.name)), names::object_name);
        for account in &mut self.list {
            account.tenant.clone_from(&assigned[&account.name]);
            let is_moved = account.slurm_parent.filter(|parent| *parent > 0) != account.parent;
            if let Some(record) = account.records.first().filter(|_| is_moved) {
                record.head().lost(format!("Tenants nest {MAX_TENANT_DEPTH} deep, so it moved up beside its parent."));
            }
        }
        if self.find(DEFAULT_TENANT).is_none() {
            self.list[0].tenant = DEFAULT_TENANT.to_owned();
        }
    }

    fn associate(&mut self, qos: &QosTable) {
        let has_dump = self.first_record().is_some();
        for (index, account) in self.list.iter().enumerate() {
            let mut chain: Vec<usize> = successors(Some(index), |it| self.list[*it].slurm_parent).collect();
            chain.reverse();
            let inherited: Vec<&Record> = chain.iter().flat_map(|it| &self.list[*it].records).copied().collect();
            let future_user = (account.users.is_empty() && account.children.is_empty()).then_some(None);
            for user in account.users.iter().copied().map(Some).chain(future_user) {
                let layers: Vec<&Record> = inherited.iter().copied().chain(user).collect();
                self.associations.push(Association {
                    account: index,
                    user,
                    qos: qos.allowed(&layers, has_dump),
                    layers,
                });
            }
        }
    }

    pub fn find(&self, name: &str) -> Option<usize> {
        self.index.get(&name.to_lowercase()).copied()
    }

    /// `None` without a dump.
    pub fn first_record(&self) -> Option<&'a Record> {
        self.list.iter().find_map(|account| account.records.first().or(account.users.first()).copied())
    }

    /// The tenant and those above it.
    pub fn ancestry(&self, index: usize) -> impl Iterator<Item = usize> {
        successors(Some(index), |index| self.list[*index].parent)
    }

    pub fn is_within(&self, index: usize, ancestor: usize) -> bool {
        self.ancestry(index).any(|above| above == ancestor)
    }

    pub fn scope_of_own_jobs(&self, index: usize) -> Scope {
        let subtenants = self.list[index].children.iter().map(|child| self.list[*child].tenant.as_str()).collect();
        Scope::of_tenant_alone(&self.list[index].tenant, &subtenants)
    }

    /// The names of these tenants, except those that are below another one.
    pub fn topmost(&self, indexes: &BTreeSet<usize>) -> Vec<&str> {
        let is_covered = |index: usize| self.ancestry(index).skip(1).any(|above| indexes.contains(&above));
        indexes.iter().filter(|index| !is_covered(**index)).map(|index| self.list[*index].tenant.as_str()).collect()
    }
}
