//! Parsers for `--network` and `--publish`.

use anyhow::{Context as _, bail, ensure};
use std::ops::RangeInclusive;
use swarm_manager::api::types::port_config::{Protocol, PublishMode};
use swarm_manager::api::types::{NetworkAttachmentConfig, PortConfig};

/// The ports of one `--publish` flag: several if it specifies a range.
pub type Ports = Vec<PortConfig>;

pub fn parse_attachment(text: &str) -> anyhow::Result<NetworkAttachmentConfig> {
    let mut config = NetworkAttachmentConfig::default();
    for field in text.split(',') {
        match field.split_once('=').unwrap_or(("name", field)) {
            ("name", name) => {
                ensure!(config.target.is_empty(), "repeat the flag for each network");
                config.target = name.to_owned();
            }
            ("alias", alias) => config.aliases.push(alias.to_owned()),
            ("driver-opt", option) => {
                let (key, value) = option
                    .split_once('=')
                    .context("expected driver-opt=KEY=VALUE")?;
                config
                    .driver_attachment_opts
                    .insert(key.to_owned(), value.to_owned());
            }
            (key, _) => bail!("unknown field {key:?}"),
        }
    }

    ensure!(!config.target.is_empty(), "missing network name");
    Ok(config)
}

/// Parses a `--publish` value: `[PUBLISHED:]TARGET[/PROTOCOL]`, or a list of `KEY=VALUE` fields.
pub fn parse_ports(text: &str) -> anyhow::Result<Ports> {
    let mut published = "0";
    let mut target = "0";
    let mut protocol = "tcp";
    let mut mode = "ingress";
    if text.contains('=') {
        for field in text.split(',') {
            match field.split_once('=') {
                Some(("published", value)) => published = value,
                Some(("target", value)) => target = value,
                Some(("protocol", value)) => protocol = value,
                Some(("mode", value)) => mode = value,
                _ => bail!("unknown field {field:?}"),
            }
        }
    } else {
        (target, protocol) = text.split_once('/').unwrap_or((text, protocol));
        (published, target) = target.split_once(':').unwrap_or((published, target));
    }

    let protocol = Protocol::from_str_name(&protocol.to_uppercase())
        .context("protocol must be tcp, udp or sctp")?;
    let mode =
        PublishMode::from_str_name(&mode.to_uppercase()).context("mode must be ingress or host")?;
    let mut published = parse_port_range(published)?;
    let targets = parse_port_range(target)?;
    ensure!(!targets.contains(&0), "missing target port");
    ensure!(
        published == (0..=0) || published.len() == targets.len(),
        "published and target ranges differ in length"
    );

    // Expand the ranges into single ports. A published port of 0 is assigned automatically.
    let ports = targets.map(|target| PortConfig {
        name: String::new(),
        protocol: protocol as i32,
        target_port: target.into(),
        published_port: published.next().unwrap_or(0).into(),
        publish_mode: mode as i32,
    });
    Ok(ports.collect())
}

/// Parses `PORT` or `FIRST-LAST`.
fn parse_port_range(text: &str) -> anyhow::Result<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) if first <= last => Ok(first..=last),
        _ => bail!("{text:?} is not a port or port range"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publish_accepts_short_and_long_syntax() {
        // Each expected port is "PUBLISHED:TARGET protocol mode". Published port 0 is dynamic.
        for (text, expected) in [
            ("80", "0:80 Tcp Ingress"),
            ("5353:53/udp", "5353:53 Udp Ingress"),
            ("90-91:80-81", "90:80 Tcp Ingress, 91:81 Tcp Ingress"),
            ("80-81", "0:80 Tcp Ingress, 0:81 Tcp Ingress"),
            (
                "mode=host,target=80,published=90,protocol=sctp",
                "90:80 Sctp Host",
            ),
        ] {
            let format = |p: &PortConfig| {
                let (protocol, mode) = (p.protocol(), p.publish_mode());
                format!(
                    "{}:{} {protocol:?} {mode:?}",
                    p.published_port, p.target_port
                )
            };
            let parsed: Vec<_> = parse_ports(text).unwrap().iter().map(format).collect();
            assert_eq!(parsed.join(", "), expected);
        }
        for text in [
            "",
            "web",
            "80/xyz",
            "80:81:82",
            "70000",
            "1-3:1-2",
            "2-1",
            "published=1",
        ] {
            assert!(parse_ports(text).is_err(), "{text}");
        }
    }

    #[test]
    fn network_accepts_short_and_long_syntax() {
        assert_eq!(parse_attachment("app").unwrap().target, "app");
        let config = parse_attachment("name=app,alias=a,alias=b,driver-opt=k=v").unwrap();
        assert_eq!(config.aliases, ["a", "b"]);
        assert_eq!(config.driver_attachment_opts["k"], "v");
        for text in ["", "alias=a", "a,b", "name=a,ip=1"] {
            assert!(parse_attachment(text).is_err(), "{text}");
        }
    }
}
