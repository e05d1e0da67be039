//! The checks before a downgrade, which find stored state that the previous minor version would not
//! honour.
//!
//! That version opens the data of this one, so going back needs no restore. But it skips the
//! records that it does not know, and refuses a service spec with a label that it does not know.

use crate::api::labels::PREFIX;
use crate::api::naming::node_display_name;
use crate::api::task;
use crate::api::types::update_config::UpdateOrder;
use crate::api::types::{Annotations, Cluster, Node, Service};
use crate::services::model::remedy::{IN_STACK_FILE, Remedy};
use crate::services::model::volumes::class::{Affinity, DataUse};
use crate::services::model::volumes::copy::home_of;
use crate::services::model::volumes::decision::Home;
use crate::services::model::volumes::spec::Replica;
use crate::services::model::volumes::{moves, stored};
use crate::storage::{By, ReadTx, StoreError};

/// The labels of clusters, nodes and services that the previous version knows, without the prefix.
const PREVIOUS_LABELS: &str = "after down-node-retention drain-deadline failed-task-retention \
    heartbeat-grace history-bytes history-retention history-secret-retention history-specs \
    immutable-stack-data max-replicas max-unavailable pull-first release-command release-of \
    restart-delay-max run-deadline schedule stopped update-deadline volume-affinity";

/// Returns a sentence for each obstacle to a downgrade, with its remedy.
pub(crate) fn obstacles(view: &ReadTx) -> Result<Vec<String>, StoreError> {
    let mut found = Vec::new();
    let mut services = view.find::<Service>(By::All)?;
    services.sort_by_cached_key(|service| service.spec().annotations().name.clone());
    for service in services {
        let annotations = service.spec().annotations();
        let subject = format!("service {}", annotations.name);
        found.extend(new_labels(&subject, annotations));
        found.extend(data_obstacles(view, &service)?);
    }
    for stored in moves::all(view)? {
        found.push(format!(
            "tasks could start on the partial copy of {} on node {}; {}",
            stored.name(),
            stored.target_name,
            Remedy::cancel_move(&stored)
        ));
    }
    for node in view.find::<Node>(By::All)? {
        let subject = format!("node {}", node_display_name(&node));
        found.extend(new_labels(&subject, node.spec().annotations()));
    }
    for cluster in view.find::<Cluster>(By::All)? {
        found.extend(new_labels("the cluster", cluster.spec().annotations()));
    }
    Ok(found)
}

/// Returns a sentence for each way in which the previous version would put a service's data at risk.
fn data_obstacles(view: &ReadTx, service: &Service) -> Result<Vec<String>, StoreError> {
    let mut found = Vec::new();
    let spec = service.spec();
    let name = &spec.annotations().name;
    let policy = stored::policy(view, service)?;
    let Some(first) = Replica::of_service(service, 1) else {
        return Ok(found);
    };

    // That version has no claims, and lets a database with `prefer` or with several replicas start first.
    if first.database(&policy).is_some() {
        let orders = [spec.update().order(), spec.rollback().order()];
        let is_plain = policy.label.is_none() && task::replicas(service) <= 1;
        if !is_plain
            && policy.label != Some(Affinity::Require)
            && orders.contains(&UpdateOrder::StartFirst)
        {
            let remedy = Remedy::StopFirst {
                service: name.clone(),
            };
            found.push(format!(
                "service {name} would start a second database server on its data in an update; {remedy}"
            ));
        }
        if first.shared_files(&policy).is_some()
            && policy.affinity() == Affinity::Require
            && !first.names_node()
        {
            found.push(format!(
                "service {name} would start a second database server on its share if its node were cut \
                 off; pin it with `docker service update --constraint-add node.hostname==NODE \
                 {name}`{IN_STACK_FILE}"
            ));
        }
        if first.shares_database_among_slots(&policy) && spec.task().placement().max_replicas != 1 {
            found.push(format!(
                "service {name} could run two replicas on one database's files; run `docker service \
                 update --replicas-max-per-node 1 {name}`{IN_STACK_FILE}"
            ));
        }
    }

    // The remaining risk concerns a replica that waits for its home.
    let can_move = task::is_replicated(service) && !first.names_node();
    if !can_move || policy.is_one_off || policy.affinity() != Affinity::Require {
        return Ok(found);
    }
    let mut homes = Vec::new();
    for volume in stored::of_service(view, name)? {
        if let Some(home) = home_of(&stored::copies_of(&volume, name))
            && Replica::of_service(service, volume.slot)
                .is_some_and(|it| it.keeps(&volume.name, &policy))
        {
            homes.push(Home::new(&volume.name, home));
        }
    }
    if let Some(home) = homes
        .first()
        .filter(|_| !DataUse::of(spec).has_home_in_previous_version())
    {
        found.push(format!(
            "service {name} would not stay with {home}; {}{IN_STACK_FILE}",
            if task::replicas(service) > 1 {
                "give each replica a named volume too".to_owned()
            } else {
                format!(
                    "pin it with `docker service update --constraint-add node.id=={} {name}`",
                    home.node_id
                )
            }
        ));
    }
    Ok(found)
}

fn new_labels(subject: &str, annotations: &Annotations) -> impl Iterator<Item = String> {
    let names = annotations.labels.keys();
    names
        .filter_map(|name| name.strip_prefix(PREFIX))
        .filter(|name| !PREVIOUS_LABELS.split(' ').any(|known| known == *name))
        .map(move |name| {
            format!(
                "the label {PREFIX}{name} of {subject} would have no effect, and could make \
                 updates fail; remove it, also from any stack file"
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Tx;
    use crate::storage::testutil::TestStore;

    #[tokio::test]
    async fn only_labels_that_the_previous_version_lacks_are_obstacles() {
        let names = ["swarmmanager.pull-first", "swarmmanager.future", "team"];
        let annotations = Annotations {
            name: "db".into(),
            labels: names.map(|name| (name.to_owned(), String::new())).into(),
            ..Annotations::default()
        };

        let store = TestStore::new();
        let stored = store.update(|tx: &mut Tx| -> Result<(), StoreError> {
            let mut service = Service {
                id: "s1".into(),
                ..Service::default()
            };
            service.spec.get_or_insert_default().annotations = Some(annotations.clone());
            tx.create(service)?;

            let mut node = Node {
                id: "n1".into(),
                ..Node::default()
            };
            node.spec.get_or_insert_default().annotations = Some(annotations.clone());
            tx.create(node)?;

            let mut cluster = Cluster {
                id: "c1".into(),
                ..Cluster::default()
            };
            cluster.spec.get_or_insert_default().annotations = Some(annotations.clone());
            tx.create(cluster)?;
            Ok(())
        });
        stored.await.unwrap();

        let expected = ["service db", "node db", "the cluster"].map(|subject| {
            format!(
                "the label swarmmanager.future of {subject} would have no effect, and could make \
                 updates fail; remove it, also from any stack file"
            )
        });
        assert_eq!(store.view(obstacles).unwrap(), expected);
    }
}
