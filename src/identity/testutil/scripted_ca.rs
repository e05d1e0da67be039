//! A fake of a manager's CA services, which can give answers that a correct manager never does.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Code, Request, Response, Status};

use super::TestCluster;
use crate::api::roles::Role;
use crate::api::types::ca_server::{Ca, CaServer};
use crate::api::types::issuance_status::State;
use crate::api::types::node_ca_server::{NodeCa, NodeCaServer};
use crate::api::types::{
    Certificate, GetRootCaCertificateRequest, GetRootCaCertificateResponse, GetUnlockKeyRequest,
    GetUnlockKeyResponse, IssuanceStatus, IssueNodeCertificateRequest,
    IssueNodeCertificateResponse, NodeCertificateStatusRequest, NodeCertificateStatusResponse,
    Version,
};
use crate::identity::RootCa;
use crate::identity::auth::epoch::METADATA_EPOCH;
use crate::identity::pki::issue::NodeNames;
use crate::identity::tls::connect::Address;

/// The unlock key of a [`Script::new`].
pub(crate) const UNLOCK_KEY: &[u8] = b"unlock";

/// The answers of a [`ScriptedCa`].
pub(crate) struct Script {
    /// The CA that signs, and whose roots are served.
    pub root: RootCa,
    pub role: Role,
    pub state: State,
    /// A certificate to return instead of signing the request.
    pub certificate: Option<Vec<u8>>,
    pub unlock_key: Result<&'static [u8], Code>,
}

impl Script {
    /// Returns the answers of a correct manager of an autolocked cluster.
    pub(crate) fn new(cluster: &TestCluster, role: Role) -> Script {
        Script {
            root: cluster.root.clone(),
            role,
            state: State::Issued,
            certificate: None,
            unlock_key: Ok(UNLOCK_KEY),
        }
    }
}

/// A CA on a Unix socket, for tests with paused time. It stops on drop.
pub(crate) struct ScriptedCa {
    pub address: Address,
    service: Arc<Service>,
    _tasks: JoinSet<()>,
    _dir: TempDir,
}

impl ScriptedCa {
    pub(crate) fn start(script: Script) -> ScriptedCa {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ca.sock");
        let incoming = UnixListenerStream::new(UnixListener::bind(&path).unwrap());
        let service = Arc::new(Service {
            script,
            csr: Mutex::default(),
            calls: Mutex::default(),
        });
        let server = tonic::transport::Server::builder()
            .add_service(CaServer::from_arc(service.clone()))
            .add_service(NodeCaServer::from_arc(service.clone()));

        let mut tasks = JoinSet::new();
        tasks.spawn(async move { server.serve_with_incoming(incoming).await.unwrap() });
        // Paused time jumps to the next timer whenever all tasks wait for a socket. Without a
        // nearer timer, that would be the timeout of the call.
        tasks.spawn(async {
            loop {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });

        ScriptedCa {
            address: Address::Unix(path),
            service,
            _tasks: tasks,
            _dir: dir,
        }
    }

    /// Returns the calls so far, each with the epoch that it named, as in `issue in epoch 7`.
    pub(crate) fn calls(&self) -> Vec<String> {
        self.service.calls.lock().clone()
    }
}

struct Service {
    script: Script,
    /// The latest signing request.
    csr: Mutex<Vec<u8>>,
    calls: Mutex<Vec<String>>,
}

impl Service {
    fn record<T>(&self, call: &str, request: &Request<T>) {
        self.calls
            .lock()
            .push(match request.metadata().get(METADATA_EPOCH) {
                Some(epoch) => format!("{call} in epoch {}", epoch.to_str().unwrap()),
                None => call.to_owned(),
            });
    }
}

#[tonic::async_trait]
impl Ca for Service {
    async fn get_root_ca_certificate(
        &self,
        request: Request<GetRootCaCertificateRequest>,
    ) -> Result<Response<GetRootCaCertificateResponse>, Status> {
        self.record("root", &request);
        let certificate = self.script.root.roots_pem().to_vec();
        Ok(Response::new(GetRootCaCertificateResponse { certificate }))
    }

    async fn get_unlock_key(
        &self,
        request: Request<GetUnlockKeyRequest>,
    ) -> Result<Response<GetUnlockKeyResponse>, Status> {
        self.record("unlock key", &request);
        let key = self
            .script
            .unlock_key
            .map_err(|code| Status::new(code, ""))?;
        Ok(Response::new(GetUnlockKeyResponse {
            unlock_key: key.to_vec(),
            version: Some(Version { index: 1 }),
        }))
    }
}

#[tonic::async_trait]
impl NodeCa for Service {
    async fn issue_node_certificate(
        &self,
        request: Request<IssueNodeCertificateRequest>,
    ) -> Result<Response<IssueNodeCertificateResponse>, Status> {
        self.record("issue", &request);
        *self.csr.lock() = request.into_inner().csr;
        Ok(Response::new(IssueNodeCertificateResponse {
            node_id: "node".into(),
            ..Default::default()
        }))
    }

    async fn node_certificate_status(
        &self,
        request: Request<NodeCertificateStatusRequest>,
    ) -> Result<Response<NodeCertificateStatusResponse>, Status> {
        self.record("status", &request);
        let script = &self.script;
        let csr = self.csr.lock().clone();
        let names = NodeNames {
            node_id: "node",
            role: script.role,
            organization: "cluster",
        };
        let sign = || script.root.issue(&csr, names, SystemTime::now()).unwrap();
        let certificate = script.certificate.clone().unwrap_or_else(sign);
        Ok(Response::new(status_response(
            script.state,
            &csr,
            &certificate,
        )))
    }
}

/// Returns a CA's report on the signing request `csr`.
pub(crate) fn status_response(
    state: State,
    csr: &[u8],
    certificate: &[u8],
) -> NodeCertificateStatusResponse {
    NodeCertificateStatusResponse {
        status: Some(IssuanceStatus {
            state: state as i32,
            err: String::new(),
        }),
        certificate: Some(Certificate {
            csr: csr.to_vec(),
            certificate: certificate.to_vec(),
            ..Default::default()
        }),
    }
}
