//! `swarmctl migrate` without a subcommand: shows and takes the [`MigrationSteps`] of this host.

use std::net::{IpAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use swarm_manager::api::findings::Severity;
use swarm_manager::api::labels::AFFINITY_LABEL;
use swarm_manager::api::naming::node_display_name;
use swarm_manager::api::pair::stale_mount_command;
use swarm_manager::api::task::{has_stopped, is_runnable};
use swarm_manager::api::types::{Service, TaskState};
use swarm_manager::cli::output::{Format, print_line, sanitize};
use swarm_manager::cli::passphrase::PassphraseArgs;
use swarm_manager::note;
use swarm_manager::services::model::workload::Phase;
use swarm_manager::storage::backup::PACKAGED_BACKUP_DIR;

use super::checks::{self, Inventory};
use super::client::Client;
use super::host::{self, Addresses, Host, STATE_DIR};
use super::plan::{
    Action, Membership, MigrationSteps, Observation, Remaining, SocketUsers, is_container_of,
};
use super::sequence::{self, BACKUP, Extent, Target};
use super::steps::{Direction, RiskPolicy, raft_addr};
use super::{Attempt, Migration, STEP_TIMEOUT, ensure_unblocked, poll, print_plan, wait_for};
use crate::cluster::backup;
use crate::doctor;
use crate::errors::error_line;
use crate::prompt::ask;
use crate::resolve::service_name;

pub const HELP: &str = "\
Run it as root on each manager, one at a time. It shows its plan and asks before
it changes anything. If it is interrupted, run it again. The subcommands are for
hosts without systemd.

Examples:
  swarmctl migrate
  swarmctl migrate --yes
  swarmctl migrate --revert";

/// The time that managers get to become reachable, as they may just have joined or restarted.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
pub struct SwitchArgs {
    /// Go back to Docker Engine managers
    #[arg(long)]
    pub revert: bool,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    /// Whether a task waits for the node with its local volumes (default: require)
    #[arg(long, value_parser = ["prefer", "require"], conflicts_with = "revert")]
    volume_affinity: Option<String>,
    /// TCP port of swarmd (default: that of the other managers, or 2378)
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..), conflicts_with = "revert")]
    port: Option<u16>,
    /// Directory for the backup (default: the manager's --backup-dir, or /var/backups/swarmd)
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    /// Proceed despite the listed risks and disconnected workers
    #[arg(long)]
    force: bool,
    /// Time limit for each step
    #[arg(long, default_value = STEP_TIMEOUT)]
    timeout: humantime::Duration,
}

pub async fn run(socket: &Path, engine_socket: &Path, args: &SwitchArgs) -> anyhow::Result<()> {
    let direction = if args.revert {
        Direction::ToEngines
    } else {
        Direction::ToSwarmd
    };
    let switch = Switch {
        migration: Migration {
            socket,
            engine_socket,
            direction,
        },
        host: Host::lock(*args.timeout).await?,
        nat_address: host::nat_address().await,
        direction,
        risks: RiskPolicy::new(args.force),
        timeout: *args.timeout,
        args,
    };

    // The temporary loopback address is released even if an action fails.
    let port = switch.prepare().await?;
    let target = PreparedSwitch {
        switch: &switch,
        port,
    };
    let ending = sequence::drive(&target, direction, Extent::All).await;
    let released = switch.host.release_alias().await;
    let (client, observation) = ending?.view;
    released?;
    switch.conclude(&client, &observation).await
}

struct Switch<'a> {
    migration: Migration<'a>,
    host: Host,
    /// See [`host::nat_address`].
    nat_address: Option<IpAddr>,
    direction: Direction,
    risks: RiskPolicy,
    timeout: Duration,
    args: &'a SwitchArgs,
}

impl Switch<'_> {
    async fn observe_once(&self) -> anyhow::Result<(Client, Observation)> {
        let host = self.host.state().await?;
        let Migration {
            socket,
            engine_socket,
            ..
        } = self.migration;

        // The control socket of a `swarmd` that is joining is open, but does not respond.
        let client = if host.is_engine_manager && host.swarmd != Some(Membership::Active) {
            Client::connect_engine(engine_socket).await?
        } else {
            Client::connect(socket, engine_socket).await?
        };

        let observation = Observation {
            host,
            cluster: client.state().await?,
            socket_users: client.socket_users().await?,
        };
        ensure!(
            observation.engine().is_some(),
            "the Docker Engine on this host is not in the cluster of its swarmd; if that cluster is \
             not in use, erase it with `swarmd leave --force`"
        );
        Ok((client, observation))
    }

    /// Reads the host and the cluster. Gives managers that have just changed some time to connect.
    async fn observe(&self) -> anyhow::Result<(Client, Observation)> {
        let started = Instant::now();
        poll(self.timeout, async || {
            let (client, observation) = self.observe_once().await?;
            if started.elapsed() < SETTLE_TIMEOUT.min(self.timeout / 2) {
                observation.cluster.ensure_managers_healthy()?;
                let mut members = observation.cluster.members_rejecting_engines();
                ensure!(
                    members.all(|member| !member.version.is_empty()),
                    "a manager has not reported its settings"
                );
            }
            Ok((client, observation))
        })
        .await
    }

    /// Shows the plan, fails on a blocker, and asks the questions. Returns the port for `swarmd`.
    async fn prepare(&self) -> anyhow::Result<u16> {
        // On an unpaired host, an unreachable manager is an error at once. A paired host
        // may be resuming an interrupted migration, so `observe` retries its transient errors.
        if !self.host.is_paired().await? {
            self.migration.read_state().await?;
        } else if self.nat_address.is_some() && self.host.state().await?.is_engine_manager {
            // A reboot has removed the alias, without which the managers may have no quorum.
            self.add_alias().await?;
        }

        let (client, observation) = self.observe().await?;
        let plan = observation.plan(self.direction);
        let cluster = &observation.cluster;
        let inventory = self.inventory(&client, &observation, &plan).await?;

        if !plan.actions.is_empty() {
            let mut findings = Vec::new();
            if !cluster.steps(self.direction).is_empty() {
                findings = checks::check(self.direction, cluster, &inventory);
            }
            let mut steps = Vec::from_iter(self.nat_address.map(describe_alias));
            steps.extend(sequence::describe(
                observation.remaining(self.direction),
                self.direction,
            ));
            if !plan.awaited_hosts.is_empty() {
                let hosts = plan.awaited_hosts.join(", ");
                steps.push(format!("afterwards, run this command on {hosts}"));
            }
            print_plan(Format::Table, self.direction, &steps, &findings)?;
            ensure_unblocked(&findings, self.risks)?;

            if !self.args.yes {
                ensure!(ask("Continue?")?, "cancelled; nothing was changed");
            }
            self.add_alias().await?;
        }

        if let Some(affinity) = &self.args.volume_affinity {
            print_line(format!("==> set the volume affinity to {affinity}"))?;
            poll(self.timeout, async || client.set_affinity(affinity).await).await?;
        }
        Ok(inventory.swarmd_port(cluster))
    }

    async fn add_alias(&self) -> anyhow::Result<()> {
        if let Some(ip) = self.nat_address {
            print_line(format!("==> {}", describe_alias(ip)))?;
            self.host.add_alias(ip).await?;
        }
        Ok(())
    }

    /// Returns the cluster's inventory and, if this host is to join, the state of the ports.
    async fn inventory(
        &self,
        client: &Client,
        observation: &Observation,
        plan: &MigrationSteps,
    ) -> anyhow::Result<Inventory> {
        let read = async || client.inventory(self.direction).await;
        let mut inventory = poll(self.timeout, read).await?;
        inventory.requested_port = self.args.port;
        if let Some(affinity) = &self.args.volume_affinity {
            let spec = inventory.cluster.spec.get_or_insert_default();
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(AFFINITY_LABEL.to_owned(), affinity.clone());
        }

        let is_idle =
            |swarmd: &Option<Membership>| matches!(swarmd, None | Some(Membership::Inactive));
        if plan.actions.contains(&Action::Join) && is_idle(&observation.host.swarmd) {
            let port = inventory.swarmd_port(&observation.cluster);
            let listen = addresses(observation, port).await?.listen;
            fail::fail_point!("migrate::before_port_check");

            // `swarmd` itself has the port if an interrupted run's request to join has just arrived.
            if let Some(error) = TcpListener::bind(listen).err()
                && is_idle(&self.host.membership().await.ok())
            {
                inventory.taken_addr = Some(format!("{listen} ({error})"));
            }

            let managers = observation.cluster.nodes.iter().filter_map(raft_addr);
            for addr in managers.filter(|addr| Some(addr.ip()) != self.nat_address) {
                if let Err(error) = host::connect(addr).await {
                    inventory.closed_addrs.push(format!("{addr} ({error})"));
                }
            }
        }
        Ok(inventory)
    }

    /// Pairs and joins. After a failure the Engine gets its socket back, because `docker` serves no
    /// swarm commands on a paired host whose `swarmd` is not a manager.
    async fn join(&self, client: &Client, before: &Observation, port: u16) -> anyhow::Result<()> {
        let Err(error) = self.try_join(client, before, port).await else {
            return Ok(());
        };
        let error = error_line(&error);
        match self.undo_join().await {
            Ok(()) => bail!("cannot join, so Docker manages this host as before: {error}"),
            Err(reason) => bail!(
                "cannot join: {error}; this host stays paired, because {}",
                error_line(&reason)
            ),
        }
    }

    async fn try_join(
        &self,
        client: &Client,
        before: &Observation,
        port: u16,
    ) -> anyhow::Result<()> {
        let addresses = addresses(before, port).await?;
        self.host.pair(self.risks).await?;

        // Ask `swarmd` to join, unless an earlier run has. Keep any error for later, since the join
        // may still succeed in the background.
        let mut failure = "swarmd has given up, as `journalctl -u swarmd` shows".to_owned();
        if poll(self.timeout, async || self.host.membership().await).await? == Membership::Inactive
        {
            let cluster = client.cluster().await?;
            let managers = before.engine().into_iter().chain(&before.cluster.nodes);
            let managers: Vec<_> = managers.filter_map(raft_addr).collect();
            let token = &cluster.root_ca().join_tokens().manager;
            if let Err(error) = self.host.join(&addresses, &managers, token).await {
                failure = error_line(&error);
            }
        }

        let rejection = |reason: &str| {
            anyhow!(
                "{reason}; check that TCP port {port} of this host is open to the other managers"
            )
        };
        wait_for(self.timeout, async || {
            match self.host.membership().await? {
                Membership::Inactive => Ok(Attempt::Fail(rejection(&failure))),
                Membership::Failed(error) => Ok(Attempt::Fail(rejection(&error))),
                Membership::NotReady(state) => Ok(Attempt::Wait(format!(
                    "swarmd has not joined; its state is {state}"
                ))),
                Membership::Active => {
                    let (_, cluster) = self.migration.read_state().await?;
                    if cluster.local_swarmd_is_manager()
                        && cluster.node(&before.host.engine_id).is_some()
                    {
                        return Ok(Attempt::Done(()));
                    }
                    Ok(Attempt::Fail(anyhow!(
                        "swarmd has the state of an earlier node; move {STATE_DIR} away"
                    )))
                }
            }
        })
        .await
    }

    /// Unpairs this host unless its `swarmd` is a raft member, whose vote the others may need.
    async fn undo_join(&self) -> anyhow::Result<()> {
        let engine = Client::connect_engine(self.migration.engine_socket).await?;
        let observation = Observation {
            host: self.host.state().await?,
            cluster: engine.state().await?,
            socket_users: SocketUsers::default(),
        };
        ensure!(
            !observation.has_local_member(),
            "its swarmd is a raft member"
        );
        // Any other state is not from this join.
        if observation.unjoined_node().is_some() {
            self.erase_swarmd(&engine, &observation).await?;
        }
        self.host.unpair().await
    }

    async fn erase_swarmd(&self, client: &Client, observation: &Observation) -> anyhow::Result<()> {
        // The leader refuses the removal if it has just admitted the node, and later joins otherwise.
        if let Some(node) = observation.unjoined_node() {
            client.remove_node(&node.id).await?;
        }
        self.host.leave().await
    }

    async fn allow_engines(&self) -> anyhow::Result<()> {
        self.host.allow_engines().await?;
        poll(self.timeout, async || {
            let (_, observation) = self.observe_once().await?;
            let actions = observation.plan(self.direction).actions;
            ensure!(
                observation.cluster.local_swarmd_is_manager()
                    && !actions.contains(&Action::AllowEngines),
                "swarmd has not restarted"
            );
            Ok(())
        })
        .await
    }

    /// Updates the services that have a stale task, each by its own update settings, and waits until
    /// those tasks have been replaced.
    async fn restart_services(&self, before: &Observation) -> anyhow::Result<()> {
        let stale = before.stale_tasks(self.direction);
        for service in &before.socket_users.services {
            let own = stale.iter().filter(|task| task.service_id == service.id);
            let ids: Vec<_> = own.map(|task| task.id.as_str()).collect();
            if ids.is_empty() {
                continue;
            }
            print_line(sanitize(service_name(service)))?;

            // The update may replace the stale task last, so allow one timeout for each task.
            let tasks = before.socket_users.tasks.iter();
            let running = tasks.filter(|task| task.service_id == service.id && !has_stopped(task));
            let count = u32::try_from(running.count()).unwrap_or(u32::MAX);
            let needs_pin =
                self.direction == Direction::ToEngines && before.could_leave_data(&service.id);
            let pin = needs_pin.then_some(before.host.engine_id.as_str());
            self.replace_tasks(service, &ids, pin, self.timeout.saturating_mul(count))
                .await?;
        }
        Ok(())
    }

    /// Forces an update of the service, at most once, and waits until the tasks `task_ids` have
    /// stopped.
    async fn replace_tasks(
        &self,
        service: &Service,
        task_ids: &[&str],
        pin: Option<&str>,
        timeout: Duration,
    ) -> anyhow::Result<()> {
        let name = service_name(service);
        let mut is_forced = false;

        wait_for(timeout, async || {
            let (client, _) = self.migration.read_state().await?;
            let users = client.socket_users().await?;
            let Some(current) = users.services.iter().find(|each| each.id == service.id) else {
                return Ok(Attempt::Done(()));
            };
            let mut tasks = users.tasks.iter().filter(|task| !has_stopped(task));
            let Some(stale) = tasks.find(|task| task_ids.contains(&task.id.as_str())) else {
                return Ok(Attempt::Done(()));
            };

            // An interrupted command may have begun the update already.
            let is_updating = stale.spec().force_update != current.spec().task().force_update
                && !matches!(Phase::of(current), Phase::Paused | Phase::Failed);
            if !is_updating {
                if is_forced {
                    return Ok(Attempt::Fail(anyhow!(
                        "cannot restart service {name}: its update has failed; correct what \
                         `docker service ps --no-trunc {name}` shows, and repeat the command"
                    )));
                }
                client.force_update(current, pin).await?;
                is_forced = true;
            }
            Ok(Attempt::Wait(format!(
                "service {name} still has a task with the former socket"
            )))
        })
        .await
    }

    /// Removes the pins of restarted services once their new tasks have started. An Engine leader
    /// replaces no task for a change of constraints that its node meets.
    async fn unpin_services(&self) -> anyhow::Result<()> {
        poll(self.timeout, async || {
            let (client, observation) = self.observe_once().await?;
            for service in observation.pinned_services() {
                let tasks = observation.socket_users.tasks.iter();
                let mut own =
                    tasks.filter(|task| task.service_id == service.id && is_runnable(task));
                ensure!(
                    own.all(|task| task.status().state() >= TaskState::Running),
                    "the new task of service {} has not started",
                    service_name(service)
                );
                client.unpin(service).await?;
            }
            Ok(())
        })
        .await
    }

    async fn leave(&self) -> anyhow::Result<()> {
        poll(self.timeout, async || {
            let (client, observation) = self.observe_once().await?;
            // An Engine that is a worker would leave as well.
            ensure!(
                observation.host.is_engine_manager && !observation.has_local_member(),
                "the Engine has not replaced swarmd as the manager on this host"
            );
            self.erase_swarmd(&client, &observation).await
        })
        .await
    }

    async fn remove_node(&self, id: &str) -> anyhow::Result<()> {
        poll(self.timeout, async || {
            let (client, cluster) = self.migration.read_state().await?;
            match cluster.node(id) {
                Some(_) => client.remove_node(id).await,
                None => Ok(()),
            }
        })
        .await
    }

    /// Says what remains to be done by hand or on other hosts. If nothing does, runs doctor.
    async fn conclude(&self, client: &Client, observation: &Observation) -> anyhow::Result<()> {
        warn_of_stale_containers(self.direction, observation);

        let awaited = observation.plan(self.direction).awaited_hosts.join(", ");
        let goal = self.direction.goal();
        match self.direction {
            Direction::ToSwarmd if awaited.is_empty() => {
                print_line("==> run doctor")?;
                doctor::report(client.channel(), Format::Table, Severity::Note).await?;
                print_line(format!("Done: {goal}."))
            }
            Direction::ToSwarmd => print_line(format!(
                "This host is ready. Now run `swarmctl migrate` on {awaited}."
            )),
            Direction::ToEngines if awaited.is_empty() => {
                let hosts: Vec<_> = observation.paired_hosts().map(node_display_name).collect();
                let stale = sanitize(&observation.host.stale_containers.join(", "));
                let exception = if stale.is_empty() {
                    String::new()
                } else {
                    format!(", except for the dead Docker socket in {stale}")
                };
                if hosts.is_empty() {
                    return print_line(format!("Done{exception}: {goal}."));
                }
                print_line(format!(
                    "This host is done{exception}. Now run `swarmctl migrate --revert` on {}.",
                    hosts.join(", ")
                ))
            }
            Direction::ToEngines => print_line(format!(
                "This host is ready. Now run `swarmctl migrate --revert` on {awaited}, and then \
                 here again."
            )),
        }
    }
}

/// The target of a run whose plan the operator has accepted.
struct PreparedSwitch<'a> {
    switch: &'a Switch<'a>,
    /// The port on which this host's `swarmd` joins.
    port: u16,
}

impl Target for PreparedSwitch<'_> {
    type View = (Client, Observation);

    async fn observe(&self) -> anyhow::Result<(Self::View, Remaining)> {
        let (client, observation) = self.switch.observe().await?;
        let remaining = observation.remaining(self.switch.direction);
        Ok(((client, observation), remaining))
    }

    async fn back_up(&self, (client, observation): &Self::View) -> anyhow::Result<()> {
        print_line(format!("==> {BACKUP}"))?;
        let args = self.switch.args;
        let default = (!observation.cluster.has_backup_dir()).then(|| PACKAGED_BACKUP_DIR.into());
        let dir = args.backup_dir.clone().or(default);
        backup::create(client.admin(), Format::Table, dir, &args.passphrase).await
    }

    async fn perform(
        &self,
        (client, observation): &Self::View,
        action: &Action,
    ) -> anyhow::Result<()> {
        print_line(format!("==> {action}"))?;
        let switch = self.switch;
        match action {
            Action::Join => switch.join(client, observation, self.port).await,
            Action::AllowEngines => switch.allow_engines().await,
            Action::Cluster(step) => {
                switch
                    .migration
                    .complete_step(step, switch.risks, switch.timeout)
                    .await
            }
            Action::RestartServices => switch.restart_services(observation).await,
            Action::UnpinServices => switch.unpin_services().await,
            Action::Leave => switch.leave().await,
            Action::Unpair => switch.host.unpair().await,
            Action::RemoveNode { id, .. } => switch.remove_node(id).await,
        }
    }
}

/// Prints a command for each container with a former Docker socket that no run will replace.
fn warn_of_stale_containers(direction: Direction, observation: &Observation) {
    for name in &observation.host.stale_containers {
        let command = stale_mount_command(name);
        let mut tasks = observation.socket_users.tasks.iter();
        match tasks.find(|task| is_container_of(name, task)) {
            None => {
                note!("Warning: a container mounts the former Docker socket; run `{command}`");
            }
            Some(task) if direction == Direction::ToEngines && !observation.can_restart(task) => {
                note!(
                    "Warning: a task mounts the former Docker socket, and Docker could restart it \
                     on a node without its data; once that is ruled out, run `{command}`"
                );
            }
            Some(_) => {}
        }
    }
}

fn describe_alias(ip: IpAddr) -> String {
    format!("add {ip} to the loopback interface meanwhile, as this host cannot reach that address")
}

async fn addresses(observation: &Observation, port: u16) -> anyhow::Result<Addresses> {
    let engine = observation.engine().and_then(raft_addr);
    let engine = engine.context("cannot join: the Engine on this host is not in the raft group")?;
    Addresses::beside_engine(engine.ip(), port).await
}
