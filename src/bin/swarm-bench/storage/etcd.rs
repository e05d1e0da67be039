//! A temporary etcd cluster with the default settings, and a client for the few calls that the
//! benchmark makes. `etcd`, `etcdctl` and `etcdutl` must be on `PATH`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use http::uri::PathAndQuery;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::{POLL_DELAY, TIMEOUT};
use crate::cluster::unused_loopback_addr;
use crate::requests::http_request;
use crate::timing::retry;
use swarm_manager::cli::connect::control_socket;

/// The Unix socket on which a member serves clients, as `swarmd` does on its control socket. etcd
/// requires the form of a host and a port, and creates that file in its working directory.
const SOCKET_NAME: &str = "client:0";

/// A running cluster. Dropping it kills its processes and removes its directory.
pub struct EtcdCluster {
    members: Vec<Member>,
    dir: TempDir,
}

impl EtcdCluster {
    /// Starts a new cluster in `dir`.
    pub fn start(dir: TempDir, member_count: u8) -> Result<EtcdCluster> {
        let mut cluster = EtcdCluster::prepare(dir, member_count)?;
        cluster.spawn()?;
        Ok(cluster)
    }

    /// Chooses the directories and addresses of the members, but does not start them.
    pub fn prepare(dir: TempDir, member_count: u8) -> Result<EtcdCluster> {
        let members = (0..member_count).map(|number| Member::new(dir.path(), number.into()));
        Ok(EtcdCluster {
            members: members.collect::<Result<_>>()?,
            dir,
        })
    }

    /// Starts the members of a prepared cluster.
    pub fn spawn(&mut self) -> Result<()> {
        let peers = self.peers();
        for member in &mut self.members {
            member.spawn(&peers, "new")?;
        }
        Ok(())
    }

    pub fn pids(&self) -> Vec<u32> {
        let processes = self.members.iter().flat_map(|member| &member.process);
        processes.map(Child::id).collect()
    }

    /// Waits for a leader and connects to it.
    pub async fn leader(&self) -> Result<EtcdClient> {
        retry(TIMEOUT, async || {
            for member in &self.members {
                let client = EtcdClient(control_socket(&member.socket()).await?);
                let status = client.status().await?;
                if Some(status.leader) == status.header.map(|header| header.member_id) {
                    return Ok(client);
                }
            }
            bail!("etcd has no leader")
        })
        .await
    }

    /// Returns the command that saves a snapshot of the first member in `file`.
    pub fn backup_command(&self, file: &Path) -> Command {
        let socket = self.members[0].socket();
        let mut command = Command::new("etcdctl");
        command
            .arg(format!("--endpoints=unix://{}", socket.display()))
            .args(["snapshot", "save"])
            .arg(file);
        command
    }

    /// Returns the command that restores `file` for the first member of a prepared cluster.
    pub fn restore_command(&self, file: &Path) -> Command {
        let mut command = Command::new("etcdutl");
        command
            .args(["snapshot", "restore"])
            .arg(file)
            .args(self.members[0].flags(&self.peers()));
        command
    }

    /// Waits until the cluster has decided on its version, which can take some seconds after a
    /// restore. A member that joins earlier exits as "incompatible with current running cluster".
    pub async fn wait_for_version(&self) -> Result<()> {
        let address = self.members[0].peer_url.trim_start_matches("http://");
        retry(TIMEOUT, async || {
            let stream = TcpStream::connect(address).await?;
            let response = http_request(stream, "GET", "/version", "").await?;
            ensure!(!response.contains("not_decided"), "etcd has no version");
            Ok(())
        })
        .await
    }

    /// Adds a member as a learner, and promotes it once it has caught up, as `swarmd` does.
    pub async fn join(&mut self) -> Result<()> {
        let leader = self.leader().await?;
        let mut joiner = Member::new(self.dir.path(), self.members.len())?;
        let id = leader.add_learner(&joiner.peer_url).await?;
        joiner.spawn(&format!("{},{}", self.peers(), joiner.peer()), "existing")?;
        self.members.push(joiner);

        retry(TIMEOUT, async || {
            tokio::time::sleep(POLL_DELAY).await;
            leader.promote(id).await
        })
        .await
    }

    fn peers(&self) -> String {
        let peers: Vec<_> = self.members.iter().map(Member::peer).collect();
        peers.join(",")
    }
}

/// One etcd process. It is killed when dropped.
struct Member {
    name: String,
    dir: PathBuf,
    peer_url: String,
    process: Option<Child>,
}

impl Member {
    fn new(cluster_dir: &Path, number: usize) -> Result<Member> {
        let name = number.to_string();
        let dir = std::path::absolute(cluster_dir.join(&name))?;
        fs::create_dir(&dir)?;
        Ok(Member {
            name,
            dir,
            peer_url: format!("http://{}", unused_loopback_addr()?),
            process: None,
        })
    }

    fn socket(&self) -> PathBuf {
        self.dir.join(SOCKET_NAME)
    }

    /// Returns this member's entry in `--initial-cluster`.
    fn peer(&self) -> String {
        format!("{}={}", self.name, self.peer_url)
    }

    /// Returns the flags that a restore and a start have in common.
    fn flags(&self, peers: &str) -> [String; 4] {
        [
            format!("--name={}", self.name),
            format!("--data-dir={}", self.dir.join("data").display()),
            format!("--initial-advertise-peer-urls={}", self.peer_url),
            format!("--initial-cluster={peers}"),
        ]
    }

    fn spawn(&mut self, peers: &str, cluster_state: &str) -> Result<()> {
        let process = Command::new("etcd")
            .current_dir(&self.dir)
            .args(self.flags(peers))
            .arg(format!("--initial-cluster-state={cluster_state}"))
            .arg(format!("--listen-peer-urls={}", self.peer_url))
            .arg(format!("--listen-client-urls=unix://{SOCKET_NAME}"))
            .arg(format!("--advertise-client-urls=unix://{SOCKET_NAME}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(self.dir.join("log"))?)
            .spawn()
            .context("cannot start etcd")?;
        self.process = Some(process);
        Ok(())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // An error means that the process has already exited.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// A connection to one member.
pub struct EtcdClient(Channel);

impl EtcdClient {
    pub async fn put(&self, key: String, value: Vec<u8>) -> Result<()> {
        let request = PutRequest { key, value };
        self.call("/etcdserverpb.KV/Put", request).await
    }

    pub async fn term(&self) -> Result<u64> {
        Ok(self.status().await?.raft_term)
    }

    async fn status(&self) -> Result<StatusResponse> {
        self.call("/etcdserverpb.Maintenance/Status", ()).await
    }

    /// Adds a learner and returns its ID.
    async fn add_learner(&self, peer_url: &str) -> Result<u64> {
        let request = MemberAddRequest {
            peer_urls: vec![peer_url.to_owned()],
            is_learner: true,
        };
        let response: MemberAddResponse = self
            .call("/etcdserverpb.Cluster/MemberAdd", request)
            .await?;
        Ok(response.member.context("etcd returned no member")?.id)
    }

    /// Makes a learner a voter. Fails until it has caught up.
    async fn promote(&self, id: u64) -> Result<()> {
        self.call("/etcdserverpb.Cluster/MemberPromote", MemberId { id })
            .await
    }

    async fn call<Request, Response>(
        &self,
        method: &'static str,
        request: Request,
    ) -> Result<Response>
    where
        Request: prost::Message + 'static,
        Response: prost::Message + Default + 'static,
    {
        let mut grpc = tonic::client::Grpc::new(self.0.clone());
        grpc.ready().await?;
        let request = tonic::Request::new(request);
        let path = PathAndQuery::from_static(method);
        let codec = ProstCodec::<Request, Response>::default();
        Ok(grpc.unary(request, path, codec).await?.into_inner())
    }
}

// The messages have only the fields that the benchmark uses.

#[derive(prost::Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
    #[prost(uint64, tag = "6")]
    raft_term: u64,
}

#[derive(prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

#[derive(prost::Message)]
struct MemberAddRequest {
    #[prost(string, repeated, tag = "1")]
    peer_urls: Vec<String>,
    #[prost(bool, tag = "2")]
    is_learner: bool,
}

#[derive(prost::Message)]
struct MemberAddResponse {
    #[prost(message, optional, tag = "2")]
    member: Option<MemberId>,
}

/// A member, or the request to promote one. Both have the ID as their first field.
#[derive(prost::Message)]
struct MemberId {
    #[prost(uint64, tag = "1")]
    id: u64,
}
