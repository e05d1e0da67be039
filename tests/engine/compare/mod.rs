//! A differential test of the Control API against a Docker Engine manager.
//!
//! Two fresh single-node clusters receive the same calls. Status codes and responses must match,
//! apart from IDs, times, addresses and the entries of `DIFFERENCES`.
//!
//! No case calls `UpdateSecret` or `UpdateConfig` without a spec, because that crashes the Engine.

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
use calls::{Case, Side};
use differences::DIFFERENCES;
use std::collections::HashSet;
use swarm_manager::identity::Clock;
use swarm_manager::identity::tls::connect::{Address, TransportSecurity, connect};
use tonic::{Code, Status};

/// Guards against accidentally dropping cases.
const CASES_MIN: usize = 40;

fn cases() -> Vec<Case> {
    let mut cases = objects::setup_cases();
    cases.extend(create_service::cases());
    cases.extend(services::cases());
    cases.extend(cluster::cases());
    cases.extend(objects::final_cases());
    cases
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

async fn connect_to_engine(engine: &Engine) -> Side {
    let address = Address::Unix(engine.control_socket());
    let security = TransportSecurity::unverified(&Clock::system()).expect("configure TLS");
    let channel = connect(&address, security).await;
    Side::new(channel.expect("the Engine's control socket answers"))
}

/// Runs a case on both sides and describes the mismatch, if any.
async fn compare(case: &Case, engine: &Side, ours: &Side) -> Option<String> {
    let (engine_result, our_result) = (case.run(engine).await, case.run(ours).await);
    let (engine_code, our_code) = (code(&engine_result), code(&our_result));
    let texts = [message(&engine_result), message(&our_result)].map(str::to_owned);
    let details = format!(
        "\n    Engine: {:?} {:?}\n    ours:   {:?} {:?}",
        engine_code, texts[0], our_code, texts[1]
    );
    assert!(
        engine_code != Code::Unavailable && our_code != Code::Unavailable,
        "{}: a manager is unavailable:{details}",
        case.name
    );

    let known_difference = DIFFERENCES
        .iter()
        .find(|difference| difference.case == case.name);
    if let Some(difference) = known_difference {
        let has_listed_codes =
            (engine_code, our_code) == (difference.engine_code, difference.our_code);
        let reason = difference.reason;
        return (!has_listed_codes)
            .then(|| format!("{}: not as listed, {reason}:{details}", case.name));
    }

    if engine_code != our_code || (engine_result.is_ok() && engine_result.ok() != our_result.ok()) {
        return Some(format!("{}: differs:{details}", case.name));
    }

    let expected = case.expected_error?;
    let both_match = texts.iter().all(|message| message.contains(expected));
    (!both_match).then(|| {
        format!(
            "{}: both errors must contain {expected:?}:{details}",
            case.name
        )
    })
}

#[tokio::test]
async fn control_api_matches_docker_engine() {
    if !engine_available() {
        return;
    }
    let node = Swarmd::start(&[]);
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
    let engine_side = connect_to_engine(&engine).await;
    let our_side = Side::new(node.channel().await);

    let cases = cases();
    assert!(cases.len() >= CASES_MIN);
    let names: HashSet<&str> = cases.iter().map(|case| case.name).collect();
    assert_eq!(names.len(), cases.len(), "two cases have the same name");
    for difference in DIFFERENCES {
        assert!(
            names.contains(difference.case),
            "no case {}",
            difference.case
        );
    }
    let mut mismatches = Vec::new();
    for case in &cases {
        mismatches.extend(compare(case, &engine_side, &our_side).await);
    }
    assert!(
        mismatches.is_empty(),
        "{} of {} calls:\n{}",
        mismatches.len(),
        cases.len(),
        mismatches.join("\n")
    );
}
