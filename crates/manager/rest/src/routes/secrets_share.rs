//! Secrets that move between managers: export and import, as files that Cloudify's managers read and write.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{RawQuery, State};
use conclave_intake::{boolean, check_id};
use conclave_secrets::Passphrase;
use conclave_store::{NewSecret, Resource, SecretChange, SecretRow, StoreError};
use serde_json::{Map, Value, json};

use super::secrets::{is_trusted, options_place, owner, stored_text, value_place};
use crate::body::Body;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, flag, pairs};
use crate::shape::Kind::{Flag, List, Mapping, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

/// Thousands of secrets with keys and certificates fit.
const IMPORT_BYTES_MAX: usize = 64 << 20;

pub(super) fn routes() -> Routes {
    Routes::default()
        .post("/secrets/share/import", "secret_import", import)
        .takes(List, &["secrets_list"])
        .takes(Mapping, &["tenant_map"])
        .takes(Text, &["passphrase"])
        .takes(Flag, &["override_collisions"])
        .bodies_up_to(IMPORT_BYTES_MAX)
        .get("/secrets/share/export", "secret_export", export)
}

async fn key_of(passphrase: Option<&str>) -> Result<Option<Passphrase>, ApiError> {
    let Some(passphrase) = passphrase.filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let passphrase = passphrase.to_owned();
    let made = tokio::task::spawn_blocking(move || Passphrase::new(&passphrase)).await;
    made.map(Some).map_err(|error| ApiError::internal(error.to_string()))
}

/// The secrets that the caller sees, with their values. Hidden ones of others are left out.
async fn export(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let mut asked = Asked::read(Resource::SECRETS, caller.scope(), query.as_deref())?;
    asked.query.size = None;
    let parameters = pairs(query.as_deref());
    let parameter = |name: &str| {
        parameters
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    };
    let passphrase = key_of(parameter("_passphrase")).await?;
    let include: Option<Vec<&str>> = parameter("_include").map(|fields| fields.split(',').collect());
    let wants = |field: &str| include.as_ref().is_none_or(|fields| fields.contains(&field));
    let listed = state.store.list(Resource::SECRETS, &asked.query).await?.items;
    let text = |object: &Value, field: &str| object[field].as_str().unwrap_or_default().to_owned();
    let wanted: Vec<(String, String)> = listed
        .iter()
        .map(|one| (text(one, "tenant_name"), text(one, "key")))
        .collect();
    let times: BTreeMap<_, _> = wanted.iter().zip(&listed).collect();
    let mut exported = Vec::new();
    for secret in state.store.secrets_get(&wanted).await? {
        if secret.is_hidden && !is_trusted(&caller, &secret) {
            continue;
        }
        let mut object = exported_secret(&state, &caller, &secret, passphrase.as_ref(), wants("value")).await?;
        if flag(query.as_deref(), "_include_metadata") {
            let at = times.get(&(secret.tenant.clone(), secret.key.clone()));
            let at = |field: &str| at.map(|object| object[field].clone());
            object.insert("creator".into(), secret.creator.clone().into());
            object.insert("created_at".into(), at("created_at").into());
            object.insert("updated_at".into(), at("updated_at").into());
        }
        object.retain(|field, _| wants(field));
        exported.push(Value::Object(object));
    }
    Ok(Json(exported.into()))
}

async fn exported_secret(
    state: &RestState,
    caller: &Caller,
    secret: &SecretRow,
    passphrase: Option<&Passphrase>,
    with_value: bool,
) -> Result<Map<String, Value>, ApiError> {
    // What a provider has stays there: the importing side reads it from its own.
    let is_here = secret.value.is_some();
    let value = match &secret.value {
        Some(sealed) if with_value => {
            let text = state
                .secrets
                .open(&value_place(&secret.tenant, &secret.key), sealed)
                .await?;
            match passphrase {
                Some(passphrase) => Some(passphrase.encrypt(&text)?),
                None => Some(text),
            }
        }
        _ => None,
    };
    let options = match &secret.provider_options {
        Some(sealed) if is_trusted(caller, secret) => {
            let text = state
                .secrets
                .open(&options_place(&secret.tenant, &secret.key), sealed)
                .await?;
            serde_json::from_str(&text).unwrap_or_default()
        }
        _ => Value::Null,
    };
    let object = json!({
        "key": secret.key, "value": value, "visibility": secret.visibility.as_str(), "tenant_name": secret.tenant,
        "is_hidden_value": secret.is_hidden, "encrypted": is_here && passphrase.is_some(), "schema": secret.schema,
        "provider": secret.provider.as_ref().map(|provider| &provider.name), "provider_options": options,
    });
    Ok(object.as_object().cloned().unwrap_or_default())
}

/// What is wrong with one secret of an import, by field.
type Faults = Map<String, Value>;

/// Stores each secret that is in order, and says of each other one what is wrong with it.
async fn import(State(state): State<RestState>, caller: Caller, body: Body) -> Result<Json<Object>, ApiError> {
    let Some(Value::Array(secrets)) = body.get("secrets_list") else {
        return Err(ApiError::bad("secrets_list: a list is expected"));
    };
    let renamed = body.object("tenant_map")?;
    let mut missing = Vec::new();
    for tenant in renamed.into_iter().flat_map(Map::values) {
        let tenant = tenant
            .as_str()
            .ok_or_else(|| ApiError::bad("tenant_map: names are expected"))?;
        if !state.store.tenant_exists(tenant).await? {
            missing.push(tenant);
        }
    }
    if !missing.is_empty() {
        return Err(ApiError::bad(format!(
            "The following destination tenants do not exist on the Manager: {}",
            missing.join(", ")
        )));
    }
    let import = Import {
        state: &state,
        caller: &caller,
        passphrase: key_of(body.text("passphrase")?).await?,
        overrides: body.flag("override_collisions")?.unwrap_or(false),
    };
    let (mut errors, mut colliding) = (Map::new(), BTreeMap::<String, Vec<String>>::new());
    for (index, secret) in secrets.iter().enumerate() {
        let mut secret = secret.as_object().cloned().unwrap_or_default();
        let tenant = secret.get("tenant_name").and_then(Value::as_str);
        if let Some(other) = tenant.and_then(|tenant| renamed?.get(tenant)) {
            let other = other.clone();
            secret.insert("tenant_name".into(), other);
        }
        match import.store(&secret).await? {
            Stored::New => {}
            Stored::Collided { tenant, key } => colliding.entry(tenant).or_default().push(key),
            Stored::Not(faults) => drop(errors.insert(index.to_string(), faults.into())),
        }
    }
    Ok(Json(json!({"colliding_secrets": colliding, "secrets_errors": errors})))
}

enum Stored {
    New,
    /// There was one, which has been replaced if that was asked for.
    Collided {
        tenant: String,
        key: String,
    },
    Not(Faults),
}

struct Import<'r> {
    state: &'r RestState,
    caller: &'r Caller,
    passphrase: Option<Passphrase>,
    overrides: bool,
}

const FIELDS: [&str; 12] = [
    "key",
    "value",
    "visibility",
    "tenant_name",
    "is_hidden_value",
    "encrypted",
    "schema",
    "provider",
    "provider_options",
    "creator",
    "created_at",
    "updated_at",
];

impl Import<'_> {
    async fn store(&self, secret: &Map<String, Value>) -> Result<Stored, ApiError> {
        let (new, faults) = self.read(secret).await?;
        if !faults.is_empty() {
            return Ok(Stored::Not(faults));
        }
        let (tenant, key) = (new.tenant.clone(), new.key.clone());
        match self.state.store.secret_create(&new).await {
            Ok(()) => return Ok(Stored::New),
            Err(StoreError::Conflict(_)) => {}
            Err(other) => return Err(other.into()),
        }
        if self.overrides {
            let refused = |field: &str, why: String| {
                let faults = Map::from_iter([(field.to_owned(), Value::String(why))]);
                Ok(Stored::Not(faults))
            };
            let reader = self.caller.principal.reader(&tenant);
            let own = match self.state.store.own(&reader, Resource::SECRETS, &key).await {
                Err(error @ (StoreError::NotFound(_) | StoreError::Illegal(_))) => {
                    return refused("key", error.to_string());
                }
                other => other?,
            };
            let existing = self.state.store.secrets_get(&[(tenant.clone(), key.clone())]).await?;
            let Some(existing) = existing.first() else {
                return refused("key", format!("`{key}` has just been deleted"));
            };
            if existing.is_hidden && !is_trusted(self.caller, existing) {
                return refused(
                    "key",
                    format!("the value of `{key}` is hidden, and you are not permitted to modify it"),
                );
            }
            let change = SecretChange {
                value: new.value,
                schema: new.schema,
                is_hidden: Some(new.is_hidden),
                visibility: Some(new.visibility),
                creator: None,
                provider: new.provider,
                provider_options: new.provider_options,
            };
            match self.state.store.secret_update(&own, &change).await {
                Err(StoreError::Illegal(why)) => return refused("visibility", why),
                other => other?,
            }
        }
        Ok(Stored::Collided { tenant, key })
    }

    /// What is to be stored, and everything that is wrong with it.
    async fn read(&self, secret: &Map<String, Value>) -> Result<(NewSecret, Faults), ApiError> {
        let mut faults = Faults::new();
        let text = |field: &str| {
            secret
                .get(field)
                .and_then(Value::as_str)
                .filter(|text| !text.trim().is_empty())
        };
        let has = |field: &str| secret.get(field).is_some_and(|value| !value.is_null() && *value != "");
        let provider = text("provider");
        let needed = [
            "key",
            "is_hidden_value",
            "visibility",
            "tenant_name",
            "value",
            "encrypted",
        ];
        let needed = if provider.is_some() { &needed[..4] } else { &needed[..] };
        let missing: Vec<&str> = needed.iter().copied().filter(|field| !has(field)).collect();
        if !missing.is_empty() {
            faults.insert("missing secret fields".into(), missing.into());
        }
        let unknown: Vec<&String> = secret
            .keys()
            .filter(|field| !FIELDS.contains(&field.as_str()))
            .collect();
        if !unknown.is_empty() {
            faults.insert("unknown secret fields".into(), json!(unknown));
        }
        let mut note = |field: &str, outcome: Result<(), ApiError>| {
            if let Err(error) = outcome {
                faults.insert(field.to_owned(), error.to_string().into());
            }
        };
        let (tenant, key) = (text("tenant_name").unwrap_or_default(), text("key").unwrap_or_default());
        if has("key") {
            note("key", check_id("key", key).map_err(ApiError::from));
        }
        if has("tenant_name") {
            note("tenant_name", self.may_create_in(tenant).await?);
        }
        let visibility = visibility::read(self.caller, text("visibility"), None);
        let visibility = visibility.unwrap_or_else(|error| {
            note("visibility", Err(error));
            None
        });
        let mut flag_of = |field: &str| {
            let value = secret.get(field).filter(|value| !value.is_null());
            let flag = value.map_or(Some(false), boolean);
            if flag.is_none() {
                note(field, Err(ApiError::bad("Not boolean")));
            }
            flag.unwrap_or(false)
        };
        let (is_hidden, encrypted) = (flag_of("is_hidden_value"), flag_of("encrypted"));
        let mut new = NewSecret {
            tenant: tenant.to_owned(),
            key: key.to_owned(),
            is_hidden,
            visibility: visibility.unwrap_or_default(),
            creator: self.caller.principal.user.id,
            schema: secret.get("schema").filter(|schema| schema.is_object()).cloned(),
            ..NewSecret::default()
        };
        if let Some(name) = text("creator") {
            match owner(self.state, self.caller, name).await {
                Ok(id) => new.creator = id,
                Err(error) => note("creator", Err(error)),
            }
        }
        for (field, at) in [("created_at", &mut new.created_at), ("updated_at", &mut new.updated_at)] {
            if let Some(text) = text(field) {
                let read = text
                    .parse()
                    .map_err(|_| ApiError::bad(format!("{text:?} is not a valid time")));
                match self.caller.may("set_timestamp").and(read) {
                    Ok(time) => *at = Some(time),
                    Err(error) => note(field, Err(error)),
                }
            }
        }
        if let Some(name) = provider {
            let username = &self.caller.principal.user.username;
            match self.state.store.provider_get(tenant, username, name).await {
                Ok(row) => new.provider = Some(row.row),
                Err(error @ StoreError::NotFound(_)) => note("provider", Err(error.into())),
                Err(other) => return Err(other.into()),
            }
        }
        let mut value = None;
        if let Some(given) = text("value") {
            match self.plain(given, encrypted, new.schema.as_ref()).await {
                Ok(plain) => value = Some(plain),
                Err(error) => note("value", Err(error)),
            }
        }
        if faults.is_empty() {
            if let Some(value) = value {
                new.value = Some(self.state.secrets.seal(&value_place(tenant, key), &value).await?);
            }
            if let Some(options) = secret.get("provider_options").filter(|options| options.is_object()) {
                let place = options_place(tenant, key);
                new.provider_options = Some(self.state.secrets.seal(&place, &options.to_string()).await?);
            }
        }
        Ok((new, faults))
    }

    /// The inner error is what the caller may not do; the outer one is ours.
    async fn may_create_in(&self, tenant: &str) -> Result<Result<(), ApiError>, ApiError> {
        if !self.state.store.tenant_exists(tenant).await? {
            return Ok(Err(ApiError::bad(format!("The tenant `{tenant}` was not found"))));
        }
        let allowed = self.caller.principal.authorize("secret_create", Some(tenant));
        Ok(allowed.map_err(ApiError::from))
    }

    /// The text that is to be stored of an exported value.
    async fn plain(&self, value: &str, encrypted: bool, schema: Option<&Value>) -> Result<String, ApiError> {
        let text = match (&self.passphrase, encrypted) {
            (_, false) => value.to_owned(),
            (None, true) => return Err(ApiError::bad("The secret is encrypted but no passphrase was given")),
            (Some(passphrase), true) => {
                let opened = passphrase.decrypt(value);
                opened.ok_or_else(|| ApiError::bad("The passphrase does not decrypt the secret"))?
            }
        };
        let parsed = match schema {
            Some(_) => serde_json::from_str(&text)
                .map_err(|_| ApiError::bad("The secret has a schema, but its value is not JSON"))?,
            None => Value::String(text),
        };
        stored_text(&parsed, schema).await
    }
}
