//! The credentials with which nodes pull images; see `docs/registries.md`.
//!
//! A credential is JSON in URL-safe base64, as in the header `X-Registry-Auth`. A service keeps its
//! own credential in its spec. A cluster-wide credential is a *login*. It is stored as an internal
//! secret, which all our versions and Docker hide from clients, under a name that no client can
//! choose.
//!
//! A task's credential is chosen when the task is sent to its node. A renewal therefore changes no
//! task, and a login is never copied into another object.

use std::sync::Arc;

use data_encoding::{BASE64URL, BASE64URL_NOPAD};
use serde_json::{Value, json};

use crate::api::admin::{CredentialVersion, RegistryLogin};
use crate::api::change::set_pull_options;
use crate::api::ids;
use crate::api::image_ref::{ImageRef, canonical_domain, server_address};
use crate::api::release;
use crate::api::types::container_spec::PullOptions;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    Annotations, ContainerSpec, Secret, SecretSpec, Service, ServiceSpec, Shared, Task, TaskSpec,
};
use crate::storage::{By, ReadTx, Source, StoreError, StoreObject as _, Tx};

/// The name prefix of the secrets that store cluster-wide registry credentials. The registry's host
/// follows it.
const LOGIN_PREFIX: &str = "registry/";

/// The fields of a credential that can authenticate a client.
const SECRET_FIELDS: [&str; 4] = ["password", "auth", "identitytoken", "registrytoken"];

/// The decoded fields of a credential.
#[derive(Default)]
struct Fields(serde_json::Map<String, Value>);

impl Fields {
    fn decode(credential: &[u8]) -> Option<Fields> {
        let unpadded = credential.split(|byte| *byte == b'=').next()?;
        let json = BASE64URL_NOPAD.decode(unpadded).ok()?;
        serde_json::from_slice(&json).ok().map(Fields)
    }

    /// Returns a field, or an empty string. Like an Engine, it ignores the case of the name.
    fn get(&self, name: &str) -> &str {
        let mut fields = self.0.iter();
        let field = fields.find(|(key, _)| key.eq_ignore_ascii_case(name));
        field.and_then(|(_, value)| value.as_str()).unwrap_or("")
    }

    /// Returns false if the credential names another registry, as after a change of the image, or
    /// if it is anonymous, as from a client that is not logged in.
    fn is_for(&self, registry: &str) -> bool {
        let address = self.get("serveraddress");
        let address = address.split_once("://").map_or(address, |(_, rest)| rest);
        let host = address.split('/').next().unwrap_or_default();
        (host.is_empty() || canonical_domain(host) == registry)
            && SECRET_FIELDS.iter().any(|name| !self.get(name).is_empty())
    }
}

fn username(credential: &[u8]) -> String {
    let fields = Fields::decode(credential).unwrap_or_default();
    fields.get("username").to_owned()
}

/// Returns the registry of a spec's image, unless that is in doubt; see [`ImageRef::registry`].
pub(crate) fn registry_of(spec: &TaskSpec) -> Option<String> {
    registry_of_image(&spec.container().image)
}

fn registry_of_image(image: &str) -> Option<String> {
    ImageRef::parse(image).ok()?.registry()
}

/// Returns the credential that a spec has for `registry`.
fn credential_in<'a>(spec: &'a TaskSpec, registry: &str) -> Option<&'a str> {
    let credential = spec.container().pull_options().registry_auth.as_str();
    let applies = !credential.is_empty()
        && registry_of(spec)? == registry
        && Fields::decode(credential.as_bytes()).is_none_or(|fields| fields.is_for(registry));
    applies.then_some(credential)
}

pub(crate) fn set_credential(spec: &mut TaskSpec, credential: &str) {
    let registry_auth = credential.to_owned();
    set_pull_options(spec, Some(PullOptions { registry_auth }));
}

/// Gives `spec` the credential that `newer` has for its registry, if there is one.
pub(crate) fn adopt_credential(spec: &mut ServiceSpec, newer: &ServiceSpec) {
    if let Some(task) = &mut spec.task
        && let Some(registry) = registry_of(task)
        && let Some(credential) = credential_in(newer.task(), &registry)
    {
        set_credential(task, credential);
    }
}

/// Returns a copy of a service with only its name, images and registry credentials, or `None` if
/// it has no credentials.
pub(crate) fn only_credentials(service: &Service) -> Option<Service> {
    let reduce = |spec: &ServiceSpec| {
        let container = spec.task().container();
        let reduced = ContainerSpec {
            image: container.image.clone(),
            pull_options: container.pull_options.clone(),
            ..Default::default()
        };
        (!container.pull_options().registry_auth.is_empty()).then(|| ServiceSpec {
            annotations: Some(named(spec.annotations().name.clone())),
            task: Some(Shared::new(TaskSpec {
                runtime: Some(Runtime::Container(reduced)),
                ..Default::default()
            })),
            ..Default::default()
        })
    };

    let spec = reduce(service.spec());
    let previous_spec = reduce(service.previous_spec());
    (spec.is_some() || previous_spec.is_some()).then(|| Service {
        id: service.id.clone(),
        spec,
        previous_spec,
        ..Default::default()
    })
}

fn named(name: String) -> Annotations {
    Annotations {
        name,
        ..Default::default()
    }
}

/// Returns the newest of a service's specs that has an image from `registry`.
fn spec_for<'a>(service: &'a Service, registry: &str) -> Option<&'a TaskSpec> {
    let mut specs = [service.spec().task(), service.previous_spec().task()].into_iter();
    specs.find(|spec| registry_of(spec).is_some_and(|own| own == registry))
}

/// Returns the registry credential to send with a task, or `None` if the task's spec needs no
/// change.
///
/// That is the service's newest credential for the registry. The cluster's login is used instead if
/// the service has none, or if the login is newer and for the same user. A release command has the
/// credential of its service.
pub(crate) fn credential_for(view: &ReadTx, task: &Task) -> Result<Option<String>, StoreError> {
    let service_id = release::owner_id(task.service_annotations()).unwrap_or(&task.service_id);
    let service = view.get::<Service>(service_id)?;

    // Without any credential to choose from, the images need not be parsed.
    let is_anonymous = |spec: &ServiceSpec| spec.task().container().pull_options.is_none();
    let mut specs = service
        .iter()
        .flat_map(|service| [service.spec(), service.previous_spec()]);
    if specs.all(is_anonymous) && view.count::<Secret>(all_logins())? == 0 {
        return Ok(None);
    }

    let Some(registry) = registry_of(task.spec()) else {
        return Ok(None);
    };
    let newest = service
        .as_deref()
        .and_then(|service| spec_for(service, &registry));
    let own = credential_in(newest.unwrap_or(task.spec()), &registry);

    // The cluster's login applies if the service has no credential, or an older one of the same
    // user.
    if let Some(login) = find_login(view, &registry)? {
        let data = &login.spec().data;
        let is_same_user = own.is_some_and(|own| username(own.as_bytes()) == username(data));
        if own.is_none()
            || (is_same_user && own_version(view, service_id, &registry)? <= login.version())
        {
            return Ok(Some(String::from_utf8_lossy(data).into_owned()));
        }
    }

    let stored = &task.spec().container().pull_options().registry_auth;
    Ok(own.filter(|own| own != stored).map(str::to_owned))
}

/// Returns the login with which to look up an image's digest, unless the client has `sent` a
/// credential for that registry. A client that is not logged in may send one with empty fields.
///
/// Without a digest, the deploy of a new `:latest` would change no spec, and the old image would
/// keep running.
pub(crate) fn login_for_lookup(
    source: &impl Source,
    image: &str,
    sent: &[u8],
) -> Result<Option<String>, StoreError> {
    let Some(registry) = registry_of_image(image) else {
        return Ok(None);
    };
    if Fields::decode(sent).is_some_and(|fields| fields.is_for(&registry)) {
        return Ok(None);
    }

    let login = find_login(source, &registry)?;
    Ok(login.map(|login| String::from_utf8_lossy(&login.spec().data).into_owned()))
}

/// Returns the store version at which a service got its own registry credential, or 0 if the
/// cluster had no credential for that registry then.
fn own_version(view: &ReadTx, service_id: &str, registry: &str) -> Result<u64, StoreError> {
    let record = view.get_record::<CredentialVersion>(service_id)?;
    let record = record.filter(|record| record.registry == registry);
    Ok(record.map_or(0, |record| record.version))
}

/// Records that a service's credential is newer than the login, if a client has just changed it.
pub(crate) fn record_credential(
    tx: &mut Tx,
    service: &Service,
    old: Option<&Service>,
) -> Result<(), StoreError> {
    let Some(registry) = registry_of(service.spec().task()) else {
        return Ok(());
    };
    let new = credential_in(service.spec().task(), &registry);
    let old = old.and_then(|old| credential_in(spec_for(old, &registry)?, &registry));
    if new.is_none() || new == old || find_login(&*tx, &registry)?.is_none() {
        return Ok(());
    }

    let version = tx.stamp().version;
    let record = CredentialVersion { registry, version };
    tx.put_record(&record, &service.id)
}

/// Builds the internal secret that stores the cluster's credential for a registry.
pub(crate) fn new_login(registry: &str, username: &str, password: &str) -> Secret {
    let credential = json!({
        "username": username,
        "password": password,
        "serveraddress": server_address(registry),
    });
    let data = BASE64URL.encode(credential.to_string().as_bytes());
    Secret {
        id: ids::new_id(),
        meta: None,
        spec: Some(SecretSpec {
            annotations: Some(named(format!("{LOGIN_PREFIX}{registry}"))),
            data: data.into_bytes(),
            ..Default::default()
        }),
        internal: true,
    }
}

/// If the secret stores a cluster-wide registry credential, returns the registry's host.
pub fn login_registry(secret: &Secret) -> Option<&str> {
    if !secret.internal {
        return None;
    }
    secret.spec().annotations().name.strip_prefix(LOGIN_PREFIX)
}

pub(crate) fn find_login(
    source: &impl Source,
    registry: &str,
) -> Result<Option<Arc<Secret>>, StoreError> {
    let by_name = By::Name(format!("{LOGIN_PREFIX}{registry}"));
    Ok(source.find::<Secret>(by_name)?.pop())
}

/// Returns the selector of the secrets that store cluster-wide registry credentials.
pub(crate) fn all_logins() -> By {
    By::NamePrefix(LOGIN_PREFIX.to_owned())
}

/// Describes a cluster-wide registry credential for clients, without its password.
pub(crate) fn describe(login: &Secret) -> RegistryLogin {
    RegistryLogin {
        host: login_registry(login).unwrap_or_default().to_owned(),
        username: username(&login.spec().data),
        updated_at: login.meta.and_then(|meta| meta.updated_at),
    }
}
