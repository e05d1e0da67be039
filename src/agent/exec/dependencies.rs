//! The secrets, configs and volumes assigned to this node, kept in memory only.
//!
//! A task accesses them through [`TaskDependencies`], which exposes only those its spec references.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;

use super::TaskError;
use crate::api::types::assignment::Item;
use crate::api::types::assignment_change::AssignmentAction;
use crate::api::types::{Assignment, AssignmentChange, Config, Secret, Task, VolumeAssignment};

#[derive(Default)]
struct Stores {
    secrets: BTreeMap<String, Arc<Secret>>,
    configs: BTreeMap<String, Arc<Config>>,
    volumes: BTreeMap<String, Arc<VolumeAssignment>>,
    /// Whether a complete assignment set has been received since startup.
    initialized: bool,
}

/// All dependencies on this node.
#[derive(Default)]
pub struct Dependencies(RwLock<Stores>);

impl Dependencies {
    pub fn new() -> Arc<Dependencies> {
        Arc::default()
    }

    /// Applies a complete assignment set. Unlisted secrets and configs are dropped, but a volume
    /// stays until a change removes it.
    pub(crate) fn replace(&self, changes: &[AssignmentChange]) {
        let mut stores = self.0.write();
        stores.secrets.clear();
        stores.configs.clear();
        changes.iter().for_each(|change| stores.apply(change));
        stores.initialized = true;
    }

    /// Applies incremental changes.
    pub(crate) fn update(&self, changes: &[AssignmentChange]) {
        let mut stores = self.0.write();
        changes.iter().for_each(|change| stores.apply(change));
    }

    /// Returns a view restricted to the references of `task`.
    pub fn for_task(self: &Arc<Self>, task: Arc<Task>) -> TaskDependencies {
        TaskDependencies {
            all: self.clone(),
            task,
        }
    }
}

impl Stores {
    fn apply(&mut self, change: &AssignmentChange) {
        let Some(Assignment { item: Some(item) }) = &change.assignment else {
            return;
        };
        let action = change.action;
        match item {
            Item::Task(_) => {}
            Item::Secret(secret) => apply_action(action, &mut self.secrets, &secret.id, secret),
            Item::Config(config) => apply_action(action, &mut self.configs, &config.id, config),
            Item::Volume(volume) => apply_action(action, &mut self.volumes, &volume.id, volume),
        }
    }

    /// Fails if the object is missing. A restarted agent loads its tasks before their dependencies
    /// arrive, so the error is temporary until the first complete assignment set.
    fn require<T>(
        &self,
        object: Option<&Arc<T>>,
        kind: &str,
        id: &str,
    ) -> Result<Arc<T>, TaskError> {
        match object {
            Some(object) => Ok(object.clone()),
            None if self.initialized => Err(TaskError::Fatal(format!("{kind} {id} not found"))),
            None => Err(TaskError::Temporary(format!(
                "{kind} {id} not found: no assignments from a manager yet"
            ))),
        }
    }
}

fn apply_action<T: Clone>(action: i32, map: &mut BTreeMap<String, Arc<T>>, id: &str, value: &T) {
    if action == AssignmentAction::Update as i32 {
        map.insert(id.to_owned(), Arc::new(value.clone()));
    } else {
        map.remove(id);
    }
}

/// The dependencies that one task may access.
#[derive(Clone)]
pub struct TaskDependencies {
    all: Arc<Dependencies>,
    task: Arc<Task>,
}

impl TaskDependencies {
    /// Returns a secret that the task references. A secret driver may produce a separate value for
    /// each task. Such a value is stored as `<id>.<task ID>` and takes precedence.
    pub fn secret(&self, id: &str) -> Result<Arc<Secret>, TaskError> {
        let references = &self.task.spec().container().secrets;
        if !references.iter().any(|reference| reference.secret_id == id) {
            return Err(unauthorized("secret", id));
        }
        let stores = self.all.0.read();
        let task_specific_id = format!("{id}.{}", self.task.id);
        if let Some(task_specific) = stores.secrets.get(&task_specific_id) {
            let mut secret = Secret::clone(task_specific);
            secret.id = id.to_owned();
            return Ok(Arc::new(secret));
        }
        stores.require(stores.secrets.get(id), "secret", id)
    }

    /// Returns a config that the task references.
    pub fn config(&self, id: &str) -> Result<Arc<Config>, TaskError> {
        let references = &self.task.spec().container().configs;
        if !references.iter().any(|reference| reference.config_id == id) {
            return Err(unauthorized("config", id));
        }
        let stores = self.all.0.read();
        stores.require(stores.configs.get(id), "config", id)
    }
}

fn unauthorized(kind: &str, id: &str) -> TaskError {
    TaskError::Fatal(format!("task not authorized to access {kind} {id}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::task_spec::Runtime;
    use crate::api::types::{
        ConfigReference, ContainerSpec, SecretReference, TaskSpec, VolumeAttachment,
    };

    impl Dependencies {
        /// Returns the IDs of all secrets, configs and volumes.
        pub(crate) fn ids(&self) -> (Vec<String>, Vec<String>, Vec<String>) {
            let stores = self.0.read();
            (
                stores.secrets.keys().cloned().collect(),
                stores.configs.keys().cloned().collect(),
                stores.volumes.keys().cloned().collect(),
            )
        }
    }

    impl TaskDependencies {
        fn volume(&self, id: &str) -> Result<Arc<VolumeAssignment>, TaskError> {
            if !self.task.volumes.iter().any(|volume| volume.id == id) {
                return Err(unauthorized("volume", id));
            }
            let stores = self.all.0.read();
            stores.require(stores.volumes.get(id), "volume", id)
        }
    }

    fn change(item: Item, action: AssignmentAction) -> AssignmentChange {
        AssignmentChange {
            assignment: Some(Assignment { item: Some(item) }),
            action: action as i32,
        }
    }

    fn secret(id: &str) -> Item {
        Item::Secret(Secret {
            id: id.to_owned(),
            ..Default::default()
        })
    }

    fn config(id: &str) -> Item {
        Item::Config(Config {
            id: id.to_owned(),
            ..Default::default()
        })
    }

    fn task() -> Arc<Task> {
        let spec = ContainerSpec {
            secrets: ["s1", "s2", "s3"]
                .map(|id| SecretReference {
                    secret_id: id.to_owned(),
                    ..Default::default()
                })
                .to_vec(),
            configs: vec![ConfigReference {
                config_id: "c1".to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        };
        Arc::new(Task {
            id: "t".to_owned(),
            spec: Some(TaskSpec {
                runtime: Some(Runtime::Container(spec)),
                ..Default::default()
            }),
            volumes: vec![VolumeAttachment {
                id: "v1".to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        })
    }

    #[test]
    fn task_accesses_only_its_references() {
        use AssignmentAction::Update;
        let all = Dependencies::new();
        let view = all.for_task(task());
        assert!(
            matches!(view.secret("s1"), Err(TaskError::Temporary(_))),
            "no assignments yet"
        );
        all.replace(&[
            change(secret("s1"), Update),
            // The value of secret `s2` that is specific to task `t`.
            change(secret("s2.t"), Update),
            change(secret("other"), Update),
            change(config("c1"), Update),
            AssignmentChange::default(),
        ]);
        assert_eq!(view.secret("s1").unwrap().id, "s1");
        assert_eq!(view.secret("s2").unwrap().id, "s2");
        assert_eq!(view.config("c1").unwrap().id, "c1");
        for (id, text) in [
            ("s3", "secret s3 not found"),
            ("other", "task not authorized to access secret other"),
            ("s2.t", "task not authorized to access secret s2.t"),
        ] {
            assert_eq!(view.secret(id).unwrap_err(), TaskError::fatal(text));
        }
        assert_eq!(
            view.config("x").unwrap_err().to_string(),
            "task not authorized to access config x"
        );
        assert_eq!(
            view.volume("v1").unwrap_err().to_string(),
            "volume v1 not found"
        );
    }

    #[test]
    fn complete_set_drops_unlisted_secrets_and_configs_but_not_volumes() {
        use AssignmentAction::{Remove, Update};
        let all = Dependencies::new();
        let volume = Item::Volume(VolumeAssignment {
            id: "v1".to_owned(),
            ..Default::default()
        });
        all.replace(&[
            change(secret("s1"), Update),
            change(config("c1"), Update),
            change(volume.clone(), Update),
        ]);
        all.update(&[
            change(secret("s1"), Remove),
            change(secret("unknown"), Remove),
            change(secret("s2"), Update),
            change(config("c2"), Update),
        ]);
        // Formats the IDs as "<secrets> <configs> <volumes>".
        let ids = |all: &Dependencies| {
            let (secrets, configs, volumes) = all.ids();
            format!(
                "{} {} {}",
                secrets.join(","),
                configs.join(","),
                volumes.join(",")
            )
        };
        assert_eq!(ids(&all), "s2 c1,c2 v1");
        all.replace(&[change(secret("s3"), Update)]);
        assert_eq!(ids(&all), "s3  v1", "volumes stay until removed");
        all.replace(&[change(volume, Remove)]);
        assert_eq!(ids(&all), "  ");
    }
}
