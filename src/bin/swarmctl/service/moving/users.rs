//! The containers of an Engine that mount a volume or a host path.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::engine::{Engine, elements, text};
use super::mounter;
use swarm_manager::api::admin::MovedReplica;
use swarm_manager::api::naming::{describe_volumes, is_directory};
use swarm_manager::services::model::volumes::class::holds_host_files;
use swarm_manager::storage::dir::remedy::shell_word;

/// A container's mount of some data.
pub struct User {
    pub id: String,
    name: String,
    /// The name of its service, if it is a task's.
    pub service: Option<String>,
    pub is_running: bool,
    pub can_write: bool,
    /// Whether it mounts only a directory above the data.
    pub is_above: bool,
}

impl User {
    pub fn is_mounter(&self) -> bool {
        self.service.is_none() && self.name.starts_with(&format!("{}-", mounter::NAME))
    }

    pub fn is_task_of(&self, replica: &MovedReplica) -> bool {
        self.service.is_some() && self.name.starts_with(&format!("{}.", replica.name()))
    }

    /// Says that the container is in the way, and what to do about it.
    pub fn obstacle(&self, data: &str, engine: &Engine) -> anyhow::Error {
        let node = &engine.node;
        let (name, data) = (&self.name, describe_volumes(&[data]));
        let verb = if self.is_running && self.can_write {
            "can write to"
        } else {
            "mounts"
        };
        let remedy = match &self.service {
            Some(service) => format!(
                "it belongs to service {service}; let it end, or keep it off that node during the move with \
                 `docker service update --constraint-add {} {service}`",
                shell_word(&format!("node.hostname!={}", engine.hostname))
            ),
            None if self.is_running => format!("run `docker stop {}` there", shell_word(name)),
            None => format!("run `docker rm {}` there", shell_word(name)),
        };
        anyhow::anyhow!("container {name} on node {node} {verb} {data}; {remedy}")
    }
}

/// The containers of an Engine, and where its volumes have their files.
pub struct Containers {
    containers: Value,
    volume_paths: HashMap<String, PathBuf>,
}

impl Containers {
    pub async fn read(engine: &mut Engine) -> anyhow::Result<Containers> {
        let volumes = engine.get("/volumes").await?;
        let volume_paths = elements(&volumes["Volumes"]).iter().map(|volume| {
            let device = volume["Options"]["device"]
                .as_str()
                .filter(|it| it.starts_with('/'));
            let path = device.map_or_else(|| text(&volume["Mountpoint"]), str::to_owned);
            (text(&volume["Name"]), path.into())
        });
        Ok(Containers {
            volume_paths: volume_paths.collect(),
            containers: engine.get("/containers/json?all=true").await?,
        })
    }

    /// Returns the users of a volume or a host path, under any name.
    ///
    /// An agent that binds `/` or `/var/lib/docker` does not count. It manages the host rather than the
    /// data, and the final comparison would notice a write.
    pub fn users(&self, name: &str) -> Vec<User> {
        let own = if is_directory(name) {
            Some(Path::new(name))
        } else {
            self.volume_paths.get(name).map(PathBuf::as_path)
        };
        let Some(own) = own else {
            return Vec::new();
        };

        let mut users = Vec::new();
        for container in elements(&self.containers) {
            for mount in elements(&container["Mounts"]) {
                let volume_path = mount["Name"]
                    .as_str()
                    .and_then(|it| self.volume_paths.get(it));
                let path = volume_path
                    .cloned()
                    .unwrap_or_else(|| text(&mount["Source"]).into());
                let is_above = path != own && own.starts_with(&path);
                if !path.starts_with(own) && (!is_above || holds_host_files(&path)) {
                    continue;
                }

                let state = container["State"].as_str();
                let service = container["Labels"]["com.docker.swarm.service.name"].as_str();
                users.push(User {
                    id: text(&container["Id"]),
                    name: text(&container["Names"][0])
                        .trim_start_matches('/')
                        .to_owned(),
                    service: service.map(str::to_owned),
                    is_running: !matches!(state, Some("created" | "exited" | "dead" | "removing")),
                    can_write: mount["RW"] != false,
                    is_above,
                });
            }
        }
        users
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn users_are_found_under_every_spelling() {
        let container = |name: &str, mount: Value| json!({ "Names": [name], "Mounts": [mount] });
        let root = "/var/lib/docker/volumes";
        let containers = Containers {
            containers: json!([
                container("/named", json!({ "Name": "data" })),
                container(
                    "/by-path",
                    json!({ "Source": format!("{root}/data/_data/pg") })
                ),
                container("/agent", json!({ "Source": root })),
                container("/tmpfs", json!({ "Source": "" })),
                container("/bound", json!({ "Name": "alias" })),
                container("/parent", json!({ "Source": "/srv" })),
                container("/sibling", json!({ "Source": "/srv/db2" })),
            ]),
            volume_paths: HashMap::from([
                ("data".into(), format!("{root}/data/_data").into()),
                ("alias".into(), "/srv/db".into()),
            ]),
        };
        let names = |data| Vec::from_iter(containers.users(data).into_iter().map(|it| it.name));
        assert_eq!(names("data"), ["named", "by-path"]);
        assert_eq!(names("/srv/db"), ["bound", "parent"]);
    }
}
