//! Redaction of secrets in JSON output: secret and config payloads, keys, join tokens, external CA
//! settings, registry credentials and environment variable values.

use serde_json::{Value, json};

use swarm_manager::api::admin::{HistoryRecord, StoredRemovedNode};
use swarm_manager::api::pair;
use swarm_manager::api::types::Resource;
use swarm_manager::cli::output;
use swarm_manager::services::model::history::query::object_of;
use swarm_manager::services::model::registries::login_registry;
use swarm_manager::storage::records::{Stored, decode_dynamic};
use swarm_manager::storage::{AnyObject, Table};

/// The placeholder for redacted values.
const HIDDEN: &str = "<hidden>";
/// JSON fields that are redacted at any depth.
const SECRET_FIELDS: [&str; 9] = [
    "secretSha256",
    "caKey",
    "signingCaKey",
    "joinTokens",
    "unlockKeys",
    "networkBootstrapKeys",
    "registryAuth",
    "externalCas",
    "keys",
];

/// Converts an object or a record to protobuf's canonical JSON, redacted unless `show_secrets` is
/// set. The password of a registry login is always redacted.
pub fn object_json(object: &AnyObject, show_secrets: bool) -> anyhow::Result<Value> {
    let decoded =
        decode_dynamic(object).and_then(|record| output::dynamic_json(&record.ok()?).ok());
    let Some(mut payload) = decoded else {
        return raw_json(object, show_secrets);
    };

    // Some records embed an encoded object, which must be decoded before it can be redacted.
    let embedded = |inner: Option<AnyObject>, bytes: &[u8]| match inner {
        Some(inner) => raw_json(&inner, show_secrets),
        None => Ok(opaque(bytes, show_secrets)),
    };
    if let Some(Stored { record, .. }) = Stored::<HistoryRecord>::of(object)
        && !record.object.is_empty()
    {
        payload["object"] = embedded(object_of(&record), &record.object)?;
    } else if let Some(Stored { record, .. }) = Stored::<StoredRemovedNode>::of(object) {
        let node = AnyObject::decode(Table::Node, &record.node);
        payload["node"] = embedded(node.ok(), &record.node)?;
    }

    if !show_secrets {
        redact(&mut payload, false);
    }
    let meta = object.meta().map(output::message_json).transpose()?;
    Ok(json!({ "id": object.id(), "meta": meta, "payload": payload }))
}

/// Converts an object like [`object_json`], but leaves a record in its stored encoding.
pub fn raw_json(object: &AnyObject, show_secrets: bool) -> anyhow::Result<Value> {
    let mut json = match object {
        AnyObject::Resource(resource) => {
            let mut envelope = Resource::clone(resource);
            let payload = envelope.payload.take().unwrap_or_default();
            let mut json = output::message_json(&envelope)?;
            json["payload"]["@type"] = payload.type_url.into();
            json["payload"]["value"] = opaque(&payload.value, show_secrets);
            json
        }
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

/// Converts bytes that are not decoded. They cannot be redacted, so they count as secret.
fn opaque(bytes: &[u8], show_secrets: bool) -> Value {
    if show_secrets {
        Value::from(data_encoding::BASE64.encode(bytes))
    } else {
        Value::from(HIDDEN)
    }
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
