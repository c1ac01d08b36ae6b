//! The tasks of an array: their indexes, and their job IDs, which follow the array's own.

use proto::v1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Task {
    pub id: u64,
    /// For a lone task: the array in which it stands for a task.
    pub array: u64,
    pub index: u32,
    /// It is an ordinary job that reruns one task.
    pub is_lone: bool,
}

impl Task {
    /// As commands take it, such as `17_5`.
    pub fn label(self) -> String {
        if self.is_lone { self.id.to_string() } else { format!("{}_{}", self.array, self.index) }
    }
}

/// All indexes of an array; none for another job.
pub fn ranges(array: &v1::Job) -> &[v1::IndexRange] {
    array.spec.as_ref().and_then(|spec| spec.array.as_ref()).map_or(&[], |array| &array.ranges)
}

/// The tasks of `array` that have one of these indexes, in order.
pub fn selected<'a>(array: &'a v1::Job, indexes: &'a [v1::IndexRange]) -> impl Iterator<Item = Task> + 'a {
    let all = ranges(array).iter().flat_map(|range| range.first..=range.last);
    let all = all.zip(array.id + 1..).map(|(index, id)| Task { id, array: array.id, index, is_lone: false });
    all.filter(|task| nth_of(indexes, task.index).is_some())
}

/// How many indexes come before this one.
pub fn nth_of(ranges: &[v1::IndexRange], index: u32) -> Option<u32> {
    let mut before = 0;
    for range in ranges {
        if (range.first..=range.last).contains(&index) {
            return Some(before + (index - range.first));
        }
        before += range.last - range.first + 1;
    }
    None
}

/// Merges adjacent and overlapping ranges, in ascending order.
pub fn join(ranges: &mut Vec<v1::IndexRange>) {
    ranges.dedup_by(|next, range| {
        let joins = next.first <= range.last.saturating_add(1);
        if joins {
            range.last = range.last.max(next.last);
        }
        joins
    });
}

/// The indexes in any of these ranges, ascending.
pub fn union(ranges: impl IntoIterator<Item = v1::IndexRange>) -> Vec<v1::IndexRange> {
    let mut ranges = Vec::from_iter(ranges);
    ranges.sort_unstable_by_key(|range| range.first);
    join(&mut ranges);
    ranges
}

/// The number of indexes.
pub fn count(ranges: &[v1::IndexRange]) -> u32 {
    ranges.iter().map(|range| range.last - range.first + 1).sum()
}

/// Whether the ascending `ranges` have this index.
pub fn contains(ranges: &[v1::IndexRange], index: u32) -> bool {
    ranges.get(ranges.partition_point(|range| range.last < index)).is_some_and(|range| range.first <= index)
}

/// The parts of `ranges` that are not in the ascending `others`.
pub fn difference(ranges: &[v1::IndexRange], others: &[v1::IndexRange]) -> Vec<v1::IndexRange> {
    ranges.iter().flat_map(|range| without(*range, others)).collect()
}

/// The parts of `ranges` that are also in the ascending `others`, in the order of `ranges`.
pub fn intersection(ranges: &[v1::IndexRange], others: &[v1::IndexRange]) -> Vec<v1::IndexRange> {
    let mut common = Vec::new();
    for range in ranges {
        let from = others.partition_point(|other| other.last < range.first);
        for other in others[from..].iter().take_while(|other| other.first <= range.last) {
            common.push(v1::IndexRange { first: range.first.max(other.first), last: range.last.min(other.last) });
        }
    }
    common
}

/// Subtracts the ascending `cancelled` ranges from `range`.
pub fn without(range: v1::IndexRange, cancelled: &[v1::IndexRange]) -> Vec<v1::IndexRange> {
    let mut left = Vec::new();
    let mut next = Some(range.first);
    let from = cancelled.partition_point(|gap| gap.last < range.first);
    for gap in cancelled[from..].iter().take_while(|gap| gap.first <= range.last) {
        if let Some(first) = next.filter(|first| *first < gap.first) {
            left.push(v1::IndexRange { first, last: gap.first - 1 });
        }
        next = gap.last.checked_add(1).filter(|next| *next <= range.last);
    }
    left.extend(next.map(|first| v1::IndexRange { first, last: range.last }));
    left
}

/// The indexes of an array that have not started and still may; none for another job.
pub fn unstarted(job: &v1::Job) -> Vec<v1::IndexRange> {
    let array = job.spec.as_ref().and_then(|spec| spec.array.as_ref());
    let (Some(array), Some(progress)) = (array, &job.array) else { return Vec::new() };
    if progress.left > 0 && !job.unstarted_indexes.is_empty() {
        return job.unstarted_indexes.clone();
    }
    let mut left = Vec::new();
    for range in array.ranges.iter().filter(|range| progress.left > 0 && range.last >= progress.next_index) {
        let first = range.first.max(progress.next_index);
        left.extend(without(v1::IndexRange { first, last: range.last }, &job.cancelled_indexes));
    }
    left
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(pairs: &[(u32, u32)]) -> Vec<v1::IndexRange> {
        pairs.iter().map(|&(first, last)| v1::IndexRange { first, last }).collect()
    }

    #[test]
    fn overlapping_ranges_are_merged_and_intersected() {
        let mut named = ranges(&[(2, 9), (3, 4), (24, 24), (25, u32::MAX)]);
        join(&mut named);
        assert_eq!(named, ranges(&[(2, 9), (24, u32::MAX)]));
        assert_eq!(intersection(&named, &ranges(&[(0, 3), (8, 8), (20, 29)])), ranges(&[(2, 3), (8, 8), (24, 29)]));
    }

    #[test]
    fn a_task_index_maps_to_its_offset_in_the_ranges() {
        let all = ranges(&[(3, 5), (10, 10), (20, 29)]);
        assert_eq!([3, 5, 10, 21, 6].map(|index| nth_of(&all, index)), [Some(0), Some(2), Some(3), Some(5), None]);
    }
}
