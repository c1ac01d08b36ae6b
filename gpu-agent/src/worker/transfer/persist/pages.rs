//! Estimates how much of a file was rewritten in place. A database changes a few pages all the time, whereas a save
//! rewrites them all. Reading a fixed number of pages tells the two apart at the same cost for any size.

use std::fs::File;
use std::os::unix::fs::FileExt;

use serde::{Deserialize, Serialize};

use super::survey::{Stamp, hash};
use crate::clock::wall_ms;
use crate::worker::file_map::FileMap;

const PAGE_BYTES: u64 = 4096;
/// The estimate is exact for a file that has no more.
const MAX_PAGES: u64 = 2048;

/// Evenly spaced pages of a file's data.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PageSample {
    inode: u64,
    length: u64,
    data_bytes: u64,
    /// The bytes that each page stands for.
    stride: u64,
    pages: Vec<Page>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Page {
    offset: u64,
    bytes: u64,
    /// `None` if it cannot be read.
    hash: Option<u64>,
}

impl Page {
    fn read(file: &File, offset: u64, bytes: u64) -> Self {
        let mut buffer = [0; PAGE_BYTES as usize];
        let content = &mut buffer[..bytes.min(PAGE_BYTES) as usize];
        let hash = file.read_exact_at(content, offset).ok().map(|()| hash(blake3::hash(content)));
        Self { offset, bytes, hash }
    }
}

impl PageSample {
    pub fn take(file: &File, stamp: Stamp) -> Self {
        let map = FileMap::find(file, stamp.size);
        let stride = map.data_bytes().div_ceil(MAX_PAGES).max(PAGE_BYTES);
        // The pages differ each time, or one that always changes, such as a header, would always count for a whole stride.
        let mut gap = hash(wall_ms()) % (stride - PAGE_BYTES + 1);
        let mut pages = Vec::new();
        for range in map.data() {
            let mut offset = range.start + gap;
            while offset < range.end {
                pages.push(Page::read(file, offset, PAGE_BYTES.min(range.end - offset)));
                offset += stride;
            }
            gap = offset - range.end;
        }
        Self { inode: stamp.inode, length: stamp.size, data_bytes: map.data_bytes(), stride, pages }
    }

    /// Of the data that the file had then.
    pub fn rewritten_bytes(&self, file: &File) -> u64 {
        let changed = self.pages.iter().filter(|page| Page::read(file, page.offset, page.bytes) != **page);
        changed.count() as u64 * self.stride
    }

    /// What was rewritten or added in the file, which now has this stamp. All of it counts if it was replaced or
    /// truncated, as a save does first.
    pub fn changed_bytes(&self, file: &File, now: Stamp) -> u64 {
        let data_bytes = FileMap::find(file, now.size).data_bytes();
        if now.inode != self.inode || now.size < self.length {
            return data_bytes.max(self.data_bytes);
        }
        self.rewritten_bytes(file) + data_bytes.saturating_sub(self.data_bytes)
    }
}
