//! Docker's two JSON forms of a network. [`NetworkResource`] is the form that `/networks` returns.
//! The `output!` tables (see [`super::json`]) define the form that is embedded in tasks.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde_json::{Value, json};

use super::json::*;
use crate::api::network::status;
use crate::api::types::network_spec::ConfigFrom;
use crate::api::types::*;
use crate::docker_api::error::Result;
use crate::docker_api::request::ApiVersion;

output!(Network {
    "ID" => id,
    "" => meta: Inline,
    "Spec" => spec: OrDefault,
    "DriverState" => driver_state: OrDefault,
    "IPAMOptions" => ipam,
});

output!(NetworkSpec {
    "" => annotations: Inline,
    "DriverConfiguration" => driver_config,
    "IPv6Enabled" => ipv6_enabled,
    "Internal" => internal,
    "Attachable" => attachable,
    "Ingress" => ingress,
    "IPAMOptions" => ipam,
} write |this, w| {
    if let Some(ConfigFrom::Network(name)) = &this.config_from {
        w.object("ConfigFrom", |w| w.always("Network", name));
    }
    w.always("Scope", &"swarm");
});

output!(IpamOptions { "Driver" => driver: OrDefault, "Configs" => configs });

output!(IpamConfig {
    "Subnet" => subnet: Prefix,
    "Range" => range: Prefix,
    "Gateway" => gateway: Address,
});

/// A network as `/networks` returns it in the given API version.
pub struct NetworkResource(pub Network, pub ApiVersion);

impl Fields for NetworkResource {
    fn write_fields(&self, w: &mut Writer) {
        let NetworkResource(network, version) = self;
        let spec = network.spec.clone().unwrap_or_default();
        let annotations = spec.annotations.unwrap_or_default();
        let driver = network_driver(network);

        w.always("Name", &annotations.name);
        w.always("Id", &network.id);
        OrDefault.write(w, "Created", &network.meta.and_then(|meta| meta.created_at));
        w.always("Scope", &"swarm");
        w.always("Driver", &driver.name);
        if version.at_least(48) {
            w.always("EnableIPv4", &true);
        }
        w.always("EnableIPv6", &spec.ipv6_enabled);

        // Show the allocated subnets, or the requested ones until they are allocated.
        w.object("IPAM", |w| {
            let ipam = network.ipam.clone().or(spec.ipam).unwrap_or_default();
            let driver = ipam.driver.unwrap_or_default();
            w.always("Driver", &driver.name);
            w.nullable("Options", &driver.options);
            w.always(
                "Config",
                &ipam.configs.into_iter().map(Pool).collect::<Vec<_>>(),
            );
        });

        w.always("Internal", &spec.internal);
        w.always("Attachable", &spec.attachable);
        w.always("Ingress", &spec.ingress);
        let config_from = spec.config_from.map(|ConfigFrom::Network(name)| name);
        w.object("ConfigFrom", |w| {
            OrDefault.write(w, "Network", &config_from)
        });
        w.always("ConfigOnly", &false);
        w.always("Containers", &Value::Null);
        w.nullable("Options", &driver.options);
        w.nullable("Labels", &annotations.labels);

        let subnets = status(network).unwrap_or_default().subnets;
        if !subnets.is_empty() {
            let usage = subnets.into_iter().map(|s| {
                let counts = json!({ "IPsInUse": s.in_use, "DynamicIPsAvailable": s.available });
                (s.subnet, counts)
            });
            let usage: Value = usage.collect();
            w.always("Status", &json!({ "IPAM": { "Subnets": usage } }));
        }
    }
}

/// Returns the allocated driver state, or the requested driver if allocation is still pending.
pub(crate) fn network_driver(network: &Network) -> Driver {
    let requested = || network.spec.as_ref()?.driver_config.clone();
    network
        .driver_state
        .clone()
        .or_else(requested)
        .unwrap_or_default()
}

/// An entry of `IPAM.Config`.
struct Pool(IpamConfig);

impl Fields for Pool {
    fn write_fields(&self, w: &mut Writer) {
        Prefix.write(w, "Subnet", &self.0.subnet);
        Prefix.write(w, "IPRange", &self.0.range);
        Address.write(w, "Gateway", &self.0.gateway);
        let reserved = self.0.reserved.iter();
        let reserved = reserved.map(|(name, address)| (name.clone(), Address.or_empty(address)));
        w.optional("AuxiliaryAddresses", &BTreeMap::from_iter(reserved));
    }
}

impl FromJson for IpamConfig {
    fn from_json(input: Input) -> Result<Self> {
        // Clears the host bits.
        let masked = |text: String| {
            text.parse()
                .map_or(text, |net: IpNet| net.trunc().to_string())
        };
        Ok(IpamConfig {
            subnet: masked(Prefix.read(input.object()?, "Subnet")?),
            range: masked(Prefix.read(input, "IPRange")?),
            gateway: Address.read(input, "Gateway")?,
            reserved: input.field("AuxiliaryAddresses").decode()?,
            ..Default::default()
        })
    }
}

impl FromJson for IpamOptions {
    fn from_json(input: Input) -> Result<Self> {
        Ok(IpamOptions {
            driver: Some(read_driver(input, "default")?),
            configs: input.field("Config").decode()?,
        })
    }
}

impl FromJson for NetworkSpec {
    fn from_json(input: Input) -> Result<Self> {
        // Docker has ignored this field since API 1.44, but docker-py still sends it. Reading it keeps
        // it from being refused as a setting of a newer API.
        input.field("CheckDuplicate");

        let config_from: String = input
            .field("ConfigFrom")
            .object()?
            .field("Network")
            .decode()?;
        Ok(NetworkSpec {
            annotations: input.decode()?,
            driver_config: Some(read_driver(input, "bridge")?),
            ipv6_enabled: input.field("EnableIPv6").decode()?,
            internal: input.field("Internal").decode()?,
            ipam: input.field("IPAM").decode()?,
            attachable: input.field("Attachable").decode()?,
            ingress: input.field("Ingress").decode()?,
            config_from: (!config_from.is_empty()).then_some(ConfigFrom::Network(config_from)),
        })
    }
}

fn read_driver(input: Input, fallback_name: &str) -> Result<Driver> {
    let name: String = input.object()?.field("Driver").decode()?;
    Ok(Driver {
        name: if name.is_empty() {
            fallback_name.into()
        } else {
            name
        },
        options: input.field("Options").decode()?,
    })
}
