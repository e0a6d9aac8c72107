"""Pauses, overrides and corrected costs, as a part of the stress tests `limits` and `chaos`."""
