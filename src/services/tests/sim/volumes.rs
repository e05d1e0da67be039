//! The script commands for cluster volumes.
//!
//! | Command | Effect |
//! |---|---|
//! | `volume create NAME [scope=multi] [sharing=MODE] [group=G] [driver=D] [zone=Z]` | creates one |
//! | `volume activate`, `pause`, `drain NAME` | sets its availability |
//! | `volume remove`, `force-remove NAME` | as in `docker volume rm` |
//! | `volume fault CALL FAULT` | sets the behaviour of a kind of call; see [`super::disks`] |
//! | `volume left-staged NAME NODE` | leaves a mount there, as a leader of version 0.3 did |
//! | `volume ls` | prints the publish statuses, and the attachments of the disks |
//! | `volume calls` | prints the calls since the last time |
//! | `volume clean-up` | removes all services and volumes, and checks that no disk is left |

use std::fmt::Write as _;
use std::sync::Arc;

use goldenscript::ArgumentConsumer;
use tonic::{Result, Status};

use super::host::Power;
use super::operator::{Operator, request};
use super::script::{ScriptResult, word};
use super::{REACTION_TIME, Rule, Simulation};
use crate::api::types::control_server::Control;
use crate::api::types::volume_access_mode::{AccessType, MountVolume, Scope, Sharing};
use crate::api::types::volume_spec::VolumeAvailability;
use crate::api::types::{
    Annotations, CreateVolumeRequest, Driver, RemoveVolumeRequest, Topology, TopologyRequirement,
    UpdateVolumeRequest, Volume, VolumeAccessMode, VolumeSpec,
};
use crate::services::model::csi::stored;
use crate::storage::By;

/// Number of times that the clean-up waits for [`REACTION_TIME`] before it gives up.
const ROUNDS_MAX: usize = 30;

pub(super) async fn run_command(
    sim: &Simulation,
    args: &mut ArgumentConsumer<'_>,
) -> ScriptResult<String> {
    let operator = Operator(sim);
    match word(args)? {
        "ls" => return Ok(list(operator)),
        "calls" => return Ok(std::mem::take(&mut sim.model.lock().disks.calls).join("\n")),
        "clean-up" => clean_up(operator).await,
        "fault" => {
            let (call, fault) = (word(args)?.parse()?, word(args)?.parse()?);
            sim.model.lock().disks.faults.insert(call, fault);
        }
        "create" => operator.create_volume(parse_spec(args)?).await?,
        "left-staged" => operator.leave_staged(word(args)?, word(args)?).await?,
        "remove" => operator.remove_volume(word(args)?).await?,
        "force-remove" => operator.force_remove_volume(word(args)?).await?,
        verb => {
            let availability = match verb {
                "activate" => VolumeAvailability::Active,
                "pause" => VolumeAvailability::Pause,
                "drain" => VolumeAvailability::Drain,
                _ => return Err(format!("unknown command: volume {verb}").into()),
            };
            operator.set_availability(word(args)?, availability).await?;
        }
    }
    Ok(String::new())
}

/// Returns the spec of an unshared volume, with the driver's name as users write it.
pub(super) fn default_spec(name: &str) -> VolumeSpec {
    VolumeSpec {
        annotations: Some(Annotations {
            name: name.to_owned(),
            ..Default::default()
        }),
        driver: Some(Driver {
            name: "disk".to_owned(),
            ..Default::default()
        }),
        access_mode: Some(VolumeAccessMode {
            access_type: Some(AccessType::Mount(MountVolume::default())),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn parse_spec(args: &mut ArgumentConsumer<'_>) -> ScriptResult<VolumeSpec> {
    let mut spec = default_spec(word(args)?);
    spec.group = args.take_key("group").unwrap_or_default().to_owned();
    if let Some(driver) = args.take_key("driver") {
        spec.driver.get_or_insert_default().name = driver.to_owned();
    }
    if let Some(zone) = args.take_key("zone") {
        let segments = [("zone".to_owned(), zone.to_owned())].into();
        spec.accessibility_requirements = Some(TopologyRequirement {
            requisite: vec![Topology { segments }],
            preferred: Vec::new(),
        });
    }
    let access = spec.access_mode.get_or_insert_default();
    access.set_scope(match args.take_key("scope").unwrap_or("single") {
        "single" => Scope::SingleNode,
        "multi" => Scope::MultiNode,
        other => return Err(format!("unknown scope: {other}").into()),
    });
    access.set_sharing(match args.take_key("sharing").unwrap_or("none") {
        "none" => Sharing::None,
        "readonly" => Sharing::ReadOnly,
        "onewriter" => Sharing::OneWriter,
        "all" => Sharing::All,
        other => return Err(format!("unknown sharing: {other}").into()),
    });
    Ok(spec)
}

fn name_of(volume: &Volume) -> &str {
    &volume.spec().annotations().name
}

impl Operator<'_> {
    fn volumes(self) -> Vec<Arc<Volume>> {
        let store = &self.0.managers.store;
        let volumes = store.view(|view| view.find::<Volume>(By::All));
        let mut volumes = volumes.expect("list the volumes");
        volumes.sort_by(|a, b| name_of(a).cmp(name_of(b)));
        volumes
    }

    fn volume(self, name: &str) -> Result<Arc<Volume>> {
        let mut volumes = self.volumes().into_iter();
        let volume = volumes.find(|volume| name_of(volume) == name);
        volume.ok_or_else(|| Status::not_found(format!("volume {name} not found")))
    }

    pub(super) async fn create_volume(self, spec: VolumeSpec) -> Result<()> {
        let request = request(CreateVolumeRequest { spec: Some(spec) });
        let created = Control::create_volume(&self.0.managers.control, request);
        created.await.map(drop)
    }

    pub(super) async fn set_availability(
        self,
        name: &str,
        availability: VolumeAvailability,
    ) -> Result<()> {
        let attempt = async || -> Result<()> {
            let volume = self.volume(name)?;
            let mut spec = volume.spec().clone();
            spec.set_availability(availability);
            let request = request(UpdateVolumeRequest {
                volume_id: volume.id.clone(),
                volume_version: volume.meta().version,
                spec: Some(spec),
            });
            let updated = Control::update_volume(&self.0.managers.control, request);
            updated.await.map(drop)
        };
        self.retry(attempt).await
    }

    async fn leave_staged(self, name: &str, node_id: &str) -> Result<()> {
        let id = &self.volume(name)?.id;
        let written = self.0.managers.store.update(|tx| {
            let mut record = stored::get(&*tx, id)?;
            record.is_always_unstaged = false;
            tx.put_record(&record, id)
        });
        written.await.expect("write the record");
        self.0.model.lock().host(node_id).mounts.leave_staged(name);
        Ok(())
    }

    async fn remove_volume(self, name: &str) -> Result<()> {
        self.send_removal(name, /* force */ false).await
    }

    async fn force_remove_volume(self, name: &str) -> Result<()> {
        self.volume(name)?;
        self.0.model.lock().disks.abandoned.insert(name.to_owned());
        self.send_removal(name, /* force */ true).await
    }

    async fn send_removal(self, name: &str, force: bool) -> Result<()> {
        let volume_id = self.volume(name)?.id.clone();
        let request = request(RemoveVolumeRequest { volume_id, force });
        let removed = Control::remove_volume(&self.0.managers.control, request);
        removed.await.map(drop)
    }
}

fn list(operator: Operator<'_>) -> String {
    let mut text = String::new();
    for volume in operator.volumes() {
        let statuses = volume.publish_status.iter();
        let statuses = statuses.map(|it| format!("{} {:?}", it.node_id, it.state()));
        let statuses = Vec::from_iter(statuses);
        writeln!(text, "volume {} {statuses:?}", name_of(&volume)).unwrap();
    }
    for line in operator.0.model.lock().disks.show().lines() {
        writeln!(text, "disk {line}").unwrap();
    }
    text
}

/// Removes all services, destroyed nodes and volumes. All other faults must have ended.
async fn clean_up(operator: Operator<'_>) {
    let sim = operator.0;
    for service in operator.services() {
        let name = &service.spec().annotations().name;
        operator.remove(name).await.expect("remove the service");
    }
    let node_ids = Vec::from_iter(sim.model.lock().oracle.facts.nodes.keys().cloned());
    for id in node_ids {
        if sim.model.lock().host(&id).power == Power::Destroyed {
            operator.remove_node(&id).await.expect("remove the node");
        }
    }
    for _ in 0..ROUNDS_MAX {
        if operator.volumes().is_empty() {
            break;
        }
        sim.wait(REACTION_TIME).await;
        for volume in operator.volumes() {
            // This is refused while the volume is in use.
            let _ = operator.remove_volume(name_of(&volume)).await;
        }
    }
    let has_leaked = !sim.model.lock().disks.leaked().is_empty();
    if has_leaked || !operator.volumes().is_empty() {
        sim.violate(Rule::NoLeak, list(operator));
    }
}
