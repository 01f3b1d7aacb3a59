//! Keeps users who cannot upload code from examining a secret with string functions.
//!
//! The manager evaluates the functions in inputs, parameters and runtime properties with the real secrets. Whether a
//! call such as `string_split` fails would tell its author one part of a value after the other.

use conclave_blueprint::Value as PlanValue;
use conclave_blueprint::functions::{FunctionName, call, contains_calls};
use serde_json::Value;

use crate::{Error, Result, Session};

impl Session {
    /// Rejects a string function that reads the result of another function, unless the caller can upload code.
    pub(crate) fn authorize_string_functions<'v>(
        &self,
        field: &str,
        entries: impl IntoIterator<Item = (&'v String, &'v Value)>,
    ) -> Result<()> {
        if self.principal.can_upload_code(self.tenant()?) {
            return Ok(());
        }
        for (name, value) in entries {
            if let Some(function) = find_nested_string_function(&PlanValue::from(value)) {
                return Err(Error::forbidden(format!(
                    "{field}.{name}: only a user who may upload code can apply {function} to the result of another \
                     function, because that could reveal a secret"
                )));
            }
        }
        Ok(())
    }
}

fn find_nested_string_function(value: &PlanValue) -> Option<FunctionName> {
    use FunctionName::{StringFind, StringLower, StringReplace, StringSplit, StringUpper};
    if let Some(function) = call(value)
        && [StringFind, StringLower, StringReplace, StringSplit, StringUpper].contains(&function.name)
        && contains_calls(function.argument)
    {
        return Some(function.name);
    }
    match value {
        PlanValue::List(items) => items.iter().find_map(find_nested_string_function),
        PlanValue::Map(entries) => entries.values().find_map(find_nested_string_function),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_string_function_with_a_call_in_its_arguments_is_found() {
        let find = |value: Value| find_nested_string_function(&PlanValue::from(&value));
        let secret = json!({"get_secret": "key"});
        assert_eq!(find(json!({"url": {"concat": [{"string_lower": "A"}, secret]}})), None);
        let nested = json!({"url": [{"concat": [{"string_split": ["text", secret, 1]}]}]});
        assert_eq!(find(nested), Some(FunctionName::StringSplit));
    }
}
