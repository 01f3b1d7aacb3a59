//! Decides whether a machine joins a cluster, creates one, or waits. This module does no I/O.
//!
//! Silence never justifies a new cluster, because the silent machines may be the members of an existing one. Every
//! other machine must state that it has no cluster and the same list, so that all agree on the one that creates it.

use std::collections::BTreeSet;

use conclave_cluster_state::NodeId;

/// The addresses that a machine was given, each as `host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinAddresses {
    /// This machine's entry, if the list has one.
    pub own: Option<String>,
    pub others: BTreeSet<String>,
    /// Whether the operator lets these machines create a cluster.
    pub may_bootstrap: bool,
}

/// The result of contacting one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sighting {
    /// A member of a cluster that accepts the token.
    Member {
        id: NodeId,
        ca_fingerprint: String,
        /// The addresses of the members that it considers down.
        down_members: Vec<String>,
    },
    /// A machine that has the token, and no cluster.
    Waiting {
        address: String,
        all_addresses: Vec<String>,
    },
    /// A server that does not know the token.
    Refused(String),
    Silent(String),
}

/// The next step of a machine that has no cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinStep {
    Join {
        /// The address and the CA fingerprint of each member that has responded.
        members: Vec<(String, String)>,
        responding: Vec<NodeId>,
    },
    Bootstrap,
    /// The text describes each address.
    Wait(String),
    /// No address accepts the token. The text describes each one.
    GiveUp(String),
}

impl JoinAddresses {
    /// Returns the whole list in an order that is the same on every machine.
    pub(super) fn all(&self) -> Vec<String> {
        let mut all: Vec<String> = self.others.iter().chain(&self.own).cloned().collect();
        all.sort();
        all
    }

    /// Returns the addresses of the members that are considered down, and that the list lacks. This machine may
    /// replace one of them, so it must try them too.
    pub(super) fn unlisted_down_members(&self, sightings: &[(String, Sighting)]) -> BTreeSet<String> {
        let mut addresses = BTreeSet::new();
        for (_, sighting) in sightings {
            if let Sighting::Member { down_members, .. } = sighting {
                addresses.extend(down_members.iter().cloned());
            }
        }
        &addresses - &self.others
    }

    pub(super) fn decide(&self, sightings: &[(String, Sighting)]) -> JoinStep {
        let mut members = Vec::new();
        let mut responding = Vec::new();
        let mut obstacles = Vec::new();
        let all = self.all();
        for (address, sighting) in sightings {
            match sighting {
                Sighting::Member { id, ca_fingerprint, .. } => {
                    members.push((address.clone(), ca_fingerprint.clone()));
                    responding.push(*id);
                }
                // Another machine's statement says nothing about the machine at this address.
                Sighting::Waiting { address: stated, .. } if stated != address => {
                    obstacles.push(format!("{address}: the machine that responded is {stated}"));
                }
                Sighting::Waiting { all_addresses, .. } if *all_addresses != all => {
                    let list = all_addresses.join(",");
                    obstacles.push(format!(
                        "{address}: it has no cluster, and waits for another list ({list})"
                    ));
                }
                Sighting::Waiting { .. } => {}
                Sighting::Refused(reason) | Sighting::Silent(reason) => {
                    let is_named = reason.contains(address.as_str());
                    obstacles.push(if is_named {
                        reason.clone()
                    } else {
                        format!("{address}: {reason}")
                    });
                }
            }
        }
        if !members.is_empty() {
            return JoinStep::Join { members, responding };
        }
        let is_refused = |(_, sighting): &(String, Sighting)| matches!(sighting, Sighting::Refused(_));
        if sightings.iter().all(is_refused) {
            return JoinStep::GiveUp(obstacles.join("; "));
        }
        if !obstacles.is_empty() {
            return JoinStep::Wait(obstacles.join("; "));
        }
        if self.may_bootstrap && self.own.as_ref() == all.first() {
            return JoinStep::Bootstrap;
        }
        JoinStep::Wait("the other machines have no cluster yet".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [&str; 3] = ["a:1", "b:1", "c:1"];

    fn waiting(address: &str, all_addresses: &[&str]) -> Sighting {
        Sighting::Waiting {
            address: address.into(),
            all_addresses: all_addresses.iter().map(ToString::to_string).collect(),
        }
    }

    /// Returns everything that a machine can find at an address. Only the first entry shows that it has no cluster.
    fn possible_sightings(address: &str) -> Vec<Sighting> {
        let member = Sighting::Member {
            id: NodeId(7),
            ca_fingerprint: "CA".into(),
            down_members: Vec::new(),
        };
        vec![
            waiting(address, &ALL),
            waiting(address, &[address, "d:1"]),
            waiting("d:1", &ALL),
            member,
            Sighting::Refused("unknown token".into()),
            Sighting::Silent("no route".into()),
        ]
    }

    #[test]
    fn only_the_first_machine_bootstraps_and_only_if_all_others_have_no_cluster() {
        let mut bootstraps = Vec::new();
        for (own, may_bootstrap) in ALL.into_iter().flat_map(|own| [(own, true), (own, false)]) {
            let others: Vec<String> = ALL.into_iter().filter(|other| *other != own).map(Into::into).collect();
            let addresses = JoinAddresses {
                own: Some(own.into()),
                others: others.iter().cloned().collect(),
                may_bootstrap,
            };
            for first in possible_sightings(&others[0]) {
                for second in possible_sightings(&others[1]) {
                    let found = [first.clone(), second];
                    let sightings: Vec<_> = others.iter().cloned().zip(found.clone()).collect();
                    let step = addresses.decide(&sightings);
                    let has_member = found.iter().any(|one| matches!(one, Sighting::Member { .. }));
                    let is_refused = found.iter().all(|one| matches!(one, Sighting::Refused(_)));
                    assert_eq!(matches!(step, JoinStep::Join { .. }), has_member, "{sightings:?}");
                    assert_eq!(matches!(step, JoinStep::GiveUp(_)), is_refused, "{sightings:?}");
                    if step == JoinStep::Bootstrap {
                        bootstraps.push((own, may_bootstrap, found));
                    }
                }
            }
        }
        assert_eq!(
            bootstraps,
            [("a:1", true, [waiting("b:1", &ALL), waiting("c:1", &ALL)])]
        );
    }
}
