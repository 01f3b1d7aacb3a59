//! The declarations of routes for the audit log: the action, and the fields of a request that its entry records.

use conclave_model::JsonObject;
use serde_json::Value;

const HIDDEN: &str = "(hidden)";
/// A larger value is recorded as the beginning of its JSON text.
const MAX_FIELD_BYTES: usize = 4096;
/// The limit for a name or a path that a client has chosen.
const MAX_TEXT_BYTES: usize = 512;

/// A recorded field, its value or `*` for any, and the action of a request that has it.
pub type ActionVariant = (&'static str, &'static str, &'static str);

/// Returns whether a route with this method and these options may be declared. It fails the build otherwise.
pub(crate) const fn names_its_action(method: &str, options: &[&str]) -> bool {
    let mut position = 0;
    while position < options.len() {
        if let b"audited" | b"audited_for_users" | b"audited_if_denied" | b"read_only" = options[position].as_bytes() {
            return true;
        }
        position += 1;
    }
    matches!(method.as_bytes(), b"GET")
}

/// Returns the actions that the recorded fields of a request select, if there are any.
pub(crate) fn selected_action(variants: &[ActionVariant], fields: &JsonObject) -> Option<String> {
    let has = |field: &str, expected: &str| {
        let mut values = fields.iter().filter(|(name, _)| name.split('.').next() == Some(field));
        values.any(|(_, value)| expected == "*" || value.to_string().trim_matches('"').eq_ignore_ascii_case(expected))
    };
    let selected = variants.iter().filter(|(field, expected, _)| has(field, expected));
    let actions: Vec<&str> = selected.map(|(_, _, action)| *action).collect();
    (!actions.is_empty()).then(|| actions.join(", "))
}

/// Returns a client's text in a form that is safe to store and to print. PostgreSQL cannot store NUL.
pub(crate) fn storable_text(text: &str) -> String {
    let beginning = &text[..text.floor_char_boundary(MAX_TEXT_BYTES)];
    beginning.replace('\0', "<NUL>").replace(char::is_control, "\u{fffd}")
}

/// A route's declaration for the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audit {
    /// The route changes nothing that users own, so only a denied request gets an entry.
    Exempt,
    /// Each request gets an entry with these fields; see [`AuditField::parse`].
    Fields(&'static str),
    /// Like `Fields`, but executions get no entry, because they call the route constantly.
    FieldsOfUsers(&'static str),
}

/// How much of a field's value is recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disclosure {
    Value,
    /// The keys of an object, or the `key` or `id` of each object in a list.
    Keys,
    /// Only that the field was given.
    Hidden,
}

/// A field of the body or the query. Dots separate the names of nested fields.
#[derive(Debug, Clone, Copy)]
pub struct AuditField {
    pub name: &'static str,
    pub disclosure: Disclosure,
}

impl AuditField {
    /// Parses `name`, `name:keys` or `name:hidden`.
    pub fn parse(text: &'static str) -> Self {
        let (name, disclosure) = match text.split_once(':') {
            None => (text, Disclosure::Value),
            Some((name, "keys")) => (name, Disclosure::Keys),
            Some((name, _)) => (name, Disclosure::Hidden),
        };
        Self { name, disclosure }
    }
}

impl Audit {
    pub fn fields(self) -> impl Iterator<Item = AuditField> {
        let declared = match self {
            Self::Fields(fields) | Self::FieldsOfUsers(fields) => fields,
            Self::Exempt => "",
        };
        declared.split_whitespace().map(AuditField::parse)
    }

    /// Returns the declared fields that a body or a query contains.
    pub(crate) fn select(self, request: &Value) -> JsonObject {
        let mut selected = JsonObject::new();
        for field in self.fields() {
            let value = field.name.split('.').fold(request, |parent, name| &parent[name]);
            let recorded = match field.disclosure {
                _ if value.is_null() => continue,
                Disclosure::Value => storable(value),
                Disclosure::Keys => storable(&keys(value)),
                Disclosure::Hidden => HIDDEN.into(),
            };
            selected.insert(field.name.into(), recorded);
        }
        selected
    }
}

fn keys(value: &Value) -> Value {
    let name = |item: &Value| Value::from(item["key"].as_str().or(item["id"].as_str()));
    match value {
        Value::Object(fields) => fields.keys().cloned().collect(),
        Value::Array(items) => items.iter().map(name).collect(),
        _ => HIDDEN.into(),
    }
}

/// Returns a value in a form that is safe to store. A rejected request is recorded too, so the value can be anything.
pub(crate) fn storable(value: &Value) -> Value {
    if any_string(value, has_url_credentials) {
        return HIDDEN.into();
    }
    let text = value.to_string();
    if text.len() > MAX_FIELD_BYTES {
        return format!("{}…", &text[..text.floor_char_boundary(MAX_FIELD_BYTES)]).into();
    }
    // PostgreSQL cannot store NUL, and a deeply nested value would make the list unreadable for JSON parsers.
    if any_string(value, |string| string.contains('\0')) || depth(value) > 100 {
        return text.into();
    }
    value.clone()
}

fn has_url_credentials(text: &str) -> bool {
    text.split_once("://").is_some_and(|(_, rest)| rest.contains('@'))
}

/// Returns whether a string or a key at any depth matches.
fn any_string(value: &Value, is_match: fn(&str) -> bool) -> bool {
    match value {
        Value::String(text) => is_match(text),
        Value::Array(items) => items.iter().any(|item| any_string(item, is_match)),
        Value::Object(fields) => fields
            .iter()
            .any(|(key, field)| is_match(key) || any_string(field, is_match)),
        _ => false,
    }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changing_route_must_name_its_action() {
        assert!(names_its_action("GET", &[]));
        assert!(names_its_action("DELETE", &["created", "audited"]));
        assert!(!names_its_action("DELETE", &["created"]));
    }

    #[test]
    fn only_declared_fields_are_recorded_and_never_their_secrets() {
        let audit = Audit::Fields("role absent password:hidden inputs:keys add.new:keys server name");
        let request = json!({
            "role": "manager", "password": "secret", "inputs": {"pin": "secret"}, "other": "secret",
            "add": {"new": [{"id": "a", "inputs": "secret"}]}, "server": "ldap://a:secret@host", "name": "a\0",
        });
        let expected = json!({
            "role": "manager", "password": HIDDEN, "inputs": ["pin"], "add.new": ["a"], "server": HIDDEN,
            "name": "\"a\\u0000\"",
        });
        assert_eq!(Value::from(audit.select(&request)), expected);
        assert_eq!(storable(&json!(["ldap://a:se\"cret@host"])), HIDDEN);
        assert!(storable(&json!("é".repeat(10_000))).to_string().len() < MAX_FIELD_BYTES + 10);
    }
}
