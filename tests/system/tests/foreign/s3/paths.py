"""What the gateway does because keys are paths: directories that come and go, objects beside them, and uploads in them."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

from conftest import MIB, Bucket, connect, eggsctl, refused

CLIENTS = 8


def together(bucket, work):
    clients = [Bucket(connect(), bucket.name) for _ in range(CLIENTS)]
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(work, clients, range(CLIENTS)))


def test_a_directory_goes_with_its_last_object_while_others_write_into_it(bucket):
    def work(client, number):
        for size in [10, 10_000] * 10:
            key, body = f"a/b/{number}", os.urandom(size)
            client.put(key, body)
            assert client.get(key) == body
            client.delete_object(Key=key)

    together(bucket, work)
    assert eggsctl(f"ls /{bucket.name}") == b""


def test_an_object_stays_when_directories_take_its_name(bucket):
    for name in "abcde":
        bucket.put(name, b"file")
    together(bucket, lambda client, number: [client.put(f"{name}/{number}") for name in "abcde"])
    assert bucket.keys() == sorted(name + rest for name in "abcde" for rest in ["", *(f"/{n}" for n in range(CLIENTS))])
    assert bucket.get("a") == b"file"
    bucket.delete_objects(Delete={"Objects": [{"Key": f"a/{number}"} for number in range(CLIENTS)]})
    with refused("PreconditionFailed"):
        bucket.put("a", IfNoneMatch="*")
    bucket.put("a", b"newer")
    assert (bucket.get("a"), bucket.keys(Prefix="a")) == (b"newer", ["a"])
    bucket.delete_object(Key="a")
    assert bucket.keys(Prefix="a") == []


def test_no_old_version_stays_under_a_second_name(bucket):
    bucket.put("a/b")
    bucket.put("a", b"old")
    bucket.delete_object(Key="a/b")
    bucket.put("a", b"new")
    assert (bucket.get("a"), len(json.loads(eggsctl(f"ls --json /{bucket.name}")))) == (b"new", 1)


def test_a_snapshot_is_a_bucket_after_the_root_of_its_key_has_moved(bucket):
    eggsctl(f"mkdir -p /{bucket.name}/before/data")
    key = json.loads(eggsctl(f"s3 key add --json tester --root /{bucket.name}/before"))
    eggsctl(f"mv /{bucket.name}/before /{bucket.name}/after")
    bucket.put("after/data/f", b"then")
    eggsctl(f"snapshot create first /{bucket.name}/after/data")
    bucket.put("after/data/f", b"now")
    assert Bucket(connect(key["access_key_id"], key["secret_access_key"]), "data--at--first").get("f") == b"then"


def test_a_directory_with_a_grant_or_a_policy_outlives_its_objects(bucket):
    for name in ("granted", "limited", "plain"):
        bucket.put(f"{name}/x")
    eggsctl(f"grant anonymous /{bucket.name}/granted reader")
    eggsctl(f"quota set /{bucket.name}/limited --bytes 1G")
    for name in ("granted", "limited", "plain"):
        bucket.delete_object(Key=f"{name}/x")
    assert bucket.keys(Delimiter="/") == ["granted/", "limited/"]


def test_more_parts_than_a_file_has_lenders(bucket):
    sources, count = [os.urandom(5 * MIB) for _ in range(2)], 520
    for number, body in enumerate(sources):
        bucket.put(str(number), body)
    upload, parts = bucket.start_upload("long", [])

    def work(client, first):
        for number in range(first, count, CLIENTS):
            copied = client.upload_part_copy(PartNumber=number + 1, CopySource=f"{bucket.name}/{number % 2}", **upload)
            parts["Parts"].append({"PartNumber": number + 1, "ETag": copied["CopyPartResult"]["ETag"]})

    together(bucket, work)
    parts["Parts"].sort(key=lambda part: part["PartNumber"])
    bucket.complete_multipart_upload(MultipartUpload=parts, **upload)
    assert bucket.head_object(Key="long")["ContentLength"] == count * 5 * MIB
    for number in (0, 511, 512, count - 1):
        assert bucket.get("long", PartNumber=number + 1) == sources[number % 2]


def test_a_new_upload_ends_those_older_than_a_week(bucket):
    young, _ = bucket.start_upload("young", [b"part"])
    uploads = f"/{bucket.name}/.eggs-uploads"
    old = f"{int(young['UploadId'][:16], 16) - 7 * 24 * 3600 * 10**9:016x}{0:020x}"
    eggsctl(f"mv {uploads}/{young['UploadId']} {uploads}/{old}")
    with refused("NoSuchUpload"):
        bucket.list_parts(Key="young", UploadId=old)
    new = [bucket.start_upload("new", [])[0]["UploadId"] for _ in range(2)]
    assert eggsctl(f"ls {uploads}").decode().replace("/", "").split() == new
    bucket.delete_bucket()


def test_a_directory_with_any_plain_name_is_a_bucket(s3, bucket):
    eggsctl("mkdir /X")
    odd = Bucket(s3, "X")
    odd.create_bucket()
    odd.put("a b/c", b"bytes")
    bucket.copy_object(Key="copy", CopySource="X/a b/c")
    odd.copy_object(Key="a b/c", CopySource="X/a b/c", MetadataDirective="REPLACE", Metadata={"a": "1"})
    assert (bucket.get("copy"), odd.head_object(Key="a b/c")["Metadata"]) == (b"bytes", {"a": "1"})
    with refused("SignatureDoesNotMatch"):
        Bucket(connect(os.environ["AWS_ACCESS_KEY_ID"], "wrong"), "X").copy_object(Key="forged", CopySource="X/a b/c")
    assert odd.keys() == ["a b/c"]


def test_a_granted_directory_is_no_object(bucket):
    key = json.loads(eggsctl("s3 key add --json ann --role none"))
    bucket.put("granted/x")
    eggsctl(f"grant ann /{bucket.name}/granted writer")
    hers = Bucket(connect(key["access_key_id"], key["secret_access_key"]), bucket.name)
    with refused("NoSuchKey"):
        hers.get("granted")
    assert hers.keys(Prefix="granted/", Delimiter="/") == ["granted/x"]


def test_a_bucket_with_the_deepest_empty_directories_is_deleted(s3, bucket):
    key = "d/" * 510 + "f"
    bucket.put(key, b"")
    eggsctl(f"rm /{bucket.name}/{key}")
    s3.delete_bucket(Bucket=bucket.name)
    assert bucket.name not in [found["Name"] for found in s3.list_buckets()["Buckets"]]


def test_an_upload_counts_once_under_each_quota(bucket):
    eggsctl(f"mkdir /{bucket.name}/small")
    eggsctl(f"quota set /{bucket.name} --bytes 14M")
    eggsctl(f"quota set /{bucket.name}/small --bytes 1M")
    bodies = [os.urandom(5 * MIB), os.urandom(5 * MIB)]
    upload, parts = bucket.start_upload("small/f", bodies[:1])
    with refused("QuotaExceeded"):
        bucket.complete_multipart_upload(MultipartUpload=parts, **upload)
    bucket.abort_multipart_upload(**upload)
    upload, parts = bucket.start_upload("new/f", bodies)
    bucket.complete_multipart_upload(MultipartUpload=parts, **upload)
    assert bucket.get("new/f") == b"".join(bodies)
    with refused("QuotaExceeded"):
        bucket.start_upload("more", bodies)
