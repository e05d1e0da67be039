//! The contents of a task's secret and config files, with templates expanded.
//!
//! A config whose template reads a secret is treated as a secret.

use std::cell::{Cell, RefCell};

use super::plan::{FileKind, FilePlan, Plan};
use crate::agent::exec::TaskError;
use crate::agent::exec::dependencies::TaskDependencies;
use crate::api::template::{Context, Expander, Functions};
use crate::api::types::Driver;

/// The only supported template driver.
const GOLANG_DRIVER: &str = "golang";

/// A file to be written.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Payload {
    pub(crate) file: FilePlan,
    pub(crate) data: Vec<u8>,
    /// Whether the file must stay off persistent storage.
    pub(crate) sensitive: bool,
}

/// Resolves the contents of all of a task's files.
pub(crate) fn payloads(
    plan: &Plan,
    dependencies: &TaskDependencies,
) -> Result<Vec<Payload>, TaskError> {
    let files = plan.files.iter();
    files
        .map(|file| payload(file, plan, dependencies))
        .collect()
}

fn payload(
    file: &FilePlan,
    plan: &Plan,
    dependencies: &TaskDependencies,
) -> Result<Payload, TaskError> {
    let (data, templating) = unexpanded(file, dependencies)?;
    let mut payload = Payload {
        file: file.clone(),
        data,
        sensitive: file.kind == FileKind::Secret,
    };
    let Some(templating) = templating else {
        return Ok(payload);
    };
    if templating.name != GOLANG_DRIVER {
        return Err(TaskError::fatal("unrecognized template type"));
    }
    let expansion_error = |reason: String| {
        let FilePlan { kind, id, .. } = file;
        TaskError::Fatal(format!("failed to expand templated {kind} {id}: {reason}"))
    };
    let text = std::str::from_utf8(&payload.data)
        .map_err(|_| expansion_error("template: the payload is not text".to_owned()))?;
    let (expanded, used_secret) = expand(text, plan, dependencies).map_err(expansion_error)?;
    payload.data = expanded.into_bytes();
    payload.sensitive |= used_secret;
    Ok(payload)
}

/// Returns the unexpanded data and its template driver.
fn unexpanded(
    file: &FilePlan,
    dependencies: &TaskDependencies,
) -> Result<(Vec<u8>, Option<Driver>), TaskError> {
    Ok(match file.kind {
        FileKind::Secret => {
            let spec = dependencies.secret(&file.id)?.spec().clone();
            (spec.data, spec.templating)
        }
        FileKind::Config => {
            let spec = dependencies.config(&file.id)?.spec().clone();
            (spec.data, spec.templating)
        }
    })
}

/// Expands a template and also returns whether it used a secret. Errors use Docker's wording.
fn expand(
    text: &str,
    plan: &Plan,
    dependencies: &TaskDependencies,
) -> Result<(String, bool), String> {
    // Docker leaves these fields empty when it expands a secret or config.
    let context = Context {
        node_hostname: String::new(),
        node_os: String::new(),
        node_architecture: String::new(),
        ..plan.context.clone()
    };
    let functions = PayloadFunctions {
        plan,
        dependencies,
        used_secret: Cell::new(false),
        failure: RefCell::new(None),
    };
    let expanded = Expander::with_functions(&context, &functions).expand(text);
    match expanded {
        Ok(Some(expanded)) => Ok((expanded, functions.used_secret.get())),
        Ok(None) => Err("template: unsupported syntax".to_owned()),
        Err(error) => Err(match functions.failure.into_inner() {
            Some(failure) => failure.describe(text),
            None => error.to_string(),
        }),
    }
}

/// A call of a template function that returned an error.
struct FailedCall {
    function: String,
    argument: String,
    reason: String,
}

impl FailedCall {
    /// Formats the error as Go does, with its line and byte column.
    fn describe(&self, template: &str) -> String {
        let call = format!("{} {:?}", self.function, self.argument);
        let offset = template
            .find(&call)
            .or_else(|| template.find(&self.function))
            .unwrap_or(0);
        let before = &template[..offset];
        let line = before.matches('\n').count() + 1;
        let column = offset - before.rfind('\n').map_or(0, |end| end + 1);
        format!(
            "template: expansion:{line}:{column}: executing \"expansion\" at <{call}>: error \
             calling {}: {}",
            self.function, self.reason
        )
    }
}

/// The template functions `secret`, `config` and `env`.
struct PayloadFunctions<'a> {
    plan: &'a Plan,
    dependencies: &'a TaskDependencies,
    used_secret: Cell<bool>,
    failure: RefCell<Option<FailedCall>>,
}

impl PayloadFunctions<'_> {
    /// Returns the unexpanded data of the secret or config that the task mounts as `target`.
    fn target_data(&self, kind: FileKind, target: &str) -> Result<String, String> {
        let mut files = self.plan.files.iter();
        let file = files
            .find(|file| file.kind == kind && file.target == target)
            .ok_or_else(|| format!("{kind} target {target} not found"))?;
        let (data, _) = unexpanded(file, self.dependencies).map_err(|error| error.to_string())?;
        if kind == FileKind::Secret {
            self.used_secret.set(true);
        }
        String::from_utf8(data).map_err(|_| format!("{kind} target {target} is not text"))
    }

    /// Returns the first value that the spec sets for a variable, unexpanded, or the empty string.
    fn env(&self, name: &str) -> String {
        let entries = self.plan.unexpanded_env.iter();
        entries
            .filter_map(|entry| entry.split_once('='))
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value.to_owned())
            .unwrap_or_default()
    }
}

impl Functions for PayloadFunctions<'_> {
    fn names(&self) -> &[&'static str] {
        &["secret", "config", "env"]
    }

    fn call(&self, name: &str, arguments: &[&str]) -> Result<String, String> {
        let [argument] = arguments else {
            return Err(format!("expected one argument, got {}", arguments.len()));
        };
        let result = match name {
            "secret" => self.target_data(FileKind::Secret, argument),
            "config" => self.target_data(FileKind::Config, argument),
            _ => return Ok(self.env(argument)),
        };
        if let Err(reason) = &result {
            self.failure.replace(Some(FailedCall {
                function: name.to_owned(),
                argument: (*argument).to_owned(),
                reason: reason.clone(),
            }));
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::agent::exec::dependencies::Dependencies;
    use crate::agent::exec::process::plan::{Strictness, plan};
    use crate::api::types::assignment::Item;
    use crate::api::types::task_spec::Runtime;
    use crate::api::types::{
        Annotations, Assignment, AssignmentChange, Config, ConfigReference, ConfigSpec,
        ContainerSpec, FileTarget, NodeDescription, Secret, SecretReference, SecretSpec, Task,
        TaskSpec, assignment_change, config_reference, secret_reference,
    };

    fn file(name: &str) -> FileTarget {
        FileTarget {
            name: name.to_owned(),
            mode: 0o444,
            ..Default::default()
        }
    }

    fn templating(name: &str) -> Option<Driver> {
        (!name.is_empty()).then(|| Driver {
            name: name.to_owned(),
            ..Default::default()
        })
    }

    /// Expands a config in a task that also has the secrets `word` and `bytes` (not UTF-8) and the
    /// config `raw`. An empty `driver` turns templating off.
    fn expand_config(template: &str, driver: &str) -> Result<Payload, TaskError> {
        // Columns: ID, target, data and, for configs, the template driver.
        let secrets = [
            ("s", "word", &b"{{not expanded}}"[..]),
            ("b", "bytes", b"\xff"),
        ];
        let configs = [
            ("c", "conf", template, driver),
            ("r", "raw", "{{.Task.ID}}", "golang"),
        ];
        let mut items = Vec::new();
        for (id, _, data) in secrets {
            items.push(Item::Secret(Secret {
                id: id.to_owned(),
                spec: Some(SecretSpec {
                    data: data.to_vec(),
                    ..Default::default()
                }),
                ..Default::default()
            }));
        }
        for (id, _, data, driver) in configs {
            items.push(Item::Config(Config {
                id: id.to_owned(),
                spec: Some(ConfigSpec {
                    data: data.as_bytes().to_vec(),
                    templating: templating(driver),
                    ..Default::default()
                }),
                ..Default::default()
            }));
        }
        let dependencies = Dependencies::new();
        let changes: Vec<AssignmentChange> = items
            .into_iter()
            .map(|item| AssignmentChange {
                assignment: Some(Assignment { item: Some(item) }),
                action: assignment_change::AssignmentAction::Update as i32,
            })
            .collect();
        dependencies.replace(&changes);
        let spec = ContainerSpec {
            image: "host".to_owned(),
            command: vec!["true".to_owned()],
            env: ["A=1", "B={{.Task.ID}}", "A=2", "C"]
                .map(str::to_owned)
                .to_vec(),
            secrets: secrets
                .map(|(id, target, _)| SecretReference {
                    secret_id: id.to_owned(),
                    target: Some(secret_reference::Target::File(file(target))),
                    ..Default::default()
                })
                .to_vec(),
            configs: configs
                .map(|(id, target, _, _)| ConfigReference {
                    config_id: id.to_owned(),
                    target: Some(config_reference::Target::File(file(target))),
                    ..Default::default()
                })
                .to_vec(),
            ..Default::default()
        };
        let task = Arc::new(Task {
            id: "t".to_owned(),
            slot: 1,
            service_annotations: Some(Annotations {
                name: "web".to_owned(),
                ..Default::default()
            }),
            spec: Some(TaskSpec {
                runtime: Some(Runtime::Container(spec)),
                ..Default::default()
            }),
            ..Default::default()
        });
        let node = NodeDescription {
            hostname: "box".to_owned(),
            ..Default::default()
        };
        let plan = plan(&task, &node, Strictness::default()).unwrap();
        let all = payloads(&plan, &dependencies.for_task(task))?;
        assert_eq!(all.len(), 4);
        assert!(all[..2].iter().all(|secret| secret.sensitive));
        Ok(all
            .into_iter()
            .find(|payload| payload.file.id == "c")
            .unwrap())
    }

    #[test]
    fn templates_expand_and_reading_a_secret_makes_a_config_sensitive() {
        for (template, text, sensitive) in [
            ("plain", "plain", false),
            ("{{.Task.Name}} {{.Task.Slot}}", "web.1.t 1", false),
            ("[{{.Node.Hostname}}]", "[]", false),
            ("{{env \"A\"}}{{env \"C\"}}{{env \"D\"}}", "1", false),
            ("{{env \"B\"}}", "{{.Task.ID}}", false),
            ("{{config \"raw\"}}", "{{.Task.ID}}", false),
            ("x={{secret \"word\"}}", "x={{not expanded}}", true),
            ("{{if secret \"word\"}}yes{{end}}", "yes", true),
        ] {
            let payload = expand_config(template, "golang").unwrap();
            assert_eq!(String::from_utf8(payload.data).unwrap(), text, "{template}");
            assert_eq!(payload.sensitive, sensitive, "{template}");
        }
        let raw = expand_config("{{secret \"word\"}}", "").unwrap();
        assert_eq!(raw.data, b"{{secret \"word\"}}");
        assert!(!raw.sensitive);
    }

    #[test]
    fn template_errors_use_dockers_wording() {
        let error =
            |template: &str, driver: &str| expand_config(template, driver).unwrap_err().to_string();
        assert_eq!(error("x", "jinja"), "unrecognized template type");
        assert_eq!(
            error("SECRET_VAL={{secret \"x\"}}", "golang"),
            "failed to expand templated config c: template: expansion:1:13: executing \"expansion\" at \
         <secret \"x\">: error calling secret: secret target x not found"
        );
        assert_eq!(
            error("a\n  {{config \"y\"}}", "golang"),
            "failed to expand templated config c: template: expansion:2:4: executing \"expansion\" at \
         <config \"y\">: error calling config: config target y not found"
        );
        let text = error("{{secret \"bytes\"}}", "golang");
        assert!(text.ends_with("secret target bytes is not text"), "{text}");
        assert!(error("{{env}}", "golang").contains("expected one argument, got 0"));
        assert!(error("{{nofunction}}", "golang").contains("not defined"));
    }
}
