//! The settings from `cfy ldap set`, and the distinguished names and filters derived from them.

use conclave_types::Credential;
use http::Uri;
use ldap3::{ldap_escape, parse_filter};
use serde::{Deserialize, Serialize};

const MAX_NESTED_LEVELS: i32 = 10;
const DEFAULT_TOKEN_HOURS: i32 = 168;
const MAX_TOKEN_HOURS: i32 = 87_600;
/// A login may have to wait for each server in turn.
const MAX_SERVERS: usize = 4;
const STARTTLS_SCHEME: &str = "ldap+tls://";

/// LDAP connection and search settings. Fields that are `None` use the defaults in docs/security/ldap.md.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct LdapSettings {
    /// `ldap://HOST[:PORT]`, `ldap+tls://…` or `ldaps://…`. Several servers are separated by commas or spaces.
    pub server: String,
    /// CA certificates (PEM) for verifying the server.
    pub ca_cert: Option<String>,
    /// The account used for searches.
    pub username: Option<String>,
    /// The search account's password.
    pub password: Option<Credential>,
    /// Such as `example.org`.
    pub domain: Option<String>,
    /// Selects the defaults for Active Directory.
    pub is_active_directory: bool,
    /// The search base for users.
    pub base_dn: Option<String>,
    /// Components that precede the domain in the default `base_dn`, separated by `;`.
    pub dn_extra: Option<String>,
    /// The search base for groups.
    pub group_dn: Option<String>,
    /// Template for the name that `{username}` binds as.
    pub bind_format: Option<String>,
    /// The filter that finds `{username}`.
    pub user_filter: Option<String>,
    /// The filter that finds the groups of `{object_dn}`.
    pub group_member_filter: Option<String>,
    /// The attribute that contains a user's name.
    pub attribute_uid: Option<String>,
    /// The attribute that contains a user's groups.
    pub attribute_group_membership: Option<String>,
    /// Depth of nested groups: 1 means the user's direct groups, 2 adds their parent groups, and so on.
    pub nested_levels: i32,
    /// The hours after a login for which new tokens of the user may be valid.
    pub token_hours: Option<i32>,
}

/// Returns whether LDAP logins accept `name`. Such names contain no characters that are special in a filter or
/// distinguished name.
#[must_use]
pub fn is_username(name: &str) -> bool {
    let is_valid_char = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    name.len() <= 256 && name.starts_with(|c: char| c.is_ascii_alphabetic()) && name.chars().all(is_valid_char)
}

impl LdapSettings {
    /// Validates the settings. Error messages use the API's field names.
    pub(super) fn validate(&self) -> Result<(), String> {
        let is_address = |(url, _): &(String, bool)| {
            let address = url.parse::<Uri>().unwrap_or_default();
            matches!(address.scheme_str(), Some("ldap" | "ldaps"))
                && address.host().is_some_and(|host| !host.is_empty())
        };
        let servers = self.servers();
        let is_filter = |filter: String| !filter.contains('{') && parse_filter(filter).is_ok();
        let requirements = [
            (
                (1..=MAX_SERVERS).contains(&servers.len()) && servers.iter().all(is_address),
                "ldap_server: one to four URLs such as ldaps://HOST[:PORT], ldap+tls://HOST or ldap://HOST are \
                 expected",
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
                (1..=MAX_NESTED_LEVELS).contains(&self.nested_levels),
                "ldap_nested_levels: 1 to 10 is expected",
            ),
            (
                (1..=MAX_TOKEN_HOURS).contains(&self.token_hours()),
                "ldap_token_hours: 1 to 87600 is expected",
            ),
            (
                self.bind_name("a") != self.bind_name("b") && !self.bind_name("a").contains('{'),
                "ldap_bind_format: a name with {username} is expected",
            ),
            (
                self.user_search_filter("a") != self.user_search_filter("b") && is_filter(self.user_search_filter("a")),
                "ldap_user_filter: a filter with {username} is expected",
            ),
            (
                self.group_search_filter("a", "a") != self.group_search_filter("b", "b")
                    && is_filter(self.group_search_filter("a", "a")),
                "ldap_group_member_filter: a filter with {object_dn} or {username} is expected",
            ),
        ];
        requirements
            .into_iter()
            .find(|(is_met, _)| !is_met)
            .map_or(Ok(()), |(_, message)| Err(message.to_owned()))
    }

    /// Returns each server's URL, and whether it needs StartTLS. A CA certificate implies TLS.
    pub(super) fn servers(&self) -> Vec<(String, bool)> {
        let urls = self.server.split([',', ' ']).filter(|url| !url.is_empty());
        urls.map(|url| match url.strip_prefix(STARTTLS_SCHEME) {
            Some(address) => (format!("ldap://{address}"), true),
            None => (url.to_owned(), url.starts_with("ldap://") && self.ca_cert.is_some()),
        })
        .collect()
    }

    /// Returns the user name in `ada@example.org` or `EXAMPLE\ada`, if the domain is the configured one.
    pub(super) fn short_name<'n>(&self, login: &'n str) -> Option<&'n str> {
        let domain = self.domain.as_deref()?;
        let (name, given, expected) = match login.rsplit_once('@') {
            Some((name, given)) => (name, given, domain),
            None => {
                let (given, name) = login.split_once('\\')?;
                (name, given, domain.split('.').next()?)
            }
        };
        (given.eq_ignore_ascii_case(expected) && is_username(name)).then_some(name)
    }

    /// Returns whether a login can name an entry. Only Active Directory itself knows all names of its domain.
    pub(super) fn is_login(&self, login: &str) -> bool {
        let has_domain = login.contains(['@', '\\']) && login.len() <= 512 && !login.contains(char::is_control);
        is_username(login) || self.short_name(login).is_some() || (self.is_active_directory && has_domain)
    }

    /// Returns the name and the password of the account for searches.
    pub(super) fn search_account(&self) -> Option<(&str, &str)> {
        Some((self.username.as_deref()?, self.password.as_ref()?.expose()))
    }

    /// Identifies the place in which people are searched.
    pub(super) fn search_scope(&self) -> String {
        format!("{} {}", self.server, self.user_base())
    }

    pub(super) fn token_hours(&self) -> i32 {
        self.token_hours.unwrap_or(DEFAULT_TOKEN_HOURS)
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
        self.expand_template(self.group_dn.as_deref().unwrap_or(default), "")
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

    /// Returns the names to try in a bind. Without a format, the second one is Cloudify's default.
    pub(super) fn bind_names(&self, username: &str) -> Vec<String> {
        let mut names = vec![self.bind_name(username)];
        if self.bind_format.is_none() && !self.is_active_directory && is_username(username) {
            names.push(format!("{}={username},ou=users,{}", self.uid(), self.user_base()));
        }
        names
    }

    /// Returns the name to bind as. A fully qualified name, which the search account may have, is used unchanged.
    fn bind_name(&self, username: &str) -> String {
        match &self.bind_format {
            _ if !is_username(username) => username.to_owned(),
            Some(format) => self.expand_template(format, username),
            None if self.is_active_directory => self.expand_template("{username}@{domain}", username),
            None => format!("{}={username},{}", self.uid(), self.user_base()),
        }
    }

    pub(super) fn user_search_filter(&self, username: &str) -> String {
        match &self.user_filter {
            Some(filter) => self.expand_template(filter, username),
            None => format!("({}={username})", self.uid()),
        }
    }

    pub(super) fn group_search_filter(&self, member: &str, username: &str) -> String {
        let filter = self
            .group_member_filter
            .as_deref()
            .unwrap_or("(|(member={object_dn})(uniqueMember={object_dn}))");
        let filter = self.expand_template(filter, username);
        let filter = filter.replace("{object_dn}", &ldap_escape(member));
        // A filter needs its parentheses to be combined with others.
        if filter.starts_with('(') {
            filter
        } else {
            format!("({filter})")
        }
    }

    fn expand_template(&self, format: &str, username: &str) -> String {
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
        assert_eq!(settings.validate(), Ok(()));
        assert_eq!(
            settings.bind_name("ada"),
            "uid=ada,ou=north,ou=people,dc=example,dc=org"
        );
        assert_eq!(settings.group_base(), "dc=example,dc=org");
        assert!(
            settings
                .group_search_filter("cn=a (*)", "ada")
                .starts_with(r"(|(member=cn=a \28\2a\29)")
        );
        settings.is_active_directory = true;
        assert_eq!(settings.bind_name("ada"), "ada@example.org");
        assert_eq!(settings.user_search_filter("ada"), "(sAMAccountName=ada)");
    }

    #[test]
    fn only_the_configured_domain_is_removed_from_a_name() {
        let short = |login| settings().short_name(login);
        assert_eq!([short("ada@Example.org"), short(r"EXAMPLE\ada")], [Some("ada"); 2]);
        assert_eq!(
            [short("ada@other.org"), short(r"OTHER\ada"), short("a*@example.org")],
            [None; 3]
        );
    }

    #[test]
    fn validation_error_names_the_invalid_setting() {
        let assert_rejected = |change: fn(&mut LdapSettings), name: &str| {
            let mut settings = settings();
            change(&mut settings);
            assert!(settings.validate().unwrap_err().starts_with(name), "{name}");
        };
        assert_rejected(|it| it.server = "ldap:///".into(), "ldap_server");
        assert_rejected(|it| it.server = "ldapi://socket".into(), "ldap_server");
        assert_rejected(|it| it.bind_format = Some("cn=admin".into()), "ldap_bind_format");
        assert_rejected(|it| it.user_filter = Some("(uid={username}".into()), "ldap_user_filter");
        assert_rejected(
            |it| it.group_member_filter = Some("(member={dn})".into()),
            "ldap_group_member_filter",
        );
    }
}
