//! Registry credentials from the docker CLI's configuration.

use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use data_encoding::BASE64URL;
use docker_credential::{CredentialRetrievalError, DockerCredential};
use serde_json::{Value, json};

use swarm_manager::api::image_ref::{ImageRef, server_address};
use swarm_manager::storage::external::text;

/// A variable with the content of a `config.json`, as CI systems set it.
const CONFIG_VARIABLE: &str = "DOCKER_AUTH_CONFIG";

/// Returns the credentials for an image's registry, encoded as Engines expect them.
pub fn credentials(image: &str) -> Result<Option<String>> {
    let domain = ImageRef::parse(image)?.domain;
    let server = server_address(&domain);

    // As for the docker CLI, the variable wins for the registries that it lists.
    let config = std::env::var(CONFIG_VARIABLE).unwrap_or_default();
    let found = match find_in_variable(&config, server)? {
        Some(auth) => Some(auth),
        None => find_in_file(server)?,
    };

    Ok(found.map(|mut auth| {
        auth["serveraddress"] = server.into();
        BASE64URL.encode(auth.to_string().as_bytes())
    }))
}

/// Searches the logins in `config`. A credential helper that it names is not run.
fn find_in_variable(config: &str, server: &str) -> Result<Option<Value>> {
    if config.trim().is_empty() {
        return Ok(None);
    }

    let find = || {
        let config: Value = serde_json::from_str(config)?;
        find_credentials(&json!({ "auths": config["auths"] }).to_string(), server)
    };
    find().with_context(|| {
        format!("cannot read the credentials for {server} from ${CONFIG_VARIABLE}")
    })
}

fn find_in_file(server: &str) -> Result<Option<Value>> {
    let default_dir = || std::env::home_dir().unwrap_or_default().join(".docker");
    let dir = std::env::var_os("DOCKER_CONFIG").map_or_else(default_dir, PathBuf::from);
    let path = dir.join("config.json");
    let error_context = || {
        format!(
            "cannot read the credentials for {server} from {}",
            path.display()
        )
    };
    let config = match text::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        result => result.with_context(error_context)?,
    };

    find_credentials(&config, server).with_context(error_context)
}

fn find_credentials(config: &str, server: &str) -> Result<Option<Value>> {
    if config.trim().is_empty() {
        return Ok(None);
    }

    // The docker CLI takes an empty value for an absent one, and ignores the logins in the file if
    // there is a store. The library does neither, and would send an outdated password.
    let mut config: Value = serde_json::from_str(config)?;
    drop_empty_values(&mut config);
    if config["credsStore"].is_string() {
        config["auths"] = Value::Null;
    }

    match docker_credential::get_credential_from_reader(config.to_string().as_bytes(), server) {
        Ok(DockerCredential::IdentityToken(token)) => Ok(Some(json!({ "identitytoken": token }))),
        Ok(DockerCredential::UsernamePassword(username, password)) => {
            Ok(Some(json!({ "username": username, "password": password })))
        }
        Err(CredentialRetrievalError::NoCredentialConfigured) => Ok(None),
        Err(CredentialRetrievalError::HelperFailure { stdout, .. })
            if stdout.starts_with("credentials not found") =>
        {
            Ok(None)
        }
        Err(error @ CredentialRetrievalError::HelperCommunicationError) => {
            let helper = config["credHelpers"][server].as_str();
            let helper = helper.or(config["credsStore"].as_str()).unwrap_or_default();
            Err(error).context(format!("docker-credential-{helper}"))
        }
        Err(error) => Err(error.into()),
    }
}

fn drop_empty_values(value: &mut Value) {
    if let Some(object) = value.as_object_mut() {
        object.retain(|_, value| value.as_str() != Some(""));
        object.values_mut().for_each(drop_empty_values);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: &str = "registry.example:5000";

    #[test]
    fn login_is_found_in_each_form_that_docker_reads() {
        let expected = json!({ "username": "ada", "password": "pw" });
        let keys = [
            SERVER.to_owned(),
            format!("https://{SERVER}"),
            format!("https://{SERVER}/v1/"),
            format!("http://{SERVER}/v2/"),
        ];
        let entries = [
            json!({ "auth": "YWRhOnB3" }),
            json!({ "auth": "YWRhOnB3", "identitytoken": "" }),
            json!({ "auth": "", "username": "ada", "password": "pw" }),
        ];
        for key in &keys {
            for entry in &entries {
                let config = json!({ "credsStore": "", "auths": { key: entry } }).to_string();
                let found = find_credentials(&config, SERVER).unwrap();
                assert_eq!(found.as_ref(), Some(&expected), "{config}");
                assert_eq!(find_credentials(&config, "registry.example").unwrap(), None);
            }
        }
    }

    #[test]
    fn variable_has_logins_only_for_the_registries_that_it_lists() {
        let auths = json!({ SERVER: { "auth": "YWRhOnB3" } });
        let config = json!({ "credsStore": "absent", "auths": auths }).to_string();
        let expected = json!({ "username": "ada", "password": "pw" });
        assert_eq!(find_in_variable(&config, SERVER).unwrap(), Some(expected));
        for (config, server) in [(&*config, "other.example"), ("{}", SERVER), ("", SERVER)] {
            assert_eq!(find_in_variable(config, server).unwrap(), None);
        }

        let error = find_in_variable("{", SERVER).unwrap_err().to_string();
        assert!(error.ends_with("$DOCKER_AUTH_CONFIG"), "{error}");
    }

    #[test]
    fn store_wins_over_a_login_in_the_file() {
        let config = json!({ "credsStore": "absent", "auths": { SERVER: { "auth": "YWRhOnB3" } } });
        let error = find_credentials(&config.to_string(), SERVER).unwrap_err();
        assert_eq!(error.to_string(), "docker-credential-absent");
    }
}
