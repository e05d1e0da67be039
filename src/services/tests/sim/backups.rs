//! The commands that lose the managers, and restore a backup onto the running hosts.
//!
//! | Command | Effect |
//! |---|---|
//! | `backup create` | remembers the committed state |
//! | `backup restore` | replaces the managers with one that has this state |
//! | `backup replace-host NODE` | loses the manager's host; the new one is off, and has no volumes |
//! | `backup copy [VOLUME]` | copies one or all volumes of the lost host to the new one |
//! | `backup pair` | lets the new host check its volumes, as `swarmd` does |
//! | `backup accept`, `start-empty` | `swarmctl volume accept` for all volumes, without and with `--allow-empty` |
//! | `backup report` | prints the phase, the differences and doctor's findings about them |
//! | `backup redeploy` | deploys the specs that the lost cluster had |
//! | `backup resume`, `remove-placeholders`, `check-downgrade` | as in `swarmctl cluster` |
//! | `backup check-join` | prints what would keep out a Docker Engine as a manager |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use goldenscript::ArgumentConsumer;

use super::Simulation;
use super::host::Row;
use super::operator::{Operator, request};
use super::oracle::Restored;
use super::script::{ScriptResult, word};
use crate::api::admin::restore_server::Restore as _;
use crate::api::admin::{
    AcceptVolumesRequest, CheckDowngradeRequest, CheckVolumesRequest, GetRestoreReportRequest,
    RemovePlaceholdersRequest, ResumeClusterRequest, VolumeCheck,
};
use crate::api::time;
use crate::api::types::ServiceSpec;
use crate::cli::restore::describe;
use crate::services::model::engine_leader;
use crate::services::monitor::diagnose_store;

/// The files that outlive the managers.
#[derive(Default)]
pub(super) struct Archive {
    /// The index and the request of each log entry.
    backup: Vec<(u64, Vec<u8>)>,
    specs: Vec<ServiceSpec>,
    /// The node whose host was replaced.
    host_id: Option<String>,
    /// The volumes of its old host.
    volumes: BTreeMap<String, BTreeSet<Row>>,
}

pub(super) async fn run_command(
    sim: &mut Simulation,
    args: &mut ArgumentConsumer<'_>,
) -> ScriptResult<String> {
    match word(args)? {
        "replace-host" => replace_host(sim, word(args)?),
        "copy" => copy_volumes(sim, word(args).ok()),
        verb => return run_verb(sim, verb).await,
    }
    Ok(String::new())
}

fn replace_host(sim: &mut Simulation, id: &str) {
    sim.expect_host(id);
    if let Some(host) = sim.model.lock().hosts.get_mut(id) {
        host.shut_down();
        host.images.clear();
        sim.archive.host_id = Some(id.to_owned());
        sim.archive.volumes = std::mem::take(&mut host.volumes);
    }
}

fn copy_volumes(sim: &mut Simulation, only: Option<&str>) {
    let Some(id) = &sim.archive.host_id else {
        return sim.note_mistake("no host was replaced");
    };
    if let Some(name) = only.filter(|name| !sim.archive.volumes.contains_key(*name)) {
        return sim.note_mistake(format!("the lost host had no volume {name}"));
    }

    let mut model = sim.model.lock();
    let host = model.hosts.get_mut(id).expect("the host exists");
    for (name, rows) in &sim.archive.volumes {
        if only.is_none_or(|only| only == name) {
            host.volumes.insert(name.clone(), rows.clone());
        }
    }
}

/// Answers the leader's questions about the volumes of the new host.
async fn check_volumes(sim: &Simulation) -> ScriptResult<()> {
    let Some(node_id) = sim.archive.host_id.clone() else {
        return Ok(());
    };
    let present = sim.model.lock().hosts[&node_id].volumes.clone();
    let control = &sim.managers.control;
    let mut message = CheckVolumesRequest {
        node_id,
        results: Vec::new(),
    };
    let response = control.check_volumes(request(message.clone())).await?;
    for volume in response.into_inner().due {
        message.results.push(VolumeCheck {
            has_data: present.contains_key(&volume.name),
            path: format!("/volumes/{}", volume.name),
            volume: Some(volume),
        });
    }
    control.check_volumes(request(message)).await?;
    Ok(())
}

async fn accept_volumes(sim: &Simulation, allow_empty: bool) -> ScriptResult<()> {
    let Some(node_id) = &sim.archive.host_id else {
        return Ok(());
    };
    let present = sim.model.lock().hosts[node_id].volumes.clone();
    tell_oracle(sim, |it| {
        it.lost
            .retain(|(name, _)| !allow_empty && !present.contains_key(name))
    });
    let control = &sim.managers.control;
    let report = control.get_restore_report(request(GetRestoreReportRequest {}));
    let volumes = report.await?.into_inner().awaited_volumes;
    let names = volumes.into_iter().map(|volume| volume.name).collect();
    control
        .accept_volumes(request(AcceptVolumesRequest { names, allow_empty }))
        .await?;
    check_volumes(sim).await
}

async fn run_verb(sim: &mut Simulation, verb: &str) -> ScriptResult<String> {
    let control = sim.managers.control.clone();

    match verb {
        "create" => sim.archive.backup = sim.managers.store.proposer().history(),
        "restore" if sim.archive.backup.is_empty() => return Ok("no backup".to_owned()),
        "restore" => {
            let services = Operator(sim).services();
            sim.archive.specs = services.iter().map(|it| it.spec().clone()).collect();
            let host_id = sim.archive.host_id.as_deref();
            sim.managers.restore(&sim.archive.backup, host_id).await;
        }
        "pair" => check_volumes(sim).await?,
        "accept" => accept_volumes(sim, false).await?,
        "start-empty" => accept_volumes(sim, true).await?,
        "report" => return report(sim).await,
        "redeploy" => {
            for spec in &sim.archive.specs {
                let (operator, name) = (Operator(sim), &spec.annotations().name);
                match operator.service(name) {
                    Ok(_) => operator.update(name, |it| it.clone_from(spec)).await?,
                    Err(_) => operator.create(spec.clone()).await?,
                }
            }
        }
        "resume" => {
            tell_oracle(sim, |it| it.has_consent = true);
            control
                .resume_cluster(request(ResumeClusterRequest::default()))
                .await?;
        }
        "remove-placeholders" => {
            tell_oracle(sim, |it| it.unknown.retain(|_| it.phase.is_paused()));
            control
                .remove_placeholders(request(RemovePlaceholdersRequest {}))
                .await?;
        }
        "check-join" => {
            let obstacles = sim.managers.store.view(engine_leader::obstacles)?;
            return Ok(obstacles.join("\n"));
        }
        "check-downgrade" => {
            let response = control
                .check_downgrade(request(CheckDowngradeRequest {}))
                .await?;
            return Ok(response.into_inner().obstacles.join("\n"));
        }
        _ => return Err(format!("unknown command: backup {verb}").into()),
    }
    Ok(String::new())
}

/// Completes a restore, if there was one, so that the end state can be checked.
pub(super) async fn finish(sim: &mut Simulation) -> ScriptResult<()> {
    if sim.model.lock().oracle.restored.is_none() {
        return Ok(());
    }
    run_verb(sim, "resume").await?;
    for host in sim.model.lock().hosts.values_mut() {
        host.plug_in();
        host.boot();
    }
    sim.wait(Duration::from_secs(150)).await;
    if sim.archive.host_id.is_some() {
        accept_volumes(sim, true).await?;
        sim.wait(Duration::from_secs(30)).await;
    }
    // The check repairs bad images.
    tell_oracle(sim, |it| it.deployed.clear());
    run_verb(sim, "remove-placeholders").await.map(drop)
}

fn tell_oracle(sim: &Simulation, change: impl FnOnce(&mut Restored)) {
    if let Some(restored) = &mut sim.model.lock().oracle.restored {
        change(restored);
    }
}

async fn report(sim: &Simulation) -> ScriptResult<String> {
    let control = &sim.managers.control;
    let report = control.get_restore_report(request(GetRestoreReportRequest {}));
    let mut report = report.await?.into_inner();
    // Task IDs would change with every write that is added to a leader service.
    for node in report.nodes.iter_mut().filter_map(|it| it.state.as_mut()) {
        let mut placeholders = Vec::from_iter(node.placeholders.values().cloned());
        placeholders.sort_by_key(|it| it.has_ended);
        node.placeholders = (1..).map(|it| format!("t{it}")).zip(placeholders).collect();
    }
    let mut text = format!(
        "{:?}\n{}",
        report.phase(),
        describe(&report, &Default::default())
    );
    let now = time::now().seconds;
    for problem in sim.managers.store.view(|view| diagnose_store(view, now)) {
        let finding = problem.finding;
        if ["cluster_paused", "node_stuck", "placeholders"].contains(&finding.check.as_str()) {
            text += &format!(
                "{} {} {}\n",
                finding.severity, finding.check, finding.subject
            );
        }
    }
    Ok(text.replace("\n\n", "\n"))
}
