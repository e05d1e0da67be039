//! Resolution of driver secrets, whose values come from a plugin, in outgoing assignment messages.
//!
//! The plugin decides whether a value is shared by all tasks. A shared value is fetched once per
//! stream and sent under the secret's ID. A task-specific one is fetched per task, sent under the
//! ID `<secret ID>.<task ID>`, and removed once the task no longer uses it. If a fetch fails, the
//! task is sent without the secret and fails on the node.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use crate::api::types::assignment::Item;
use crate::api::types::assignment_change::AssignmentAction;
use crate::api::types::{Assignment, AssignmentChange, Secret, SecretSpec};
use crate::identity::auth::audit::warn_limited;
use crate::services::plugins::Plugins;
use crate::services::rpc::secret_driver::{self, DriverError, SecretValue};

/// The driver secrets in use on one assignment stream, by ID.
#[derive(Default)]
pub(crate) struct DriverSecrets(BTreeMap<String, DriverSecret>);

#[derive(Default)]
struct DriverSecret {
    spec: SecretSpec,
    shared_value_sent: bool,
    /// Tasks that were sent a value of their own.
    tasks_with_own_value: BTreeSet<String>,
}

impl DriverSecrets {
    /// Removes the driver secrets, which have no value, from `changes`. Prepends the values that
    /// the tasks in `changes` need, and the removals of unused task-specific values. `users_of`
    /// returns the IDs of the tasks that use a secret.
    pub(crate) async fn resolve<'a>(
        &mut self,
        changes: &mut Vec<AssignmentChange>,
        users_of: impl Fn(&str) -> Option<&'a HashSet<Arc<str>>>,
        plugins: &Plugins,
    ) {
        // Keep the specs of the driver secrets, from which their values are fetched below.
        changes.retain(|change| match item_of(change) {
            Some(Item::Secret(Secret {
                id,
                spec: Some(spec),
                ..
            })) if spec.driver.is_some() => {
                self.0.entry(id.clone()).or_default().spec = spec.clone();
                false
            }
            _ => true,
        });

        let mut resolved = Vec::new();
        for (id, secret) in &mut self.0 {
            let users = users_of(id);
            let is_used_by = |task_id: &str| users.is_some_and(|users| users.contains(task_id));

            // Withdraw the values that were fetched for tasks which no longer use the secret.
            for task_id in secret
                .tasks_with_own_value
                .extract_if(.., |task_id| !is_used_by(task_id))
            {
                let id = format!("{id}.{task_id}");
                let removed = Secret {
                    id,
                    ..Default::default()
                };
                resolved.push(secret_change(AssignmentAction::Remove, removed));
            }

            // Fetch a value for each task in this message that uses the secret and has none yet.
            for change in changes.iter() {
                let Some(Item::Task(task)) = item_of(change) else {
                    continue;
                };
                if secret.shared_value_sent
                    || secret.tasks_with_own_value.contains(&task.id)
                    || !is_used_by(&task.id)
                {
                    continue;
                }

                match secret_driver::fetch(plugins, &secret.spec, task).await {
                    Ok(value) => resolved.push(secret.record_delivery(id, &task.id, value)),
                    Err(error) => {
                        warn_limited!(&id, secret = id, task = task.id, %error, "cannot fetch secret");
                        // Skip the other tasks, so that a hung plugin or Engine costs one
                        // timeout per secret.
                        if matches!(error, DriverError::Timeout | DriverError::Unreachable(_)) {
                            break;
                        }
                    }
                }
            }
        }

        self.0.retain(|id, _| users_of(id).is_some());
        changes.splice(..0, resolved);
    }
}

impl DriverSecret {
    /// Records that `value` is being sent for a task, and returns the change that carries it.
    fn record_delivery(&mut self, id: &str, task_id: &str, value: SecretValue) -> AssignmentChange {
        let id = if value.task_specific {
            self.tasks_with_own_value.insert(task_id.to_owned());
            format!("{id}.{task_id}")
        } else {
            self.shared_value_sent = true;
            id.to_owned()
        };

        let spec = Some(SecretSpec {
            data: value.data,
            ..self.spec.clone()
        });
        let secret = Secret {
            id,
            spec,
            internal: value.task_specific,
            meta: None,
        };
        secret_change(AssignmentAction::Update, secret)
    }
}

pub(super) fn item_of(change: &AssignmentChange) -> Option<&Item> {
    change.assignment.as_ref()?.item.as_ref()
}

fn secret_change(action: AssignmentAction, secret: Secret) -> AssignmentChange {
    AssignmentChange {
        assignment: Some(Assignment {
            item: Some(Item::Secret(secret)),
        }),
        action: action.into(),
    }
}
