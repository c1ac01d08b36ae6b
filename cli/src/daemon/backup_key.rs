//! The CA key in a backup: an optional file beside the state. It comes from a local file, never over the network.

use std::fmt::Display;
use std::fs;
use std::path::Path;

use client::connect::{runtime, servers, timeout, tls};
use client::exit::{FAILURE, Failure};
use client::global::Global;
use job_runtime::atomic_file::{self, Durability};
use proto::{Client, Identity, v1};
use trust::{Authority, Key};

use super::lifecycle::CA_KEY;

/// The file in which a backup names its CA.
const CA_FINGERPRINT: &str = "copied-ca";

pub const NOT_INCLUDED: &str = "Restoring this secure cluster also needs ca.key, which is not in the backup. Keep a copy of \
    a replica's DIR/ca.key, or include it with --ca-key DIR/ca.key.";

/// Reads the key, and checks that its CA signed the replicas' certificates.
pub fn read(file: &Path, global: &Global) -> Result<Vec<u8>, Failure> {
    let invalid = |error: &dyn Display| Failure::usage(format!("--ca-key {}: {error}", file.display()));
    let bytes = fs::read(file).map_err(|error| invalid(&error))?;
    let authority = Key::from_bytes(&bytes).and_then(Authority::from_key).map_err(|error| invalid(&error))?;
    let mut client = Client::new(servers(global)?, Identity::default().trusting(tls(Some(authority.ca()))?));
    client.patience.call = timeout(global);
    let status = runtime()?.block_on(client.status(v1::StatusRequest {}));
    status.map_err(|error| invalid(&format!("cannot verify that it is this cluster's key: {error}")))?;
    Ok(bytes)
}

pub fn add(dir: &Path, key: &[u8]) -> Result<(), Failure> {
    let path = dir.join(CA_KEY);
    atomic_file::write_private(&path, key, Durability::Full)
        .map_err(|error| Failure::new(FAILURE, format!("{}: {error}", path.display())))
}

/// The backup's key, if it has one, checked against the CA that the backup names.
pub fn load(backup: &Path) -> Result<Option<Vec<u8>>, Failure> {
    let path = backup.join(CA_KEY);
    if !path.exists() {
        return Ok(None);
    }
    let invalid = |error: &dyn Display| {
        Failure::new(FAILURE, format!("{}: {error}", path.display()))
            .advise("replace it with a replica's DIR/ca.key, or move it out of the backup")
    };
    let bytes = fs::read(&path).map_err(|error| invalid(&error))?;
    let authority = Key::from_bytes(&bytes).and_then(Authority::from_key).map_err(|error| invalid(&error))?;
    if fs::read_to_string(backup.join(CA_FINGERPRINT)).is_ok_and(|ca| ca.trim() != authority.ca().to_string()) {
        return Err(invalid(&"it is not the key of this backup's CA"));
    }
    Ok(Some(bytes))
}
