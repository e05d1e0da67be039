//! Node start parameters, from `docker swarm init` or `join`. A rejected request changes nothing.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::net::TcpStream;

use super::settings::Settings;
use crate::api::admin::WithdrawNodeRequest;
use crate::api::admin::nodes_client::NodesClient;
use crate::api::network::DEFAULT_SUBNET_SIZE;
use crate::docker_api::lifecycle::{ClusterOptions, NodeOptions};
use crate::docker_api::{Error, Result};
use crate::identity::tls::connect::{NotServing, claimed_subject, connect_manager};
use crate::identity::{JoinToken, SecurityConfig};
use crate::node::NodeConfig;
use crate::node::addresses::{self, AddressError, DEFAULT_REMOTE_PORT, parse_socket_addr};

/// Docker clients send this when the user gives no listen address.
const CLIENT_DEFAULT_LISTEN_ADDR: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), DEFAULT_REMOTE_PORT);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_JOIN_ADDRS: usize = 5;

/// The parameters of one start of the node. `settings`, which were given through the Docker API,
/// take precedence over the daemon's flags in `config`.
#[derive(Clone)]
pub(crate) struct Launch {
    pub config: NodeConfig,
    pub settings: Settings,
    /// The managers given to `docker swarm join`, until one of them answers.
    silent_managers: Vec<String>,
}

impl Launch {
    pub(crate) fn new(config: NodeConfig, settings: Settings) -> Launch {
        Launch {
            config,
            settings,
            silent_managers: Vec::new(),
        }
    }

    /// Drops the options that apply to a single start.
    pub(crate) fn without_one_shot_options(mut self) -> Launch {
        let config = &mut self.config;
        config.join_addr = None;
        config.join_token = None;
        self
    }

    /// Advertises `addr`, unless an address has been chosen or the listener is bound to one.
    fn advertise_by_default(&mut self, addr: Option<String>) {
        if self.settings.advertise_addr(&self.config).is_none()
            && self.listen_addr().ip().is_unspecified()
        {
            self.settings.advertise_addr = addr;
        }
    }

    /// Applies the options of `docker swarm init`. `bridges` are interfaces of the Engine.
    pub(crate) fn init(
        mut self,
        node: NodeOptions,
        cluster: ClusterOptions,
        default_advertise_addr: Option<String>,
        bridges: &[String],
    ) -> Result<Launch> {
        self.set_node_options(node)?;
        self.advertise_by_default(default_advertise_addr);
        if self.check_advertise_addr().is_err() {
            // Save the interface's name, which stays valid if the host's address changes.
            self.advertise_by_default(addresses::preferred_interface(bridges));
        }
        self.check_advertise_addr()?;

        self.config.keys.autolock |= cluster.autolock;
        let network = &mut self.config.network;
        if !cluster.address_pools.is_empty() {
            let parse = |pool: &String| {
                pool.parse()
                    .map_err(|_| Error::internal(format!("invalid base pool {pool:?}")))
            };
            let pools = cluster.address_pools.iter().map(parse);
            network.default_address_pool = pools.collect::<Result<_>>()?;
        }

        // The Docker CLI always sends a size; its default must not override the daemon's flag.
        if !cluster.address_pools.is_empty()
            || !matches!(cluster.subnet_size, 0 | DEFAULT_SUBNET_SIZE)
        {
            network.subnet_size = cluster.subnet_size;
        }
        if cluster.data_path_port != 0 {
            network.data_path_port = cluster.data_path_port;
        }

        network
            .validate()
            .map_err(|error| Error::internal(error.to_string()))?;
        Ok(self)
    }

    /// Applies the options of `docker swarm init --force-new-cluster`.
    pub(crate) fn force_new_cluster(&self, node: Option<NodeOptions>) -> Result<Launch> {
        let mut launch = self.clone().without_one_shot_options();
        if let Some(node) = node {
            launch.set_node_options(node)?;
        }
        launch.check_advertise_addr()?;
        launch.settings.join_addr = None;
        Ok(launch)
    }

    /// Applies the options of `docker swarm join`. Fails if every manager refuses connections.
    pub(crate) async fn join(
        mut self,
        node: NodeOptions,
        managers: &[String],
        token: String,
        default_advertise_addr: Option<String>,
    ) -> Result<Launch> {
        self.set_node_options(node)?;
        self.advertise_by_default(default_advertise_addr);

        if managers.is_empty() {
            return Err(Error::invalid("at least 1 RemoteAddr is required to join"));
        }
        for manager in managers {
            let addr = addresses::with_default_port(manager);
            if manager.is_empty() || addr.parse::<http::uri::Authority>().is_err() {
                return Err(Error::invalid(format!("invalid remoteAddr {manager:?}")));
            }
        }

        if token.is_empty() {
            let reason = "A valid join token is necessary to join this cluster";
            return Err(tonic::Status::invalid_argument(reason).into());
        }
        JoinToken::parse(&token).map_err(|error| Error::internal(error.to_string()))?;

        self.config.join_token = Some(token);
        match find_manager(managers).await? {
            Some((manager, source)) => self.use_manager(manager, source)?,
            None => self.silent_managers = managers.to_vec(),
        }
        Ok(self)
    }

    /// Waits until one of the managers given to `docker swarm join` answers. Like Docker, this has
    /// no limit: boot scripts join while the network or the manager is still coming up.
    pub(crate) async fn wait_for_manager(&mut self) -> Result<()> {
        while !self.silent_managers.is_empty() {
            match find_manager(&self.silent_managers).await {
                Ok(Some((manager, source))) => self.use_manager(manager, source)?,
                // A host that boots refuses connections before its manager listens.
                Ok(None) | Err(_) => tokio::time::sleep(JOIN_RETRY_DELAY).await,
            }
        }
        Ok(())
    }

    fn use_manager(&mut self, manager: String, source: IpAddr) -> Result<()> {
        self.settings.source_addr = Some(source);
        self.settings.cluster_port = port_to_share(&manager, source);
        self.settings.join_addr = Some(manager);
        self.silent_managers.clear();
        self.check_advertise_addr().map(drop)
    }

    /// Asks the leader to remove the node that `docker swarm join` created, and returns whether it
    /// did. The leader refuses if the node is already a raft member.
    pub(crate) async fn withdraw(&self, security: &SecurityConfig) -> bool {
        let Some(addr) = &self.settings.join_addr else {
            return false;
        };
        let call = async {
            let mut nodes = NodesClient::new(connect_manager(security, addr).await?);
            anyhow::Ok(nodes.withdraw_node(WithdrawNodeRequest {}).await?)
        };

        let result = tokio::time::timeout(WITHDRAW_TIMEOUT, call).await;
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        result
            .inspect_err(|error| tracing::warn!(%error, "cannot withdraw from the cluster"))
            .is_ok()
    }

    fn set_node_options(&mut self, node: NodeOptions) -> Result<()> {
        if node.listen_addr.is_empty() {
            return Err(Error::invalid(
                "invalid ListenAddr \"\": invalid empty address",
            ));
        }
        let listen_addr = parse_socket_addr("ListenAddr", &node.listen_addr).map_err(|_| {
            Error::invalid(
                "listen address must be an IP address or network interface (with optional port \
                 number)",
            )
        })?;
        if listen_addr != CLIENT_DEFAULT_LISTEN_ADDR {
            self.settings.listen_addr = Some(listen_addr);
        }

        if !node.advertise_addr.is_empty() {
            self.settings.advertise_addr = Some(node.advertise_addr);
            // The operator may name a former address that is now forwarded to this host.
            self.settings.own_addrs.clear();
        }
        if !node.data_path_addr.is_empty() {
            check_data_path_addr(&node.data_path_addr)?;
            self.settings.data_path_addr = Some(node.data_path_addr);
        }

        self.config.availability = node.availability.unwrap_or(self.config.availability);
        Ok(())
    }

    pub(crate) fn listen_addr(&self) -> SocketAddr {
        self.settings.listen_addr(&self.config)
    }

    /// Returns the address that the node would advertise, if it is valid.
    pub(crate) fn check_advertise_addr(&self) -> Result<SocketAddr> {
        let usable = addresses::usable_addresses().map_err(|e| Error::internal(e.to_string()))?;
        let advertise = self.settings.advertise_addr(&self.config);
        match addresses::advertise(advertise.as_deref(), self.listen_addr(), &usable) {
            Ok(addr) => Ok(addr),
            Err(AddressError::Invalid { .. }) => Err(Error::invalid(
                "advertise address must be a non-zero IP address or network interface (with \
                 optional port number)",
            )),
            // Drop the hint about `swarmd`'s flag: the Docker CLI appends one about its own flag.
            Err(error) => Err(Error::invalid(
                error.to_string().replace(addresses::FLAG_HINT, ""),
            )),
        }
    }
}

/// Returns the port of `manager` for this node to listen on too, unless `manager` runs on this
/// host. Firewalls are already open for that port. In a migrated cluster, the default port must
/// also stay free for an Engine that is promoted again.
fn port_to_share(manager: &str, source: IpAddr) -> Option<u16> {
    let addr = manager.parse::<SocketAddr>();
    if source.is_loopback() || addr.is_ok_and(|addr| addr.ip() == source) {
        return None;
    }
    manager.parse::<http::uri::Authority>().ok()?.port_u16()
}

fn check_data_path_addr(text: &str) -> Result<()> {
    match parse_socket_addr("DataPathAddr", text) {
        Ok(addr) if !addr.ip().is_unspecified() && !addresses::has_port(text) => Ok(()),
        _ => Err(Error::invalid(
            "data path address must be a non-zero IP address or network interface (without a port \
             number)",
        )),
    }
}

async fn reason_not_serving(manager: &str) -> Option<NotServing> {
    let response = tokio::time::timeout(CONNECT_TIMEOUT, claimed_subject(manager)).await;
    response.ok()?.err()?.not_serving()
}

/// Returns the first manager that serves, and our source address on the route to it. If no manager
/// serves, returns `None` when a connection timed out, and fails when all were refused. Tries at
/// most [`MAX_JOIN_ADDRS`].
pub(super) async fn find_manager(managers: &[String]) -> Result<Option<(String, IpAddr)>> {
    let mut failures = Vec::new();
    let mut is_any_silent = false;
    for manager in managers.iter().take(MAX_JOIN_ADDRS) {
        let addr = addresses::with_default_port(manager);
        let connect = async {
            tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(&addr))
                .await??
                .local_addr()
        };
        match connect.await {
            Ok(source) => match reason_not_serving(&addr).await {
                Some(reason) => failures.push(format!("{addr}: {reason}")),
                None => return Ok(Some((addr, source.ip()))),
            },
            Err(error) if error.kind() == ErrorKind::TimedOut => is_any_silent = true,
            Err(error) => failures.push(format!("{addr}: {error}")),
        }
    }

    if is_any_silent {
        return Ok(None);
    }
    Err(Error::unavailable(format!(
        "cannot connect to manager {}",
        failures.join("; ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joiner_takes_the_port_of_a_manager_on_another_host() {
        for (manager, source, port) in [
            ("192.0.2.1:2378", "192.0.2.2", Some(2378)),
            ("[fd00::1]:2378", "fd00::2", Some(2378)),
            ("manager.example:2400", "192.0.2.2", Some(2400)),
            ("192.0.2.2:2378", "192.0.2.2", None),
            ("localhost:2378", "127.0.0.1", None),
        ] {
            let source = source.parse().unwrap();
            assert_eq!(port_to_share(manager, source), port, "{manager}");
        }
    }
}
