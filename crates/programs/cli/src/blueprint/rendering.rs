//! Formats the diagnostics of a blueprint for a terminal.

use std::path::Path;

use conclave_blueprint::Diagnostic;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// Returns the path of a diagnostic's file in a form that can be opened from the working directory.
pub(super) fn display_path(main: &Path, diagnostic: &Diagnostic) -> String {
    let beside = main.parent().unwrap_or(Path::new("")).join(&diagnostic.file);
    if diagnostic.file.is_empty() {
        main.display().to_string()
    } else if beside.exists() {
        beside.display().to_string()
    } else {
        diagnostic.file.clone()
    }
}

/// Prints all errors in source order, and then their number.
pub(super) fn print_errors(main: &Path, mut errors: Vec<Diagnostic>) {
    errors.sort_by(|a, b| (&a.file, a.line, a.column).cmp(&(&b.file, b.line, b.column)));
    for diagnostic in &errors {
        eprintln!("{}", render_diagnostic(main, "error", diagnostic));
    }
    eprintln!("{}: {}", main.display(), count(errors.len(), "error"));
}

pub(super) fn count(number: usize, noun: &str) -> String {
    let ending = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{ending}")
}

/// Formats a diagnostic with its source line, as a compiler does.
pub(super) fn render_diagnostic(main: &Path, kind: &str, diagnostic: &Diagnostic) -> String {
    let mut text = format!("{kind}: {}\n", diagnostic.message);
    let margin = diagnostic.line.to_string().len();
    let file = display_path(main, diagnostic);
    if diagnostic.line == 0 {
        text += &format!("{:margin$}--> {file}\n", "");
    } else {
        text += &format!("{:margin$}--> {file}:{}:{}\n", "", diagnostic.line, diagnostic.column);
        text += &format!("{:margin$} |\n{} | {}\n", "", diagnostic.line, diagnostic.source_line);
        text += &format!(
            "{:margin$} | {}\n",
            "",
            underline(&diagnostic.source_line, diagnostic.column as usize)
        );
    }
    if !diagnostic.path.is_empty() {
        text += &format!("{:margin$} = path: {}\n", "", diagnostic.path);
    }
    if let Some(name) = &diagnostic.suggestion {
        text += &format!("{:margin$} = help: did you mean '{name}'?\n", "");
    }
    text
}

/// Returns a line of carets that underlines the word starting at `column`.
fn underline(line: &str, column: usize) -> String {
    let start = line
        .char_indices()
        .nth(column.saturating_sub(1))
        .map_or(line.len(), |(at, _)| at);
    let (before, rest) = line.split_at(start);
    let indent: String = before
        .chars()
        .map(|c| {
            if c == '\t' {
                "\t".to_owned()
            } else {
                " ".repeat(c.width().unwrap_or(0))
            }
        })
        .collect();
    let word = match rest.chars().next().filter(|quote| "'\"".contains(*quote)) {
        Some(quote) => rest[1..].find(quote).map_or(rest, |end| &rest[..end + 2]),
        None => {
            let end = rest.find([' ', ',', ']', '}', '#']).unwrap_or(rest.len());
            rest[..end].trim_end_matches(':')
        }
    };
    indent + &"^".repeat(word.width().max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn underline_aligns_with_tabs_and_wide_characters() {
        assert_eq!(underline("  a: {type: x, b: y}", 6), "     ^^^^^");
        assert_eq!(underline("  a: {type: x, b: y}", 7), "      ^^^^");
        assert_eq!(underline("\tähre: 'a b' # c", 8), "\t      ^^^^^");
        assert_eq!(underline("土: {土: x}", 5), "     ^^");
        assert_eq!(underline("", 1), "^");
    }
}
