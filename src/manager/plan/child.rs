//! The manager's handle on the child process of a plan. `plan::process` is the other side.

use std::io;
use std::process::Stdio;

use futures::StreamExt as _;
use tokio::process::{ChildStdin, ChildStdout};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use super::pipe::{self, FRAME_BYTES_MAX, Reply, Setup};
use crate::spawn;
use crate::storage::crypto::seal::DekRing;

/// A running `swarmd run-plan`. It is killed on drop.
pub(super) struct Child {
    process: tokio::process::Child,
    input: ChildStdin,
    output: FramedRead<ChildStdout, LengthDelimitedCodec>,
}

impl Child {
    /// Starts the process. Blocks until its program is loaded.
    pub(super) fn spawn() -> io::Result<Child> {
        let mut command = spawn::own_program("run-plan");
        // Lookups in a registry need the settings of proxies and certificates.
        command.envs(spawn::environment());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());

        let mut command = tokio::process::Command::from(command);
        let mut process = command.kill_on_drop(true).spawn()?;

        let input = process.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let output = process.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let output = LengthDelimitedCodec::builder()
            .max_frame_length(FRAME_BYTES_MAX)
            .new_read(output);
        Ok(Child {
            process,
            input,
            output,
        })
    }

    pub(super) async fn send_setup(&mut self, setup: &Setup, keys: &DekRing) -> io::Result<()> {
        let setup = rmp_serde::to_vec(setup).map_err(io::Error::other)?;
        self.send(&setup).await?;
        self.send(&keys.to_bytes()).await
    }

    pub(super) async fn send_command_exited(&mut self) -> io::Result<()> {
        self.send(&[]).await
    }

    async fn send(&mut self, frame: &[u8]) -> io::Result<()> {
        match pipe::write_frame(&mut self.input, frame).await {
            // The process has ended, and `next_reply` tells how.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            result => result,
        }
    }

    /// Waits for a reply. Fails with the exit status if the process ends instead. Cancel-safe.
    pub(super) async fn next_reply(&mut self) -> io::Result<Reply> {
        let Some(frame) = self.output.next().await else {
            let status = self.process.wait().await?;
            return Err(io::Error::other(format!(
                "its process ended ({status}); see the manager's log, and check that the host has \
                 free memory"
            )));
        };
        rmp_serde::from_slice(&frame?).map_err(io::Error::other)
    }

    /// Kills the process, and waits until it can create no more files.
    pub(super) async fn kill(mut self) {
        // An error means that it has ended already.
        let _ = self.process.kill().await;
    }
}
