//! The accounts of LDAP users while entries change and servers fail, against Debian's slapd.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster, wait_for};
use conclave_testkit::{TestServer, free_port};
use conclave_testkit_store::proofs;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);
const BASE: &str = "dc=example,dc=org";
const CONFIG: &str = "include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
include /etc/ldap/schema/nis.schema
sizelimit 30
database ldif
suffix dc=example,dc=org
directory entries
access to * by users read by anonymous auth
";

/// A slapd whose entries take effect with [`Self::restart`].
struct Directory {
    dir: tempfile::TempDir,
    port: u16,
    server: Option<TestServer>,
    entries: BTreeMap<String, String>,
}

fn person_dn(name: &str) -> String {
    format!("uid={name},ou=users,{BASE}")
}

impl Directory {
    fn new() -> Self {
        let mut directory = Self {
            dir: tempfile::tempdir().unwrap(),
            port: free_port(),
            server: None,
            entries: BTreeMap::new(),
        };
        directory.person("searcher", 0, "");
        directory
    }

    /// Adds or replaces a person, whose password is `password-ID`.
    fn person(&mut self, name: &str, id: u8, attributes: &str) {
        let entry = format!(
            "dn: {}\nobjectClass: account\nobjectClass: simpleSecurityObject\nuid: {name}\n\
             userPassword: password-{id}\nentryUUID: {id:08}-0000-4000-8000-000000000000\n{attributes}",
            person_dn(name)
        );
        self.entries.insert(name.into(), entry);
    }

    fn group(&mut self, name: &str, members: &[String]) {
        let members = members.join("\nmember: ");
        let entry = format!("dn: cn={name},{BASE}\nobjectClass: groupOfNames\nmember: {members}\n");
        self.entries.insert(name.into(), entry);
    }

    fn restart(&mut self) {
        self.server = None;
        let dir = self.dir.path();
        let mut entries = vec![
            format!("dn: {BASE}\nobjectClass: domain\ndc: example\n"),
            format!("dn: ou=users,{BASE}\nobjectClass: organizationalUnit\nou: users\n"),
        ];
        entries.extend(self.entries.values().cloned());
        std::fs::write(dir.join("entries.ldif"), entries.join("\n")).unwrap();
        std::fs::write(dir.join("slapd.conf"), CONFIG).unwrap();
        super::ldap::run(
            dir,
            "rm -rf entries && mkdir entries && /usr/sbin/slapadd -f slapd.conf -l entries.ldif",
        );
        let script = format!("exec /usr/sbin/slapd -d stats -f slapd.conf -h {} 2>log", self.url());
        let mut command = Command::new("sh");
        command.args(["-c", &script]).current_dir(dir);
        self.server = Some(TestServer::listening(&mut command, self.port));
    }

    fn url(&self) -> String {
        format!("ldap://127.0.0.1:{}", self.port)
    }

    /// Returns the number of lines with this text that the server has logged since its start.
    fn count_in_log(&self, text: &str) -> usize {
        let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap();
        log.lines().filter(|line| line.contains(text)).count()
    }

    fn settings(&self) -> Value {
        json!({"ldap_server": self.url(), "ldap_domain": "example.org", "ldap_username": "searcher",
            "ldap_password": "password-0"})
    }
}

async fn map_group(admin: &Api, name: &str, directory_name: &str) {
    let group = json!({"group_name": name, "ldap_group_dn": format!("cn={directory_name},{BASE}")});
    admin.send("POST /user-groups", group).await;
    let membership = json!({"group_name": name, "tenant_name": "default_tenant", "role": "user"});
    admin.send("PUT /tenants/user-groups", membership).await;
}

fn login(test: &TestCluster, name: &str, id: u8) -> Api {
    Api(test.client(1).as_user(name, &format!("password-{id}")))
}

async fn status(user: &Api) -> u16 {
    user.0.get("/api/v3.1/user").await.unwrap().status
}

async fn create_token(test: &TestCluster, user: &Api) -> Api {
    let token = user.send("POST /tokens", json!({})).await;
    Api(test.client(1).with_token(token["value"].as_str().unwrap()))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_account_of_release_4_is_linked_and_then_follows_its_entry() {
    let test = &TestCluster::standalone().await;
    let admin = test.api(1);
    let mut directory = Directory::new();
    directory.person("ada", 1, "uid: countess\nuid: lovelace\n");
    directory.group("staff", &["ada", "king"].map(person_dn));
    directory.restart();
    map_group(&admin, "staff", "staff").await;
    admin.send("POST /ldap", directory.settings()).await;
    let old_token = create_token(test, &login(test, "Ada", 1)).await;
    let remove_link = "DELETE FROM external_identities; UPDATE tokens SET expires_at = NULL";
    test.database(1).run(remove_link).await.unwrap();
    admin
        .assert_rejected("GET /ldap/links/ada", Value::Null, &["404"])
        .await;

    assert_eq!(login(test, "countess", 1).get("/user").await["username"], "ada");
    assert_eq!(
        admin.get("/ldap/links/ada").await["subject"],
        "00000001-0000-4000-8000-000000000000"
    );
    admin
        .assert_rejected("DELETE /oidc/links/ada", Value::Null, &["404"])
        .await;
    assert_eq!(old_token.list("/tokens").await[0]["expiration_date"], Value::Null);
    assert!(old_token.send("POST /tokens", json!({})).await["expiration_date"].is_string());

    // All names of the entry share the lockout and the deactivation.
    for _ in 0..4 {
        assert_eq!(status(&login(test, "countess", 9)).await, 401);
    }
    assert_eq!(status(&login(test, "lovelace", 1)).await, 401);
    admin.send("POST /users/unlock/ada", json!({})).await;
    admin
        .send("POST /users/active/ada", json!({"action": "deactivate"}))
        .await;
    assert_eq!(status(&login(test, "lovelace", 1)).await, 401);
    admin
        .send("POST /users/active/ada", json!({"action": "activate"}))
        .await;
    assert_eq!(status(&old_token).await, 401);

    // The entry is renamed, and another one takes its name. Its correct passwords cause no lockout.
    directory.person("king", 1, "");
    directory.person("ada", 2, "");
    directory.restart();
    for _ in 0..5 {
        assert_eq!(status(&login(test, "ada", 2)).await, 401);
    }
    assert_eq!(login(test, "king", 1).get("/user").await["username"], "ada");
    let former_entrys_token = create_token(test, &login(test, "king", 1)).await;
    admin.send("DELETE /ldap/links/ada", Value::Null).await;
    assert_eq!(status(&former_entrys_token).await, 401);
    assert_eq!(login(test, "ada", 2).get("/user").await["username"], "ada");
}

#[tokio::test(flavor = "multi_thread")]
async fn leavers_are_suspended_unless_everyone_has_vanished() {
    let test = &TestCluster::in_process(1).await;
    let admin = test.api(1);
    let mut directory = Directory::new();
    let people = [("ada", 1), ("bob", 2), ("eve", 3)];
    for (name, id) in people {
        directory.person(name, id, "");
    }
    directory.group("staff", &["ada", "bob", "eve"].map(person_dn));
    directory.restart();
    map_group(&admin, "staff", "staff").await;
    admin.send("POST /ldap", directory.settings()).await;
    let ada = create_token(test, &login(test, "ada", 1)).await;
    let bob = create_token(test, &login(test, "bob", 2)).await;
    let eve = create_token(test, &login(test, "eve", 3)).await;
    admin.send("POST /users/ada", json!({"role": "sys_admin"})).await;
    for imported in ["present", "retired", "twin", "gone"] {
        test.store()
            .user_create(&proofs::cluster(), &imported.into(), "ldap", "default")
            .await
            .unwrap();
    }
    admin
        .send("POST /users/active/retired", json!({"action": "deactivate"}))
        .await;

    for (name, _) in people {
        directory.entries.remove(name);
    }
    directory.restart();
    assert_eq!(status(&login(test, "bob", 2)).await, 401);
    test.wait_for_cause(1, "ldap_check_incomplete").await;
    for token in [&ada, &bob, &eve] {
        assert_eq!(token.get("/user").await["groups"], 1);
    }

    // A newcomer has the name of ada, bob is renamed, and eve is in no group.
    for (name, id) in [("ada", 4), ("robert", 2), ("eve", 3), ("present", 5)] {
        directory.person(name, id, "");
    }
    directory.person("twin", 8, "");
    directory.person("namesake", 9, "uid: twin\n");
    directory.group("staff", &["ada", "robert", "present"].map(person_dn));
    directory.restart();
    let newcomer = login(test, "ada", 4);
    let has_account = async || newcomer.try_send("GET /user", Value::Null).await.ok();
    let account = wait_for("the newcomer's account", TIMEOUT, has_account).await;
    assert_eq!([&account["username"], &account["role"]], ["ada-00000004", "default"]);
    let is_suspended = async || (admin.get("/users/gone").await["active"] == false).then_some(());
    wait_for("the last suspension", TIMEOUT, is_suspended).await;
    assert_eq!(
        [status(&ada).await, status(&bob).await, status(&eve).await],
        [401, 200, 401]
    );
    assert_eq!(admin.get("/ldap/links/present").await["username"], "present");
    assert_eq!(admin.get("/users/twin").await["active"], true);
    let has_link = async || admin.try_send("GET /ldap/links/retired", Value::Null).await.ok();
    let link = wait_for("the link that no newcomer matches", TIMEOUT, has_link).await;
    assert!(link["subject"].as_str().unwrap().starts_with("missing-"), "{link}");
    admin.send("DELETE /ldap/links/retired", Value::Null).await;
    assert_eq!(admin.get("/users/retired").await["active"], false);
    // Schedules and policies start their executions with this principal.
    assert!(
        conclave_auth::Principal::of_user(&test.store(), &"ada".into())
            .await
            .is_err()
    );

    for _ in 0..5 {
        assert_eq!(status(&login(test, "eve", 3)).await, 401);
    }
    directory.person("gone", 6, "");
    directory.group("staff", &["ada", "robert", "present", "eve", "gone"].map(person_dn));
    directory.restart();
    assert_eq!([status(&login(test, "eve", 3)).await, status(&eve).await], [200, 401]);
    assert_eq!(login(test, "gone", 6).get("/user").await["username"], "gone-00000006");

    // The search account gets another password, and the old one is sent only once.
    directory.person("searcher", 7, "");
    directory.restart();
    let present = login(test, "present", 5);
    for _ in 0..6 {
        assert_eq!(status(&present).await, 503);
    }
    assert_eq!(directory.count_in_log("BIND dn=\"uid=searcher,ou=users"), 1);
    test.wait_for_cause(1, "ldap_account_rejected").await;
    let mut settings = directory.settings();
    settings["ldap_password"] = "password-7".into();
    admin.send("POST /ldap", settings).await;
    assert_eq!(status(&present).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_searches_each_level_once_and_avoids_a_hanging_server() {
    let test = &TestCluster::standalone().await;
    let admin = test.api(1);
    let mut directory = Directory::new();
    directory.person("ada", 1, "");
    directory.person("bob", 2, "");
    directory.person("eve", 3, &format!("seeAlso: cn=other,{BASE}\n"));
    for number in 0..20 {
        directory.group(&format!("team{number}"), &["ada", "bob"].map(person_dn));
    }
    directory.group(r"R\2C D\2B", &[format!("cn=team19,{BASE}")]);
    let posix = format!("dn: cn=posix,{BASE}\nobjectClass: posixGroup\ngidNumber: 1\nmemberUid: eve\n");
    directory.entries.insert("posix".into(), posix);
    directory.restart();
    map_group(&admin, "research", r"r\, d\+").await;
    map_group(&admin, "posix", "posix").await;

    let mut first = Directory::new();
    first.restart();
    let servers = format!("{},{}", first.url(), directory.url());
    let mut settings = json!({"ldap_server": servers, "ldap_domain": "example.org", "ldap_nested_levels": 2});
    admin.send("POST /ldap", settings.clone()).await;
    first.server = None;
    let hanging = std::net::TcpListener::bind(("127.0.0.1", first.port)).unwrap();
    hanging.set_nonblocking(true).unwrap();
    assert_eq!(status(&login(test, "ada", 1)).await, 200);
    assert_eq!(directory.count_in_log("SRCH base"), 3);

    // The second level now exceeds the server's size limit.
    for number in 0..40 {
        directory.group(&format!("parent{number}"), &[format!("cn=team{},{BASE}", number / 2)]);
    }
    directory.restart();
    assert_eq!(status(&login(test, "bob", 2)).await, 200);
    assert_eq!(hanging.incoming().map_while(Result::ok).count(), 1);

    settings["ldap_server"] = directory.url().into();
    settings["ldap_attribute_group_membership"] = "seeAlso".into();
    settings["ldap_group_member_filter"] = "memberUid={username}".into();
    admin.send("POST /ldap", settings).await;
    assert_eq!(status(&login(test, "EVE", 3)).await, 200);
}
