//! `!!binary`: bytes, for which JSON has no word.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::{Kind, Node, Place};

/// The bytes of a Base64 text. Characters that mean nothing there are passed over, as the reference does.
pub(crate) fn read(text: &str) -> Result<Vec<u8>, String> {
    if !text.is_ascii() {
        return Err(format!(
            "{text:?} is not valid Base64: it contains non-ASCII characters"
        ));
    }
    let means = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '+' | '/' | '=');
    let digits: String = text.chars().filter(means).collect();
    STANDARD
        .decode(digits)
        .map_err(|error| format!("{text:?} is not valid Base64: {error}"))
}

/// A mapping that marks them, as dates are marked in JSON: `{"$bytes": "b'hi'"}`.
pub(crate) fn marked(bytes: &[u8], place: Place) -> Kind {
    let entry = (Node::text("$bytes", place), Node::text(literal(bytes), place));
    Node::map(vec![entry], place).kind
}

/// As Python writes bytes.
fn literal(bytes: &[u8]) -> String {
    let quote = if bytes.contains(&b'\'') && !bytes.contains(&b'"') {
        '"'
    } else {
        '\''
    };
    let shown = |byte: &u8| match byte {
        b'\\' => r"\\".to_owned(),
        b'\n' => r"\n".to_owned(),
        b'\r' => r"\r".to_owned(),
        b'\t' => r"\t".to_owned(),
        byte if char::from(*byte) == quote => format!("\\{quote}"),
        b' '..=b'~' => char::from(*byte).to_string(),
        byte => format!("\\x{byte:02x}"),
    };
    format!("b{quote}{}{quote}", bytes.iter().map(shown).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_shown_as_python_shows_them() {
        for (text, shown) in [
            ("AP8KDSc=", r#"b"\x00\xff\n\r'""#),
            ("IidcCQ==", r#"b'"\'\\\t'"#),
            ("a G k =", "b'hi'"),
            ("", "b''"),
        ] {
            assert_eq!(literal(&read(text).unwrap()), shown);
        }
    }
}
