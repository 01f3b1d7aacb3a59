//! Sends a request to every route of the OpenAPI document, which is generated from the route table. The objects have
//! the names of the document's examples, so a new route is covered without a change here.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster, wait_for};
use conclave_localcluster::RestClient;
use conclave_rest::Access;
use conclave_store::NewToken;
use serde_json::{Map, Value, json};

pub(super) const PASSWORD: &str = "long-enough-1";
const TIMEOUT: Duration = Duration::from_secs(60);
const MARKER: &str = "marker-5f2c";
pub(super) const DEPLOYMENT: &str = "shop-berlin";
const SCRIPT_INPUTS: &str = "inputs: {PASSWORD: {get_input: password}, UPPER: {string_upper: {get_input: password}}}";
const SCRIPT: &str =
    "#!/bin/sh\necho $PASSWORD $UPPER\nctx instance runtime-properties state \"password=$PASSWORD $UPPER\"";
/// The lists that show what the objects of a tenant are.
const LISTS: [&str; 12] = [
    "/blueprints",
    "/deployments",
    "/node-instances",
    "/executions",
    "/secrets",
    "/sites",
    "/filters/deployments",
    "/deployment-groups",
    "/secrets-providers",
    "/execution-schedules",
    "/execution-groups",
    "/webhooks",
];

pub(crate) async fn member(test: &TestCluster, tenant: &str, role: &str) -> Api {
    let name = format!("{tenant}-{role}");
    let admin = test.api(1);
    admin
        .send("PUT /users", json!({"username": name, "password": PASSWORD}))
        .await;
    admin
        .send(
            "PUT /tenants/users",
            json!({"username": name, "tenant_name": tenant, "role": role}),
        )
        .await;
    Api(test.client(1).as_user(&name, PASSWORD).in_tenant(tenant))
}

/// Creates one object of each kind, with a hidden secret in every place that accepts one. Returns the generated IDs by
/// the first component of their routes.
pub(super) async fn create_objects(admin: &Api, visibility: &str) -> BTreeMap<&'static str, Value> {
    let send = async |request: &str, mut body: Value| {
        body["visibility"] = visibility.into();
        admin.send(request, body).await
    };
    send(
        "PUT /secrets/db_password",
        json!({"value": MARKER, "is_hidden_value": true}),
    )
    .await;
    let connection = json!({"url": "https://vault.invalid", "token": MARKER, "path": "apps"});
    send(
        "PUT /secrets-providers",
        json!({"name": "vault", "type": "vault", "connection_parameters": connection}),
    )
    .await;
    // The egress filter rejects this address, so nothing is sent.
    let url = format!("http://127.0.0.1:1/{MARKER}");
    let webhook =
        json!({"url": url, "authorization": MARKER, "secret": MARKER.repeat(2), "events": ["execution.cancelled"]});
    admin.send("PUT /webhooks/team-chat", webhook).await;
    let test = admin.send("POST /webhooks/team-chat/test", json!({})).await;
    assert!(!test.to_string().contains(MARKER), "{test}");
    let blueprint = format!("web-shop?visibility={visibility}");
    let nodes = super::node_with_create_script("web_server", SCRIPT_INPUTS);
    let source = format!("inputs: {{password: {{}}}}\n{nodes}");
    admin.upload(&blueprint, &source, &[("create.sh", SCRIPT)]).await;
    let inputs = json!({"password": {"get_secret": "db_password"}});
    send(
        "PUT /deployments/shop-berlin",
        json!({"blueprint_id": "web-shop", "inputs": inputs, "runtime_only_evaluation": true}),
    )
    .await;
    send("PUT /sites/berlin", json!({})).await;
    let rule = json!({"key": "env", "values": ["prod"], "operator": "any_of", "type": "label"});
    send("PUT /filters/deployments/production", json!({"filter_rules": [rule]})).await;
    send("PUT /deployment-groups/europe", json!({"deployment_ids": [DEPLOYMENT]})).await;
    let schedule = json!({"workflow_id": "install", "since": "2099-01-01T00:00:00.000Z", "count": 1});
    admin
        .send(
            "PUT /execution-schedules/nightly-heal?deployment_id=shop-berlin",
            schedule,
        )
        .await;
    let execution = admin.run(DEPLOYMENT, "install", json!({})).await;
    let modification = admin
        .send("POST /deployment-modifications", json!({"deployment_id": DEPLOYMENT}))
        .await;
    let finish = format!(
        "POST /deployment-modifications/{}/finish",
        modification["id"].as_str().unwrap()
    );
    admin.send(&finish, Value::Null).await;
    let instance = admin.instances(DEPLOYMENT, "web_server").await.remove(0);
    assert!(instance["runtime_properties"].to_string().contains(MARKER));
    BTreeMap::from([
        ("executions", execution["id"].clone()),
        ("node-instances", instance["id"].clone()),
        ("deployment-modifications", modification["id"].clone()),
    ])
}

/// Sends the marker in each kind of credential that belongs to no tenant. Some of the requests are meant to fail.
async fn plant_credentials(admin: &Api) {
    admin
        .send("PUT /users", json!({"username": "alice", "password": MARKER}))
        .await;
    admin
        .send("POST /users/alice", json!({"password": format!("{MARKER}-2")}))
        .await;
    for client in [
        admin.0.clone().as_user("alice", MARKER),
        admin.0.clone().with_token(&format!("ctok-a-{MARKER}")),
    ] {
        assert_eq!(client.get("/api/v3.1/blueprints").await.unwrap().status, 401);
    }
    let ldap = json!({
        "ldap_server": "ldap://127.0.0.1:1", "ldap_base_dn": "dc=a", "ldap_username": "a", "ldap_password": MARKER,
    });
    let import = json!({"secrets_list": [{"key": "a b", "value": MARKER}], "passphrase": MARKER});
    let oidc = json!({
        "issuer": "https://127.0.0.1:1", "client_id": "a", "client_secret": MARKER, "public_url": "https://127.0.0.1",
    });
    for (request, body) in [
        ("POST /ldap", ldap),
        ("PUT /oidc", oidc),
        ("POST /secrets/share/import", import),
    ] {
        let response = format!("{:?}", admin.try_send(request, body).await);
        assert!(!response.contains(MARKER), "{request}: {response}");
    }
}

#[derive(Clone)]
pub(super) struct Request {
    pub(super) method: String,
    /// The path with its parameters in braces.
    pub(super) route: String,
    pub(super) url: String,
    pub(super) body: Value,
}

fn example(name: &str, schema: &Value) -> Value {
    match name {
        "workflow_id" => "install".into(),
        "action" => "cancel".into(),
        "visibility" => "tenant".into(),
        "version" => 1.into(),
        "deployment_ids" => json!([DEPLOYMENT]),
        "labels" => json!([{"changed": "yes"}]),
        "payload" => json!({"x": {"string_upper": {"get_attribute": ["web_server", "state"]}}}),
        _ => schema["examples"][0].clone(),
    }
}

/// Returns a request for each route: with its required fields, and with all that have an example.
pub(super) async fn requests(admin: &Api, ids: &BTreeMap<&str, Value>) -> Vec<Request> {
    let document = admin.0.get("/api/openapi.json").await.unwrap();
    let document = document.body;
    let mut requests = Vec::new();
    // A stream does not end, so `Streams` reads those routes.
    let paths = document["paths"].as_object().unwrap().iter();
    for (route, operations) in paths.filter(|(route, _)| !route.ends_with("/stream")) {
        for (method, operation) in operations.as_object().unwrap() {
            let mut url = format!("/api/v3.1{route}?");
            for parameter in operation["parameters"].as_array().into_iter().flatten() {
                let name = parameter["name"].as_str().unwrap_or_default();
                let id = ids.get(route.split('/').nth(1).unwrap());
                let value = id.or(parameter.get("example")).and_then(Value::as_str);
                url = url.replace(
                    &format!("{{{name}}}"),
                    value.unwrap_or("00000000-0000-4000-8000-000000000000"),
                );
                if name == "deployment_id" && parameter["in"] == "query" {
                    url.push_str("deployment_id=shop-berlin");
                }
            }
            let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
            let fields = schema["properties"].as_object().into_iter().flatten();
            let mut all: Map<_, _> = fields
                .map(|(name, field)| (name.clone(), example(name, field)))
                .collect();
            all.retain(|name, value| !value.is_null() && name != "creator");
            let mut required = all.clone();
            required.retain(|name, _| {
                schema["required"]
                    .as_array()
                    .is_some_and(|names| names.contains(&json!(name)))
            });
            let mut bodies = if schema.is_null() {
                vec![Value::Null]
            } else {
                vec![required.into(), all.into()]
            };
            bodies.dedup();
            requests.extend(bodies.into_iter().map(|body| Request {
                method: method.to_uppercase(),
                route: route.clone(),
                url: url.trim_end_matches('?').to_owned(),
                body,
            }));
        }
    }
    assert!(requests.len() > 200);
    requests
}

pub(super) async fn send(client: &RestClient, request: &Request) -> (u16, String) {
    let body = if request.body.is_null() {
        String::new()
    } else {
        request.body.to_string()
    };
    let response = client
        .call(&request.method, &request.url, body.into(), TIMEOUT)
        .await
        .unwrap();
    let text = response.body.to_string();
    let context = format!(
        "{} {} {}: {} {text}",
        request.method, request.url, request.body, response.status
    );
    assert!(
        response.status != 500 && !text.to_lowercase().contains(MARKER),
        "{context}"
    );
    (response.status, context)
}

async fn api_token(api: &Api) -> RestClient {
    let token = api.send("POST /tokens", json!({})).await;
    api.0.clone().with_token(token["value"].as_str().unwrap())
}

/// Starts an execution that does not end. Returns its ID, and a client with the token that its script has.
pub(super) async fn running_execution(api: &Api) -> (Value, RestClient) {
    let create = json!({"implementation": "wait.sh", "executor": "central_deployment_agent"});
    let node =
        json!({"type": "cloudify.nodes.Root", "interfaces": {"cloudify.interfaces.lifecycle": {"create": create}}});
    let script = "#!/bin/sh\nctx instance runtime-properties token \"reversed $(ctx execution_token | rev)\"\n\
                  ctx instance update\nsleep 600";
    api.deploy(
        "waiting",
        &format!("node_templates: {{node: {node}}}"),
        &[("wait.sh", script)],
    )
    .await;
    let execution = api.start("waiting", "install", json!({})).await;
    let token = wait_for("the script's token", TIMEOUT, || async {
        let instance = api.instances("waiting", "node").await.remove(0);
        let reversed = instance["runtime_properties"]["token"]
            .as_str()?
            .strip_prefix("reversed ")?;
        Some(reversed.chars().rev().collect::<String>())
    });
    let client = api.0.clone().with_token(&token.await);
    Api(client.clone()).get("/deployments/waiting").await;
    (execution["id"].clone(), client)
}

/// Returns a client with the token that a hook gets for the administrator's execution in the tenant `other`.
async fn hook_token(test: &TestCluster, execution: &Value) -> RestClient {
    let token = conclave_auth::ApiToken::random();
    let new = NewToken {
        id: token.id().into(),
        secret_hash: token.secret_hash(),
        description: None,
        expires_at: None,
    };
    let execution = execution.as_str().unwrap().parse().unwrap();
    test.store()
        .hook_token_create(0, execution, &"other".into(), &new)
        .await
        .unwrap();
    let client = test.client(1).in_tenant("other").with_token(&token.value());
    Api(client.clone()).get("/deployments/waiting").await;
    client
}

/// The output of every stream route for one user.
pub(super) struct Streams {
    files: Vec<PathBuf>,
    _clients: Vec<tokio::process::Child>,
}

impl Streams {
    pub(super) async fn open(test: &TestCluster, user: &str) -> Self {
        let mut files = Vec::new();
        let mut clients = Vec::new();
        for route in conclave_rest::routes()
            .iter()
            .filter(|route| route.path.ends_with("/stream"))
        {
            let file = test.dir().join(format!("{user}-stream-{}", files.len()));
            let mut curl = tokio::process::Command::new("curl");
            curl.args([
                "-siN",
                "--noproxy",
                "*",
                "-H",
                "Tenant: default_tenant",
                "-u",
                &format!("{user}:{PASSWORD}"),
            ]);
            curl.arg("--cacert").arg(test.cluster.ca_file());
            curl.arg(format!("{}/api/v3.1{}", test.cluster.node(1).rest, route.path));
            curl.stdout(std::fs::File::create(&file).unwrap());
            clients.push(curl.kill_on_drop(true).spawn().unwrap());
            let has_status = || async { (file.metadata().unwrap().len() > 0).then_some(()) };
            wait_for(route.path, TIMEOUT, has_status).await;
            files.push(file);
        }
        Self {
            files,
            _clients: clients,
        }
    }

    /// Returns all that has arrived, once it contains `expected`.
    pub(super) async fn text_until(&self, expected: &str) -> String {
        wait_for(expected, TIMEOUT, || async {
            let text: String = self
                .files
                .iter()
                .map(|file| std::fs::read_to_string(file).unwrap())
                .collect();
            text.contains(expected).then_some(text)
        })
        .await
    }
}

/// Returns the files below `dir` that every account on the machine can open.
fn public_files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in dir.read_dir().into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() && metadata.mode() & 0o001 != 0 => {
                found.extend(public_files(&entry.path()))
            }
            Ok(metadata) if metadata.is_file() && metadata.mode() & 0o004 != 0 => found.push(entry.path()),
            _ => {}
        }
    }
    found
}

/// Checks the support bundle, which contains the logs of the manager and the database, and the data directory.
fn assert_no_marker_on_the_node(test: &TestCluster) {
    let bundle = test.dir().join("bundle.zip");
    test.conclave(1, &["support-bundle", bundle.to_str().unwrap()]).unwrap();
    let unpacked = test.dir().join("bundle");
    conclave_archive::unpack(&bundle, &unpacked, &conclave_archive::Limits::default()).unwrap();
    assert!(unpacked.join("node1/manager.log").exists());
    let search = std::process::Command::new("grep")
        .args(["-ri", MARKER])
        .arg(&unpacked)
        .output()
        .unwrap();
    assert_eq!(
        search.status.code(),
        Some(1),
        "{}",
        String::from_utf8_lossy(&search.stdout)
    );

    let data_dir = test.cluster.node(1).data_dir;
    let shared = ["identity/ca.pem", "identity/node.json", "python", "operations/commands"];
    for file in public_files(&data_dir) {
        let is_shared = shared.iter().any(|path| file.starts_with(data_dir.join(path)));
        assert!(
            is_shared || file.parent() == Some(&data_dir),
            "every account can read {}",
            file.display()
        );
    }
}

pub(super) async fn objects_of_admin(admin: &Api) -> Vec<Value> {
    let mut objects = Vec::new();
    for list in LISTS {
        objects.extend(admin.list(list).await);
    }
    objects.retain(|object| object["created_by"] == "admin" || object.to_string().contains(DEPLOYMENT));
    objects
}

#[tokio::test(flavor = "multi_thread")]
async fn no_role_reaches_private_objects_or_another_tenant_through_any_route() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin.send("POST /tenants/other", json!({})).await;
    let requests = requests(&admin, &create_objects(&admin, "private").await).await;
    let before = objects_of_admin(&admin).await;
    let viewer = member(&test, "default_tenant", "viewer").await;
    let operator = member(&test, "default_tenant", "operations").await;
    let user = member(&test, "default_tenant", "user").await;
    let (waiting, users_execution) = running_execution(&user).await;
    let callers = [
        ("viewer", api_token(&viewer).await),
        ("viewer", viewer.0),
        ("operations", operator.0),
        ("user", users_execution),
        ("user", api_token(&user).await),
        ("user", user.0),
    ];
    for (role, client) in callers {
        for request in &requests {
            let (status, context) = send(&client, request).await;
            let mut routes = conclave_rest::routes().iter();
            let route = routes.find(|route| route.path == request.route && route.method.as_str() == request.method);
            if let Some(Access::Permission(permission)) = route.map(|route| route.access) {
                let roles = permission.default_roles();
                let is_permitted = roles.contains(&role) || roles.contains(&"default");
                assert!(is_permitted || status == 403, "{role}: {context}");
            }
            let is_list = request.method == "GET" && !request.route.contains('{');
            let names_object = context.matches(DEPLOYMENT).count() > request.url.matches(DEPLOYMENT).count();
            assert!(!(is_list && status == 200 && names_object), "{role}: {context}");
        }
    }
    // The tokens of code in another tenant belong to the administrator, and must still be confined to that tenant.
    let stranger = member(&test, "other", "manager").await;
    let admin_in_other = Api(test.client(1).in_tenant("other"));
    let (execution, admins_execution) = running_execution(&admin_in_other).await;
    let strangers = [
        admins_execution,
        hook_token(&test, &execution).await,
        api_token(&stranger).await,
        stranger.0,
    ];
    for stranger in strangers {
        for tenant in ["default_tenant", "other"] {
            let client = stranger.clone().in_tenant(tenant);
            for request in &requests {
                let (status, context) = send(&client, request).await;
                let needs_tenant = LISTS.contains(&request.route.as_str());
                assert!(
                    !(needs_tenant && tenant == "default_tenant") || status == 403,
                    "{context}"
                );
            }
        }
    }
    assert_eq!(objects_of_admin(&admin).await, before);
    for (api, id) in [(admin, waiting), (admin_in_other, execution)] {
        api.send(
            &format!("POST /executions/{}", id.as_str().unwrap()),
            json!({"action": "kill"}),
        )
        .await;
        api.finish(&id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_route_shows_a_hidden_secret_to_a_reader_who_may_not_see_it() {
    let test = TestCluster::minimal(1).await;
    let admin = test.api(1);
    let viewer = member(&test, "default_tenant", "viewer").await;
    let streams = Streams::open(&test, "default_tenant-viewer").await;
    plant_credentials(&admin).await;
    let ids = create_objects(&admin, "tenant").await;
    let mut requests = requests(&admin, &ids).await;
    // The objects must exist for as long as possible.
    requests.sort_by_key(|request| ["GET", "POST", "PATCH", "PUT", "DELETE"].map(|method| method != request.method));
    let operator = member(&test, "default_tenant", "operations").await;

    let path = format!("/node-instances/{}", ids["node-instances"].as_str().unwrap());
    let mut instance = operator.get(&path).await;
    assert_eq!(instance["runtime_properties"]["state"], "password=******** ********");
    instance["runtime_properties"]["added"] = true.into();
    let patch = json!({"version": instance["version"], "runtime_properties": instance["runtime_properties"]});
    operator.send(&format!("PATCH {path}"), patch).await;
    let stored = json!({"state": format!("password={MARKER} {}", MARKER.to_uppercase()), "added": true});
    assert_eq!(admin.get(&path).await["runtime_properties"], stored);

    let moved = json!({"moved": instance["runtime_properties"]["state"]});
    let patch = json!({"version": 0, "runtime_properties": moved});
    operator
        .assert_rejected(&format!("PATCH {path}?force=true"), patch, &["masked secret"])
        .await;
    admin
        .send("PATCH /secrets/db_password", json!({"value": format!("{MARKER}-2")}))
        .await;

    let streamed = streams.text_until(r#""added":true"#).await;
    assert!(
        streamed.contains("password=********") && !streamed.to_lowercase().contains(MARKER),
        "{streamed}"
    );

    for reader in [api_token(&viewer).await, viewer.0, operator.0] {
        for request in &requests {
            send(&reader, request).await;
        }
    }
    assert_no_marker_on_the_node(&test);
}
