"""The inputs, result files and tables that the benchmarks share."""
