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
/// The placeholder for a redacted value that differs from the one it is compared with.
const CHANGED: &str = "<hidden, changed>";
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
fn redact(value: &mut Value, has_payload: bool) {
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

/// Redacts two specs that will be compared. A hidden value that has changed gets another placeholder
/// in `new`, or the comparison would find no difference.
pub fn redact_change(old: &mut Value, new: &mut Value) {
    let unredacted_old = old.clone();
    let unredacted_new = new.clone();
    redact(old, true);
    redact(new, true);
    mark_changes(&unredacted_old, &unredacted_new, new);
}

/// Marks the placeholders in `shown`, the redacted form of `new`, whose values differ from `old`.
fn mark_changes(old: &Value, new: &Value, shown: &mut Value) {
    if old.is_null() || old == new || shown == new {
        return;
    }

    match shown {
        Value::Object(fields) => {
            for (name, field) in fields {
                mark_changes(&old[name], &new[name], field);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                mark_changes(counterpart(old, new, index), &new[index], item);
            }
        }
        Value::String(text) => *text = text.replace(HIDDEN, CHANGED),
        _ => {}
    }
}

/// Returns the item of the list `old` that corresponds to `new[index]`. A variable is found by its
/// name, since others may have been added before it. If it is set twice, the last value counts.
fn counterpart<'a>(old: &'a Value, new: &Value, index: usize) -> &'a Value {
    let Some(name) = variable_name(&new[index]) else {
        return &old[index];
    };
    let mut variables = old.as_array().into_iter().flatten();
    let last = variables.rfind(|variable| variable_name(variable) == Some(name));
    last.unwrap_or(&Value::Null)
}

fn variable_name(variable: &Value) -> Option<&str> {
    Some(variable.as_str()?.split_once('=')?.0)
}

/// Redacts the values of environment variables, keeping their names.
fn redact_env(value: &mut Value) {
    let Value::Array(variables) = value else {
        return;
    };
    for variable in variables {
        if let Some(name) = variable_name(variable) {
            *variable = format!("{name}={HIDDEN}").into();
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn changed_values_are_marked_but_not_shown() {
        let mut old = json!({"env": ["A=1", "B=1", "C=1"], "data": "one", "caKey": "k", "n": "1"});
        let mut new = json!({"env": ["D=1", "A=1", "B=2"], "data": "two", "caKey": "k", "n": "2"});
        redact_change(&mut old, &mut new);

        let env = ["A=<hidden>", "B=<hidden>", "C=<hidden>"];
        let expected = json!({"env": env, "data": HIDDEN, "caKey": HIDDEN, "n": "1"});
        assert_eq!(old, expected);
        let env = ["D=<hidden>", "A=<hidden>", "B=<hidden, changed>"];
        let expected = json!({"env": env, "data": CHANGED, "caKey": HIDDEN, "n": "2"});
        assert_eq!(new, expected);
    }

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
