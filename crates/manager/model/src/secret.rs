//! Secrets and their providers (docs/security/secrets.md).

use std::collections::BTreeMap;

use conclave_types::Credential;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    JsonObject, Ownership, ProviderName, SecretKey, SetVisibility, TenantName, Time, Username, VisibilityLevel,
};

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Secret {
    pub key: SecretKey,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub updated_at: Time,
    pub is_hidden_value: bool,
    /// A JSON Schema for the value.
    pub schema: Value,
    pub provider_name: Option<ProviderName>,
    pub provider_options: Value,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SecretWithValue {
    #[serde(flatten)]
    pub secret: Secret,
    /// An empty string, unless the secret itself was requested by a user who may read it.
    pub value: Value,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GetSecretOptions {
    pub _skip_value: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SecretSettings {
    /// A string, unless the secret has a schema.
    pub value: Option<Value>,
    /// Hides the value from users other than the owner and the tenant's managers.
    pub is_hidden_value: Option<bool>,
    pub provider_name: Option<ProviderName>,
    pub provider_options: JsonObject,
    #[serde(flatten)]
    pub visibility: SetVisibility,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreateSecret {
    #[serde(flatten)]
    pub settings: SecretSettings,
    pub schema: JsonObject,
    pub update_if_exists: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateSecret {
    #[serde(flatten)]
    pub settings: SecretSettings,
    /// The new owner.
    pub creator: Option<Username>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ExportSecrets {
    /// Encrypts the values.
    pub _passphrase: Option<Credential>,
    /// Adds the owner and the times.
    pub _include_metadata: bool,
}

/// A secret in the file format that Cloudify managers exchange.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ExportedSecret {
    pub key: SecretKey,
    /// Null if a provider holds the value.
    pub value: Option<String>,
    pub visibility: VisibilityLevel,
    pub tenant_name: TenantName,
    pub is_hidden_value: bool,
    pub encrypted: bool,
    pub schema: Option<Value>,
    pub provider: Option<ProviderName>,
    pub provider_options: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub creator: Option<Username>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Time>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updated_at: Option<Time>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ImportSecrets {
    /// Secrets as they were exported. Each one is validated separately.
    pub secrets_list: Vec<Value>,
    /// The tenant to use in place of each exported tenant.
    #[serde(default)]
    pub tenant_map: BTreeMap<String, TenantName>,
    pub passphrase: Option<Credential>,
    #[serde(default)]
    pub override_collisions: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SecretsImport {
    /// The keys that already existed, by tenant.
    pub colliding_secrets: BTreeMap<String, Vec<String>>,
    /// The errors of each rejected secret, by its position and then by field.
    pub secrets_errors: BTreeMap<usize, JsonObject>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SecretsProvider {
    pub id: ProviderName,
    pub name: ProviderName,
    #[serde(flatten)]
    pub owner: Ownership,
    pub created_at: Time,
    pub updated_at: Time,
    #[serde(rename = "type")]
    pub type_name: String,
    /// Null, unless the provider itself was requested by a user who may read its credentials.
    pub connection_parameters: Option<JsonObject>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProviderSettings {
    pub name: Option<ProviderName>,
    #[serde(rename = "type")]
    pub type_name: Option<String>,
    pub connection_parameters: JsonObject,
    #[serde(flatten)]
    pub visibility: SetVisibility,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CreateProvider {
    #[serde(flatten)]
    pub settings: ProviderSettings,
    /// Only checks that the provider is reachable.
    pub test: bool,
}
