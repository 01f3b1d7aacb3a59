//! Fuzzes the YAML parser. Any input must be parsed or rejected, and a parsed document must convert to JSON.

#![no_main]

use conclave_yaml::{Limits, parse};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    if let Ok(node) = parse(text, &Limits::default()) {
        let json = node.to_json().to_string();
        // The JSON output must parse as YAML, unless it has characters that must be escaped in YAML but not in JSON.
        let reparsed = parse(&json, &Limits::default());
        assert!(
            reparsed.is_ok() || json.len() > 1_000 || json.contains(is_not_printable),
            "failed to re-parse {json}: {reparsed:?}"
        );
    }
});

/// Returns whether a character is outside YAML's printable set (YAML 1.1, section 4.1.1).
fn is_not_printable(c: char) -> bool {
    matches!(c, '\x7f'..='\u{84}' | '\u{86}'..='\u{9f}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}
