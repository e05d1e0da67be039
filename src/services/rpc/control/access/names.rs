//! The cluster-wide names that a service occupies: DNS names, volume names and published ports.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::settings::VOLUME_DRIVERS;
use crate::api::admin::VolumesWithOptions;
use crate::api::naming::{STACK_LABEL, lower};
use crate::api::template::{Context, Expander, plain};
use crate::api::types::*;
use crate::api::{ids, network};
use crate::storage::{Change, StoreError, Tx};

/// A set of names that all stacks share.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Namespace {
    /// The prefixes `STACK_`, in lower case.
    Stacks,
    Volumes,
    VolumesWithOptions,
    /// The DNS names, in lower case, on the network with this ID.
    Dns(String),
    /// The published ports of this protocol.
    Ports(i32),
}

/// The names to which a template can expand.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pattern {
    Exact(String),
    Prefix(String),
}

impl Pattern {
    /// Parses a name in which `*` stands for any text.
    pub(super) fn parse(text: &str) -> Pattern {
        match text.split_once('*') {
            Some((start, _)) => Pattern::Prefix(start.to_owned()),
            None => Pattern::Exact(text.to_owned()),
        }
    }

    /// Returns the pattern of a template in `spec`. A template with more than plain fields is not
    /// expanded. Its leading text is used as the prefix or, if there is none, its stack's prefix.
    pub(super) fn of(template: &str, spec: &ServiceSpec) -> Pattern {
        let Some((start, _)) = template.split_once("{{") else {
            return Pattern::Exact(template.to_owned());
        };
        if plain::is_plain(template)
            && let Ok(Some(name)) = Expander::new(&any_task(spec)).expand(template)
        {
            return Pattern::parse(&name);
        }
        match (start.trim_end(), stack_of(spec.annotations())) {
            ("", Some(stack)) => Pattern::Prefix(format!("{stack}_")),
            (start, _) => Pattern::Prefix(start.to_owned()),
        }
    }

    pub(super) fn start(&self) -> &str {
        let (Pattern::Exact(start) | Pattern::Prefix(start)) = self;
        start
    }

    pub(super) fn to_lowercase(&self) -> Pattern {
        match self {
            Pattern::Exact(name) => Pattern::Exact(lower(name)),
            Pattern::Prefix(start) => Pattern::Prefix(lower(start)),
        }
    }
}

impl std::fmt::Display for Pattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Pattern::Exact(name) => write!(f, "{name}"),
            Pattern::Prefix(start) => write!(f, "{start}*"),
        }
    }
}

/// Returns a context with `*` for all that a spec does not determine.
fn any_task(spec: &ServiceSpec) -> Context {
    let Annotations { name, labels, .. } = spec.annotations();
    let any = || "*".to_owned();
    Context {
        service_id: any(),
        service_name: name.clone(),
        service_labels: labels.clone(),
        node_id: any(),
        node_hostname: any(),
        node_os: any(),
        node_architecture: any(),
        task_id: any(),
        task_name: format!("{name}.*"),
        task_slot: any(),
    }
}

pub(super) fn stack_of(object: &Annotations) -> Option<&String> {
    object.labels.get(STACK_LABEL)
}

/// Yields the current spec of a service, and the one that a rollback would restore.
pub(super) fn specs(service: &Service) -> impl Iterator<Item = &ServiceSpec> {
    service.spec.iter().chain(&service.previous_spec)
}

/// Yields the mounts of named volumes.
pub(super) fn volumes(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    let mounts = spec.task().container().mounts.iter();
    mounts.filter(|mount| mount.r#type() == mount::Type::Volume && !mount.source.is_empty())
}

fn volumes_with_options(spec: &ServiceSpec) -> impl Iterator<Item = Pattern> {
    let has_options = |mount: &&Mount| {
        VOLUME_DRIVERS
            .check(mount.volume_options().driver_config())
            .is_err()
    };
    volumes(spec)
        .filter(has_options)
        .map(move |mount| Pattern::of(&mount.source, spec))
}

/// Yields a network's ID with each name that an Engine resolves to the service on that network.
pub(super) fn dns_names(spec: &ServiceSpec) -> impl Iterator<Item = (&String, &String)> {
    let everywhere = [&spec.annotations().name, &spec.task().container().hostname];
    network::attachments(spec).flat_map(move |attachment| {
        let names = attachment.aliases.iter().chain(everywhere);
        names
            .filter(|name| !name.is_empty())
            .map(move |name| (&attachment.target, name))
    })
}

/// Returns the pattern of one of the [`dns_names`]. Only the hostname is a template.
pub(super) fn dns_pattern(name: &str, spec: &ServiceSpec) -> Pattern {
    if name == spec.task().container().hostname {
        Pattern::of(name, spec).to_lowercase()
    } else {
        Pattern::Exact(lower(name))
    }
}

/// Returns all names that a service occupies, or would occupy after a rollback.
pub(super) fn taken_by(service: &Service) -> Vec<(Namespace, Pattern)> {
    let mut taken = Vec::new();
    if let Some(stack) = stack_of(service.spec().annotations()) {
        taken.push((Namespace::Stacks, Pattern::Prefix(lower(stack) + "_")));
    }

    for spec in specs(service) {
        for mount in volumes(spec) {
            taken.push((Namespace::Volumes, Pattern::of(&mount.source, spec)));
        }
        for name in volumes_with_options(spec) {
            taken.push((Namespace::VolumesWithOptions, name));
        }
        for (network_id, name) in dns_names(spec) {
            taken.push((Namespace::Dns(network_id.clone()), dns_pattern(name, spec)));
        }
        for port in &spec.endpoint().ports {
            let number = Pattern::Exact(port.published_port.to_string());
            taken.push((Namespace::Ports(port.protocol), number));
        }
    }
    taken
}

/// Records the names of the volumes that the changed services mount with driver options, which a
/// node may apply to any later mount. The specs from before each change count too, because an
/// earlier version or a Docker Engine may have stored them without a record. The records are never
/// deleted.
pub(crate) fn record_volumes_with_options(
    tx: &mut Tx,
    changes: &[Arc<Change>],
) -> Result<(), StoreError> {
    for change in changes {
        let versions = change
            .get::<Service>()
            .into_iter()
            .chain(change.old::<Service>());
        for spec in versions.flat_map(|service| specs(service)) {
            let names: BTreeSet<Pattern> = volumes_with_options(spec).collect();
            if !names.is_empty() {
                record_once(tx, names.iter().map(Pattern::to_string).collect())?;
            }
        }
    }
    Ok(())
}

fn record_once(tx: &mut Tx, names: Vec<String>) -> Result<(), StoreError> {
    match tx.create_record(&VolumesWithOptions { names }, &ids::new_id()) {
        Err(StoreError::NameConflict) => Ok(()),
        result => result,
    }
}
