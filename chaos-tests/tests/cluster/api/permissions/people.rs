//! Who asks: somebody of each role, and somebody who has not logged in.

use conclave_chaos_tests::{TestCluster, call};
use conclave_localcluster::{Admin, RestClient};
use serde_json::{Value, json};

use super::page::Beholder;

/// Where everything is that is looked at.
pub const HOME: &str = "north";
/// Another one.
pub const ABROAD: &str = "south";

/// Somebody.
pub struct Person {
    pub name: &'static str,
    /// Where, and which; `sys_admin` is one everywhere.
    role: Option<(&'static str, &'static str)>,
    client: RestClient,
}

/// Names and roles. Anna owns what there is.
const PEOPLE: [(&str, Option<(&str, &str)>); 9] = [
    ("root", Some((HOME, "sys_admin"))),
    ("mia", Some((HOME, "manager"))),
    ("anna", Some((HOME, "user"))),
    ("ben", Some((HOME, "user"))),
    ("otto", Some((HOME, "operations"))),
    ("vera", Some((HOME, "viewer"))),
    ("sue", Some((ABROAD, "user"))),
    ("guest", None),
    // Credentials without a name are none.
    ("", None),
];

impl Person {
    /// All of them, in tenants of their own.
    pub async fn all(test: &TestCluster) -> Vec<Self> {
        let admin = test.client(1);
        for tenant in [HOME, ABROAD] {
            call(&admin, "POST", &format!("/api/v3.1/tenants/{tenant}"), Value::Null)
                .await
                .unwrap();
        }
        let node = test.cluster.node(1);
        let mut people = Vec::new();
        for (name, role) in PEOPLE {
            let login = Admin {
                username: name.into(),
                password: format!("{name}-password"),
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
            people.push(Self {
                name,
                role,
                client: RestClient::new(&node.rest, &node.status, &test.cluster.ca_file(), &login).unwrap(),
            });
        }
        people
    }

    pub fn is_logged_in(&self) -> bool {
        !self.name.is_empty()
    }

    /// The role that counts in a tenant.
    pub fn role(&self, tenant: &str) -> Option<&'static str> {
        let counts = |(place, role): &(&str, &str)| *place == tenant || *role == "sys_admin";
        self.role.filter(counts).map(|(_, role)| role)
    }

    /// What it is to a thing of Anna's when it asks from a tenant.
    pub fn beholder(&self, tenant: &str) -> Beholder {
        match self.role(tenant) {
            _ if tenant != HOME => Beholder::Foreigner,
            _ if self.name == "anna" => Beholder::Owner,
            Some("manager" | "sys_admin") => Beholder::Manager,
            Some(_) => Beholder::Member,
            None => Beholder::Foreigner,
        }
    }

    pub fn client(&self, tenant: &str) -> RestClient {
        self.client.clone().in_tenant(tenant)
    }
}
