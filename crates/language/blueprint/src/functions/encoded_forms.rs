//! The spellings of a secret in URLs, in unquoted words of the shell, and in Base64.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use percent_encoding::percent_encode_byte;

/// The punctuation that common encoders leave as it is: none, RFC 3986, Python's `quote`, and JavaScript's encoders
/// of components and of forms.
const UNESCAPED_IN_URLS: [&str; 5] = ["", "-._~", "-._~/", "-._~!*'()", "-._*"];
/// The characters before which `printf %q` puts a backslash. At the start of a word, it also escapes `#` and `~`.
const SPECIAL_IN_SHELL: &str = " !\"$&'()*,;<>?[\\]^`{|}";
/// Shorter pieces of Base64 would occur in unrelated data.
const MIN_BASE64_BYTES: usize = 8;
const MAX_OVERLAPPING_BYTES: usize = 256;
/// The line lengths of the programs `openssl` and `base64`.
const BASE64_LINE_LENGTHS: [usize; 2] = [64, 76];

pub(super) fn percent_encoded(text: &str) -> Vec<String> {
    let mut forms = Vec::new();
    for unescaped in UNESCAPED_IN_URLS {
        let mut upper = String::new();
        let mut lower = String::new();
        for byte in text.bytes() {
            if byte.is_ascii_alphanumeric() || unescaped.as_bytes().contains(&byte) {
                upper.push(byte.into());
                lower.push(byte.into());
            } else {
                upper.push_str(percent_encode_byte(byte));
                lower.push_str(&percent_encode_byte(byte).to_ascii_lowercase());
            }
        }
        forms.extend([upper.replace("%20", "+"), lower.replace("%20", "+"), upper, lower]);
    }
    forms
}

pub(super) fn shell_word(text: &str) -> String {
    let mut word = String::new();
    for character in text.chars() {
        if SPECIAL_IN_SHELL.contains(character) || word.is_empty() && "#~".contains(character) {
            word.push('\\');
        }
        word.push(character);
    }
    word
}

/// Returns the encoded text, its lines, and what remains of it within other encoded data, such as `user:password`.
pub(super) fn base64_encoded(text: &str) -> Vec<String> {
    let mut forms = Vec::new();
    for engine in [STANDARD, URL_SAFE] {
        forms.push(engine.encode(text));
        // Three bytes become four characters, so the encoding depends on the number of bytes that precede the text.
        for offset in 0..3 {
            let encoded = engine.encode([&vec![0; offset], text.as_bytes()].concat());
            let first = (8 * offset).div_ceil(6);
            let end = 8 * (offset + text.len()) / 6;
            forms.extend(encoded.get(first..end).map(str::to_owned));
        }
    }
    let whole = STANDARD.encode(text);
    let independent = &whole[..8 * text.len() / 6];
    for length in BASE64_LINE_LENGTHS {
        let lines = independent.as_bytes().chunks(length);
        forms.extend(lines.map(|line| String::from_utf8_lossy(line).into_owned()));
    }
    forms.extend(pieces_between_line_breaks(text));
    forms.retain(|form| form.len() >= MIN_BASE64_BYTES);
    forms
}

/// Returns pieces of the encoded text that are short enough to fit between line breaks, wherever those fall. Lines end
/// after a group of four characters. The pieces of a long text do not overlap, so that its mask stays small.
fn pieces_between_line_breaks(text: &str) -> Vec<String> {
    let (piece_bytes, step) = if text.len() <= MAX_OVERLAPPING_BYTES {
        (6, 1)
    } else {
        (12, 4)
    };
    let pieces = text.as_bytes().windows(piece_bytes).step_by(step);
    pieces.map(|piece| STANDARD.encode(piece)).collect()
}
