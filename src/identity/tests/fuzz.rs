//! Fuzz tests for the parsers of untrusted input: none may panic or allocate out of proportion to
//! the input size.
//!
//! The parsers run in parallel at low priority, for a minute in `make soak` and less elsewhere.
//! Most inputs are mutations of valid seeds, which reach deeper than random bytes.
//! Past failures in `proptest-regressions` are replayed first.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderName, HeaderValue};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, TestRunner};
use tokio_util::sync::CancellationToken;

use crate::api::roles::Role;
use crate::identity::auth::forwarded;
use crate::identity::enroll::token::JoinToken;
use crate::identity::keys::key_file::{Kek, KeyFile};
use crate::identity::pki::cert::{Certificate, Subject, sha256};
use crate::identity::pki::issue::{public_key_of_request, signing_request};
use crate::identity::pki::pem::{self, Block};
use crate::identity::testutil::TestCluster;
use crate::identity::tls::connect::Connection;
use crate::identity::{Dek, PrivateKey};
use crate::testutil::allocator::thread_allocated_bytes;

/// Inputs between deadline checks.
const CASES_PER_ROUND: u32 = 64;
/// Cumulative allocation allowed per input byte, on top of [`ALLOC_LIMIT_BASE`].
const ALLOC_LIMIT_PER_BYTE: u64 = 256;
const ALLOC_LIMIT_BASE: u64 = 1 << 20;

fn time_per_parser() -> Duration {
    Duration::from_secs(crate::testutil::scale::scaled(60) as u64)
}

/// A mutation of a seed.
#[derive(Clone, Debug)]
enum Edit {
    Overwrite(Vec<u8>),
    Delete(usize),
    Repeat(usize),
}

impl Edit {
    fn apply(self, offset: Index, bytes: &mut Vec<u8>) {
        if bytes.is_empty() {
            return;
        }
        let offset = offset.index(bytes.len());
        let end = |length: usize| (offset + length).min(bytes.len());
        match self {
            Edit::Overwrite(replacement) => {
                let end = end(replacement.len());
                bytes.splice(offset..end, replacement);
            }
            Edit::Delete(length) => {
                let end = end(length);
                bytes.drain(offset..end);
            }
            Edit::Repeat(length) => {
                let piece = bytes[offset..end(length)].to_vec();
                bytes.splice(offset..offset, piece);
            }
        }
    }
}

fn inputs(seeds: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let edit = prop_oneof![
        vec(any::<u8>(), 0..8).prop_map(Edit::Overwrite),
        (1usize..300).prop_map(Edit::Delete),
        (1usize..300).prop_map(Edit::Repeat),
    ];
    let edited = (select(seeds), vec((any::<Index>(), edit), 0..6));
    let edited = edited.prop_map(|(mut bytes, edits)| {
        for (offset, edit) in edits {
            edit.apply(offset, &mut bytes);
        }
        bytes
    });
    prop_oneof![1 => vec(any::<u8>(), 0..1000), 5 => edited]
}

/// Feeds mutated `seeds` to `parse` until the deadline.
fn fuzz(name: &'static str, seeds: Vec<Vec<u8>>, parse: impl Fn(&[u8])) {
    let config = Config {
        cases: CASES_PER_ROUND,
        source_file: Some(file!()),
        test_name: Some(name),
        ..Config::default()
    };
    for bytes in &seeds {
        parse(bytes);
    }
    let inputs = inputs(seeds);
    let start = Instant::now();
    while start.elapsed() < time_per_parser() {
        let outcome = TestRunner::new(config.clone()).run(&inputs, |bytes| {
            let before = thread_allocated_bytes();
            parse(&bytes);
            let allocated = thread_allocated_bytes().saturating_sub(before);
            let limit = ALLOC_LIMIT_BASE + ALLOC_LIMIT_PER_BYTE * bytes.len() as u64;
            prop_assert!(allocated <= limit, "{allocated} bytes for {}", bytes.len());
            Ok(())
        });
        if let Err(error) = outcome {
            panic!("{name}: {error}");
        }
    }
}

fn certificates_in_pem() {
    let cluster = TestCluster::new();
    let chain = cluster.cert_and_key("node", Role::Manager).certificate_pem;
    let bundle_with_root = [&chain[..], cluster.root.roots_pem()].concat();
    fuzz(
        "certificates_in_pem",
        vec![chain, bundle_with_root],
        |text| {
            let bundle = pem::normalize_bundle(text);
            assert_eq!(pem::normalize_bundle(&bundle), bundle);
            for certificate in Certificate::parse_bundle(text).unwrap_or_default() {
                let _ = certificate.node_subject();
                let _ = certificate.check_ca_algorithms();
                let _ = certificate.is_signed_by(&certificate);
            }
        },
    );
}

/// Returns a certificate signing request as PEM and as DER, and a parser of both forms.
fn request_target() -> (Vec<Vec<u8>>, impl Fn(&[u8]) + 'static) {
    let request = signing_request(&PrivateKey::generate().unwrap()).unwrap();
    let block = pem::first(&request).unwrap();
    let (label, der) = (block.label.clone(), block.der.to_vec());
    (vec![request, der], move |bytes: &[u8]| {
        let _ = public_key_of_request(bytes);
        let wrapped = Block::new(&label, bytes).encode();
        let _ = public_key_of_request(wrapped.as_bytes());
    })
}

fn certificate_requests() {
    let (seeds, parse) = request_target();
    fuzz("certificate_requests", seeds, parse);
}

#[test]
fn fuzz_csr() {
    let (seeds, parse) = request_target();
    crate::testutil::fuzz::run("csr", seeds, parse);
}

fn token_seeds() -> Vec<Vec<u8>> {
    let tokens = [false, true].map(|fips| {
        let token = JoinToken::generate(&sha256(b"root"), fips).unwrap();
        token.as_str().as_bytes().to_vec()
    });
    tokens.to_vec()
}

fn parse_token(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(token) = JoinToken::parse(&text) {
        assert_eq!(token.as_str(), text);
        assert!(!format!("{token:?}").contains(&*text));
        token.secret_digest();
    }
}

fn join_tokens() {
    fuzz("join_tokens", token_seeds(), parse_token);
}

#[test]
fn fuzz_token() {
    crate::testutil::fuzz::run("token", token_seeds(), parse_token);
}

fn node_key_files() {
    let dir = tempfile::tempdir().unwrap();
    let pair = TestCluster::new().cert_and_key("node", Role::Manager);
    let kek = Kek::new(b"unlock", 7);
    let files = [Kek::default(), kek.clone()].map(|kek| {
        let file = KeyFile::new(dir.path(), Kek::default());
        file.set_initial_dek(Dek::generate().unwrap());
        file.write(&pair.certificate_pem, &pair.key, Some(kek))
            .unwrap();
        std::fs::read(file.key_path()).unwrap()
    });
    fuzz("node_key_files", files.to_vec(), |bytes| {
        let file = KeyFile::new(dir.path(), kek.clone());
        std::fs::write(file.key_path(), bytes).unwrap();
        if let Ok(parsed) = file.read() {
            assert_eq!(parsed.certificate_pem, pair.certificate_pem);
        }
    });
}

/// Decodes one header per line. A line's first byte selects the key; the rest is the value.
fn decode_headers(bytes: &[u8]) -> HeaderMap {
    const KEYS: [&str; 7] = [
        "forwarded_cert",
        "forwarded_cert_cn",
        "forwarded_cert_org",
        "forwarded_cert_ou",
        "remote_addr",
        "redirect",
        "other",
    ];
    let mut headers = HeaderMap::new();
    for line in bytes.split(|byte| *byte == b'\n') {
        let Some((key, value)) = line.split_first() else {
            continue;
        };
        let key = HeaderName::from_static(KEYS[usize::from(*key) % KEYS.len()]);
        if let Ok(value) = HeaderValue::from_bytes(value) {
            headers.append(key, value);
        }
    }
    headers
}

fn metadata_of_forwarded_calls() {
    let worker = Connection {
        remote_addr: "192.0.2.7:1234".parse().ok(),
        subject: Some(Arc::new(Subject {
            node_id: "worker".into(),
            organization: "cluster".into(),
            role: Some(Role::Worker),
            units: vec![Role::Worker.organizational_unit().into()],
        })),
        ..Connection::local(CancellationToken::new())
    };

    // The first byte of each line is an index into `KEYS` in `decode_headers`.
    let seed = "\0true\n\x01node\n\x02cluster\n\x03swarm-manager\n\x04192.0.2.1:1\n\x05192.0.2.1:1";
    let seed = seed.as_bytes().to_vec();
    fuzz("metadata_of_forwarded_calls", vec![seed], |bytes| {
        let mut headers = decode_headers(bytes);
        let _ = forwarded::read(&headers);

        // A worker cannot influence the identity that the leader sees.
        forwarded::set_origin(&mut headers, &worker).unwrap();
        let origin = forwarded::read(&headers).unwrap();
        assert_eq!(
            (&*origin.node_id, &*origin.organization),
            ("worker", "cluster")
        );
        assert_eq!(origin.units, [Role::Worker.organizational_unit()]);
        assert_eq!(origin.remote_addr, worker.remote_addr);

        forwarded::strip_metadata(&mut headers);
        assert_eq!(forwarded::read(&headers), None);
    });
}

mod counted {
    use super::*;

    #[test]
    fn parsers_survive_arbitrary_input() {
        let parsers: [fn(); 5] = [
            certificates_in_pem,
            certificate_requests,
            join_tokens,
            node_key_files,
            metadata_of_forwarded_calls,
        ];
        std::thread::scope(|scope| {
            for parser in parsers {
                scope.spawn(move || {
                    // On Linux this affects only the calling thread.
                    let _ = rustix::process::nice(19);
                    parser();
                });
            }
        });
    }
}
