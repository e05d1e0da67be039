//! The containers through which an Engine reads and writes a volume or a host path.
//!
//! The archive API works on a container's mounts. Such a *mounter* has an empty image, and is never
//! started. Removing it also fences off an earlier command, whose requests then find no container.

use std::path::Path;

use anyhow::Context as _;
use axum::body::Body;
use data_encoding::BASE64;
use http::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::engine::{Engine, text, unless};
use swarm_manager::api::ids::new_id;
use swarm_manager::api::naming::is_directory;

/// The name of the empty image, and the beginning of each mounter's name.
pub const NAME: &str = "swarmctl-move";
const MOUNT_POINT: &str = "/data";
/// The bit of a directory in Go's file modes.
const DIRECTORY_MODE: u64 = 1 << 31;

/// The kind of thing that a replica mounts. A host path may also be a single file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    Tree,
    File,
}

/// The properties of the root of a mount.
pub struct Root {
    pub shape: Shape,
    pub size: u64,
    /// The time of its last change, to the nanosecond.
    pub modified: jiff::Timestamp,
}

#[must_use = "the container must be removed"]
pub struct Mounter {
    id: String,
    /// The path of the data in the container.
    path: String,
}

impl Mounter {
    /// Mounts an existing volume or host path for reading. Returns `None` if the path does not exist.
    pub async fn reader(
        engine: &mut Engine,
        name: &str,
        shape: Shape,
    ) -> anyhow::Result<Option<Mounter>> {
        let path = path_of(name, shape);
        let created = Mounter::create(engine, mount(name, &path, true), path).await;
        unless(StatusCode::BAD_REQUEST, created)
    }

    /// Mounts an existing volume for writing, or a host path, which the Engine creates if it is missing.
    pub async fn writer(engine: &mut Engine, name: &str, shape: Shape) -> anyhow::Result<Mounter> {
        let path = path_of(name, shape);
        let directory = match shape {
            Shape::Tree => name,
            Shape::File => Path::new(name)
                .parent()
                .and_then(Path::to_str)
                .unwrap_or("/"),
        };

        // Only the older syntax creates a directory, and it cannot express a colon.
        let config = if is_directory(name) && !directory.contains(':') {
            json!({ "Binds": [format!("{directory}:{MOUNT_POINT}")] })
        } else {
            mount(directory, MOUNT_POINT, false)
        };
        Mounter::create(engine, config, path).await
    }

    async fn create(
        engine: &mut Engine,
        mut config: Value,
        path: String,
    ) -> anyhow::Result<Mounter> {
        config["NetworkMode"] = "none".into();
        let request = json!({ "Image": NAME, "Cmd": ["none"], "HostConfig": config });
        let uri = format!("/containers/create?name={NAME}-{}", new_id());

        let created = match unless(StatusCode::NOT_FOUND, engine.post(&uri, &request).await)? {
            Some(created) => created,
            None => {
                // Two empty blocks are a tar archive without files.
                let import = format!("/images/create?fromSrc=-&repo={NAME}");
                engine
                    .call(Method::POST, &import, vec![0; 1024].into())
                    .await?;
                engine.post(&uri, &request).await?
            }
        };
        let id = text(&created["Id"]);
        Ok(Mounter { id, path })
    }

    fn uri(&self, path: &str) -> String {
        let path = utf8_percent_encode(path, NON_ALPHANUMERIC);
        format!("/containers/{}/archive?path={path}", self.id)
    }

    pub async fn root(&self, engine: &mut Engine) -> anyhow::Result<Root> {
        let response = engine
            .send(Method::HEAD, &self.uri(&self.path), Body::empty())
            .await?;
        let header = response.headers().get("x-docker-container-path-stat");
        let header = header.context("the Engine has not described a mount")?;
        let stat: Value = serde_json::from_slice(&BASE64.decode(header.as_bytes())?)?;

        let is_tree = stat["mode"].as_u64().unwrap_or(0) & DIRECTORY_MODE != 0;
        let modified: jiff::Timestamp = text(&stat["mtime"]).parse()?;
        Ok(Root {
            shape: if is_tree { Shape::Tree } else { Shape::File },
            size: stat["size"].as_u64().unwrap_or(0),
            modified,
        })
    }

    /// Returns the data as a tar archive.
    pub async fn read(&self, engine: &mut Engine) -> anyhow::Result<Body> {
        let response = engine
            .send(Method::GET, &self.uri(&self.path), Body::empty())
            .await?;
        Ok(response.into_body())
    }

    /// Unpacks an archive that another mounter of the same name and shape has read. That deletes no file.
    pub async fn write(&self, engine: &mut Engine, archive: Body) -> anyhow::Result<()> {
        let parent = Path::new(&self.path).parent().and_then(Path::to_str);
        let uri = self.uri(parent.unwrap_or("/"));
        engine.send(Method::PUT, &uri, archive).await.map(drop)
    }

    pub async fn remove(self, engine: &mut Engine) -> anyhow::Result<()> {
        engine.delete(&format!("/containers/{}", self.id)).await
    }
}

/// Removes the empty image, unless another move still has a container of it.
pub async fn remove_image(engine: &mut Engine) -> anyhow::Result<()> {
    unless(
        StatusCode::CONFLICT,
        engine.delete(&format!("/images/{NAME}")).await,
    )
    .map(drop)
}

fn path_of(name: &str, shape: Shape) -> String {
    match (shape, name.rsplit_once('/')) {
        (Shape::File, Some((_, file))) => format!("{MOUNT_POINT}/{file}"),
        _ => MOUNT_POINT.to_owned(),
    }
}

fn mount(name: &str, target: &str, is_read_only: bool) -> Value {
    let kind = if is_directory(name) { "bind" } else { "volume" };
    json!({ "Mounts": [{ "Type": kind, "Source": name, "Target": target, "ReadOnly": is_read_only }] })
}
