//! Who signs for the nodes of a cluster, as the cluster object says.
//!
//! Authorities outside of the cluster that stand for the wanted root come first; without one the cluster's own
//! key signs. What an outside authority returns is looked at before it is handed on: a certificate that the
//! node would refuse waits, with the reason in the log, until the authority has been set right.

use std::time::{Duration, Instant, SystemTime};

use super::signing::signer_of;
use crate::api::time::to_std_or_zero;
use crate::api::types::external_ca::CaProtocol;
use crate::api::types::{Certificate, Cluster, ExternalCa as Listed, RootCa as Stored};
use crate::identity::SecurityConfig;
use crate::identity::pki::cert::{Certificate as Parsed, Roots};
use crate::identity::pki::external_ca::{ExternalCa, is_usable_url};
use crate::identity::pki::issue::{self, NodeNames};
use crate::identity::pki::pem::normalize_bundle;
use crate::identity::pki::root_ca::{RootCa, RootCaError};

/// What a signer is made from: a change of any part asks for another one.
#[derive(Clone, PartialEq)]
pub struct SignerConfig {
    /// Without join tokens, which have nothing to do with it.
    root: Stored,
    node_lifetime: Duration,
    external: Vec<Listed>,
}

impl SignerConfig {
    pub fn of(cluster: &Cluster) -> SignerConfig {
        let spec = cluster.spec.as_ref();
        let config = spec.and_then(|spec| spec.ca_config.as_ref());
        SignerConfig {
            root: without_tokens(cluster.root_ca.as_ref()),
            node_lifetime: to_std_or_zero(
                config.and_then(|config| config.node_cert_expiry.as_ref()),
            ),
            external: config.map_or_else(Vec::new, |config| config.external_cas.clone()),
        }
    }
}

/// What the store says of the root, join tokens aside.
pub fn without_tokens(root: Option<&Stored>) -> Stored {
    Stored {
        join_tokens: None,
        ..root.cloned().unwrap_or_default()
    }
}

/// All keys in what the store says of the root: the present one, and the next one while there is a rotation.
pub fn keys_of(root: &mut Stored) -> impl Iterator<Item = &mut Vec<u8>> {
    let next = root.root_rotation.as_mut().map(|next| &mut next.ca_key);
    [Some(&mut root.ca_key), next].into_iter().flatten()
}

/// The root that nodes are to have their certificates from: the next one while there is a rotation. PEM.
pub fn wanted_root(root: &Stored) -> &[u8] {
    match &root.root_rotation {
        Some(next) => &next.ca_cert,
        None => &root.ca_cert,
    }
}

/// Addresses of the outside authorities that stand for a root. An entry that names no root stands for the
/// current one.
pub fn external_urls(listed: &[Listed], current: &[u8], root: &[u8]) -> Vec<String> {
    let root = normalize_bundle(root);
    let stands_for_root = |listed: &&Listed| {
        let of = match listed.ca_cert.as_slice() {
            [] => current,
            named => named,
        };
        listed.protocol == CaProtocol::Cfssl as i32 && normalize_bundle(of) == root
    };
    let listed = listed.iter().filter(stands_for_root);
    let urls = listed.map(|listed| listed.url.clone());
    urls.filter(|url| is_usable_url(url)).collect()
}

/// Signs requests of nodes.
pub struct Signer {
    root: RootCa,
    external: Option<ExternalCa>,
}

/// Why a request was not signed.
#[derive(Debug, thiserror::Error)]
pub enum SignError {
    /// The same request can be signed later.
    #[error("{0}")]
    Later(String),
    #[error("{0}")]
    Refused(String),
}

impl Signer {
    pub fn load(recipe: &SignerConfig, security: &SecurityConfig) -> Result<Signer, RootCaError> {
        let now = security.clock().now();
        let root = signer_of(
            &recipe.root,
            security.ca_passphrases(),
            recipe.node_lifetime,
            now,
        )?;
        let wanted = wanted_root(&recipe.root);
        let urls = external_urls(&recipe.external, &recipe.root.ca_cert, wanted);
        let external = match urls.is_empty() {
            true => None,
            // While the root is being replaced, the authority may still have its own certificate from the old one.
            false => Some(external_ca(
                &[wanted, &recipe.root.ca_cert],
                urls,
                security,
            )?),
        };
        Ok(Signer { root, external })
    }

    /// Whether an authority outside of the cluster signs.
    pub fn is_external(&self) -> bool {
        self.external.is_some()
    }

    /// A certificate for a node's request, with everything that goes along with it. PEM.
    pub async fn sign(
        &self,
        wanted: &Certificate,
        names: NodeNames<'_>,
        now: SystemTime,
    ) -> Result<Vec<u8>, SignError> {
        let Some(external) = &self.external else {
            return self
                .root
                .issue(&wanted.csr, names, now)
                .map_err(|error| match error {
                    RootCaError::NoSigner => SignError::Later(error.to_string()),
                    error => SignError::Refused(error.to_string()),
                });
        };
        // An unreadable request is refused here, where the reason is known.
        let public_key = issue::public_key_of_request(&wanted.csr)
            .map_err(|error| SignError::Refused(error.to_string()))?;
        let asked = Instant::now();
        let made = external.sign(&wanted.csr, names).await.map_err(|failure| {
            match failure.problem.may_pass() {
                true => SignError::Later(failure.to_string()),
                false => SignError::Refused(failure.to_string()),
            }
        })?;
        let bundle = [&normalize_bundle(&made), self.root.intermediates_pem()].concat();
        // It is valid from when it was made, perhaps in the next second.
        self.check(&bundle, &public_key, names, now + asked.elapsed())
            .map_err(|reason| {
                SignError::Later(format!(
                    "the external CA made a certificate that node {} would refuse: {reason}; set its signing \
                     profile right",
                    names.node_id
                ))
            })?;
        Ok(bundle)
    }

    fn check(
        &self,
        bundle: &[u8],
        public_key: &[u8],
        names: NodeNames<'_>,
        now: SystemTime,
    ) -> Result<(), String> {
        let verified = self.root.verify(bundle, now, false);
        let verified = verified.map_err(|error| error.to_string())?;
        let leaf = verified.leaf().ok_or("it is empty")?;
        if !leaf.matches_key(public_key) {
            return Err("it is for another key".to_owned());
        }
        let subject = leaf.node_subject().map_err(|error| error.to_string())?;
        if subject.node_id != names.node_id
            || subject.organization != names.organization
            || subject.role != Some(names.role)
        {
            return Err(format!(
                "its subject is CN={}, O={}, OU={}",
                subject.node_id,
                subject.organization,
                subject.units.join(",")
            ));
        }
        match leaf.dns_names.iter().any(|name| name == names.role.unit()) {
            true => Ok(()),
            false => Err(format!("it lacks the DNS name {}", names.role.unit())),
        }
    }
}

/// The client of an outside authority whose own certificate comes from one of these roots (PEM).
pub fn external_ca(
    roots: &[&[u8]],
    urls: Vec<String>,
    security: &SecurityConfig,
) -> Result<ExternalCa, RootCaError> {
    let trusted = Parsed::parse_bundle(&roots.concat()).map_err(RootCaError::InvalidRoots)?;
    let trusted = Roots::new(trusted).map_err(RootCaError::InvalidRoots)?;
    Ok(ExternalCa::new(security, urls, &trusted)?)
}
