//! The cluster's CA, which each replica holds, and the keys that it certifies.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, SigningKey, date_time_ymd,
};
use rustls::pki_types::PrivatePkcs8KeyDer;

use crate::{Ca, Role, TlsError, certificate_verifier, hash, name_of_replica};

/// The validity period of all certificates. Only third-party programs check it.
const VALIDITY_YEARS: (i32, i32) = (1975, 4096);
/// Length of a P-256 public key, uncompressed.
pub(crate) const PUBLIC_KEY_BYTES: usize = 65;

/// A private key. It is never printed.
pub struct Key(KeyPair);

impl Key {
    pub fn generate() -> Result<Self, TlsError> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(Self).map_err(TlsError::other)
    }

    /// Reads what [`Key::to_bytes`] wrote.
    pub fn from_bytes(pkcs8: &[u8]) -> Result<Self, TlsError> {
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(pkcs8), &PKCS_ECDSA_P256_SHA256);
        key.map(Self).map_err(|_| TlsError::Key)
    }

    /// The secret key, as PKCS #8 in DER.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.serialize_der()
    }

    pub fn public(&self) -> Vec<u8> {
        self.0.public_key_raw().to_vec()
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Result<Vec<u8>, TlsError> {
        self.0.sign(message).map_err(TlsError::other)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

/// The hash that identifies the machine with this public key; `None` if it is not a P-256 key.
pub fn key_of_machine(public: &[u8]) -> Option<[u8; 32]> {
    (public.len() == PUBLIC_KEY_BYTES).then(|| hash(&RequestedKey(public.to_vec()).subject_public_key_info()))
}

/// The public key of a machine that asks for a certificate.
struct RequestedKey(Vec<u8>);

impl PublicKeyData for RequestedKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// The CA with its secret key.
#[derive(Debug)]
pub struct Authority {
    key: Key,
    ca: Ca,
    /// The previous CA, while its certificates are still accepted.
    former: Option<Ca>,
    /// The chain appended to each issued certificate: the CA's own certificate and, during a rotation, one cross-signed
    /// by the previous CA, followed by that CA's chain.
    chain: Vec<Vec<u8>>,
}

impl Authority {
    pub fn generate() -> Result<Self, TlsError> {
        Self::from_key(Key::generate()?)
    }

    pub fn from_key(key: Key) -> Result<Self, TlsError> {
        let own = ca_params()?.self_signed(&key.0).map_err(TlsError::other)?.der().to_vec();
        Ok(Self { ca: certificate_verifier::ca_of(&own)?, key, former: None, chain: vec![own] })
    }

    /// Makes this CA the successor of `former`, whose certificates stay valid. Cross-signing lets programs that trust
    /// only `former` accept this CA's certificates too.
    pub fn after(mut self, former: &Authority) -> Result<Self, TlsError> {
        let theirs = ca_params()?;
        let issuer = Issuer::from_params(&theirs, &former.key.0);
        let cross_signed =
            ca_params()?.signed_by(&RequestedKey(self.key.public()), &issuer).map_err(TlsError::other)?;
        self.chain.push(cross_signed.der().to_vec());
        self.chain.extend_from_slice(&former.chain);
        self.former = Some(former.ca);
        Ok(self)
    }

    pub fn key(&self) -> &Key {
        &self.key
    }

    pub fn ca(&self) -> Ca {
        self.ca
    }

    pub(crate) fn former(&self) -> Option<Ca> {
        self.former
    }

    /// The CA's certificate in PEM, for programs that don't know it by its fingerprint.
    pub fn pem(&self) -> String {
        let lines: Vec<String> = self.chain[0].chunks(48).map(|line| STANDARD.encode(line)).collect();
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
    }

    /// Issues a certificate for a machine's public key. Returns it followed by the CA's chain, in DER.
    pub fn certify(&self, public: &[u8], role: Role) -> Result<Vec<Vec<u8>>, TlsError> {
        self.certify_between(public, role, VALIDITY_YEARS)
    }

    pub(crate) fn certify_between(
        &self,
        public: &[u8],
        role: Role,
        years: (i32, i32),
    ) -> Result<Vec<Vec<u8>>, TlsError> {
        self.sign(public, role, vec![role.name().to_owned()], years)
    }

    fn sign(&self, public: &[u8], role: Role, names: Vec<String>, years: (i32, i32)) -> Result<Vec<Vec<u8>>, TlsError> {
        if public.len() != PUBLIC_KEY_BYTES {
            return Err(TlsError::Key);
        }
        let mut own = dated(names, role.name(), years)?;
        // RFC 5280 requires it, and strict verifiers such as Python 3.13 check.
        own.use_authority_key_identifier_extension = true;
        own.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        own.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let authority = ca_params()?;
        let issuer = Issuer::from_params(&authority, &self.key.0);
        let own = own.signed_by(&RequestedKey(public.to_vec()), &issuer).map_err(TlsError::other)?;
        Ok(std::iter::once(own.der().to_vec()).chain(self.chain.iter().cloned()).collect())
    }

    /// A new key with its certificate.
    pub fn issue(&self, role: Role) -> Result<Certificate, TlsError> {
        let key = Key::generate()?;
        let chain = self.certify(&key.public(), role)?;
        Ok(Certificate { chain, key })
    }

    /// Issues a new key and a certificate that names the replica's ID. It also lists `hosts`, which only third-party
    /// clients check.
    pub fn issue_to_replica(&self, id: u64, hosts: &[&str]) -> Result<Certificate, TlsError> {
        let key = Key::generate()?;
        let own = [Role::Replica.name().to_owned(), name_of_replica(id)];
        // Certificates cannot contain non-ASCII host names.
        let hosts = hosts.iter().filter(|host| host.is_ascii()).map(|host| (*host).to_owned());
        let chain = self.sign(&key.public(), Role::Replica, own.into_iter().chain(hosts).collect(), VALIDITY_YEARS)?;
        Ok(Certificate { chain, key })
    }
}

/// The parameters of the CA's certificate, which can be regenerated from the key at any time.
fn ca_params() -> Result<CertificateParams, TlsError> {
    let mut params = dated(Vec::new(), "ares", VALIDITY_YEARS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

fn dated(names: Vec<String>, subject: &str, (from, to): (i32, i32)) -> Result<CertificateParams, TlsError> {
    let mut params = CertificateParams::new(names).map_err(TlsError::other)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    (params.not_before, params.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(to, 1, 1));
    Ok(params)
}

/// A machine's key, with its certificate and that of the CA, in DER.
#[derive(Debug)]
pub struct Certificate {
    pub chain: Vec<Vec<u8>>,
    pub key: Key,
}

impl Certificate {
    /// Signs a message for [`is_signed`](crate::is_signed). The key has several uses, so each kind of message needs a
    /// distinct prefix.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, TlsError> {
        self.key.sign(message)
    }
}
