//! The copy of the data while the replicas are stopped, and the removal of a partial copy.

use std::path::Path;
use std::time::Duration;

use anyhow::{bail, ensure};

use super::archive::{Meter, first_difference};
use super::engine::Engine;
use super::lease::Lease;
use super::mounter::{self, Mounter};
use super::survey::{Action, Found, Item, clearing};
use super::users::Containers;
use swarm_manager::api::admin::step_move_request::Step;
use swarm_manager::api::admin::{MovedReplica, ServiceMove};
use swarm_manager::api::naming::describe_volumes;
use swarm_manager::note;

/// Time after which Linux has written its dirty pages by itself. It begins after 30 to 35 seconds.
const WRITEBACK_TIME: Duration = Duration::from_secs(60);

pub struct Transfer {
    pub source: Engine,
    pub target: Engine,
    pub items: Vec<Item>,
    pub can_sync: bool,
}

impl Transfer {
    /// Refuses while a container could change the data on either host, or holds a volume to replace.
    /// The tasks of the replicas in `stopping` do not count.
    pub async fn check_users(&mut self, stopping: &[MovedReplica]) -> anyhow::Result<()> {
        let (on_source, on_target) = tokio::try_join!(
            Containers::read(&mut self.source),
            Containers::read(&mut self.target)
        )?;
        for item in self.items.iter().filter(|it| it.action.writes()) {
            for user in on_source.users(&item.name) {
                if user.is_running
                    && user.can_write
                    && !stopping.iter().any(|it| user.is_task_of(it))
                {
                    return Err(user.obstacle(&item.name, &self.source));
                }
            }
            for user in on_target.users(&item.name) {
                // Any container keeps a volume from being replaced. Those of ended tasks can be removed.
                let stays = user.is_running || (user.service.is_none() && !user.is_mounter());
                let holds_volume = item.action == Action::Replace && stays && !user.is_above;
                if holds_volume || (user.is_running && user.can_write) {
                    return Err(user.obstacle(&item.name, &self.target));
                }
            }
        }
        Ok(())
    }

    /// Copies the data. On success, it is equal on both hosts, and on the target's disk.
    pub async fn run(&mut self, lease: &Lease) -> anyhow::Result<()> {
        self.check_users(&[]).await?;
        self.remove_mounters().await?;
        self.check_target_is_unchanged().await?;
        lease.step(Step::Copy).await?;
        fail::fail_point!("move::stopped");

        let mut mounters = Vec::new();
        let (source, target) = (&mut self.source, &mut self.target);
        let copied = self.items.iter().filter(|it| it.action.writes());
        let total = copied.clone().filter(|it| it.action != Action::Nested);
        let total = total.filter_map(|it| it.bytes).sum();

        let meter = Meter::default();
        let copy = async {
            for item in copied {
                mounters.push((item, copy(item, source, target, lease, &meter).await?));
            }
            Ok(())
        };
        meter.watch("copying", total, copy).await?;
        fail::fail_point!("move::copied");

        // Reading the source once more also finds a byte that was damaged on its way here, and a writer
        // that is no container.
        let (access, meter) = (target.access.clone(), Meter::default());
        let compare = async {
            for (item, [reader, writer]) in &mounters {
                let (original, copy) = tokio::try_join!(reader.read(source), writer.read(target))?;
                if let Some(path) = first_difference(original, meter.count(copy)).await? {
                    bail!(
                        "the copy of {} differs from the original at ./{}; if no program on the hosts \
                         writes there, repeat the command",
                        describe_volumes(&[&item.name]),
                        path.display()
                    );
                }
            }
            Ok(())
        };
        let sync = async { Ok(self.can_sync && access.run("sync").await.is_some()) };
        let ((), is_synced) = tokio::try_join!(meter.watch("comparing", total, compare), sync)?;
        if !is_synced {
            note!(
                "Waiting a minute for node {} to write the copy to its disk.",
                target.node
            );
            tokio::time::sleep(WRITEBACK_TIME).await;
        }

        for (_, [reader, writer]) in mounters {
            tokio::try_join!(
                reader.remove(&mut self.source),
                writer.remove(&mut self.target)
            )?;
        }
        self.check_users(&[]).await?;
        self.remove_images().await
    }

    /// Refuses if files have appeared on the target since the operator was asked.
    async fn check_target_is_unchanged(&mut self) -> anyhow::Result<()> {
        let has_files = |found: &Option<Found>| found.as_ref().is_some_and(|it| it.has_files);
        for item in self
            .items
            .iter()
            .filter(|it| it.action.writes() && !has_files(&it.on_target))
        {
            ensure!(
                !has_files(&Found::on_target(&mut self.target, &item.name).await?),
                "files have appeared in {} on node {}; repeat the command",
                describe_volumes(&[&item.name]),
                self.target.node
            );
        }
        Ok(())
    }

    /// Removes the mounters of an earlier command, which can then write no more.
    async fn remove_mounters(&mut self) -> anyhow::Result<()> {
        let names = Vec::from_iter(self.items.iter().map(|it| it.name.as_str()));
        tokio::try_join!(
            remove_mounters(&mut self.source, &names),
            remove_mounters(&mut self.target, &names)
        )
        .map(drop)
    }

    pub async fn remove_images(&mut self) -> anyhow::Result<()> {
        tokio::try_join!(
            mounter::remove_image(&mut self.source),
            mounter::remove_image(&mut self.target)
        )
        .map(drop)
    }
}

/// Copies one item. Returns its mounters on the source and on the target.
async fn copy(
    item: &Item,
    source: &mut Engine,
    target: &mut Engine,
    lease: &Lease,
    meter: &Meter,
) -> anyhow::Result<[Mounter; 2]> {
    let name = &item.name;
    if item.action == Action::Replace {
        remove_volume(target, name, lease).await?;
    }
    if !item.volume.is_null() {
        // The source would create a missing volume for the mounter, and we would copy nothing.
        source.get(&format!("/volumes/{name}")).await?;
        target.post("/volumes/create", &item.volume).await?;
    }
    let Some(reader) = Mounter::reader(source, name, item.shape).await? else {
        bail!("node {} no longer has {name}", source.node);
    };
    let writer = Mounter::writer(target, name, item.shape).await?;

    // A command that takes the move over after this check will find the writer, and remove it.
    if item.action != Action::Nested {
        lease.step(Step::Renew).await?;
        let archive = meter.count(reader.read(source).await?);
        writer.write(target, archive).await?;
    }
    Ok([reader, writer])
}

async fn remove_mounters(engine: &mut Engine, names: &[&str]) -> anyhow::Result<()> {
    let containers = Containers::read(engine).await?;
    for user in names.iter().flat_map(|name| containers.users(name)) {
        if user.is_mounter() {
            engine.delete(&format!("/containers/{}", user.id)).await?;
        }
    }
    Ok(())
}

/// Removes a volume, and the containers of ended tasks that would keep it.
async fn remove_volume(engine: &mut Engine, name: &str, lease: &Lease) -> anyhow::Result<()> {
    for user in Containers::read(engine).await?.users(name) {
        if user.service.is_some() && !user.is_running && !user.is_above {
            engine.delete(&format!("/containers/{}", user.id)).await?;
        }
    }
    lease.step(Step::Renew).await?;
    engine.delete(&format!("/volumes/{name}")).await
}

/// Removes the containers and the image that a move has left on an Engine.
pub async fn tidy(engine: &mut Engine, plan: &ServiceMove) -> anyhow::Result<()> {
    remove_mounters(
        engine,
        &Vec::from_iter(plan.data.iter().map(|it| it.name.as_str())),
    )
    .await?;
    mounter::remove_image(engine).await
}

/// Removes the partial copy of a `cancelled` move, and ends that move. Fails with the steps for what only
/// the operator can remove.
pub async fn remove_partial_copy(
    target: &mut Engine,
    cancelled: &ServiceMove,
    lease: &Lease,
) -> anyhow::Result<()> {
    tidy(target, cancelled).await?;

    let mut remaining: Vec<(&str, String)> = Vec::new();
    for data in cancelled.data.iter().filter(|it| it.is_partial()) {
        let is_nested = remaining
            .iter()
            .any(|it| Path::new(&data.name).starts_with(it.0));
        match Found::on_target(target, &data.name).await? {
            Some(found) if found.is_disposable() => {
                remove_volume(target, &data.name, lease).await?
            }
            Some(found) if found.has_files && !is_nested => {
                remaining.push((&data.name, clearing(&data.name, Some(&found), &target.node)));
            }
            _ => {}
        }
    }
    mounter::remove_image(target).await?;

    let steps = Vec::from_iter(remaining.into_iter().map(|it| it.1));
    ensure!(steps.is_empty(), "{}", steps.join("; "));
    lease.step(Step::Forget).await.map(drop)
}
