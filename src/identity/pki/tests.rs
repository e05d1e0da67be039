//! Trust in certificates and in chains of CAs.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use const_oid::db::rfc5912;
use der::asn1::{BitStringRef, UintRef};
use der::{AnyRef, Decode as _, Encode as _};
use pkcs8::{AlgorithmIdentifierRef, SubjectPublicKeyInfoRef};

use super::cert::{CertError, Certificate, Expiry};
use super::cross_sign::cross_signed;
use super::issue::{self, NodeNames, Signed, TbsCertificate};
use super::pem;
use super::private_key::PrivateKey;
use super::root_ca::{RootCa, RootCaError, RootCaParts};
use crate::api::roles::Role;
use crate::identity::CertAndKey;
use crate::identity::testutil::damaged;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The lifetime of a generated root.
const ROOT_DAYS: u32 = 7300;
const NAMES: NodeNames<'static> = NodeNames {
    node_id: "node",
    role: Role::Manager,
    organization: "cluster",
};

fn now() -> SystemTime {
    SystemTime::now()
}

fn new_root() -> RootCa {
    RootCa::generate(now()).unwrap()
}

fn root_expired_yesterday() -> RootCa {
    RootCa::generate(now() - DAY * (ROOT_DAYS + 1)).unwrap()
}

fn first(pem: &[u8]) -> Certificate {
    Certificate::parse_bundle(pem).unwrap().swap_remove(0)
}

fn key_pem(root: &RootCa) -> &[u8] {
    root.signing_pem().unwrap().1
}

/// Returns `content` as a PEM certificate that `root` has signed.
fn signed_by(root: &RootCa, content: &TbsCertificate<'_>) -> Vec<u8> {
    let signer = PrivateKey::from_pem(key_pem(root))
        .unwrap()
        .signer()
        .unwrap();
    let der = issue::sign(&signer, &content.to_der().unwrap()).unwrap();
    pem::encode_certificates([der.as_slice()])
}

fn content_of(certificate: &Certificate) -> TbsCertificate<'_> {
    Signed::from_der(&certificate.der)
        .unwrap()
        .content
        .decode_as()
        .unwrap()
}

/// Returns a SubjectPublicKeyInfo with a 2048-bit RSA modulus, under the name of `algorithm`.
fn public_key_info(algorithm: const_oid::ObjectIdentifier, exponent: u8) -> Vec<u8> {
    let (modulus, exponent) = ([0xff; 256], [exponent]);
    let numbers = vec![
        UintRef::new(&modulus).unwrap(),
        UintRef::new(&exponent).unwrap(),
    ];
    let key = numbers.to_der().unwrap();
    let info = SubjectPublicKeyInfoRef {
        algorithm: AlgorithmIdentifierRef {
            oid: algorithm,
            parameters: Some(AnyRef::NULL),
        },
        subject_public_key: BitStringRef::from_bytes(&key).unwrap(),
    };
    info.to_der().unwrap()
}

#[test]
fn certificate_is_valid_from_its_first_to_its_last_second() {
    let certificate = first(new_root().roots_pem());
    for (row, secs, is_valid) in [
        ("too early", certificate.not_before - 1, false),
        ("first second", certificate.not_before, true),
        ("last second", certificate.not_after, true),
        ("too late", certificate.not_after + 1, false),
    ] {
        let time = UNIX_EPOCH + Duration::from_secs(secs as u64);
        assert_eq!(
            certificate.check_validity(0, time).is_ok(),
            is_valid,
            "{row}"
        );
    }
}

#[test]
fn node_identity_needs_a_unit_and_an_organization() {
    let pair = CertAndKey::generate(&new_root(), NAMES, now()).unwrap();
    let role_of = |units: &[&str], organizations: &[&str]| {
        let mut leaf = first(&pair.certificate_pem);
        leaf.units = units.iter().map(ToString::to_string).collect();
        leaf.organizations = organizations.iter().map(ToString::to_string).collect();
        leaf.node_subject().map(|subject| subject.role)
    };

    assert_eq!(
        role_of(&["other", "swarm-worker"], &["cluster"]),
        Ok(Some(Role::Worker))
    );
    assert_eq!(role_of(&["other"], &["cluster"]), Ok(None));
    assert_eq!(role_of(&[], &["cluster"]), Err(CertError::NoUnit));
    assert_eq!(
        role_of(&["swarm-worker"], &[]),
        Err(CertError::NoOrganization)
    );
}

#[test]
fn issuer_must_match_by_both_name_and_key() {
    let root = first(new_root().roots_pem());
    assert!(root.is_signed_by(&root));

    let mut other_name = root.clone();
    other_name.subject.clear();
    assert!(!root.is_signed_by(&other_name));
    let other_key = first(new_root().roots_pem());
    assert!(!root.is_signed_by(&other_key));
}

#[test]
fn ca_with_a_forgeable_or_unknown_key_is_rejected() {
    let mut ca = first(new_root().roots_pem());
    for (algorithm, exponent, expected) in [
        (rfc5912::RSA_ENCRYPTION, 3, Ok(())),
        (
            rfc5912::RSA_ENCRYPTION,
            1,
            Err(CertError::RsaKey("exponent 1".into())),
        ),
        (
            rfc5912::ID_EC_PUBLIC_KEY,
            3,
            Err(CertError::EcKey("no named curve".into())),
        ),
        (rfc5912::ID_DSA, 3, Err(CertError::KeyAlgorithm)),
    ] {
        ca.public_key_info = public_key_info(algorithm, exponent);
        assert_eq!(ca.check_ca_algorithms(), expected, "{algorithm}");
    }
}

#[test]
fn node_cannot_issue_certificates() {
    let root = new_root();
    let node = CertAndKey::generate(&root, NAMES, now()).unwrap();
    let (issuer, signer) = (first(&node.certificate_pem), node.key.signer().unwrap());
    let key = PrivateKey::generate().unwrap().public_key_info().unwrap();
    let forged = issue::node_certificate(&issuer, &signer, &key, NAMES, DAY, now()).unwrap();

    let bundle = pem::encode_certificates([&forged.der[..], &issuer.der[..]]);
    for expiry in [Expiry::Enforce, Expiry::Ignore] {
        let result = root.verify_with(&bundle, now(), expiry);
        assert!(matches!(result, Err(CertError::Verify(_))), "{result:?}");
    }
}

#[test]
fn expired_chain_needs_a_trusted_root_and_a_time_when_all_of_it_was_valid() {
    let (root, foreign) = (new_root(), new_root());
    let expired_yesterday = root_expired_yesterday();

    for (row, signer, leaf_age_days, is_accepted) in [
        ("intermediate expired", &root, 2, true),
        ("both expired", &root, 100, true),
        ("issued after the intermediate expired", &root, 0, false),
        ("foreign", &foreign, 100, false),
    ] {
        let issued_at = now() - DAY * leaf_age_days;
        let leaf = CertAndKey::generate(&expired_yesterday, NAMES, issued_at).unwrap();
        let intermediate = signer.cross_sign(expired_yesterday.roots_pem()).unwrap();
        let bundle = [leaf.certificate_pem, intermediate].concat();

        assert!(
            root.verify(&bundle, now()).unwrap_err().is_expired(),
            "{row}"
        );
        let result = root.verify_with(&bundle, now(), Expiry::Ignore);
        assert_eq!(result.is_ok(), is_accepted, "{row}: {result:?}");
    }
}

#[test]
fn ca_is_trusted_through_an_unbroken_chain_of_bounded_length() {
    // Each CA signs the next, so `chain[n]` needs the `n` certificates before it.
    let cas = [(); 11].map(|()| new_root());
    let link = |pair: &[RootCa]| first(&pair[0].cross_sign(pair[1].roots_pem()).unwrap());
    let chain: Vec<Certificate> = cas.windows(2).map(link).collect();

    for (row, ca, intermediates, is_trusted) in [
        ("signed by the root", 0, 0..0, true),
        ("longest chain", 8, 0..8, true),
        ("too long", 9, 0..9, false),
        ("first link missing", 2, 1..2, false),
        ("last link missing", 2, 0..1, false),
    ] {
        let trusts = cas[0].roots().trusts_ca(&chain[ca], &chain[intermediates]);
        assert_eq!(trusts, is_trusted, "{row}");
    }
}

#[test]
fn node_cannot_certify_a_ca() {
    let (root, foreign) = (new_root(), new_root());
    let node = CertAndKey::generate(&root, NAMES, now()).unwrap();
    let (issuer, signer) = (first(&node.certificate_pem), node.key.signer().unwrap());
    let forged = cross_signed(&first(foreign.roots_pem()), &issuer, &signer).unwrap();

    assert!(forged.is_signed_by(&issuer));
    assert!(!root.roots().trusts_ca(&forged, &[issuer]));
}

#[test]
fn intermediates_must_be_a_valid_chain_to_a_root() {
    let [root, middle, last] = [(); 3].map(|()| new_root());
    let upper = root.cross_sign(middle.roots_pem()).unwrap();
    let lower = middle.cross_sign(last.roots_pem()).unwrap();
    let expired = root_expired_yesterday();
    let with = |intermediates: &[u8]| {
        let roots = root.roots_pem();
        RootCa::new(
            RootCaParts {
                roots,
                intermediates,
                ..Default::default()
            },
            now(),
        )
    };

    with(&[&lower[..], &upper[..]].concat()).unwrap();
    for (intermediates, expected) in [
        ([&upper[..], &lower[..]].concat(), "do not form a chain"),
        (lower, "unknown authority"),
        (root.cross_sign(expired.roots_pem()).unwrap(), "expired"),
    ] {
        let error = with(&intermediates).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn signer_must_be_valid_intact_and_named_by_the_first_intermediate() {
    let (root, next) = (new_root(), new_root());
    let cross = root.cross_sign(next.roots_pem()).unwrap();
    let with = |certificate: &[u8], key: &[u8], intermediates: &[u8]| {
        let (roots, signing) = (root.roots_pem(), Some((certificate, key)));
        RootCa::new(
            RootCaParts {
                roots,
                signing,
                intermediates,
                ..Default::default()
            },
            now(),
        )
        .map(drop)
    };
    assert_eq!(with(next.roots_pem(), key_pem(&next), &cross), Ok(()));

    // An intermediate with another key, or with another name, is not the issuer.
    let (parsed, weak_key) = (first(&cross), public_key_info(rfc5912::RSA_ENCRYPTION, 1));
    let mut renamed = content_of(&parsed);
    renamed.subject = AnyRef::from_der(b"\x30\x00").unwrap();
    let mismatch = Err(RootCaError::IntermediateMismatch);
    assert_eq!(with(root.roots_pem(), key_pem(&root), &cross), mismatch);
    assert_eq!(
        with(&cross, key_pem(&next), &signed_by(&root, &renamed)),
        mismatch
    );

    // The root's signature does not excuse a weak or an expired signing certificate.
    let mut weak = content_of(&parsed);
    weak.public_key = AnyRef::from_der(&weak_key).unwrap();
    let expired = root_expired_yesterday();
    for (certificate, expected) in [
        (signed_by(&root, &weak), "exponent 1"),
        (root.cross_sign(expired.roots_pem()).unwrap(), "expired"),
    ] {
        let error = with(&certificate, key_pem(&expired), b"")
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
    }

    // The key must be present, and its two halves must belong together.
    assert_eq!(with(&cross, b"", b""), Err(RootCaError::IncompleteSigner));
    let key = damaged(&PrivateKey::from_pem(key_pem(&next)).unwrap())
        .to_block()
        .encode();
    assert_eq!(
        with(&cross, key.as_bytes(), b""),
        Err(RootCaError::MalformedKey)
    );
}

#[test]
fn intermediate_ca_can_be_the_root_of_a_cluster() {
    let (company, department) = (new_root(), new_root());
    let certificate = company.cross_sign(department.roots_pem()).unwrap();
    let root = RootCa::with_key(&certificate, key_pem(&department), now()).unwrap();

    for (issuer, is_trusted) in [(&root, true), (&company, false)] {
        let leaf = CertAndKey::generate(issuer, NAMES, now()).unwrap();
        assert_eq!(
            root.verify(&leaf.certificate_pem, now()).is_ok(),
            is_trusted
        );
    }
}
