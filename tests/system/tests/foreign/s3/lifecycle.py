"""Lifecycle rules are the policies `expire` and `noncurrent`."""

import json
import re
import time
from email.utils import parsedate_to_datetime

import pytest
from conftest import Bucket, connect, eggsctl, refused, until

DAY = 24 * 3600


@pytest.fixture(scope="session")
def as_admin():
    key = json.loads(eggsctl("s3 key add --json owner --role admin"))
    return connect(key["access_key_id"], key["secret_access_key"])


@pytest.fixture
def admin(as_admin, bucket):
    return Bucket(as_admin, bucket.name)


def expire(id, prefix, days, **more):
    return {"ID": id, "Status": "Enabled", "Filter": {"Prefix": prefix}, "Expiration": {"Days": days}, **more}


def put(bucket, *rules):
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": list(rules)})


def rules_of(bucket):
    return bucket.get_bucket_lifecycle_configuration()["Rules"]


def names(bucket):
    return eggsctl(f"ls /{bucket.name}").split()


def test_rules_come_back_as_they_were_put(bucket, admin):
    rules = [
        expire("logs", "logs/old/", 60, NoncurrentVersionExpiration={"NoncurrentDays": 2}),
        {"ID": "all", "Status": "Enabled", "Filter": {}, "Expiration": {"Days": 30}},
        {"ID": "off", "Status": "Disabled", "Prefix": "half", "Expiration": {"Days": 1}},
        {"ID": "m", "Status": "Enabled", "Prefix": "logs/old/", "Expiration": {"ExpiredObjectDeleteMarker": True}},
    ]
    put(admin, *rules)
    assert rules_of(bucket) == rules
    assert bucket.keys(Delimiter="/") == bucket.keys() == []
    admin.delete_bucket_lifecycle()
    with refused("NoSuchLifecycleConfiguration"):
        rules_of(bucket)
    assert names(bucket) == []
    admin.delete_bucket_lifecycle()


def test_policies_show_as_rules(bucket, admin):
    put(admin, expire("tmp", "tmp/", 1))
    eggsctl(f"mkdir -p /{bucket.name}/a/b")
    eggsctl(f"policy set /{bucket.name}/a/b expire=5d")
    eggsctl(f"policy set /{bucket.name}/tmp expire=2d")
    assert rules_of(bucket) == [expire("tmp", "tmp/", 2), expire("rule-1", "a/b/", 5)]


def test_rules_can_change_often(bucket, admin):
    for days in range(1, 12):
        put(admin, expire("all", "", days))
    assert rules_of(bucket) == [expire("all", "", 11)]


def test_a_refused_put_changes_nothing(bucket, admin):
    put(admin, expire("all", "", 30))
    eggsctl(f"ln -s target /{bucket.name}/link")
    before = names(bucket)
    for caller, rule, code in [
        (bucket, expire("x", "x/", 1), "AccessDenied"),
        (admin, expire("x", "half", 1), "NotImplemented"),
        (admin, expire("x", "x/", 1, Filter={"Tag": {"Key": "k", "Value": "v"}}), "NotImplemented"),
        (admin, expire("x", "x/", 0), "InvalidArgument"),
        # This one fails after the other two are done.
        (admin, expire("x", "link/", 1), "InvalidArgument"),
    ]:
        with refused(code):
            put(caller, expire("all", "", 2), expire("first", "first/", 1), rule)
        assert rules_of(bucket) == [expire("all", "", 30)]
        assert names(bucket) == before
    admin.delete_bucket_lifecycle()


def test_objects_say_when_they_expire(bucket, admin):
    put(admin, expire("one day", "tmp/", 1))
    for answer in (bucket.put("tmp/a/f"), bucket.head_object(Key="tmp/a/f")):
        date = re.fullmatch(r'expiry-date="(.+)", rule-id="one%20day"', answer["Expiration"])[1]
        due = parsedate_to_datetime(date).timestamp()
        assert due % DAY == 0 and DAY - 600 < due - time.time() < 2 * DAY + 600
    assert "Expiration" not in bucket.put("other")


def test_uploads_end_as_a_whole_and_only_by_their_rule(bucket, admin):
    put(admin, {"Status": "Enabled", "Prefix": "tmp", "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}})
    eggsctl(f"policy set /{bucket.name} expire=1s --now")
    stays, parts = bucket.start_upload("stays", [b"part"])
    ends, _ = bucket.start_upload("tmp1", [b"part"])
    bucket.put("witness")
    eggsctl(f"policy set /{bucket.name}/.eggs-uploads expire=1s --now")
    until(lambda: [upload["Key"] for upload in bucket.list_multipart_uploads()["Uploads"]] == ["stays"])
    until(lambda: bucket.keys() == [])
    with refused("NoSuchUpload"):
        bucket.list_parts(**ends)
    eggsctl(f"policy unset /{bucket.name} expire --now")
    bucket.complete_multipart_upload(MultipartUpload=parts, **stays)
    assert bucket.get("stays") == b"part"
