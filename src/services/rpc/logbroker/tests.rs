//! Tests of the broker with simulated nodes and clients, in virtual time.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, stream};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::subscription::{BUFFER_BYTES, PAUSED_CLIENTS_MAX};
use super::*;
use crate::api::types::{
    LogContext, LogMessage, LogSelector, LogSubscriptionOptions, Task, TaskState, TaskStatus,
};
use crate::storage::testutil::TestStore;

type Client = BoxStream<'static, Result<SubscribeLogsMessage, Status>>;
/// A node's stream of requests to start or stop publishing logs.
type Listener = BoxStream<'static, Result<SubscriptionMessage, Status>>;

struct Fixture {
    store: TestStore,
    broker: Arc<Broker>,
    /// Cancelling it ends the leadership term.
    term: CancellationToken,
}

impl Fixture {
    /// Creates a broker and one running task of the service `web` on each node.
    async fn new(nodes: &[&str]) -> Fixture {
        let (store, term) = (TestStore::new(), CancellationToken::new());
        let fixture = Fixture {
            broker: Broker::new(store.store(), term.clone()),
            store,
            term,
        };
        for node in nodes {
            fixture.add_task(node, node, TaskState::Running).await;
        }
        fixture
    }

    async fn add_task(&self, id: &str, node: &str, state: TaskState) {
        let task = Task {
            id: id.into(),
            service_id: "web".into(),
            node_id: node.into(),
            status: Some(TaskStatus {
                state: state.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        self.store
            .store()
            .update(|tx| tx.create(task))
            .await
            .unwrap();
    }

    fn listen(&self, node: &str) -> Listener {
        self.broker.clone().listen(node.into())
    }

    fn subscribe(&self, selector: LogSelector, follow: bool) -> Client {
        let options = follow.then(|| LogSubscriptionOptions {
            follow,
            ..Default::default()
        });
        self.broker
            .clone()
            .subscribe(SubscribeLogsRequest {
                selector: Some(selector),
                options,
            })
            .unwrap()
    }

    /// Publishes the batches and a closing message.
    async fn publish(
        &self,
        node: &str,
        mut batches: Vec<PublishLogsMessage>,
    ) -> Result<(), Status> {
        batches.push(PublishLogsMessage {
            subscription_id: batches[0].subscription_id.clone(),
            messages: Vec::new(),
            close: true,
        });
        self.broker
            .publish(node, stream::iter(batches).map(Ok))
            .await
    }
}

fn web_selector() -> LogSelector {
    LogSelector {
        service_ids: vec!["web".into()],
        ..Default::default()
    }
}

/// Returns a batch with one line of the task that [`Fixture::new`] creates on `node`.
fn line(subscription_id: &str, node: &str, text: &str) -> PublishLogsMessage {
    let context = Some(LogContext {
        node_id: node.into(),
        task_id: node.into(),
        service_id: "web".into(),
    });
    let messages = vec![LogMessage {
        context,
        data: text.into(),
        ..Default::default()
    }];
    PublishLogsMessage {
        subscription_id: subscription_id.into(),
        messages,
        close: false,
    }
}

async fn next_request(listener: &mut Listener) -> SubscriptionMessage {
    listener.next().await.unwrap().unwrap()
}

/// Reads a stream to its end: the lines, then the code and last clause of an error.
async fn read_to_end(client: Client) -> Vec<String> {
    let text = |item: Result<SubscribeLogsMessage, Status>| match item {
        Ok(batch) => String::from_utf8_lossy(&batch.messages[0].data).into_owned(),
        Err(status) => format!(
            "{:?}: {}",
            status.code(),
            status.message().rsplit(": ").next().unwrap()
        ),
    };
    client.map(text).collect().await
}

#[tokio::test(start_paused = true)]
async fn concurrent_subscriptions_receive_all_their_lines_in_order() {
    let nodes = ["n1", "n2", "n3", "n4", "n5"];
    let fixture = Fixture::new(&nodes).await;
    let mut listeners = nodes.map(|node| fixture.listen(node));
    let clients: Vec<_> = (0..20)
        .map(|_| fixture.subscribe(web_selector(), /* follow */ false))
        .collect();
    for (node, listener) in nodes.iter().zip(&mut listeners) {
        for request in listener
            .take(20)
            .map(Result::unwrap)
            .collect::<Vec<_>>()
            .await
        {
            assert!(request.options.is_some());
            let lines = (0..20).map(|n| line(&request.id, node, &format!("{node} {n}")));
            fixture.publish(node, lines.collect()).await.unwrap();
        }
    }
    let expected: Vec<_> = nodes
        .iter()
        .flat_map(|node| (0..20).map(move |n| format!("{node} {n}")))
        .collect();
    for client in clients {
        assert_eq!(read_to_end(client).await, expected);
        assert!(next_request(&mut listeners[0]).await.close);
    }
}

#[tokio::test(start_paused = true)]
async fn incomplete_stream_ends_with_error_listing_all_causes() {
    let fixture = Fixture::new(&["n1", "n3", "n4"]).await;
    fixture.add_task("t", "", TaskState::Pending).await;
    let [mut healthy, mut crashing, _silent] = ["n1", "n3", "n4"].map(|node| fixture.listen(node));
    let client = fixture.subscribe(
        LogSelector {
            node_ids: vec!["n2".into()],
            task_ids: vec!["t".into()],
            ..web_selector()
        },
        /* follow */ false,
    );
    let id = next_request(&mut healthy).await.id;
    fixture
        .publish("n1", vec![line(&id, "n1", "hello")])
        .await
        .unwrap();
    next_request(&mut crashing).await;
    drop(crashing);
    let warning = "Unknown: node n2 is not available, node n3 disconnected unexpectedly, \
                   node n4 did not respond, task t has not been scheduled";
    assert_eq!(read_to_end(client).await, ["hello", warning]);
}

#[tokio::test(start_paused = true)]
async fn service_without_started_tasks_has_no_logs() {
    let fixture = Fixture::new(&[]).await;
    fixture.add_task("t", "n1", TaskState::Preparing).await;
    assert!(
        read_to_end(fixture.subscribe(web_selector(), /* follow */ false))
            .await
            .is_empty()
    );
}

#[tokio::test(start_paused = true)]
async fn cancelled_publisher_ends_the_stream() {
    let fixture = Fixture::new(&["n1"]).await;
    let (mut listener, client) = (
        fixture.listen("n1"),
        fixture.subscribe(web_selector(), /* follow */ false),
    );
    let batches = stream::iter([Ok(line(&next_request(&mut listener).await.id, "n1", "a"))])
        .chain(stream::pending());
    assert!(
        fixture
            .broker
            .publish("n1", batches)
            .now_or_never()
            .is_none()
    );
    assert_eq!(
        read_to_end(client).await,
        ["a", "Unknown: node n1 disconnected unexpectedly"]
    );
}

#[tokio::test(start_paused = true)]
async fn node_may_reconnect_after_a_leader_change() {
    let fixture = Fixture::new(&["n1"]).await;
    let client = fixture.subscribe(web_selector(), /* follow */ false);
    // The broker is new, as after a leader change, and the node connects within the grace period.
    tokio::time::sleep(Duration::from_secs(5)).await;
    // A reconnecting node briefly has two streams. Closing the old one must not count as a
    // disconnect while the new one is open.
    let (old, mut new) = (fixture.listen("n1"), fixture.listen("n1"));
    drop(old);
    let id = next_request(&mut new).await.id;
    fixture
        .publish("n1", vec![line(&id, "n1", "a")])
        .await
        .unwrap();
    assert_eq!(read_to_end(client).await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn follow_reaches_new_nodes_until_the_client_leaves() {
    let fixture = Fixture::new(&["n1"]).await;
    let (mut listener, client) = (
        fixture.listen("n2"),
        fixture.subscribe(web_selector(), /* follow */ true),
    );
    let request = next_request(&mut fixture.listen("n1")).await;
    assert!(listener.next().now_or_never().is_none());
    fixture.add_task("t", "n2", TaskState::Assigned).await;
    assert_eq!(next_request(&mut listener).await, request);
    // A node that reconnects gets the request again.
    assert_eq!(next_request(&mut fixture.listen("n1")).await, request);
    drop(client);
    assert!(next_request(&mut listener).await.close);
}

#[tokio::test(start_paused = true)]
async fn invalid_batches_are_rejected() {
    let fixture = Fixture::new(&["n1"]).await;
    let (mut listener, client) = (
        fixture.listen("n1"),
        fixture.subscribe(web_selector(), /* follow */ true),
    );
    let id = next_request(&mut listener).await.id;
    // No subscription ID, an unknown one, a node that the subscription does not select, a line in
    // another node's name, and a change of subscription within one stream.
    for (node, batches, code) in [
        ("n1", vec![line("", "n1", "x")], Code::InvalidArgument),
        ("n1", vec![line("other", "n1", "x")], Code::NotFound),
        ("n2", vec![line(&id, "n2", "x")], Code::NotFound),
        ("n1", vec![line(&id, "n2", "x")], Code::PermissionDenied),
        (
            "n1",
            vec![line(&id, "n1", "valid"), line("other", "n1", "x")],
            Code::InvalidArgument,
        ),
    ] {
        assert_eq!(
            fixture.publish(node, batches).await.unwrap_err().code(),
            code
        );
    }
    fixture.term.cancel();
    assert_eq!(
        read_to_end(client).await,
        ["valid", "Unavailable: broker is not running"]
    );
    assert!(listener.any(|item| std::future::ready(item.is_err())).await);
}

#[tokio::test(start_paused = true)]
async fn paused_client_gets_every_line_and_delays_no_other() {
    let fixture = Fixture::new(&["n1"]).await;
    let mut listener = fixture.listen("n1");
    let paused = fixture.subscribe(web_selector(), /* follow */ false);
    let id = next_request(&mut listener).await.id;
    let batches = vec![line(&id, "n1", &"x".repeat(BUFFER_BYTES / 4)); 40];
    let reading = async {
        tokio::time::sleep(Duration::from_secs(600)).await;
        let other = fixture.subscribe(web_selector(), /* follow */ false);
        let batch = line(&next_request(&mut listener).await.id, "n1", "other");
        fixture.publish("n1", vec![batch]).await.unwrap();
        assert_eq!(read_to_end(other).await, ["other"]);
        paused.map(Result::unwrap).count().await
    };
    let (published, count) = tokio::join!(fixture.publish("n1", batches), reading);
    published.unwrap();
    assert_eq!(count, 40);
}

#[tokio::test(start_paused = true)]
async fn client_that_pauses_beyond_the_limit_is_disconnected() {
    let fixture = Fixture::new(&["n1"]).await;
    let mut listener = fixture.listen("n1");
    let (mut clients, mut publishers) = (Vec::new(), stream::FuturesUnordered::new());
    for _ in 0..=PAUSED_CLIENTS_MAX {
        clients.push(fixture.subscribe(web_selector(), /* follow */ true));
        let id = next_request(&mut listener).await.id;
        let batches = vec![line(&id, "n1", &"x".repeat(BUFFER_BYTES / 2)); 2];
        publishers.push(fixture.publish("n1", batches));
    }
    publishers.next().await.unwrap().unwrap();
    assert!(next_request(&mut listener).await.close);
    let second = tokio::time::timeout(Duration::from_secs(600), publishers.next());
    assert!(second.await.is_err(), "only one client is disconnected");
}

#[tokio::test(start_paused = true)]
async fn reconnected_node_does_not_repeat_lines() {
    let fixture = Fixture::new(&["n1"]).await;
    let client = fixture.subscribe(web_selector(), /* follow */ true);
    // The second stream resends the first one's lines. Within one stream, lines with equal
    // timestamps are not duplicates.
    for times in [&[1, 2, 2][..], &[1, 2, 2, 3]] {
        let id = next_request(&mut fixture.listen("n1")).await.id;
        let lines = times.iter().map(|&seconds: &i64| {
            let mut batch = line(&id, "n1", &seconds.to_string());
            batch.messages[0].timestamp = Some(prost_types::Timestamp { seconds, nanos: 0 });
            batch
        });
        fixture.publish("n1", lines.collect()).await.unwrap();
    }
    assert_eq!(
        read_to_end(client.take(4).boxed()).await,
        ["1", "2", "2", "3"]
    );
}

#[tokio::test(start_paused = true)]
async fn lines_in_the_name_of_another_task_or_service_are_dropped() {
    let fixture = Fixture::new(&["n1"]).await;
    fixture.add_task("foreign", "n2", TaskState::Assigned).await;
    let unselected = Task {
        id: "unselected".into(),
        service_id: "db".into(),
        node_id: "n1".into(),
        ..Default::default()
    };
    fixture
        .store
        .update(|tx| tx.create(unselected))
        .await
        .unwrap();
    let mut listener = fixture.listen("n1");
    let client = fixture.subscribe(web_selector(), /* follow */ false);
    let id = next_request(&mut listener).await.id;
    let origins = [
        ("foreign", "web"),
        ("invented", "web"),
        ("unselected", "db"),
        ("unselected", "web"),
        ("n1", "web"),
        ("n1", "db"),
    ];
    let batches = origins.map(|(task, service)| {
        let mut batch = line(&id, "n1", &format!("{task} {service}"));
        let context = batch.messages[0].context.as_mut().unwrap();
        (context.task_id, context.service_id) = (task.into(), service.into());
        batch
    });
    fixture.publish("n1", batches.into()).await.unwrap();
    assert_eq!(read_to_end(client).await, ["n1 web"]);
}
