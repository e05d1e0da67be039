//! The remedies for a task that lacks a node, a network, an image or a dependency.

use super::Quoted;
use crate::api::admin::AwaitedVolume;
use crate::api::task::{is_full_disk, is_missing_image};
use crate::storage::dir::remedy::shell_word;

/// A change to a service or to the cluster, whose details the operator chooses.
#[derive(Debug, Clone, PartialEq, Eq, strum_macros::Display)]
pub enum TaskRemedy {
    #[strum(to_string = "add a swarmd node with --executor process, or use a container image")]
    AddProcessExecutor,
    #[strum(to_string = "add a Docker Engine node, or run a host process (image host)")]
    AddEngine,
    #[strum(to_string = "add a node with {amounts} free, or lower the reservations")]
    AddResources { amounts: String },
    #[strum(
        to_string = "free {amounts} on node {node}: scale down the services there, or lower the \
                     reservations"
    )]
    FreeResources { amounts: String, node: String },
    #[strum(
        to_string = "install and enable the plugin {plugin} on a node, which reports it within 20 \
                     s"
    )]
    InstallPlugin { plugin: String },
    #[strum(
        to_string = "Docker Engine {version} on node {node} cannot use CSI plugins; upgrade it to \
                     28 or newer, and install the plugin {plugin}"
    )]
    UpgradeEngine {
        node: String,
        version: String,
        plugin: String,
    },
    #[strum(to_string = "add a node that satisfies {constraint}, or change the constraint")]
    MeetConstraint { constraint: String },
    #[strum(to_string = "{warning}")]
    CorrectConstraint { warning: String },
    #[strum(
        to_string = "use an image for the nodes' platform, or add a node that the image supports"
    )]
    ChangePlatform,
    #[strum(to_string = "free port {port} on a node, or publish another port")]
    FreeHostPort { port: String },
    #[strum(to_string = "add a node, or raise the limit (--replicas-max-per-node)")]
    RaiseReplicasPerNode,
    #[strum(to_string = "add a node, or move other cluster volumes away")]
    SpreadVolumes,
    #[strum(
        to_string = "add a node whose labels match the AccessibleTopology in `docker volume \
                     inspect {volume}`"
    )]
    MeetTopology { volume: Quoted },
    #[strum(
        to_string = "publish a different port (swarmctl service update --publish-rm, \
                     --publish-add)"
    )]
    ChangePort,
    #[strum(to_string = "run `swarmctl network create --ingress ingress`")]
    CreateIngress,
    #[strum(
        to_string = "request a free address in one of the network's subnets (swarmctl network \
                     inspect)"
    )]
    ChangeAddress,
    #[strum(
        to_string = "attach the service to a network that `swarmctl network ls` shows as ready"
    )]
    ChangeNetwork,
    #[strum(
        to_string = "a local network of the node has the subnet of one of the service's networks; \
                     remove it there (docker network ls -f scope=local), or recreate the \
                     service's network with another --subnet"
    )]
    RemoveLocalNetwork,
    #[strum(
        to_string = "the node could not pull the image; check its name, and whether the registry \
                     credentials are missing or have expired (swarmctl registry login, or docker \
                     service update --with-registry-auth)"
    )]
    CheckImage,
    #[strum(
        to_string = "a layer of the image arrived incomplete or could not be unpacked; check the \
                     node's link to the registry, and push the image again if no node can pull it"
    )]
    CheckLayer,
    #[strum(
        to_string = "a disk of the node is full; free space there, for example with `docker image \
                     prune --all` (a new Engine 29 keeps images in /var/lib/containerd)"
    )]
    FreeDisk,
    #[strum(
        to_string = "deploy {dependency} in the same stack, or correct the label \
                     swarmmanager.after"
    )]
    DeployDependency { dependency: String },
    #[strum(to_string = "run `swarmctl service scale {dependency}=1`")]
    ScaleDependency { dependency: String },
    #[strum(to_string = "run `swarmctl stack start {stack}`")]
    StartStack { stack: Quoted },
    #[strum(
        to_string = "take that name out of the label swarmmanager.after; a command that must \
                     finish first belongs in swarmmanager.release-command"
    )]
    RemoveDependency,
    #[strum(
        to_string = "if its replicas form a cluster, give a service the label \
                     swarmmanager.max-unavailable=1"
    )]
    SetBudget,
    #[strum(
        to_string = "run the members as replicas of one service, with a limit below their number; \
                     or else update and drain them one at a time, and remove the label"
    )]
    MergeMembers,
    #[strum(
        to_string = "if the task has moved, it has found volume {volume} empty: activate its \
                     former node, or copy the data from there; once all replicas run, keep them \
                     with their data by the label swarmmanager.volume-affinity=require"
    )]
    ReturnToVolume { volume: String },
    #[strum(
        to_string = "copy its files to {place}, and then run `swarmctl volume accept {volume}`"
    )]
    AcceptCopy { volume: String, place: String },
    #[strum(
        to_string = "if it was always empty, or to start without its data, run `swarmctl volume \
                     accept --allow-empty {volume}`"
    )]
    AcceptEmpty { volume: String },
}

impl TaskRemedy {
    /// Returns the operator's two options for a volume whose data a host still lacks: copy
    /// the data back, or accept the volume as empty.
    pub fn for_awaited_volume(awaited: &AwaitedVolume) -> [TaskRemedy; 2] {
        let volume = shell_word(&awaited.name);
        let place = match awaited.path.as_str() {
            "" => "that node".to_owned(),
            path => path.to_owned(),
        };
        let copy = TaskRemedy::AcceptCopy {
            volume: volume.clone(),
            place,
        };
        [copy, TaskRemedy::AcceptEmpty { volume }]
    }

    /// Returns the remedy for an error that an Engine has reported, which comes only as text.
    pub(crate) fn for_engine_error(error: &str) -> Option<TaskRemedy> {
        if error.contains("Pool overlaps") {
            return Some(TaskRemedy::RemoveLocalNetwork);
        }
        if is_full_disk(error) {
            return Some(TaskRemedy::FreeDisk);
        }
        if crate::api::task::broken_layer(error).is_some() {
            return Some(TaskRemedy::CheckLayer);
        }
        is_missing_image(error).then_some(TaskRemedy::CheckImage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::model::tasks::failures::public_part;

    /// Asserts the remedy for each error, also after its redaction for a limited role.
    fn assert_remedy(errors: &[&str], expected: Option<TaskRemedy>) {
        for error in errors {
            assert_eq!(TaskRemedy::for_engine_error(error), expected, "{error}");
            let shown = public_part(error).unwrap_or_default();
            assert_eq!(TaskRemedy::for_engine_error(shown), expected, "{error}");
        }
    }

    #[test]
    fn failed_pull_gets_the_advice_for_an_image() {
        let errors = [
            r#"unknown: failed to resolve reference "r.test/a:1": 401 Unauthorized"#,
            r#"NotFound: failed to resolve reference "r.test/a:1": not found"#,
            "toomanyrequests: You have reached your pull rate limit",
            "received unexpected HTTP status: 503 Service Unavailable",
            "manifest unknown",
            "manifest unknown: manifest unknown",
            "unknown blob",
            "denied: requested access to the resource is denied",
            "failed to copy: httpReadSeeker: failed open: unexpected status code 502",
            "error pulling image configuration: download failed after attempts=6: EOF",
        ];
        assert_remedy(&errors, Some(TaskRemedy::CheckImage));
    }

    #[test]
    fn full_disk_is_told_from_a_missing_image() {
        let errors = [
            "failed to extract layer sha256:0a: write /var/lib/containerd/a: disk quota exceeded",
            "failed to copy: write /var/lib/containerd/data: no space left on device",
            "failed to register layer: write /bin/sh: no space left on device",
        ];
        assert_remedy(&errors, Some(TaskRemedy::FreeDisk));
    }

    #[test]
    fn broken_layer_is_no_full_disk() {
        let errors = [
            "short read: expected 3623807 bytes but got 1024: unexpected EOF",
            "failed to copy: short read: expected 9 bytes but got 0: unexpected EOF",
            "failed to extract layer sha256:0a: unexpected EOF",
            "failed to extract layer (application/x sha256:0a): lchown /a: invalid argument",
            "failed to register layer: archive/tar: invalid tar header",
        ];
        assert_remedy(&errors, Some(TaskRemedy::CheckLayer));
    }

    #[test]
    fn errors_of_volumes_and_log_drivers_get_no_advice_for_an_image() {
        let errors = [
            "failed to copy file info for /var/lib/docker/volumes/a: operation not permitted",
            r#"starting container failed: Get "https://logs.test": EOF"#,
        ];
        assert_remedy(&errors, None);
    }
}
