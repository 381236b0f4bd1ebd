"""Bucket policies, which are grants to `anonymous`, and other replacements for MinIO's administration."""

import json
import os
import time

import pytest
import requests
from botocore import UNSIGNED
from botocore.exceptions import ClientError
from conftest import Bucket, connect, eggsctl, refused

ENDPOINT = os.environ["AWS_ENDPOINT_URL"]


def allow(bucket, action, resource, **more):
    return {"Effect": "Allow", "Principal": "*", "Action": action, "Resource": f"arn:aws:s3:::{bucket.name}{resource}", **more}


def set_policy(bucket, *statements):
    bucket.put_bucket_policy(Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))


def is_public(bucket):
    return bucket.get_bucket_policy_status()["PolicyStatus"]["IsPublic"]


def readable(bucket, keys):
    return [key for key in keys if requests.get(f"{ENDPOINT}/{bucket.name}/{key}").ok]


def buckets_of(client):
    return [found["Name"] for found in client.list_buckets()["Buckets"]]


def test_a_policy_grants_no_more_than_it_says(bucket):
    visitor = Bucket(connect(signature_version=UNSIGNED), bucket.name)
    keys = ["a/f", "a2", "b/f"]
    for key in keys:
        bucket.put(key, b"x")
    set_policy(bucket, allow(bucket, "s3:GetObject", "/*"))
    assert (readable(bucket, keys), is_public(bucket)) == (keys, True)
    assert b"reader (no listing)" in eggsctl("grants")
    assert bucket.name not in buckets_of(visitor.client)
    for attempt in (
        visitor.keys,
        lambda: visitor.keys(Prefix="a/"),
        visitor.list_object_versions,
        visitor.list_multipart_uploads,
        visitor.get_bucket_policy,
        lambda: visitor.get_object_tagging(Key="a2"),
        lambda: visitor.put("new"),
        visitor.delete_bucket_policy,
    ):
        with refused("AccessDenied"):
            attempt()

    listing = allow(bucket, "s3:ListBucket", "", Condition={"StringLike": {"s3:prefix": "a/*"}})
    set_policy(bucket, allow(bucket, "s3:GetObject", "/a/*"), allow(bucket, "s3:GetObject", "/new/*"), listing)
    policy = bucket.get_bucket_policy()["Policy"]
    bucket.put_bucket_policy(Policy=policy)
    with pytest.raises(ClientError, match="only public-read policies"):
        set_policy(bucket, allow(bucket, ["s3:GetObject", "s3:PutObject"], "/*"))
    assert bucket.get_bucket_policy()["Policy"] == policy
    bucket.put("new/f", ACL="public-read")
    assert readable(bucket, [*keys, "new/f"]) == ["a/f", "new/f"]
    assert visitor.keys(Prefix="a/") == ["a/f"]
    assert bucket.name in buckets_of(visitor.client)
    for prefix in "", "a", "new/":
        with refused("AccessDenied"):
            visitor.keys(Prefix=prefix)

    bucket.delete_bucket_policy()
    assert (readable(bucket, keys), is_public(bucket)) == ([], False)
    with refused("NoSuchBucketPolicy"):
        bucket.get_bucket_policy()


def test_a_policy_is_widened_in_an_empty_bucket(bucket):
    for resource in "/a/b/*", "/a/*":
        set_policy(bucket, allow(bucket, "s3:GetObject", resource))
    bucket.put("a/f")
    assert readable(bucket, ["a/f"]) == ["a/f"]
    bucket.delete_bucket_policy()


def test_a_grant_shows_as_a_policy_and_ends_with_its_bucket(bucket):
    eggsctl(f"grant anonymous /{bucket.name} reader")
    statements = json.loads(bucket.get_bucket_policy()["Policy"])["Statement"]
    assert [statement["Action"] for statement in statements] == [["s3:GetBucketLocation", "s3:ListBucket"], ["s3:GetObject"]]
    bucket.delete_bucket()
    assert b"anonymous" not in eggsctl("grants")


def test_a_key_has_a_chosen_secret_and_only_the_rights_of_its_user(bucket):
    eggsctl("s3 key add app --role writer --access-key web-app --secret-key-file -", b"chosen passphrase\n")
    app = Bucket(connect("web-app", "chosen passphrase"), bucket.name)
    app.put("key")
    with refused("SignatureDoesNotMatch"):
        Bucket(connect("web-app", "other passphrase"), bucket.name).get("key")
    for path in "", f"{bucket.name}":
        eggsctl(f"grant app /{path} admin")
        with refused("AccessDenied"):
            set_policy(app, allow(bucket, "s3:GetObject", "/*"))
    assert not is_public(app)
    assert b"web-app" in eggsctl("s3 key ls")
    eggsctl("s3 key rm web-app")

    eggsctl("s3 key add successor --role writer --access-key web-app --secret-key-file -", b"new passphrase\n")
    # ListBuckets reloads a key that has been cached for this long, after it has verified the signature.
    time.sleep(0.1)
    with refused("InvalidAccessKeyId", "SignatureDoesNotMatch"):
        app.client.list_buckets()
    Bucket(connect("web-app", "new passphrase"), bucket.name).put("key")
    eggsctl("s3 key rm web-app")


def test_the_administration_api_names_the_command_to_use():
    for route, command in ("add-user", "s3 key add"), ("set-bucket-quota", "quota set"), ("info", "status"), ("new", "help"):
        assert f"`eggsctl {command}" in requests.put(f"{ENDPOINT}/minio/admin/v3/{route}").text
