//! Imports tenants, users, user groups and their roles.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use conclave_auth::{MAX_FAILED_LOGINS, is_ldap_username};

use super::importer::{DUPLICATE, Importer, ORPHAN};
use super::model::{
    ImportedGrant, ImportedPermission, ImportedTenant, ImportedUser, ImportedUserGroup, ImportedUserMembership,
};
use super::roles::{Permissions, Role, Roles, Scope};
use super::source::{Format, OPTIONS_FILE};
use super::{Result, damaged, files, invalid_object};
use crate::SnapshotError;

/// Maximum number of a role's holders that the request for a mapping names.
const MAX_LISTED_HOLDERS: usize = 5;
/// The name of this cluster's first administrator, who takes the place of the account with that name.
const FIRST_ADMIN: &str = "admin";
const PASSWORD_DROPPED: &str = "Cloudify ignores local passwords while it uses LDAP, so these accounts lose theirs and \
    log in through LDAP: to keep a password, add the account to `local_users` in migration.json";
const STATE_UNKNOWN: &str = "A user is deactivated because the snapshot does not say whether the user was active: run \
    `cfy users activate`, or list Cloudify's deactivated users as `deactivated_users` in migration.json";

/// The users or the groups, with their roles.
struct Holders {
    noun: &'static str,
    names: HashSet<String>,
    /// Each grant has the kind of its row.
    grants: Vec<(&'static str, Scope, ImportedGrant)>,
    system_kind: &'static str,
    tenant_kind: &'static str,
    /// The name of Cloudify's first administrator, if the snapshot establishes it.
    first_admin: Option<String>,
}

impl Holders {
    /// Adds a holder with the roles that the JSON format stores in it.
    fn add(&mut self, name: &str, system_role: Option<String>, tenant_roles: BTreeMap<String, String>) {
        self.names.insert(name.to_owned());
        let grant = |tenant_name, role| ImportedGrant {
            holder: name.to_owned(),
            tenant_name,
            role: Some(role),
        };
        if let Some(role) = system_role {
            self.grants
                .push((self.system_kind, Scope::System, grant(String::new(), role)));
        }
        for (tenant, role) in tenant_roles {
            self.grants.push((self.tenant_kind, Scope::Tenant, grant(tenant, role)));
        }
    }

    fn first_admin_role(&self) -> Option<&str> {
        let name = self.first_admin.as_ref()?;
        let mut grants = self.grants.iter();
        let (_, _, grant) = grants.find(|(_, scope, grant)| *scope == Scope::System && grant.holder == *name)?;
        grant.role.as_deref()
    }
}

/// The holders of each role that needs a mapping.
type UnknownRoles = BTreeMap<String, BTreeSet<String>>;

impl Importer {
    pub(super) fn import_accounts(&mut self) -> Result<()> {
        self.import_tenants()?;
        let mut groups = self.read_holders("user group", "groups_roles", "groups_tenants")?;
        let mut users = self.read_holders("user", "users_roles", "users_tenants")?;
        let uses_ldap = self.import_user_groups(&mut groups)?;
        let memberships = self.import_users(&mut users, uses_ldap)?;
        self.import_memberships(memberships, &users, &groups)?;

        let mut permissions = Permissions::new();
        for row in self.spool.read::<ImportedPermission>("permissions")? {
            let row = row?;
            permissions.entry(row.role).or_default().insert(row.permission);
        }
        let roles = Roles::new(&self.source, users.first_admin_role(), permissions)?;
        let mut unknown = UnknownRoles::new();
        self.import_grants(users, &roles, &mut unknown)?;
        self.import_grants(groups, &roles, &mut unknown)?;
        if !unknown.is_empty() {
            return Err(mapping_request(&unknown));
        }
        Ok(())
    }

    fn import_tenants(&mut self) -> Result<()> {
        for tenant in self.spool.read::<ImportedTenant>("tenants")? {
            let tenant = tenant?;
            if !files::is_directory_name(&tenant.name) {
                return Err(invalid_object(format!("tenant {}", tenant.name), files::INVALID_NAME));
            }
            self.write("tenants", &tenant)?;
            self.tenants.insert(tenant.name);
        }
        Ok(())
    }

    fn read_holders(
        &self,
        noun: &'static str,
        system_kind: &'static str,
        tenant_kind: &'static str,
    ) -> Result<Holders> {
        let mut grants = Vec::new();
        for (kind, scope) in [(system_kind, Scope::System), (tenant_kind, Scope::Tenant)] {
            for grant in self.spool.read::<ImportedGrant>(kind)? {
                grants.push((kind, scope, grant?));
            }
        }
        Ok(Holders {
            noun,
            names: HashSet::new(),
            grants,
            system_kind,
            tenant_kind,
            first_admin: None,
        })
    }

    /// Returns whether any group is mapped to an LDAP group.
    fn import_user_groups(&mut self, groups: &mut Holders) -> Result<bool> {
        let mut ldap_names = HashSet::new();
        for group in self.spool.read::<ImportedUserGroup>("user_groups")? {
            let mut group = group?;
            let subject = format!("user group {}", group.name);
            group.ldap_dn = group.ldap_dn.filter(|name| !name.is_empty());
            let is_mapped_twice = group.ldap_dn.clone().is_some_and(|name| !ldap_names.insert(name));
            if is_mapped_twice || groups.names.contains(&group.name) {
                self.report.add_problem(DUPLICATE, subject);
                continue;
            }
            if self.source.format == Format::Json && group.tenants.is_empty() {
                let reason =
                    "A user group without a tenant loses its members: add them with `cfy user-groups add-user`";
                self.report.add_problem(reason, subject);
            }
            self.write("user_groups", &group)?;
            groups.add(&group.name, group.role, group.tenants);
        }
        Ok(!ldap_names.is_empty())
    }

    /// Returns the memberships that the JSON format stores in the users.
    fn import_users(&mut self, users: &mut Holders, uses_ldap: bool) -> Result<Vec<ImportedUserMembership>> {
        self.report.add_general_note(self.keys.password_note());
        let mut memberships = Vec::new();
        let mut lowercase_names = HashSet::new();
        for user in self.spool.read::<ImportedUser>("users")? {
            let mut user = user?;
            if !lowercase_names.insert(user.username.to_lowercase()) {
                let reason = "A user is left out because another name differs only in case: the first administrator \
                              gets the user's resources";
                self.report.add_problem(reason, format!("user {}", user.username));
                continue;
            }
            if user.is_first_admin {
                users.first_admin = Some(user.username.clone());
            }
            self.convert_login(&mut user, uses_ldap);
            self.write("users", &user)?;
            users.add(&user.username, user.role, user.tenant_roles.direct);
            for groups_by_role in user.tenant_roles.groups.into_values() {
                for group in groups_by_role.into_values().flatten() {
                    memberships.push(ImportedUserMembership {
                        username: user.username.clone(),
                        group,
                    });
                }
            }
        }
        let options = &self.source.options;
        if let Some(name) = options.ldap_users.intersection(&options.local_users).next() {
            return Err(damaged(
                OPTIONS_FILE,
                format!("{name:?} is in both ldap_users and local_users"),
            ));
        }
        let deactivated = options.deactivated_users.iter().flatten();
        let mut named = options.ldap_users.iter().chain(&options.local_users).chain(deactivated);
        if let Some(name) = named.find(|name| !users.names.contains(*name)) {
            return Err(damaged(OPTIONS_FILE, format!("the snapshot has no user {name:?}")));
        }
        Ok(memberships)
    }

    fn convert_login(&mut self, user: &mut ImportedUser, uses_ldap: bool) {
        let subject = format!("user {}", user.username);
        let options = &self.source.options;
        // Cloudify neither deactivates its first administrator nor verifies that password with LDAP.
        let is_first_admin = user.is_first_admin || user.username.eq_ignore_ascii_case(FIRST_ADMIN);
        let is_state_unknown = self.source.format == Format::Json && user.active.is_none() && !is_first_admin;
        match &options.deactivated_users {
            Some(names) if names.contains(&user.username) => user.active = Some(false),
            None if is_state_unknown => {
                user.active = Some(false);
                self.report.add_note(STATE_UNKNOWN, subject.clone());
            }
            _ => {}
        }
        let is_password_ignored = uses_ldap && !is_first_admin && !options.local_users.contains(&user.username);
        if options.ldap_users.contains(&user.username) {
            user.password_hash = None;
        } else if is_password_ignored && user.password_hash.is_some() {
            user.password_hash = None;
            self.report.add_note(PASSWORD_DROPPED, subject.clone());
        }
        if uses_ldap && user.password_hash.is_none() && !is_ldap_username(&user.username) {
            let reason = "An account without a password cannot log in through LDAP, because Conclave does not accept \
                          its name (docs/security/ldap.md#logins)";
            self.report.add_problem(reason, subject.clone());
        }
        if user.failed_logins_counter > i64::from(MAX_FAILED_LOGINS) {
            let reason = "Login lockouts end, because Conclave locks a user out only at one client address: to block \
                          an account, add it to `deactivated_users` in migration.json";
            self.report.add_note(reason, subject.clone());
        }
        if user.email.is_some() || user.first_name.is_some() || user.last_name.is_some() {
            self.report
                .add_note("Conclave stores no email addresses or personal names", subject);
        }
        user.password_hash = Some(self.keys.password_hash(user.password_hash.as_deref()));
    }

    fn import_memberships(
        &mut self,
        embedded: Vec<ImportedUserMembership>,
        users: &Holders,
        groups: &Holders,
    ) -> Result<()> {
        let mut seen = HashSet::new();
        let rows = self.spool.read::<ImportedUserMembership>("users_groups")?;
        for member in rows.chain(embedded.into_iter().map(Ok)) {
            let member = member?;
            if !users.names.contains(&member.username) || !groups.names.contains(&member.group) {
                let subject = format!("member {} of user group {}", member.username, member.group);
                self.report.add_problem(ORPHAN, subject);
            } else if seen.insert((member.username.clone(), member.group.clone())) {
                self.write("users_groups", &member)?;
            }
        }
        Ok(())
    }

    fn import_grants(&mut self, holders: Holders, roles: &Roles, unknown: &mut UnknownRoles) -> Result<()> {
        let mut seen = HashSet::new();
        for (kind, scope, mut grant) in holders.grants {
            let id = grant.role.clone().unwrap_or_default();
            let holder = match scope {
                Scope::System => format!("{} {}", holders.noun, grant.holder),
                Scope::Tenant => format!("{} {} in tenant {}", holders.noun, grant.holder, grant.tenant_name),
            };
            let subject = format!("role {id} of {holder}");
            let has_tenant = scope == Scope::System || self.tenants.contains(&grant.tenant_name);
            if !has_tenant || !holders.names.contains(&grant.holder) {
                self.report.add_problem(ORPHAN, subject);
                continue;
            }
            if scope == Scope::Tenant && !seen.insert((grant.holder.clone(), grant.tenant_name.clone())) {
                self.report.add_problem(DUPLICATE, subject);
                continue;
            }
            match roles.resolve(grant.role.as_deref(), scope) {
                Role::Standard(name) => {
                    grant.role = Some(name.to_owned());
                    self.write(kind, &grant)?;
                }
                Role::Nothing => {
                    let reason = "A role is left out because it has no permissions, or is mapped to null";
                    self.report.add_note(reason, subject);
                }
                Role::Unknown if holders.first_admin.as_ref() == Some(&grant.holder) => {
                    let reason = "An unknown role is left out because the first administrator needs none";
                    self.report.add_note(reason, subject);
                }
                Role::Unknown => {
                    unknown.entry(id).or_default().insert(holder);
                }
            }
        }
        Ok(())
    }
}

fn mapping_request(unknown: &UnknownRoles) -> SnapshotError {
    let mut roles = Vec::new();
    let mut template = Vec::new();
    for (id, holders) in unknown {
        let listed: Vec<&str> = holders.iter().take(MAX_LISTED_HOLDERS).map(String::as_str).collect();
        roles.push(format!("role {id} ({})", listed.join(", ")));
        template.push(format!("{id:?}: null"));
    }
    SnapshotError::Archive(format!(
        "the snapshot does not establish these roles: {}. Add {OPTIONS_FILE} to the archive, with \
         {{\"roles\": {{{}}}}}. Null grants nothing; replace it by sys_admin or default for a system role, and by \
         manager, user, operations or viewer for a tenant role (docs/operations/migrating.md#roles)",
        roles.join("; "),
        template.join(", ")
    ))
}
