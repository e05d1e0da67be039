//! The names under which volumes and host directories are recorded, with their templates expanded.
//!
//! A directory is recorded like a volume whose name is its clean path. A volume's name has no slash,
//! so the two never collide.

use super::paths::clean;
use crate::api::template::{Context, Expander};
use crate::api::types::{Annotations, Service, Task};

/// Maximum length of a volume's name, which becomes the name of a directory on its node.
pub(crate) const NAME_BYTES_MAX: usize = 255;

/// Maximum length of a path on Linux.
const PATH_BYTES_MAX: usize = 4096;

/// The work budget for the templates in a task's volume names: about a thousand steps. The leader
/// expands those names for every task, so their budget is far below that of other templates.
pub(crate) const WORK_MAX: usize = 64 * 1024;

/// The expansion of a value that differs in each task. It makes a name invalid, because no
/// replacement would find that volume.
pub(super) const EACH_TASK: &str = "\0";

/// The expansion of a value that differs on each node, as in `data-{{.Node.Hostname}}`.
const EACH_NODE: &str = "*";

/// Returns true if a name or path stands for another one on each node.
pub(crate) fn depends_on_node(name: &str) -> bool {
    name.contains(EACH_NODE)
}

/// The place of a mount's data, as a spec gives it. It may have templates.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source<'a> {
    /// The name is empty for an anonymous volume.
    Volume(&'a str),
    Directory(&'a str),
}

impl<'a> Source<'a> {
    pub(crate) fn text(self) -> &'a str {
        match self {
            Source::Volume(text) | Source::Directory(text) => text,
        }
    }

    /// Returns the recorded name for this source's `expanded` text, if an Engine could mount that.
    /// All spellings of a path, such as `/srv/db` and `/srv//db/`, have one name.
    pub(crate) fn name(self, expanded: String) -> Option<String> {
        match self {
            Source::Volume(_) => {
                let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-*".contains(c);
                let has_length = (1..=NAME_BYTES_MAX).contains(&expanded.len());
                (has_length && expanded.chars().all(is_allowed)).then_some(expanded)
            }
            Source::Directory(_) => {
                let is_valid = expanded.starts_with('/')
                    && expanded.len() <= PATH_BYTES_MAX
                    && !expanded.contains(EACH_TASK);
                is_valid.then(|| clean(expanded).to_string_lossy().into_owned())
            }
        }
    }
}

/// The values that the templates of one replica get.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub service_id: &'a str,
    pub service: &'a Annotations,
    /// `None` for the task of a global service, whose slot is its node.
    pub slot: Option<u64>,
}

impl Scope<'_> {
    pub(crate) fn of_service(service: &Service, slot: u64) -> Scope<'_> {
        Scope {
            service_id: &service.id,
            service: service.spec().annotations(),
            slot: Some(slot),
        }
    }

    pub(crate) fn of_task(task: &Task) -> Scope<'_> {
        Scope {
            service_id: &task.service_id,
            service: task.service_annotations(),
            slot: Some(task.slot).filter(|slot| *slot != 0 || task.job_iteration.is_some()),
        }
    }

    /// Returns the name under which each source is recorded. A name beyond [`WORK_MAX`], which
    /// Docker may have stored, is `None`.
    pub(crate) fn names(self, sources: &[Source<'_>]) -> Vec<Option<String>> {
        let texts: Vec<&str> = sources.iter().map(|source| source.text()).collect();
        let pairs = sources.iter().zip(self.expand(&texts));
        pairs.map(|(source, text)| source.name(text?)).collect()
    }

    pub(super) fn expand(self, texts: &[&str]) -> Vec<Option<String>> {
        // Fast path: plain names and `{{.Task.Slot}}` need no template parser.
        let task_slot = self.slot.map_or(EACH_NODE.to_owned(), |it| it.to_string());
        let substitute = |text: &&str| {
            let text = text.replace("{{.Task.Slot}}", &task_slot);
            (!text.contains('{')).then_some(Some(text))
        };
        if let Some(expanded) = texts.iter().map(substitute).collect() {
            return expanded;
        }

        let context = Context {
            service_id: self.service_id.to_owned(),
            service_name: self.service.name.clone(),
            service_labels: self.service.labels.clone(),
            task_slot,
            task_id: EACH_TASK.to_owned(),
            task_name: EACH_TASK.to_owned(),
            node_id: EACH_NODE.to_owned(),
            node_hostname: EACH_NODE.to_owned(),
            node_os: EACH_NODE.to_owned(),
            node_architecture: EACH_NODE.to_owned(),
        };
        let mut expander = Expander::new(&context).with_budget(WORK_MAX);
        let expand = |text: &&str| expander.expand(text).ok().flatten();
        texts.iter().map(expand).collect()
    }
}
