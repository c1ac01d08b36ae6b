//! The CA key in a backup: an optional file beside the snapshot. It comes from a local file, never over the network.

use std::fmt::Display;
use std::fs;
use std::path::Path;

use client::connect::{runtime, servers, timeout, tls};
use client::exit::{FAILURE, Failure};
use client::global::Global;
use gpu_agent::ipc::record::write_atomically;
use proto::{Client, Identity, v1};
use raft_node::backup::awaits_key;
use trust::{Authority, Key};

use super::lifecycle::CA_KEY;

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
    write_atomically(&path, key, true).map_err(|error| Failure::new(FAILURE, format!("{}: {error}", path.display())))
}

/// Gives a restored replica the backup's key, unless it already has one.
pub fn restore(backup: &Path, dir: &Path) -> Result<(), Failure> {
    let key = backup.join(CA_KEY);
    if awaits_key(dir) && key.exists() { add(dir, &fs::read(key)?) } else { Ok(()) }
}
