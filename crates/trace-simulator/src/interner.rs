//! Interns strings as small integers.

use std::collections::BTreeMap;

/// A name's number is its index in `names`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interner {
    ids: BTreeMap<String, u32>,
    pub names: Vec<String>,
}

impl Interner {
    pub fn intern(&mut self, name: &str) -> u32 {
        if let Some(known) = self.ids.get(name) {
            return *known;
        }
        let number = self.names.len() as u32;
        self.names.push(name.to_owned());
        self.ids.insert(name.to_owned(), number);
        number
    }

    pub fn find(&self, name: &str) -> Option<u32> {
        self.ids.get(name).copied()
    }

    /// The name of a number that `intern` has returned.
    pub fn name(&self, number: u32) -> &str {
        &self.names[number as usize]
    }
}
