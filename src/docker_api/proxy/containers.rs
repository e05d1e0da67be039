//! The changes of a container that are refused if two writers would share a volume.
//!
//! A task ends with its container's first exit, and the cluster replaces it. After `docker restart`,
//! the old container of a database would run beside the new one, on the same files, and no manager
//! would know. The check needs only the Engine, so it also holds while the manager is down.
//!
//! A restart policy has the same effect after the next crash. So has a new name at the next update,
//! because an Engine stops a task's container by its name.

use axum::extract::Request;
use axum::response::Response;
use http::StatusCode;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::upstream::Upstream;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{Annotations, ContainerSpec, Mount, TaskSpec};
use crate::docker_api::request::Call;
use crate::docker_api::{Error, Result};
use crate::services::model::volumes::class::DataUse;

/// Forwards a request for `action`, unless a container that writes to a volume could then outlive
/// its task.
pub(super) async fn change(
    engine: &Upstream,
    container: &str,
    action: &str,
    mut request: Request,
) -> Result<Response> {
    let mut operation = action;
    // Of all updates, only a restart policy can start the container again.
    if action == "update" {
        let (head, body) = request.into_parts();
        let call = Call::read(Request::from_parts(head.clone(), body)).await?;
        let update = call.json().unwrap_or_default();
        request = Request::from_parts(head, call.into_body().into());
        if matches!(
            update["RestartPolicy"]["Name"].as_str(),
            None | Some("" | "no")
        ) {
            return engine.forward(request).await;
        }
        operation = "set a restart policy for";
    }

    let encoded = utf8_percent_encode(container, NON_ALPHANUMERIC).to_string();
    // If the container or the Engine is missing, the request itself gets the proper error.
    if let Ok(details) = engine.get(&format!("/containers/{encoded}/json")).await
        && let Some(service) = service_of_writer(&details)
    {
        let message = format!(
            "cannot {operation} container {container}: it belongs to service {service}, and \
             would write to its volume beside the task that replaces it; to restart the task, run \
             `docker service update --force {service}`"
        );
        return Err(Error::new(StatusCode::CONFLICT, message));
    }
    engine.forward(request).await
}

/// Returns the service's name if the container is a task's and can write to a named volume or a
/// host directory.
fn service_of_writer(container: &Value) -> Option<&str> {
    let label = |name: &str| container["Config"]["Labels"][name].as_str();
    // A container also has these labels if its image was committed from a task.
    let is_task = container["Name"]
        .as_str()?
        .ends_with(label("com.docker.swarm.task.id")?);
    let mounts = container["HostConfig"]["Mounts"].as_array()?;
    if is_task && writes_data(&container["Config"], mounts) {
        label("com.docker.swarm.service.name")
    } else {
        None
    }
}

fn writes_data(config: &Value, mounts: &[Value]) -> bool {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let texts = |value: &Value| Vec::from_iter(value.as_array().into_iter().flatten().map(text));

    let mut binds = Vec::new();
    for mount in mounts.iter().filter(|it| it["ReadOnly"] != true) {
        let source = text(&mount["Source"]);
        match mount["Type"].as_str() {
            Some("volume") if !source.is_empty() => return true,
            // An Engine binds a cluster volume from its plugin's directory.
            _ if source.contains("/propagated-mount/") => return true,
            Some("bind") => binds.push(Mount {
                source,
                target: text(&mount["Target"]),
                ..Mount::default()
            }),
            _ => {}
        }
    }

    // Whether a directory holds data can depend on the program.
    let spec = TaskSpec {
        runtime: Some(Runtime::Container(ContainerSpec {
            image: text(&config["Image"]),
            args: texts(&config["Cmd"]),
            env: texts(&config["Env"]),
            mounts: binds,
            ..ContainerSpec::default()
        })),
        ..TaskSpec::default()
    };
    let data = DataUse::new(&Annotations::default(), &spec);
    data.written().next().is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_task_that_can_write_to_data_is_a_writer() {
        for (name, kind, source, is_read_only, expected) in [
            ("/db.1.t1", "volume", "data", false, Some("db")),
            ("/db.1.t1", "volume", "data", true, None),
            ("/db.1.t1", "volume", "", false, None),
            ("/db.1.t1", "bind", "/run/docker.sock", false, None),
            ("/db.1.t1", "bind", "/srv/db", false, Some("db")),
            ("/db.1.t1", "bind", "/run/media/db", false, Some("db")),
            ("/copy", "volume", "data", false, None),
        ] {
            let mount = json!({
                "Type": kind,
                "Source": source,
                "Target": "/data",
                "ReadOnly": is_read_only,
            });
            let container = json!({
                "Name": name,
                "Config": { "Image": "redis", "Labels": {
                    "com.docker.swarm.task.id": "t1",
                    "com.docker.swarm.service.name": "db",
                }},
                "HostConfig": { "Mounts": [mount] },
            });
            assert_eq!(service_of_writer(&container), expected, "{container}");
        }
    }
}
