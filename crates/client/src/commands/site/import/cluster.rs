//! The cluster-wide settings of slurm.conf.

use api_model::view::spelled;
use serde_json::{Value, json};
use vocabulary::site::{DEFAULTS, LICENSES, POLICY};

use super::accounts::Accounts;
use super::limits::{Bound, Limit, Quantity};
use super::record::{Kind, Record, Setting, effective, of_kind};
use super::rules::{Rules, Scope};
use super::{catalog, names, values};

/// A quarter of the default lease.
const MAX_KILL_GRACE_S: u64 = 225;
const MAX_MIN_RUN_MS: u64 = 31 * 86_400_000;

/// A term of Slurm's priority that can outweigh fair share.
#[derive(Clone, Copy)]
pub(super) enum Factor {
    Qos,
    Partition,
}

impl Factor {
    fn weight_id(self) -> &'static str {
        match self {
            Self::Qos => "priorityweightqos",
            Self::Partition => "priorityweightpartition",
        }
    }

    /// The flag with which Slurm does not divide it by the highest value.
    fn unscaled_flag(self) -> &'static str {
        match self {
            Self::Qos => "no_normal_qos",
            Self::Partition => "no_normal_part",
        }
    }
}

pub(super) struct Cluster<'a> {
    records: Vec<&'a Record>,
}

impl<'a> Cluster<'a> {
    pub fn new(records: &'a [Record]) -> Self {
        Self { records: of_kind(records, Kind::Cluster).collect() }
    }

    pub fn get(&self, id: &str) -> Option<&'a Setting> {
        effective(&self.records, id)
    }

    /// Every option of AccountingStorageEnforce implies `associations`, except those that only disable records.
    pub fn enforces_associations(&self) -> bool {
        self.enforces(&["assoc", "limit", "safe", "qos", "wckey", "all", "1", "2"])
    }

    fn enforces(&self, prefixes: &[&str]) -> bool {
        let matches = |item: &str| prefixes.iter().any(|prefix| item.to_ascii_lowercase().starts_with(prefix));
        self.get("accountingstorageenforce").is_some_and(|setting| setting.items().any(matches))
    }

    pub fn preempts_by_qos(&self) -> bool {
        self.get("preempttype").is_some_and(|setting| setting.is(&["preempt/qos"]))
    }

    pub fn preempts_by_partition(&self) -> bool {
        self.get("preempttype").is_some_and(|setting| setting.is(&["preempt/partition_prio"]))
    }

    /// Whether a lead of `gap` in a factor is worth at least all of fair share, which ranges from 0 to its weight.
    pub fn outranks_fair_share(&self, factor: Factor, gap: u64, highest: u64) -> bool {
        if self.get("prioritytype").is_some_and(|setting| setting.is(&["priority/basic"])) {
            return false;
        }
        let weight = |id: &str| u128::from(self.get(id).and_then(|it| values::parse_count(&it.value)).unwrap_or(0));
        let flags = self.get("priorityflags");
        let is_unscaled = flags.is_some_and(|it| it.has_item("no_normal_all") || it.has_item(factor.unscaled_flag()));
        let scale = if is_unscaled { 1 } else { u128::from(highest) };
        let lead = weight(factor.weight_id()) * u128::from(gap);
        lead > 0 && lead >= weight("priorityweightfairshare") * scale
    }

    pub fn note_weight_translated(&self, factor: Factor) {
        if let Some(setting) = self.get(factor.weight_id()) {
            setting.translated("across-tenants of the priority classes that it puts before or behind fair share");
        }
    }

    /// Without this plugin, Slurm ignores the constraints in cgroup.conf.
    pub fn cgroup_plugin(&self) -> Option<&'a Setting> {
        self.get("taskplugin").filter(|setting| setting.value.to_ascii_lowercase().contains("cgroup"))
    }

    /// Whether a bare `salloc` opens its shell on a node.
    pub fn translate_interactive_step(&self) -> bool {
        let has_step =
            |setting: &&Setting| setting.items().any(|item| item.eq_ignore_ascii_case("use_interactive_step"));
        // Before Slurm 20.11, sites named the srun themselves.
        let has_srun = |setting: &&Setting| setting.value.contains("srun") && setting.value.contains("--pty");
        let setting =
            self.get("launchparameters").filter(has_step).or(self.get("sallocdefaultcommand").filter(has_srun));
        setting.inspect(|setting| setting.translated("interactive-step in slurm.toml")).is_some()
    }

    pub fn report_confinement(&self, records: &[Record]) {
        let cgroup: Vec<&Record> = of_kind(records, Kind::Cgroup).collect();
        if let Some(plugin) = self.cgroup_plugin().filter(|_| cgroup.is_empty()) {
            plugin.lost("The limits that this plugin enforces are in cgroup.conf. Copy that beside slurm.conf.");
        }
        if let Some(flags) =
            self.get("prologflags").filter(|it| it.items().any(|flag| flag.eq_ignore_ascii_case("x11")))
        {
            flags.lost(catalog::NO_X11);
        }
        let plugins = ["jobcontainertype", "namespacetype"].into_iter().filter_map(|id| self.get(id));
        for plugin in plugins.filter(|setting| setting.is(&["job_container/tmpfs", "namespace/tmpfs"])) {
            plugin.translated("what an agent that runs as root enforces");
        }
        for id in ["constraincores", "constraindevices", "constrainramspace"] {
            let Some(setting) = effective(&cgroup, id) else { continue };
            if self.cgroup_plugin().is_none() || !setting.is(&["yes", "true", "1"]) {
                setting.lost(catalog::CONFINED_NOTE);
            } else {
                setting.translated("what an agent that runs as root enforces");
            }
        }
    }

    pub fn translate(&self, accounts: &Accounts, rules: &mut Rules, site: &mut Value) {
        // As in Slurm, users get a higher priority only through a QOS.
        site[POLICY]["max-priority"] = json!(0);
        self.queue_order(site);
        self.set_kill_grace(site);
        self.limit_arrays(rules);
        self.min_run(site);
        self.licenses(site);
        self.accounting(accounts);
    }

    fn queue_order(&self, site: &mut Value) {
        if let Some(setting) = self.get("prioritytype") {
            site[POLICY]["order"] = json!(if setting.is(&["priority/basic"]) { "fifo" } else { "fair" });
            setting.translated("order in [policy]");
        }
    }

    fn limit_arrays(&self, rules: &mut Rules) {
        if let Some(setting) = self.get("maxarraysize")
            && let Some(size) = values::count(setting)
        {
            // 0 disables arrays, but not other jobs.
            let limit = Limit { bound: Bound::Max, quantity: Quantity::Tasks };
            rules.add_limit(&Scope::all(), &limit, size.max(1), &[setting]);
        }
    }

    fn set_kill_grace(&self, site: &mut Value) {
        if let Some(setting) = self.get("killwait")
            && let Some(seconds) = values::count(setting)
        {
            if (1..=MAX_KILL_GRACE_S).contains(&seconds) {
                site[DEFAULTS]["kill-grace"] = json!(spelled(seconds * 1_000));
                setting.translated("kill-grace in [defaults]");
            } else {
                setting.lost("Set kill-grace in [defaults]: at least 1s, and at most a quarter of lease in [policy].");
            }
        }
    }

    fn min_run(&self, site: &mut Value) {
        if let Some(setting) = self.get("preemptexempttime")
            && let Some(ms) = values::time_ms(setting)
        {
            site[POLICY]["min-run"] = json!(spelled(ms.min(MAX_MIN_RUN_MS)));
            match ms {
                ..=MAX_MIN_RUN_MS => setting.translated("min-run in [policy]"),
                _ => setting.lost("min-run in [policy] is at most 31 days."),
            }
        }
    }

    /// `Licenses=solver:4,viewer`. Old releases wrote `solver*4`.
    fn licenses(&self, site: &mut Value) {
        let Some(setting) = self.get("licenses") else { return };
        let items = setting.items().flat_map(|item| item.split(';'));
        let licenses: Vec<(&str, &str)> =
            items.map(|item| item.split_once([':', '*']).unwrap_or((item, "1"))).collect();
        let assigned = names::assign(&Vec::from_iter(licenses.iter().map(|(name, _)| *name)), names::resource_name);
        for (slurm_name, count) in licenses {
            let name = &assigned[slurm_name];
            let earlier = site.get(LICENSES).and_then(|table| table[name].as_u64()).unwrap_or(0);
            let total = values::parse_count(count).and_then(|count| u32::try_from(count + earlier).ok());
            match total.filter(|total| *total > 0) {
                Some(total) => {
                    site[LICENSES][name] = json!(total);
                    names::note(setting, LICENSES, slurm_name, name);
                }
                None => setting.lost(format!("The license {slurm_name} needs a count of at least 1 in [licenses].")),
            }
        }
    }

    fn accounting(&self, accounts: &Accounts) {
        let missing =
            "Accounts, users and their limits are in Slurm's database. Import them with --accounts and --qos.";
        let storage = self.get("accountingstoragetype").filter(|setting| setting.value.ends_with("slurmdbd"));
        let enforce = self.get("accountingstorageenforce").filter(|_| self.enforces_associations());
        let Some(first) = accounts.first_record() else {
            return storage.into_iter().chain(enforce).for_each(|setting| setting.lost(missing));
        };
        if let Some(setting) = enforce {
            setting.translated("members of each tenant, including default");
        }
        if !self.enforces(&["limit", "safe", "all", "2"]) {
            first.head().lost(
                "Without AccountingStorageEnforce=limits, Slurm ignored the limits of accounts. Ares enforces \
                 the limits and members in this file, so delete those that you do not want.",
            );
        }
    }
}
