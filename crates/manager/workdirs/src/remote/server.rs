//! The manager's side of a worker's requests.

use bytes::Bytes;
use conclave_events::EventSink;
use conclave_trees::{ObjectReader, ObjectStore, Repository};

use super::{Action, Request, decode, encode};
use crate::conclusion::is_outage;
use crate::storage::{Storage, StoredDirectories};
use crate::{Lease, Result, Workdirs};

/// The reason why a worker's request failed.
#[derive(Debug)]
pub enum WorkerRequestError {
    /// The worker should wait for disk space.
    OutOfSpace(String),
    /// The worker should retry, possibly with another manager.
    Unavailable(String),
    Rejected(String),
}

impl Workdirs {
    /// Handles a request from the worker of any node, and returns the response's body.
    ///
    /// # Errors
    /// The error says whether the worker should retry.
    pub async fn serve_worker(
        &self,
        token_hash: String,
        logs: EventSink,
        body: Bytes,
    ) -> std::result::Result<Bytes, WorkerRequestError> {
        let serving = self.storage.run(move |storage| serve(storage, token_hash, logs, &body));
        let served = serving.await;
        served.map_err(|error| {
            if error.is_out_of_space() {
                WorkerRequestError::OutOfSpace(error.to_string())
            } else if is_outage(&error) {
                WorkerRequestError::Unavailable(error.to_string())
            } else {
                WorkerRequestError::Rejected(error.to_string())
            }
        })
    }
}

fn serve(storage: &Storage, token_hash: String, logs: EventSink, body: &Bytes) -> Result<Bytes> {
    let (request, objects) = decode::<Request>(body)?;
    let lease = Lease {
        deployment: request.deployment.number,
        token_hash,
        has_task: true,
        logs,
    };
    let repository = StoredDirectories {
        storage: storage.clone(),
        key: request.deployment,
        node: request.node,
        lease: Some(lease.clone()),
    };
    match request.action {
        Action::Head => return encode(&repository.head()?, &[]),
        Action::Settle => return encode(&repository.settle()?, &[]),
        Action::Read(hashes) => return encode(&(), &repository.read(&hashes)?),
        Action::Reserve(hashes) => return encode(&repository.reserve(&hashes)?, &[]),
        Action::Commit(proposal) => return encode(&repository.commit(proposal)?, &[]),
        Action::ReportSpaceWait { is_overdue } => {
            let must_stop =
                storage.query(|| storage.store.directory_report_space_wait(&lease.token_hash, is_overdue))?;
            return encode(&must_stop, &[]);
        }
        Action::Write => repository.write(objects)?,
        Action::ReleaseLease => {
            storage.query(|| storage.store.directory_release(lease.deployment, &lease.token_hash))?
        }
    }
    encode(&(), &[])
}
