"""As `beside_minio.py`, for versions, lifecycle rules and object locks. The key must be that of an admin.

`is_stated` and `REFUSALS` list what may differ. These are not sent, because the stored versions would differ afterwards:
- a delete of a key without an object, for which MinIO adds no marker, unlike S3;
- a copy onto itself without a version id, which MinIO may do in place;
- a delete of an id that is gone, which MinIO answers differently for each form of the request.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from email.utils import parsedate_to_datetime

import beside_minio
from beside_minio import Run, flat, main

# Few keys, so that each gets several versions and directories are often emptied.
KEYS = ["a-b", "a/b", "a/c/d", "a0", "b c/+%41&<x>é"]
NULL = ("null", "null")
TOMORROW = datetime.now(timezone.utc).replace(microsecond=0) + timedelta(days=1)
# The cluster takes only a few changes a day that keep less.
RULES_MAX = 3

# Ours as in S3, and MinIO's.
REFUSALS = {
    "delete_object": [((403, "AccessDenied"), (400, "InvalidRequest"))],
    "put_object_retention": [((403, "AccessDenied"), (400, "InvalidRequest"))],
    "put_bucket_versioning": [((409, "InvalidBucketState"), (400, "InvalidBucketState"))],
    "get_object_retention": [((404, "NoSuchObjectLockConfiguration"), (400, "NoSuchObjectLockConfiguration"))],
}


def expiry_date(header):
    return parsedate_to_datetime(header.split('"')[1])


@dataclass
class Version:
    ids: tuple
    is_marker: bool


class Versions(Run):
    """A bucket whose versioning is turned on and suspended."""

    def __init__(self, seed):
        super().__init__(seed)
        # Oldest first.
        self.versions = {key: [] for key in KEYS}
        self.dropped = []

    @staticmethod
    def is_stated(operation, arguments, name, ours, theirs):
        if name in ("VersionId", "CopySourceVersionId", "DeleteMarkerVersionId", "DeleteMarker") and theirs is None:
            # MinIO leaves out the id `null`, the id of a source that the request does not name, and some notes about markers.
            is_about_marker = operation.startswith("delete_object") and ("Delete" in arguments or arguments.get("VersionId", NULL) == NULL)
            is_about_marker |= operation == "delete_object" and (name, ours) == ("DeleteMarker", True)
            return ours == "null" or name == "CopySourceVersionId" or is_about_marker
        if name == "Expiration":
            # MinIO rounds up to midnight, leaves it out for copies, and also sends it for old versions.
            if "VersionId" in arguments or operation == "copy_object":
                return True
            return bool(ours and theirs) and abs(expiry_date(theirs) - expiry_date(ours)) < timedelta(days=1, minutes=1)
        if name == "mtime":
            # A version that becomes current again gets a new `Last-Modified`, and shows its earlier date as metadata.
            return theirs is None
        if name == "TransitionDefaultMinimumObjectSize":
            return theirs is None
        return beside_minio.is_stated(operation, arguments, name, ours, theirs)

    def compare(self, operation, arguments, ours, theirs):
        refusals = tuple((fields["Status"], fields.get("Error")) for fields in (ours, theirs))
        if refusals in REFUSALS.get(operation, []):
            return
        # The ids of a new version. Each server must go on showing its own.
        if operation in ("put_object", "copy_object", "delete_object", "delete_objects") and "VersionId" not in arguments:
            for path in "VersionId", "Deleted.0.DeleteMarkerVersionId":
                if {ours.get(path), theirs.get(path)}.isdisjoint({None, "null"}):
                    self.equivalents.add((ours[path], theirs[path]))
        super().compare(operation, arguments, ours, theirs)

    def key(self):
        return self.one_of(*KEYS)

    def add(self, key, ids, is_marker):
        ids = tuple(id or "null" for id in ids)
        self.versions[key] = [old for old in self.versions[key] if old.ids != ids] + [Version(ids, is_marker)]

    def write(self, operation, key, **arguments):
        answers = self.send(operation, Key=key, **arguments)
        if all(fields["Status"] == 200 for fields in answers):
            self.add(key, [fields.get("VersionId") for fields in answers], is_marker=False)

    def choose(self, is_wanted):
        """A key and a version of it. `is_wanted` takes the versions of a key, and one of them."""
        while not (found := [(key, one) for key, all in self.versions.items() for one in all if is_wanted(all, one)]):
            self.put()
        return self.one_of(*found)

    def any_version(self):
        return self.choose(lambda all, one: True)

    def any_file(self):
        return self.choose(lambda all, one: not one.is_marker)

    def any_object(self):
        return self.choose(lambda all, one: one is all[-1] and not one.is_marker)

    def put(self):
        self.write("put_object", self.key(), Body=self.body(), **self.description())

    def copy(self):
        source, version = self.any_file()
        sources = tuple({"Bucket": self.bucket, "Key": source, "VersionId": id} for id in version.ids)
        is_latest = version is self.versions[source][-1]
        key = self.one_of(*(key for key in KEYS if key != source or not (is_latest or version.ids == NULL)))
        self.write("copy_object", key, CopySource=sources)

    def read(self):
        self.send(self.one_of("get_object", "head_object"), Key=self.key())

    def read_version(self):
        key, version = self.one_of(self.any_version(), self.any_version(), *self.dropped[-1:])
        self.send(self.one_of("get_object", "head_object", "get_object_tagging"), Key=key, VersionId=version.ids)

    def delete(self):
        key, _ = self.any_object()
        # While versioning is suspended, MinIO does not move an older marker `null` to the top.
        if (marker := Version(NULL, is_marker=True)) in self.versions[key]:
            self.drop_version(key, marker, "delete_objects")
        if self.one_of(False, True):
            ids = [fields.get("VersionId") for fields in self.send("delete_object", Key=key)]
        else:
            answers = self.send("delete_objects", Delete={"Objects": [{"Key": key}]})
            ids = [fields["Deleted"][0].get("DeleteMarkerVersionId") for fields in answers]
        self.add(key, ids, is_marker=True)

    def drop(self):
        key, version = self.any_version()
        self.drop_version(key, self.one_of(version, self.versions[key][-1]), self.one_of("delete_object", "delete_objects"))

    def drop_version(self, key, version, operation):
        # While versioning is on, MinIO's `delete_object` leaves the marker `null`.
        if operation == "delete_object" and version != Version(NULL, is_marker=True):
            answers = self.send(operation, Key=key, VersionId=version.ids)
        else:
            answers = self.send("delete_objects", Delete=tuple({"Objects": [{"Key": key, "VersionId": id}]} for id in version.ids))
        if all(fields["Status"] < 300 for fields in answers):
            self.versions[key].remove(version)
            self.dropped.append((key, version))

    def list(self):
        """All our pages are compared with one large page of MinIO, because the markers are each server's own."""
        options = self.some_of({"Prefix": [self.part_of_key()], "Delimiter": ["/"]})
        size = self.one_of(1, 2, 5, 1000)
        self.log.append(f"{len(self.log)}: list_object_versions {options}, in pages of {size}")
        lists = []
        for client, size in zip(self.clients, (size, 1000)):
            whole = client.get_paginator("list_object_versions").paginate(Bucket=self.bucket, MaxKeys=size, **options).build_full_result()
            lists.append(dict(flat({name: whole.get(name, []) for name in ("Versions", "DeleteMarkers", "CommonPrefixes")}), Status=200))
        self.compare("list_object_versions", options, *lists)

    def list_objects(self):
        # With a delimiter, MinIO shows prefixes that have only old versions.
        self.send("list_objects_v2", Prefix=self.part_of_key())

    def switch(self, status=None):
        self.send("put_bucket_versioning", VersioningConfiguration={"Status": status or self.one_of("Enabled", "Enabled", "Suspended")})
        self.send("get_bucket_versioning")

    def weights(self):
        writes = {self.put: 20, self.copy: 5, self.delete: 10, self.drop: 16, self.switch: 3}
        return writes | {self.read: 8, self.read_version: 14, self.list: 14, self.list_objects: 3}

    def play_until(self, count):
        weights = self.weights()
        while len(self.log) < count:
            self.random.choices([*weights], weights.values())[0]()
        self.list()

    def play(self, count):
        self.send("create_bucket")
        self.send("get_bucket_versioning")
        for _ in KEYS:
            self.put()
        self.list()
        self.switch("Enabled")
        self.play_until(count)
        self.put()
        self.delete()
        self.send("delete_bucket")
        for key, versions in self.versions.items():
            for version in self.random.sample(versions, len(versions)):
                self.drop_version(key, version, "delete_object")
        self.list()
        self.send("delete_bucket")


class Locks(Versions):
    """A bucket with object lock and lifecycle rules. No date comes during the run."""

    def lock(self):
        return {"Mode": "COMPLIANCE", "RetainUntilDate": TOMORROW + timedelta(hours=self.one_of(0, 1, 2))}

    def description(self):
        lock = {f"ObjectLock{name}": value for name, value in self.lock().items()}
        return self.one_of({}, {}, lock, {"ObjectLockLegalHoldStatus": "ON"})

    @staticmethod
    def is_stated(operation, arguments, name, ours, theirs):
        if name == "ObjectLockLegalHoldStatus":
            # A hold that was lifted leaves no trace here.
            return {ours, theirs} == {None, "OFF"}
        return Versions.is_stated(operation, arguments, name, ours, theirs)

    def drop(self):
        # The refusals within an answer to `delete_objects` have MinIO's own code and message.
        self.drop_version(*self.any_version(), "delete_object")

    def retain(self):
        key, version = self.any_file()
        if self.one_of(False, True):
            self.send("put_object_retention", Key=key, VersionId=version.ids, Retention=self.lock())
        self.send("get_object_retention", Key=key, VersionId=version.ids)

    def hold(self):
        key, version = self.any_file()
        self.send("put_object_legal_hold", Key=key, VersionId=version.ids, LegalHold={"Status": self.one_of("ON", "OFF", "OFF")})
        self.send("get_object_legal_hold", Key=key, VersionId=version.ids)

    def set_rule(self):
        if sum("put_bucket_lifecycle" in line for line in self.log) == RULES_MAX:
            return
        actions = {"Expiration": {"Days": self.one_of(30, 90)}, "NoncurrentVersionExpiration": {"NoncurrentDays": self.one_of(7, 14)}}
        actions = dict(self.random.sample([*actions.items()], self.one_of(1, 2)))
        rule = {"ID": "rule", "Status": "Enabled", "Filter": {"Prefix": self.one_of("", "a/")}, **actions}
        self.send("put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": [rule]})
        self.send("get_bucket_lifecycle_configuration")

    def weights(self):
        return super().weights() | {self.retain: 14, self.hold: 7, self.set_rule: 2}

    def play(self, count):
        self.send("create_bucket", ObjectLockEnabledForBucket=True)
        self.send("get_object_lock_configuration")
        self.send("get_bucket_lifecycle_configuration")
        # The directory of a rule is a common prefix even if it is empty. This version keeps it from being that.
        self.write("put_object", "a/b", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=TOMORROW)
        self.set_rule()
        self.play_until(count)
        self.send("delete_bucket_lifecycle")
        self.send("get_bucket_lifecycle_configuration")


if __name__ == "__main__":
    main(Versions, Locks)
