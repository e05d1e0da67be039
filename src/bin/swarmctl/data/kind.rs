//! A common interface to secrets and configs.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;

use crate::context::{Context, request_with_flag};
use crate::resolve;
use crate::view::ListRow;
use swarm_manager::api::time;
use swarm_manager::api::types::*;
use swarm_manager::cells;
use swarm_manager::cli::output::Row;
use swarm_manager::cli::units::age;
use swarm_manager::services::rpc::control::{METADATA_OMIT_DATA, METADATA_ROTATE};

/// The size at which input is truncated. It exceeds the manager's limit for secrets and configs, so
/// the manager rejects truncated data instead of storing it.
const READ_BYTES_MAX: u64 = 2 << 20;

#[derive(Clone, Copy, PartialEq, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Kind {
    Secret,
    Config,
}

/// A secret or config without its data.
#[derive(Clone, Default, serde::Serialize)]
pub struct Entry {
    pub id: String,
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub driver: Option<String>,
    pub template_driver: Option<String>,
    /// The creation and update times, in RFC 3339 format.
    pub created: String,
    pub updated: String,
    #[serde(skip)]
    pub meta: Meta,
}

impl Entry {
    fn new(
        id: String,
        meta: Option<Meta>,
        annotations: Option<Annotations>,
        templating: Option<Driver>,
    ) -> Entry {
        let meta = meta.unwrap_or_default();
        let annotations = annotations.unwrap_or_default();
        Entry {
            id,
            name: annotations.name,
            labels: annotations.labels,
            driver: None,
            template_driver: templating.map(|driver| driver.name),
            created: time::rfc3339_nano(&meta.created_at.unwrap_or_default()),
            updated: time::rfc3339_nano(&meta.updated_at.unwrap_or_default()),
            meta,
        }
    }

    fn secret_spec(&self, data: Vec<u8>) -> SecretSpec {
        let driver_named = |name| Driver {
            name,
            ..Default::default()
        };
        SecretSpec {
            annotations: Some(Annotations {
                name: self.name.clone(),
                labels: self.labels.clone(),
                ..Default::default()
            }),
            data,
            templating: self.template_driver.clone().map(driver_named),
            driver: self.driver.clone().map(driver_named),
        }
    }

    fn config_spec(&self, data: Vec<u8>) -> ConfigSpec {
        let spec = self.secret_spec(data);
        ConfigSpec {
            annotations: spec.annotations,
            data: spec.data,
            templating: spec.templating,
        }
    }
}

impl Row for Entry {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "CREATED", "UPDATED"];
    fn cells(&self) -> Vec<String> {
        let age = |timestamp: &str| age(timestamp.parse().ok().as_ref(), &time::now());
        cells![self.id, self.name, age(&self.created), age(&self.updated)]
    }
}

impl ListRow for Entry {
    const FILTERS: &'static [(&'static str, &'static str)] = &[("label", "labels")];
    fn id(&self) -> &str {
        &self.id
    }
}

/// A row of `secret ls`, which has a DRIVER column that `config ls` lacks.
#[derive(serde::Serialize)]
pub struct SecretRow(pub Entry);

impl Row for SecretRow {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "DRIVER", "CREATED", "UPDATED"];
    fn cells(&self) -> Vec<String> {
        let mut cells = self.0.cells();
        cells.insert(2, self.0.driver.clone().unwrap_or_default());
        cells
    }
}

impl ListRow for SecretRow {
    const FILTERS: &'static [(&'static str, &'static str)] = Entry::FILTERS;
    fn id(&self) -> &str {
        &self.0.id
    }
}

impl Kind {
    pub(super) async fn list(self, context: &mut Context) -> Result<Vec<Entry>> {
        if self == Kind::Secret {
            let secrets = context.list(ListSecretsRequest::default()).await?;
            let entries = secrets.into_iter().map(|secret| {
                let spec = secret.spec.unwrap_or_default();
                Entry {
                    driver: spec.driver.map(|driver| driver.name),
                    ..Entry::new(secret.id, secret.meta, spec.annotations, spec.templating)
                }
            });
            return Ok(entries.collect());
        }

        let request = request_with_flag(ListConfigsRequest::default(), Some(METADATA_OMIT_DATA));
        let configs = context.pages(request).await?.try_concat().await?;
        let entries = configs.into_iter().map(|config| {
            let spec = config.spec.unwrap_or_default();
            Entry::new(config.id, config.meta, spec.annotations, spec.templating)
        });
        Ok(entries.collect())
    }

    /// Creates an object and returns its ID.
    pub(super) async fn create(
        self,
        context: &mut Context,
        entry: &Entry,
        data: Vec<u8>,
    ) -> Result<String> {
        if self == Kind::Secret {
            let spec = Some(entry.secret_spec(data));
            let response = context.control.create_secret(CreateSecretRequest { spec });
            Ok(response.await?.into_inner().secret.unwrap_or_default().id)
        } else {
            let spec = Some(entry.config_spec(data));
            let response = context.control.create_config(CreateConfigRequest { spec });
            Ok(response.await?.into_inner().config.unwrap_or_default().id)
        }
    }

    /// Stores the entry's name and labels and, unless `data` is empty, makes a new version. The
    /// entry is updated with the ID and metadata of the version that is now current.
    pub(super) async fn rotate(
        self,
        context: &mut Context,
        entry: &mut Entry,
        data: Vec<u8>,
    ) -> Result<()> {
        (entry.id, entry.meta) = if self == Kind::Secret {
            let request = UpdateSecretRequest {
                secret_id: entry.id.clone(),
                secret_version: entry.meta.version,
                spec: Some(entry.secret_spec(data)),
            };
            let request = request_with_flag(request, Some(METADATA_ROTATE));
            let response = context.control.update_secret(request).await?;
            let secret = response.into_inner().secret.unwrap_or_default();
            (secret.id, secret.meta.unwrap_or_default())
        } else {
            let request = UpdateConfigRequest {
                config_id: entry.id.clone(),
                config_version: entry.meta.version,
                spec: Some(entry.config_spec(data)),
            };
            let request = request_with_flag(request, Some(METADATA_ROTATE));
            let response = context.control.update_config(request).await?;
            let config = response.into_inner().config.unwrap_or_default();
            (config.id, config.meta.unwrap_or_default())
        };
        Ok(())
    }

    /// Returns the ID for a name, ID or ID prefix.
    pub(super) async fn resolve(self, context: &mut Context, reference: &str) -> Result<String> {
        Ok(match self {
            Kind::Secret => resolve::secret(context, reference).await?.id,
            Kind::Config => resolve::config(context, reference).await?.id,
        })
    }

    /// Removes an object and returns its ID.
    pub(super) async fn remove(self, context: &mut Context, reference: &str) -> Result<String> {
        let id = self.resolve(context, reference).await?;
        if self == Kind::Secret {
            let secret_id = id.clone();
            let request = RemoveSecretRequest { secret_id };
            context.control.remove_secret(request).await?;
        } else {
            let config_id = id.clone();
            let request = RemoveConfigRequest { config_id };
            context.control.remove_config(request).await?;
        }
        Ok(id)
    }
}

/// Reads a file, or standard input for `-`.
pub fn read_input(path: &Path) -> Result<Vec<u8>> {
    let mut data = Vec::new();
    let result = if path == Path::new("-") {
        std::io::stdin().take(READ_BYTES_MAX).read_to_end(&mut data)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(READ_BYTES_MAX).read_to_end(&mut data))
    };
    result.with_context(|| format!("cannot read {}", path.display()))?;
    Ok(data)
}
