//! Licenses of the whole cluster: how many there are, and which leases hold them.

use crate::id::Token;
use crate::record::Counts;
use crate::spec::JobSpec;
use crate::state::{Index, State};

/// Too few of a license are free for a job.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("needs {needs} of license {name}, {free} of {all} are free")]
pub struct LicenseShortage {
    pub name: String,
    pub needs: u32,
    pub free: u32,
    pub all: u32,
}

impl State {
    /// How many of this license the cluster has.
    pub fn licenses_of(&self, name: &str) -> u32 {
        self.meta.licenses.get(name).map_or(0, |license| license.count)
    }

    /// The leases that hold this license, each with how many.
    pub fn license_holders(&self, name: &str) -> impl Iterator<Item = (Token, u32)> {
        let held = self.index.licenses.range((name.to_owned(), Token(0))..);
        held.take_while(move |((of, _), _)| of == name).map(|((_, token), count)| (*token, *count))
    }

    /// How many of this license are held.
    pub fn licenses_held(&self, name: &str) -> u32 {
        self.license_holders(name).fold(0, |sum, (_, count)| sum.saturating_add(count))
    }

    /// The first license that keeps the job from starting.
    pub fn license_lack(&self, spec: &JobSpec) -> Option<LicenseShortage> {
        spec.licenses().into_iter().flatten().find_map(|(name, needs)| {
            let all = self.licenses_of(name);
            let free = all.saturating_sub(self.licenses_held(name));
            (free < *needs).then(|| LicenseShortage { name: name.clone(), needs: *needs, free, all })
        })
    }
}

impl Index {
    /// Counts the licenses of a lease that begins or is closed.
    pub(crate) fn count_licenses(&mut self, token: Token, licenses: Option<&Counts>, begins: bool) {
        for (name, count) in licenses.into_iter().flatten() {
            let key = (name.clone(), token);
            if begins {
                self.licenses.insert(key, *count)
            } else {
                self.licenses.remove(&key)
            };
        }
    }
}
