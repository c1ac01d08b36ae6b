//! Cipher suites, ALPN and the server configuration, shared by the cluster's certificates and the site's.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::crypto::ring::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::version::TLS13;

use crate::TlsError;

/// HTTP/2, which all Ares connections use.
pub(crate) const ALPN_H2: &[u8] = b"h2";
/// HTTP/1.1, for third-party clients of a replica.
const ALPN_HTTP1: &[u8] = b"http/1.1";

/// Prefers a key exchange and cipher as strong as the CA's key. The library's defaults, P-384 and SHA-384, add
/// milliseconds to each handshake.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, see docs/decisions/security.md")]
pub(crate) fn provider() -> CryptoProvider {
    CryptoProvider {
        cipher_suites: vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256],
        kx_groups: vec![X25519, SECP256R1, SECP384R1],
        ..ring::default_provider()
    }
}

pub(crate) fn server(
    provider: Arc<CryptoProvider>,
    verifier: Arc<dyn ClientCertVerifier>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let mut server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::other)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(TlsError::other)?;
    server.alpn_protocols = vec![ALPN_H2.to_vec(), ALPN_HTTP1.to_vec()];
    server.send_tls13_tickets = 0;
    Ok(Arc::new(server))
}
