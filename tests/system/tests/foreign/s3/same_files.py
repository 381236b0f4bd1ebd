"""A file has the same date, folder and links through S3 and in the mount in the working directory."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from botocore import UNSIGNED
from conftest import Bucket, connect, eggsctl, refused, until

IN_2019_NS = 1_560_000_000_250_000_000
IN_2019 = {"mtime": "1560000000.25"}


def mtime_ns(bucket, key):
    return json.loads(eggsctl(f"stat --json /{bucket.name}/{key}"))["mtime_ns"]


def mounted(bucket):
    top = Path("mount", bucket.name)
    until(top.exists)
    return top


def test_a_stated_time_is_the_date_of_the_file_but_not_last_modified(bucket):
    began = time.time() - 2
    bucket.put("put", b"x", Metadata=IN_2019)
    upload, parts = bucket.start_upload("parts", [b"x"], Metadata=IN_2019)
    bucket.complete_multipart_upload(MultipartUpload=parts, **upload)
    bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/put")
    bucket.put("touched", b"x")
    eggsctl(f"chmod 640 /{bucket.name}/touched")
    bucket.copy_object(Key="touched", CopySource=f"{bucket.name}/touched", MetadataDirective="REPLACE", Metadata=IN_2019)
    assert json.loads(eggsctl(f"stat --json /{bucket.name}/touched"))["mode"].endswith("640")
    for key in "put", "parts", "copy", "touched":
        head = bucket.head_object(Key=key, IfModifiedSince="2020-01-01T00:00:00Z")
        assert (mtime_ns(bucket, key), head["Metadata"]) == (IN_2019_NS, IN_2019)
        assert head["LastModified"].timestamp() >= began
    bucket.put("odd", Metadata={"mtime": "soon"})
    assert bucket.head_object(Key="odd")["Metadata"] == {"mtime": "soon"}


def touch(bucket, key):
    bucket.copy_object(Key=key, CopySource=f"{bucket.name}/{key}", MetadataDirective="REPLACE", Metadata=IN_2019)


def test_setting_a_time_never_restores_old_contents(bucket):
    bucket.put("key", b"first")
    with ThreadPoolExecutor() as pool:
        for number in range(20):
            touches = [pool.submit(touch, bucket, "key") for _ in range(3)]
            bucket.put("key", b"%d" % number)
            for touched in touches:
                touched.result()
            assert bucket.get("key") == b"%d" % number


def test_setting_a_time_copies_no_data(bucket):
    eggsctl(f"policy set /{bucket.name} share=off")
    bucket.put("key", bytes(1 << 20), Metadata={"mtime": "1000000000"})
    inode = json.loads(eggsctl(f"stat --json /{bucket.name}/key"))["inode"]
    touch(bucket, "key")
    assert json.loads(eggsctl(f"stat --json /{bucket.name}/key"))["inode"] == inode
    assert bucket.head_object(Key="key")["Metadata"] == IN_2019


def test_a_date_from_a_mount_is_metadata(bucket):
    bucket.put("stated", b"x", Metadata={"mtime": "1000000000"})
    bucket.put("bare", b"x")
    top = mounted(bucket)
    (top / "written").write_bytes(b"x")
    for key in "stated", "bare", "written":
        os.utime(top / key, ns=(IN_2019_NS, IN_2019_NS))
        until(lambda: bucket.head_object(Key=key)["Metadata"] == IN_2019)
        bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/{key}")
        assert (mtime_ns(bucket, "copy"), bucket.head_object(Key="copy")["Metadata"]) == (IN_2019_NS, IN_2019)


def test_an_object_is_not_modified_by_the_keys_below_it(bucket):
    def last_modified():
        listed = bucket.list_objects_v2(MaxKeys=1)["Contents"][0]["LastModified"]
        assert bucket.head_object(Key="a")["LastModified"] == listed.replace(microsecond=0)
        return listed

    bucket.put("first", b"x")
    eggsctl(f"mv /{bucket.name}/first /{bucket.name}/a")
    before = last_modified()
    # HEAD has whole seconds.
    time.sleep(1)
    bucket.put("a/b")
    assert last_modified() == before
    bucket.delete_object(Key="a/b")
    assert last_modified() == before


def test_a_folder_from_a_mount_survives_its_last_file(bucket):
    inbox = mounted(bucket) / "inbox"
    inbox.mkdir()
    (inbox / "scan").write_bytes(b"x")
    for _ in range(2):
        bucket.delete_object(Key="inbox/scan")
        assert (bucket.keys(), eggsctl(f"ls /{bucket.name}").strip(b"/\n")) == ([], b"inbox")
        bucket.put("inbox/scan")


def test_links_within_a_bucket_are_listed_and_read(bucket):
    top = mounted(bucket)
    for directory in "blobs", "snapshots/main", "step-9", "x", "y":
        (top / directory).mkdir(parents=True)
    for path in "blobs/1", "step-9/w", "x/f":
        (top / path).write_text(path)
    links = {"snapshots/main/model": "../../blobs/1", "latest": "step-9", "latest-w": "./latest/../latest/w", "x/y": "../y", "y/x": "../x"}
    omitted = {"self": "self", "dangling": "nothing", "out": f"../{bucket.name}/x/f", "absolute": f"/{bucket.name}/x/f", "x/up": ".."}
    for path, target in (links | omitted).items():
        (top / path).symlink_to(target)
    contents = {"blobs/1": "blobs/1", "snapshots/main/model": "blobs/1", "x/f": "x/f", "y/x/f": "x/f"}
    contents |= dict.fromkeys(["latest-w", "latest/w", "step-9/w"], "step-9/w")
    until(lambda: bucket.keys() == sorted(contents))
    assert bucket.keys(PaginationConfig={"PageSize": 1}) == sorted(contents)
    assert bucket.keys(Delimiter="/") == ["blobs/", "latest-w", "latest/", "snapshots/", "step-9/", "x/", "y/"]
    assert (bucket.keys(Prefix="latest/"), bucket.keys(Prefix="y/x/")) == (["latest/w"], ["y/x/f"])
    for entry in bucket.list_objects_v2()["Contents"]:
        found = bucket.get_object(Key=entry["Key"])
        assert (found["Body"].read().decode(), found["ETag"]) == (contents[entry["Key"]], entry["ETag"])
        assert found["LastModified"] == entry["LastModified"].replace(microsecond=0)
    for key in *omitted, "latest", "latest-w/", "self/a":
        with refused("NoSuchKey"):
            bucket.get(key)
    bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/latest/w")
    bucket.delete_object(Key="latest/w")
    assert bucket.get("copy") == bucket.get("step-9/w") == b"step-9/w"

    # Pointing a link at an older file is a change of its key.
    seen = bucket.head_object(Key="latest-w")["LastModified"]
    (top / "next").symlink_to("blobs/1")
    (top / "next").rename(top / "latest-w")
    until(lambda: bucket.get("latest-w") == b"blobs/1")
    assert bucket.get("latest-w", IfModifiedSince=seen) == b"blobs/1"


def test_a_link_gives_no_access_to_its_target(bucket):
    top = mounted(bucket)
    for directory in "open", "closed", "unlisted":
        (top / directory).mkdir()
        (top / directory / "f").write_text(directory)
    for name, target in {"own": "f", "file": "../closed/f", "closed": "../closed", "unlisted": "../unlisted"}.items():
        (top / "open" / name).symlink_to(target)
    (top / "closed/sub").mkdir()
    for name in "sub", "missing":
        (top / "open" / f"via-{name}").symlink_to(f"../closed/{name}/../../open/f")
    (top / "open/dangling").symlink_to("../missing")
    eggsctl(f"grant anonymous /{bucket.name}/open reader")
    visitor = Bucket(connect(signature_version=UNSIGNED), bucket.name)
    # This makes the gateway load the new grant.
    until(lambda: bucket.get_bucket_policy_status()["PolicyStatus"]["IsPublic"])
    assert visitor.keys(Prefix="open/") == visitor.keys(Prefix="open/", Delimiter="/") == ["open/f", "open/own"]
    # The response is the same whether or not a private directory exists.
    for key in "open/via-sub", "open/via-missing", "open/closed", "open/dangling", "closed", "missing":
        with refused("AccessDenied"):
            visitor.get(key)

    key = json.loads(eggsctl("s3 key add --json publisher --role admin"))
    policy = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket.name}/unlisted/*"}
    connect(key["access_key_id"], key["secret_access_key"]).put_bucket_policy(Bucket=bucket.name, Policy=json.dumps({"Statement": policy}))
    eggsctl(f"grant anonymous /{bucket.name}/open reader")
    until(lambda: "/open/*" in bucket.get_bucket_policy()["Policy"])
    assert visitor.keys(Prefix="open/") == ["open/f", "open/own"]
    assert (visitor.get("open/own"), visitor.get("open/unlisted/f")) == (b"open", b"unlisted")
    for name in "file", "closed/f", "closed/missing":
        with refused("AccessDenied"):
            visitor.get(f"open/{name}")
    with refused("AccessDenied"):
        visitor.get_object_tagging(Key="open/unlisted/f")
    for name in "closed", "unlisted":
        with refused("AccessDenied"):
            visitor.keys(Prefix=f"open/{name}/")
