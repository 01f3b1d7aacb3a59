//! Parses node, service and check registrations in the formats of the agent and catalog endpoints
//! (docs/reference/consul.md#services-and-checks).

use std::time::Duration;

use conclave_cluster_state::consul::{
    CheckDefinition, CheckKind, CheckSpec, CheckStatus, NodeSpec, ServiceAddress, ServiceSpec,
};
use serde_json::Value;

use super::error::ApiError;
use super::fields::Fields;

const DEFAULT_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between two runs of a check.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time for which a check must be critical before its service is deregistered
/// (docs/reference/consul.md#restarts-and-failures).
const MIN_DEREGISTER_DELAY: Duration = Duration::from_secs(60);
/// Kinds of checks that are rejected, because they would run programs on the manager's host or are not implemented.
const UNSUPPORTED_CHECK_KINDS: [&str; 10] = [
    "Script",
    "Args",
    "ScriptArgs",
    "DockerContainerID",
    "GRPC",
    "AliasNode",
    "AliasService",
    "UDP",
    "H2PING",
    "OSService",
];
/// The fields of a service mesh.
const UNSUPPORTED_SERVICE_FIELDS: [&str; 4] = ["Kind", "Proxy", "Connect", "SocketPath"];
/// The numbers of results after which a check changes its status. Here, the first result does.
const THRESHOLD_FIELDS: [&str; 3] = [
    "SuccessBeforePassing",
    "FailuresBeforeWarning",
    "FailuresBeforeCritical",
];
/// The fields that would change how a check runs.
const UNSUPPORTED_CHECK_FIELDS: [&str; 3] = ["DisableRedirects", "OutputMaxSize", "TCPUseTLS"];

/// Returns whether a value is what Go clients send for a field that is not set.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty() || text == "0s",
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_unset),
    }
}

/// Returns the first of these fields that the client has set.
fn first_set<'a>(fields: &Fields<'_>, names: &[&'a str]) -> Option<&'a str> {
    let is_set = |name: &&str| fields.get(name).is_some_and(|value| !is_unset(value));
    names.iter().copied().find(is_set)
}

fn bad_request(text: impl Into<String>) -> ApiError {
    ApiError::BadRequest(text.into())
}

fn port(fields: &Fields<'_>, name: &str) -> Result<u16, ApiError> {
    let number = fields.number(name)?.unwrap_or(0);
    u16::try_from(number).map_err(|_| bad_request(format!("Invalid {name}: {number} is not a port number")))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn node(fields: &Fields<'_>, address: String) -> Result<NodeSpec, ApiError> {
    let meta = fields.string_map("NodeMeta")?;
    Ok(NodeSpec {
        id: fields.string_or_empty("ID")?,
        address,
        tagged_addresses: fields.string_map("TaggedAddresses")?,
        meta,
    })
}

/// Parses a service for the agent endpoint, where the name is in `Name`.
pub(super) fn agent_service(fields: &Fields<'_>) -> Result<ServiceSpec, ApiError> {
    service(fields, "Name", "Missing service name")
}

/// Parses a service for the catalog endpoint, where the name is in `Service`.
pub(super) fn catalog_service(fields: &Fields<'_>) -> Result<ServiceSpec, ApiError> {
    service(fields, "Service", "Must provide service name with ID")
}

fn service(fields: &Fields<'_>, name_field: &str, missing: &str) -> Result<ServiceSpec, ApiError> {
    let name = fields.string_or_empty(name_field)?;
    if name.is_empty() {
        return Err(bad_request(missing));
    }
    // An empty object requests a sidecar with the default settings.
    let connect = fields.get("Connect").map(Fields::from_value).transpose()?;
    let sidecar = connect
        .and_then(|connect| connect.get("SidecarService"))
        .map(|_| "Connect");
    if let Some(field) = first_set(fields, &UNSUPPORTED_SERVICE_FIELDS).or(sidecar) {
        return Err(bad_request(format!("Invalid service: {field} is not supported")));
    }
    let id = fields.string("ID")?.filter(|id| !id.is_empty());
    let weights = match fields.get("Weights") {
        None => (1, 1),
        Some(weights) => {
            let weights = Fields::from_value(weights)?;
            let weight = |name| -> Result<u32, ApiError> {
                let number = weights.number(name)?.unwrap_or(1);
                u32::try_from(number).map_err(|_| bad_request(format!("Invalid weight: {number}")))
            };
            (weight("Passing")?, weight("Warning")?)
        }
    };
    let address_of = |value: &Value| match value {
        Value::String(address) => Ok(ServiceAddress {
            address: address.clone(),
            port: 0,
        }),
        other => {
            let fields = Fields::from_value(other)?;
            Ok(ServiceAddress {
                address: fields.string_or_empty("Address")?,
                port: port(&fields, "Port")?,
            })
        }
    };
    Ok(ServiceSpec {
        id: id.unwrap_or_else(|| name.clone()),
        name,
        tags: fields.strings("Tags")?.unwrap_or_default(),
        address: fields.string_or_empty("Address")?,
        port: port(fields, "Port")?,
        meta: fields.string_map("Meta")?,
        tagged_addresses: fields.map("TaggedAddresses", address_of)?,
        weights,
        enable_tag_override: fields.flag("EnableTagOverride")?,
    })
}

/// Parses the checks in a service registration. By default, a single check has the ID `service:ID`, and several checks
/// are numbered.
pub(super) fn service_checks(fields: &Fields<'_>, service: &ServiceSpec) -> Result<Vec<CheckSpec>, ApiError> {
    let single_check = fields.get("Check").filter(|check| !is_unset(check)).into_iter();
    let definitions: Vec<&Value> = single_check
        .chain(fields.list("Checks")?.into_iter().flatten())
        .collect();
    let single = definitions.len() == 1;
    let mut checks = Vec::new();
    for (number, value) in (1..).zip(definitions) {
        let fields = Fields::from_value(value)?;
        let explicit_id = id(&fields)?;
        let id = explicit_id.unwrap_or_else(|| match single {
            true => format!("service:{}", service.id),
            false => format!("service:{}:{number}", service.id),
        });
        let name = fields.string("Name")?.filter(|name| !name.is_empty());
        let spec = check(&fields)?;
        // Nothing could make such a check pass.
        if spec.definition.kind == CheckKind::Passive && spec.status.is_none() {
            return Err(bad_request("Invalid check: TTL, HTTP or TCP is expected"));
        }
        checks.push(CheckSpec {
            id,
            name: name.unwrap_or_else(|| format!("Service '{}' check", service.name)),
            service_id: Some(service.id.clone()),
            ..spec
        });
    }
    Ok(checks)
}

fn id(fields: &Fields<'_>) -> Result<Option<String>, ApiError> {
    let explicit_id = fields.string("CheckID")?.filter(|id| !id.is_empty());
    Ok(explicit_id.or(fields.string("ID")?.filter(|id| !id.is_empty())))
}

/// Parses a check for the agent endpoint.
pub(super) fn agent_check(fields: &Fields<'_>) -> Result<CheckSpec, ApiError> {
    let name = fields.string_or_empty("Name")?;
    if name.is_empty() {
        return Err(bad_request("Missing check name"));
    }
    let spec = check(fields)?;
    if spec.definition.kind == CheckKind::Passive {
        return Err(bad_request(
            "Check type is not known: a TTL, HTTP or TCP check is expected",
        ));
    }
    Ok(CheckSpec {
        id: id(fields)?.unwrap_or_else(|| name.clone()),
        name,
        ..spec
    })
}

/// Parses a check for the catalog endpoint. It only records a result; no node runs it.
pub(super) fn catalog_check(fields: &Fields<'_>) -> Result<CheckSpec, ApiError> {
    let name = fields.string_or_empty("Name")?;
    let id = id(fields)?.unwrap_or_else(|| name.clone());
    if id.is_empty() {
        return Err(bad_request("Must provide CheckID or Name"));
    }
    Ok(CheckSpec {
        id,
        name,
        notes: fields.string_or_empty("Notes")?,
        status: Some(status(fields)?.unwrap_or(CheckStatus::Critical)),
        output: fields.string_or_empty("Output")?,
        service_id: fields.string("ServiceID")?.filter(|id| !id.is_empty()),
        definition: CheckDefinition::default(),
    })
}

fn status(fields: &Fields<'_>) -> Result<Option<CheckStatus>, ApiError> {
    match fields.string("Status")?.as_deref() {
        None | Some("") => Ok(None),
        Some(text) => {
            let malformed = || {
                bad_request(format!(
                    "Bad check status {text:?}: passing, warning or critical is expected"
                ))
            };
            text.parse().map(Some).map_err(|()| malformed())
        }
    }
}

fn reject_unsupported_check(fields: &Fields<'_>) -> Result<(), ApiError> {
    if let Some(kind) = first_set(fields, &UNSUPPORTED_CHECK_KINDS) {
        return Err(bad_request(format!(
            "Invalid check: {kind} checks are disabled on this server; use TTL, HTTP or TCP"
        )));
    }
    if let Some(field) = first_set(fields, &UNSUPPORTED_CHECK_FIELDS) {
        return Err(bad_request(format!("Invalid check: {field} is not supported")));
    }
    for field in THRESHOLD_FIELDS {
        if fields.number(field)?.is_some_and(|results| results > 1) {
            return Err(bad_request(format!("Invalid check: {field} above 1 is not supported")));
        }
    }
    Ok(())
}

fn check(fields: &Fields<'_>) -> Result<CheckSpec, ApiError> {
    reject_unsupported_check(fields)?;
    let text = |name: &str| fields.string(name).map(|text| text.filter(|text| !text.is_empty()));
    let kind = if let Some(url) = text("HTTP")? {
        if !url::Url::parse(&url).is_ok_and(|url| matches!(url.scheme(), "http" | "https")) {
            return Err(bad_request(
                "Invalid check: HTTP is not a URL that starts with http:// or https://",
            ));
        }
        let headers = fields.map("Header", |value| match value {
            Value::String(one) => Ok(vec![one.clone()]),
            other => {
                let list = other
                    .as_array()
                    .ok_or_else(|| bad_request("Invalid check: Header: expected lists of strings"))?;
                Ok(list
                    .iter()
                    .filter_map(|value| value.as_str().map(str::to_owned))
                    .collect())
            }
        });
        CheckKind::Http {
            url,
            method: fields.string_or_empty("Method")?,
            headers: headers?,
            body: fields.string_or_empty("Body")?,
            tls_skip_verify: fields.flag("TLSSkipVerify")?,
            tls_server_name: fields.string_or_empty("TLSServerName")?,
        }
    } else if let Some(address) = text("TCP")? {
        CheckKind::Tcp { address }
    } else if let Some(ttl) = fields.duration("TTL")?.filter(|ttl| !ttl.is_zero()) {
        CheckKind::Ttl { millis: millis(ttl) }
    } else {
        CheckKind::Passive
    };
    let probed = matches!(kind, CheckKind::Http { .. } | CheckKind::Tcp { .. });
    let interval = fields
        .duration("Interval")?
        .unwrap_or(DEFAULT_CHECK_INTERVAL)
        .max(MIN_CHECK_INTERVAL);
    let timeout = fields
        .duration("Timeout")?
        .filter(|timeout| !timeout.is_zero())
        .unwrap_or(DEFAULT_CHECK_TIMEOUT)
        .max(Duration::from_millis(1));
    let deregister = fields
        .duration("DeregisterCriticalServiceAfter")?
        .filter(|after| !after.is_zero())
        .map(|after| after.max(MIN_DEREGISTER_DELAY));
    Ok(CheckSpec {
        id: String::new(),
        name: String::new(),
        notes: fields.string_or_empty("Notes")?,
        status: status(fields)?,
        output: String::new(),
        service_id: fields.string("ServiceID")?.filter(|id| !id.is_empty()),
        definition: CheckDefinition {
            kind,
            interval_ms: if probed { millis(interval) } else { 0 },
            timeout_ms: if probed { millis(timeout) } else { 0 },
            deregister_after_ms: deregister.map(millis),
        },
    })
}
