//! An operator's own certificate, for browsers and other clients that don't trust the cluster's CA.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::NoClientAuth;
use webpki::EndEntityCert;

use crate::{Role, TlsError, tls_config};

/// A certificate chain and its key in PEM files, which are reloaded when they change.
#[derive(Debug)]
pub struct SiteCertificate {
    chain: PathBuf,
    key: PathBuf,
    loaded: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    versions: [Option<(SystemTime, u64)>; 2],
    leaf: CertificateDer<'static>,
    config: Arc<ServerConfig>,
}

impl SiteCertificate {
    pub fn load(chain: &Path, key: &Path) -> Result<Self, TlsError> {
        Ok(Self { chain: chain.to_owned(), key: key.to_owned(), loaded: Mutex::new(Loaded::read(chain, key)?) })
    }

    pub fn covers(&self, host: &str) -> bool {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner).covers(host)
    }

    /// Its first DNS name that is not a wildcard.
    pub fn first_name(&self) -> Option<String> {
        let loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let leaf = EndEntityCert::try_from(&loaded.leaf).ok()?;
        leaf.valid_dns_names().find(|name| !name.starts_with('*')).map(str::to_owned)
    }

    /// The settings for a client that asks for this host by SNI; `None` if it gets the cluster's certificate.
    pub(crate) fn config_for(&self, host: &str) -> Option<Arc<ServerConfig>> {
        if host == Role::Replica.name() {
            return None;
        }
        let versions = [version(&self.chain), version(&self.key)];
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut loaded.versions, versions) != versions {
            match Loaded::read(&self.chain, &self.key) {
                Ok(renewed) => *loaded = renewed,
                Err(error) => tracing::warn!(%error, "the previous HTTPS certificate stays in use"),
            }
        }
        loaded.covers(host).then(|| loaded.config.clone())
    }
}

impl Loaded {
    fn read(chain_file: &Path, key_file: &Path) -> Result<Self, TlsError> {
        let invalid = |file: &Path, error: &dyn Display| TlsError::Other(format!("{}: {error}", file.display()));
        let versions = [version(chain_file), version(key_file)];
        let chain: Vec<_> = CertificateDer::pem_file_iter(chain_file)
            .and_then(Iterator::collect)
            .map_err(|error| invalid(chain_file, &error))?;
        let leaf = chain.first().cloned().ok_or_else(|| invalid(chain_file, &"it has no PEM certificate"))?;
        if !EndEntityCert::try_from(&leaf).is_ok_and(|leaf| leaf.valid_dns_names().next().is_some()) {
            return Err(invalid(chain_file, &"its first certificate has no DNS name in subjectAltName"));
        }
        let key = PrivateKeyDer::from_pem_file(key_file).map_err(|error| invalid(key_file, &error))?;
        let config = tls_config::server(Arc::new(tls_config::provider()), Arc::new(NoClientAuth), chain, key);
        Ok(Self { versions, leaf, config: config.map_err(|error| invalid(key_file, &error))? })
    }

    fn covers(&self, host: &str) -> bool {
        let (Ok(leaf), Ok(name)) = (EndEntityCert::try_from(&self.leaf), ServerName::try_from(host)) else {
            return false;
        };
        leaf.verify_is_valid_for_subject_name(&name).is_ok()
    }
}

/// The modification time and size of a file.
fn version(file: &Path) -> Option<(SystemTime, u64)> {
    let metadata = file.metadata().ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}
