//! Settings of the whole cluster, the provider context, and the license. Conclave needs no license, but setup scripts
//! upload one anyway.

use conclave_auth::{LOCKOUT_MINUTES, MAX_FAILED_LOGINS};
use conclave_model::{
    Config, ConfigFilters, ErrorCode, JsonObject, License, List, ListOptions, ProviderContext, SetCustomerId,
    SetProviderContext, SetSetting, Setting, StatusText, Strictness, json_type,
};
use serde_json::{Value, json};

use crate::{Error, Result, Session};

/// The scope and name of the setting that stores the license.
const LICENSE: &str = "license";

impl Session {
    /// Returns the settings. A value set for the cluster takes precedence over this node's configuration file.
    async fn settings(&self) -> Result<Vec<Setting>> {
        let number = |kind: &str, min: i32, max: i64| json!({"type": kind, "minimum": min, "maximum": max});
        let count = number("integer", -1, 1_000_000);
        let fixed = Value::Null;
        let local = self.workflows.get();
        let definitions = [
            ("workflow", "task_retries", json!(local.task_retries), count.clone()),
            (
                "workflow",
                "task_retry_interval",
                json!(local.task_retry_interval),
                number("number", 0, 1_000_000),
            ),
            ("workflow", "subgraph_retries", json!(local.subgraph_retries), count),
            (
                "rest",
                "default_page_size",
                json!(List::<()>::DEFAULT_SIZE),
                number("integer", 1, ListOptions::MAX_SIZE),
            ),
            (
                "rest",
                "failed_logins_before_account_lock",
                json!(MAX_FAILED_LOGINS),
                fixed.clone(),
            ),
            ("rest", "account_lock_period", json!(LOCKOUT_MINUTES), fixed.clone()),
            ("rest", "file_server_type", json!("local"), fixed),
        ];
        let mut stored = self.store.settings_get("workflow").await?;
        stored.extend(self.store.settings_get("rest").await?);
        let setting = |(scope, name, default, schema): (&str, &str, Value, Value)| {
            let stored = stored.get(name);
            Setting {
                name: name.into(),
                scope: scope.into(),
                value: stored
                    .map(|stored| stored.value.clone())
                    .filter(|value| !value.is_null())
                    .unwrap_or(default),
                is_editable: !schema.is_null(),
                schema,
                admin_only: false,
                updated_at: stored.map(|stored| stored.updated_at),
                updater_name: stored.map(|stored| stored.updater_name.clone()),
            }
        };
        Ok(definitions.map(setting).into())
    }

    pub async fn config_get(&self, filters: ConfigFilters) -> Result<Config> {
        let is_requested = |name: &str| filters.scope.as_ref().is_none_or(|scope| scope == name);
        let mut items = self.settings().await?;
        items.retain(|setting| is_requested(&setting.scope));
        let authorization = is_requested("authorization").then(|| self.authorization());
        Ok(Config {
            metadata: JsonObject::new(),
            items,
            authorization,
        })
    }

    /// Returns one setting, identified as `name` or `scope.name`.
    pub async fn setting_get(&self, name: String) -> Result<Setting> {
        let is_match =
            |setting: &Setting| setting.name == name || format!("{}.{}", setting.scope, setting.name) == name;
        let found = self.settings().await?.into_iter().find(is_match);
        found.ok_or_else(|| Error::not_found(format!("Config {name} not found")))
    }

    pub async fn setting_set(&self, name: String, SetSetting { value, .. }: SetSetting) -> Result<Setting> {
        let Setting {
            scope,
            name,
            schema,
            is_editable,
            ..
        } = self.setting_get(name).await?;
        if !is_editable {
            return Err(Error::conflict(format!("{scope}.{name} is not editable")));
        }
        // `cfy` sends all values as strings.
        let value = value
            .as_str()
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or(value);
        let is_fraction = json_type(&schema) == Some("integer") && value.is_f64();
        if !value.is_null() && (is_fraction || !jsonschema::is_valid(&schema, &value)) {
            return Err(Error::conflict(format!("{name}: {value} does not match {schema}")));
        }
        self.store
            .setting_put(&self.writable_cluster()?, &scope, &name, &value)
            .await?;
        self.setting_get(name).await
    }

    /// Plugins expect the provider context to exist, so a default is returned if none was set.
    pub async fn provider_context_get(&self) -> Result<ProviderContext> {
        let stored = self.store.provider_context_get().await?;
        let (name, context) = stored.unwrap_or_else(|| ("provider".into(), json!({"cloudify": {}})));
        Ok(ProviderContext {
            id: "CONTEXT".into(),
            name,
            context,
        })
    }

    pub async fn provider_context_set(&self, request: SetProviderContext, replace: bool) -> Result<StatusText> {
        if !self
            .store
            .provider_context_put(
                &self.writable_cluster()?,
                &request.name,
                &request.context.into(),
                replace,
            )
            .await?
        {
            return Err(Error::conflict(
                "a provider context already exists: use update=true to replace it",
            ));
        }
        Ok(StatusText { status: "ok".into() })
    }

    pub async fn license_list(&self) -> Result<List<License>> {
        let stored = self
            .store
            .settings_get(LICENSE)
            .await?
            .into_values()
            .map(|setting| setting.value);
        let licenses = stored.filter(Value::is_object).map(serde_json::from_value);
        Ok(List::complete(licenses.collect::<Result<_, _>>()?))
    }

    pub async fn license_check(&self) -> Result<StatusText> {
        Ok(StatusText { status: "ok".into() })
    }

    async fn license_store(&self, license: License) -> Result<License> {
        self.store
            .setting_put(&self.writable_cluster()?, LICENSE, LICENSE, &json!(license))
            .await?;
        Ok(license)
    }

    pub async fn license_upload(&self, file: Vec<u8>) -> Result<License> {
        let invalid =
            |reason: String| Error::new(ErrorCode::InvalidYaml, format!("this is not a license file: {reason}"));
        let text = conclave_yaml::decode(file).map_err(|error| invalid(error.to_string()))?;
        // The signature is a binary YAML value, and it is never verified.
        let file = conclave_yaml::to_json(&text.replace("!!binary", "")).map_err(|error| invalid(error.to_string()))?;
        let section = file
            .get(LICENSE)
            .cloned()
            .ok_or_else(|| invalid("it has no section `license`".into()))?;
        let license = conclave_model::parse(LICENSE, section, Strictness::Lenient).map_err(|error| invalid(error.0))?;
        self.license_store(license).await
    }

    pub async fn license_customer_set(&self, request: SetCustomerId) -> Result<License> {
        if !self.license_list().await?.items.is_empty() {
            return Err(Error::conflict("a license already exists: remove it first"));
        }
        self.license_store(License {
            customer_id: request.customer_id.into(),
            ..License::default()
        })
        .await
    }

    pub async fn license_remove(&self) -> Result<()> {
        Ok(self
            .store
            .setting_put(&self.writable_cluster()?, LICENSE, LICENSE, &Value::Null)
            .await?)
    }
}
