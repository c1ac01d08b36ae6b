//! A process's TLS configuration for a secure cluster, as client and as server.

use std::fmt;
use std::io;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::X25519;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, InvalidMessage, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use crate::certificate_verifier::{self, RevokedReplicas, Verifier};
use crate::tls_config::{ALPN_H2, provider, server};
use crate::{Authority, Ca, Certificate, Role, SiteCertificate, TlsError};

/// The settings for TLS with one cluster. Clones share them.
#[derive(Clone)]
pub struct Tls {
    ca: Ca,
    client: Arc<ClientConfig>,
    /// `None` if this process has no certificate.
    server: Option<Arc<ServerConfig>>,
    site: Option<Arc<SiteCertificate>>,
    removed: RevokedReplicas,
    /// Whether to fall back to plaintext if the server does not speak TLS.
    is_lenient: bool,
}

/// An outgoing connection. It can be plaintext only in lenient mode.
pub type Connection = Either<TlsStream<TcpStream>, TcpStream>;

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tls({})", self.ca)
    }
}

impl Tls {
    /// For a program without a certificate.
    pub fn for_client(ca: Ca) -> Result<Self, TlsError> {
        Self::new(ca, None, None)
    }

    pub fn for_machine(ca: Ca, own: &Certificate) -> Result<Self, TlsError> {
        Self::new(ca, None, Some(own))
    }

    /// `is_lenient` allows plaintext while the cluster becomes secure and some machines do not speak TLS yet.
    pub fn for_replica(authority: &Authority, own: &Certificate, is_lenient: bool) -> Result<Self, TlsError> {
        Ok(Self { is_lenient, ..Self::new(authority.ca(), authority.former(), Some(own))? })
    }

    fn new(ca: Ca, former: Option<Ca>, own: Option<&Certificate>) -> Result<Self, TlsError> {
        let provider = Arc::new(provider());
        let removed = RevokedReplicas::default();
        let verifier = Arc::new(Verifier { ca, former, provider: provider.clone(), removed: removed.clone() });
        // Offer only X25519: a rustls server would request the strongest group offered, at the cost of a round trip.
        let of_client = CryptoProvider { kx_groups: vec![X25519], ..(*provider).clone() };
        let client = ClientConfig::builder_with_provider(Arc::new(of_client))
            .with_protocol_versions(&[&TLS13])
            .map_err(TlsError::other)?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone());
        let mut client = match own {
            Some(own) => client.with_client_auth_cert(chain(own), key(own)).map_err(TlsError::other)?,
            None => client.with_no_client_auth(),
        };
        client.alpn_protocols = vec![ALPN_H2.to_vec()];
        // Connections are long-lived, so each can afford a full certificate check.
        client.resumption = Resumption::disabled();
        let server = own.map(|own| server(provider, verifier, chain(own), key(own))).transpose()?;
        Ok(Self { ca, client: Arc::new(client), server, site: None, removed, is_lenient: false })
    }

    /// Serves the operator's certificate to clients that ask for one of its names.
    pub fn with_site(self, site: Option<Arc<SiteCertificate>>) -> Self {
        Self { site, ..self }
    }

    pub fn ca(&self) -> Ca {
        self.ca
    }

    /// Makes this configuration and its clones reject these replicas, identified by [`crate::key_of_replica`]. Returns
    /// whether any was new.
    pub fn revoke_replicas(&self, replicas: impl IntoIterator<Item = [u8; 32]>) -> bool {
        self.removed.add(replicas)
    }

    /// Whether [`Tls::revoke_replicas`] named this replica.
    pub fn is_revoked(&self, key: &[u8; 32]) -> bool {
        self.removed.has(key)
    }

    /// `host`: the name that the client sent by SNI.
    pub(crate) fn server(&self, host: Option<&str>) -> io::Result<Arc<ServerConfig>> {
        let site = self.site.as_ref().and_then(|site| site.config_for(host?));
        site.or_else(|| self.server.clone())
            .ok_or_else(|| io::Error::other("a program without a certificate can't serve TLS"))
    }

    /// Begins TLS on a connection to a machine that must have this role.
    pub async fn connect(&self, role: Role, stream: TcpStream) -> io::Result<Connection> {
        let at = stream.peer_addr();
        match TlsConnector::from(self.client.clone()).connect(certificate_verifier::name(role), stream).await {
            Ok(stream) => Ok(Either::Left(stream)),
            Err(error) if self.is_lenient && error_message(&error) == PLAINTEXT => {
                let stream = TcpStream::connect(at?).await?;
                stream.set_nodelay(true)?;
                Ok(Either::Right(stream))
            }
            Err(error) => Err(io::Error::new(error.kind(), format!("tls connect error: {}", error_message(&error)))),
        }
    }
}

/// The error text of [`Tls::connect`] for a server that responds in plaintext.
pub const PLAINTEXT: &str = "it talks in plaintext, as an open cluster does";
/// The start of the error text for a certificate with the wrong CA or role.
const CERTIFICATE: &str = "its certificate is not";

/// Whether this error of [`Tls::connect`] will recur: the server lacks TLS, or has another CA or role.
pub fn is_permanent_error(message: &str) -> bool {
    message.contains(PLAINTEXT) || message.contains(CERTIFICATE)
}

/// Whether [`Tls::connect`] failed because another CA issued the peer's certificate.
pub fn is_ca_mismatch(message: &str) -> bool {
    message.contains("not of cluster CA")
}

/// The error's text, without the wrapping that rustls adds to our verifier's errors.
fn error_message(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        // HTTP/2 begins with the length of a frame, and HTTP/1 with a letter: neither is the type of a TLS record.
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => PLAINTEXT.to_owned(),
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(own))) => own.to_string(),
        _ => error.to_string(),
    }
}

fn chain(own: &Certificate) -> Vec<CertificateDer<'static>> {
    own.chain.iter().map(|der| CertificateDer::from(der.clone())).collect()
}

fn key(own: &Certificate) -> PrivateKeyDer<'static> {
    PrivatePkcs8KeyDer::from(own.key.to_bytes()).into()
}
