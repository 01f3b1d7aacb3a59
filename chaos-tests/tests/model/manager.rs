//! The manager under test, with a tenant for each concurrent run.

use std::cell::{Cell, RefCell};
use std::path::Path;

use conclave_chaos_tests::{Api, TestCluster, database_only};
use serde_json::{Map, Value, json};

use crate::client::Client;
use crate::scenario::{Region, USERS, name_of};
use crate::stand_in::Server;

const PASSWORD: &str = "a long enough password";
/// This many tenants use the default system account. Only a run that does not clean up uses up a tenant.
const TENANTS: u32 = 2000;

fn tenant_name(number: u32) -> String {
    format!("model{number}")
}

fn user_name(number: u8) -> String {
    format!("user{number}")
}

pub struct Manager {
    pub stand_ins: Server,
    cluster: TestCluster,
    empty_tenants: RefCell<Vec<String>>,
    created_tenants: Cell<u32>,
}

impl Manager {
    /// Starts the manager in this process, or as another program.
    pub async fn start(program: Option<&Path>) -> Self {
        let account = conclave_config::Accounts::default().operations;
        let accounts = Map::from_iter((1..=TENANTS).map(|number| (tenant_name(number), json!(account))));
        let mut config = database_only();
        config.insert("accounts".into(), json!({"tenants": accounts}));
        // Held operations occupy slots. The retries are those of components and shared resources.
        let workflows = json!({"concurrent_operations": 256, "task_retries": 10, "task_retry_interval": 0.5});
        config.insert("workflows".into(), workflows);
        let cluster = match program {
            Some(program) => TestCluster::one_with_program(program, config).await,
            None => TestCluster::in_process_with(1, config).await,
        };
        for number in 0..USERS {
            let user = json!({"username": user_name(number), "password": PASSWORD, "role": "default"});
            cluster.api(1).send("PUT /users", user).await;
        }
        Self {
            stand_ins: Server::start(),
            cluster,
            empty_tenants: RefCell::default(),
            created_tenants: Cell::new(0),
        }
    }

    pub async fn take_empty_tenant(&self) -> String {
        let reused = self.empty_tenants.borrow_mut().pop();
        if let Some(tenant) = reused {
            return tenant;
        }
        let number = self.created_tenants.get() + 1;
        assert!(number <= TENANTS, "failed runs have used up all {TENANTS} tenants");
        self.created_tenants.set(number);
        let tenant = tenant_name(number);
        let admin: Api = self.cluster.api(1);
        admin.send(&format!("POST /tenants/{tenant}"), Value::Null).await;
        for user in 0..USERS {
            let membership = json!({"username": user_name(user), "tenant_name": tenant, "role": "manager"});
            admin.send("PUT /tenants/users", membership).await;
        }
        let member = Api(self.users(&tenant).remove(0).0);
        for region in Region::ALL {
            let request = format!("PUT /secrets/{}", name_of(region));
            member.send(&request, json!({"value": region.secret()})).await;
        }
        tenant
    }

    pub fn return_empty_tenant(&self, tenant: String) {
        self.empty_tenants.borrow_mut().push(tenant);
    }

    pub fn users(&self, tenant: &str) -> Vec<Client> {
        let client = self.cluster.client(1).in_tenant(tenant);
        let as_user = |number| Client(client.clone().as_user(&user_name(number), PASSWORD));
        (0..USERS).map(as_user).collect()
    }
}
