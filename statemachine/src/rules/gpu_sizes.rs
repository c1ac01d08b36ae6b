//! Caps on GPUs of one size, such as `a100-80gb`. A lease counts GPUs only by type, so each such cap stands for a rule of
//! its own, which matches the jobs that could get that size.

use std::collections::BTreeMap;

use crate::nodes::gpu_memory::split_size;
use crate::record::{Attribute, Cap, Criterion, Rule};
use crate::state::State;

impl Rule {
    pub(crate) fn rules_for_gpu_sizes(&self) -> impl Iterator<Item = Self> + use<> {
        let mut by_name: BTreeMap<String, Self> = BTreeMap::new();
        for (scope, cap) in &self.caps {
            for (name, gpus) in &cap.types {
                let Some((gpu_type, _)) = split_size(name) else { continue };
                let rule = by_name.entry(name.clone()).or_insert_with(|| self.for_gpu_size(name));
                rule.caps.insert(*scope, Cap { types: [(gpu_type.to_owned(), *gpus)].into(), ..Cap::default() });
            }
        }
        by_name.into_values()
    }

    fn for_gpu_size(&self, name: &str) -> Self {
        let mut when = self.when.clone();
        when.push(Criterion::OneOf(Attribute::GpuType, vec![name.to_owned()]));
        Self {
            name: format!("{} ({name})", self.name),
            when,
            unless: self.unless.clone(),
            message: self.message.clone(),
            is_derived: true,
            ..Self::default()
        }
    }
}

impl State {
    /// The rules of the site's file.
    pub fn stated_rules(&self) -> impl Iterator<Item = &Rule> {
        self.rules.iter().map(|(_, rule)| rule).filter(|rule| !rule.is_derived)
    }
}
