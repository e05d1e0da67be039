//! Objects as JSON, without their secrets.
//!
//! Hidden are the content of secrets and configs, keys, join tokens, registry credentials, and the values
//! of environment variables.

use serde_json::Value;

use swarm_manager::cli::output::message_json;
use swarm_manager::storage::{AnyObject, Table};

/// In the place of what is hidden.
const HIDDEN: &str = "<hidden>";
/// Fields that are hidden wherever they stand, by their JSON names.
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

/// An object in its canonical JSON form; without its secrets, unless they are asked for.
pub fn object_json(object: &AnyObject, show_secrets: bool) -> anyhow::Result<Value> {
    macro_rules! json {
        ($($kind:ident),*) => {
            match object {
                $(AnyObject::$kind(object) => {
                    message_json(concat!("docker.swarmkit.v1.", stringify!($kind)), object.as_ref())
                })*
            }
        };
    }
    let mut json = json!(
        Node, Service, Task, Network, Cluster, Secret, Config, Resource, Extension, Volume
    )?;
    if !show_secrets {
        hide(
            &mut json,
            matches!(object.table(), Table::Secret | Table::Config),
        );
    }
    Ok(json)
}

/// Hides what is secret in an object, however deep it stands.
fn hide(value: &mut Value, has_content: bool) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match name.as_str() {
                    secret if SECRET_FIELDS.contains(&secret) => *value = HIDDEN.into(),
                    "data" if has_content => *value = HIDDEN.into(),
                    "env" => hide_values(value),
                    _ => hide(value, has_content),
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(|value| hide(value, has_content)),
        _ => {}
    }
}

/// Environment variables keep their names.
fn hide_values(value: &mut Value) {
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
    fn secrets_are_hidden_and_the_rest_stays() {
        let mut service = json!({
            "spec": {"task": {"container": {"env": ["A=needle", "B"], "pullOptions": {"registryAuth": "needle"}}}},
            "data": "kept",
        });
        hide(&mut service, false);
        assert!(!service.to_string().contains("needle"));
        assert_eq!(service["data"], "kept");
        assert_eq!(
            service["spec"]["task"]["container"]["env"],
            json!(["A=<hidden>", "B"])
        );
        let mut cluster = json!({"rootCa": {"caKey": "needle", "caCert": "c", "joinTokens": {"worker": "needle"}}});
        hide(&mut cluster, false);
        assert_eq!(
            cluster,
            json!({"rootCa": {"caKey": HIDDEN, "caCert": "c", "joinTokens": HIDDEN}})
        );
        let mut secret = json!({"spec": {"data": "needle"}});
        hide(&mut secret, true);
        assert_eq!(secret["spec"]["data"], HIDDEN);
    }
}
