//! The header with which each Raft request names the process that sends it.

use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::guard::ProcessId;

const HEADER: &str = "conclave-process";

#[derive(Clone, Copy)]
pub(crate) struct ProcessHeader(pub(crate) ProcessId);

impl ProcessHeader {
    /// Returns the sender's process ID.
    pub(crate) fn read<T>(request: &Request<T>) -> Result<ProcessId, Status> {
        let text = request.metadata().get(HEADER).and_then(|value| value.to_str().ok());
        let process = text.and_then(|text| text.parse().ok());
        process.ok_or_else(|| Status::invalid_argument("the request names no process: upgrade the sender"))
    }
}

impl Interceptor for ProcessHeader {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(HEADER, self.0.into());
        Ok(request)
    }
}
