//! Container image references.
//!
//! [`ImageRef::parse`] accepts `busybox`, `team/app:1` or `host:5000/app@sha256:…` and normalizes
//! it by adding the default registry and its `library/` prefix. It does not contact a registry.

use std::num::NonZeroU16;
use std::sync::LazyLock;

use regex::Regex;

/// The default registry.
const DEFAULT_DOMAIN: &str = "docker.io";

/// An older name of [`DEFAULT_DOMAIN`], still written by some tools.
const LEGACY_DEFAULT_DOMAIN: &str = "index.docker.io";

/// The host that serves the registry API of [`DEFAULT_DOMAIN`].
const DEFAULT_REGISTRY_HOST: &str = "registry-1.docker.io";

/// Path component under which the default registry keeps images with a bare name.
const OFFICIAL_PREFIX: &str = "library/";

/// Longest `domain/path`, in bytes.
const NAME_BYTES_MAX: usize = 255;

/// A host name or a bracketed IPv6 address, with an optional port.
static DOMAIN: LazyLock<Regex> = LazyLock::new(|| {
    let label = "[a-zA-Z0-9]+(-+[a-zA-Z0-9]+)*";
    anchored(&format!(
        r"({label}(\.{label})*|\[[a-fA-F0-9:]+\])(:[0-9]+)?"
    ))
});
/// Runs of lower-case letters and digits, joined by `/`, `.`, `_`, `__` or any number of dashes.
static PATH: LazyLock<Regex> = LazyLock::new(|| anchored("[a-z0-9]+(([/._]|__|-+)[a-z0-9]+)*"));
static TAG: LazyLock<Regex> = LazyLock::new(|| anchored("[a-zA-Z0-9_][a-zA-Z0-9_.-]{0,127}"));
static DIGEST: LazyLock<Regex> =
    LazyLock::new(|| anchored("sha256:[a-f0-9]{64}|sha384:[a-f0-9]{96}|sha512:[a-f0-9]{128}"));

/// Compiles a pattern that must match the whole text.
fn anchored(pattern: &str) -> Regex {
    Regex::new(&format!("^({pattern})$")).expect("the pattern is a valid constant")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ImageRefError {
    /// A name of 64 hex digits is ambiguous with an image ID.
    #[error("a repository name cannot be 64 hex digits")]
    LooksLikeId,
    #[error("the repository name must be lower-case")]
    UpperCase,
    #[error("the registry's host name is invalid")]
    Domain,
    #[error("the repository name is invalid")]
    Path,
    #[error("the tag is invalid")]
    Tag,
    #[error("the digest is invalid or of an unknown algorithm")]
    Digest,
    #[error("the repository name is longer than 255 characters")]
    TooLong,
}

/// A normalized image reference. `busybox:latest` stands for `docker.io/library/busybox:latest`.
/// No default tag is added.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ImageRef {
    /// Host of the registry, with its port if one was given.
    pub domain: String,
    /// Repository within the registry.
    pub path: String,
    pub tag: Option<String>,
    /// `algorithm:hex`.
    pub digest: Option<String>,
}

impl ImageRef {
    pub fn parse(text: &str) -> Result<ImageRef, ImageRefError> {
        if text.len() == 64 && is_lower_hex(text) {
            return Err(ImageRefError::LooksLikeId);
        }

        let (domain, rest) = split_domain(text);
        let repository = rest.split(':').next().unwrap_or(rest);
        if repository.chars().any(char::is_uppercase) {
            return Err(ImageRefError::UpperCase);
        }

        let (name, digest) = split_optional(rest, '@');
        let (path, tag) = split_optional(name, ':');
        let path = if domain.is_none() && !path.contains('/') {
            format!("{OFFICIAL_PREFIX}{path}")
        } else {
            path.to_owned()
        };

        let reference = ImageRef {
            domain: domain.unwrap_or(DEFAULT_DOMAIN).to_owned(),
            path,
            tag: tag.map(str::to_owned),
            digest: digest.map(str::to_owned),
        };
        reference.validate()?;
        Ok(reference)
    }

    /// Returns the [`canonical_domain`] of the registry from which every Engine pulls this image, or
    /// `None` if Engines may disagree. Only that registry's credentials may go with the image.
    ///
    /// Engine 20.10 drops the default registry from a name, and then parses the name again. It thus
    /// pulls `docker.io/example.com/app` from `example.com`. The default registry has no namespace
    /// that looks like a host, so no real image is affected.
    pub(crate) fn registry(&self) -> Option<String> {
        let registry = canonical_domain(&self.domain);
        let mut namespaces = self.path.rsplit('/').skip(1);
        if registry == DEFAULT_DOMAIN && namespaces.any(is_registry_name) {
            return None;
        }
        Some(registry)
    }

    fn validate(&self) -> Result<(), ImageRefError> {
        if !DOMAIN.is_match(&self.domain) {
            return Err(ImageRefError::Domain);
        }
        if !PATH.is_match(&self.path) {
            return Err(ImageRefError::Path);
        }
        if self.tag.as_deref().is_some_and(|tag| !TAG.is_match(tag)) {
            return Err(ImageRefError::Tag);
        }
        if self.digest.as_deref().is_some_and(|d| !DIGEST.is_match(d)) {
            return Err(ImageRefError::Digest);
        }
        if self.domain.len() + 1 + self.path.len() > NAME_BYTES_MAX {
            return Err(ImageRefError::TooLong);
        }
        Ok(())
    }
}

/// Returns one spelling for all names of a registry.
pub(crate) fn canonical_domain(domain: &str) -> String {
    match domain.to_ascii_lowercase().as_str() {
        LEGACY_DEFAULT_DOMAIN | DEFAULT_REGISTRY_HOST => DEFAULT_DOMAIN.to_owned(),
        other => other.to_owned(),
    }
}

/// Returns the host, with any port, that serves the API of the registry `domain`.
pub(crate) fn registry_host(domain: &str) -> &str {
    match domain {
        DEFAULT_DOMAIN => DEFAULT_REGISTRY_HOST,
        other => other,
    }
}

/// Returns the name that credentials have for the registry `domain`.
pub fn server_address(domain: &str) -> &str {
    match domain {
        DEFAULT_DOMAIN => "https://index.docker.io/v1/",
        other => other,
    }
}

/// Returns the [`canonical_domain`] of `text`, or `None` if it is not a valid registry host.
pub fn parse_domain(text: &str) -> Option<String> {
    const PATH: &str = "team/app";
    let text = text.to_ascii_lowercase();
    let reference = ImageRef::parse(&format!("{text}/{PATH}")).ok()?;

    // The colons of a bracketed IPv6 address do not introduce a port.
    let is_port_valid = text.ends_with(']')
        || text
            .rsplit_once(':')
            .is_none_or(|(_, port)| port.parse::<NonZeroU16>().is_ok());
    (reference.path == PATH && is_port_valid).then(|| canonical_domain(&reference.domain))
}

/// Splits off the registry, which is `None` if it is absent or the default.
fn split_domain(text: &str) -> (Option<&str>, &str) {
    match text.split_once('/') {
        Some((LEGACY_DEFAULT_DOMAIN | DEFAULT_DOMAIN, rest)) => (None, rest),
        Some((left, rest)) if is_registry_name(left) => (Some(left), rest),
        _ => (None, text),
    }
}

/// Returns true if `part` names a registry when it stands before the first slash of an image.
fn is_registry_name(part: &str) -> bool {
    part.contains(['.', ':']) || part == "localhost" || part.chars().any(char::is_uppercase)
}

fn split_optional(text: &str, separator: char) -> (&str, Option<&str>) {
    match text.split_once(separator) {
        Some((left, right)) => (left, Some(right)),
        None => (text, None),
    }
}

fn is_lower_hex(text: &str) -> bool {
    text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_registry_is_served_by_another_host() {
        for (image, host) in [
            ("busybox", DEFAULT_REGISTRY_HOST),
            ("index.docker.io/team/app", DEFAULT_REGISTRY_HOST),
            ("example.com:5000/app", "example.com:5000"),
        ] {
            assert_eq!(registry_host(&ImageRef::parse(image).unwrap().domain), host);
        }
    }

    #[test]
    fn host_behind_the_default_registry_makes_the_registry_unknown() {
        for (image, expected) in [
            ("app", Some("docker.io")),
            ("docker.io/my.app:1.0", Some("docker.io")),
            ("docker.io/team/my.app", Some("docker.io")),
            ("example.com/docker.io/team/app", Some("example.com")),
            ("docker.io/example.com/app", None),
            ("docker.io/192.0.2.1/team/app:1", None),
            ("docker.io/localhost/app", None),
            ("docker.io/docker.io/example.com/app", None),
            ("index.docker.io/example.com/app", None),
            ("registry-1.docker.io/example.com/app", None),
            ("Docker.IO/example.com/app", None),
            ("library/example.com/app", None),
        ] {
            let registry = ImageRef::parse(image).unwrap().registry();
            assert_eq!(registry.as_deref(), expected, "{image}");
        }
    }

    fn full_name(image: ImageRef) -> String {
        let tag = image.tag.map(|tag| format!(":{tag}")).unwrap_or_default();
        let digest = image
            .digest
            .map(|digest| format!("@{digest}"))
            .unwrap_or_default();
        format!("{}/{}{tag}{digest}", image.domain, image.path)
    }

    fn hex(digits: usize) -> String {
        "0123456789abcdef".chars().cycle().take(digits).collect()
    }

    #[test]
    fn valid_references_are_normalized() {
        let sha256 = format!("sha256:{}", hex(64));
        for (text, full) in [
            ("image", "docker.io/library/image".to_owned()),
            ("busybox", "docker.io/library/busybox".to_owned()),
            ("busybox:1.36", "docker.io/library/busybox:1.36".to_owned()),
            ("team/app", "docker.io/team/app".to_owned()),
            ("index.docker.io/app", "docker.io/library/app".to_owned()),
            ("docker.io/app", "docker.io/library/app".to_owned()),
            ("localhost/app", "localhost/app".to_owned()),
            ("Host/app", "Host/app".to_owned()),
            (
                "host:5000/a/b_c__d---e.f:T",
                "host:5000/a/b_c__d---e.f:T".to_owned(),
            ),
            ("[fd00::1]:5000/app", "[fd00::1]:5000/app".to_owned()),
            ("a.b/c", "a.b/c".to_owned()),
            (
                &format!("x@{sha256}"),
                format!("docker.io/library/x@{sha256}"),
            ),
            (
                &format!("x:1@{sha256}"),
                format!("docker.io/library/x:1@{sha256}"),
            ),
            (&hex(63), format!("docker.io/library/{}", hex(63))),
        ] {
            assert_eq!(ImageRef::parse(text).map(full_name), Ok(full), "{text}");
        }
        assert!(ImageRef::parse(&format!("x@sha384:{}", hex(96))).is_ok());
        assert!(ImageRef::parse(&format!("x@sha512:{}", hex(128))).is_ok());
    }

    #[test]
    fn invalid_references_are_rejected() {
        use ImageRefError::*;
        // With the default registry and both slashes, this name is one byte too long.
        let long = format!(
            "a/{}",
            "b".repeat(NAME_BYTES_MAX - DEFAULT_DOMAIN.len() - 2)
        );
        for (text, error) in [
            ("", Path),
            ("busybox###", Path),
            ("A B", UpperCase),
            ("a b", Path),
            (&*hex(64), LooksLikeId),
            ("Busybox", UpperCase),
            ("host.com/App", UpperCase),
            ("a//b", Path),
            ("a/", Path),
            ("a___b", Path),
            ("a..b", Path),
            ("-a", Path),
            ("a_", Path),
            ("x:", Tag),
            ("x:.1", Tag),
            ("x:a:b", Tag),
            (&format!("x:{}", "t".repeat(129)), Tag),
            ("x@sha256:abc", Digest),
            (&format!("x@sha256:{}", hex(64).to_uppercase()), Digest),
            (&format!("x@md5:{}", hex(64)), Digest),
            (&format!("x@sha512:{}", hex(64)), Digest),
            ("host-.com/x", Domain),
            ("host.com:/x", Domain),
            ("host.com:port/x", Domain),
            ("my_host.com/x", Domain),
            ("[fd00::1/x", Domain),
            (&long, TooLong),
        ] {
            assert_eq!(ImageRef::parse(text), Err(error), "{text:?}");
        }
        assert!(ImageRef::parse(&long[..long.len() - 1]).is_ok());
        assert!(ImageRef::parse(&format!("x:{}", "t".repeat(128))).is_ok());
    }
}
