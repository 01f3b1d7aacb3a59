//! Follows the links of the book, and the pages of it that sources cite, to their files and headings.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// What is built, and data of tests.
const SKIPPED: [&str; 6] = [
    "target",
    "node_modules",
    "docs/book",
    "fuzz/seeds",
    "corpus/cases",
    "chaos-tests/released",
];
/// Extensions of the files that may cite the book; scripts have none. Migrations can't be changed, so SQL is left out.
const SOURCES: [&str; 9] = ["rs", "py", "sh", "js", "css", "proto", "toml", "yaml", ""];

/// Says of each link in the repository that leads nowhere where it stands.
pub(crate) fn check(root: &Path) -> Result<Vec<String>> {
    let mut faults = Vec::new();
    for file in files(root)? {
        let name = file.strip_prefix(root)?;
        let extension = name.extension().and_then(|text| text.to_str()).unwrap_or_default();
        let is_page = extension == "md" && (name.starts_with("docs") || name.parent() == Some(Path::new("")));
        if !is_page && !SOURCES.contains(&extension) {
            continue;
        }
        let bytes = std::fs::read(&file).with_context(|| format!("read {}", file.display()))?;
        let text = String::from_utf8_lossy(&bytes);
        let (base, targets) = if is_page {
            (file.parent().unwrap_or(root), links(&text))
        } else {
            (root, citations(&text))
        };
        for (line, target) in targets {
            let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
            let path = if path.is_empty() { file.clone() } else { base.join(path) };
            if let Some(what) = missing(&path, anchor) {
                faults.push(format!("{}:{line}: {target} leads to no {what}", name.display()));
            }
        }
    }
    Ok(faults)
}

fn files(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))? {
        let entry = entry?;
        let (path, kind) = (entry.path(), entry.file_type()?);
        let is_hidden = entry.file_name().to_string_lossy().starts_with('.');
        if is_hidden || SKIPPED.iter().any(|end| path.ends_with(end)) {
            continue;
        }
        if kind.is_dir() {
            found.extend(files(&path)?);
        } else if kind.is_file() {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// What is not there of a target.
fn missing(path: &Path, anchor: &str) -> Option<&'static str> {
    if !path.exists() {
        return Some("file");
    }
    let has_anchor = |page: String| anchors(&page).contains(anchor);
    let is_there = anchor.is_empty() || std::fs::read_to_string(path).is_ok_and(has_anchor);
    (!is_there).then_some("heading")
}

/// The lines of a page outside of its blocks of code, with their numbers.
fn prose(page: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    let mut is_code = false;
    for (index, line) in page.lines().enumerate() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code {
            found.push((index + 1, line));
        }
    }
    found
}

/// The relative targets of a page's inline links and pictures, by line.
fn links(page: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for (number, line) in prose(page) {
        // Every other piece is code.
        for piece in line.split('`').step_by(2) {
            for rest in piece.split("](").skip(1) {
                let target = rest.split([')', ' ']).next().unwrap_or_default();
                if !target.contains(':') {
                    found.push((number, target));
                }
            }
        }
    }
    found
}

/// The pages that a source names by their paths from the root, in comments and in messages, by line.
fn citations(source: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for (index, line) in source.lines().enumerate().filter(|(_, line)| line.contains(".md")) {
        for word in line.split(|sign: char| !sign.is_alphanumeric() && !"/.#-_".contains(sign)) {
            if word.starts_with("docs/") && word.contains(".md") {
                found.push((index + 1, word.trim_end_matches('.')));
            }
        }
    }
    found
}

/// The anchors of a page's headings, as mdBook and GitHub make them.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (_, line) in prose(page) {
        let title = line.trim_start_matches('#');
        if !line.starts_with('#') || !title.starts_with(' ') {
            continue;
        }
        let mut plain = title.trim().to_lowercase().replace(' ', "-");
        plain.retain(|sign| sign.is_alphanumeric() || matches!(sign, '-' | '_'));
        let mut anchor = plain.clone();
        let mut repeated = 0;
        while !found.insert(anchor) {
            repeated += 1;
            anchor = format!("{plain}-{repeated}");
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_relative_and_outside_of_code() {
        let page = "[`a`](a.md#b) `[c](d)` [e](https://example.org)\n```\n[f](g)\n```\n![h](i.png \"j\") [k](#l)";
        assert_eq!(links(page), [(1, "a.md#b"), (5, "i.png"), (5, "#l")]);
    }

    #[test]
    fn citations_end_before_punctuation() {
        let source = "// See docs/testing.md#seeds.\n// (`docs/glossary.md`), https://example.org/docs/a.md";
        let expected = [(1, "docs/testing.md#seeds"), (2, "docs/glossary.md")];
        assert_eq!(citations(source), expected);
    }

    #[test]
    fn headings_give_anchors() {
        let page = "# With `cfy` of 4.x\n```\n# code\n```\n#none\n## Again\n### Again";
        let found: Vec<String> = anchors(page).into_iter().collect();
        assert_eq!(found, ["again", "again-1", "with-cfy-of-4x"]);
    }

    #[test]
    fn what_is_missing_is_named() {
        let book = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../../../docs");
        assert_eq!(missing(&book.join("SUMMARY.md"), "summary"), None);
        assert_eq!(missing(&book.join("SUMMARY.md"), "nothing"), Some("heading"));
        assert_eq!(missing(&book.join("nothing.md"), ""), Some("file"));
    }
}
