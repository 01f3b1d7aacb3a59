//! How many nodes of a group each decision needs. Raft, the database, the files and the status all count with this.

/// The thresholds of a group of nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quorum {
    size: usize,
}

impl Quorum {
    pub const fn of(size: usize) -> Self {
        Self { size }
    }

    /// Returns how many nodes must have a vote, a commit or a file before it counts.
    pub const fn majority(self) -> usize {
        self.size / 2 + 1
    }

    /// Returns how many nodes include a member of every majority. That many nodes have every acknowledged write between
    /// them, and no write can be acknowledged without one of them. In a group of even size, it is half of the nodes.
    pub const fn overlap(self) -> usize {
        self.size.div_ceil(2)
    }

    /// Returns how many of the `working` nodes can fail before a majority is lost.
    pub const fn spare(self, working: usize) -> usize {
        working.saturating_sub(self.majority())
    }

    /// Returns whether one more node would leave the majority unchanged. Every majority of the group is then also a
    /// majority of the larger group, so that node can help, and its failure does no harm.
    pub const fn has_free_seat(self) -> bool {
        self.majority() == Self::of(self.size + 1).majority()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_of_one_to_five_nodes() {
        let row = |size| {
            let quorum = Quorum::of(size);
            (
                quorum.majority(),
                quorum.overlap(),
                quorum.spare(size),
                quorum.has_free_seat(),
            )
        };
        let expected = [
            (1, 1, 0, false),
            (2, 1, 0, true),
            (2, 2, 1, false),
            (3, 2, 1, true),
            (3, 3, 2, false),
        ];
        assert_eq!([1, 2, 3, 4, 5].map(row), expected);
    }
}
