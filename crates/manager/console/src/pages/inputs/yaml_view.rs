//! Carries a form's values to its YAML view and back.

use serde_json::{Map, Value};

use super::Form;
use crate::form_data::FormData;
use crate::value_text::Syntax;

impl Form {
    /// Returns the entered values as YAML, or `None` if a field has an invalid one.
    pub(in crate::pages) fn entered_as_yaml(&mut self, form_data: &FormData) -> Option<String> {
        let values = self.parse_valid_fields(form_data);
        self.excuse_missing_values();
        let entries = values.as_object().into_iter().flatten();
        let lines = entries.map(|(name, value)| format!("{}: {value}\n", yaml_key(name)));
        self.fields
            .iter()
            .all(|field| field.error.is_none())
            .then(|| lines.collect())
    }

    /// Puts the values of the YAML view into the fields. Fails if that would lose or change one.
    pub(in crate::pages) fn enter_yaml(&mut self, yaml: &str) -> Result<(), String> {
        let mut rest = match Syntax::Structured.parse(yaml)? {
            Value::Null => Map::new(),
            Value::Object(values) => values,
            _ => return Err("Enter the inputs as a dictionary of names and values.".to_owned()),
        };
        for field in &mut self.fields {
            let value = match &field.property {
                Some((input, property)) => rest
                    .get_mut(input)
                    .and_then(|object| object.as_object_mut()?.remove(property)),
                None => rest.remove(&field.name),
            };
            let Some(value) = value else { continue };
            let text = field.kind.format_value(&value);
            if field.kind.parse(&field.schema, &text) != Ok(value) {
                return Err(format!("The form cannot show this value of {}.", field.name));
            }
            field.submitted = Some(text);
        }
        let is_used_up = |name: &str, value: &Value| {
            self.initial_objects.contains_key(name) && value.as_object().is_some_and(Map::is_empty)
        };
        match rest.iter().find(|(name, value)| !is_used_up(name, value)) {
            Some((name, _)) => Err(format!("The form has no field for this value of {name}.")),
            None => Ok(()),
        }
    }
}

/// Quotes a name unless YAML reads it as that text.
fn yaml_key(name: &str) -> String {
    let is_word = name
        .chars()
        .all(|character| character.is_alphanumeric() || character == '_');
    match is_word && Syntax::Structured.parse(name) == Ok(name.into()) {
        true => name.to_owned(),
        false => Value::from(name).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use conclave_model::stored::{self, Declarations};
    use serde_json::json;

    use super::*;

    #[test]
    fn values_survive_the_yaml_view_or_are_refused() {
        let declared = json!({"no": {"type": "string"}, "count": {"type": "integer"}, "unset": {"type": "string"}});
        let form = || Form::for_inputs(stored::read::<Declarations>(&declared), &Default::default());
        let typed = FormData(vec![
            ("input.no".into(), "010\n x".into()),
            ("input.count".into(), "7".into()),
        ]);
        let yaml = form().entered_as_yaml(&typed).unwrap();
        assert_eq!(
            Syntax::Structured.parse(&yaml),
            Ok(json!({"no": "010\n x", "count": 7}))
        );
        let mut refilled = form();
        refilled.enter_yaml(&yaml).unwrap();
        assert!(refilled.html().into_string().contains("010\n x"));
        for yaml in ["count: many", "unknown: 1", "unset: 1"] {
            assert!(form().enter_yaml(yaml).is_err(), "{yaml}");
        }
    }
}
