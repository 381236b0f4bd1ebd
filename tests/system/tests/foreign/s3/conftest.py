"""What the tests with boto3 share. sdk.rs runs them, and puts the gateway, a key and the cluster into the environment."""

import contextlib
import functools
import itertools
import os
import subprocess
import time

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

MIB = 1 << 20
bucket_numbers = itertools.count()


def connect(id=None, secret=None, endpoint=None, **settings):
    """A client that sends each request once, so that no error is hidden."""
    # A busy development build can need more than boto3's 60 seconds to create the 510 directories of the longest key.
    config = Config(**{"signature_version": "s3v4", "retries": {"total_max_attempts": 1}, "read_timeout": 600, **settings})
    return boto3.client("s3", aws_access_key_id=id, aws_secret_access_key=secret, endpoint_url=endpoint, config=config)


def minio_variables():
    """Those with which a program reaches MinIO, if the test has one."""
    return {name.removeprefix("MINIO_"): value for name, value in os.environ.items() if name.startswith("MINIO_AWS_")}


def connect_to_minio():
    variables = minio_variables()
    return connect(variables["AWS_ACCESS_KEY_ID"], variables["AWS_SECRET_ACCESS_KEY"], variables["AWS_ENDPOINT_URL_S3"])


def eggsctl(words, input=b""):
    return subprocess.run([os.environ["EGGSCTL"], *words.split()], input=input, stdout=subprocess.PIPE, check=True).stdout


def until(condition):
    for _ in range(600):
        if condition():
            return
        time.sleep(0.2)
    pytest.fail("not within two minutes")


@contextlib.contextmanager
def refused(*codes):
    with pytest.raises(ClientError) as caught:
        yield
    assert caught.value.response["Error"]["Code"] in codes, caught.value.response


class Bucket:
    """A client whose calls all name one bucket."""

    def __init__(self, client, name):
        self.client, self.name = client, name

    def __getattr__(self, operation):
        return functools.partial(getattr(self.client, operation), Bucket=self.name)

    def put(self, key, body=b"", **more):
        return self.put_object(Key=key, Body=body, **more)

    def get(self, key, **more):
        return self.get_object(Key=key, **more)["Body"].read()

    def keys(self, **more):
        """The keys and common prefixes of all pages."""
        found = []
        for page in self.client.get_paginator("list_objects_v2").paginate(Bucket=self.name, **more):
            keys = [entry["Key"] for entry in page.get("Contents", [])]
            assert keys == sorted(keys)
            found += sorted(keys + [entry["Prefix"] for entry in page.get("CommonPrefixes", [])])
        return found

    def start_upload(self, key, bodies, **more):
        """Uploads parts. Returns the arguments that name the upload, and the list that completes it."""
        upload = {"Key": key, "UploadId": self.create_multipart_upload(Key=key, **more)["UploadId"]}
        etags = [self.upload_part(PartNumber=n, Body=body, **upload)["ETag"] for n, body in enumerate(bodies, 1)]
        return upload, {"Parts": [{"PartNumber": n, "ETag": etag} for n, etag in enumerate(etags, 1)]}


@pytest.fixture(scope="session")
def s3():
    return connect()


@pytest.fixture
def bucket(s3):
    bucket = Bucket(s3, f"bucket-{next(bucket_numbers)}")
    bucket.create_bucket()
    return bucket
