//! Uses nftables to partition a node from the other nodes on the same machine.

use std::process::Command;
use std::time::Duration;

use crate::DrillError;

/// A network partition between one node and the others, which lasts until this value is dropped. Clients can still
/// reach all nodes.
pub(crate) struct Partition {
    table: String,
}

impl Partition {
    /// Creates the partition. The rules expire automatically after `ttl`, even if this process is killed.
    pub(crate) fn new(node: &str, others: &[String], ttl: Duration) -> Result<Self, DrillError> {
        let partition = Self {
            table: format!("ip conclave_drill_{}", std::process::id()),
        };
        let pairs = others.iter().map(|other| format!("{node} . {other}, {other} . {node}"));
        nft(&[&format!(
            "table {} {{
                set cut {{ type ipv4_addr . ipv4_addr; timeout {}s; elements = {{ {} }}; }}
                chain input {{ type filter hook input priority raw; iif lo ip saddr . ip daddr @cut drop; }}
            }}",
            partition.table,
            ttl.as_secs(),
            pairs.collect::<Vec<_>>().join(", "),
        )])?;
        Ok(partition)
    }

    /// Checks that the current user can create partitions on this machine.
    pub(crate) fn check_supported() -> Result<(), DrillError> {
        nft(&["list", "tables"])
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        let _expires_anyway = nft(&["delete", "table", &self.table]);
    }
}

fn nft(arguments: &[&str]) -> Result<(), DrillError> {
    let output = Command::new("nft").args(arguments).output();
    let output = output.map_err(|error| DrillError::PartitionUnavailable(error.to_string()))?;
    let to_error = || DrillError::PartitionUnavailable(String::from_utf8_lossy(&output.stderr).trim().to_owned());
    output.status.success().then_some(()).ok_or_else(to_error)
}
