//! A login node's credentials, written by `ares join` and used by `ares gate`.

use std::error::Error;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use client::connect::tls;
use client::exit::{FAILURE, Failure};
use job_runtime::atomic_file::{self, Durability};
use proto::{Client, Identity, v1};
use serde::{Deserialize, Serialize};
use trust::{Ca, Invitation, Key};

use super::file_advice;

/// The directory, unless another one is named.
pub const DIR: &str = "/var/lib/ares-gate";

#[derive(Clone, Serialize, Deserialize)]
pub struct Kept {
    ca: String,
    key: String,
    pub servers: Vec<String>,
}

/// Has the machine's key, so only the owner may read it.
pub fn file(dir: &Path) -> PathBuf {
    dir.join("gate.json")
}

/// Why a file of the gate can't be used, with advice.
pub fn failed(path: &Path, error: &(dyn Error + 'static)) -> Failure {
    let what = format!("{}: {error}", path.display());
    Failure::new(FAILURE, &what).advise(file_advice::advice(path.parent().unwrap_or(path), error).unwrap_or_default())
}

impl Kept {
    /// `None`: the machine has not joined.
    pub fn read(dir: &Path) -> Result<Option<Self>, Failure> {
        let path = file(dir);
        match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).map(Some).map_err(|error| failed(&path, &error)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(&path, &error)),
        }
    }

    fn write(&self, dir: &Path) -> io::Result<()> {
        atomic_file::write_private(&file(dir), &serde_json::to_vec_pretty(self)?, Durability::Full)
    }

    /// Notes the cluster's replicas for the next start.
    pub fn save_servers(&self, servers: &[String], dir: &Path) -> io::Result<()> {
        Self { servers: servers.to_vec(), ..self.clone() }.write(dir)
    }

    /// The cluster's CA, and the machine's key.
    pub fn key(&self, dir: &Path) -> Result<(Ca, Key), Failure> {
        self.parsed().map_err(|error| failed(&file(dir), &io::Error::other(error)))
    }

    fn parsed(&self) -> Result<(Ca, Key), String> {
        let key = hex::decode(&self.key).map_err(|_| "the key is damaged")?;
        Ok((self.ca.parse()?, Key::from_bytes(&key).map_err(|error| error.to_string())?))
    }
}

/// The key with which this machine joined the cluster of this CA.
pub fn known_key(dir: &Path, ca: Ca) -> Result<Option<Key>, Failure> {
    let Some(kept) = Kept::read(dir)? else { return Ok(None) };
    let (of, key) = kept.key(dir)?;
    Ok((of == ca).then_some(key))
}

/// Redeems an invitation, after which the cluster trusts passes signed with `key`. A known key consumes no invitation.
pub async fn admit(dir: &Path, at: &str, invitation: &Invitation, name: String, key: &Key) -> Result<(), Failure> {
    let servers = vec![at.to_owned()];
    let client = Client::new(servers.clone(), Identity::default().trusting(tls(Some(invitation.ca))?));
    let (secret, public_key) = (invitation.secret().to_owned(), key.public().into());
    client.accept_login(v1::AcceptLoginRequest { secret, public_key, name }).await?;
    let kept = Kept { ca: invitation.ca.to_string(), key: hex::encode(key.to_bytes()), servers };
    kept.write(dir).map_err(|error| failed(&file(dir), &error))
}
