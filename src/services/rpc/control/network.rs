//! Network RPCs. The allocator fills in subnets and VXLAN IDs after a network is created.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use prost::Message;
use prost_types::Any;
use tonic::{Request, Response};

use super::list::filter::{NameFilters, first_or_all, labels_match};
use super::list::{Emit, Scan, stacks};
use super::{ControlError, ControlResult, ControlService, fetch, required};
use crate::api::admin::SubnetStatus;
use crate::api::network::{
    self, OVERLAY_DRIVER, PREDEFINED_LABEL, STATUS_REQUEST_TYPE, STATUS_TYPE,
};
use crate::api::task::{self, COMPLETE};
use crate::api::types::*;
use crate::api::{ids, validate};
use crate::services::controllers::allocator::{
    AddressSpace, AllocError, Allocator, remove_network, tasks_on_network, validate_ipam_config,
};
use crate::services::leader::reconcile::read;
use crate::storage::{
    AnyObject, By, Derived, ReadTx, StoreError, StoreObject as _, Subject, Table, Tx,
};

/// Maximum encoded size of a spec. Every attached task and node stores a copy of it.
const SPEC_BYTES_MAX: usize = 64 << 10;

/// Maximum number of subnets per network.
const SUBNETS_MAX: usize = 256;

impl ControlService {
    pub(super) async fn create_network(
        &self,
        request: CreateNetworkRequest,
    ) -> ControlResult<Response<CreateNetworkResponse>> {
        let spec = self.admit(request.spec).await?;
        validate_spec(&spec)?;

        let host_subnets = self.members.host_subnets(&self.security).await;
        self.allocator.set_host_subnets(host_subnets);

        let network = Network {
            id: ids::new_id(),
            spec: Some(spec),
            ..Default::default()
        };
        let network = self.update(|tx| create(tx, network)).await?;
        let network = Some(Arc::unwrap_or_clone(network));
        Ok(Response::new(CreateNetworkResponse { network }))
    }

    pub(super) async fn get_network(
        &self,
        request: GetNetworkRequest,
    ) -> ControlResult<Response<GetNetworkResponse>> {
        let id = required(&request.network_id)?;
        self.read(|tx| {
            let mut network = fetch::<Network>(tx, id)?;
            network.extra = ipam_status(&self.allocator, id, request.appdata.as_ref());
            Ok(GetNetworkResponse {
                network: Some(network),
            })
        })
        .await
    }

    pub(super) async fn remove_network(
        &self,
        request: RemoveNetworkRequest,
    ) -> ControlResult<Response<RemoveNetworkResponse>> {
        required(&request.network_id)?;
        let id = request.network_id.clone();
        let tasks = read(&self.store, move |view| tasks_on_network(view, &id)).await?;

        let remove = move |tx: &mut Tx| -> ControlResult<()> {
            let network = fetch::<Network>(tx, &request.network_id)?;
            check_removable(tx, &network)?;
            Ok(remove_network(tx, &network, tasks)?)
        };
        self.update(remove).await?;
        Ok(Response::new(RemoveNetworkResponse {}))
    }
}

impl Scan for ListNetworksRequest {
    fn scan(
        control: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Network>,
    ) -> ControlResult<()> {
        let request = request.into_inner();
        let filters = request.filters.unwrap_or_default();
        let names = NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;
        let by = stacks::narrow::<Network>(tx, first_or_all(names.selectors()), &filters.labels)?;
        tx.try_each(by, |network: Arc<Network>| {
            if names.all_match(&network.id, network::name(&network))
                && labels_match(&filters.labels, &network.spec().annotations().labels)
            {
                emit(Network {
                    extra: ipam_status(&control.allocator, &network.id, request.appdata.as_ref()),
                    ..Arc::unwrap_or_clone(network)
                })?;
            }
            Ok(())
        })
    }
}

/// The subnets and VXLAN IDs that the stored networks have or request.
#[derive(Default)]
struct StoredSubnets {
    space: AddressSpace,
    /// The networks that wait for an automatic subnet, by ID.
    waiting: BTreeMap<String, Arc<Network>>,
}

impl Derived for StoredSubnets {
    const SUBJECTS: &'static [Subject] = &[Subject::Objects(Table::Network)];

    fn observe(&mut self, _: Subject, id: &str, object: Option<&AnyObject>) {
        self.space.remove(id);
        self.waiting.remove(id);
        if let Some(network) = object.and_then(Network::from_any) {
            self.space.insert(network);
            if needs_subnet(network) {
                self.waiting.insert(id.to_owned(), Arc::clone(network));
            }
        }
    }
}

impl StoredSubnets {
    /// Fails if the allocator could not allocate a new network.
    fn try_allocate(
        &mut self,
        cluster: Option<&Cluster>,
        network: &Network,
    ) -> Result<(), AllocError> {
        self.space.set_pools(cluster);
        if !needs_subnet(network) {
            return self.space.allocate(network).map(drop);
        }

        // First set a subnet aside for each network that is still waiting for its own.
        for waiting in self.waiting.values() {
            if let Ok(allocated) = self.space.allocate(waiting) {
                self.space.insert(&allocated);
            }
        }
        let result = self.space.allocate(network).map(drop);
        for waiting in self.waiting.values() {
            self.space.insert(waiting);
        }
        result
    }
}

fn needs_subnet(network: &Network) -> bool {
    !network::is_allocated(network) && network.spec().ipam().configs.is_empty()
}

fn ingress_networks(tx: &Tx) -> Result<Vec<Arc<Network>>, StoreError> {
    let ids = StoredSubnets::read_in(tx, |stored| stored.space.ingress_ids().clone())?;
    ids.iter().filter_map(|id| tx.get(id).transpose()).collect()
}

/// Returns whether an ingress network exists and is not being removed.
pub(super) fn has_ingress(tx: &Tx) -> Result<bool, StoreError> {
    Ok(ingress_networks(tx)?
        .iter()
        .any(|found| !found.pending_delete))
}

/// Rejects the use of a network that has been removed but still has tasks that are stopping.
pub(super) fn check_not_being_removed(network: &Network) -> ControlResult<()> {
    if network.pending_delete {
        return Err(ControlError::precondition(format!(
            "network {} is being removed: its tasks are still stopping; retry once `docker \
             network ls` no longer lists it",
            network::name(network)
        )));
    }
    Ok(())
}

pub(super) fn validate_spec(spec: &NetworkSpec) -> ControlResult<()> {
    if spec.ingress && spec.attachable {
        return Err(ControlError::invalid(
            "ingress network cannot be attachable",
        ));
    }

    let annotations = spec.annotations();
    validate::dns_name(&annotations.name)?;
    if network::is_mode_name(&annotations.name) {
        return Err(ControlError::PermissionDenied(format!(
            "cannot create network {}: Engines reserve that name; choose another",
            annotations.name
        )));
    }
    if annotations.labels.contains_key(PREDEFINED_LABEL) {
        return Err(ControlError::PermissionDenied(format!(
            "label {PREDEFINED_LABEL} is reserved for predefined networks"
        )));
    }

    let driver = spec.driver_config.as_ref();
    if spec.ingress && driver.is_some_and(|driver| driver.name != OVERLAY_DRIVER) {
        return Err(ControlError::Unimplemented(
            "only overlay driver is currently supported for ingress network".into(),
        ));
    }
    let ipam = spec.ipam();
    let mut drivers = driver.into_iter().chain(&ipam.driver);
    if drivers.any(|driver| driver.name.is_empty()) {
        return Err(ControlError::invalid(
            "driver name: if driver is specified name is required",
        ));
    }

    if spec.encoded_len() > SPEC_BYTES_MAX || ipam.configs.len() > SUBNETS_MAX {
        return Err(ControlError::invalid(format!(
            "network spec exceeds the limit of {SPEC_BYTES_MAX} bytes or {SUBNETS_MAX} subnets"
        )));
    }
    Ok(ipam.configs.iter().try_for_each(validate_ipam_config)?)
}

/// Stores a network. The allocator assigns its subnets later, so this first makes a trial
/// allocation and discards the result. The client thus learns of any conflict at once.
pub(super) fn create(tx: &mut Tx, network: Network) -> ControlResult<Arc<Network>> {
    let name = network::name(&network);
    if let Some(existing) = tx.find::<Network>(By::Name(name.to_owned()))?.pop() {
        check_not_being_removed(&existing)?;
        return Err(ControlError::AlreadyExists(format!(
            "{}: network {name} already exists",
            StoreError::NameConflict
        )));
    }

    if network::is_ingress(&network) {
        for existing in ingress_networks(tx)? {
            check_not_being_removed(&existing)?;
        }
    }

    let cluster = tx.find::<Cluster>(By::All)?.pop();
    StoredSubnets::read_in(tx, |stored| {
        stored.try_allocate(cluster.as_deref(), &network)
    })??;
    Ok(tx.create(network)?)
}

fn check_removable(tx: &Tx, network: &Network) -> ControlResult<()> {
    let id = &network.id;
    let name = network::name(network);
    if network::is_predefined(network) {
        return Err(ControlError::precondition(format!(
            "network {name} ({id}) is a swarm predefined network and cannot be removed"
        )));
    }

    // Services use the ingress network by publishing ports, without naming it, so the index of
    // references does not find them.
    if network::is_ingress(network) {
        for service in tx.find::<Service>(By::All)? {
            if network::needs_ingress(service.spec().endpoint.as_ref()) {
                return Err(ControlError::precondition(format!(
                    "ingress network cannot be removed because service {} depends on it",
                    service.id
                )));
            }
        }
    }

    let in_use = |kind: &str, user_id: &str| {
        ControlError::precondition(format!("network {id} is in use by {kind} {user_id}"))
    };
    if let Some(service) = tx
        .find::<Service>(By::ReferencedNetwork(id.clone()))?
        .first()
    {
        return Err(in_use("service", &service.id));
    }
    for task in tx.find::<Task>(By::ReferencedNetwork(id.clone()))? {
        // Tasks of a removed service are about to be shut down. Counting them would make
        // `docker stack rm` race with the orchestrator.
        if task.desired_state <= COMPLETE
            && !task::is_terminal(&task)
            && (task.service_id.is_empty() || tx.get::<Service>(&task.service_id)?.is_some())
        {
            return Err(in_use("task", &task.id));
        }
    }
    Ok(())
}

/// Returns the network's address usage if the request's `appdata` field asks for it. This project
/// and the Docker Engine ask with different message types, and each gets its own type of reply.
fn ipam_status(allocator: &Allocator, network_id: &str, appdata: Option<&Any>) -> Option<Any> {
    let appdata = appdata?;
    let status = allocator.network_status(network_id)?;
    if appdata.type_url == STATUS_REQUEST_TYPE {
        return Some(Any {
            type_url: STATUS_TYPE.to_owned(),
            value: status.encode_to_vec(),
        });
    }

    let is_requested = appdata
        .type_url
        .ends_with("docker.engine.netextra.GetNetworkExtraOptions")
        && EngineExtraOptions::decode(appdata.value.as_slice())
            .ok()?
            .with_ipam_status;
    let subnets: Vec<_> = status
        .subnets
        .iter()
        .filter_map(EngineSubnetStatus::of)
        .collect();
    (is_requested && !subnets.is_empty()).then(|| Any {
        type_url: "type.googleapis.com/docker.engine.netextra.Extra".to_owned(),
        value: EngineExtra { subnets }.encode_to_vec(),
    })
}

/// The message `docker.engine.netextra.GetNetworkExtraOptions`.
#[derive(Message)]
struct EngineExtraOptions {
    #[prost(bool, tag = "1")]
    with_ipam_status: bool,
}

/// The message `docker.engine.netextra.Extra`, which an Engine expects in `Network.extra`.
#[derive(Message)]
struct EngineExtra {
    #[prost(message, repeated, tag = "1")]
    subnets: Vec<EngineSubnetStatus>,
}

#[derive(Message)]
struct EngineSubnetStatus {
    /// The address bytes, followed by the prefix length.
    #[prost(bytes = "vec", tag = "1")]
    subnet: Vec<u8>,
    #[prost(uint64, tag = "2")]
    in_use: u64,
    #[prost(uint64, tag = "3")]
    available: u64,
}

impl EngineSubnetStatus {
    fn of(status: &SubnetStatus) -> Option<EngineSubnetStatus> {
        let cidr: IpNet = status.subnet.parse().ok()?;
        let mut subnet = match cidr.addr() {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        subnet.push(cidr.prefix_len());
        Some(EngineSubnetStatus {
            subnet,
            in_use: status.in_use,
            available: status.available,
        })
    }
}
