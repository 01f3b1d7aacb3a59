//! Reads the user name and the groups from a provider's claims. Does no I/O.

use serde_json::{Map, Value};

const MAX_USERNAME_LENGTH: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Claims(pub(super) Map<String, Value>);

impl Claims {
    /// Returns the claim with this name, or else the one at this path with dots, such as `realm_access.roles`.
    pub(super) fn get(&self, name: &str) -> Option<&Value> {
        let nested = || {
            let (first, rest) = name.split_once('.')?;
            rest.split('.')
                .try_fold(self.0.get(first)?, |object, key| object.get(key))
        };
        self.0.get(name).or_else(nested).filter(|value| !value.is_null())
    }

    /// Adds the claims that these lack.
    pub(super) fn complete_with(&mut self, other: Self) {
        for (name, value) in other.0 {
            let own = self.0.entry(name).or_insert(Value::Null);
            if own.is_null() {
                *own = value;
            }
        }
    }

    /// Returns whether the provider has left out a claim because it is too large, as Entra ID does with many groups.
    pub(super) fn is_omitted(&self, name: &str) -> bool {
        let is_distributed = self
            .0
            .get("_claim_names")
            .is_some_and(|names| names.get(name).is_some());
        self.get(name).is_none() && (is_distributed || self.0.contains_key("hasgroups"))
    }

    /// Returns the groups. Some providers send a single group as a string.
    pub(super) fn groups(&self, name: &str) -> Result<Vec<String>, String> {
        let values = match self.get(name) {
            Some(Value::Array(values)) => values.as_slice(),
            Some(value) => std::slice::from_ref(value),
            None => {
                let sent: Vec<&str> = self.0.keys().map(String::as_str).collect();
                return Err(format!(
                    "the provider sent no claim `{name}`, but only these: {}. An administrator must correct \
                     `groups_claim` or `scopes`, or add the user to a group at the provider",
                    sent.join(", ")
                ));
            }
        };
        let names: Option<Vec<&str>> = values.iter().map(Value::as_str).collect();
        let names = names.ok_or_else(|| format!("the claim `{name}` is not a list of group names"))?;
        // PostgreSQL cannot compare such a name, and no mapping has it.
        let storable = names.into_iter().filter(|name| !name.contains('\0'));
        Ok(storable.map(str::to_owned).collect())
    }

    /// Returns the name for a new account, if the claim is a valid one. It may be an email address.
    pub(super) fn username(&self, name: &str) -> Option<String> {
        let username = self.get(name)?.as_str()?;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~@+".contains(c);
        let is_valid = username.len() <= MAX_USERNAME_LENGTH
            && username.chars().all(is_allowed)
            && username.starts_with(|c: char| c.is_ascii_alphanumeric());
        is_valid.then(|| username.to_owned())
    }
}
