//! What `cfy ldap set` says, and the names and filters that follow from it.

use http::Uri;
use ldap3::{ldap_escape, parse_filter};
use serde::{Deserialize, Serialize};

const LEVELS_MAX: i32 = 10;

/// How the server is asked. What is `None` has the default of docs/ldap.md.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct LdapSettings {
    /// `ldap://HOST[:PORT]` or `ldaps://…`.
    pub server: String,
    /// The authorities of its certificate, PEM.
    pub ca_cert: Option<String>,
    /// The account that searches.
    pub username: Option<String>,
    /// Its password.
    pub password: Option<String>,
    /// Such as `example.org`.
    pub domain: Option<String>,
    /// Chooses the defaults.
    pub is_active_directory: bool,
    /// Where users are searched.
    pub base_dn: Option<String>,
    /// What stands before the domain in the default of that, with `;` between its parts.
    pub dn_extra: Option<String>,
    /// Where groups are searched.
    pub group_dn: Option<String>,
    /// The name that `{username}` binds with.
    pub bind_format: Option<String>,
    /// Finds `{username}`.
    pub user_filter: Option<String>,
    /// Finds the groups of `{object_dn}`.
    pub group_member_filter: Option<String>,
    /// Holds a user's name.
    pub attribute_uid: Option<String>,
    /// Holds a user's groups.
    pub attribute_group_membership: Option<String>,
    /// 1: the user's groups; 2: theirs as well; and so on.
    pub nested_levels: i32,
}

/// As names of users are here. Nothing in one has a meaning in a filter or a distinguished name.
pub(super) fn is_username(name: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    name.len() <= 256 && name.starts_with(|c: char| c.is_ascii_alphabetic()) && name.chars().all(fits)
}

impl LdapSettings {
    /// What is wrong, by the names of the API.
    pub(super) fn check(&self) -> Result<(), String> {
        let address = self.server.parse::<Uri>().unwrap_or_default();
        let is_address = matches!(address.scheme_str(), Some("ldap" | "ldaps"))
            && address.host().is_some_and(|host| !host.is_empty());
        let is_filter = |filter: String| !filter.contains('{') && parse_filter(filter).is_ok();
        let needs = [
            (
                is_address,
                "ldap_server: ldap://HOST[:PORT] or ldaps://HOST[:PORT] is expected",
            ),
            (
                self.ca_cert.is_none() || address.scheme_str() == Some("ldaps"),
                "ldap_ca_cert requires an ldaps:// server",
            ),
            (
                self.username.is_some() == self.password.is_some(),
                "ldap_username and ldap_password must be given together",
            ),
            (
                self.domain.is_some() || self.base_dn.is_some(),
                "ldap_domain or ldap_base_dn is required",
            ),
            (
                self.base_dn.is_none() || self.dn_extra.is_none(),
                "ldap_base_dn and ldap_dn_extra are mutually exclusive",
            ),
            (
                (1..=LEVELS_MAX).contains(&self.nested_levels),
                "ldap_nested_levels: 1 to 10 is expected",
            ),
            (
                self.bind_name("a") != self.bind_name("b") && !self.bind_name("a").contains('{'),
                "ldap_bind_format: a name with {username} is expected",
            ),
            (
                self.finds_user("a") != self.finds_user("b") && is_filter(self.finds_user("a")),
                "ldap_user_filter: a filter with {username} is expected",
            ),
            (
                self.finds_groups("a", "a") != self.finds_groups("b", "b") && is_filter(self.finds_groups("a", "a")),
                "ldap_group_member_filter: a filter with {object_dn} or {username} is expected",
            ),
        ];
        needs
            .into_iter()
            .find(|(holds, _)| !holds)
            .map_or(Ok(()), |(_, need)| Err(need.to_owned()))
    }

    fn domain_dn(&self) -> String {
        let parts = self.domain.iter().flat_map(|domain| domain.split('.'));
        parts.map(|part| format!("dc={part}")).collect::<Vec<_>>().join(",")
    }

    pub(super) fn user_base(&self) -> String {
        match (&self.base_dn, &self.dn_extra) {
            (Some(base), _) => base.clone(),
            (None, Some(extra)) => format!("{},{}", extra.replace(';', ","), self.domain_dn()),
            (None, None) => self.domain_dn(),
        }
    }

    pub(super) fn group_base(&self) -> String {
        let default = if self.domain.is_some() {
            "{domain_dn}"
        } else {
            "{base_dn}"
        };
        self.fill(self.group_dn.as_deref().unwrap_or(default), "")
    }

    pub(super) fn uid(&self) -> &str {
        let default = if self.is_active_directory {
            "sAMAccountName"
        } else {
            "uid"
        };
        self.attribute_uid.as_deref().unwrap_or(default)
    }

    pub(super) fn membership(&self) -> &str {
        self.attribute_group_membership.as_deref().unwrap_or("memberOf")
    }

    /// A whole name, as the searching account may have, stays as it is.
    pub(super) fn bind_name(&self, username: &str) -> String {
        match &self.bind_format {
            _ if !is_username(username) => username.to_owned(),
            Some(format) => self.fill(format, username),
            None if self.is_active_directory => self.fill("{username}@{domain}", username),
            None => format!("{}={username},{}", self.uid(), self.user_base()),
        }
    }

    pub(super) fn finds_user(&self, username: &str) -> String {
        match &self.user_filter {
            Some(filter) => self.fill(filter, username),
            None => format!("({}={username})", self.uid()),
        }
    }

    pub(super) fn finds_groups(&self, member: &str, username: &str) -> String {
        let filter = self
            .group_member_filter
            .as_deref()
            .unwrap_or("(|(member={object_dn})(uniqueMember={object_dn}))");
        self.fill(filter, username).replace("{object_dn}", &ldap_escape(member))
    }

    fn fill(&self, format: &str, username: &str) -> String {
        format
            .replace("{base_dn}", &self.user_base())
            .replace("{domain_dn}", &self.domain_dn())
            .replace("{domain}", self.domain.as_deref().unwrap_or("{domain}"))
            .replace("{username}", username)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings() -> LdapSettings {
        LdapSettings {
            server: "ldap://127.0.0.1".into(),
            domain: Some("example.org".into()),
            dn_extra: Some("ou=north;ou=people".into()),
            nested_levels: 1,
            ..LdapSettings::default()
        }
    }

    #[test]
    fn defaults_follow_from_the_domain() {
        let mut settings = settings();
        assert_eq!(settings.check(), Ok(()));
        assert_eq!(
            settings.bind_name("ada"),
            "uid=ada,ou=north,ou=people,dc=example,dc=org"
        );
        assert_eq!(settings.group_base(), "dc=example,dc=org");
        assert!(
            settings
                .finds_groups("cn=a (*)", "ada")
                .starts_with(r"(|(member=cn=a \28\2a\29)")
        );
        settings.is_active_directory = true;
        assert_eq!(settings.bind_name("ada"), "ada@example.org");
        assert_eq!(settings.finds_user("ada"), "(sAMAccountName=ada)");
    }

    #[test]
    fn what_cannot_work_is_named() {
        let refused = |change: fn(&mut LdapSettings), name: &str| {
            let mut settings = settings();
            change(&mut settings);
            assert!(settings.check().unwrap_err().starts_with(name), "{name}");
        };
        refused(|it| it.server = "ldap:///".into(), "ldap_server");
        refused(|it| it.server = "ldapi://socket".into(), "ldap_server");
        refused(|it| it.bind_format = Some("cn=admin".into()), "ldap_bind_format");
        refused(|it| it.user_filter = Some("(uid={username}".into()), "ldap_user_filter");
        refused(
            |it| it.group_member_filter = Some("(member={dn})".into()),
            "ldap_group_member_filter",
        );
    }
}
