//! Secret and config files, and the absence of plaintext on disk.

use super::*;
use crate::api::types::{
    Assignment, AssignmentChange, Config, ConfigReference, ConfigSpec, Driver, FileTarget, Secret,
    SecretReference, SecretSpec, assignment, assignment_change, config_reference, secret_reference,
};

fn file(name: &str, mode: u32) -> FileTarget {
    FileTarget {
        name: name.to_owned(),
        uid: "0".to_owned(),
        gid: "0".to_owned(),
        mode,
    }
}

/// Returns a task with a secret and a templated config, and the assignments of those two.
fn task_with_files(script: &str) -> (Task, Vec<AssignmentChange>) {
    let mut spec = shell(script);
    spec.secrets = vec![SecretReference {
        secret_id: "s1".to_owned(),
        secret_name: "password".to_owned(),
        target: Some(secret_reference::Target::File(file("db/password", 0o400))),
    }];
    spec.configs = vec![ConfigReference {
        config_id: "c1".to_owned(),
        config_name: "settings".to_owned(),
        target: Some(config_reference::Target::File(file("/etc/app.conf", 0o444))),
    }];
    let items = [
        assignment::Item::Secret(Secret {
            id: "s1".to_owned(),
            spec: Some(SecretSpec {
                data: b"hunter2".to_vec(),
                ..Default::default()
            }),
            ..Default::default()
        }),
        assignment::Item::Config(Config {
            id: "c1".to_owned(),
            spec: Some(ConfigSpec {
                data: b"task={{.Task.Name}} password={{secret \"db/password\"}}".to_vec(),
                templating: Some(Driver {
                    name: "golang".to_owned(),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        }),
    ];
    let changes = items
        .map(|item| AssignmentChange {
            assignment: Some(Assignment { item: Some(item) }),
            action: assignment_change::AssignmentAction::Update as i32,
        })
        .to_vec();
    (task(spec), changes)
}

#[tokio::test]
async fn secrets_and_configs_are_files() {
    let host = Host::new();
    let (task, changes) =
        task_with_files("cat secrets/db/password; echo; cat configs/etc/app.conf; exit 0");
    let controller = host.controller(task.clone()).await;
    assert!(
        matches!(controller.prepare().await, Err(TaskError::Temporary(_))),
        "no assignments yet"
    );
    host.dependencies.replace(&changes);
    assert_eq!(run(&*controller).await, Ok(()));
    assert_eq!(
        host.log_lines(LogStream::Stdout),
        ["hunter2", "task=web.3.t password=hunter2"]
    );
    use std::os::unix::fs::PermissionsExt as _;
    let mode = |path: &str| {
        let metadata = std::fs::metadata(host.task_dir().join(path)).unwrap();
        metadata.permissions().mode() & 0o777
    };
    assert_eq!(mode("secrets/db/password"), 0o400);
    assert_eq!(mode("configs/etc/app.conf"), 0o444);
    assert_eq!(mode(""), 0o700);
    controller.remove().await.unwrap();

    // Without a tmpfs, nothing is written.
    let mut executor = host.executor();
    Arc::get_mut(&mut executor.shared).unwrap().roots.on_tmpfs = false;
    let controller = executor.controller(Arc::new(task)).await.unwrap();
    let error = controller.prepare().await.unwrap_err().to_string();
    assert!(error.contains("--task-tmpfs"), "{error}");
    assert!(!host.task_dir().exists());
}

#[tokio::test]
async fn subdirectories_are_traversable_under_strict_umask() {
    use std::os::unix::fs::PermissionsExt as _;
    let host = Host::new();
    let (task, changes) = task_with_files("exit 0");
    host.dependencies.replace(&changes);
    let controller = host.controller(task).await;
    // The umask of `swarmd`.
    let umask = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let result = controller.prepare().await;
    rustix::process::umask(umask);
    result.unwrap();
    for dir in ["secrets", "secrets/db", "configs", "configs/etc"] {
        let metadata = std::fs::metadata(host.task_dir().join(dir)).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o777, 0o755, "{dir}");
    }
    controller.remove().await.unwrap();
}

/// The second preparation must replace the read-only files of the first. This proves nothing when
/// run as root, which can overwrite them anyway.
#[tokio::test]
async fn prepare_is_idempotent() {
    let host = Host::new();
    let (task, changes) = task_with_files("cat secrets/db/password; exit 0");
    host.dependencies.replace(&changes);
    let controller = host.controller(task).await;
    controller.prepare().await.unwrap();
    assert_eq!(run(&*controller).await, Ok(()));
    assert_eq!(host.log_lines(LogStream::Stdout), ["hunter2"]);
    controller.remove().await.unwrap();
}

#[tokio::test]
async fn prepare_does_not_follow_a_planted_link() {
    let host = Host::new();
    let (task, changes) = task_with_files("exit 0");
    host.dependencies.replace(&changes);
    let controller = host.controller(task).await;
    controller.prepare().await.unwrap();
    let (secrets, outside) = (
        host.task_dir().join("secrets"),
        tempfile::tempdir().unwrap(),
    );
    std::fs::remove_dir_all(&secrets).unwrap();
    std::os::unix::fs::symlink(outside.path(), &secrets).unwrap();

    controller.prepare().await.unwrap();
    assert_eq!(outside.path().read_dir().unwrap().count(), 0);
    assert!(secrets.join("db/password").exists());
    controller.remove().await.unwrap();
}

#[tokio::test]
async fn files_are_recreated_after_reboot() {
    let host = Host::new();
    let (mut task, changes) = task_with_files("cat \"$SWARM_SECRETS_DIR/db/password\"; exit 0");
    // The files are needed even with another working directory.
    if let Some(Runtime::Container(spec)) =
        task.spec.as_mut().and_then(|spec| spec.runtime.as_mut())
    {
        spec.dir = "/".to_owned();
    }
    host.dependencies.replace(&changes);
    let before_reboot = host.controller(task.clone()).await;
    before_reboot.prepare().await.unwrap();
    // A reboot empties the tmpfs.
    std::fs::remove_dir_all(host.dir.path().join("tasks")).unwrap();

    let after_reboot = host.controller(task).await;
    after_reboot.start().await.unwrap();
    assert_eq!(after_reboot.wait().await, Ok(()));
    assert_eq!(host.log_lines(LogStream::Stdout), ["hunter2"]);
    after_reboot.remove().await.unwrap();
}

#[tokio::test]
async fn no_user_data_is_stored_in_plaintext() {
    let host = Host::new();
    let (mut task, changes) = task_with_files("echo canary-in-output; echo $WORD; exec sleep 300");
    if let Some(TaskSpec {
        runtime: Some(Runtime::Container(spec)),
        ..
    }) = &mut task.spec
    {
        spec.env.push("WORD=canary-in-env".to_owned());
        spec.args.push("canary-in-args".to_owned());
    }
    host.dependencies.replace(&changes);
    let controller = host.controller(task).await;
    controller.prepare().await.unwrap();
    controller.start().await.unwrap();
    eventually("the task has logged both lines", || {
        host.log_lines(LogStream::Stdout) == ["canary-in-output", "canary-in-env"]
    })
    .await;
    let mut files = vec![host.dir.path().join("worker")];
    let mut file_count = 0;
    while let Some(path) = files.pop() {
        if path.is_dir() {
            files.extend(std::fs::read_dir(&path).unwrap().map(|e| e.unwrap().path()));
            continue;
        }
        file_count += 1;
        let content = std::fs::read(&path).unwrap();
        // "web" is the service name and "hunter2" the secret.
        for word in ["canary", "web", "hunter2"] {
            let contains_word = content.windows(word.len()).any(|w| w == word.as_bytes());
            assert!(!contains_word, "{word} in {}", path.display());
        }
    }
    assert!(file_count >= 3, "expected lock, shim.json and log");
    controller.remove().await.unwrap();
}
