//! The file through which an attempt hands its checkpoints to the agent. It works while the agent or the cluster is down.
//!
//! The job's account owns the file, but not its directory. The job appends a line of JSON for each checkpoint, and the
//! agent one for each response of the cluster. While it takes a version, the agent also touches the file as a heartbeat.
//! The job holds a lock while it waits for a version, so a request is void once its caller is killed or the node reboots.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

#[cfg(target_os = "linux")]
use nix::{
    fcntl::{FcntlArg, fcntl},
    libc,
};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

/// Only the end of the file is read: a job can make it as long as it likes.
const TAIL_BYTES: u64 = 16 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub request_id: [u8; 16],
    pub path: String,
    pub step: u64,
    /// Set for a managed checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<VersionRequest>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRequest {
    /// Relative to the work directory.
    pub path: String,
    /// Orders an attempt's checkpoint versions.
    pub sequence: u64,
}

#[cfg(target_os = "linux")]
impl VersionRequest {
    /// Each request locks a byte of its own, since ranks may wait concurrently.
    fn lock(&self, kind: libc::c_int) -> libc::flock {
        let l_start = self.sequence.cast_signed() & i64::MAX;
        libc::flock { l_type: kind as _, l_whence: libc::SEEK_SET as _, l_start, l_len: 1, l_pid: 0 }
    }
}

impl Checkpoint {
    pub fn new(path: String, step: u64) -> Self {
        // Replicas read no time from a UUIDv8, so it stays valid through an outage and with a wrong clock.
        Self {
            request_id: uuid::Uuid::new_v8(uuid::Uuid::now_v7().into_bytes()).into_bytes(),
            path,
            step,
            snapshot: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The cluster has recorded the path, and has no checkpoint version.
    Replicated,
    Refused {
        reason: String,
        message: String,
    },
    /// The cluster cannot keep a checkpoint version. The agent relays the path instead, and responds again.
    Unmanaged,
    /// The checkpoint version is complete, and the job may change the files. Further responses follow.
    Saved {
        warning: String,
    },
    /// The same, but no other node could store a copy so far.
    Degraded {
        warning: String,
    },
    Durable {
        warning: String,
    },
    /// There is no checkpoint version. The job writes this itself if it stops waiting, since its files may change from then on.
    Failed {
        message: String,
    },
}

#[derive(Serialize, Deserialize)]
enum Line {
    Checkpoint(Checkpoint),
    Response([u8; 16], Response),
}

#[derive(Clone, Debug)]
pub struct CheckpointLog(PathBuf);

impl CheckpointLog {
    pub fn in_dir(attempt_dir: &Path) -> Self {
        Self(attempt_dir.join("checkpoints"))
    }

    /// Creates the file if it is missing, for the owner of the attempt's work directory.
    pub fn create(&self, work_dir: &Path) -> io::Result<()> {
        let owner = fs::symlink_metadata(work_dir)?.uid();
        fchown(self.open(File::options().append(true).create(true).mode(0o600))?, Some(owner), None)
    }

    pub fn remove_if_empty(&self) -> io::Result<()> {
        if fs::symlink_metadata(&self.0)?.len() == 0 { fs::remove_file(&self.0) } else { Ok(()) }
    }

    /// Returns when the checkpoint is on disk.
    pub fn record(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        self.append(&Line::Checkpoint(checkpoint.clone()))?.sync_all()
    }

    /// Records a request for a checkpoint version, which is awaited until the returned file is closed.
    pub fn request(&self, checkpoint: &Checkpoint) -> io::Result<File> {
        let file = self.open(File::options().read(true))?;
        #[cfg(target_os = "linux")]
        if let Some(request) = &checkpoint.snapshot {
            fcntl(&file, FcntlArg::F_OFD_SETLK(&request.lock(libc::F_RDLCK)))?;
        }
        self.record(checkpoint)?;
        Ok(file)
    }

    #[cfg(target_os = "linux")]
    pub fn is_awaited(&self, request: &VersionRequest) -> io::Result<bool> {
        let mut lock = request.lock(libc::F_WRLCK);
        fcntl(self.open(File::options().read(true))?, FcntlArg::F_OFD_GETLK(&mut lock))?;
        Ok(libc::c_int::from(lock.l_type) != libc::F_UNLCK)
    }

    /// Drops all entries. This works on a full disk.
    pub fn clear(&self) -> io::Result<()> {
        self.open(File::options().write(true))?.set_len(0)
    }

    pub fn respond(&self, to: &Checkpoint, response: Response) -> io::Result<()> {
        self.append(&Line::Response(to.request_id, response)).map(drop)
    }

    pub fn touch(&self) -> io::Result<()> {
        self.open(File::options().append(true))?.set_modified(SystemTime::now())
    }

    pub fn modified(&self) -> io::Result<SystemTime> {
        fs::symlink_metadata(&self.0)?.modified()
    }

    /// The newest checkpoint, with the cluster's response if there is one.
    pub fn newest(&self) -> io::Result<Option<(Checkpoint, Option<Response>)>> {
        let (mut file, mut tail) = (self.open(File::options().read(true))?, Vec::new());
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
        file.take(2 * TAIL_BYTES).read_to_end(&mut tail)?;
        let mut responses = Vec::new();
        for line in tail.rsplit(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()) {
            match line {
                Line::Response(id, response) => responses.push((id, response)),
                Line::Checkpoint(checkpoint) => {
                    let found = responses.into_iter().find(|(id, _)| *id == checkpoint.request_id);
                    return Ok(Some((checkpoint, found.map(|(_, response)| response))));
                }
            }
        }
        Ok(None)
    }

    fn append(&self, line: &Line) -> io::Result<File> {
        let mut file = self.open(File::options().append(true))?;
        // One write, since ranks append concurrently. The leading newline ends a torn line.
        file.write_all(format!("\n{}\n", serde_json::to_string(line)?).as_bytes())?;
        Ok(file)
    }

    /// Without O_NONBLOCK, a file lease that the job holds would block the agent.
    fn open(&self, options: &mut OpenOptions) -> io::Result<File> {
        options.custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed()).open(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn only_the_pending_checkpoint_request_is_awaited() {
        let dir = tempfile::tempdir().unwrap();
        let log = CheckpointLog::in_dir(dir.path());
        log.create(dir.path()).unwrap();
        let request = |sequence| VersionRequest { path: "ck".into(), sequence };
        let checkpoint = Checkpoint { snapshot: Some(request(2)), ..Checkpoint::new("ck".into(), 0) };
        let _lock = log.request(&checkpoint).unwrap();
        assert_eq!([1, 2, 3, u64::MAX].map(|it| log.is_awaited(&request(it)).unwrap()), [false, true, false, false]);
    }

    #[test]
    fn the_newest_checkpoint_survives_torn_lines_and_late_responses() {
        let dir = tempfile::tempdir().unwrap();
        let log = CheckpointLog::in_dir(dir.path());
        let (old, new) = (Checkpoint::new("old".into(), 1), Checkpoint::new("\"".repeat(1_024), 2));
        assert!(log.record(&old).is_err(), "only the agent creates the file");
        log.create(dir.path()).unwrap();
        assert_eq!(log.newest().unwrap(), None);
        log.record(&old).unwrap();
        let line = fs::read(&log.0).unwrap();
        for cut in (0..line.len() - 1).step_by(7) {
            fs::write(&log.0, [&[0xff; 20_000], &line[..], &line[..cut]].concat()).unwrap();
            assert_eq!(log.newest().unwrap(), Some((old.clone(), None)));
            log.record(&new).unwrap();
            log.respond(&old, Response::Replicated).unwrap();
            assert_eq!(log.newest().unwrap(), Some((new.clone(), None)));
        }
        log.respond(&new, Response::Replicated).unwrap();
        assert_eq!(log.newest().unwrap(), Some((new, Some(Response::Replicated))));
    }
}
