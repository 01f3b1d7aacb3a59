//! The requests with which a worker stores an operation's files through any manager (`POST /worker/directories`).
//!
//! A body is a MessagePack header, followed by the objects whose lengths the header lists. A worker outlives its
//! manager, so a later release must understand these messages.

mod client;
mod server;
mod takeover;

use bytes::Bytes;
use conclave_filesync::{ContentHash, FileSyncError};
use conclave_trees::Proposal;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::storage::DeploymentKey;
pub use client::WorkerFiles;
pub use server::WorkerRequestError;

#[derive(Serialize, Deserialize)]
struct Request {
    deployment: DeploymentKey,
    node: String,
    action: Action,
}

/// The methods of [`conclave_trees::Repository`], and the end of a lease.
#[derive(Serialize, Deserialize)]
enum Action {
    Head,
    Settle,
    Read(Vec<ContentHash>),
    Reserve(Vec<ContentHash>),
    Write,
    Commit(Proposal),
    ReleaseLease,
    ReportSpaceWait { is_overdue: bool },
}

fn invalid(error: impl std::fmt::Display) -> FileSyncError {
    FileSyncError::Remote(format!("a message about directories is invalid: {error}"))
}

fn encode(header: &impl Serialize, objects: &[Bytes]) -> Result<Bytes> {
    let lengths: Vec<usize> = objects.iter().map(Bytes::len).collect();
    let mut body = rmp_serde::to_vec_named(&(header, lengths)).map_err(invalid)?;
    objects.iter().for_each(|object| body.extend_from_slice(object));
    Ok(body.into())
}

fn decode<T: DeserializeOwned>(body: &Bytes) -> Result<(T, Vec<Bytes>)> {
    let mut rest: &[u8] = body;
    let (header, lengths): (T, Vec<usize>) = rmp_serde::from_read(&mut rest).map_err(invalid)?;
    let mut objects = Vec::new();
    for length in lengths {
        let object = rest.split_off(..length).ok_or_else(|| invalid("it is truncated"))?;
        objects.push(body.slice_ref(object));
    }
    Ok((header, objects))
}
