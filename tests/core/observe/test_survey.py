"""A look reads every setting that a view keeps, and no password that it does not need."""

from __future__ import annotations

from fnmatch import fnmatchcase

from clusterboot.core.observe.survey import _CONFIG_PATTERNS, _KEPT_SETTINGS, _MIN_REPLICAS, _SECRETS


def is_read(setting):
    return any(fnmatchcase(setting, pattern) for pattern in _CONFIG_PATTERNS)


def test_a_pattern_matches_each_kept_setting():
    read_only_if_needed = _MIN_REPLICAS[-1]
    assert {setting for setting in (*_KEPT_SETTINGS, *_SECRETS) if not is_read(setting)} == {
        read_only_if_needed
    }


def test_no_pattern_matches_the_password_of_a_key_file():
    assert not any(map(is_read, ("tls-key-file-pass", "tls-client-key-file-pass")))
