//! The stored state that prevents a revert, because a Docker Engine leader would not honour it.
//!
//! This is the only list of such state. `swarmctl migrate` prints it before a revert, and the leader
//! promotes no Engine until it is empty.

use tonic::Status;

use super::NAMES_MAX;
use crate::api::admin::RevertObstacle;
use crate::api::naming::node_display_name;
use crate::api::release;
use crate::api::types::{Cluster, Service, node_status};
use crate::identity::keys::ca_key;
use crate::services::model::engine_leader::{self, UnfinishedRestore};
use crate::services::model::variables;
use crate::services::model::volumes::awaited;
use crate::services::model::workload::{Goal, Workload};
use crate::storage::{By, ReadTx, StoreError};

/// Returns the obstacles to a revert. Reads every service and every live task.
pub(super) fn list(view: &ReadTx) -> Result<Vec<RevertObstacle>, StoreError> {
    let mut obstacles = of_restore(view)?;
    obstacles.extend(of_services(view)?);

    let mut encrypted = Vec::new();
    for cluster in view.find::<Cluster>(By::All)? {
        if ca_key::is_encrypted(&cluster.root_ca().ca_key) {
            encrypted.push(cluster.id.clone());
        }
    }
    obstacles.push(obstacle(
        "the root CA key is encrypted in cluster",
        encrypted,
        "Engines cannot sign with it. Remove the passphrase.",
    ));

    obstacles.retain(|obstacle| !obstacle.objects.is_empty());
    Ok(obstacles)
}

/// Returns the error with which a promotion fails because of `obstacle`.
pub(super) fn refusal(obstacle: &RevertObstacle) -> Status {
    let RevertObstacle {
        problem,
        objects,
        remedy,
        ..
    } = obstacle;

    let mut names = objects[..objects.len().min(NAMES_MAX)].join(", ");
    if objects.len() > NAMES_MAX {
        names += &format!(" and {} more", objects.len() - NAMES_MAX);
    }
    Status::failed_precondition(format!(
        "cannot promote the Engines: {problem}: {names}. {remedy}"
    ))
}

/// Returns one entry for each part of a restore, with the objects for which it is unfinished.
fn of_restore(view: &ReadTx) -> Result<Vec<RevertObstacle>, StoreError> {
    let mut paused = Vec::new();
    let mut with_placeholders = Vec::new();
    let mut connected = Vec::new();
    let mut absent = Vec::new();
    for part in engine_leader::unfinished_restore(view)? {
        match part {
            UnfinishedRestore::Pause => {
                let clusters = view.find::<Cluster>(By::All)?;
                paused.extend(clusters.iter().map(|cluster| cluster.id.clone()));
            }
            UnfinishedRestore::Placeholders(node) => {
                with_placeholders.push(node_display_name(&node));
            }
            UnfinishedRestore::NotCaughtUp(node) => {
                let is_connected = node.status().state() == node_status::State::Ready;
                let names = if is_connected {
                    &mut connected
                } else {
                    &mut absent
                };
                names.push(node_display_name(&node));
            }
        }
    }

    // A volume that no service mounts is no obstacle. The promotion ends the wait for it.
    let mut volumes = awaited::list_with_users(view)?;
    volumes.retain(|volume| !volume.service.is_empty());

    Ok(vec![
        obstacle(
            "Engines would end the pause after the restore of cluster",
            paused,
            "Run `swarmctl cluster resume`.",
        ),
        obstacle(
            "Engines would delete the containers that the backup lacked on nodes",
            with_placeholders,
            "Save their data, and run `swarmctl cluster remove-placeholders`.",
        ),
        obstacle(
            "nodes that have not caught up with the restore could lose containers and overlay \
             networks",
            absent,
            "Start each and wait until it has been connected for a minute, or remove it.",
        ),
        temporary_obstacle(
            "nodes are still catching up with the restore",
            connected,
            "That takes about a minute after the cluster has resumed.",
        ),
        obstacle(
            "Engines would not wait for the volumes of a restored host",
            volumes.into_iter().map(|volume| volume.name).collect(),
            "Copy their files, and run `swarmctl volume accept VOLUME`. Add --allow-empty for a \
             volume that needs no data.",
        ),
    ])
}

/// Returns one entry for each feature that Engines lack, with the services that depend on it now.
fn of_services(view: &ReadTx) -> Result<Vec<RevertObstacle>, StoreError> {
    let mut stopped = Vec::new();
    let mut held = Vec::new();
    let mut running_commands = Vec::new();
    view.each::<Service>(By::All, |service| {
        let name = || service.spec().annotations().name.clone();
        match Workload::of(service).goal {
            Goal::Stopped => stopped.push(name()),
            Goal::Held => held.push(name()),
            Goal::Run if release::is_owned(service) => running_commands.push(name()),
            Goal::Run | Goal::Idle => {}
        }
    })?;

    Ok(vec![
        obstacle(
            "Engines would start the stopped services",
            stopped,
            "Run `swarmctl stack start STACK`, or remove them.",
        ),
        obstacle(
            "Engines would roll out services whose release command has not succeeded",
            held,
            "Wait for the command, or run `swarmctl service rollback SERVICE`.",
        ),
        temporary_obstacle(
            "release commands are still running in the jobs",
            running_commands,
            "`swarmctl service explain JOB` shows their progress.",
        ),
        obstacle(
            "Engines would not fill in secrets and node labels in the variables of services",
            Vec::from_iter(variables::lookup_users(view)?),
            "Deploy each without those templates, and wait for the update. Then replace its \
             previous spec with `docker service update --label-add revert=$(date +%s) SERVICE`.",
        ),
    ])
}

fn obstacle(problem: &str, mut objects: Vec<String>, remedy: &str) -> RevertObstacle {
    objects.sort();
    RevertObstacle {
        problem: problem.to_owned(),
        objects,
        remedy: remedy.to_owned(),
        is_temporary: false,
    }
}

fn temporary_obstacle(problem: &str, objects: Vec<String>, remedy: &str) -> RevertObstacle {
    RevertObstacle {
        is_temporary: true,
        ..obstacle(problem, objects, remedy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admin::{AwaitedVolume, Placeholder, RestorePhase, RestoredNode};
    use crate::api::labels::RELEASE_COMMAND_LABEL;
    use crate::api::stack;
    use crate::api::types::{
        ContainerSpec, Mount, Node, ReplicatedJob, ReplicatedService, mount, service_spec,
        task_spec,
    };
    use crate::services::model::restore;
    use crate::storage::Tx;
    use crate::storage::testutil::TestStore;

    /// Returns the obstacles in a store with one cluster, and whatever `fill` adds.
    async fn obstacles_after(
        fill: impl FnOnce(&mut Tx) -> Result<(), StoreError> + Send,
    ) -> Vec<String> {
        let store = TestStore::new();
        let stored = store.update(|tx: &mut Tx| {
            let mut cluster = Cluster {
                id: "c1".into(),
                ..Cluster::default()
            };
            let spec = cluster.spec.get_or_insert_default();
            spec.annotations.get_or_insert_default().name = "default".into();
            tx.create(cluster)?;
            fill(tx)
        });
        stored.await.unwrap();

        let describe = |it: RevertObstacle| {
            let suffix = if it.is_temporary { " (temporary)" } else { "" };
            format!("{}: {}{suffix}", it.problem, it.objects.join(", "))
        };
        let obstacles = store.view(list).unwrap();
        obstacles.into_iter().map(describe).collect()
    }

    fn node(name: &str, state: node_status::State) -> Node {
        let mut node = Node {
            id: format!("id-{name}"),
            ..Node::default()
        };
        node.description.get_or_insert_default().hostname = name.into();
        node.status.get_or_insert_default().set_state(state);
        node
    }

    fn service(name: &str, labels: &[(&str, &str)], container: ContainerSpec) -> Service {
        let mut service = Service {
            id: format!("id-{name}"),
            ..Service::default()
        };
        let spec = service.spec.get_or_insert_default();
        spec.mode = Some(service_spec::Mode::Replicated(ReplicatedService {
            replicas: 1,
        }));
        spec.task.get_or_insert_default().runtime = Some(task_spec::Runtime::Container(container));

        let annotations = spec.annotations.get_or_insert_default();
        annotations.name = name.into();
        for (label, value) in labels {
            annotations.labels.insert((*label).into(), (*value).into());
        }
        service
    }

    #[tokio::test]
    async fn every_unfinished_part_of_a_restore_is_listed() {
        use node_status::State::{Down, Ready};

        let obstacles = obstacles_after(|tx| {
            restore::set_phase(tx, RestorePhase::Differs)?;

            for (name, state, has_caught_up) in [
                ("done", Ready, true),
                ("kept", Ready, true),
                ("off", Down, false),
                ("slow", Ready, false),
            ] {
                let node = node(name, state);
                let mut restored = RestoredNode {
                    node_id: node.id.clone(),
                    has_reported: has_caught_up,
                    has_keys: has_caught_up,
                    ..RestoredNode::default()
                };
                if name == "kept" {
                    let placeholder = Placeholder::default();
                    restored.placeholders.insert("t1".into(), placeholder);
                }
                tx.put_record(&restored, node.id.as_str())?;
                tx.create(node)?;
            }

            // Two volumes are awaited, and a service mounts only the first.
            for name in ["data", "unused"] {
                let volume = AwaitedVolume {
                    node_id: "id-done".into(),
                    name: name.into(),
                    ..AwaitedVolume::default()
                };
                tx.put_record(&volume, volume.key())?;
            }
            let mut container = ContainerSpec::default();
            container.mounts.push(Mount {
                r#type: mount::Type::Volume.into(),
                source: "data".into(),
                ..Mount::default()
            });
            tx.create(service("db", &[], container)).map(drop)
        });

        assert_eq!(
            obstacles.await,
            [
                "Engines would end the pause after the restore of cluster: c1",
                "Engines would delete the containers that the backup lacked on nodes: kept",
                "nodes that have not caught up with the restore could lose containers and overlay \
                 networks: off",
                "nodes are still catching up with the restore: slow (temporary)",
                "Engines would not wait for the volumes of a restored host: data",
            ]
        );
    }

    #[tokio::test]
    async fn services_that_need_a_swarmd_leader_are_listed() {
        let obstacles = obstacles_after(|tx| {
            let plain = ContainerSpec::default;
            tx.create(service("plain", &[], plain()))?;

            let mut stopped = service("api", &[], plain());
            stack::set_stopped(stopped.spec.get_or_insert_default(), true);
            tx.create(stopped)?;

            // The wait for a release command is stored as an iteration of a service that is no job.
            let mut held = service("web", &[(RELEASE_COMMAND_LABEL, "migrate")], plain());
            let status = held.job_status.get_or_insert_default();
            status.job_iteration.get_or_insert_default();
            tx.create(held)?;

            let owner = ("swarmmanager.release-of", "id-web");
            let mut job = service("web.release", &[owner], plain());
            let mode = service_spec::Mode::ReplicatedJob(ReplicatedJob::default());
            job.spec.get_or_insert_default().mode = Some(mode);
            tx.create(job)?;

            let mut container = plain();
            container.env.push(r#"KEY={{secret "key"}}"#.into());
            tx.create(service("db", &[], container)).map(drop)
        });

        assert_eq!(
            obstacles.await,
            [
                "Engines would start the stopped services: api",
                "Engines would roll out services whose release command has not succeeded: web",
                "release commands are still running in the jobs: web.release (temporary)",
                "Engines would not fill in secrets and node labels in the variables of services: db",
            ]
        );
    }

    #[test]
    fn refusal_names_a_limited_number_of_objects() {
        let names = ('a'..='l').map(String::from).collect();
        assert_eq!(
            refusal(&obstacle("letters", names, "Remove them.")).message(),
            "cannot promote the Engines: letters: a, b, c, d, e, f, g, h, i, j and 2 more. Remove \
             them."
        );
    }
}
