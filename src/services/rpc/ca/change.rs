//! Validation of CA configuration changes.
//!
//! [`plan_root_change`] compares the requested configuration with the stored root. The result is no
//! change, a different key for the current root, or a rotation to a new root. Planning may contact
//! external CAs, so it runs before the transaction that stores the result. That transaction must
//! check that the cluster object has not changed meanwhile.
//!
//! A new root is always cross-signed by the current root, never by the target of a rotation that is
//! in progress.

use std::time::{Duration, SystemTime};

use super::signer::{LoadError, external_ca, external_urls, load_local_signer};
use crate::api::types::{CaConfig, Cluster, RootCa as StoredRoot, RootRotation};
use crate::identity::SecurityConfig;
use crate::identity::clock::unix_secs;
use crate::identity::external_ca::ExternalError;
use crate::identity::keys::ca_key::CaKeyError;
use crate::identity::pki::pem::normalize_bundle;
use crate::identity::pki::private_key::PrivateKey;
use crate::identity::pki::root_ca::{RootCa, RootCaError, RootCaParts};
use crate::services::keys::root_key::ca_keys_mut;

/// Minimum remaining lifetime of an operator-supplied root.
const REMAINING_LIFETIME_MIN: Duration = Duration::from_secs(365 * 24 * 3600);

/// Maximum number of external CAs. Each unresponsive one costs a five-second timeout.
const EXTERNAL_CAS_MAX: usize = 16;

/// A rejected CA configuration change.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    #[error("too many external CAs: {0} (maximum {EXTERNAL_CAS_MAX})")]
    TooManyExternal(usize),
    #[error("if a signing CA key is provided, the signing CA cert must also be provided")]
    KeyWithoutCertificate,
    #[error(
        "there must be at least one valid, reachable external CA corresponding to the {root} CA \
         certificate{}",
        failures_suffix(.failures)
    )]
    Unreachable {
        /// `current`, `next` (the target of a rotation in progress) or `desired` (requested now).
        root: &'static str,
        failures: Vec<ExternalError>,
    },
    #[error("invalid desired CA certificate: {0}")]
    InvalidCert(LoadError),
    #[error("the desired CA certificate cannot contain multiple certificates")]
    SeveralCertificates,
    #[error("CA certificate expires too soon: it must be valid for at least a year")]
    ExpiresTooSoon,
    #[error("Cannot update to a cert with an identical key")]
    SameKey,
    #[error("rotating from one external CA to a different external CA is not supported")]
    ExternalToExternal,
    #[error(
        "must provide an external CA for the current external root CA to generate a \
         cross-signed certificate"
    )]
    NoExternalForCurrent,
    #[error("unable to generate a cross-signed certificate for root rotation: {0}")]
    CrossSign(String),
    #[error("cannot generate root CA: {0}")]
    Generate(RootCaError),
    #[error("cannot encrypt the desired CA key: {0}")]
    EncryptKey(#[from] CaKeyError),
}

fn cross_sign_error(error: impl ToString) -> ChangeError {
    ChangeError::CrossSign(error.to_string())
}

fn failures_suffix(failures: &[ExternalError]) -> String {
    if failures.is_empty() {
        return ": none is configured".to_owned();
    }
    let texts: Vec<String> = failures.iter().map(ToString::to_string).collect();
    format!(": {}", texts.join("; "))
}

/// Returns the root CA object to store for `config`, or `None` if there is nothing to store.
pub(crate) async fn plan_root_change(
    cluster: &Cluster,
    config: &CaConfig,
    security: &SecurityConfig,
) -> Result<Option<StoredRoot>, ChangeError> {
    let planner = Planner {
        stored: cluster.root_ca.clone().unwrap_or_default(),
        config,
        security,
        now: security.clock().now(),
    };
    let mut new_root = planner.plan().await?;

    // Encrypt new keys with this manager's passphrase, if set.
    for key in new_root.iter_mut().flat_map(ca_keys_mut) {
        *key = security.ca_passphrases().protect_new(key)?.to_vec();
    }
    Ok(new_root)
}

struct Planner<'a> {
    /// The cluster's root before the change.
    stored: StoredRoot,
    /// The requested configuration.
    config: &'a CaConfig,
    security: &'a SecurityConfig,
    now: SystemTime,
}

impl Planner<'_> {
    /// Applies the checks in SwarmKit's order, which determines the error that a client sees.
    async fn plan(&self) -> Result<Option<StoredRoot>, ChangeError> {
        let certificate = &self.config.signing_ca_cert;
        let key = &self.config.signing_ca_key;
        if self.config.external_cas.len() > EXTERNAL_CAS_MAX {
            return Err(ChangeError::TooManyExternal(self.config.external_cas.len()));
        }

        let current_cert = normalize_bundle(&self.stored.ca_cert);
        let desired_cert = normalize_bundle(certificate);
        if certificate.is_empty() && !key.is_empty() {
            return Err(ChangeError::KeyWithoutCertificate);
        }

        // Without a stored key, an external CA must sign for the current root, unless this request
        // supplies the key.
        if self.stored.ca_key.is_empty() {
            if desired_cert == current_cert && !key.is_empty() {
                self.load_root(&desired_cert, key)?;
                return Ok(Some(self.current_root_with_key(key)));
            }
            self.probe_external("current", &self.stored.ca_cert).await?;
        }

        if certificate.is_empty() {
            return self.plan_without_certificate().await;
        }

        // The request names a root. It must be a single certificate with enough lifetime left, for
        // which either the given key or an external CA can sign.
        let root = self.load_root(certificate, key)?;
        let [root_cert] = root.roots().certificates() else {
            return Err(ChangeError::SeveralCertificates);
        };
        let min_expiry = unix_secs(self.now) + REMAINING_LIFETIME_MIN.as_secs() as i64;
        if root_cert.not_after < min_expiry {
            return Err(ChangeError::ExpiresTooSoon);
        }
        if key.is_empty() {
            self.probe_external("desired", certificate).await?;
        }

        // Asking for the current root starts no rotation, and aborts any that is in progress.
        if desired_cert == current_cert {
            return Ok(Some(self.current_root_with_key(key)));
        }
        if self.is_current_key(key) {
            return Err(ChangeError::SameKey);
        }

        // Asking again for the target of the running rotation only updates that root's key.
        if let Some(in_progress) = &self.stored.root_rotation
            && normalize_bundle(&in_progress.ca_cert) == desired_cert
        {
            let rotation = RootRotation {
                ca_key: key.clone(),
                ..in_progress.clone()
            };
            return Ok(Some(self.with_rotation(Some(rotation))));
        }

        self.start_rotation(&root, key).await.map(Some)
    }

    /// Handles a request that names no root. If the `force_rotate` counter has changed, starts a
    /// rotation to a generated root.
    async fn plan_without_certificate(&self) -> Result<Option<StoredRoot>, ChangeError> {
        if self.config.force_rotate != self.stored.last_forced_rotation {
            let root = RootCa::generate(self.now).map_err(ChangeError::Generate)?;
            let key = root.signing_pem().map_or(&[][..], |(_, key)| key);
            return self.start_rotation(&root, key).await.map(Some);
        }

        if let Some(in_progress) = &self.stored.root_rotation
            && in_progress.ca_key.is_empty()
        {
            self.probe_external("next", &in_progress.ca_cert).await?;
        }
        Ok(None)
    }

    /// Parses and validates an operator-supplied root and optional key.
    fn load_root(&self, certificate: &[u8], key: &[u8]) -> Result<RootCa, ChangeError> {
        let parts = RootCaParts {
            roots: certificate,
            signing: Some((certificate, key)).filter(|(_, key)| !key.is_empty()),
            ..RootCaParts::default()
        };
        RootCa::new(parts, self.now).map_err(|error| ChangeError::InvalidCert(error.into()))
    }

    /// Returns the current root with `key`, aborting any rotation.
    fn current_root_with_key(&self, key: &[u8]) -> StoredRoot {
        StoredRoot {
            ca_key: key.to_vec(),
            ..self.with_rotation(None)
        }
    }

    /// Returns the stored root with this rotation, and with `force_rotate` recorded as handled.
    fn with_rotation(&self, root_rotation: Option<RootRotation>) -> StoredRoot {
        StoredRoot {
            root_rotation,
            last_forced_rotation: self.config.force_rotate,
            ..self.stored.clone()
        }
    }

    /// Returns whether `key` is the current root's key in any encoding.
    fn is_current_key(&self, key: &[u8]) -> bool {
        if key.is_empty() {
            return false;
        }

        let public_key = |key: &[u8]| PrivateKey::from_pem(key).ok()?.public_key_info().ok();
        match self.current_signer() {
            Ok(root) => root
                .signing_pem()
                .is_some_and(|(_, current_key)| public_key(current_key) == public_key(key)),
            Err(_) => self.stored.ca_key == key,
        }
    }

    /// Loads the signer of the current root, ignoring any rotation.
    fn current_signer(&self) -> Result<RootCa, LoadError> {
        let current_root = self.with_rotation(None);
        let passphrases = self.security.ca_passphrases();
        load_local_signer(&current_root, passphrases, Duration::ZERO, self.now)
    }

    /// Returns the URLs of the external CAs in `config` that sign for the PEM certificate `root`.
    fn urls(&self, root: &[u8]) -> Vec<String> {
        external_urls(&self.config.external_cas, &self.stored.ca_cert, root)
    }

    /// Checks that an external CA for `root` is reachable. `name` identifies `root` in the error.
    async fn probe_external(&self, name: &'static str, root: &[u8]) -> Result<(), ChangeError> {
        let unreachable = |failures| ChangeError::Unreachable {
            root: name,
            failures,
        };
        let urls = self.urls(root);
        if urls.is_empty() {
            return Err(unreachable(Vec::new()));
        }

        let authority =
            external_ca(&[root], urls, self.security).map_err(ChangeError::InvalidCert)?;
        authority.probe().await.map_err(unreachable)
    }

    /// Starts a rotation to `root`, replacing any rotation in progress.
    async fn start_rotation(&self, root: &RootCa, key: &[u8]) -> Result<StoredRoot, ChangeError> {
        let cross_signed = if !self.stored.ca_key.is_empty() {
            let signer = self.current_signer().map_err(cross_sign_error)?;
            signer
                .cross_sign(root.roots_pem())
                .map_err(cross_sign_error)?
        } else if key.is_empty() {
            return Err(ChangeError::ExternalToExternal);
        } else {
            self.cross_sign_externally(root).await?
        };

        let rotation = RootRotation {
            ca_cert: normalize_bundle(root.roots_pem()),
            ca_key: key.to_vec(),
            cross_signed_ca_cert: normalize_bundle(&cross_signed),
        };
        Ok(self.with_rotation(Some(rotation)))
    }

    /// Asks the current root's external CA to cross-sign `root`.
    async fn cross_sign_externally(&self, root: &RootCa) -> Result<Vec<u8>, ChangeError> {
        let current_cert = &self.stored.ca_cert;
        let urls = self.urls(current_cert);
        if urls.is_empty() {
            return Err(ChangeError::NoExternalForCurrent);
        }

        let authority =
            external_ca(&[current_cert], urls, self.security).map_err(cross_sign_error)?;
        let request = root.cross_sign_request().map_err(cross_sign_error)?;
        let Some(certificate) = root.roots().certificates().first() else {
            return Err(cross_sign_error(RootCaError::NoRoots));
        };
        let signed = authority
            .cross_sign(certificate, &request)
            .await
            .map_err(cross_sign_error)?;

        // Nodes trust only the current root, so check that the new signer chains to it.
        let parts = RootCaParts {
            roots: current_cert,
            intermediates: &signed,
            signing: root.signing_pem().map(|(_, key)| (signed.as_slice(), key)),
            ..RootCaParts::default()
        };
        // Reread the clock: the certificate's validity may start after `self.now`.
        let now = self.security.clock().now();
        RootCa::new(parts, now).map_err(|error| {
            cross_sign_error(format!(
                "the external CA returned an invalid CA certificate: {error}; its `CA` \
                 profile must allow CA certificates and extension 2.5.29.19"
            ))
        })?;
        Ok(signed)
    }
}
