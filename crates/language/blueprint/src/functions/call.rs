//! Distinguishes calls of intrinsic functions from plain mappings, without inspecting their arguments.

use crate::Value;

/// The intrinsic functions (docs/reference/language.md#functions).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FunctionName {
    GetInput,
    GetProperty,
    GetAttribute,
    GetAttributesList,
    GetAttributesDict,
    GetSecret,
    GetCapability,
    GetGroupCapability,
    GetEnvironmentCapability,
    GetLabel,
    GetSys,
    GetConsumers,
    Concat,
    Merge,
    StringFind,
    StringReplace,
    StringSplit,
    StringLower,
    StringUpper,
}

impl FunctionName {
    pub const ALL: [Self; 19] = [
        Self::GetInput,
        Self::GetProperty,
        Self::GetAttribute,
        Self::GetAttributesList,
        Self::GetAttributesDict,
        Self::GetSecret,
        Self::GetCapability,
        Self::GetGroupCapability,
        Self::GetEnvironmentCapability,
        Self::GetLabel,
        Self::GetSys,
        Self::GetConsumers,
        Self::Concat,
        Self::Merge,
        Self::StringFind,
        Self::StringReplace,
        Self::StringSplit,
        Self::StringLower,
        Self::StringUpper,
    ];

    /// Returns the name that blueprints use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::GetInput => "get_input",
            Self::GetProperty => "get_property",
            Self::GetAttribute => "get_attribute",
            Self::GetAttributesList => "get_attributes_list",
            Self::GetAttributesDict => "get_attributes_dict",
            Self::GetSecret => "get_secret",
            Self::GetCapability => "get_capability",
            Self::GetGroupCapability => "get_group_capability",
            Self::GetEnvironmentCapability => "get_environment_capability",
            Self::GetLabel => "get_label",
            Self::GetSys => "get_sys",
            Self::GetConsumers => "get_consumers",
            Self::Concat => "concat",
            Self::Merge => "merge",
            Self::StringFind => "string_find",
            Self::StringReplace => "string_replace",
            Self::StringSplit => "string_split",
            Self::StringLower => "string_lower",
            Self::StringUpper => "string_upper",
        }
    }

    /// Returns the function with this name, if there is one.
    pub fn from_name(name: &str) -> Option<Self> {
        // Most mapping keys are not function names, so the first letter is checked before any strings are compared.
        match name.as_bytes().first()? {
            b'g' | b'c' | b'm' | b's' => Self::ALL.into_iter().find(|function| function.as_str() == name),
            _ => None,
        }
    }

    /// Returns whether the function is evaluated when the deployment plan is created. The other functions need a
    /// running deployment.
    pub fn is_hybrid(self) -> bool {
        matches!(
            self,
            Self::GetInput
                | Self::GetProperty
                | Self::Concat
                | Self::Merge
                | Self::StringFind
                | Self::StringReplace
                | Self::StringSplit
                | Self::StringLower
                | Self::StringUpper
        )
    }
}

impl std::fmt::Display for FunctionName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A function call whose argument has not been validated yet.
#[derive(Debug, Clone, Copy)]
pub struct Call<'v> {
    pub name: FunctionName,
    /// The value under the function name.
    pub argument: &'v Value,
    /// The value of the `type` key, if present.
    pub return_type: Option<&'v Value>,
}

/// Returns the value as a call if it is a mapping whose only key, apart from an optional `type`, is a function name. If
/// there are two function keys, the later one wins.
pub fn call(value: &Value) -> Option<Call<'_>> {
    let Value::Map(map) = value else { return None };
    if !(1..=2).contains(&map.len()) {
        return None;
    }
    let mut found = None;
    let mut return_type = None;
    for (key, argument) in map.iter() {
        if &**key == "type" {
            return_type = Some(argument);
        } else {
            found = Some((FunctionName::from_name(key)?, argument));
        }
    }
    let (name, argument) = found?;
    Some(Call {
        name,
        argument,
        return_type,
    })
}

/// Returns whether the value is a function call.
pub fn is_call(value: &Value) -> bool {
    call(value).is_some()
}

/// Returns whether the value contains a function call at any depth.
pub fn contains_calls(value: &Value) -> bool {
    match value {
        Value::List(items) => items.iter().any(contains_calls),
        Value::Map(map) => is_call(value) || map.values().any(contains_calls),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn call_has_one_function_key_and_an_optional_type() {
        let name = |json| call(&Value::from(json)).map(|call| call.name);
        assert_eq!(name(json!({"get_input": "a"})), Some(FunctionName::GetInput));
        assert_eq!(
            name(json!({"get_input": "a", "type": "string"})),
            Some(FunctionName::GetInput)
        );
        assert_eq!(name(json!({"type": "string"})), None);
        assert_eq!(name(json!({"get_input": "a", "other": 1})), None);
        assert_eq!(name(json!({"get_input": "a", "type": 1, "concat": []})), None);
        assert_eq!(name(json!({})), None);
        assert_eq!(name(json!(["get_input"])), None);
    }

    #[test]
    fn later_of_two_function_keys_wins() {
        let mut map = crate::Map::new();
        map.insert("get_input", "a");
        map.insert("concat", Value::from(json!([])));
        let value = Value::Map(map);
        assert_eq!(call(&value).map(|call| call.name), Some(FunctionName::Concat));
    }

    #[test]
    fn function_names_round_trip() {
        for function in FunctionName::ALL {
            assert_eq!(FunctionName::from_name(function.as_str()), Some(function));
        }
    }
}
