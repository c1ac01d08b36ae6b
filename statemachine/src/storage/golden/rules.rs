//! Samples of a site's rules, and of what jobs record of them.

use super::Golden;
use crate::command::Site;
use crate::id::GpuTypeId;
use crate::nodes::selector::Selector;
use crate::record::*;

fn defaults() -> Vec<DefaultValue> {
    use DefaultValue::*;
    let names = [Partition("short".into()), Class("debug".into()), GpuTypes(vec!["h100".into()])];
    let numbers =
        [TimeLimitMs, CoresPerRank, CoresPerGpu, MemMibPerRank, MemMibPerCore, MemMibPerGpu].map(|of| of(300));
    names.into_iter().chain(numbers).collect()
}

fn rule() -> Rule {
    let attributes = {
        use Attribute::*;
        [User, Tenant, Partition, Class, GpuType, Kind]
    };
    let quantities = {
        use Quantity::*;
        [Gpus, Nodes, Cores, Mem, CoresPerGpu, MemPerGpu, TimeLimit, GpuTime, Tasks]
    };
    let types = [("h100".to_owned(), 2)].into();
    let cap = Cap { gpus: Some(1), types, cores: Some(3), mem_mib: Some(4), jobs: Some(5), pending: Some(6) };
    Rule {
        name: "debug".into(),
        when: attributes.map(|attribute| Criterion::OneOf(attribute, vec!["a".into()])).into(),
        unless: vec![Criterion::Given(vec!["label.project".into()])],
        defaults: defaults(),
        require: quantities.map(|quantity| Criterion::Within(quantity, Bounds { least: 1, most: 300 })).into(),
        caps: [Scope::PerUser, Scope::PerTenant, Scope::Total].map(|scope| (scope, cap.clone())).into(),
        message: "Ask us.".into(),
        is_derived: true,
    }
}

pub(super) fn records(golden: &mut Golden) {
    golden.record("rule", &rule());
    golden.record("site.rules", &Site { rules: Some(vec![Rule::default()]), ..Site::default() });
    let mut applied = AppliedRules::default();
    applied.matched.insert(255);
    applied.capped.insert(3);
    applied.defaults.push(GivenDefault { value: DefaultValue::TimeLimitMs(300), source: "rule all".into() });
    golden.record("job_extras.rules", &JobExtras { rules: Some(Box::new(applied)), ..JobExtras::default() });
    let per_gpu = PerGpu { cores: Bounds::exactly(4), mem_mib: Bounds::at_most(300) };
    golden.record("selector.per_gpu", &Selector { per_gpu, ..Selector::default() });
    golden.record("amounts.blocked", &Amounts { blocked_milli: [(GpuTypeId(1), 3_000)].into(), ..Amounts::default() });
}
