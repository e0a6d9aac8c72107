"""Benchmarks of dispatch rate, worker throughput and latency, compared with minimal baselines."""
