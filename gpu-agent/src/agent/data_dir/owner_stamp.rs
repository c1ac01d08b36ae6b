//! Detects two machines on one agent directory. Each agent's caretaker writes its machine and clock there every few
//! seconds. On a shared file system whose locks are local to each machine, two agents could open the same directory,
//! and each would take the other's attempts for its own.

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use job_runtime::atomic_file::{self, Durability};
use serde::{Deserialize, Serialize};

use super::retention::ClockStability;

const FILE: &str = "clock";
const PROBE: &str = "clock.now";
/// A directory not written for this long has no live agent.
const STAMP_TTL: Duration = Duration::from_secs(30);
/// How long to watch a directory that was written more recently: longer than the time between two writes.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerStamp {
    #[serde(flatten)]
    pub steady: ClockStability,
    /// The machine's name; agents of earlier releases write none.
    #[serde(default)]
    pub machine: String,
    #[serde(default)]
    pub address: String,
}

impl OwnerStamp {
    pub fn read(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(dir.join(FILE)).ok()?).ok()
    }

    pub fn write(&self, dir: &Path) -> io::Result<()> {
        atomic_file::write_private(&dir.join(FILE), &serde_json::to_vec(self)?, Durability::Unsynced)
    }

    fn is_other(&self, boot: &str) -> bool {
        !self.steady.boot.is_empty() && self.steady.boot != boot
    }
}

impl fmt::Display for OwnerStamp {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.machine.as_str() {
            "" => write!(to, "another machine"),
            machine => write!(to, "the machine {machine} at {}", self.address),
        }
    }
}

/// Finds another machine that writes the directory while this one, with boot id `boot`, starts on it. A recent record
/// may be this machine's own from before a reboot, so the directory is watched for a while.
pub async fn find_other_owner(dir: &Path, boot: &str) -> Option<OwnerStamp> {
    let found = OwnerStamp::read(dir).filter(|found| found.is_other(boot))?;
    if age(dir).is_ok_and(|age| age >= STAMP_TTL) {
        return None;
    }
    tracing::info!(
        "{found} wrote to this directory recently: waiting {} s to check whether it is still in use",
        OBSERVATION_PERIOD.as_secs()
    );
    let began = Instant::now();
    while began.elapsed() < OBSERVATION_PERIOD {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = OwnerStamp::read(dir).filter(|now| now.is_other(boot) && *now != found);
        if now.is_some() {
            return now;
        }
    }
    None
}

/// Age of the record by the file system's clock, since two machines' clocks may differ. A time in the future counts as
/// age 0.
fn age(dir: &Path) -> io::Result<Duration> {
    let probe = dir.join(PROBE);
    let now = File::create(&probe)?.metadata()?.modified();
    fs::remove_file(probe)?;
    Ok(now?.duration_since(fs::metadata(dir.join(FILE))?.modified()?).unwrap_or_default())
}
