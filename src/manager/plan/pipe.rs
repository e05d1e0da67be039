//! The messages between a manager and the child process of a plan.
//!
//! A *frame* is a big-endian 32-bit length, followed by that many bytes. On its standard input the
//! child gets a frame with the [`Setup`], one with the data keys and, in a deploy, an empty one when
//! the Docker CLI has exited. It writes frames with a [`Reply`] to its standard output.
//!
//! Both processes run the same program, so the format may change with any version.

use std::io::{self, Read, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use zeroize::Zeroizing;

use super::files::PlanFiles;
use crate::raft::MemberView;

/// Room for the report on some hundred thousand services.
pub(super) const FRAME_BYTES_MAX: usize = 64 << 20;

/// The action of a plan, and the facts about the cluster that are not in the store.
#[derive(Serialize, Deserialize)]
pub(crate) struct Setup {
    /// An encoded `PlanAction`.
    #[serde(with = "serde_bytes")]
    pub action: Vec<u8>,
    pub files: PlanFiles,
    pub cluster_id: String,
    pub node_id: String,
    pub members: Vec<Member>,
    /// The subnets of the managers' hosts, in CIDR notation.
    pub host_subnets: Vec<String>,
    pub control_group: Option<u32>,
    pub engine_socket: Option<PathBuf>,
    pub engine_unit: Option<String>,
}

/// The fields of a [`MemberView`] on which the services base decisions.
#[derive(Serialize, Deserialize)]
pub(crate) struct Member {
    raft_id: u64,
    node_id: String,
    addr: String,
    leader: bool,
    learner: bool,
    reachable: bool,
    faulty: bool,
    engine: bool,
}

impl From<MemberView> for Member {
    fn from(view: MemberView) -> Member {
        Member {
            raft_id: view.raft_id,
            node_id: view.node_id,
            addr: view.addr,
            leader: view.leader,
            learner: view.learner,
            reachable: view.reachable,
            faulty: view.faulty,
            engine: view.engine,
        }
    }
}

impl Member {
    pub(crate) fn view(&self) -> MemberView {
        MemberView {
            raft_id: self.raft_id,
            node_id: self.node_id.clone(),
            addr: self.addr.clone(),
            leader: self.leader,
            learner: self.learner,
            reachable: self.reachable,
            faulty: self.faulty,
            engine: self.engine,
            ..Default::default()
        }
    }
}

/// A message from the child.
#[derive(Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The copy serves the Docker API at this path.
    Listening(String),
    /// An encoded `PlanResult`.
    Finished(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A gRPC status.
    Failed { code: i32, message: String },
}

impl Reply {
    /// Writes the reply as one frame.
    pub(crate) fn write_to(&self, mut output: impl Write) -> io::Result<()> {
        let frame = rmp_serde::to_vec(self).map_err(io::Error::other)?;
        output.write_all(&length_prefix(&frame)?)?;
        output.write_all(&frame)?;
        output.flush()
    }
}

/// Writes a frame. It has no buffer, which could keep a copy of a key.
pub(super) async fn write_frame(
    output: &mut (impl AsyncWrite + Unpin),
    frame: &[u8],
) -> io::Result<()> {
    output.write_all(&length_prefix(frame)?).await?;
    output.write_all(frame).await
}

/// Reads a frame. Fails at the end of the input.
pub(crate) fn read_frame(mut input: impl Read) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut prefix = [0; 4];
    input.read_exact(&mut prefix)?;
    let length = u32::from_be_bytes(prefix) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::other("the message is too large"));
    }

    let mut frame = Zeroizing::new(vec![0; length]);
    input.read_exact(&mut frame)?;
    Ok(frame)
}

fn length_prefix(frame: &[u8]) -> io::Result<[u8; 4]> {
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    Ok(length.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_whole_frame_of_limited_size_is_read() {
        let mut written = Vec::new();
        write_frame(&mut written, b"keys").await.unwrap();
        assert_eq!(read_frame(&written[..]).unwrap().as_slice(), b"keys");
        assert!(read_frame(&written[..written.len() - 1]).is_err());

        let oversized = (FRAME_BYTES_MAX as u32 + 1).to_be_bytes();
        let error = read_frame(&oversized[..]).unwrap_err();
        assert_eq!(error.to_string(), "the message is too large");
    }
}
