"""The set-up that all benchmarks share: options, servers, Django and worker processes."""
