//! The token in an agent's install link: `setup.QUEUE.SECRET`. Runtime properties hold it with a placeholder for the
//! secret, which is filled in for the readers that may have it.

use std::ops::Range;

use serde_json::Value;

const PREFIX: &str = "setup.";
const START: &str = "setup.agent-";
const SECRET_LENGTH: usize = 64;
const PLACEHOLDER: u8 = b'*';

/// A token in a text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstallToken {
    /// The queue of the agent.
    pub queue: String,
    /// The position of the secret or its placeholder.
    pub secret: Range<usize>,
}

impl InstallToken {
    /// Returns the tokens in a text, with or without their secrets.
    #[must_use]
    pub fn find_all(text: &str) -> Vec<Self> {
        let starts = text.match_indices(START);
        starts
            .filter_map(|(start, _)| Self::at(text, start + PREFIX.len()))
            .collect()
    }

    fn at(text: &str, queue_start: usize) -> Option<Self> {
        let rest = &text[queue_start..];
        let queue_length = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '_')?;
        let secret = rest[queue_length..].strip_prefix('.')?.get(..SECRET_LENGTH)?;
        let is_secret = secret
            .bytes()
            .all(|byte| byte.is_ascii_hexdigit() || byte == PLACEHOLDER);
        let secret_start = queue_start + queue_length + 1;
        is_secret.then(|| Self {
            queue: rest[..queue_length].to_owned(),
            secret: secret_start..secret_start + SECRET_LENGTH,
        })
    }

    /// Puts a secret into the token in `text`, or the placeholder if there is none.
    pub fn fill(&self, text: &mut String, secret: Option<&str>) {
        match secret.filter(|secret| secret.len() == SECRET_LENGTH) {
            Some(secret) => text.replace_range(self.secret.clone(), secret),
            None => text.replace_range(
                self.secret.clone(),
                &char::from(PLACEHOLDER).to_string().repeat(SECRET_LENGTH),
            ),
        }
    }

    /// Returns the strings in a value that may contain a token.
    pub fn strings_in(value: &mut Value) -> Vec<&mut String> {
        match value {
            Value::String(text) if text.contains(START) => vec![text],
            Value::Array(items) => items.iter_mut().flat_map(Self::strings_in).collect(),
            Value::Object(fields) => fields.values_mut().flat_map(Self::strings_in).collect(),
            _ => Vec::new(),
        }
    }

    /// Replaces the secret of every token in a value by the placeholder.
    pub fn conceal_all(value: &mut Value) {
        for text in Self::strings_in(value) {
            Self::conceal_in(text);
        }
    }

    /// Replaces the secret of each token in a text with the placeholder.
    pub fn conceal_in(text: &mut String) {
        for token in Self::find_all(text) {
            token.fill(text, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_concealed_token_can_be_filled_in_again() {
        let secret = "0f".repeat(32);
        let link = format!("é https://m/agent/script?token=setup.agent-7a.{secret}&é setup.agent-x setup.agent-y.é");
        let mut value = json!({"links": [link]});
        InstallToken::conceal_all(&mut value);
        assert!(!value.to_string().contains("0f"), "{value}");

        let text = InstallToken::strings_in(&mut value).remove(0);
        let [token] = InstallToken::find_all(text).try_into().unwrap();
        assert_eq!(token.queue, "agent-7a");
        token.fill(text, Some(&secret));
        assert_eq!(*text, link);
    }
}
