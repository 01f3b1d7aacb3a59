//! Cutting a node off from the others on its machine, by nftables.

use std::process::Command;
use std::time::Duration;

use crate::DrillError;

/// Packets between one node and the others are dropped while this lives. Users still reach all of them.
pub(crate) struct Cut {
    table: String,
}

impl Cut {
    /// The rules end by themselves after `limit`, also when this process is killed.
    pub(crate) fn new(node: &str, others: &[String], limit: Duration) -> Result<Self, DrillError> {
        let cut = Self {
            table: format!("ip conclave_drill_{}", std::process::id()),
        };
        let pairs = others.iter().map(|other| format!("{node} . {other}, {other} . {node}"));
        nft(&[&format!(
            "table {} {{
                set cut {{ type ipv4_addr . ipv4_addr; timeout {}s; elements = {{ {} }}; }}
                chain input {{ type filter hook input priority raw; iif lo ip saddr . ip daddr @cut drop; }}
            }}",
            cut.table,
            limit.as_secs(),
            pairs.collect::<Vec<_>>().join(", "),
        )])?;
        Ok(cut)
    }

    /// Whether this account can cut on this machine.
    pub(crate) fn check() -> Result<(), DrillError> {
        nft(&["list", "tables"])
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        let _ends_by_itself = nft(&["delete", "table", &self.table]);
    }
}

fn nft(arguments: &[&str]) -> Result<(), DrillError> {
    let output = Command::new("nft").args(arguments).output();
    let output = output.map_err(|error| DrillError::NoCut(error.to_string()))?;
    let said = || DrillError::NoCut(String::from_utf8_lossy(&output.stderr).trim().to_owned());
    output.status.success().then_some(()).ok_or_else(said)
}
