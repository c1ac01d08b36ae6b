//! Samples of GPU shares.

use super::{Golden, commands, samples};
use crate::command::SetPolicy;
use crate::id::*;
use crate::record::jobs::view::PartView;
use crate::record::nodes::selector::Selector;
use crate::record::*;
use crate::settings::Planning;

pub(super) fn records(golden: &mut Golden) {
    let requests = [
        (ShareSize::Milli(250), Neighbours::Anyone),
        (ShareSize::MemMib(10_240), Neighbours::User(UserId(3))),
        (ShareSize::Milli(1), Neighbours::Nobody),
    ];
    let selector =
        |(size, neighbours)| Selector { gpu_share: Some(ShareRequest { size, neighbours }), ..Selector::default() };
    golden.record("selector.gpu_share", &requests.map(selector));
    let share = GpuShare { milli: 250, user: Some(UserId(3)) };
    golden.record("part.share", &Part { share: Some(share), ..samples::part(PartState::Held) });
    let placed = PlacementPart {
        node: NodeId(1),
        epoch: 2,
        gpu_order: vec![3],
        cores_by_numa: vec![4],
        mem_mib: 5,
        devices: Devices::default(),
        share: Some(share),
    };
    golden.record("placement_part.share", &placed);
    golden.record("alloc.shared", &Alloc { shared: [(3, share)].into(), ..samples::alloc() });
    let gpu_milli = [(GpuTypeId(1), 250), (GpuTypeId(2), 2_000), (GpuTypeId(3), 1_500)].into();
    golden.record("amounts.fractions", &Amounts { gpu_milli, cores: 4, mem_mib: 5, ..Amounts::default() });
    let gpus = vec![GpuUuid([4; 16])];
    golden.record("part_view.share", &PartView { node: NodeId(1), first_rank: 0, ranks: 1, gpus, share_milli: 250 });
    golden.record("past_part.share", &PastPart { share_milli: 250, ..commands::past_part() });
    let cpu_jobs = Some(crate::record::CpuJobs { cores: 1, mem_mib: 2, max_cores: 3, max_mem_mib: 4 });
    golden.record("alloc.cpu_jobs", &Alloc { cpu_jobs, ..samples::alloc() });
    golden.record("planning.cpu_job_share", &Planning { cpu_job_share_ppm: Some(5), ..Planning::default() });
    golden.record("set_policy.cpu_job_share", &SetPolicy { cpu_job_share_ppm: Some(5), ..SetPolicy::default() });
    golden.record("planning.gpu_sharing", &Planning { gpu_sharing: GpuSharing::SameUser, ..Planning::default() });
    golden.record("set_policy.gpu_sharing", &SetPolicy { gpu_sharing: Some(GpuSharing::Off), ..SetPolicy::default() });
}
