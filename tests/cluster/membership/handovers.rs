//! An orderly change of leader fails no request to a manager that keeps running.

use crate::harness::members::{id_of, leader_of, start_joiner, wait_converged};
use crate::harness::stdout;
use crate::harness::swarmd::{Swarmd, swarmctl};

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn follower_relays_the_reply_of_a_leader_that_has_demoted_itself() {
    // With the default tick, no election moves the leadership away from the first manager.
    let mut first = Swarmd::prepare(&["--raft-tick=1s"]);
    first.hold_at("server::before_node_update_body");
    first.start_and_wait_ready();
    let [second, third] = [(); 2].map(|()| start_joiner(&first, "manager", &["--raft-tick=1s"]));
    let nodes = [first, second, third];
    wait_converged(&nodes);
    assert_eq!(leader_of(&nodes), 0);

    let (socket, id) = (nodes[1].socket(), id_of(&nodes[0]));
    let demotion = std::thread::spawn(move || swarmctl(&socket, &["node", "demote", &id]));

    // The reply leaves only once another manager leads.
    leader_of(&nodes[1..]);
    nodes[0].release();
    stdout(demotion.join().unwrap()).unwrap();
}

mod integration {
    mod counted {
        use std::collections::BTreeSet;
        use std::path::PathBuf;
        use std::process::Stdio;
        use std::sync::Arc;
        use std::sync::atomic::{AtomicUsize, Ordering};

        use swarm_manager::api::admin::RequestLeadershipRequest;
        use swarm_manager::api::admin::migration_client::MigrationClient;
        use swarm_manager::api::types::ListNodesRequest;
        use swarm_manager::api::types::control_client::ControlClient;
        use swarm_manager::cli::connect::control_socket;
        use tokio::task::{JoinHandle, block_in_place};
        use tokio_util::sync::CancellationToken;

        use crate::harness::members::{id_of, leader_of, status, wait_converged};
        use crate::harness::swarmd::Swarmd;
        use crate::harness::{
            TIMEOUT, bounded_command, eventually, pace_writer, program_available, short_or_full,
            stdout, wait_for,
        };
        use crate::membership::failover::{config_names, try_create_config};

        /// The interface through which a client writes.
        #[derive(Debug, Clone, Copy)]
        enum Interface {
            Grpc,
            Docker,
        }

        /// Creates a config, and reads or labels a node. Nothing here retries.
        async fn write_and_read(
            interface: Interface,
            socket: PathBuf,
            node_id: &str,
            name: String,
        ) {
            match interface {
                Interface::Grpc => {
                    let mut control = ControlClient::new(control_socket(&socket).await.unwrap());
                    try_create_config(&mut control, &name).await.unwrap();
                    let request = ListNodesRequest::default();
                    control.list_nodes(request).await.unwrap();
                }
                Interface::Docker => {
                    let label = format!("--label-add=last={name}");
                    for arguments in [
                        ["config", "create", &name, "Cargo.toml"],
                        ["node", "update", &label, node_id],
                    ] {
                        let mut docker = bounded_command("docker");
                        docker.arg(format!("--host=unix://{}", socket.display()));
                        docker.args(arguments).stdin(Stdio::null());
                        stdout(block_in_place(|| docker.output()).unwrap()).unwrap();
                    }
                }
            }
        }

        /// A task that writes through one manager, and panics at the first failure.
        struct Client {
            writes: Arc<AtomicUsize>,
            /// Returns the names of the configs that were written.
            task: JoinHandle<Vec<String>>,
        }

        impl Client {
            fn start(node: &Swarmd, interface: Interface, stop: CancellationToken) -> Client {
                let socket = match interface {
                    Interface::Grpc => node.socket(),
                    Interface::Docker => node.docker_api_socket(),
                };
                let writes = Arc::<AtomicUsize>::default();
                let (counter, node_id) = (writes.clone(), id_of(node));
                let task = tokio::spawn(async move {
                    let mut names = Vec::new();
                    while !stop.is_cancelled() {
                        let name = format!("{:x}", rand::random::<u64>());
                        write_and_read(interface, socket.clone(), &node_id, name.clone()).await;
                        names.push(name);
                        counter.fetch_add(1, Ordering::Relaxed);
                        pace_writer().await;
                    }
                    names
                });
                Client { writes, task }
            }

            fn wait_next_write(&self) {
                let before = self.writes.load(Ordering::Relaxed);
                wait_for("a client writes", TIMEOUT, || {
                    assert!(!self.task.is_finished(), "a request has failed");
                    let has_written = self.writes.load(Ordering::Relaxed) > before;
                    has_written.then_some(()).ok_or(String::new())
                });
            }
        }

        #[derive(Debug, Clone, Copy, PartialEq)]
        enum Change {
            Transfer,
            Stop,
            Demotion,
        }

        /// Starts three managers with the default tick, so that every change of leader is orderly.
        fn start_managers() -> Vec<Swarmd> {
            let mut nodes: Vec<Swarmd> = Vec::new();
            for _ in 0..3 {
                let mut node = Swarmd::prepare(&["--raft-tick=1s"]);
                let socket = node.docker_api_socket();
                node.flags
                    .push(format!("--listen-docker-api={}", socket.display()));
                if let Some(first) = nodes.first() {
                    node.flags.push(format!("--join-addr={}", first.remote()));
                    node.flags
                        .push(format!("--join-token={}", first.token("manager")));
                }
                node.start_and_wait_ready();
                nodes.push(node);
            }
            nodes
        }

        /// Waits until a manager's Docker API has learned that it is one.
        fn wait_docker_api(node: &Swarmd) {
            wait_for("the Docker API serves", TIMEOUT, || {
                let host = format!("--host=unix://{}", node.docker_api_socket().display());
                let mut docker = bounded_command("docker");
                stdout(docker.args([&host, "node", "ls"]).output().unwrap())
            });
        }

        /// Makes the leader hand over, and returns once the change is complete.
        async fn make_change(change: Change, leader: &mut Swarmd, follower: &Swarmd) {
            match change {
                Change::Transfer => {
                    eventually("the follower leads", || async {
                        let mut client = MigrationClient::new(follower.channel().await);
                        let request = RequestLeadershipRequest {};
                        client.request_leadership(request).await.unwrap();
                        let status = status(follower);
                        let leads = status["isLeader"] == true;
                        leads.then_some(()).ok_or(status.to_string())
                    })
                    .await;
                }
                Change::Stop => assert!(leader.stop().0.success()),
                Change::Demotion => {
                    stdout(follower.ctl_output(&["node", "demote", &id_of(leader)])).unwrap();
                    wait_for("the former leader is a worker", TIMEOUT, || {
                        let is_erased = !leader.state_dir().join("raft/db").exists();
                        is_erased.then_some(()).ok_or(String::new())
                    });
                }
            }
        }

        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "needs the docker CLI: make test-integration"]
        async fn orderly_changes_of_leader_fail_no_request() {
            if !program_available("docker") {
                return;
            }
            let mut nodes = start_managers();
            let mut written = BTreeSet::new();

            let changes = [Change::Transfer, Change::Stop, Change::Demotion];
            for change in changes.into_iter().cycle().take(short_or_full(6, 100)) {
                wait_converged(&nodes);
                let leader = leader_of(&nodes);
                nodes.swap(0, leader);

                // The leader keeps running only in a transfer, and then has clients of its own.
                let stop = CancellationToken::new();
                let mut clients = Vec::new();
                let running = &nodes[usize::from(change != Change::Transfer)..];
                running.iter().for_each(wait_docker_api);
                for node in running {
                    for interface in [Interface::Grpc, Interface::Grpc, Interface::Docker] {
                        clients.push(Client::start(node, interface, stop.clone()));
                    }
                }

                println!("{change:?}");
                clients.iter().for_each(Client::wait_next_write);
                let (leader, followers) = nodes.split_first_mut().unwrap();
                make_change(change, leader, &followers[0]).await;
                clients.iter().for_each(Client::wait_next_write);
                stop.cancel();
                for client in clients {
                    written.extend(client.task.await.expect("no request fails"));
                }

                match change {
                    Change::Transfer => {}
                    Change::Stop => leader.start_and_wait_for_socket(),
                    Change::Demotion => {
                        drop(followers[0].ctl(&["node", "promote", &id_of(leader)]))
                    }
                }
            }

            wait_converged(&nodes);
            assert_eq!(config_names(&nodes[0]).await, written);
        }
    }
}
