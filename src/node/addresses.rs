//! Selection of the listen and advertise addresses.
//!
//! An unspecified address is never advertised, because a worker given `0.0.0.0` would dial itself.
//! The default is the host's only usable address; with several, the operator must choose.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The port that `docker swarm join HOST` dials by default.
pub const DEFAULT_REMOTE_PORT: u16 = crate::identity::tls::connect::DEFAULT_PORT;

/// The suffix of errors about choosing an address.
pub(super) const FLAG_HINT: &str = " - specify one with --advertise-addr";

/// The maximum number of local addresses listed in a warning.
const CANDIDATES_MAX: usize = 8;

/// An invalid or ambiguous address. The first two messages match Docker's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("could not find the system's IP address{FLAG_HINT}")]
    NotFound,
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses \
         {0}{FLAG_HINT}"
    )]
    Ambiguous(String),
    #[error(
        "cannot advertise {advertise}: the listen address {listen} does not cover it; change \
         --advertise-addr or --listen-addr"
    )]
    NotCovered {
        advertise: SocketAddr,
        listen: SocketAddr,
    },
    #[error("invalid {flag} {text:?}: {reason}")]
    Invalid {
        flag: &'static str,
        text: String,
        reason: String,
    },
}

/// One address of a network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterfaceAddress {
    pub interface: String,
    pub ip: IpAddr,
}

impl From<if_addrs::Interface> for InterfaceAddress {
    fn from(interface: if_addrs::Interface) -> InterfaceAddress {
        InterfaceAddress {
            ip: interface.ip(),
            interface: interface.name,
        }
    }
}

/// Returns all addresses of this host.
pub fn all_addresses() -> std::io::Result<Vec<InterfaceAddress>> {
    let all = if_addrs::get_if_addrs()?.into_iter();
    Ok(all.map(Into::into).collect())
}

/// Returns the addresses that other hosts may reach: not loopback, link-local or container bridges.
pub(crate) fn usable_addresses() -> std::io::Result<Vec<InterfaceAddress>> {
    let all = if_addrs::get_if_addrs()?;
    Ok(all
        .into_iter()
        .filter(|interface| !interface.is_loopback() && !interface.is_link_local())
        .filter(|interface| !is_container_interface(&interface.name))
        .map(Into::into)
        .collect())
}

/// Chooses among several usable addresses as Docker does, and returns the interface. Interfaces
/// that are down or in `bridges` are skipped, and hardware devices are preferred to virtual ones.
/// Returns `None` unless exactly one address remains.
pub(super) fn preferred_interface(bridges: &[String]) -> Option<String> {
    let all = if_addrs::get_if_addrs().ok()?;
    let find = |address: &InterfaceAddress| all.iter().find(|each| each.name == address.interface);
    let mut candidates = usable_addresses().ok()?;
    candidates.retain(|address| {
        find(address).is_some_and(|each| each.is_oper_up() && !bridges.contains(&each.name))
    });

    let is_on_device = |address: &InterfaceAddress| find(address).is_some_and(is_device);
    if candidates.iter().any(is_on_device) {
        candidates.retain(is_on_device);
    }

    let ip = only_address(&candidates).ok()?;
    let chosen = candidates.into_iter().find(|address| address.ip == ip)?;
    Some(chosen.interface)
}

/// Returns the address that `docker swarm init` would advertise on this host, if it could choose.
pub(super) fn default_ip() -> Option<IpAddr> {
    if let Ok(ip) = only_address(&usable_addresses().ok()?) {
        return Some(ip);
    }
    let addr = parse_socket_addr("interface", &preferred_interface(&[])?).ok()?;
    Some(addr.ip())
}

/// Returns whether an interface has hardware, real or emulated, unlike a bridge or a tunnel.
fn is_device(interface: &if_addrs::Interface) -> bool {
    // The label of an address may have a suffix, as in `eth0:1`.
    let name = interface.name.split(':').next().unwrap_or_default();
    let dir = std::path::Path::new("/sys/class/net").join(name);
    // `/sys` may show another network namespace.
    let index = std::fs::read_to_string(dir.join("ifindex")).unwrap_or_default();
    index.trim().parse::<u32>().ok() == interface.index && dir.join("device").exists()
}

fn is_container_interface(name: &str) -> bool {
    name == "docker0"
        || name == "docker_gwbridge"
        || name.starts_with("veth")
        || name.starts_with("br-")
}

/// Returns whether an address ends with a port.
pub(super) fn has_port(addr: &str) -> bool {
    addr.contains(':') && !addr.ends_with(']') && addr.parse::<IpAddr>().is_err()
}

/// Adds the default port to a `HOST[:PORT]` that has none.
pub(super) fn with_default_port(addr: &str) -> String {
    match addr.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, DEFAULT_REMOTE_PORT).to_string(),
        Err(_) if has_port(addr) => addr.to_owned(),
        Err(_) => format!("{addr}:{DEFAULT_REMOTE_PORT}"),
    }
}

/// Parses `HOST:PORT`, `HOST` or `[V6]:PORT` with an IP or an interface name as host.
pub fn parse_socket_addr(flag: &'static str, text: &str) -> Result<SocketAddr, AddressError> {
    let invalid = |reason: String| AddressError::Invalid {
        flag,
        text: text.to_string(),
        reason,
    };

    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok(address);
    }
    let bracketed = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    if let Ok(ip) = bracketed.unwrap_or(text).parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, DEFAULT_REMOTE_PORT));
    }

    // The host is not an IP address, so it must name an interface.
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => {
            let port = port
                .parse()
                .map_err(|_| invalid(format!("{port:?} is not a port number")))?;
            (host, port)
        }
        None => (text, DEFAULT_REMOTE_PORT),
    };

    let all = all_addresses()
        .map_err(|error| invalid(format!("cannot list the network interfaces: {error}")))?;
    let on_interface = all.iter().filter(|address| address.interface == host);
    // Prefer IPv4.
    match on_interface.min_by_key(|address| address.ip.is_ipv6()) {
        Some(address) => Ok(SocketAddr::new(address.ip, port)),
        None => Err(invalid(
            "it must be an IP address or a network interface, with an optional port".to_string(),
        )),
    }
}

/// Returns the address to advertise: `configured`, else `bound` if it is specific, else the only
/// one in `usable`. A missing or zero port means the bound port. Fails if connections to that
/// address cannot reach `bound`.
pub fn advertise(
    configured: Option<&str>,
    bound: SocketAddr,
    usable: &[InterfaceAddress],
) -> Result<SocketAddr, AddressError> {
    let advertise = choose_advertise(configured, bound, usable)?;
    if !covers(bound, advertise, usable) {
        return Err(AddressError::NotCovered {
            advertise,
            listen: bound,
        });
    }
    Ok(advertise)
}

/// Returns whether a listener can receive connections to `advertise`. A listener on another IP of
/// the same family can do so through port forwarding. That is assumed if the ports differ, or if
/// `advertise` is not local and the listener is not on loopback.
fn covers(listen: SocketAddr, advertise: SocketAddr, local: &[InterfaceAddress]) -> bool {
    let listen_ip = listen.ip().to_canonical();
    let ip = advertise.ip().to_canonical();
    if listen_ip.is_unspecified() {
        return listen_ip.is_ipv6() || ip.is_ipv4();
    }

    let is_local = ip.is_loopback() || local.iter().any(|address| address.ip == ip);
    let is_forwarded = advertise.port() != listen.port() || !(is_local || listen_ip.is_loopback());
    listen_ip == ip || (listen_ip.is_ipv4() == ip.is_ipv4() && is_forwarded)
}

fn choose_advertise(
    configured: Option<&str>,
    bound: SocketAddr,
    usable: &[InterfaceAddress],
) -> Result<SocketAddr, AddressError> {
    const FLAG: &str = "--advertise-addr";
    if let Some(text) = configured {
        let mut address = parse_socket_addr(FLAG, text)?;
        if address.ip().is_unspecified() {
            return Err(AddressError::Invalid {
                flag: FLAG,
                text: text.to_string(),
                reason:
                    "it must be a non-zero IP address or a network interface, with an optional port"
                        .to_string(),
            });
        }

        if !has_port(text) || address.port() == 0 {
            address.set_port(bound.port());
        }
        return Ok(address);
    }

    if !bound.ip().is_unspecified() {
        return Ok(bound);
    }
    Ok(SocketAddr::new(only_address(usable)?, bound.port()))
}

/// Returns the address at which processes on this host reach `listen`, whatever its interfaces.
pub(super) fn loopback_or_bound(listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() {
        (Ipv4Addr::LOCALHOST, listen.port()).into()
    } else {
        listen
    }
}

/// Returns an address of an interface at which this host reaches `listen`: the advertised one,
/// unless it belongs to another machine, such as a NAT gateway.
pub(super) fn on_interface(listen: SocketAddr, advertise: IpAddr) -> std::io::Result<SocketAddr> {
    let ip = if !listen.ip().is_unspecified() {
        Some(listen.ip())
    } else if is_local(advertise) {
        Some(advertise)
    } else {
        let usable = usable_addresses()?.into_iter().map(|address| address.ip);
        let covered = usable.filter(|ip| listen.is_ipv6() || ip.is_ipv4());
        covered.min_by_key(|ip| ip.is_ipv4() != advertise.is_ipv4())
    };
    Ok(ip.map_or(loopback_or_bound(listen), |ip| (ip, listen.port()).into()))
}

/// Returns whether an interface of this host has the address `ip`.
pub(super) fn is_local(ip: IpAddr) -> bool {
    all_addresses().is_ok_and(|all| all.iter().any(|address| address.ip == ip))
}

/// Returns a warning if `address` is not in `all`. Such an address is expected behind NAT, but on a
/// renumbered or restored host it is stale and unreachable.
pub(crate) fn non_local_warning(address: IpAddr, all: &[InterfaceAddress]) -> Option<String> {
    if address.is_loopback() || all.iter().any(|local| local.ip == address) {
        return None;
    }

    let candidates: Vec<String> = all
        .iter()
        .filter(|local| !local.ip.is_loopback())
        .take(CANDIDATES_MAX)
        .map(|local| format!("{} on {}", local.ip, local.interface))
        .collect();
    let candidates = if candidates.is_empty() {
        "none".to_string()
    } else {
        candidates.join(", ")
    };

    Some(format!(
        "no interface of this machine has the advertised address {address}; unless it is \
         behind NAT, change --advertise-addr. Addresses of this machine: {candidates}"
    ))
}

/// Returns the only IPv4 address or, if there is none, the only IPv6 address.
fn only_address(usable: &[InterfaceAddress]) -> Result<IpAddr, AddressError> {
    let has_v4 = usable.iter().any(|address| address.ip.is_ipv4());
    let mut family = usable.iter().filter(|local| local.ip.is_ipv4() == has_v4);
    let first = family.next().ok_or(AddressError::NotFound)?;
    match family.next() {
        None => Ok(first.ip),
        Some(second) => Err(AddressError::Ambiguous(describe_ambiguity(first, second))),
    }
}

fn describe_ambiguity(first: &InterfaceAddress, second: &InterfaceAddress) -> String {
    if first.interface == second.interface {
        format!(
            "on interface {} ({} and {})",
            first.interface, first.ip, second.ip
        )
    } else {
        format!(
            "on different interfaces ({} on {} and {} on {})",
            first.ip, first.interface, second.ip, second.interface
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn iface(interface: &str, ip: &str) -> InterfaceAddress {
        InterfaceAddress {
            interface: interface.to_string(),
            ip: ip.parse().unwrap(),
        }
    }

    #[test]
    fn non_local_address_warning_lists_local_addresses() {
        let all = [iface("lo", "127.0.0.1"), iface("eth0", "10.0.0.5")];
        for local in ["127.0.0.1", "127.0.0.9", "10.0.0.5"] {
            assert_eq!(
                non_local_warning(local.parse().unwrap(), &all),
                None,
                "{local}"
            );
        }
        let hint = non_local_warning("10.0.0.6".parse().unwrap(), &all).unwrap();
        assert!(hint.contains("10.0.0.6;"), "{hint}");
        assert!(
            hint.ends_with("of this machine: 10.0.0.5 on eth0"),
            "{hint}"
        );
        let hint = non_local_warning("10.0.0.6".parse().unwrap(), &all[..1]).unwrap();
        assert!(hint.ends_with("none"), "{hint}");
    }

    #[test]
    fn listen_address_accepts_ips_and_interfaces() {
        let parse = |text| parse_socket_addr("--listen-addr", text);
        assert_eq!(parse("0.0.0.0:4000"), Ok("0.0.0.0:4000".parse().unwrap()));
        assert_eq!(parse("127.0.0.1"), Ok("127.0.0.1:2377".parse().unwrap()));
        assert_eq!(parse("lo:99"), Ok("127.0.0.1:99".parse().unwrap()));
        assert_eq!(parse("[::1]:5"), Ok("[::1]:5".parse().unwrap()));
        assert_eq!(parse("[::1]"), Ok("[::1]:2377".parse().unwrap()));
        for invalid in ["", "nowhere0:1", "127.0.0.1:x", "127.0.0.1:70000"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn default_advertise_address_must_be_unambiguous() {
        let any: SocketAddr = "0.0.0.0:2377".parse().unwrap();
        let one = [iface("eth0", "10.0.0.5"), iface("eth0", "fd00::5")];
        assert_eq!(
            advertise(None, any, &one),
            Ok("10.0.0.5:2377".parse().unwrap())
        );
        assert_eq!(advertise(None, any, &[]), Err(AddressError::NotFound));
        let two = [iface("eth0", "10.0.0.5"), iface("eth1", "10.1.0.5")];
        assert_eq!(
            advertise(None, any, &two).unwrap_err().to_string(),
            "could not choose an IP address to advertise since this system has multiple addresses on \
             different interfaces (10.0.0.5 on eth0 and 10.1.0.5 on eth1) - specify one with \
             --advertise-addr"
        );
        let same = [iface("eth0", "10.0.0.5"), iface("eth0", "10.0.0.6")];
        assert!(
            advertise(None, any, &same)
                .unwrap_err()
                .to_string()
                .contains("on interface eth0 (10.0.0.5 and 10.0.0.6)")
        );
    }

    #[test]
    fn listener_must_cover_the_advertised_address() {
        let local = [iface("eth0", "10.0.0.5"), iface("eth1", "10.1.0.5")];
        for (listen, configured, covered) in [
            ("[::]:1", "10.0.0.5", true),
            ("[::]:1", "fd42::1", true),
            ("0.0.0.0:1", "fd42::1", false),
            ("[fd42::1]:1", "10.0.0.5:2", false),
            ("10.0.0.5:1", "10.1.0.5", false),
            ("10.0.0.5:1", "127.0.0.1", false),
            ("127.0.0.1:1", "192.0.2.1", false),
            // Forwarding is assumed: from an address that is not local, or from another port.
            ("10.0.0.5:1", "192.0.2.1", true),
            ("127.0.0.1:1", "10.0.0.5:2", true),
        ] {
            let result = advertise(Some(configured), listen.parse().unwrap(), &local);
            assert_eq!(result.is_ok(), covered, "{listen} {configured}: {result:?}");
        }
        let ipv6_only = [iface("eth0", "fd42::1")];
        assert!(advertise(None, "0.0.0.0:1".parse().unwrap(), &ipv6_only).is_err());
    }

    #[test]
    fn explicit_advertise_address_takes_precedence() {
        let bound: SocketAddr = "127.0.0.1:4001".parse().unwrap();
        assert_eq!(advertise(None, bound, &[]), Ok(bound));
        let any: SocketAddr = "[::]:4001".parse().unwrap();
        assert_eq!(
            advertise(Some("10.0.0.9"), any, &[]),
            Ok("10.0.0.9:4001".parse().unwrap())
        );
        assert_eq!(
            advertise(Some("10.0.0.9:7"), bound, &[]),
            Ok("10.0.0.9:7".parse().unwrap())
        );
        // An interface name with a forwarded port.
        assert_eq!(
            advertise(Some("lo:7"), bound, &[]),
            Ok("127.0.0.1:7".parse().unwrap())
        );
        for without_port in ["lo", "lo:0"] {
            assert_eq!(advertise(Some(without_port), bound, &[]), Ok(bound));
        }
        assert_eq!(
            advertise(Some("fd00::9"), any, &[]),
            Ok("[fd00::9]:4001".parse().unwrap())
        );
        assert!(advertise(Some("0.0.0.0"), bound, &[]).is_err());
    }
}
