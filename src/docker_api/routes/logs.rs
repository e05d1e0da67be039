//! Handlers for service and task logs.

use std::collections::BTreeMap;

use axum::response::Response;
use futures::{StreamExt, stream};

use super::response::streamed;
use crate::api::time;
use crate::api::types::*;
use crate::docker_api::client::Client;
use crate::docker_api::error::{Error, Result};
use crate::docker_api::models::container_of;
use crate::docker_api::request::Call;
use crate::services::rpc::logbroker::LogReader;

/// Maximum memory of the lines that a stream of a limited role holds back for merging.
const LIMITED_HELD_BYTES_MAX: usize = 1 << 20;

/// The first byte of a frame in Docker's multiplexed stream.
#[derive(Clone, Copy)]
enum FrameKind {
    Stdout = 1,
    Stderr = 2,
    Error = 3,
}

pub(crate) async fn of_service(client: Client, call: &Call, reference: &str) -> Result<Response> {
    let service = client.owned(client.service(reference).await?)?;
    let selector = LogSelector {
        service_ids: vec![service.id.clone()],
        ..Default::default()
    };
    subscribe(client, call, selector, service.spec().task())
}

pub(crate) async fn of_task(client: Client, call: &Call, reference: &str) -> Result<Response> {
    let task = client.task(reference).await?;
    client.check_owner("service", task.service_annotations())?;
    let selector = LogSelector {
        task_ids: vec![task.id.clone()],
        ..Default::default()
    };
    subscribe(client, call, selector, task.spec())
}

fn subscribe(
    client: Client,
    call: &Call,
    selector: LogSelector,
    task: &TaskSpec,
) -> Result<Response> {
    let container = container_of(Some(task))
        .ok_or_else(|| Error::internal("logs only supported on container tasks"))?;

    // A terminal has only one output stream, so its lines are not framed.
    let format = Format {
        multiplexed: !container.tty,
        timestamps: call.flag("timestamps"),
        details: call.flag("details"),
    };
    let content_type = if format.multiplexed && call.version.at_least(42) {
        "application/vnd.docker.multiplexed-stream"
    } else {
        "application/vnd.docker.raw-stream"
    };

    let channel = client.channel();
    let options = options(call)?;
    let reader = match client.scope() {
        Some(_) => LogReader::holding(LIMITED_HELD_BYTES_MAX, channel, selector, options),
        None => LogReader::new(channel, selector, options),
    };
    let batches = stream::try_unfold(reader, |mut reader| async {
        reader.next().await.map(|batch| Some((batch?, reader)))
    });

    // The status line is sent before any logs, so an error must go into the stream.
    let chunks = batches.map(move |batch| {
        let mut out = Vec::new();
        match batch {
            Ok(batch) => batch
                .iter()
                .for_each(|message| format.write(&mut out, message)),
            Err(status) => {
                let text = format!("Error grabbing logs: {}\n", Error::from(status));
                format.write_frame(&mut out, FrameKind::Error, &text, &[]);
            }
        }
        out
    });
    Ok(streamed(content_type, chunks.boxed()))
}

fn options(call: &Call) -> Result<LogSubscriptionOptions> {
    let streams = [("stdout", LogStream::Stdout), ("stderr", LogStream::Stderr)];
    let requested = streams.into_iter().filter(|(name, _)| call.flag(name));
    let streams: Vec<i32> = requested.map(|(_, stream)| stream.into()).collect();
    if streams.is_empty() {
        return Err(Error::invalid(
            "must specify at least one of 'stdout' or 'stderr'",
        ));
    }

    // SwarmKit encodes "the last n lines" as -n - 1, and "all lines" as 0.
    let tail = match call.param("tail") {
        "" | "all" => 0,
        text => match text.parse::<i64>() {
            Ok(lines @ 0..) => -lines - 1,
            Ok(_) => return Err(Error::internal("negative tail values not supported")),
            Err(_) => {
                return Err(Error::internal(
                    r#"tail value must be a positive integer or "all""#,
                ));
            }
        },
    };

    Ok(LogSubscriptionOptions {
        streams,
        follow: call.flag("follow"),
        tail,
        since: call.time("since")?,
    })
}

/// The output options of a logs request.
#[derive(Clone, Copy)]
struct Format {
    multiplexed: bool,
    timestamps: bool,
    details: bool,
}

impl Format {
    /// Writes `[timestamp ][details ]line`. The Docker CLI expects one message per frame.
    fn write(self, out: &mut Vec<u8>, message: &LogMessage) {
        let mut prefix = String::new();
        if self.timestamps {
            let at = message.timestamp.unwrap_or_default();
            // The node may have sent nanoseconds that are out of range.
            let at = time::timestamp_from_nanos(time::timestamp_nanos(&at));
            let seconds = time::rfc3339_secs(at.seconds);
            prefix = format!("{}.{:09}Z ", seconds.trim_end_matches('Z'), at.nanos);
        }
        if self.details {
            prefix += &details(message);
            prefix.push(' ');
        }
        let kind = match message.stream() {
            LogStream::Stderr => FrameKind::Stderr,
            LogStream::Stdout | LogStream::Unknown => FrameKind::Stdout,
        };
        self.write_frame(out, kind, &prefix, &message.data);
    }

    fn write_frame(self, out: &mut Vec<u8>, kind: FrameKind, prefix: &str, data: &[u8]) {
        if self.multiplexed {
            out.extend([kind as u8, 0, 0, 0]);
            // The gRPC message size limit keeps the length far below 4 GiB.
            out.extend(((prefix.len() + data.len()) as u32).to_be_bytes());
        }
        out.extend_from_slice(prefix.as_bytes());
        out.extend_from_slice(data);
    }
}

/// Returns the attributes as sorted, URL-encoded `key=value` pairs, separated by commas. The node,
/// service and task IDs override attributes of the same name.
fn details(message: &LogMessage) -> String {
    let mut pairs = BTreeMap::new();
    for attr in &message.attrs {
        pairs.insert(attr.key.as_str(), &attr.value);
    }
    if let Some(context) = &message.context {
        pairs.insert("com.docker.swarm.node.id", &context.node_id);
        pairs.insert("com.docker.swarm.service.id", &context.service_id);
        pairs.insert("com.docker.swarm.task.id", &context.task_id);
    }
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(pairs)
        .finish();
    query.replace('&', ",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_has_header_timestamp_and_escaped_details() {
        let attr = |key: &str, value: &str| LogAttr {
            key: key.into(),
            value: value.into(),
        };
        let message = LogMessage {
            context: Some(LogContext {
                service_id: "s".into(),
                node_id: "n".into(),
                task_id: "t".into(),
            }),
            timestamp: Some(prost_types::Timestamp {
                seconds: 2,
                nanos: 500 - 1_000_000_000,
            }),
            stream: LogStream::Stderr.into(),
            data: b"hello\n".to_vec(),
            attrs: vec![
                attr("z", "a b,&"),
                attr("com.docker.swarm.task.id", "forged"),
            ],
        };
        let payload = "1970-01-01T00:00:01.000000500Z com.docker.swarm.node.id=n,\
            com.docker.swarm.service.id=s,com.docker.swarm.task.id=t,z=a+b%2C%26 hello\n";
        // The header is the frame kind (2 is stderr), three zeros and the big-endian length.
        for (multiplexed, header) in [
            (true, &[2, 0, 0, 0, 0, 0, 0, payload.len() as u8][..]),
            (false, &[]),
        ] {
            let mut out = Vec::new();
            Format {
                multiplexed,
                timestamps: true,
                details: true,
            }
            .write(&mut out, &message);
            assert_eq!(out, [header, payload.as_bytes()].concat());
        }
    }
}
