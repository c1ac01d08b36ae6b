//! Verifies a certificate's role and its chain to the cluster's CA. Host names and dates are ignored.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, PeerIncompatible, SignatureScheme,
};
use webpki::ring::ECDSA_P256_SHA256;
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

use crate::{Ca, Role, TlsError, hash};

/// Accepts the certificates of one cluster's CA.
#[derive(Debug)]
pub(crate) struct Verifier {
    pub(crate) ca: Ca,
    /// The previous CA, while its certificates are still accepted.
    pub(crate) former: Option<Ca>,
    pub(crate) provider: Arc<CryptoProvider>,
    pub(crate) removed: RevokedReplicas,
}

/// The removed replicas that this process knows of. Clones share the set.
#[derive(Clone, Debug, Default)]
pub(crate) struct RevokedReplicas(Arc<Mutex<BTreeSet<[u8; 32]>>>);

impl RevokedReplicas {
    /// Adds keys, and returns whether any was new.
    pub(crate) fn add(&self, keys: impl IntoIterator<Item = [u8; 32]>) -> bool {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let before = known.len();
        known.extend(keys);
        known.len() > before
    }

    pub(crate) fn has(&self, key: &[u8; 32]) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(key)
    }
}

/// Why a certificate of the right form is refused.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("its certificate is not of cluster CA {0}: the cluster has a new CA, or it is another one")]
    OtherCa(Ca),
    #[error("its certificate is not {0}'s")]
    OtherRole(&'static str),
    #[error("that replica was removed from the cluster")]
    Removed,
}

impl Refusal {
    fn tls(self) -> Error {
        CertificateError::Other(OtherError(Arc::new(self))).into()
    }
}

/// The fingerprint of the CA with this certificate.
pub(crate) fn ca_of(certificate: &[u8]) -> Result<Ca, TlsError> {
    let certificate = CertificateDer::from(certificate);
    let anchor = anchor_from_trusted_cert(&certificate).map_err(TlsError::other)?;
    Ok(Ca::from_public_key(&anchor.subject_public_key_info))
}

/// The role that a verified certificate names.
pub(crate) fn role_of(certificate: &CertificateDer<'_>) -> Option<Role> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    Role::ALL.into_iter().find(|role| is_valid_for(&certificate, &name(*role)))
}

/// The hash that identifies a verified certificate's machine: see [`crate::key_of_replica`].
pub(crate) fn key_of(certificate: &CertificateDer<'_>) -> Option<[u8; 32]> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let is_own = |name: &&str| name.split_once('.').is_some_and(|(_, of)| of == Role::Replica.name());
    let named = certificate.valid_dns_names().find(is_own);
    Some(named.map_or_else(|| hash(&certificate.subject_public_key_info()), |name| hash(name.as_bytes())))
}

pub(crate) fn name(role: Role) -> ServerName<'static> {
    ServerName::try_from(role.name()).expect("a DNS name")
}

fn is_valid_for(certificate: &EndEntityCert<'_>, name: &ServerName<'_>) -> bool {
    certificate.verify_is_valid_for_subject_name(name).is_ok()
}

/// Checks that one of the CAs signed this certificate, or vouches for the CA that did. Their certificates must be among
/// `others`.
fn check(
    (ca, former): (Ca, Option<Ca>),
    leaf: &CertificateDer<'_>,
    others: &[CertificateDer<'_>],
    usage: KeyUsage,
) -> Result<(), Error> {
    let refused = || Refusal::OtherCa(ca).tls();
    let authorities = others.iter().filter_map(|other| anchor_from_trusted_cert(other).ok());
    let anchors: Vec<TrustAnchor<'_>> = authorities
        .filter(|anchor| {
            let fingerprint = Ca::from_public_key(&anchor.subject_public_key_info);
            fingerprint == ca || former == Some(fingerprint)
        })
        .collect();
    let leaf = EndEntityCert::try_from(leaf).map_err(|_| Error::from(CertificateError::BadEncoding))?;
    let at = |time| leaf.verify_for_usage(&[ECDSA_P256_SHA256], &anchors, others, time, usage, None, None).map(drop);
    // Verify at a time within the certificate's validity period, so that the clock does not matter.
    let checked = match at(UnixTime::since_unix_epoch(std::time::Duration::ZERO)) {
        Err(webpki::Error::CertNotValidYet { not_before, .. }) => at(not_before),
        Err(webpki::Error::CertExpired { not_after, .. }) => at(not_after),
        checked => checked,
    };
    checked.map_err(|_| refused())
}

/// Whether a machine with this role signed the message. `chain` is its certificate followed by the CA's, in DER.
pub fn is_signed(role: Role, ca: Ca, message: &[u8], signature: &[u8], chain: &[impl AsRef<[u8]>]) -> bool {
    let chain: Vec<_> = chain.iter().map(|der| CertificateDer::from(der.as_ref())).collect();
    let Some((leaf, others)) = chain.split_first() else { return false };
    check((ca, None), leaf, others, KeyUsage::client_auth()).is_ok()
        && EndEntityCert::try_from(leaf).is_ok_and(|leaf| {
            is_valid_for(&leaf, &name(role)) && leaf.verify_signature(ECDSA_P256_SHA256, message, signature).is_ok()
        })
}

/// Identifies the machine whose certificate starts this chain: see [`crate::key_of_replica`].
pub fn signer(chain: &[impl AsRef<[u8]>]) -> Option<[u8; 32]> {
    key_of(&CertificateDer::from(chain.first()?.as_ref()))
}

impl ServerCertVerifier for Verifier {
    /// `name`: the role that the server must have.
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check((self.ca, self.former), leaf, others, KeyUsage::server_auth())?;
        let is_valid = EndEntityCert::try_from(leaf).is_ok_and(|leaf| is_valid_for(&leaf, name));
        if is_valid && key_of(leaf).is_some_and(|key| self.removed.has(&key)) {
            return Err(Refusal::Removed.tls());
        }
        if is_valid {
            return Ok(ServerCertVerified::assertion());
        }
        let wanted = if *name == self::name(Role::Replica) { "a replica" } else { "an agent" };
        Err(Refusal::OtherRole(wanted).tls())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for Verifier {
    /// Only machines have certificates.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check((self.ca, self.former), leaf, others, KeyUsage::client_auth())?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(self)
    }
}
