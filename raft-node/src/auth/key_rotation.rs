//! A replica's part in key rotation: from open to secure, or to a new CA and join token. The leader decides when
//! (`api::security::key_rotation`). The replica stores the new keys and restarts, so its keys never change while it
//! runs.
//!
//! The first replica generates the new secrets. The others fetch them from it over TLS.

use std::fmt::Display;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use proto::Secret;
use proto::v1::{KeyStage, KeysHeld, KeysOrder};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use tonic::Status;
use trust::{Ca, Key, Tls, TlsError, generate_secret};

use super::ca_key::{self, FILE, FORMER, Keys, NEXT};
use crate::data_dir::identity::write_private;
use crate::data_dir::metadata_files::TOKEN_FILE;
use crate::runtime::blocking;

/// What a change writes into the replica's directory.
type PendingWrite = Box<dyn FnOnce(&Path) -> io::Result<()> + Send>;

/// A journal record of the new keys and join token. It is written first, so that their files change atomically.
#[derive(Serialize, Deserialize)]
struct Change {
    /// The CA key, in hex.
    key: String,
    /// The previous CA's key, in hex; empty if there is none.
    former: String,
    join_token: String,
}

const CHANGE: &str = "keys.json";

impl Change {
    fn make(&self, dir: &Path) -> io::Result<()> {
        write_private(&dir.join(CHANGE), &serde_json::to_vec(self)?)?;
        finish_interrupted(dir)
    }
}

/// Completes a change that a crash interrupted. Must run before the keys are read.
pub(crate) fn finish_interrupted(dir: &Path) -> io::Result<()> {
    let path = dir.join(CHANGE);
    let change: Change = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => serde_json::from_slice(&read?)?,
    };
    for (file, key) in [(FORMER, &change.former), (FILE, &change.key)] {
        if !key.is_empty() {
            write_private(&dir.join(file), &hex::decode(key).map_err(|_| io::ErrorKind::InvalidData)?)?;
        }
    }
    write_private(&dir.join(TOKEN_FILE), change.join_token.as_bytes())?;
    remove(&dir.join(NEXT))?;
    remove(&path)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn failed(error: &dyn Display) -> Status {
    Status::internal(format!("failed to change this replica's keys: {error}"))
}

/// Holds this replica's current keys and carries out the leader's rotation orders.
pub struct KeyRotation {
    dir: PathBuf,
    stage: KeyStage,
    /// The CA key; empty in an open cluster.
    key: Vec<u8>,
    tls: Option<Tls>,
    join_token: Secret,
    /// Ensures that only one order runs at a time.
    turn: Mutex<()>,
    is_due: watch::Sender<bool>,
}

impl KeyRotation {
    pub(crate) fn new(dir: &Path, keys: Option<&Keys>, join_token: &Secret) -> Self {
        Self {
            dir: dir.to_owned(),
            stage: keys.map_or(KeyStage::Open, |keys| keys.stage),
            key: keys.map(|keys| keys.authority.key().to_bytes()).unwrap_or_default(),
            tls: keys.map(|keys| keys.tls.clone()),
            join_token: join_token.clone(),
            turn: Mutex::default(),
            is_due: watch::Sender::new(false),
        }
    }

    /// Becomes true once new keys are stored and the replica must restart to use them.
    pub(crate) fn is_due(&self) -> watch::Receiver<bool> {
        self.is_due.subscribe()
    }

    /// Stores the keys for the stage that `order` names, if any. Returns the stage and CA in use until the restart.
    pub(crate) async fn take(&self, order: &KeysOrder) -> Result<KeysHeld, Status> {
        let restarting = || Status::unavailable("this replica is about to restart with new keys");
        let _turn = self.turn.try_lock().map_err(|_| restarting())?;
        if *self.is_due.borrow() {
            return Err(restarting());
        }
        let wanted = order.stage();
        if wanted != KeyStage::Unknown && wanted != self.stage {
            if self.is_due.receiver_count() == 0 {
                let what = "this replica is part of another program, such as ares dev, and cannot restart itself";
                return Err(Status::failed_precondition(what));
            }
            self.change(wanted, order).await?;
            tracing::info!(from = ?self.stage, to = ?wanted, "restarting with new keys");
            self.is_due.send_replace(true);
        }
        let ca = self.tls.as_ref().map(|tls| tls.ca().to_string()).unwrap_or_default();
        Ok(KeysHeld { stage: self.stage.into(), ca })
    }

    async fn change(&self, wanted: KeyStage, order: &KeysOrder) -> Result<(), Status> {
        let change: PendingWrite = match (self.stage, wanted) {
            (KeyStage::Open, KeyStage::Both) => {
                // The join token stays: all machines use it until the cluster is secure.
                let (key, _) = self.find(order, false).await?;
                Box::new(move |dir: &Path| write_private(&dir.join(NEXT), &key))
            }
            (KeyStage::Both, KeyStage::Secure) | (KeyStage::Secure, KeyStage::Renewed) => {
                let keeps_ca = wanted == KeyStage::Secure;
                let (key, join_token) = self.find(order, keeps_ca).await?;
                let former = if keeps_ca { String::new() } else { hex::encode(&self.key) };
                let change = Change { key: hex::encode(&key), former, join_token: join_token.expose().to_owned() };
                Box::new(move |dir: &Path| change.make(dir))
            }
            (KeyStage::Renewed, KeyStage::Secure) => Box::new(|dir: &Path| remove(&dir.join(FORMER))),
            (present, _) => {
                return Err(Status::failed_precondition(format!("cannot change from {present:?} to {wanted:?}")));
            }
        };
        let dir = self.dir.clone();
        match blocking(move || change(&dir)).await {
            Ok(changed) => changed.map_err(|error| failed(&error)),
            Err(error) => Err(failed(&error)),
        }
    }

    /// Fetches the next CA key and join token from the replica that the order names, or else generates them.
    async fn find(&self, order: &KeysOrder, keeps_ca: bool) -> Result<(Vec<u8>, Secret), Status> {
        if order.from.is_empty() {
            let make = || -> Result<(Vec<u8>, Secret), TlsError> {
                let key = if keeps_ca { self.key.clone() } else { Key::generate()?.to_bytes() };
                Ok((key, generate_secret()?.into()))
            };
            return make().map_err(|error| failed(&error));
        }
        // A replica without a certificate presents the join token, and only to a server of this CA.
        let (tls, secret) = match &self.tls {
            Some(tls) => (tls.clone(), Secret::default()),
            None => {
                let ca: Ca = order.ca.parse().map_err(|error: String| failed(&error))?;
                (Tls::for_client(ca).map_err(|error| failed(&error))?, self.join_token.clone())
            }
        };
        let (key, join_token) =
            ca_key::fetch_from_cluster(&order.from, tls, &secret).await.map_err(|error| failed(&error))?;
        Ok((key.to_bytes(), join_token))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_change_of_keys_and_join_token_is_completed() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |file: &str| dir.path().join(file);
        fs::write(path(FILE), [1]).expect("written");
        fs::write(path(TOKEN_FILE), "old").expect("written");
        let change = Change { key: "02".into(), former: "01".into(), join_token: "new".into() };
        // Simulate a crash right after the journal record was written.
        fs::write(path(CHANGE), serde_json::to_vec(&change).expect("encodes")).expect("written");
        for _ in 0..2 {
            finish_interrupted(dir.path()).expect("settled");
            let found = [FILE, FORMER, TOKEN_FILE].map(|file| fs::read(path(file)).expect("there"));
            assert_eq!(found, [vec![2], vec![1], b"new".to_vec()]);
            assert!(!path(CHANGE).exists());
        }
    }
}
