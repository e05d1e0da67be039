//! The state of cluster volumes and of the plugins that managers call.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;

use crate::api::types::volume_access_mode::{Scope, Sharing};
use crate::api::types::{Secret, Volume};
use crate::services::model::csi::full_name;
use crate::services::model::csi::stored;
use crate::services::model::finder::cluster_volumes;
use crate::services::model::remedy::Remedy;
use crate::services::plugins::{PluginType, Plugins, ResolveError};
use crate::storage::{By, ReadTx, StoreError};

/// Maximum number of plugins that are looked up.
const PLUGINS_MAX: usize = 20;

/// A cluster volume that needs an operator.
pub(super) struct VolumeFacts {
    pub name: String,
    pub fault: VolumeFault,
}

pub(super) enum VolumeFault {
    /// A call to the driver is being retried.
    Failing {
        error: String,
        remedies: Vec<Remedy>,
    },
    /// CSI has no access mode for the spec, which only Docker's manager accepts.
    InvalidMode,
}

/// Returns the cluster volumes that have a fault.
pub(super) fn faulty_volumes(view: &ReadTx) -> Result<Vec<VolumeFacts>, StoreError> {
    let mut faulty = Vec::new();
    view.try_each(By::All, |volume: Arc<Volume>| {
        let spec = volume.spec();
        let record = stored::get(view, &volume.id)?;
        let mut add = |fault| {
            let name = spec.annotations().name.clone();
            faulty.push(VolumeFacts { name, fault });
        };

        let mode = spec.access_mode();
        if (mode.scope(), mode.sharing()) == (Scope::MultiNode, Sharing::None) {
            add(VolumeFault::InvalidMode);
        }
        if let Some(error) = stored::errors(&volume, &record).next() {
            add(VolumeFault::Failing {
                error: error.to_owned(),
                remedies: cluster_volumes::repair_driver(&volume),
            });
        }
        Ok::<_, StoreError>(())
    })?;
    Ok(faulty)
}

/// Returns the drivers of the cluster's volumes and secrets.
pub(super) fn in_use(view: &ReadTx) -> Result<BTreeSet<(String, PluginType)>, StoreError> {
    let mut drivers = BTreeSet::new();
    view.each::<Volume>(By::All, |volume| {
        let name = full_name(&volume.spec().driver().name);
        drivers.insert((name.into_owned(), PluginType::CsiController));
    })?;
    view.each::<Secret>(By::All, |secret| {
        if let Some(driver) = &secret.spec().driver {
            let name = full_name(&driver.name);
            drivers.insert((name.into_owned(), PluginType::SecretProvider));
        }
    })?;
    Ok(drivers)
}

/// Returns the reason for each of `drivers` that this host lacks, by name.
pub(super) async fn missing(
    plugins: &Plugins,
    drivers: &BTreeSet<(String, PluginType)>,
) -> BTreeMap<String, String> {
    let lookups = drivers
        .iter()
        .take(PLUGINS_MAX)
        .map(|(name, kind)| async move {
            match plugins.resolve(name, *kind).await {
                // An Engine that does not respond has a finding of its own.
                Ok(_) | Err(ResolveError::Engine { .. }) => None,
                Err(error) => Some((name.clone(), error.to_string())),
            }
        });
    join_all(lookups).await.into_iter().flatten().collect()
}
