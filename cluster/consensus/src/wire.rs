//! Converts between openraft's types and the protobuf messages used in the on-disk log and the append stream.

use std::io;

use bytes::Bytes;
use conclave_proto::consensus as proto;
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use openraft::vote::{RaftLeaderId, RaftVote};

use crate::encoding::{EncodedProposal, pack, unpack};
use crate::types::{Entry, Group, LeaderId, LogId, Vote};

fn missing(field: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a message without {field}"))
}

pub(crate) fn vote_to_proto(vote: &Vote) -> proto::VoteId {
    proto::VoteId {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(crate) fn vote_from_proto(vote: &proto::VoteId) -> Vote {
    Vote::from_leader_id(LeaderId::new(vote.term, vote.node), vote.committed)
}

pub(crate) fn log_id_to_proto(log_id: LogId) -> proto::LogId {
    proto::LogId {
        term: log_id.leader_id.term,
        index: log_id.index,
    }
}

pub(crate) fn log_id_from_proto(log_id: proto::LogId) -> LogId {
    LogId {
        // In standard Raft a committed leader ID consists of the term only, so the node ID is irrelevant.
        leader_id: LeaderId::new(log_id.term, 0).to_committed(),
        index: log_id.index,
    }
}

pub(crate) fn entry_to_proto(entry: Entry) -> io::Result<proto::LogEntry> {
    let payload = match entry.payload {
        EntryPayload::Blank => None,
        EntryPayload::Normal(proposal) => Some(proto::log_entry::Payload::Proposal(proposal.0)),
        EntryPayload::Membership(membership) => {
            Some(proto::log_entry::Payload::Membership(Bytes::from(pack(&membership)?)))
        }
    };
    Ok(proto::LogEntry {
        term: entry.log_id.leader_id.term,
        index: entry.log_id.index,
        payload,
    })
}

pub(crate) fn entry_from_proto(entry: proto::LogEntry) -> io::Result<Entry> {
    let payload = match entry.payload {
        None => EntryPayload::Blank,
        Some(proto::log_entry::Payload::Proposal(bytes)) => EntryPayload::Normal(EncodedProposal(bytes)),
        Some(proto::log_entry::Payload::Membership(bytes)) => EntryPayload::Membership(unpack(&bytes)?),
    };
    let log_id = log_id_from_proto(proto::LogId {
        term: entry.term,
        index: entry.index,
    });
    Ok(Entry { log_id, payload })
}

pub(crate) fn append_to_proto(request: AppendEntriesRequest<Group>) -> io::Result<proto::AppendRequest> {
    Ok(proto::AppendRequest {
        vote: Some(vote_to_proto(&request.vote)),
        previous: request.prev_log_id.map(log_id_to_proto),
        committed: request.leader_commit.map(log_id_to_proto),
        entries: request
            .entries
            .into_iter()
            .map(entry_to_proto)
            .collect::<Result<_, _>>()?,
    })
}

/// Decodes an append request and rejects it if the indexes have a gap. openraft checks only the entry before the first
/// one and assumes that the rest are consecutive.
pub(crate) fn append_from_proto(request: proto::AppendRequest) -> io::Result<AppendEntriesRequest<Group>> {
    let first = request.previous.map_or(0, |previous| previous.index + 1);
    if let Some((expected, entry)) = (first..)
        .zip(&request.entries)
        .find(|(expected, entry)| entry.index != *expected)
    {
        let found = entry.index;
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("an append request has entry {found} where entry {expected} was expected"),
        ));
    }
    Ok(AppendEntriesRequest {
        vote: vote_from_proto(&request.vote.ok_or_else(|| missing("a vote"))?),
        prev_log_id: request.previous.map(log_id_from_proto),
        leader_commit: request.committed.map(log_id_from_proto),
        entries: request
            .entries
            .into_iter()
            .map(entry_from_proto)
            .collect::<Result<_, _>>()?,
    })
}

/// Encodes the result without a conflict's hint. The leader then finds the last matching entry by binary search.
pub(crate) fn result_to_proto(result: AppendResult<Group>) -> proto::AppendResponse {
    use proto::append_response::Result as Outcome;
    let outcome = match result {
        Ok(last) => Outcome::Matched(proto::Matched {
            last: last.map(log_id_to_proto),
        }),
        Err(AppendError::Conflict { log_id, .. }) => Outcome::Conflict(log_id_to_proto(log_id)),
        Err(AppendError::HigherVote(vote)) => Outcome::HigherVote(vote_to_proto(&vote)),
    };
    proto::AppendResponse { result: Some(outcome) }
}

pub(crate) fn result_from_proto(response: proto::AppendResponse) -> io::Result<AppendResult<Group>> {
    use proto::append_response::Result as Outcome;
    Ok(match response.result.ok_or_else(|| missing("a result"))? {
        Outcome::Matched(matched) => Ok(matched.last.map(log_id_from_proto)),
        Outcome::Conflict(log_id) => Err(AppendError::Conflict {
            log_id: log_id_from_proto(log_id),
            hint: None,
        }),
        Outcome::HigherVote(vote) => Err(AppendError::HigherVote(vote_from_proto(&vote))),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::BasicNode;
    use prost::Message;

    use super::*;

    fn log_id(term: u64, index: u64) -> LogId {
        log_id_from_proto(proto::LogId { term, index })
    }

    #[test]
    fn append_request_round_trips() {
        let membership = openraft::Membership::new_with_defaults(vec![[1, 2].into(), [1].into()], [1, 2]);
        let request = AppendEntriesRequest::<Group> {
            vote: Vote::new_committed(7, 3),
            prev_log_id: Some(log_id(6, 41)),
            leader_commit: None,
            entries: vec![
                Entry {
                    log_id: log_id(7, 42),
                    payload: EntryPayload::Blank,
                },
                Entry {
                    log_id: log_id(7, 43),
                    payload: EntryPayload::Normal(EncodedProposal(Bytes::from_static(b"bytes"))),
                },
                Entry {
                    log_id: log_id(7, 44),
                    payload: EntryPayload::Membership(membership),
                },
            ],
        };
        let bytes = append_to_proto(request.clone()).unwrap().encode_to_vec();
        let decoded = append_from_proto(proto::AppendRequest::decode(&bytes[..]).unwrap()).unwrap();
        assert_eq!(
            (decoded.vote, decoded.prev_log_id, decoded.leader_commit),
            (request.vote, request.prev_log_id, None)
        );
        assert_eq!(decoded.entries, request.entries);
    }

    /// openraft's own type decides this form, which the log and the snapshots store.
    #[test]
    fn membership_keeps_its_released_form() {
        let nodes = BTreeMap::from([1, 2, 3].map(|id| (id, BasicNode::new(format!("node{id}:8300")))));
        let membership = openraft::Membership::new(vec![[1].into(), [1, 2].into()], nodes).unwrap();
        #[derive(serde::Serialize)]
        struct Released {
            configs: Vec<Vec<u64>>,
            nodes: BTreeMap<u64, serde_json::Value>,
        }
        let released = Released {
            configs: vec![vec![1], vec![1, 2]],
            nodes: BTreeMap::from([1, 2, 3].map(|id| (id, serde_json::json!({"addr": format!("node{id}:8300")})))),
        };
        let bytes = pack(&released).unwrap();
        assert_eq!(pack(&membership).unwrap(), bytes);
        assert_eq!(
            unpack::<openraft::Membership<u64, BasicNode>>(&bytes).unwrap(),
            membership
        );
    }

    #[test]
    fn append_request_with_gap_is_rejected() {
        let request = |previous: Option<u64>, indexes: &[u64]| proto::AppendRequest {
            vote: Some(vote_to_proto(&Vote::new_committed(7, 3))),
            previous: previous.map(|index| proto::LogId { term: 6, index }),
            committed: None,
            entries: indexes
                .iter()
                .map(|index| proto::LogEntry {
                    term: 7,
                    index: *index,
                    payload: None,
                })
                .collect(),
        };
        for (previous, indexes) in [
            (None, &[1][..]),
            (Some(39), &[47]),
            (Some(39), &[40, 42]),
            (Some(39), &[39]),
        ] {
            assert!(
                append_from_proto(request(previous, indexes)).is_err(),
                "{previous:?} {indexes:?}"
            );
        }
        for (previous, indexes) in [(None, &[0, 1][..]), (Some(39), &[]), (Some(39), &[40, 41])] {
            assert!(
                append_from_proto(request(previous, indexes)).is_ok(),
                "{previous:?} {indexes:?}"
            );
        }
    }

    #[test]
    fn append_result_round_trips() {
        for result in [
            Ok(None),
            Ok(Some(log_id(3, 4))),
            Err(AppendError::Conflict {
                log_id: log_id(3, 4),
                hint: None,
            }),
            Err(AppendError::HigherVote(Vote::new(9, 2))),
        ] {
            let bytes = result_to_proto(result.clone()).encode_to_vec();
            assert_eq!(
                result_from_proto(proto::AppendResponse::decode(&bytes[..]).unwrap()).unwrap(),
                result
            );
        }
    }
}
