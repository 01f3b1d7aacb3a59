//! Typed IDs and names (docs/reference/rest-api.md#names-and-times).
//!
//! Any string can be looked up, because a snapshot may have imported names that are no longer accepted. The name of a
//! resource that is being created is a [`New`], which only exists if it is valid.

use std::borrow::{Borrow, Cow};
use std::ops::Deref;

use bytes::BytesMut;
use conclave_types::uuid_id;
use postgres_types::{FromSql, IsNull, ToSql, Type, to_sql_checked};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize};

use crate::InvalidInput;

/// The rules for the names of one kind of resource.
pub trait Name: From<String> + JsonSchema {
    /// What error messages call the name.
    const ARGUMENT: &str;
    const MAX_LENGTH: usize = 256;
    const STARTS_WITH_LETTER: bool = false;
    /// Names that are paths of the API.
    const RESERVED: &[&str] = &[];
}

/// The longest name that can be the name of a directory.
const DIRECTORY_NAME_MAX: usize = 255;
/// The longest name that can be the name of an archive.
const ARCHIVE_NAME_MAX: usize = DIRECTORY_NAME_MAX - ".tar.bz2".len();

type SqlError = Box<dyn std::error::Error + Sync + Send>;

macro_rules! names {
    ($($name:ident $argument:literal $example:literal { $($rule:item)* })*) => {$(
        #[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
        #[schemars(inline, example = &$example)]
        pub struct $name(pub String);

        impl Name for $name {
            const ARGUMENT: &str = $argument;
            $($rule)*
        }

        impl From<String> for $name {
            fn from(text: String) -> Self {
                Self(text)
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                Self(text.to_owned())
            }
        }

        impl $name {
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl PartialEq<str> for $name {
            fn eq(&self, other: &str) -> bool {
                self.0 == other
            }
        }

        impl PartialEq<&str> for $name {
            fn eq(&self, other: &&str) -> bool {
                self.0 == *other
            }
        }

        impl ToSql for $name {
            fn to_sql(&self, column: &Type, out: &mut BytesMut) -> Result<IsNull, SqlError> {
                self.0.to_sql(column, out)
            }

            fn accepts(column: &Type) -> bool {
                <String as ToSql>::accepts(column)
            }

            to_sql_checked!();
        }

        impl FromSql<'_> for $name {
            fn from_sql(column: &Type, raw: &[u8]) -> Result<Self, SqlError> {
                String::from_sql(column, raw).map(Self)
            }

            fn accepts(column: &Type) -> bool {
                <String as FromSql>::accepts(column)
            }
        }

        impl Deref for $name {
            type Target = str;

            fn deref(&self) -> &str {
                &self.0
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&self.0)
            }
        }
    )*};
}

names! {
    AgentName "name" "vm_4f7c2a" {}
    BlueprintId "blueprint_id" "web-shop" {
        const MAX_LENGTH: usize = ARCHIVE_NAME_MAX;
        const STARTS_WITH_LETTER: bool = true;
    }
    DeploymentGroupId "group_id" "europe" {}
    DeploymentId "deployment_id" "shop-berlin" {
        const MAX_LENGTH: usize = DIRECTORY_NAME_MAX;
        const RESERVED: &[&str] = &["inter-deployment-dependencies"];
    }
    FilterId "filter_id" "production" {}
    GroupName "group_name" "developers" { const RESERVED: &[&str] = &["users"]; }
    LogBundleId "log_bundle_id" "outage-0412" {}
    NodeId "node_id" "web_server" {}
    NodeInstanceId "node_instance_id" "web_server_k3x9qa" {}
    ProviderName "name" "vault" {}
    ScheduleId "schedule_id" "nightly-heal" {}
    SecretKey "key" "db_password" {}
    SiteName "site_name" "berlin" {}
    SnapshotId "snapshot_id" "before-upgrade" {
        const MAX_LENGTH: usize = ARCHIVE_NAME_MAX;
    }
    TenantName "tenant_name" "default_tenant" {
        const MAX_LENGTH: usize = DIRECTORY_NAME_MAX;
        const RESERVED: &[&str] = &["users", "user-groups"];
    }
    TokenId "id" "h7Kq2mXw9c" {}
    UpdateId "id" "shop-berlin-0b7d6e1a-52c4-4f0e-9d43-8a1f6c2e7b90" {}
    Username "username" "alice" { const STARTS_WITH_LETTER: bool = true; }
    WebhookName "name" "team-chat" {}
}

uuid_id!(DependencyId);
uuid_id!(ExecutionGroupId);
uuid_id!(ModificationId);
uuid_id!(PluginId);
uuid_id!(PluginsUpdateId);

/// A name that is valid for a new resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct New<T>(T);

impl<T: Name> New<T> {
    /// # Errors
    /// Fails if the name is too long or reserved, or contains illegal characters.
    pub fn parse(name: String) -> Result<Self, InvalidInput> {
        let argument = T::ARGUMENT;
        let max = T::MAX_LENGTH;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~".contains(c);
        let is_valid =
            name.len() <= max && name.chars().all(is_allowed) && name.starts_with(|c: char| c.is_ascii_alphanumeric());
        Err(InvalidInput(if !is_valid {
            format!(
                "The `{argument}` argument contains illegal characters. In place of {name:?}, use 1 to {max} letters, \
                 digits, `-`, `.`, `_` and `~`, with a letter or digit first"
            )
        } else if T::STARTS_WITH_LETTER && !name.starts_with(|c: char| c.is_ascii_alphabetic()) {
            format!("{argument} {name}: it must begin with a letter")
        } else if T::RESERVED.contains(&name.as_str()) {
            format!("{argument} {name}: that name is reserved by the API")
        } else {
            return Ok(Self(name.into()));
        }))
    }

    pub fn into_inner(self) -> T {
        self.0
    }
}

impl<T> Deref for New<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<'de, T: Name> Deserialize<'de> for New<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

impl<T: Name> JsonSchema for New<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        format!("New{}", T::schema_name()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let first = if T::STARTS_WITH_LETTER { "A-Za-z" } else { "A-Za-z0-9" };
        let pattern = format!("^[{first}][A-Za-z0-9._~-]*$");
        let examples = T::json_schema(generator).remove("examples");
        json_schema!({"type": "string", "pattern": pattern, "maxLength": T::MAX_LENGTH, "examples": examples})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_names_follow_the_rules_of_their_kind() {
        assert_eq!(&**New::<SiteName>::parse("7.a-b_c~".into()).unwrap(), "7.a-b_c~");
        for name in ["", ".hidden", "a/b", "a b", "ä", "a\0", &"a".repeat(257)] {
            let error = New::<SiteName>::parse(name.into()).unwrap_err();
            assert!(error.0.contains("`site_name` argument"), "{name}");
        }
        assert!(New::<BlueprintId>::parse("7a".into()).is_err());
        assert!(New::<BlueprintId>::parse("a".repeat(248)).is_err());
        assert!(New::<TenantName>::parse("users".into()).is_err());
    }
}
