//! Where a sparse file has data. Whatever counts, hashes or copies a job's file goes by its map, so that a hole costs
//! nothing. File systems differ in the holes that they keep, so a stored copy records the map of its original.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::{File, Metadata};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{self, seek};
use rustix::io::Errno;

/// A file with less in holes is treated as if it had none, which every release can read.
const MIN_SPARSE_BYTES: u64 = 1 << 20;
/// Of one file. Beyond this, its smallest holes count as data.
const MAX_HOLES: usize = 100_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileMap {
    length: u64,
    /// In order, and within the length.
    holes: Vec<Range<u64>>,
}

impl FileMap {
    pub fn dense(length: u64) -> Self {
        Self { length, holes: Vec::new() }
    }

    /// Spares most files the search, which makes some file systems write them out first.
    pub fn may_have_holes(meta: &Metadata) -> bool {
        meta.len().saturating_sub(meta.blocks().saturating_mul(512)) >= MIN_SPARSE_BYTES
    }

    /// Asks the file system about the first `length` bytes. What it cannot tell counts as data.
    pub fn find(file: &File, length: u64) -> Self {
        if !file.metadata().is_ok_and(|meta| Self::may_have_holes(&meta)) {
            return Self::dense(length);
        }
        let (mut largest, mut offset) = (BinaryHeap::new(), 0);
        while let Some(hole) = next_hole(file, offset..length) {
            offset = hole.end;
            largest.push(Reverse((hole.end - hole.start, hole.start)));
            if largest.len() > MAX_HOLES {
                largest.pop();
            }
        }
        let mut holes: Vec<_> = largest.into_iter().map(|Reverse((bytes, start))| start..start + bytes).collect();
        holes.sort_unstable_by_key(|hole| hole.start);
        let map = Self { length, holes };
        // A compressed file also takes less space than its length.
        if length - map.data_bytes() >= MIN_SPARSE_BYTES { map } else { Self::dense(length) }
    }

    /// The reverse of [`Self::bounds`]. `None` if they describe no file of this length.
    pub fn from_bounds(length: u64, bounds: &[u64]) -> Option<Self> {
        let (holes, unpaired) = bounds.as_chunks();
        let is_valid = unpaired.is_empty()
            && holes.len() <= MAX_HOLES
            && bounds.is_sorted()
            && bounds.last().is_none_or(|end| *end <= length);
        is_valid.then(|| Self { length, holes: holes.iter().map(|&[start, end]| start..end).collect() })
    }

    /// The start and the end of each hole.
    pub fn bounds(&self) -> Vec<u64> {
        self.holes.iter().flat_map(|hole| [hole.start, hole.end]).collect()
    }

    /// The length, the number of bounds, and the bounds, as little-endian `u64`s. Stored digests depend on these bytes.
    pub fn encode(&self) -> Vec<u8> {
        let bounds = self.bounds();
        [self.length, bounds.len() as u64].into_iter().chain(bounds).flat_map(u64::to_le_bytes).collect()
    }

    pub fn decode(mut input: impl Read) -> io::Result<Self> {
        let malformed = || io::Error::other("the map of a sparse file is malformed");
        let mut number = || {
            let mut bytes = [0; 8];
            input.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
        };
        let (length, count) = (number()?, number()?);
        if count > 2 * MAX_HOLES as u64 {
            return Err(malformed());
        }
        let bounds = (0..count).map(|_| number()).collect::<io::Result<Vec<_>>>()?;
        Self::from_bounds(length, &bounds).ok_or_else(malformed)
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    pub fn is_sparse(&self) -> bool {
        !self.holes.is_empty()
    }

    pub fn data_bytes(&self) -> u64 {
        self.data().map(|range| range.end - range.start).sum()
    }

    /// The ranges between the holes.
    pub fn data(&self) -> impl Iterator<Item = Range<u64>> + use<'_> {
        let starts = [0].into_iter().chain(self.holes.iter().map(|hole| hole.end));
        let ends = self.holes.iter().map(|hole| hole.start).chain([self.length]);
        starts.zip(ends).map(|(start, end)| start..end).filter(|range| !range.is_empty())
    }

    /// Reads the file's data without its holes. It ends early if the file does.
    pub fn reader<'a>(&'a self, file: &'a File) -> impl Read + use<'a> {
        DataReader { file, current: 0..0, later: self.data() }
    }

    /// Copies the data to the same offsets of another file. The kernel shares their blocks where it can. Returns the map
    /// of what was copied, which is shorter if `from` is.
    pub fn copy(&self, mut from: &File, mut to: &File) -> io::Result<Self> {
        for range in self.data() {
            from.seek(SeekFrom::Start(range.start))?;
            to.seek(SeekFrom::Start(range.start))?;
            let end = range.start + io::copy(&mut from.take(range.end - range.start), &mut to)?;
            if end < range.end {
                let holes = self.holes.iter().filter(|hole| hole.end <= end).cloned().collect();
                return Ok(Self { length: end, holes });
            }
        }
        Ok(self.clone())
    }
}

/// The first hole that begins within the range, up to the range's end.
fn next_hole(file: &File, within: Range<u64>) -> Option<Range<u64>> {
    let start = seek(file, fs::SeekFrom::Hole(within.start)).ok().filter(|start| within.contains(start))?;
    let end = match seek(file, fs::SeekFrom::Data(start)) {
        // No data follows.
        Err(Errno::NXIO) => file.metadata().ok()?.len(),
        end => end.ok()?,
    };
    Some(start..end.min(within.end)).filter(|hole| !hole.is_empty())
}

struct DataReader<'a, I> {
    file: &'a File,
    current: Range<u64>,
    later: I,
}

impl<I: Iterator<Item = Range<u64>>> Read for DataReader<'_, I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            self.current = self.later.next().unwrap_or(0..0);
        }
        let wanted = (self.current.end - self.current.start).min(buffer.len() as u64) as usize;
        let count = self.file.read_at(&mut buffer[..wanted], self.current.start)?;
        self.current.start += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_map_is_refused() {
        let decode = |numbers: &[u64]| {
            let bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
            FileMap::decode(bytes.as_slice()).ok().map(|map| map.data_bytes())
        };
        assert_eq!(decode(&[10, 4, 0, 2, 5, 10]), Some(3));
        let malformed: [&[u64]; 6] =
            [&[10, 1, 0], &[10, 2, 5, 2], &[10, 2, 0, 11], &[10, 4, 0, 5, 4, 6], &[10, u64::MAX], &[10, 2, 0]];
        assert_eq!(malformed.map(decode), [None; 6]);
    }
}
