//! Bandwidth tables by class of machines. A table takes a linear program for each set of GPUs and depends on the class
//! alone, so all clones of `BandwidthCache` share them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use statemachine::record::Class;

use super::bandwidth::BandwidthTable;

/// Clones share their tables.
#[derive(Clone, Debug, Default)]
pub struct BandwidthCache(Arc<Mutex<BTreeMap<Class, Arc<BandwidthTable>>>>);

impl BandwidthCache {
    pub fn for_class(&self, class: &Class) -> Arc<BandwidthTable> {
        let known = self.map().get(class).cloned();
        known.unwrap_or_else(|| {
            // Not under the lock: two callers that need the same table at once both make it.
            let table = Arc::new(BandwidthTable::new(class));
            self.map().insert(class.clone(), table.clone());
            table
        })
    }

    fn map(&self) -> MutexGuard<'_, BTreeMap<Class, Arc<BandwidthTable>>> {
        self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}
