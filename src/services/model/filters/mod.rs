//! Task requirements and the node filters that check them.
//!
//! Filters are pure and run in a fixed order. A rejection is attributed to the first one that
//! fails, so the order determines which reason a pending task's status gives. A *static* filter
//! depends only on the node object, not on the tasks that the node runs. The others also
//! read the usage in [`nodes`]. The scheduler and the orchestrators share all of them.

pub(crate) mod nodes;
mod order;
pub mod rejection;
pub(crate) mod survey;
#[cfg(test)]
mod tests;
pub mod text;

use std::fmt;
use std::sync::Arc;

use strum::VariantArray as _;
use strum_macros::{IntoStaticStr, VariantArray};

use self::nodes::{HostPort, NodeIndex, NodeInfo, Nodes, TaskUsage, host_ports};
use crate::api::constraint::label_after_prefix;
use crate::api::constraint::{Constraint, matches_all, parse_all};
use crate::api::generic;
use crate::api::naming::is_host_image;
use crate::api::task::is_ready;
use crate::api::types::generic_resource::Resource;
use crate::api::types::mount::Type as MountType;
use crate::api::types::node_spec::Availability;
use crate::api::types::placement_preference::Preference;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{GenericResource, Node, Placement, Platform, Task, TaskSpec, node_status};
use crate::services::model::csi::claims::{self, Claim};
use crate::services::model::facts::TaskFacts;

/// Maximum number of spread preferences that are applied. A spec may list any number, and each
/// costs memory per node.
const SPREAD_LEVELS_MAX: usize = 16;

/// The plugin type through which a node advertises its *executor*, which runs its tasks: as
/// containers on a Docker Engine, or as host processes on a `swarmd` node.
const EXECUTOR_PLUGIN: &str = "Executor";

const PROCESS_EXECUTOR: &str = "process";

/// The node filters, in evaluation order. API responses name a filter by its `&str` conversion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum Filter {
    Volume,
    Ready,
    Executor,
    Resource,
    Plugin,
    Constraint,
    Platform,
    #[strum(serialize = "host port")]
    HostPort,
    #[strum(serialize = "max replicas")]
    MaxReplicas,
    #[strum(serialize = "cluster volume")]
    ClusterVolume,
}

impl Filter {
    /// Returns the words that identify the filter in a task's error. Clients depend on them.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Filter::Volume => "waiting for volume",
            Filter::Ready => "not available for new tasks",
            Filter::Executor => "needs another executor",
            Filter::Resource => "insufficient resources",
            Filter::Plugin => "missing plugin",
            Filter::Constraint => "scheduling constraints not satisfied",
            Filter::Platform => "unsupported platform",
            Filter::HostPort => "host-mode port already in use",
            Filter::MaxReplicas => "max replicas per node limit exceed",
            Filter::ClusterVolume => "cannot fulfill requested CSI volume mounts",
        }
    }

    /// Returns the message which says that this scheduling filter has rejected `count` nodes.
    pub(crate) fn describe(self, count: u32) -> String {
        let text = self.text();
        let nodes = if count == 1 { "node" } else { "nodes" };
        match self {
            Filter::Ready => format!("{count} {nodes} {text}"),
            Filter::MaxReplicas => text.to_owned(),
            _ => format!("{text} on {count} {nodes}"),
        }
    }
}

/// The number of nodes that each filter rejected. `Display` lists them by descending count, with
/// ties in filter order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct FilterCounts([u32; Filter::VARIANTS.len()]);

impl FilterCounts {
    pub(crate) fn add(&mut self, filter: Filter) {
        self.0[filter as usize] += 1;
    }

    pub(crate) fn remove(&mut self, filter: Filter) {
        self.0[filter as usize] = self.0[filter as usize].saturating_sub(1);
    }
}

impl fmt::Display for FilterCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut counts: Vec<_> = Filter::VARIANTS.iter().zip(self.0).collect();
        counts.retain(|(_, count)| *count > 0);
        counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        let texts: Vec<String> = counts
            .iter()
            .map(|(filter, count)| filter.describe(*count))
            .collect();
        f.write_str(&texts.join("; "))
    }
}

/// A plugin that a task needs: type and name.
type Plugin = (&'static str, String);

/// The task properties that filtering and ranking use. Tasks of one service version with equal
/// requirements are interchangeable.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Requirements {
    pub nano_cpus: i64,
    pub memory_bytes: i64,
    pub generic: Vec<GenericResource>,
    pub host_ports: Vec<HostPort>,
    /// Labels to spread over, outermost first.
    pub spread: Vec<SpreadLabel>,
    /// The IDs of the nodes to try first, whatever the spread.
    pub preferred_nodes: Vec<String>,
    /// The name of a local volume, and the ID of the only node that it allows (`None` for no node).
    /// This is set only to explain a placement. The scheduler itself tries no other node anyway.
    pub volume: Option<(String, Option<String>)>,
    /// The mounts of cluster volumes.
    pub claims: Vec<Claim>,
    /// Whether the task needs the process executor.
    is_process: bool,
    /// Whether the task attaches a standalone container, which a drain or pause does not concern.
    is_attachment: bool,
    /// Whether the task was created to replace a running one.
    is_successor: bool,
    plugins: Vec<Plugin>,
    constraints: Vec<Constraint>,
    /// The acceptable platforms, with architecture aliases resolved. Empty means any.
    platforms: Vec<Platform>,
    /// The limit on the service's tasks per node, or 0 for none.
    max_replicas: u64,
}

/// The label of a spread preference. Tasks are spread evenly over its values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SpreadLabel {
    Node(String),
    Engine(String),
}

impl Requirements {
    /// Extracts a task's requirements.
    pub fn of(task: &Task) -> Requirements {
        let mut requirements = Requirements::of_spec(task.spec());
        requirements.host_ports = host_ports(task);
        requirements.claims = claims::of_task(task);
        requirements.is_successor = TaskFacts::succession(task).is_some();
        if let Some(ids) = TaskFacts::preferred_nodes(task) {
            requirements.preferred_nodes = ids.split(' ').map(str::to_owned).collect();
        }
        for attachment in &task.networks {
            let driver = &attachment.network().driver_state().name;
            if !driver.is_empty() {
                requirements.plugins.push(("Network", driver.clone()));
            }
        }
        requirements
    }

    /// Extracts the requirements that are known before a task's ports and networks are allocated.
    /// Constraints are validated on service creation; if one is invalid anyway, all are ignored.
    pub(crate) fn of_spec(spec: &TaskSpec) -> Requirements {
        let placement = spec.placement();
        let reserved = spec.resources().reservations();
        Requirements {
            nano_cpus: reserved.nano_cpus,
            memory_bytes: reserved.memory_bytes,
            generic: sum_by_kind(&reserved.generic),
            host_ports: Vec::new(),
            spread: spread_labels(placement),
            preferred_nodes: Vec::new(),
            volume: None,
            claims: claims::claims(spec),
            is_process: is_host_image(&spec.container().image),
            is_attachment: matches!(spec.runtime, Some(Runtime::Attachment(_))),
            is_successor: false,
            plugins: required_plugins(spec),
            constraints: parse_all(&placement.constraints).unwrap_or_default(),
            platforms: placement.platforms.iter().map(normalized).collect(),
            max_replicas: placement.max_replicas,
        }
    }

    /// Returns the resources that a task with these requirements will hold on its node.
    pub fn usage(&self, service: &Arc<str>) -> TaskUsage {
        TaskUsage {
            service: Arc::clone(service),
            nano_cpus: self.nano_cpus,
            memory_bytes: self.memory_bytes,
            host_ports: self.host_ports.as_slice().into(),
            active: true,
        }
    }

    /// Returns a node's [`NodeInfo`] and the first filter that rejects the node, if any does.
    /// Returns `None` if the node was removed or has not been seen yet.
    pub(crate) fn run_filters<'a>(
        &self,
        nodes: &'a Nodes,
        index: NodeIndex,
        service: &str,
    ) -> Option<(&'a NodeInfo, Option<Filter>)> {
        let (node, info) = nodes.node_and_info(index)?;
        #[cfg(test)]
        nodes.evaluations.set(nodes.evaluations.get() + 1);

        let service_tasks = nodes.service_tasks(service, index);
        if let Some(filter) = self.rejected_by(node, info, service_tasks) {
            return Some((info, Some(filter)));
        }
        if !self.claims.is_empty() && nodes.reservations.choose(&self.claims, node).is_err() {
            return Some((info, Some(Filter::ClusterVolume)));
        }
        Some((info, None))
    }

    /// Returns the first filter that rejects the node, apart from [`Filter::ClusterVolume`].
    /// `service_tasks` is the number of the service's active tasks on that node.
    pub(crate) fn rejected_by(
        &self,
        node: &Node,
        info: &NodeInfo,
        service_tasks: u32,
    ) -> Option<Filter> {
        // Run the static filters first for a replacement. It may lack only the resources of the
        // task that it replaces, and reporting those would hide the real cause, such as a mistyped
        // constraint.
        if self.is_successor
            && let Some(filter) = self.static_rejection(node)
        {
            return Some(filter);
        }

        first_failing_filter(|filter| match filter {
            Filter::Resource => self.has_resources(info),
            Filter::HostPort => !self.host_ports.iter().any(|port| info.uses_port(*port)),
            Filter::MaxReplicas => {
                self.max_replicas == 0 || u64::from(service_tasks) < self.max_replicas
            }
            other => self.passes_static(other, node),
        })
    }

    /// Returns false if the node would refuse the task even after all its other tasks have stopped.
    pub(crate) fn may_fit_on(&self, node: &Node) -> bool {
        let capacity = node.description().resources();
        self.static_rejection(node).is_none()
            && self.nano_cpus <= capacity.nano_cpus
            && self.memory_bytes <= capacity.memory_bytes
            && self.generic.iter().all(|reservation| {
                generic::has_enough(&capacity.generic, reservation).unwrap_or(false)
            })
    }

    /// Returns true if whether the task fits on a node depends on the other tasks there.
    pub(crate) fn depends_on_usage(&self) -> bool {
        (self.nano_cpus, self.memory_bytes, self.max_replicas) != (0, 0, 0)
            || !(self.generic.is_empty() && self.host_ports.is_empty() && self.claims.is_empty())
    }

    /// Returns the first filter that rejects the node regardless of the tasks running there.
    pub(crate) fn static_rejection(&self, node: &Node) -> Option<Filter> {
        first_failing_filter(|filter| self.passes_static(filter, node))
    }

    /// Returns whether the node passes `filter`. Filters that depend on the node's other tasks,
    /// such as the one for free resources, always pass here.
    pub(crate) fn passes_static(&self, filter: Filter, node: &Node) -> bool {
        match filter {
            Filter::Volume => self
                .volume
                .as_ref()
                .is_none_or(|(_, id)| id.as_ref() == Some(&node.id)),
            Filter::Ready => is_ready(node) && (is_active(node) || self.is_attachment),
            Filter::Executor => has_executor(node, self.is_process),
            Filter::Plugin => self.plugins.iter().all(|plugin| has_plugin(node, plugin)),
            Filter::Constraint => matches_all(&self.constraints, node),
            Filter::Platform => self.platforms.is_empty() || self.has_platform(node),
            Filter::Resource | Filter::HostPort | Filter::MaxReplicas | Filter::ClusterVolume => {
                true
            }
        }
    }

    fn has_resources(&self, info: &NodeInfo) -> bool {
        if self.nano_cpus == 0 && self.memory_bytes == 0 && self.generic.is_empty() {
            return true;
        }
        i128::from(self.nano_cpus) <= info.nano_cpus_left()
            && i128::from(self.memory_bytes) <= info.memory_bytes_left()
            && self.generic.iter().all(|reservation| {
                generic::has_enough(info.generic_left(), reservation).unwrap_or(false)
            })
    }

    fn has_platform(&self, node: &Node) -> bool {
        let Some(actual) = node.description().platform.as_ref() else {
            return false;
        };
        let actual = normalized(actual);
        let fits = |required: &str, actual: &str| required.is_empty() || required == actual;
        self.platforms.iter().any(|required| {
            fits(&required.architecture, &actual.architecture) && fits(&required.os, &actual.os)
        })
    }
}

impl SpreadLabel {
    /// Returns the label's value on a node, or the empty string if it is missing.
    pub fn value<'a>(&self, node: &'a Node) -> &'a str {
        match self {
            SpreadLabel::Node(key) => node.spec().annotations().labels.get(key),
            SpreadLabel::Engine(key) => node.description().engine().labels.get(key),
        }
        .map_or("", String::as_str)
    }
}

fn first_failing_filter(passes: impl Fn(Filter) -> bool) -> Option<Filter> {
    Filter::VARIANTS
        .iter()
        .copied()
        .find(|filter| !passes(*filter))
}

fn is_active(node: &Node) -> bool {
    node.spec().availability == Availability::Active as i32
}

/// Returns whether the node can run a host process (if `is_process`) or else a container. A node
/// that advertises the executor `process` runs only processes, one that advertises `none` runs
/// nothing, and one that advertises no executor runs only containers.
fn has_executor(node: &Node, is_process: bool) -> bool {
    // The executor of a node that has not described itself is unknown.
    if node.description.is_none() {
        return false;
    }

    let engine = node.description().engine.as_ref();
    let advertised = engine.and_then(|engine| {
        let mut plugins = engine.plugins.iter();
        plugins.find(|plugin| plugin.r#type == EXECUTOR_PLUGIN)
    });
    match advertised {
        Some(plugin) => is_process && plugin.name == PROCESS_EXECUTOR,
        None => !is_process,
    }
}

/// Sums generic resource reservations of the same kind, so that each can be checked independently.
fn sum_by_kind(reservations: &[GenericResource]) -> Vec<GenericResource> {
    let mut sums: Vec<GenericResource> = Vec::new();
    for entry in reservations {
        let same = sums
            .iter_mut()
            .find(|sum| generic::kind(sum) == generic::kind(entry));
        match (same.and_then(|sum| sum.resource.as_mut()), &entry.resource) {
            (
                Some(Resource::DiscreteResourceSpec(sum)),
                Some(Resource::DiscreteResourceSpec(more)),
            ) => sum.value = sum.value.saturating_add(more.value),
            _ => sums.push(entry.clone()),
        }
    }
    sums
}

/// Returns the first `SPREAD_LEVELS_MAX` distinct labels, skipping unsupported preferences.
fn spread_labels(placement: &Placement) -> Vec<SpreadLabel> {
    let mut labels = Vec::new();
    for preference in &placement.preferences {
        let Some(Preference::Spread(over)) = &preference.preference else {
            continue;
        };
        let text = over.spread_descriptor.as_str();
        let key = |prefix| label_after_prefix(text, prefix).map(str::to_owned);
        let node_label = key("node.labels.").map(SpreadLabel::Node);
        if let Some(label) = node_label.or(key("engine.labels.").map(SpreadLabel::Engine))
            && labels.len() < SPREAD_LEVELS_MAX
            && !labels.contains(&label)
        {
            labels.push(label);
        }
    }
    labels
}

fn required_plugins(spec: &TaskSpec) -> Vec<Plugin> {
    let mut needed: Vec<Plugin> = Vec::new();
    for mount in &spec.container().mounts {
        let driver = &mount.volume_options().driver_config().name;
        if mount.r#type == MountType::Volume as i32 && !matches!(driver.as_str(), "" | "local") {
            needed.push(("Volume", driver.clone()));
        }
    }

    let driver = &spec.log_driver().name;
    if !matches!(driver.as_str(), "" | "none") {
        needed.push(("Log", driver.clone()));
    }
    needed
}

/// Returns whether a node has a plugin. A node without an engine description passes, as does one
/// that lists no log plugins when a log driver is needed.
fn has_plugin(node: &Node, (kind, name): &Plugin) -> bool {
    let Some(engine) = node.description().engine.as_ref() else {
        return true;
    };

    let plugins = engine.plugins.iter();
    let mut plugins_of_kind = plugins.filter(|plugin| plugin.r#type == *kind).peekable();
    if *kind == "Log" && plugins_of_kind.peek().is_none() {
        return true;
    }
    plugins_of_kind.any(|plugin| {
        plugin.name == *name || plugin.name.strip_suffix(":latest") == Some(name.as_str())
    })
}

/// Translates the architectures that nodes report, which are those of `uname`, to those of images.
fn normalized(platform: &Platform) -> Platform {
    let architecture = match platform.architecture.as_str() {
        "x86_64" => "amd64",
        "i386" | "i486" | "i586" | "i686" => "386",
        "aarch64" => "arm64",
        "armv5tel" | "armv5tejl" | "armv6l" | "armv7l" | "armv8l" => "arm",
        "loongarch64" => "loong64",
        other => other,
    };
    Platform {
        architecture: architecture.to_owned(),
        os: platform.os.clone(),
    }
}
