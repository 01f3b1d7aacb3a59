//! Converts passwords and secrets from Cloudify's keys to this cluster's keys.

use std::collections::HashSet;
use std::path::Path;

use conclave_secrets::{Passphrase, Provider, Secrets};
use conclave_store::{EncryptedValueKind, EncryptedValueLocation};
use serde_json::Value;

use super::importer::{Importer, Index, Key, ORPHAN, RowFile};
use super::model::{ImportedProvider, ImportedSecret, ImportedVisibility};
use super::source::Format;
use super::{Object, Result, damaged, take_json};

const SECURITY_FILE: &str = "rest-security.conf";
/// The file that holds the password salt before Cloudify 4.4.
const SALT_FILE: &str = "hash_salt.json";
/// The prefix of every Fernet token.
const FERNET_PREFIX: &str = "gAAAAA";
/// The length of the shortest Fernet token.
const MIN_FERNET_LENGTH: usize = 100;

/// The reason why a field of a secret or provider cannot be read.
enum Unreadable {
    MissingKey,
    WrongKey,
    InvalidSettings,
}

/// Cloudify's password salt and encryption key, if the snapshot includes them.
pub(super) struct Keys {
    salt: Option<String>,
    encryption: Option<Passphrase>,
}

impl Keys {
    pub(super) fn read(unpacked: &Path) -> Result<Self> {
        let security = take_json(&unpacked.join(SECURITY_FILE))?;
        let salt = take_json(&unpacked.join(SALT_FILE))?;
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
    pub(super) fn password_hash(&self, hash: Option<&str>) -> String {
        let Some(hash) = hash else {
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

    /// Decrypts a field if it is encrypted.
    fn decrypt(&self, field: Option<Value>) -> Result<Option<Value>, Unreadable> {
        let text = field.as_ref().and_then(Value::as_str).unwrap_or_default();
        if !text.starts_with(FERNET_PREFIX) || text.len() < MIN_FERNET_LENGTH {
            return Ok(field);
        }
        let key = self.encryption.as_ref().ok_or(Unreadable::MissingKey)?;
        let plaintext = key.decrypt(text).ok_or(Unreadable::WrongKey)?;
        Ok(Some(plaintext.into()))
    }

    /// Decrypts a field that holds a mapping.
    fn decrypt_settings(&self, field: Option<Value>) -> Result<Object, Unreadable> {
        let settings: serde_json::Result<Option<Object>> = match self.decrypt(field)? {
            Some(Value::String(text)) if text.is_empty() => Ok(None),
            Some(Value::String(text)) => serde_json::from_str(&text),
            other => serde_json::from_value(other.unwrap_or_default()),
        };
        settings
            .map(Option::unwrap_or_default)
            .map_err(|_| Unreadable::InvalidSettings)
    }
}

impl Importer {
    pub(super) fn import_secrets(&mut self) -> Result<()> {
        let providers = self.import_providers()?;
        let mut external_providers = HashSet::new();
        for provider in self
            .secrets
            .providers
            .iter()
            .filter(|provider| provider.type_name != "local")
        {
            external_providers.insert(Key::new(&provider.owner.tenant_name, &provider.name));
        }
        let mut secrets = Index::default();
        for secret in self.spool.read::<ImportedSecret>("secrets")? {
            let mut secret = secret?;
            let Some(key) = self.register(&mut secrets, "secret", &secret.owner, &secret.key)? else {
                continue;
            };
            let mut is_external = false;
            if let Some(name) = &secret.provider {
                let Some(provider) = providers.resolve(&key.tenant, name, &mut secret.provider_tenant) else {
                    self.report.add_problem(ORPHAN, key.describe("secret"));
                    continue;
                };
                is_external = external_providers.contains(&provider);
            }
            let converted = if is_external {
                self.convert_external_secret(&mut secret)
            } else {
                self.convert_local_secret(&key, &mut secret)
            };
            if let Err(reason) = converted {
                self.leave_out_unreadable(reason, key.describe("secret"))?;
                continue;
            }
            self.count("secrets");
            self.secrets.secrets.push(secret);
        }
        Ok(())
    }

    /// Reports a secret or provider. A wrong key fails the import, because it would affect all of them.
    fn leave_out_unreadable(&mut self, cause: Unreadable, subject: String) -> Result<()> {
        let reason = match cause {
            Unreadable::WrongKey => {
                return Err(damaged(
                    subject,
                    format!("the key in {SECURITY_FILE} cannot decrypt it"),
                ));
            }
            Unreadable::MissingKey => {
                "An encrypted secret or provider is left out: add Cloudify's rest-security.conf to the archive, or \
                 create it again"
            }
            Unreadable::InvalidSettings => "A secret or provider is left out because its settings are not a mapping",
        };
        self.report.add_problem(reason, subject);
        Ok(())
    }

    fn convert_external_secret(&self, secret: &mut ImportedSecret) -> Result<(), Unreadable> {
        let mut options = self.keys.decrypt_settings(secret.provider_options.take())?;
        // Cloudify returns a provider's numbers and mappings with their types.
        options.insert("value_type".into(), "json".into());
        secret.provider_options = Some(options.into());
        secret.value = None;
        Ok(())
    }

    fn convert_local_secret(&mut self, key: &Key, secret: &mut ImportedSecret) -> Result<(), Unreadable> {
        secret.provider_options = None;
        if self.source.format == Format::Dump {
            secret.value = self.keys.decrypt(secret.value.take())?;
            return Ok(());
        }
        let text = secret.value.as_ref().and_then(Value::as_str).unwrap_or_default();
        if secret.schema.is_none() && serde_json::from_str::<Value>(text).is_ok() {
            let reason = "If one of these secrets had a schema, its value becomes JSON text: create it again";
            self.report.add_problem(reason, key.describe("secret"));
        }
        Ok(())
    }

    fn import_providers(&mut self) -> Result<Index> {
        const NOUN: &str = "secrets provider";
        let mut providers = Index::default();
        for provider in self.spool.read::<ImportedProvider>("secrets_providers")? {
            let mut provider = provider?;
            let subject = Key::new(&provider.owner.tenant_name, &provider.name).describe(NOUN);
            let connection = match self.keys.decrypt_settings(provider.connection_parameters.take()) {
                Ok(connection) => connection,
                Err(reason) => {
                    self.leave_out_unreadable(reason, subject)?;
                    continue;
                }
            };
            if self
                .register(&mut providers, NOUN, &provider.owner, &provider.name)?
                .is_none()
            {
                continue;
            }
            if let Err(reason) = Provider::parse(&provider.type_name, &connection) {
                self.report
                    .add_problem(&format!("A secrets provider needs new settings: {reason}"), subject);
            }
            provider.connection_parameters = (!connection.is_empty()).then(|| connection.into());
            self.count("secrets_providers");
            self.secrets.providers.push(provider);
        }
        Ok(providers)
    }
}

/// The decrypted secrets and providers. They stay in memory until they are encrypted again.
#[derive(Default)]
pub(super) struct PlainSecrets {
    providers: Vec<ImportedProvider>,
    pub(super) secrets: Vec<ImportedSecret>,
}

impl PlainSecrets {
    /// Returns a secret that a tenant sees.
    pub(super) fn find(&self, tenant: &str, key: &str) -> Option<&ImportedSecret> {
        let mut named = self.secrets.iter().filter(|secret| secret.key == key);
        named.find(|secret| secret.owner.tenant_name == tenant || secret.owner.visibility == ImportedVisibility::Global)
    }

    pub(super) async fn write_encrypted(self, service: &Secrets, rows: &mut RowFile) -> Result<()> {
        for mut provider in self.providers {
            let key = Key::new(&provider.owner.tenant_name, &provider.name);
            let connection = &mut provider.connection_parameters;
            encrypt(service, EncryptedValueKind::ProviderConnection, &key, connection).await?;
            rows.write("secrets_providers", &provider)?;
        }
        for mut secret in self.secrets {
            let key = Key::new(&secret.owner.tenant_name, &secret.key);
            encrypt(service, EncryptedValueKind::Value, &key, &mut secret.value).await?;
            encrypt(
                service,
                EncryptedValueKind::ProviderOptions,
                &key,
                &mut secret.provider_options,
            )
            .await?;
            rows.write("secrets", &secret)?;
        }
        Ok(())
    }
}

/// Encrypts a field with this cluster's key. The result is in PostgreSQL's hex format for `bytea`.
async fn encrypt(service: &Secrets, kind: EncryptedValueKind, key: &Key, field: &mut Option<Value>) -> Result<()> {
    let plaintext = match field.take() {
        None => return Ok(()),
        Some(Value::String(text)) => text,
        Some(other) => other.to_string(),
    };
    let location = EncryptedValueLocation {
        kind,
        tenant: key.tenant.as_str().into(),
        name: key.id.clone(),
    };
    let ciphertext = service.encrypt(&location, &plaintext).await?;
    *field = Some(format!("\\x{}", hex::encode(ciphertext)).into());
    Ok(())
}
