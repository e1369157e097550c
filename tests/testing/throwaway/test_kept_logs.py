"""`run --keep-logs` gets the logs of other clusters, also where they cannot be linked."""

from __future__ import annotations

import errno
from pathlib import Path
from types import SimpleNamespace

import pytest

from clusterboot.testing.kept_logs import copy_logs, hand_over_logs


@pytest.mark.parametrize("can_link", [True, False])
def test_the_second_hand_over_adds_the_later_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, can_link: bool
) -> None:
    def other_file_system(*_: object) -> None:
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    if not can_link:
        monkeypatch.setattr(Path, "hardlink_to", other_file_system)
    log = tmp_path / "log"
    other = SimpleNamespace(directory=Path("0123abcd"), logs_by_file_name={"a.log": log}, secrets=["s3cret"])
    for text in ("started\n", "started\nrejected s3cret\n"):
        log.write_text(text)
        hand_over_logs(other, tmp_path, "gw0")
    log.unlink()
    copy_logs(SimpleNamespace(directory=tmp_path, logs_by_file_name={}, secrets=[]), tmp_path / "kept")
    [kept] = tmp_path.glob("kept/*/*")
    assert kept == tmp_path / "kept" / "gw0-0123abcd" / "a.log"
    assert kept.read_text() == "started\nrejected *****\n"
