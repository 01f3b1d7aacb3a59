//! Encodes the targets of symbolic links for the store, which accepts only links that stay inside its tree.
//!
//! A virtualenv needs links such as `bin/python -> /usr/bin/python3`. Such a target is stored as
//! `.conclave-link/%2Fusr%2Fbin%2Fpython3`. No path can have that prefix, so the stored link leads nowhere.

use conclave_cluster_state::files::LinkTarget;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};

const PREFIX: &str = ".conclave-link/";
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b'/').add(b'.');

pub(super) fn encode(target: &[u8]) -> LinkTarget {
    let is_plain_part = |part: &str| !matches!(part, "" | "." | "..");
    let is_plain = |text: &str| !text.starts_with(PREFIX) && text.split('/').all(is_plain_part);
    if str::from_utf8(target).is_ok_and(is_plain) {
        return LinkTarget::new(target);
    }
    LinkTarget::new(format!("{PREFIX}{}", percent_encode(target, ESCAPED)))
}

pub(super) fn decode(target: &LinkTarget) -> Vec<u8> {
    match target.as_bytes().strip_prefix(PREFIX.as_bytes()) {
        Some(encoded) => percent_decode(encoded).collect(),
        None => target.as_bytes().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::files::FilePath;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_targets_that_may_leave_the_directory_are_encoded() {
        assert_eq!(encode(b"lib/python3").as_bytes(), b"lib/python3");
        assert_eq!(encode(b"/usr/bin").as_bytes(), b".conclave-link/%2Fusr%2Fbin");
        assert_eq!(encode(b"..").as_bytes(), b".conclave-link/%2E%2E");
    }

    proptest! {
        #[test]
        fn every_target_round_trips_and_stays_inside(
            target in prop::string::bytes_regex(r"(\.conclave-link/)?(?-u:[./%2Fa\xff]){1,12}").unwrap(),
        ) {
            let encoded = encode(&target);
            prop_assert!(encoded.stays_inside(&FilePath::new("link").unwrap()));
            prop_assert!(str::from_utf8(encoded.as_bytes()).is_ok());
            prop_assert_eq!(decode(&encoded), target);
        }
    }
}
