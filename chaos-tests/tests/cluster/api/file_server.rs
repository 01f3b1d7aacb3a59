//! The file server, tested with curl: authorization, range and conditional requests, directories, uploads, and reads
//! from a node that does not have the file yet.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use conclave_chaos_tests::{Api, TestCluster, call, upload};
use conclave_localcluster::{Admin, RestClient};
use conclave_testkit::wait_until;
use serde_json::{Value, json};

/// Timeout for a request on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The port from which agents and workers fetch files.
const INTERNAL_PORT: u16 = 53333;

struct CurlResponse {
    status: u16,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

impl CurlResponse {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }
}

struct Curl<'a> {
    test: &'a TestCluster,
    node: u8,
    login: Option<String>,
}

impl Curl<'_> {
    fn get(&self, path: &str, options: &[&str]) -> CurlResponse {
        self.get_at(&self.test.cluster.node(self.node).rest, path, options)
    }

    /// Sends the request to `server` instead of the node's REST address.
    fn get_at(&self, server: &str, path: &str, options: &[&str]) -> CurlResponse {
        let url = format!("{server}/resources/{path}");
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--show-error",
            "--path-as-is",
            "--globoff",
            "--include",
            "--cacert",
        ])
        .arg(self.test.cluster.ca_file())
        .args(options)
        .arg(url);
        if let Some(login) = &self.login {
            curl.args(["--user", login]);
        }
        let output = curl.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let mut rest = output.stdout;
        // An interim response (100 Continue) has its own header block.
        loop {
            let end = rest.windows(4).position(|window| window == b"\r\n\r\n").unwrap();
            let head = String::from_utf8(rest[..end].to_vec()).unwrap();
            rest.drain(..end + 4);
            let mut lines = head.lines();
            let status = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
            if status == 100 {
                continue;
            }
            let header = |line: &str| {
                let (name, value) = line.split_once(": ")?;
                Some((name.to_ascii_lowercase(), value.to_owned()))
            };
            return CurlResponse {
                status,
                headers: lines.filter_map(header).collect(),
                body: rest,
            };
        }
    }
}

fn wait_for_file_on(test: &TestCluster, node: u8, path: &str, content: &[u8]) {
    let file = test.cluster.node(node).data_dir.join("resources").join(path);
    let description = format!("{} on node{node}", file.display());
    wait_until(&description, || {
        std::fs::read(&file).is_ok_and(|actual| actual == content)
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn file_server_serves_files_to_authorized_users() {
    let test = TestCluster::in_process(3).await;
    let admin = test.cluster.admin();
    let login = format!("{}:{}", admin.username, admin.password.expose());
    let as_admin = |node| Curl {
        test: &test,
        node,
        login: Some(login.clone()),
    };
    let large: Vec<u8> = (0..3_000_000u32)
        .flat_map(|number| (number / 7).to_le_bytes())
        .collect();
    let resources = |node: u8| test.cluster.node(node).data_dir.join("resources");
    // These files are written directly to one node's disk.
    for (path, content) in [
        ("global-resources/large.bin", large.as_slice()),
        ("tenant-resources/default_tenant/a b.txt", b"hello"),
    ] {
        let file = resources(1).join(path);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, content).unwrap();
        for node in 1..=3 {
            wait_for_file_on(&test, node, path, content);
        }
    }

    // Every node serves the complete file and ranges of it, with the same ETag.
    let mut etags = Vec::new();
    for node in 1..=3 {
        let curl = as_admin(node);
        let full = curl.get("global-resources/large.bin", &[]);
        assert_eq!((full.status, full.body == large), (200, true), "node{node}");
        assert_eq!(full.header("content-length"), large.len().to_string());
        assert_eq!(
            (
                full.header("content-security-policy"),
                full.header("x-content-type-options")
            ),
            ("sandbox", "nosniff"),
            "an uploaded page must not run scripts in the API's origin"
        );
        etags.push(full.header("etag").to_owned());
        let part = curl.get("global-resources/large.bin", &["--range", "1000000-9000000"]);
        assert_eq!((part.status, part.body == large[1_000_000..=9_000_000]), (206, true));
        assert_eq!(
            part.header("content-range"),
            format!("bytes 1000000-9000000/{}", large.len())
        );
        let end = curl.get("global-resources/large.bin", &["--range", "-5"]);
        assert_eq!((end.status, end.body.as_slice()), (206, &large[large.len() - 5..]));
    }
    etags.dedup();
    assert_eq!(etags.len(), 1, "the ETag must depend only on the content: {etags:?}");
    let curl = as_admin(2);
    let header = |name: &str, value: &str| format!("{name}: {value}");
    let not_modified = curl.get(
        "global-resources/large.bin",
        &["--header", &header("If-None-Match", &etags[0])],
    );
    assert_eq!((not_modified.status, not_modified.body.len()), (304, 0));
    let other = curl.get("global-resources/large.bin", &["--header", "If-Match: \"another\""]);
    assert_eq!(other.status, 412);
    let stale = ["--range", "0-4", "--header", "If-Range: \"another\""];
    assert_eq!(curl.get("global-resources/large.bin", &stale).status, 200);
    let beyond = curl.get("global-resources/large.bin", &["--range", "99999999-"]);
    assert_eq!(
        (beyond.status, beyond.header("content-range").to_owned()),
        (416, format!("bytes */{}", large.len()))
    );
    let head = curl.get("global-resources/large.bin", &["--head"]);
    assert_eq!((head.status, head.body.len()), (200, 0));
    assert_eq!(head.header("content-length"), large.len().to_string());

    // Path traversal fails, however the path is encoded.
    for path in [
        "global-resources/../../../../etc/passwd",
        "global-resources/%2e%2e/%2e%2e/etc/passwd",
        "global-resources/..%2f..%2f..%2fetc/passwd",
        "..%2f..%2fetc%2fpasswd",
        "global-resources//large.bin",
        "global-resources/%00",
        "nothing/x",
        "global-resources/nothing",
    ] {
        assert_eq!(curl.get(path, &[]).status, 404, "{path}");
    }

    check_authorization(&test, &as_admin(3), &login).await;
    check_tokens(&test).await;
    check_dirs_and_uploads(&test, &as_admin(1)).await;
    check_requests_during_snapshot_restore(&test, &as_admin(1)).await;
}

/// Checks authorization for each kind of path.
async fn check_authorization(test: &TestCluster, admin: &Curl<'_>, login: &str) {
    let as_user = |login: Option<&str>| Curl {
        test,
        node: 2,
        login: login.map(str::to_owned),
    };
    let user = json!({"username": "guest", "password": "guest-password", "role": "default"});
    let body = serde_json::to_vec(&user).unwrap().into();
    let created = test
        .client(1)
        .call("PUT", "/api/v3.1/users", body, TIMEOUT)
        .await
        .unwrap();
    assert_eq!(created.status, 201);
    let spaced = "tenant-resources/default_tenant/a%20b.txt";
    let guest = as_user(Some("guest:guest-password"));
    let status = |curl: &Curl<'_>, path: &str| curl.get(path, &[]).status;
    assert_eq!(status(admin, spaced), 200);
    assert_eq!(status(&guest, spaced), 403, "no role in the tenant");
    assert_eq!(status(&guest, "global-resources/large.bin"), 200);
    assert_eq!(status(&guest, "snapshots/s/s.zip"), 403);
    assert_eq!(status(admin, "snapshots/s/s.zip"), 404);
    assert_eq!(status(admin, "tenant-resources/nowhere/x"), 404, "no such tenant");
    assert_eq!(status(&as_user(None), "global-resources/large.bin"), 401);
    assert_eq!(status(&as_user(Some("admin:wrong")), "global-resources/large.bin"), 401);
    assert_eq!(status(&as_user(None), "cloudify_agent/none"), 404, "open to all");
    let put = as_user(Some(login)).get("global-resources/x", &["--upload-file", "/etc/hostname"]);
    assert_eq!(put.status, 403, "no user may write this path");
    let put = guest.get("deployments/default_tenant/d/x", &["--upload-file", "/etc/hostname"]);
    assert_eq!(put.status, 403);
}

/// Checks token authentication on the port for agents and workers. A token gives its user's access for as long as it is
/// valid.
async fn check_tokens(test: &TestCluster) {
    let status = |node: u8, path: &str, token: &str| {
        let curl = Curl {
            test,
            node,
            login: None,
        };
        let server = format!("https://{}:{INTERNAL_PORT}", test.cluster.node(node).address);
        let header = format!("Authentication-Token: {token}");
        curl.get_at(&server, path, &["--header", &header]).status
    };
    let on_all = |path: &str, token: &Value| [1, 2, 3].map(|node| status(node, path, token["value"].as_str().unwrap()));
    let guest = Admin {
        username: "guest".into(),
        password: "guest-password".into(),
    };
    let node_info = test.cluster.node(1);
    let as_guest = RestClient::new(&node_info.rest, &node_info.status, &test.cluster.ca_file(), &guest).unwrap();
    let create_token = async |client: &RestClient| {
        let body = json!({"description": "for the file server", "expiration_date": "+1h"});
        call(client, "POST", "/api/v3.1/tokens", body).await.unwrap()
    };
    let admin_token = create_token(&test.client(1)).await;
    let guest_token = create_token(&as_guest).await;
    let tenant_file = "tenant-resources/default_tenant/a%20b.txt";
    let global_file = "global-resources/large.bin";
    assert_eq!(on_all(tenant_file, &admin_token), [200; 3]);
    assert_eq!(on_all(tenant_file, &guest_token), [403; 3], "no role in the tenant");
    assert_eq!(on_all(global_file, &guest_token), [200; 3]);
    assert_eq!(status(1, global_file, "ctok-nonsense"), 401);

    // Every node rejects a token as soon as it is deleted or has expired.
    let path = format!("/api/v3.1/tokens/{}", admin_token["id"].as_str().unwrap());
    let deleted = test
        .client(2)
        .call("DELETE", &path, Bytes::new(), TIMEOUT)
        .await
        .unwrap();
    assert_eq!(deleted.status, 204);
    assert_eq!(on_all(tenant_file, &admin_token), [401; 3], "deleted");
    let id = guest_token["id"].as_str().unwrap();
    let expire = format!("UPDATE tokens SET expires_at = now() - interval '1 second' WHERE id = '{id}' RETURNING id");
    assert_eq!(test.database(3).run(&expire).await, Ok(vec![id.to_owned()]));
    assert_eq!(on_all(global_file, &guest_token), [401; 3], "expired");
}

/// Checks the requests that workers make when they cannot access the replicated directory.
async fn check_dirs_and_uploads(test: &TestCluster, curl: &Curl<'_>) {
    let upload_file = test.dir().join("upload");
    std::fs::write(&upload_file, "made by a plugin").unwrap();
    let source = upload_file.display().to_string();
    let deployment_dir = "deployments/default_tenant/d";
    let put = curl.get(
        &format!("{deployment_dir}/deep/result.txt"),
        &["--upload-file", &source],
    );
    assert_eq!(put.status, 200, "{}", String::from_utf8_lossy(&put.body));
    let part = format!("file=@{source}");
    let form = ["--request", "PUT", "--form", &part, "--form", "mtime=1600000000"];
    assert_eq!(curl.get(&format!("{deployment_dir}/dated.txt"), &form).status, 200);
    // Another node can serve the file, even before it has its own copy.
    let other_node = Curl {
        node: 3,
        login: curl.login.clone(),
        test,
    };
    wait_until("the file on another node", || {
        other_node.get(&format!("{deployment_dir}/deep/result.txt"), &[]).body == b"made by a plugin"
    });
    let list = |curl: &Curl<'_>| {
        let listed = curl.get(&format!("{deployment_dir}/"), &[]);
        assert_eq!(listed.status, 200);
        serde_json::from_slice::<Value>(&listed.body).unwrap()
    };
    let listed = list(curl);
    assert_eq!(listed["dated.txt"], "2020-09-13T12:26:40+00:00", "{listed}");
    assert!(listed["deep/result.txt"].is_string(), "{listed}");
    assert_eq!(
        curl.get(deployment_dir, &[]).status,
        307,
        "a directory is redirected to its index"
    );

    let packed = curl.get(&format!("{deployment_dir}/?archive=true"), &[]);
    assert_eq!(packed.status, 200);
    let archive = test.dir().join("folder.tar.gz");
    std::fs::write(&archive, &packed.body).unwrap();
    let unpack = Command::new("tar")
        .args(["--list", "--gzip", "--file"])
        .arg(&archive)
        .output()
        .unwrap();
    let names = String::from_utf8(unpack.stdout).unwrap();
    let mut names: Vec<&str> = names.lines().collect();
    names.sort_unstable();
    assert_eq!(names, [".cloudify-index.json", "dated.txt", "deep/result.txt"]);

    // A downloaded archive can be extracted to another path in one change.
    let source = archive.display().to_string();
    let put = curl.get(
        "deployments/default_tenant/e/copy?extract=true",
        &["--upload-file", &source],
    );
    assert_eq!(put.status, 200, "{}", String::from_utf8_lossy(&put.body));
    assert_eq!(
        curl.get("deployments/default_tenant/e/copy/deep/result.txt", &[]).body,
        b"made by a plugin"
    );
    let broken = curl.get(
        "deployments/default_tenant/e/copy?extract=true",
        &["--upload-file", "/etc/hostname"],
    );
    assert_eq!(broken.status, 400);

    assert_eq!(
        curl.get(&format!("{deployment_dir}/dated.txt"), &["--request", "DELETE"])
            .status,
        204
    );
    assert_eq!(
        curl.get(&format!("{deployment_dir}/dated.txt"), &["--request", "DELETE"])
            .status,
        404
    );
    assert!(list(curl)["dated.txt"].is_null());

    let files = BTreeMap::from([(
        "blueprint.yaml",
        "tosca_definitions_version: cloudify_dsl_1_3\n".to_owned(),
    )]);
    upload(&test.client(2), "shown", &files).await.unwrap();
    for node in 1..=3 {
        let curl = Curl {
            node,
            login: curl.login.clone(),
            test,
        };
        let read = || curl.get("blueprints/default_tenant/shown/blueprint.yaml", &[]);
        wait_until("the blueprint's file", || read().status == 200);
        assert_eq!(read().header("content-type"), "text/x-yaml");
    }
}

/// Checks that the REST API rejects requests during a snapshot restore, and that the file server is read-only.
async fn check_requests_during_snapshot_restore(test: &TestCluster, curl: &Curl<'_>) {
    let path = "deployments/default_tenant/d/guarded.txt";
    let put = |content: &str| curl.get(path, &["--request", "PUT", "--data-binary", content]);
    assert_eq!(put("before").status, 200);

    // No execution has this ID, so the restore lasts until the test deletes the row.
    let database = test.database(1);
    let begin_restore = "INSERT INTO restoration (snapshot_id, execution_id) VALUES ('monday', gen_random_uuid())";
    database.run(begin_restore).await.unwrap();
    let api = test.api(2);
    let expected = ["503 in_snapshot_restore_error"];
    api.assert_rejected("GET /blueprints", Value::Null, &expected).await;
    api.assert_rejected("PUT /secrets/key", json!({"value": "v"}), &expected)
        .await;
    assert_eq!(api.get("/snapshot-status").await["status"], "running");
    for response in [put("during"), curl.get(path, &["--request", "DELETE"])] {
        let error: Value = serde_json::from_slice(&response.body).unwrap();
        assert_eq!(response.status, 503, "{error}");
        assert_eq!(error["error_code"], "in_snapshot_restore_error");
    }
    assert_eq!(curl.get(path, &[]).body, b"before");

    database.run("DELETE FROM restoration").await.unwrap();
    assert_eq!(put("after").status, 200);
    api.get("/blueprints").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_is_refused_as_soon_as_its_blueprint_is_no_longer_visible() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let owner = super::every_route::member(&test, "default_tenant", "user").await;
    let other = super::every_route::member(&test, "default_tenant", "operations").await;
    let nodes = "node_templates: {app: {type: cloudify.nodes.Root}}";
    owner.upload("own?visibility=private", nodes, &[]).await;
    let status = async |user: &Api| {
        let path = "/resources/blueprints/default_tenant/own/blueprint.yaml";
        user.0.call("HEAD", path, Bytes::new(), TIMEOUT).await.unwrap().status
    };
    for _ in 0..3 {
        assert_eq!(status(&owner).await, 200);
        assert_eq!(status(&other).await, 404);
        admin.send("PATCH /blueprints/own", json!({"creator": "admin"})).await;
        assert_eq!(status(&owner).await, 404);
        let creator = json!({"creator": "default_tenant-user"});
        admin.send("PATCH /blueprints/own", creator).await;
    }
}
