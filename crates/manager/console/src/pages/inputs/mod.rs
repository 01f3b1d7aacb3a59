//! Forms generated from blueprint declarations: deployment inputs and workflow parameters.

mod field_kind;
#[cfg(test)]
mod round_trip;
mod yaml_view;

pub(super) use self::field_kind::{GROUP, LINE, LINES, PASSWORD, STRUCTURED, TENANT, USER};

use std::collections::{BTreeMap, BTreeSet};

use conclave_blueprint::deployment::{accepts_null, check_value};
use conclave_blueprint::functions::contains_calls;
use conclave_blueprint::{ErrorClass, Map as PlanMap, Value as PlanValue};
use conclave_model::stored::{DataTypes, Declaration, Declarations};
use http::StatusCode;
use maud::{Markup, html};
use serde_json::{Map, Value, json};

use self::field_kind::{FieldKind, describe_constraints};
use crate::api::{ApiError, encode};
use crate::components::digest;
use crate::form_data::FormData;
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

/// Prefix for field names, which prevents collisions with the page's other fields.
const PREFIX: &str = "input.";
/// Prefix for the hidden fields that identify the default which a field of an update was shown with.
const SHOWN_PREFIX: &str = "shown.";
/// A list with more possible items is entered as text.
const MAX_CHECKBOXES: usize = 60;
const MISSING: &str = "This field is required.";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Creation,
    Update,
    Parameters,
}

struct Field {
    purpose: Purpose,
    name: String,
    /// The name of the input and of the property, if the field is one property of a data type.
    property: Option<(String, String)>,
    schema: Declaration,
    /// The captions of the valid values that are not shown as they are.
    captions: BTreeMap<String, String>,
    kind: FieldKind,
    is_required: bool,
    /// Whether leaving the field blank removes the current value.
    is_clearable: bool,
    /// The possible items of a list, if they are shown as checkboxes.
    options: Vec<String>,
    /// The submitted value, or `None` before the form is submitted.
    submitted: Option<String>,
    error: Option<String>,
}

/// A form with one field per declaration, including submitted values and validation errors.
pub(super) struct Form {
    fields: Vec<Field>,
    /// The inputs of a data type that are sent even if the user changes none of their properties.
    inputs_to_send: BTreeSet<String>,
    /// The values that the inputs of a data type start from, without the defaults of the type.
    initial_objects: BTreeMap<String, Map<String, Value>>,
    /// Autocomplete suggestions, by field type.
    suggestions: Vec<(&'static str, Vec<String>)>,
}

impl Form {
    /// Builds a form for inputs, which are keyed by name. An input of one of the `data_types` gets a field for each
    /// property.
    pub(super) fn for_inputs(
        declared: impl IntoIterator<Item = (String, Declaration)>,
        data_types: &DataTypes,
    ) -> Self {
        Self::new(declared, data_types, Purpose::Creation)
    }

    /// Like [`Self::for_inputs`], with the deployment's given `values` as defaults. Those may be `null`.
    pub(super) fn for_update(mut declared: Declarations, data_types: &DataTypes, values: &Value) -> Self {
        for (name, schema) in &mut declared {
            let may_be_null = schema.is_optional() || accepts_null(&validation_schema(schema));
            let kept = values.get(name).filter(|value| may_be_null || !value.is_null());
            let default = schema.default.take().filter(|default| !default.is_null());
            schema.default = kept.cloned().or(default);
        }
        Self::new(declared, data_types, Purpose::Update)
    }

    /// Builds a form whose defaults are the current values of an object. Only the fields that the user changes count.
    pub(super) fn for_edit(declared: impl IntoIterator<Item = (String, Declaration)>) -> Self {
        Self::new(declared, &DataTypes::new(), Purpose::Update)
    }

    /// Builds a form for a workflow's parameters, which are keyed by name. Unlike for inputs, `null` counts as a
    /// default.
    pub(super) fn for_parameters(declared: Declarations) -> Self {
        Self::new(declared, &DataTypes::new(), Purpose::Parameters)
    }

    /// Builds a form with the required fields first. Hidden declarations are omitted.
    fn new(
        declared: impl IntoIterator<Item = (String, Declaration)>,
        data_types: &DataTypes,
        purpose: Purpose,
    ) -> Self {
        let is_update = purpose == Purpose::Update;
        let mut fields = Vec::new();
        let mut inputs_to_send = BTreeSet::new();
        let mut initial_objects = BTreeMap::new();
        for (name, schema) in declared.into_iter().filter(|(_, schema)| !schema.hidden) {
            let default = schema.default_or_null();
            let is_clearable = is_update && schema.is_optional();
            let data_type = data_types.get(&schema.type_name);
            let properties = data_type.and_then(|data_type| data_type.properties.as_ref());
            // A default with other keys is a function call, and an optional input can be blank as a whole.
            let properties = properties.filter(|properties| match default.as_object() {
                Some(default) => !is_clearable && default.keys().all(|key| properties.contains_key(key)),
                None => !schema.is_optional(),
            });
            let Some(properties) = properties else {
                fields.push(Field::new(name, schema, purpose, is_clearable));
                continue;
            };
            // A value that is sent counts as given, and no longer follows its default.
            let has_type_defaults = properties
                .values()
                .any(|property| !property.default_or_null().is_null());
            if !default.is_object() && !has_type_defaults {
                inputs_to_send.insert(name.clone());
            }
            initial_objects.insert(name.clone(), default.as_object().cloned().unwrap_or_default());
            for (property, schema) in properties {
                // An omitted property gets the default of its data type, if there is one.
                let is_clearable = is_update && schema.is_optional() && schema.default.is_none();
                let mut schema = schema.clone();
                if let Some(default) = default.get(property) {
                    schema.default = Some(default.clone());
                }
                fields.push(Field {
                    property: Some((name.clone(), property.clone())),
                    ..Field::new(format!("{name}.{property}"), schema, purpose, is_clearable)
                });
            }
        }
        fields.sort_by_key(|field| !field.is_required);
        Self {
            fields,
            inputs_to_send,
            initial_objects,
            suggestions: Vec::new(),
        }
    }

    /// Sorts the required and the optional fields by name, because a stored blueprint does not keep their order.
    pub(super) fn sorted(mut self) -> Self {
        self.fields
            .sort_by_cached_key(|field| (!field.is_required, field.name.clone()));
        self
    }

    /// Sets the captions of a field's valid values. The empty string stands for no value.
    pub(super) fn set_captions(&mut self, name: &str, captions: BTreeMap<String, String>) {
        if let Some(field) = self.fields.iter_mut().find(|field| field.name == name) {
            field.captions = captions;
        }
    }

    /// Offers these names in the fields of this type, and as checkboxes in the lists of it.
    pub(super) fn offer(&mut self, kind: &'static str, names: Vec<String>) {
        for field in &mut self.fields {
            let defaults = field.default().as_array().into_iter().flatten();
            let has_defaults = defaults.into_iter().all(|name| names.iter().any(|known| name == known));
            if field.schema.item_type == kind && names.len() <= MAX_CHECKBOXES && has_defaults {
                field.options.clone_from(&names);
            }
        }
        if self.fields.iter().any(|field| field.schema.type_name == kind) {
            self.suggestions.push((kind, names));
        }
    }

    /// Returns the values of a form in which the user has changed nothing, unless a required one is missing.
    pub(super) fn default_values(&self) -> Option<Value> {
        (self.required_count() == 0).then(|| Map::new().into())
    }

    /// Prefills the fields from URL query parameters.
    pub(super) fn prefill(&mut self, params: &[(String, String)]) {
        for field in &mut self.fields {
            let found = params.iter().find(|(name, _)| *name == field.name);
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
            if self.fields.iter().any(|field| field.schema.type_name == kind) {
                self.suggestions.push((kind, visitor.api.names(path, key).await?));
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
        let values = self.parse_valid_fields(form_data);
        let is_valid = self.fields.iter().all(|field| field.error.is_none());
        if super::commands::is_derivation(form_data) {
            self.excuse_missing_values();
        }
        is_valid.then_some(values)
    }

    /// A required field may still be empty while the user fills in the form.
    fn excuse_missing_values(&mut self) {
        for field in &mut self.fields {
            field.error.take_if(|error| error == MISSING);
        }
    }

    fn parse_valid_fields(&mut self, form_data: &FormData) -> Value {
        let mut values = Map::new();
        let mut objects = self.initial_objects.clone();
        let mut inputs_to_send = self.inputs_to_send.clone();
        for field in &mut self.fields {
            let submitted = field.submitted_text(form_data);
            match (field.read(&submitted), &field.property) {
                (Ok(Some(value)), None) => drop(values.insert(field.name.clone(), value)),
                (Ok(None), _) => {}
                // The value of a data type replaces its default as a whole.
                (Ok(Some(value)), Some((input, property))) => {
                    inputs_to_send.insert(input.clone());
                    let object = objects.entry(input.clone()).or_default();
                    if field.is_clearable && value.is_null() {
                        object.shift_remove(property);
                    } else {
                        object.insert(property.clone(), value);
                    }
                }
                (Err(error), _) => field.error = Some(error),
            }
            field.submitted = Some(submitted);
        }
        objects.retain(|input, _| inputs_to_send.contains(input));
        values.extend(
            objects
                .into_iter()
                .map(|(input, object)| (input, Value::Object(object))),
        );
        Value::Object(values)
    }

    /// Attaches an API error to the field whose value it rejects. Returns whether the form has that field.
    fn attach_error(&mut self, error: &ApiError) -> bool {
        let Some(path) = error.body.as_ref().and_then(|body| body.rejected_value()) else {
            return false;
        };
        let holds_value = |field: &&mut Field| {
            let rest = path.strip_prefix(field.name.as_str());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        let candidates = self.fields.iter_mut().filter(holds_value);
        let found = candidates.max_by_key(|field| field.name.len());
        found.map(|field| field.error = Some(error.message.clone())).is_some()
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
            Some(api_error) if self.attach_error(&api_error) => (api_error.status, None),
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

impl Field {
    fn new(name: String, schema: Declaration, purpose: Purpose, is_clearable: bool) -> Self {
        let lacks_default = match purpose {
            Purpose::Creation => schema.default_or_null().is_null(),
            Purpose::Update | Purpose::Parameters => schema.default.is_none(),
        };
        let kind = match purpose {
            Purpose::Update => FieldKind::for_update(&schema, is_clearable),
            Purpose::Creation | Purpose::Parameters => FieldKind::from_schema(&schema),
        };
        Self {
            purpose,
            name,
            property: None,
            kind,
            is_required: !schema.is_optional() && lacks_default,
            is_clearable,
            schema,
            captions: BTreeMap::new(),
            options: Vec::new(),
            submitted: None,
            error: None,
        }
    }

    /// Returns the text that the user has entered, or else that of the default. A one-click button submits no fields,
    /// and an untouched field of an update may still have the default of the blueprint that was selected before.
    fn submitted_text(&self, form_data: &FormData) -> String {
        let checked = self.checked_items(form_data);
        let submitted = form_data.get_optional(&format!("{PREFIX}{}", self.name));
        let submitted = submitted.or(checked.as_deref()).map(|text| text.replace("\r\n", "\n"));
        let shown = form_data.get(&format!("{SHOWN_PREFIX}{}", self.name));
        let entered = submitted.filter(|text| digest(text) != shown);
        entered.unwrap_or_else(|| self.kind.format_value(self.default()))
    }

    fn default(&self) -> &Value {
        self.schema.default_or_null()
    }

    fn checkbox_name(&self) -> String {
        format!("{PREFIX}{}[]", self.name)
    }

    /// Returns the checked items as a list in JSON, if the form had checkboxes for this field.
    fn checked_items(&self, form_data: &FormData) -> Option<String> {
        let name = self.checkbox_name();
        form_data.get_optional(&name)?;
        let checked = form_data
            .0
            .iter()
            .filter(|(key, value)| *key == name && !value.is_empty());
        let items: Vec<&str> = checked.map(|(_, value)| value.as_str()).collect();
        let is_unset = items.is_empty() && !self.default().is_array();
        Some(if is_unset {
            String::new()
        } else {
            self.kind.format_value(&items.into())
        })
    }

    fn render_checkboxes(&self, value: &str) -> Markup {
        let name = self.checkbox_name();
        let checked: Vec<String> = serde_json::from_str(value).unwrap_or_default();
        // An item that has been deleted meanwhile stays checked, because an empty list would select all others.
        let deleted = checked.iter().filter(|item| !self.options.contains(item));
        html! { fieldset.field data-key=(name) {
            legend { (self.label()) }
            // Without this field, a form with no checked item would not differ from one that lacks the list.
            input type="hidden" name=(name) value="";
            div.options { @for option in self.options.iter().chain(deleted) { label.tick {
                input type="checkbox" id={(name) (encode(option))} name=(name) value=(option)
                    checked[checked.contains(option)];
                (option)
            } } }
            @if let Some(error) = &self.error { p.say.ill { (StatusIcon::Failed.decorative()) span { (error) } } }
            @else { small { (self.schema.description.trim()) } }
        } }
    }

    /// Parses and validates a submitted value. Returns `None` if the default applies.
    fn read(&self, submitted: &str) -> Result<Option<Value>, String> {
        if self.is_required && submitted.trim().is_empty() {
            return Err(MISSING.to_owned());
        }
        if submitted == self.kind.format_value(self.default()) {
            return Ok(None);
        }
        if self.is_clearable && submitted.trim().is_empty() && (submitted.is_empty() || !self.kind.is_text()) {
            return Ok(Some(Value::Null));
        }
        if submitted.trim().is_empty() && !self.kind.is_text() {
            // Applying the default would store something other than what the form shows.
            return match self.default() {
                Value::Null => Ok(None),
                default => Err(format!("Enter a value. The default is {default}.")),
            };
        }
        let value = self.kind.parse(&self.schema, submitted)?;
        let item = Declaration {
            type_name: self.schema.item_type.clone(),
            ..Declaration::default()
        };
        // The manager validates references to other resources, and the results of functions.
        let is_reference = self.kind.is_name() || FieldKind::from_schema(&item).is_name();
        let is_cleared = self.is_clearable && value.is_null();
        if !is_reference && !is_cleared && !contains_calls(&PlanValue::from(&value)) {
            let schema = validation_schema(&self.schema);
            check_value(&self.name, &schema, &PlanValue::from(&value), None).map_err(|error| {
                // The description of a constraint is more helpful than the name of its operator.
                let rules = describe_constraints(&self.schema, self.kind);
                let constraints = self.schema.constraints.iter();
                let mut own_messages = constraints.filter_map(|constraint| constraint.get("error_message")?.as_str());
                match own_messages.find(|message| error.message.contains(message)) {
                    Some(message) => message.to_owned(),
                    None if error.class == ErrorClass::Constraint && !rules.is_empty() => rules,
                    None => error.message,
                }
            })?;
        }
        Ok(Some(value))
    }

    fn label(&self) -> &str {
        let label = &self.schema.display_label;
        if label.is_empty() { &self.name } else { label }
    }

    fn html(&self) -> Markup {
        let id = format!("{PREFIX}{}", self.name);
        let hint_id = format!("{id}.why");
        let default_text = self.kind.format_value(self.default());
        let value = self.submitted.as_deref().unwrap_or(&default_text);
        if !self.options.is_empty() {
            return self.render_checkboxes(value);
        }
        let error = self.error.as_deref();
        let hint = [
            self.schema.description.trim().to_owned(),
            describe_constraints(&self.schema, self.kind),
        ];
        let hint: Vec<String> = hint.into_iter().filter(|part| !part.is_empty()).collect();
        let is_invalid = error.map(|_| "true");
        let describes = (error.is_some() || !hint.is_empty()).then_some(&hint_id);
        let is_required = self.is_required;
        let may_be_blank = self.is_clearable || self.default().is_null();
        let choices = Vec::from_iter(field_kind::choices(&self.schema).iter().map(field_kind::choice_text));
        // The script keeps the content of a control while it patches a page, but replaces an element with another key.
        let is_update = self.purpose == Purpose::Update;
        let key = if is_update {
            digest(&json!([id, default_text, choices]).to_string())
        } else {
            id.clone()
        };
        html! {
            div.field data-key=(key) {
                @if is_update { input type="hidden" name={(SHOWN_PREFIX) (self.name)} value=(digest(&default_text)); }
                @if self.kind == FieldKind::Checkbox {
                    label.tick {
                        // An unchecked checkbox submits nothing, so this hidden field supplies `false`.
                        input type="hidden" name=(id) value="false";
                        input id=(id) name=(id) type="checkbox" value="true" checked[value == "true"]
                            aria-describedby=[describes];
                        (self.label())
                    }
                } @else {
                    label for=(id) {
                        (self.label())
                        @if !is_required && may_be_blank { span.dim { " (optional)" } }
                    }
                }
                @match self.kind {
                    FieldKind::Checkbox => {},
                    FieldKind::Choice => select id=(id) name=(id) required[is_required]
                        aria-invalid=[is_invalid] aria-describedby=[describes]
                    {
                        @if is_required || may_be_blank {
                            @let blank = if self.is_clearable { "No value" } else { "Select a value" };
                            option value="" { (self.captions.get("").map_or(blank, String::as_str)) }
                        }
                        @if !default_text.is_empty() && !choices.contains(&default_text) {
                            option value=(default_text) selected[default_text == value] {
                                (default_text) " (current value)"
                            }
                        }
                        @for choice in &choices {
                            option value=(choice) selected[choice == value] {
                                (self.captions.get(choice).unwrap_or(choice))
                            }
                        }
                    },
                    FieldKind::Text(_) | FieldKind::Multiline(_) | FieldKind::Structured => {
                        textarea.mono[self.kind == FieldKind::Structured] id=(id) name=(id)
                            data-line[matches!(self.kind, FieldKind::Text(_))] spellcheck="false"
                            rows=(field_kind::rows(&self.schema, value)) required[is_required]
                            aria-invalid=[is_invalid] aria-describedby=[describes]
                        {
                            "\n" (value)
                        }
                    },
                    _ => {
                        input id=(id) name=(id) value=(value) type=(self.kind.input_type())
                            step=[self.kind.step()] required[is_required]
                            list=[self.kind.is_name().then(|| format!("known-{}", self.schema.type_name))]
                            autocomplete=(if self.kind == FieldKind::Password { "new-password" } else { "off" })
                            aria-invalid=[is_invalid] aria-describedby=[describes];
                    },
                }
                @if let Some(error) = error {
                    p.say.ill id=(hint_id) { (StatusIcon::Failed.decorative()) span { (error) } }
                }
                @else if !hint.is_empty() { small id=(hint_id) { (hint.join(" ")) } }
            }
        }
    }
}

/// Returns the parts of a declaration against which the blueprint language validates a value.
fn validation_schema(declaration: &Declaration) -> PlanMap {
    let mut schema = PlanMap::new();
    for (key, name) in [("type", &declaration.type_name), ("item_type", &declaration.item_type)] {
        if !name.is_empty() && ![LINE, LINES, STRUCTURED].contains(&name.as_str()) {
            schema.insert(key, name.as_str());
        }
    }
    schema.insert("constraints", PlanValue::from(&json!(declaration.constraints)));
    schema
}

#[cfg(test)]
mod tests {
    use conclave_model::stored;
    use serde_json::json;

    use super::*;

    fn input_form(declared: &Value, data_types: &Value) -> Form {
        Form::for_inputs(stored::read::<Declarations>(declared), &stored::read(data_types))
    }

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
        let mut form = input_form(&declared, &Value::Null);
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
    fn data_type_gets_a_field_for_each_property() {
        let types =
            json!({"Db": {"properties": {"host": {"type": "string"}, "port": {"type": "integer", "default": 1}}}});
        let mut form = input_form(&json!({"db": {"type": "Db", "default": {"port": 2}}}), &types);
        assert_eq!(form.required_count(), 1);
        assert_eq!(
            form.parse(&form_data(&[("db.host", "a")])),
            Some(json!({"db": {"host": "a", "port": 2}}))
        );
    }

    #[test]
    fn the_defaults_of_a_data_type_are_not_sent() {
        let properties = json!({"host": {"default": "a"}, "port": {"type": "integer", "default": 1}});
        let types = json!({"Db": {"properties": properties}});
        let mut form = input_form(&json!({"db": {"type": "Db"}}), &types);
        assert_eq!(form.parse(&form_data(&[("db.host", "a")])), Some(json!({})));
        let changed = form.parse(&form_data(&[("db.port", "2")]));
        assert_eq!(changed, Some(json!({"db": {"port": 2}})));
    }

    fn update_form(declared: &Value, values: &Value) -> Form {
        let properties = json!({"host": {"type": "string"}, "port": {"type": "integer", "required": false}});
        let types = json!({"Db": {"properties": properties}});
        Form::for_update(stored::read(declared), &stored::read(&types), values)
    }

    #[test]
    fn an_update_clears_an_optional_input_of_every_kind() {
        for (mut schema, value) in [
            (json!({"type": "integer", "default": 2}), json!(1)),
            (json!({"type": "boolean"}), json!(true)),
            (json!({}), json!(true)),
            (json!({"type": "list"}), json!(["a"])),
            (
                json!({"type": "string", "constraints": [{"min_length": 1}]}),
                json!("a"),
            ),
            (json!({"constraints": [{"valid_values": ["a"]}]}), json!("a")),
            (json!({"type": "Db"}), json!({"host": "a"})),
        ] {
            schema["required"] = json!(false);
            let mut form = update_form(&json!({"x": schema}), &json!({"x": value}));
            assert_ne!(form.fields[0].kind, FieldKind::Checkbox, "{schema}");
            assert_eq!(form.parse(&form_data(&[])), Some(json!({})), "{schema}");
            assert_eq!(
                form.parse(&form_data(&[("x", "")])),
                Some(json!({"x": null})),
                "{schema}"
            );
        }
        let mut required = update_form(&json!({"x": {"type": "integer"}}), &json!({"x": 1}));
        assert_eq!(required.parse(&form_data(&[("x", "")])), None);
    }

    #[test]
    fn an_update_sends_a_data_type_only_if_a_property_has_changed() {
        let mut form = update_form(&json!({"db": {"type": "Db"}}), &json!({"db": {"host": "a", "port": 1}}));
        assert_eq!(
            form.parse(&form_data(&[("db.host", "a"), ("db.port", "1")])),
            Some(json!({}))
        );
        assert_eq!(
            form.parse(&form_data(&[("db.port", "")])),
            Some(json!({"db": {"host": "a"}}))
        );
    }

    #[test]
    fn validation_errors_are_attached_to_their_fields() {
        let declared = json!({
            "host": {"type": "string"},
            "count": {"type": "integer", "default": 2, "constraints": [{"in_range": [1, 60]}]},
            "tags": {"type": "dict", "default": {}},
        });
        let mut form = input_form(&declared, &Value::Null);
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
    }

    #[test]
    fn an_api_error_is_shown_at_the_rejected_field_whatever_its_message_mentions() {
        let declared = json!({"port": {}, "port_range": {}, "limits": {}, "limits.cpu": {}});
        let message = "Value {'port': 1} is invalid";
        for (rejected, expected) in [
            (json!("inputs.port_range"), Some("port_range")),
            (json!("parameters.limits"), Some("limits")),
            (json!("inputs.limits.port"), Some("limits")),
            (json!("inputs.limits.cpu"), Some("limits.cpu")),
            (json!("inputs.ports"), None),
            (Value::Null, None),
        ] {
            let body = json!({"message": message, "error_code": "constraint_error", "field": rejected});
            let mut error = ApiError::new(StatusCode::BAD_REQUEST, message);
            error.body = serde_json::from_value(body).unwrap();
            let mut form = input_form(&declared, &Value::Null);
            assert_eq!(form.attach_error(&error), expected.is_some(), "{rejected}");
            let marked = form.fields.iter().find(|field| field.error.is_some());
            assert_eq!(marked.map(|field| field.name.as_str()), expected);
        }
    }
}
