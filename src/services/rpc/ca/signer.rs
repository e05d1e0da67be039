//! The signer of node certificates, built from the cluster object's CA settings.
//!
//! If the issuing root has external CAs, they sign instead of the cluster's key. The certificates
//! that they issue are verified before use. If a node would reject one, the reason is logged and
//! the request stays pending until the CA is fixed.

use std::time::{Duration, Instant, SystemTime};

use crate::api::time::to_std_or_zero;
use crate::api::types::external_ca::CaProtocol;
use crate::api::types::{Certificate, Cluster, ExternalCa as ExternalCaSpec, RootCa as StoredRoot};
use crate::identity::external_ca::{ExternalCa, is_usable_url};
use crate::identity::keys::ca_key::CaKeyError;
use crate::identity::pki::cert::{Certificate as X509, Roots};
use crate::identity::pki::issue::{self, NodeNames};
use crate::identity::pki::pem::normalize_bundle;
use crate::identity::pki::root_ca::{RootCa, RootCaError, RootCaParts};
use crate::identity::tls::TlsError;
use crate::identity::{CaPassphrases, SecurityConfig};

/// An error building a signer from the cluster object.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Root(#[from] RootCaError),
    #[error(transparent)]
    CaKey(#[from] CaKeyError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The inputs of a [`Signer`], which is rebuilt when they change.
#[derive(Clone, PartialEq)]
pub(crate) struct SignerConfig {
    /// The stored root without its join tokens.
    root: StoredRoot,
    node_lifetime: Duration,
    external: Vec<ExternalCaSpec>,
}

impl SignerConfig {
    pub(crate) fn of(cluster: &Cluster) -> SignerConfig {
        SignerConfig {
            root: without_tokens(cluster.root_ca.as_ref()),
            node_lifetime: to_std_or_zero(cluster.spec().ca_config().node_cert_expiry.as_ref()),
            external: cluster.spec().ca_config().external_cas.clone(),
        }
    }
}

/// Returns a copy of `root` that compares equal after a rotation of the join tokens.
pub(crate) fn without_tokens(root: Option<&StoredRoot>) -> StoredRoot {
    StoredRoot {
        join_tokens: None,
        ..root.cloned().unwrap_or_default()
    }
}

/// Returns the PEM root that should issue node certificates: the new one during a rotation.
pub(crate) fn desired_root(root: &StoredRoot) -> &[u8] {
    match &root.root_rotation {
        Some(next) => &next.ca_cert,
        None => &root.ca_cert,
    }
}

/// Returns the usable URLs of the external CAs that sign for the PEM `root`. A spec without a
/// certificate signs for `current`, the cluster's current root.
pub(crate) fn external_urls(specs: &[ExternalCaSpec], current: &[u8], root: &[u8]) -> Vec<String> {
    let root = normalize_bundle(root);
    let is_for_root = |spec: &&ExternalCaSpec| {
        let issuer = match spec.ca_cert.as_slice() {
            [] => current,
            explicit => explicit,
        };
        spec.protocol == CaProtocol::Cfssl as i32 && normalize_bundle(issuer) == root
    };

    specs
        .iter()
        .filter(is_for_root)
        .map(|spec| spec.url.clone())
        .filter(|url| is_usable_url(url))
        .collect()
}

/// A local or external signer of node certificates.
pub(crate) struct Signer {
    root: RootCa,
    external: Option<ExternalCa>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SignError {
    /// The request may succeed on retry.
    #[error("{0}")]
    Transient(String),
    /// The request can never succeed.
    #[error("{0}")]
    Rejected(String),
}

impl Signer {
    pub(crate) fn load(
        config: &SignerConfig,
        security: &SecurityConfig,
    ) -> Result<Signer, LoadError> {
        let now = security.clock().now();
        let passphrases = security.ca_passphrases();
        let root = load_local_signer(&config.root, passphrases, config.node_lifetime, now)?;

        let desired = desired_root(&config.root);
        let urls = external_urls(&config.external, &config.root.ca_cert, desired);
        let external = if urls.is_empty() {
            None
        } else {
            // During a rotation, the CA's server certificate may still be from the old root.
            let roots = [desired, &config.root.ca_cert];
            Some(external_ca(&roots, urls, security)?)
        };
        Ok(Signer { root, external })
    }

    pub(crate) fn is_external(&self) -> bool {
        self.external.is_some()
    }

    /// Signs a node's request. Returns the PEM certificate followed by any intermediates.
    pub(crate) async fn sign(
        &self,
        request: &Certificate,
        names: NodeNames<'_>,
        now: SystemTime,
    ) -> Result<Vec<u8>, SignError> {
        let Some(external) = &self.external else {
            return self
                .root
                .issue(&request.csr, names, now)
                .map_err(|error| match error {
                    RootCaError::NoSigner => SignError::Transient(error.to_string()),
                    error => SignError::Rejected(error.to_string()),
                });
        };

        // Reject a malformed CSR locally, where the reason is known.
        let public_key = issue::public_key_of_request(&request.csr)
            .map_err(|error| SignError::Rejected(error.to_string()))?;

        let start = Instant::now();
        let issued = external
            .sign(&request.csr, names)
            .await
            .map_err(|failure| {
                if failure.kind.is_retryable() {
                    SignError::Transient(failure.to_string())
                } else {
                    SignError::Rejected(failure.to_string())
                }
            })?;
        let bundle = [&normalize_bundle(&issued), self.root.intermediates_pem()].concat();

        // Verify at the current time: the CA signed after `now`, so the certificate's validity may
        // start after `now` too.
        self.verify_issued(&bundle, &public_key, names, now + start.elapsed())
            .map_err(|reason| {
                SignError::Transient(format!(
                    "external CA issued an invalid certificate for node {}: {reason}; fix \
                     its signing profile",
                    names.node_id
                ))
            })?;
        Ok(bundle)
    }

    /// Checks that an external CA has issued what was requested: a certificate that chains to the
    /// cluster's root, with the node's key and names.
    fn verify_issued(
        &self,
        bundle: &[u8],
        public_key: &[u8],
        names: NodeNames<'_>,
        now: SystemTime,
    ) -> Result<(), String> {
        let verified = self
            .root
            .verify(bundle, now)
            .map_err(|error| error.to_string())?;
        let leaf = verified.leaf();
        if !leaf.matches_key(public_key) {
            return Err("public key mismatch".to_owned());
        }

        let subject = leaf.node_subject().map_err(|error| error.to_string())?;
        if subject.node_id != names.node_id
            || subject.organization != names.organization
            || subject.role != Some(names.role)
        {
            return Err(format!(
                "unexpected subject CN={}, O={}, OU={}",
                subject.node_id,
                subject.organization,
                subject.units.join(",")
            ));
        }

        // TLS peers check the role as a host name, so the subject alone is not enough.
        let role_name = names.role.organizational_unit();
        if !leaf.dns_names.iter().any(|name| name == role_name) {
            return Err(format!("missing DNS name {role_name}"));
        }
        Ok(())
    }
}

/// Creates a client for an external CA whose server certificate chains to one of the PEM `roots`.
pub(crate) fn external_ca(
    roots: &[&[u8]],
    urls: Vec<String>,
    security: &SecurityConfig,
) -> Result<ExternalCa, LoadError> {
    let trusted = X509::parse_bundle(&roots.concat()).map_err(RootCaError::InvalidRoots)?;
    let trusted = Roots::new(trusted).map_err(RootCaError::InvalidRoots)?;
    Ok(ExternalCa::new(security, urls, &trusted)?)
}

/// Returns the reason why no manager can sign with the stored key. A missing passphrase and an
/// expired root are no such reasons, because they have remedies of their own.
pub(crate) fn find_key_fault(root: &StoredRoot, security: &SecurityConfig) -> Option<String> {
    let now = security.clock().now();
    match load_local_signer(root, security.ca_passphrases(), Duration::ZERO, now).err()? {
        error @ (LoadError::CaKey(CaKeyError::Key(_))
        | LoadError::Root(
            RootCaError::MalformedKey | RootCaError::KeyMismatch | RootCaError::Issue(_),
        )) => Some(error.to_string()),
        _ => None,
    }
}

/// Loads the local signer from the stored root. During a rotation the new key signs, and its
/// cross-signed certificate is the intermediate.
pub(crate) fn load_local_signer(
    root: &StoredRoot,
    passphrases: &CaPassphrases,
    node_lifetime: Duration,
    now: SystemTime,
) -> Result<RootCa, LoadError> {
    let (certificate, key) = match &root.root_rotation {
        Some(next) => (&next.cross_signed_ca_cert[..], &next.ca_key[..]),
        None => (&root.ca_cert[..], &root.ca_key[..]),
    };
    let key = match key {
        [] => None,
        key => Some(passphrases.open(key)?),
    };

    let parts = RootCaParts {
        roots: &root.ca_cert,
        signing: key.as_ref().map(|key| (certificate, key.as_slice())),
        intermediates: &root.root_rotation().cross_signed_ca_cert,
        node_lifetime,
    };
    Ok(RootCa::new(parts, now)?)
}
