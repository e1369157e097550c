"""Tests of the package as a new user installs it: `make package`."""
