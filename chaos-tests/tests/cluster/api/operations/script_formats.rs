//! Scripts as other systems and editors save them.

use conclave_chaos_tests::TestCluster;
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn scripts_from_other_systems_run_or_fail_with_a_reason() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    let cases = [
        ("./dot.sh", "#!/bin/sh\ntrue", None),
        ("dos.sh", "\u{feff}#!/bin/sh\r\nword=a\r\n[ ${#word} = 1 ]\r\n", None),
        ("generic.py", "#!/usr/bin/env python\nprint(1)", None),
        (
            "bom.py",
            "\u{feff}from cloudify import ctx\r\nctx.logger.info('é')\r\n",
            None,
        ),
        ("caf\u{e9}.sh", "#!/bin/sh\ntrue", None),
        ("nul.sh", "#!/bin/sh\nprintf 'a\\0b' >&2; exit 1", Some("a<NUL>b")),
        (
            "latin1.sh",
            "#!/bin/sh\nctx abort-operation \"$(printf 'caf\\351!')\"",
            Some("caf\u{fffd}!"),
        ),
        ("large.sh", "#!/bin/sh\ntrue", Some("128 KiB")),
    ];
    for (number, (path, script, error)) in cases.into_iter().enumerate() {
        let input = "x".repeat(if path == "large.sh" { 200_000 } else { 1 });
        let create = json!({
            "implementation": path,
            "executor": "central_deployment_agent",
            "max_retries": 0,
            "inputs": {"data": input},
        });
        let body = format!(
            "node_templates: {{a: {{type: cloudify.nodes.Root, \
             interfaces: {{cloudify.interfaces.lifecycle: {{create: {create}}}}}}}}}"
        );
        // Archives from macOS have decomposed names.
        let id = format!("d{number}");
        let file = path.replace("./", "").replace('\u{e9}', "e\u{301}");
        api.deploy(&id, &body, &[(&file, script)]).await;
        match error {
            None => api.run(&id, "install", json!({})).await,
            Some(error) => api.run_failing(&id, "install", json!({}), error).await,
        };
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ctx_is_the_small_program() {
    let test = TestCluster::standalone().await;
    let client = test.client(1);
    let agent = conclave_chaos_tests::program().with_file_name("conclave-agent");
    let script = "ctx logger info \"$(stat --dereference --format %s \"$(command -v ctx)\") bytes\"";
    let deployment = conclave_chaos_tests::Scripted::create(&client, "small").await;
    let run = deployment.run(&client, script).await;
    let expected = format!("{} bytes", agent.metadata().unwrap().len());
    assert!(run.succeeded && run.log.contains(&expected), "{run:?}");
}
