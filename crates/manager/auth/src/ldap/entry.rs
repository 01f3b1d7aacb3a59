//! Reads a person's permanent ID, names and state from an entry.

use jiff::Timestamp;
use ldap3::{SearchEntry, ldap_escape};
use uuid::Uuid;

use super::active_directory::{PRIMARY_GROUP, SID};
use super::settings::{LdapSettings, is_username};

const GUID: &str = "objectGUID";
/// The IDs of 389 Directory Server and of RFC 4530. That server may add the second one to existing entries.
const TEXT_IDS: [&str; 2] = ["nsUniqueId", "entryUUID"];
const ACCOUNT_CONTROL: &str = "userAccountControl";
const ACCOUNT_DISABLED_FLAG: i64 = 2;
/// The time in units of 100 ns since 1601, or 0 for never.
const ACCOUNT_EXPIRES: &str = "accountExpires";
const SECONDS_FROM_1601_TO_1970: i64 = 11_644_473_600;
const ACCOUNT_LOCK: &str = "nsAccountLock";
const LOCKED_TIME: &str = "pwdAccountLockedTime";
/// Any other time is a lockout after wrong passwords, which a stranger can cause.
const LOCKED_BY_ADMINISTRATOR: &str = "000001010000Z";

/// Returns the attributes that a search for a person requests.
pub(super) fn attributes(settings: &LdapSettings) -> Vec<&str> {
    let mut attributes = vec![settings.uid(), settings.membership(), GUID];
    attributes.extend(TEXT_IDS);
    attributes.extend([ACCOUNT_CONTROL, ACCOUNT_EXPIRES, ACCOUNT_LOCK, LOCKED_TIME]);
    if settings.is_active_directory {
        attributes.extend([SID, PRIMARY_GROUP]);
    }
    attributes
}

/// Returns the values of an attribute, whatever options such as `;range=` follow its name.
pub(super) fn values<'e>(entry: &'e SearchEntry, attribute: &str) -> impl Iterator<Item = &'e String> + use<'e> {
    let attribute = without_options(attribute);
    let found = entry
        .attrs
        .iter()
        .filter(move |(name, _)| without_options(name) == attribute);
    found.flat_map(|(_, values)| values)
}

fn without_options(attribute: &str) -> Option<String> {
    attribute.split(';').next().map(str::to_ascii_lowercase)
}

/// Returns the valid user names of an entry.
pub(super) fn names(entry: &SearchEntry, settings: &LdapSettings) -> Vec<String> {
    let valid = values(entry, settings.uid()).filter(|name| is_username(name));
    valid.cloned().collect()
}

pub(super) fn permanent_id(entry: &SearchEntry) -> Option<String> {
    // The LDAP client stores a binary value as text if it happens to be valid UTF-8.
    let binary = entry.bin_attrs.get(GUID).and_then(|values| values.first());
    let text = values(entry, GUID).next();
    let guid = binary.map(Vec::as_slice).or(text.map(String::as_bytes));
    if let Some(guid) = guid.and_then(|bytes| Uuid::from_slice_le(bytes).ok()) {
        return Some(guid.to_string());
    }
    let id = TEXT_IDS.iter().find_map(|attribute| values(entry, attribute).next());
    id.map(|id| id.to_ascii_lowercase())
}

/// Returns the filter that finds the entry with a permanent ID. A server ignores the attributes that it does not know.
pub(super) fn id_filter(id: &str) -> String {
    let escaped = ldap_escape(id);
    let mut alternatives = TEXT_IDS.map(|attribute| format!("({attribute}={escaped})")).concat();
    if let Ok(guid) = Uuid::parse_str(id) {
        let bytes = guid.to_bytes_le().map(|byte| format!("\\{byte:02x}")).concat();
        alternatives += &format!("({GUID}={bytes})");
    }
    format!("(|{alternatives})")
}

/// Returns whether the directory's administrator has disabled an entry.
pub(super) fn is_disabled(entry: &SearchEntry) -> bool {
    number(entry, ACCOUNT_CONTROL).is_some_and(|flags| flags & ACCOUNT_DISABLED_FLAG != 0)
        || values(entry, ACCOUNT_LOCK).any(|value| value.eq_ignore_ascii_case("true"))
        || values(entry, LOCKED_TIME).any(|time| time == LOCKED_BY_ADMINISTRATOR)
}

pub(super) fn is_expired(entry: &SearchEntry, now: Timestamp) -> bool {
    let expiry = number(entry, ACCOUNT_EXPIRES).filter(|ticks| *ticks > 0);
    expiry.is_some_and(|ticks| ticks / 10_000_000 - SECONDS_FROM_1601_TO_1970 < now.as_second())
}

fn number(entry: &SearchEntry, attribute: &str) -> Option<i64> {
    values(entry, attribute).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str, value: &str) -> SearchEntry {
        SearchEntry {
            dn: String::new(),
            attrs: [(name.to_owned(), vec![value.to_owned()])].into(),
            bin_attrs: [].into(),
        }
    }

    #[test]
    fn a_guid_is_searched_with_the_bytes_that_the_server_sent() {
        let id = permanent_id(&entry(GUID, "0123456789abcdef")).unwrap();
        assert_eq!(id, "33323130-3534-3736-3839-616263646566");
        assert!(id_filter(&id).contains(r"(objectGUID=\30\31\32\33\34\35\36\37\38"));
        assert_eq!(permanent_id(&entry("entryuuid", "AB")).unwrap(), "ab");
    }

    #[test]
    fn a_lockout_after_wrong_passwords_does_not_disable_an_entry() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        for (attribute, value, has_ended) in [
            (ACCOUNT_CONTROL, "514", true),
            (ACCOUNT_CONTROL, "528", false),
            (ACCOUNT_LOCK, "TRUE", true),
            (LOCKED_TIME, LOCKED_BY_ADMINISTRATOR, true),
            (LOCKED_TIME, "20251231000000Z", false),
            (ACCOUNT_EXPIRES, "133000000000000000", true),
            (ACCOUNT_EXPIRES, "0", false),
            (ACCOUNT_EXPIRES, "9223372036854775807", false),
        ] {
            let entry = entry(attribute, value);
            assert_eq!(
                is_disabled(&entry) || is_expired(&entry, now),
                has_ended,
                "{attribute}: {value}"
            );
        }
    }
}
