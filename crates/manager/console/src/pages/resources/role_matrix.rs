//! The summary of the users page: locked accounts, and each user's effective role in each tenant.

use std::collections::BTreeSet;

use conclave_auth::Permission;
use conclave_model::User;
use maud::{Markup, html};
use serde_json::Value;

use crate::api::query_string;
use crate::components::status_line;
use crate::formatting::pluralize;
use crate::permissions::Permissions;
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

const DIRECT: &str = "direct";
/// From the fewest permissions to the most.
const ROLES: [&str; 5] = ["viewer", "operations", "user", "manager", "sys_admin"];

fn rank(role: &str) -> usize {
    ROLES.iter().position(|known| *known == role).unwrap_or(0)
}

/// Returns the roles that a user has in a tenant, each with its source. The effective role is the last one.
fn grants<'u>(user: &'u User, tenant: &str) -> Vec<(&'u str, &'u str)> {
    let mut grants = Vec::new();
    if let Some(sources) = &user.tenant_roles {
        for (role, groups) in sources
            .groups
            .get(tenant)
            .and_then(Value::as_object)
            .into_iter()
            .flatten()
        {
            let groups = groups.as_array().into_iter().flatten().filter_map(Value::as_str);
            grants.extend(groups.map(|group| (role.as_str(), group)));
        }
        grants.extend(sources.direct.get(tenant).map(|role| (role.as_str(), DIRECT)));
    }
    let admin_groups = user.group_system_roles.get("sys_admin").into_iter().flatten();
    grants.extend(admin_groups.map(|group| ("sys_admin", group.0.as_str())));
    grants.extend((user.role == "sys_admin").then_some(("sys_admin", "system role")));
    grants.sort_by_key(|(role, _)| rank(role));
    grants
}

pub(super) fn render(users: &[User], visitor: &Visitor, permissions: &Permissions) -> Markup {
    let sources = users.iter().filter_map(|user| user.tenant_roles.as_ref());
    let tenants: BTreeSet<&String> = sources
        .flat_map(|sources| sources.direct.keys().chain(sources.groups.keys()))
        .chain([&visitor.tenant])
        .collect();
    let locked = Vec::from_iter(
        users
            .iter()
            .filter(|user| user.is_locked)
            .map(|user| user.username.0.as_str()),
    );
    html! {
        @if !locked.is_empty() {
            div.told {
                (status_line(StatusIcon::Failed, pluralize(locked.len(), "locked account") + ":", locked.join(", ")))
            }
        }
        div.title.after {
            h2 #matrix { "Roles by tenant" }
            span.legend { "Effective role and the group that grants it" }
        }
        div.scroll tabindex="0" role="region" aria-labelledby="matrix" { table.matrix {
            thead { tr { th { "User" } @for tenant in &tenants { th scope="col" { (tenant) } } } }
            tbody { @for user in users { tr data-key=(user.username) {
                th scope="row" { (user.username) }
                @for tenant in &tenants { td { (render_cell(user, tenant, permissions)) } }
            } } }
        } }
        div.title.after { h2 { "Accounts" } }
    }
}

/// Renders the effective role as a link to the form that assigns or changes the user's direct role.
fn render_cell(user: &User, tenant: &str, permissions: &Permissions) -> Markup {
    let grants = grants(user, tenant);
    let all = Vec::from_iter(grants.iter().rev().map(|(role, source)| format!("{role} ({source})"))).join(", ");
    let direct = user
        .tenant_roles
        .as_ref()
        .and_then(|sources| sources.direct.get(tenant));
    let (form, permission) = if direct.is_some() {
        ("Change role", Permission::TenantUpdateUser)
    } else {
        ("Assign role", Permission::TenantAddUser)
    };
    let query = query_string(&[
        ("new", form),
        ("username", &user.username),
        ("tenant_name", tenant),
        ("role", direct.map_or("", String::as_str)),
    ]);
    let content = html! { @match grants.last() {
        Some((role, source)) => {
            span.r1[*role == "viewer"].r3[rank(role) >= rank("manager")] title=(all) { (role) }
            small { (source) }
        },
        None => { span.dim { "No role" } },
    } };
    html! {
        @if permissions.allows(permission) { a.role href={"?" (query)} { (content) } } @else { span.role { (content) } }
    }
}
