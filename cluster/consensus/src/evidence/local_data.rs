//! Finds the data that exists only on one node, and that wiping the node after its removal would destroy.

use std::time::Duration;

use conclave_proto::files::SpaceRequest;
use conclave_proto::files::operator_client::OperatorClient;
use serde::Deserialize;
use tonic::transport::Channel;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The parts of a node's space report that name such data.
#[derive(Deserialize)]
struct SpaceReport {
    kept: Vec<KeptData>,
    uncommitted: Vec<String>,
}

#[derive(Deserialize)]
struct KeptData {
    path: String,
}

/// What is known about the data that only a removed node has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalData {
    Paths(Vec<String>),
    /// The node could not be asked, for this reason.
    Unknown(String),
}

impl LocalData {
    /// Asks a node. `channel` leads to its file port.
    pub(crate) async fn request(channel: Channel) -> Self {
        let mut client = OperatorClient::new(channel);
        let response = match tokio::time::timeout(REQUEST_TIMEOUT, client.space(SpaceRequest::default())).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return Self::Unknown(format!("its check failed: {}", status.message())),
            Err(_) => return Self::Unknown("its check timed out".to_owned()),
        };
        match serde_json::from_slice::<SpaceReport>(&response.json) {
            Ok(report) => {
                let mut paths = report.uncommitted;
                paths.extend(report.kept.into_iter().map(|kept| kept.path));
                Self::Paths(paths)
            }
            Err(error) => Self::Unknown(format!("its report is invalid: {error}")),
        }
    }

    /// Returns a warning with at most `max_paths` paths, unless the node is known to have no such data.
    pub fn warning(&self, max_paths: usize) -> Option<String> {
        let paths = match self {
            Self::Paths(paths) if paths.is_empty() => return None,
            Self::Paths(paths) => paths,
            Self::Unknown(reason) => {
                return Some(format!(
                    "look for kept data in the node's data_dir before you wipe it, because {reason}"
                ));
            }
        };
        let mut listed = paths[..paths.len().min(max_paths)].join(", ");
        if paths.len() > max_paths {
            listed += &format!(" and {} more", paths.len() - max_paths);
        }
        Some(format!(
            "no other node or backup has this data, so save what you need before you wipe the node: {listed}"
        ))
    }
}
