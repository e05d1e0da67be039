//! The check of this host's volumes and directories, when it stands in for another host. The leader
//! says which to look at; see [`awaited`](crate::services::model::volumes::awaited).

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use http::StatusCode;
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Channel;

use crate::api::admin::awaited_volume::State;
use crate::api::admin::restore_client::RestoreClient;
use crate::api::admin::{AwaitedVolume, CheckVolumesRequest, CheckVolumesResponse, VolumeCheck};
use crate::api::naming::is_directory;
use crate::docker_api::proxy::Upstream;
use crate::node::control::RPC_TIMEOUT;
use crate::runtime::Progress;
use crate::storage::dir::files;
use crate::storage::external;
use crate::storage::external::workers::Workers;

/// The interval at which a host with missing volumes asks whether an operator has accepted one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which any other host asks whether it has replaced a node.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of directories beyond which a volume counts as having data, although no file was seen yet.
const DIRECTORIES_MAX: usize = 10_000;

/// Each volume has a worker of its own, because it may bind a directory on another disk.
static WORKERS: Workers = Workers::new();

/// A client that answers the leader's questions about the volumes of one Engine.
#[derive(Clone)]
pub(super) struct VolumeChecker {
    pub engine: Upstream,
    pub manager: Channel,
    /// The Engine's node ID.
    pub node_id: String,
    pub data_root: PathBuf,
    /// Whether the Engine may differ from the Engine that this `swarmd` last paired with.
    pub is_new_host: bool,
}

impl VolumeChecker {
    /// Checks the volumes as they become due.
    pub(super) async fn run(&self) -> ! {
        loop {
            let interval = match self.check_due().await {
                Ok(response) if !response.is_any_awaited => IDLE_INTERVAL,
                Ok(_) => POLL_INTERVAL,
                // The next pairing reports a lasting failure of the Engine or the leader.
                Err(error) => {
                    tracing::debug!(%error, "cannot check the awaited volumes");
                    POLL_INTERVAL
                }
            };
            tokio::time::sleep(interval).await;
        }
    }

    /// Checks the volumes that are due now. Returns the leader's last answer.
    pub(super) async fn check_due(&self) -> anyhow::Result<CheckVolumesResponse> {
        let mut client = RestoreClient::new(self.manager.clone());
        let mut results = Vec::new();
        loop {
            let mut request = tonic::Request::new(CheckVolumesRequest {
                node_id: self.node_id.clone(),
                results: std::mem::take(&mut results),
            });
            request.set_timeout(RPC_TIMEOUT);
            let response = match client.check_volumes(request).await {
                // The leader is a Docker Engine.
                Err(status) if status.code() == Code::Unimplemented => Default::default(),
                response => response?.into_inner(),
            };
            if response.due.is_empty() {
                return Ok(response);
            }

            for volume in response.due {
                // Spawned, so that a caller that gives up cannot interrupt `register`.
                results.push(tokio::spawn(self.clone().check(volume)).await?);
            }
        }
    }

    /// Looks at one volume. A volume that cannot be examined counts as missing.
    async fn check(self, volume: AwaitedVolume) -> VolumeCheck {
        if is_directory(&volume.name) {
            return check_directory(volume).await;
        }

        let path = self
            .data_root
            .join(format!("volumes/{}/_data", volume.name));
        let has_data = self.has_data(&volume, &path).await.unwrap_or_else(|error| {
            let error = format!("{error:#}");
            tracing::warn!(name = volume.name, error, "cannot examine volume");
            false
        });

        // The operator must copy the files to where the Engine mounts them from.
        let stored = stored_options(&path).await.unwrap_or_default();
        let path = bind_source(&stored).unwrap_or(path);
        VolumeCheck {
            volume: Some(volume),
            has_data,
            path: path.display().to_string(),
        }
    }

    /// Returns whether this host has the data of an awaited volume. Registers a copied volume that
    /// the Engine does not know yet.
    async fn has_data(&self, volume: &AwaitedVolume, path: &Path) -> anyhow::Result<bool> {
        let listed = match self.engine.get(&format!("/volumes/{}", volume.name)).await {
            Err(error) if error.status == StatusCode::NOT_FOUND => None,
            result => Some(result?),
        };

        // On the host that made the backup, an empty volume is not a sign of a missing copy.
        let is_original = !self.is_new_host
            && volume.state() == State::Unchecked
            && WORKERS.access(path, Path::try_exists).await?;
        if let Some(listed) = &listed
            && (is_original || listed["Driver"] != "local")
        {
            return Ok(true);
        }

        // The Engine lists a copied volume without its options, although it mounts the device.
        let stored = stored_options(path).await?;
        if let Some(options) = device_options(&stored) {
            if listed.is_none() {
                self.register_device(&volume.name, options).await?;
            }
            return match bind_source(&stored) {
                Some(source) => Ok(has_files(&source, &volume.name).await?),
                // Any other device, such as an NFS export, cannot be read until it is mounted.
                None => Ok(true),
            };
        }

        // An ordinary volume has arrived once its directory has files.
        let context = || format!("cannot read {}", path.display());
        if !has_files(path, &volume.name).await.with_context(context)? {
            return Ok(false);
        }
        if listed.is_none() {
            self.register(&volume.name, path).await?;
        }
        Ok(true)
    }

    /// Registers the copied volumes that the backup does not know, such as that of a newer database.
    /// A volume with a quota is left to the Engine's next start, which reads its options.
    pub(super) async fn register_others(&self) -> anyhow::Result<()> {
        let volumes = self.data_root.join("volumes");
        for directory in WORKERS.access(&volumes, files::children).await? {
            let name = directory.file_name().unwrap_or_default().to_string_lossy();
            let path = directory.join("_data");
            if is_anonymous(&name) || !WORKERS.access(&path, |path| Ok(path.is_dir())).await? {
                continue;
            }
            let listed = self.engine.get(&format!("/volumes/{name}")).await;
            if !listed.is_err_and(|error| error.status == StatusCode::NOT_FOUND) {
                continue;
            }

            let stored = stored_options(&path).await?;
            let registered = match device_options(&stored) {
                Some(options) => self.register_device(&name, options).await,
                None if stored.is_null() => self.register(&name, &path).await,
                None => continue,
            };
            if let Err(error) = registered {
                tracing::warn!(%name, %error, "cannot register copied volume");
            }
        }
        Ok(())
    }

    /// Makes the Engine list a copied volume whose data is on a device. The first container would
    /// create the volume without its options, and so start on an empty directory.
    async fn register_device(&self, name: &str, options: Value) -> anyhow::Result<()> {
        let request = json!({ "Name": name, "Driver": "local", "DriverOpts": options });
        self.engine.post("/volumes/create", Some(request)).await?;
        Ok(())
    }

    /// Makes the Engine list a volume that was copied into its data root after it had started.
    ///
    /// The first container would do that too. But the Engine then gives the directory to root with
    /// the mode 0755, on which a database that runs as another user does not start.
    async fn register(&self, name: &str, path: &Path) -> anyhow::Result<()> {
        let copied = WORKERS.access(path, Path::metadata).await?;
        let request = json!({ "Name": name, "Driver": "local" });
        let created = self.engine.post("/volumes/create", Some(request)).await;

        let restore_owner = move |path: &Path| {
            std::os::unix::fs::chown(path, Some(copied.uid()), Some(copied.gid()))?;
            fs::set_permissions(path, copied.permissions())
        };
        WORKERS.access(path, restore_owner).await?;
        created?;
        Ok(())
    }
}

/// Looks at the source of a bind mount, which may also be a single file. An empty directory is no data
/// even on the host that had it: provisioning creates one, and so does a disk that is not mounted.
async fn check_directory(volume: AwaitedVolume) -> VolumeCheck {
    let has_data = |path: &Path| match path.metadata()? {
        file if !file.is_dir() => Ok(!file.is_file() || file.len() > 0),
        _ => search_for_file(path, &[]),
    };
    let found = WORKERS.access(Path::new(&volume.name), has_data).await;
    VolumeCheck {
        has_data: found.unwrap_or(false),
        path: volume.name.clone(),
        volume: Some(volume),
    }
}

/// Returns whether a volume has a name as the Engine generates them.
pub(super) fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Reads the options that the Engine keeps beside a volume's directory `path`. Returns `null` if
/// there are none, and fails if the disk hangs.
async fn stored_options(path: &Path) -> io::Result<Value> {
    let read = |file: &Path| Ok(external::file::read(file).unwrap_or_default());
    let bytes = WORKERS
        .access(&path.with_file_name("opts.json"), read)
        .await?;
    Ok(serde_json::from_slice(&bytes).unwrap_or_default())
}

/// Converts [`stored_options`] to those of `docker volume create`, if they name a device.
fn device_options(stored: &Value) -> Option<Value> {
    let device = stored["MountDevice"]
        .as_str()
        .filter(|device| !device.is_empty())?;
    Some(json!({
        "device": device,
        "type": stored["MountType"].as_str().unwrap_or_default(),
        "o": stored["MountOpts"].as_str().unwrap_or_default(),
    }))
}

/// Returns the directory of this host that a volume with these [`stored_options`] binds, if any.
fn bind_source(stored: &Value) -> Option<PathBuf> {
    let mut flags = stored["MountOpts"].as_str()?.split(',');
    if !flags.any(|flag| matches!(flag, "bind" | "rbind")) {
        return None;
    }
    stored["MountDevice"].as_str().map(PathBuf::from)
}

/// Returns true if the directory `path` of the volume `name` has a file at any depth.
///
/// An aborted `rsync` leaves only directories. A copy that has gone one level too deep, as into
/// `_data/_data`, does not count either, because a database would not find it and start afresh.
async fn has_files(path: &Path, name: &str) -> io::Result<bool> {
    let misplaced = [path.join("_data"), path.join(name).join("_data")];
    WORKERS
        .access(path, move |path| search_for_file(path, &misplaced))
        .await
}

/// Returns true if a directory has a file at any depth, outside those in `misplaced`. Blocks.
fn search_for_file(path: &Path, misplaced: &[PathBuf]) -> io::Result<bool> {
    let mut unread = vec![path.to_owned()];
    let mut directory_count = 0;
    while let Some(directory) = unread.pop() {
        Progress::report();
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            if !entry.file_type()?.is_dir() {
                return Ok(true);
            }
            directory_count += 1;
            if directory_count > DIRECTORIES_MAX {
                return Ok(true);
            }
            if !misplaced.contains(&entry.path()) {
                unread.push(entry.path());
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_file_in_its_right_place_is_data() {
        let temp = tempfile::tempdir().unwrap();
        let volume = temp.path().join("_data");
        assert!(!has_files(&volume, "db").await.unwrap());
        std::fs::create_dir_all(volume.join("lost+found")).unwrap();
        for (directory, is_data) in [("_data/pg", false), ("db/_data", false), ("db/pg", true)] {
            let path = volume.join(directory);
            std::fs::create_dir_all(&path).unwrap();
            assert!(!has_files(&volume, "db").await.unwrap(), "{directory}");
            std::fs::write(path.join("table"), "rows").unwrap();
            assert_eq!(
                has_files(&volume, "db").await.unwrap(),
                is_data,
                "{directory}"
            );
        }
    }
}
