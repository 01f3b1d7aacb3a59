//! The messages between a manager and the management workers of its node.
//!
//! The manager opens one connection for each task. A worker outlives its manager, so a later release must understand
//! these messages: add variants and optional fields, and rename nothing.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use conclave_agent_protocol::{ClusterEndpoints, TaskLogLine, TaskRequest};
use conclave_operations::{OperationCall, OperationContext, Outcome, PluginSpec, SubmittedOperation, WorkflowMessage};
use conclave_types::Credential;
use futures::{SinkExt, StreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};

/// The largest payload is a resource file of 256 MiB.
const MAX_FRAME_BYTES: usize = 320 << 20;

/// The identity of an operation that a worker holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskInfo {
    /// The secret that identifies this attempt to all managers.
    pub token: Credential,
    /// The deployment's tenant.
    pub tenant: String,
    /// The deployment's ID.
    pub deployment: String,
    /// Distinguishes the deployment from deleted ones with the same ID.
    pub deployment_number: i64,
    /// A result that version 0.3 has left on disk lacks this field.
    #[serde(default)]
    pub directories: DirectoryUse,
}

/// The terms on which an operation uses its deployment's directories.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryUse {
    /// Whether the operation belongs to an uninstall, which no quota may block.
    pub is_uninstall: bool,
}

impl TaskInfo {
    pub(crate) fn of(call: &OperationCall) -> Self {
        let context = &call.context;
        Self {
            token: call.token.clone(),
            tenant: context.tenant.clone().unwrap_or_default(),
            deployment: context.deployment_id.clone().unwrap_or_default(),
            deployment_number: context.deployment_number.unwrap_or_default(),
            directories: DirectoryUse {
                is_uninstall: context.is_uninstall(),
            },
        }
    }
}

/// The first message of a connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum OpenRequest {
    /// Starts an operation, which continues when the connection closes.
    Operation(Box<OperationCall>, ClusterEndpoints),
    /// Starts the code of a workflow, which is cancelled when the connection closes.
    Workflow(Box<OperationCall>, ClusterEndpoints),
    /// Starts an event hook, which is cancelled when the connection closes.
    Hook(Box<OperationCall>, ClusterEndpoints),
    /// Continues the connection of the operation with this token.
    Attach(String),
    /// Reports that the result of the operation with this token is stored.
    Release(String),
    /// Requests [`FromWorker::Tasks`].
    List,
    /// Requests [`FromWorker::File`] for a path that is read with an operation's rights.
    ReadFile(Box<OperationContext>, String),
    /// Suspends the processes of the deployment with this number. The worker responds with [`FromWorker::Paused`], also
    /// to each [`FromManager::Ping`]. The processes resume when the pings stop.
    Pause(i64),
    /// Runs a trivial process in a sandbox. The worker responds with an empty [`FromWorker::File`].
    Probe,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromWorker {
    /// Log lines, and the number of the task's lines up to the last of them.
    Lines(Vec<TaskLogLine>, u64),
    /// A request, with the number that its response repeats.
    Request(u64, Query),
    /// An operation that the code of a workflow wants to run.
    HandedOver(SubmittedOperation),
    /// The result. It follows all log lines.
    Finished(Outcome),
    /// The worker does not hold the operation.
    Unknown,
    Tasks(Vec<TaskInfo>),
    Paused,
    /// The payload is the file's content.
    File(Result<(), String>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    Service(TaskRequest),
    Environment(PluginSpec),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromManager {
    /// Shows that the manager is responsive, and how many of the task's lines are in the database.
    Ping(u64),
    /// The payload is the response's body. An error has an HTTP status.
    Response(u64, Result<(), (u16, String)>),
    Cancel,
    /// A message for the code of a workflow.
    Word(WorkflowMessage),
}

/// A stream of frames. Each holds the length of a JSON message, that message, and a binary payload.
pub(crate) struct Connection {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
}

pub(crate) struct Reader(FramedRead<OwnedReadHalf, LengthDelimitedCodec>);

pub(crate) struct Writer(FramedWrite<OwnedWriteHalf, LengthDelimitedCodec>);

impl Connection {
    pub(crate) fn new(stream: UnixStream) -> Self {
        let codec = || {
            LengthDelimitedCodec::builder()
                .max_frame_length(MAX_FRAME_BYTES)
                .new_codec()
        };
        let (read, write) = stream.into_split();
        Self {
            reader: Reader(FramedRead::new(read, codec())),
            writer: Writer(FramedWrite::new(write, codec())),
        }
    }
}

impl Reader {
    /// Returns the next message and its payload. It is cancellation-safe.
    ///
    /// The error's kind is [`io::ErrorKind::InvalidData`] for a malformed message.
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<(T, Bytes)> {
        let mut frame = self.0.next().await.ok_or(io::ErrorKind::UnexpectedEof)??.freeze();
        let length = frame.try_get_u32().map_err(invalid)? as usize;
        let message = frame.get(..length).ok_or_else(|| invalid("the frame is truncated"))?;
        Ok((serde_json::from_slice(message).map_err(invalid)?, frame.slice(length..)))
    }
}

impl Writer {
    pub(crate) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.send_with(message, &[]).await
    }

    pub(crate) async fn send_with(&mut self, message: &impl Serialize, payload: &[u8]) -> io::Result<()> {
        let message = serde_json::to_vec(message).map_err(invalid)?;
        let mut frame = BytesMut::with_capacity(4 + message.len() + payload.len());
        frame.put_u32(u32::try_from(message.len()).map_err(invalid)?);
        frame.put_slice(&message);
        frame.put_slice(payload);
        self.0.send(frame.freeze()).await
    }
}

pub(crate) fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_stable<T: Serialize + DeserializeOwned>(messages: &[&str]) {
        for text in messages {
            let message: T = serde_json::from_str(text).unwrap();
            assert_eq!(serde_json::to_string(&message).unwrap(), *text);
        }
    }

    #[test]
    fn message_format_stays_compatible_with_running_workers() {
        assert_stable::<OpenRequest>(&[r#"{"Attach":"t"}"#, r#"{"Release":"t"}"#, r#""List""#]);
        assert_stable::<FromWorker>(&[
            concat!(
                r#"{"Lines":[[{"id":"00000000-0000-0000-0000-000000000001","#,
                r#""level":"info","text":"a","at":"2026-01-01T00:00:00Z"}],1]}"#,
            ),
            r#"{"Request":[7,{"Service":{"resource":["a.sh","Script"]}}]}"#,
            r#"{"Request":[8,{"Service":{"update":["a_1",2,{"b":1}]}}]}"#,
            r#"{"Finished":{"Succeeded":null}}"#,
            concat!(
                r#"{"Tasks":[{"token":"t","tenant":"a","deployment":"d","deployment_number":3,"#,
                r#""directories":{"is_uninstall":false}}]}"#,
            ),
            r#""Unknown""#,
        ]);
        assert_stable::<FromManager>(&[
            r#"{"Ping":4}"#,
            r#"{"Response":[7,{"Ok":null}]}"#,
            r#"{"Response":[8,{"Err":[409,"a_1"]}]}"#,
            r#""Cancel""#,
        ]);
    }

    #[tokio::test]
    async fn a_payload_arrives_unchanged_and_a_malformed_message_is_an_error() {
        let (left, right) = UnixStream::pair().unwrap();
        let mut left = Connection::new(left);
        let mut right = Connection::new(right);
        left.writer.send_with(&7, b"\0\xff").await.unwrap();
        left.writer.send(&"text").await.unwrap();
        drop(left);
        assert_eq!(
            right.reader.receive::<u8>().await.unwrap(),
            (7, Bytes::from_static(b"\0\xff"))
        );
        for kind in [io::ErrorKind::InvalidData, io::ErrorKind::UnexpectedEof] {
            assert_eq!(right.reader.receive::<u8>().await.unwrap_err().kind(), kind);
        }
    }
}
