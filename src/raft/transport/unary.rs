//! SwarmKit's unary `ProcessRaftMessage` RPC and its size limit.

use tonic::Status;
use tonic::transport::Channel;

use crate::api::raftpb;
use crate::api::types::ProcessRaftMessageRequest;
use crate::api::types::raft_client::RaftClient;

/// The maximum size of a raft message or snapshot chunk, as in SwarmKit.
pub(crate) const MESSAGE_BYTES_MAX: usize = 4_194_304;

/// Sends one message in a unary call.
pub(super) async fn deliver(channel: Channel, message: raftpb::Message) -> Result<(), Status> {
    let mut client = RaftClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let request = ProcessRaftMessageRequest {
        message: Some(message),
    };
    client.process_raft_message(request).await.map(drop)
}
