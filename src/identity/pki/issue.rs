//! Construction of certificates and certificate signing requests (CSRs).
//!
//! Fields and extensions match SwarmKit's exactly, because Docker Engines validate these
//! certificates and may sign with the same root. The issuer's name and the subject's public key
//! are copied as raw bytes. Only the public key of a CSR is used, after the CSR's signature has
//! been verified.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use const_oid::db::rfc4519::{CN, O, OU};
use const_oid::db::rfc5280::{ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH};
use const_oid::{AssociatedOid, ObjectIdentifier};
use der::asn1::{
    BitStringRef, GeneralizedTime, Ia5String, OctetString, PrintableStringRef, SetOfVec, UintRef,
    UtcTime, Utf8StringRef,
};
use der::flagset::FlagSet;
use der::{Any, AnyRef, Decode, Encode, Sequence, ValueOrd};
use pkcs8::{AlgorithmIdentifierRef, SubjectPublicKeyInfoRef};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, BasicConstraints, ExtendedKeyUsage, KeyUsage, KeyUsages,
    SubjectAltName, SubjectKeyIdentifier,
};
use x509_cert::time::{Time, Validity};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use super::cert::Certificate;
use super::pem::{self, Block};
use super::private_key::{KeyError, PrivateKey, SigningKey, fill_random};
use crate::api::roles::Role;
use crate::identity::clock::unix_secs;

/// Common name of a generated root, and DNS name of every manager.
pub(crate) const CA_NAME: &str = "swarm-ca";

/// PEM label of a CSR. The legacy label is also accepted.
pub(super) const CSR_LABEL: &str = "CERTIFICATE REQUEST";
const CSR_LABEL_LEGACY: &str = "NEW CERTIFICATE REQUEST";

/// Lifetime of a generated root: 20 years of 365 days.
const ROOT_LIFETIME: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// How long before its creation a root becomes valid, to tolerate clock skew.
const ROOT_BACKDATE: Duration = Duration::from_secs(5 * 60);
/// How long before its creation a node certificate becomes valid.
pub(crate) const LEAF_BACKDATE: Duration = Duration::from_secs(60 * 60);

const SERIAL_BYTES: usize = 20;

/// The values of an extension's `critical` flag.
const CRITICAL: bool = true;
const NON_CRITICAL: bool = false;

/// An error building a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IssueError {
    #[error("CSR Decode failed: {0}")]
    Request(&'static str),
    #[error("cannot encode certificate: {0}")]
    Encode(String),
    #[error("could not parse new CA certificate")]
    UnreadableCa,
    #[error("certificate not a CA")]
    NotCa,
    #[error(transparent)]
    Key(#[from] KeyError),
}

impl From<der::Error> for IssueError {
    fn from(error: der::Error) -> IssueError {
        IssueError::Encode(error.to_string())
    }
}

/// The to-be-signed (TBS) part of a certificate, with names and keys as raw values.
#[derive(Sequence)]
pub(super) struct TbsCertificate<'a> {
    #[asn1(context_specific = "0", tag_mode = "EXPLICIT")]
    pub(super) version: u8,
    pub(super) serial: UintRef<'a>,
    pub(super) signature: AlgorithmIdentifierRef<'a>,
    pub(super) issuer: AnyRef<'a>,
    pub(super) validity: Validity,
    pub(super) subject: AnyRef<'a>,
    pub(super) public_key: AnyRef<'a>,
    #[asn1(context_specific = "3", tag_mode = "EXPLICIT")]
    pub(super) extensions: Vec<Extension>,
}

/// A signed certificate or CSR.
#[derive(Sequence)]
pub(super) struct Signed<'a> {
    pub(super) content: AnyRef<'a>,
    pub(super) algorithm: AlgorithmIdentifierRef<'a>,
    pub(super) signature: BitStringRef<'a>,
}

/// The signed part of a CSR.
#[derive(Sequence)]
pub(super) struct RequestInfo<'a> {
    pub(super) version: u8,
    pub(super) subject: AnyRef<'a>,
    pub(super) public_key: AnyRef<'a>,
    #[asn1(context_specific = "0", tag_mode = "IMPLICIT")]
    pub(super) attributes: SetOfVec<Any>,
}

/// An attribute of a distinguished name or of a CSR.
#[derive(Sequence, ValueOrd, PartialEq, Eq, PartialOrd, Ord, Clone)]
pub(super) struct Attribute {
    pub(super) kind: ObjectIdentifier,
    pub(super) value: Any,
}

/// Creates a self-signed root named `swarm-ca`, valid for 20 years.
pub(crate) fn self_signed_root(
    key: &PrivateKey,
    now: SystemTime,
) -> Result<Certificate, IssueError> {
    let signer = key.signer()?;
    let public_key = key.public_key_info()?;
    let name = encode_name(&[(CN, CA_NAME)])?;
    let not_before = floor_to_minute(now) - ROOT_BACKDATE.as_secs() as i64;

    let usage: FlagSet<KeyUsages> = KeyUsages::KeyCertSign | KeyUsages::CRLSign;
    let constraints = BasicConstraints {
        ca: true,
        path_len_constraint: None,
    };
    let extensions = vec![
        extension(&KeyUsage(usage), CRITICAL)?,
        extension(&constraints, CRITICAL)?,
        extension(&key_id(&public_key)?, NON_CRITICAL)?,
    ];

    let validity = not_before..not_before + ROOT_LIFETIME.as_secs() as i64;
    sign_certificate(&signer, &name, &name, &public_key, validity, extensions)
}

/// The subject of a node certificate.
#[derive(Debug, Clone, Copy)]
pub struct NodeNames<'a> {
    pub node_id: &'a str,
    pub role: Role,
    /// The cluster ID.
    pub organization: &'a str,
}

impl NodeNames<'_> {
    /// Returns the subject alternative names of the certificate.
    pub(crate) fn dns_names(&self) -> Vec<&str> {
        let mut names = vec![self.role.organizational_unit(), self.node_id];
        if self.role == Role::Manager {
            names.push(CA_NAME);
        }
        names
    }
}

/// Issues a node certificate for `public_key` (DER SubjectPublicKeyInfo).
pub(crate) fn node_certificate(
    ca: &Certificate,
    ca_key: &SigningKey,
    public_key: &[u8],
    names: NodeNames<'_>,
    lifetime: Duration,
    now: SystemTime,
) -> Result<Certificate, IssueError> {
    let subject = encode_name(&[
        (O, names.organization),
        (OU, names.role.organizational_unit()),
        (CN, names.node_id),
    ])?;
    let start = floor_to_minute(now);
    // The fallback leaves room for the addition below.
    let lifetime = i64::try_from(lifetime.as_secs()).unwrap_or(i64::MAX / 4);

    // A node is both a TLS server and a client, and never a CA.
    let usage: FlagSet<KeyUsages> = KeyUsages::DigitalSignature | KeyUsages::KeyEncipherment;
    let constraints = BasicConstraints {
        ca: false,
        path_len_constraint: None,
    };
    let purposes = ExtendedKeyUsage(vec![ID_KP_SERVER_AUTH, ID_KP_CLIENT_AUTH]);
    let mut extensions = vec![
        extension(&KeyUsage(usage), CRITICAL)?,
        extension(&purposes, NON_CRITICAL)?,
        extension(&constraints, CRITICAL)?,
        extension(&key_id(public_key)?, NON_CRITICAL)?,
    ];

    // Like Go, omit the authority key identifier if the subject equals the issuer.
    if let Some(id) = &ca.subject_key_id
        && ca.subject != subject
    {
        extensions.push(authority_key_id(id)?);
    }

    let dns_names = names
        .dns_names()
        .into_iter()
        .map(|name| Ia5String::new(name).map(GeneralName::DnsName))
        .collect::<Result<Vec<_>, _>>()?;
    extensions.push(extension(&SubjectAltName(dns_names), NON_CRITICAL)?);

    // Backdate the certificate, so that peers whose clocks are behind accept it.
    let validity = start - LEAF_BACKDATE.as_secs() as i64..start + lifetime;
    let issuer = &ca.subject;
    sign_certificate(ca_key, issuer, &subject, public_key, validity, extensions)
}

/// Creates a PEM CSR with no subject or attributes.
pub fn signing_request(key: &PrivateKey) -> Result<Vec<u8>, IssueError> {
    let signer = key.signer()?;
    let public_key = key.public_key_info()?;
    let no_name = encode_name(&[])?;

    let info = RequestInfo {
        version: 0,
        subject: AnyRef::from_der(&no_name)?,
        public_key: AnyRef::from_der(&public_key)?,
        attributes: SetOfVec::new(),
    };
    let der = sign(&signer, &info.to_der()?)?;
    Ok(Block::new(CSR_LABEL, der).encode().as_bytes().to_vec())
}

/// Verifies a PEM CSR and returns its DER SubjectPublicKeyInfo. Its other content is ignored.
pub(crate) fn public_key_of_request(csr: &[u8]) -> Result<Vec<u8>, IssueError> {
    let block = pem::first(csr).ok_or(IssueError::Request("not a PEM block"))?;
    if block.label != CSR_LABEL && block.label != CSR_LABEL_LEGACY {
        return Err(IssueError::Request("not a certificate request"));
    }

    let (rest, request) = X509CertificationRequest::from_der(&block.der)
        .map_err(|_| IssueError::Request("not a PKCS#10 request"))?;
    if !rest.is_empty() {
        return Err(IssueError::Request("trailing bytes"));
    }

    request
        .verify_signature()
        .map_err(|_| IssueError::Request("invalid or unsupported signature"))?;
    Ok(request.certification_request_info.subject_pki.raw.to_vec())
}

/// Returns Unix seconds rounded down to the minute. Rounding up would shorten the backdating.
fn floor_to_minute(time: SystemTime) -> i64 {
    unix_secs(time).div_euclid(60) * 60
}

fn sign_certificate(
    signer: &SigningKey,
    issuer: &[u8],
    subject: &[u8],
    public_key: &[u8],
    validity_secs: Range<i64>,
    extensions: Vec<Extension>,
) -> Result<Certificate, IssueError> {
    let serial = random_serial()?;
    let content = TbsCertificate {
        version: 2, // X.509 v3
        serial: UintRef::new(&serial)?,
        signature: signer.algorithm_identifier(),
        issuer: AnyRef::from_der(issuer)?,
        validity: Validity::new(
            encode_time(validity_secs.start)?,
            encode_time(validity_secs.end)?,
        ),
        subject: AnyRef::from_der(subject)?,
        public_key: AnyRef::from_der(public_key)?,
        extensions,
    };
    reparse(&sign(signer, &content.to_der()?)?)
}

/// Signs the DER `content` and returns the complete certificate or CSR as DER.
pub(super) fn sign(signer: &SigningKey, content: &[u8]) -> Result<Vec<u8>, IssueError> {
    let signature = signer.sign(content)?;
    let signed = Signed {
        content: AnyRef::from_der(content)?,
        algorithm: signer.algorithm_identifier(),
        signature: BitStringRef::from_bytes(&signature)?,
    };
    Ok(signed.to_der()?)
}

/// Parses a certificate that was just built, so a failure is an encoding error.
pub(super) fn reparse(der: &[u8]) -> Result<Certificate, IssueError> {
    Certificate::from_der(der).map_err(|error| IssueError::Encode(error.to_string()))
}

/// Returns a random positive serial number.
fn random_serial() -> Result<[u8; SERIAL_BYTES], IssueError> {
    let mut serial = [0u8; SERIAL_BYTES];
    fill_random(&mut serial)?;
    // Clear the sign bit, and set the lowest bit so that the number is not zero.
    serial[0] &= 0x7f;
    serial[SERIAL_BYTES - 1] |= 1;
    Ok(serial)
}

/// Encodes a distinguished name with one attribute per relative distinguished name (RDN).
fn encode_name(attributes: &[(ObjectIdentifier, &str)]) -> Result<Vec<u8>, IssueError> {
    let mut rdns: Vec<SetOfVec<Attribute>> = Vec::with_capacity(attributes.len());
    for (kind, text) in attributes {
        let value = match PrintableStringRef::new(text) {
            Ok(printable) => Any::from(AnyRef::from(printable)),
            Err(_) => Any::from(AnyRef::from(Utf8StringRef::new(text)?)),
        };
        rdns.push(SetOfVec::try_from([Attribute { kind: *kind, value }])?);
    }
    Ok(rdns.to_der()?)
}

fn encode_time(secs: i64) -> Result<Time, IssueError> {
    let since_epoch = Duration::from_secs(u64::try_from(secs).unwrap_or(0));
    match UtcTime::from_unix_duration(since_epoch) {
        Ok(time) => Ok(time.into()),
        Err(_) => Ok(GeneralizedTime::from_unix_duration(since_epoch)?.into()),
    }
}

pub(super) fn authority_key_id(id: &[u8]) -> Result<Extension, IssueError> {
    let authority = AuthorityKeyIdentifier {
        key_identifier: Some(OctetString::new(id)?),
        ..Default::default()
    };
    extension(&authority, NON_CRITICAL)
}

fn extension<T: Encode + AssociatedOid>(
    value: &T,
    critical: bool,
) -> Result<Extension, IssueError> {
    Ok(Extension {
        extn_id: T::OID,
        critical,
        extn_value: OctetString::new(value.to_der()?)?,
    })
}

/// Returns the SHA-1 key identifier (RFC 5280, section 4.2.1.2). It has no security role.
fn key_id(public_key_info: &[u8]) -> Result<SubjectKeyIdentifier, IssueError> {
    let info = SubjectPublicKeyInfoRef::from_der(public_key_info)?;
    let bits = info.subject_public_key.raw_bytes();
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, bits);
    Ok(SubjectKeyIdentifier(OctetString::new(digest.as_ref())?))
}
