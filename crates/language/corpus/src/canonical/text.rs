//! Canonical JSON: sorted keys, no whitespace, and minimal escaping.

use serde_json::Value;

/// Returns the canonical JSON of a value.
pub fn text(value: &Value) -> String {
    let mut out = String::new();
    push(&mut out, value);
    out
}

fn push(out: &mut String, value: &Value) {
    match value {
        Value::Array(items) => {
            out.push('[');
            for (index, item) in items.iter().enumerate() {
                if index > 0 {
                    out.push(',');
                }
                push(out, item);
            }
            out.push(']');
        }
        Value::Object(map) => {
            // Whether `serde_json` maps preserve insertion order depends on a feature that any crate may enable, so the
            // keys are sorted here.
            let mut entries: Vec<_> = map.iter().collect();
            entries.sort_by(|left, right| left.0.cmp(right.0));
            out.push('{');
            for (index, (key, value)) in entries.into_iter().enumerate() {
                if index > 0 {
                    out.push(',');
                }
                out.push_str(&Value::from(key.as_str()).to_string());
                out.push(':');
                push(out, value);
            }
            out.push('}');
        }
        Value::Number(number) if number.is_f64() => out.push_str(&float(number.as_f64().unwrap_or_default())),
        scalar => out.push_str(&scalar.to_string()),
    }
}

/// Formats a float like the tools that generated the expected results: with a signed exponent of at least two digits
/// below 1e-4 and from 1e16 upwards.
fn float(number: f64) -> String {
    if number == 0.0 || (1e-4..1e16).contains(&number.abs()) {
        return format!("{number:?}");
    }
    let formatted = format!("{number:e}");
    let (digits, exponent) = formatted.split_once('e').unwrap_or((&formatted, "0"));
    let (sign, exponent) = exponent.strip_prefix('-').map_or(('+', exponent), |rest| ('-', rest));
    format!("{digits}e{sign}{exponent:0>2}")
}

#[cfg(test)]
mod tests {
    #[test]
    fn canonical_json_has_sorted_keys_and_no_whitespace() {
        let value = serde_json::json!({"b": [1, "é\n"], "a": null});
        assert_eq!(super::text(&value), r#"{"a":null,"b":[1,"é\n"]}"#);
        assert_eq!(
            super::text(&serde_json::json!([1.0, 1e16, 1e-5, 0.0001])),
            "[1.0,1e+16,1e-05,0.0001]"
        );
    }
}
