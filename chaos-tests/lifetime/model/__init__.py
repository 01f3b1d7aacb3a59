"""The checkers. They judge recorded histories, and perform no I/O."""
