//! The cluster CA: the trusted roots and an optional signer.
//!
//! A [`RootCa`] is immutable and validated on construction. It keeps the exact bytes of the root
//! bundle, because their digest is part of every join token.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use zeroize::Zeroizing;

use super::cert::{
    CertError, Certificate, Digest, Expiry, Roots, VerifiedChain, check_chain, sha256,
};
use super::cross_sign::{self, CrossSignRequest};
use super::issue::{self, IssueError, NodeNames};
use super::pem;
use super::private_key::{DECRYPT_ADVICE, KeyError, PrivateKey, SigningKey};

/// Default lifetime of a node certificate: 90 days.
pub(crate) const DEFAULT_NODE_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);
/// Minimum lifetime of a node certificate. Shorter settings select the default.
const MIN_NODE_LIFETIME: Duration = Duration::from_secs(3600);

/// An invalid root CA or a signing failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RootCaError {
    #[error("invalid root certificates: {0}")]
    InvalidRoots(CertError),
    #[error("no valid root CA certificates found")]
    NoRoots,
    #[error("error while validating Root CA Certificate: {0}")]
    Root(CertError),
    #[error("invalid intermediate chain: {0}")]
    Intermediates(CertError),
    #[error("must provide both a signing key and a signing cert, or neither")]
    IncompleteSigner,
    #[error("no valid signing CA certificates found")]
    NoSigningCertificate,
    #[error("error while validating signing CA certificate against roots and intermediates: {0}")]
    SigningCertificate(CertError),
    #[error("malformed private key")]
    MalformedKey,
    #[error("the private key is encrypted; {DECRYPT_ADVICE}")]
    EncryptedKey,
    #[error("certificate key mismatch")]
    KeyMismatch,
    #[error("the first intermediate must have the same subject and public key as the signing cert")]
    IntermediateMismatch,
    /// The signing key is not available. A retry or another manager may succeed.
    #[error("no valid signer found")]
    NoSigner,
    #[error(transparent)]
    Issue(#[from] IssueError),
}

/// A CA key and its certificate.
struct Signer {
    certificate: Certificate,
    certificate_pem: Vec<u8>,
    key: SigningKey,
    key_pem: Zeroizing<Vec<u8>>,
}

/// Trusted roots, and the signer if this node has the CA key.
#[derive(Clone)]
pub struct RootCa {
    roots_pem: Vec<u8>,
    roots: Roots,
    digest: Digest,
    intermediates_pem: Vec<u8>,
    signer: Option<Arc<Signer>>,
    node_lifetime: Duration,
}

impl fmt::Debug for RootCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RootCa")
            .field("digest", &self.digest_text())
            .field("signs", &self.signer.is_some())
            .finish_non_exhaustive()
    }
}

/// The PEM-encoded inputs of [`RootCa::new`].
#[derive(Clone, Copy, Default)]
pub struct RootCaParts<'a> {
    pub roots: &'a [u8],
    /// Signing certificate and private key.
    pub signing: Option<(&'a [u8], &'a [u8])>,
    /// Certificates appended to every issued certificate.
    pub intermediates: &'a [u8],
    /// Lifetime of issued node certificates; see [`node_lifetime`].
    pub node_lifetime: Duration,
}

/// Returns the effective node certificate lifetime for a configured value.
pub(crate) fn node_lifetime(requested: Duration) -> Duration {
    if requested < MIN_NODE_LIFETIME {
        DEFAULT_NODE_LIFETIME
    } else {
        requested
    }
}

impl RootCa {
    /// Generates a root CA with a P-256 key, stored as SEC1 like SwarmKit's.
    pub fn generate(now: SystemTime) -> Result<RootCa, RootCaError> {
        let key = PrivateKey::generate().map_err(IssueError::from)?;
        let certificate = issue::self_signed_root(&key, now)?;
        let roots = pem::encode_certificates([certificate.der.as_slice()]);
        let key = key.to_traditional().map_err(IssueError::from)?;
        RootCa::with_key(&roots, key.to_block().encode().as_bytes(), now)
    }

    /// Creates a CA that signs with the key of its first root. Both inputs are PEM.
    pub(crate) fn with_key(
        roots: &[u8],
        key: &[u8],
        now: SystemTime,
    ) -> Result<RootCa, RootCaError> {
        let parts = RootCaParts {
            roots,
            signing: Some((roots, key)),
            ..RootCaParts::default()
        };
        RootCa::new(parts, now)
    }

    /// Creates a CA that can verify but not sign.
    pub fn from_roots(roots_pem: &[u8], now: SystemTime) -> Result<RootCa, RootCaError> {
        let parts = RootCaParts {
            roots: roots_pem,
            ..RootCaParts::default()
        };
        RootCa::new(parts, now)
    }

    /// Validates `parts` and builds the CA.
    pub fn new(parts: RootCaParts<'_>, now: SystemTime) -> Result<RootCa, RootCaError> {
        let roots = check_roots(parts.roots, now)?;
        let intermediates = check_intermediates(&roots, parts.intermediates, now)
            .map_err(RootCaError::Intermediates)?;
        let signer = match parts.signing {
            Some((certificate, key)) => {
                Some(check_signer(&roots, &intermediates, certificate, key, now)?)
            }
            None => None,
        };

        Ok(RootCa {
            roots_pem: parts.roots.to_vec(),
            roots,
            digest: sha256(parts.roots),
            intermediates_pem: pem::normalize_bundle(parts.intermediates),
            signer: signer.map(Arc::new),
            node_lifetime: node_lifetime(parts.node_lifetime),
        })
    }

    /// Returns the exact bytes of the root bundle.
    pub fn roots_pem(&self) -> &[u8] {
        &self.roots_pem
    }

    pub fn roots(&self) -> &Roots {
        &self.roots
    }

    /// Returns the SHA-256 of the root bundle, as used in join tokens.
    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Returns the digest as `sha256:<hex>`, as stored in the cluster object.
    pub(crate) fn digest_text(&self) -> String {
        format!("sha256:{}", HEXLOWER.encode(&self.digest))
    }

    /// Returns the signing certificate and private key as PEM, if available.
    pub fn signing_pem(&self) -> Option<(&[u8], &[u8])> {
        let signer = self.signer.as_ref()?;
        Some((&signer.certificate_pem, &signer.key_pem))
    }

    /// Returns the PEM intermediates appended to issued certificates during a root rotation.
    pub(crate) fn intermediates_pem(&self) -> &[u8] {
        &self.intermediates_pem
    }

    pub(crate) fn can_sign(&self) -> bool {
        self.signer.is_some()
    }

    pub(crate) fn without_signer(&self) -> RootCa {
        RootCa {
            signer: None,
            ..self.clone()
        }
    }

    /// Issues a node certificate for a PEM signing request. Returns the certificate as PEM,
    /// followed by the intermediates.
    pub fn issue(
        &self,
        csr: &[u8],
        names: NodeNames<'_>,
        now: SystemTime,
    ) -> Result<Vec<u8>, RootCaError> {
        let public_key = issue::public_key_of_request(csr)?;
        self.issue_for_key(&public_key, names, now)
    }

    /// Issues a node certificate for a public key (DER SubjectPublicKeyInfo).
    pub fn issue_for_key(
        &self,
        public_key: &[u8],
        names: NodeNames<'_>,
        now: SystemTime,
    ) -> Result<Vec<u8>, RootCaError> {
        let signer = self.signer.as_ref().ok_or(RootCaError::NoSigner)?;
        let leaf = issue::node_certificate(
            &signer.certificate,
            &signer.key,
            public_key,
            names,
            self.node_lifetime,
            now,
        )?;

        let mut bundle = pem::encode_certificates([leaf.der.as_slice()]);
        bundle.extend_from_slice(&self.intermediates_pem);
        Ok(bundle)
    }

    /// Cross-signs another root certificate. Input and output are PEM.
    pub(crate) fn cross_sign(&self, new_root_pem: &[u8]) -> Result<Vec<u8>, RootCaError> {
        let signer = self.signer.as_ref().ok_or(RootCaError::NoSigner)?;
        let new_root = Certificate::parse_bundle(new_root_pem)
            .ok()
            .and_then(|bundle| bundle.into_iter().next())
            .ok_or(IssueError::UnreadableCa)?;
        let signed = cross_sign::cross_signed(&new_root, &signer.certificate, &signer.key)?;
        Ok(pem::encode_certificates([signed.der.as_slice()]))
    }

    /// Builds the request with which an external CA can cross-sign this CA.
    pub(crate) fn cross_sign_request(&self) -> Result<CrossSignRequest, RootCaError> {
        let signer = self.signer.as_ref().ok_or(RootCaError::NoSigner)?;
        Ok(cross_sign::request(&signer.certificate, &signer.key)?)
    }

    /// Verifies a node's PEM bundle; see [`Roots::verify_bundle`].
    pub fn verify(&self, bundle_pem: &[u8], now: SystemTime) -> Result<VerifiedChain, CertError> {
        self.verify_with(bundle_pem, now, Expiry::Enforce)
    }

    /// Like [`RootCa::verify`], but can accept an expired bundle.
    pub fn verify_with(
        &self,
        bundle_pem: &[u8],
        now: SystemTime,
        expiry: Expiry,
    ) -> Result<VerifiedChain, CertError> {
        let bundle = Certificate::parse_bundle(bundle_pem)?;
        self.roots.verify_bundle(bundle, now, expiry)
    }
}

/// Checks that the roots parse, use supported algorithms and are currently valid. They need not be
/// self-signed: an intermediate CA can be a cluster's root.
fn check_roots(roots_pem: &[u8], now: SystemTime) -> Result<Roots, RootCaError> {
    let certificates = Certificate::parse_bundle(roots_pem).map_err(RootCaError::InvalidRoots)?;
    if certificates.is_empty() {
        return Err(RootCaError::NoRoots);
    }

    for (index, certificate) in certificates.iter().enumerate() {
        certificate
            .check_ca_algorithms()
            .and_then(|()| certificate.check_validity(index, now))
            .map_err(RootCaError::Root)?;
    }
    Roots::new(certificates).map_err(RootCaError::InvalidRoots)
}

fn check_intermediates(
    roots: &Roots,
    intermediates_pem: &[u8],
    now: SystemTime,
) -> Result<Vec<Certificate>, CertError> {
    let intermediates = Certificate::parse_bundle(intermediates_pem)?;
    check_chain(&intermediates, now, Expiry::Enforce)?;
    if let Some((first, rest)) = intermediates.split_first()
        && !roots.trusts_ca(first, rest)
    {
        return Err(CertError::UnknownAuthority);
    }
    Ok(intermediates)
}

/// Checks that the signing certificate is valid, chains to a root and matches the key.
fn check_signer(
    roots: &Roots,
    intermediates: &[Certificate],
    certificate_pem: &[u8],
    key_pem: &[u8],
    now: SystemTime,
) -> Result<Signer, RootCaError> {
    if certificate_pem.is_empty() || key_pem.is_empty() {
        return Err(RootCaError::IncompleteSigner);
    }

    let bundle = Certificate::parse_bundle(certificate_pem).unwrap_or_default();
    let Some(certificate) = bundle.into_iter().next() else {
        return Err(RootCaError::NoSigningCertificate);
    };
    certificate
        .check_ca_algorithms()
        .and_then(|()| certificate.check_validity(0, now))
        .map_err(RootCaError::SigningCertificate)?;
    if !roots.trusts_ca(&certificate, intermediates) {
        let error = CertError::UnknownAuthority;
        return Err(RootCaError::SigningCertificate(error));
    }

    let key_error = |error: KeyError| match error {
        KeyError::Encrypted => RootCaError::EncryptedKey,
        KeyError::Unsupported(_) => RootCaError::Issue(IssueError::Key(error)),
        _ => RootCaError::MalformedKey,
    };
    let key = PrivateKey::from_pem(key_pem).map_err(key_error)?;
    let public = key.public_key_info().map_err(key_error)?;
    if !certificate.matches_key(&public) {
        return Err(RootCaError::KeyMismatch);
    }
    let signing_key = key.signer().map_err(key_error)?;

    // The intermediates are appended to each issued certificate, so the first must be its issuer.
    if let Some(first) = intermediates.first()
        && (first.subject != certificate.subject
            || first.public_key_info != certificate.public_key_info)
    {
        return Err(RootCaError::IntermediateMismatch);
    }

    Ok(Signer {
        certificate,
        certificate_pem: certificate_pem.to_vec(),
        key: signing_key,
        key_pem: Zeroizing::new(key_pem.to_vec()),
    })
}

#[cfg(test)]
mod tests {

    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::api::roles::Role;
    use crate::identity::clock::{Clock, unix_secs};
    use crate::identity::testutil::openssl_ok;

    const HOUR: i64 = 3600;

    fn now() -> SystemTime {
        Clock::system().now()
    }

    fn names(role: Role) -> NodeNames<'static> {
        NodeNames {
            node_id: "node0123456789012345678901",
            role,
            organization: "cluster012345678901234567",
        }
    }

    fn with_lifetime(root: &RootCa, lifetime: Duration) -> RootCa {
        let (certificate, key) = root.signing_pem().unwrap();
        let parts = RootCaParts {
            roots: root.roots_pem(),
            signing: Some((certificate, key)),
            node_lifetime: lifetime,
            ..RootCaParts::default()
        };
        RootCa::new(parts, now()).unwrap()
    }

    fn leaf(bundle: &[u8]) -> Certificate {
        Certificate::parse_bundle(bundle).unwrap().swap_remove(0)
    }

    /// Returns the output of `openssl x509 -text`.
    fn openssl_text(pem: &[u8]) -> String {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cert"), pem).unwrap();
        openssl_ok(
            dir.path(),
            &[
                "x509", "-in", "cert", "-noout", "-text", "-nameopt", "RFC2253",
            ],
        )
    }

    /// Generates a self-signed CA certificate and key with OpenSSL.
    fn openssl_ca(dir: &Path, key_arguments: &[&str], days: &str) -> (Vec<u8>, Vec<u8>) {
        let mut arguments = vec!["genpkey", "-out", "ca.key"];
        arguments.extend_from_slice(key_arguments);
        openssl_ok(dir, &arguments);
        let arguments = [
            "req",
            "-x509",
            "-new",
            "-key",
            "ca.key",
            "-days",
            days,
            "-subj",
            "/O=Company/OU=One+OU=Two/OU=Three/CN=Company Root",
            "-out",
            "ca.crt",
        ];
        openssl_ok(dir, &arguments);
        let read = |name| fs::read(dir.join(name)).unwrap();
        (read("ca.crt"), read("ca.key"))
    }

    #[test]
    fn generated_root_matches_swarmkit_profile() {
        let root = RootCa::generate(now()).unwrap();
        // A root is self-signed and valid for 20 years (7,300 days).
        let certificate = &root.roots().certificates()[0];
        assert_eq!(certificate.subject, certificate.issuer);
        assert_eq!(certificate.common_name, "swarm-ca");
        assert!(certificate.organizations.is_empty() && certificate.units.is_empty());
        assert_eq!(
            certificate.not_after - certificate.not_before,
            7300 * 24 * HOUR
        );
        let age = unix_secs(now()) - certificate.not_before;
        // Backdated five minutes from the start of the current minute.
        assert!((300..=361).contains(&age), "{age}");
        assert!(certificate.is_ca && certificate.is_signed_by(certificate));
        let text = openssl_text(root.roots_pem());
        for expected in [
            "Version: 3 (0x2)",
            "Signature Algorithm: ecdsa-with-SHA256",
            "Issuer: CN=swarm-ca\n",
            "NIST CURVE: P-256",
            "X509v3 Key Usage: critical\n                Certificate Sign, CRL Sign\n",
            "X509v3 Basic Constraints: critical\n                CA:TRUE\n",
            "X509v3 Subject Key Identifier",
        ] {
            assert!(text.contains(expected), "{expected} in {text}");
        }
        for absent in [
            "Authority Key",
            "Alternative Name",
            "Extended Key",
            "pathlen",
        ] {
            assert!(!text.contains(absent), "{absent} in {text}");
        }
        let (_, parsed) = x509_parser::parse_x509_certificate(&certificate.der).unwrap();
        let serial = parsed.raw_serial();
        // RFC 5280 requires a positive serial number of at most 20 bytes.
        assert!(serial.len() <= 20 && serial[0] & 0x80 == 0 && serial != [0]);
        let (_, key) = root.signing_pem().unwrap();
        assert!(key.starts_with(b"-----BEGIN EC PRIVATE KEY-----\n"));
    }

    #[test]
    fn only_public_key_is_taken_from_csr() {
        // The request asks for another subject, a foreign DNS name and the rights of a CA.
        let dir = tempfile::tempdir().unwrap();
        let command = "req -new -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key \
            -subj /O=evil/OU=swarm-manager/L=here/CN=other -addext subjectAltName=DNS:docker.com \
            -addext basicConstraints=critical,CA:TRUE -out csr";
        openssl_ok(dir.path(), &Vec::from_iter(command.split(' ')));
        let csr = fs::read(dir.path().join("csr")).unwrap();

        let root = RootCa::generate(now()).unwrap();
        for (role, dns) in [
            (
                Role::Worker,
                vec!["swarm-worker", names(Role::Worker).node_id],
            ),
            (
                Role::Manager,
                vec!["swarm-manager", names(Role::Manager).node_id, "swarm-ca"],
            ),
        ] {
            // The certificate has only the names and uses of the node's role.
            let issued = root.issue(&csr, names(role), now()).unwrap();
            let issued_leaf = leaf(&issued);
            assert_eq!(issued_leaf.dns_names, dns);
            assert!(!issued_leaf.is_ca);
            let text = openssl_text(&issued);
            let subject = format!(
                "Subject: CN={},OU={},O={}\n",
                names(role).node_id,
                role.organizational_unit(),
                names(role).organization
            );
            for expected in [
                subject.as_str(),
                "X509v3 Key Usage: critical\n                Digital Signature, Key Encipherment\n",
                "TLS Web Server Authentication, TLS Web Client Authentication\n",
                "X509v3 Basic Constraints: critical\n                CA:FALSE\n",
                "X509v3 Authority Key Identifier",
            ] {
                assert!(text.contains(expected), "{expected} in {text}");
            }
            assert!(!text.contains("docker.com"), "{text}");

            // It chains to the root.
            let verified = root.verify(&issued, now()).unwrap();
            let signer = &root.roots().certificates()[0];
            assert_eq!(verified.issuer_subject, signer.subject);
            assert_eq!(verified.issuer_public_key, signer.public_key_info);
        }
    }

    #[test]
    fn root_subject_and_issuer_are_printable_strings() {
        let root = RootCa::generate(now()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cert"), root.roots_pem()).unwrap();
        let text = openssl_ok(dir.path(), &["asn1parse", "-in", "cert"]);
        assert_eq!(text.matches("PRINTABLESTRING").count(), 2, "{text}");
    }

    #[test]
    fn node_certificate_has_requested_lifetime_unless_too_short() {
        let root = RootCa::generate(now()).unwrap();
        let key = PrivateKey::generate().unwrap().public_key_info().unwrap();
        for (requested, expected) in [
            (Duration::from_secs(3600), HOUR),
            // Below `MIN_NODE_LIFETIME`, the default applies.
            (Duration::from_secs(59 * 60), 90 * 24 * HOUR),
            (Duration::ZERO, 90 * 24 * HOUR),
        ] {
            let issued =
                with_lifetime(&root, requested).issue_for_key(&key, names(Role::Worker), now());
            let issued_leaf = leaf(&issued.unwrap());
            // Both times are rounded down to the minute, and the start is backdated by an hour.
            let now_secs = unix_secs(now());
            assert!(
                (issued_leaf.not_after - now_secs - expected).abs() <= 60,
                "{requested:?}"
            );
            assert!(
                (now_secs - HOUR - issued_leaf.not_before).abs() <= 60,
                "{requested:?}"
            );
        }
    }

    #[test]
    fn second_root_changes_digest() {
        let one = RootCa::generate(now()).unwrap();
        let two = RootCa::generate(now()).unwrap();
        let both = [one.roots_pem(), two.roots_pem()].concat();
        let combined = RootCa::from_roots(&both, now()).unwrap();
        assert_ne!(combined.digest(), one.digest());
        assert_eq!(*combined.digest(), sha256(&both));
        assert_eq!(combined.roots().certificates().len(), 2);
        assert!(combined.digest_text().starts_with("sha256:"));
    }

    #[test]
    fn invalid_csrs_are_rejected() {
        let root = RootCa::generate(now()).unwrap();
        let key = PrivateKey::generate().unwrap();
        let good = issue::signing_request(&key).unwrap();
        assert!(root.issue(&good, names(Role::Worker), now()).is_ok());
        let mut block = pem::first(&good).unwrap();
        block.label = "NEW CERTIFICATE REQUEST".into();
        let old_label = block.encode();
        assert!(
            root.issue(old_label.as_bytes(), names(Role::Worker), now())
                .is_ok()
        );
        block.label = "CERTIFICATE".into();
        let bad_label = block.encode();
        block.label = "CERTIFICATE REQUEST".into();
        let trailer = pem::Block::new(&block.label, [&block.der[..], &[0]].concat()).encode();
        *block.der.last_mut().unwrap() ^= 1;
        let bad_signature = block.encode();
        for bad in [
            b"random garbage",
            bad_label.as_bytes(),
            trailer.as_bytes(),
            bad_signature.as_bytes(),
        ] {
            let error = root.issue(bad, names(Role::Worker), now()).unwrap_err();
            assert!(error.to_string().contains("CSR Decode failed"), "{error}");
        }
        let result = root
            .without_signer()
            .issue(&good, names(Role::Worker), now());
        assert_eq!(result, Err(RootCaError::NoSigner));
    }

    #[test]
    fn csr_has_empty_subject() {
        let dir = tempfile::tempdir().unwrap();
        let csr = issue::signing_request(&PrivateKey::generate().unwrap()).unwrap();
        fs::write(dir.path().join("csr"), &csr).unwrap();
        let text = openssl_ok(
            dir.path(),
            &["req", "-in", "csr", "-noout", "-text", "-verify"],
        );
        assert!(text.contains("Subject: \n"), "{text}");
        assert!(
            text.contains("Signature Algorithm: ecdsa-with-SHA256"),
            "{text}"
        );
    }

    #[test]
    fn external_root_subject_is_preserved() {
        let dir = tempfile::tempdir().unwrap();
        let csr = issue::signing_request(&PrivateKey::generate().unwrap()).unwrap();
        for arguments in [
            &["-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-384"][..],
            &["-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"],
        ] {
            let (certificate, key) = openssl_ca(dir.path(), arguments, "400");
            let parts = RootCaParts {
                roots: &certificate,
                signing: Some((&certificate, &key)),
                ..RootCaParts::default()
            };
            let root = RootCa::new(parts, now()).unwrap();
            let issued = root.issue(&csr, names(Role::Manager), now()).unwrap();
            let issued_leaf = leaf(&issued);
            assert_eq!(issued_leaf.issuer, root.roots().certificates()[0].subject);
            root.verify(&issued, now()).unwrap();
            fs::write(dir.path().join("leaf"), &issued).unwrap();
            openssl_ok(dir.path(), &["verify", "-CAfile", "ca.crt", "leaf"]);
        }
    }

    // aws-lc-rs could check this signature, but a handshake cannot.
    #[test]
    fn chain_with_a_p521_signature_is_rejected() {
        for (curve, is_accepted) in [("P-384", true), ("P-521", false)] {
            let dir = tempfile::tempdir().unwrap();
            let curve = format!("ec_paramgen_curve:{curve}");
            let (root, _) =
                openssl_ca(dir.path(), &["-algorithm", "EC", "-pkeyopt", &curve], "400");
            let request = "req -new -key ca.key -subj /CN=node -CA ca.crt -CAkey ca.key -sha384 \
                           -addext basicConstraints=CA:FALSE -out leaf";
            openssl_ok(dir.path(), &Vec::from_iter(request.split(' ')));
            let issued = fs::read(dir.path().join("leaf")).unwrap();

            let roots = Roots::new(vec![leaf(&root)]).unwrap();
            let result =
                roots.verify_bundle(vec![leaf(&issued)], SystemTime::now(), Expiry::Enforce);
            assert_eq!(result.is_ok(), is_accepted, "{curve}: {result:?}");
        }
    }

    #[test]
    fn p521_root_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let curve = ["-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-521"];
        let (certificate, _) = openssl_ca(dir.path(), &curve, "400");
        let error = RootCa::from_roots(&certificate, now())
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("unsupported ECDSA key parameters"),
            "{error}"
        );
        assert!(error.contains("P-521"), "{error}");
    }

    #[test]
    fn weak_and_unknown_keys_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let weak = ["-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:1024"];
        let (certificate, _) = openssl_ca(dir.path(), &weak, "400");
        let error = RootCa::from_roots(&certificate, now())
            .unwrap_err()
            .to_string();
        assert!(error.contains("unsupported RSA key parameters"), "{error}");
        let (certificate, _) = openssl_ca(dir.path(), &["-algorithm", "ed25519"], "400");
        let error = RootCa::from_roots(&certificate, now())
            .unwrap_err()
            .to_string();
        assert!(error.contains("unsupported signature algorithm"), "{error}");
    }

    #[test]
    fn inconsistent_parts_are_rejected() {
        let one = RootCa::generate(now()).unwrap();
        let two = RootCa::generate(now()).unwrap();
        let (one_certificate, one_key) = one.signing_pem().unwrap();
        let (two_certificate, two_key) = two.signing_pem().unwrap();
        let construction_error = |roots, signing, time| {
            let parts = RootCaParts {
                roots,
                signing: Some(signing),
                ..RootCaParts::default()
            };
            RootCa::new(parts, time).unwrap_err()
        };
        let roots = one.roots_pem();
        assert_eq!(
            construction_error(roots, (one_certificate, two_key), now()),
            RootCaError::KeyMismatch
        );
        assert_eq!(
            construction_error(roots, (one_certificate, b"garbage"), now()),
            RootCaError::MalformedKey
        );
        assert_eq!(
            construction_error(roots, (b"", one_key), now()),
            RootCaError::IncompleteSigner
        );
        assert_eq!(
            construction_error(roots, (b"garbage", one_key), now()),
            RootCaError::NoSigningCertificate
        );
        assert_eq!(
            construction_error(roots, (two_certificate, two_key), now()),
            RootCaError::SigningCertificate(CertError::UnknownAuthority)
        );
        assert_eq!(
            construction_error(b"", (one_certificate, one_key), now()),
            RootCaError::NoRoots
        );
        let garbage = construction_error(b"garbage", (one_certificate, one_key), now());
        assert!(garbage.to_string().contains("invalid root certificates"));
        for (time, text) in [
            (now() - Duration::from_secs(3600), "not valid before"),
            (now() + Duration::from_secs(8000 * 24 * 3600), "expired"),
        ] {
            let error = construction_error(roots, (one_certificate, one_key), time).to_string();
            assert!(
                error.starts_with("error while validating Root CA Certificate"),
                "{error}"
            );
            assert!(error.contains(text), "{error}");
        }
    }

    #[test]
    fn chain_verification_checks_validity_and_issuer() {
        let root = RootCa::generate(now() - Duration::from_secs(24 * 3600)).unwrap();
        let root = with_lifetime(&root, Duration::from_secs(3600));
        let key = PrivateKey::generate().unwrap().public_key_info().unwrap();
        let issue_at = |time| root.issue_for_key(&key, names(Role::Worker), time).unwrap();
        let expired = issue_at(now() - Duration::from_secs(5 * 3600));
        let future = issue_at(now() + Duration::from_secs(5 * 3600));
        let error = root.verify(&expired, now()).unwrap_err();
        assert!(
            error.is_expired() && error.to_string().contains("not valid after"),
            "{error}"
        );
        assert!(root.verify_with(&expired, now(), Expiry::Ignore).is_ok());
        for expiry in [Expiry::Enforce, Expiry::Ignore] {
            let error = root.verify_with(&future, now(), expiry).unwrap_err();
            assert!(error.to_string().contains("not valid before"), "{error}");
            let other_ca = RootCa::generate(now()).unwrap();
            let fresh = issue_at(now());
            let error = other_ca.verify_with(&fresh, now(), expiry).unwrap_err();
            assert_eq!(error, CertError::UnknownAuthority);
            let two_leaves = [fresh.as_slice(), expired.as_slice()].concat();
            let error = root.verify_with(&two_leaves, now() - Duration::from_secs(1), expiry);
            let error = error.unwrap_err().to_string();
            assert!(error.contains("do not form a chain"), "{error}");
        }
        assert_eq!(root.verify(b"", now()), Err(CertError::NoCertificates));
    }
}
