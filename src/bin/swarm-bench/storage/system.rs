//! The operations that the benchmark measures, for both `swarmd` and etcd.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::etcd::{EtcdClient, EtcdCluster};
use super::meter::Meter;
use super::{POLL_DELAY, TIMEOUT};
use crate::cluster::{Cluster, ClusterArgs, Manager};
use crate::requests::{Control, create_config};
use crate::testbed::Testbed;
use crate::timing::retry;
use swarm_manager::api::ids::new_id;

/// A program under test.
pub struct System {
    pub name: &'static str,
    pub program: Program,
}

pub enum Program {
    Swarmd(ClusterArgs),
    Etcd,
}

impl System {
    /// Starts an empty cluster in a new directory below `parent`.
    pub async fn start(&self, parent: &Path, members: u8) -> Result<Servers> {
        let dir = tempfile::tempdir_in(parent)?;
        match &self.program {
            Program::Swarmd(args) => {
                let cluster = Cluster::start_in(dir, args, members).await?;
                Servers::swarmd(cluster, args).await
            }
            Program::Etcd => Ok(Servers::Etcd(EtcdCluster::start(dir, members)?)),
        }
    }

    /// Restores `backup` to a new directory below `parent`, and starts one member on it.
    pub async fn restore(
        &self,
        meter: &mut Meter,
        backup: &Path,
        parent: &Path,
    ) -> Result<Servers> {
        let dir = tempfile::tempdir_in(parent)?;
        match &self.program {
            Program::Swarmd(args) => {
                let mut command = Command::new(args.program("swarm-db")?);
                let state_dir = Cluster::state_dir(&dir, 0);
                command.arg("restore").arg(backup).arg(state_dir);
                meter.run(command).await?;

                let mut recovering = args.clone();
                recovering.flags.push("--force-new-cluster".to_owned());
                let cluster = Cluster::start_in(dir, &recovering, 1).await?;
                Servers::swarmd(cluster, args).await
            }
            Program::Etcd => {
                let mut cluster = EtcdCluster::prepare(dir, 1)?;
                meter.run(cluster.restore_command(backup)).await?;
                cluster.spawn()?;
                Ok(Servers::Etcd(cluster))
            }
        }
    }
}

/// The running cluster of a [`System`]. Dropping it kills its processes and removes its state.
pub enum Servers {
    Swarmd {
        testbed: Box<Testbed>,
        args: ClusterArgs,
    },
    Etcd(EtcdCluster),
}

impl Servers {
    async fn swarmd(cluster: Cluster, args: &ClusterArgs) -> Result<Servers> {
        Ok(Servers::Swarmd {
            testbed: Box::new(Testbed::on_cluster(cluster, TIMEOUT).await?),
            args: args.clone(),
        })
    }

    pub fn pids(&self) -> Result<Vec<u32>> {
        match self {
            Servers::Swarmd { testbed, .. } => {
                testbed.cluster.managers.iter().map(Manager::pid).collect()
            }
            Servers::Etcd(cluster) => Ok(cluster.pids()),
        }
    }

    /// Returns a connection to the leader, once it has acknowledged a write.
    pub async fn client(&self) -> Result<Client> {
        let client = match self {
            Servers::Swarmd { testbed, .. } => Client::Swarmd(testbed.control.clone()),
            Servers::Etcd(cluster) => Client::Etcd(cluster.leader().await?),
        };
        retry(TIMEOUT, async || client.write(vec![0]).await).await?;
        Ok(client)
    }

    pub async fn term(&self) -> Result<u64> {
        match self {
            Servers::Swarmd { testbed, .. } => Ok(testbed.leader().status().await?.term),
            Servers::Etcd(cluster) => cluster.leader().await?.term().await,
        }
    }

    /// Makes a backup in the empty directory `dir`, and returns its path.
    pub async fn back_up(&self, meter: &mut Meter, dir: &Path) -> Result<PathBuf> {
        let command = match self {
            Servers::Swarmd { testbed, args } => {
                let mut command = Command::new(args.program("swarmctl")?);
                command
                    .env("SWARM_SOCKET", &testbed.leader().control_socket)
                    .args(["backup", "create", "--dir"])
                    .arg(dir);
                command
            }
            Servers::Etcd(cluster) => cluster.backup_command(&dir.join("backup-etcd")),
        };
        meter.run(command).await?;

        let backup = fs::read_dir(dir)?
            .flatten()
            .find(|entry| entry.file_name().to_string_lossy().starts_with("backup-"));
        Ok(backup.context("the command made no backup")?.path())
    }

    /// Adds a second member, and waits until it votes.
    pub async fn join(&mut self) -> Result<()> {
        match self {
            Servers::Swarmd { testbed, args } => {
                let joiner = testbed.cluster.start_joiner(args, 1).await?;
                testbed.cluster.managers.push(joiner);
                let is_voter = async || {
                    tokio::time::sleep(POLL_DELAY).await;
                    let members = testbed.leader().status().await?.members;
                    let voters = members.iter().filter(|member| !member.learner);
                    ensure!(voters.count() == 2, "the new manager does not vote");
                    Ok(())
                };
                testbed.wait(is_voter).await
            }
            Servers::Etcd(cluster) => cluster.join().await,
        }
    }
}

/// One connection to a leader.
pub enum Client {
    Swarmd(Control),
    Etcd(EtcdClient),
}

impl Client {
    /// Stores `value` under a new, random name.
    pub async fn write(&self, value: Vec<u8>) -> Result<()> {
        match self {
            Client::Swarmd(control) => Ok(create_config(&mut control.clone(), value).await?),
            Client::Etcd(client) => client.put(format!("bench-{}", new_id()), value).await,
        }
    }
}
