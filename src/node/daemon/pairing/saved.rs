//! The pairing's access to the node's settings.

use std::path::Path;
use std::sync::Arc;

use super::swarm_info::SwarmInfo;
use crate::node::daemon::pair_record::{PairRecord, Paired};
use crate::node::daemon::settings::Settings;
use crate::storage::dir::state_dir::StateDir;

/// The owner of what the pairing saves. Each change is made to the current settings and saved at
/// once, so a copy that was read before a request to the Engine is never written back.
pub(super) struct Saved(Arc<StateDir>);

impl Saved {
    pub(super) fn new(dir: Arc<StateDir>) -> Saved {
        Saved(dir)
    }

    pub(super) fn read(&self) -> anyhow::Result<Settings> {
        Settings::load(&self.0)
    }

    /// Saves a change, and returns the settings with it.
    fn edit(&self, change: impl FnOnce(&mut Settings)) -> anyhow::Result<Settings> {
        let mut settings = self.read()?;
        change(&mut settings);
        settings.save(&self.0)?;
        Ok(settings)
    }

    pub(super) fn set_data_root(&self, path: &Path) -> anyhow::Result<Settings> {
        self.edit(|settings| settings.pair.data_root = Some(path.to_owned()))
    }

    pub(super) fn set_initial_availability(&self, availability: i32) -> anyhow::Result<Settings> {
        self.edit(|settings| settings.initial_availability = Some(availability))
    }

    pub(super) fn set_joining(&self, is_joining: bool) -> anyhow::Result<Settings> {
        self.edit(|settings| settings.pair.is_joining = is_joining)
    }

    /// Records a completed pairing. An earlier mark of the data root still counts if `is_marked` is
    /// false, because the cause of that failure may be the loss of the disk.
    pub(super) fn set_paired(
        &self,
        engine: &SwarmInfo,
        is_marked: bool,
    ) -> anyhow::Result<Settings> {
        self.edit(|settings| {
            let former = settings.pair.paired.as_ref();
            let was_marked = former.is_some_and(|it| it.is_marked && it.node_id == engine.node_id);
            settings.pair = PairRecord {
                paired: Some(Paired {
                    node_id: engine.node_id.clone(),
                    daemon_id: Some(engine.daemon_id.clone()),
                    is_marked: was_marked || is_marked,
                }),
                data_root: Some(engine.data_root.path().to_owned()),
                is_joining: false,
            };
        })
    }
}
