//! The images whose lookup has just failed because their registry is out of service.
//!
//! The `docker` CLI asks us for the digest of a tag, and then sends an update. If the lookup has
//! failed, that update has the bare tag. A node that cannot pull either would then start whatever it
//! has under that tag, which may be an older version. Such an update therefore keeps its digest.

use std::num::NonZeroUsize;
use std::time::Duration;

use http::StatusCode;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::error::Error;
use crate::api::image_ref::ImageRef;
use crate::api::types::ServiceSpec;
use crate::api::types::task_spec::Runtime;

/// Time after a failed lookup within which an update is taken to be based on it.
const UPDATE_TIME: Duration = Duration::from_secs(30);
const IMAGES_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// The texts by which an Engine passes on a registry's refusal, or a fault in its own settings,
/// often with status 500. Waiting heals neither.
const REFUSALS: [&str; 12] = [
    "manifest unknown",
    "name unknown",
    "not found",
    "denied",
    "forbidden",
    "unauthorized",
    "authorization failed",
    "no basic auth credentials",
    "error parsing http 404",
    "x509:",
    "invalid peer certificate",
    "http response to https client",
];

/// Returns true if a registry has not answered, or has answered with status 429 or 5xx. The error
/// may be our own or an Engine's.
pub(super) fn is_outage(error: &Error) -> bool {
    let message = error.message.to_lowercase();
    let is_refusal = REFUSALS.iter().any(|text| message.contains(text));
    error.status == StatusCode::TOO_MANY_REQUESTS || (error.status.is_server_error() && !is_refusal)
}

/// The time of each tag's last lookup, if that met an outage.
pub(crate) struct Outages(Mutex<LruCache<ImageRef, Instant>>);

impl Outages {
    pub(super) fn new() -> Outages {
        Outages(Mutex::new(LruCache::new(IMAGES_MAX)))
    }

    /// Records the lookup of an image, with its error if it has failed.
    pub(super) fn record(&self, image: &str, error: Option<&Error>) {
        let Some(tag) = bare_tag(image) else {
            return;
        };
        if error.is_some_and(is_outage) {
            self.0.lock().put(tag, Instant::now());
        } else {
            self.0.lock().pop(&tag);
        }
    }

    /// Gives `spec` the digest of `current`, if it has dropped the digest of the same tag because of
    /// an outage. Returns a warning if it did so.
    pub(super) fn keep_digest(
        &self,
        spec: &mut ServiceSpec,
        current: &ServiceSpec,
    ) -> Option<String> {
        let image = spec.task().container().image.clone();
        let tag = bare_tag(&image)?;
        let pinned_image = &current.task().container().image;
        let mut pinned = ImageRef::parse(pinned_image).ok()?;
        let digest = pinned.digest.take()?;
        let failed_at = *self.0.lock().peek(&tag)?;
        if pinned != tag || failed_at.elapsed() > UPDATE_TIME {
            return None;
        }

        let task = spec.task.get_or_insert_default();
        if let Some(Runtime::Container(container)) = &mut task.runtime {
            container.image.clone_from(pinned_image);
        }

        // The platforms come from the same lookup, so the client has dropped them too.
        let platforms = &current.task().placement().platforms;
        if !platforms.is_empty() && task.placement().platforms.is_empty() {
            task.placement.get_or_insert_default().platforms = platforms.clone();
        }

        Some(format!(
            "image {image} could not be accessed on a registry to record its digest. The service \
             keeps {digest}; deploy again once the registry answers."
        ))
    }
}

/// Parses an image that has no digest, and adds the default tag.
fn bare_tag(image: &str) -> Option<ImageRef> {
    let mut reference = ImageRef::parse(image).ok()?;
    reference.tag.get_or_insert_with(|| "latest".to_owned());
    reference.digest.is_none().then_some(reference)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::ContainerSpec;

    fn spec(image: &str) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.task.get_or_insert_default().runtime = Some(Runtime::Container(ContainerSpec {
            image: image.to_owned(),
            ..ContainerSpec::default()
        }));
        spec
    }

    #[test]
    fn untrusted_registry_is_no_outage() {
        for (message, expected) in [
            ("x509: certificate signed by unknown authority", false),
            ("server gave HTTP response to HTTPS client", false),
            ("net/http: TLS handshake timeout", true),
        ] {
            assert_eq!(is_outage(&Error::internal(message)), expected, "{message}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn outage_counts_only_for_its_tag_and_for_a_short_time() {
        let current = spec(&format!("shop:latest@sha256:{}", "2".repeat(64)));
        let outages = Outages::new();
        let keeps = |image: &str| outages.keep_digest(&mut spec(image), &current).is_some();
        let timeout = Error::internal("registry timed out");
        assert!(!keeps("shop"));

        outages.record("docker.io/library/shop:latest", Some(&timeout));
        outages.record("shop:3", Some(&timeout));
        assert!(keeps("shop") && keeps("shop:latest"));
        assert!(!keeps("shop:3"));
        assert!(!keeps(&format!("shop:latest@sha256:{}", "3".repeat(64))));

        outages.record("shop", None);
        assert!(!keeps("shop"));

        outages.record("shop", Some(&timeout));
        tokio::time::advance(2 * UPDATE_TIME).await;
        assert!(!keeps("shop"));
    }
}
