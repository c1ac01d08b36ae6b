//! Unpacks a tree's archive as it arrives.

use std::io::{self, BufReader, Read};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::process::fchdir;
use serde::{Deserialize, Serialize};

use super::{CHUNK_BYTES, Digest, MAX_ENTRIES, check_space};
use crate::sys::dir_tree;
use crate::worker::unpack::{Limits, Origin, unpack};
use crate::worker::{Channel, Class, Operation};

/// Returns the digest of its input.
#[derive(Serialize, Deserialize)]
pub struct Receive {
    /// An empty directory.
    pub target: PathBuf,
    pub expected_bytes: Option<u64>,
    pub purpose: Purpose,
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// The tree is synced afterwards.
    Store,
    Restore,
    Input,
}

impl Operation for Receive {
    const NAME: &'static str = "receive";
    const CLASS: Class = Class::Transfer;
    const READS_INPUT: bool = true;
    const IS_BULK: bool = true;
    type Handles = OwnedFd;
    type Output = Digest;

    fn open(&self) -> io::Result<Self::Handles> {
        dir_tree::open_dir(&self.target)
    }

    fn run(self, target: Self::Handles, channel: &mut Channel) -> io::Result<Self::Output> {
        fchdir(target)?;
        receive(channel.input(), Path::new("."), self.expected_bytes, self.purpose == Purpose::Store)
    }
}

pub(super) fn receive(
    input: impl Read,
    root: &Path,
    expected_bytes: Option<u64>,
    is_durable: bool,
) -> io::Result<Digest> {
    check_space(root, expected_bytes.unwrap_or(0))?;
    let mut input = BufReader::with_capacity(CHUNK_BYTES, Incoming { input, root, hasher: blake3::Hasher::new() });
    let max_mib = expected_bytes.unwrap_or(u64::MAX).saturating_add(1 << 20) >> 20;
    unpack(&mut input, root, Limits { max_mib, max_files: MAX_ENTRIES }, Origin::Node { is_durable }, |_, _| Ok(()))?;
    // The rest of the end marker.
    io::copy(&mut (&mut input).take(CHUNK_BYTES as u64), &mut io::sink())?;
    Ok(input.get_ref().hasher.finalize().into())
}

/// Hashes the input in whole chunks, and stops before the disk is full.
struct Incoming<'a, R> {
    input: R,
    root: &'a Path,
    hasher: blake3::Hasher,
}

impl<R: Read> Read for Incoming<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut len = 0;
        while len < buffer.len() {
            match self.input.read(&mut buffer[len..])? {
                0 => break,
                count => len += count,
            }
        }
        check_space(self.root, len as u64)?;
        self.hasher.update(&buffer[..len]);
        Ok(len)
    }
}
