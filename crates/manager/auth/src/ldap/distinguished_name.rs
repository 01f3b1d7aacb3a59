//! Compares distinguished names (RFC 4514), which have many spellings.

use std::collections::BTreeSet;

use unicode_normalization::UnicodeNormalization;

/// A name without differences of case, spacing, escaping, or the order within a multi-valued component.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DistinguishedName(Vec<BTreeSet<(String, String)>>);

impl DistinguishedName {
    /// Returns `None` if the text is not a distinguished name.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut components = Vec::new();
        for component in split_unescaped(text, ',') {
            let mut attributes = BTreeSet::new();
            for attribute in split_unescaped(component, '+') {
                let (name, value) = attribute.split_once('=')?;
                attributes.insert((normalize(name), normalize(&unescape(value)?)));
            }
            components.push(attributes);
        }
        Some(Self(components))
    }

    pub(super) fn is_below(&self, base: &Self) -> bool {
        self.0.ends_with(&base.0)
    }
}

fn split_unescaped(text: &str, separator: char) -> Vec<&str> {
    let mut is_escaped = false;
    let mut is_quoted = false;
    let is_separator = |character: char| {
        if std::mem::take(&mut is_escaped) {
            return false;
        }
        is_escaped = character == '\\';
        is_quoted ^= character == '"';
        character == separator && !is_quoted
    };
    text.split(is_separator).collect()
}

fn unescape(value: &str) -> Option<String> {
    let mut unescaped = Vec::new();
    let mut bytes = value.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => {}
            b'\\' => match bytes.next()? {
                digit if digit.is_ascii_hexdigit() => unescaped.extend(hex::decode([digit, bytes.next()?]).ok()?),
                special => unescaped.push(special),
            },
            _ => unescaped.push(byte),
        }
    }
    String::from_utf8(unescaped).ok()
}

fn normalize(text: &str) -> String {
    let lowercase: String = text.to_lowercase().nfc().collect();
    let words: Vec<&str> = lowercase.split(' ').filter(|word| !word.is_empty()).collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_spellings_of_the_same_name_are_equal() {
        for (first, second, is_equal) in [
            (r"CN=Sales\, North, DC=org", r"cn=sales\2C north,dc=org", true),
            (r"cn=C\+\+,dc=org", r"cn=c\2b\2B,dc=org", true),
            (r#"cn="a, b",dc=org"#, r"cn = a\,  b ,dc=org", true),
            ("cn=a+ou=b,dc=org", "ou=b+cn=a,dc=org", true),
            ("cn=Ärzte", r"cn=\C3\A4rzte", true),
            (r"cn=a\\,dc=org", r"cn=a\5c,dc=org", true),
            (r"cn=a\,ou=b,dc=org", "cn=a,ou=b,dc=org", false),
            (r"cn=a\+ou=b", "cn=a+ou=b", false),
            ("cn=a,ou=b", "ou=b,cn=a", false),
        ] {
            let parse = |text| DistinguishedName::parse(text).unwrap();
            assert_eq!(parse(first) == parse(second), is_equal, "{first} and {second}");
        }
        for invalid in ["", "staff", r"cn=a\", r"cn=\2", r"cn=\ff"] {
            assert_eq!(DistinguishedName::parse(invalid), None, "{invalid}");
        }
    }
}
