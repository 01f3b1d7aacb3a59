//! The one printer and parser of values, for all forms and pages. Parsing a printed value gives that value again.
//!
//! A string is printed as it is, unless it would then be read as something else. In that case it gets JSON's quotes.

use conclave_blueprint::Value as PlanValue;
use conclave_blueprint::functions::call;
use serde_json::Value;

/// Maximum length of JSON that is shown on one line.
const MAX_INLINE_JSON_LEN: usize = 72;
const MAX_YAML_GROWTH: usize = 200;

/// Decides what text without quotes means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Syntax {
    /// Every text is a string, including its quotes. The console's own fields, such as names and passwords, use this.
    Literal,
    /// Text is a string, unless it is a call of an intrinsic function.
    Text,
    /// Text is a string, unless it is JSON, or starts with a bracket or a brace.
    Untyped,
    /// Text is YAML or JSON.
    Structured,
}

impl Syntax {
    /// Returns whether an empty field can stand for the empty string.
    pub(crate) fn has_bare_strings(self) -> bool {
        self != Self::Structured
    }

    pub(crate) fn print(self, value: &Value) -> String {
        let Value::String(text) = value else {
            let line = value.to_string();
            return if line.len() <= MAX_INLINE_JSON_LEN {
                line
            } else {
                format!("{value:#}")
            };
        };
        // Browsers change or drop these characters in a form, and users cannot see a value of only spaces.
        let is_unsafe = |character: char| character.is_control() && !matches!(character, '\n' | '\t');
        let is_visible = !text.contains(is_unsafe) && (text.is_empty() || !text.trim().is_empty());
        let is_bare = self.has_bare_strings() && is_visible && self.parse(text).as_ref() == Ok(value);
        if is_bare || self == Self::Literal {
            text.clone()
        } else {
            value.to_string()
        }
    }

    pub(crate) fn parse(self, text: &str) -> Result<Value, String> {
        let trimmed = text.trim();
        match (self, serde_json::from_str::<Value>(trimmed)) {
            (Self::Literal, _) => Ok(text.into()),
            (Self::Structured, _) => parse_structured(text),
            (_, Ok(quoted @ Value::String(_))) => Ok(quoted),
            (Self::Untyped, Ok(Value::Number(number))) if number.to_string() != trimmed => Err(format!(
                "This would be stored as the number {number}. Enter that number, or put the text in double quotes."
            )),
            (Self::Untyped, Ok(_)) => parse_structured(trimmed),
            (Self::Untyped, Err(_)) if trimmed.starts_with(['[', '{']) => {
                parse_structured(trimmed).map_err(|error| format!("{error}. To store text, put it in double quotes."))
            }
            _ => Ok(parse_call(trimmed).unwrap_or_else(|| text.into())),
        }
    }
}

/// Returns whether a value is a call of an intrinsic function, such as `get_secret`.
pub(crate) fn is_call(value: &Value) -> bool {
    value.is_object() && call(&PlanValue::from(value)).is_some()
}

fn parse_call(text: &str) -> Option<Value> {
    let value = text.starts_with('{').then(|| parse_structured(text))?;
    value.ok().filter(is_call)
}

/// Returns the parts of valid JSON that are outside its strings, without white space.
fn json_skeleton(text: &str) -> Vec<String> {
    let unescaped = text.replace(r"\\", "").replace(r#"\""#, "");
    let outside = unescaped.split('"').step_by(2).collect::<Vec<_>>().join("\"");
    let parts = outside.split_inclusive([',', ':', '[', ']', '{', '}']);
    parts.map(|part| part.replace(char::is_whitespace, "")).collect()
}

/// Rejects JSON that has a duplicate key, or a number that would be stored with another spelling.
fn check_json(input: &str, value: &Value) -> Result<(), String> {
    let entered = json_skeleton(input.trim());
    let stored = json_skeleton(&value.to_string());
    if entered.len() != stored.len() {
        return Err("A key occurs twice".to_owned());
    }
    match entered.iter().zip(&stored).find(|(entered, stored)| entered != stored) {
        Some(pair) => {
            let [entered, stored] = [pair.0, pair.1].map(|part| part.trim_end_matches([',', ']', '}']));
            Err(format!(
                "{entered} would be stored as {stored}. Enter it in that way, or put it in double quotes"
            ))
        }
        None => Ok(()),
    }
}

/// Parses YAML or JSON, unless that changes the spelling of a key or a value. YAML reads `010` as 8, and `no` as
/// `false`.
fn parse_structured(input: &str) -> Result<Value, String> {
    if let Ok(value) = serde_json::from_str(input) {
        return check_json(input, &value).map(|()| value);
    }
    let node = conclave_yaml::parse_exact(input, &conclave_yaml::Limits::default());
    let node = node.map_err(|error| format!("Line {}: {}", error.position.line, error.message))?;
    let value = PlanValue::from(&node);
    // An alias repeats a value. A form can have many fields, so each may grow only in proportion to its text.
    let budget = conclave_blueprint::MemoryBudget::for_plan("The value");
    budget.charge_value(&value).map_err(|error| error.message)?;
    if budget.used() > MAX_YAML_GROWTH * (input.len() + 1) {
        return Err(format!(
            "The aliases exceed the limit of {MAX_YAML_GROWTH} bytes of memory for each character"
        ));
    }
    Ok(value.to_json())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_nested_value_is_stored_as_it_is_spelled_or_refused() {
        for item in [
            "010",
            "1.10",
            "no",
            "1:30",
            "2020-01-01",
            "123456789012345678901234567890",
        ] {
            let error = Syntax::Structured.parse(&format!("{{a: [{item}]}}")).unwrap_err();
            assert!(error.contains("would be stored as"), "{item}: {error}");
            assert_eq!(Syntax::Structured.parse(&format!("[\"{item}\"]")), Ok(json!([item])));
        }
        for text in [
            "no: Norway",
            "{3.10: new, 3.1: old}",
            "{country: NO, vat: false}",
            "{python: 3.10, ratio: 3.1}",
            r#"{"python": 3.10, "ratio": 3.1}"#,
            r#"{"a": 1, "a": 2}"#,
            "{a: 1, a: 2}",
            "{1: a, '1': b}",
            "~: a",
            "[&x 010, 8]",
            "[1e3]",
        ] {
            assert!(Syntax::Structured.parse(text).is_err(), "{text}");
        }
        let json = r#"{"a\"1.10": ["\u00e9", 1.5], "80": {}}"#;
        assert_eq!(
            Syntax::Structured.parse(json),
            Ok(json!({"a\"1.10": ["é", 1.5], "80": {}}))
        );
        let accepted = Syntax::Structured.parse("a: [10, -1.5, True, null]\nb: {c: 0}");
        assert_eq!(accepted, Ok(json!({"a": [10, -1.5, true, null], "b": {"c": 0}})));
    }

    #[test]
    fn text_is_read_as_its_field_suggests() {
        let secret = json!({"get_secret": "db"});
        for (syntax, text, expected) in [
            (Syntax::Text, r#"{"get_secret": "db"}"#, secret.clone()),
            (Syntax::Text, "{get_secret: db}", secret),
            (Syntax::Text, r#"{"policy": 1}"#, json!(r#"{"policy": 1}"#)),
            (Syntax::Text, "false", json!("false")),
            (Syntax::Text, r#""""#, json!("")),
            (Syntax::Untyped, "false", json!(false)),
            (Syntax::Untyped, "[a, 1]", json!(["a", 1])),
            (Syntax::Untyped, r#""8080""#, json!("8080")),
            (Syntax::Untyped, "a: b\nc", json!("a: b\nc")),
            (Syntax::Literal, r#""quoted""#, json!(r#""quoted""#)),
        ] {
            assert_eq!(syntax.parse(text), Ok(expected), "{syntax:?} {text}");
        }
        for text in ["1.10", "1e3", "123456789012345678901234567890", "[a"] {
            assert!(Syntax::Untyped.parse(text).unwrap_err().contains("double quotes"));
        }
    }

    #[test]
    fn yaml_aliases_have_a_memory_limit() {
        let value = "x".repeat(10_000);
        let with_aliases = |count: usize| format!("[&a {value}{}]", ", *a".repeat(count));
        assert_eq!(parse_structured(&with_aliases(10)).unwrap()[10], value);
        let error = parse_structured(&with_aliases(400)).unwrap_err();
        assert!(error.contains("limit of 200 bytes of memory"), "{error}");
    }
}
