//! Decides whether the silence of a host starts a workflow (docs/applications/policies.md#host-failures).
//!
//! [`decide`] runs in rounds over the hosts of all tenants. It keeps nothing between rounds except the [`Clock`] and
//! the [`Record`]s, which the caller stores, so any manager can run the next round. All times are in seconds.

mod admission;
mod assessment;
mod census;
mod facts;
mod record;
#[cfg(test)]
mod simulation;

pub use facts::{HealProgress, HealStatus, Host, MetricStatus, Watch};
pub use record::{Clock, HostState, Record, Verdict};

use assessment::Assessment;
use census::{Census, Silence};

/// A policy that may start its workflows for a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heal {
    /// The index of the host.
    pub host: usize,
    /// The index in the host's watches.
    pub watch: usize,
}

/// Updates all records, and returns the heals to start. The caller stores [`Record::start_heal`] together with the
/// executions of each one.
pub fn decide(clock: &Clock, hosts: &mut [Host]) -> Vec<Heal> {
    let silences: Vec<Silence> = hosts.iter().map(|host| Silence::of(host, clock.now)).collect();
    let census = Census::of(hosts, &silences);
    let mut due = Vec::new();
    for (host_index, host) in hosts.iter_mut().enumerate() {
        for watch_index in 0..host.watches.len() {
            let assessment = Assessment {
                clock,
                census: &census,
                host,
                watch: &host.watches[watch_index],
                silence: silences[host_index],
            };
            let (record, is_due) = assessment.next_record();
            host.watches[watch_index].record = record;
            if is_due {
                due.push(Heal {
                    host: host_index,
                    watch: watch_index,
                });
            }
        }
    }
    admission::admit(clock.now, hosts, due)
}
