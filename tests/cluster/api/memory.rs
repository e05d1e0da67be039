//! A manager's memory with the largest services that the limits allow.

mod slow {
    use std::time::Duration;

    use swarm_manager::api::types::service_spec::Mode;
    use swarm_manager::api::types::task_spec::Runtime;
    use swarm_manager::api::types::{
        Annotations, ContainerSpec, CreateServiceRequest, GetServiceRequest, Placement,
        ReplicatedService, ServiceSpec, Shared, TaskSpec, UpdateConfig, UpdateServiceRequest,
    };

    use crate::harness::members::status;
    use crate::harness::swarmd::Swarmd;
    use crate::harness::wait_for;

    /// The memory that `docs/requirements.md` asks for.
    const MEMORY_BYTES_MAX: u64 = 512_000_000;
    /// The limit on the size of a raft log entry.
    const ENTRY_BYTES_MAX: u64 = 1536 << 10;

    /// The part of a spec that is large.
    #[derive(Clone, Copy)]
    enum Bulk {
        Variables,
        Labels,
    }

    /// Returns a service that no node may run, so that the manager's own agent holds no task.
    fn spec(bulk: Bulk, bytes: usize, replicas: u64, revision: u32) -> ServiceSpec {
        let pair = |number| (format!("V{number}_{revision}"), "x".repeat(10_000));
        let (variables, labels) = match bulk {
            Bulk::Variables => (bytes / 10_000, 0),
            Bulk::Labels => (1, bytes / 10_000),
        };
        let variable = |(name, value)| format!("{name}={value}");
        let container = ContainerSpec {
            image: "image".into(),
            env: (0..variables).map(pair).map(variable).collect(),
            ..Default::default()
        };
        let task = TaskSpec {
            runtime: Some(Runtime::Container(container)),
            placement: Some(Placement {
                constraints: vec!["node.labels.absent==true".into()],
                ..Default::default()
            }),
            ..Default::default()
        };
        ServiceSpec {
            annotations: Some(Annotations {
                name: "large".into(),
                labels: (0..labels).map(pair).collect(),
                ..Default::default()
            }),
            task: Some(Shared::new(task)),
            mode: Some(Mode::Replicated(ReplicatedService { replicas })),
            // All replicas are updated at once.
            update: Some(UpdateConfig::default()),
            ..Default::default()
        }
    }

    /// Waits until the manager has made `tasks` tasks, and has then written nothing for 5 s. Returns
    /// its applied index.
    fn wait_settled(manager: &Swarmd, tasks: u64) -> u64 {
        let mut last_index = None;
        wait_for("the tasks are stored", Duration::from_secs(500), || {
            std::thread::sleep(Duration::from_secs(5));
            let status = status(manager);
            let index = status["appliedIndex"].as_u64();
            let is_idle = std::mem::replace(&mut last_index, index) == index;
            let has_tasks = status["objectCounts"]["task"].as_u64() >= Some(tasks);
            let index = index.filter(|_| is_idle && has_tasks);
            index.ok_or(status.to_string())
        })
    }

    fn peak_bytes(manager: &Swarmd) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", manager.pid())).unwrap();
        let (_, rest) = status.split_once("VmHWM:").unwrap();
        let kib: u64 = rest.split_whitespace().next().unwrap().parse().unwrap();
        kib << 10
    }

    async fn create_and_update(bulk: Bulk, bytes: usize, replicas: u64) {
        let manager = Swarmd::start(&["--raft-tick=1s"]);
        let mut control = manager.control().await;
        let request = CreateServiceRequest {
            spec: Some(spec(bulk, bytes, replicas, 1)),
        };
        let created = control.create_service(request).await.unwrap();
        let service_id = created.into_inner().service.unwrap().id;
        let created_index = wait_settled(&manager, replicas);
        let after_create = peak_bytes(&manager);

        let request = GetServiceRequest {
            service_id: service_id.clone(),
            ..Default::default()
        };
        let service = control.get_service(request).await.unwrap().into_inner();
        let request = UpdateServiceRequest {
            service_id,
            service_version: service.service.unwrap().meta.unwrap().version,
            spec: Some(spec(bulk, bytes, replicas, 2)),
            ..Default::default()
        };
        control.update_service(request).await.unwrap();
        let entries = wait_settled(&manager, replicas) - created_index;
        let has_replaced_tasks = entries * ENTRY_BYTES_MAX >= replicas * bytes as u64;
        assert!(has_replaced_tasks, "{entries} entries");

        let peak = peak_bytes(&manager);
        println!("{after_create} bytes after the create, {peak} after the update");
        assert!(peak < MEMORY_BYTES_MAX);
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn replicas_of_a_large_spec_fit_into_the_stated_memory() {
        create_and_update(Bulk::Variables, 70_000, 3000).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn replicas_of_the_largest_spec_fit_into_the_stated_memory() {
        create_and_update(Bulk::Variables, 700_000, 2300).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn replicas_with_large_labels_fit_into_the_stated_memory() {
        create_and_update(Bulk::Labels, 300_000, 2300).await;
    }
}
