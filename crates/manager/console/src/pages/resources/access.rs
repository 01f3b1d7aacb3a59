//! Access control pages: users, groups, tenants and tokens.

use conclave_auth::Permission;
use conclave_model::stored;
use conclave_model::{CountOr, Tenant, Token, User, UserGroup};
use http::Method;
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Value, json};

use super::form_field::{FormField, field};
use super::{
    ResourceForm, ResourcePage, ResourceType, action, delete, entry, form, render_optional, render_optional_time,
};
use crate::api::{ApiRequest, resource_path};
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
        form("Set password", Permission::UserUpdate, set_password_fields, |values| {
            let values: UserValues<'_> = stored::read(values);
            one(
                Method::POST,
                &resource_path("users", values.username),
                &json!({"password": values.password}),
            )
        })
        .for_row(),
        form("Link to provider", Permission::OidcSet, link_fields, |values| {
            let values: UserValues<'_> = stored::read(values);
            let path = resource_path("oidc/links", values.username);
            one(Method::PUT, &path, &json!({"subject": values.subject}))
        }),
    ],
    actions: &[
        action("Unlock", Permission::UserUnlock, "", |user: &User| {
            (Method::POST, resource_path("users/unlock", &user.username), json!({}))
        })
        .offered_if(|user| user.is_locked),
        action(
            "Deactivate",
            Permission::UserSetActivated,
            "The user's sessions and API tokens will end. Activating the user does not restore them.",
            |user: &User| activation(user, "deactivate"),
        )
        .withheld_from(|user| Some(user.username.as_str()))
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
        .withheld_from(|user| Some(user.username.as_str()))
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
            || vec![field("group_name", "string", "Name")],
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
                let values: GroupValues<'_> = stored::read(values);
                let path = resource_path("user-groups", values.group_name);
                one(Method::POST, &path, &json!({"oidc_group": values.oidc_group}))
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
        || vec![field("name", "string", "Name")],
        |values| {
            let values: TenantValues<'_> = stored::read(values);
            one(Method::POST, &resource_path("tenants", values.name), &json!({}))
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
        ("Limited to", |token, _| {
            html! { @if let Some(tenant) = &token.tenant_name { (render_role(tenant, &token.role)) } }
        }),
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

#[derive(Default, Deserialize)]
#[serde(default)]
struct UserValues<'a> {
    username: &'a str,
    password: &'a str,
    subject: &'a str,
    tenant_name: Option<&'a str>,
    role: Option<&'a str>,
    is_admin: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GroupValues<'a> {
    group_name: &'a str,
    oidc_group: &'a str,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TenantValues<'a> {
    name: &'a str,
}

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

fn password_field() -> FormField {
    field("password", PASSWORD, "Password").with_constraint("min_length", 5)
}

fn set_password_fields() -> Vec<FormField> {
    vec![
        field("username", USER, "User"),
        password_field().with_hint("A new password ends the user's sessions and API tokens."),
    ]
}

fn role_field() -> FormField {
    field("role", "string", "Role").with_constraint("valid_values", ["viewer", "operations", "user", "manager"])
}

fn new_user_fields() -> Vec<FormField> {
    vec![
        field("username", "string", "Username"),
        password_field(),
        field("tenant_name", TENANT, "Tenant")
            .optional()
            .with_hint("A user without a role in a tenant sees nothing."),
        role_field().with_default("user"),
        field(
            "is_admin",
            "boolean",
            "System administrator, with full access to all tenants",
        )
        .with_default(false),
    ]
}

fn new_user_requests(values: &Value) -> Vec<ApiRequest> {
    let values: UserValues<'_> = stored::read(values);
    let user = json!({
        "username": values.username,
        "password": values.password,
        "role": if values.is_admin { "sys_admin" } else { "default" },
    });
    let member = |tenant| {
        json!({
            "username": values.username,
            "tenant_name": tenant,
            "role": values.role.unwrap_or("user"),
        })
    };
    let assignment = values
        .tenant_name
        .map(|tenant| (Method::PUT, "/tenants/users".to_owned(), member(tenant)));
    one(Method::PUT, "/users", &user)
        .into_iter()
        .chain(assignment)
        .collect()
}

fn link_fields() -> Vec<FormField> {
    vec![
        field("username", USER, "User"),
        field("subject", "string", "Subject")
            .with_hint("A refused login shows it. The user loses their password and tokens, and keeps what they own."),
    ]
}

fn mapping_fields() -> Vec<FormField> {
    vec![
        field("group_name", GROUP, "Group"),
        field("oidc_group", "string", "Provider group")
            .optional()
            .with_hint("Its members join this group at each single sign-on. Leave it empty to remove the mapping."),
    ]
}

fn token_fields() -> Vec<FormField> {
    vec![
        field("description", "string", "Description"),
        field("expiration_date", "string", "Expiry")
            .optional()
            .with_hint("For example, +30d or 2030-01-31 22:00 (UTC)."),
        field("tenant_name", TENANT, "Tenant")
            .optional()
            .with_hint("Limits the token to this tenant. Without a tenant, the token has all your rights."),
        role_field()
            .optional()
            .with_hint("Limits the token to this role in that tenant. A viewer can only read."),
    ]
}

fn member_fields() -> Vec<FormField> {
    vec![field("username", USER, "User"), field("tenant_name", TENANT, "Tenant")]
}

fn group_member_fields() -> Vec<FormField> {
    vec![field("group_name", GROUP, "Group"), field("username", USER, "User")]
}

fn group_tenant_fields() -> Vec<FormField> {
    vec![
        field("group_name", GROUP, "Group"),
        field("tenant_name", TENANT, "Tenant"),
    ]
}

fn with_role(mut fields: Vec<FormField>) -> Vec<FormField> {
    fields.push(role_field());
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
