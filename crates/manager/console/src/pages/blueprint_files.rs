//! Reads the files of a blueprint from the file server, with the user's rights.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_model::Blueprint;
use serde::de::IgnoredAny;

use crate::api::{ApiError, encode, parse_response, read_body};
use crate::visitor::Visitor;

/// Maximum size of a file that is read.
const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(PartialEq, Eq)]
pub(super) enum FileContent {
    Bytes(Bytes),
    TooLarge,
}

impl FileContent {
    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Self::Bytes(bytes) => std::str::from_utf8(bytes).ok(),
            Self::TooLarge => None,
        }
    }
}

fn directory(blueprint: &Blueprint) -> String {
    let tenant = encode(&blueprint.owner.tenant_name);
    format!("/resources/blueprints/{tenant}/{}/", encode(&blueprint.id))
}

pub(super) async fn file_names(visitor: &Visitor, blueprint: &Blueprint) -> Result<BTreeSet<String>, ApiError> {
    let response = visitor.api.download(&directory(blueprint)).await?;
    let index: BTreeMap<String, IgnoredAny> = parse_response(response).await?;
    Ok(index.into_keys().collect())
}

pub(super) async fn read_file(visitor: &Visitor, blueprint: &Blueprint, name: &str) -> Result<FileContent, ApiError> {
    let path = format!("{}{}", directory(blueprint), encode(name));
    let response = visitor.api.download(&path).await?;
    let length = response.headers().get(http::header::CONTENT_LENGTH);
    let size = length.and_then(|size| size.to_str().ok()?.parse::<u64>().ok());
    if size.is_none_or(|size| size > MAX_FILE_BYTES) {
        return Ok(FileContent::TooLarge);
    }
    read_body(response.into_body()).await.map(FileContent::Bytes)
}
