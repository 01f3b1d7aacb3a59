//! A node's part in the virtual IP.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How well a node is suited to hold the virtual IP, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Eligibility {
    /// The node serves requests.
    Ready,
    /// The node serves requests, but agents cannot use its broker.
    #[serde(rename = "no_broker")]
    NoBroker,
    /// The node serves requests, but an operator has drained it.
    Drained,
    /// The node serves only its status.
    Unready,
    /// The manager is finishing its requests before it stops.
    Stopping,
    /// The node cannot hold the address.
    #[serde(other)]
    Unable,
}

/// The virtual IP as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VirtualIpDetails {
    pub address: IpAddr,
    /// The DNS name of the address.
    pub name: Option<String>,
    pub eligibility: Eligibility,
    /// The epoch of the assignment under which this node has the address. It is absent on the other nodes.
    pub held_in_epoch: Option<u64>,
}
