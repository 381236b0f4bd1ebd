"""The properties of a file, what should become of each, and the comparison with what the doors show."""

import collections
import contextlib
import os
import struct
import time
from dataclasses import dataclass
from typing import Callable

import doors
import pytest
from doors import md5, mounted, object_at, run, s3

# These survive every replacement of the contents.
OF_NAME = {"owner", "group", "mode", "acl", "default acl", "label"}
# These survive when root saves the file in a mount, but not an upload.
OF_FILE = {"setuid", "setgid", "xattrs", "tags"}
# These end with the contents. Copies have them.
OF_VERSION = {"contents", "size", "mtime", "type", "headers", "metadata", "etag", "checksum", "capabilities", "source etag"}
# These tell caches that a name has other contents. A copy has its own.
VALIDATORS = {"last modified", "download etag"}
# The last row has the attributes that EggsFS keeps for itself. A mount lists none.
ROWS = OF_NAME | OF_FILE | OF_VERSION | VALIDATORS | {"internal"}

# cap_net_bind_service=p
CAPABILITY = struct.pack("<5I", 0x02000000, 1 << 10, 0, 0, 0)
LABEL = b"system_u:object_r:etc_t:s0\0"

os.umask(0o022)


@dataclass
class Such:
    """Stands for a value that the cluster chooses."""

    text: str
    holds: Callable

    def __eq__(self, value):
        return self.holds(value)

    def __repr__(self):
        return self.text


ANY = Such("anything", lambda _: True)


def only(rows, properties):
    return {row: value for row, value in properties.items() if row in rows}


def new_directory():
    """The properties of a directory that root makes with the umask 022."""
    absent = dict.fromkeys(["acl", "default acl", "label", "capabilities", "source etag"])
    empty = {"xattrs": {}, "metadata": {}, "internal": []}
    return absent | empty | {"owner": 0, "group": 0, "mode": "755", "setuid": False, "setgid": False, "mtime": ANY}


def new_file(contents, replaced=None):
    """The same for a file `*.txt` that is about to be written."""
    old = replaced or {"etag": None, "download etag": None, "last modified": 0}
    # The kernel's clock for files lags a little.
    earliest = int(time.time()) - 1
    return new_directory() | {
        "mode": "644",
        "contents": md5(contents),
        "size": len(contents),
        "mtime": Such("the time of the write", lambda ns: earliest <= ns / 1e9 <= time.time() + 1),
        "type": "text/plain",
        "headers": {},
        "tags": {},
        "checksum": None,
        "etag": Such("a new one that is no wrong MD5", lambda etag: etag != old["etag"] and ("-" in etag or etag == md5(contents))),
        "download etag": Such("a new one", lambda etag: etag != old["download etag"]),
        "last modified": Such("the time of the write", lambda at: max(earliest, old["last modified"] + 1) <= at <= time.time() + 1),
    }


def decorate(path):
    """Gives a file or directory all that does not come with contents, and returns that. The ACL shuts the group out."""
    file = mounted(path)
    os.chown(file, 1002, 2002)
    os.setxattr(file, "user.note", b"mine")
    os.setxattr(file, doors.LABEL, LABEL)
    given = {"owner": 1002, "group": 2002, "xattrs": {"note": "mine"}, "label": LABEL, "acl": "u:1003:6,g::0"}
    if path.endswith("/"):
        file.chmod(0o3700)
        run("setfacl", "-m", "u:1003:rw,d:g:2003:rx", file)
        return given | {"mode": "1760", "setgid": True, "default acl": "g::0,g:2003:5"}
    file.chmod(0o4700)
    run("setfacl", "-m", "u:1003:rw", file)
    os.setxattr(file, doors.CAPABILITIES, CAPABILITY)
    s3.put_object_tagging(**object_at(path), Tagging={"TagSet": [{"Key": "team", "Value": "a b"}]})
    return given | {"mode": "760", "setuid": True, "capabilities": CAPABILITY, "tags": {"team": "a b"}}


def validators(path):
    """What a cache knows of the file."""
    return only(VALIDATORS | {"etag"}, doors.read_by_s3_list(path) | doors.read_by_rest(path))


def next_second():
    """Waits until `Last-Modified`, which has whole seconds, can be later than for all writes so far."""
    time.sleep(1.1)


class Table:
    """Collects the failures of all cells."""

    def __init__(self):
        self.failures = []

    @contextlib.contextmanager
    def cell(self, name):
        try:
            yield
        except (Exception, pytest.fail.Exception) as error:
            self.failures.append(f"{name}: {error!r}")

    def compare(self, cell, path, expected, readers=doors.READERS):
        """Reads `path` through the doors. Returns its properties, with the values that the cluster has chosen."""
        expected = dict(expected)
        wrong = collections.defaultdict(list)
        for read in readers:
            if path.endswith("/") and read not in doors.DIRECTORY_READERS:
                continue
            with self.cell(f"{cell}, {read.__name__}"):
                for row, value in read(path).items():
                    if expected[row] == value:
                        # The other doors must agree with this one.
                        expected[row] = value
                    else:
                        wrong[f"{row} is {value!r}, not {expected[row]!r}"].append(read.__name__)
        self.failures += [f"{cell}: {text} ({', '.join(readers)})" for text, readers in wrong.items()]
        return expected

    def assert_right(self):
        if self.failures:
            pytest.fail("\n".join([f"{len(self.failures)} failures", *self.failures]), pytrace=False)
