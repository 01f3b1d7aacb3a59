//! Checks that each guarantee in the manual names a test, and that every named test exists.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};

use crate::links;

const PAGE: &str = "docs/guarantees.md";
/// Each list item in this section is a guarantee.
const HEADING: &str = "## Guarantees";
/// The code spans that follow these words in a guarantee are the names of test functions.
const TESTS_LABEL: &str = "Tested by";

/// Returns a message for each guarantee without a test, and for each test that the repository lacks.
pub(crate) fn check(root: &Path) -> Result<Vec<String>> {
    let mut tests = BTreeSet::new();
    for file in links::list_files(root)? {
        if file.extension().is_some_and(|extension| extension == "rs") {
            let source = std::fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
            tests.extend(test_names(&source));
        }
    }
    let page = std::fs::read_to_string(root.join(PAGE)).with_context(|| format!("read {PAGE}"))?;
    Ok(check_page(&page, &tests))
}

fn check_page(page: &str, tests: &BTreeSet<String>) -> Vec<String> {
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
            if !tests.contains(name) {
                violations.push(format!("{PAGE}: the test `{name}` does not exist"));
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

/// Returns the names of the functions that have a test attribute.
fn test_names(source: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut is_test = false;
    for line in source.lines().map(str::trim_start) {
        is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
        let Some(signature) = line.trim_start_matches("async ").strip_prefix("fn ") else {
            continue;
        };
        if is_test {
            let name = signature.split('(').next().unwrap_or_default();
            names.push(name.to_owned());
        }
        is_test = false;
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_functions_with_a_test_attribute_are_tests() {
        let source = "#[test]\nfn plain() {}\nfn helper() {}\n// #[test]\nfn disabled() {}\n\
            #[tokio::test(start_paused = true)]\n#[ignore]\n    async fn extended() {}";
        assert_eq!(test_names(source), ["plain", "extended"]);
    }

    #[test]
    fn missing_tests_and_untested_guarantees_are_reported() {
        let page = "## Guarantees\n\n- A `key` is kept. Tested by `present` and\n  `renamed`.\n\n\
            ### Other `topic`\n\n- Nothing is lost.\n\n## Known limits\n\n- Disks fail.\n";
        let tests = BTreeSet::from(["present".to_owned()]);
        let expected = [
            "docs/guarantees.md: the test `renamed` does not exist",
            "docs/guarantees.md: add \"Tested by `NAME`\" to: Nothing is lost.",
        ];
        assert_eq!(check_page(page, &tests), expected);
    }

    #[test]
    fn page_without_guarantees_is_reported() {
        let violations = check_page("## Promises\n\n- Nothing is lost.\n", &BTreeSet::new());
        assert_eq!(violations.len(), 1);
        assert!(violations[0].contains(HEADING), "{violations:?}");
    }
}
