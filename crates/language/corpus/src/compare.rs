//! Compares actual and expected JSON values.

use serde_json::Value;

/// A difference between two values.
#[derive(Debug, Clone, PartialEq)]
pub struct Difference {
    /// The dotted path of the difference.
    pub path: String,
    pub actual: Value,
    pub expected: Value,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: is {}, expected {}", self.path, self.actual, self.expected)
    }
}

/// Returns the innermost differences between the two values; `null` represents a missing value. Numbers are compared by
/// their JSON form, so 1 and 1.0 differ.
pub fn differences(actual: &Value, expected: &Value) -> Vec<Difference> {
    let mut found = Vec::new();
    collect(String::new(), actual, expected, &mut found);
    found
}

fn collect(path: String, actual: &Value, expected: &Value, found: &mut Vec<Difference>) {
    let join = |key: &str| {
        if path.is_empty() {
            key.to_owned()
        } else {
            format!("{path}.{key}")
        }
    };
    match (actual, expected) {
        (Value::Object(left), Value::Object(right)) => {
            for (key, actual) in left {
                match right.get(key) {
                    Some(expected) => collect(join(key), actual, expected, found),
                    None => found.push(Difference {
                        path: format!("{} (not expected)", join(key)),
                        actual: actual.clone(),
                        expected: Value::Null,
                    }),
                }
            }
            for (key, expected) in right.iter().filter(|(key, _)| !left.contains_key(*key)) {
                found.push(Difference {
                    path: format!("{} (missing)", join(key)),
                    actual: Value::Null,
                    expected: expected.clone(),
                });
            }
        }
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => {
            for (index, (actual, expected)) in left.iter().zip(right).enumerate() {
                collect(format!("{path}[{index}]"), actual, expected, found);
            }
        }
        _ if actual == expected => {}
        _ => found.push(Difference {
            path,
            actual: actual.clone(),
            expected: expected.clone(),
        }),
    }
}

/// Internal exception classes that leak out of Cloudify. For these, any error at the same stage counts as a match.
const INTERNAL_ERROR_CLASSES: [&str; 10] = [
    "ValueError",
    "KeyError",
    "TypeError",
    "IndexError",
    "ScannerError",
    "ComposerError",
    "ConstructorError",
    "NonRecoverableError",
    "NotFound",
    "AssertionError",
];

/// Returns whether an error matches the expected one: by code if a code is expected, and otherwise by class.
pub(crate) fn is_expected(class: &str, code: Option<i32>, expected: &Value) -> bool {
    if let Some(required) = expected["code"].as_i64() {
        return code.map(i64::from) == Some(required);
    }
    let required = expected["class"].as_str().unwrap_or_default();
    INTERNAL_ERROR_CLASSES.contains(&required) || required == class
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn differences_report_their_paths() {
        let actual = json!({"a": {"b": [1, 2]}, "c": 1, "e": 0});
        let expected = json!({"a": {"b": [1, 3]}, "c": 1.0, "d": 0});
        let found: Vec<String> = differences(&actual, &expected)
            .into_iter()
            .map(|difference| difference.path)
            .collect();
        assert_eq!(found, ["a.b[1]", "c", "e (not expected)", "d (missing)"]);
    }

    #[test]
    fn error_code_takes_precedence_over_class() {
        assert!(is_expected("X", Some(1), &json!({"class": "Y", "code": 1})));
        assert!(!is_expected("Y", Some(2), &json!({"class": "Y", "code": 1})));
        assert!(is_expected("Y", None, &json!({"class": "Y", "code": null})));
        assert!(is_expected("X", None, &json!({"class": "KeyError", "code": null})));
    }
}
