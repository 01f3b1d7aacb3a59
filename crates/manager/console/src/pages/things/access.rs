//! Who may do what, and who has done it.

use http::Method;
use maud::{Markup, html};
use serde_json::{Value, json};

use super::{Act, Kind, New, at, when};
use crate::api::{encode, text};
use crate::frame::Tab;
use crate::marks::Mark;
use crate::pages::inputs::{GROUP, PASSWORD, TENANT, USER};
use crate::visitor::tenant_address;

pub(super) const KINDS: &[Kind] = &[
    Kind {
        path: "/users",
        title: "Users",
        tab: Tab::Access,
        may: "user_list",
        one: "user",
        keys: &["username"],
        query: &[("_sort", "username"), ("_get_data", "true")],
        columns: &[
            ("User", |user, _| html! { strong { (text(user, "username")) } }),
            ("State", |user, _| {
                html! {
                    @if user["is_locked"] == true { (Mark::Ill.with("Locked")) }
                    @else if user["active"] == false { (Mark::Stop.with("Not active")) }
                    @else { (Mark::Run.with("Active")) }
                }
            }),
            ("Roles", |user, _| roles(user)),
            ("Groups", |user, _| html! { (names(&user["groups"])) }),
            ("Logged in", |user, _| when(&user["last_login_at"])),
        ],
        forms: &[
            New {
                words: "New user",
                may: "user_create",
                fields: || {
                    json!({
                        "username": {"type": "string", "display_label": "Name"},
                        "password": {"type": PASSWORD, "display_label": "Password", "constraints": [{"min_length": 5}]},
                        "role": {
                            "type": "string", "default": "default", "constraints": [{"valid_values": ["default", "sys_admin"]}],
                            "display_label": "In the system", "description": "A sys_admin may do everything everywhere.",
                        },
                    })
                },
                request: |values| {
                    let role = values["role"].as_str().unwrap_or("default");
                    let body = json!({"username": values["username"], "password": values["password"], "role": role});
                    (Method::PUT, "/users".to_owned(), body)
                },
                tells: None,
            },
            membership("Give a role", "tenant_add_user", with_role, |values| {
                (Method::PUT, MEMBERS.to_owned(), values.clone())
            }),
            membership("Change a role", "tenant_update_user", with_role, |values| {
                (Method::PATCH, MEMBERS.to_owned(), values.clone())
            }),
            membership("Take a role away", "tenant_remove_user", member, |values| {
                (Method::DELETE, MEMBERS.to_owned(), values.clone())
            }),
        ],
        acts: &[
            on_user(
                "Unlock",
                "user_unlock",
                |user| user["is_locked"] == true,
                |user| at("users/unlock", user, "username"),
                || json!({}),
            ),
            on_user(
                "Deactivate",
                "user_set_activated",
                |user| user["active"] != false,
                |user| at("users/active", user, "username"),
                || json!({"action": "deactivate"}),
            ),
            on_user(
                "Activate",
                "user_set_activated",
                |user| user["active"] == false,
                |user| at("users/active", user, "username"),
                || json!({"action": "activate"}),
            ),
            Act::delete(
                "user_delete",
                "the user has to own nothing, and to be in no tenant or group.",
                |user| at("users", user, "username"),
            )
            .only(|user| user["username"] != "admin"),
        ],
        about: "",
    },
    Kind {
        path: "/user-groups",
        title: "Groups",
        tab: Tab::Access,
        may: "user_group_list",
        one: "group",
        keys: &["name"],
        query: &[("_sort", "name"), ("_get_data", "true")],
        columns: &[
            ("Group", |group, _| html! { strong { (text(group, "name")) } }),
            ("Members", |group, _| html! { (names(&group["users"])) }),
            ("Roles", |group, _| {
                html! {
                    @for (tenant, role) in group["tenants"].as_object().into_iter().flatten() { (role_in(tenant, role.as_str().unwrap_or_default(), "")) }
                }
            }),
        ],
        forms: &[
            New {
                words: "New group",
                may: "user_group_create",
                fields: || json!({"group_name": {"type": "string", "display_label": "Name"}}),
                request: |values| (Method::POST, "/user-groups".to_owned(), values.clone()),
                tells: None,
            },
            New {
                words: "Add a user",
                may: "user_group_add_user",
                fields: || json!({"group_name": {"type": GROUP, "display_label": "Group"}, "username": {"type": USER, "display_label": "User"}}),
                request: |values| (Method::PUT, "/user-groups/users".to_owned(), values.clone()),
                tells: None,
            },
            New {
                words: "Take a user out",
                may: "user_group_remove_user",
                fields: || json!({"group_name": {"type": GROUP, "display_label": "Group"}, "username": {"type": USER, "display_label": "User"}}),
                request: |values| (Method::DELETE, "/user-groups/users".to_owned(), values.clone()),
                tells: None,
            },
        ],
        acts: &[Act::delete(
            "user_group_delete",
            "its members lose the roles that they have by it.",
            |group| at("user-groups", group, "name"),
        )],
        about: "Users that get their roles together.",
    },
    Kind {
        path: "/tenants",
        title: "Tenants",
        tab: Tab::Access,
        may: "tenant_list_get_data",
        one: "tenant",
        keys: &["name"],
        query: &[("_sort", "name"), ("_get_data", "true")],
        columns: &[
            ("Tenant", |tenant, _| {
                html! {
                    a href=(tenant_address(text(tenant, "name"), "")) { (text(tenant, "name")) }
                }
            }),
            ("Users", |tenant, _| {
                html! {
                    @for (user, roles) in tenant["users"].as_object().into_iter().flatten() { (role_in(user, &names(&roles["roles"]), "")) }
                }
            }),
            ("Groups", |tenant, _| {
                html! {
                    @for (group, role) in tenant["groups"].as_object().into_iter().flatten() { (role_in(group, role.as_str().unwrap_or_default(), "")) }
                }
            }),
        ],
        forms: &[New {
            words: "New tenant",
            may: "tenant_create",
            fields: || json!({"name": {"type": "string", "display_label": "Name"}}),
            request: |values| {
                (
                    Method::POST,
                    format!("/tenants/{}", encode(text(values, "name"))),
                    json!({}),
                )
            },
            tells: None,
        }],
        acts: &[Act::delete("tenant_delete", "it has to be empty.", |tenant| {
            at("tenants", tenant, "name")
        })
        .only(|tenant| tenant["name"] != "default_tenant")],
        about: "",
    },
    Kind {
        path: "/tokens",
        title: "Tokens",
        tab: Tab::Access,
        may: "token_get",
        one: "token",
        keys: &["id"],
        query: &[("_sort", "-created_at")],
        columns: &[
            ("Token", |token, _| html! { code { (text(token, "id")) } }),
            ("Of", |token, _| html! { (text(token, "username")) }),
            ("For", |token, _| html! { (text(token, "description")) }),
            ("Last used", |token, _| when(&token["last_used"])),
            (
                "Ends",
                |token, _| html! { @if token["expiration_date"].is_null() { "never" } @else { (when(&token["expiration_date"])) } },
            ),
        ],
        forms: &[],
        acts: &[Act::delete("delete_token", "whoever uses it is logged out.", |token| {
            at("tokens", token, "id")
        })],
        about: "",
    },
    Kind {
        path: "/audit",
        title: "Audit",
        tab: Tab::Access,
        may: "audit_log_view",
        one: "change",
        keys: &["id"],
        query: &[("desc", "true")],
        columns: &[
            ("When", |change, _| {
                when(&format!("{}Z", text(change, "created_at")).into())
            }),
            ("Who", |change, _| html! { strong { (text(change, "creator_name")) } }),
            (
                "What",
                |change, _| html! { (text(change, "operation")) " " (text(change, "ref_table").replace('_', " ")) },
            ),
            ("Which", |change, _| identity(&change["ref_identifier"])),
            ("From", |change, _| html! { span.dim { (text(change, "source")) } }),
        ],
        forms: &[],
        acts: &[],
        about: "Who has changed what stands here.",
    },
];

const MEMBERS: &str = "/tenants/users";

const fn membership(
    words: &'static str,
    may: &'static str,
    fields: fn() -> Value,
    request: fn(&Value) -> super::Request,
) -> New {
    New {
        words,
        may,
        fields,
        request,
        tells: None,
    }
}

fn member() -> Value {
    json!({"username": {"type": USER, "display_label": "User"}, "tenant_name": {"type": TENANT, "display_label": "Tenant"}})
}

fn with_role() -> Value {
    let mut fields = member();
    let roles = ["viewer", "operations", "user", "manager"];
    fields["role"] = json!({"type": "string", "display_label": "Role", "constraints": [{"valid_values": roles}]});
    fields
}

const fn on_user(
    words: &'static str,
    may: &'static str,
    is_offered: fn(&Value) -> bool,
    path: fn(&Value) -> String,
    body: fn() -> Value,
) -> Act {
    Act {
        words,
        may,
        lost: "",
        is_offered,
        method: Method::POST,
        path,
        body,
        tells: None,
    }
}

/// What a user may where, and through whom.
fn roles(user: &Value) -> Markup {
    let (direct, by_group) = (&user["tenant_roles"]["direct"], &user["tenant_roles"]["groups"]);
    html! {
        @if text(user, "role") == "sys_admin" { (role_in("everywhere", "sys_admin", "")) }
        @for (tenant, role) in direct.as_object().into_iter().flatten() { (role_in(tenant, role.as_str().unwrap_or_default(), "")) }
        @for (tenant, roles) in by_group.as_object().into_iter().flatten() {
            @for (role, groups) in roles.as_object().into_iter().flatten() { (role_in(tenant, role, &names(groups))) }
        }
    }
}

fn role_in(place: &str, role: &str, by: &str) -> Markup {
    html! { span.role { span { (place) } strong { (role) } @if !by.is_empty() { small { "by " (by) } } } }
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

/// What identifies the thing that was changed, whatever it is.
fn identity(of: &Value) -> Markup {
    let fields = of.as_object().into_iter().flatten();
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
    fn a_role_says_through_whom_it_is_held() {
        let user = json!({"role": "default", "tenant_roles": {"direct": {"a": "viewer"}, "groups": {"b": {"manager": ["g", "h"]}}}});
        let html = roles(&user).into_string();
        assert!(
            html.contains("<strong>viewer</strong>") && html.contains("by g, h"),
            "{html}"
        );
    }
}
