"""Puts a real cluster through random work, operator actions and faults. See docs/development/lifetime.md."""
