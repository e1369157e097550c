"""Tests of the tests: when code that keeps users safe is removed, a test must fail.

`rules` lists the most important rules, each with the text to remove (checks.py tries them in turn).
`python -m tests.mutants` mutates everything else that it can, one change at a time.
"""
