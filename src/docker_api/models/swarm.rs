//! The JSON form of the cluster object, which Docker calls the swarm. See [`super::json`] for the
//! syntax of `model!` and `output!`.

use super::json::*;
use crate::api::types::*;
use crate::docker_api::error::{Error, Result};
use crate::identity::pki::cert::Certificate as X509;

const CA_PROTOCOL: Enum = Enum::new(&["cfssl"])
    .if_empty(None)
    .or_error(r#"invalid protocol: "{}""#);

/// A cluster with its join tokens. A bare [`Cluster`] is written without them, as `/info` requires.
pub(crate) struct Swarm(pub Cluster);

impl Fields for Swarm {
    fn write_fields(&self, w: &mut Writer) {
        self.0.write_fields(w);
        let tokens = self.0.root_ca().join_tokens.clone();
        OrDefault.write(w, "JoinTokens", &tokens);
    }
}

output!(JoinTokens { "Worker" => worker: Always, "Manager" => manager: Always });

output!(Cluster {
    "ID" => id: Always,
    "" => meta: Inline,
    "Spec" => spec: OrDefault,
    "" => root_ca: Inline,
    "SubnetSize" => subnet_size: Always,
    "DataPathPort" => vxlanudp_port: Always,
} write |this, w| {
    let pools = this.default_address_pool.iter().map(|pool| Prefix.or_empty(pool));
    w.nullable("DefaultAddrPool", &pools.collect::<Vec<_>>());
});

impl Fields for RootCa {
    fn write_fields(&self, w: &mut Writer) {
        // During a rotation the old root is still trusted while the new one issues certificates.
        let issuer = self
            .root_rotation
            .as_ref()
            .map_or(&self.ca_cert, |next| &next.ca_cert);
        w.object("TLSInfo", |w| {
            Pem.write(w, "TrustRoot", &self.ca_cert);
            if let Some(issuer) = X509::parse_bundle(issuer).unwrap_or_default().first() {
                w.always("CertIssuerSubject", &issuer.subject);
                w.always("CertIssuerPublicKey", &issuer.public_key_info);
            }
        });
        w.always("RootRotationInProgress", &self.root_rotation.is_some());
    }
}

model!(ClusterSpec {
    "" => annotations: Inline,
    "Orchestration" => orchestration: OrDefault,
    "Raft" => raft: OrDefault,
    "Dispatcher" => dispatcher: OrDefault,
    "CAConfig" => ca_config: OrDefault,
    "TaskDefaults" => task_defaults: OrDefault,
    "EncryptionConfig" => encryption_config: OrDefault,
});

model!(OrchestrationConfig { "TaskHistoryRetentionLimit" => task_history_retention_limit: Always });
model!(DispatcherConfig { "HeartbeatPeriod" => heartbeat_period: NonZero });
model!(TaskDefaults { "LogDriver" => log_driver });
model!(EncryptionConfig { "AutoLockManagers" => auto_lock_managers: Always });

model!(RaftConfig {
    "SnapshotInterval" => snapshot_interval,
    "KeepOldSnapshots" => keep_old_snapshots: Always,
    "LogEntriesForSlowFollowers" => log_entries_for_slow_followers,
    "ElectionTick" => election_tick: Always,
    "HeartbeatTick" => heartbeat_tick: Always,
});

model!(CaConfig {
    "NodeCertExpiry" => node_cert_expiry: NonZero,
    "ExternalCAs" => external_cas,
    "ForceRotate" => force_rotate,
} read |this, input| {
    // These two are not in the field list above, so that they never appear in a response.
    this.signing_ca_cert = Pem.read(input, "SigningCACert")?;
    this.signing_ca_key = Pem.read(input, "SigningCAKey")?;
});

model!(ExternalCa {
    "Protocol" => protocol: CA_PROTOCOL,
    "URL" => url: Always,
    "Options" => options,
} write |this, w| {
    w.always("CACert", &&*String::from_utf8_lossy(&this.ca_cert));
} read |this, input| {
    this.ca_cert = Pem.read(input, "CACert")?;
});

/// Applies the spec of an init or update request to `spec`, which is unchanged on error.
///
/// Labels, limits and intervals that the request leaves unset keep their values. External CAs, the
/// default log driver and autolock are always replaced: clients turn them off by omitting them.
pub(crate) fn merge_cluster_spec(spec: &mut ClusterSpec, input: Input) -> Result<()> {
    fn set_unless_zero<T: ToJson>(target: &mut T, value: T) {
        if !value.is_zero() {
            *target = value;
        }
    }

    let new: ClusterSpec = input.decode()?;
    let Annotations { name, labels, .. } = new.annotations.unwrap_or_default();
    if !matches!(name.as_str(), "" | "default") {
        return Err(Error::invalid(r#"swarm spec must be named "default""#));
    }
    let annotations = spec.annotations.get_or_insert_default();
    annotations.name = "default".into();

    // Empty labels and a limit of zero are valid values, so ask the JSON whether they were sent.
    if input.field("Labels").is_set() {
        annotations.labels = labels;
    }
    let orchestration = input.field("Orchestration");
    if orchestration.field("TaskHistoryRetentionLimit").is_set() {
        spec.orchestration = new.orchestration;
    }

    let raft = spec.raft.get_or_insert_default();
    let requested = new.raft.unwrap_or_default();
    set_unless_zero(&mut raft.snapshot_interval, requested.snapshot_interval);
    set_unless_zero(
        &mut raft.log_entries_for_slow_followers,
        requested.log_entries_for_slow_followers,
    );
    set_unless_zero(&mut raft.election_tick, requested.election_tick);
    set_unless_zero(&mut raft.heartbeat_tick, requested.heartbeat_tick);
    if input.field("Raft").field("KeepOldSnapshots").is_set() {
        raft.keep_old_snapshots = requested.keep_old_snapshots;
    }

    let ca = spec.ca_config.get_or_insert_default();
    let requested = new.ca_config.unwrap_or_default();
    set_unless_zero(&mut ca.node_cert_expiry, requested.node_cert_expiry);
    set_unless_zero(&mut ca.signing_ca_cert, requested.signing_ca_cert);
    set_unless_zero(&mut ca.signing_ca_key, requested.signing_ca_key);
    set_unless_zero(&mut ca.force_rotate, requested.force_rotate);
    ca.external_cas = requested.external_cas;

    set_unless_zero(
        &mut spec.dispatcher,
        new.dispatcher.filter(|d| d.heartbeat_period.is_some()),
    );
    spec.task_defaults = new.task_defaults;
    spec.encryption_config = new.encryption_config;
    Ok(())
}
