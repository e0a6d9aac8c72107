"""Deploys that change the limits in the code, as a part of the stress test `limits`."""
