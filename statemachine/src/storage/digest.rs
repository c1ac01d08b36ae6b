//! The digest of a state: the wrapping sum of the hashes of all records in memory. Only changed records are hashed
//! again. It depends on content alone, so replicas at the same index have the same digest. History enters through the
//! sums in its buckets; events, indexes and archived rows are left out.

use super::codec::{Tag, canonical, hash_row};
use super::rows;
use crate::state::State;

impl State {
    /// The digest. Costs about 1 us for each record changed since the last call, less if the image's thread has encoded
    /// the record already.
    pub fn digest(&mut self) -> u128 {
        let meta = self.meta_hash();
        rows::all_mut(self).into_iter().fold(meta, |sum, (tag, table)| sum.wrapping_add(table.digest(tag)))
    }

    /// Lets the next [`State::digest`] go on from that of another clone.
    pub fn take_digest(&mut self, other: &State) {
        rows::take_sums(self, other);
    }

    /// The digest computed anew from every record; must equal [`State::digest`].
    pub fn digest_from_scratch(&self) -> u128 {
        rows::all(self)
            .iter()
            .fold(self.meta_hash(), |sum, (tag, table)| sum.wrapping_add(table.sum_from_scratch(*tag)))
    }

    fn meta_hash(&self) -> u128 {
        let mut bytes = Vec::with_capacity(512);
        canonical(&self.meta, &mut bytes);
        hash_row(Tag::Meta, &[], &bytes)
    }
}
