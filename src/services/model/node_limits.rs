//! Bounds on the description and the task statuses that a node reports.
//!
//! Oversized reports are truncated, not rejected: a rejection ends the node's session, and its
//! agent would send the same report in every new one. Control characters are removed, except for
//! the white space in a certificate, because the Docker CLI prints these texts to terminals as they
//! are.

use prost::Message;

use super::facts::EVICTED_MESSAGE;
use crate::api::naming::is_unprintable;
use crate::api::types::generic_resource::Resource;
use crate::api::types::task_status::RuntimeStatus;
use crate::api::types::{NodeDescription, Task, TaskStatus};

/// Maximum length of a hostname, version or container ID. DNS allows 253 bytes.
pub(crate) const NAME_BYTES_MAX: usize = 255;
/// Maximum length of a task's error. Typical ones have a few hundred bytes.
pub(crate) const ERROR_BYTES_MAX: usize = 4 << 10;
const LABELS_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a node's reported list of plugins, and of its list of generic resources.
const LIST_BYTES_MAX: usize = 32 << 10;
/// Maximum size of the TLS information, and of the CSI information.
const INFO_BYTES_MAX: usize = 16 << 10;
/// Added to the size of each item of a list, so that the number of items is bounded too.
const ITEM_OVERHEAD_BYTES: usize = 16;
/// Ports that a status may list besides an IPv4 and an IPv6 binding for each port of its task.
const EXTRA_PORTS_MAX: usize = 16;

/// Reduces a description to at most 164 KiB. Returns whether it shrank. Labels and other items are
/// dropped whole, since an altered one could satisfy a constraint that the original does not.
pub(crate) fn truncate_description(description: &mut NodeDescription) -> bool {
    let bytes = description.encoded_len();
    truncate_name(&mut description.hostname);
    if let Some(platform) = &mut description.platform {
        truncate_name(&mut platform.os);
        truncate_name(&mut platform.architecture);
    }

    if let Some(engine) = &mut description.engine {
        truncate_name(&mut engine.engine_version);
        let plugins = &mut engine.plugins;
        plugins.retain(|plugin| are_printable([&plugin.r#type, &plugin.name]));
        truncate_list(plugins, LIST_BYTES_MAX);
        let mut fits = budget(LABELS_BYTES_MAX);
        let labels = &mut engine.labels;
        labels.retain(|key, value| are_printable([key, &*value]) && fits(key.len() + value.len()));
    }

    if let Some(resources) = &mut description.resources {
        resources.generic.retain(|item| match &item.resource {
            Some(Resource::NamedResourceSpec(named)) => are_printable([&named.kind, &named.value]),
            Some(Resource::DiscreteResourceSpec(discrete)) => are_printable([&discrete.kind]),
            None => false,
        });
        truncate_list(&mut resources.generic, LIST_BYTES_MAX);
    }

    // If a node's TLS information is too large, drop its root certificate first. The issuer should
    // stay, because a root CA rotation waits for every node to report the new one.
    let is_escape = |c: char| is_unprintable(c) && !c.is_ascii_whitespace();
    if let Some(tls) = &mut description.tls_info
        && (tls.encoded_len() > INFO_BYTES_MAX
            || String::from_utf8_lossy(&tls.trust_root).contains(is_escape))
    {
        tls.trust_root = Vec::new();
    }
    description
        .tls_info
        .take_if(|tls| tls.encoded_len() > INFO_BYTES_MAX);

    description.csi_info.retain(|csi| {
        let segments = csi.accessible_topology.iter().flat_map(|at| &at.segments);
        let texts = segments.flat_map(|(key, value)| [key, value]);
        are_printable(texts.chain([&csi.plugin_name, &csi.node_id]))
    });
    truncate_list(&mut description.csi_info, INFO_BYTES_MAX);

    description.encoded_len() != bytes
}

/// Reduces a status that a node reports for `task` to 6 KiB plus the task's own ports, and resets
/// the fields that only a manager may set.
pub(crate) fn truncate_status(status: &mut TaskStatus, task: &Task) {
    truncate_name(&mut status.message);
    truncate_error(&mut status.err);
    if let Some(RuntimeStatus::Container(container)) = &mut status.runtime_status {
        truncate_name(&mut container.container_id);
    }

    if let Some(reported) = &mut status.port_status {
        let count_max = 2 * task.endpoint().ports.len() + EXTRA_PORTS_MAX;
        reported.ports.truncate(count_max);
        for port in &mut reported.ports {
            port.name = String::new();
        }
        reported.ports.shrink_to_fit();
    }

    // A node must not fake an eviction, because an evicted task bypasses its restart policy.
    if status.message == EVICTED_MESSAGE {
        status.message.clear();
    }
    status.applied_by = task.status().applied_by.clone();
    status.applied_at = task.status().applied_at;
}

/// Bounds a name that a node has chosen.
pub(crate) fn truncate_name(name: &mut String) {
    truncate_text(name, NAME_BYTES_MAX);
}

/// Bounds an error that a node or a plugin has reported.
pub(crate) fn truncate_error(error: &mut String) {
    truncate_text(error, ERROR_BYTES_MAX);
}

/// Shortens `text` and replaces its control characters with spaces.
pub(super) fn truncate_text(text: &mut String, bytes_max: usize) {
    *text = text[..text.floor_char_boundary(bytes_max)].replace(is_unprintable, " ");
}

fn are_printable<'a>(texts: impl IntoIterator<Item = &'a String>) -> bool {
    texts.into_iter().all(|text| !text.contains(is_unprintable))
}

fn truncate_list(items: &mut Vec<impl Message>, bytes_max: usize) {
    let mut fits = budget(bytes_max);
    items.retain(|item| fits(item.encoded_len()));
    items.shrink_to_fit();
}

/// Returns a predicate on item sizes that accepts items until they take `bytes_left` together.
fn budget(mut bytes_left: usize) -> impl FnMut(usize) -> bool {
    move |bytes| {
        let rest = bytes_left.checked_sub(bytes + ITEM_OVERHEAD_BYTES);
        bytes_left = rest.unwrap_or(bytes_left);
        rest.is_some()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::api::generic;
    use crate::api::types::*;

    /// The documented bounds.
    pub(crate) const DESCRIPTION_BYTES_MAX: usize = 164 << 10;
    pub(crate) const STATUS_BYTES_MAX: usize = 6 << 10;

    /// Generates the number of items of a list and the length of their texts: many empty items,
    /// a few huge ones, or sizes that just fit.
    pub(crate) fn list_shapes() -> impl Strategy<Value = (usize, usize)> {
        let sizes = prop_oneof![0..4usize, 4..300usize, 300..16_000usize, Just(200_000)];
        sizes.prop_map(|bytes| (1 + 100_000 / (bytes + 20), bytes))
    }

    /// Returns a description in which every list has `count` items and every text `bytes` bytes.
    pub(crate) fn huge_description((count, bytes): (usize, usize)) -> NodeDescription {
        let text = || "x".repeat(bytes);
        let plugin = PluginDescription {
            r#type: String::new(),
            name: text(),
        };
        let csi = NodeCsiInfo {
            plugin_name: text(),
            ..Default::default()
        };
        NodeDescription {
            hostname: "h".repeat(600_000),
            platform: Some(Platform {
                architecture: text(),
                os: text(),
            }),
            resources: Some(Resources {
                nano_cpus: i64::MIN,
                memory_bytes: i64::MAX,
                generic: vec![generic::named("k", text()); count],
            }),
            engine: Some(EngineDescription {
                engine_version: text(),
                labels: (0..count).map(|key| (key.to_string(), text())).collect(),
                plugins: vec![plugin; count],
            }),
            tls_info: Some(NodeTlsInfo {
                trust_root: text().into(),
                cert_issuer_subject: text().into(),
                cert_issuer_public_key: Vec::new(),
            }),
            fips: true,
            csi_info: vec![csi; count],
        }
    }

    /// Returns a status of a running task with `count` ports and texts of `bytes` bytes.
    pub(crate) fn huge_status((count, bytes): (usize, usize)) -> TaskStatus {
        let text = || "x".repeat(bytes);
        let port = PortConfig {
            name: text(),
            protocol: -1,
            target_port: u32::MAX,
            published_port: u32::MAX,
            publish_mode: -1,
        };
        TaskStatus {
            state: TaskState::Running as i32,
            message: text(),
            err: text(),
            runtime_status: Some(RuntimeStatus::Container(ContainerStatus {
                container_id: text(),
                ..Default::default()
            })),
            port_status: Some(PortStatus {
                ports: vec![port; count],
            }),
            applied_by: text(),
            ..Default::default()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn any_report_is_bounded(shape in list_shapes()) {
            let mut description = huge_description(shape);
            prop_assert!(truncate_description(&mut description));
            prop_assert!(description.encoded_len() <= DESCRIPTION_BYTES_MAX);
            prop_assert!(!truncate_description(&mut description));
            let mut status = huge_status(shape);
            truncate_status(&mut status, &Task::default());
            prop_assert!(status.encoded_len() <= STATUS_BYTES_MAX);
        }
    }

    /// The fields have the forms that Engines report, in far larger numbers.
    #[test]
    fn large_engine_is_not_truncated() {
        let plugin = |number| PluginDescription {
            r#type: "Volume".into(),
            name: format!("registry.example.test/storage/driver-{number}:latest"),
        };
        let label = |number| (format!("com.example.inventory.{number}"), "v".repeat(80));
        let gpu = |number| generic::named("NVIDIA-GPU", format!("GPU-{number:036}"));
        let mut description = NodeDescription {
            hostname: "h".repeat(253),
            engine: Some(EngineDescription {
                engine_version: "20.10.24+dfsg1".into(),
                labels: (0..500).map(label).collect(),
                plugins: (0..300).map(plugin).collect(),
            }),
            resources: Some(Resources {
                generic: (0..256).map(gpu).collect(),
                ..Default::default()
            }),
            tls_info: Some(NodeTlsInfo {
                trust_root: vec![b'r'; 8000],
                cert_issuer_subject: vec![b's'; 200],
                cert_issuer_public_key: vec![b'k'; 1100],
            }),
            ..Default::default()
        };
        assert!(!truncate_description(&mut description));

        // A range of 1,000 ports in host mode, each bound for IPv4 and IPv6.
        let mut task = Task::default();
        task.endpoint.get_or_insert_default().ports = vec![PortConfig::default(); 1000];
        let mut status = TaskStatus {
            err: format!("iptables failed: {}", "reason ".repeat(500)),
            ..huge_status((2000, 0))
        };
        let reported = status.clone();
        truncate_status(&mut status, &task);
        assert_eq!(status, reported);
    }

    #[test]
    fn oversized_item_displaces_nothing_else() {
        let mut description = huge_description((1, 200_000));
        let labels = &mut description.engine.as_mut().unwrap().labels;
        labels.insert("zone".into(), "a".into());
        description.tls_info.as_mut().unwrap().cert_issuer_subject = b"issuer".into();
        truncate_description(&mut description);
        assert_eq!(Vec::from_iter(description.engine().labels.keys()), ["zone"]);
        assert_eq!(description.tls_info().cert_issuer_subject, b"issuer");
    }

    #[test]
    fn reports_cannot_forge_output_or_evictions() {
        let mut description = NodeDescription {
            hostname: "a\x1b[2J\nb".into(),
            ..Default::default()
        };
        truncate_description(&mut description);
        assert_eq!(description.hostname, "a [2J b");
        let mut status = TaskStatus {
            message: EVICTED_MESSAGE.replace(' ', "\0"),
            err: "a\r\x1b[2J\nb".into(),
            ..Default::default()
        };
        truncate_status(&mut status, &Task::default());
        assert_eq!((&*status.message, &*status.err), ("", "a  [2J b"));
    }

    /// Each text in turn gets a control character, which `Debug` shows as an escape.
    #[test]
    fn no_text_of_a_description_keeps_control_characters() {
        let mut description = huge_description((1, 1));
        description.hostname = "x".into();
        let marker = || "xxx".to_owned();
        let engine = description.engine.as_mut().unwrap();
        engine.labels.insert(marker(), marker());
        engine.plugins[0].r#type = marker();
        let generic = &mut description.resources.as_mut().unwrap().generic;
        generic.extend([
            generic::named(marker(), "v"),
            generic::discrete(marker(), 1),
        ]);
        description.csi_info[0].node_id = marker();
        description.csi_info[0].accessible_topology = Some(Topology {
            segments: [(marker(), marker())].into(),
        });
        description.tls_info = None;
        let encoded = description.encode_to_vec();
        let positions = (0..encoded.len()).filter(|at| encoded[*at] == b'x');
        let mut checked = 0;
        for position in positions {
            let mut encoded = encoded.clone();
            encoded[position] = 0x1b;
            // The byte may have been a length instead of text.
            let Ok(mut hostile) = NodeDescription::decode(&encoded[..]) else {
                continue;
            };
            checked += usize::from(format!("{hostile:?}").contains("\\u{1b}"));
            truncate_description(&mut hostile);
            assert!(!format!("{hostile:?}").contains("\\u{1b}"), "{hostile:?}");
        }
        assert!(checked >= 30, "{checked}");

        for (root, is_kept) in [("a\r\nb", true), ("\u{9b}", false), ("\u{202e}", false)] {
            description.tls_info.get_or_insert_default().trust_root = root.into();
            truncate_description(&mut description);
            assert_eq!(description.tls_info().trust_root.is_empty(), !is_kept);
        }
    }
}
