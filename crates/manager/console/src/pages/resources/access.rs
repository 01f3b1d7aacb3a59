//! Access control pages: users, groups, tenants and tokens.

use conclave_auth::Permission;
use conclave_model::stored;
use conclave_model::{CountOr, Tenant, Token, User, UserGroup};
use http::Method;
use jiff::tz::TimeZone;
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Value, json};

use super::form_field::{FormField, field};
use super::side_form::{Entries, Requests, edit, form};
use super::{ResourcePage, ResourceType, Sequel, action, delete, entry, render_optional, render_optional_time};
use crate::api::{ApiRequest, resource_path};
use crate::formatting::{entered_time_in_utc, zone_name};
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
        ("System role", |user, _| html! { (user.role) }),
        ("Groups", |user, _| html! { (join(data(&user.groups))) }),
        ("Last login", |user, _| render_optional_time(user.last_login_at)),
    ],
    forms: &[
        form("New user", Permission::UserCreate, new_user_fields, new_user_requests),
        form(
            "Assign role",
            Permission::TenantAddUser,
            |zone| with_role(member_fields(zone)),
            |Entries { all: values, .. }| one(Method::PUT, "/tenants/users", values),
        ),
        form(
            "Change role",
            Permission::TenantUpdateUser,
            |zone| with_role(member_fields(zone)),
            |Entries { all: values, .. }| one(Method::PATCH, "/tenants/users", values),
        ),
        form(
            "Revoke role",
            Permission::TenantRemoveUser,
            member_fields,
            |Entries { all: values, .. }| one(Method::DELETE, "/tenants/users", values),
        ),
        form(
            "Link to provider",
            Permission::OidcSet,
            link_fields,
            |Entries { all: values, .. }| {
                let values: UserValues<'_> = stored::read(values);
                let path = resource_path("oidc/links", values.username);
                one(Method::PUT, &path, &json!({"subject": values.subject}))
            },
        ),
    ],
    edits: &[
        edit(
            "Set password",
            set_password_fields,
            |user, entries| Ok(vec![change_user(user, entries.changed.clone())]),
            |user| change_user(user, json!({"password": "a sample"})),
        ),
        edit(
            "Edit",
            |user, _| vec![system_role_field(&user.role)],
            |user, entries| Ok(vec![change_user(user, entries.changed.clone())]),
            |user| change_user(user, json!({"role": user.role})),
        ),
    ],
    actions: &[
        action("Unlock", "Unlocked", "", |user: &User| {
            (Method::POST, resource_path("users/unlock", &user.username), json!({}))
        })
        .relevant_if(|user| user.is_locked),
        action(
            "Deactivate",
            "Deactivated",
            "The user's sessions and API tokens will end. Activating the user does not restore them.",
            |user: &User| activation(user, "deactivate"),
        )
        .relevant_if(|user| user.active),
        action("Activate", "Activated", "", |user| activation(user, "activate")).relevant_if(|user| !user.active),
        action(
            "Delete",
            "Deleted",
            "The user must not own any resources or belong to any tenant or group.",
            |user: &User| delete("users", &user.username),
        ),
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
        ("System role", |group, _| html! { (group.role) }),
        ("Provider group", |group, _| {
            html! { @for name in group.oidc_group.iter().chain(&group.ldap_dn) { p { (name) } } }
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
            |_| vec![field("group_name", "string", "Name")],
            |Entries { all: values, .. }| one(Method::POST, "/user-groups", values),
        ),
        form(
            "Add member",
            Permission::UserGroupAddUser,
            group_member_fields,
            |Entries { all: values, .. }| one(Method::PUT, "/user-groups/users", values),
        ),
        form(
            "Remove member",
            Permission::UserGroupRemoveUser,
            group_member_fields,
            |Entries { all: values, .. }| one(Method::DELETE, "/user-groups/users", values),
        ),
        form(
            "Assign role",
            Permission::TenantAddGroup,
            |zone| with_role(group_tenant_fields(zone)),
            |Entries { all: values, .. }| one(Method::PUT, "/tenants/user-groups", values),
        ),
        form(
            "Change role",
            Permission::TenantUpdateGroup,
            |zone| with_role(group_tenant_fields(zone)),
            |Entries { all: values, .. }| one(Method::PATCH, "/tenants/user-groups", values),
        ),
        form(
            "Revoke role",
            Permission::TenantRemoveGroup,
            group_tenant_fields,
            |Entries { all: values, .. }| one(Method::DELETE, "/tenants/user-groups", values),
        ),
    ],
    edits: &[edit(
        "Edit",
        group_fields,
        |group, entries| Ok(vec![change_group(group, entries.cleared_as_empty())]),
        |group| change_group(group, json!({"role": group.role})),
    )],
    actions: &[action(
        "Delete",
        "Deleted",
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
        |_| vec![field("name", "string", "Name")],
        |Entries { all: values, .. }| {
            let values: TenantValues<'_> = stored::read(values);
            one(Method::POST, &resource_path("tenants", values.name), &json!({}))
        },
    )],
    edits: &[],
    actions: &[action(
        "Delete",
        "Deleted",
        "The tenant must be empty.",
        |tenant: &Tenant| delete("tenants", &tenant.name),
    )],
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
    forms: &[
        form("New token", Permission::CreateToken, token_fields, token_requests).followed_by(Sequel::Value {
            field: "value",
            caption: "Your new token",
        }),
    ],
    edits: &[],
    actions: &[action(
        "Delete",
        "Deleted",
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
struct TenantValues<'a> {
    name: &'a str,
}

fn one(method: Method, path: &str, body: &Value) -> Requests {
    Ok(vec![(method, path.to_owned(), body.clone())])
}

fn change_user(user: &User, body: Value) -> ApiRequest {
    (Method::POST, resource_path("users", &user.username), body)
}

fn change_group(group: &UserGroup, body: Value) -> ApiRequest {
    (Method::POST, resource_path("user-groups", &group.name), body)
}

fn system_role_field(current: &str) -> FormField {
    field("role", "string", "System role")
        .with_constraint("valid_values", ["default", "sys_admin"])
        .with_default(current)
        .with_hint("The role sys_admin has full access to all tenants.")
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

fn set_password_fields(_: &User, _: &TimeZone) -> Vec<FormField> {
    vec![password_field().with_hint("A new password ends the user's sessions and API tokens.")]
}

fn role_field() -> FormField {
    field("role", "string", "Role").with_constraint("valid_values", ["viewer", "operations", "user", "manager"])
}

fn new_user_fields(_: &TimeZone) -> Vec<FormField> {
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

fn new_user_requests(entries: &Entries<'_>) -> Requests {
    let values: UserValues<'_> = stored::read(&entries.all);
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
    Ok([(Method::PUT, "/users".to_owned(), user)]
        .into_iter()
        .chain(assignment)
        .collect())
}

fn link_fields(_: &TimeZone) -> Vec<FormField> {
    vec![
        field("username", USER, "User"),
        field("subject", "string", "Subject")
            .with_hint("A refused login shows it. The user loses their password and tokens, and keeps what they own."),
    ]
}

fn group_fields(group: &UserGroup, _: &TimeZone) -> Vec<FormField> {
    vec![
        system_role_field(&group.role),
        field("oidc_group", "string", "Provider group")
            .optional()
            .with_default(group.oidc_group.clone())
            .with_hint("Its members join this group at each single sign-on. Leave it empty to remove the mapping."),
    ]
}

fn token_requests(entries: &Entries<'_>) -> Requests {
    let mut body = entries.all.clone();
    if let Some(expiry) = entries.all["expiration_date"].as_str() {
        body["expiration_date"] = entered_time_in_utc(expiry, entries.zone)?.into();
    }
    one(Method::POST, "/tokens", &body)
}

fn token_fields(zone: &TimeZone) -> Vec<FormField> {
    vec![
        field("description", "string", "Description"),
        field("expiration_date", "string", "Expiry")
            .optional()
            .with_hint(&format!("For example, +30d or 2030-01-31 22:00 ({}).", zone_name(zone))),
        field("tenant_name", TENANT, "Tenant")
            .optional()
            .with_hint("Limits the token to this tenant. Without a tenant, the token has all your rights."),
        role_field()
            .optional()
            .with_hint("Limits the token to this role in that tenant. A viewer can only read."),
    ]
}

fn member_fields(_: &TimeZone) -> Vec<FormField> {
    vec![field("username", USER, "User"), field("tenant_name", TENANT, "Tenant")]
}

fn group_member_fields(_: &TimeZone) -> Vec<FormField> {
    vec![field("group_name", GROUP, "Group"), field("username", USER, "User")]
}

fn group_tenant_fields(_: &TimeZone) -> Vec<FormField> {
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
