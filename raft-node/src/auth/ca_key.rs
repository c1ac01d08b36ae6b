//! The key of the cluster's CA, stored in each replica's directory. A replica that has it belongs to a cluster that is
//! secure or becoming so. `key_rotation` replaces it.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use proto::v1::KeyStage;
use proto::{Secret, v1};
use trust::{Authority, Ca, Certificate, Key, Role, Tls, TlsError};

use crate::data_dir::identity::write_private;
use crate::startup::options::{Mode, Options, StartError, group_client, internal};

pub(crate) const FILE: &str = "ca.key";
/// Holds the CA key while an open cluster becomes secure. A replica that loses this file reverts to open mode.
pub(crate) const NEXT: &str = "next-ca.key";
/// Holds the previous CA's key while its certificates are still accepted.
pub(crate) const FORMER: &str = "former-ca.key";
/// Holds the CA fingerprint in a backup, and in a restored directory until the replica first starts with the key.
const BACKUP_CA: &str = "copied-ca";
/// The line in `env` that names the CA to clients and agents.
pub(crate) const ENV_CA: &str = "export ARES_CA=";

/// The CA, this replica's certificate, and the TLS configuration that uses them.
#[derive(Debug)]
pub struct Keys {
    pub(crate) authority: Authority,
    pub(crate) own: Certificate,
    pub(crate) tls: Tls,
    pub(crate) stage: KeyStage,
}

impl Keys {
    fn new(authority: Authority, stage: KeyStage) -> Result<Self, TlsError> {
        let own = authority.issue(Role::Replica)?;
        let tls = Tls::for_replica(&authority, &own, stage == KeyStage::Both)?;
        Ok(Self { authority, own, tls, stage })
    }

    /// Whether authentication is enforced. A cluster that is still becoming secure trusts callers like an open one.
    pub(crate) fn are_in_force(&self) -> bool {
        self.stage >= KeyStage::Secure
    }

    /// Reissues the certificate with this replica's ID, by which peers identify it until it is removed, and with the
    /// hosts that clients connect to.
    pub(crate) fn of_replica(self, id: u64, hosts: &[&str]) -> Result<Self, StartError> {
        let issued = self.authority.issue_to_replica(id, &[hosts, &["localhost", "127.0.0.1", "::1"]].concat());
        let is_lenient = self.stage == KeyStage::Both;
        let made = issued.and_then(|own| Ok((Tls::for_replica(&self.authority, &own, is_lenient)?, own)));
        let (tls, own) = made.map_err(|error| internal("make the replica's certificate")(error.to_string()))?;
        Ok(Self { own, tls, ..self })
    }
}

/// Whether the directory belongs to a replica of a secure cluster, even if its key was lost.
pub(crate) fn is_secure(dir: &Path) -> bool {
    dir.join(FILE).exists() || ca_from_env(dir).is_some()
}

/// The CA fingerprint in the directory's `env` file.
fn ca_from_env(dir: &Path) -> Option<Ca> {
    let env = fs::read_to_string(dir.join("env")).ok()?;
    env.lines().find_map(|line| line.strip_prefix(ENV_CA)?.parse().ok())
}

/// Whether the directory was restored from a secure cluster's backup and still lacks the CA key.
pub fn is_awaited(dir: &Path) -> bool {
    fs::metadata(dir.join(FILE)).is_ok_and(|found| found.len() == 0)
}

/// Creates an empty key file for the operator to fill from an old replica. It marks the directory as secure before the
/// replica opens any port.
pub(crate) fn await_old(dir: &Path) -> io::Result<()> {
    match OpenOptions::new().write(true).create_new(true).mode(0o600).open(dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made.map(drop),
    }
}

pub(crate) fn note_copied(dir: &Path, ca: Option<Ca>) -> io::Result<()> {
    ca.map_or(Ok(()), |ca| write_private(&dir.join(BACKUP_CA), format!("{ca}\n").as_bytes()))
}

pub(crate) fn copied(dir: &Path) -> Option<Ca> {
    fs::read_to_string(dir.join(BACKUP_CA)).ok()?.trim().parse().ok()
}

/// Rejects another CA's key in a restored directory: it would lock out the cluster's nodes and admit that CA's.
fn check_backup_ca(dir: &Path, keys: &Keys) -> Result<(), StartError> {
    let (Some(wanted), found, note) = (copied(dir), keys.tls.ca(), dir.join(BACKUP_CA)) else { return Ok(()) };
    if found != wanted {
        let what = format!(
            "it is the key of CA {found}, but this replica was restored from a cluster with CA {wanted}. Copy \
             {FILE} from an old replica whose env file has ARES_CA={wanted}. Only if ares cluster rotate created \
             this key after the backup, delete {}",
            note.display()
        );
        return Err(StartError::Key { path: dir.join(FILE), what });
    }
    // Check only once, since a rotation may replace the CA later.
    let removed = fs::remove_file(&note).and_then(|()| fs::File::open(dir)?.sync_all());
    removed.map_err(|error| StartError::Key { path: note, what: error.to_string() })
}

/// The error for a secure cluster's replica that lacks the CA key.
pub(crate) fn missing(dir: &Path) -> StartError {
    let what = match is_awaited(dir) {
        true => "it is empty: this replica was restored from a secure cluster's backup without the CA key",
        false => {
            "the key of the cluster's CA is missing: copy this file from another replica, or start this one with \
             --join and the address of a running replica"
        }
    };
    StartError::Key { path: dir.join(FILE), what: what.to_owned() }
}

/// The directory's key, if it has one.
pub(crate) fn load_key(dir: &Path) -> Result<Option<Keys>, StartError> {
    let made = match (authority(dir, FILE)?, authority(dir, FORMER)?) {
        (Some(present), Some(former)) => present.after(&former).and_then(|ca| Keys::new(ca, KeyStage::Renewed)),
        (Some(present), None) => Keys::new(present, KeyStage::Secure),
        (None, _) if is_awaited(dir) => return Ok(None),
        (None, _) => match authority(dir, NEXT)? {
            Some(next) => Keys::new(next, KeyStage::Both),
            None => return Ok(None),
        },
    };
    made.map(Some).map_err(|error| StartError::Key { path: dir.join(FILE), what: error.to_string() })
}

/// The CA with the key in this file; `None` if that is missing or empty.
fn authority(dir: &Path, file: &str) -> Result<Option<Authority>, StartError> {
    let path = dir.join(file);
    let failed = |what: String| StartError::Key { path: path.clone(), what };
    match fs::read(&path) {
        Ok(bytes) if bytes.is_empty() => Ok(None),
        Ok(bytes) => {
            let authority = Key::from_bytes(&bytes).and_then(Authority::from_key);
            authority.map(Some).map_err(|error| failed(error.to_string()))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(crate::data_dir::identity::IdentityError::Io { doing: "read", path, source }.into()),
    }
}

/// Loads the CA key. The first replica of a secure cluster generates it. A joining replica, or one that lost the key,
/// fetches it from the join address.
pub(crate) async fn find(options: &Options, is_new: bool) -> Result<Option<Keys>, StartError> {
    let keys = find_any(options, is_new).await?;
    keys.iter().try_for_each(|keys| check_backup_ca(&options.dir, keys))?;
    Ok(keys)
}

async fn find_any(options: &Options, is_new: bool) -> Result<Option<Keys>, StartError> {
    let failed = |what: String| StartError::Key { path: options.dir.join(FILE), what };
    let kept = load_key(&options.dir)?;
    let awaits = is_awaited(&options.dir);
    let ca = if is_new { options.ca } else { ca_from_env(&options.dir).or(options.ca.filter(|_| awaits)) };
    let key = match &options.mode {
        Mode::Join { addr } if options.secure && (is_new || kept.is_none()) => match (kept, ca) {
            // An earlier join attempt stored this key.
            (Some(kept), ca) if ca.is_none_or(|ca| ca == kept.tls.ca()) => return Ok(Some(kept)),
            (_, Some(ca)) => {
                let tls = Tls::for_client(ca).map_err(|error| failed(error.to_string()))?;
                fetch_from_cluster(addr, tls, &options.join_token).await?.0
            }
            (_, None) if awaits => return Err(missing(&options.dir)),
            (_, None) => return Ok(None),
        },
        _ if kept.is_some() => return Ok(kept),
        Mode::Bootstrap if is_new && options.secure => Key::generate().map_err(|error| failed(error.to_string()))?,
        _ if is_secure(&options.dir) => return Err(missing(&options.dir)),
        _ => return Ok(None),
    };
    write_private(&options.dir.join(FILE), &key.to_bytes()).map_err(|error| failed(error.to_string()))?;
    let keys = Authority::from_key(key).and_then(|authority| Keys::new(authority, KeyStage::Secure));
    keys.map(Some).map_err(|error| failed(error.to_string()))
}

/// Fetches the CA key and the join token from the cluster at `addr`. `secret` is the join token, or empty if `tls`
/// presents a replica's certificate.
pub(crate) async fn fetch_from_cluster(addr: &str, tls: Tls, secret: &Secret) -> Result<(Key, Secret), StartError> {
    let refused = |error: TlsError| StartError::JoinAnswer { addr: addr.to_owned(), what: error.to_string() };
    let public_key = Key::generate().map_err(refused)?.public().into();
    let request = v1::AcceptRequest { secret: secret.expose().to_owned(), public_key, replica: true };
    let reply = group_client(addr, "", secret, Some(tls))?.accept(request).await;
    let reply = reply.map_err(|source| StartError::Join { addr: addr.to_owned(), source: Box::new(source) })?;
    Ok((Key::from_bytes(&reply.ca_key).map_err(refused)?, reply.join_token.into()))
}

/// Copies the key files into the directory of a replacement replica.
pub(crate) fn inherit(from: &Path, to: &Path) -> io::Result<()> {
    for file in [FILE, FORMER, NEXT, BACKUP_CA] {
        match fs::read(from.join(file)) {
            Ok(key) => write_private(&to.join(file), &key)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
