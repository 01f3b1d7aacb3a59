//! Every form stores what was entered: after other changes and a move to another node, and through its command.

use std::collections::BTreeSet;
use std::process::Command;

use conclave_chaos_tests::{Cfy, TestCluster};
use serde_json::json;

use super::browser::Browser;
use super::estate::Estate;
use super::form_samples::{SAMPLES, Sample, WITHOUT_SAMPLE};
use super::roles::TENANT;

const HAS_FORM: &str = "const request = Object.assign(new XMLHttpRequest(), { responseType: 'document' });
    request.open('GET', given);
    await new Promise((onload, onerror) => Object.assign(request, { onload, onerror }).send());
    return Boolean(request.response.querySelector('form.form[method=post], form[data-derives]'));";

async fn start(nodes: u8) -> Estate {
    let estate = Estate::on(TestCluster::in_process(nodes).await).await;
    estate.browser.run(
        "const session = await page.context().newCDPSession(page);
        await session.send('Emulation.setTimezoneOverride', { timezoneId: 'Europe/Berlin' });
        await page.reload();",
        &[],
    );
    estate
}

/// Opens a form on the node that the browser is using, fills it in, and lets another session make its change.
async fn fill_in(estate: &Estate, sample: &Sample) {
    let browser = &estate.browser;
    eprintln!("filling in {}", sample.page);
    browser.run(
        "await page.goto(new URL(a, page.url()).href)",
        &[&format!("{TENANT}{}", sample.page)],
    );
    for (name, text) in sample.entries() {
        browser.enter(&name, text);
    }
    let (request, body) = sample.meanwhile;
    if !request.is_empty() {
        estate.api.send(request, serde_json::from_str(body).unwrap()).await;
    }
    if sample.page.ends_with("/update") {
        browser.keys("Tab");
        browser.wait_for_text("#changes", "inputs.fault");
    }
    browser.await_live_update();
}

/// Returns the name of a form, which does not depend on the object that it shows.
fn form_name(page: &str) -> String {
    let page = page.replace("%20", " ").replace('+', " ");
    let (path, query) = page.split_once('?').unwrap_or((&page, ""));
    let segments = Vec::from_iter(path.split('/'));
    match (&segments[..], query.split('&').find(|pair| pair.starts_with("new="))) {
        (["", collection @ ("deployments" | "blueprints"), _, form], _) => format!("/{collection}/*/{form}"),
        (_, Some(label)) => format!("{path}?{label}"),
        _ => path.to_owned(),
    }
}

fn assert_every_form_has_a_sample(browser: &Browser) {
    let samples = SAMPLES.iter().map(|sample| sample.page).chain(WITHOUT_SAMPLE);
    let known = BTreeSet::from_iter(samples.map(form_name));
    for page in browser.crawl() {
        let is_known = known.contains(&form_name(&page[TENANT.len()..]));
        assert!(
            is_known || browser.evaluate(HAS_FORM, &page) == false,
            "the form of {page} needs a sample"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_form_stores_its_entries_after_another_change_and_a_move() {
    let estate = start(2).await;
    let browser = &estate.browser;
    for sample in SAMPLES {
        fill_in(&estate, sample).await;
        browser.lose_node();
        if sample.page.ends_with("/update") {
            browser.run(
                "for (const field of await page.locator(a).all()) await field.fill('eu')",
                &["[name=confirmation]"],
            );
        }
        browser.click("main form:is(.form, #update) button.main:not([value=preview])");
        browser.run(
            "await page.locator('main:not(:has(form[data-derives]))').waitFor()",
            &[],
        );
        sample.assert_stored(&estate.api).await;
    }

    browser.run(
        "await page.goto(new URL(a, page.url()).href)",
        &[&format!("{TENANT}/cluster/invite")],
    );
    browser.enter("name", "node9");
    browser.enter("address", "not an address");
    browser.lose_node();
    browser.click(".form .main");
    browser.wait_for_text(".alert", "\"not an address\" is neither an IP address nor a host name");

    // A logout whose node has failed ends the session on the next one.
    let sessions = async || estate.api.list("/tokens?_search=console").await.len();
    assert_eq!(sessions().await, 1);
    browser.click(".bar > .drop summary");
    browser.run(
        "await page.route(`${new URL(page.url()).origin}/**`, (route) => route.abort())",
        &[],
    );
    browser.run(
        "await page.click(a); await page.evaluate(() => dispatchEvent(new Event('pagereplaced')));
        await shows('#username')",
        &["button:text('Log out')"],
    );
    assert_eq!(sessions().await, 0);
    assert_eq!(browser.page_errors(), [""; 0]);
}

/// Splits a command as a shell does.
fn words_of(command: &str) -> Vec<String> {
    let output = Command::new("sh")
        .arg("-c")
        .arg(format!("printf '%s\\0' {command}"))
        .output()
        .unwrap();
    String::from_utf8(output.stdout)
        .unwrap()
        .split_terminator('\0')
        .map(str::to_owned)
        .collect()
}

fn run_curl(test: &TestCluster, words: &[String]) {
    let admin = test.cluster.admin();
    let complete = |word: &String| match word.as_str() {
        "ca.pem" => test.cluster.ca_file().display().to_string(),
        "USER" => format!("{}:{}", admin.username, admin.password.expose()),
        _ => word.replace("https://NODE", &test.cluster.node(1).rest),
    };
    let mut curl = Command::new("curl");
    let output = curl
        .arg("--fail-with-body")
        .args(words.iter().map(complete))
        .output()
        .unwrap();
    assert!(output.status.success(), "{words:?}: {output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_of_every_form_stores_what_the_form_stores() {
    let estate = start(1).await;
    let browser = &estate.browser;
    let cfy = Cfy::admin(&estate.test, "admin", 1);
    let mut without_cfy = Vec::new();
    for sample in SAMPLES {
        fill_in(&estate, sample).await;
        // An event of the form makes the commands wait for their next refresh.
        let read = "const fields = page.locator('form[data-derives] :is(input, select):not([type=hidden])');
            await fields.first().dispatchEvent('input');
            const lines = page.locator('form[data-derives] .commands:not(:has([aria-busy])) .cmd code');
            await lines.first().waitFor({ state: 'attached' });
            return lines.allTextContents();";
        let lines: Vec<String> = serde_json::from_value(browser.run(read, &[])).unwrap();
        let has_cfy = lines[0].starts_with("cfy ");
        without_cfy.extend((!has_cfy).then(|| form_name(sample.page)));
        for words in lines.iter().map(|line| words_of(line)) {
            match words[0].as_str() {
                "cfy" => cfy.assert_output(&Vec::from_iter(words[1..].iter().map(String::as_str)), &[]),
                _ if has_cfy => {}
                _ => run_curl(&estate.test, &words[1..]),
            }
        }
        sample.assert_stored(&estate.api).await;
    }
    // `cfy` has no webhooks, no list of deployments for a run, and no option that removes a recurrence.
    let expected = json!([
        "/webhooks?new=New webhook",
        "/webhooks?new=Edit",
        "/deployments/*/edit",
        "/bulk",
        "/execution-schedules?new=Edit"
    ]);
    assert_eq!(json!(without_cfy), expected);
    assert_every_form_has_a_sample(browser);
}
