//! LDAP authentication against Debian's slapd.

use std::path::Path;
use std::process::Command;

use conclave_chaos_tests::{Cfy, TestCluster, call};
use conclave_localcluster::{Admin, RestClient};
use conclave_testkit::{TestServer, free_port};
use serde_json::{Value, json};

const CONFIG: &str = "include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
include extra.conf
allow bind_anon_dn
TLSCertificateFile server.pem
TLSCertificateKeyFile server.key
database ldif
suffix dc=example,dc=org
directory entries
access to * by users read by anonymous auth
";

/// Starts slapd with a group `gardeners`, which has one member and is itself a member of `staff`.
pub(crate) fn start_slapd(dir: &Path, [plain, tls]: [u16; 2], gardener: &str) -> TestServer {
    let base = "dc=example,dc=org";
    let user = |(id, name)| {
        format!(
            "dn: uid={name},{base}\nobjectClass: account\nobjectClass: simpleSecurityObject\nuid: {name}\n\
             userPassword: of-{name}\nentryUUID: {id:08}-0000-4000-8000-000000000000\n"
        )
    };
    let group = |name, member| {
        format!("dn: cn={name},{base}\nobjectClass: groupOfNames\ncn: {name}\nmember: {member},{base}\n")
    };
    let mut entries = vec![format!("dn: {base}\nobjectClass: domain\ndc: example\n")];
    entries.extend(["lin", "max", "admin", "searcher"].into_iter().enumerate().map(user));
    entries.extend([
        group("gardeners", format!("uid={gardener}")),
        group("staff", "cn=gardeners".into()),
    ]);
    std::fs::write(dir.join("entries.ldif"), entries.join("\n")).unwrap();
    std::fs::write(dir.join("slapd.conf"), CONFIG).unwrap();
    run(
        dir,
        "touch extra.conf && rm -rf entries && mkdir entries && /usr/sbin/slapadd -f slapd.conf -l entries.ldif",
    );
    let addresses = format!("ldap://127.0.0.1:{plain} ldaps://127.0.0.1:{tls}");
    let mut command = Command::new("/usr/sbin/slapd");
    command
        .args(["-d", "0", "-f", "slapd.conf", "-h", &addresses])
        .current_dir(dir);
    TestServer::listening(&mut command, tls)
}

pub(crate) fn create_certificate(dir: &Path) {
    run(
        dir,
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ldap -keyout server.key -out server.pem",
    );
}

pub(super) fn run(dir: &Path, line: &str) {
    let output = Command::new("sh").args(["-c", line]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

fn client(test: &TestCluster, node: u8, username: &str, password: &str) -> RestClient {
    let address = format!(
        "https://{}:{}",
        test.cluster.node(node).address,
        test.cluster.rest_port()
    );
    let user = Admin {
        username: username.into(),
        password: password.into(),
    };
    RestClient::new(&address, &address, &test.cluster.ca_file(), &user).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_users_log_in_on_every_node() {
    let test = &TestCluster::in_process(3).await;
    let [one, two] = [1, 2].map(|node| Cfy::admin(test, &format!("user{node}"), node));
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let ports = [free_port(), free_port()];
    create_certificate(dir);
    let slapd = start_slapd(dir, ports, "lin");
    let admin =
        async |method, path: &str, body| call(&test.client(1), method, &format!("/api/v3.1/{path}"), body).await;
    let status = async |node, name, password| {
        client(test, node, name, password)
            .get("/api/v3.1/sites")
            .await
            .unwrap()
            .status
    };
    for (name, role) in [("gardeners", "viewer"), ("staff", "user")] {
        let group = json!({"group_name": name, "ldap_group_dn": format!("CN={name}, dc=example, dc=org")});
        admin("POST", "user-groups", group).await.unwrap();
        let member = json!({"group_name": name, "tenant_name": "default_tenant", "role": role});
        admin("PUT", "tenants/user-groups", member).await.unwrap();
    }
    assert_eq!(status(1, "lin", "of-lin").await, 401);

    let server = format!("ldap://127.0.0.1:{}", ports[0]);
    one.assert_output(&["ldap", "set", "-s", &server, "-d", "example.org"], &["successfully"]);
    two.assert_output(&["ldap", "status"], &["enabled"]);
    two.assert_output(&["idp", "get"], &["ldap"]);
    for (name, password) in [
        ("lin", ""),
        ("lin", "of-max"),
        ("l*", "of-lin"),
        ("lin ", "of-lin"),
        ("max", "of-max"),
        ("admin", "of-admin"),
    ] {
        assert_eq!(status(2, name, password).await, 401, "{name}:{password}");
    }
    assert_eq!(status(2, "lin", "of-lin").await, 200);
    let lin = client(test, 2, "lin", "of-lin");
    assert!(
        call(&lin, "PUT", "/api/v3.1/sites/shed", json!({}))
            .await
            .unwrap_err()
            .contains("403")
    );
    let changed = call(&lin, "POST", "/api/v3.1/users/lin", json!({"password": "my-own"})).await;
    assert!(changed.unwrap_err().contains("change it there"));

    assert_eq!(
        [
            status(2, "lin@example.org", "of-lin").await,
            status(2, r"EXAMPLE\lin", "of-lin").await
        ],
        [200; 2]
    );
    assert_eq!(
        [
            status(2, "lin@other.org", "of-lin").await,
            status(2, "admin@example.org", "of-admin").await
        ],
        [401; 2]
    );

    // These settings use a service account for searches, nested groups, and two servers with TLS. The first one
    // requires StartTLS, and fails after the settings are stored.
    let first_dir = dir.join("first");
    let first_ports = [free_port(), free_port()];
    run(
        dir,
        "mkdir first && cp server.* first && echo 'security tls=1' > first/extra.conf",
    );
    let first = start_slapd(&first_dir, first_ports, "lin");
    let unencrypted =
        json!({"ldap_server": format!("ldap://127.0.0.1:{}", first_ports[0]), "ldap_domain": "example.org"});
    assert!(
        admin("POST", "ldap", unencrypted)
            .await
            .unwrap_err()
            .contains("requires TLS")
    );
    let servers = format!(
        "ldap+tls://127.0.0.1:{}, ldaps://127.0.0.1:{}",
        first_ports[0], ports[1]
    );
    let mut settings = json!({"ldap_server": servers, "ldap_domain": "example.org",
        "ldap_username": "searcher", "ldap_password": "wrong", "ldap_nested_levels": "2"});
    assert!(
        admin("POST", "ldap", settings.clone())
            .await
            .unwrap_err()
            .contains("certificate")
    );
    settings["ldap_ca_cert"] = std::fs::read_to_string(dir.join("server.pem")).unwrap().into();
    assert!(
        admin("POST", "ldap", settings.clone())
            .await
            .unwrap_err()
            .contains("ldap_password")
    );
    settings["ldap_password"] = "of-searcher".into();
    assert!(
        !admin("POST", "ldap", settings)
            .await
            .unwrap()
            .to_string()
            .contains("of-searcher")
    );
    drop(first);
    assert_eq!(status(3, "lin", "of-searcher").await, 401);
    call(
        &client(test, 3, "lin", "of-lin"),
        "PUT",
        "/api/v3.1/sites/shed",
        json!({}),
    )
    .await
    .unwrap();

    // While LDAP is down, the user tries more often than the lockout allows. Node 1 has not cached her password yet.
    drop(slapd);
    for _ in 0..6 {
        assert_eq!(status(1, "lin", "of-lin").await, 503);
    }
    assert_eq!(
        admin("GET", "users/lin", Value::Null).await.unwrap()["is_locked"],
        false
    );

    let _slapd = start_slapd(dir, ports, "max");
    assert_eq!(
        (status(1, "lin", "of-lin").await, status(1, "max", "of-max").await),
        (401, 200)
    );
    assert_eq!(admin("GET", "users/lin", Value::Null).await.unwrap()["groups"], 0);
    admin("DELETE", "ldap", Value::Null).await.unwrap();
    assert_eq!(status(2, "max", "of-max").await, 401);
}
