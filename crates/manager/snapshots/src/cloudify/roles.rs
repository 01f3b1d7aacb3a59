//! Establishes which of this manager's roles a role of Cloudify is. This module does no I/O.
//!
//! A dump has only the IDs of roles, and they depend on the configuration with which Cloudify was installed.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::source::{Format, OPTIONS_FILE, Source};
use super::{Result, damaged};

const ADMIN_ROLE: &str = "sys_admin";
const DEFAULT_ROLE: &str = "default";
/// The standard roles, in the order in which Cloudify creates them.
const STANDARD_ROLES: [&str; 6] = [ADMIN_ROLE, "manager", "user", "operations", "viewer", DEFAULT_ROLE];
/// Permissions that tell the standard roles apart. Each role has the one at its own position, and all later ones.
const DISTINGUISHING_PERMISSIONS: [&str; 5] = [
    "all_tenants",
    "administrators",
    "blueprint_upload",
    "execution_start",
    "blueprint_list",
];
/// The first version of Cloudify with tenant roles and configurable roles.
const CONFIGURABLE_ROLES_VERSION: (u32, u32) = (4, 2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    System,
    Tenant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Standard(&'static str),
    /// The role has no permissions, or the operator has mapped it to nothing.
    Nothing,
    /// The operator must provide a mapping.
    Unknown,
}

/// The permissions of each role, by the role's ID or name.
pub(super) type Permissions = HashMap<String, HashSet<String>>;

pub(super) struct Roles {
    established: BTreeMap<String, Role>,
    permissions: Permissions,
    has_fixed_roles: bool,
}

impl Roles {
    /// `admin_role` is the ID of the first administrator's system role, which cannot be changed on Cloudify.
    pub(super) fn new(source: &Source, admin_role: Option<&str>, permissions: Permissions) -> Result<Self> {
        let mut established = BTreeMap::new();
        if source.format == Format::Json {
            established.extend(STANDARD_ROLES.map(|name| (name.to_owned(), Role::Standard(name))));
        }
        if let Some(id) = admin_role {
            established.insert(id.to_owned(), Role::Standard(ADMIN_ROLE));
            established.extend(verified_numbering(id, &permissions).unwrap_or_default());
        }
        for (id, name) in &source.options.roles {
            let role = match name {
                Some(name) => {
                    let standard = STANDARD_ROLES.into_iter().find(|standard| *standard == name.as_str());
                    standard.map_or(Role::Unknown, Role::Standard)
                }
                None => Role::Nothing,
            };
            if admin_role == Some(id.as_str()) && role != Role::Standard(ADMIN_ROLE) {
                let reason = format!("the first administrator has the role {id}, so it must be {ADMIN_ROLE}");
                return Err(damaged(OPTIONS_FILE, reason));
            }
            established.insert(id.clone(), role);
        }
        let has_fixed_roles = source.version < CONFIGURABLE_ROLES_VERSION;
        Ok(Self {
            established,
            permissions,
            has_fixed_roles,
        })
    }

    /// Returns the role that an ID or name stands for.
    pub(super) fn resolve(&self, id: Option<&str>, scope: Scope) -> Role {
        let established = id.and_then(|id| self.established.get(id));
        let has_permissions = id.is_some_and(|id| self.permissions.contains_key(id));
        let role = match (established, id) {
            (Some(role), _) => *role,
            (None, None) if self.has_fixed_roles => Role::Standard("user"),
            (None, None) => Role::Nothing,
            (None, Some("1")) if self.has_fixed_roles => Role::Standard(ADMIN_ROLE),
            (None, Some("2")) if self.has_fixed_roles => Role::Standard(DEFAULT_ROLE),
            (None, Some(_)) if has_permissions || self.permissions.is_empty() => Role::Unknown,
            (None, Some(_)) => Role::Nothing,
        };
        match (role, scope) {
            (Role::Standard(ADMIN_ROLE | DEFAULT_ROLE), Scope::System) => role,
            (Role::Standard(DEFAULT_ROLE), Scope::Tenant) => Role::Nothing,
            (Role::Standard(ADMIN_ROLE), Scope::Tenant) | (Role::Standard(_), Scope::System) => Role::Unknown,
            _ => role,
        }
    }
}

/// Returns the IDs of the standard roles, if the permissions confirm that all of them follow the administrator's.
fn verified_numbering(admin_role: &str, permissions: &Permissions) -> Option<Vec<(String, Role)>> {
    let first_id: usize = admin_role.parse().ok()?;
    let mut numbering = Vec::new();
    for (position, name) in STANDARD_ROLES.into_iter().enumerate() {
        let id = first_id.checked_add(position)?.to_string();
        for (index, permission) in DISTINGUISHING_PERMISSIONS.into_iter().enumerate() {
            let is_held = permissions.get(&id).is_some_and(|held| held.contains(permission));
            if is_held != (index >= position) {
                return None;
            }
        }
        numbering.push((id, Role::Standard(name)));
    }
    Some(numbering)
}
