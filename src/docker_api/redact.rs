//! The parts of the cluster's objects that the roles `view` and `deploy` do not see.
//!
//! Besides environment values, config data and join tokens, these are the other places where
//! credentials tend to end up: commands, driver options, and the errors that quote them.

use crate::api::admin::Scope;
use crate::api::labels::RELEASE_COMMAND_LABEL;
use crate::api::types::*;
use crate::services::model::tasks::failures::redact_error;

const HIDDEN_ERROR: &str = "error hidden from this role";

/// An object that a client can read.
pub(crate) trait Redact {
    /// Blanks what a client with `scope` may not see.
    fn redact(&mut self, _scope: &Scope) {}
}

impl Redact for Node {}
impl Redact for Network {}
/// Like local volumes, cluster volumes pass through the allow-list of the Engine's objects.
impl Redact for Volume {}

impl Redact for Cluster {
    fn redact(&mut self, _: &Scope) {
        self.root_ca.get_or_insert_default().join_tokens = None;
        let spec = self.spec.get_or_insert_default();
        if let Some(defaults) = &mut spec.task_defaults {
            blank_options(&mut defaults.log_driver);
        }
        for ca in spec.ca_config.iter_mut().flat_map(|c| &mut c.external_cas) {
            ca.url.clear();
            ca.options.values_mut().for_each(String::clear);
        }
    }
}

impl Redact for Secret {
    fn redact(&mut self, _: &Scope) {
        blank_options(&mut self.spec.get_or_insert_default().driver);
    }
}

impl Redact for Config {
    fn redact(&mut self, scope: &Scope) {
        if !scope.owns(self.spec().annotations()) {
            self.spec.get_or_insert_default().data = Vec::new();
        }
    }
}

impl Redact for Service {
    fn redact(&mut self, scope: &Scope) {
        if scope.owns(self.spec().annotations()) {
            return;
        }
        for spec in self.spec.iter_mut().chain(&mut self.previous_spec) {
            spec.task.iter_mut().for_each(blank_task);
            spec.annotations.iter_mut().for_each(blank_command);
        }
        // The updater appends the error of the failed task.
        if let Some(status) = &mut self.update_status
            && let Some(end) = status.message.find(';')
        {
            status.message.truncate(end);
        }
    }
}

impl Redact for Task {
    fn redact(&mut self, scope: &Scope) {
        if scope.owns(self.service_annotations()) {
            return;
        }
        self.spec.iter_mut().for_each(blank_task);
        if let Some(annotations) = &mut self.service_annotations {
            blank_command(annotations);
        }
        redact_error(self, HIDDEN_ERROR);
        // The labels hold the error of the task's predecessor.
        self.annotations.get_or_insert_default().labels.clear();
    }
}

/// Hides a release command, which may contain a password like any other arguments.
fn blank_command(service: &mut Annotations) {
    if let Some(command) = service.labels.get_mut(RELEASE_COMMAND_LABEL) {
        command.clear();
    }
}

fn blank_task(task: &mut Shared<TaskSpec>) {
    blank_options(&mut task.log_driver);
    let Some(task_spec::Runtime::Container(container)) = &mut task.runtime else {
        return;
    };
    container.env.iter_mut().for_each(blank_env);
    container.command.clear();
    container.args.clear();
    container.pull_options = None;
    if let Some(check) = &mut container.healthcheck {
        check.test.clear();
    }
    for mount in &mut container.mounts {
        if let Some(volume) = &mut mount.volume_options {
            blank_options(&mut volume.driver_config);
        }
    }
}

/// Turns `NAME=VALUE` into `NAME=`.
pub(super) fn blank_env(variable: &mut String) {
    if let Some(position) = variable.find('=') {
        variable.truncate(position + 1);
    }
}

fn blank_options(driver: &mut Option<Driver>) {
    if let Some(driver) = driver {
        driver.options.values_mut().for_each(String::clear);
    }
}
