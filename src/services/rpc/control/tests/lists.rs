//! Filters, size limits and paging of the List RPCs.

use futures::TryStreamExt as _;

use super::*;
use crate::api::list::Pages;

fn node_with_labels(
    id: &str,
    hostname: &str,
    engine_labels: &[(&str, &str)],
    node_labels: &[(&str, &str)],
) -> Node {
    Node {
        description: Some(NodeDescription {
            hostname: hostname.into(),
            engine: Some(EngineDescription {
                labels: map(engine_labels),
                ..Default::default()
            }),
            ..Default::default()
        }),
        spec: Some(NodeSpec {
            annotations: labelled("", node_labels),
            ..Default::default()
        }),
        ..node(id, NodeRole::Worker, node_status::State::Ready)
    }
}

/// Returns the space-separated IDs of the matching nodes.
async fn list_node_ids(env: &Fixture, f: impl FnOnce(&mut list_nodes_request::Filters)) -> String {
    let mut filters = list_nodes_request::Filters::default();
    f(&mut filters);
    let request = Request::new(ListNodesRequest {
        filters: Some(filters),
    });
    let listed = ok(Control::list_nodes(&env.control, request).await).nodes;
    listed
        .iter()
        .map(|node| node.id.as_str())
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns a cluster with these nodes:
///
/// | ID | Hostname | Role    | Membership | Engine labels     | Node labels |
/// |----|----------|---------|------------|-------------------|-------------|
/// | a1 | alpha    | worker  | accepted   | disk=hdd, cpu=old | zone=2      |
/// | b2 | Beta     | manager | accepted   | disk=ssd          | zone=1, x=  |
/// | c3 | beta2    | worker  | pending    |                   | disk=hdd    |
///
/// A fourth, `d4`, has neither a description nor a spec, and is a worker by default.
async fn with_four_nodes() -> Fixture {
    let env = Fixture::new();
    let mut worker = node_with_labels(
        "a1",
        "alpha",
        &[("disk", "hdd"), ("cpu", "old")],
        &[("zone", "2")],
    );
    worker.spec.as_mut().unwrap().membership = node_spec::Membership::Accepted as i32;

    let mut manager = node_with_labels(
        "b2",
        "Beta",
        &[("disk", "ssd")],
        &[("zone", "1"), ("x", "")],
    );
    manager.role = NodeRole::Manager as i32;
    manager.spec.as_mut().unwrap().membership = node_spec::Membership::Accepted as i32;

    let mut pending = node_with_labels("c3", "beta2", &[], &[("disk", "hdd")]);
    pending.spec.as_mut().unwrap().membership = node_spec::Membership::Pending as i32;

    let without_description = Node {
        id: "d4".into(),
        ..Default::default()
    };
    env.put([worker, manager, pending, without_description])
        .await;
    env
}

#[tokio::test]
async fn empty_or_absent_filters_match_every_node() {
    let env = with_four_nodes().await;
    assert_eq!(list_node_ids(&env, |_| {}).await, "a1 b2 c3 d4");

    let without_filters = Request::new(ListNodesRequest { filters: None });
    let listed = ok(Control::list_nodes(&env.control, without_filters).await);
    assert_eq!(listed.nodes.len(), 4);
}

#[tokio::test]
async fn nodes_are_filtered_by_name_and_id() {
    let env = with_four_nodes().await;
    let check = async |filter: &dyn Fn(&mut list_nodes_request::Filters), expected: &str| {
        assert_eq!(list_node_ids(&env, filter).await, expected);
    };

    // Name filters are case-sensitive, although the index is not. Results follow the order of the
    // filter's values, then the index, so not always the IDs.
    check(&|f| f.names = strings(&["Beta"]), "b2").await;
    check(&|f| f.names = strings(&["beta"]), "").await;
    check(&|f| f.names = strings(&["beta2", "alpha"]), "c3 a1").await;
    check(&|f| f.name_prefixes = strings(&["b", "B"]), "b2 c3").await;

    // `d4` has no name, so only a prefix of its ID finds it.
    check(&|f| f.name_prefixes = strings(&[""]), "a1 b2 c3").await;
    check(&|f| f.id_prefixes = strings(&["a", "d", "x"]), "a1 d4").await;
}

#[tokio::test]
async fn nodes_are_filtered_by_label() {
    let env = with_four_nodes().await;
    let check = async |filter: &dyn Fn(&mut list_nodes_request::Filters), expected: &str| {
        assert_eq!(list_node_ids(&env, filter).await, expected);
    };

    // Engine labels and node labels have separate filters. An empty value matches any value.
    check(&|f| f.labels = map(&[("disk", "hdd")]), "a1").await;
    check(&|f| f.labels = map(&[("disk", "")]), "a1 b2").await;
    check(&|f| f.labels = map(&[("zone", "")]), "").await;
    check(&|f| f.node_labels = map(&[("disk", "")]), "c3").await;

    // A node must have all the labels of both filters.
    check(&|f| f.labels = map(&[("disk", "hdd"), ("cpu", "new")]), "").await;
    let both = |f: &mut list_nodes_request::Filters| {
        f.labels = map(&[("disk", "")]);
        f.node_labels = map(&[("zone", "1")]);
    };
    check(&both, "b2").await;
}

#[tokio::test]
async fn nodes_are_filtered_by_role_and_membership() {
    let env = with_four_nodes().await;
    let check = async |filter: &dyn Fn(&mut list_nodes_request::Filters), expected: &str| {
        assert_eq!(list_node_ids(&env, filter).await, expected);
    };

    // A node must have one of the roles. Results follow the order of the filter's values.
    let (worker, manager) = (NodeRole::Worker as i32, NodeRole::Manager as i32);
    check(&|f| f.roles = vec![manager], "b2").await;
    check(&|f| f.roles = vec![manager, worker], "b2 a1 c3 d4").await;

    // 7 is no role, and matches nothing.
    check(&|f| f.roles = vec![7], "").await;

    // A node must also have one of the memberships.
    let accepted = node_spec::Membership::Accepted as i32;
    check(&|f| f.memberships = vec![accepted], "a1 b2").await;
    let accepted_workers = |f: &mut list_nodes_request::Filters| {
        f.roles = vec![worker];
        f.memberships = vec![accepted];
    };
    check(&accepted_workers, "a1").await;
}

/// Returns the space-separated IDs of the matching tasks.
async fn list_task_ids(env: &Fixture, f: impl FnOnce(&mut list_tasks_request::Filters)) -> String {
    let mut filters = list_tasks_request::Filters::default();
    f(&mut filters);
    let request = Request::new(ListTasksRequest {
        filters: Some(filters),
    });
    let listed = ok(Control::list_tasks(&env.control, request).await).tasks;
    listed
        .iter()
        .map(|task| task.id.as_str())
        .collect::<Vec<_>>()
        .join(" ")
}

#[tokio::test]
async fn stack_filter_includes_tasks_of_removed_services() {
    let env = Fixture::new();
    let label = |stack: &'static str| [("com.docker.stack.namespace", stack)];
    let mut spec = replicated_spec("web");
    spec.annotations = labelled("web", &label("live"));
    let service = env.create(spec).await;
    let in_stack = |id: &str, service_id: &str, stack| Task {
        service_annotations: labelled("web", &label(stack)).map(Shared::new),
        ..task(id, service_id, "n1", TaskState::Running)
    };
    env.put([
        in_stack("t1", &service.id, "live"),
        in_stack("t2", "gone", "removed"),
    ])
    .await;
    for (stack, expected) in [("live", "t1"), ("removed", "t2"), ("other", "")] {
        assert_eq!(
            list_task_ids(&env, |f| f.labels = map(&label(stack))).await,
            expected
        );
    }
}

#[tokio::test]
async fn tasks_are_filtered_by_name_service_node_runtime_and_state() {
    let env = Fixture::new();
    let service = env.create(replicated_spec("web")).await;

    // A task of `web` has that service's spec, the service name "Web" and the label tier=front.
    let web_task = |id: &str, node: &str, slot| Task {
        slot,
        spec: service.spec.as_ref().unwrap().task.clone(),
        service_annotations: labelled("Web", &[("tier", "front")]).map(Shared::new),
        ..task(id, &service.id, node, TaskState::Running)
    };
    let generic = |kind: &str| TaskSpec {
        runtime: Some(task_spec::Runtime::Generic(GenericRuntimeSpec {
            kind: kind.into(),
            ..Default::default()
        })),
        ..Default::default()
    };

    // ID  Name       Service    Node  Runtime    Desired state
    // t1  Web.1.t1   web        n1    container  running
    // t2  Web.n2.t2  web        n2    container  running
    // t3  Web.2.t3   web        n2    Custom     shutdown
    // u1  own        (removed)  n1    (none)     running
    let mut outdated = web_task("t3", "n2", 2);
    outdated.spec = Some(Shared::new(generic("Custom")));
    outdated.desired_state = TaskState::Shutdown as i32;
    env.put([
        web_task("t1", "n1", 1),
        web_task("t2", "n2", 0),
        outdated,
        Task {
            annotations: named("own"),
            ..task("u1", "gone", "n1", TaskState::Running)
        },
    ])
    .await;
    let id = service.id.as_str();

    // Checks the IDs of the tasks that pass a filter, in the order of the answer.
    let check = async |filter: &dyn Fn(&mut list_tasks_request::Filters), expected: &str| {
        assert_eq!(list_task_ids(&env, filter).await, expected);
    };

    // Without a filter, all tasks are listed.
    check(&|_| {}, "t1 t2 t3 u1").await;

    // A task without a name of its own is named `service.slot.id`, or `service.node.id` in slot 0.
    // Names are case-sensitive, and the matches of a prefix come in the order of their names.
    check(&|f| f.names = strings(&["own"]), "u1").await;
    check(&|f| f.names = strings(&["Web.1.t1", "Web.n2.t2"]), "t1 t2").await;
    check(&|f| f.names = strings(&["web.1.t1"]), "").await;
    check(&|f| f.name_prefixes = strings(&["Web."]), "t1 t3 t2").await;

    // A task matches a filter if it matches any of its values. Labels are those of its service.
    check(&|f| f.id_prefixes = strings(&["t", "u"]), "t1 t2 t3 u1").await;
    check(&|f| f.labels = map(&[("tier", "front")]), "t1 t2 t3").await;
    check(&|f| f.service_ids = strings(&[id]), "t1 t2 t3").await;
    check(&|f| f.service_ids = strings(&[id, "gone"]), "t1 t2 t3 u1").await;
    check(&|f| f.node_ids = strings(&["n1"]), "t1 u1").await;

    // Unlike names, runtimes ignore case.
    check(&|f| f.runtimes = strings(&["container"]), "t1 t2").await;
    check(&|f| f.runtimes = strings(&["custom"]), "t3").await;

    // Only `t3` has been told to stop.
    let shutdown = TaskState::Shutdown as i32;
    check(&|f| f.desired_states = vec![shutdown], "t3").await;

    // A task must match all filters.
    let on_n2 = |f: &mut list_tasks_request::Filters| {
        f.service_ids = strings(&[id]);
        f.node_ids = strings(&["n2"]);
        f.desired_states = vec![TaskState::Running as i32];
    };
    check(&on_n2, "t2").await;

    // A task is up to date if it has its service's spec. `t3` has another, and `u1` has no service.
    check(&|f| f.up_to_date = true, "t1 t2").await;
}

#[tokio::test]
async fn secret_name_filters_form_a_union() {
    let env = Fixture::new();
    let secret = |id: &str, name: &str, labels: &[(&str, &str)], internal| Secret {
        id: id.into(),
        spec: Some(SecretSpec {
            annotations: labelled(name, labels),
            data: b"x".to_vec(),
            ..Default::default()
        }),
        internal,
        ..Default::default()
    };
    env.put([
        secret("i1", "A", &[("k", "1")], false),
        secret("i2", "b-one", &[], false),
        secret("x3", "third", &[("k", "2")], false),
        secret("i4", "other", &[("k", "1")], false),
        secret("x5", "hidden", &[("k", "1")], true),
    ])
    .await;
    let list = async |f: fn(&mut list_secrets_request::Filters)| {
        let mut filters = list_secrets_request::Filters::default();
        f(&mut filters);
        let request = Request::new(ListSecretsRequest {
            filters: Some(filters),
        });
        let listed = ok(Control::list_secrets(&env.control, request).await).secrets;
        assert!(
            listed
                .iter()
                .all(|secret| secret.spec.as_ref().unwrap().data.is_empty())
        );
        let mut ids: Vec<String> = listed.into_iter().map(|secret| secret.id).collect();
        ids.sort_unstable();
        ids.join(" ")
    };
    let union = |f: &mut list_secrets_request::Filters| {
        f.names = strings(&["a"]);
        f.name_prefixes = strings(&["B"]);
        f.id_prefixes = strings(&["x"]);
    };
    // The internal secret `x5` is never listed.
    assert_eq!(list(|_| {}).await, "i1 i2 i4 x3");
    assert_eq!(list(union).await, "i1 i2 x3");
    assert_eq!(list(|f| f.labels = map(&[("k", "1")])).await, "i1 i4");
    let restricted = |f: &mut list_secrets_request::Filters| {
        f.names = strings(&["a"]);
        f.id_prefixes = strings(&["x"]);
        f.labels = map(&[("k", "")]);
    };
    assert_eq!(list(restricted).await, "i1 x3");
}

#[tokio::test]
async fn config_name_filters_form_a_union() {
    let env = Fixture::new();
    let config = |id: &str, name: &str, labels: &[(&str, &str)]| Config {
        id: id.into(),
        spec: Some(ConfigSpec {
            annotations: labelled(name, labels),
            data: b"x".to_vec(),
            ..Default::default()
        }),
        ..Default::default()
    };
    env.put([
        config("i1", "a", &[("k", "1")]),
        config("i2", "b", &[]),
        config("x3", "c", &[]),
    ])
    .await;
    let filters = list_configs_request::Filters {
        names: strings(&["A"]),
        id_prefixes: strings(&["x"]),
        ..Default::default()
    };
    let request = Request::new(ListConfigsRequest {
        filters: Some(filters),
    });
    let listed = ok(Control::list_configs(&env.control, request).await).configs;
    let returned: Vec<_> = listed
        .iter()
        .map(|config| {
            (
                config.id.as_str(),
                config.spec.as_ref().unwrap().data.as_slice(),
            )
        })
        .collect();
    assert_eq!(returned, [("i1", &b"x"[..]), ("x3", b"x")]);
}

#[tokio::test]
async fn services_are_filtered_by_name_id_label_and_runtime() {
    let env = Fixture::new();
    let mut labelled_service = replicated_spec("web");
    labelled_service.annotations = labelled("web", &[("tier", "front")]);
    let mut generic = replicated_spec("gen");
    task_mut(&mut generic).runtime = Some(task_spec::Runtime::Generic(GenericRuntimeSpec {
        kind: "Custom".into(),
        payload: Some(prost_types::Any {
            type_url: "t".into(),
            value: vec![1],
        }),
    }));
    env.create(labelled_service).await;
    env.create(generic).await;
    env.create(replicated_spec("web2")).await;
    let list = async |f: fn(&mut list_services_request::Filters)| {
        let mut filters = list_services_request::Filters::default();
        f(&mut filters);
        let request = Request::new(ListServicesRequest {
            filters: Some(filters),
        });
        let listed = ok(Control::list_services(&env.control, request).await).services;
        let mut names: Vec<String> = listed
            .into_iter()
            .map(|service| service.spec.unwrap().annotations.unwrap().name)
            .collect();
        names.sort_unstable();
        names.join(" ")
    };
    assert_eq!(list(|_| {}).await, "gen web web2");
    assert_eq!(list(|f| f.names = strings(&["web"])).await, "web");
    assert_eq!(
        list(|f| f.name_prefixes = strings(&["we"])).await,
        "web web2"
    );
    assert_eq!(list(|f| f.id_prefixes = strings(&["no such"])).await, "");
    assert_eq!(list(|f| f.labels = map(&[("tier", "")])).await, "web");
    assert_eq!(
        list(|f| f.runtimes = strings(&["container"])).await,
        "web web2"
    );
    assert_eq!(list(|f| f.runtimes = strings(&["custom"])).await, "gen");
}

#[tokio::test]
async fn oversized_lists_and_filters_are_rejected() {
    let env = Fixture::with_options(ControlOptions {
        list_bytes_max: 10_000,
        ..Default::default()
    });
    env.put((0..100).map(|n| task(&format!("t{n:02}"), "s1", "n1", TaskState::Running)))
        .await;
    let all = Request::new(ListTasksRequest::default());
    assert_eq!(
        status_text(&Control::list_tasks(&env.control, all).await),
        "ResourceExhausted: the list is larger than 10000 bytes; use a filter to request \
         fewer objects, or list them with swarmctl or the Docker API"
    );
    assert_eq!(
        list_task_ids(&env, |f| f.id_prefixes = strings(&["t07"])).await,
        "t07"
    );

    let values = vec![String::new(); list::filter::FILTER_VALUES_MAX + 1];
    let filters = list_tasks_request::Filters {
        names: values,
        ..Default::default()
    };
    let request = Request::new(ListTasksRequest {
        filters: Some(filters),
    });
    assert_eq!(
        status_text(&Control::list_tasks(&env.control, request).await),
        "InvalidArgument: a filter has 10001 values; at most 10000 are allowed"
    );
}

/// Starts a list of twelve tasks in six pages, and reads only the first page.
async fn stalled_list() -> (Fixture, Pages<Task>) {
    let env = Fixture::with_options(ControlOptions {
        list_bytes_max: 10_000,
        scans_max: 1,
        ..Default::default()
    });
    for number in 0..12 {
        let mut task = task(&format!("t{number:02}"), "s1", "n1", TaskState::Running);
        // Two such tasks fill a page of 1 MiB.
        task.status.get_or_insert_default().message = "x".repeat(600_000);
        env.put([task]).await;
    }
    let request = Request::new(ListTasksRequest::default());
    let mut pages = list::paged(env.control.clone(), request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(pages.try_next().await.unwrap().unwrap().len(), 2);
    (env, pages)
}

#[tokio::test]
async fn stalled_list_keeps_its_store_view_and_blocks_no_other_list() {
    let (env, pages) = stalled_list().await;
    env.put([task("t99", "s2", "n1", TaskState::Running)]).await;
    assert_eq!(
        list_task_ids(&env, |f| f.service_ids = strings(&["s2"])).await,
        "t99"
    );
    let ids = pages
        .try_concat()
        .await
        .unwrap()
        .into_iter()
        .map(|task| task.id);
    assert!(ids.eq((2..12).map(|number| format!("t{number:02}"))));
}

#[tokio::test]
async fn later_pages_have_the_objects_that_were_removed_meanwhile() {
    let (env, pages) = stalled_list().await;
    let removal = env.store.update(|tx: &mut Tx| tx.delete::<Task>("t11"));
    removal.await.unwrap();

    let tasks = pages.try_concat().await.unwrap();
    assert_eq!(tasks.last().unwrap().id, "t11");
}

#[tokio::test]
async fn paged_list_needs_a_confirmed_leader_or_is_marked_as_local() {
    let env = Fixture::new();
    let request = || Request::new(ListTasksRequest::default());

    *env.group.read_from.lock() = Err(ProposeError::Busy);
    assert!(list::paged(env.control.clone(), request()).await.is_err());

    *env.group.read_from.lock() = Ok(ReadFrom::Local);
    let response = list::paged(env.control.clone(), request()).await.unwrap();
    assert_eq!(response.metadata().get(METADATA_READ).unwrap(), "local");
}

#[tokio::test]
async fn abandoned_list_stops_its_scan() {
    let (env, pages) = stalled_list().await;
    drop(pages);
    // A running scan holds a permit, so this hangs unless the scan stops.
    let all_permits = env
        .control
        .paged_list_permits
        .acquire_many(list::PAGED_LISTS_MAX as u32);
    assert!(all_permits.await.is_ok());
}

#[tokio::test]
async fn interrupted_list_ends_with_an_error() {
    let (env, pages) = stalled_list().await;
    env.control.store.close();
    assert_eq!(
        pages.try_concat().await.unwrap_err().code(),
        tonic::Code::Unavailable
    );
}

#[tokio::test]
async fn small_list_does_not_wait_for_large_ones() {
    let env = Fixture::new();
    env.put([task("t1", "s1", "n1", TaskState::Running)]).await;
    // Use up the permits, as open lists of several pages would.
    env.control
        .paged_list_permits
        .forget_permits(list::PAGED_LISTS_MAX);
    let request = Request::new(ListTasksRequest::default());
    let pages = list::paged(env.control.clone(), request).await.unwrap();
    assert_eq!(pages.into_inner().try_concat().await.unwrap().len(), 1);
}

mod counted {
    use super::*;

    /// Under `make soak`, which uses the full count, the list is 100 MB in size.
    #[tokio::test]
    async fn large_services_are_listed_with_and_without_pages() {
        let env = Fixture::new();
        let count = crate::services::testutil::scaled(5_000);
        for number in 0..count {
            let mut spec = replicated_spec(&format!("s{number}"));
            container_mut(&mut spec).args = vec!["x".repeat(20_000)];
            env.create(spec).await;
        }
        let request = || Request::new(ListServicesRequest::default());
        assert_eq!(
            ok(env.control.list_services(request()).await)
                .services
                .len(),
            count
        );
        let pages = list::paged(env.control.clone(), request()).await.unwrap();
        assert_eq!(pages.into_inner().try_concat().await.unwrap().len(), count);
    }
}
