"""Objects are files: what eggsctl, the disks, and the mount in the working directory show of them."""

import os
import random
import re
import time
from pathlib import Path
from unittest.mock import ANY

import requests
from conftest import MIB, Bucket, eggsctl, refused, until

DATA = random.Random(2).randbytes(11 * MIB)


def blocks_written():
    metrics = requests.get(f"http://{os.environ['EGGS_SHUCKLE']}/metrics").text
    return sum(map(int, re.findall(r"^eggs_blocks_written_total\S* (\d+)", metrics, re.MULTILINE)))


def test_an_object_is_a_file(bucket):
    bucket.put("a/small", b"small", Metadata={"colour": "blue"})
    upload, parts = bucket.start_upload("a/parts", [DATA[: 6 * MIB], DATA[6 * MIB :]])
    bucket.complete_multipart_upload(MultipartUpload=parts, **upload)
    bucket.put("a/bare", b"bare")
    mounted = Path("mount", bucket.name, "a")
    until(mounted.exists)
    for name, body in ("small", b"small"), ("parts", DATA):
        assert eggsctl(f"cat /{bucket.name}/a/{name}") == (mounted / name).read_bytes() == body
    assert os.getxattr(mounted / "small", "user.colour") == b"blue"

    # A change through the mount must not keep the ETag or the checksum of the old bytes.
    before = bucket.head_object(Key="a/small")["ETag"]
    with open(mounted / "small", "r+b") as file:
        file.write(b"S")
    assert bucket.get("a/small") == b"Small"
    assert bucket.head_object(Key="a/small")["ETag"] != before

    # These names are notes only on objects of 0.3.0.
    for name in "bare", "parts":
        os.setxattr(mounted / name, "user.sha256", b"mine")
        with open(mounted / name, "ab") as file:
            file.write(b"more")
        assert bucket.head_object(Key=f"a/{name}")["Metadata"] == {"sha256": "mine", "mtime": ANY}


def test_a_file_is_an_object(s3):
    top = Path("mount/made-by-mount")
    (top / "empty").mkdir(parents=True)
    (top / "written").write_bytes(DATA)
    os.setxattr(top / "written", "user.colour", b"red")
    (top / "link").symlink_to("written")
    eggsctl("put - /made-by-mount/put", b"by eggsctl")
    bucket = Bucket(s3, top.name)
    assert top.name in [entry["Name"] for entry in s3.list_buckets()["Buckets"]]
    assert bucket.keys() == ["empty/", "link", "put", "written"]
    assert (bucket.get("written"), bucket.get("put")) == (DATA, b"by eggsctl")
    head = bucket.head_object(Key="written")
    assert head["Metadata"] == {"colour": "red", "mtime": ANY}
    assert bucket.get("link") == DATA
    bucket.put("written", b"replaced", IfMatch=head["ETag"])
    assert eggsctl("cat /made-by-mount/written") == b"replaced"


def test_no_request_changes_what_is_no_object(s3):
    top = Path("mount/hidden")
    top.mkdir()
    (top / "link").symlink_to("source")
    os.mkfifo(top / "pipe")
    os.mkfifo(top / "linked-pipe")
    os.link(top / "linked-pipe", top / "linked-too")
    names, bucket = os.listdir(top), Bucket(s3, top.name)
    bucket.put("source", b"x")
    uploads = {name: bucket.start_upload(name, [b"x"]) for name in names}
    paths = " ".join(f"/hidden/{name}" for name in names)
    before = eggsctl(f"ls -l {paths}")
    for name, (upload, parts) in uploads.items():
        for attempt in (
            lambda: bucket.put(name, b"x"),
            lambda: bucket.put(name, b"x", IfNoneMatch="*"),
            lambda: bucket.put(f"{name}/"),
            lambda: bucket.put(f"{name}/below"),
            lambda: bucket.copy_object(Key=name, CopySource="hidden/source"),
            lambda: bucket.complete_multipart_upload(MultipartUpload=parts, **upload),
        ):
            with refused("InvalidArgument"):
                attempt()
        bucket.delete_object(Key=name)
        bucket.delete_object(Key=name, IfMatch="*")
        bucket.delete_objects(Delete={"Objects": [{"Key": name}, {"Key": f"{name}/"}]})
    assert (bucket.keys(), eggsctl(f"ls -l {paths}")) == (["link", "source"], before)
    (top / "folder/below").mkdir(parents=True)
    os.setxattr(top / "folder", "user.binary", b"\0")
    bucket.put("folder/")
    bucket.delete_object(Key="folder/")
    assert b"user.binary".hex().encode() in eggsctl("stat --json /hidden/folder")
    with open(top / "unfinished", "wb") as file:
        file.write(b"kept")
        with refused("OperationAborted"):
            bucket.put("unfinished/below")
    assert eggsctl("cat /hidden/unfinished") == b"kept"


def test_copies_and_completions_write_no_block(s3, bucket):
    at_first = blocks_written()
    upload, parts = bucket.start_upload("key", [DATA[: 6 * MIB], DATA[6 * MIB :]])
    written = blocks_written()
    assert written > at_first
    bucket.complete_multipart_upload(MultipartUpload=parts, **upload)
    other = Bucket(s3, "copies")
    other.create_bucket()
    other.copy_object(Key="whole", CopySource=f"{bucket.name}/key")
    upload, parts = other.start_upload("ranges", [])
    for number, text in enumerate([f"1-{7 * MIB}", f"0-{MIB - 1}"], 1):
        part = other.upload_part_copy(PartNumber=number, CopySource="copies/whole", CopySourceRange=f"bytes={text}", **upload)
        parts["Parts"].append({"PartNumber": number, "ETag": part["CopyPartResult"]["ETag"]})
    other.complete_multipart_upload(MultipartUpload=parts, **upload)
    bucket.delete_object(Key="key")
    assert other.get("whole") == DATA
    assert other.get("ranges") == DATA[1 : 7 * MIB + 1] + DATA[:MIB]
    assert blocks_written() == written


def test_a_time_is_a_bucket_that_only_reads(s3, bucket):
    bucket.put("key", b"old")
    second = int(time.time()) + 1
    until(lambda: time.time() > second)
    bucket.put("key", b"new")
    bucket.put("added")
    written = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(second))
    for at in written, written.lower(), second, second * 10**9:
        past = Bucket(s3, f"{bucket.name}--at--{at}")
        assert (past.keys(), past.get("key")) == (["key"], b"old")
    with refused("AccessDenied", "MethodNotAllowed"):
        past.delete_object(Key="key")
    for at in "1s", "today", "2026-12-01", "20991201T180000Z":
        with refused("NoSuchBucket"):
            Bucket(s3, f"{bucket.name}--at--{at}").keys()
    # The code depends on whether the collector has taken a name of `/` since.
    with refused("NoSuchBucket", "InvalidObjectState"):
        Bucket(s3, f"{bucket.name}--at--20011201T180000Z").keys()


def test_a_snapshot_is_a_bucket_that_only_reads(s3, bucket):
    bucket.put("changed", b"old")
    bucket.put("dir/deleted", DATA[:MIB])
    eggsctl(f"snapshot create before /{bucket.name}")
    bucket.put("changed", b"new")
    bucket.put("added")
    bucket.delete_object(Key="dir/deleted")
    past = Bucket(s3, f"{bucket.name}--at--before")
    assert past.keys() == ["changed", "dir/deleted"]
    assert (past.get("changed"), past.get("dir/deleted")) == (b"old", DATA[:MIB])
    for attempt in lambda: past.put("changed"), lambda: past.delete_object(Key="changed"), past.delete_bucket:
        with refused("AccessDenied", "MethodNotAllowed"):
            attempt()
    with refused("NoSuchBucket"):
        Bucket(s3, f"{bucket.name}--at--never").keys()
    bucket.copy_object(Key="restored", CopySource=f"{past.name}/dir/deleted")
    assert (bucket.get("changed"), bucket.get("restored")) == (b"new", DATA[:MIB])
