//! Renders the difference between two texts, line by line.

use std::time::Duration;

use maud::{Markup, html};
use similar::{ChangeTag, TextDiff};

const CONTEXT_LINES: usize = 3;
const MAX_SHOWN_LINES: usize = 400;
/// After this time, the rest of the difference is approximated. It stays correct, but may be longer.
const DIFF_TIMEOUT: Duration = Duration::from_millis(50);

pub(super) fn render_line_diff(name: &str, old: &str, new: &str) -> Markup {
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old, new);
    let mut lines = Vec::new();
    for hunk in diff.grouped_ops(CONTEXT_LINES) {
        lines.extend((!lines.is_empty()).then_some(None));
        lines.extend(hunk.iter().flat_map(|operation| diff.iter_changes(operation)).map(Some));
    }
    html! { pre.diff tabindex="0" role="group" aria-label={"Difference of " (name)} {
        @for line in lines.iter().take(MAX_SHOWN_LINES) {
            @match line.as_ref().map(|line| (line.tag(), with_visible_end(line.value()))) {
                Some((ChangeTag::Delete, text)) => del { "− " (text) },
                Some((ChangeTag::Insert, text)) => ins { "+ " (text) },
                Some((ChangeTag::Equal, text)) => span { "  " (text) },
                None => span.dim { "  …" },
            }
        }
        @if lines.len() > MAX_SHOWN_LINES { span.dim { "  … and " (lines.len() - MAX_SHOWN_LINES) " more lines" } }
    } }
}

/// Marks an unusual end of a line, which may be all that has changed.
fn with_visible_end(line: &str) -> String {
    match line.strip_suffix('\n') {
        Some(text) => text.replace('\r', " [CR]"),
        None => format!("{line} [no line break]"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_lines_and_their_neighbours_are_shown_as_text() {
        let old = String::from_iter((0..20).map(|number| format!("line {number}\n")));
        let html = render_line_diff("file", &old, &old.replace("line 10", "<b>")).into_string();
        assert!(html.contains("<del>− line 10</del><ins>+ &lt;b&gt;</ins>"), "{html}");
        assert!(html.contains("line 7") && !html.contains("line 6"), "{html}");
        let html = render_line_diff("file", "a\r\nb", "a\nb\n").into_string();
        assert!(html.contains("− a [CR]</del><del>− b [no line break]</del>"), "{html}");
    }
}
