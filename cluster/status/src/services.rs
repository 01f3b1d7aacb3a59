//! Divides the assessment among the services that Cloudify's and Consul's clients know. This module does no I/O.

use crate::{Cause, CauseCode, ClusterStatus, Health, NodeStatus};

/// A service that every node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// The REST API and the workflows. It has every cause that belongs to no other service.
    Manager,
    Database,
    Broker,
    Consul,
}

/// The health of a service, or of one node's part in it.
#[derive(Debug, Clone, PartialEq)]
pub struct ServiceHealth<'a> {
    /// It is `None` if the responding node does not know, because it has no quorum.
    pub health: Option<Health>,
    pub causes: Vec<&'a Cause>,
}

impl Service {
    pub const ALL: [Self; 4] = [Self::Manager, Self::Database, Self::Broker, Self::Consul];
}

impl CauseCode {
    /// Returns the services whose health a cause changes.
    pub fn services(self) -> &'static [Service] {
        match self {
            Self::NodeUnreachable | Self::DiskHung | Self::DuplicateNode => &Service::ALL,
            Self::NoQuorum
            | Self::NoLeader
            | Self::NodeWithoutQuorum
            | Self::NodeMarkedDown
            | Self::LeaderUnreachable => &[Service::Manager, Service::Consul],
            Self::NoPrimary
            | Self::WrongDatabase
            | Self::CommitsBlocked
            | Self::PrimaryHung
            | Self::CommitsFailing
            | Self::DatabaseEmpty
            | Self::DatabaseForeign
            | Self::DatabaseWentBack
            | Self::DatabaseDiffers => &[Service::Manager, Service::Database],
            Self::ReplicationChange
            | Self::StandbyNotStreaming
            | Self::ReplicationLag
            | Self::PostgresUnhealthy
            | Self::PostgresHung
            | Self::DatabaseDamaged
            | Self::DatabaseRepair
            | Self::DatabaseBehind
            | Self::DatabaseWritesLost
            | Self::ConnectionsExhausted
            | Self::LocksBlocking
            | Self::FailoverPaused => &[Service::Database],
            Self::BrokerUnavailable | Self::ConsumerDisconnected => &[Service::Broker],
            _ => &[Service::Manager],
        }
    }

    /// Returns whether a node with this cause cannot provide the code's services.
    fn stops_node(self) -> bool {
        matches!(
            self,
            Self::NodeUnreachable
                | Self::DiskHung
                | Self::DuplicateNode
                | Self::NodeWithoutQuorum
                | Self::NodeMarkedDown
                | Self::LeaderUnreachable
                | Self::DatabaseEmpty
                | Self::DatabaseForeign
                | Self::DatabaseDiffers
                | Self::StandbyNotStreaming
                | Self::PostgresUnhealthy
                | Self::PostgresHung
                | Self::DatabaseDamaged
                | Self::DatabaseRepair
                | Self::DatabaseBehind
                | Self::BrokerUnavailable
        )
    }
}

impl<'a> ServiceHealth<'a> {
    fn new(causes: Vec<&'a Cause>, can_serve: Option<bool>) -> Self {
        let health = can_serve.map(|can_serve| match can_serve {
            false => Health::Unavailable,
            true if causes.is_empty() => Health::Healthy,
            true => Health::Degraded,
        });
        Self { health, causes }
    }
}

fn causes_of(service: Service, causes: &[Cause]) -> Vec<&Cause> {
    let affects_service = |cause: &&Cause| cause.code.services().contains(&service);
    causes.iter().filter(affects_service).collect()
}

impl ClusterStatus {
    /// Returns the health of a service. It is `Unavailable` only if the service cannot serve.
    pub fn service(&self, service: Service) -> ServiceHealth<'_> {
        let causes = causes_of(service, &self.causes);
        let has_outage = causes.iter().any(|cause| cause.severity == crate::Severity::Critical);
        let can_serve = match service {
            Service::Manager | Service::Consul => Some(!has_outage),
            // The other nodes may have a quorum, and serve without this one.
            Service::Database | Service::Broker if self.minority => None,
            Service::Database => Some(!has_outage),
            // Each broker works without the others.
            Service::Broker => {
                let mut healths = self.nodes.iter().map(|node| self.service_on(service, node).health);
                Some(healths.any(|health| health != Some(Health::Unavailable)))
            }
        };
        ServiceHealth::new(causes, can_serve)
    }

    /// Returns the health of one node's part in a service.
    pub fn service_on<'a>(&self, service: Service, node: &'a NodeStatus) -> ServiceHealth<'a> {
        let causes = causes_of(service, &node.causes);
        let is_stopped = causes.iter().any(|cause| cause.code.stops_node());
        let can_serve = match &node.report {
            None if self.minority => None,
            None => Some(false),
            Some(report) => Some(!is_stopped && (report.ready || service != Service::Manager)),
        };
        ServiceHealth::new(causes, can_serve)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::{assessed, stop};

    fn healths(status: &ClusterStatus) -> [Option<Health>; 4] {
        Service::ALL.map(|service| status.service(service).health)
    }

    #[test]
    fn one_failed_node_degrades_every_service() {
        let status = assessed(3, |status, _| stop(status, 3));
        assert_eq!(healths(&status), [Some(Health::Degraded); 4]);
        for service in Service::ALL {
            let on_node = |index: usize| status.service_on(service, &status.nodes[index]).health;
            assert_eq!(
                [on_node(0), on_node(2)],
                [Some(Health::Healthy), Some(Health::Unavailable)]
            );
        }
    }

    #[test]
    fn a_node_without_a_quorum_does_not_judge_the_others() {
        let status = assessed(3, |status, _| {
            stop(status, 2);
            stop(status, 3);
            status.minority = true;
            status.leader = None;
        });
        let unavailable = Some(Health::Unavailable);
        assert_eq!(healths(&status), [unavailable, None, None, unavailable]);
        assert_eq!(status.service_on(Service::Manager, &status.nodes[1]).health, None);
    }
}
