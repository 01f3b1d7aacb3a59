//! JSON that is passed on unparsed, exactly as PostgreSQL serialized it.

use std::error::Error;

use tokio_postgres::types::{FromSql, Type};

/// The serialized form of a `json` or `jsonb` value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JsonText(pub String);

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
