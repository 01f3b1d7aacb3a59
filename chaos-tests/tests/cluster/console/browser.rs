//! Chromium, driven by Playwright (`clients/browser.cjs`).

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use conclave_chaos_tests::{cached, package_dir};
use serde_json::{Value, json};

/// The accessibility rules to check.
#[derive(Clone, Copy)]
pub(crate) enum Rules {
    All,
    Colors,
    ExceptColors,
}

/// A browser with a profile of its own, which ends with it.
pub(crate) struct Browser(Mutex<Child>);

impl Drop for Browser {
    fn drop(&mut self) {
        if let Ok(driver) = self.0.get_mut() {
            driver.wait().unwrap();
        }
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

    /// Code for Playwright, which has `page`, and the values as `a` and `b`.
    #[track_caller]
    pub(crate) fn run(&self, code: &str, values: &[&str]) -> Value {
        let (mut driver, mut line) = (self.0.lock().unwrap(), String::new());
        writeln!(driver.stdin.as_mut().unwrap(), "{}", json!([code, values])).unwrap();
        BufReader::new(driver.stdout.as_mut().unwrap())
            .read_line(&mut line)
            .unwrap();
        drop(driver);
        let mut answer: Value = serde_json::from_str(&line).unwrap();
        assert!(answer["error"].is_null(), "{}", answer["error"].as_str().unwrap());
        answer["value"].take()
    }

    /// What code in the page returns.
    pub(crate) fn ask(&self, code: &str, given: &str) -> Value {
        self.run(
            "return page.evaluate(a)",
            &[&format!("(async (given) => {{ {code} }})({})", json!(given))],
        )
    }

    pub(crate) fn go(&self, address: &str) {
        self.run("await page.goto(a)", &[address]);
    }

    /// Waits until the page says this, by itself.
    #[track_caller]
    pub(crate) fn shows(&self, selector: &str, text: &str) {
        self.run("await shows(a, b); await page.waitForLoadState()", &[selector, text]);
    }

    pub(crate) fn click(&self, selector: &str) {
        self.run("await page.click(a)", &[selector]);
    }

    pub(crate) fn fill(&self, selector: &str, text: &str) {
        self.run("await page.fill(a, b)", &[selector, text]);
    }

    /// A file or a folder.
    pub(crate) fn choose(&self, selector: &str, path: &str) {
        self.run("await page.setInputFiles(a, b)", &[selector, path]);
    }

    /// Presses keys, whose names are separated by blanks.
    pub(crate) fn keys(&self, keys: &str) {
        self.run(
            "for (const key of a.split(' ')) await page.keyboard.press(key)",
            &[keys],
        );
    }

    /// Presses a button as those do who have no mouse.
    pub(crate) fn press(&self, selector: &str) {
        self.run("await page.press(a, 'Enter')", &[selector]);
    }

    /// Fills a field, and sends its form with the key for that.
    pub(crate) fn enter(&self, selector: &str, text: &str) {
        self.fill(selector, text);
        self.press(selector);
    }

    pub(crate) fn log_in(&self, address: &str, username: &str, password: &str) {
        self.run(
            "await page.goto('about:blank'); await page.context().clearCookies()",
            &[],
        );
        self.go(address);
        self.fill("#username", username);
        self.enter("#password", password);
    }

    pub(crate) fn resize(&self, width: u16, height: u16) {
        self.run(
            &format!("await page.setViewportSize({{ width: {width}, height: {height} }})"),
            &[],
        );
    }

    /// What axe-core finds wrong with the page: people could not read or use it.
    pub(crate) fn barriers(&self) -> Vec<String> {
        self.violations(Rules::All)
    }

    pub(crate) fn violations(&self, rules: Rules) -> Vec<String> {
        if self.ask("return !window.axe;", "") == true {
            let axe = std::fs::read_to_string(cached("console-tools/node_modules/axe-core/axe.min.js"));
            self.run(
                "await page.evaluate(a)",
                &[&axe.expect("axe-core is installed by deploy/test")],
            );
        }
        let find = "const { violations } = await axe.run(document, { ...JSON.parse(given), resultTypes: ['violations'] });
            return violations.map(({ id, nodes }) => `${id}: ${nodes.slice(0, 3).map(({ html }) => html.slice(0, 160)).join(' | ')}`);";
        let tags = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"];
        let options = match rules {
            Rules::All => json!({"runOnly": tags}),
            Rules::Colors => json!({"runOnly": ["color-contrast", "link-in-text-block"]}),
            Rules::ExceptColors => json!({"runOnly": tags, "rules": {"color-contrast": {"enabled": false}}}),
        };
        serde_json::from_value(self.ask(find, &options.to_string())).unwrap()
    }

    /// Errors of the script, and what the page's policy has forbidden.
    pub(crate) fn complaints(&self) -> Vec<String> {
        serde_json::from_value(self.run("return complaints", &[])).unwrap()
    }

    /// A picture of the page, where `CONCLAVE_PICTURES` names a folder for them: `docs/images` for the book.
    pub(crate) fn photograph(&self, name: &str) {
        self.photograph_into("CONCLAVE_PICTURES", name);
    }

    pub(crate) fn photograph_into(&self, variable: &str, name: &str) {
        if let Ok(folder) = std::env::var(variable) {
            self.run(
                "await page.screenshot({ path: a, caret: 'initial' })",
                &[&format!("{folder}/console-{name}.png")],
            );
        }
    }
}
