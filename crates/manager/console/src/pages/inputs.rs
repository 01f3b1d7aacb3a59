//! Forms generated from blueprint declarations: deployment inputs and workflow parameters.

mod field_kind;

pub(super) use self::field_kind::{GROUP, PASSWORD, TENANT, USER};

use conclave_blueprint::deployment::check_value;
use conclave_blueprint::{ErrorClass, Map as PlanMap, Value as PlanValue};
use http::StatusCode;
use maud::{Markup, html};
use serde_json::{Map, Value};

use self::field_kind::{FieldKind, describe_constraints};
use crate::api::{ApiError, items, text};
use crate::form_data::FormData;
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

/// Prefix for field names, which prevents collisions with the page's other fields.
const PREFIX: &str = "input.";

struct Field<'d> {
    name: &'d str,
    schema: &'d Value,
    kind: FieldKind,
    is_required: bool,
    /// The submitted value, or `None` before the form is submitted.
    submitted: Option<String>,
    error: Option<String>,
}

/// A form with one field per declaration, including submitted values and validation errors.
pub(super) struct Form<'d> {
    fields: Vec<Field<'d>>,
    /// Autocomplete suggestions, by field type.
    suggestions: Vec<(&'static str, Vec<String>)>,
}

impl<'d> Form<'d> {
    /// Builds a form for a blueprint's inputs, which are keyed by name.
    pub(super) fn for_inputs(declared: &'d Value) -> Self {
        Self::new(declared, |schema| schema["default"].is_null())
    }

    /// Builds a form for a workflow's parameters, which are keyed by name. Unlike for inputs, `null` counts as a
    /// default.
    pub(super) fn for_parameters(declared: &'d Value) -> Self {
        Self::new(declared, |schema| schema.get("default").is_none())
    }

    /// Builds a form with the required fields first. Hidden declarations are omitted.
    fn new(declared: &'d Value, lacks_default: fn(&Value) -> bool) -> Self {
        let declared = declared.as_object().into_iter().flatten();
        let visible = declared.filter(|(_, schema)| schema["hidden"] != true);
        let mut fields: Vec<Field<'d>> = visible
            .map(|(name, schema)| Field {
                name,
                schema,
                kind: FieldKind::from_schema(schema),
                is_required: schema["required"] != false && lacks_default(schema),
                submitted: None,
                error: None,
            })
            .collect();
        fields.sort_by_key(|field| !field.is_required);
        Self {
            fields,
            suggestions: Vec::new(),
        }
    }

    /// Prefills the fields from URL query parameters.
    pub(super) fn prefill(&mut self, params: &[(String, String)]) {
        for field in &mut self.fields {
            let found = params.iter().find(|(name, _)| name == field.name);
            field.submitted = found.map(|(_, value)| value.clone());
        }
    }

    /// Loads the autocomplete suggestions for fields that refer to other resources.
    pub(super) async fn load_suggestions(&mut self, visitor: &Visitor) -> Result<(), ApiError> {
        for (kind, path, key) in [
            ("deployment_id", "/deployments", "id"),
            ("blueprint_id", "/blueprints", "id"),
            ("secret_key", "/secrets", "key"),
            (USER, "/users", "username"),
            (TENANT, "/tenants", "name"),
            (GROUP, "/user-groups", "name"),
        ] {
            if self.fields.iter().any(|field| text(field.schema, "type") == kind) {
                let response = visitor.api.get(path, &[("_include", key), ("_size", "1000")]).await?;
                let names = items(&response).iter().map(|item| text(item, key).to_owned());
                self.suggestions.push((kind, names.collect()));
            }
        }
        Ok(())
    }

    /// Returns the number of required fields.
    pub(super) fn required_count(&self) -> usize {
        self.fields.iter().filter(|field| field.is_required).count()
    }

    /// Parses and validates a submission. Returns the values that differ from their defaults. If a field is invalid,
    /// attaches the error to the field and returns `None`.
    pub(super) fn parse(&mut self, form_data: &FormData) -> Option<Value> {
        let mut values = Map::new();
        for field in &mut self.fields {
            // A one-click button submits no fields, so missing fields take their defaults.
            let submitted = form_data.get_optional(&format!("{PREFIX}{}", field.name));
            let submitted = submitted.map_or_else(
                || field.kind.format_value(field.default()),
                |submitted| submitted.replace("\r\n", "\n"),
            );
            match field.read(&submitted) {
                Ok(Some(value)) => drop(values.insert(field.name.to_owned(), value)),
                Ok(None) => {}
                Err(error) => field.error = Some(error),
            }
            field.submitted = Some(submitted);
        }
        let is_valid = self.fields.iter().all(|field| field.error.is_none());
        is_valid.then_some(Value::Object(values))
    }

    /// Attaches an API error to the field that it mentions. Returns whether it mentions one.
    fn attach_error(&mut self, message: &str) -> bool {
        let is_named = |field: &&mut Field<'_>| {
            let quotes = [
                format!("'{}'", field.name),
                format!("`{}`", field.name),
                format!("input {} ", field.name),
            ];
            quotes.iter().any(|name| message.contains(name))
        };
        let found = self.fields.iter_mut().find(is_named);
        found.map(|field| field.error = Some(message.to_owned())).is_some()
    }

    /// Prepares the form to be shown again after a failed submission. Returns the HTTP status, and the error message if
    /// it belongs to no field.
    pub(super) async fn prepare_redisplay(
        &mut self,
        visitor: &Visitor,
        api_error: Option<ApiError>,
    ) -> (StatusCode, Option<String>) {
        if let Err(error) = self.load_suggestions(visitor).await {
            tracing::info!(%error, "failed to load autocomplete suggestions; showing the form without them");
        }
        match api_error {
            None => (StatusCode::BAD_REQUEST, None),
            Some(api_error) if self.attach_error(&api_error.message) => (api_error.status, None),
            Some(api_error) => (api_error.status, Some(api_error.to_string())),
        }
    }

    pub(super) fn html(&self) -> Markup {
        html! {
            @for field in &self.fields { (field.html()) }
            @for (kind, names) in &self.suggestions {
                datalist id={"known-" (kind)} { @for name in names { option value=(name) {} } }
            }
        }
    }
}

impl Field<'_> {
    fn default(&self) -> &Value {
        &self.schema["default"]
    }

    /// Parses and validates a submitted value. Returns `None` if the default applies.
    fn read(&self, submitted: &str) -> Result<Option<Value>, String> {
        if self.is_required && submitted.trim().is_empty() {
            return Err("This field is required.".to_owned());
        }
        if submitted == self.kind.format_value(self.default()) {
            return Ok(None);
        }
        if submitted.trim().is_empty() && !(self.kind.is_text() && self.default().is_string()) {
            return Ok(None);
        }
        let value = self.kind.parse(self.schema, submitted)?;
        // The manager validates references to other resources.
        if !self.kind.is_name() {
            let schema = PlanValue::from(self.schema);
            let schema = schema.as_map().cloned().unwrap_or_else(PlanMap::new);
            check_value(self.name, &schema, &PlanValue::from(&value), None).map_err(|error| {
                // The description of a constraint is more helpful than the name of its operator.
                let rules = describe_constraints(self.schema, self.kind);
                let use_description = error.class == ErrorClass::Constraint && !rules.is_empty();
                if use_description { rules } else { error.message }
            })?;
        }
        Ok(Some(value))
    }

    fn label(&self) -> &str {
        let label = text(self.schema, "display_label");
        if label.is_empty() { self.name } else { label }
    }

    fn html(&self) -> Markup {
        let id = format!("{PREFIX}{}", self.name);
        let hint_id = format!("{id}.why");
        let default_text = self.kind.format_value(self.default());
        let value = self.submitted.as_deref().unwrap_or(&default_text);
        let error = self.error.as_deref();
        let hint = [
            text(self.schema, "description").trim().to_owned(),
            describe_constraints(self.schema, self.kind),
        ];
        let hint: Vec<String> = hint.into_iter().filter(|part| !part.is_empty()).collect();
        let is_invalid = error.map(|_| "true");
        let describes = (error.is_some() || !hint.is_empty()).then_some(&hint_id);
        let is_required = self.is_required;
        html! {
            div.field {
                @if self.kind == FieldKind::Checkbox {
                    label.tick {
                        // An unchecked checkbox submits nothing, so this hidden field supplies `false`.
                        input type="hidden" name=(id) value="false";
                        input id=(id) name=(id) type="checkbox" value="true" checked[value == "true"] aria-describedby=[describes];
                        (self.label())
                    }
                } @else {
                    label for=(id) { (self.label()) @if !is_required && self.default().is_null() { span.dim { " (optional)" } } }
                }
                @match self.kind {
                    FieldKind::Checkbox => {},
                    FieldKind::Choice => select id=(id) name=(id) required[is_required] aria-invalid=[is_invalid] aria-describedby=[describes] {
                        @if is_required || self.default().is_null() { option value="" { "Select a value" } }
                        @for choice in field_kind::choices(self.schema).iter().map(field_kind::display_value) { option value=(choice) selected[choice == value] { (choice) } }
                    },
                    FieldKind::Multiline | FieldKind::Structured => textarea.mono[self.kind == FieldKind::Structured] id=(id) name=(id) rows=(field_kind::rows(self.schema, value))
                        required[is_required] aria-invalid=[is_invalid] aria-describedby=[describes] { "\n" (value) },
                    _ => input id=(id) name=(id) value=(value) type=(self.kind.input_type()) step=[self.kind.step()] required[is_required]
                        list=[self.kind.is_name().then(|| format!("known-{}", text(self.schema, "type")))]
                        autocomplete=(if self.kind == FieldKind::Password { "new-password" } else { "off" }) aria-invalid=[is_invalid] aria-describedby=[describes];,
                }
                @if let Some(error) = error { p.say.ill id=(hint_id) { (StatusIcon::Failed.decorative()) span { (error) } } }
                @else if !hint.is_empty() { small id=(hint_id) { (hint.join(" ")) } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn form_data(pairs: &[(&str, &str)]) -> FormData {
        let pairs = pairs
            .iter()
            .map(|(name, value)| (format!("{PREFIX}{name}"), (*value).to_owned()));
        FormData(pairs.collect())
    }

    #[test]
    fn submitted_values_are_parsed_to_declared_types() {
        let declared = json!({
            "host": {"type": "string"},
            "count": {"type": "integer", "default": 2, "constraints": [{"in_range": [1, 60]}]},
            "tags": {"type": "list", "default": ["a"]},
            "logs": {"type": "boolean", "default": true},
            "size": {"default": "small", "constraints": [{"valid_values": ["small", "large"]}]},
            "note": {"type": "string", "required": false},
        });
        let mut form = Form::for_inputs(&declared);
        assert_eq!(form.required_count(), 1);
        let typed = [
            ("host", "a b"),
            ("count", "7"),
            ("tags", "- x\n- 2"),
            ("size", "small"),
            ("note", ""),
            ("logs", "false"),
        ];
        assert_eq!(
            form.parse(&form_data(&typed)),
            Some(json!({"host": "a b", "count": 7, "tags": ["x", 2], "logs": false}))
        );
    }

    #[test]
    fn validation_errors_are_attached_to_their_fields() {
        let declared = json!({
            "host": {"type": "string"}, "count": {"type": "integer", "default": 2, "constraints": [{"in_range": [1, 60]}]},
            "tags": {"type": "dict", "default": {}},
        });
        let mut form = Form::for_inputs(&declared);
        assert_eq!(
            form.parse(&form_data(&[("host", ""), ("count", "61"), ("tags", "[1]")])),
            None
        );
        let errors: Vec<&str> = form.fields.iter().filter_map(|field| field.error.as_deref()).collect();
        assert_eq!(errors.len(), 3, "{errors:?}");
        let html = form.html().into_string();
        assert!(
            html.contains("aria-invalid=\"true\"") && html.contains("value=\"61\""),
            "{html}"
        );
        assert!(form.attach_error("there is no secret for input 'host'") && !form.attach_error("the database is away"));
    }
}
