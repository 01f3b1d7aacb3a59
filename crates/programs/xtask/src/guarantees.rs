//! Checks that each guarantee in the manual names a test, and that CI runs every named test.

use std::path::Path;

use anyhow::{Context, Result};

use crate::links;

const PAGE: &str = "docs/guarantees.md";
/// Each list item in this section is a guarantee.
const HEADING: &str = "## Guarantees";
/// The code spans that follow these words in a guarantee are the names of test functions.
const TESTS_LABEL: &str = "Tested by";
/// The only named test that may be in an extended suite. It needs a build of the previous release.
const ROLLBACK_TEST: &str = "a_held_upgrade_is_rolled_back_and_repeated_under_running_work";

#[derive(Debug, PartialEq)]
struct Test {
    name: String,
    is_ignored: bool,
}

/// Prints the named tests, one on each line. `deploy/test --all` never omits them.
pub(crate) fn print_tests() -> Result<()> {
    let page = std::fs::read_to_string(PAGE).with_context(|| format!("read {PAGE}"))?;
    for name in guarantees(&page).into_iter().flat_map(named_tests) {
        println!("{name}");
    }
    Ok(())
}

/// Returns a message for each guarantee without a test, and for each test that the repository lacks or CI skips.
pub(crate) fn check(root: &Path) -> Result<Vec<String>> {
    let mut tests = Vec::new();
    for file in links::list_files(root)? {
        if file.extension().is_some_and(|extension| extension == "rs") {
            let source = std::fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
            tests.extend(tests_in(&source));
        }
    }
    let page = std::fs::read_to_string(root.join(PAGE)).with_context(|| format!("read {PAGE}"))?;
    Ok(check_page(&page, &tests))
}

fn check_page(page: &str, tests: &[Test]) -> Vec<String> {
    let guarantees = guarantees(page);
    if guarantees.is_empty() {
        return vec![format!("{PAGE} has no list below the heading \"{HEADING}\"")];
    }
    let mut violations = Vec::new();
    for guarantee in guarantees {
        let names = named_tests(guarantee);
        if names.is_empty() {
            let first_line = guarantee.lines().next().unwrap_or_default();
            violations.push(format!("{PAGE}: add \"{TESTS_LABEL} `NAME`\" to: {first_line}"));
        }
        for name in names {
            // Several modules can have a test of this name.
            let matching: Vec<&Test> = tests.iter().filter(|test| test.name == name).collect();
            if matching.is_empty() {
                violations.push(format!("{PAGE}: the test `{name}` does not exist"));
            } else if name != ROLLBACK_TEST && matching.iter().any(|test| test.is_ignored) {
                violations.push(format!("{PAGE}: CI skips the test `{name}`; remove its #[ignore]"));
            }
        }
    }
    violations
}

/// Returns the first paragraph of each list item in the section of the guarantees.
fn guarantees(page: &str) -> Vec<&str> {
    let (_, rest) = page.split_once(HEADING).unwrap_or_default();
    let section = rest.split("\n## ").next().unwrap_or_default();
    let items = section.split("\n- ").skip(1);
    items.filter_map(|item| item.split("\n\n").next()).collect()
}

fn named_tests(guarantee: &str) -> Vec<&str> {
    let (_, list) = guarantee.split_once(TESTS_LABEL).unwrap_or_default();
    // Every second piece is a code span.
    list.split('`').skip(1).step_by(2).collect()
}

/// Returns the functions that have a test attribute.
fn tests_in(source: &str) -> Vec<Test> {
    let mut tests = Vec::new();
    let mut is_test = false;
    let mut is_ignored = false;
    for line in source.lines().map(str::trim_start) {
        is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
        is_ignored |= line.starts_with("#[") && line.contains("ignore");
        let Some(signature) = line.trim_start_matches("async ").strip_prefix("fn ") else {
            continue;
        };
        if is_test {
            let name = signature.split('(').next().unwrap_or_default().to_owned();
            tests.push(Test { name, is_ignored });
        }
        is_test = false;
        is_ignored = false;
    }
    tests
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test(name: &str, is_ignored: bool) -> Test {
        let name = name.to_owned();
        Test { name, is_ignored }
    }

    #[test]
    fn only_functions_with_a_test_attribute_are_tests() {
        let source = "#[test]\nfn plain() {}\nfn helper() {}\n// #[test]\nfn disabled() {}\n\
            #[tokio::test(start_paused = true)]\n#[ignore]\n    async fn extended() {}\n\
            #[test]\nfn next() {}\n#[cfg_attr(unix, ignore)]\n#[test]\nfn conditional() {}";
        let expected = [
            test("plain", false),
            test("extended", true),
            test("next", false),
            test("conditional", true),
        ];
        assert_eq!(tests_in(source), expected);
    }

    #[test]
    fn only_the_rollback_test_may_be_ignored() {
        let page = format!("## Guarantees\n\n- Data is kept. Tested by `{ROLLBACK_TEST}`, `regular` and `shared`.\n");
        let tests = [
            test(ROLLBACK_TEST, true),
            test("regular", false),
            test("shared", false),
            test("shared", true),
            test("unnamed", true),
        ];
        let expected = ["docs/guarantees.md: CI skips the test `shared`; remove its #[ignore]"];
        assert_eq!(check_page(&page, &tests), expected);
    }

    #[test]
    fn missing_tests_and_untested_guarantees_are_reported() {
        let page = "## Guarantees\n\n- A `key` is kept. Tested by `present` and\n  `renamed`.\n\n\
            ### Other `topic`\n\n- Nothing is lost.\n\n## Known limits\n\n- Disks fail.\n";
        let tests = [test("present", false)];
        let expected = [
            "docs/guarantees.md: the test `renamed` does not exist",
            "docs/guarantees.md: add \"Tested by `NAME`\" to: Nothing is lost.",
        ];
        assert_eq!(check_page(page, &tests), expected);
    }

    #[test]
    fn page_without_guarantees_is_reported() {
        let violations = check_page("## Promises\n\n- Nothing is lost.\n", &[]);
        assert_eq!(violations.len(), 1);
        assert!(violations[0].contains(HEADING), "{violations:?}");
    }
}
