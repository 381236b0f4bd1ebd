"""Sends the same random requests to the gateway and to MinIO, and compares the answers. Arguments: the seed, and how many requests.

A request has at most one mistake, because S3 does not say which of two errors comes first. `is_stated` lists the fields that may
differ. There are two more differences:
- a copied part and the copy of a multipart object have ETags of our own, since their bytes are not read;
- a request for the end of an empty object gets 200, where MinIO sends 206 with an invalid range.

These are not sent, because the stored objects would differ afterwards:
- a key that is a directory of another one, since MinIO cannot list both;
- a write with `If-Match` on a missing key, which MinIO accepts;
- a copy onto itself that replaces only the tags, which MinIO accepts;
- `Expires`, which MinIO drops from a copy.
"""

import base64
import hashlib
import random
import sys
import zlib
from dataclasses import dataclass, field
from urllib.parse import unquote_plus

from botocore.exceptions import ClientError
from conftest import MIB, connect, connect_to_minio

# "-" and "." sort before "/", and "0" after it.
KEYS = ["a-b", "a.b", "a/b", "a/c/d", "a/c/e/f", "a/c0", "a0", "b c/+%41&<x>", "b c/é", "page.html", "\uff21", "\U0001f95a/x"]
HEADERS = {
    "CacheControl": ["no-cache", "max-age=60, public"],
    "ContentDisposition": ["inline", 'attachment; filename="a b.txt"'],
    "ContentEncoding": ["gzip", "br"],
    "ContentLanguage": ["de", "en-GB, fr"],
    "ContentType": ["image/png", "text/plain; charset=utf-8"],
    "Metadata": [{"colour": "blue"}, {"mtime": "1500000000.5", "md5chksum": "AAAA", "a.b-c_d": "x = y"}],
}
TAGS = ["team=red", "a=1&b%20c=d%2Be", "empty="]
OTHER_ETAG = f'"{"0" * 32}"'
PAST = "2001-01-01T00:00:00Z"
FUTURE = "2090-01-01T00:00:00Z"

# Each server chooses these, so only their presence is compared.
CHOSEN = {"LastModified", "Initiated", "UploadId", "NextContinuationToken", "NextMarker", "Owner", "Initiator"}


@dataclass
class Upload:
    key: str
    ids: tuple
    etags: dict = field(default_factory=dict)


def answer(client, operation, arguments):
    try:
        fields = getattr(client, operation)(**arguments)
    except ClientError as error:
        return {"Status": error.response["ResponseMetadata"]["HTTPStatusCode"], "Error": error.response["Error"]["Code"]}
    if "Status" in fields:
        fields["Versioning"] = fields["Status"]
    fields["Status"] = fields.pop("ResponseMetadata")["HTTPStatusCode"]
    if "Body" in fields:
        fields["Body"] = zlib.crc32(fields["Body"].read())
    if "Location" in fields:
        fields["Location"] = fields["Location"].replace(client.meta.endpoint_url, "ENDPOINT")
    for unordered in fields.keys() & {"TagSet", "Deleted"}:
        fields[unordered].sort(key=lambda entry: entry["Key"])
    return fields


def etags_of(answers):
    return tuple(fields.get("CopyObjectResult", fields.get("CopyPartResult", fields)).get("ETag") for fields in answers)


def flat(value, path=""):
    """Yields the values of an answer with paths such as `Contents.0.Key`. An empty text counts as a missing one."""
    if isinstance(value, (dict, list)):
        for name, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from flat("chosen" if name in CHOSEN and inner else inner, f"{path}.{name}".lstrip("."))
    elif value != "":
        yield path, value


def is_stated(operation, arguments, name, ours, theirs):
    """The list of differences. `name` is that of a field, and the last arguments are its values."""
    if name == "ContentType" and theirs == "binary/octet-stream":
        # An object without a type gets that of its extension.
        return ours == ("text/html" if arguments["Key"].endswith(".html") else "application/octet-stream")
    if name.startswith("Checksum"):
        # MinIO leaves some out, such as those of copies. boto3 checks ours against each whole body.
        return theirs is None
    if operation in ("list_parts", "list_multipart_uploads"):
        # MinIO has larger pages, other markers on the last one, and no storage class for uploads.
        return name in ("MaxParts", "MaxUploads", "StorageClass") or (name.startswith("Next") and not theirs)
    if name == "Location":
        # MinIO leaves `+` and `&` unencoded.
        return ours == (theirs or "").replace("+", "%2B").replace("&", "%26")
    if (operation, name) == ("list_objects", "Prefix"):
        # MinIO encodes the prefix that it repeats, and boto3 does not decode it.
        return ours == unquote_plus(theirs or "")
    return False


class Run:
    is_stated = staticmethod(is_stated)

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.clients = [connect(), connect_to_minio()]
        self.bucket = f"{type(self).__name__.lower()}-{seed}"
        self.etags = {}
        self.uploads = []
        # Pairs of ETags or ids that each server has chosen for the same thing.
        self.equivalents = set()
        self.log = []
        self.differences = {}

    def send(self, operation, own_etags=False, **arguments):
        """Returns both answers, MinIO's last. An argument that is a tuple has a value for each server.

        With `own_etags` the new ETags may differ, but each server must go on showing its own.
        """
        answers = []
        for side, client in enumerate(self.clients):
            own = {name: value[side] if isinstance(value, tuple) else value for name, value in arguments.items()}
            answers.append(answer(client, operation, {"Bucket": self.bucket, **own}))
        shown = {name: len(value) if name == "Body" else value for name, value in arguments.items()}
        self.log.append(f"{len(self.log)}: {operation} {shown}")
        if own_etags and all(etags_of(answers)):
            self.equivalents.add(etags_of(answers))
        self.compare(operation, arguments, *(dict(flat(fields)) for fields in answers))
        return answers

    def compare(self, operation, arguments, ours, theirs):
        """Notes the first difference of each kind."""
        if theirs.get("ContentRange") == "bytes 0--1/0":
            del theirs["ContentRange"]
            theirs["Status"] = 200
        if operation.startswith("list_objects") and theirs.get("IsTruncated") and ours.get("IsTruncated") is False:
            # `list` checks that MinIO's next page is empty.
            theirs = {path: value for path, value in theirs.items() if not path.startswith("Next")} | {"IsTruncated": False}
        paths = ours.keys() | theirs.keys() if ours["Status"] == theirs["Status"] else {"Status", "Error"}
        for path in sorted(paths):
            name = path.split(".")[-1]
            values = ours.get(path), theirs.get(path)
            if values[0] != values[1] and values not in self.equivalents and not self.is_stated(operation, arguments, name, *values):
                self.differences.setdefault((operation, name), f"{self.log[-1]}\n    {path} is {values[0]!r}, and {values[1]!r} in MinIO")

    def one_of(self, *choices):
        return self.random.choice(choices)

    def some_of(self, choices):
        return {name: self.one_of(*values) for name, values in choices.items() if self.random.random() < 0.35}

    def key(self):
        return self.one_of(*KEYS)

    def stored_key(self):
        if not self.etags:
            self.write("put_object", self.key(), Body=self.body())
        return self.one_of(*self.etags)

    def part_of_key(self):
        key = self.key()
        return key[: self.random.randint(0, len(key))]

    def body(self):
        return self.random.randbytes(self.one_of(0, 1, 100, 100, 4096, 4097, 70_000))

    def description(self):
        return self.some_of({**HEADERS, "Tagging": TAGS})

    def read_condition(self, key):
        etag = self.one_of(self.etags[key], OTHER_ETAG, "*")
        time = self.one_of(PAST, FUTURE)
        return self.one_of({"IfMatch": etag}, {"IfNoneMatch": etag}, {"IfModifiedSince": time}, {"IfUnmodifiedSince": time})

    def write_condition(self, key):
        etags = [self.etags[key], OTHER_ETAG] if key in self.etags else []
        return self.one_of({"IfNoneMatch": "*"}, *({"IfMatch": etag} for etag in etags))

    def write(self, operation, key, **arguments):
        """Returns whether the object was stored."""
        etags = etags_of(self.send(operation, Key=key, **arguments))
        if all(etags):
            self.etags[key] = etags
        return all(etags)

    def put(self):
        key = self.key()
        body = self.body()
        digest = {"ContentMD5": base64.b64encode(hashlib.md5(self.one_of(body, b"other")).digest()).decode()}
        algorithm = {"ChecksumAlgorithm": self.one_of("SHA1", "SHA256")}
        self.write("put_object", key, Body=body, **self.description(), **self.one_of({}, digest, algorithm, self.write_condition(key)))

    def read(self):
        self.send(self.one_of("get_object", "head_object", "get_object_tagging"), Key=self.one_of(self.key(), self.key(), "a", "a/c/"))

    def read_with_options(self):
        key = self.stored_key()
        first, last = sorted(self.random.choices([0, 1, 99, 100, 4096, 5 * MIB], k=2))
        part = {"Range": self.one_of(f"bytes={first}-{last}", f"bytes={first}-", f"bytes=-{last + 1}")}
        overrides = self.some_of({f"Response{name}": values for name, values in HEADERS.items() if name != "Metadata"})
        self.send(self.one_of("get_object", "head_object"), Key=key, **self.one_of(part, overrides, self.read_condition(key)))

    def copy(self):
        source = self.key()
        key = self.key()
        options = self.one_of({}, {"MetadataDirective": "REPLACE"}) | self.some_of(HEADERS)
        if source != key or "MetadataDirective" in options:
            options |= self.one_of({}, {"TaggingDirective": "REPLACE", "Tagging": self.one_of(*TAGS)})
        if source in self.etags and source != key:
            options |= self.one_of({}, {f"CopySource{name}": value for name, value in self.read_condition(source).items()})
        if source in self.etags or source != key:
            is_of_parts = source in self.etags and "-" in self.etags[source][0]
            self.write("copy_object", key, own_etags=is_of_parts, CopySource={"Bucket": self.bucket, "Key": source}, **options)

    def tag(self):
        tags = [{"Key": name, "Value": value} for name, value in self.some_of({"a": ["", "1"], "b c": ["d+e"], "z": ["/:@"]}).items()]
        if tags:
            self.send("put_object_tagging", Key=self.key(), Tagging={"TagSet": tags})
        else:
            self.send("delete_object_tagging", Key=self.key())

    def delete(self):
        keys = self.random.sample(KEYS + ["a", "a/c/"], self.one_of(1, 1, 3))
        if len(keys) == 1:
            self.send("delete_object", Key=keys[0])
        else:
            self.send("delete_objects", Delete={"Objects": [{"Key": key} for key in keys], "Quiet": self.one_of(False, True)})
        self.etags = {key: etag for key, etag in self.etags.items() if key not in keys}

    def list(self):
        options = self.some_of({"Prefix": [self.part_of_key()], "Delimiter": ["/"], "MaxKeys": [1, 2, 5]})
        after = self.one_of("", self.key())
        after = after if after.startswith(options.get("Prefix", "")) else ""
        operation, start = self.one_of(("list_objects", "Marker"), ("list_objects_v2", "StartAfter"))
        options[start] = after
        if any(fields.get("IsTruncated") for fields in self.send(operation, **options)):
            # MinIO may end with an empty page, so all our pages are compared with one large page of MinIO.
            ours = self.whole_list(self.clients[0], operation, options)
            theirs = self.whole_list(self.clients[1], operation, options | {"MaxKeys": 1000})
            self.compare(operation, options, ours, theirs)

    def whole_list(self, client, operation, options):
        whole = client.get_paginator(operation).paginate(Bucket=self.bucket, **options).build_full_result()
        return dict(flat({name: whole.get(name, []) for name in ("Contents", "CommonPrefixes")}), Status=200)

    def upload(self):
        """One of up to two open uploads."""
        if len(self.uploads) < self.one_of(1, 1, 2):
            key = self.key()
            answers = self.send("create_multipart_upload", Key=key, **self.description())
            self.uploads.append(Upload(key, tuple(fields["UploadId"] for fields in answers)))
        return self.one_of(*self.uploads)

    def put_part(self):
        upload = self.upload()
        number = self.one_of(1, 2, 7)
        part = {"Key": upload.key, "UploadId": upload.ids, "PartNumber": number}
        if self.one_of(False, False, True):
            answers = self.send("upload_part_copy", own_etags=True, CopySource={"Bucket": self.bucket, "Key": self.stored_key()}, **part)
        else:
            body = self.random.randbytes(1024) * 5120 if number == 1 and self.one_of(False, True) else self.body()
            answers = self.send("upload_part", Body=body, **part)
        upload.etags[number] = etags_of(answers)

    def list_parts(self):
        upload = self.upload()
        self.send("list_parts", Key=upload.key, UploadId=upload.ids, **self.some_of({"MaxParts": [1, 2]}))
        self.send("list_multipart_uploads", Prefix=upload.key)

    def complete(self):
        upload = self.upload()
        if not upload.etags:
            return
        numbers = sorted(upload.etags)[: self.one_of(1, 2, 3)]
        etags = upload.etags
        condition = {}
        if len(numbers) == 1 and self.one_of(False, False, True):
            etags = {numbers[0]: (OTHER_ETAG, OTHER_ETAG)}
        elif len(numbers) == 1:
            condition = self.one_of({}, self.write_condition(upload.key))
        parts = tuple({"Parts": [{"PartNumber": number, "ETag": etags[number][side]} for number in numbers]} for side in (0, 1))
        has_copies = any(etags[number] in self.equivalents for number in numbers)
        if self.write("complete_multipart_upload", upload.key, own_etags=has_copies, UploadId=upload.ids, MultipartUpload=parts, **condition):
            self.forget(upload)

    def abort(self):
        upload = self.upload()
        self.send("abort_multipart_upload", Key=upload.key, UploadId=upload.ids)
        self.forget(upload)

    def forget(self, upload):
        self.uploads.remove(upload)
        self.send("list_parts", Key=upload.key, UploadId=upload.ids)

    def play(self, count):
        weights = {self.put: 16, self.read: 16, self.read_with_options: 16, self.copy: 10, self.tag: 4, self.delete: 7, self.list: 12}
        weights |= {self.put_part: 8, self.list_parts: 2, self.complete: 4, self.abort: 1}
        self.send("create_bucket")
        while len(self.log) < count:
            self.random.choices([*weights], weights.values())[0]()
        for key in self.etags:
            self.send("delete_bucket")
            self.send("get_object", Key=key)
            self.send("delete_object", Key=key)
        for operation in "list_objects_v2", "delete_bucket", "head_bucket":
            self.send(operation)


def main(*kinds):
    """Runs of these classes share the requests."""
    runs = [kind(int(sys.argv[1])) for kind in kinds]
    for run in runs:
        try:
            run.play(int(sys.argv[2]) // len(runs))
        finally:
            print(*run.log, "Differences:", *run.differences.values(), sep="\n")
    sys.exit(any(run.differences for run in runs))


if __name__ == "__main__":
    main(Run)
