//! Reads a file that a job controls.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::{Channel, Class, MAX_FRAME_BYTES, Operation};

/// Sends the start of a regular file in one data frame.
#[derive(Default, Serialize, Deserialize)]
pub struct ReadFile {
    pub path: PathBuf,
    pub max_bytes: u64,
}

impl Operation for ReadFile {
    const NAME: &'static str = "read";
    const CLASS: Class = Class::Query;
    type Handles = ();
    type Output = ();

    fn open(&self) -> io::Result<Self::Handles> {
        Ok(())
    }

    fn run(self, (): Self::Handles, channel: &mut Channel) -> io::Result<Self::Output> {
        // Opening a pipe or a device has side effects.
        require_regular(&self.path.symlink_metadata()?)?;
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
        let file = File::options().read(true).custom_flags(flags.bits().cast_signed()).open(&self.path)?;
        require_regular(&file.metadata()?)?;
        let mut data = Vec::new();
        file.take(self.max_bytes.min(MAX_FRAME_BYTES as u64)).read_to_end(&mut data)?;
        channel.send(&data)
    }
}

fn require_regular(meta: &Metadata) -> io::Result<()> {
    if meta.is_file() { Ok(()) } else { Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")) }
}
