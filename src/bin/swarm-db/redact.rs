//! Redaction of secrets in JSON output: secret and config payloads, keys, join tokens, external CA
//! settings, registry credentials and environment variable values.

use serde_json::Value;

use swarm_manager::api::admin::HistoryRecord;
use swarm_manager::api::pair;
use swarm_manager::api::types::Resource;
use swarm_manager::cli::output;
use swarm_manager::services::model::history::query::object_of;
use swarm_manager::services::model::records;
use swarm_manager::services::model::registries::login_registry;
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

/// Converts an object to protobuf's canonical JSON, redacted unless `show_secrets` is set. The
/// login to a registry always is. The records in a resource or node are decoded.
pub fn object_json(object: &AnyObject, show_secrets: bool) -> anyhow::Result<Value> {
    let mut json = match object {
        AnyObject::Resource(resource) => resource_json(resource, show_secrets)?,
        _ => output::object_json(object)?,
    };
    if let AnyObject::Node(node) = object {
        for (name, value) in pair::fields(node) {
            json["pair"][name] = value.into();
        }
    }
    let is_login = matches!(object, AnyObject::Secret(secret) if login_registry(secret).is_some());
    if !show_secrets || is_login {
        let has_payload = matches!(object.table(), Table::Secret | Table::Config);
        redact(&mut json, has_payload);
    }
    Ok(json)
}

/// Converts a resource. Bytes that cannot be decoded cannot be redacted either, so they count as
/// secret.
fn resource_json(resource: &Resource, show_secrets: bool) -> anyhow::Result<Value> {
    let opaque = |bytes: &[u8]| {
        if show_secrets {
            Value::from(data_encoding::BASE64.encode(bytes))
        } else {
            Value::from(HIDDEN)
        }
    };
    let Ok(mut json) = output::message_json(resource) else {
        let mut envelope = resource.clone();
        let payload = envelope.payload.take().unwrap_or_default();
        let mut json = output::message_json(&envelope)?;
        json["payload"]["@type"] = payload.type_url.into();
        json["payload"]["value"] = opaque(&payload.value);
        return Ok(json);
    };
    if let Some(record) = records::read::<HistoryRecord>(resource)
        && !record.object.is_empty()
    {
        json["payload"]["object"] = match object_of(&record) {
            Some(AnyObject::Resource(_)) | None => opaque(&record.object),
            Some(object) => object_json(&object, show_secrets)?,
        };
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
