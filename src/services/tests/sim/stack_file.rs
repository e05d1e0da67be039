//! A stack file, and the commands that edit and deploy it as people do.
//!
//! An *entry* is a service in the file. Scripts know it by a key, which stays when it is renamed.
//!
//! | Command | Effect |
//! |---|---|
//! | `file add KEY program=PROGRAM [SETTING...]` | adds an entry; see [`Program`] |
//! | `file edit KEY SETTING...` | changes it. The value `unset` removes a setting |
//! | `file rename NAME` | deploys the file as this stack from now on, in place of `app` |
//! | `file copy KEY` | copies its newest files, on their node, to where the file now has them |
//! | `file up [prune]` | as `docker stack deploy`. The edits of an entry that is refused are undone |
//! | `file down` | as `docker stack rm` |
//! | `file show` | prints each process with its directory, and the number of rows in that |
//!
//! An entry takes the settings of [`edit_spec`], and these:
//!
//! | Setting | Value |
//! |---|---|
//! | `name` | its name in the file; by default its key |
//! | `data` | the name of its volume or directory; by default its key. `@` stands for the slot |
//! | `in` | `volume`, `external`, `nfs`, `anonymous`, or a directory in `srv`, `etc` or `share` |
//! | `spelling` | `plain`, or another way to mount that: `slash`, `parent`, `subpath` or `link` |
//! | `server` | the address of an NFS volume |
//! | `version` | 0, 1 or 2, for one of the program's images |
//! | `option` | an option that does not concern its files |
//! | `hostname` | the container's; by default its key. `@` stands for the slot |
//! | `reads` | the key of an entry whose data it mounts read-only, with its own `spelling` |

use std::collections::BTreeMap;

use goldenscript::ArgumentConsumer;

use super::files::SHARE_MOUNT_POINT;
use super::host::{SLOT_TEMPLATE, service_name};
use super::operator::{Operator, container_mut};
use super::programs::Program;
use super::script::{ScriptResult, edit_spec, word};
use super::{Rule, Simulation, live_containers};
use crate::api::types::{Mount, ServiceSpec, Task, mount};
use crate::services::testutil::arguments::take_settings;
use crate::services::testutil::objects;

/// The rules that know a volume only by its name, and take it for a directory on the task's host.
/// [`Rule::FindsItsFiles`] and [`Rule::OneServer`] take their place.
const RULES_BY_NAME: &[Rule] = &[
    Rule::StartsWithData,
    Rule::JobSeesData,
    Rule::SlotsReturn,
    Rule::NoOverlap,
];

/// The settings that [`edit_spec`] does not get.
const OWN_SETTINGS: [&str; 10] = [
    "program", "name", "data", "in", "spelling", "server", "version", "option", "hostname", "reads",
];

#[derive(Clone)]
struct Entry {
    key: String,
    settings: BTreeMap<String, String>,
}

impl Entry {
    fn get(&self, setting: &str) -> Option<&str> {
        self.settings.get(setting).map(String::as_str)
    }

    /// Returns a setting that is a name.
    fn name(&self, setting: &str) -> String {
        let name = self.get(setting).unwrap_or(&self.key);
        name.replace('@', SLOT_TEMPLATE)
    }
}

pub(super) struct StackFile {
    stack: String,
    /// In the order in which they are deployed.
    entries: Vec<Entry>,
    /// The last version of each entry that the managers have accepted, by key.
    accepted: BTreeMap<String, Entry>,
}

impl Default for StackFile {
    fn default() -> StackFile {
        StackFile {
            stack: "app".to_owned(),
            entries: Vec::new(),
            accepted: BTreeMap::new(),
        }
    }
}

impl StackFile {
    fn entry(&self, key: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.key == key)
    }

    fn service_name(&self, entry: &Entry) -> String {
        format!("{}_{}", self.stack, entry.name("name"))
    }

    fn spec(&self, entry: &Entry) -> ScriptResult<ServiceSpec> {
        let mut service = objects::service(&self.service_name(entry));
        for (setting, value) in &entry.settings {
            if !OWN_SETTINGS.contains(&setting.as_str()) {
                edit_spec(&mut service, setting, value)?;
            }
        }
        edit_spec(&mut service, "stack", &self.stack)?;
        let mut spec = service.spec.unwrap_or_default();

        let program = entry.get("program").and_then(Program::named);
        let program = program.ok_or("unknown program")?;
        let version: usize = entry.get("version").unwrap_or("0").parse()?;
        let image = program.images().into_iter().nth(version);
        let container = container_mut(&mut spec);
        container.image = image.ok_or("unknown version")?.to_owned();
        container.hostname = entry.name("hostname");
        let option = entry.get("option").map(|name| format!("--{name}"));
        container.args.extend(option);

        let spelling = entry.get("spelling").unwrap_or("plain");
        if program != Program::Backup {
            let mut own = self.mount(entry, spelling)?;
            own.target = match spelling {
                "parent" => "/mnt".to_owned(),
                "slash" => format!("{}/", program.usual_target()),
                _ => program.usual_target().to_owned(),
            };
            if spelling == "parent" {
                program.redirect(container, "/mnt/data");
            }
            container.mounts.push(own);
        }
        if let Some(other) = entry.get("reads").and_then(|key| self.entry(key)) {
            container.mounts.push(Mount {
                target: Program::Backup.usual_target().to_owned(),
                readonly: true,
                ..self.mount(other, spelling)?
            });
        }
        Ok(spec)
    }

    /// Returns a mount of an entry's data, without a target.
    ///
    /// All spellings of a directory lead to the same files. In a volume, `parent` and `subpath` lead
    /// to its subdirectory `data`, and the others to its top.
    fn mount(&self, entry: &Entry, spelling: &str) -> ScriptResult<Mount> {
        let data = entry.name("data");
        let in_stack = format!("{}_{data}", self.stack);
        let subpath = match spelling {
            "subpath" => "data",
            "plain" | "slash" | "parent" | "link" => "",
            _ => return Err(format!("unknown spelling: {spelling}").into()),
        };

        let parent = match entry.get("in").unwrap_or("volume") {
            "srv" if spelling == "link" => "/data",
            "srv" => "/srv",
            "etc" => "/etc/panel",
            "share" => SHARE_MOUNT_POINT,
            "volume" if spelling == "link" => {
                return Ok(bind(format!("/var/lib/docker/volumes/{in_stack}/_data")));
            }
            "volume" => return Ok(volume(in_stack, subpath, &[])),
            "external" => return Ok(volume(data, subpath, &[])),
            "anonymous" => return Ok(volume(String::new(), "", &[])),
            "nfs" => {
                let flags = format!("addr={},rw", entry.get("server").unwrap_or("nfs1"));
                let device = format!(":/export/{}", entry.key);
                let options = [("type", "nfs"), ("o", &*flags), ("device", &*device)];
                return Ok(volume(in_stack, subpath, &options));
            }
            other => return Err(format!("unknown storage: {other}").into()),
        };
        let directory = format!("{parent}/{data}");
        Ok(match spelling {
            "slash" => bind(format!("{parent}//{data}/./data/")),
            "parent" => bind(directory),
            // Engines expand no template in a volume's options.
            "subpath" if !data.contains(SLOT_TEMPLATE) => {
                let options = [("type", "none"), ("o", "bind"), ("device", &*directory)];
                volume(format!("{in_stack}_directory"), subpath, &options)
            }
            _ => bind(format!("{directory}/data")),
        })
    }
}

fn bind(source: String) -> Mount {
    Mount {
        r#type: mount::Type::Bind as i32,
        source,
        ..Default::default()
    }
}

fn volume(source: String, subpath: &str, options: &[(&str, &str)]) -> Mount {
    let mut mount = Mount {
        r#type: mount::Type::Volume as i32,
        source,
        ..Default::default()
    };
    let volume = mount.volume_options.get_or_insert_default();
    volume.subpath = subpath.to_owned();
    for &(key, value) in options {
        let driver = volume.driver_config.get_or_insert_default();
        driver.options.insert(key.to_owned(), value.to_owned());
    }
    mount
}

pub(super) async fn run_command(
    sim: &mut Simulation,
    args: &mut ArgumentConsumer<'_>,
) -> ScriptResult<String> {
    sim.model.lock().trace.waived_rules = RULES_BY_NAME;
    match word(args)? {
        "add" => {
            let key = word(args)?;
            sim.stack_file.entries.retain(|entry| entry.key != key);
            sim.stack_file.entries.push(Entry {
                key: key.to_owned(),
                settings: [("program".to_owned(), key.to_owned())].into(),
            });
            edit(sim, key, take_settings(args));
        }
        "edit" => edit(sim, word(args)?, take_settings(args)),
        "rename" => sim.stack_file.stack = word(args)?.to_owned(),
        "copy" => copy(sim, word(args)?)?,
        "up" => {
            match word(args).ok() {
                Some("prune") => remove_services(sim, &sim.stack_file.entries).await?,
                Some(other) => return Err(format!("invalid argument '{other}'").into()),
                None => {}
            }
            deploy(sim).await?;
        }
        "down" => remove_services(sim, &[]).await?,
        "show" => return Ok(show(sim)),
        verb => return Err(format!("unknown command: file {verb}").into()),
    }
    Ok(String::new())
}

fn edit(sim: &mut Simulation, key: &str, settings: Vec<(&str, &str)>) {
    let Some(entry) = sim.stack_file.entries.iter_mut().find(|it| it.key == key) else {
        return sim.note_mistake(format!("the file has no entry {key}"));
    };
    for (setting, value) in settings {
        match value {
            "unset" => entry.settings.remove(setting),
            _ => entry.settings.insert(setting.to_owned(), value.to_owned()),
        };
    }
}

fn copy(sim: &Simulation, key: &str) -> ScriptResult<()> {
    let file = &sim.stack_file;
    let (Some(entry), Some(accepted)) = (file.entry(key), file.accepted.get(key)) else {
        sim.note_mistake(format!("the entry {key} has not been deployed"));
        return Ok(());
    };
    let (name, spec) = (file.service_name(accepted), file.spec(entry)?);

    let files = &mut sim.model.lock().files;
    let mut rows = Vec::from_iter(files.rows().cloned());
    rows.retain(|row| service_name(&row.writer) == name);
    rows.sort_by_key(|row| row.written);
    let newest = BTreeMap::from_iter(rows.into_iter().map(|row| (row.writer.slot, row)));
    for row in newest.into_values() {
        let successor = Task {
            spec: spec.task.clone(),
            ..row.writer
        };
        files.copy(&row.origin, &successor);
    }
    Ok(())
}

/// Removes the services of the stack, except those of these entries.
async fn remove_services(sim: &Simulation, kept: &[Entry]) -> ScriptResult<()> {
    let file = &sim.stack_file;
    for service in Operator(sim).stack(&file.stack) {
        let name = &service.spec().annotations().name;
        if kept.iter().all(|entry| file.service_name(entry) != *name) {
            Operator(sim).remove(name).await?;
        }
    }
    Ok(())
}

/// Creates or updates the service of each entry, up to the first refusal.
async fn deploy(sim: &mut Simulation) -> ScriptResult<()> {
    for (position, entry) in sim.stack_file.entries.clone().into_iter().enumerate() {
        let (operator, mut spec) = (Operator(sim), sim.stack_file.spec(&entry)?);
        let name = sim.stack_file.service_name(&entry);
        let answer = match operator.service(&name) {
            Ok(old) => {
                spec.task.get_or_insert_default().force_update = old.spec().task().force_update;
                operator.update(&name, |it| it.clone_from(&spec)).await
            }
            Err(_) => operator.create(spec).await,
        };

        let file = &mut sim.stack_file;
        if let Err(refusal) = answer {
            let accepted = file.accepted.get(&entry.key).cloned();
            file.entries.splice(position..=position, accepted);
            return Err(refusal.into());
        }
        file.accepted.insert(entry.key.clone(), entry);
    }
    Ok(())
}

fn show(sim: &Simulation) -> String {
    let model = sim.model.lock();
    let mut lines = Vec::new();
    for task in live_containers(&model.hosts).map(|it| &it.task) {
        if let Some(place) = model.files.locate(task, &task.node_id) {
            let rows = model.files.rows_in(&place).len();
            let (name, slot, node) = (service_name(task), task.slot, &task.node_id);
            lines.push(format!("{name}.{slot} on {node} in {place} rows={rows}"));
        }
    }
    if lines.is_empty() {
        return "nothing runs".to_owned();
    }
    lines.sort();
    lines.join("\n")
}
