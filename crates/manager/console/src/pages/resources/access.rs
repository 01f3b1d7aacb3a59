//! Access control pages: users, groups, tenants and tokens.

use conclave_auth::Permission;
use conclave_model::{CountOr, Tenant, Token, User, UserGroup};
use http::Method;
use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    ResourceForm, ResourcePage, ResourceType, action, delete, entry, form, render_optional, render_optional_time,
};
use crate::api::{ApiRequest, resource_path, text};
use crate::layout::Tab;
use crate::pages::inputs::{GROUP, PASSWORD, TENANT, USER};
use crate::status_icons::StatusIcon;
use crate::visitor::tenant_url;

pub(super) static PAGES: &[&dyn ResourcePage] = &[&USERS, &GROUPS, &TENANTS, &TOKENS];

static USERS: ResourceType<User> = ResourceType {
    entry: entry("/users", "Users", Tab::Access, Permission::UserList),
    singular: "user",
    keys: |user| vec![("username", user.username.to_string())],
    query: &[("_sort", "username"), ("_get_data", "true")],
    columns: &[
        ("User", |user, _| html! { strong { (user.username) } }),
        ("Status", |user, _| match (user.is_locked, user.active) {
            (true, _) => StatusIcon::Failed.with_label("Locked"),
            (_, false) => StatusIcon::Stopped.with_label("Inactive"),
            _ => StatusIcon::Active.with_label("Active"),
        }),
        ("Groups", |user, _| html! { (join(data(&user.groups))) }),
        ("Last login", |user, _| render_optional_time(user.last_login_at)),
    ],
    forms: &[
        form("New user", Permission::UserCreate, new_user_fields, new_user_requests),
        form(
            "Assign role",
            Permission::TenantAddUser,
            || with_role(member_fields()),
            |values| one(Method::PUT, "/tenants/users", values),
        ),
        form(
            "Change role",
            Permission::TenantUpdateUser,
            || with_role(member_fields()),
            |values| one(Method::PATCH, "/tenants/users", values),
        ),
        form("Revoke role", Permission::TenantRemoveUser, member_fields, |values| {
            one(Method::DELETE, "/tenants/users", values)
        }),
        form(
            "Set password",
            Permission::UserUpdate,
            || json!({"username": {"type": USER, "display_label": "User"}, "password": password_field()}),
            |values| {
                one(
                    Method::POST,
                    &resource_path("users", text(values, "username")),
                    &json!({"password": values["password"]}),
                )
            },
        )
        .for_row(),
        form("Link to provider", Permission::OidcSet, link_fields, |values| {
            let path = resource_path("oidc/links", text(values, "username"));
            one(Method::PUT, &path, &json!({"subject": values["subject"]}))
        }),
    ],
    actions: &[
        action("Unlock", Permission::UserUnlock, "", |user: &User| {
            (Method::POST, resource_path("users/unlock", &user.username), json!({}))
        })
        .offered_if(|user| user.is_locked),
        action("Deactivate", Permission::UserSetActivated, "", |user| {
            activation(user, "deactivate")
        })
        .offered_if(|user| user.active && *user.username != *"admin"),
        action("Activate", Permission::UserSetActivated, "", |user| {
            activation(user, "activate")
        })
        .offered_if(|user| !user.active),
        action(
            "Delete",
            Permission::UserDelete,
            "The user must not own any resources or belong to any tenant or group.",
            |user: &User| delete("users", &user.username),
        )
        .offered_if(|user| *user.username != *"admin"),
    ],
    description: "",
    summary: Some(super::role_matrix::render),
};

static GROUPS: ResourceType<UserGroup> = ResourceType {
    entry: entry("/user-groups", "Groups", Tab::Access, Permission::UserGroupList),
    singular: "group",
    keys: |group| vec![("name", group.name.to_string())],
    query: &[("_sort", "name"), ("_get_data", "true")],
    columns: &[
        ("Group", |group, _| html! { strong { (group.name) } }),
        ("Provider group", |group, _| {
            render_optional(group.oidc_group.as_deref())
        }),
        ("Members", |group, _| html! { (join(data(&group.users))) }),
        (
            "Roles",
            |group, _| html! { @for (tenant, role) in data(&group.tenants) { (render_role(tenant, role)) } },
        ),
    ],
    forms: &[
        form(
            "New group",
            Permission::UserGroupCreate,
            || json!({"group_name": {"type": "string", "display_label": "Name"}}),
            |values| one(Method::POST, "/user-groups", values),
        ),
        form(
            "Add member",
            Permission::UserGroupAddUser,
            group_member_fields,
            |values| one(Method::PUT, "/user-groups/users", values),
        ),
        form(
            "Remove member",
            Permission::UserGroupRemoveUser,
            group_member_fields,
            |values| one(Method::DELETE, "/user-groups/users", values),
        ),
        form(
            "Assign role",
            Permission::TenantAddGroup,
            || with_role(group_tenant_fields()),
            |values| one(Method::PUT, "/tenants/user-groups", values),
        ),
        form(
            "Revoke role",
            Permission::TenantRemoveGroup,
            group_tenant_fields,
            |values| one(Method::DELETE, "/tenants/user-groups", values),
        ),
        form(
            "Map to provider",
            Permission::UserGroupUpdate,
            mapping_fields,
            |values| {
                let path = resource_path("user-groups", text(values, "group_name"));
                one(Method::POST, &path, &json!({"oidc_group": text(values, "oidc_group")}))
            },
        ),
    ],
    actions: &[action(
        "Delete",
        Permission::UserGroupDelete,
        "Members will lose the roles that this group grants.",
        |group| delete("user-groups", &group.name),
    )],
    description: "Use groups to assign roles to several users.",
    summary: None,
};

static TENANTS: ResourceType<Tenant> = ResourceType {
    entry: entry("/tenants", "Tenants", Tab::Access, Permission::TenantListGetData),
    singular: "tenant",
    keys: |tenant| vec![("name", tenant.name.to_string())],
    query: &[("_sort", "name"), ("_get_data", "true")],
    columns: &[
        (
            "Tenant",
            |tenant, _| html! { a href=(tenant_url(&tenant.name, "")) { (tenant.name) } },
        ),
        ("Users", |tenant, _| {
            html! {
                @for (user, granted) in data(&tenant.users) { (render_role(user, &granted.roles.join(", "))) }
            }
        }),
        (
            "Groups",
            |tenant, _| html! { @for (group, role) in data(&tenant.groups) { (render_role(group, role)) } },
        ),
    ],
    forms: &[form(
        "New tenant",
        Permission::TenantCreate,
        || json!({"name": {"type": "string", "display_label": "Name"}}),
        |values| {
            one(
                Method::POST,
                &resource_path("tenants", text(values, "name")),
                &json!({}),
            )
        },
    )],
    actions: &[action(
        "Delete",
        Permission::TenantDelete,
        "The tenant must be empty.",
        |tenant: &Tenant| delete("tenants", &tenant.name),
    )
    .offered_if(|tenant| *tenant.name != *"default_tenant")],
    description: "",
    summary: None,
};

static TOKENS: ResourceType<Token> = ResourceType {
    entry: entry("/tokens", "Tokens", Tab::Access, Permission::TokenGet),
    singular: "token",
    keys: |token| vec![("id", token.id.to_string())],
    query: &[("_sort", "-created_at")],
    columns: &[
        ("Token", |token, _| html! { code { (token.id) } }),
        ("Owner", |token, _| html! { (token.username) }),
        ("Description", |token, _| render_optional(token.description.as_deref())),
        ("Last used", |token, _| render_optional_time(token.last_used)),
        ("Expires", |token, _| {
            html! {
                @if token.expiration_date.is_none() { "Never" }
                (render_optional_time(token.expiration_date))
            }
        }),
    ],
    forms: &[ResourceForm {
        reveals: Some("value"),
        ..form("New token", Permission::CreateToken, token_fields, |values| {
            one(Method::POST, "/tokens", values)
        })
    }],
    actions: &[action(
        "Delete",
        Permission::DeleteToken,
        "Clients that use this token will lose access.",
        |token| delete("tokens", &token.id),
    )],
    description: "",
    summary: None,
};

fn one(method: Method, path: &str, body: &Value) -> Vec<ApiRequest> {
    vec![(method, path.to_owned(), body.clone())]
}

fn activation(user: &User, action: &str) -> ApiRequest {
    (
        Method::POST,
        resource_path("users/active", &user.username),
        json!({"action": action}),
    )
}

fn password_field() -> Value {
    json!({"type": PASSWORD, "display_label": "Password", "constraints": [{"min_length": 5}]})
}

fn new_user_fields() -> Value {
    let mut fields = with_role(json!({
        "username": {"type": "string", "display_label": "Username"},
        "password": password_field(),
        "tenant_name": {
            "type": TENANT,
            "display_label": "Tenant",
            "required": false,
            "description": "A user without a role in a tenant sees nothing.",
        },
    }));
    fields["role"]["default"] = "user".into();
    fields["is_admin"] = json!({
        "type": "boolean",
        "default": false,
        "display_label": "System administrator, with full access to all tenants",
    });
    fields
}

fn new_user_requests(values: &Value) -> Vec<ApiRequest> {
    let user = json!({
        "username": values["username"],
        "password": values["password"],
        "role": if values["is_admin"] == true { "sys_admin" } else { "default" },
    });
    let member = |tenant| {
        json!({
            "username": values["username"],
            "tenant_name": tenant,
            "role": values["role"].as_str().unwrap_or("user"),
        })
    };
    let assignment = values
        .get("tenant_name")
        .map(|tenant| (Method::PUT, "/tenants/users".to_owned(), member(tenant)));
    one(Method::PUT, "/users", &user)
        .into_iter()
        .chain(assignment)
        .collect()
}

fn link_fields() -> Value {
    let description = "A refused login shows it. The user loses their password and tokens, and keeps what they own.";
    json!({
        "username": {"type": USER, "display_label": "User"},
        "subject": {"type": "string", "display_label": "Subject", "description": description},
    })
}

fn mapping_fields() -> Value {
    let description = "Its members join this group at each single sign-on. Leave it empty to remove the mapping.";
    json!({
        "group_name": {"type": GROUP, "display_label": "Group"},
        "oidc_group": {
            "type": "string",
            "required": false,
            "display_label": "Provider group",
            "description": description,
        },
    })
}

fn token_fields() -> Value {
    json!({
        "description": {"type": "string", "display_label": "Description"},
        "expiration_date": {
            "type": "string",
            "required": false,
            "display_label": "Expiry",
            "description": "For example, +30d or 2030-01-31 22:00 (UTC).",
        },
    })
}

fn member_fields() -> Value {
    json!({
        "username": {"type": USER, "display_label": "User"},
        "tenant_name": {"type": TENANT, "display_label": "Tenant"},
    })
}

fn group_member_fields() -> Value {
    json!({
        "group_name": {"type": GROUP, "display_label": "Group"},
        "username": {"type": USER, "display_label": "User"},
    })
}

fn group_tenant_fields() -> Value {
    json!({
        "group_name": {"type": GROUP, "display_label": "Group"},
        "tenant_name": {"type": TENANT, "display_label": "Tenant"},
    })
}

fn with_role(mut fields: Value) -> Value {
    fields["role"] = json!({
        "type": "string",
        "display_label": "Role",
        "constraints": [{"valid_values": ["viewer", "operations", "user", "manager"]}],
    });
    fields
}

/// Returns the related objects of a response to a request with `_get_data`.
fn data<'d, T>(related: &'d CountOr<T>) -> impl Iterator<Item = <&'d T as IntoIterator>::Item>
where
    &'d T: IntoIterator,
{
    match related {
        CountOr::Data(data) => Some(data),
        CountOr::Count(_) => None,
    }
    .into_iter()
    .flatten()
}

fn join(names: impl Iterator<Item = impl ToString>) -> String {
    names.map(|name| name.to_string()).collect::<Vec<_>>().join(", ")
}

fn render_role(scope: &str, role: &str) -> Markup {
    html! { span.role { span { (scope) } strong { (role) } } }
}
