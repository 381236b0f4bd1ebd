"""Lists of versions, as boto3, rclone and Python's s3fs read them. The cluster is mounted at `mount`, and the key is that of an admin."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import requests
from botocore import UNSIGNED
from conftest import Bucket, connect, eggsctl, refused, until


@pytest.fixture
def versioned(bucket):
    bucket.put_bucket_versioning(VersioningConfiguration={"Status": "Enabled"})
    return bucket


def pages(bucket, size, **more):
    return bucket.client.get_paginator("list_object_versions").paginate(Bucket=bucket.name, MaxKeys=size, **more)


def entries(page):
    return page.get("Versions", []) + page.get("DeleteMarkers", [])


def listed(bucket, **more):
    """Keys with the contents of their versions, `None` for a marker, and common prefixes. Pages of one item give the order."""
    found = []
    for page in pages(bucket, 1, **more):
        found += [(one["Key"], bucket.get(one["Key"], VersionId=one["VersionId"])) for one in page.get("Versions", [])]
        found += [(one["Key"], None) for one in page.get("DeleteMarkers", [])]
        found += [one["Prefix"] for one in page.get("CommonPrefixes", [])]
    whole = bucket.list_object_versions(**more)
    assert len(entries(whole) + whole.get("CommonPrefixes", [])) == len(found)
    assert sorted(one["Key"] for one in entries(whole) if one["IsLatest"]) == sorted({one["Key"] for one in entries(whole)})
    return found


def drop(bucket, versions):
    answer = bucket.delete_objects(Delete={"Objects": [{"Key": one["Key"], "VersionId": one["VersionId"]} for one in versions]})
    assert "Errors" not in answer


def test_the_marker_null_moves_to_the_top_and_is_deleted_by_its_id(versioned):
    """The comparison with MinIO leaves out both requests."""
    for contents in b"1", b"2":
        versioned.put("k", contents)
        versioned.put_bucket_versioning(VersioningConfiguration={"Status": "Suspended"})
        versioned.delete_object(Key="k")
        versioned.put_bucket_versioning(VersioningConfiguration={"Status": "Enabled"})
    assert listed(versioned) == [("k", None), ("k", b"2"), ("k", b"1")]
    versioned.delete_object(Key="k", VersionId="null")
    assert listed(versioned) == [("k", b"2"), ("k", b"1")]


def test_a_mount_saves_versions_and_rm_r_leaves_them(versioned):
    top = Path("mount", versioned.name)
    until(top.exists)
    (top / "a/b").mkdir(parents=True)
    for contents in b"1", b"2":
        (top / "a/b/saved").write_bytes(contents)
    # An editor renames a new file over the old one, and its temporary name was a key, too.
    (top / "a/b/new").write_bytes(b"3")
    (top / "a/b/new").rename(top / "a/b/saved")
    saves = [("a/b/saved", contents) for contents in (b"3", b"2", b"1")]
    renamed = [("a/b/new", None), ("a/b/new", b"3")]
    until(lambda: listed(versioned) == renamed + saves)

    shutil.rmtree(top / "a")
    until(lambda: versioned.keys() == [])
    assert listed(versioned)[2:] == listed(versioned, Prefix="a/b/s") == [("a/b/saved", None), *saves]
    assert listed(versioned, Delimiter="/") == ["a/"]

    # These are other directories, with the same path.
    (top / "a/b").mkdir(parents=True)
    (top / "a/b/saved").write_bytes(b"4")
    until(lambda: listed(versioned) == [*renamed, ("a/b/saved", b"4"), ("a/b/saved", None), *saves])


def test_keys_come_in_order_from_both_their_names(versioned):
    for key, body in ("a", b"1"), ("a/x", b"2"), ("a", b"3"), ("a-b", b"4"), ("dir/", b""), ("ü +&", b"5"):
        versioned.put(key, body)
    versioned.delete_object(Key="a/x")
    of_a = [("a", b"3"), ("a", b"1")]
    assert listed(versioned) == [*of_a, ("a-b", b"4"), ("a/x", None), ("a/x", b"2"), ("dir/", b""), ("ü +&", b"5")]
    assert listed(versioned, Delimiter="/") == [*of_a, ("a-b", b"4"), "a/", "dir/", ("ü +&", b"5")]
    assert listed(versioned, Prefix="a", Delimiter="-") == [*of_a, "a-", ("a/x", None), ("a/x", b"2")]

    # boto3 does not show the order of versions and markers among each other.
    url = versioned.client.generate_presigned_url("list_object_versions", {"Bucket": versioned.name, "Prefix": "a"})
    assert re.findall("<(Version|DeleteMarker)>", requests.get(url).text) == ["Version"] * 3 + ["DeleteMarker", "Version"]

    drop(versioned, entries(versioned.list_object_versions(Prefix="a/")))
    assert listed(versioned, Prefix="a", Delimiter="/") == [*of_a, ("a-b", b"4")]


def test_a_list_goes_on_after_a_version_that_was_deleted(versioned):
    # More than one read of a directory brings.
    ids = [versioned.put("d/long")["VersionId"] for _ in range(140)][::-1]
    ids.append(versioned.put("d/next")["VersionId"])
    assert [one["VersionId"] for page in pages(versioned, 50) for one in entries(page)] == ids

    def after(id):
        return versioned.list_object_versions(KeyMarker="d/long", VersionIdMarker=id, MaxKeys=1)["Versions"][0]["VersionId"]

    assert [after(ids[n]) for n in (0, 100, 139)] == [ids[1], ids[101], ids[140]]
    versioned.delete_object(Key="d/long", VersionId=ids[100])
    assert after(ids.pop(100)) == ids[100]
    for wrong in {"VersionIdMarker": ids[0]}, {"KeyMarker": "d/long", "VersionIdMarker": "1.2"}:
        with refused("InvalidArgument"):
            versioned.list_object_versions(**wrong)

    dropped = []
    for page in pages(versioned, 50):
        dropped += [one["VersionId"] for one in entries(page)]
        drop(versioned, entries(page))
    assert dropped == ids
    assert listed(versioned, Delimiter="/") == []
    versioned.delete_bucket()


def test_a_directory_has_versioning_of_its_own(bucket):
    eggsctl(f"mkdir /{bucket.name}/kept")
    eggsctl(f"policy set /{bucket.name}/kept versioning=on")
    for key in "kept/a", "plain/a":
        for body in b"1", b"2":
            bucket.put(key, body)
    assert listed(bucket) == [("kept/a", b"2"), ("kept/a", b"1"), ("plain/a", b"2")]


def test_unsigned_lists_of_versions_need_the_grant_for_history(versioned):
    unsigned = Bucket(connect(signature_version=UNSIGNED), versioned.name)
    for body in b"1", b"2":
        versioned.put("key", body)

    def status(query):
        return requests.get(f"{os.environ['AWS_ENDPOINT_URL']}/{versioned.name}?{query}").status_code

    eggsctl(f"grant anonymous /{versioned.name} reader")
    until(lambda: status("list-type=2") == 200)
    assert status("versions") == status("versions&key-marker=key&version-id-marker=null") == 403
    eggsctl(f"grant anonymous-history /{versioned.name} reader")
    until(lambda: status("versions") == 200)
    assert listed(unsigned) == [("key", b"2"), ("key", b"1")]


def run(*words):
    return subprocess.run(words, stdout=subprocess.PIPE, check=True, text=True).stdout


def test_rclone_reads_and_purges_old_versions(versioned):
    def rclone(*words):
        endpoint = f"--s3-endpoint={os.environ['AWS_ENDPOINT_URL']}"
        return run("rclone", *words, endpoint, "--s3-provider=Other", "--s3-env-auth", "--s3-list-chunk=2", "--retries=1", "--quiet")

    remote = f":s3:{versioned.name}"
    for key, body in ("a/file.txt", b"first"), ("a/file.txt", b"second"), ("b/gone.txt", b"deleted"):
        versioned.put(key, body)
    versioned.delete_object(Key="b/gone.txt")
    assert rclone("lsf", "-R", "--files-only", remote) == "a/file.txt\n"
    names = sorted(rclone("lsf", "-R", "--files-only", "--s3-versions", remote).split())
    assert [rclone("cat", "--s3-versions", f"{remote}/{name}") for name in names] == ["first", "second", "deleted"]
    rclone("backend", "cleanup-hidden", remote)
    assert listed(versioned) == [("a/file.txt", b"second")]


S3FS = """
import sys
import s3fs

files = s3fs.S3FileSystem(version_aware=True)
path = f"{sys.argv[1]}/a/file"
for contents in b"first", b"second":
    files.pipe(path, contents)
assert len(files.ls(f"{sys.argv[1]}/a", versions=True)) == 2
ids = [version["VersionId"] for version in files.object_version_info(path)]
files.rm(path)
assert not files.exists(path)
print(*(files.open(path, version_id=id).read().decode() for id in ids))
"""


def test_s3fs_reads_old_versions(versioned):
    assert run(os.environ["EGGS_TEST_S3FS_PYTHON"], "-c", S3FS, versioned.name) == "second first\n"
