//! What a changed configuration means for the root of a cluster.
//!
//! [`decide`] compares what an operator wants with what is stored, and says which root object results: none
//! (nothing changes), another key for the present root, or a rotation to another root, for which the present one
//! vouches. It may have to reach authorities outside of the cluster, so it runs before the transaction that
//! stores the result; that one must make sure that the cluster is still the one that was looked at.
//!
//! Guarantees: a refusal changes nothing and says which condition was not met. It is always the present root that
//! vouches for the next one, never one that a running rotation leads to.

use std::time::{Duration, SystemTime};

use super::signer::{external_ca, external_urls, keys_of};
use super::signing::signer_of;
use crate::api::types::{CaConfig, Cluster, RootCa as Stored, RootRotation};
use crate::identity::SecurityConfig;
use crate::identity::clock::unix_secs;
use crate::identity::keys::ca_key::CaKeyError;
use crate::identity::pki::external_ca::ExternalError;
use crate::identity::pki::pem::normalize_bundle;
use crate::identity::pki::private_key::PrivateKey;
use crate::identity::pki::root_ca::{RootCa, RootCaError, RootCaParts};

/// A root that an operator brings along must last this long: replacing it takes time too.
const LIFE_LEFT_MIN: Duration = Duration::from_secs(365 * 24 * 3600);

/// Authorities outside of the cluster that may be listed: each that does not answer costs five seconds.
const EXTERNAL_MAX: usize = 16;

/// Why a configuration is not taken over.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("there are {0} external CAs, at most {EXTERNAL_MAX} can be listed")]
    TooManyExternal(usize),
    #[error("if a signing CA key is provided, the signing CA cert must also be provided")]
    KeyWithoutCertificate,
    #[error(
        "there must be at least one valid, reachable external CA corresponding to the {root} CA certificate{}",
        reasons(.failures)
    )]
    Unreachable {
        /// `current`, `next` or `desired`.
        root: &'static str,
        failures: Vec<ExternalError>,
    },
    #[error("the desired CA certificate cannot be used: {0}")]
    Desired(RootCaError),
    #[error("the desired CA certificate cannot contain multiple certificates")]
    SeveralCertificates,
    #[error("CA certificate expires too soon: it must be good for at least a year")]
    ExpiresTooSoon,
    #[error("Cannot update to a cert with an identical key")]
    SameKey,
    #[error("rotating from one external CA to a different external CA is not supported")]
    ExternalToExternal,
    #[error(
        "must provide an external CA for the current external root CA to generate a cross-signed certificate"
    )]
    NoExternalForCurrent,
    /// Nobody but the operator or another CA can help.
    #[error("unable to generate a cross-signed certificate for root rotation: {0}")]
    CrossSign(String),
    #[error("a new root CA could not be made: {0}")]
    Generate(RootCaError),
    #[error("the key of the desired CA cannot be encrypted: {0}")]
    Protect(#[from] CaKeyError),
}

impl ChangeError {
    /// Whether what was asked for is wrong, not what was to be done about it.
    pub fn is_invalid_request(&self) -> bool {
        !matches!(
            self,
            ChangeError::CrossSign(_) | ChangeError::Generate(_) | ChangeError::Protect(_)
        )
    }
}

fn reasons(failures: &[ExternalError]) -> String {
    if failures.is_empty() {
        return ": none is listed for it".to_owned();
    }
    let texts: Vec<String> = failures.iter().map(ToString::to_string).collect();
    format!(": {}", texts.join("; "))
}

/// The root object that a configuration leads to; `None` if it stays as it is.
pub async fn decide(
    cluster: &Cluster,
    wanted: &CaConfig,
    security: &SecurityConfig,
) -> Result<Option<Stored>, ChangeError> {
    let decision = Decision {
        stored: cluster.root_ca.clone().unwrap_or_default(),
        wanted,
        security,
        now: security.clock().now(),
    };
    let decided = decision.make().await?;
    decided.map(|root| protected(root, security)).transpose()
}

/// New keys enter the store under the passphrase of this manager, if it has one.
fn protected(mut root: Stored, security: &SecurityConfig) -> Result<Stored, ChangeError> {
    let passphrases = security.ca_passphrases();
    for key in keys_of(&mut root) {
        *key = passphrases.protect_new(key)?.to_vec();
    }
    Ok(root)
}

struct Decision<'a> {
    stored: Stored,
    wanted: &'a CaConfig,
    security: &'a SecurityConfig,
    now: SystemTime,
}

impl Decision<'_> {
    /// The numbered rows of the table, in its order.
    async fn make(&self) -> Result<Option<Stored>, ChangeError> {
        let (certificate, key) = (&self.wanted.signing_ca_cert, &self.wanted.signing_ca_key);
        if self.wanted.external_cas.len() > EXTERNAL_MAX {
            return Err(ChangeError::TooManyExternal(self.wanted.external_cas.len()));
        }
        let current = normalize_bundle(&self.stored.ca_cert);
        let desired = normalize_bundle(certificate);
        if certificate.is_empty() && !key.is_empty() {
            return Err(ChangeError::KeyWithoutCertificate);
        }
        if self.stored.ca_key.is_empty() {
            if desired == current && !key.is_empty() {
                self.load(&desired, key)?;
                return Ok(Some(self.settled(key)));
            }
            self.reach("current", &self.stored.ca_cert).await?;
        }
        if certificate.is_empty() {
            return self.without_certificate().await;
        }
        let root = self.load(certificate, key)?;
        let [parsed] = root.roots().certificates() else {
            return Err(ChangeError::SeveralCertificates);
        };
        let least = unix_secs(self.now) + LIFE_LEFT_MIN.as_secs() as i64;
        if parsed.not_after < least {
            return Err(ChangeError::ExpiresTooSoon);
        }
        if key.is_empty() {
            self.reach("desired", certificate).await?;
        }
        if desired == current {
            return Ok(Some(self.settled(key)));
        }
        if self.is_current_key(key) {
            return Err(ChangeError::SameKey);
        }
        if let Some(running) = &self.stored.root_rotation
            && normalize_bundle(&running.ca_cert) == desired
        {
            let rotation = RootRotation {
                ca_key: key.clone(),
                ..running.clone()
            };
            return Ok(Some(self.with_rotation(Some(rotation))));
        }
        self.begin(&root, key).await.map(Some)
    }

    /// No particular root is asked for.
    async fn without_certificate(&self) -> Result<Option<Stored>, ChangeError> {
        if self.wanted.force_rotate != self.stored.last_forced_rotation {
            let root = RootCa::generate(self.now).map_err(ChangeError::Generate)?;
            let key = root.signing_pem().map_or(&[][..], |(_, key)| key);
            return self.begin(&root, key).await.map(Some);
        }
        if let Some(running) = &self.stored.root_rotation
            && running.ca_key.is_empty()
        {
            self.reach("next", &running.ca_cert).await?;
        }
        Ok(None)
    }

    /// The root that was brought along, with its key if that came too.
    fn load(&self, certificate: &[u8], key: &[u8]) -> Result<RootCa, ChangeError> {
        let parts = RootCaParts {
            roots: certificate,
            signing: Some((certificate, key)).filter(|(_, key)| !key.is_empty()),
            ..RootCaParts::default()
        };
        RootCa::new(parts, self.now).map_err(ChangeError::Desired)
    }

    /// The present root with this key, and no rotation.
    fn settled(&self, key: &[u8]) -> Stored {
        Stored {
            ca_key: key.to_vec(),
            ..self.with_rotation(None)
        }
    }

    fn with_rotation(&self, root_rotation: Option<RootRotation>) -> Stored {
        Stored {
            root_rotation,
            last_forced_rotation: self.wanted.force_rotate,
            ..self.stored.clone()
        }
    }

    /// Whether a key is the one of the present root, in whatever form.
    fn is_current_key(&self, key: &[u8]) -> bool {
        let public = |key: &[u8]| PrivateKey::from_pem(key).ok()?.public_key_info().ok();
        !key.is_empty()
            && match self.present_root() {
                Ok(root) => root
                    .signing_pem()
                    .is_some_and(|(_, present)| public(present) == public(key)),
                Err(_) => self.stored.ca_key == key,
            }
    }

    /// The present root as it signs when no rotation is under way.
    fn present_root(&self) -> Result<RootCa, RootCaError> {
        let alone = Stored {
            root_rotation: None,
            ..self.stored.clone()
        };
        let passphrases = self.security.ca_passphrases();
        signer_of(&alone, passphrases, Duration::ZERO, self.now)
    }

    fn urls(&self, root: &[u8]) -> Vec<String> {
        external_urls(&self.wanted.external_cas, &self.stored.ca_cert, root)
    }

    /// Makes sure that an authority outside answers for a root.
    async fn reach(&self, name: &'static str, root: &[u8]) -> Result<(), ChangeError> {
        let unreachable = |failures| ChangeError::Unreachable {
            root: name,
            failures,
        };
        let urls = self.urls(root);
        if urls.is_empty() {
            return Err(unreachable(Vec::new()));
        }
        let authority = external_ca(&[root], urls, self.security).map_err(ChangeError::Desired)?;
        authority.reach().await.map_err(unreachable)
    }

    /// Begins a rotation to another root, in place of a running one.
    async fn begin(&self, root: &RootCa, key: &[u8]) -> Result<Stored, ChangeError> {
        let failed = |error: &dyn std::fmt::Display| ChangeError::CrossSign(error.to_string());
        let cross_signed = if !self.stored.ca_key.is_empty() {
            let present = self.present_root().map_err(|error| failed(&error))?;
            let made = present.cross_sign(root.roots_pem());
            made.map_err(|error| failed(&error))?
        } else if key.is_empty() {
            return Err(ChangeError::ExternalToExternal);
        } else {
            self.cross_sign_outside(root).await?
        };
        let rotation = RootRotation {
            ca_cert: normalize_bundle(root.roots_pem()),
            ca_key: key.to_vec(),
            cross_signed_ca_cert: normalize_bundle(&cross_signed),
        };
        Ok(self.with_rotation(Some(rotation)))
    }

    /// Has the authority of the present root vouch for the next one.
    async fn cross_sign_outside(&self, root: &RootCa) -> Result<Vec<u8>, ChangeError> {
        let failed = |error: &dyn std::fmt::Display| ChangeError::CrossSign(error.to_string());
        let present = &self.stored.ca_cert;
        let urls = self.urls(present);
        if urls.is_empty() {
            return Err(ChangeError::NoExternalForCurrent);
        }
        let authority = external_ca(&[present], urls, self.security);
        let authority = authority.map_err(|error| failed(&error))?;
        let request = root.ca_request().map_err(|error| failed(&error))?;
        let certificate = root.roots().certificates().first();
        let certificate = certificate.ok_or_else(|| failed(&RootCaError::NoRoots))?;
        let made = authority.sign_root(certificate, &request).await;
        let made = made.map_err(|error| failed(&error))?;
        // Nodes that trust the present root are to accept what the next one signs.
        let parts = RootCaParts {
            roots: present,
            intermediates: &made,
            signing: root.signing_pem().map(|(_, key)| (made.as_slice(), key)),
            ..RootCaParts::default()
        };
        // It was made after the decision began, perhaps in the next second.
        let now = self.security.clock().now();
        RootCa::new(parts, now).map_err(|error| {
            failed(&format!(
                "what the external CA made is not a certificate of the new CA: {error}; its profile `CA` must allow \
                 CA certificates and the extension 2.5.29.19"
            ))
        })?;
        Ok(made)
    }
}
