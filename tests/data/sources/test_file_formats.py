"""Intact RDB files are accepted in any form. For anything else, the message says what it is."""

import bz2
import gzip
import lzma
import os
import random
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

from clusterboot.base.crc64 import crc64
from clusterboot.data.sources import rdb_files as reading
from clusterboot.data.sources.file_formats import aof_warnings
from clusterboot.data.sources.rdb_files import rdb_files, read_verified
from clusterboot.errors import ClusterbootError
from tests.data.model import (
    RDB_END,
    RDB_HEADER,
)
from tests.harness.cli import run

RDB = RDB_HEADER + RDB_END
BASE = RDB_HEADER + b"\xfa\x08aof-base\xc0\x01" + RDB_END
PREAMBLE = RDB_HEADER + b"\xfa\x0caof-preamble\xc0\x01" + RDB_END
COMMAND = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$7\r\n\xffbinary\r\n"  # it ends like an RDB file
AOF = Path("data/appendonlydir")


def write(path, data):
    (path := Path(path)).parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return path


def read(path):
    return b"".join(read_verified(*rdb_files([path])))


def problem_with(path):
    with pytest.raises(ClusterbootError) as raised:
        read(path)
    return raised.value.problems[0]


def warnings_for(path):
    return [problem.code for problem in aof_warnings(path, read(path))]


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
@pytest.mark.parametrize("data", [RDB, RDB + b"0a" * 20, RDB + b"\n", b"REDIS0004\xff", PREAMBLE])
def test_an_intact_file_is_accepted(pack, data):
    assert read(write("file", pack(data))) == data


OTHER_FILES = {
    "it is truncated": gzip.compress(RDB[:-1]),
    "its gzip data is truncated": gzip.compress(RDB)[:-5],
    "compressed with xz": lzma.compress(RDB),
    "compressed with bzip2": bz2.compress(RDB),
    "compressed with zstd": b"\x28\xb5\x2f\xfd",
    "joined together": gzip.compress(BASE) * 2,
    "rdbcompression lz4": b"VCS\1\1\0\1\x04\x22\x4d\x18",
    "a zip archive": b"PK\x03\x04",
    "is an AOF": COMMAND,
    "an AOF": PREAMBLE + COMMAND,
}


@pytest.mark.parametrize("words", OTHER_FILES)
def test_the_message_says_what_a_file_is(words):
    assert words in problem_with(write("dump.rdb", OTHER_FILES[words])).message


@pytest.mark.parametrize(
    ("data", "words"), [(RDB[:-1], "it is truncated"), (PREAMBLE + COMMAND[:-3], "an AOF")]
)
def test_a_wrong_ending_is_refused_before_the_whole_file_is_read(data, words):
    with pytest.raises(ClusterbootError) as raised:
        rdb_files([write("dump.rdb", data)])
    assert words in raised.value.problems[0].message


def test_the_hint_unpacks_an_archive():
    with tarfile.open("last night.tgz", "w:gz") as archive:
        archive.add(write("dump.rdb", RDB))
    subprocess.run(["sh", "-c", *problem_with(Path("last night.tgz")).extra_lines], check=True)
    assert read(Path("unpacked/dump.rdb")) == RDB


def test_a_pipe_has_to_be_saved_first():
    os.mkfifo("pipe")
    assert problem_with(Path("pipe")).message == "cannot read pipe: it is a pipe."
    assert "save the data to a file" in run("restore", "-", "t.yaml", stdin="REDIS0010", exit=2).err


def write_aof(later_writes):
    write(AOF / "shop.aof.2.incr.aof", later_writes)
    write(AOF / "shop.aof.manifest", b"file shop.aof.2.base.rdb seq 2 type b\n")
    return write(AOF / "shop.aof.2.base.rdb", BASE)


def test_every_part_of_an_aof_leads_to_the_whole():
    write_aof(COMMAND)
    [[line]] = {problem_with(path).extra_lines for path in (AOF.parent, AOF, *AOF.iterdir())}
    assert " --databases 1024 " in line
    assert line.endswith("--appendfilename shop.aof")
    (AOF / "shop.aof.manifest").unlink()
    assert problem_with(AOF).advice == "copy the whole AOF here, including shop.aof.manifest"


def test_a_base_causes_a_warning_unless_it_is_known_to_be_complete():
    assert warnings_for(write_aof(b"")) == []
    assert warnings_for(write("renamed.rdb", BASE)) == ["aof-is-newer"]


def test_a_dump_that_is_older_than_its_aof_causes_a_warning():
    write_aof(COMMAND)
    for saved_at, codes in ((b"\0\0\0\0", ["aof-is-newer"]), (b"\0\0\0\xff", [])):
        assert (
            warnings_for(write("data/dump.rdb", RDB_HEADER + b"\xfa\x05ctime\xc2" + saved_at + RDB_END))
            == codes
        )


def with_checksum(contents):
    data = RDB_HEADER + contents + b"\xff"
    return data + crc64(data).to_bytes(8, "little")


def test_the_checksum_does_not_depend_on_how_the_data_is_cut():
    assert crc64(b"123456789") == 0xE9C6D914C4B8D9CA
    data = random.Random(1).randbytes(200_003)
    assert crc64(data) == crc64(data[100_000:], crc64(data[:100_000])) == crc64(data[7:], crc64(data[:7]))


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
@pytest.mark.parametrize("start", [RDB, with_checksum(b"keys")], ids=["no checksum", "checksum"])
def test_an_aof_is_refused_wherever_it_was_cut_off_and_its_chunks_end(monkeypatch, pack, start):
    for chunk_bytes in range(1, 30):
        monkeypatch.setattr(reading, "_CHUNK_BYTES", chunk_bytes)
        for writes in (COMMAND, b"#TS:1700000000\r\n" + COMMAND, b"*3\r\n$99\r\n\xfftruncate"):
            assert "it is an AOF" in problem_with(write("dump.rdb", pack(start + writes))).message


@pytest.mark.parametrize("value", [with_checksum(b"") + COMMAND, with_checksum(b"\xfa") * 2])
def test_a_value_may_hold_an_aof_or_rdb_files(value):
    data = with_checksum(b"key" + value)
    assert read(write("dump.rdb", data)) == data
    assert "it is an AOF" in problem_with(write("dump.rdb", data + COMMAND)).message


@pytest.mark.parametrize("key", [b"id:" + b"a" * 32, b"TS:" + b"1" * 32, b"1" * 42, b"CS" + b"a" * 84])
def test_the_number_255_before_a_key_is_no_end(key):
    data = with_checksum((255).to_bytes(8, "little") + bytes([0, len(key)]) + key)
    assert read(write("dump.rdb", data)) == data


def test_a_base_whose_checksum_ends_like_a_command_is_no_aof():
    data = PREAMBLE[:-2] + b"\r\n"
    assert read(write("dump.rdb", data)) == data


# No Valkey 9.2 has written these. The headers follow its src/compression_stream.h.
@pytest.mark.parametrize(("program", "header"), [("lz4", b"VCS\1\1\0\1"), ("zstd", b"VCS\1\2\0\0\1")])
def test_the_hint_unpacks_the_compressed_dumps_of_several_shards(program, header):
    if not shutil.which(program):
        pytest.skip(f"needs {program}")
    contents = {shard: with_checksum(shard.encode()) for shard in ("a b", "c")}
    for shard, data in contents.items():
        frame = subprocess.run([program, "-c"], input=data, capture_output=True, check=True).stdout
        problem = problem_with(write(f"{shard}/dump.rdb", header + frame))
        subprocess.run(["sh", "-c", *problem.extra_lines], check=True)
    assert {shard: read(Path(f"unpacked/{shard}-dump.rdb")) for shard in contents} == contents


@pytest.mark.parametrize("data", [b"", b"RED", bytes(4096)])
def test_a_blank_file_is_damaged(data):
    assert problem_with(write("dump.rdb", data)).code == "backup-damaged"
