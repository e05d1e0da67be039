//! The images whose lookup has just failed.
//!
//! The `docker` CLI asks us for the digest of a tag, and then sends an update. If the lookup has
//! failed, that update has the bare tag. A node that cannot pull either would then start whatever it
//! has under that tag, which may be an older version. Such an update therefore keeps its digest.
//!
//! The cause of the failure does not matter. An expired login or certificate, or a proxy's 404, stops
//! the nodes from pulling just as a registry that is down does.

use std::num::NonZeroUsize;
use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::api::image_ref::ImageRef;
use crate::api::types::ServiceSpec;
use crate::api::types::task_spec::Runtime;

/// Time after a failed lookup within which an update is taken to be based on it.
const UPDATE_TIME: Duration = Duration::from_secs(30);
const IMAGES_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// The time of each tag's last failed lookup.
pub(crate) struct Outages(Mutex<LruCache<ImageRef, Instant>>);

impl Outages {
    pub(super) fn new() -> Outages {
        Outages(Mutex::new(LruCache::new(IMAGES_MAX)))
    }

    /// Records that the lookup of an image has failed. A later success does not undo that, because
    /// it may be another client's.
    pub(super) fn record_failure(&self, image: &str) {
        if let Some(tag) = bare_tag(image) {
            self.0.lock().put(tag, Instant::now());
        }
    }

    /// Gives `spec` the digest of `current`, if it has dropped the digest of the same tag because of
    /// a failed lookup. Returns a warning if it did so.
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
             keeps {digest}; deploy again once the lookup succeeds. To run the tag without a digest, \
             wait {} seconds and deploy with `--resolve-image never`.",
            UPDATE_TIME.as_secs()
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

    #[tokio::test(start_paused = true)]
    async fn outage_counts_only_for_its_tag_and_for_a_short_time() {
        let current = spec(&format!("shop:latest@sha256:{}", "2".repeat(64)));
        let outages = Outages::new();
        let keeps = |image: &str| outages.keep_digest(&mut spec(image), &current).is_some();
        assert!(!keeps("shop"));

        outages.record_failure("docker.io/library/shop:latest");
        outages.record_failure("shop:3");
        assert!(keeps("shop") && keeps("shop:latest"));
        assert!(!keeps("shop:3"));
        assert!(!keeps(&format!("shop:latest@sha256:{}", "3".repeat(64))));

        tokio::time::advance(2 * UPDATE_TIME).await;
        assert!(!keeps("shop"));
    }
}
