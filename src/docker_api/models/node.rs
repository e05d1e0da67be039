//! The JSON form of nodes. See [`super::json`] for the syntax of `model!` and `output!`.

use super::json::*;
use crate::api::types::*;
use crate::docker_api::error::Result;

pub(crate) const ROLE: Enum = Enum::new(&["worker", "manager"])
    .if_empty(None)
    .or_error(r#"invalid Role: "{}""#);
pub(crate) const AVAILABILITY: Enum = Enum::new(&["active", "pause", "drain"])
    .if_empty(None)
    .or_error(r#"invalid Availability: "{}""#);
pub(crate) const MEMBERSHIP: Enum = Enum::new(&["pending", "accepted"]);
pub(crate) const NODE_STATE: Enum = Enum::new(&["unknown", "down", "ready", "disconnected"]);
pub(crate) const REACHABILITY: Enum = Enum::new(&["unknown", "unreachable", "reachable"]);

output!(Node {
    "ID" => id,
    "" => meta: Inline,
    "Spec" => spec: OrDefault,
    "Description" => description: OrDefault,
    "Status" => status: OrDefault,
    "ManagerStatus" => manager_status,
});

model!(NodeSpec {
    "" => annotations: Inline,
    "Role" => desired_role: ROLE,
    "Availability" => availability: AVAILABILITY,
});

output!(NodeDescription {
    "Hostname" => hostname,
    "Platform" => platform: OrDefault,
    "Resources" => resources: OrDefault,
    "Engine" => engine: OrDefault,
    "TLSInfo" => tls_info: OrDefault,
    "CSIInfo" => csi_info,
});

output!(EngineDescription {
    "EngineVersion" => engine_version,
    "Labels" => labels,
    "Plugins" => plugins,
});

output!(NodeTlsInfo {
    "TrustRoot" => trust_root: Pem,
    "CertIssuerSubject" => cert_issuer_subject,
    "CertIssuerPublicKey" => cert_issuer_public_key,
});

output!(NodeCsiInfo {
    "PluginName" => plugin_name,
    "NodeID" => node_id,
    "MaxVolumesPerNode" => max_volumes_per_node,
    "AccessibleTopology" => accessible_topology,
});

output!(ManagerStatus {
    "Leader" => leader,
    "Reachability" => reachability: REACHABILITY,
    "Addr" => addr,
});

output!(NodeStatus { "State" => state: NODE_STATE, "Message" => message, "Addr" => addr });
output!(PluginDescription { "Type" => r#type, "Name" => name });
output!(Peer { "NodeID" => node_id: Always, "Addr" => addr: Always });
