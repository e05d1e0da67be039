//! Registry credentials from the docker CLI's configuration.

use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use data_encoding::{BASE64, BASE64URL};
use serde_json::{Value, json};

use swarm_manager::api::image_ref::{ImageRef, server_address};

/// Returns the credentials for an image's registry, encoded as Engines expect them.
pub fn credentials(image: &str) -> Result<Option<String>> {
    let domain = ImageRef::parse(image)?.domain;
    let server = server_address(&domain);

    let default_dir = || std::env::home_dir().unwrap_or_default().join(".docker");
    let dir = std::env::var_os("DOCKER_CONFIG").map_or_else(default_dir, PathBuf::from);
    let path = dir.join("config.json");
    let error_context = || {
        format!(
            "cannot read the credentials for {server} from {}",
            path.display()
        )
    };
    let config = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        result => result.with_context(error_context)?,
    };

    Ok(find_credentials(&config, server)
        .with_context(error_context)?
        .map(|mut auth| {
            auth["serveraddress"] = server.into();
            BASE64URL.encode(auth.to_string().as_bytes())
        }))
}

fn find_credentials(config: &[u8], server: &str) -> Result<Option<Value>> {
    let config: Value = serde_json::from_slice(config)?;
    let helper = config["credHelpers"][server]
        .as_str()
        .or(config["credsStore"].as_str());
    if let Some(helper) = helper.filter(|name| !name.is_empty()) {
        let program = format!("docker-credential-{helper}");
        return run_credential_helper(&program, server).context(program);
    }

    let auths = &config["auths"];
    let entry = auths
        .get(server)
        .unwrap_or(&auths[format!("https://{server}")]);
    let Some(encoded) = entry["auth"].as_str() else {
        return Ok(None);
    };

    let decoded = String::from_utf8(BASE64.decode(encoded.as_bytes())?)?;
    let (user, password) = decoded.split_once(':').context("missing password")?;
    let token = &entry["identitytoken"];
    Ok(Some(
        json!({ "username": user, "password": password, "identitytoken": token }),
    ))
}

fn run_credential_helper(program: &str, server: &str) -> Result<Option<Value>> {
    let mut child = Command::new(program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let stdin = child.stdin.as_mut().context("no input pipe")?;
    stdin.write_all(server.as_bytes())?;

    // `wait_with_output` closes the helper's standard input, which ends the request.
    let output = child.wait_with_output()?;
    if output.stdout.starts_with(b"credentials not found") {
        return Ok(None);
    }
    ensure!(output.status.success(), "{}", output.status);

    let login: Value = serde_json::from_slice(&output.stdout)?;
    // This user name is how a credential helper marks the secret as an identity token.
    Ok(Some(if login["Username"] == "<token>" {
        json!({ "identitytoken": login["Secret"] })
    } else {
        json!({ "username": login["Username"], "password": login["Secret"] })
    }))
}
