//! Every way of resetting or deactivating a user ends every credential of that user, on every node. The tests of LDAP
//! and of `conclave admin reset-password` cover the remaining ways.

use std::process::{Command, Stdio};
use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster, wait_for};
use serde_json::{Value, json};

use super::every_route::{PASSWORD, member, running_execution};

const TIMEOUT: Duration = Duration::from_secs(60);
const NEW_PASSWORD: &str = "another-password";
const CONSOLE: &str = "/console/tenants/default_tenant";

fn curl(test: &TestCluster, node: u8, path: &str) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["-siN", "--noproxy", "*", "--cacert"]);
    curl.arg(test.cluster.ca_file());
    curl.arg(format!("{}{path}", test.cluster.node(node).rest));
    curl
}

/// Requests a page of the console, or submits its form. Returns the status and the response with its headers.
pub(super) fn browse(test: &TestCluster, node: u8, path: &str, session: &str, form: &[(&str, &str)]) -> (u16, String) {
    let mut curl = curl(test, node, path);
    curl.args(["--cookie", &format!("conclave_session={session}")]);
    for (name, value) in form {
        curl.args(["--data-urlencode", &format!("{name}={value}")]);
    }
    let response = String::from_utf8(curl.output().unwrap().stdout).unwrap();
    let status = response.split(' ').nth(1).unwrap().parse().unwrap();
    (status, response)
}

/// Returns the token of a new console session.
pub(super) fn log_in(test: &TestCluster, username: &str, password: &str) -> String {
    let form = [("username", username), ("password", password)];
    let (_, response) = browse(test, 1, "/console/login", "", &form);
    let (_, cookie) = response.split_once("conclave_session=").expect(&response);
    cookie.split(';').next().unwrap().to_owned()
}

async fn create_token(user: &Api, request: Value) -> String {
    let token = user.send("POST /tokens", request).await;
    token["value"].as_str().unwrap().to_owned()
}

/// Returns a session and each kind of API token of a user.
async fn create_credentials(test: &TestCluster, username: &str) -> [String; 4] {
    let user = Api(test.client(1).as_user(username, PASSWORD));
    let full = create_token(&user, json!({})).await;
    let derived = create_token(&Api(test.client(1).with_token(&full)), json!({})).await;
    let limited = create_token(&user, json!({"tenant_name": "default_tenant", "role": "viewer"})).await;
    [full, derived, limited, log_in(test, username, PASSWORD)]
}

/// Checks the REST API, the file server and the console of the node that has not made the change.
async fn assert_validity(test: &TestCluster, tokens: &[String], is_valid: bool, context: &str) {
    for (kind, token) in tokens.iter().enumerate() {
        let client = test.client(2).with_token(token);
        let statuses = [
            client.get("/api/v3.1/sites").await.unwrap().status,
            client.get("/resources/plugins/absent").await.unwrap().status,
            browse(test, 2, &format!("{CONSOLE}/sites"), token, &[]).0,
        ];
        let expected = if is_valid { [200, 404, 200] } else { [401, 401, 303] };
        assert_eq!(statuses, expected, "{context}: credential {kind}");
    }
}

async fn open_stream(test: &TestCluster, token: &str) -> tokio::process::Child {
    let file = test.dir().join("stream");
    let mut curl = tokio::process::Command::from(curl(test, 2, "/api/v3.1/changes/stream"));
    curl.args(["-H", "Tenant: default_tenant"]);
    curl.args(["-H", &format!("Authentication-Token: {token}")]);
    curl.stdout(Stdio::from(std::fs::File::create(&file).unwrap()));
    let stream = curl.kill_on_drop(true).spawn().unwrap();
    wait_for("the stream's first cursor", TIMEOUT, || async {
        std::fs::read_to_string(&file).unwrap().contains("\nid: ").then_some(())
    })
    .await;
    stream
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Revocation {
    Reset,
    OwnChange,
    OwnChangeInConsole,
    Deactivation,
    LinkToProvider,
}

async fn revoke(test: &TestCluster, username: &str, session: &str, way: Revocation) {
    let admin = test.api(1);
    let change_password = format!("POST /users/{username}");
    let password = json!({"password": NEW_PASSWORD});
    match way {
        Revocation::Reset => drop(admin.send(&change_password, password).await),
        Revocation::OwnChange => {
            let user = Api(test.client(1).as_user(username, PASSWORD));
            user.send(&change_password, password).await;
        }
        Revocation::OwnChangeInConsole => {
            let form = [
                ("current", PASSWORD),
                ("password", NEW_PASSWORD),
                ("repeated", NEW_PASSWORD),
            ];
            let (_, page) = browse(test, 1, &format!("{CONSOLE}/password"), session, &form);
            assert!(page.contains("The password was changed"), "{page}");
        }
        Revocation::Deactivation => {
            for action in ["deactivate", "activate"] {
                let request = format!("POST /users/active/{username}");
                admin.send(&request, json!({"action": action})).await;
            }
        }
        Revocation::LinkToProvider => {
            // The route needs a provider, which the tests of single sign-on have.
            let store = test.store();
            let id = store.user_id(&username.into()).await.unwrap();
            let identity = conclave_store::ExternalIdentity {
                issuer: "https://provider.invalid".into(),
                subject: "subject".into(),
            };
            let cluster = conclave_testkit_store::proofs::cluster();
            let linked = store.external_identity_set(&cluster, id, Some(&identity));
            linked.await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_revocation_ends_every_credential_on_every_node() {
    let test = &TestCluster::in_process(2).await;
    let admin = test.api(1);
    member(test, "default_tenant", "viewer").await;
    let bystander = create_credentials(test, "default_tenant-viewer").await;
    let mut streams = Vec::new();
    for way in [
        Revocation::Reset,
        Revocation::OwnChange,
        Revocation::OwnChangeInConsole,
        Revocation::Deactivation,
        Revocation::LinkToProvider,
    ] {
        let username = format!("{way:?}");
        let user = json!({"username": username, "password": PASSWORD});
        admin.send("PUT /users", user).await;
        let membership = json!({"username": username, "tenant_name": "default_tenant", "role": "user"});
        admin.send("PUT /tenants/users", membership).await;
        let credentials = create_credentials(test, &username).await;
        assert_validity(test, &credentials, true, &username).await;
        let cached_login = Api(test.client(2).as_user(&username, PASSWORD));
        cached_login.get("/sites").await;
        streams.push(open_stream(test, &credentials[0]).await);

        revoke(test, &username, &credentials[3], way).await;

        assert_validity(test, &credentials, false, &username).await;
        let old_password = cached_login.try_send("GET /sites", Value::Null).await;
        assert_eq!(old_password.is_ok(), way == Revocation::Deactivation, "{way:?}");
        let password = match way {
            Revocation::LinkToProvider => continue,
            Revocation::Deactivation => PASSWORD,
            _ => NEW_PASSWORD,
        };
        assert_validity(test, &[log_in(test, &username, password)], true, &username).await;
    }
    for mut stream in streams {
        let ended = tokio::time::timeout(TIMEOUT, stream.wait()).await;
        ended.expect("the stream of a revoked token is still open").unwrap();
    }
    assert_validity(test, &bystander, true, "another user").await;

    // The status port and the Consul API have their own credentials, and accept no user's.
    let consul = test.consul(1).with_token(&create_token(&admin, json!({})).await);
    let write = consul.send(http::Method::PUT, "/v1/kv/key", "value").await;
    assert_eq!(write.unwrap().0, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_can_neither_change_its_password_nor_deactivate_its_user() {
    let test = &TestCluster::in_process(1).await;
    let root = json!({"username": "root", "password": PASSWORD, "role": "sys_admin"});
    test.api(1).send("PUT /users", root).await;
    let session = log_in(test, "root", PASSWORD);
    for current in ["", "wrong"] {
        let form = [
            ("current", current),
            ("password", NEW_PASSWORD),
            ("repeated", NEW_PASSWORD),
        ];
        let (status, page) = browse(test, 1, &format!("{CONSOLE}/password"), &session, &form);
        assert!(status == 403 && page.contains("current password is wrong"), "{page}");
    }
    let by_session = Api(test.client(1).with_token(&session));
    for request in ["POST /users/root", "POST /users/ROOT"] {
        let password = json!({"password": NEW_PASSWORD});
        by_session
            .assert_rejected(request, password, &["403", "requires the current one"])
            .await;
    }
    let deactivate = json!({"action": "deactivate"});
    by_session
        .assert_rejected("POST /users/active/root", deactivate, &["deactivate yourself"])
        .await;
    let users = format!("{CONSOLE}/users");
    let (_, page) = browse(test, 1, &users, &session, &[]);
    assert!(page.contains("deactivate yourself"), "{page}");
    assert!(!page.contains("Deactivate root?"), "{page}");

    member(test, "default_tenant", "viewer").await;
    let (_, page) = browse(test, 1, &users, &session, &[]);
    assert!(page.contains("Deactivate default_tenant-viewer?"), "{page}");
    let reset = json!({"password": NEW_PASSWORD});
    by_session.send("POST /users/default_tenant-viewer", reset).await;
    log_in(test, "root", PASSWORD);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_execution_survives_a_new_password_of_the_first_administrator() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let (execution, script) = running_execution(&admin).await;
    admin.send("POST /users/admin", json!({"password": NEW_PASSWORD})).await;
    Api(script).send("PUT /sites/later", json!({})).await;

    let admin = Api(admin.0.as_user("admin", NEW_PASSWORD));
    let path = format!("/executions/{}", execution.as_str().unwrap());
    assert_eq!(admin.get(&path).await["status"], "started");
    admin.send(&format!("POST {path}"), json!({"action": "kill"})).await;
    admin.finish(&execution).await;
}
