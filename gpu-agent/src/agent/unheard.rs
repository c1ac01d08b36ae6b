//! Keeps the faults of GPUs that no leader has heard of for the next agent: the driver tells of each only once. A boot ends a fault,
//! so the file need not survive one.

use std::fs;
use std::io;
use std::path::Path;

use proto::v1::GpuHealthFact;
use serde::{Deserialize, Serialize};

use super::fence::with_spare;
use crate::shim::record::{is_gone, replace};

const FILE: &str = "unheard-faults";

#[derive(Serialize, Deserialize)]
struct Content {
    boot: String,
    faults: Vec<Fault>,
}

#[derive(Serialize, Deserialize)]
struct Fault {
    slot: u32,
    gpu_uuid: String,
    health: String,
    xid: u32,
    reason: String,
    end_lease: bool,
}

/// Without faults it removes the file. A full disk gives it the space that is reserved for the fence file.
pub fn write(dir: &Path, boot: &str, faults: Vec<GpuHealthFact>) -> io::Result<()> {
    if faults.is_empty() {
        return fs::remove_file(dir.join(FILE)).or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) });
    }
    let kept = |GpuHealthFact { slot, gpu_uuid, health, xid, reason, end_lease }| Fault {
        slot,
        gpu_uuid,
        health,
        xid,
        reason,
        end_lease,
    };
    let content = Content { boot: boot.to_owned(), faults: faults.into_iter().map(kept).collect() };
    let bytes = serde_json::to_vec(&content)?;
    with_spare(dir, || replace(&dir.join(FILE), &bytes, false))
}

/// Those of this boot.
pub fn read(dir: &Path, boot: &str) -> Vec<GpuHealthFact> {
    let content = fs::read(dir.join(FILE)).ok().and_then(|bytes| serde_json::from_slice::<Content>(&bytes).ok());
    let fact = |Fault { slot, gpu_uuid, health, xid, reason, end_lease }| GpuHealthFact {
        slot,
        gpu_uuid,
        health,
        xid,
        reason,
        end_lease,
    };
    content.filter(|content| content.boot == boot).into_iter().flat_map(|content| content.faults).map(fact).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_kept_until_they_are_heard_or_the_machine_boots() {
        let dir = tempfile::tempdir().unwrap();
        let faults = vec![GpuHealthFact { slot: 3, xid: 48, end_lease: true, ..Default::default() }];
        write(dir.path(), "one", faults.clone()).unwrap();
        assert_eq!([read(dir.path(), "one"), read(dir.path(), "two")], [faults, Vec::new()]);
        for _ in 0..2 {
            write(dir.path(), "one", Vec::new()).unwrap();
            assert_eq!(read(dir.path(), "one"), []);
        }
    }
}
