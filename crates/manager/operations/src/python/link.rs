//! The connection between a workflow's process and this manager; `conclave_workflow.py` describes what they say.
//!
//! Any user of the machine can reach the port, so that the process has to show a secret first.

use std::net::Ipv4Addr;
use std::time::Duration;

use futures::{SinkExt, StreamExt};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_util::codec::{Framed, LinesCodec, LinesCodecError};

/// Inputs of operations may hold files.
const LINE_MAX: usize = 64 << 20;
/// The process says its secret at once.
const SECRET_LIMIT: Duration = Duration::from_secs(5);

/// An operation that the code of a workflow wants to have run.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct HandedOver {
    /// Made by the library.
    pub id: String,
    /// The inputs, with the context among them.
    pub kwargs: Map<String, Value>,
    /// The queue of who is to run it.
    pub target: Option<String>,
}

/// What a workflow's process is told.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
pub enum Word {
    /// How an operation has ended.
    Reply {
        /// Which.
        id: String,
        /// As a worker replies.
        reply: Value,
    },
    /// The execution is to end; its status.
    Cancel {
        /// Such as `cancelling`.
        cancel: &'static str,
    },
}

/// The two directions of the talk with a workflow's process.
#[derive(Debug)]
pub struct Talk {
    /// Takes what the process wants to have run.
    pub operations: mpsc::Sender<HandedOver>,
    /// Gives what the process is told.
    pub words: mpsc::Receiver<Word>,
}

#[derive(Deserialize)]
struct Greeting {
    secret: String,
}

type Lines = Framed<TcpStream, LinesCodec>;

/// A port that waits for one process.
pub(super) struct Link {
    listener: TcpListener,
    secret: String,
}

impl Link {
    pub(super) async fn open() -> std::io::Result<Self> {
        Ok(Self {
            listener: TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
            secret: uuid::Uuid::new_v4().simple().to_string(),
        })
    }

    /// What the process is told of it.
    pub(super) fn address(&self) -> std::io::Result<String> {
        Ok(format!("{}:{}", self.listener.local_addr()?, self.secret))
    }

    /// Passes on what both sides say, until the process or this manager has nothing more to say.
    pub(super) async fn serve(self, mut talk: Talk) {
        let lines = self.accept().await;
        let (mut to_process, mut from_process) = lines.split();
        let listen = async {
            while let Some(line) = from_process.next().await {
                match line.map(|line| serde_json::from_str::<HandedOver>(&line)) {
                    Ok(Ok(operation)) => {
                        if talk.operations.send(operation).await.is_err() {
                            return;
                        }
                    }
                    Ok(Err(error)) => tracing::warn!(%error, "a workflow process sent an invalid operation request"),
                    Err(error) => {
                        tracing::warn!(%error, "failed to read from a workflow process");
                        return;
                    }
                }
            }
        };
        let speak = async {
            while let Some(word) = talk.words.recv().await {
                to_process.send(serde_json::to_string(&word)?).await?;
            }
            Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
        };
        tokio::select! {
            () = listen => {}
            // Its end is seen by whoever waits for it.
            Err(error) = speak => tracing::debug!(%error, "failed to write to a workflow process"),
        }
    }

    /// The connection of whoever knows the secret.
    async fn accept(self) -> Lines {
        loop {
            let Ok((stream, _)) = self.listener.accept().await else {
                // All descriptors are in use, for example.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let mut lines = Framed::new(stream, LinesCodec::new_with_max_length(LINE_MAX));
            let first: Option<Result<String, LinesCodecError>> =
                tokio::time::timeout(SECRET_LIMIT, lines.next()).await.unwrap_or(None);
            let greeting = first.and_then(|line| serde_json::from_str::<Greeting>(&line.ok()?).ok());
            if greeting.is_some_and(|greeting| greeting.secret == self.secret) {
                return lines;
            }
        }
    }
}
