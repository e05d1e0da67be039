//! A differential test of the Control API against a Docker Engine manager.
//!
//! Two fresh single-node clusters receive the same calls. Status codes and responses must match,
//! apart from IDs, times, addresses and the listed differences.
//!
//! `UpdateSecret` and `UpdateConfig` without a spec are omitted because they crash the Engine.

mod calls;
mod cluster;
mod create_service;
mod differences;
mod objects;
mod services;
mod specs;
mod summary;

use crate::harness::engine::Engine;
use crate::harness::swarmd::Swarmd;
use crate::harness::{engine_available, free_port};
use calls::{Row, Side};
use differences::DIFFERENCES;
use std::collections::HashSet;
use swarm_manager::identity::Clock;
use swarm_manager::identity::tls::connect::{Address, TransportSecurity, connect};
use tonic::{Code, Status};

/// Guards against accidentally dropping cases.
const CALLS_MIN: usize = 40;

fn rows() -> Vec<Row> {
    let mut rows = objects::first_rows();
    rows.extend(create_service::rows());
    rows.extend(services::rows());
    rows.extend(cluster::rows());
    rows.extend(objects::last_rows());
    rows
}

fn code(result: &Result<String, Status>) -> Code {
    result.as_ref().err().map_or(Code::Ok, Status::code)
}

/// Returns the response summary or the error message.
fn message(result: &Result<String, Status>) -> &str {
    match result {
        Ok(summary) => summary,
        Err(status) => status.message(),
    }
}

async fn engine_side(engine: &Engine) -> Side {
    let address = Address::Unix(engine.control_socket());
    let protection = TransportSecurity::unverified(&Clock::system()).expect("a TLS configuration");
    let channel = connect(&address, protection).await;
    Side::new(channel.expect("the Engine's control socket answers"))
}

/// Runs a case on both sides and describes the mismatch, if any.
async fn compare(row: &Row, engine: &Side, ours: &Side) -> Option<String> {
    let (theirs, ours) = (row.run(engine).await, row.run(ours).await);
    let seen = (code(&theirs), code(&ours));
    let texts = [message(&theirs), message(&ours)].map(str::to_owned);
    let both = format!(
        "\n    Engine: {:?} {:?}\n    ours:   {:?} {:?}",
        seen.0, texts[0], seen.1, texts[1]
    );
    assert!(
        seen.0 != Code::Unavailable && seen.1 != Code::Unavailable,
        "{}: one side is gone:{both}",
        row.name
    );
    let listed = DIFFERENCES
        .iter()
        .find(|difference| difference.row == row.name);
    if let Some(difference) = listed {
        let as_listed = seen == (difference.engine, difference.ours);
        let reason = difference.reason;
        return (!as_listed).then(|| format!("{}: not as listed, {reason}:{both}", row.name));
    }
    if seen.0 != seen.1 || (theirs.is_ok() && theirs.ok() != ours.ok()) {
        return Some(format!("{}: differs:{both}", row.name));
    }
    let text = row.text?;
    let both_match = texts.iter().all(|message| message.contains(text));
    (!both_match).then(|| format!("{}: not both say {text:?}:{both}", row.name))
}

#[tokio::test]
async fn control_api_matches_docker_engine() {
    if !engine_available("control_api_matches_docker_engine") {
        return;
    }
    let node = Swarmd::start(&["--executor", "none"]);
    let engine = Engine::start();
    let listen = format!("127.0.0.1:{}", free_port());
    engine.docker(&[
        "swarm",
        "init",
        "--advertise-addr",
        "127.0.0.1",
        "--listen-addr",
        &listen,
    ]);
    let theirs = engine_side(&engine).await;
    let ours = Side::new(node.channel().await);

    let rows = rows();
    assert!(rows.len() >= CALLS_MIN);
    let names: HashSet<&str> = rows.iter().map(|row| row.name).collect();
    assert_eq!(names.len(), rows.len(), "two rows have the same name");
    for difference in DIFFERENCES {
        assert!(names.contains(difference.row), "no row {}", difference.row);
    }
    let mut wrong = Vec::new();
    for row in &rows {
        wrong.extend(compare(row, &theirs, &ours).await);
    }
    assert!(
        wrong.is_empty(),
        "{} of {} calls:\n{}",
        wrong.len(),
        rows.len(),
        wrong.join("\n")
    );
}
