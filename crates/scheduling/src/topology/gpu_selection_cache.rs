//! Caches the best GPU set for each node class and request.

use std::collections::BTreeMap;
use std::sync::Arc;

use statemachine::record::Class;
use statemachine::{ClassId, State};

use super::bandwidth::{BandwidthCache, BandwidthTable};
use super::gpu_selection::{GpuRequest, GpuSelection, Shortage, choose};
use super::links::Mask;

/// Maximum number of choices kept, about 100 bytes each. At the limit all are dropped: computing them again costs less
/// than tracking their age.
const MAX_CACHED_SELECTIONS: usize = 65_536;

/// Memoized results of `choose`, by node class, request and usable GPUs.
#[derive(Clone, Debug, Default)]
pub(crate) struct GpuSelectionCache {
    shared: BandwidthCache,
    tables: BTreeMap<ClassId, Arc<BandwidthTable>>,
    known: BTreeMap<(ClassId, GpuRequest), BTreeMap<Mask, Result<GpuSelection, Shortage>>>,
    count: usize,
}

impl GpuSelectionCache {
    pub fn with(shared: BandwidthCache) -> Self {
        Self { shared, ..Self::default() }
    }

    /// Clears the cache and returns false if a node class has changed.
    pub fn revalidate(&mut self, state: &State) -> bool {
        let holds =
            |(class, table): (&ClassId, &Arc<BandwidthTable>)| state.classes.get(class) == Some(table.links().facts());
        let hold = self.tables.iter().all(holds);
        if !hold {
            *self = Self::with(self.shared.clone());
        }
        hold
    }

    pub fn choose(
        &mut self,
        state: &State,
        class: ClassId,
        usable: Mask,
        want: GpuRequest,
    ) -> &Result<GpuSelection, Shortage> {
        if self.count >= MAX_CACHED_SELECTIONS {
            self.known.clear();
            self.count = 0;
        }
        let Self { shared, tables, known, count } = self;
        known.entry((class, want)).or_default().entry(usable).or_insert_with(|| {
            *count += 1;
            let new = || shared.for_class(state.classes.get(&class).unwrap_or(&Class::default()));
            choose(tables.entry(class).or_insert_with(new), usable, want)
        })
    }
}
