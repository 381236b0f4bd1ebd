"""Requests for single objects in buckets with versioning. The comparison with MinIO has their usual sequences."""

import functools
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore import UNSIGNED
from botocore.exceptions import ClientError
from conftest import MIB, Bucket, connect, eggsctl, refused, until
from rights import add_key, can_get


@functools.cache
def admin():
    return connect(*add_key("keeper --role admin"))


def set_versioning(bucket, status):
    admin().put_bucket_versioning(Bucket=bucket.name, VersioningConfiguration={"Status": status})


@pytest.fixture
def versioned(bucket):
    set_versioning(bucket, "Enabled")
    return bucket


def put(bucket, key, body):
    return bucket.put(key, body)["VersionId"]


def ids(bucket):
    """Those of the files, and those of the markers."""
    listed = bucket.list_object_versions()
    return tuple([version["VersionId"] for version in listed.get(kind, [])] for kind in ("Versions", "DeleteMarkers"))


def refusal(request, **arguments):
    """The status and the headers."""
    with pytest.raises(ClientError) as caught:
        request(**arguments)
    answer = caught.value.response["ResponseMetadata"]
    return answer["HTTPStatusCode"], answer["HTTPHeaders"]


def inode(path):
    return json.loads(eggsctl(f"stat --json {path}"))["inode"]


def test_the_refusal_names_the_grant_that_lets_a_writer_turn_it_on(bucket):
    enable = functools.partial(bucket.put_bucket_versioning, VersioningConfiguration={"Status": "Enabled"})
    with pytest.raises(ClientError, match=f"AccessDenied.*`eggsctl grant tester /{bucket.name} admin`"):
        enable()
    assert "Status" not in bucket.get_bucket_versioning()
    eggsctl(f"grant tester /{bucket.name} admin")
    try:
        until(lambda: is_accepted(enable))
        assert bucket.get_bucket_versioning()["Status"] == "Enabled"
        other = Bucket(bucket.client, f"{bucket.name}-other")
        other.create_bucket()
        with pytest.raises(ClientError, match=f"`eggsctl grant tester /{other.name} admin`"):
            other.put_bucket_versioning(VersioningConfiguration={"Status": "Enabled"})
    finally:
        eggsctl(f"revoke tester /{bucket.name}")
    for configuration, code in [
        ({}, "IllegalVersioningConfigurationException"),
        ({"Status": "On"}, "MalformedXML"),
        ({"Status": "Enabled", "MFADelete": "Enabled"}, "NotImplemented"),
    ]:
        with refused(code):
            admin().put_bucket_versioning(Bucket=bucket.name, VersioningConfiguration=configuration)


def is_accepted(request):
    try:
        request()
    except ClientError:
        return False
    return True


def test_every_read_takes_an_id(versioned):
    body = b"old" * MIB
    old = versioned.put("a/key", body, Metadata={"n": "1"})["VersionId"]
    new = put(versioned, "a/key", b"new")
    assert versioned.head_object(Key="a/key")["VersionId"] == new
    head = versioned.head_object(Key="a/key", VersionId=old)
    assert (head["VersionId"], head["Metadata"]) == (old, {"n": "1"})
    assert versioned.get("a/key", VersionId=old, Range="bytes=1-3") == b"ldo"
    assert versioned.get_object_attributes(Key="a/key", VersionId=old, ObjectAttributes=["ObjectSize"])["ObjectSize"] == len(body)

    tags = [{"Key": "state", "Value": "old"}]
    assert versioned.put_object_tagging(Key="a/key", VersionId=old, Tagging={"TagSet": tags})["VersionId"] == old
    assert versioned.get_object_tagging(Key="a/key", VersionId=old)["TagSet"] == tags
    assert versioned.get_object_tagging(Key="a/key")["TagSet"] == []

    source = {"Bucket": versioned.name, "Key": "a/key", "VersionId": old}
    upload, _ = versioned.start_upload("whole", [])
    part = versioned.upload_part_copy(PartNumber=1, CopySource=source, **upload)
    assert part["CopySourceVersionId"] == old
    parts = {"Parts": [{"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]}]}
    first, again = (versioned.complete_multipart_upload(MultipartUpload=parts, **upload)["VersionId"] for _ in range(2))
    assert first == again and versioned.get("whole", VersionId=first) == body

    restored = versioned.copy_object(Key="a/key", CopySource=source)["VersionId"]
    assert restored not in (old, new) and versioned.get("a/key") == body
    with refused("NoSuchVersion"):
        versioned.get("whole", VersionId=old)
    with refused("InvalidArgument"):
        versioned.get("a/key", VersionId="latest")


def test_new_metadata_makes_a_new_version(versioned):
    old = versioned.put("key", b"body", Metadata={"n": "1"})["VersionId"]
    versioned.copy_object(Key="key", CopySource=f"{versioned.name}/key", MetadataDirective="REPLACE", Metadata={"n": "2"})
    assert [versioned.head_object(Key="key", **more)["Metadata"] for more in ({"VersionId": old}, {})] == [{"n": "1"}, {"n": "2"}]


def test_a_marker_hides_a_key_until_it_is_deleted(versioned):
    """S3-11, also where the directories go and come back."""
    version = put(versioned, "a/b/key", b"body")
    directory = inode(f"/{versioned.name}/a/b")
    lower, upper = (versioned.delete_object(Key="a/b/key")["VersionId"] for _ in range(2))
    assert eggsctl(f"ls /{versioned.name}") == b""
    assert ids(versioned) == ([version], [upper, lower])
    status, headers = refusal(versioned.head_object, Key="a/b/key")
    assert (status, headers["x-amz-delete-marker"], headers["x-amz-version-id"]) == (404, "true", upper)
    status, headers = refusal(versioned.get, key="a/b/key", VersionId=lower)
    assert (status, headers["x-amz-delete-marker"]) == (405, "true")
    assert versioned.get("a/b/key", VersionId=version) == b"body"
    with refused("BucketNotEmpty"):
        admin().delete_bucket(Bucket=versioned.name)

    assert versioned.delete_object(Key="a/b/key", VersionId=upper)["DeleteMarker"]
    assert versioned.keys() == []
    versioned.delete_object(Key="a/b/key", VersionId=lower)
    assert versioned.head_object(Key="a/b/key")["VersionId"] == version
    assert inode(f"/{versioned.name}/a/b") == directory

    for _ in range(2):
        versioned.delete_object(Key="a/b/key", VersionId=version)
    assert eggsctl(f"ls /{versioned.name}") == b""
    with pytest.raises(ClientError, match="AccessDenied.*`eggsctl grant tester / admin`"):
        versioned.delete_bucket()
    admin().delete_bucket(Bucket=versioned.name)


def test_a_restored_version_does_not_restore_its_folder(versioned):
    versioned.put("folder/")
    put(versioned, "folder/key", b"body")
    marker = versioned.delete_object(Key="folder/key")["VersionId"]
    assert "DeleteMarker" not in versioned.delete_object(Key="folder/")
    versioned.delete_object(Key="folder/key", VersionId=marker)
    assert versioned.keys() == ["folder/key"]


def test_versions_follow_a_key_to_its_second_name(versioned):
    old, new = (put(versioned, "a", body) for body in (b"old", b"new"))
    put(versioned, "a/b", b"below")
    assert versioned.head_object(Key="a")["VersionId"] == new
    versioned.delete_object(Key="a", VersionId=new)
    assert (versioned.head_object(Key="a")["VersionId"], versioned.get("a/b")) == (old, b"below")
    assert versioned.delete_object(Key="a")["DeleteMarker"]
    assert versioned.keys() == ["a/b"]


def test_suspension_replaces_only_the_version_null(bucket):
    bucket.put("key", b"before")
    set_versioning(bucket, "Enabled")
    kept = put(bucket, "key", b"kept")
    assert bucket.get("key", VersionId="null") == b"before"
    set_versioning(bucket, "Suspended")
    assert bucket.get_bucket_versioning()["Status"] == "Suspended"
    assert "VersionId" not in bucket.put("key", b"after")
    assert ids(bucket) == (["null", kept], [])
    assert bucket.delete_object(Key="key")["VersionId"] == "null"
    assert ids(bucket) == ([kept], ["null"])
    bucket.delete_object(Key="key", VersionId="null")
    assert (ids(bucket), bucket.get("key")) == (([kept], []), b"kept")


def test_conditions_and_batches(versioned):
    etag = versioned.put("key", b"body")["ETag"]
    with refused("PreconditionFailed"):
        versioned.delete_object(Key="key", IfMatch='"other"')
    assert versioned.delete_object(Key="key", IfMatch=etag)["DeleteMarker"]
    with refused("PreconditionFailed"):
        versioned.delete_object(Key="key", IfMatch=etag)
    versioned.put("key", b"again", IfNoneMatch="*")

    objects = [{"Key": "never/there"}, {"Key": "key", "VersionId": "latest"}]
    answer = versioned.delete_objects(Delete={"Objects": objects})
    assert [error["Code"] for error in answer["Errors"]] == ["NoSuchVersion"]
    assert answer["Deleted"][0]["DeleteMarkerVersionId"] in ids(versioned)[1]

    listed = versioned.list_object_versions()
    objects = [{"Key": one["Key"], "VersionId": one["VersionId"]} for one in listed["Versions"] + listed["DeleteMarkers"]]
    with ThreadPoolExecutor() as threads:
        answers = list(threads.map(lambda _: versioned.delete_objects(Delete={"Objects": objects}), range(3)))
    assert [len(answer["Deleted"]) for answer in answers] == [4] * 3, answers
    assert ids(versioned) == ([], [])


def test_no_request_changes_a_snapshot(versioned):
    version = put(versioned, "key", b"body")
    eggsctl(f"snapshot create {versioned.name} /{versioned.name}")
    versioned.delete_object(Key="key", VersionId=version)
    past = Bucket(versioned.client, f"{versioned.name}--at--{versioned.name}")
    assert past.get("key", VersionId="null") == b"body"
    assert "VersionId" not in past.head_object(Key="key") and "Status" not in past.get_bucket_versioning()
    with refused("NoSuchVersion"):
        past.get("key", VersionId=version)


def test_unsigned_requests_get_old_versions_only_by_a_grant(versioned):
    """S3-8."""
    old, new = (put(versioned, "key", body) for body in (b"secret", b"public"))
    put(versioned, "gone", b"secret")
    marker = versioned.delete_object(Key="gone")["VersionId"]
    unsigned = Bucket(connect(signature_version=UNSIGNED), versioned.name)
    archive = Bucket(versioned.client, f"{versioned.name}-archive")
    archive.create_bucket()
    set_versioning(archive, "Enabled")
    archived, _ = (put(archive, "key", body) for body in (b"archived", b"public"))
    for user in ("anonymous", "anonymous-history"):
        eggsctl(f"grant {user} /{archive.name} reader")
    eggsctl(f"grant anonymous /{versioned.name} writer")
    until(lambda: can_get(unsigned))
    assert Bucket(unsigned.client, archive.name).get("key", VersionId=archived) == b"archived"

    assert unsigned.get("key", VersionId=new) == b"public"
    status, headers = refusal(unsigned.head_object, Key="gone")
    assert (status, headers["x-amz-delete-marker"]) == (404, "false")
    for attempt in (
        lambda: unsigned.get("key", VersionId=old),
        lambda: unsigned.get("gone", VersionId=marker),
        lambda: unsigned.copy_object(Key="copy", CopySource={"Bucket": versioned.name, "Key": "key", "VersionId": old}),
        lambda: unsigned.delete_object(Key="key", VersionId=new),
        lambda: unsigned.delete_object(Key="gone", VersionId=marker),
    ):
        with refused("AccessDenied", "NoSuchBucket"):
            attempt()
    assert (versioned.keys(), versioned.get("key")) == (["key"], b"public")


def test_an_object_is_deleted_by_id_although_the_version_below_does_not_fit(versioned):
    eggsctl(f"quota set /{versioned.name} --bytes 3M")
    large = put(versioned, "key", bytes(2 << 20))
    small = put(versioned, "key", b"small")
    versioned.put("other", bytes(2 << 20))
    versioned.delete_object(Key="key", VersionId=small)
    listed = versioned.list_object_versions(Prefix="key")
    assert [version["VersionId"] for version in listed["Versions"]] == [large]
    [marker] = listed["DeleteMarkers"]
    with refused("QuotaExceeded"):
        versioned.delete_object(Key="key", VersionId=marker["VersionId"])
    versioned.delete_object(Key="other")
    versioned.delete_object(Key="key", VersionId=marker["VersionId"])
    assert versioned.get("key") == bytes(2 << 20)
