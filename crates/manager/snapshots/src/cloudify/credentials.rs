//! Passwords and secrets, from Cloudify's keys to this cluster's.

use std::path::Path;

use conclave_secrets::{Passphrase, Secrets};
use conclave_store::{SealedKind, SealedPlace};
use serde_json::Value;

use super::{damaged, json};
use crate::SnapshotError;

const SECURITY: &str = "rest-security.conf";
/// Before 4.4.
const SALT: &str = "hash_salt.json";
/// What every Fernet token begins with.
const TOKEN: &str = "gAAAAA";

/// As far as the snapshot has them.
pub(super) struct Keys {
    salt: Option<String>,
    encryption: Option<Passphrase>,
}

impl Keys {
    pub(super) fn read(unpacked: &Path) -> Result<Self, SnapshotError> {
        let read = |name| {
            Some(unpacked.join(name))
                .filter(|file| file.exists())
                .map_or(Ok(Value::Null), |file| json(&file))
        };
        let (security, salt) = (read(SECURITY)?, read(SALT)?);
        let key = |text| Passphrase::of_key(text).ok_or_else(|| damaged(SECURITY, "encryption_key is not a valid key"));
        Ok(Self {
            salt: security["hash_salt"].as_str().or(salt.as_str()).map(str::to_owned),
            encryption: security["encryption_key"].as_str().map(key).transpose()?,
        })
    }

    /// As it is stored. Without the salt no password fits.
    pub(super) fn password(&self, user: &Value) -> String {
        let hash = user["password"].as_str().or(user["password_hash"].as_str());
        self.salt
            .as_ref()
            .zip(hash)
            .map(|(salt, hash)| conclave_auth::imported_password(salt, hash))
            .unwrap_or_default()
    }

    pub(super) fn advice(&self) -> &'static str {
        match self.salt {
            Some(_) => {
                "The first administrator keeps the password of this cluster; other users keep their own passwords"
            }
            None => {
                "The first administrator keeps the password of this cluster. Other users need `cfy users \
                 set-password`, because the snapshot has no password salt"
            }
        }
    }

    /// Replaces what is secret in a secret or a provider by sealed texts, as PostgreSQL reads bytes.
    pub(super) async fn reseal(&self, kind: &str, object: &mut Value, secrets: &Secrets) -> Result<(), SnapshotError> {
        let text = |field: &str| object[field].as_str().map(str::to_owned);
        let (tenant, name) = (
            text("tenant_name").unwrap_or_default(),
            ["key", "name", "id"].into_iter().find_map(text).unwrap_or_default(),
        );
        for (field, sealed) in [
            ("value", SealedKind::Value),
            ("provider_options", SealedKind::ProviderOptions),
            ("connection_parameters", SealedKind::ProviderConnection),
        ] {
            let plain = match (object[field].take(), &self.encryption) {
                (Value::Null, _) => continue,
                (Value::String(token), Some(key)) if token.starts_with(TOKEN) => {
                    key.decrypt(&token).ok_or_else(|| {
                        damaged(
                            format!("{kind}, {name}"),
                            format!("the key in {SECURITY} cannot decrypt it"),
                        )
                    })?
                }
                (Value::String(text), _) => text,
                (other, _) => other.to_string(),
            };
            let place = SealedPlace {
                kind: sealed,
                tenant: tenant.clone(),
                name: name.clone(),
            };
            object[field] = format!("\\x{}", hex::encode(secrets.seal(&place, &plain).await?)).into();
        }
        object["id"] = name.into();
        Ok(())
    }
}
