//! Routine jobs, each done entirely in the browser.

use conclave_chaos_tests::{blueprint, pack_plugin};
use serde_json::json;

use super::estate::{Estate, FILES, SHOP};

fn input(name: &str) -> String {
    format!("[id='input.{name}']")
}

#[tokio::test(flavor = "multi_thread")]
async fn deployments_are_found_edited_and_run_in_bulk() {
    let estate = Estate::start().await;
    estate.api.send("PUT /sites/frankfurt", json!({})).await;
    estate.install("eu", json!({})).await;
    estate
        .create("us", json!({"labels": [{"csys-obj-parent": "eu"}]}))
        .await;
    estate.create("test", json!({})).await;

    let browser = estate.open("/deployments/us");
    browser.click(".facts :has-text('Parent') a");
    browser.wait_for_text("#children", "us");
    browser.click(".actions a:text('Edit')");
    browser.fill("[name=display_name]", "Shop EU (production)");
    browser.fill("[name=labels]", "env=prod\ntier");
    browser.select("[name=site]", "frankfurt");
    browser.click(".form .main");
    browser.wait_for_text(".alert", "must have the form key=value");
    estate.assert_no_findings();
    browser.fill("[name=labels]", "env=prod");
    browser.click(".form .main");
    browser.wait_for_text(".facts", "Site: frankfurt");
    estate.create("own", json!({"visibility": "private"})).await;
    estate
        .open("/deployments/own/edit")
        .select("[name=visibility]", "tenant");
    browser.click("[name=protection]");
    browser.click(".form .main");
    browser.wait_for_text(".facts", "Deletion protection: On");
    estate
        .api
        .assert_rejected("DELETE /deployments/own", json!({}), &["deletion protection"])
        .await;
    browser.click(".actions a:text('Edit')");
    browser.click("[name=protection]");
    browser.click(".form .main");
    browser.wait_for_text(".actions > .danger", "Delete");
    assert_eq!(estate.api.get("/deployments/own").await["visibility"], "tenant");

    for (field, value) in [
        ("search", "shop eu"),
        ("label", "env=prod"),
        ("site_name", "frankfurt"),
        ("status", "healthy"),
    ] {
        estate.open("/deployments").click(".find summary");
        let selector = format!(".find [name={field}]");
        if field == "status" {
            browser.select(&selector, value)
        } else {
            browser.fill(&selector, value)
        }
        browser.press(".find > button");
        browser.wait_for_text(".head", "1 deployment found");
        browser.wait_for_text("tbody tr:only-child", "Shop EU (production)");
    }
    estate.open("/deployments").click("th a:text('Name')");
    browser.wait_for_text("th[aria-sort=ascending]", "Name");
    browser.click("th[aria-sort] a");
    browser.wait_for_text("tbody tr:first-child .name", "us");
    browser.click("[name='on.test']");
    // The selection survives an update that moves the rows.
    estate.create("zoo", json!({})).await;
    browser.wait_for_text("tbody tr:first-child .name", "zoo");
    browser.click("[name='on.own']");
    browser.wait_for_text("#selected", "2 selected");
    browser.click(".pick button");
    browser.select("#workflow", "install");
    browser.fill_and_submit("[name=confirmation]", "2");
    for name in ["own", "test"] {
        browser.wait_for_text(&format!("tr:has(.name:has-text('{name}'))"), "Succeeded");
    }
    estate.assert_no_findings();
}

#[tokio::test(flavor = "multi_thread")]
async fn update_is_previewed_before_it_is_applied() {
    let estate = Estate::start().await;
    estate.install("eu", json!({})).await;
    let changed = SHOP
        .replace("  redis: {", "  search: {")
        .replace(", check_drift: *run", "");
    estate.api.upload("shop-2.5", &changed, FILES).await;
    let browser = estate.open("/deployments/eu");
    browser.resize(1440, 1000);
    browser.click(".actions a:text('Update')");
    browser.select("[name=blueprint_id]", "shop-2.5");
    browser.wait_for_text("#affected tr:has-text('redis')", "Remove");
    browser.click("[value=reinstall_on_failure]");
    browser.run(
        "await page.locator('.cmd', { hasText: a }).waitFor({ state: 'attached' })",
        &["reinstall_on_failure"],
    );
    browser.fill(&input("release"), "2.5.0");
    browser.keys("Tab");
    browser.wait_for_text("#changes h3:has-text('inputs.release') + pre del", "2.4.1");
    browser.wait_for_text(
        ".head",
        "1 instance to remove, 3 instances to reinstall, 1 instance to add",
    );
    browser.screenshot("update");
    let overflow = browser.run(
        "return await page.locator('#changes').evaluate(changes => {
            for (const part of changes.querySelectorAll('h3 code, ins')) part.append('x'.repeat(200));
            return changes.scrollWidth - changes.clientWidth;
        })",
        &[],
    );
    assert_eq!(overflow, 0, "long names and values must not hide the new values");
    estate.assert_no_findings();
    assert_eq!(estate.api.get("/deployments/eu").await["blueprint_id"], "shop-2.4");

    browser.fill("[name=confirmation]", "eu");
    browser.click("button:text('Remove 1 instance and update')");
    browser.wait_for_text(".say", "Succeeded");
    assert_eq!(estate.api.get("/deployments/eu").await["inputs"]["release"], "2.5.0");
    let updates = estate.api.list("/executions?workflow_id=update").await;
    assert_eq!(updates[0]["parameters"]["reinstall_on_failure"], true);
    estate
        .open("/deployment-updates?deployment_id=eu")
        .wait_for_text("tbody tr:only-child", "emoved node redis");
}

#[tokio::test(flavor = "multi_thread")]
async fn deployment_is_scaled_uninstalled_and_deleted() {
    let estate = Estate::start().await;
    estate.install("eu", json!({})).await;
    let browser = estate.open("/deployments/eu/run?workflow=scale");
    browser.select(&input("scalable_entity_name"), "app_host (node, 3 instances)");
    browser.fill_and_submit(&input("delta"), "1");
    browser.wait_for_text(".say", "Succeeded");
    assert_eq!(estate.api.instances("eu", "app_server").await.len(), 4);

    estate.open("/deployments/eu").click(".actions summary:text('More')");
    browser.click(".menu .danger:text('Force delete')");
    browser.wait_for_text(".sure", "It still has 13 instances (4 of app_host, 4 of app_server");
    estate
        .open("/deployments/eu/run?workflow=uninstall")
        .wait_for_text("#loss", "This deletes 13 instances (4 of app_host");
    estate.assert_no_findings();
    browser.fill_and_submit("[name=confirmation]", "eu");
    browser.wait_for_text(".say", "Succeeded");
    estate
        .open("/deployments/eu")
        .click(".actions > .danger:text-is('Delete')");
    browser.fill_and_submit(":popover-open input[pattern]", "eu");
    browser.wait_for_text("main", "No deployments yet");
}

#[tokio::test(flavor = "multi_thread")]
async fn workflow_is_dry_run_queued_forced_and_scheduled() {
    let estate = Estate::start().await;
    estate.create("eu", json!({"inputs": {"fault": "feed"}})).await;
    let run = |workflow: &str, option: &str| {
        let browser = estate.open(&format!("/deployments/eu/run?workflow={workflow}"));
        browser.click(&format!("[name={option}]"));
        browser.click(".form .main");
        browser
    };
    let browser = run("install", "dry_run");
    browser.wait_for_text(".head:has-text('(dry run)')", "Succeeded");
    let install = estate.api.start("eu", "install", json!({"node_ids": []})).await;
    run("check_drift", "force").wait_for_text(".say", "Succeeded");
    run("check_status", "queue").wait_for_text(".say", "Queued. Waiting for execution");
    estate
        .open("/deployments/eu/run?workflow=restart")
        .fill("[name=at]", "2040-03-05T22:00");
    browser.click(".form .main");
    browser.wait_for_text(".say", "Scheduled. Waiting for its scheduled time, 5 Mar 2040, 22:00");

    let id = install["id"].as_str().unwrap();
    browser.keys("Control+k");
    browser.fill_and_submit("#wanted", &id[..18]);
    browser.wait_for_text("#details", id);
    browser.wait_for_text("#parameters", "node_ids");
    browser.wait_for_text("#log", "the price feed is unavailable");
    assert!(
        browser
            .download("#log a[download]")
            .contains("the price feed is unavailable")
    );
    estate.assert_no_findings();
}

#[tokio::test(flavor = "multi_thread")]
async fn blueprint_is_uploaded_from_a_file_and_a_url_and_its_source_is_shown() {
    let estate = Estate::start().await;
    let dir = estate.test.dir().join("small");
    let file = dir.join("blueprint.yaml");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(&file, blueprint("node_templates: {a: {type: Unknown}}")).unwrap();
    let browser = estate.open("/upload");
    browser.fill("#id", "small");
    browser.choose_file("#archive", file.to_str().unwrap());
    browser.click("#upload .main");
    browser.wait_for_text(".head", "Validation failed: 1 error");
    std::fs::write(
        &file,
        blueprint("inputs: {size: {type: integer}}\nnode_templates: {a: {type: cloudify.nodes.Root}}"),
    )
    .unwrap();
    browser.click("#upload .main");
    browser.wait_for_text("html[data-unreadable] h1", "Upload blueprint");
    browser.choose_file("#archive", file.to_str().unwrap());
    browser.click("#upload .main");
    browser.click(".tabs a:text('Source')");
    browser.wait_for_text(".source", "cloudify.nodes.Root");
    assert!(browser.download(".head a[download]").contains("blueprint.yaml"));
    estate.assert_no_findings();

    let archive = conclave_archive::pack_tar_gz(&dir, "small").unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.98:0").await.unwrap();
    estate.open("/upload").fill(
        "#url",
        &format!("http://{}/fetched.tar.gz", listener.local_addr().unwrap()),
    );
    browser.click("#upload .main");
    let (mut connection, _) = listener.accept().await.unwrap();
    assert!(
        tokio::io::AsyncReadExt::read(&mut connection, &mut [0; 4096])
            .await
            .unwrap()
            > 0
    );
    let response = [
        format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", archive.len()).into_bytes(),
        archive,
    ]
    .concat();
    tokio::io::AsyncWriteExt::write_all(&mut connection, &response)
        .await
        .unwrap();
    browser.wait_for_text("h1", "fetched");

    std::fs::write(&file, "size: 7\n").unwrap();
    estate
        .open("/blueprints/fetched/deploy?show=yaml")
        .choose_file("[data-load]", file.to_str().unwrap());
    browser.run("while (!await page.inputValue('#yaml'));", &[]);
    browser.click("button:text-is('Create')");
    browser.wait_for_text(".say", "Not installed");
    assert_eq!(
        estate.api.get("/deployments/fetched").await["inputs"],
        json!({"size": 7})
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_tokens_users_and_groups_are_managed() {
    let estate = Estate::start().await;
    let api = &estate.api;
    let browser = &estate.browser;
    let submit = |link: &str, fields: &[(&str, &str)]| {
        browser.click(&format!("a.button:text('{link}')"));
        for (name, value) in fields {
            if *name == "role" {
                browser.select(&input(name), value)
            } else {
                browser.fill(&input(name), value)
            }
        }
        browser.click("aside .form .main");
        browser.run("await page.locator('aside .form').waitFor({ state: 'detached' })", &[]);
    };
    api.send("PUT /secrets/db", json!({"value": "old"})).await;
    estate.open("/secrets");
    submit("Change value", &[("value", "new")]);
    assert_eq!(api.get("/secrets/db").await["value"], "new");
    estate.open("/tokens");
    submit("New token", &[("description", "for the pipeline")]);
    browser.wait_for_text(".revealed", "ctok-");
    estate.open("/user-groups");
    submit("New group", &[("group_name", "ops")]);
    submit(
        "Assign role",
        &[
            ("group_name", "ops"),
            ("tenant_name", "default_tenant"),
            ("role", "operations"),
        ],
    );
    browser.wait_for_text("tbody .role", "operations");
    estate.open("/users");
    submit(
        "New user",
        &[
            ("username", "carol"),
            ("password", "first-one"),
            ("tenant_name", "default_tenant"),
            ("role", "viewer"),
        ],
    );
    browser.click("tr[data-key='username=carol'] a:text('Set password')");
    browser.fill_and_submit(&input("password"), "second-one");
    browser.wait_for_text("#notice", "Your change was saved");
    let role = ".matrix tr:has(th:text-is('carol')) a.role";
    browser.wait_for_text(role, "viewer");
    api.send(
        "PUT /user-groups/users",
        json!({"group_name": "ops", "username": "carol"}),
    )
    .await;
    browser.wait_for_text(&format!("{role}:has(small:text-is('ops'))"), "operations");
    browser.click(role);
    browser.wait_for_text("aside h2", "Change role");
    browser.screenshot_into("CONCLAVE_ALL_PICTURES", "roles");

    browser.log_in(&estate.url("/password"), "carol", "second-one");
    browser.wait_for_text("h1", "Change password");
    browser.fill("[name=current]", "second-one");
    browser.fill("[name=password]", "third-one");
    browser.fill_and_submit("[name=repeated]", "third-one");
    browser.wait_for_text(".head", "The password was changed");
    browser.log_in(&estate.url("/blueprints"), "carol", "third-one");
    browser.wait_for_text("tbody", "shop-2.4");
    estate.assert_no_findings();
}

#[tokio::test(flavor = "multi_thread")]
async fn plugin_and_snapshot_are_uploaded_and_maintenance_is_entered() {
    let estate = Estate::start().await;
    let (wagon, yaml) = pack_plugin(&estate.test.dir().join("plugin"), "3.1.0");
    let browser = estate.open("/plugins");
    browser.click("a:text('Upload plugin')");
    browser.run(
        "await page.setInputFiles('[name=file]', [a, b])",
        &[wagon.to_str().unwrap(), yaml.to_str().unwrap()],
    );
    browser.click(".form .main");
    browser.wait_for_text("tbody", "3.1.0");

    estate
        .api
        .succeed(&estate.api.send("PUT /snapshots/monday", json!({})).await["id"])
        .await;
    let snapshot = estate.test.dir().join("monday.zip");
    std::fs::write(
        &snapshot,
        Vec::from_iter(
            estate
                .open("/snapshots")
                .download("td a[download]")
                .chars()
                .map(|byte| byte as u8),
        ),
    )
    .unwrap();
    browser.click("a:text('Upload snapshot')");
    browser.fill("[name=id]", "copy");
    browser.choose_file("[name=file]", snapshot.to_str().unwrap());
    browser.click(".form .main");
    browser.wait_for_text("tr:has-text('copy')", "Uploaded");

    browser.click(".bar > .drop summary");
    assert!(
        browser
            .download("a:text('Download CA certificate')")
            .starts_with("-----BEGIN CERTIFICATE-----")
    );

    estate.open("/cluster").click("[popovertarget=maintenance-activate]");
    browser.click(":popover-open .main");
    browser.wait_for_text(".head", "Maintenance mode is active");
    let admin = estate.test.cluster.admin();
    browser.log_in(&estate.url("/deployments"), &admin.username, admin.password.expose());
    browser.wait_for_text("h1", "Maintenance mode");
    estate.open("/cluster").click("[popovertarget=maintenance-deactivate]");
    browser.click(":popover-open .main");
    browser.wait_for_text(".head button", "Enter maintenance mode");
    assert_eq!(estate.api.get("/maintenance").await["status"], "deactivated");
}
