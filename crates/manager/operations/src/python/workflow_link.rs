//! The connection between a workflow process and this manager. `conclave_workflow.py` describes the protocol.
//!
//! Any local user can connect to the port, so the process must first send a secret.

use std::net::Ipv4Addr;
use std::time::Duration;

use conclave_types::Credential;
use futures::{SinkExt, StreamExt};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_util::codec::{Framed, LinesCodec, LinesCodecError};

use crate::outcome::OperationError;

/// Maximum message size. It is large because operation inputs may contain files.
const MAX_LINE_BYTES: usize = 64 << 20;
/// Timeout for receiving the secret, which the process sends immediately after it connects.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// An operation that workflow code has submitted for execution.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SubmittedOperation {
    /// The ID that Cloudify's library generated.
    pub id: String,
    /// The inputs, including the context.
    pub kwargs: Map<String, Value>,
    /// The queue of the worker that should run the operation.
    pub target: Option<String>,
}

/// A message to a workflow process.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum WorkflowMessage {
    /// The outcome of an operation.
    Reply {
        /// The ID of the operation.
        id: String,
        /// The outcome, in the format of a worker's reply.
        reply: Value,
    },
    /// A request to cancel the execution.
    Cancel {
        /// The execution's status, such as `cancelling`.
        cancel: String,
    },
}

/// The channels to and from a workflow process.
#[derive(Debug)]
pub struct WorkflowChannels {
    /// Carries the operations that the process submits.
    pub operations: mpsc::Sender<SubmittedOperation>,
    /// Carries the messages for the process.
    pub messages: mpsc::Receiver<WorkflowMessage>,
}

#[derive(Deserialize)]
struct Handshake {
    secret: Credential,
}

type Lines = Framed<TcpStream, LinesCodec>;

fn unreadable(reason: impl std::fmt::Display) -> OperationError {
    OperationError::non_recoverable(format!(
        "failed to read an operation that the workflow has sent: {reason}"
    ))
}

/// A listener that accepts the connection of one workflow or operation process.
pub(super) struct Link {
    listener: TcpListener,
    secret: Credential,
}

impl Link {
    pub(super) async fn open() -> std::io::Result<Self> {
        Ok(Self {
            listener: TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
            secret: uuid::Uuid::new_v4().simple().to_string().into(),
        })
    }

    /// Returns the address and secret to pass to the process.
    pub(super) fn address(&self) -> std::io::Result<String> {
        Ok(format!("{}:{}", self.listener.local_addr()?, self.secret.expose()))
    }

    /// Relays messages in both directions until the process disconnects or the manager stops receiving operations.
    ///
    /// # Errors
    /// Fails if the process submits an operation that cannot be read, because it would wait for that operation forever.
    pub(super) async fn serve(self, mut channels: WorkflowChannels) -> Result<(), OperationError> {
        let lines = self.accept().await;
        let (mut to_process, mut from_process) = lines.split();
        let read_loop = async {
            while let Some(line) = from_process.next().await {
                let line = match line {
                    Ok(line) => line,
                    Err(LinesCodecError::MaxLineLengthExceeded) => {
                        return Err(unreadable(format!("it is larger than {} MiB", MAX_LINE_BYTES >> 20)));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to read from a workflow process");
                        break;
                    }
                };
                let operation = match crate::bounded_json::parse(line.as_bytes()) {
                    Ok(operation) => operation,
                    // A process that was killed in the middle of a line fails because of its exit.
                    Err(error) if error.is_eof() => break,
                    Err(error) => return Err(unreadable(error)),
                };
                if channels.operations.send(operation).await.is_err() {
                    break;
                }
            }
            Ok(())
        };
        let write_loop = async {
            while let Some(message) = channels.messages.recv().await {
                to_process.send(serde_json::to_string(&message)?).await?;
            }
            Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
        };
        tokio::select! {
            result = read_loop => result,
            // The task that waits for the process handles its exit.
            Err(error) = write_loop => {
                tracing::debug!(%error, "failed to write to a workflow process");
                Ok(())
            }
        }
    }

    /// Accepts connections until a client sends the correct secret.
    #[expect(clippy::disallowed_methods, reason = "the connection stays on this machine")]
    pub(super) async fn accept(self) -> Lines {
        loop {
            let Ok((stream, _)) = self.listener.accept().await else {
                // Accepting can fail temporarily, for example if no file descriptors are free.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let mut lines = Framed::new(stream, LinesCodec::new_with_max_length(MAX_LINE_BYTES));
            let first: Option<Result<String, LinesCodecError>> = tokio::time::timeout(HANDSHAKE_TIMEOUT, lines.next())
                .await
                .unwrap_or(None);
            let handshake = first.and_then(|line| crate::bounded_json::parse::<Handshake>(line.ok()?.as_bytes()).ok());
            if handshake.is_some_and(|handshake| handshake.secret == self.secret) {
                return lines;
            }
        }
    }
}
