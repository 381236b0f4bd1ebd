"""Objects, lists and uploads through boto3."""

import base64
import hashlib
import io
import os
import random
import zlib

import pytest
import requests
from boto3.s3.transfer import TransferConfig
from conftest import MIB, Bucket, connect, eggsctl, refused

DATA = random.Random(1).randbytes(12 * MIB)
SUMS = {
    "CRC32": lambda body: zlib.crc32(body).to_bytes(4, "big"),
    "SHA1": lambda body: hashlib.sha1(body).digest(),
    "SHA256": lambda body: hashlib.sha256(body).digest(),
}


def etag(body):
    return f'"{hashlib.md5(body).hexdigest()}"'


def encoded(digest):
    return base64.b64encode(digest).decode()


@pytest.mark.parametrize("size", [0, 1, 4097, 300_000, 9 * MIB + 1])
def test_an_object_keeps_its_bytes_and_headers(bucket, size):
    headers = {"ContentType": "text/x-egg", "CacheControl": "no-cache", "ContentDisposition": "inline", "Metadata": {"a": "b c"}}
    assert bucket.put("a/b", DATA[:size], **headers)["ETag"] == etag(DATA[:size])
    assert bucket.get("a/b") == DATA[:size]
    head = bucket.head_object(Key="a/b")
    assert {name: head[name] for name in headers} == headers
    assert (head["ContentLength"], head["ETag"]) == (size, etag(DATA[:size]))
    bucket.put("a/b", b"new")
    assert bucket.head_object(Key="a/b")["Metadata"] == {}
    with refused("BucketNotEmpty"):
        bucket.delete_bucket()
    bucket.delete_object(Key="a/b")
    with refused("NoSuchKey"):
        bucket.get("a/b")
    assert bucket.keys(Delimiter="/") == []
    bucket.delete_bucket()
    with refused("NoSuchBucket"):
        bucket.put("a/b")


def test_ranges(bucket):
    body = DATA[: 3 * MIB]
    bucket.put("key", body)
    ranges = {"0-0": body[:1], "1000-2000000": body[1000:2000001], "-5": body[-5:], "3145000-": body[3145000:], "7-99999999": body[7:]}
    for text, expected in ranges.items():
        assert bucket.get("key", Range=f"bytes={text}") == expected, text
    assert bucket.get_object(Key="key", Range="bytes=-5")["ContentRange"] == "bytes 3145723-3145727/3145728"
    with refused("InvalidRange"):
        bucket.get("key", Range=f"bytes={len(body)}-")


def test_lists_are_in_the_order_of_bytes(bucket):
    keys = ["a", "a/", "a/b", "a/b/c", "a-b", "a-b/c", "a.", "a0", "a b+c%20", "b/c/d/e", "b/c-", "b!/x", "z\x02", "é/ü", "😀"]
    for key in keys:
        bucket.put(key, b"" if key.endswith("/") else key.encode())
    for key in keys:
        assert bucket.get(key) == (b"" if key.endswith("/") else key.encode())
    for prefix in "", "a", "a/", "b/c", "nothing/":
        for delimiter in "", "/", "-":
            rests = [key.removeprefix(prefix) for key in keys if key.startswith(prefix)]
            expected = sorted({prefix + ("".join(rest.partition(delimiter)[:2]) if delimiter else rest) for rest in rests})
            for size in 1, 4, 1000:
                assert bucket.keys(Prefix=prefix, Delimiter=delimiter, MaxKeys=size) == expected, (prefix, delimiter, size)
    assert bucket.keys(StartAfter="a/b") == sorted(key for key in keys if key > "a/b")
    assert len(bucket.delete_objects(Delete={"Objects": [{"Key": key} for key in keys]})["Deleted"]) == len(keys)
    assert bucket.keys(Delimiter="/") == []


def test_conditions(bucket):
    with refused("NoSuchKey"):
        bucket.put("key", b"0", IfMatch=etag(b"0"))
    bucket.put("key", b"1", IfNoneMatch="*")
    upload, parts = bucket.start_upload("key", [b"2"])
    for condition in {"IfNoneMatch": "*"}, {"IfMatch": etag(b"0")}:
        with refused("PreconditionFailed"):
            bucket.put("key", b"2", **condition)
        with refused("PreconditionFailed"):
            bucket.complete_multipart_upload(MultipartUpload=parts, **upload, **condition)
    with refused("PreconditionFailed"):
        bucket.delete_object(Key="key", IfMatch=etag(b"0"))
    with refused("PreconditionFailed"):
        bucket.get("key", IfMatch=etag(b"0"))
    with refused("PreconditionFailed"):
        bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/key", CopySourceIfMatch=etag(b"0"))
    with refused("304"):
        bucket.get("key", IfNoneMatch=etag(b"1"))
    with refused("304"):
        bucket.get("key", IfModifiedSince=bucket.head_object(Key="key")["LastModified"])
    assert bucket.get("key") == b"1"
    bucket.put("key", b"3", IfMatch=etag(b"1"))
    bucket.delete_object(Key="key", IfMatch=etag(b"3"))
    assert bucket.keys() == []


@pytest.mark.parametrize("algorithm", SUMS)
def test_checksums_are_verified_and_kept(bucket, algorithm):
    body, field, sent = DATA[: 2 * MIB], f"Checksum{algorithm}", []
    bucket = Bucket(connect(), bucket.name)
    bucket.client.meta.events.register("before-send.s3.PutObject", lambda request, **_: sent.append(request.headers))
    assert bucket.put("key", body, ChecksumAlgorithm=algorithm)[field] == encoded(SUMS[algorithm](body))
    assert ("X-Amz-Trailer" in sent[0]) == os.environ["AWS_ENDPOINT_URL"].startswith("https:")
    head = bucket.head_object(Key="key", ChecksumMode="ENABLED")
    assert head[field] == encoded(SUMS[algorithm](body))
    assert "ContentEncoding" not in head
    for wrong in {field: encoded(SUMS[algorithm](b"other"))}, {"ContentMD5": encoded(hashlib.md5(b"other").digest())}:
        with refused("BadDigest"):
            bucket.put("wrong/key", body, **wrong)
    assert bucket.keys(Delimiter="/") == ["key"]


def test_an_upload_in_parts(bucket):
    bodies = [DATA[: 5 * MIB], DATA[5 * MIB : 11 * MIB], b"end"]
    upload, parts = bucket.start_upload("dir/key", bodies, ContentType="text/x-egg", Metadata={"a": "b"}, Tagging="c=d")
    assert bucket.keys() == bucket.keys(Delimiter="/") == []
    assert [entry["UploadId"] for entry in bucket.list_multipart_uploads()["Uploads"]] == [upload["UploadId"]]
    assert [(part["Size"], part["ETag"]) for part in bucket.list_parts(**upload)["Parts"]] == [(len(it), etag(it)) for it in bodies]
    with refused("InvalidPartOrder"):
        bucket.complete_multipart_upload(MultipartUpload={"Parts": parts["Parts"][1::-1]}, **upload)
    with refused("InvalidPart"):
        bucket.complete_multipart_upload(MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag(b"")}]}, **upload)
    expected = etag(b"".join(hashlib.md5(body).digest() for body in bodies))[:-1] + '-3"'
    for _ in range(2):
        assert bucket.complete_multipart_upload(MultipartUpload=parts, **upload)["ETag"] == expected
    assert bucket.get("dir/key") == b"".join(bodies)
    assert bucket.get("dir/key", Range=f"bytes={5 * MIB - 1}-{5 * MIB}") == DATA[5 * MIB - 1 : 5 * MIB + 1]
    assert bucket.get("dir/key", PartNumber=2) == bodies[1]
    head = bucket.head_object(Key="dir/key")
    assert (head["ETag"], head["ContentType"], head["Metadata"]) == (expected, "text/x-egg", {"a": "b"})
    assert bucket.get_object_tagging(Key="dir/key")["TagSet"] == [{"Key": "c", "Value": "d"}]
    assert "Uploads" not in bucket.list_multipart_uploads()


def test_an_aborted_upload_leaves_nothing(bucket):
    upload, parts = bucket.start_upload("key", [b"small", b"parts"])
    with refused("EntityTooSmall"):
        bucket.complete_multipart_upload(MultipartUpload=parts, **upload)
    bucket.abort_multipart_upload(**upload)
    with refused("NoSuchUpload"):
        bucket.upload_part(PartNumber=3, Body=b"late", **upload)
    with refused("NoSuchUpload"):
        bucket.complete_multipart_upload(MultipartUpload={"Parts": parts["Parts"][:1]}, **upload)
    bucket.delete_bucket()


def test_managed_transfers(bucket):
    config, back = TransferConfig(multipart_threshold=5 * MIB, multipart_chunksize=5 * MIB), io.BytesIO()
    bucket.upload_fileobj(io.BytesIO(DATA), Key="key", Config=config)
    bucket.copy({"Bucket": bucket.name, "Key": "key"}, Key="copy", Config=config)
    bucket.download_fileobj(Key="copy", Fileobj=back, Config=config)
    assert back.getvalue() == DATA == bucket.get("key")


def test_copies_and_tags(bucket):
    source, tags = f"{bucket.name}/key", [{"Key": "colour", "Value": "light blue"}]
    bucket.put("key", DATA[:MIB], Metadata={"a": "1"}, Tagging="colour=light%20blue")
    assert bucket.copy_object(Key="copy", CopySource=source)["CopyObjectResult"]["ETag"] == etag(DATA[:MIB])
    with refused("InvalidRequest"):
        bucket.copy_object(Key="key", CopySource=source)
    bucket.copy_object(Key="key", CopySource=source, MetadataDirective="REPLACE", Metadata={"b": "2"})
    bucket.delete_object_tagging(Key="key")
    for key, metadata, expected in ("key", {"b": "2"}, []), ("copy", {"a": "1"}, tags):
        assert bucket.head_object(Key=key)["Metadata"] == metadata
        assert bucket.get_object_tagging(Key=key)["TagSet"] == expected
    bucket.put_object_tagging(Key="key", Tagging={"TagSet": tags})
    assert bucket.get_object_tagging(Key="key")["TagSet"] == tags
    assert bucket.get("key", IfMatch=etag(DATA[:MIB])) == bucket.get("copy") == DATA[:MIB]


def test_presigned_urls(s3, bucket):
    def url(operation, seconds=3600):
        return s3.generate_presigned_url(operation, {"Bucket": bucket.name, "Key": "a b/ü"}, ExpiresIn=seconds)

    assert requests.put(url("put_object"), b"body").status_code == 200
    assert requests.get(url("get_object")).content == b"body"
    assert requests.put(url("get_object"), b"other").status_code == 403
    assert requests.get(url("get_object").replace("a%20b", "other")).status_code == 403
    assert requests.get(url("get_object").partition("?")[0]).status_code == 403
    assert requests.get(url("get_object", 8 * 24 * 3600)).status_code in (400, 403)
    assert bucket.get("a b/ü") == b"body"


@pytest.mark.parametrize("key", ["a//b", "/../a", "a/./b", "a/../b", "x" * 256, "a\x01", ".eggs-uploads/a"], ids=lambda key: key[:16])
def test_keys_that_are_no_paths_are_refused(bucket, key):
    with refused("InvalidArgument", "KeyTooLongError"):
        bucket.put(key, b"body")
    assert bucket.keys(Delimiter="/") == []


def test_a_type_that_was_not_given_comes_from_the_extension(bucket):
    eggsctl(f"put - /{bucket.name}/i.html", b"<p>")
    bucket.put("given.html", ContentType="text/x-own")
    bucket.put("none")
    bucket.copy_object(Key="copy.CSS", CopySource=f"{bucket.name}/i.html")
    types = {key: bucket.head_object(Key=key)["ContentType"] for key in bucket.keys()}
    assert types == {"i.html": "text/html", "given.html": "text/x-own", "none": "application/octet-stream", "copy.CSS": "text/css"}


def test_a_completed_upload_has_a_whole_url(s3, bucket):
    upload, parts = bucket.start_upload("a/b c+%.txt", [b"part"])
    location = bucket.complete_multipart_upload(MultipartUpload=parts, **upload)["Location"]
    assert location == f"{s3.meta.endpoint_url}/{bucket.name}/a/b%20c%2B%25.txt"


UNSUPPORTED = [
    ("put_object", {"Key": "key", "ACL": "public-read"}),
    ("put_object", {"Key": "key", "GrantRead": "id=ann"}),
    ("put_object", {"Key": "key", "ServerSideEncryption": "AES256"}),
    ("put_object", {"Key": "key", "SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}),
    ("put_object", {"Key": "key", "WebsiteRedirectLocation": "/other"}),
    ("put_object", {"Key": "key", "WriteOffsetBytes": 1}),
    ("create_multipart_upload", {"Key": "key", "ServerSideEncryption": "aws:kms"}),
    ("put_bucket_acl", {"ACL": "public-read"}),
    ("put_bucket_cors", {"CORSConfiguration": {"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}]}}),
]


def test_only_an_admin_may_set_a_policy(bucket):
    with refused("AccessDenied"):
        bucket.put_bucket_policy(Policy="{}")


@pytest.mark.parametrize(("operation", "arguments"), UNSUPPORTED)
def test_what_is_not_supported_is_refused(bucket, operation, arguments):
    with refused("NotImplemented"):
        getattr(bucket, operation)(**arguments)
    assert bucket.keys() == []
