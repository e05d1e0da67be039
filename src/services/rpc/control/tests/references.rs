//! Tests of a service's references to secrets and configs.

use super::service_specs::{Case, assert_create_outcomes, create_modified};
use super::*;

/// Returns a reference that mounts a secret at `file`.
fn secret_file(id: &str, name: &str, file: &str) -> SecretReference {
    SecretReference {
        secret_id: id.into(),
        secret_name: name.into(),
        target: Some(secret_reference::Target::File(FileTarget {
            name: file.into(),
            ..Default::default()
        })),
    }
}

fn config_file(id: &str, name: &str, file: &str) -> ConfigReference {
    ConfigReference {
        config_id: id.into(),
        config_name: name.into(),
        target: Some(config_reference::Target::File(FileTarget {
            name: file.into(),
            ..Default::default()
        })),
    }
}

/// Returns a reference that passes a config to the container runtime instead of mounting it.
fn config_for_runtime(id: &str, name: &str) -> ConfigReference {
    ConfigReference {
        target: Some(config_reference::Target::Runtime(RuntimeTarget {})),
        ..config_file(id, name, "")
    }
}

/// Creates secrets s1 and s2 and configs c1 and c2, named `secret-s1` and so on. The IDs s9 and c9
/// do not exist. A reference is found only if both its ID and its name match.
async fn setup() -> Fixture {
    let env = Fixture::new();
    env.put(["s1", "s2"].map(|id| Secret {
        id: id.into(),
        spec: Some(SecretSpec {
            annotations: named(&format!("secret-{id}")),
            ..Default::default()
        }),
        ..Default::default()
    }))
    .await;
    env.put(["c1", "c2"].map(|id| Config {
        id: id.into(),
        spec: Some(ConfigSpec {
            annotations: named(&format!("config-{id}")),
            ..Default::default()
        }),
        ..Default::default()
    }))
    .await;
    env
}

/// A service is created only if each of its secrets exists and has a file of its own.
#[tokio::test]
async fn secret_references_are_validated() {
    // The secrets s1 and s2 exist, with the names `secret-s1` and `secret-s2`. s9 does not.
    let env = setup().await;

    // The start of the error for two references to the same file.
    let conflict = "InvalidArgument: secret references 'secret-s";

    // Each case has a service's references, and the start of the answer to its creation. A
    // reference is given by the secret's ID, the secret's name, and the file.
    let cases: &[(&[SecretReference], &str)] = &[
        // The ID and the name must belong to the same stored secret. The error lists the names in
        // the references that fail.
        (&[secret_file("s1", "secret-s1", "f")], "OK"),
        (
            &[secret_file("s9", "b", "f")],
            "InvalidArgument: secret not found: b",
        ),
        (
            &[secret_file("s9", "b", "f"), secret_file("s1", "c", "g")],
            "InvalidArgument: secrets not found: b, c",
        ),
        (
            &[secret_file("s1", "secret-s2", "f")],
            "InvalidArgument: secret not found: secret-s2",
        ),
        // A reference needs an ID, a name and a file.
        (
            &[secret_file("", "secret-s1", "f")],
            "InvalidArgument: malformed secret reference",
        ),
        (
            &[secret_file("s1", "", "f")],
            "InvalidArgument: malformed secret reference",
        ),
        (
            &[SecretReference {
                target: None,
                ..secret_file("s1", "secret-s1", "")
            }],
            "InvalidArgument: malformed secret reference, no target provided",
        ),
        (
            &[secret_file("s1", "secret-s1", "")],
            "InvalidArgument: malformed secret reference, invalid target file name",
        ),
        // Two references cannot share a file, but one secret can have two files.
        (
            &[
                secret_file("s1", "secret-s1", "f"),
                secret_file("s2", "secret-s2", "f"),
            ],
            conflict,
        ),
        (
            &[
                secret_file("s1", "secret-s1", "f"),
                secret_file("s1", "secret-s1", "f"),
            ],
            conflict,
        ),
        (
            &[
                secret_file("s1", "secret-s1", "f"),
                secret_file("s1", "secret-s1", "g"),
            ],
            "OK",
        ),
        // A file may lie outside the directory of the secrets.
        (&[secret_file("s1", "secret-s1", "../x")], "OK"),
    ];

    // `create_modified` removes the service again, so the cases are independent.
    for (references, expected) in cases {
        let mount = |spec: &mut ServiceSpec| container_mut(spec).secrets = references.to_vec();
        let outcome = create_modified(&env, mount).await;
        assert!(outcome.starts_with(expected), "{references:?}: {outcome}");
    }
}

#[tokio::test]
async fn config_references_are_validated() {
    let env = setup().await;

    // Each case has a service's references, and the start of the answer to its creation.
    let cases: &[(&[ConfigReference], &str)] = &[
        // The ID and the name must belong to the same stored config.
        (&[config_file("c1", "config-c1", "f")], "OK"),
        (
            &[config_file("c9", "b", "f")],
            "InvalidArgument: config not found: b",
        ),
        (
            &[config_file("c1", "config-c2", "f")],
            "InvalidArgument: config not found: config-c2",
        ),
        // A reference needs a target.
        (
            &[config_file("c1", "config-c1", "")],
            "InvalidArgument: malformed config reference",
        ),
        (
            &[ConfigReference {
                target: None,
                ..config_file("c1", "config-c1", "")
            }],
            "InvalidArgument: malformed config reference, no target provided",
        ),
        // Two references cannot share a file. Configs for the runtime have none.
        (
            &[
                config_file("c1", "config-c1", "f"),
                config_file("c2", "config-c2", "f"),
            ],
            "InvalidArgument: config references 'config-c2'",
        ),
        (
            &[
                config_for_runtime("c1", "config-c1"),
                config_for_runtime("c2", "config-c2"),
            ],
            "OK",
        ),
    ];

    for (references, expected) in cases {
        let mount = |spec: &mut ServiceSpec| container_mut(spec).configs = references.to_vec();
        let outcome = create_modified(&env, mount).await;
        assert!(outcome.starts_with(expected), "{references:?}: {outcome}");
    }
}

#[tokio::test]
async fn credential_spec_needs_a_runtime_reference_to_its_config() {
    fn set_refs(spec: &mut ServiceSpec, references: &[ConfigReference]) {
        let container = container_mut(spec);
        container.configs = references.to_vec();
        container.privileges = Some(Privileges {
            credential_spec: Some(privileges::CredentialSpec {
                source: Some(privileges::credential_spec::Source::Config("c1".into())),
            }),
            ..Default::default()
        });
    }
    let env = setup().await;
    let no_runtime_reference =
        "InvalidArgument: CredentialSpec: config c1 is not among the config references";
    let cases: &[Case] = &[
        (|s| set_refs(s, &[]), no_runtime_reference),
        (
            |s| set_refs(s, &[config_file("c1", "config-c1", "f")]),
            no_runtime_reference,
        ),
        (
            |s| set_refs(s, &[config_for_runtime("c2", "config-c2")]),
            no_runtime_reference,
        ),
        (
            |s| set_refs(s, &[config_for_runtime("c1", "config-c1")]),
            "OK",
        ),
    ];
    assert_create_outcomes(&env, cases).await;
}
