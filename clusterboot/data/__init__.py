"""Copies and compares keys: `backup`, `restore`, `compare` and `migrate`."""
