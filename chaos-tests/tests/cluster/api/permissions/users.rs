//! The test users: at least one for each role, and one that is not logged in.

use conclave_chaos_tests::{TestCluster, call};
use conclave_localcluster::{Admin, RestClient};
use serde_json::{Value, json};

use super::permissions_doc::UserRelation;

/// The tenant that holds all test resources.
pub const HOME_TENANT: &str = "north";
/// A second tenant.
pub const OTHER_TENANT: &str = "south";

/// A test user and its client.
pub struct TestUser {
    pub name: &'static str,
    /// The user's tenant and role. The `sys_admin` role applies in every tenant.
    role: Option<(&'static str, &'static str)>,
    client: RestClient,
}

/// User names and roles. Anna owns the test resources.
const USERS: [(&str, Option<(&str, &str)>); 9] = [
    ("root", Some((HOME_TENANT, "sys_admin"))),
    ("mia", Some((HOME_TENANT, "manager"))),
    ("anna", Some((HOME_TENANT, "user"))),
    ("ben", Some((HOME_TENANT, "user"))),
    ("otto", Some((HOME_TENANT, "operations"))),
    ("vera", Some((HOME_TENANT, "viewer"))),
    ("sue", Some((OTHER_TENANT, "user"))),
    ("guest", None),
    // An empty user name stands for a client that is not logged in.
    ("", None),
];

impl TestUser {
    /// Creates the tenants and all users.
    pub async fn create_all(test: &TestCluster) -> Vec<Self> {
        let admin = test.client(1);
        for tenant in [HOME_TENANT, OTHER_TENANT] {
            call(&admin, "POST", &format!("/api/v3.1/tenants/{tenant}"), Value::Null)
                .await
                .unwrap();
        }
        let node = test.cluster.node(1);
        let mut users = Vec::new();
        for (name, role) in USERS {
            let login = Admin {
                username: name.into(),
                password: format!("{name}-password").into(),
            };
            let is_admin = role.is_some_and(|(_, role)| role == "sys_admin");
            if !name.is_empty() {
                let system = if is_admin { "sys_admin" } else { "default" };
                let user = json!({"username": name, "password": login.password, "role": system});
                call(&admin, "PUT", "/api/v3.1/users", user).await.unwrap();
            }
            if let Some((tenant, role)) = role.filter(|_| !is_admin) {
                let member = json!({"tenant_name": tenant, "username": name, "role": role});
                call(&admin, "PUT", "/api/v3.1/tenants/users", member).await.unwrap();
            }
            let client = RestClient::new(&node.rest, &node.status, &test.cluster.ca_file(), &login).unwrap();
            let client = if name.is_empty() { client.anonymous() } else { client };
            users.push(Self { name, role, client });
        }
        users
    }

    pub fn is_logged_in(&self) -> bool {
        !self.name.is_empty()
    }

    /// Returns the user's effective role in a tenant.
    pub fn role(&self, tenant: &str) -> Option<&'static str> {
        let applies = |(role_tenant, role): &(&str, &str)| *role_tenant == tenant || *role == "sys_admin";
        self.role.filter(applies).map(|(_, role)| role)
    }

    /// Returns the user's relation to one of Anna's resources, for a request in `tenant`.
    pub fn relation(&self, tenant: &str) -> UserRelation {
        match self.role(tenant) {
            _ if tenant != HOME_TENANT => UserRelation::OtherTenant,
            _ if self.name == "anna" => UserRelation::Owner,
            Some("manager" | "sys_admin") => UserRelation::Manager,
            Some(_) => UserRelation::Member,
            None => UserRelation::OtherTenant,
        }
    }

    pub fn client(&self, tenant: &str) -> RestClient {
        self.client.clone().in_tenant(tenant)
    }
}
