//! Explains errors that come from characters that look like a space, but are ordinary text in YAML. They usually enter
//! a file when it is copied from a web page or a word processor.

fn name_of(character: char) -> Option<&'static str> {
    match character {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => Some("a no-break space"),
        '\u{200b}' | '\u{2060}' => Some("a zero-width space"),
        '\u{2000}'..='\u{200a}' | '\u{205f}' | '\u{3000}' => Some("a typographic space"),
        _ => None,
    }
}

/// Returns whether a space after this start of a line would be syntax.
fn expects_space(before: &str) -> bool {
    let content = before.trim_end_matches(' ');
    content.is_empty() || content.ends_with([':', '-', ',', '[', '{'])
}

/// Appends the position of a suspicious space to an error message about `text`. A space is suspicious if it is where
/// the syntax needs one, or anywhere in `error_line`, which is 0 if it is unknown.
pub fn explain_unusual_space(message: &mut String, text: &str, error_line: u32) {
    if text.is_ascii() {
        return;
    }
    let lines = text.lines().zip(1_u32..);
    let own_line = lines.clone().find(|(_, number)| *number == error_line);
    for (line, number) in own_line.into_iter().chain(lines) {
        let line = line.split('#').next().unwrap_or_default();
        for ((offset, character), column) in line.char_indices().zip(1_usize..) {
            let Some(name) = name_of(character) else { continue };
            if number != error_line && !expects_space(&line[..offset]) {
                continue;
            }
            let code = u32::from(character);
            let hint = format!(" (line {number}, column {column} has {name}, U+{code:04X}: use an ordinary space)");
            if !message.contains(&hint) {
                message.push_str(&hint);
            }
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_syntax_error_names_the_no_break_space() {
        let error = crate::to_json("a:\u{a0}1\nb: 2\n").unwrap_err();
        assert!(
            error.message.contains("line 1, column 3 has a no-break space"),
            "{error}"
        );
    }

    #[test]
    fn a_no_break_space_within_a_value_is_text() {
        assert_eq!(crate::to_json("size: 5\u{a0}GB").unwrap()["size"], "5\u{a0}GB");
        let error = crate::to_json("size: 5\u{a0}GB\nlist: ]").unwrap_err();
        assert!(!error.message.contains("no-break"), "{error}");
    }
}
