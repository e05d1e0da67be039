//! The choice of the address at which a restored manager serves.
//!
//! Workers dial only the addresses that they know, so the manager keeps one of those if it can. But
//! a new server often has a new address, and other names for its interfaces. If it advertised the
//! saved address, the join command would name a dead host, and overlay traffic would be sent there.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use super::settings::Settings;
use crate::api::pair::ENGINE_PORT;
use crate::node::addresses::{self, is_local};
use crate::storage::Table;
use crate::storage::backup::Manifest;
use crate::storage::dir::state_dir::StateDir;

/// The address that a restored manager advertises, unless its configuration names another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Adopted {
    /// This host has the address of one of the backup's managers.
    Known(SocketAddr),
    /// The old host was behind NAT, and its public address is kept.
    Forwarded(IpAddr),
    /// An address of this host, which no worker knows.
    New(IpAddr),
    /// This host has no known address, and none of its own is the obvious choice.
    Undecided,
}

impl Adopted {
    /// Returns the lines that tell the operator about the choice, after `manifest`'s backup has been
    /// restored to `dir`. Empty if a single server keeps its address.
    pub fn advice(self, dir: &Path, manifest: &Manifest) -> anyhow::Result<String> {
        let node_count = manifest.objects.get(Table::Node.name()).copied();
        let addresses: Vec<String> = manifest
            .members
            .iter()
            .map(|member| member.address.clone())
            .collect();

        // A pair is stored as two nodes.
        let is_paired = Settings::load(&StateDir::open(dir)?)?.pair.paired.is_some();
        let own_nodes = if is_paired { 2 } else { 1 };

        let mut text = self.advice_for_host();
        if node_count.unwrap_or(0) > own_nodes {
            text += &self.advice_for_other_nodes(&addresses);
        }
        Ok(text)
    }

    fn advice_for_host(self) -> String {
        const COMMAND: &str = "`docker swarm init --force-new-cluster --advertise-addr ADDRESS`";
        match self {
            Adopted::Known(_) => String::new(),
            Adopted::Forwarded(ip) => format!(
                "the old host was behind NAT, so this one advertises {ip} too; if that is not \
                 forwarded to it, run {COMMAND} before you resume the cluster\n"
            ),
            Adopted::New(ip) => format!(
                "this host lacks the old address, and advertises {ip}; for another, as behind NAT, \
                 run {COMMAND} before you resume the cluster\n"
            ),
            Adopted::Undecided => String::from(
                "this host lacks the old address, and has no single one to advertise instead; set \
                 advertise-addr in /etc/swarmd/swarmd.toml, or give swarmd --advertise-addr\n",
            ),
        }
    }

    fn advice_for_other_nodes(self, addresses: &[String]) -> String {
        let mut text = format!(
            "the other nodes reconnect only to: {}\n",
            addresses.join(", ")
        );
        if matches!(self, Adopted::New(_) | Adopted::Undecided) {
            text += "give this host such an address and restore again, or else have each of them \
                     leave the swarm, which deletes its containers, join it again, and run \
                     `swarmctl node replace OLD NEW` before you resume\n";
        }
        text
    }
}

/// Fits the addresses of the backup that was restored to `dir` to this host.
///
/// `managers` are the advertised addresses, beginning with that of the backed-up manager. Its port
/// is kept, even if it came from a flag, unless this is the host of another manager.
pub fn adopt_address(dir: &Path, managers: &[SocketAddr]) -> anyhow::Result<Adopted> {
    let dir = StateDir::open(dir)?;
    let mut settings = Settings::load(&dir)?;
    let adopted = adopt(&mut settings, managers, addresses::default_ip());
    settings.save(&dir)?;
    Ok(adopted)
}

/// `default_ip` is the address that `docker swarm init` would choose on this host.
fn adopt(settings: &mut Settings, managers: &[SocketAddr], default_ip: Option<IpAddr>) -> Adopted {
    // Prefer an address of this host at which the nodes already know a manager, then the saved
    // address if it can work here, and then the default.
    let origin = managers.first().copied();
    let known = known_address(managers);
    let saved_ip = resolve(settings.advertise_addr.as_deref());
    let adopted = match (known, saved_ip) {
        (Some(addr), _) => Adopted::Known(addr),
        // The name of an interface that this host has too.
        (None, Some(ip)) if is_local(ip) => Adopted::New(ip),
        (None, Some(ip)) if settings.nat_addr == Some(ip) => Adopted::Forwarded(ip),
        (None, _) => default_ip.map_or(Adopted::Undecided, Adopted::New),
    };
    let ip = match adopted {
        Adopted::Known(addr) => Some(addr.ip()),
        Adopted::Forwarded(ip) | Adopted::New(ip) => Some(ip),
        Adopted::Undecided => None,
    };

    // Drop the saved addresses that do not fit this host.
    let is_other_manager = known.is_some() && known != origin;
    if is_other_manager {
        settings.listen_addr = None;
    }
    if is_other_manager || saved_ip.is_none() || saved_ip != ip {
        settings.advertise_addr = None;
    }
    if let Some(listen) = &mut settings.listen_addr
        && !is_local(listen.ip())
    {
        listen.set_ip(match listen.ip() {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        });
    }
    if !resolve(settings.data_path_addr.as_deref()).is_some_and(is_local) {
        settings.data_path_addr = None;
    }

    settings.source_addr = ip.filter(|ip| !ip.is_loopback());
    settings.cluster_port = known.or(origin).map(|addr| addr.port());
    adopted
}

/// Returns the address among `managers` that this host has, preferring the first.
fn known_address(managers: &[SocketAddr]) -> Option<SocketAddr> {
    let origin = *managers.first()?;
    if is_local(origin.ip()) {
        return Some(origin);
    }
    // During a migration a host has two managers. Workers forget the Engine's port when it ends.
    let local = managers.iter().filter(|addr| is_local(addr.ip()));
    local.min_by_key(|addr| addr.port() == ENGINE_PORT).copied()
}

/// Returns the IP address of a setting, which may name an interface.
fn resolve(setting: Option<&str>) -> Option<IpAddr> {
    let addr = addresses::parse_socket_addr("address", setting?).ok()?;
    Some(addr.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "198.51.100.1:2400";
    const DEFAULT_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 7));

    fn restore(saved: &str, managers: &[&str]) -> (Adopted, Settings) {
        let mut settings: Settings = serde_json::from_str(saved).unwrap();
        let managers = Vec::from_iter(managers.iter().map(|addr| addr.parse().unwrap()));
        let adopted = adopt(&mut settings, &managers, Some(DEFAULT_IP));
        (adopted, settings)
    }

    #[test]
    fn host_of_another_manager_keeps_its_address_and_port() {
        let saved = r#"{"advertise_addr": "198.51.100.1"}"#;
        let (adopted, settings) = restore(saved, &[OLD, "127.0.0.1:2377", "127.0.0.1:2378"]);
        assert_eq!(adopted, Adopted::Known("127.0.0.1:2378".parse().unwrap()));
        assert_eq!(settings.advertise_addr, None);
        assert_eq!(settings.cluster_port, Some(2378));
        let (_, settings) = restore(saved, &[OLD, "127.0.0.1:2377"]);
        assert_eq!(settings.cluster_port, Some(2377));
    }

    #[test]
    fn addresses_that_this_host_lacks_are_dropped() {
        let saved = r#"{"advertise_addr": "198.51.100.1", "listen_addr": "198.51.100.1:2400",
            "data_path_addr": "198.51.100.2"}"#;
        let (adopted, settings) = restore(saved, &[OLD]);
        assert_eq!(adopted, Adopted::New(DEFAULT_IP));
        assert_eq!(settings.advertise_addr, None);
        assert_eq!(settings.data_path_addr, None);
        assert_eq!(settings.source_addr, Some(DEFAULT_IP));
        assert_eq!(settings.listen_addr, "0.0.0.0:2400".parse().ok());
    }

    #[test]
    fn interface_is_kept_only_if_this_host_has_it() {
        let (_, settings) = restore(r#"{"advertise_addr": "absent0"}"#, &["127.0.0.1:2377"]);
        assert_eq!(settings.advertise_addr, None);
        let (_, settings) = restore(r#"{"advertise_addr": "lo"}"#, &[OLD]);
        assert_eq!(settings.advertise_addr.as_deref(), Some("lo"));
    }

    #[test]
    fn address_counts_as_forwarded_only_if_the_old_host_never_had_it() {
        let old: SocketAddr = OLD.parse().unwrap();
        for (own_addrs, expected) in [
            (Vec::new(), Adopted::Forwarded(old.ip())),
            (vec![old.ip()], Adopted::New(DEFAULT_IP)),
        ] {
            let mut settings = Settings {
                advertise_addr: Some(OLD.into()),
                own_addrs,
                ..Settings::default()
            };
            settings.record_advertised(old.ip());
            assert_eq!(adopt(&mut settings, &[old], Some(DEFAULT_IP)), expected);
        }
    }
}
