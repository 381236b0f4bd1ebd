"""A version that is locked through S3 holds in every door. The cluster is mounted in the working directory."""

import errno
import functools
import json
import os
import subprocess
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest
from conftest import Bucket, connect, eggsctl, refused, until
from rights import add_key

TOMORROW = datetime.now(timezone.utc).replace(microsecond=0) + timedelta(days=1)
LOCK = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": TOMORROW}


@functools.cache
def admin():
    return connect(*add_key("locksmith --role admin"))


@pytest.fixture
def vault(bucket):
    name = f"{bucket.name}-vault"
    admin().create_bucket(Bucket=name, ObjectLockEnabledForBucket=True)
    return Bucket(bucket.client, name)


def retention(days, mode="COMPLIANCE"):
    return {"Mode": mode, "RetainUntilDate": TOMORROW + timedelta(days=days)}


def refusal_of(words):
    done = subprocess.run([os.environ["EGGSCTL"], *words.split()], capture_output=True, text=True)
    assert done.returncode == 1, done
    return done.stderr


def test_only_an_admin_lets_writers_lock(bucket):
    bucket.put("f")
    with refused("InvalidRequest"):
        bucket.put("f", **LOCK)
    with refused("InvalidRequest"):
        bucket.put_object_retention(Key="f", Retention=retention(0))
    assert "`object-lock` policy" in refusal_of(f"object-lock /{bucket.name}/f --for 1d")
    with refused("InvalidBucketState"):
        admin().put_object_lock_configuration(Bucket=bucket.name, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    with refused("AccessDenied"):
        bucket.client.create_bucket(Bucket=f"{bucket.name}-own", ObjectLockEnabledForBucket=True)
    with refused("404"):
        bucket.client.head_bucket(Bucket=f"{bucket.name}-own")


def test_no_door_ends_a_locked_version(vault):
    version = {"Key": "d/f", "VersionId": vault.put("d/f", b"locked", **LOCK)["VersionId"]}
    assert vault.head_object(Key="d/f")["ObjectLockRetainUntilDate"] == TOMORROW
    path = f"/{vault.name}/d/f"
    assert "locked until 20" in refusal_of(f"mv {path} /moved")
    mounted = Path(f"mount{path}")
    until(mounted.exists)
    # After these, the mount may hold the directory, and answer changes from memory.
    for number in range(10):
        mounted.with_name(f"beside-{number}").touch()
    with pytest.raises(OSError) as caught:
        mounted.rename(mounted.with_name("g"))
    assert caught.value.errno == errno.EPERM
    mounted.write_bytes(b"saved over it")

    eggsctl(f"rm -r /{vault.name}/d")
    assert "the file is locked until 20" in refusal_of(f"purge --yes /{vault.name}")
    assert "--version-id" in refusal_of(f"object-lock {path}")
    with refused("AccessDenied"):
        vault.delete_object(**version)
    for weaker in retention(-0.5), retention(1, "GOVERNANCE"):
        with refused("AccessDenied"):
            vault.put_object_retention(Retention=weaker, **version)
    vault.put_object_retention(Retention=retention(1), **version)
    assert vault.get_object_retention(**version)["Retention"] == retention(1)
    assert vault.get_object(**version)["Body"].read() == b"locked"
    assert json.loads(eggsctl(f"object-lock {path} --version-id {version['VersionId']} --json"))["locked_until"]


def test_no_directory_takes_a_locked_version_from_its_key(vault):
    top, stage = f"/{vault.name}", f"/{vault.name}-stage"
    version = {"Key": "d/a", "VersionId": vault.put("d/a", b"locked", **LOCK)["VersionId"]}
    eggsctl(f"mkdir {stage} {top}/stage {top}/new {top}/emptied")
    vault.put("emptied/a", **LOCK)
    eggsctl(f"rm {top}/emptied/a")
    for words in (
        f"mv {top}/d {top}-outside",
        f"mv {top}/d {top}/e",
        f"mv {top}/emptied {top}/e",
        f"mv --exchange {stage} {top}/d",
        f"publish {top}/d {stage}",
        f"publish {top}/stage {top}/d",
        f"publish {stage} {top}",
    ):
        assert "`object-lock` policy" in refusal_of(words), words

    mounted = Path(f"mount{top}")
    until((mounted / "d").exists)
    # After these, the mount may hold the directory.
    for number in range(10):
        (mounted / f"beside-{number}").touch()
    for target in "e", "stage/d", "new":
        with pytest.raises(OSError) as caught:
            (mounted / "d").rename(mounted / target)
        assert caught.value.errno == errno.EPERM, target
    (mounted / "New folder").mkdir()
    (mounted / "New folder").rename(mounted / "named")

    eggsctl(f"mv {top}/new {top}/newer")
    eggsctl(f"mv {top} {top}-renamed")
    eggsctl(f"mv {top}-renamed {top}")
    assert vault.get_object(**version)["Body"].read() == b"locked"


def test_no_undelete_takes_a_locked_version_from_its_key(vault):
    top, outside = f"/{vault.name}", f"/{vault.name}-outside"
    version = {"Key": "d/e/a", "VersionId": vault.put("d/e/a", b"locked", **LOCK)["VersionId"]}
    inner = json.loads(eggsctl(f"stat --json {top}/d/e"))["inode"]
    eggsctl(f"rm -r {top}/d")
    for words in (
        f"undelete -r {top}/d --to {outside}",
        f"undelete --dry-run {top}/d --to {top}/other",
        f"undelete -r --inode {inner} {outside}",
    ):
        assert "`object-lock` policy" in refusal_of(words), words
    eggsctl(f"mkdir {top}/d")
    eggsctl(f"undelete -r --inode {inner} {top}/d/e")
    assert vault.get_object(**version)["Body"].read() == b"locked"


@pytest.mark.parametrize("lock", [{}, LOCK])
def test_a_version_stays_when_its_file_is_restored_elsewhere_or_published_over(vault, lock):
    path, outside = f"/{vault.name}/f", f"/{vault.name}-outside"
    contents = [b"published over", os.urandom(300_000)]
    ids = [vault.put("f", contents[0], **lock)["VersionId"]]
    eggsctl(f"put - {outside}", b"published")
    eggsctl(f"publish {outside} {path}")
    assert vault.get_object(Key="f")["Body"].read() == b"published"

    ids.append(vault.put("f", contents[1], **lock)["VersionId"])
    vault.delete_object(Key="f")
    eggsctl(f"undelete {path} --to {outside}")
    assert eggsctl(f"cat {outside}") == contents[1]
    assert "exists" in refusal_of(f"undelete {path} --to {outside}")

    eggsctl(f"mkdir {outside}-small")
    eggsctl(f"put - {outside}-small/f", b"in the way")
    eggsctl(f"quota set {outside}-small --bytes 100K")
    assert "quota" in refusal_of(f"undelete --replace {path} --to {outside}-small/f")
    assert eggsctl(f"cat {outside}-small/f") == b"in the way"
    eggsctl(f"undelete --replace {path} --to {outside}")
    assert [vault.get_object(Key="f", VersionId=id)["Body"].read() for id in ids] == contents


def test_every_kind_of_upload_gets_the_default_retention(vault):
    configuration = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 2}}}
    admin().put_object_lock_configuration(Bucket=vault.name, ObjectLockConfiguration=configuration)
    assert vault.get_object_lock_configuration()["ObjectLockConfiguration"] == configuration
    vault.put("put", b"1")
    vault.copy_object(Key="new/copy", CopySource=f"{vault.name}/put")
    upload, parts = vault.start_upload("parts", [b"1"], ObjectLockLegalHoldStatus="ON")
    vault.complete_multipart_upload(MultipartUpload=parts, **upload)
    for key in "put", "new/copy", "parts":
        head = vault.head_object(Key=key)
        assert TOMORROW < head["ObjectLockRetainUntilDate"] < TOMORROW + timedelta(days=2), key
        assert ("ObjectLockLegalHoldStatus" in head) == (key == "parts")


def test_a_legal_hold_lasts_until_it_is_ended(vault):
    version = {"Key": "f", "VersionId": vault.put("f", b"1")["VersionId"]}
    eggsctl(f"object-lock /{vault.name}/f --hold on")
    vault.put("f", b"2")
    assert vault.get_object_legal_hold(**version)["LegalHold"] == {"Status": "ON"}
    with refused("AccessDenied"):
        vault.delete_object(**version)
    vault.put_object_legal_hold(LegalHold={"Status": "OFF"}, **version)
    vault.delete_object(**version)
    assert [found["Size"] for found in vault.list_object_versions()["Versions"]] == [1]


def test_a_prefix_that_returns_gives_no_access_back(vault):
    top = f"/{vault.name}"
    mounted = Path(f"mount{top}")

    def acl_of(key):
        until((mounted / key).exists)
        return subprocess.check_output(["getfacl", "-cn", mounted / key], text=True)

    until(mounted.exists)
    subprocess.run(["setfacl", "-m", "d:u:1003:rx", mounted], check=True)
    vault.put("in/x")
    vault.delete_object(Key="in/x")
    subprocess.run(["setfacl", "-R", "-x", "u:1003,d:u:1003", mounted], check=True)
    for key in "in/a", "in/b", "in/c":
        vault.put(key)
        assert "1003" not in acl_of(key), key

    eggsctl(f"mkdir -m 700 {top}/private")
    eggsctl(f"quota set {top}/private --files 100")
    vault.put("private/deep/f")
    marker = vault.delete_object(Key="private/deep/f")["VersionId"]
    eggsctl(f"rm -r {top}/private")
    vault.delete_object(Key="private/deep/f", VersionId=marker)
    assert "other::---" in acl_of("private")
    assert "other::r-x" in acl_of("private/deep")


def test_a_sync_of_other_metadata_makes_a_new_version(vault):
    top, source = f"/{vault.name}", f"/{vault.name}-source"
    locked = vault.put("f", b"same", Metadata={"key": "first"}, **LOCK)["VersionId"]
    eggsctl(f"sync eggs:{top} eggs:{source}")
    until(Path(f"mount{source}/f").exists)
    os.setxattr(f"mount{source}/f", "user.key", b"second")
    eggsctl(f"sync eggs:{source} eggs:{top}")
    assert vault.head_object(Key="f")["Metadata"]["key"] == "second"
    assert vault.head_object(Key="f", VersionId=locked)["Metadata"] == {"key": "first"}
