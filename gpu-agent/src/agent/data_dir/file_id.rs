//! Identifies a file by inode and birth time, to distinguish it from a copy with the same content.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::UNIX_EPOCH;

/// Identity of a file: its inode, and its birth time where the file system records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    pub inode: u64,
    pub born_ns: Option<u128>,
}

impl FileId {
    pub fn from_file(file: &File) -> io::Result<Self> {
        let facts = file.metadata()?;
        let born = facts.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
        Ok(Self { inode: facts.ino(), born_ns: born.map(|born| born.as_nanos()) })
    }

    pub fn parse<'a>(mut words: impl Iterator<Item = &'a str>) -> Option<Self> {
        let inode = words.next()?.parse().ok()?;
        Some(Self { inode, born_ns: words.next().and_then(|born| born.parse().ok()) })
    }

    pub fn text(self) -> String {
        format!("{} {}", self.inode, self.born_ns.map_or_else(|| "-".to_owned(), |born| born.to_string()))
    }

    /// The birth time decides where it is known: an inode number can recur on another file system, and some file
    /// systems assign new numbers.
    pub fn is_copy_of(self, marked: FileId) -> bool {
        match (self.born_ns, marked.born_ns) {
            (Some(now), Some(then)) => now != then,
            _ => self.inode != marked.inode,
        }
    }
}

/// The identity that a file stores in its own content, to distinguish it from a copy.
pub fn own_mark(file: &File) -> io::Result<String> {
    FileId::from_file(file).map(FileId::text)
}

/// Whether this file has the content of another one, whose [`own_mark`] is `noted`. One without a mark counts as the original.
pub fn is_copy(file: &File, noted: &str) -> io::Result<bool> {
    let now = FileId::from_file(file)?;
    Ok(FileId::parse(noted.split_whitespace()).is_some_and(|marked| now.is_copy_of(marked)))
}
