//! Helpers to allocate disk space, check free space and recognize disk-full errors.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::fstatvfs;

use crate::data_dir::handle::OpenDir;

/// A block of zeros for writing and comparing.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Fills the range of the file with zeros, and extends the file if it is shorter.
pub(super) fn write_zeros(file: &File, range: Range<u64>) -> io::Result<()> {
    let mut at = range.start;
    while at < range.end {
        let n = (range.end - at).min(ZEROS.len() as u64);
        file.write_all_at(&ZEROS[..n as usize], at)?;
        at += n;
    }
    Ok(())
}

pub(super) fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(ZEROS.len()).all(|chunk| *chunk == ZEROS[..chunk.len()])
}

/// Whether the disk of `dir` has twice this much free. Files that only make the log faster, or can wait, must not fill
/// a disk.
pub(super) fn is_ample(dir: &OpenDir, bytes: u64) -> io::Result<bool> {
    let disk = fstatvfs(&dir.file)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize) >= bytes.saturating_mul(2))
}

/// Whether the error means a full disk or an exceeded quota.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
