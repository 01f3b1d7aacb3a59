//! JSON that is passed on unparsed, exactly as PostgreSQL serialized it.

use std::error::Error;

use serde::de::DeserializeOwned;
use tokio_postgres::types::{FromSql, Type};

use crate::StoreError;

/// The serialized form of a `json` or `jsonb` value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JsonText(pub String);

impl JsonText {
    /// Serializes a value.
    pub fn of(value: &impl serde::Serialize) -> serde_json::Result<Self> {
        serde_json::to_string(value).map(Self)
    }

    /// # Errors
    /// [`StoreError::Internal`] if the JSON does not match the type.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, StoreError> {
        let name = std::any::type_name::<T>();
        serde_json::from_str(&self.0).map_err(|error| StoreError::Internal(format!("failed to decode {name}: {error}")))
    }
}

impl FromSql<'_> for JsonText {
    fn from_sql(kind: &Type, mut raw: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        if *kind == Type::JSONB {
            raw = raw.strip_prefix(&[1]).ok_or("jsonb of an unknown version")?;
        }
        Ok(Self(std::str::from_utf8(raw)?.to_owned()))
    }

    fn accepts(kind: &Type) -> bool {
        [Type::JSON, Type::JSONB].contains(kind)
    }
}
