//! The commands that lose the managers, and restore a backup onto the running hosts.
//!
//! | Command | Effect |
//! |---|---|
//! | `backup create` | remembers the committed state |
//! | `backup restore` | replaces the managers with one that has this state |
//! | `backup report` | prints the phase, the differences and doctor's findings about them |
//! | `backup redeploy` | deploys the specs that the lost cluster had |
//! | `backup resume`, `remove-placeholders`, `check-downgrade` | as in `swarmctl cluster` |
//! | `backup check-join` | prints why a Docker Engine cannot become a manager yet |

use std::time::Duration;

use super::Simulation;
use super::operator::{Operator, request};
use super::oracle::Restored;
use super::script::ScriptResult;
use crate::api::admin::restore_server::Restore as _;
use crate::api::admin::{
    CheckDowngradeRequest, GetRestoreReportRequest, RemovePlaceholdersRequest, ResumeClusterRequest,
};
use crate::api::time;
use crate::api::types::ServiceSpec;
use crate::cli::restore::describe;
use crate::services::model::restore::downgrade::restore_obstacles;
use crate::services::monitor::diagnose_store;

/// The files that outlive the managers.
#[derive(Default)]
pub(super) struct Archive {
    /// The index and the request of each log entry.
    backup: Vec<(u64, Vec<u8>)>,
    specs: Vec<ServiceSpec>,
}

pub(super) async fn run_command(sim: &mut Simulation, verb: &str) -> ScriptResult<String> {
    let control = sim.managers.control.clone();
    match verb {
        "create" => sim.archive.backup = sim.managers.store.proposer().history(),
        "restore" if sim.archive.backup.is_empty() => return Ok("no backup".to_owned()),
        "restore" => {
            let services = Operator(sim).services();
            sim.archive.specs = services.iter().map(|it| it.spec().clone()).collect();
            sim.managers.restore(&sim.archive.backup).await;
        }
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
        "check-join" => return Ok(sim.managers.store.view(restore_obstacles)?.join("\n")),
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
    run_command(sim, "resume").await?;
    for host in sim.model.lock().hosts.values_mut() {
        host.plug_in();
        host.boot();
    }
    sim.wait(Duration::from_secs(150)).await;
    // The check repairs bad images.
    tell_oracle(sim, |it| it.deployed.clear());
    run_command(sim, "remove-placeholders").await.map(drop)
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
