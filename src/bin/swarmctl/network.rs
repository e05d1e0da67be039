//! The `swarmctl network` commands.

use crate::context::Context;
use crate::key_value;
use crate::resolve;
use crate::view::{InspectArgs, ListArgs, ListRow};
use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use swarm_manager::api::admin::SubnetStatus;
use swarm_manager::api::network;
use swarm_manager::api::types::*;
use swarm_manager::cells;
use swarm_manager::cli::output::{Row, print_line};
use swarm_manager::docker_api::{ApiVersion, NetworkResource};

#[derive(Subcommand)]
pub enum Command {
    /// Create a network
    #[command(after_help = "\
Examples:
  swarmctl network create backend
  swarmctl network create --attachable --subnet 10.50.0.0/20 --opt encrypted \\
    data")]
    Create(Box<CreateArgs>),
    /// List networks with their used and free addresses
    #[command(alias = "list")]
    Ls(ListArgs),
    /// Show a network and the address usage of each subnet
    Inspect(InspectArgs),
    /// Remove networks that are not in use
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        networks: Vec<String>,
    },
}

#[derive(Args)]
pub struct CreateArgs {
    name: String,
    /// Network driver: overlay, bridge, ipvlan or macvlan
    #[arg(short, long, default_value = network::OVERLAY_DRIVER)]
    driver: String,
    /// Driver option, such as `encrypted`
    #[arg(short, long, value_name = "KEY=VALUE")]
    opt: Vec<String>,
    /// Label of the network
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Subnet to use instead of one from the address pool; 0.0.0.0/N takes a /N from the pool
    #[arg(long, value_name = "CIDR")]
    subnet: Vec<IpNet>,
    /// Part of a subnet to allocate addresses from
    #[arg(long, value_name = "CIDR")]
    ip_range: Vec<IpNet>,
    /// Gateway of a subnet
    #[arg(long, value_name = "IP")]
    gateway: Vec<IpAddr>,
    /// Address to exclude from allocation
    #[arg(long, value_name = "NAME=IP")]
    aux_address: Vec<String>,
    /// Allow standalone containers to attach (docker run --network)
    #[arg(long)]
    attachable: bool,
    /// Block traffic to and from other networks
    #[arg(long)]
    internal: bool,
    /// Use this network for the routing mesh; remove the existing ingress network first
    #[arg(long)]
    ingress: bool,
    /// Enable IPv6
    #[arg(long)]
    ipv6: bool,
    /// Use the settings of this config-only network on each node (node-local drivers)
    #[arg(long, value_name = "NETWORK")]
    config_from: Option<String>,
}

impl CreateArgs {
    fn into_spec(self) -> anyhow::Result<NetworkSpec> {
        let configs = self.ipam_configs()?;
        Ok(NetworkSpec {
            annotations: Some(Annotations {
                name: self.name,
                labels: key_value::parse_all(&self.label)?,
                ..Default::default()
            }),
            driver_config: Some(Driver {
                name: self.driver,
                options: key_value::parse_all(&self.opt)?,
            }),
            ipam: (!configs.is_empty()).then_some(IpamOptions {
                driver: None,
                configs,
            }),
            ipv6_enabled: self.ipv6,
            internal: self.internal,
            attachable: self.attachable,
            ingress: self.ingress,
            config_from: self.config_from.map(network_spec::ConfigFrom::Network),
        })
    }

    /// Assigns each range, gateway and auxiliary address to the subnet that contains it.
    fn ipam_configs(&self) -> anyhow::Result<Vec<IpamConfig>> {
        let config = |subnet: &IpNet| IpamConfig {
            subnet: subnet.to_string(),
            ..Default::default()
        };
        let mut configs: Vec<_> = self.subnet.iter().map(config).collect();
        let index_of = |address: IpAddr| {
            let index = self.subnet.iter().position(|net| net.contains(&address));
            index.with_context(|| format!("no --subnet contains {address}"))
        };

        for range in &self.ip_range {
            let config = &mut configs[index_of(range.addr())?];
            ensure!(
                config.range.is_empty(),
                "subnet {} has two ranges",
                config.subnet
            );
            config.range = range.to_string();
        }

        for gateway in &self.gateway {
            let config = &mut configs[index_of(*gateway)?];
            ensure!(
                config.gateway.is_empty(),
                "subnet {} has two gateways",
                config.subnet
            );
            config.gateway = gateway.to_string();
        }

        for (name, text) in key_value::parse_all(&self.aux_address)? {
            let address = text
                .parse()
                .with_context(|| format!("invalid --aux-address {name}"))?;
            configs[index_of(address)?].reserved.insert(name, text);
        }
        Ok(configs)
    }
}

#[derive(serde::Serialize)]
struct NetworkRow {
    id: String,
    name: String,
    driver: String,
    scope: &'static str,
    labels: BTreeMap<String, String>,
    subnets: Vec<String>,
    /// The numbers of used and free IPv4 addresses; `None` for node-local and unallocated networks.
    used: Option<u64>,
    free: Option<u64>,
    status: String,
}

impl Row for NetworkRow {
    const COLUMNS: &'static [&'static str] = &[
        "NETWORK ID",
        "NAME",
        "DRIVER",
        "SCOPE",
        "SUBNETS",
        "USED",
        "FREE",
        "STATUS",
    ];

    fn cells(&self) -> Vec<String> {
        let count = |count: Option<u64>| count.map(|count| count.to_string()).unwrap_or_default();
        cells![
            self.id,
            self.name,
            self.driver,
            self.scope,
            self.subnets.join(","),
            count(self.used),
            count(self.free),
            self.status
        ]
    }
}

impl ListRow for NetworkRow {
    const FILTERS: &'static [(&'static str, &'static str)] = &[
        ("driver", "driver"),
        ("label", "labels"),
        ("scope", "scope"),
    ];
    fn id(&self) -> &str {
        &self.id
    }
}

impl NetworkRow {
    fn of(network: &Network) -> NetworkRow {
        let status = network::status(network).unwrap_or_default();
        let ipv4_total = |count: fn(&SubnetStatus) -> u64| {
            let ipv4 = status
                .subnets
                .iter()
                .filter(|status| !status.subnet.contains(':'));
            ipv4.map(count).reduce(u64::saturating_add)
        };
        let configs = network.ipam.iter().flat_map(|ipam| &ipam.configs);

        NetworkRow {
            id: network.id.clone(),
            name: network::name(network).to_owned(),
            driver: network::driver(network).to_owned(),
            scope: "swarm",
            labels: network.spec().annotations().labels.clone(),
            subnets: configs.map(|config| config.subnet.clone()).collect(),
            used: ipv4_total(|subnet| subnet.in_use),
            free: ipv4_total(|subnet| subnet.available),
            status: match status.error.as_str() {
                _ if network::is_allocated(network) => "ready".to_owned(),
                "" => "pending".to_owned(),
                error => format!("unallocated: {error}"),
            },
        }
    }
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Create(create) => {
            let request = CreateNetworkRequest {
                spec: Some(create.into_spec()?),
            };
            let response = context.control.create_network(request).await?.into_inner();
            print_line(response.network.unwrap_or_default().id)?;
        }
        Command::Ls(args) => {
            let networks = resolve::networks(context).await?;
            let mut rows: Vec<_> = networks.iter().map(NetworkRow::of).collect();
            rows.sort_by(|a, b| a.name.cmp(&b.name));
            args.print(context, rows)?;
        }
        Command::Inspect(args) => {
            let mut documents = Vec::new();
            for reference in &args.references {
                let mut network = resolve::network(context, reference).await?;
                let status = network::status(&network).unwrap_or_default();

                // `extra` holds the encoded status, which is printed in decoded form below.
                network.extra = None;
                let subnets = status.subnets.iter().map(|status| {
                    serde_json::json!({
                        "subnet": status.subnet,
                        "used": status.in_use,
                        "free": status.available,
                    })
                });
                let resource = NetworkResource(network.clone(), ApiVersion::MAX);
                let mut json = args.document(&network, &resource)?;
                json["status"]["subnets"] = subnets.collect();
                json["status"]["error"] = status.error.into();
                documents.push(json);
            }
            args.print(context, &documents)?;
        }
        Command::Rm { networks } => {
            for name in networks {
                let id = resolve::network(context, &name).await?.id;
                let request = RemoveNetworkRequest {
                    network_id: id.clone(),
                    ..Default::default()
                };
                context.control.remove_network(request).await?;
                print_line(id)?;
            }
        }
    }
    Ok(())
}
