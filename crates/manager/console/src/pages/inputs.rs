//! Forms made from what blueprints declare: inputs of deployments, parameters of workflows.

mod kind;

pub(super) use self::kind::{GROUP, PASSWORD, TENANT, USER};

use conclave_blueprint::deployment::check_value;
use conclave_blueprint::{Class, Map as PlanMap, Value as PlanValue};
use http::StatusCode;
use maud::{Markup, html};
use serde_json::{Map, Value};

use self::kind::{Kind, rules};
use crate::api::{Refused, items, text};
use crate::marks::Mark;
use crate::sent::Sent;
use crate::visitor::Visitor;

/// Before the names of the fields, so that they are not taken for others of the page.
const PREFIX: &str = "input.";

/// One field.
struct Field<'d> {
    name: &'d str,
    schema: &'d Value,
    kind: Kind,
    /// Whether nothing goes without an answer.
    is_needed: bool,
    /// What was typed; nothing before the form was sent.
    given: Option<String>,
    fault: Option<String>,
}

/// The fields of everything declared, with what was typed and what is wrong with it.
pub(super) struct Form<'d> {
    fields: Vec<Field<'d>>,
    /// Names that fields of some types may have as values.
    known: Vec<(&'static str, Vec<String>)>,
}

impl<'d> Form<'d> {
    /// For the inputs of a blueprint, by name.
    pub(super) fn of_inputs(declared: &'d Value) -> Self {
        Self::new(declared, |schema| schema["default"].is_null())
    }

    /// For the parameters of a workflow, by name. Nothing may be what they are without an answer.
    pub(super) fn of_parameters(declared: &'d Value) -> Self {
        Self::new(declared, |schema| schema.get("default").is_none())
    }

    /// What has no answer yet comes first; what is hidden is left out.
    fn new(declared: &'d Value, is_open: fn(&Value) -> bool) -> Self {
        let declared = declared.as_object().into_iter().flatten();
        let shown = declared.filter(|(_, schema)| schema["hidden"] != true);
        let mut fields: Vec<Field<'d>> = shown
            .map(|(name, schema)| Field {
                name,
                schema,
                kind: Kind::of(schema),
                is_needed: schema["required"] != false && is_open(schema),
                given: None,
                fault: None,
            })
            .collect();
        fields.sort_by_key(|field| !field.is_needed);
        Self {
            fields,
            known: Vec::new(),
        }
    }

    /// Takes answers that the address gives.
    pub(super) fn fill(&mut self, answers: &[(String, String)]) {
        for field in &mut self.fields {
            let found = answers.iter().find(|(name, _)| name == field.name);
            field.given = found.map(|(_, value)| value.clone());
        }
    }

    /// Looks up the names that fields offer.
    pub(super) async fn know(&mut self, visitor: &Visitor) -> Result<(), Refused> {
        for (kind, path, key) in [
            ("deployment_id", "/deployments", "id"),
            ("blueprint_id", "/blueprints", "id"),
            ("secret_key", "/secrets", "key"),
            (USER, "/users", "username"),
            (TENANT, "/tenants", "name"),
            (GROUP, "/user-groups", "name"),
        ] {
            if self.fields.iter().any(|field| text(field.schema, "type") == kind) {
                let answer = visitor.api.get(path, &[("_include", key), ("_size", "1000")]).await?;
                let names = items(&answer).iter().map(|item| text(item, key).to_owned());
                self.known.push((kind, names.collect()));
            }
        }
        Ok(())
    }

    /// How many fields have no answer.
    pub(super) fn needed(&self) -> usize {
        self.fields.iter().filter(|field| field.is_needed).count()
    }

    /// Takes what was sent: the values, without those that are left as they are declared; nothing when something is wrong, which stands
    /// beside its field then.
    pub(super) fn take(&mut self, sent: &Sent) -> Option<Value> {
        let mut values = Map::new();
        for field in &mut self.fields {
            // A button that starts something at once sends no fields: all is as declared then.
            let given = sent.given(&format!("{PREFIX}{}", field.name));
            let given = given.map_or_else(
                || field.kind.written(field.default()),
                |given| given.replace("\r\n", "\n"),
            );
            match field.read(&given) {
                Ok(Some(value)) => drop(values.insert(field.name.to_owned(), value)),
                Ok(None) => {}
                Err(fault) => field.fault = Some(fault),
            }
            field.given = Some(given);
        }
        let is_right = self.fields.iter().all(|field| field.fault.is_none());
        is_right.then_some(Value::Object(values))
    }

    /// Puts what the API says beside the field that it names, if it names one.
    fn blame(&mut self, message: &str) -> bool {
        let is_named = |field: &&mut Field<'_>| {
            let quotes = [
                format!("'{}'", field.name),
                format!("`{}`", field.name),
                format!("input {} ", field.name),
            ];
            quotes.iter().any(|name| message.contains(name))
        };
        let found = self.fields.iter_mut().find(is_named);
        found.map(|field| field.fault = Some(message.to_owned())).is_some()
    }

    /// The status of the answer to what was sent, and what of a refusal stands beside no field.
    pub(super) async fn again(&mut self, visitor: &Visitor, refused: Option<Refused>) -> (StatusCode, Option<String>) {
        if let Err(error) = self.know(visitor).await {
            tracing::info!(%error, "a form offers no names; it can be filled in without them");
        }
        match refused {
            None => (StatusCode::BAD_REQUEST, None),
            Some(refused) if self.blame(&refused.message) => (refused.status, None),
            Some(refused) => (refused.status, Some(refused.to_string())),
        }
    }

    pub(super) fn html(&self) -> Markup {
        html! {
            @for field in &self.fields { (field.html()) }
            @for (kind, names) in &self.known {
                datalist id={"known-" (kind)} { @for name in names { option value=(name) {} } }
            }
        }
    }
}

impl Field<'_> {
    fn default(&self) -> &Value {
        &self.schema["default"]
    }

    /// The value that a text stands for; none for what stays as it is declared.
    fn read(&self, given: &str) -> Result<Option<Value>, String> {
        if self.is_needed && given.trim().is_empty() {
            return Err("An answer is needed.".to_owned());
        }
        if given == self.kind.written(self.default()) {
            return Ok(None);
        }
        if given.trim().is_empty() && !(self.kind.is_text() && self.default().is_string()) {
            return Ok(None);
        }
        let value = self.kind.read(self.schema, given)?;
        // What names something in the manager is looked for there.
        if !self.kind.is_name() {
            let schema = PlanValue::from(self.schema);
            let schema = schema.as_map().cloned().unwrap_or_else(PlanMap::new);
            check_value(self.name, &schema, &PlanValue::from(&value), None).map_err(|fault| {
                // The rule in words says more than its operator.
                let rules = rules(self.schema, self.kind);
                let is_told = fault.class == Class::Constraint && !rules.is_empty();
                if is_told { rules } else { fault.message }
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
        let why = format!("{id}.why");
        let written = self.kind.written(self.default());
        let value = self.given.as_deref().unwrap_or(&written);
        let fault = self.fault.as_deref();
        let hint = [
            text(self.schema, "description").trim().to_owned(),
            rules(self.schema, self.kind),
        ];
        let hint: Vec<String> = hint.into_iter().filter(|part| !part.is_empty()).collect();
        let is_invalid = fault.map(|_| "true");
        let describes = (fault.is_some() || !hint.is_empty()).then_some(&why);
        let needed = self.is_needed;
        html! {
            div.field {
                @if self.kind == Kind::Switch {
                    label.tick {
                        // A box that is not ticked sends nothing.
                        input type="hidden" name=(id) value="false";
                        input id=(id) name=(id) type="checkbox" value="true" checked[value == "true"] aria-describedby=[describes];
                        (self.label())
                    }
                } @else {
                    label for=(id) { (self.label()) @if !needed && self.default().is_null() { span.dim { " (may be empty)" } } }
                }
                @match self.kind {
                    Kind::Switch => {},
                    Kind::Choice => select id=(id) name=(id) required[needed] aria-invalid=[is_invalid] aria-describedby=[describes] {
                        @if needed || self.default().is_null() { option value="" { "Choose" } }
                        @for choice in kind::choices(self.schema).iter().map(kind::plain) { option value=(choice) selected[choice == value] { (choice) } }
                    },
                    Kind::Lines | Kind::Data => textarea.mono[self.kind == Kind::Data] id=(id) name=(id) rows=(kind::rows(self.schema, value))
                        required[needed] aria-invalid=[is_invalid] aria-describedby=[describes] { "\n" (value) },
                    _ => input id=(id) name=(id) value=(value) type=(self.kind.control()) step=[self.kind.step()] required[needed]
                        list=[self.kind.is_name().then(|| format!("known-{}", text(self.schema, "type")))]
                        autocomplete=(if self.kind == Kind::Password { "new-password" } else { "off" }) aria-invalid=[is_invalid] aria-describedby=[describes];,
                }
                @if let Some(fault) = fault { p.say.ill id=(why) { (Mark::Ill.silent()) span { (fault) } } }
                @else if !hint.is_empty() { small id=(why) { (hint.join(" ")) } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sent(pairs: &[(&str, &str)]) -> Sent {
        let pairs = pairs
            .iter()
            .map(|(name, value)| (format!("{PREFIX}{name}"), (*value).to_owned()));
        Sent(pairs.collect())
    }

    #[test]
    fn what_is_typed_becomes_what_is_declared() {
        let declared = json!({
            "host": {"type": "string"},
            "count": {"type": "integer", "default": 2, "constraints": [{"in_range": [1, 60]}]},
            "tags": {"type": "list", "default": ["a"]},
            "logs": {"type": "boolean", "default": true},
            "size": {"default": "small", "constraints": [{"valid_values": ["small", "large"]}]},
            "note": {"type": "string", "required": false},
        });
        let mut form = Form::of_inputs(&declared);
        assert_eq!(form.needed(), 1);
        let typed = [
            ("host", "a b"),
            ("count", "7"),
            ("tags", "- x\n- 2"),
            ("size", "small"),
            ("note", ""),
            ("logs", "false"),
        ];
        assert_eq!(
            form.take(&sent(&typed)),
            Some(json!({"host": "a b", "count": 7, "tags": ["x", 2], "logs": false}))
        );
    }

    #[test]
    fn what_is_wrong_stands_beside_its_field() {
        let declared = json!({
            "host": {"type": "string"}, "count": {"type": "integer", "default": 2, "constraints": [{"in_range": [1, 60]}]},
            "tags": {"type": "dict", "default": {}},
        });
        let mut form = Form::of_inputs(&declared);
        assert_eq!(
            form.take(&sent(&[("host", ""), ("count", "61"), ("tags", "[1]")])),
            None
        );
        let faults: Vec<&str> = form.fields.iter().filter_map(|field| field.fault.as_deref()).collect();
        assert_eq!(faults.len(), 3, "{faults:?}");
        let html = form.html().into_string();
        assert!(
            html.contains("aria-invalid=\"true\"") && html.contains("value=\"61\""),
            "{html}"
        );
        assert!(form.blame("there is no secret for input 'host'") && !form.blame("the database is away"));
    }
}
