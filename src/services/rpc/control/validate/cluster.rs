//! Validation of cluster specs.

use crate::api::labels::Object;
use crate::api::types::*;
use crate::api::validate;
use crate::services::model::cluster::DEFAULT_CLUSTER;
use crate::services::rpc::control::error::{ControlError, ControlResult};

/// Minimum lifetime of node certificates. One hour leaves enough time for renewal.
const CERT_EXPIRY_NANOS_MIN: i128 = 3_600 * 1_000_000_000;

/// The only hash algorithm allowed for the secret of an acceptance policy.
const POLICY_ALGORITHM: &str = "bcrypt";

/// Tick counts that apply when the spec has zero.
const DEFAULT_HEARTBEAT_TICK: u32 = 1;
const DEFAULT_ELECTION_TICK: u32 = 10;

/// Validates a spec and returns the first error.
pub(crate) fn check_spec(spec: &ClusterSpec) -> ControlResult<()> {
    check_cert_expiry(spec)?;
    check_acceptance_policy(spec)?;
    let period = spec.dispatcher().heartbeat_period.as_ref();
    validate::non_negative_duration("heartbeat time period", period)?;
    let name = spec.annotations().name.as_str();
    if name != DEFAULT_CLUSTER {
        return Err(ControlError::InvalidArgument(format!(
            "modification of cluster name is not allowed: it must be {DEFAULT_CLUSTER:?}"
        )));
    }
    super::labels::check_values(&spec.annotations().labels, Object::Cluster)?;
    check_raft_ticks(spec)
}

fn check_cert_expiry(spec: &ClusterSpec) -> ControlResult<()> {
    let Some(expiry) = spec.ca_config().node_cert_expiry.as_ref() else {
        return Ok(());
    };
    if validate::duration_nanos("node certificate expiry", expiry)? < CERT_EXPIRY_NANOS_MIN {
        return Err(ControlError::invalid(
            "minimum certificate expiry time is: 1h0m0s",
        ));
    }
    Ok(())
}

#[allow(deprecated)] // Old clients may still send a policy. It is checked, but has no effect.
fn check_acceptance_policy(spec: &ClusterSpec) -> ControlResult<()> {
    let policies = spec.acceptance_policy().policies.iter();
    for secret in policies.filter_map(|policy| policy.secret.as_ref()) {
        if !secret.alg.eq_ignore_ascii_case(POLICY_ALGORITHM) {
            return Err(ControlError::InvalidArgument(format!(
                "hashing algorithm is not supported: {}",
                secret.alg
            )));
        }
    }
    Ok(())
}

/// Checks that the election timeout exceeds the heartbeat interval, after applying defaults.
fn check_raft_ticks(spec: &ClusterSpec) -> ControlResult<()> {
    let raft = spec.raft();
    let or_default = |ticks, default| if ticks == 0 { default } else { ticks };
    let heartbeat = or_default(raft.heartbeat_tick, DEFAULT_HEARTBEAT_TICK);
    let election = or_default(raft.election_tick, DEFAULT_ELECTION_TICK);
    if election <= heartbeat {
        return Err(ControlError::InvalidArgument(format!(
            "raft: the election tick ({election}) must be larger than the heartbeat tick \
             ({heartbeat})"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost_types::Duration;

    use super::*;

    fn default_spec() -> ClusterSpec {
        ClusterSpec {
            annotations: Some(Annotations {
                name: DEFAULT_CLUSTER.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn seconds(seconds: i64) -> Option<Duration> {
        Some(Duration { seconds, nanos: 0 })
    }

    fn is_valid(change: impl FnOnce(&mut ClusterSpec)) -> bool {
        let mut spec = default_spec();
        change(&mut spec);
        check_spec(&spec).is_ok()
    }

    #[test]
    fn cert_expiry_heartbeat_period_and_name_are_validated() {
        let expiry = |node_cert_expiry| {
            is_valid(|spec| {
                let ca_config = CaConfig {
                    node_cert_expiry,
                    ..Default::default()
                };
                spec.ca_config = Some(ca_config);
            })
        };
        assert!(!expiry(seconds(59 * 60)));
        assert!(expiry(seconds(3_600)));
        assert!(expiry(None));
        // Long enough, but malformed: the two fields have different signs.
        assert!(!expiry(Some(Duration {
            seconds: 7_200,
            nanos: -1
        })));

        let heartbeat = |heartbeat_period| {
            is_valid(|spec| spec.dispatcher = Some(DispatcherConfig { heartbeat_period }))
        };
        assert!(!heartbeat(seconds(-1)));
        assert!(heartbeat(seconds(0)));
        assert!(heartbeat(seconds(5)));

        assert!(!is_valid(|spec| spec.annotations = None));
        let rename = |spec: &mut ClusterSpec| {
            spec.annotations = Some(Annotations {
                name: "other".into(),
                ..Default::default()
            });
        };
        assert!(!is_valid(rename));
    }

    #[test]
    #[allow(deprecated)]
    fn acceptance_policy_secrets_must_use_bcrypt() {
        use acceptance_policy::{RoleAdmissionPolicy, role_admission_policy::Secret};
        for (alg, valid) in [
            ("bcrypt", true),
            ("BCrypt", true),
            ("md5", false),
            ("", false),
        ] {
            let secret = Secret {
                alg: alg.into(),
                ..Default::default()
            };
            let policy = RoleAdmissionPolicy {
                secret: Some(secret),
                ..Default::default()
            };
            let policies = vec![policy];
            let with_policy = |spec: &mut ClusterSpec| {
                spec.acceptance_policy = Some(AcceptancePolicy { policies });
            };
            assert_eq!(is_valid(with_policy), valid, "{alg:?}");
        }
    }

    #[test]
    fn election_tick_must_exceed_heartbeat_tick() {
        // Zero selects the default: 1 for the heartbeat tick and 10 for the election tick.
        for (heartbeat_tick, election_tick, valid) in [
            (0, 0, true),
            (1, 10, true),
            (0, 1, false),
            (10, 0, false),
            (3, 3, false),
            (3, 4, true),
        ] {
            let raft = RaftConfig {
                heartbeat_tick,
                election_tick,
                ..Default::default()
            };
            assert_eq!(is_valid(|spec| spec.raft = Some(raft)), valid, "{raft:?}");
        }
    }
}
