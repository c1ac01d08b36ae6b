//! Checks certificates: the chain to the cluster's CA and the role count, not hosts or dates.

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
    /// The CA before it, while that one's certificates count as well.
    pub(crate) former: Option<Ca>,
    pub(crate) provider: Arc<CryptoProvider>,
    pub(crate) removed: RevokedReplicas,
}

/// Replicas that were removed from the cluster, as far as this program was told. Clones share the list.
#[derive(Clone, Debug, Default)]
pub(crate) struct RevokedReplicas(Arc<Mutex<BTreeSet<[u8; 32]>>>);

impl RevokedReplicas {
    /// True: some are new.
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

/// By what the cluster knows the machine of a verified certificate: see [`crate::key_of_replica`].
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
    own: &CertificateDer<'_>,
    others: &[CertificateDer<'_>],
    usage: KeyUsage,
) -> Result<(), Error> {
    let refused = || Refusal::OtherCa(ca).tls();
    let authorities = others.iter().filter_map(|other| anchor_from_trusted_cert(other).ok());
    let anchors: Vec<TrustAnchor<'_>> = authorities
        .filter(|anchor| {
            let its = Ca::from_public_key(&anchor.subject_public_key_info);
            its == ca || former == Some(its)
        })
        .collect();
    let own = EndEntityCert::try_from(own).map_err(|_| Error::from(CertificateError::BadEncoding))?;
    let at = |time| own.verify_for_usage(&[ECDSA_P256_SHA256], &anchors, others, time, usage, None, None).map(drop);
    // A certificate is valid at its own dates, whatever the clock says.
    let checked = match at(UnixTime::since_unix_epoch(std::time::Duration::ZERO)) {
        Err(webpki::Error::CertNotValidYet { not_before, .. }) => at(not_before),
        Err(webpki::Error::CertExpired { not_after, .. }) => at(not_after),
        checked => checked,
    };
    checked.map_err(|_| refused())
}

/// Whether a machine with this role signed the message. `chain`: its certificate and the CA's behind it, in DER.
pub fn is_signed(role: Role, ca: Ca, message: &[u8], signature: &[u8], chain: &[impl AsRef<[u8]>]) -> bool {
    let chain: Vec<_> = chain.iter().map(|der| CertificateDer::from(der.as_ref())).collect();
    let Some((own, others)) = chain.split_first() else { return false };
    check((ca, None), own, others, KeyUsage::client_auth()).is_ok()
        && EndEntityCert::try_from(own).is_ok_and(|own| {
            is_valid_for(&own, &name(role)) && own.verify_signature(ECDSA_P256_SHA256, message, signature).is_ok()
        })
}

/// By what the cluster knows the machine whose certificate begins this chain: see [`crate::key_of_replica`].
pub fn signer(chain: &[impl AsRef<[u8]>]) -> Option<[u8; 32]> {
    key_of(&CertificateDer::from(chain.first()?.as_ref()))
}

impl ServerCertVerifier for Verifier {
    /// `name`: the role that the server must have.
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check((self.ca, self.former), own, others, KeyUsage::server_auth())?;
        let is_valid = EndEntityCert::try_from(own).is_ok_and(|own| is_valid_for(&own, name));
        if is_valid && key_of(own).is_some_and(|key| self.removed.has(&key)) {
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
        own: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, own, signature, &self.provider.signature_verification_algorithms)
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
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check((self.ca, self.former), own, others, KeyUsage::client_auth())?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, own, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, own, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(self)
    }
}
