//! Parses the JSON that tenants' processes send to the shared worker.

use serde::de::{DeserializeOwned, Error};

/// A parsed value takes up to 250 bytes, although its text may have only two.
const MAX_VALUES: usize = 500_000;

/// Parses a message, unless it has so many values that it would need far more memory than its text.
pub(crate) fn parse<T: DeserializeOwned>(text: &[u8]) -> serde_json::Result<T> {
    let mut values = 0;
    let mut is_in_string = false;
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => drop(bytes.next()),
            b',' | b'[' | b'{' if !is_in_string => values += 1,
            _ => {}
        }
    }
    if values > MAX_VALUES {
        return Err(Error::custom(format!("it has more than {MAX_VALUES} values")));
    }
    serde_json::from_slice(text)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn values_count_but_the_contents_of_strings_do_not() {
        let many = json!(vec![0; MAX_VALUES + 1]).to_string();
        let error = parse::<Value>(many.as_bytes()).unwrap_err();
        assert!(error.to_string().contains("more than 500000 values"), "{error}");
        let quoted = json!(["\"", many]);
        assert_eq!(parse::<Value>(quoted.to_string().as_bytes()).unwrap(), quoted);
    }
}
