//! Redaction of secrets in JSON output: secret and config payloads, keys, join tokens, external CA
//! settings, registry credentials and environment variable values.

use serde_json::Value;

use swarm_manager::cli::output;
use swarm_manager::storage::{AnyObject, Table};

/// The placeholder for redacted values.
const HIDDEN: &str = "<hidden>";
/// JSON fields that are redacted at any depth.
const SECRET_FIELDS: [&str; 8] = [
    "caKey",
    "signingCaKey",
    "joinTokens",
    "unlockKeys",
    "networkBootstrapKeys",
    "registryAuth",
    "externalCas",
    "keys",
];

/// Converts an object to protobuf's canonical JSON, redacted unless `show_secrets` is set.
pub fn object_json(object: &AnyObject, show_secrets: bool) -> anyhow::Result<Value> {
    let mut json = output::object_json(object)?;
    if !show_secrets {
        let has_payload = matches!(object.table(), Table::Secret | Table::Config);
        redact(&mut json, has_payload);
        if object.is_history() {
            json["payload"] = HIDDEN.into();
        }
    }
    Ok(json)
}

/// Redacts a value recursively. `data` fields are redacted only if `has_payload` is set.
pub fn redact(value: &mut Value, has_payload: bool) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match name.as_str() {
                    secret if SECRET_FIELDS.contains(&secret) => *value = HIDDEN.into(),
                    "data" if has_payload => *value = HIDDEN.into(),
                    "env" => redact_env(value),
                    _ => redact(value, has_payload),
                }
            }
        }
        Value::Array(values) => values
            .iter_mut()
            .for_each(|value| redact(value, has_payload)),
        _ => {}
    }
}

/// Redacts the values of environment variables, keeping their names.
fn redact_env(value: &mut Value) {
    let Value::Array(variables) = value else {
        return;
    };
    for variable in variables {
        let name = variable.as_str().and_then(|text| text.split_once('='));
        if let Some((name, _)) = name {
            *variable = format!("{name}={HIDDEN}").into();
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_secrets_are_redacted() {
        let mut service = json!({
            "spec": {"task": {"container": {"env": ["A=needle", "B"], "pullOptions": {"registryAuth": "needle"}}}},
            "data": "kept",
        });
        redact(&mut service, false);
        assert!(!service.to_string().contains("needle"));
        assert_eq!(service["data"], "kept");
        assert_eq!(
            service["spec"]["task"]["container"]["env"],
            json!(["A=<hidden>", "B"])
        );
        let mut cluster = json!({"rootCa": {"caKey": "needle", "caCert": "c", "joinTokens": {"worker": "needle"}}});
        redact(&mut cluster, false);
        assert_eq!(
            cluster,
            json!({"rootCa": {"caKey": HIDDEN, "caCert": "c", "joinTokens": HIDDEN}})
        );
        let mut secret = json!({"spec": {"data": "needle"}});
        redact(&mut secret, true);
        assert_eq!(secret["spec"]["data"], HIDDEN);
    }
}
