//! Requests and stores the node's certificate in a secure cluster, so that later starts need no secret and no address.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use job_runtime::atomic_file::{self, Durability};
use proto::client::{Client, Identity, Patience};
use proto::v1;
use serde::{Deserialize, Serialize};
use trust::{Ca, Certificate, Key, Tls, TlsError};

use super::identity::Membership;
use super::session::is_removed;
use crate::agent::{Error, Options};
use crate::ipc::record::create_temp;

pub(crate) const FILE: &str = "certificate.json";
/// A certificate that the machine is to use later: see `renewal`.
const NEXT_CERTIFICATE_FILE: &str = "next-certificate.json";

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    ca: String,
    /// In DER, as hex: the machine's certificate and the CA's.
    certificates: Vec<String>,
    key: String,
    cluster: String,
    /// Addresses of replicas, as given when the machine joined.
    servers: Vec<String>,
    /// Earlier CAs of the cluster, which the agent's service and running jobs may still name.
    #[serde(default)]
    former: Vec<String>,
}

/// The credentials of an enrolled node.
#[derive(Clone, Debug)]
pub struct Enrollment {
    pub tls: Tls,
    /// The machine's own key.
    pub key: Arc<Key>,
    pub cluster: String,
    pub servers: Vec<String>,
    /// Earlier CAs of the cluster.
    pub former: Vec<String>,
}

/// Timeouts for checking whether the cluster has removed this node.
const REMOVAL_CHECK_TIMEOUTS: Patience = Patience { call: Duration::from_secs(5), attempt: Duration::from_secs(2) };

impl Enrollment {
    /// Whether the cluster has removed this machine. If it does not respond, the agent finds out later.
    pub async fn is_revoked(&self, server: &str) -> bool {
        let identity = Identity::default().trusting(Some(self.tls.clone()));
        let client = Client::new(vec![server.to_owned()], identity).with_patience(REMOVAL_CHECK_TIMEOUTS);
        client.status(v1::StatusRequest {}).await.is_err_and(|error| is_removed(&error))
    }
}

/// Loads the enrollment stored in `dir`.
pub fn load(dir: &Path) -> Result<Option<Enrollment>, Error> {
    let Some(stored) = read(dir, FILE)? else { return Ok(None) };
    let damaged = |error: TlsError| Error::io(dir.join(FILE).display().to_string())(io::Error::other(error));
    admission(&stored).map(Some).map_err(damaged)
}

/// The CA of the certificate that the machine is to use later.
pub(super) fn next_ca(dir: &Path) -> Result<Option<Ca>, Error> {
    Ok(read(dir, NEXT_CERTIFICATE_FILE)?.and_then(|stored| stored.ca.parse().ok()))
}

fn read(dir: &Path, file: &str) -> Result<Option<Stored>, Error> {
    let path = dir.join(file);
    let failed = |error| Error::io(path.display().to_string())(error);
    match fs::read(&path) {
        Ok(text) => serde_json::from_slice(&text).map(Some).map_err(|error| {
            let advice = "restore it from a backup; or delete it, run ares invite on a replica's host, and run the \
                 command that it prints here";
            failed(io::Error::other(format!("it is damaged ({error}): {advice}")))
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(error)),
    }
}

fn admission(stored: &Stored) -> Result<Enrollment, TlsError> {
    let bytes = |text: &String| hex::decode(text).map_err(|_| TlsError::Key);
    let chain = stored.certificates.iter().map(bytes).collect::<Result<_, _>>()?;
    let own = Certificate { chain, key: Key::from_bytes(&bytes(&stored.key)?)? };
    let tls = Tls::for_machine(stored.ca.parse().map_err(TlsError::Other)?, &own)?;
    let (cluster, servers, former) = (stored.cluster.clone(), stored.servers.clone(), stored.former.clone());
    Ok(Enrollment { tls, key: Arc::new(own.key), cluster, servers, former })
}

/// Loads the stored enrollment, or enrolls with the join token. Returns `None` in an open cluster.
pub(crate) async fn load_or_enroll(options: &Options) -> Result<Option<Enrollment>, Error> {
    let kept = load(&options.dir)?;
    let is_of = |kept: &Enrollment, ca: Ca| kept.tls.ca() == ca || kept.former.contains(&ca.to_string());
    match options.ca {
        Some(ca) if !kept.as_ref().is_some_and(|kept| is_of(kept, ca)) => {
            let key = Key::generate().map_err(failed)?;
            enroll(&options.dir, options.servers.clone(), ca, options.join_token.expose(), key).await.map(Some)
        }
        _ => Ok(kept),
    }
}

fn failed(error: TlsError) -> Error {
    Error::io("certificate")(io::Error::other(error))
}

/// Exchanges an invitation secret or the join token for a certificate, and stores it with `key`. An invitation can be
/// reused only with the same key.
pub async fn enroll(dir: &Path, servers: Vec<String>, ca: Ca, secret: &str, key: Key) -> Result<Enrollment, Error> {
    let stored = Stored { ca: ca.to_string(), servers, ..Stored::default() };
    trade(dir, FILE, Tls::for_client(ca).map_err(failed)?, secret, &key, stored).await
}

/// Stages a certificate from `ca`. An enrolled node authenticates with its current certificate and keeps its key;
/// others use the join token.
pub(super) async fn renew(dir: &Path, servers: Vec<String>, ca: Ca, join_token: &str) -> Result<(), Error> {
    let stored = Stored { ca: ca.to_string(), servers, ..Stored::default() };
    let traded = match load(dir)? {
        Some(Enrollment { tls, key, former, .. }) => {
            let former = former.into_iter().chain([tls.ca().to_string()]).collect();
            trade(dir, NEXT_CERTIFICATE_FILE, tls, "", &key, Stored { former, ..stored }).await
        }
        None => {
            let (tls, key) = (Tls::for_client(ca).map_err(failed)?, Key::generate().map_err(failed)?);
            trade(dir, NEXT_CERTIFICATE_FILE, tls, join_token, &key, stored).await
        }
    };
    traded.map(drop)
}

/// Activates the staged certificate for the agent's next start.
pub(super) fn use_next(dir: &Path) -> Result<(), Error> {
    let renamed =
        fs::rename(dir.join(NEXT_CERTIFICATE_FILE), dir.join(FILE)).and_then(|()| File::open(dir)?.sync_all());
    renamed.map_err(Error::io(dir.join(NEXT_CERTIFICATE_FILE).display().to_string()))
}

/// Requests a certificate for `key`, and saves it in `file` with the fields already in `stored`.
async fn trade(dir: &Path, file: &str, tls: Tls, secret: &str, key: &Key, stored: Stored) -> Result<Enrollment, Error> {
    let identity = Identity::default().trusting(Some(tls));
    let request = v1::AcceptRequest { secret: secret.to_owned(), public_key: key.public().into(), replica: false };
    let client = Client::new(stored.servers.clone(), identity);
    // The invitation is used up by the call, so everything else that may fail comes first.
    let cluster = client.status(v1::StatusRequest {}).await.map_err(Error::Refused)?.cluster_id;
    Membership::at(dir).check_cluster(&cluster)?;
    let path = dir.join(file);
    let made = fs::DirBuilder::new().recursive(true).mode(0o755).create(dir);
    let begun = made.and_then(|()| create_temp(&path)).map_err(Error::io(dir.display().to_string()))?;
    let reply = client.accept(request).await.map_err(Error::Refused)?;
    let stored = Stored {
        certificates: reply.certificates.iter().map(hex::encode).collect(),
        key: hex::encode(key.to_bytes()),
        cluster: reply.cluster_id,
        ..stored
    };
    let admission = admission(&stored).map_err(failed)?;
    keep(&path, begun, &stored).map_err(Error::io(path.display().to_string()))?;
    Ok(admission)
}

fn keep(path: &Path, mut file: File, stored: &Stored) -> io::Result<()> {
    file.write_all(&serde_json::to_vec_pretty(stored)?)?;
    atomic_file::commit_temp(path, &file, Durability::Full)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_certificate_file_fails_with_repair_advice() {
        let dir = tempfile::tempdir().unwrap();
        assert!(load(dir.path()).unwrap().is_none());
        fs::write(dir.path().join(FILE), "").unwrap();
        let message = load(dir.path()).unwrap_err().to_string();
        assert!(message.contains("certificate.json: it is damaged") && message.contains("ares invite"), "{message}");
    }
}
