//! Samples of default tenants, limits per user, restricted partitions and the owners of keys.

use super::Golden;
use crate::command::txn::{KeyAccess, Txn};
use crate::command::{NewOption, SetPriority, SetTenant};
use crate::nodes::selector::{PartitionAccess, Selector};
use crate::record::{Partition, Policy, Priority, UserKey};
use crate::spec::JobOptions;

pub(super) fn partition_access() -> PartitionAccess {
    let denied = [("owned".to_owned(), "owner=vision".parse().unwrap())].into();
    PartitionAccess { denied, allowed: ["rack=r1".parse().unwrap()].into(), ..PartitionAccess::default() }
}

pub(super) fn records(golden: &mut Golden) {
    let default_for = vec!["ann".to_owned()];
    let policy =
        Policy { default_for, limit_gpus_per_user: Some(8), limit_jobs_per_user: Some(4), ..Policy::default() };
    golden.record("policy.users", &policy);
    let set = SetTenant {
        default_for: Some(policy.default_for),
        limit_gpus_per_user: Some(Some(8)),
        limit_jobs_per_user: Some(None),
        ..SetTenant::default()
    };
    golden.record("set_tenant.users", &set);
    golden.record("policy.direct_members", &Policy { direct_members: Some(vec!["ann".into()]), ..Policy::default() });
    let changes = [None, Some(Vec::new())].map(|list| SetTenant { direct_members: Some(list), ..SetTenant::default() });
    golden.record("set_tenant.direct_members", &changes);
    golden
        .record("policy.first_shared_job", &Policy { first_shared_job: Some(crate::JobId(300)), ..Policy::default() });
    golden.record("set_tenant.members_read", &SetTenant { members_read: Some(true), ..SetTenant::default() });
    golden.record("partition.tenants", &Partition { tenants: vec!["vision".into()], ..Partition::default() });
    golden.record("partition.owners", &Partition { owners: vec!["vision".into()], ..Partition::default() });
    golden.record("priority.across_tenants", &Priority { across_tenants: true, ..Priority::default() });
    golden.record("set_priority.across_tenants", &SetPriority { across_tenants: true, ..SetPriority::default() });
    golden.record("selector.partitions", &Selector { partitions: partition_access(), ..Selector::default() });
    let own = [("short".to_owned(), "h100".parse().unwrap())].into();
    let partitions = PartitionAccess { own, ..partition_access() };
    golden.record("selector.own_partitions", &Selector { partitions, ..Selector::default() });
    golden.record("options.partitions", &JobOptions { partitions: vec!["short".into()], ..JobOptions::default() });
    golden.record("options.wants_no_limit", &JobOptions { wants_no_limit: true, ..JobOptions::default() });
    let gpus = vec![crate::record::GpuLoad { slot: 2, samples: 30, mean_pct: 45, peak_pct: 90, peak_mib: 2_048 }];
    let parts =
        vec![crate::record::PartUse { position: 1, cores: 8, mem_mib: 4_096, cpu_ms: 900, peak_mib: 512, gpus }];
    golden.record("consumption.parts", &crate::record::Consumption { parts, ..Default::default() });
    let partitions_in_use = vec!["short".to_owned()];
    golden.record("extras.partitions_in_use", &crate::record::JobExtras { partitions_in_use, ..Default::default() });
    let lone_task = Some(crate::record::LoneTask { index: 3, is_rerun: true });
    golden.record("options.lone_task", &JobOptions { lone_task, ..JobOptions::default() });
    golden.record("options.wait_for_nodes", &JobOptions { wait_for_nodes: true, ..JobOptions::default() });
    golden.record("new_option.level_7", &[NewOption::Partitions(vec!["short".into()]), NewOption::WaitForNodes(true)]);
    golden.record("user_key.owner", &UserKey { owner: Some("ann".into()), ..super::samples::user_key() });
    golden.record("txn.access", &[KeyAccess::Own, KeyAccess::All].map(|access| Txn { access, ..Txn::default() }));
}
