//! Tests of a node that calls from two addresses: it has moved, or its disk was copied.

use super::local_path::{Host, paired};
use super::*;

const FIRST: &str = "10.0.0.7";
const SECOND: &str = "192.0.2.7";
const LOOPBACK: &str = "127.0.0.1";

type Session = (String, Feed<SessionMessage>);

impl Harness {
    async fn register_from(&self, host: &str) -> Result<Session, Status> {
        let mut request = request_from("n1", SessionRequest::default());
        let caller = request.extensions_mut().get_mut::<Caller>().unwrap();
        caller.remote_addr = Some(format!("{host}:1").parse().unwrap());
        let mut feed = self.dispatcher.session(request).await?.into_inner();
        Ok((next(&mut feed).await.session_id, feed))
    }

    /// Lets `rounds` heartbeat periods pass, in each of which the copy is refused.
    async fn refuse_copy(&self, original: Option<&Session>, rounds: usize) {
        for _ in 0..rounds {
            assert!(self.register_from(SECOND).await.is_err());
            tokio::time::sleep(seconds(5)).await;
            if let Some((id, _)) = original {
                self.heartbeat("n1", id).await.unwrap();
            }
        }
    }

    /// Asks for a session as the paired Engine `e2`. A call from loopback goes through its manager.
    async fn register_engine_from(&self, host: &str) -> Option<Session> {
        let mut request = request_from("e2", SessionRequest::default());
        let caller = request.extensions_mut().get_mut::<Caller>().unwrap();
        caller.remote_addr = Some(format!("{host}:1").parse().unwrap());
        caller.forwarded_by = (host == LOOPBACK).then(|| "m2".to_owned());

        let mut feed = self.dispatcher.session(request).await.ok()?.into_inner();
        let id = next(&mut feed).await.session_id;
        (!id.is_empty()).then_some((id, feed))
    }

    /// Asserts that `e2` keeps its session while `host` calls, and returns what is then reported.
    async fn refuse_engine_at(&self, host: &str, session: &Session) -> Duplicate {
        for _ in 0..3 {
            assert!(self.register_engine_from(host).await.is_none());
            tokio::time::sleep(seconds(3)).await;
            self.heartbeat("e2", &session.0).await.unwrap();
        }
        Duplicate::of(&self.get::<Node>("e2")).expect("the copy is reported")
    }

    fn duplicate(&self) -> Option<Duplicate> {
        Duplicate::of(&self.get::<Node>("n1"))
    }
}

#[tokio::test(start_paused = true)]
async fn copy_gets_no_session_until_it_stops_calling() {
    let mut harness = Harness::leading(Settings::default(), &[("n1", NodeState::Unknown)]).await;
    let expected = Some(Duplicate {
        original: FIRST.to_owned(),
        copy: SECOND.to_owned(),
    });
    let original = harness.register_from(FIRST).await.unwrap();
    harness.refuse_copy(Some(&original), 3).await;
    assert_eq!(harness.duplicate(), expected);

    // The copy is the first to reach a new leader, and the original reboots.
    harness.step_down().await;
    harness.lead().await;
    harness.refuse_copy(None, 30).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Down);
    let original = harness.register_from(FIRST).await.unwrap();
    harness.refuse_copy(Some(&original), 1).await;
    assert_eq!(harness.duplicate(), expected);
    assert_eq!(harness.get::<Node>("n1").status().addr, FIRST);

    for _ in 0..13 {
        harness.heartbeat("n1", &original.0).await.unwrap();
        tokio::time::sleep(seconds(5)).await;
    }
    assert_eq!(harness.node_status("n1"), (NodeState::Ready, String::new()));
}

#[tokio::test(start_paused = true)]
async fn moved_node_is_admitted_and_never_down() {
    let harness = Harness::leading(without_rate_limit(), &[("n1", NodeState::Unknown)]).await;
    // A closed session delays nothing.
    for host in [FIRST, SECOND, FIRST, SECOND] {
        drop(harness.register_from(host).await.unwrap());
        tokio::time::sleep(millis(1)).await;
    }
    // The connection of this one stays half open, with a heartbeat in flight.
    let (id, _feed) = harness.register_from(FIRST).await.unwrap();
    assert!(harness.register_from(SECOND).await.is_err());
    harness.heartbeat("n1", &id).await.unwrap();
    assert!(harness.register_from(SECOND).await.is_err());
    tokio::time::sleep(seconds(30)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Disconnected);
    harness.register_from(SECOND).await.unwrap();
    assert_eq!(harness.node_status("n1"), (NodeState::Ready, String::new()));
    assert_eq!(harness.get::<Node>("n1").status().addr, SECOND);
}

#[tokio::test(start_paused = true)]
async fn copy_of_a_managers_engine_is_refused_and_reported() {
    for autolock in [false, true] {
        let harness = paired(Host::Answers, autolock).await;
        let original = harness.register_engine_from(LOOPBACK).await.unwrap();

        let duplicate = harness.refuse_engine_at(SECOND, &original).await;
        assert_eq!([duplicate.original, duplicate.copy], ["10.0.0.2", SECOND]);
    }
}

#[tokio::test(start_paused = true)]
async fn engine_beside_its_manager_wins_even_if_its_copy_called_first() {
    let harness = paired(Host::Answers, false).await;
    let copy = harness.register_engine_from(SECOND).await.unwrap();

    // From an address that its manager does not advertise, the original cannot be recognized.
    harness.refuse_engine_at(FIRST, &copy).await;

    let original = harness.register_engine_from(LOOPBACK).await.unwrap();
    let duplicate = harness.refuse_engine_at(SECOND, &original).await;
    assert_eq!(duplicate.copy, SECOND);
}
