"""The code that the benchmarks share. It needs only the standard library."""
