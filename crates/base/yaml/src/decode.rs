//! Texts as people's programs save them.

use std::io::{Error, ErrorKind};

/// The text of a file: in UTF-8, or in UTF-16, as its first bytes tell. A byte order mark is no part of it.
///
/// # Errors
/// [`ErrorKind::InvalidData`] when it is in another encoding; the error says where that shows.
pub fn decode(bytes: Vec<u8>) -> Result<String, Error> {
    match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => wide(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => wide(rest, u16::from_be_bytes),
        // Without a mark: texts begin with a letter or a sign of ASCII, and none has a zero in it.
        [1..=255, 0, ..] => wide(&bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => wide(&bytes, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => narrow(rest.to_vec()),
        _ => narrow(bytes),
    }
}

fn wide(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, Error> {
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

fn narrow(bytes: Vec<u8>) -> Result<String, Error> {
    String::from_utf8(bytes).map_err(|error| {
        let good = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = 1 + good.iter().filter(|byte| **byte == b'\n').count();
        let message = format!("line {line} is not valid UTF-8: save the file as UTF-8");
        Error::new(ErrorKind::InvalidData, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_read_as_they_are_saved() {
        let text = "inputs: {ähre: {}}";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let with = |mark: &[u8], rest: &[u8]| decode([mark, rest].concat());
        for (mark, rest) in [
            (&[][..], text.as_bytes()),
            (&[0xef, 0xbb, 0xbf], text.as_bytes()),
            (&[0xff, 0xfe], &little),
            (&[0xfe, 0xff], &big),
            (&[], &little),
            (&[], &big),
        ] {
            assert_eq!(with(mark, rest).unwrap(), text);
        }
        assert!(with(&[0xff, 0xfe], &little[1..]).is_err());
        let old = with(b"a: b\nc: caf", &[0xe9]).unwrap_err().to_string();
        assert!(old.contains("line 2"), "{old}");
        assert_eq!(decode(Vec::new()).unwrap(), "");
    }
}
