//! Cross-signing of a new root by the old one, for root rotation.
//!
//! A cross-signed certificate has the subject, key and extensions of the new root but is signed by
//! the old one. Sent as an intermediate, it lets nodes that trust only the old root accept
//! certificates issued by the new key, so nodes can migrate one at a time.
//!
//! All generated roots have the same subject, so the cross-signed certificate's subject equals its
//! issuer, and OpenSSL (unlike Go and webpki) would take it for self-signed. To prevent that, the
//! certificate names its issuer by the old root's key identifier, if that root has one.

use const_oid::{AssociatedOid, ObjectIdentifier};
use der::asn1::SetOfVec;
use der::{Any, AnyRef, Decode, Encode};
use x509_cert::ext::pkix::{AuthorityKeyIdentifier, BasicConstraints};

use super::cert::Certificate;
use super::issue::{
    Attribute, CSR_LABEL, IssueError, RequestInfo, Signed, TbsCertificate, authority_key_id,
    reparse, sign,
};
use super::pem::Block;
use super::private_key::SigningKey;

/// The PKCS#9 `extensionRequest` attribute.
const EXTENSION_REQUEST: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.9.14");

/// Signs the new root's certificate with the old root's key.
pub(crate) fn cross_signed(
    new_root: &Certificate,
    old_root: &Certificate,
    old_key: &SigningKey,
) -> Result<Certificate, IssueError> {
    let mut content = tbs_without_authority_key_id(new_root)?;
    content.issuer = AnyRef::from_der(&old_root.subject)?;
    content.signature = old_key.algorithm_identifier();
    if let Some(id) = &old_root.subject_key_id {
        content.extensions.push(authority_key_id(id)?);
    }
    reparse(&sign(old_key, &content.to_der()?)?)
}

/// The input that an external CA needs to cross-sign a root.
#[derive(Debug)]
pub(crate) struct CrossSignRequest {
    /// The certificate signing request, as PEM.
    pub csr: Vec<u8>,
    /// The DER value of the basic constraints extension.
    pub constraints: Vec<u8>,
    pub constraints_critical: bool,
}

/// Builds a CSR with the subject, key and extensions of `root`.
pub(crate) fn request(
    root: &Certificate,
    key: &SigningKey,
) -> Result<CrossSignRequest, IssueError> {
    let content = tbs_without_authority_key_id(root)?;
    let extensions = content.extensions;
    let constraints = extensions
        .iter()
        .find(|extension| extension.extn_id == BasicConstraints::OID)
        .ok_or(IssueError::NotCa)?;

    // A CSR has no field for extensions, and carries them in an `extensionRequest` attribute.
    let values = SetOfVec::try_from([Any::from_der(&extensions.to_der()?)?])?;
    let extension_request = Attribute {
        kind: EXTENSION_REQUEST,
        value: Any::from_der(&values.to_der()?)?,
    };
    let info = RequestInfo {
        version: 0,
        subject: content.subject,
        public_key: content.public_key,
        attributes: SetOfVec::try_from([Any::from_der(&extension_request.to_der()?)?])?,
    };

    let der = sign(key, &info.to_der()?)?;
    Ok(CrossSignRequest {
        csr: Block::new(CSR_LABEL, der).encode().as_bytes().to_vec(),
        constraints: constraints.extn_value.as_bytes().to_vec(),
        constraints_critical: constraints.critical,
    })
}

/// Returns the to-be-signed part of a CA certificate, without the identifier of its issuer's key.
fn tbs_without_authority_key_id(root: &Certificate) -> Result<TbsCertificate<'_>, IssueError> {
    if !root.is_ca {
        return Err(IssueError::NotCa);
    }

    let mut content: TbsCertificate<'_> = Signed::from_der(&root.der)
        .and_then(|signed| signed.content.decode_as())
        .map_err(|_| IssueError::UnreadableCa)?;
    let extensions = &mut content.extensions;
    extensions.retain(|extension| extension.extn_id != AuthorityKeyIdentifier::OID);
    Ok(content)
}

#[cfg(test)]
mod tests {
    //! Interoperability with OpenSSL for every supported kind of root.

    use std::path::Path;
    use std::time::SystemTime;

    use crate::api::roles::Role;
    use crate::identity::pki::issue::{NodeNames, signing_request};
    use crate::identity::pki::private_key::PrivateKey;
    use crate::identity::pki::root_ca::{RootCa, RootCaError, RootCaParts};
    use crate::identity::testutil::{openssl, openssl_ok};

    /// Generates a root with OpenSSL, using `key_arguments` to create its key.
    fn openssl_root(dir: &Path, name: &str, key_arguments: &str) -> RootCa {
        let run = |line: String| openssl_ok(dir, &line.split_whitespace().collect::<Vec<_>>());
        run(format!("{key_arguments} -out {name}.key"));
        run(format!(
            "req -x509 -new -key {name}.key -days 500 -subj /C=DE/O=Company/CN={name} -out {name}.crt"
        ));
        let read =
            |extension: &str| std::fs::read(dir.join(format!("{name}.{extension}"))).unwrap();
        let (certificate, key) = (read("crt"), read("key"));
        let parts = RootCaParts {
            roots: &certificate,
            signing: Some((&certificate, &key)),
            ..Default::default()
        };
        RootCa::new(parts, SystemTime::now()).unwrap()
    }

    /// Returns a named root of each supported kind. Two are our own. OpenSSL makes the others, as
    /// an operator would.
    fn roots_of_every_kind(dir: &Path) -> Vec<(&'static str, RootCa)> {
        let generate = || RootCa::generate(SystemTime::now()).unwrap();
        let mut roots = vec![("generated", generate()), ("generated-next", generate())];

        // These keys are in the formats SEC1 with parameters, PKCS#8, PKCS#8 and PKCS#1.
        for (name, key_arguments) in [
            ("p256", "ecparam -genkey -name prime256v1"),
            (
                "p384",
                "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384",
            ),
            ("rsa", "genrsa"),
            ("rsa1", "genrsa -traditional"),
        ] {
            roots.push((name, openssl_root(dir, name, key_arguments)));
        }
        roots
    }

    /// During a root rotation, the old root signs the new one as an intermediate. A node's
    /// certificate then verifies under the new root, and through that intermediate under the old.
    #[test]
    fn openssl_verifies_every_cross_signed_chain() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let roots = roots_of_every_kind(dir);

        // Write the roots to files, from which OpenSSL verifies.
        let write = |name: &str, content: &[u8]| std::fs::write(dir.join(name), content).unwrap();
        for (name, root) in &roots {
            write(&format!("{name}.root"), root.roots_pem());
        }

        // A manager asks for a certificate.
        let csr = signing_request(&PrivateKey::generate().unwrap()).unwrap();
        let names = NodeNames {
            node_id: "node",
            role: Role::Manager,
            organization: "cluster",
        };

        // Rotate from each root to each other one, and issue a certificate during the rotation. The
        // CA then still trusts the old root, but signs with the new root's key, under the
        // cross-signed intermediate.
        for (old_name, old) in &roots {
            for (new_name, new) in &roots {
                if old_name == new_name {
                    continue;
                }
                let cross = old.cross_sign(new.roots_pem()).unwrap();
                let (_, key) = new.signing_pem().unwrap();
                let parts = RootCaParts {
                    roots: old.roots_pem(),
                    signing: Some((&cross, key)),
                    intermediates: &cross,
                    ..Default::default()
                };
                let rotating_ca = RootCa::new(parts, SystemTime::now()).unwrap();
                let issued = rotating_ca.issue(&csr, names, SystemTime::now()).unwrap();
                write("cross", &cross);
                write("issued", &issued);

                // Both roots accept that certificate, in OpenSSL and in our own verifier. A node
                // uses it as a client and as a server. `-untrusted` gives OpenSSL the intermediate.
                for root in [old_name, new_name] {
                    for purpose in ["sslclient", "sslserver"] {
                        let root = format!("{root}.root");
                        let arguments = ["verify", "-purpose", purpose, "-CAfile", &root];
                        let chain = ["-untrusted", "cross", "issued"];
                        let text = openssl_ok(dir, &[&arguments[..], &chain].concat());
                        assert!(text.contains("issued: OK"), "{old_name} {new_name}: {text}");
                    }
                }
                for verifier in [old, new] {
                    verifier.verify(&issued, SystemTime::now()).unwrap();
                }

                // Without the cross-signed intermediate, the old root does not accept it. OpenSSL
                // reads only the first certificate of the file `issued`.
                let without_intermediate =
                    ["verify", "-CAfile", &format!("{old_name}.root"), "issued"];
                let (_, succeeded) = openssl(dir, &without_intermediate);
                assert!(!succeeded, "{old_name} {new_name}");
            }
        }
    }

    /// An external CA cross-signs a root from a request, which must ask for a CA certificate.
    #[test]
    fn openssl_accepts_the_cross_signing_request_of_every_root() {
        let dir = tempfile::tempdir().unwrap();
        for (name, root) in roots_of_every_kind(dir.path()) {
            let request = root.cross_sign_request().unwrap();
            std::fs::write(dir.path().join("ca-csr"), &request.csr).unwrap();

            let arguments = ["req", "-in", "ca-csr", "-noout", "-verify", "-text"];
            let text = openssl_ok(dir.path(), &arguments);
            assert!(text.contains("CA:TRUE"), "{name}: {text}");
            assert!(text.contains("verify OK"), "{name}: {text}");
        }
    }

    #[test]
    fn only_ca_certificates_can_be_cross_signed() {
        let root = RootCa::generate(SystemTime::now()).unwrap();
        let names = NodeNames {
            node_id: "node",
            role: Role::Worker,
            organization: "cluster",
        };
        let key = PrivateKey::generate().unwrap().public_key_info().unwrap();
        let leaf = root.issue_for_key(&key, names, SystemTime::now()).unwrap();
        let error_for = |pem: &[u8]| root.cross_sign(pem).unwrap_err().to_string();
        assert_eq!(error_for(&leaf), "certificate not a CA");
        assert_eq!(error_for(b"garbage"), "could not parse new CA certificate");
        let keyless = root.without_signer().cross_sign(root.roots_pem());
        assert_eq!(keyless, Err(RootCaError::NoSigner));
    }
}
