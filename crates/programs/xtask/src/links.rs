//! Checks that links in the documentation, and references to it in source files, point to existing files and headings.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// Directories with build output or test data.
const SKIPPED_DIRS: [&str; 6] = [
    "target",
    "node_modules",
    "docs/book",
    "fuzz/seeds",
    "corpus/cases",
    "chaos-tests/released",
];
/// Extensions of the files that may refer to the documentation; scripts have none. SQL is excluded because migrations
/// cannot be changed.
const SOURCE_EXTENSIONS: [&str; 9] = ["rs", "py", "sh", "js", "css", "proto", "toml", "yaml", ""];

/// Returns a message with the location of each broken link in the repository.
pub(crate) fn check(root: &Path) -> Result<Vec<String>> {
    let mut broken_links = Vec::new();
    for file in list_files(root)? {
        let name = file.strip_prefix(root)?;
        let extension = name.extension().and_then(|text| text.to_str()).unwrap_or_default();
        let is_page = extension == "md" && (name.starts_with("docs") || name.parent() == Some(Path::new("")));
        let is_source = SOURCE_EXTENSIONS.contains(&extension);
        if !is_page && !is_source {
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
            if let Some(missing_kind) = find_missing(&path, anchor) {
                broken_links.push(format!(
                    "{}:{line}: {target} points to a missing {missing_kind}",
                    name.display()
                ));
            }
        }
    }
    Ok(broken_links)
}

/// Returns the files below a directory, except hidden files, build output and test data.
pub(crate) fn list_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))? {
        let entry = entry?;
        let path = entry.path();
        let kind = entry.file_type()?;
        let is_hidden = entry.file_name().to_string_lossy().starts_with('.');
        if is_hidden || SKIPPED_DIRS.iter().any(|suffix| path.ends_with(suffix)) {
            continue;
        }
        if kind.is_dir() {
            found.extend(list_files(&path)?);
        } else if kind.is_file() {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// Returns which part of a link target does not exist: "file", "heading" or `None`.
fn find_missing(path: &Path, anchor: &str) -> Option<&'static str> {
    if !path.exists() {
        return Some("file");
    }
    let has_anchor = |page: String| anchors(&page).contains(anchor);
    let exists = anchor.is_empty() || std::fs::read_to_string(path).is_ok_and(has_anchor);
    (!exists).then_some("heading")
}

/// Returns the lines of a page that are outside code blocks, with their line numbers.
fn prose_lines(page: &str) -> Vec<(usize, &str)> {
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

/// Returns the relative targets of a page's inline links and images, with their line numbers.
fn links(page: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for (number, line) in prose_lines(page) {
        // Every second piece is an inline code span, which is skipped.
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

/// Returns the `docs/` paths that a source file mentions in comments and messages, with their line numbers.
fn citations(source: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for (index, line) in source.lines().enumerate().filter(|(_, line)| line.contains(".md")) {
        for word in line.split(|c: char| !c.is_alphanumeric() && !"/.#-_".contains(c)) {
            if word.starts_with("docs/") && word.contains(".md") {
                found.push((index + 1, word.trim_end_matches('.')));
            }
        }
    }
    found
}

/// Returns the anchors of a page's headings, as mdBook and GitHub generate them.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (_, line) in prose_lines(page) {
        let title = line.trim_start_matches('#');
        if !line.starts_with('#') || !title.starts_with(' ') {
            continue;
        }
        let mut plain = title.trim().to_lowercase().replace(' ', "-");
        plain.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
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
    fn citations_exclude_trailing_punctuation() {
        let source = "// See docs/development/testing.md#seeds.\n\
            // (`docs/development/glossary.md`), https://example.org/docs/a.md";
        let expected = [
            (1, "docs/development/testing.md#seeds"),
            (2, "docs/development/glossary.md"),
        ];
        assert_eq!(citations(source), expected);
    }

    #[test]
    fn anchors_are_generated_from_headings() {
        let page = "# With `cfy` of 4.x\n```\n# code\n```\n#none\n## Again\n### Again";
        let found: Vec<String> = anchors(page).into_iter().collect();
        assert_eq!(found, ["again", "again-1", "with-cfy-of-4x"]);
    }

    #[test]
    fn missing_files_and_headings_are_reported() {
        let docs = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../../../docs");
        assert_eq!(find_missing(&docs.join("SUMMARY.md"), "summary"), None);
        assert_eq!(find_missing(&docs.join("SUMMARY.md"), "nothing"), Some("heading"));
        assert_eq!(find_missing(&docs.join("nothing.md"), ""), Some("file"));
    }
}
