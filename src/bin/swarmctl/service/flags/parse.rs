//! Parsers for flag values, in Docker's syntax, and helpers that store them.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};

use crate::key_value;
use swarm_manager::api::generic;
use swarm_manager::api::image_ref::ImageRef;
use swarm_manager::api::types::mount::bind_options::Propagation;
use swarm_manager::api::types::*;
use swarm_manager::cli::units::parse_bytes;
use swarm_manager::storage::external::text;

/// A command line. The alias keeps clap from treating the flag as repeatable.
pub type Words = Vec<String>;

/// Overwrites a field if its flag was given.
pub fn set_if_given<T: Clone>(field: &mut impl From<T>, flag: &Option<T>) {
    if let Some(value) = flag {
        *field = value.clone().into();
    }
}

/// Edits an optional protobuf message. An unset one stays unset if `change` leaves it empty.
pub fn edit<T: Default + PartialEq>(field: &mut Option<T>, change: impl FnOnce(&mut T)) {
    let was_unset = field.is_none();
    change(field.get_or_insert_default());
    field.take_if(|message| was_unset && *message == T::default());
}

/// Parses comma-separated `KEY[=VALUE]` fields. A comma within double quotes is literal.
fn fields(text: &str) -> Result<Vec<(String, String)>> {
    let mut quoted = false;
    let parts = text.split(|c| {
        quoted ^= c == '"';
        c == ',' && !quoted
    });
    let fields = parts
        .map(|part| key_value::parse(&part.replace('"', "")))
        .collect();
    ensure!(!quoted, "unclosed quote");
    fields
}

pub fn words(text: &str) -> Result<Words> {
    shlex::split(text).context("unclosed quote")
}

/// Validates an image reference and adds `:latest` if it has no tag or digest. The name `host` gets
/// no tag, because it selects a host process instead of an image.
pub fn image(text: &str) -> Result<String> {
    let image = ImageRef::parse(text).with_context(|| format!("invalid image {text:?}"))?;
    let needs_no_tag = text == "host" || image.tag.or(image.digest).is_some();
    let tag = if needs_no_tag { "" } else { ":latest" };
    Ok(format!("{text}{tag}"))
}

/// Parses `KEY=VALUE`. A bare `KEY` takes its value from this process's environment, if set there.
pub fn env(text: &str) -> Result<String> {
    let (key, _) = key_value::parse(text)?;
    Ok(match std::env::var(&key) {
        Ok(value) if key == text => format!("{key}={value}"),
        _ => text.to_owned(),
    })
}

/// Reads one variable per line, skipping comments and bare names that are not in the environment.
pub fn env_file(path: &Path) -> Result<Vec<String>> {
    let error_context = || format!("cannot read {}", path.display());
    let text = text::read(path).with_context(error_context)?;
    let lines = text.lines().map(str::trim_start);

    let mut entries = Vec::new();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (key, _) = key_value::parse(line).with_context(error_context)?;
        ensure!(
            !key.contains(char::is_whitespace),
            "{}: variable {key:?} contains whitespace",
            error_context()
        );
        entries.push(env(line)?);
    }
    entries.retain(|entry| entry.contains('='));
    Ok(entries)
}

/// Converts a name such as `net_admin` to `CAP_NET_ADMIN`. `ALL` and `RESET` get no prefix.
pub fn capability(text: &str) -> Result<String> {
    match text.to_uppercase().trim_start_matches("CAP_") {
        "" => bail!("expected a name such as NET_ADMIN"),
        name @ ("ALL" | "RESET") => Ok(name.to_owned()),
        name => Ok(format!("CAP_{name}")),
    }
}

pub fn ip(text: &str) -> Result<String> {
    Ok(text.parse::<IpAddr>()?.to_string())
}

/// Converts `HOST:IP` or `HOST=IP` to a line of `/etc/hosts`.
pub fn host(text: &str) -> Result<String> {
    match text.split_once([':', '=']).context("expected HOST:IP")? {
        (host, "host-gateway") => Ok(format!("host-gateway {host}")),
        (host, address) => Ok(format!("{} {host}", ip(address.trim_matches(['[', ']']))?)),
    }
}

pub fn preference(text: &str) -> Result<PlacementPreference> {
    let label = text
        .strip_prefix("spread=")
        .context("expected spread=LABEL")?;
    let spread = SpreadOver {
        spread_descriptor: label.to_owned(),
    };
    Ok(PlacementPreference {
        preference: Some(placement_preference::Preference::Spread(spread)),
    })
}

pub fn generic_resource(text: &str) -> Result<GenericResource> {
    let (kind, count) = key_value::parse(text)?;
    Ok(generic::discrete(
        kind,
        count.parse().context("expected KIND=COUNT")?,
    ))
}

pub fn ulimit(text: &str) -> Result<container_spec::Ulimit> {
    let (name, limits) = key_value::parse(text)?;
    let (soft, hard) = limits.split_once(':').unwrap_or((&limits, &limits));
    let number = |text: &str| text.parse().context("expected NAME=SOFT[:HARD]");
    Ok(container_spec::Ulimit {
        name,
        soft: number(soft)?,
        hard: number(hard)?,
    })
}

pub fn mount(text: &str) -> Result<Mount> {
    ensure!(
        text.contains('='),
        "expected fields such as type=bind,source=/srv,target=/data"
    );

    let mut mount = Mount::default();
    mount.set_type(mount::Type::Volume);
    for (key, value) in fields(text)? {
        set_mount_field(&mut mount, &key.to_lowercase(), &value)
            .with_context(|| format!("invalid or unsupported field {key}={value}"))?;
    }

    ensure!(!mount.target.is_empty(), "missing target");
    for (has_options, kind) in [
        (mount.bind_options.is_some(), mount::Type::Bind),
        (mount.volume_options.is_some(), mount::Type::Volume),
        (mount.tmpfs_options.is_some(), mount::Type::Tmpfs),
    ] {
        let name = kind.as_str_name().to_lowercase();
        ensure!(
            !has_options || mount.r#type() == kind,
            "{name}-* fields need type={name}"
        );
    }
    Ok(mount)
}

/// Sets one `--mount` field. Returns `None` if the key is unknown or the value is invalid.
fn set_mount_field(mount: &mut Mount, key: &str, value: &str) -> Option<()> {
    let upper = value.to_uppercase();
    let flag = match upper.as_str() {
        "" | "1" | "TRUE" => Some(true),
        "0" | "FALSE" => Some(false),
        _ => None,
    };

    let bind = &mut mount.bind_options;
    let tmpfs = &mut mount.tmpfs_options;
    match key {
        "type" => mount.set_type(mount::Type::from_str_name(&upper)?),
        "source" | "src" => mount.source = value.to_owned(),
        "target" | "dst" | "destination" => mount.target = value.to_owned(),
        "readonly" | "ro" => mount.readonly = flag?,
        "consistency" => mount.set_consistency(mount::Consistency::from_str_name(&upper)?),
        "bind-propagation" => bind
            .get_or_insert_default()
            .set_propagation(Propagation::from_str_name(&upper)?),
        "bind-nonrecursive" => bind.get_or_insert_default().nonrecursive = flag?,
        "tmpfs-size" => tmpfs.get_or_insert_default().size_bytes = parse_bytes(value).ok()?,
        "tmpfs-mode" => tmpfs.get_or_insert_default().mode = u32::from_str_radix(value, 8).ok()?,
        _ => {
            let volume = mount.volume_options.get_or_insert_default();
            let driver = &mut volume.driver_config;
            match key {
                "volume-nocopy" => volume.nocopy = flag?,
                "volume-subpath" => volume.subpath = value.to_owned(),
                "volume-label" => volume.labels.extend([key_value::parse(value).ok()?]),
                "volume-driver" => driver.get_or_insert_default().name = value.to_owned(),
                "volume-opt" => driver
                    .get_or_insert_default()
                    .options
                    .extend([key_value::parse(value).ok()?]),
                _ => return None,
            }
        }
    }
    Some(())
}

/// Parses a `--secret` or `--config` value into the object's name and its file in the container.
pub fn file_reference(text: &str) -> Result<(String, FileTarget)> {
    let mut source = String::new();
    let mut file = FileTarget {
        name: String::new(),
        uid: "0".to_owned(),
        gid: "0".to_owned(),
        mode: 0o444,
    };

    for (key, value) in fields(text)? {
        match key.to_lowercase().as_str() {
            // The short form: only a name.
            _ if key == text && !key.contains(':') => source = key,
            "source" | "src" => source = value,
            "target" => file.name = value,
            "uid" => file.uid = value,
            "gid" => file.gid = value,
            // As in Docker, only a leading zero makes the mode octal.
            "mode" if value.starts_with('0') => {
                file.mode = u32::from_str_radix(value.trim_start_matches("0o"), 8)?
            }
            "mode" => file.mode = value.parse()?,
            _ => bail!("unknown field {key:?}: expected source, target, uid, gid or mode"),
        }
    }

    ensure!(!source.is_empty(), "missing source");
    if file.name.is_empty() {
        file.name.clone_from(&source);
    }
    Ok((source, file))
}
