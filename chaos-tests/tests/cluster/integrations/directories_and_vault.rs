//! Secrets from a real HashiCorp Vault, and logins through Samba as an Active Directory domain controller.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, wait_for};
use conclave_testkit::{TestServer, free_port, wait_until};
use serde_json::{Value, json};

fn shell(dir: &Path, script: &str) -> Result<String, String> {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(dir)
        .env("HOME", dir)
        .output()
        .unwrap();
    if !output.status.success() {
        return Err(format!("{script}: {}", String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8(output.stdout).unwrap().trim().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Vault: deploy/test --extended integrations"]
async fn vault_with_its_own_ca_keeps_its_token_alive() {
    let test = TestCluster::in_process(1).await;
    let port = free_port();
    let api = test.api(1);
    let dir = test.dir();
    let url = format!("https://127.0.0.1:{port}");
    let mut command = Command::new("vault");
    command.args([
        "server",
        "-dev-tls",
        "-dev-tls-cert-dir=.",
        "-dev-no-store-token",
        "-dev-root-token-id=root",
    ]);
    let _server = TestServer::listening(
        command
            .arg(format!("-dev-listen-address=127.0.0.1:{port}"))
            .current_dir(dir),
        port,
    );
    let vault = |script: &str| {
        shell(
            dir,
            &format!("export VAULT_ADDR={url} VAULT_CACERT=vault-ca.pem VAULT_TOKEN=root; {script}"),
        )
    };
    wait_until("Vault accepts a secret", || {
        vault("vault kv put secret/apps/web password=sesame").is_ok()
    });
    vault(r#"echo 'path "secret/data/apps/web" { capabilities = ["read"] }' | vault policy write reader -"#).unwrap();
    let [token, unused] =
        [(); 2].map(|()| vault("vault token create -policy=reader -period=45s -field=token").unwrap());

    let mut provider = json!({
        "name": "vault",
        "type": "vault",
        "test": true,
        "connection_parameters": {"url": url, "token": token, "path": "apps"},
    });
    api.assert_rejected("PUT /secrets-providers", provider.clone(), &["certificate"])
        .await;
    provider["connection_parameters"]["cert"] = std::fs::read_to_string(dir.join("vault-ca.pem")).unwrap().into();
    api.send("PUT /secrets-providers", provider.clone()).await;
    provider["test"] = false.into();
    api.send("PUT /secrets-providers", provider.clone()).await;
    api.send(
        "PUT /secrets/password",
        json!({"provider_name": "vault", "provider_options": {"path": "web"}}),
    )
    .await;

    let has_expired = async || vault(&format!("vault token lookup {unused}")).err();
    wait_for(
        "a token without renewal to expire",
        Duration::from_secs(300),
        has_expired,
    )
    .await;
    assert_eq!(api.get("/secrets/password").await["value"], "sesame");

    provider["test"] = true.into();
    provider["connection_parameters"]["path"] = "other".into();
    api.assert_rejected("PUT /secrets-providers", provider.clone(), &["403"])
        .await;
    vault("vault secrets disable secret; vault secrets enable -path=secret -version=1 kv").unwrap();
    api.assert_rejected("PUT /secrets-providers", provider, &["version 2"])
        .await;
}

const PROVISION: &str =
    "samba-tool domain provision --targetdir=samba --realm=EXAMPLE.TEST --domain=CORP --dns-backend=NONE \
        --host-name=dc --adminpass=Of-admin-1 --configfile=/dev/null --option='server services=ldap' \
        --option='interfaces=127.0.0.1' --option='bind interfaces only=yes' --option=\"pid directory=$PWD\"
    tool() { samba-tool \"$@\" --configfile=samba/etc/smb.conf; }
    tool user create ada Of-ada-1
    tool user rename ada --upn=ada.lovelace@example.test
    tool user create bob Of-bob-1
    tool user create searcher Of-search-1
    for group in first second third; do tool group add $group; tool group addmembers $group ada; done";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Samba: deploy/test --extended integrations"]
async fn active_directory_counts_primary_and_ranged_groups() {
    let test = TestCluster::in_process(1).await;
    let api = test.api(1);
    let dir = test.dir();
    shell(dir, PROVISION).unwrap();
    let mut command = Command::new("/usr/sbin/samba");
    command.args([
        "--foreground",
        "--no-process-group",
        "--model=single",
        "--configfile=samba/etc/smb.conf",
    ]);
    let _server = TestServer::listening(command.current_dir(dir), 636);
    let groups = [
        ("everyone", "Domain Users"),
        ("first", "first"),
        ("second", "second"),
        ("third", "third"),
    ];
    for (name, directory_name) in groups {
        let dn = format!("CN={directory_name},CN=Users,DC=example,DC=test");
        api.send("POST /user-groups", json!({"group_name": name, "ldap_group_dn": dn}))
            .await;
    }
    // Samba sends an attribute in parts only on request, whereas Windows does so from 1,500 values on.
    let mut settings = json!({
        "ldap_server": "ldap+tls://127.0.0.1", "ldap_domain": "example.test", "ldap_is_active_directory": true,
        "ldap_ca_cert": std::fs::read_to_string(dir.join("samba/private/tls/cert.pem")).unwrap(),
        "ldap_attribute_group_membership": "memberOf;range=0-0",
    });
    api.send("POST /ldap", settings.clone()).await;
    let status = async |name, password| {
        test.client(1)
            .as_user(name, password)
            .get("/api/v3.1/user")
            .await
            .unwrap()
            .status
    };
    assert_eq!(status("ada", "wrong").await, 401);
    assert_eq!(status("ada@example.test", "Of-ada-1").await, 200);
    let memberships: Value = api.get("/users/ada?_get_data=true").await["groups"].take();
    assert_eq!(memberships, json!(groups.map(|(name, _)| name)));
    assert_eq!(status(r"CORP\bob", "Of-bob-1").await, 200);
    assert_eq!(status("ada.lovelace@example.test", "Of-ada-1").await, 200);

    settings["ldap_username"] = "searcher".into();
    settings["ldap_password"] = "Of-search-1".into();
    api.send("POST /ldap", settings).await;
    assert_eq!(status(r"OTHER\ada", "Of-ada-1").await, 401);
    assert_eq!(status(r"corp\ada", "Of-ada-1").await, 200);
    for change in ["rename ada --samaccountname=king", "disable bob"] {
        shell(
            dir,
            &format!("samba-tool user {change} --configfile=samba/etc/smb.conf"),
        )
        .unwrap();
    }
    assert_eq!(status("bob", "Of-bob-1").await, 401);
    let is_suspended = async || (api.get("/users/bob").await["active"] == false).then_some(());
    wait_for("the suspension", Duration::from_secs(120), is_suspended).await;
    assert_eq!(api.get("/users/ada").await["active"], true);
    assert_eq!(status("king", "Of-ada-1").await, 200);
    assert_eq!(api.list("/users").await.len(), 3);
}
