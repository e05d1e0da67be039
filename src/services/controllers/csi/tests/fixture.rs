//! A store with the volume service, and a controller that logs its calls and fails on request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::api::csi;
use crate::api::types::{
    Annotations, Driver, Node, NodeCsiInfo, Task, TaskState, Volume, VolumeAccessMode,
    VolumeAttachment, VolumeSpec,
};
use crate::services::controllers::csi::controller::{
    CallError, Capabilities, Connector, Controller,
};
use crate::services::controllers::csi::service;
use crate::services::leader::{Ready, Term};
use crate::services::model::csi::{state, stored};
use crate::services::testutil::objects;
use crate::storage::testutil::TestStore;
use crate::storage::{StoreError, StoreObject, Tx};

#[derive(Clone, Copy)]
pub(super) enum Fault {
    Refuse,
    RefuseWith(&'static str),
    LoseAnswer,
    Hang,
}

#[derive(Default)]
pub(super) struct PluginState {
    pub capabilities: Capabilities,
    /// By the call's line in the log, or `connect`.
    faults: BTreeMap<String, Fault>,
    log: Vec<String>,
    pub last_create: csi::CreateVolumeRequest,
    pub last_attach: csi::ControllerPublishVolumeRequest,
}

/// The driver `disk:latest`. Connecting to any other hangs.
#[derive(Clone, Default)]
pub(super) struct Plugin(pub Arc<Mutex<PluginState>>);

impl Plugin {
    async fn call(&self, line: String) -> Result<(), CallError> {
        self.0.lock().log.push(line.clone());
        self.apply_fault(&line).await
    }

    async fn apply_fault(&self, line: &str) -> Result<(), CallError> {
        let fault = self.0.lock().faults.get(line).copied();
        match fault {
            None => Ok(()),
            Some(Fault::Refuse) => Err(CallError::Refused("refused".into())),
            Some(Fault::RefuseWith(text)) => Err(CallError::Refused(text.into())),
            Some(Fault::LoseAnswer) => Err(CallError::Uncertain("lost".into())),
            Some(Fault::Hang) => std::future::pending().await,
        }
    }
}

impl Connector for Plugin {
    fn connect(&self, driver: &str) -> BoxFuture<'static, Result<Arc<dyn Controller>, CallError>> {
        if driver != "disk:latest" {
            return Box::pin(std::future::pending());
        }
        let plugin = self.clone();
        Box::pin(async move {
            plugin.apply_fault("connect").await?;
            Ok(Arc::new(plugin) as Arc<dyn Controller>)
        })
    }
}

impl Controller for Plugin {
    fn capabilities(&self) -> Capabilities {
        self.0.lock().capabilities
    }

    fn create(
        &self,
        request: csi::CreateVolumeRequest,
    ) -> BoxFuture<'_, Result<csi::Volume, CallError>> {
        self.0.lock().last_create = request.clone();
        Box::pin(async move {
            self.call(format!("create {}", request.name)).await?;
            Ok(csi::Volume {
                volume_id: request.name.to_uppercase(),
                volume_context: [("pool".into(), "fast".into())].into(),
                ..csi::Volume::default()
            })
        })
    }

    fn attach(
        &self,
        request: csi::ControllerPublishVolumeRequest,
    ) -> BoxFuture<'_, Result<BTreeMap<String, String>, CallError>> {
        let line = format!("attach {} {}", request.volume_id, request.node_id);
        self.0.lock().last_attach = request;
        Box::pin(async move {
            self.call(line).await?;
            Ok([("device".into(), "/dev/sdb".into())].into())
        })
    }

    fn detach(
        &self,
        request: csi::ControllerUnpublishVolumeRequest,
    ) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(self.call(format!("detach {} {}", request.volume_id, request.node_id)))
    }

    fn delete(&self, request: csi::DeleteVolumeRequest) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(self.call(format!("delete {}", request.volume_id)))
    }
}

/// Returns a single-node volume of the driver `disk`, whose ID is its name.
pub(super) fn volume(name: &str) -> Volume {
    Volume {
        id: name.to_owned(),
        spec: Some(VolumeSpec {
            annotations: Some(Annotations {
                name: name.to_owned(),
                ..Annotations::default()
            }),
            driver: Some(Driver {
                name: "disk".into(),
                ..Driver::default()
            }),
            access_mode: Some(VolumeAccessMode::default()),
            ..VolumeSpec::default()
        }),
        ..Volume::default()
    }
}

/// Returns a running task with the volume `v`.
pub(super) fn task(id: &str, node_id: &str) -> Task {
    let mut task = Task {
        id: id.to_owned(),
        node_id: node_id.to_owned(),
        desired_state: TaskState::Running.into(),
        volumes: vec![VolumeAttachment {
            id: "v".into(),
            ..VolumeAttachment::default()
        }],
        ..Task::default()
    };
    let status = task.status.get_or_insert_default();
    status.set_state(TaskState::Running);
    task
}

/// Lets the workers finish what is due. Paused time advances only once all tasks are idle.
pub(super) async fn settle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

/// A cluster with the nodes `n1` and `n2`. The plugin's IDs are the swarm's in upper case. Methods
/// without a volume's name act on `v`.
pub(super) struct Fixture {
    pub store: TestStore,
    pub plugin: Plugin,
    cancel: CancellationToken,
}

impl Fixture {
    pub(super) async fn without_leader() -> Fixture {
        let fixture = Fixture {
            store: TestStore::new(),
            plugin: Plugin::default(),
            cancel: CancellationToken::new(),
        };
        fixture.plugin.0.lock().capabilities = Capabilities {
            creates: true,
            attaches: true,
        };
        for id in ["n1", "n2"] {
            let mut node = objects::node(id);
            node.description.get_or_insert_default().csi_info = vec![NodeCsiInfo {
                plugin_name: "disk:latest".into(),
                node_id: id.to_uppercase(),
                ..NodeCsiInfo::default()
            }];
            fixture.create(node).await;
        }
        fixture
    }

    pub(super) async fn new() -> Fixture {
        let mut fixture = Fixture::without_leader().await;
        fixture.change_leader().await;
        fixture
    }

    /// Returns a cluster in which task `t1` uses `v` on `n1`.
    pub(super) async fn attached() -> Fixture {
        let fixture = Fixture::new().await;
        fixture.create(volume("v")).await;
        fixture.assign("t1", "n1").await;
        assert_eq!(fixture.calls(), ["create v", "attach V N1"]);
        fixture
    }

    pub(super) async fn change_leader(&mut self) {
        std::mem::take(&mut self.cancel).cancel();
        let term = Term {
            raft_term: 1,
            store: self.store.store(),
            cluster_id: "cluster".to_owned(),
            node_id: "leader".to_owned(),
            cancel: self.cancel.clone(),
        };
        let service = service::leader_service(Arc::new(self.plugin.clone()));
        tokio::spawn(service.run(term, Ready(oneshot::channel().0), &mut Default::default()));
        settle().await;
    }

    pub(super) async fn update(&self, f: impl FnOnce(&mut Tx) -> Result<(), StoreError> + Send) {
        self.store.update(f).await.unwrap();
        settle().await;
    }

    pub(super) async fn create<T: StoreObject>(&self, object: T) {
        self.update(|tx| tx.create(object).map(drop)).await;
    }

    pub(super) async fn change<T: StoreObject>(&self, id: &str, f: impl FnOnce(&mut T)) {
        let mut object = self.get::<T>(id).unwrap();
        f(&mut object);
        self.update(|tx| tx.overwrite(object).map(drop)).await;
    }

    pub(super) fn get<T: StoreObject>(&self, id: &str) -> Option<T> {
        let object = self.store.view(|view| view.get::<T>(id));
        object.unwrap().map(Arc::unwrap_or_clone)
    }

    pub(super) fn volume(&self) -> Volume {
        self.get("v").unwrap()
    }

    /// Assigns a task, as the scheduler does.
    pub(super) async fn assign(&self, task_id: &str, node_id: &str) {
        let node: Node = self.get(node_id).unwrap();
        self.update(|tx| {
            tx.create(task(task_id, node_id))?;
            state::request_publish(tx, self.volume(), &node)
        })
        .await;
    }

    pub(super) async fn tell_to_stop(&self, task_id: &str) {
        let stop = |task: &mut Task| task.set_desired_state(TaskState::Shutdown);
        self.change(task_id, stop).await;
    }

    pub(super) async fn report_stopped(&self, task_id: &str) {
        self.change(task_id, |task: &mut Task| {
            let status = task.status.get_or_insert_default();
            status.set_state(TaskState::Shutdown);
        })
        .await;
    }

    pub(super) async fn report_unpublished(&self, node_id: &str) {
        self.update(|tx| state::confirm_unpublished(tx, "v", node_id))
            .await;
    }

    pub(super) async fn remove_volume(&self) {
        self.change("v", |volume: &mut Volume| volume.pending_delete = true)
            .await;
    }

    pub(super) fn inject(&self, call: &str, fault: Fault) {
        self.plugin.0.lock().faults.insert(call.to_owned(), fault);
    }

    pub(super) fn heal(&self) {
        self.plugin.0.lock().faults.clear();
    }

    /// Returns the calls since the last time.
    pub(super) fn calls(&self) -> Vec<String> {
        std::mem::take(&mut self.plugin.0.lock().log)
    }

    pub(super) fn statuses(&self) -> Vec<String> {
        let statuses = self.volume().publish_status.into_iter();
        Vec::from_iter(statuses.map(|it| format!("{} {:?}", it.node_id, it.state())))
    }

    pub(super) fn errors(&self) -> Vec<String> {
        let record = self.store.view(|view| stored::get(view, "v")).unwrap();
        Vec::from_iter(stored::errors(&self.volume(), &record).map(str::to_owned))
    }
}
