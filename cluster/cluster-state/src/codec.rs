//! The encodings of commands, responses and the state. MessagePack is written with field names, so other versions skip
//! unknown fields and give missing fields their defaults.
//!
//! These functions are deliberately not generic. Serde generates over a million lines of LLVM IR for these types, and
//! a generic function would make the optimized crate `consensus` compile them, once more for its tests.

use std::io::{self, Read, Write};

use crate::{ClusterState, Command, Proposal, Response};

fn invalid_data(error: rmp_serde::decode::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

pub fn encode_proposal(proposal: &Proposal) -> io::Result<Vec<u8>> {
    rmp_serde::to_vec_named(proposal).map_err(io::Error::other)
}

pub fn decode_proposal(bytes: &[u8]) -> io::Result<Proposal> {
    rmp_serde::from_slice(bytes).map_err(invalid_data)
}

pub fn encode_response(response: &Response) -> io::Result<Vec<u8>> {
    rmp_serde::to_vec_named(response).map_err(io::Error::other)
}

pub fn decode_response(bytes: &[u8]) -> io::Result<Response> {
    rmp_serde::from_slice(bytes).map_err(invalid_data)
}

pub fn encode_state(state: &ClusterState, writer: &mut dyn Write) -> io::Result<()> {
    rmp_serde::encode::write_named(writer, state).map_err(io::Error::other)
}

pub fn decode_state(reader: &mut dyn Read) -> io::Result<ClusterState> {
    rmp_serde::from_read(reader).map_err(invalid_data)
}

/// Decodes the command that initializes a cluster, which is stored as JSON until the first start.
pub fn decode_json_command(text: &[u8]) -> io::Result<Command> {
    Ok(serde_json::from_slice(text)?)
}
