//! One table of the state: an ordered persistent map with O(1) clones. It keeps its rows as they were at the last
//! digest and at the last flush of the image: what has changed since is found by comparing, off the path of entries.
//! `storage` encodes its rows.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

/// Ordered records of one kind. Cloning is O(1); clones share rows until one of them changes.
#[derive(Clone, Debug)]
pub struct Table<K: Ord + Clone, V> {
    rows: OrdMap<K, Shared<V>>,
    /// The rows whose hashes make `sum`; `None` = the present ones.
    summed: Option<OrdMap<K, Shared<V>>>,
    /// Wrapping sum of these hashes, each of which is known.
    sum: u128,
    /// The rows at the last flush of the image; `None` = the present ones.
    cut: Option<OrdMap<K, Shared<V>>>,
    /// Changes since then; a row that changes again at once counts once.
    uncut: usize,
}

/// A record, shared by all clones of its table. Reads like the record itself.
#[derive(Debug)]
pub struct Shared<V>(Arc<Row<V>>);

/// A record with its hash. A separate map of hashes would need four times the memory. Besides, the image's thread,
/// which encodes the record anyway, can set the hash for the thread that applies entries.
#[derive(Debug)]
struct Row<V> {
    record: V,
    /// The hash of this content, once it was computed: a u128 in two halves, so that it aligns to 8 bytes.
    hash: OnceLock<[u64; 2]>,
}

impl<V> Shared<V> {
    fn new(record: V) -> Self {
        Self(Arc::new(Row { record, hash: OnceLock::new() }))
    }

    fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// The record's hash, if it was computed before.
    pub(crate) fn known_hash(&self) -> Option<u128> {
        self.0.hash.get().map(|[high, low]| u128::from(*high) << 64 | u128::from(*low))
    }

    /// Keeps the record's hash, which the caller computed from this content.
    pub(crate) fn set_hash(&self, hash: u128) {
        let halves = [(hash >> 64) as u64, hash as u64];
        debug_assert_eq!(self.0.hash.get().unwrap_or(&halves), &halves, "one content, one hash");
        // Another thread may have set the same hash before.
        let _ = self.0.hash.set(halves);
    }
}

impl<V> Clone for Shared<V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<V> Deref for Shared<V> {
    type Target = V;

    fn deref(&self) -> &V {
        &self.0.record
    }
}

impl<V> AsRef<V> for Shared<V> {
    fn as_ref(&self) -> &V {
        self
    }
}

/// Equal only if it is the same row, not just the same content.
impl<V> PartialEq for Shared<V> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<V: Clone> Clone for Row<V> {
    /// A row is copied in order to be changed, so the copy has no hash.
    fn clone(&self) -> Self {
        Self { record: self.record.clone(), hash: OnceLock::new() }
    }
}

impl<K: Ord + Clone, V> Default for Table<K, V> {
    fn default() -> Self {
        Self { rows: OrdMap::new(), summed: None, sum: 0, cut: None, uncut: 0 }
    }
}

impl<K: Ord + Clone, V: Clone> Table<K, V> {
    pub fn get(&self, key: &K) -> Option<&V> {
        self.rows.get(key).map(Shared::as_ref)
    }

    /// [`Self::get`] with a fast path for keys at or beyond the last one.
    pub(crate) fn get_recent(&self, key: &K) -> Option<&V> {
        let (last, row) = self.rows.get_max()?;
        if key < last { self.get(key) } else { (key == last).then_some(row) }
    }

    /// The shared row, for a reader that outlives the borrow.
    pub fn get_arc(&self, key: &K) -> Option<Shared<V>> {
        self.rows.get(key).cloned()
    }

    pub fn contains(&self, key: &K) -> bool {
        self.rows.contains_key(key)
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether the two clones have the same rows, in O(1). `false` may also mean that a change was undone.
    pub fn is_same(&self, other: &Self) -> bool {
        self.rows.ptr_eq(&other.rows)
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Keys whose rows were added, changed or removed between two clones, in order. The cost grows with the changes
    /// only, since shared parts are skipped. Includes rows whose change was undone.
    pub fn changed_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = &'a K> {
        before.rows.diff(&self.rows).map(key_of)
    }

    /// Rows in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        self.rows.iter().map(|(key, row)| (key, row.as_ref()))
    }

    /// Rows of a key range, in key order.
    pub fn range<R: std::ops::RangeBounds<K>>(&self, range: R) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.shared_range(range).map(|(key, row)| (key, row.as_ref()))
    }

    pub fn insert(&mut self, key: K, value: V) {
        self.keep_former();
        let old = self.rows.insert(key, Shared::new(value));
        self.uncut += usize::from(old.is_none_or(|old| old.is_shared()));
    }

    /// Changes the row in place, or a copy of it if a clone still shares it. `None` if there is no such row.
    pub fn update<T>(&mut self, key: &K, change: impl FnOnce(&mut V) -> T) -> Option<T> {
        if self.cut.is_none() || self.summed.is_none() {
            self.rows.get(key)?;
            self.keep_former();
        }
        let shared = self.rows.get_mut(key)?;
        self.uncut += usize::from(shared.is_shared());
        let row = Arc::make_mut(&mut shared.0);
        row.hash = OnceLock::new();
        Some(change(&mut row.record))
    }

    pub fn remove(&mut self, key: &K) -> Option<Shared<V>> {
        self.rows.get(key)?;
        self.keep_former();
        self.uncut += 1;
        self.rows.remove(key)
    }

    /// Call it before each change.
    fn keep_former(&mut self) {
        for former in [&mut self.summed, &mut self.cut] {
            former.get_or_insert_with(|| self.rows.clone());
        }
    }

    /// About how many rows have changed since the last flush; 0 only if none has.
    pub(crate) fn unflushed_rows(&self) -> usize {
        self.uncut
    }

    /// The keys changed since the last flush, in order.
    pub(crate) fn changed_since_flush(&self) -> impl Iterator<Item = &K> {
        self.cut.iter().flat_map(|cut| cut.diff(&self.rows)).map(key_of)
    }

    pub(crate) fn mark_cut(&mut self) {
        (self.cut, self.uncut) = (None, 0);
    }

    /// Undoes [`Self::mark_cut`]. `before`: a clone from just before that.
    pub(crate) fn unmark_cut(&mut self, before: &Self) {
        self.cut = before.cut.clone().or(self.cut.take());
        self.uncut += before.uncut;
    }

    /// The wrapping sum of the hashes of all rows. `hash` is called only for new rows.
    pub(crate) fn sum(&mut self, mut hash: impl FnMut(&K, &V) -> u128) -> u128 {
        let Some(summed) = self.summed.take() else { return self.sum };
        for item in summed.diff(&self.rows) {
            if let DiffItem::Remove(_, old) | DiffItem::Update { old: (_, old), .. } = item {
                self.sum = self.sum.wrapping_sub(old.known_hash().expect("a summed row keeps its hash"));
            }
            if let DiffItem::Add(key, new) | DiffItem::Update { new: (key, new), .. } = item {
                let hash = new.known_hash().unwrap_or_else(|| hash(key, new));
                new.set_hash(hash);
                self.sum = self.sum.wrapping_add(hash);
            }
        }
        self.sum
    }

    /// Adopts the sum of another clone, which another thread may have computed.
    pub(crate) fn take_sum(&mut self, other: &Self) {
        let summed = other.summed.as_ref().unwrap_or(&other.rows);
        (self.summed, self.sum) = ((!summed.ptr_eq(&self.rows)).then(|| summed.clone()), other.sum);
    }

    pub(crate) fn shared_range<R: std::ops::RangeBounds<K>>(
        &self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = (&K, &Shared<V>)> {
        self.rows.range(range)
    }

    /// Loads a row as it was stored. It counts neither as a change to digest nor as one to write.
    pub(crate) fn restore(&mut self, key: K, value: V, hash: u128) {
        let row = Shared::new(value);
        row.set_hash(hash);
        self.sum = self.sum.wrapping_add(hash);
        let old = self.rows.insert(key, row);
        debug_assert!(old.is_none(), "a table is restored from empty");
    }
}

fn key_of<'a, K, V>(item: DiffItem<'a, 'a, K, V>) -> &'a K {
    match item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => key,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updating_a_table_does_not_modify_its_clones() {
        let mut table = Table::<u32, String>::default();
        table.insert(1, "a".into());
        let before = table.clone();
        table.update(&1, |text| text.push('b')).expect("row 1");
        table.remove(&2);
        assert_eq!((before.get(&1).unwrap().as_str(), table.get(&1).unwrap().as_str()), ("a", "ab"));
        assert_eq!(table.update(&7, |_| ()), None);
        table.mark_cut();
        table.insert(3, "c".into());
        (0..9).for_each(|_| table.update(&3, |text| text.push('d')).expect("row 3"));
        assert_eq!((table.changed_since_flush().collect::<Vec<_>>(), table.unflushed_rows()), (vec![&3], 1));
    }

    #[test]
    fn changes_between_two_clones_are_reported() {
        let mut table = Table::<u32, String>::default();
        (0..1_000).for_each(|key| table.insert(key, "a".into()));
        let before = table.clone();
        assert_eq!(table.changed_since(&before).count(), 0);
        table.update(&500, |text| text.push('b')).expect("row 500");
        table.insert(2_000, "c".into());
        table.remove(&3);
        table.insert(7, "a".into());
        assert_eq!(table.changed_since(&before).copied().collect::<Vec<_>>(), [3, 7, 500, 2_000]);
        assert_eq!(before.changed_since(&table).copied().collect::<Vec<_>>(), [3, 7, 500, 2_000]);
        assert_eq!(table.changed_since(&Table::default()).count(), 1_000);
    }

    #[test]
    fn a_row_has_24_bytes_of_overhead() {
        assert_eq!(size_of::<Row<[u64; 4]>>(), 32 + 24);
    }

    /// Hundreds of thousands of jobs may wait, so rarely used fields are boxed. The allocator's next larger block has
    /// 384 bytes.
    #[test]
    fn a_pending_jobs_row_fits_in_320_bytes() {
        const COUNTS_OF_ARC: usize = 16;
        assert!(size_of::<Row<crate::record::Versioned<crate::record::Job>>>() + COUNTS_OF_ARC <= 320);
    }
}
