//! Detects and decodes the text encodings that editors commonly use.

use std::io::{Error, ErrorKind};

/// Decodes a file as UTF-8 or UTF-16, depending on its first bytes. A byte order mark is removed.
///
/// # Errors
/// [`ErrorKind::InvalidData`] if the file has another encoding. For invalid UTF-8, the message includes the line
/// number.
pub fn decode(bytes: Vec<u8>) -> Result<String, Error> {
    match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        // Without a byte order mark, a zero byte indicates UTF-16, because files start with an ASCII character and
        // contain no NUL.
        [1..=255, 0, ..] => decode_utf16(&bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => decode_utf16(&bytes, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => decode_utf8(rest.to_vec()),
        _ => decode_utf8(bytes),
    }
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, Error> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().map(|pair| unit(*pair)).collect();
    let text = String::from_utf16(&units).ok().filter(|_| rest.is_empty());
    text.ok_or_else(|| {
        Error::new(
            ErrorKind::InvalidData,
            "the file has a UTF-16 byte order mark but is not valid UTF-16",
        )
    })
}

fn decode_utf8(bytes: Vec<u8>) -> Result<String, Error> {
    String::from_utf8(bytes).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = 1 + valid.iter().filter(|byte| **byte == b'\n').count();
        let message = format!("line {line} is not valid UTF-8: save the file as UTF-8");
        Error::new(ErrorKind::InvalidData, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_utf8_and_utf16_with_and_without_bom() {
        let text = "inputs: {ähre: {}}";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let with = |bom: &[u8], rest: &[u8]| decode([bom, rest].concat());
        for (bom, rest) in [
            (&[][..], text.as_bytes()),
            (&[0xef, 0xbb, 0xbf], text.as_bytes()),
            (&[0xff, 0xfe], &little),
            (&[0xfe, 0xff], &big),
            (&[], &little),
            (&[], &big),
        ] {
            assert_eq!(with(bom, rest).unwrap(), text);
        }
        assert!(with(&[0xff, 0xfe], &little[1..]).is_err());
        let error = with(b"a: b\nc: caf", &[0xe9]).unwrap_err().to_string();
        assert!(error.contains("line 2"), "{error}");
        assert_eq!(decode(Vec::new()).unwrap(), "");
    }
}
