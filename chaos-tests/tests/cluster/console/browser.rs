//! Chromium, driven by Playwright (`clients/browser.cjs`).

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

use conclave_chaos_tests::{cached, package_dir};
use parking_lot::Mutex;
use serde_json::{Value, json};

/// The accessibility rules to check.
#[derive(Clone, Copy)]
pub(crate) enum AxeRules {
    All,
    Colors,
    ExceptColors,
}

/// A browser with a temporary profile, which is deleted when the browser exits.
pub(crate) struct Browser(Mutex<Child>);

impl Drop for Browser {
    fn drop(&mut self) {
        self.0.get_mut().wait().unwrap();
    }
}

impl Browser {
    pub(crate) fn start() -> Self {
        let mut driver = Command::new("node");
        driver
            .arg(package_dir().join("clients/browser.cjs"))
            .env("NODE_PATH", cached("console-tools/node_modules"));
        Self(Mutex::new(
            driver
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .expect("Node.js is installed by deploy/test"),
        ))
    }

    /// Runs Playwright code, which can use `page` and receives `values` as `a` and `b`.
    #[track_caller]
    pub(crate) fn run(&self, code: &str, values: &[&str]) -> Value {
        let mut driver = self.0.lock();
        let mut line = String::new();
        writeln!(driver.stdin.as_mut().unwrap(), "{}", json!([code, values])).unwrap();
        BufReader::new(driver.stdout.as_mut().unwrap())
            .read_line(&mut line)
            .unwrap();
        drop(driver);
        let mut response: Value = serde_json::from_str(&line).unwrap();
        assert!(response["error"].is_null(), "{}", response["error"].as_str().unwrap());
        response["value"].take()
    }

    /// Evaluates JavaScript in the page and returns the result. The code receives `argument` as the variable `given`.
    pub(crate) fn evaluate(&self, code: &str, argument: &str) -> Value {
        self.run(
            "return page.evaluate(a)",
            &[&format!("(async (given) => {{ {code} }})({})", json!(argument))],
        )
    }

    pub(crate) fn goto(&self, url: &str) {
        self.run("await page.goto(a)", &[url]);
    }

    /// Waits, without reloading, until a visible element that matches `selector` contains `text`.
    #[track_caller]
    pub(crate) fn wait_for_text(&self, selector: &str, text: &str) {
        self.run("await shows(a, b); await page.waitForLoadState()", &[selector, text]);
    }

    pub(crate) fn click(&self, selector: &str) {
        self.run("await page.click(a)", &[selector]);
    }

    pub(crate) fn fill(&self, selector: &str, text: &str) {
        self.run("await page.fill(a, b)", &[selector, text]);
    }

    pub(crate) fn select(&self, selector: &str, value: &str) {
        self.run("await page.selectOption(a, b)", &[selector, value]);
    }

    /// Fills in a field of any kind. A checkbox takes `true` or `false`.
    pub(crate) fn enter(&self, name: &str, text: &str) {
        let code = "const field = page.locator(`main [name='${a}']:not([type=hidden])`).first();
            const type = await field.evaluate(({ type }) => type);
            if (type === 'checkbox') await field.setChecked(b === 'true');
            else await (type === 'select-one' ? field.selectOption(b) : field.fill(b));";
        self.run(code, &[name, text]);
    }

    /// Waits until the page has applied a live update with everything that is stored now.
    pub(crate) fn await_live_update(&self) {
        let code = "await page.evaluate(() => {
                if (document.body.dataset.shown === 'still') return;
                document.body.dataset.shown = '';
                dispatchEvent(new Event('pagereplaced'));
            });
            await page.locator('body:not([data-shown=\"\"])').waitFor();";
        self.run(code, &[]);
    }

    /// Cuts the browser off from the page's node, and waits until the page has moved and has its forms back.
    pub(crate) fn lose_node(&self) {
        let code = "const { origin } = new URL(page.url());
            await page.route(`${origin}/**`, (route) => route.abort());
            await page.evaluate(() => dispatchEvent(new Event('pagereplaced')));
            await shows('#notice', 'Connected to node');
            await page.waitForLoadState();
            await page.unrouteAll();
            await page.locator('main:not(:has(form[inert], form[aria-busy]))').waitFor();";
        self.run(code, &[]);
    }

    /// Clicks a link, and returns the start of the file that it downloads.
    pub(crate) fn download(&self, selector: &str) -> String {
        let code = "const [file] = await Promise.all([page.waitForEvent('download'), page.click(a)]);
            return Buffer.concat(await (await file.createReadStream()).toArray()).toString('latin1')";
        self.run(code, &[selector]).as_str().unwrap().to_owned()
    }

    /// Selects a file or directory in a file input.
    pub(crate) fn choose_file(&self, selector: &str, path: &str) {
        self.run("await page.setInputFiles(a, b)", &[selector, path]);
    }

    /// Presses a sequence of keys, given as space-separated key names.
    pub(crate) fn keys(&self, keys: &str) {
        self.run(
            "for (const key of a.split(' ')) await page.keyboard.press(key)",
            &[keys],
        );
    }

    /// Activates a button or link with the Enter key.
    pub(crate) fn press(&self, selector: &str) {
        self.run("await page.press(a, 'Enter')", &[selector]);
    }

    /// Fills in a field and submits its form with the Enter key.
    pub(crate) fn fill_and_submit(&self, selector: &str, text: &str) {
        self.fill(selector, text);
        self.press(selector);
    }

    pub(crate) fn log_in(&self, url: &str, username: &str, password: &str) {
        self.run(
            "await page.goto('about:blank'); await page.context().clearCookies()",
            &[],
        );
        self.goto(url);
        self.fill("#username", username);
        self.fill_and_submit("#password", password);
    }

    pub(crate) fn resize(&self, width: u16, height: u16) {
        self.run(
            &format!("await page.setViewportSize({{ width: {width}, height: {height} }})"),
            &[],
        );
    }

    /// Returns all accessibility violations that axe-core finds on the page.
    pub(crate) fn accessibility_violations(&self) -> Vec<String> {
        self.violations(AxeRules::All)
    }

    pub(crate) fn violations(&self, rules: AxeRules) -> Vec<String> {
        if self.evaluate("return !window.axe;", "") == true {
            let axe = std::fs::read_to_string(cached("console-tools/node_modules/axe-core/axe.min.js"));
            self.run(
                "await page.evaluate(a)",
                &[&axe.expect("axe-core is installed by deploy/test")],
            );
        }
        let script = "const { violations } =
                await axe.run(document, { ...JSON.parse(given), resultTypes: ['violations'] });
            return violations.map(({ id, nodes }) =>
                `${id}: ${nodes.slice(0, 3).map(({ html }) => html.slice(0, 160)).join(' | ')}`);";
        let tags = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"];
        let options = match rules {
            AxeRules::All => json!({"runOnly": tags}),
            AxeRules::Colors => json!({"runOnly": ["color-contrast", "link-in-text-block"]}),
            AxeRules::ExceptColors => json!({"runOnly": tags, "rules": {"color-contrast": {"enabled": false}}}),
        };
        serde_json::from_value(self.evaluate(script, &options.to_string())).unwrap()
    }

    /// Returns the page's JavaScript errors and Content Security Policy violations.
    pub(crate) fn page_errors(&self) -> Vec<String> {
        serde_json::from_value(self.run("return complaints", &[])).unwrap()
    }

    /// Saves a screenshot if `CONCLAVE_PICTURES` names a directory. Use `docs/images` to update the documentation.
    pub(crate) fn screenshot(&self, name: &str) {
        self.screenshot_into("CONCLAVE_PICTURES", name);
    }

    pub(crate) fn screenshot_into(&self, variable: &str, name: &str) {
        if let Ok(dir) = std::env::var(variable) {
            self.run(
                "await page.screenshot({ path: a, caret: 'initial' })",
                &[&format!("{dir}/console-{name}.png")],
            );
        }
    }
}
