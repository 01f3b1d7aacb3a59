"""Tests of the checkers and the step lists. They need no cluster."""
