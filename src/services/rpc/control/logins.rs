//! RPCs for the cluster's logins to registries. [`registries`] describes how they are stored and
//! used.

use tonic::{Request, Response, Status};

use super::{ControlError, ControlResult, ControlService};
use crate::api::admin::registries_server::Registries;
use crate::api::admin::*;
use crate::api::image_ref::parse_domain;
use crate::api::types::{NodeRole, Secret};
use crate::services::members::find_engine_manager;
use crate::services::model::registries;
use crate::storage::{By, Tx};

const LOGINS_MAX: usize = 1000;
const USERNAME_BYTES_MAX: usize = 256;
/// The longest passwords in use are tokens and key files of about 3 KiB.
const PASSWORD_BYTES_MAX: usize = 16 << 10;

#[tonic::async_trait]
impl Registries for ControlService {
    async fn create_login(
        &self,
        request: Request<CreateLoginRequest>,
    ) -> Result<Response<RegistryLogin>, Status> {
        let control = self.acting_for(&request)?;
        let result = control.update(|tx| create(tx, request.into_inner())).await;
        control.finish("create_login", result).map(Response::new)
    }

    async fn remove_login(
        &self,
        request: Request<RemoveLoginRequest>,
    ) -> Result<Response<RegistryLogin>, Status> {
        let control = self.acting_for(&request)?;
        let host = request.into_inner().host;
        let result = control.update(move |tx| remove(tx, &host)).await;
        control.finish("remove_login", result).map(Response::new)
    }

    async fn list_logins(
        &self,
        _request: Request<ListLoginsRequest>,
    ) -> Result<Response<ListLoginsResponse>, Status> {
        let response = self.list(|view| {
            let stored = view.find::<Secret>(registries::all_logins())?;
            let mut logins: Vec<RegistryLogin> = stored
                .iter()
                .map(|login| registries::describe(login))
                .collect();
            logins.sort_by(|a, b| a.host.cmp(&b.host));
            Ok(ListLoginsResponse { logins })
        });
        Ok(response.await?)
    }
}

fn create(tx: &mut Tx, request: CreateLoginRequest) -> ControlResult<RegistryLogin> {
    let registry = parse_host(&request.host)?;
    let username = &request.username;
    let password = &request.password;
    let is_forbidden = |c: char| c == ':' || c.is_control();
    if !(1..=USERNAME_BYTES_MAX).contains(&username.len()) || username.contains(is_forbidden) {
        return Err(ControlError::invalid(format!(
            "cannot log in to {registry}: the user name must have 1 to {USERNAME_BYTES_MAX} bytes, \
             without a colon or control character"
        )));
    }
    if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
        return Err(ControlError::invalid(format!(
            "cannot log in to {registry}: the password must have 1 to {PASSWORD_BYTES_MAX} bytes"
        )));
    }

    if let Some(id) = find_engine_manager(&tx.find(By::Role(NodeRole::Manager))?) {
        return Err(ControlError::precondition(format!(
            "cannot log in to {registry}: manager {id} is a Docker Engine, which would ignore the \
             login; finish the migration first"
        )));
    }

    // Logging in again replaces the registry's login, and is therefore exempt from the limit.
    let mut login = registries::new_login(&registry, username, password);
    if let Some(old) = registries::find_login(&*tx, &registry)? {
        login.id = old.id.clone();
        login.meta = old.meta;
        return Ok(registries::describe(&*tx.update(login)?));
    }

    if tx.count::<Secret>(registries::all_logins())? >= LOGINS_MAX {
        return Err(ControlError::ResourceExhausted(format!(
            "cannot log in to {registry}: the cluster has {LOGINS_MAX} logins; remove some with \
             `swarmctl registry logout`"
        )));
    }
    Ok(registries::describe(&*tx.create(login)?))
}

fn remove(tx: &mut Tx, host: &str) -> ControlResult<RegistryLogin> {
    let registry = parse_host(host)?;
    let login = registries::find_login(&*tx, &registry)?;
    let login = login.ok_or_else(|| ControlError::not_found("login to", registry))?;
    tx.delete::<Secret>(&login.id)?;
    Ok(registries::describe(&login))
}

/// Parses a registry host. The error is logged, so it omits the input, which may be a URL with a
/// password.
fn parse_host(host: &str) -> ControlResult<String> {
    parse_domain(host).ok_or_else(|| {
        ControlError::invalid(
            "invalid registry host: give it as in the name of an image, without a scheme or path, \
             such as docker.io, registry.example.com or myhost:5000",
        )
    })
}
