//! Masks what a reader may not see in properties, where plugins store secrets and the manager stores the install links
//! of agents.

use std::borrow::Cow;
use std::collections::HashMap;

use conclave_auth::{Permission, Principal};
use conclave_blueprint::functions::MASK;
use conclave_secrets::Secrets;
use conclave_store::{MaskFilter, MaskSubject, MaskSummary, Store, StoreError};
use conclave_types::{InstallToken, execution_token};
use serde_json::{Map, Value};

use super::{DeploymentMask, MaskLoader};

/// Loads the masks of deployments for one reader.
pub struct PropertyMasks<'a> {
    caller: Option<&'a Principal>,
    loader: MaskLoader<'a>,
}

/// The values that one reader may not see in the properties of one deployment.
pub struct PropertyMask {
    secrets: DeploymentMask,
    hides_install_tokens: bool,
}

impl<'a> PropertyMasks<'a> {
    /// Without a caller, the masks hide every secret.
    pub fn new(store: &'a Store, secrets: &'a Secrets, caller: Option<&'a Principal>) -> Self {
        let mut filter = MaskFilter::default();
        if let Some(user) = caller.filter(|caller| caller.execution.is_none()) {
            filter.code_tenants = user.tenants();
            filter.code_tenants.retain(|tenant| user.can_upload_code(tenant));
            filter.reader = Some(user.user.username.clone());
            filter.managed_tenants = filter.code_tenants.clone();
            filter
                .managed_tenants
                .retain(|tenant| user.authorize(Permission::Administrators, Some(tenant)).is_ok());
        }
        Self {
            caller,
            loader: MaskLoader::new(store, secrets, filter),
        }
    }

    /// Returns the masks that hide only the hidden and private secrets.
    pub(crate) fn of_protected_secrets(store: &'a Store, secrets: &'a Secrets) -> Self {
        let filter = MaskFilter {
            only_protected: true,
            ..MaskFilter::default()
        };
        Self {
            caller: None,
            loader: MaskLoader::new(store, secrets, filter),
        }
    }

    /// Returns the mask of one deployment. Load it after the properties, because they may contain a new secret.
    ///
    /// # Errors
    /// Fails if the database or the encryption keys are unavailable.
    pub async fn load(mut self, subject: &MaskSubject) -> Result<PropertyMask, StoreError> {
        let summary = self.loader.summary(subject).await?;
        self.mask(subject, summary).await
    }

    /// Returns the masks of several deployments, in order.
    ///
    /// # Errors
    /// Fails like [`Self::load`].
    pub async fn load_all(mut self, subjects: &[MaskSubject]) -> Result<Vec<PropertyMask>, StoreError> {
        let summaries = self.loader.summaries(subjects).await?;
        let mut masks = Vec::new();
        for (subject, summary) in subjects.iter().zip(summaries) {
            masks.push(self.mask(subject, summary).await?);
        }
        Ok(masks)
    }

    async fn mask(&mut self, subject: &MaskSubject, summary: Option<MaskSummary>) -> Result<PropertyMask, StoreError> {
        let tenant = summary.as_ref().map(|summary| &summary.tenant);
        let may_create_agents = self
            .caller
            .is_some_and(|caller| caller.authorize(Permission::AgentCreate, tenant).is_ok());
        Ok(PropertyMask {
            secrets: self.loader.mask(subject, summary).await?,
            hides_install_tokens: !may_create_agents,
        })
    }
}

impl PropertyMask {
    pub fn has_secrets(&self) -> bool {
        !self.secrets.matchers.is_empty()
    }

    /// Returns false if [`Self::apply`] would change nothing in the value with this JSON text.
    pub fn may_change(&self, json: &str) -> bool {
        if json.contains(execution_token::PREFIX)
            || self.hides_install_tokens && !InstallToken::find_all(json).is_empty()
        {
            return true;
        }
        let matches = |text: Cow<'_, str>| self.secrets.matchers.iter().any(|matcher| matcher.may_match(&text));
        self.has_secrets() && without_escapes(json).is_none_or(matches)
    }

    /// Masks a value whose functions are yet to be evaluated. The names that they look up stay as they are.
    pub(crate) fn apply_to_literals(&self, value: &mut Value) {
        match value {
            Value::Object(call) if call.len() == 1 && call.keys().all(|name| name.starts_with("get_")) => {}
            Value::Object(fields) => fields.values_mut().for_each(|field| self.apply_to_literals(field)),
            Value::Array(items) => items.iter_mut().for_each(|item| self.apply_to_literals(item)),
            scalar => self.apply(scalar),
        }
    }

    pub fn apply(&self, value: &mut Value) {
        self.secrets.apply_to_json(value);
        if self.hides_install_tokens {
            InstallToken::conceal_all(value);
        }
    }

    /// Undoes the mask in properties that a reader writes back. Returns false if the reader has moved or edited a
    /// masked value or key, because storing that would destroy the secret.
    pub fn restore(&self, written: &mut Value, stored: &Value) -> bool {
        let mut shown = stored.clone();
        self.apply(&mut shown);
        shown == *stored || restore(written, &shown, stored)
    }
}

/// Returns JSON with the escapes in its strings decoded, or `None` if it has a rare one.
fn without_escapes(json: &str) -> Option<Cow<'_, str>> {
    let mut decoded = String::new();
    let mut rest = json;
    while let Some((before, after)) = rest.split_once('\\') {
        decoded.push_str(before);
        decoded.push(match after.chars().next()? {
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            literal @ ('"' | '\\' | '/') => literal,
            _ => return None,
        });
        rest = &after[1..];
    }
    Some(match decoded.is_empty() {
        true => Cow::Borrowed(json),
        false => Cow::Owned(decoded + rest),
    })
}

fn restore(written: &mut Value, shown: &Value, stored: &Value) -> bool {
    if written == shown {
        written.clone_from(stored);
        return true;
    }
    match written {
        Value::Object(fields) => restore_fields(fields, shown, stored),
        Value::Array(items) => {
            let mut items = items.iter_mut().enumerate();
            items.all(|(index, item)| restore(item, &shown[index], &stored[index]))
        }
        Value::String(text) => !text.contains(MASK),
        _ => true,
    }
}

fn restore_fields(written: &mut Map<String, Value>, shown: &Value, stored: &Value) -> bool {
    let shown_keys = shown.as_object().into_iter().flat_map(Map::keys);
    let stored_entries: HashMap<_, _> = shown_keys.zip(stored.as_object().into_iter().flatten()).collect();
    for (key, mut field) in std::mem::take(written) {
        let (stored_key, stored_field) = match stored_entries.get(&key) {
            Some(entry) => *entry,
            None if key.contains(MASK) => return false,
            None => (&key, &Value::Null),
        };
        if !restore(&mut field, &shown[&key], stored_field) {
            return false;
        }
        written.insert(stored_key.clone(), field);
    }
    true
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::mask_of;
    use super::*;

    #[test]
    fn the_search_in_json_text_finds_secrets_with_escapes() {
        for secret in ["a\"b\"c", "a\\b\\c", "a\nb\tc", "a\u{1}b\u{1}c", "plain"] {
            let mask = PropertyMask {
                secrets: mask_of(&[secret]),
                hides_install_tokens: true,
            };
            assert!(
                mask.may_change(&json!({"key": format!("<{secret}>")}).to_string()),
                "{secret}"
            );
            assert!(!mask.may_change(&json!({"key": "\"other\"\n"}).to_string()), "{secret}");
        }
    }

    #[test]
    fn masked_numbers_and_keys_survive_a_write_unless_they_were_moved() {
        let mask = PropertyMask {
            secrets: mask_of(&["4711", "first", "second"]),
            hides_install_tokens: false,
        };
        let stored = json!({"first": 1, "second": {"pin": 4711}});
        let mut written = stored.clone();
        mask.apply(&mut written);
        written["******** (2)"]["added"] = true.into();
        assert!(mask.restore(&mut written, &stored));
        assert_eq!(written, json!({"first": 1, "second": {"pin": 4711, "added": true}}));
        assert!(!mask.restore(&mut json!({"moved": MASK}), &stored));
        assert!(!mask.restore(&mut json!({"moved": {MASK: 1}}), &stored));
    }
}
