//! Byte counts for people.

/// Formats a byte count in the largest unit that leaves it two digits: `512 B`, `2048 MB`, `68 GB`.
pub fn format_size(bytes: u64) -> String {
    let mut units = [(30, "GB"), (20, "MB"), (10, "kB")].into_iter();
    let (shift, unit) = units.find(|(shift, _)| bytes >> shift >= 10).unwrap_or((0, "B"));
    format!("{} {unit}", bytes >> shift)
}

#[cfg(test)]
mod tests {
    #[test]
    fn rounding_hides_less_than_a_tenth_of_a_size() {
        let sizes = [0, 10_239, 10_240, (3 << 30) - 1, 68 << 30];
        let expected = ["0 B", "10239 B", "10 kB", "3071 MB", "68 GB"];
        assert_eq!(sizes.map(super::format_size), expected);
    }
}
