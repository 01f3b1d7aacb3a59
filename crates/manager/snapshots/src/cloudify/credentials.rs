//! Converts passwords and secrets from Cloudify's keys to this cluster's keys.

use std::path::Path;

use conclave_secrets::{Passphrase, Secrets};
use conclave_store::{EncryptedValueKind, EncryptedValueLocation};
use serde_json::Value;

use super::{damaged, read_json};
use crate::SnapshotError;

const SECURITY_FILE: &str = "rest-security.conf";
/// The file that holds the password salt before Cloudify 4.4.
const SALT_FILE: &str = "hash_salt.json";
/// The prefix of every Fernet token.
const FERNET_PREFIX: &str = "gAAAAA";

/// Cloudify's password salt and encryption key, if the snapshot includes them.
pub(super) struct Keys {
    salt: Option<String>,
    encryption: Option<Passphrase>,
}

impl Keys {
    pub(super) fn read(unpacked: &Path) -> Result<Self, SnapshotError> {
        let read = |name| {
            Some(unpacked.join(name))
                .filter(|file| file.exists())
                .map_or(Ok(Value::Null), |file| read_json(&file))
        };
        let security = read(SECURITY_FILE)?;
        let salt = read(SALT_FILE)?;
        let key = |text| {
            Passphrase::from_cloudify_key(text)
                .ok_or_else(|| damaged(SECURITY_FILE, "encryption_key is not a valid key"))
        };
        Ok(Self {
            salt: security["hash_salt"].as_str().or(salt.as_str()).map(str::to_owned),
            encryption: security["encryption_key"].as_str().map(key).transpose()?,
        })
    }

    /// Returns a user's password hash in the form that is stored. Without the salt it is empty, so that no password
    /// matches.
    pub(super) fn password_hash(&self, user: &Value) -> String {
        let Some(hash) = user["password"].as_str().or(user["password_hash"].as_str()) else {
            // Cloudify stores no password for a user who has logged in through LDAP or Okta. An administrator links the
            // latter.
            return conclave_store::AccountSource::Ldap.name().into();
        };
        self.salt
            .as_ref()
            .map(|salt| conclave_auth::imported_password(salt, hash))
            .unwrap_or_default()
    }

    pub(super) fn password_note(&self) -> &'static str {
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

    /// Re-encrypts the sensitive fields of a secret or secrets provider with this cluster's key. The results are in
    /// PostgreSQL's hex format for `bytea`.
    pub(super) async fn reencrypt(
        &self,
        kind: &str,
        object: &mut Value,
        secrets: &Secrets,
    ) -> Result<(), SnapshotError> {
        let text = |field: &str| object[field].as_str().map(str::to_owned);
        let tenant = text("tenant_name").unwrap_or_default();
        let name = ["key", "name", "id"].into_iter().find_map(text).unwrap_or_default();
        for (field, field_kind) in [
            ("value", EncryptedValueKind::Value),
            ("provider_options", EncryptedValueKind::ProviderOptions),
            ("connection_parameters", EncryptedValueKind::ProviderConnection),
        ] {
            let plaintext = match (object[field].take(), &self.encryption) {
                (Value::Null, _) => continue,
                (Value::String(token), Some(key)) if token.starts_with(FERNET_PREFIX) => {
                    key.decrypt(&token).ok_or_else(|| {
                        damaged(
                            format!("{kind}, {name}"),
                            format!("the key in {SECURITY_FILE} cannot decrypt it"),
                        )
                    })?
                }
                (Value::String(text), _) => text,
                (other, _) => other.to_string(),
            };
            let associated_data = EncryptedValueLocation {
                kind: field_kind,
                tenant: tenant.as_str().into(),
                name: name.clone(),
            };
            object[field] = format!(
                "\\x{}",
                hex::encode(secrets.encrypt(&associated_data, &plaintext).await?)
            )
            .into();
        }
        object["id"] = name.into();
        Ok(())
    }
}
