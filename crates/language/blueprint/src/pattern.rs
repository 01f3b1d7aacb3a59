//! Translates the Python regular expressions in blueprints to the syntax of `fancy_regex`.

use fancy_regex::{Error, Regex};

/// Compiles a Python pattern.
///
/// # Errors
/// If the pattern is invalid.
pub(crate) fn compile(pattern: &str) -> Result<Regex, Box<Error>> {
    Regex::new(&translate(pattern)).map_err(Box::new)
}

/// Rewrites the constructs that mean something different in the two dialects. In Python:
/// - `$` also matches before a trailing newline, and `\Z` matches only at the end;
/// - `[`, `&` and `~` are literals in a character class.
fn translate(pattern: &str) -> String {
    let end = if is_multiline(pattern) { "$" } else { r"(?=\n?\z)" };
    let mut result = String::with_capacity(pattern.len());
    let mut characters = pattern.chars().peekable();
    let mut in_class = false;
    while let Some(character) = characters.next() {
        match character {
            '\\' => match characters.next() {
                Some('Z') if !in_class => result.push_str(r"\z"),
                Some(escaped) => result.extend(['\\', escaped]),
                None => result.push('\\'),
            },
            '[' | '&' | '~' if in_class => result.extend(['\\', character]),
            '[' => {
                in_class = true;
                result.push('[');
                result.extend(characters.next_if_eq(&'^'));
                // A `]` in the first position does not close the class.
                if characters.next_if_eq(&']').is_some() {
                    result.push_str(r"\]");
                }
            }
            ']' => {
                in_class = false;
                result.push(']');
            }
            '$' if !in_class => result.push_str(end),
            other => result.push(other),
        }
    }
    result
}

/// Returns whether the multiline flag is set. With it, `$` matches before every newline in both dialects.
fn is_multiline(pattern: &str) -> bool {
    pattern.split("(?").skip(1).any(|rest| {
        let flags: &str = rest.split([')', ':', '-']).next().unwrap_or_default();
        flags.contains('m') && flags.chars().all(|flag| flag.is_ascii_lowercase())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_python() {
        for (pattern, text, matches) in [
            ("^a$", "a\n", true),
            ("^a$", "a\n\n", false),
            (r"^a\Z", "a\n", false),
            ("(?m)^a$", "a\nb", true),
            ("a$b?", "a\n", true),
            ("[$]", "$", true),
            (r"a\$", "a$", true),
            (r"\A[[]", "[", true),
            ("[]a]", "]", true),
            ("[^]a]", "]", false),
            ("[a&&b]", "&", true),
            ("(?P<x>a)(?P=x)", "aa", true),
            ("^a{,2}b", "aab", true),
            ("(?<=a)m$", "am", true),
        ] {
            let found = compile(pattern).unwrap().is_match(text).unwrap();
            assert_eq!(found, matches, "{pattern} {text:?}");
        }
        assert!(compile("(").is_err() && compile("[a").is_err() && compile("\\").is_err());
    }
}
