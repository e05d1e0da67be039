//! The look at both hosts before anything stops, and the decision what to do with each volume.

use std::path::Path;

use anyhow::{bail, ensure};
use http::StatusCode;
use indicatif::HumanBytes;
use serde::Serialize;
use serde_json::{Value, json};

use super::archive::has_entries;
use super::engine::{Engine, elements, unless};
use super::mounter::{Mounter, Shape};
use swarm_manager::api::admin::moved_data::OnTarget;
use swarm_manager::api::admin::{MovedData, PlanMoveResponse};
use swarm_manager::api::naming::{describe_volumes, is_directory};
use swarm_manager::services::model::remedy::volume_removal;
use swarm_manager::services::model::volumes::class::holds_host_files;
use swarm_manager::storage::dir::remedy::shell_word;
use swarm_manager::storage::external::is_network_type;

/// A volume or a host path that exists on a host.
#[derive(Debug, Clone, PartialEq)]
pub struct Found {
    pub shape: Shape,
    modified: jiff::Timestamp,
    /// Known only on the target.
    pub has_files: bool,
    /// The Engine's description of a volume, or else `null`.
    volume: Value,
}

impl Found {
    pub async fn on_source(engine: &mut Engine, name: &str) -> anyhow::Result<Option<Found>> {
        Found::look(engine, name, false).await
    }

    pub async fn on_target(engine: &mut Engine, name: &str) -> anyhow::Result<Option<Found>> {
        Found::look(engine, name, true).await
    }

    async fn look(
        engine: &mut Engine,
        name: &str,
        looks_inside: bool,
    ) -> anyhow::Result<Option<Found>> {
        let mut volume = Value::Null;
        if !is_directory(name) {
            match unless(
                StatusCode::NOT_FOUND,
                engine.get(&format!("/volumes/{name}")).await,
            )? {
                Some(found) => volume = found,
                None => return Ok(None),
            }
        }
        let Some(mounter) = Mounter::reader(engine, name, Shape::Tree).await? else {
            return Ok(None);
        };

        let look = async {
            let root = mounter.root(engine).await?;
            let has_files = match root.shape {
                Shape::Tree => looks_inside && has_entries(mounter.read(engine).await?).await?,
                Shape::File => root.size > 0,
            };
            anyhow::Ok(Found {
                shape: root.shape,
                modified: root.modified,
                has_files,
                volume,
            })
        };
        let found = look.await;
        mounter.remove(engine).await?;
        found.map(Some)
    }

    /// Returns true for a volume whose files go when it is removed. Those on a device stay.
    pub fn is_disposable(&self) -> bool {
        self.volume["Driver"] == "local" && self.volume["Options"]["device"].is_null()
    }
}

/// The treatment of one volume or host path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    Copy,
    /// Delete an earlier copy on the target, and copy.
    Replace,
    /// It is below a directory that is copied. It is compared on its own, since it may be a link.
    Nested,
    /// The replicas only read it, and the target has its own.
    Keep,
    /// The source does not have it yet.
    Skip,
}

impl Action {
    pub fn writes(self) -> bool {
        matches!(self, Action::Copy | Action::Replace | Action::Nested)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Obstacle {
    Lost,
    /// The target has what this service once left there, in a place that the archive API cannot clear.
    Uncleared,
    OtherData,
    /// The target has data that the replica did not take along.
    LeftBehind,
    /// Both hosts show the same directory, or copies with the same time.
    SameFiles,
}

/// Decides what happens to one volume. `is_under_way` says that the replicas have stayed stopped since
/// any partial copy was made, so that the same files can be written over it.
fn decide(
    data: &MovedData,
    source: Option<&Found>,
    target: Option<&Found>,
    is_under_way: bool,
) -> Result<Action, Obstacle> {
    let Some(source) = source else {
        return if data.has_home {
            Err(Obstacle::Lost)
        } else {
            Ok(Action::Skip)
        };
    };
    let Some(target) = target.filter(|it| it.has_files) else {
        return Ok(Action::Copy);
    };

    match data.on_target() {
        OnTarget::OldCopy | OnTarget::PartialCopy if target.is_disposable() => Ok(Action::Replace),
        OnTarget::PartialCopy if is_under_way => Ok(Action::Copy),
        OnTarget::Nothing | OnTarget::LeftBehind if !data.is_written => Ok(Action::Keep),
        // Copies lose the fractions of a second, so equal ones suggest a shared file system.
        _ if source.modified == target.modified && source.modified.subsec_nanosecond() != 0 => {
            Err(Obstacle::SameFiles)
        }
        OnTarget::OldCopy | OnTarget::PartialCopy => Err(Obstacle::Uncleared),
        OnTarget::LeftBehind => Err(Obstacle::LeftBehind),
        OnTarget::Nothing => Err(Obstacle::OtherData),
    }
}

/// One volume or host path of a move.
#[derive(Serialize)]
pub struct Item {
    pub name: String,
    pub action: Action,
    /// `None` if the source has no way to tell.
    pub bytes: Option<u64>,
    #[serde(skip)]
    pub shape: Shape,
    /// The request that creates the volume on the target.
    #[serde(skip)]
    pub volume: Value,
    #[serde(skip)]
    pub on_target: Option<Found>,
}

/// Looks at each volume on both hosts.
pub async fn items(
    response: &PlanMoveResponse,
    all: &[MovedData],
    source: &mut Engine,
    target: &mut Engine,
) -> anyhow::Result<Vec<Item>> {
    let mut items: Vec<Item> = Vec::new();
    for data in all {
        let name = &data.name;
        let original = Found::on_source(source, name).await?;
        let volume = original
            .as_ref()
            .map(|it| creation(data, it))
            .unwrap_or_default();
        let mut on_target = Found::on_target(target, name).await?;
        // A device may have files although the target has no volume for it yet.
        if on_target.is_none() && data.has_device && !volume.is_null() {
            target.post("/volumes/create", &volume).await?;
            let found = Found::on_target(target, name).await;
            target.delete(&format!("/volumes/{name}")).await?;
            on_target = found?;
        }

        // The names are sorted, so a parent comes first.
        let is_parent = |it: &Item| it.action.writes() && Path::new(name).starts_with(&it.name);
        let action = match decide(
            data,
            original.as_ref(),
            on_target.as_ref(),
            response.is_under_way,
        ) {
            Ok(Action::Copy) if items.iter().any(is_parent) => Action::Nested,
            Ok(action) => action,
            Err(obstacle) => bail!(explain(obstacle, name, on_target.as_ref(), source, target)),
        };
        items.push(Item {
            name: name.clone(),
            action,
            bytes: None,
            shape: original.map_or(Shape::Tree, |it| it.shape),
            volume,
            on_target,
        });
    }
    Ok(items)
}

/// Returns the request for a volume like `original`. A device that no spec names was given by hand, and
/// belongs to its host.
fn creation(data: &MovedData, original: &Found) -> Value {
    let volume = &original.volume;
    if volume.is_null() {
        return Value::Null;
    }
    let options = (data.has_device || original.is_disposable()).then(|| &volume["Options"]);
    json!({ "Name": data.name, "Labels": volume["Labels"], "DriverOpts": options })
}

fn explain(
    obstacle: Obstacle,
    name: &str,
    found: Option<&Found>,
    source: &Engine,
    target: &Engine,
) -> String {
    let (data, from, to) = (describe_volumes(&[name]), &source.node, &target.node);
    let clear = clearing(name, found, to);
    match obstacle {
        Obstacle::Lost => format!(
            "node {from} no longer has {data}; put it back, or give it up with `swarmctl volume release {}`",
            shell_word(name)
        ),
        Obstacle::Uncleared => format!("node {to} has an earlier copy of {data}; {clear}"),
        Obstacle::OtherData => format!(
            "node {to} has other data in {data}; if that is not needed, {clear}; if each node is to \
             have its own, mount it with :ro"
        ),
        Obstacle::LeftBehind => format!(
            "node {to} has {data} as a service left it, and node {from} has no copy of that; to go back to \
             it, give the service the constraint node.hostname=={}; if it is not needed, {clear}",
            target.hostname
        ),
        Obstacle::SameFiles => format!(
            "{data} looks the same on nodes {from} and {to}, as on a share; if so, nothing needs a copy, \
             and the constraint node.hostname=={} moves the service",
            target.hostname
        ),
    }
}

/// Says how to get rid of the files in a volume or a host path. A directory is only renamed, because it
/// may be a share after all.
pub fn clearing(name: &str, found: Option<&Found>, node: &str) -> String {
    let word = shell_word(name);
    if is_directory(name) && holds_host_files(Path::new(name)) {
        format!("remove the service's own files from it on node {node}")
    } else if is_directory(name) {
        let aside = shell_word(&format!("{name}.old"));
        format!("run `mv -T {word} {aside}` on node {node}, or empty it if it is a mount point")
    } else if found.is_none_or(Found::is_disposable) {
        format!("run `{}` on node {node}", volume_removal(name))
    } else {
        format!("empty the device of that volume on node {node}")
    }
}

/// Refuses a target on which the tasks would be rejected once the data is there.
pub async fn check_needs(
    response: &PlanMoveResponse,
    source: &mut Engine,
    target: &mut Engine,
) -> anyhow::Result<()> {
    let (from, to) = (source.node.clone(), target.node.clone());
    for path in &response.host_paths {
        let Some(mounter) = Mounter::reader(target, path, Shape::Tree).await? else {
            bail!(
                "node {to} lacks {path}, which is mounted but holds no data to move; create it there as on node {from}"
            );
        };
        mounter.remove(target).await?;
    }

    // An Engine keeps a volume as it was first created, whatever a spec says.
    for (name, path) in &response.bound_volumes {
        let uri = format!("/volumes/{name}");
        let is_other = |found: Option<Value>| {
            found.is_some_and(|it| {
                Path::new(it["Options"]["device"].as_str().unwrap_or("")) != Path::new(path)
            })
        };
        ensure!(
            !is_other(unless(StatusCode::NOT_FOUND, source.get(&uri).await)?),
            "volume {name} on node {from} does not bind {path}, as the spec says; mount it as that node has it"
        );
        ensure!(
            !is_other(unless(StatusCode::NOT_FOUND, target.get(&uri).await)?),
            "node {to} has another volume {name}, which does not bind {path}; if that is not needed, run `{}` there",
            volume_removal(name)
        );
    }

    for image in &response.images {
        let uri = format!("/images/{image}/json");
        let missing = StatusCode::NOT_FOUND;
        if unless(missing, target.get(&uri).await)?.is_none()
            && let Some(local) = unless(missing, source.get(&uri).await)?
        {
            ensure!(
                !elements(&local["RepoDigests"]).is_empty(),
                "image {image} is only on node {from}, and came from no registry; push it, or copy it \
                 to node {to} with `docker save` and `docker load`"
            );
        }
    }
    Ok(())
}

/// What a host's shell says about a volume or a path.
#[derive(Default, Clone)]
struct Usage {
    bytes: Option<u64>,
    free_bytes: Option<u64>,
    file_system: String,
    /// Whether a network file system is mounted at or below it.
    has_share: bool,
}

/// Measures the items on a host. Returns `None` if there is no shell, or if it is another host's.
async fn measure(engine: &Engine, items: &[Item]) -> Option<Vec<Usage>> {
    let path = |item: &Item| {
        if is_directory(&item.name) {
            return shell_word(&item.name);
        }
        shell_word(&format!("{}/volumes/{}/_data", engine.data_root, item.name))
    };
    let paths = Vec::from_iter(items.iter().map(path)).join(" ");
    let script = format!(
        r#"uname -n
        for path in {paths}; do
            size=$(timeout 60 du -sbH "$path") || size=
            kinds=$(P="$path/" awk 'index($2 "/", ENVIRON["P"]) == 1 {{ printf " %s", $3 }}' /proc/mounts)
            while [ ! -e "$path" ]; do path=$(dirname "$path"); done
            echo "${{size%%[!0-9]*}} $(df -Pk "$path" | awk 'NR == 2 {{ print $4, $1 }}')$kinds"
        done
        "#
    );

    let output = engine.access.run(&script).await?;
    let mut lines = output.lines().skip_while(|line| *line != engine.hostname);
    lines.next()?;
    let usages = lines.map(|line| {
        let mut words = line.split(' ');
        Usage {
            bytes: words.next().and_then(|it| it.parse().ok()),
            free_bytes: words
                .next()
                .and_then(|it| it.parse::<u64>().ok()?.checked_mul(1024)),
            file_system: words.next().unwrap_or_default().to_owned(),
            has_share: words.any(is_network_type),
        }
    });
    Some(usages.collect())
}

/// Fills in the sizes of the items, as far as the source can tell. Refuses to copy a share to a local disk.
pub async fn add_sizes(items: &mut [Item], source: &mut Engine) -> anyhow::Result<()> {
    let usages = measure(source, items).await.unwrap_or_default();
    for (item, usage) in items.iter_mut().zip(usages) {
        ensure!(
            !(usage.has_share && item.action.writes()),
            "node {} has a network file system mounted in {}, which would be copied too; bind the local and \
             the shared directories separately, and mount that share on the managers too",
            source.node,
            describe_volumes(&[&item.name])
        );
        item.bytes = usage.bytes;
    }

    // Only root can read a volume's directory. The Engine can, but it measures all volumes.
    let is_unknown =
        |it: &Item| it.action.writes() && it.bytes.is_none() && !is_directory(&it.name);
    if items.iter().any(is_unknown) {
        let report = source
            .get("/system/df?type=volume")
            .await
            .unwrap_or_default();
        let volumes = [&report["Volumes"], &report["VolumeUsage"]["Items"]].map(elements);
        for item in items.iter_mut().filter(|it| is_unknown(it)) {
            let volume = volumes
                .into_iter()
                .flatten()
                .find(|it| it["Name"] == *item.name);
            item.bytes = volume.and_then(|it| it["UsageData"]["Size"].as_u64());
        }
    }
    Ok(())
}

/// Refuses a copy that is known to fill a disk of the target. Returns whether the target has a shell.
pub async fn check_space(items: &[Item], target: &Engine) -> anyhow::Result<bool> {
    let Some(usages) = measure(target, items).await else {
        return Ok(false);
    };

    let copied = items.iter().zip(&usages);
    let copied = copied.filter(|(item, _)| matches!(item.action, Action::Copy | Action::Replace));
    for (item, usage) in copied.clone() {
        let (mut needed, mut free) = (0, usage.free_bytes.unwrap_or(u64::MAX));
        for (item, old) in copied
            .clone()
            .filter(|it| it.1.file_system == usage.file_system)
        {
            let has_files = item.on_target.as_ref().is_some_and(|it| it.has_files);
            needed += item.bytes.unwrap_or(0);
            free = free.saturating_add(old.bytes.or(item.bytes).filter(|_| has_files).unwrap_or(0));
        }
        ensure!(
            needed <= free,
            "node {} has {} free on the disk of {}, and the copy needs {}; free some space there",
            target.node,
            HumanBytes(free),
            describe_volumes(&[&item.name]),
            HumanBytes(needed)
        );
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(volume: Value, nanoseconds: i128) -> Found {
        Found {
            shape: Shape::Tree,
            modified: jiff::Timestamp::from_nanosecond(nanoseconds).unwrap(),
            has_files: true,
            volume,
        }
    }

    #[test]
    fn files_on_the_target_are_touched_only_if_the_records_call_them_ours() {
        let on_device = json!({ "Driver": "local", "Options": { "device": "/dev/sdb" } });
        let source = found(Value::Null, 1);
        for volume in [Value::Null, json!({ "Driver": "local" }), on_device] {
            for (is_written, is_under_way) in
                [(true, true), (true, false), (false, true), (false, false)]
            {
                let target = found(volume.clone(), 2);
                let mut data = MovedData {
                    is_written,
                    ..Default::default()
                };
                let decision =
                    |data: &MovedData| decide(data, Some(&source), Some(&target), is_under_way);
                assert!(!decision(&data).is_ok_and(Action::writes));

                // An old copy is never mixed with a new one.
                data.set_on_target(OnTarget::OldCopy);
                assert_eq!(
                    decision(&data).is_ok(),
                    decision(&data) == Ok(Action::Replace)
                );
                assert_eq!(
                    decision(&data).is_ok(),
                    volume == json!({ "Driver": "local" })
                );
            }
        }
    }

    #[test]
    fn share_is_not_taken_for_other_data() {
        let (share, data) = (
            found(Value::Null, 1),
            MovedData {
                is_written: true,
                ..Default::default()
            },
        );
        assert_eq!(
            decide(&data, Some(&share), Some(&share), false),
            Err(Obstacle::SameFiles)
        );
    }

    #[test]
    fn missing_source_is_never_copied_as_empty() {
        let data = MovedData {
            has_home: true,
            ..Default::default()
        };
        assert_eq!(decide(&data, None, None, false), Err(Obstacle::Lost));
    }
}
