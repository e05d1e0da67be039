//! Repeatable flags: `--X` on `create`, `--X-add` and `--X-rm` on `update`.

use std::collections::BTreeMap;
use std::slice;

use clap::{Arg, Args};

use super::network::{self, Ports};
use super::parse::{self, edit};
use crate::context::Context;
use crate::key_value;
use crate::resolve;
use swarm_manager::api::generic;
use swarm_manager::api::types::*;

const ADDITIONS_HEADING: &str = "Entries to add (repeatable)";

/// Renames a flag of [`Additions`] from `--X` to `--X-add`.
pub fn add_suffix(arg: Arg) -> Arg {
    match arg.get_long() {
        Some(long) if arg.get_help_heading() == Some(ADDITIONS_HEADING) => {
            // Leaked because clap takes only `&'static str` names.
            let long: &str = format!("{long}-add").leak();
            arg.long(long).short(None)
        }
        _ => arg,
    }
}

#[derive(Args)]
#[command(next_help_heading = ADDITIONS_HEADING)]
pub struct Additions {
    /// Environment variable; a name alone takes its value from this shell
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse::env)]
    env: Vec<String>,
    /// Label of the service
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = key_value::parse)]
    label: Vec<(String, String)>,
    /// Label of the containers
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value::parse)]
    container_label: Vec<(String, String)>,
    /// [PUBLISHED:]TARGET[/PROTOCOL], or target=80[,published=8080][,protocol=udp][,mode=host]
    #[arg(short, long, value_name = "PORT", value_parser = network::parse_ports)]
    publish: Vec<Ports>,
    /// NAME, or name=NAME[,alias=ALIAS][,driver-opt=KEY=VALUE]
    #[arg(long, value_parser = network::parse_attachment)]
    network: Vec<NetworkAttachmentConfig>,
    /// [type=volume|bind|tmpfs,][source=SOURCE,]target=PATH[,readonly]
    #[arg(long, value_parser = parse::mount)]
    mount: Vec<Mount>,
    /// NAME, or source=NAME[,target=FILE][,uid=0][,gid=0][,mode=0444]
    #[arg(long, value_parser = parse::file_reference)]
    secret: Vec<(String, FileTarget)>,
    /// NAME, or source=NAME[,target=FILE][,uid=0][,gid=0][,mode=0444]
    #[arg(long, value_parser = parse::file_reference)]
    config: Vec<(String, FileTarget)>,
    /// Placement constraint, such as node.labels.zone==a
    #[arg(long)]
    constraint: Vec<String>,
    /// Placement preference, such as spread=node.labels.zone
    #[arg(long, value_parser = parse::preference)]
    placement_pref: Vec<PlacementPreference>,
    /// Node resource to reserve, such as gpu=1
    #[arg(long, value_parser = parse::generic_resource)]
    generic_resource: Vec<GenericResource>,
    /// DNS server
    #[arg(long, value_name = "IP", value_parser = parse::ip)]
    dns: Vec<String>,
    /// DNS search domain
    #[arg(long)]
    dns_search: Vec<String>,
    /// DNS resolver option
    #[arg(long)]
    dns_option: Vec<String>,
    /// Entry of /etc/hosts
    #[arg(long, value_name = "HOST:IP", value_parser = parse::host)]
    host: Vec<String>,
    /// Supplementary group of the user
    #[arg(long)]
    group: Vec<String>,
    /// Kernel parameter
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value::parse)]
    sysctl: Vec<(String, String)>,
    /// Process limit, NAME=SOFT[:HARD]
    #[arg(long, value_parser = parse::ulimit)]
    ulimit: Vec<container_spec::Ulimit>,
}

#[derive(Args, Default)]
#[command(next_help_heading = "Entries to remove (repeatable)")]
pub struct Removals {
    #[arg(long, value_name = "KEY")]
    env_rm: Vec<String>,
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    #[arg(long, value_name = "KEY")]
    container_label_rm: Vec<String>,
    #[arg(long, value_name = "TARGET PORT", value_parser = network::parse_ports)]
    publish_rm: Vec<Ports>,
    #[arg(long, value_name = "NAME")]
    network_rm: Vec<String>,
    #[arg(long, value_name = "TARGET PATH")]
    mount_rm: Vec<String>,
    #[arg(long, value_name = "NAME")]
    secret_rm: Vec<String>,
    #[arg(long, value_name = "NAME")]
    config_rm: Vec<String>,
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_rm: Vec<String>,
    #[arg(long, value_name = "PREFERENCE", value_parser = parse::preference)]
    placement_pref_rm: Vec<PlacementPreference>,
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
    #[arg(long, value_name = "IP")]
    dns_rm: Vec<String>,
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
    #[arg(long, value_name = "HOST[:IP]")]
    host_rm: Vec<String>,
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,
    #[arg(long, value_name = "KEY")]
    sysctl_rm: Vec<String>,
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,
}

impl Additions {
    /// Edits the lists outside the container spec.
    pub async fn apply_to_service(
        &self,
        context: &mut Context,
        removals: &Removals,
        spec: &mut ServiceSpec,
    ) -> anyhow::Result<()> {
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        merge_map(labels, &self.label, &removals.label_rm);

        // A removal ignores the published port, whereas an addition replaces only an entry that
        // has the same one.
        edit(&mut spec.endpoint, |endpoint| {
            let target = |port: &PortConfig| (port.target_port, port.protocol, port.publish_mode);
            let removed_ports: Vec<_> = removals.publish_rm.iter().flatten().map(target).collect();
            endpoint
                .ports
                .retain(|port| !removed_ports.contains(&target(port)));
            merge(&mut endpoint.ports, &self.publish.concat(), &[], |port| {
                (port.published_port, target(port))
            });
        });

        let task = spec.task.get_or_insert_default();
        edit(&mut task.placement, |placement| {
            let without_spaces = |text: &String| text.replace(' ', "");
            let removed: Vec<_> = removals.constraint_rm.iter().map(without_spaces).collect();
            merge(
                &mut placement.constraints,
                &self.constraint,
                &removed,
                without_spaces,
            );
            merge_set(
                &mut placement.preferences,
                &self.placement_pref,
                &removals.placement_pref_rm,
            );
        });

        edit(&mut task.resources, |resources| {
            edit(&mut resources.reservations, |reserved| {
                let add = &self.generic_resource;
                let remove = &removals.generic_resource_rm;
                merge(&mut reserved.generic, add, remove, |entry| {
                    generic::kind(entry).to_owned()
                });
            });
        });

        // The flags name networks, but the spec refers to them by ID.
        let mut added = self.network.clone();
        let mut removed = removals.network_rm.clone();
        let added_names = added.iter_mut().map(|config| &mut config.target);
        for name in added_names.chain(&mut removed) {
            *name = resolve::network(context, name).await?.id;
        }

        // Old clients use the deprecated `spec.networks`, which is ignored once `task.networks` has
        // entries. Move them over before editing, so that none are lost.
        if task.networks.is_empty() && !(added.is_empty() && removed.is_empty()) {
            task.networks = std::mem::take(&mut spec.networks);
        }
        merge(&mut task.networks, &added, &removed, |config| {
            config.target.clone()
        });
        Ok(())
    }

    /// Edits the lists of the container spec, except for secrets and configs.
    pub fn apply_to_container(&self, removals: &Removals, spec: &mut ContainerSpec) {
        merge_env(&mut spec.env, &self.env, &removals.env_rm);
        merge_map(
            &mut spec.labels,
            &self.container_label,
            &removals.container_label_rm,
        );
        merge_map(&mut spec.sysctls, &self.sysctl, &removals.sysctl_rm);
        merge(&mut spec.mounts, &self.mount, &removals.mount_rm, |mount| {
            mount.target.clone()
        });
        merge(
            &mut spec.ulimits,
            &self.ulimit,
            &removals.ulimit_rm,
            |limit| limit.name.clone(),
        );
        merge_set(&mut spec.groups, &self.group, &removals.group_rm);

        // Hosts are stored as `IP HOST`, but removed as `HOST` or `HOST:IP`.
        spec.hosts.retain(|entry| {
            let (ip, host) = entry.split_once(' ').unwrap_or_default();
            !removals
                .host_rm
                .iter()
                .any(|removed| removed == host || *removed == format!("{host}:{ip}"))
        });
        merge_set(&mut spec.hosts, &self.host, &[]);

        edit(&mut spec.dns_config, |dns| {
            merge_set(&mut dns.nameservers, &self.dns, &removals.dns_rm);
            merge_set(&mut dns.search, &self.dns_search, &removals.dns_search_rm);
            merge_set(&mut dns.options, &self.dns_option, &removals.dns_option_rm);
        });
    }

    /// Edits the secrets and configs. An addition replaces the reference with the same target path.
    pub async fn apply_secrets_and_configs(
        &self,
        context: &mut Context,
        removals: &Removals,
        spec: &mut ContainerSpec,
    ) -> anyhow::Result<()> {
        // A reference needs both the name and the ID, so look up each addition.
        let mut secrets = Vec::new();
        for (name, file) in &self.secret {
            let secret = resolve::secret(context, name).await?;
            secrets.push(SecretReference {
                secret_name: secret.spec().annotations().name.clone(),
                secret_id: secret.id,
                target: Some(secret_reference::Target::File(file.clone())),
            });
        }

        let mut configs = Vec::new();
        for (name, file) in &self.config {
            let config = resolve::config(context, name).await?;
            configs.push(ConfigReference {
                config_name: config.spec().annotations().name.clone(),
                config_id: config.id,
                target: Some(config_reference::Target::File(file.clone())),
            });
        }

        // Remove before adding, so that one command can do both for the same name.
        spec.secrets
            .retain(|old| !removals.secret_rm.contains(&old.secret_name));
        spec.configs
            .retain(|old| !removals.config_rm.contains(&old.config_name));
        merge(&mut spec.secrets, &secrets, &[], |entry| {
            match &entry.target {
                Some(secret_reference::Target::File(file)) => Some(file.name.clone()),
                _ => None,
            }
        });
        merge(&mut spec.configs, &configs, &[], |entry| {
            match &entry.target {
                Some(config_reference::Target::File(file)) => Some(file.name.clone()),
                _ => None,
            }
        });
        Ok(())
    }
}

/// Removes entries by key, then adds entries. An added entry overwrites an existing entry with the
/// same key. A new key that is added twice appears twice, for the manager to reject.
fn merge<T: Clone, K: PartialEq>(
    list: &mut Vec<T>,
    add: &[T],
    remove: &[K],
    key: impl Fn(&T) -> K,
) {
    list.retain(|old| !remove.contains(&key(old)));
    let existing: Vec<K> = list.iter().map(&key).collect();
    for new in add {
        match existing.iter().rposition(|old| *old == key(new)) {
            Some(index) => list[index] = new.clone(),
            None => list.push(new.clone()),
        }
    }
}

fn merge_set<T: Clone + PartialEq>(list: &mut Vec<T>, add: &[T], remove: &[T]) {
    merge(list, add, remove, T::clone);
}

/// Removes and then sets variables. The last value given for a name wins.
pub fn merge_env(env: &mut Vec<String>, add: &[String], remove: &[String]) {
    env.retain(|old| !remove.iter().any(|removed| key_of(removed) == key_of(old)));
    for entry in add {
        merge(env, slice::from_ref(entry), &[], |entry| {
            key_of(entry).to_owned()
        });
    }
}

/// Removes and then sets keys.
pub fn merge_map(map: &mut BTreeMap<String, String>, add: &[(String, String)], remove: &[String]) {
    map.retain(|key, _| !remove.iter().any(|removed| key_of(removed) == key));
    map.extend(add.iter().cloned());
}

fn key_of(entry: &str) -> &str {
    entry.split_once('=').map_or(entry, |(key, _)| key)
}
