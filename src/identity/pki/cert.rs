//! X.509 certificate parsing and chain verification.
//!
//! [`Certificate`] keeps names and keys as raw DER because issuers are compared bytewise. webpki
//! and x509-parser do path building and signature checks. This module adds two SwarmKit rules: each
//! certificate in a *bundle* (a list of certificates, leaf first) must be signed by the next, and
//! an expired chain can be verified as of the last time it was valid.

use std::time::{Duration, SystemTime};

use const_oid::ObjectIdentifier;
use const_oid::db::rfc5912;
use rustls_pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use webpki::EndEntityCert;
use x509_parser::prelude::{
    AttributeTypeAndValue, FromDer, GeneralName, ParsedExtension, X509Certificate,
};

use super::pem;
use super::private_key::curve_name;
use crate::api::roles::Role;
use crate::api::time::rfc3339_secs;
use crate::identity::clock::unix_secs;

/// Maximum certificates per bundle. Real bundles have one to three.
const BUNDLE_MAX: usize = 64;
/// Maximum path length from a CA certificate to a root.
const CA_DEPTH_MAX: usize = 8;
/// Minimum RSA key size of a CA.
const RSA_BITS_MIN: usize = 2048;
/// The signatures that a chain may have, which are those that a TLS handshake accepts.
///
/// webpki's own list also has the algorithms of aws-lc-rs, such as ECDSA with P-521. A node would
/// install such a certificate, and then fail every handshake with it.
const SIGNATURE_ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] = &[
    webpki::ring::ECDSA_P256_SHA256,
    webpki::ring::ECDSA_P256_SHA384,
    webpki::ring::ECDSA_P384_SHA256,
    webpki::ring::ECDSA_P384_SHA384,
    webpki::ring::ED25519,
    webpki::ring::RSA_PKCS1_2048_8192_SHA256,
    webpki::ring::RSA_PKCS1_2048_8192_SHA384,
    webpki::ring::RSA_PKCS1_2048_8192_SHA512,
    webpki::ring::RSA_PKCS1_2048_8192_SHA256_ABSENT_PARAMS,
    webpki::ring::RSA_PKCS1_2048_8192_SHA384_ABSENT_PARAMS,
    webpki::ring::RSA_PKCS1_2048_8192_SHA512_ABSENT_PARAMS,
    webpki::ring::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
    webpki::ring::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
    webpki::ring::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
];

/// A SHA-256 digest.
pub type Digest = [u8; 32];

pub fn sha256(bytes: &[u8]) -> Digest {
    let mut out = [0u8; 32];
    out.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    out
}

/// An invalid certificate, bundle or chain. Times are in Unix seconds. `index` and `name` are the
/// position in the bundle and the common name of the certificate at fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertError {
    #[error("Failed to decode certificate")]
    Undecodable,
    #[error("the bundle holds more than {BUNDLE_MAX} certificates")]
    TooMany,
    #[error("no certificates to validate")]
    NoCertificates,
    #[error(
        "certificate ({index} - {name}) not valid before {} (local time is {}); check the \
         clocks of both machines", rfc3339_secs(*.not_before), rfc3339_secs(*.now)
    )]
    NotYetValid {
        index: usize,
        name: String,
        not_before: i64,
        now: i64,
    },
    #[error(
        "certificate ({index} - {name}) not valid after {}: expired (local time is {})",
        rfc3339_secs(*.not_after), rfc3339_secs(*.now)
    )]
    Expired {
        index: usize,
        name: String,
        not_after: i64,
        now: i64,
    },
    #[error("certificates do not form a chain: ({index} - {name})")]
    NoChain { index: usize, name: String },
    #[error("certificate signed by unknown authority")]
    UnknownAuthority,
    #[error("certificate verification failed: {0}")]
    Verify(String),
    #[error("there is no time span for which all of the certificates, including a root, are valid")]
    NoCommonTime,
    #[error("unsupported RSA key parameters: {0}")]
    RsaKey(String),
    #[error("unsupported ECDSA key parameters: {0}")]
    EcKey(String),
    #[error("unknown or unsupported certificate public key algorithm")]
    KeyAlgorithm,
    #[error("unsupported signature algorithm: {0}")]
    SignatureAlgorithm(String),
    #[error("no OU found in certificate subject")]
    NoUnit,
    #[error("no organization found in certificate subject")]
    NoOrganization,
    #[error("no valid subject names found for TLS configuration")]
    NoName,
}

impl CertError {
    pub(crate) fn is_expired(&self) -> bool {
        matches!(self, CertError::Expired { .. })
    }
}

/// A parsed certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    pub der: Vec<u8>,
    /// `subject` and `issuer` are DER-encoded names.
    pub subject: Vec<u8>,
    pub issuer: Vec<u8>,
    /// SubjectPublicKeyInfo, DER.
    pub public_key_info: Vec<u8>,
    pub common_name: String,
    pub organizations: Vec<String>,
    /// Organizational units (OU).
    pub units: Vec<String>,
    pub dns_names: Vec<String>,
    /// `not_before` and `not_after` are in Unix seconds.
    pub not_before: i64,
    pub not_after: i64,
    pub is_ca: bool,
    pub subject_key_id: Option<Vec<u8>>,
    signature_algorithm: ObjectIdentifier,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificate")
            .field("common_name", &self.common_name)
            .field("units", &self.units)
            .field("organizations", &self.organizations)
            .field("not_before", &self.not_before)
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

/// The identity in a node certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// Common name.
    pub node_id: String,
    /// First organization: the cluster ID.
    pub organization: String,
    /// First organizational unit that is a role; `None` if none is.
    pub role: Option<Role>,
    /// All organizational units, in order.
    pub units: Vec<String>,
}

impl Certificate {
    /// Parses one certificate, rejecting trailing bytes.
    pub fn from_der(der: &[u8]) -> Result<Certificate, CertError> {
        let (rest, parsed) = X509Certificate::from_der(der).map_err(|_| CertError::Undecodable)?;
        if !rest.is_empty() {
            return Err(CertError::Undecodable);
        }

        let algorithm = parsed.signature_algorithm.algorithm.as_bytes();
        let mut certificate = Certificate {
            der: der.to_vec(),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            public_key_info: parsed.public_key().raw.to_vec(),
            common_name: attribute_values(parsed.subject().iter_common_name())
                .pop()
                .unwrap_or_default(),
            organizations: attribute_values(parsed.subject().iter_organization()),
            units: attribute_values(parsed.subject().iter_organizational_unit()),
            dns_names: Vec::new(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            is_ca: false,
            subject_key_id: None,
            signature_algorithm: ObjectIdentifier::from_bytes(algorithm)
                .map_err(|_| CertError::Undecodable)?,
        };

        for extension in parsed.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::BasicConstraints(constraints) => {
                    certificate.is_ca = constraints.ca
                }
                ParsedExtension::SubjectKeyIdentifier(id) => {
                    certificate.subject_key_id = Some(id.0.to_vec());
                }
                ParsedExtension::SubjectAlternativeName(names) => {
                    for name in &names.general_names {
                        if let GeneralName::DNSName(name) = name {
                            certificate.dns_names.push((*name).to_owned());
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(certificate)
    }

    /// Parses a PEM bundle. Invalid certificates, other kinds of block and trailing text are
    /// errors. Malformed PEM before a valid block is skipped, as by Go's `pem.Decode`.
    pub fn parse_bundle(text: &[u8]) -> Result<Vec<Certificate>, CertError> {
        let mut certificates = Vec::new();
        let mut blocks = pem::blocks(text);
        for block in blocks.by_ref() {
            if block.label != pem::CERTIFICATE {
                return Err(CertError::Undecodable);
            }
            if certificates.len() == BUNDLE_MAX {
                return Err(CertError::TooMany);
            }
            certificates.push(Certificate::from_der(&block.der)?);
        }

        if !blocks.rest().trim_ascii().is_empty() {
            return Err(CertError::Undecodable);
        }
        Ok(certificates)
    }

    /// Returns the node identity. Fails if CN, O or OU is missing.
    pub fn node_subject(&self) -> Result<Subject, CertError> {
        if self.units.is_empty() {
            return Err(CertError::NoUnit);
        }
        let organization = self.organizations.first();
        let organization = organization.ok_or(CertError::NoOrganization)?;
        if self.common_name.is_empty() {
            return Err(CertError::NoName);
        }

        let mut units = self.units.iter();
        Ok(Subject {
            node_id: self.common_name.clone(),
            organization: organization.clone(),
            role: units.find_map(|unit| Role::from_organizational_unit(unit)),
            units: self.units.clone(),
        })
    }

    pub(crate) fn matches_key(&self, public_key_info: &[u8]) -> bool {
        self.public_key_info == public_key_info
    }

    /// Checks the validity period. `index` is the position in the bundle, for error messages.
    pub(crate) fn check_validity(&self, index: usize, now: SystemTime) -> Result<(), CertError> {
        let now = unix_secs(now);
        let name = self.common_name.clone();

        if now < self.not_before {
            return Err(CertError::NotYetValid {
                index,
                name,
                not_before: self.not_before,
                now,
            });
        }
        if now > self.not_after {
            return Err(CertError::Expired {
                index,
                name,
                not_after: self.not_after,
                now,
            });
        }
        Ok(())
    }

    /// Returns whether `signer` issued this certificate, by name and signature.
    pub(crate) fn is_signed_by(&self, signer: &Certificate) -> bool {
        if self.issuer != signer.subject {
            return false;
        }

        let parsed = X509Certificate::from_der(&self.der);
        let signer = X509Certificate::from_der(&signer.der);
        match (parsed, signer) {
            (Ok((_, parsed)), Ok((_, signer))) => {
                parsed.verify_signature(Some(signer.public_key())).is_ok()
            }
            _ => false,
        }
    }

    /// Checks that the key and signature algorithms are supported for a CA.
    pub(crate) fn check_ca_algorithms(&self) -> Result<(), CertError> {
        match self.signature_algorithm {
            rfc5912::ECDSA_WITH_SHA_256
            | rfc5912::ECDSA_WITH_SHA_384
            | rfc5912::ECDSA_WITH_SHA_512
            | rfc5912::SHA_256_WITH_RSA_ENCRYPTION
            | rfc5912::SHA_384_WITH_RSA_ENCRYPTION
            | rfc5912::SHA_512_WITH_RSA_ENCRYPTION => {}
            other => return Err(CertError::SignatureAlgorithm(other.to_string())),
        }
        check_ca_key(&self.public_key_info)
    }

    /// Checks that the private key of this CA certificate is of a kind with which we can sign. The
    /// limits for RSA are narrower than those for verifying.
    pub fn check_signing_key(&self) -> Result<(), CertError> {
        use x509_parser::public_key::PublicKey;

        self.check_ca_algorithms()?;
        let (_, info) = x509_parser::x509::SubjectPublicKeyInfo::from_der(&self.public_key_info)
            .map_err(|_| CertError::KeyAlgorithm)?;
        let Ok(PublicKey::RSA(key)) = info.parsed() else {
            return Ok(());
        };

        let bits = key.key_size();
        if ![2048, 3072, 4096].contains(&bits) {
            let reason = format!("{bits} bits; signing needs 2048, 3072 or 4096");
            return Err(CertError::RsaKey(reason));
        }
        if let Ok(exponent @ ..65537) = key.try_exponent() {
            let reason = format!("exponent {exponent}; signing needs at least 65537");
            return Err(CertError::RsaKey(reason));
        }
        Ok(())
    }

    fn to_rustls(&self) -> CertificateDer<'_> {
        CertificateDer::from(self.der.as_slice())
    }
}

fn check_ca_key(public_key_info: &[u8]) -> Result<(), CertError> {
    use der::Decode;
    use x509_parser::public_key::PublicKey;

    let info = pkcs8::SubjectPublicKeyInfoRef::from_der(public_key_info)
        .map_err(|_| CertError::KeyAlgorithm)?;
    match info.algorithm.oid {
        rfc5912::ID_EC_PUBLIC_KEY => {
            let curve = info.algorithm.parameters_oid();
            let curve = curve.map_err(|_| CertError::EcKey("no named curve".into()))?;
            if curve == rfc5912::SECP_256_R_1 || curve == rfc5912::SECP_384_R_1 {
                return Ok(());
            }
            let name = curve_name(curve);
            Err(CertError::EcKey(format!(
                "curve {name} is not supported for a CA; use P-256 or P-384"
            )))
        }
        rfc5912::RSA_ENCRYPTION => {
            let (_, info) = x509_parser::x509::SubjectPublicKeyInfo::from_der(public_key_info)
                .map_err(|_| CertError::KeyAlgorithm)?;
            let Ok(PublicKey::RSA(key)) = info.parsed() else {
                return Err(CertError::KeyAlgorithm);
            };

            let bits = key.key_size();
            if bits < RSA_BITS_MIN {
                return Err(CertError::RsaKey(format!(
                    "{bits} bits, at least {RSA_BITS_MIN} needed"
                )));
            }
            if key.try_exponent() == Ok(1) {
                return Err(CertError::RsaKey("exponent 1".into()));
            }
            Ok(())
        }
        _ => Err(CertError::KeyAlgorithm),
    }
}

/// The treatment of expired certificates. One that is not yet valid is always rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Enforce,
    /// Verify an expired bundle as of the last time all of it was valid.
    Ignore,
}

impl Expiry {
    pub fn ignore_if(ignore: bool) -> Expiry {
        if ignore { Self::Ignore } else { Self::Enforce }
    }
}

/// Checks that each certificate is valid and signed by the next.
pub(super) fn check_chain(
    bundle: &[Certificate],
    now: SystemTime,
    expiry: Expiry,
) -> Result<(), CertError> {
    for (index, certificate) in bundle.iter().enumerate() {
        match certificate.check_validity(index, now) {
            Err(error) if error.is_expired() && expiry == Expiry::Ignore => {}
            other => other?,
        }

        if let Some(next) = bundle.get(index + 1)
            && !certificate.is_signed_by(next)
        {
            let name = certificate.common_name.clone();
            return Err(CertError::NoChain { index, name });
        }
    }
    Ok(())
}

/// A set of trusted root certificates, prepared for path building.
#[derive(Clone, Debug)]
pub struct Roots {
    certificates: Vec<Certificate>,
    anchors: Vec<TrustAnchor<'static>>,
}

/// A verified certificate bundle and the issuer of its leaf.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedChain {
    /// The original bundle, leaf first. Never empty.
    pub(crate) bundle: Vec<Certificate>,
    /// Raw subject of the leaf's issuer in the verified path.
    pub issuer_subject: Vec<u8>,
    /// Raw SubjectPublicKeyInfo of that issuer.
    pub issuer_public_key: Vec<u8>,
}

impl VerifiedChain {
    pub fn leaf(&self) -> &Certificate {
        &self.bundle[0]
    }

    pub(crate) fn intermediates(&self) -> &[Certificate] {
        &self.bundle[1..]
    }
}

impl Roots {
    /// Uses `certificates` as trust anchors without validating them.
    pub fn new(certificates: Vec<Certificate>) -> Result<Roots, CertError> {
        let mut anchors = Vec::with_capacity(certificates.len());
        for certificate in &certificates {
            let der = certificate.to_rustls();
            let anchor =
                webpki::anchor_from_trusted_cert(&der).map_err(|_| CertError::Undecodable)?;
            anchors.push(anchor.to_owned());
        }
        Ok(Roots {
            certificates,
            anchors,
        })
    }

    pub fn certificates(&self) -> &[Certificate] {
        &self.certificates
    }

    pub fn to_store(&self) -> rustls::RootCertStore {
        rustls::RootCertStore {
            roots: self.anchors.clone(),
        }
    }

    /// Verifies that each certificate is valid and signed by the next, and that the leaf chains to
    /// a root.
    pub(crate) fn verify_bundle(
        &self,
        bundle: Vec<Certificate>,
        now: SystemTime,
        expiry: Expiry,
    ) -> Result<VerifiedChain, CertError> {
        check_chain(&bundle, now, expiry)?;
        let issuer = match expiry {
            Expiry::Enforce => self.verify_path(&bundle, unix_secs(now))?,
            Expiry::Ignore => self.verify_allowing_expired(&bundle, now)?,
        };
        Ok(VerifiedChain {
            bundle,
            issuer_subject: issuer.subject,
            issuer_public_key: issuer.public_key_info,
        })
    }

    /// Runs `verify_path` as of `now`. While that reports an expired certificate, retries as of the
    /// next `not_after` in the bundle that is earlier than the time just tried.
    fn verify_allowing_expired(
        &self,
        bundle: &[Certificate],
        now: SystemTime,
    ) -> Result<Certificate, CertError> {
        let mut time = unix_secs(now);
        let mut expiries = bundle.iter().map(|certificate| certificate.not_after);
        loop {
            match self.verify_path(bundle, time) {
                Err(error) if error.is_expired() => {}
                other => return other,
            }
            time = expiries
                .by_ref()
                .find(|expiry| *expiry < time)
                .ok_or(CertError::NoCommonTime)?;
        }
    }

    /// Builds a path from the first certificate to a root, through the others. Returns the issuer
    /// of the first certificate.
    fn verify_path(&self, bundle: &[Certificate], at_secs: i64) -> Result<Certificate, CertError> {
        let ders: Vec<CertificateDer<'_>> = bundle.iter().map(Certificate::to_rustls).collect();
        let (leaf, intermediates) = ders.split_first().ok_or(CertError::NoCertificates)?;
        let end_entity = EndEntityCert::try_from(leaf).map_err(|_| CertError::Undecodable)?;
        let at = Duration::from_secs(u64::try_from(at_secs).unwrap_or(0));

        let path = end_entity
            .verify_for_usage(
                SIGNATURE_ALGORITHMS,
                &self.anchors,
                intermediates,
                UnixTime::since_unix_epoch(at),
                webpki::KeyUsage::client_auth(),
                None,
                None,
            )
            .map_err(|error| from_webpki(error, bundle))?;

        // The issuer is the first intermediate of the path or, without intermediates, the root.
        if let Some(issuer) = path.intermediate_certificates().next() {
            return Certificate::from_der(&issuer.der());
        }
        let mut roots = self.anchors.iter().zip(&self.certificates);
        let (_, root) = roots
            .find(|(anchor, _)| *anchor == path.anchor())
            .ok_or(CertError::UnknownAuthority)?;
        Ok(root.clone())
    }

    /// Returns whether `ca` is a root or chains to one through `intermediates`. Ignores dates.
    ///
    /// Only an intermediate that is a CA counts (RFC 5280, section 6.1.4). Otherwise any node could
    /// certify a CA with the key of its own certificate.
    pub(crate) fn trusts_ca(&self, ca: &Certificate, intermediates: &[Certificate]) -> bool {
        self.trusts_ca_within(ca, intermediates, CA_DEPTH_MAX)
    }

    fn trusts_ca_within(
        &self,
        ca: &Certificate,
        intermediates: &[Certificate],
        depth_left: usize,
    ) -> bool {
        let certifies = |root: &Certificate| root.der == ca.der || ca.is_signed_by(root);
        if self.certificates.iter().any(certifies) {
            return true;
        }

        depth_left > 0
            && intermediates.iter().enumerate().any(|(index, candidate)| {
                candidate.is_ca && candidate.der != ca.der && ca.is_signed_by(candidate) && {
                    let mut rest = intermediates.to_vec();
                    rest.remove(index);
                    self.trusts_ca_within(candidate, &rest, depth_left - 1)
                }
            })
    }
}

fn from_webpki(error: webpki::Error, bundle: &[Certificate]) -> CertError {
    use webpki::Error;
    let secs = |time: UnixTime| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let name = bundle.first().map_or("", |leaf| leaf.common_name.as_str());

    match error {
        // All generated roots are named `swarm-ca`. webpki therefore takes our root for the issuer
        // of another cluster's certificate, and reports a bad signature.
        Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => CertError::UnknownAuthority,
        Error::CertExpired { not_after, time } => CertError::Expired {
            index: 0,
            name: name.to_owned(),
            now: secs(time),
            not_after: secs(not_after),
        },
        Error::CertNotValidYet { not_before, time } => CertError::NotYetValid {
            index: 0,
            name: name.to_owned(),
            now: secs(time),
            not_before: secs(not_before),
        },
        other => CertError::Verify(other.to_string()),
    }
}

/// Returns the text values of name attributes, in order.
fn attribute_values<'a, 'der: 'a>(
    attributes: impl Iterator<Item = &'a AttributeTypeAndValue<'der>>,
) -> Vec<String> {
    attributes
        .filter_map(|attribute| attribute.as_str().ok())
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::testutil::TestCluster;

    #[test]
    fn bundle_has_only_whole_certificates_and_a_bounded_number() {
        let pem = TestCluster::new().root.roots_pem().to_vec();
        let bundle = Certificate::parse_bundle(&pem.repeat(BUNDLE_MAX)).unwrap();
        assert_eq!(bundle.len(), BUNDLE_MAX);

        let too_long = Certificate::parse_bundle(&pem.repeat(BUNDLE_MAX + 1));
        assert!(matches!(too_long, Err(CertError::TooMany)));

        let other_label = String::from_utf8_lossy(&pem).replace("CERTIFICATE", "PUBLIC KEY");
        assert!(Certificate::parse_bundle(other_label.as_bytes()).is_err());

        // The signature would not cover these bytes.
        let with_trailer = [&bundle[0].der[..], &[0]].concat();
        assert!(Certificate::from_der(&with_trailer).is_err());
    }
}
