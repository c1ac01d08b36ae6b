//! Writes a reproducible archive: its bytes depend only on names, contents and the executable bit, and, if a build
//! tool may compare them, on the order of the modification times.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;

use flate2::Compression;
use flate2::write::GzEncoder;
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use super::listing::{Entry, Kind, Listing};
use super::unreadable;
use crate::exit::Failure;
use crate::output::progress::{Progress, bar};

/// Names and extensions of the files of tools that rebuild what is older than its source.
const BUILD_FILES: [&str; 8] = ["Makefile", "makefile", "GNUmakefile", "Snakefile", "mk", "smk", "ninja", "pyx"];
/// Between consecutive archived times. Agents turn it into a microsecond, which a time in floating point still resolves.
const TIME_STEP_SECONDS: u64 = 1_000;

struct HashedFile(File, Sha256);

impl Write for HashedFile {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.write_all(data).map_err(temporary_file_error)?;
        self.1.update(data);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn temporary_file_error(error: io::Error) -> io::Error {
    io::Error::other(format!("cannot write the archive in {} (TMPDIR): {error}", std::env::temp_dir().display()))
}

/// Returns an unnamed temporary file and its digest.
pub fn pack(listing: &Listing) -> Result<(File, String), Failure> {
    let file = HashedFile(tempfile::tempfile().map_err(temporary_file_error)?, Sha256::new());
    let mut tar = Builder::new(BufWriter::with_capacity(1 << 16, GzEncoder::new(file, Compression::fast())));
    let (mut progress, total, mut done) = (Progress::new(), listing.bytes(), 0);
    let times = ordered_times(listing);
    for (path, entry) in &listing.entries {
        progress.now_and_then(|| bar(done >> 10, total >> 10, "KiB packed"));
        append(&mut tar, &listing.root, path, entry, &times)
            .map_err(|error| unreadable(format!("{path:?}: {error}")))?;
        done += entry.size;
    }
    let HashedFile(file, hash) = tar.into_inner()?.into_inner().map_err(io::Error::from)?.finish()?;
    Ok((file, hex::encode(hash.finalize())))
}

/// Empty without a build file, so that touching a file does not change the digest.
fn ordered_times(listing: &Listing) -> Vec<SystemTime> {
    let mut suffixes = listing.entries.keys().filter_map(|path| path.file_name()?.to_str()?.rsplit('.').next());
    if !suffixes.any(|suffix| BUILD_FILES.contains(&suffix)) {
        return Vec::new();
    }
    let time = |entry: &Entry| if let Kind::File { modified } = entry.kind { Some(modified) } else { None };
    let mut times: Vec<_> = listing.entries.values().filter_map(time).collect();
    times.sort_unstable();
    times
}

fn append(
    tar: &mut Builder<impl Write>,
    root: &Path,
    path: &Path,
    entry: &Entry,
    times: &[SystemTime],
) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_size(entry.size);
    header.set_mode(0o755);
    match &entry.kind {
        Kind::Directory => {
            header.set_entry_type(EntryType::Directory);
            return tar.append_data(&mut header, path, io::empty());
        }
        Kind::Link { target } => {
            header.set_entry_type(EntryType::Symlink);
            return tar.append_link(&mut header, path, target);
        }
        Kind::Generated { content } => {
            header.set_mode(0o644);
            return tar.append_data(&mut header, path, content.as_bytes());
        }
        Kind::File { modified } => {
            header.set_mtime(times.partition_point(|time| time < modified) as u64 * TIME_STEP_SECONDS)
        }
    }
    let file = File::open(root.join(path))?;
    if file.metadata()?.mode() & 0o100 == 0 {
        header.set_mode(0o644);
    }
    // A log may grow meanwhile, but the header's size must hold.
    let mut content = file.take(entry.size);
    tar.append_data(&mut header, path, &mut content)?;
    if content.limit() > 0 { Err(io::Error::other("it shrank while it was read")) } else { Ok(()) }
}
