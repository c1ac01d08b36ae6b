//! Several jobs on one GPU. The shares of a GPU sum to at most 1, and a job that requests whole GPUs never shares.
//!
//! In an [`Alloc`] a GPU is free (`free_gpus`), shared (`shared` has its remainder) or unavailable. Taking something
//! that does not fit, such as a claim on a GPU that still drains, makes it unavailable.

use super::fit::MAX_GPUS;
use crate::id::*;
use crate::record::*;
use crate::spec::Shape;
use crate::state::State;

impl ShareRequest {
    /// The share on a GPU with this much memory; `None` if the GPU is too small.
    pub fn on_gpu(self, gpu_mem_mib: u32) -> Option<GpuShare> {
        let milli = match self.size {
            ShareSize::Milli(milli) => milli,
            ShareSize::MemMib(mib) if mib > gpu_mem_mib => return None,
            ShareSize::MemMib(mib) => {
                (u64::from(mib) * u64::from(MILLI_PER_GPU)).div_ceil(gpu_mem_mib.max(1).into()).try_into().ok()?
            }
        };
        let milli = if self.neighbours == Neighbours::Nobody { GpuShare::FULL } else { milli };
        Some(GpuShare { milli, user: self.user() })
    }

    /// The share on a node's GPUs of one type. They are interchangeable, so the smallest one counts.
    pub fn on_node(self, node: &Node, gpu_type: GpuTypeId) -> Option<GpuShare> {
        self.on_gpu(node.gpus.iter().filter(|gpu| gpu.gpu_type == gpu_type).map(|gpu| gpu.mem_mib).min()?)
    }

    /// As [`GpuShare::user`].
    pub fn user(self) -> Option<UserId> {
        if let Neighbours::User(user) = self.neighbours { Some(user) } else { None }
    }
}

impl Shape {
    #[inline]
    pub fn share_request(&self) -> Option<ShareRequest> {
        self.node_selector.as_ref()?.gpu_share
    }

    pub fn gpu_share(&self) -> Option<ShareSize> {
        self.share_request().map(|request| request.size)
    }

    /// GPU thousandths on all nodes together. For a share by memory this is a lower bound.
    pub fn gpu_milli(&self) -> u32 {
        let share = self.share_request().and_then(|request| request.on_gpu(u32::MAX));
        self.gpus().saturating_mul(GpuShare::milli_or_full(share))
    }

    /// The exact number, on nodes like this one.
    pub fn gpu_milli_on(&self, node: &Node, gpu_type: GpuTypeId) -> u32 {
        let share = self.share_request().and_then(|request| request.on_node(node, gpu_type));
        self.gpus().saturating_mul(GpuShare::milli_or_full(share))
    }

    /// GPUs that must be entirely free on each node.
    #[inline]
    pub fn whole_gpus_per_node(&self) -> u32 {
        if self.share_request().is_some() { 0 } else { self.gpus_per_node() }
    }
}

impl Alloc {
    /// The part of a GPU that shares with this [`GpuShare::user`] may take.
    pub fn free_milli(&self, slot: u8, user: Option<UserId>) -> u16 {
        if usize::from(slot) < MAX_GPUS && self.free_gpus & (1 << slot) != 0 {
            return GpuShare::FULL;
        }
        self.shared.get(&slot).filter(|rest| rest.user == user).map_or(0, |rest| rest.milli)
    }

    /// The GPUs that have room for the share, healthy or not.
    pub fn gpus_with_room(&self, share: GpuShare) -> u128 {
        let fitting = self.shared.iter().filter(|(_, rest)| rest.checked_sub(share).is_some());
        fitting.fold(self.free_gpus, |mask, (slot, _)| mask | 1 << slot)
    }

    /// Takes whole GPUs, or a share of the one GPU in `gpus`.
    #[inline]
    pub fn take_gpus(&mut self, gpus: u128, share: Option<GpuShare>) {
        if let Some(share) = share {
            let slot = gpus.trailing_zeros() as u8;
            match self.free_milli(slot, share.user).checked_sub(share.milli) {
                Some(milli) => self.shared.insert(slot, GpuShare { milli, ..share }),
                None => self.shared.remove(&slot),
            };
        } else if !self.shared.is_empty() {
            self.shared.retain(|slot, _| gpus & (1 << slot) == 0);
        }
        self.free_gpus &= !gpus;
    }

    /// Reverts [`Alloc::take_gpus`]. A share does not free a GPU that is unavailable.
    #[inline]
    pub fn release_gpus(&mut self, gpus: u128, share: Option<GpuShare>) {
        if let Some(share) = share {
            let slot = gpus.trailing_zeros() as u8;
            let Some(rest) = self.shared.get_mut(&slot) else { return };
            rest.milli = rest.milli.saturating_add(share.milli);
            if rest.milli < GpuShare::FULL {
                return;
            }
            self.shared.remove(&slot);
        }
        self.free_gpus |= gpus;
    }

    /// Leaves free only what `other` has free too.
    pub fn intersect_gpus(&mut self, other: &Self) {
        let common = |(slot, rest): (&u8, &GpuShare)| {
            let milli = self.free_milli(*slot, rest.user).min(other.free_milli(*slot, rest.user));
            (milli > 0).then_some((*slot, GpuShare { milli, ..*rest }))
        };
        self.shared = self.shared.iter().chain(&other.shared).filter_map(common).collect();
        self.free_gpus &= other.free_gpus;
    }
}

impl Job {
    /// Applies the site's setting to the job's future attempts.
    pub(crate) fn set_gpu_sharing(&mut self, sharing: GpuSharing) {
        let Some(request) = self.spec.shape.node_selector.as_mut().and_then(|it| it.gpu_share.as_mut()) else { return };
        request.neighbours = match sharing {
            GpuSharing::Anyone => Neighbours::Anyone,
            GpuSharing::SameUser => Neighbours::User(self.user),
            GpuSharing::Off => Neighbours::Nobody,
        };
    }
}

impl Part {
    /// The GPU memory that a share may use; 0 for whole GPUs.
    pub fn gpu_mem_limit_mib(&self, node: &Node) -> u64 {
        let gpu = self.gpu_order.first().and_then(|slot| node.gpus.get(usize::from(*slot)));
        gpu.map_or(0, |gpu| memory_of_share(gpu.mem_mib, self.share_milli().into()))
    }
}

/// The MiB in these thousandths of a GPU.
pub(super) fn memory_of_share(gpu_mem_mib: u32, milli: u32) -> u64 {
    (u64::from(gpu_mem_mib) * u64::from(milli)).div_ceil(MILLI_PER_GPU.into())
}

impl State {
    pub(crate) fn describe_gpu_overrun(&self, lease: &Lease) -> String {
        let limit = |part: &Part| Some(part.gpu_mem_limit_mib(&self.nodes.get(&part.node)?.value));
        let (used_mib, limit_mib) = (lease.consumed.gpu_overrun_mib, lease.parts.first().and_then(limit).unwrap_or(0));
        format!("it used {used_mib} MiB of GPU memory, and its share allows {limit_mib} MiB")
    }

    /// The leases on a GPU, oldest first: one that holds all of it, or any number of shares.
    pub fn gpu_holders(&self, node: NodeId, slot: u8) -> impl Iterator<Item = (Token, &Part)> {
        let tokens = self.allocs.get(&node).map_or(&[][..], |alloc| match alloc.holders.get(&slot) {
            Some(token) => std::slice::from_ref(token),
            None if alloc.free_milli(slot, None) == GpuShare::FULL => &[],
            None => &alloc.leases,
        });
        tokens.iter().filter_map(move |token| {
            let part = self.leases.get(token)?.value.parts.iter().find(|part| part.node == node)?;
            part.gpu_order.contains(&slot).then_some((*token, part))
        })
    }

    /// Applies a new setting to all live jobs. Running attempts keep their shares.
    pub(crate) fn set_gpu_sharing(&mut self, sharing: GpuSharing) {
        let is_affected = |job: &Job| job.ended.is_none() && job.spec.shape.gpu_share().is_some();
        let jobs: Vec<JobId> = self.jobs.iter().filter(|(_, job)| is_affected(&job.value)).map(|(id, _)| *id).collect();
        for id in jobs {
            self.jobs.update(&id, |job| job.value.set_gpu_sharing(sharing));
        }
    }

    /// Why the job's request for a share is invalid.
    pub(crate) fn gpu_share_error(&self, spec: &JobSpec, gpu_types: &[String]) -> Option<String> {
        let error = match spec.shape.gpu_share()? {
            _ if self.meta.settings.planning.gpu_sharing == GpuSharing::Off => {
                "GPU sharing is turned off in this cluster: request a whole GPU"
            }
            ShareSize::Milli(0 | GpuShare::FULL..) => "a GPU share must be between 0.001 and 0.999",
            ShareSize::MemMib(0) => "a GPU share must have at least 1 MiB",
            _ if spec.shape.gpus() != 1 || spec.doublings() > 0 => {
                "a GPU share requires one node, one rank and one GPU"
            }
            _ if spec.shape.min_bandwidth_mbps > 0 => "a GPU share cannot have a minimum bandwidth",
            _ if gpu_types.iter().any(|name| is_slice_name(name)) => "a MIG slice cannot be shared",
            _ if spec.federation_policy().is_some() => "a job with a GPU share cannot run in another cluster",
            _ => return None,
        };
        Some(error.to_owned())
    }
}
