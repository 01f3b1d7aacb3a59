//! Decodes the group memberships that Active Directory reports differently from other LDAP servers.

use ldap3::SearchEntry;

pub(super) const SID: &str = "objectSid";
pub(super) const PRIMARY_GROUP: &str = "primaryGroupID";

/// Returns the attribute to request for the next part of a long attribute, if the entry has only a part of it. The
/// server names a part like `memberOf;range=0-1499`, and the last one like `memberOf;range=1500-*`.
pub(super) fn next_range(entry: &SearchEntry) -> Option<String> {
    entry.attrs.keys().find_map(|name| {
        let (attribute, range) = name.split_once(";range=")?;
        let last: u32 = range.split_once('-')?.1.parse().ok()?;
        Some(format!("{attribute};range={}-*", last.checked_add(1)?))
    })
}

/// Returns the security identifier of a user's primary group, which `memberOf` omits. It is the user's own identifier
/// with another last part.
pub(super) fn primary_group_sid(user: &SearchEntry) -> Option<String> {
    let text = |name: &str| user.attrs.get(name)?.first();
    let group: u32 = text(PRIMARY_GROUP)?.parse().ok()?;
    // The LDAP client stores a binary value as text if it happens to be valid UTF-8.
    let binary = user.bin_attrs.get(SID).and_then(|values| values.first());
    let sid = binary.map(Vec::as_slice).or_else(|| text(SID).map(String::as_bytes))?;
    let ([revision, _count, authority @ ..], parts) = sid.split_first_chunk::<8>()?;
    let authority = authority.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    let (_user, domain) = parts.as_chunks::<4>().0.split_last()?;
    let domain: Vec<String> = domain
        .iter()
        .map(|part| u32::from_le_bytes(*part).to_string())
        .collect();
    Some(format!("S-{revision}-{authority}-{}-{group}", domain.join("-")))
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
    fn a_partial_attribute_continues_after_its_last_value() {
        let next = |name| next_range(&entry(name, "cn=a"));
        assert_eq!(next("memberOf;range=0-1499").unwrap(), "memberOf;range=1500-*");
        assert_eq!([next("memberOf;range=1500-*"), next("memberOf")], [None, None]);
    }

    #[test]
    fn the_primary_group_is_in_the_users_domain() {
        let mut user = entry(PRIMARY_GROUP, "513");
        assert_eq!(primary_group_sid(&user), None);
        let parts = [21, 4_000_000_000, 2, 3, 1104].map(u32::to_le_bytes).concat();
        user.bin_attrs
            .insert(SID.into(), vec![[vec![1, 5, 0, 0, 0, 0, 0, 5], parts].concat()]);
        assert_eq!(primary_group_sid(&user).unwrap(), "S-1-5-21-4000000000-2-3-513");
    }
}
