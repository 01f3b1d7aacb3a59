//! Access control pages: users, groups, tenants, tokens and the audit log.

use http::Method;
use maud::{Markup, html};
use serde_json::{Value, json};

use super::{ResourceForm, ResourceType, RowAction, render_relative_time, resource_path};
use crate::api::{encode, text};
use crate::layout::Tab;
use crate::pages::inputs::{GROUP, PASSWORD, TENANT, USER};
use crate::status_icons::StatusIcon;
use crate::visitor::tenant_url;

pub(super) const RESOURCE_TYPES: &[ResourceType] = &[
    ResourceType {
        path: "/users",
        title: "Users",
        tab: Tab::Access,
        permission: "user_list",
        singular: "user",
        keys: &["username"],
        query: &[("_sort", "username"), ("_get_data", "true")],
        columns: &[
            ("User", |user, _| html! { strong { (text(user, "username")) } }),
            ("Status", |user, _| {
                html! {
                    @if user["is_locked"] == true { (StatusIcon::Failed.with_label("Locked")) }
                    @else if user["active"] == false { (StatusIcon::Stopped.with_label("Inactive")) }
                    @else { (StatusIcon::Active.with_label("Active")) }
                }
            }),
            ("Roles", |user, _| roles(user)),
            ("Groups", |user, _| html! { (names(&user["groups"])) }),
            ("Last login", |user, _| render_relative_time(&user["last_login_at"])),
        ],
        forms: &[
            ResourceForm {
                label: "New user",
                permission: "user_create",
                fields: || {
                    json!({
                        "username": {"type": "string", "display_label": "Username"},
                        "password": {"type": PASSWORD, "display_label": "Password", "constraints": [{"min_length": 5}]},
                        "role": {
                            "type": "string", "default": "default", "constraints": [{"valid_values": ["default", "sys_admin"]}],
                            "display_label": "System role", "description": "A sys_admin has full access to all tenants.",
                        },
                    })
                },
                request: |values| {
                    let role = values["role"].as_str().unwrap_or("default");
                    let body = json!({"username": values["username"], "password": values["password"], "role": role});
                    (Method::PUT, "/users".to_owned(), body)
                },
                reveals: None,
            },
            membership_form("Assign role", "tenant_add_user", member_and_role_fields, |values| {
                (Method::PUT, MEMBERS.to_owned(), values.clone())
            }),
            membership_form("Change role", "tenant_update_user", member_and_role_fields, |values| {
                (Method::PATCH, MEMBERS.to_owned(), values.clone())
            }),
            membership_form("Revoke role", "tenant_remove_user", member_fields, |values| {
                (Method::DELETE, MEMBERS.to_owned(), values.clone())
            }),
        ],
        actions: &[
            user_action(
                "Unlock",
                "user_unlock",
                |user| user["is_locked"] == true,
                |user| resource_path("users/unlock", user, "username"),
                || json!({}),
            ),
            user_action(
                "Deactivate",
                "user_set_activated",
                |user| user["active"] != false,
                |user| resource_path("users/active", user, "username"),
                || json!({"action": "deactivate"}),
            ),
            user_action(
                "Activate",
                "user_set_activated",
                |user| user["active"] == false,
                |user| resource_path("users/active", user, "username"),
                || json!({"action": "activate"}),
            ),
            RowAction::delete(
                "user_delete",
                "The user must not own any resources or belong to any tenant or group.",
                |user| resource_path("users", user, "username"),
            )
            .offered_if(|user| user["username"] != "admin"),
        ],
        description: "",
    },
    ResourceType {
        path: "/user-groups",
        title: "Groups",
        tab: Tab::Access,
        permission: "user_group_list",
        singular: "group",
        keys: &["name"],
        query: &[("_sort", "name"), ("_get_data", "true")],
        columns: &[
            ("Group", |group, _| html! { strong { (text(group, "name")) } }),
            ("Members", |group, _| html! { (names(&group["users"])) }),
            ("Roles", |group, _| {
                html! {
                    @for (tenant, role) in group["tenants"].as_object().into_iter().flatten() { (render_role(tenant, role.as_str().unwrap_or_default(), "")) }
                }
            }),
        ],
        forms: &[
            ResourceForm {
                label: "New group",
                permission: "user_group_create",
                fields: || json!({"group_name": {"type": "string", "display_label": "Name"}}),
                request: |values| (Method::POST, "/user-groups".to_owned(), values.clone()),
                reveals: None,
            },
            ResourceForm {
                label: "Add member",
                permission: "user_group_add_user",
                fields: || json!({"group_name": {"type": GROUP, "display_label": "Group"}, "username": {"type": USER, "display_label": "User"}}),
                request: |values| (Method::PUT, "/user-groups/users".to_owned(), values.clone()),
                reveals: None,
            },
            ResourceForm {
                label: "Remove member",
                permission: "user_group_remove_user",
                fields: || json!({"group_name": {"type": GROUP, "display_label": "Group"}, "username": {"type": USER, "display_label": "User"}}),
                request: |values| (Method::DELETE, "/user-groups/users".to_owned(), values.clone()),
                reveals: None,
            },
        ],
        actions: &[RowAction::delete(
            "user_group_delete",
            "Members will lose the roles that this group grants.",
            |group| resource_path("user-groups", group, "name"),
        )],
        description: "Use groups to assign roles to several users.",
    },
    ResourceType {
        path: "/tenants",
        title: "Tenants",
        tab: Tab::Access,
        permission: "tenant_list_get_data",
        singular: "tenant",
        keys: &["name"],
        query: &[("_sort", "name"), ("_get_data", "true")],
        columns: &[
            ("Tenant", |tenant, _| {
                html! {
                    a href=(tenant_url(text(tenant, "name"), "")) { (text(tenant, "name")) }
                }
            }),
            ("Users", |tenant, _| {
                html! {
                    @for (user, roles) in tenant["users"].as_object().into_iter().flatten() { (render_role(user, &names(&roles["roles"]), "")) }
                }
            }),
            ("Groups", |tenant, _| {
                html! {
                    @for (group, role) in tenant["groups"].as_object().into_iter().flatten() { (render_role(group, role.as_str().unwrap_or_default(), "")) }
                }
            }),
        ],
        forms: &[ResourceForm {
            label: "New tenant",
            permission: "tenant_create",
            fields: || json!({"name": {"type": "string", "display_label": "Name"}}),
            request: |values| {
                (
                    Method::POST,
                    format!("/tenants/{}", encode(text(values, "name"))),
                    json!({}),
                )
            },
            reveals: None,
        }],
        actions: &[
            RowAction::delete("tenant_delete", "The tenant must be empty.", |tenant| {
                resource_path("tenants", tenant, "name")
            })
            .offered_if(|tenant| tenant["name"] != "default_tenant"),
        ],
        description: "",
    },
    ResourceType {
        path: "/tokens",
        title: "Tokens",
        tab: Tab::Access,
        permission: "token_get",
        singular: "token",
        keys: &["id"],
        query: &[("_sort", "-created_at")],
        columns: &[
            ("Token", |token, _| html! { code { (text(token, "id")) } }),
            ("Owner", |token, _| html! { (text(token, "username")) }),
            ("Description", |token, _| html! { (text(token, "description")) }),
            ("Last used", |token, _| render_relative_time(&token["last_used"])),
            (
                "Expires",
                |token, _| html! { @if token["expiration_date"].is_null() { "Never" } @else { (render_relative_time(&token["expiration_date"])) } },
            ),
        ],
        forms: &[],
        actions: &[RowAction::delete(
            "delete_token",
            "Clients that use this token will lose access.",
            |token| resource_path("tokens", token, "id"),
        )],
        description: "",
    },
    ResourceType {
        path: "/audit",
        title: "Audit log",
        tab: Tab::Access,
        permission: "audit_log_view",
        singular: "audit event",
        keys: &["id"],
        query: &[("desc", "true")],
        columns: &[
            ("Time", |change, _| {
                render_relative_time(&format!("{}Z", text(change, "created_at")).into())
            }),
            ("User", |change, _| html! { strong { (text(change, "creator_name")) } }),
            (
                "Action",
                |change, _| html! { (text(change, "operation")) " " (text(change, "ref_table").replace('_', " ")) },
            ),
            ("Resource", |change, _| render_identifier(&change["ref_identifier"])),
            ("Source", |change, _| html! { span.dim { (text(change, "source")) } }),
        ],
        forms: &[],
        actions: &[],
        description: "The audit log records which user changed each resource.",
    },
];

const MEMBERS: &str = "/tenants/users";

const fn membership_form(
    label: &'static str,
    permission: &'static str,
    fields: fn() -> Value,
    request: fn(&Value) -> super::ApiRequest,
) -> ResourceForm {
    ResourceForm {
        label,
        permission,
        fields,
        request,
        reveals: None,
    }
}

fn member_fields() -> Value {
    json!({"username": {"type": USER, "display_label": "User"}, "tenant_name": {"type": TENANT, "display_label": "Tenant"}})
}

fn member_and_role_fields() -> Value {
    let mut fields = member_fields();
    let roles = ["viewer", "operations", "user", "manager"];
    fields["role"] = json!({"type": "string", "display_label": "Role", "constraints": [{"valid_values": roles}]});
    fields
}

const fn user_action(
    label: &'static str,
    permission: &'static str,
    is_offered: fn(&Value) -> bool,
    path: fn(&Value) -> String,
    body: fn() -> Value,
) -> RowAction {
    RowAction {
        label,
        permission,
        warning: "",
        is_offered,
        method: Method::POST,
        path,
        body,
        reveals: None,
    }
}

/// Renders a user's roles by tenant, including the groups that grant them.
fn roles(user: &Value) -> Markup {
    let (direct, by_group) = (&user["tenant_roles"]["direct"], &user["tenant_roles"]["groups"]);
    html! {
        @if text(user, "role") == "sys_admin" { (render_role("all tenants", "sys_admin", "")) }
        @for (tenant, role) in direct.as_object().into_iter().flatten() { (render_role(tenant, role.as_str().unwrap_or_default(), "")) }
        @for (tenant, roles) in by_group.as_object().into_iter().flatten() {
            @for (role, groups) in roles.as_object().into_iter().flatten() { (render_role(tenant, role, &names(groups))) }
        }
    }
}

fn render_role(scope: &str, role: &str, via_groups: &str) -> Markup {
    html! { span.role { span { (scope) } strong { (role) } @if !via_groups.is_empty() { small { "via " (via_groups) } } } }
}

fn names(list: &Value) -> String {
    let names: Vec<&str> = list
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    names.join(", ")
}

/// Renders the identifying fields of the resource that an audit entry refers to.
fn render_identifier(identifier: &Value) -> Markup {
    let fields = identifier.as_object().into_iter().flatten();
    html! {
        @for (name, value) in fields {
            @let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            @match name.as_str() {
                "id" | "name" | "username" => { (value) " " },
                "tenant_name" => span.dim { "in " (value) " " },
                _ => span.dim { (name.replace('_', " ")) " " (value) " " },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_name_the_groups_that_grant_them() {
        let user = json!({"role": "default", "tenant_roles": {"direct": {"a": "viewer"}, "groups": {"b": {"manager": ["g", "h"]}}}});
        let html = roles(&user).into_string();
        assert!(
            html.contains("<strong>viewer</strong>") && html.contains("via g, h"),
            "{html}"
        );
    }
}
