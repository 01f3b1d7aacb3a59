//! The header with which each Raft request names the process that sends it.

use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::guard::ProcessId;

const HEADER: &str = "conclave-process";

#[derive(Clone, Copy)]
pub(crate) struct ProcessHeader(pub(crate) ProcessId);

impl ProcessHeader {
    /// Returns the sender's process ID. Release 0.4 sends none.
    pub(crate) fn read<T>(request: &Request<T>) -> Option<ProcessId> {
        let text = request.metadata().get(HEADER)?.to_str().ok()?;
        text.parse().ok()
    }
}

impl Interceptor for ProcessHeader {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(HEADER, self.0.into());
        Ok(request)
    }
}
