"""Clients that check every answer of two gateways, until SIGTERM: crowd.py SEED URL URL. crowd.rs kills the gateways.

Each client has keys of its own, in directories that all share, and knows what they hold. A write that got no answer may take
effect at any later time. So its key may hold the old or the new contents, until the new ones were seen, and is not written again.
All clients also compete for one counter and for claims, with conditional writes.
"""

import collections
import contextlib
import hashlib
import itertools
import os
import random
import signal
import sys
import threading
import traceback
from typing import Any, NamedTuple

import boto3
from botocore import exceptions
from botocore.config import Config

CLIENTS = 16
KEYS_OF_EACH = 5
BUCKET = "crowd"
PART_BYTES = 5 << 20
SIZES = [0, 40, 3_000, 70_000, 400_000]
CUT = (exceptions.HTTPClientError, exceptions.IncompleteReadError)

seed, *urls = sys.argv[1:]
config = Config(retries={"total_max_attempts": 1}, max_pool_connections=CLIENTS, read_timeout=600)
gateways = [boto3.client("s3", endpoint_url=url, config=config) for url in urls]
source = random.Random(seed).randbytes(PART_BYTES)
announcements = itertools.count()
counts: collections.Counter[str] = collections.Counter()
# The answered writes that won, by the value of the counter that their clients had read.
increments: dict[int, bytes] = {}
claims: dict[int, bytes] = {}
is_ending = threading.Event()


class Unanswered(Exception):
    """The gateway died during a request."""


class Object(NamedTuple):
    etag: str
    size: int
    md5: str


def described(body: bytes, etag: str) -> Object:
    return Object(etag, len(body), hashlib.md5(body).hexdigest())


class Client:
    def __init__(self, number: int) -> None:
        self.random = random.Random(f"{seed} {number}")
        self.mark = f"client{number:02}"
        self.choices = [0, 1]
        # What each key may hold, oldest first. None is no object.
        self.possible: dict[str, list[Object | None]] = {}
        self.writable: list[str] = []

    def ask(self, operation: str, *allowed: str, **request: Any) -> dict[str, Any]:
        """Sends a request to a gateway that is up, and again if that asks for it. An `allowed` error is returned under "Error"."""
        while True:
            gateway = self.random.choice(self.choices)
            if "upload" in operation:
                os.write(1, f"{next(announcements)} {operation} {gateway}\n".encode())
            try:
                answer = getattr(gateways[gateway], operation)(Bucket=BUCKET, **request)
                if "Body" in answer:
                    answer["Body"] = answer["Body"].read()
            except exceptions.EndpointConnectionError:
                continue
            except CUT as error:
                counts[f"unanswered {operation}"] += 1
                raise Unanswered from error
            except exceptions.ClientError as error:
                answer = error.response
                if answer["Error"]["Code"] == "SlowDown":
                    counts[f"repeated {operation}"] += 1
                    continue
                assert answer["Error"]["Code"] in allowed, (operation, request.get("Key"), answer)
            counts["answered"] += 1
            return answer

    def insist(self, operation: str, *allowed: str, **request: Any) -> dict[str, Any]:
        while True:
            with contextlib.suppress(Unanswered):
                return self.ask(operation, *allowed, **request)

    def key_to_write(self) -> str:
        while len(self.writable) < KEYS_OF_EACH:
            directory = "".join(self.random.choices(["a/", "a-b/", "c/", "d/"], k=self.random.randrange(4)))
            key = f"own/{directory}{self.mark}"
            # A key may be a directory of another one.
            key = f"{self.random.choice([key, *self.writable[:1]])}/{len(self.possible)}"
            self.possible[key] = [None]
            self.writable.append(key)
        return self.random.choice(self.writable)

    def body(self) -> bytes:
        return self.random.randbytes(self.random.choice(SIZES))

    def write(self, operation: str, key: str, new: Object | None, **request: Any) -> None:
        try:
            answer = self.ask(operation, Key=key, **request)
            assert new is None or answer["ETag"] == new.etag, (key, new, answer)
            self.possible[key] = [new]
        except Unanswered:
            self.possible[key].append(new)
            self.writable.remove(key)

    def saw(self, key: str, seen: tuple[Any, ...] | None) -> None:
        """Checks the first fields of what a key holds."""
        possible = [it and it[: len(seen or it)] for it in self.possible[key]]
        assert seen in possible, (key, seen, possible)
        del self.possible[key][: possible.index(seen)]

    def put(self) -> None:
        key, body = self.key_to_write(), self.body()
        old, new = self.possible[key][0], described(body, f'"{hashlib.md5(body).hexdigest()}"')
        holds = {"IfMatch": old.etag} if old else {"IfNoneMatch": "*"}
        self.write("put_object", key, new, Body=body, **self.random.choice([{}, holds]))

    def put_in_vain(self) -> None:
        key = self.key_to_write()
        wrong = {"IfMatch": '"0123456789abcdef0123456789abcdef"'}
        fails = self.random.choice([wrong, {"IfNoneMatch": "*"}]) if self.possible[key][0] else wrong
        try:
            assert "Error" in self.ask("put_object", "PreconditionFailed", "NoSuchKey", Key=key, Body=b"in vain", **fails), key
        except Unanswered:
            self.writable.remove(key)

    def delete(self) -> None:
        self.write("delete_object", self.key_to_write(), None)

    def get(self, key: str | None = None) -> None:
        key = key or self.random.choice([self.key_to_write(), self.random.choice(list(self.possible))])
        answer = self.insist("get_object", "NoSuchKey", Key=key)
        self.saw(key, None if "Error" in answer else described(answer["Body"], answer["ETag"]))

    def list_keys(self, prefix: str | None = None) -> None:
        prefix = prefix or self.random.choice(["own/", "own/a", "own/a/", "own/c/", "own/d/a"])
        entries, request = [], {"Prefix": prefix, "MaxKeys": self.random.randrange(5, 50)}
        while True:
            page = self.insist("list_objects_v2", **request)
            entries += page.get("Contents", [])
            if not page["IsTruncated"]:
                break
            request["ContinuationToken"] = page["NextContinuationToken"]
        keys = [entry["Key"] for entry in entries]
        assert keys == sorted(set(keys)), keys
        own = {entry["Key"]: (entry["ETag"], entry["Size"]) for entry in entries if self.mark in entry["Key"]}
        for key in self.possible:
            if key.startswith(prefix):
                self.saw(key, own.pop(key, None))
        assert not own, own

    def upload(self) -> None:
        key, bodies = self.key_to_write(), [source, self.body()]
        upload = {"Key": key, "UploadId": self.insist("create_multipart_upload", Key=key)["UploadId"]}
        if self.random.randrange(4):
            first = self.insist("upload_part_copy", PartNumber=1, CopySource=f"{BUCKET}/source", **upload)["CopyPartResult"]
        else:
            first = self.insist("upload_part", PartNumber=1, Body=source, **upload)
        second = self.insist("upload_part", PartNumber=2, Body=bodies[1], **upload)
        if self.random.randrange(2):
            try:
                self.ask("abort_multipart_upload", **upload)
            except Unanswered:
                self.insist("abort_multipart_upload", "NoSuchUpload", **upload)
            assert "Error" in self.insist("list_parts", "NoSuchUpload", **upload), upload
            return
        parts = {"Parts": [{"PartNumber": 1, "ETag": first["ETag"]}, {"PartNumber": 2, "ETag": second["ETag"]}]}
        try:
            answer = self.ask("complete_multipart_upload", MultipartUpload=parts, **upload)
        except Unanswered:
            answer = self.insist("complete_multipart_upload", MultipartUpload=parts, **upload)
            self.writable.remove(key)
        self.possible[key] = [described(b"".join(bodies), answer["ETag"])]
        self.get(key)

    def compete(self) -> None:
        won_before = max(increments.copy(), default=-1)
        counter = self.insist("get_object", Key="counter")
        value = int(counter["Body"].split()[0])
        assert value > won_before, (value, won_before)
        assert increments.get(value - 1, counter["Body"]) == counter["Body"], counter
        body = f"{value + 1} {self.mark} {self.random.random()}".encode()
        races = [(claims, f"claims/{value}", {"IfNoneMatch": "*"}), (increments, "counter", {"IfMatch": counter["ETag"]})]
        for winners, key, condition in races:
            with contextlib.suppress(Unanswered):
                answer = self.ask("put_object", "PreconditionFailed", "ConditionalRequestConflict", Key=key, Body=body, **condition)
                counts["races lost" if "Error" in answer else "races won"] += 1
                assert "Error" in answer or winners.setdefault(value, body) == body, f"two writes of {key} won at {value}"

    def run(self) -> None:
        weights = {self.put: 5, self.put_in_vain: 1, self.delete: 4, self.get: 5, self.list_keys: 1, self.upload: 1, self.compete: 3}
        while not is_ending.is_set():
            self.random.choices([*weights], [*weights.values()])[0]()

    def check_all(self) -> None:
        for self.choices in [0], [1]:
            self.list_keys("own/")
            for key in self.possible:
                self.get(key)


def fail(failure: threading.ExceptHookArgs) -> None:
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main() -> None:
    threading.excepthook = fail
    signal.signal(signal.SIGTERM, lambda *_: is_ending.set())
    s3 = gateways[0]
    s3.create_bucket(Bucket=BUCKET)
    s3.put_object(Bucket=BUCKET, Key="source", Body=source)
    s3.put_object(Bucket=BUCKET, Key="counter", Body=b"0")
    clients = [Client(number) for number in range(CLIENTS)]
    for work in Client.run, Client.check_all:
        threads = [threading.Thread(target=work, args=[client]) for client in clients]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    assert increments and claims
    for value, body in claims.items():
        assert s3.get_object(Bucket=BUCKET, Key=f"claims/{value}")["Body"].read() == body, value
    for upload in s3.list_multipart_uploads(Bucket=BUCKET).get("Uploads", []):
        s3.abort_multipart_upload(Bucket=BUCKET, Key=upload["Key"], UploadId=upload["UploadId"])
    for page in s3.get_paginator("list_objects_v2").paginate(Bucket=BUCKET):
        answer = s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": entry["Key"]} for entry in page["Contents"]]})
        assert "Errors" not in answer, answer
    s3.delete_bucket(Bucket=BUCKET)
    print(dict(counts))


main()
