//! The JSON form of tasks. See [`super::json`] for the syntax of `output!`.

use super::json::*;
use crate::api::types::*;

output!(Task {
    "ID" => id,
    "" => meta: Inline,
    "" => annotations: Inline,
    "Spec" => spec: OrDefault,
    "ServiceID" => service_id,
    "Slot" => slot,
    "NodeID" => node_id,
    "Status" => status: OrDefault,
    "NetworksAttachments" => networks,
    "GenericResources" => assigned_generic_resources,
    "JobIteration" => job_iteration,
    "Volumes" => volumes: Nullable,
} write |this, w| {
    w.always("DesiredState", &this.desired_state().as_str_name().to_ascii_lowercase());
});

output!(TaskStatus {
    "Timestamp" => timestamp: OrDefault,
    "Message" => message,
    "Err" => err,
    "PortStatus" => port_status: OrDefault,
} write |this, w| {
    w.always("State", &this.state().as_str_name().to_ascii_lowercase());
    if let Some(task_status::RuntimeStatus::Container(status)) = &this.runtime_status {
        w.always("ContainerStatus", status);
    }
});

output!(ContainerStatus {
    "ContainerID" => container_id: Always,
    "PID" => pid: Always,
    "ExitCode" => exit_code: Always,
});

output!(PortStatus { "Ports" => ports });
output!(NetworkAttachment { "Network" => network: OrDefault, "Addresses" => addresses: Prefix });
output!(VolumeAttachment { "ID" => id, "Source" => source, "Target" => target });
