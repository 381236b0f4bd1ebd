"""What the keys of limited users may do."""

import json
import os
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest
from botocore import UNSIGNED
from botocore.exceptions import BotoCoreError, ClientError
from conftest import MIB, Bucket, connect, eggsctl, refused, until


def add_key(words):
    key = json.loads(eggsctl(f"s3 key add --json {words}"))
    return key["access_key_id"], key["secret_access_key"]


def assert_cannot_write(bucket, key):
    for attempt in (
        lambda: bucket.put(key, b"changed"),
        lambda: bucket.put(f"{key}-new/below"),
        lambda: bucket.delete_object(Key=key),
        lambda: bucket.create_multipart_upload(Key=key),
        lambda: bucket.put_object_tagging(Key=key, Tagging={"TagSet": []}),
        lambda: bucket.copy_object(Key=key, CopySource=f"{bucket.name}/{key}", MetadataDirective="REPLACE"),
    ):
        with refused("AccessDenied"):
            attempt()
    with refused("AccessDenied", "BucketNotEmpty"):
        bucket.delete_bucket()


def assert_cannot_read(bucket, key):
    for attempt in (
        lambda: bucket.get(key),
        lambda: bucket.get(f"{key}-missing"),
        lambda: bucket.head_object(Key=key),
        lambda: bucket.get_object_tagging(Key=key),
        lambda: bucket.keys(),
        lambda: bucket.list_multipart_uploads(),
        lambda: bucket.delete_bucket(),
    ):
        with refused("AccessDenied", "403"):
            attempt()


def test_a_limited_user_has_only_her_grants(s3):
    body = b"x" * MIB
    for name in "own", "shown", "foreign":
        s3.create_bucket(Bucket=name)
        s3.put_object(Bucket=name, Key="key", Body=body)
    for words in "user add ann --role none", "grant ann /own writer", "grant ann /shown reader", "snapshot create before /":
        eggsctl(words)
    ann = connect(*add_key("ann"))
    own, shown, foreign = (Bucket(ann, name) for name in ("own", "shown", "foreign"))
    assert [bucket["Name"] for bucket in ann.list_buckets()["Buckets"]] == ["own", "shown"]

    upload, parts = own.start_upload("a/parts", [body])
    with refused("AccessDenied"):
        own.upload_part_copy(PartNumber=2, CopySource="foreign/key", **upload)
    own.complete_multipart_upload(MultipartUpload=parts, **upload)
    own.copy_object(Key="a/copy", CopySource="shown/key")
    with refused("AccessDenied"):
        own.copy_object(Key="stolen", CopySource="foreign/key")
    assert own.keys() == ["a/copy", "a/parts", "key"]
    assert own.get("key") == own.get("a/copy") == own.get("a/parts") == shown.get("key") == body

    assert_cannot_write(shown, "key")
    assert_cannot_write(foreign, "key")
    assert_cannot_read(foreign, "key")
    with refused("AccessDenied", "NoSuchBucket"):
        ann.get_object(Bucket="foreign--at--before", Key="key")
    with refused("AccessDenied"):
        ann.create_bucket(Bucket="another")
    for name in "shown", "foreign":
        assert (Bucket(s3, name).keys(), Bucket(s3, name).get("key")) == (["key"], body)


def test_a_grant_inside_a_bucket(bucket):
    bucket.put("team/key", b"ours")
    bucket.put("other/key", b"theirs")
    eggsctl("user add bob --role none")
    eggsctl(f"grant bob /{bucket.name}/team writer")
    bobs = Bucket(connect(*add_key("bob")), bucket.name)
    bobs.put("team/a/b", b"new")
    assert bobs.keys(Prefix="team/") == ["team/a/b", "team/key"]
    assert bobs.keys() == ["team/a/b", "team/key"]
    assert bobs.keys(Delimiter="/") == ["team/"]
    for key in "other/key", "missing":
        with refused("AccessDenied"):
            bobs.get(key)
    assert_cannot_write(bobs, "other/key")
    rooted = Bucket(connect(*add_key(f"bob --root /{bucket.name}")), "team")
    upload, parts = rooted.start_upload("parts", [b"part"])
    rooted.complete_multipart_upload(MultipartUpload=parts, **upload)
    assert bucket.get("team/parts") == b"part"


def test_a_member_lists_her_buckets_and_writes_with_her_uid(bucket):
    bucket.put("team/key", b"ours")
    eggsctl("user add cleo --role none --uid 2001 --gid 3000")
    eggsctl(f"grant cleo /{bucket.name}/team writer")
    cleo = connect(*add_key("cleo"))
    (listed,) = cleo.list_buckets()["Buckets"]
    assert (listed["Name"], "CreationDate" in listed) == (bucket.name, True)
    Bucket(cleo, bucket.name).put("team/new", b"new")
    assert b"\nuid=2001\ngid=3000\n" in eggsctl(f"stat /{bucket.name}/team/new")


def test_a_key_that_only_reads(bucket):
    bucket.put("key", b"body")
    reader = Bucket(connect(*add_key("tester --read-only")), bucket.name)
    assert reader.get("key") == b"body"
    assert_cannot_write(reader, "key")


def test_unsigned_requests_act_as_anonymous(s3, bucket):
    anonymous = Bucket(connect(signature_version=UNSIGNED), bucket.name)
    bucket.put("key", b"body")
    assert_cannot_read(anonymous, "key")
    eggsctl(f"grant anonymous /{bucket.name} reader")
    until(lambda: can_get(anonymous))
    assert_cannot_write(anonymous, "key")


def test_history_is_public_only_by_a_grant_of_its_own(bucket):
    unsigned = connect(signature_version=UNSIGNED)
    present, past = Bucket(unsigned, bucket.name), Bucket(unsigned, f"{bucket.name}--at--public")
    bucket.put("key", b"deleted")
    eggsctl(f"grant anonymous /{bucket.name} writer")
    eggsctl(f"snapshot create public /{bucket.name}")
    until(lambda: can_get(present))
    bucket.delete_object(Key="key")
    upload, _ = present.start_upload("copy", [])

    def assert_is_private():
        for attempt in (
            lambda: past.get("key"),
            past.keys,
            past.list_object_versions,
            lambda: past.get_object_tagging(Key="key"),
            lambda: present.copy_object(Key="copy", CopySource=f"{past.name}/key"),
            lambda: present.upload_part_copy(PartNumber=1, CopySource=f"{past.name}/key", **upload),
        ):
            with refused("AccessDenied", "NoSuchBucket"):
                attempt()

    assert_is_private()
    eggsctl("mkdir /archive")
    eggsctl("grant anonymous-history /archive reader")
    assert_is_private()
    eggsctl(f"grant anonymous-history /{bucket.name} reader")
    until(lambda: can_get(past, (403, 404)))
    assert past.get("key") == b"deleted"
    eggsctl(f"revoke anonymous-history /{bucket.name}")
    until(lambda: not can_get(past, (403, 404)))


def test_wrong_and_removed_keys(bucket):
    bucket.put("key")
    id, secret = add_key("tester")
    with refused("SignatureDoesNotMatch"):
        Bucket(connect(id, secret[::-1]), bucket.name).get("key")
    with refused("InvalidAccessKeyId"):
        Bucket(connect("EG" + "A" * 18, secret), bucket.name).get("key")
    removed = Bucket(connect(id, secret), bucket.name)
    assert can_get(removed)
    eggsctl(f"s3 key rm {id}")
    until(lambda: not can_get(removed))


def test_transfers_end_with_their_key(bucket):
    bucket.put("key")
    bucket.put("large", os.urandom(100 * MIB))
    id, secret = add_key("tester")
    client = connect(id, secret)
    removed = Bucket(client, bucket.name)
    download = removed.get_object(Key="large")["Body"]
    url = urlsplit(client.generate_presigned_url("put_object", {"Bucket": bucket.name, "Key": "late"}))

    def body():
        yield b"a"
        eggsctl(f"s3 key rm {id}")
        until(lambda: not can_get(removed))
        yield b"b"

    upload = HTTPConnection(url.netloc)
    upload.request("PUT", f"{url.path}?{url.query}", body(), {"Content-Length": "2"})
    assert upload.getresponse().status == 403
    assert bucket.keys() == ["key", "large"]
    with pytest.raises(BotoCoreError):
        download.read()


def test_a_snapshot_is_listed_without_what_left_before_the_grant(bucket):
    top = f"/{bucket.name}"
    for key in ("stays/f", "file", "directory/f", "z"):
        bucket.put(key)
    eggsctl(f"mkdir {top}-out")
    eggsctl(f"put - {top}-out/far")
    eggsctl(f"mv {top}-out/far {top}/far")
    eggsctl(f"snapshot create old {top}")
    eggsctl(f"mv {top}/file {top}/far {top}/directory {top}-out")
    key = add_key("eve --role none")
    eggsctl(f"grant eve {top} reader")
    old = Bucket(connect(*key), f"{bucket.name}--at--old")
    assert old.keys() == ["stays/f", "z"]
    assert old.keys(Delimiter="/") == ["stays/", "z"]
    assert old.keys(Prefix="directory/") == []


def can_get(bucket, refusals=(403,)):
    try:
        bucket.get("key")
    except ClientError as error:
        assert error.response["ResponseMetadata"]["HTTPStatusCode"] in refusals
        return False
    return True
