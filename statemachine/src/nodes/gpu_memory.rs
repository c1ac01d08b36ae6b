//! Selects nodes by GPU memory: `--min-gpu-mem`, and type names with a size, such as `a100-80gb`.
//!
//! The planner treats a node's GPUs of one type as interchangeable. So a node qualifies only if every GPU that the job
//! could get there does.

use std::collections::{BTreeMap, BTreeSet};

use super::selector::GpuMemory;
use crate::id::GpuTypeId;
use crate::record::{Gpu, Node};
use crate::spec::{Shape, accepts};
use crate::state::State;

impl GpuTypeId {
    /// Stands for a type that is not known, or not chosen yet.
    pub const UNKNOWN: Self = Self(u16::MAX);
}

/// Splits `a100-80gb` into `a100` and 80.
pub fn split_size(name: &str) -> Option<(&str, u16)> {
    let (base, size) = name.strip_suffix("gb")?.rsplit_once('-')?;
    Some((base, size.parse().ok()?)).filter(|_| !base.is_empty())
}

/// ECC and the driver take up to a tenth of the nominal size: a 16 GB T4 has 14,912 MiB for jobs.
fn has_nominal_size(gpu: &Gpu, gb: u16) -> bool {
    (u64::from(gpu.mem_mib) * 100).checked_div(u64::from(gb) * 1_024).is_some_and(|pct| (90..105).contains(&pct))
}

impl GpuMemory {
    fn is_unrestricted(&self) -> bool {
        self.min_mib == 0 && self.sizes.values().all(BTreeSet::is_empty)
    }

    pub(super) fn allows(&self, node: &Node) -> bool {
        let qualifies = |gpu: &Gpu| {
            let has_minimum = u64::from(gpu.mem_mib) >= self.min_mib;
            match self.sizes.get(&gpu.gpu_type) {
                Some(sizes) => has_minimum && (sizes.is_empty() || sizes.iter().any(|gb| has_nominal_size(gpu, *gb))),
                None if self.sizes.is_empty() && accepts(&[], gpu.gpu_type) => has_minimum,
                // The job cannot get this GPU.
                None => true,
            }
        };
        self.is_unrestricted() || node.gpus.iter().all(qualifies)
    }
}

impl Node {
    /// The facts that [`GpuMemory`] depends on.
    pub fn gpu_sizes(&self) -> BTreeSet<(GpuTypeId, u32)> {
        self.gpus.iter().map(|gpu| (gpu.gpu_type, gpu.mem_mib)).collect()
    }
}

impl Shape {
    /// 0 = no minimum.
    pub fn min_gpu_mem_mib(&self) -> u64 {
        self.node_selector.as_ref().map_or(0, |selector| selector.gpu_memory.min_mib)
    }

    /// Replaces the accepted types, in order of preference. Each may have a nominal size in GB.
    pub fn set_gpu_types(&mut self, wanted: &[(GpuTypeId, Option<u16>)]) {
        let min_mib = if self.gpus_per_rank == 0 { 0 } else { self.min_gpu_mem_mib() };
        let mut memory = GpuMemory { min_mib, sizes: BTreeMap::new() };
        let mut types = Vec::new();
        for (id, gb) in wanted {
            if !types.contains(id) {
                types.push(*id);
            }
            memory.sizes.entry(*id).or_default().extend(gb.filter(|_| !wanted.contains(&(*id, None))));
        }
        self.gpu_types = types.into();
        if !memory.is_unrestricted() {
            self.node_selector.get_or_insert_default().gpu_memory = memory;
        } else if let Some(selector) = self.node_selector.as_mut().filter(|it| it.gpu_memory != GpuMemory::default()) {
            selector.gpu_memory = GpuMemory::default();
            self.node_selector.take_if(|selector| selector.is_empty());
        }
    }
}

impl State {
    /// Stores requested type names in a shape. A name that a node has registered is taken literally.
    pub(crate) fn resolve_gpu_types(&mut self, shape: &mut Shape, names: &[String]) {
        let wanted: Vec<_> = names.iter().map(|name| self.type_and_size(name)).collect();
        let wanted: Vec<_> = wanted.into_iter().map(|(name, gb)| (self.intern_gpu_type(name), gb)).collect();
        shape.set_gpu_types(&wanted);
    }

    /// Like `resolve_gpu_types`, but changes no state. An unknown name gets an ID that no GPU has.
    pub(crate) fn look_up_gpu_types(&self, shape: &mut Shape, names: &[String]) {
        let wanted = names.iter().map(|name| self.type_and_size(name));
        let wanted: Vec<_> = wanted.map(|(name, gb)| (self.gpu_type(name).unwrap_or(GpuTypeId::UNKNOWN), gb)).collect();
        shape.set_gpu_types(&wanted);
    }

    /// Splits a name such as `a100-80gb`, unless nodes call their type so.
    pub fn type_and_size<'n>(&self, name: &'n str) -> (&'n str, Option<u16>) {
        match split_size(name) {
            Some((base, gb)) if self.meta.level >= 3 && !self.is_registered_type(name) => (base, Some(gb)),
            _ => (name, None),
        }
    }

    fn is_registered_type(&self, name: &str) -> bool {
        let Some(id) = self.gpu_type(name) else { return false };
        self.nodes.iter().any(|(_, node)| node.value.gpus.iter().any(|gpu| gpu.gpu_type == id))
    }

    /// The shape's types as a request names them, sizes included.
    pub fn requested_gpu_types(&self, shape: &Shape) -> Vec<String> {
        let names = |id: &GpuTypeId| {
            let name = self.gpu_type_name(*id);
            match shape.node_selector.as_ref().and_then(|selector| selector.gpu_memory.sizes.get(id)) {
                Some(sizes) if !sizes.is_empty() => sizes.iter().map(|gb| format!("{name}-{gb}gb")).collect(),
                _ => vec![name.to_owned()],
            }
        };
        shape.gpu_types.iter().flat_map(names).collect()
    }
}
