//! The `!!binary` tag, for which JSON has no equivalent type.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::{Kind, Node, SourcePosition};

/// Decodes Base64. Like the reference parser, it skips ASCII characters outside the Base64 alphabet.
pub(crate) fn decode_base64(text: &str) -> Result<Vec<u8>, String> {
    if !text.is_ascii() {
        return Err(format!(
            "{text:?} is not valid Base64: it contains non-ASCII characters"
        ));
    }
    let is_base64_char = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '+' | '/' | '=');
    let digits: String = text.chars().filter(is_base64_char).collect();
    STANDARD
        .decode(digits)
        .map_err(|error| format!("{text:?} is not valid Base64: {error}"))
}

/// Wraps bytes in a tagged mapping, in the same way that dates are represented in JSON: `{"$bytes": "b'hi'"}`.
pub(crate) fn to_tagged_map(bytes: &[u8], position: SourcePosition) -> Kind {
    let entry = (
        Node::string("$bytes", position),
        Node::string(python_literal(bytes), position),
    );
    Node::map(vec![entry], position).kind
}

/// Formats bytes as a Python bytes literal.
fn python_literal(bytes: &[u8]) -> String {
    let quote = if bytes.contains(&b'\'') && !bytes.contains(&b'"') {
        '"'
    } else {
        '\''
    };
    let escape = |byte: &u8| match byte {
        b'\\' => r"\\".to_owned(),
        b'\n' => r"\n".to_owned(),
        b'\r' => r"\r".to_owned(),
        b'\t' => r"\t".to_owned(),
        byte if char::from(*byte) == quote => format!("\\{quote}"),
        b' '..=b'~' => char::from(*byte).to_string(),
        byte => format!("\\x{byte:02x}"),
    };
    format!("b{quote}{}{quote}", bytes.iter().map(escape).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_formatted_as_python_literals() {
        for (text, expected) in [
            ("AP8KDSc=", r#"b"\x00\xff\n\r'""#),
            ("IidcCQ==", r#"b'"\'\\\t'"#),
            ("a G k =", "b'hi'"),
            ("", "b''"),
        ] {
            assert_eq!(python_literal(&decode_base64(text).unwrap()), expected);
        }
    }
}
