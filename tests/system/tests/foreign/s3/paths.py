"""What the gateway does because keys are paths: directories that come and go, objects beside them, and uploads in them."""

import contextlib
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

from conftest import MIB, Bucket, connect, eggsctl, refused, until

CLIENTS = 8
# SETTINGS_TIMEOUT of the gateway.
PRUNE_SECONDS = 5


def together(bucket, work):
    clients = [Bucket(connect(), bucket.name) for _ in range(CLIENTS)]
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(work, clients, range(CLIENTS)))


@contextlib.contextmanager
def pruning(bucket, *keys):
    """Surrounds a delete. One that took long enough for the gateway to give up gets another try for each directory of its keys."""
    began = time.monotonic()
    yield
    if time.monotonic() - began >= PRUNE_SECONDS:
        directories = {key[: end + 1] for key in keys for end, letter in enumerate(key) if letter == "/"}
        for directory in sorted(directories, reverse=True):
            with pruning(bucket, directory):
                bucket.delete_object(Key=directory)


def test_a_directory_goes_with_its_last_object_while_others_write_into_it(bucket):
    def work(client, number):
        for size in [10, 10_000] * 10:
            key, body = f"a/b/{number}", os.urandom(size)
            client.put(key, body)
            assert client.get(key) == body
            with pruning(client, key):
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


def names_in(bucket):
    return [entry["name"] for entry in json.loads(eggsctl(f"ls --json /{bucket.name}"))]


def delete_all(bucket):
    """One recursive delete."""
    keys = bucket.keys()
    with pruning(bucket, *keys):
        assert "Errors" not in bucket.delete_objects(Delete={"Objects": [{"Key": key} for key in keys]})


def test_a_file_gets_its_name_back_when_the_directory_goes(bucket):
    eggsctl(f"put - /{bucket.name}/a", b"old")
    etag = bucket.head_object(Key="a")["ETag"]
    for key in "a/b/c", "a/":
        bucket.put(key)
        with pruning(bucket, key):
            bucket.delete_object(Key=key)
        assert (names_in(bucket), bucket.get("a", IfMatch=etag)) == (["a"], b"old")
    bucket.put("a/b")
    eggsctl(f"rm -r /{bucket.name}/a")
    bucket.put("a", b"new")
    assert (names_in(bucket), eggsctl(f"cat /{bucket.name}/a")) == (["a"], b"new")


def test_an_object_is_always_there_while_it_changes_its_name(bucket):
    bucket.put("a", b"first")

    def work(client, number):
        for turn in range(15):
            if number == 0:
                client.put("a", b"%d" % turn)
                assert client.get("a") == b"%d" % turn
            elif number < 3:
                client.put(f"a/{number}")
                with pruning(client, "a/"):
                    client.delete_object(Key=f"a/{number}")
            else:
                assert client.get("a") and "a" in client.keys(MaxKeys=1)

    together(bucket, work)
    assert (names_in(bucket), bucket.get("a")) == (["a"], b"14")


def test_a_tree_of_another_door_is_hidden_after_one_delete(bucket):
    top = f"/{bucket.name}"
    eggsctl(f"mkdir -p {top}/a/b/c {top}/a/empty/too {top}/d")
    for path in "a/b/c/f", "a/f", "d/f":
        eggsctl(f"put - {top}/{path}", b"x")
    bucket.delete_object(Key="a/empty/too/missing")
    with refused("BadDigest"):
        bucket.put("a/empty/too/wrong", b"x", ContentMD5="A" * 22 + "==")
    assert bucket.keys() == ["a/b/c/f", "a/empty/too/", "a/f", "d/f"]
    with pruning(bucket, "d/f"):
        bucket.delete_object(Key="d/f", IfMatch=bucket.head_object(Key="d/f")["ETag"])
    delete_all(bucket)
    assert (bucket.keys(), names_in(bucket)) == ([], ["a", "d"])
    until(lambda: bucket.keys(Delimiter="/") == [])
    bucket.delete_bucket()


def test_a_prefix_that_another_door_has_emptied_is_not_listed(bucket):
    for key in "flat/f", "deep/er/f", "full/er/f":
        bucket.put(key)
    eggsctl(f"mkdir -p /{bucket.name}/made/empty")
    eggsctl(f"rm /{bucket.name}/flat/f /{bucket.name}/deep/er/f")
    until(lambda: bucket.keys(Delimiter="/", MaxKeys=1) == ["full/", "made/"])


def test_an_emptied_directory_keeps_its_permissions(bucket):
    top = f"/{bucket.name}"
    modes = {"implied": "700", "made/below": "2775", "put": "750"}
    bucket.put("put/")
    eggsctl(f"mkdir -p {top}/made/below")
    for name, mode in modes.items():
        bucket.put(f"{name}/deep/f")
        eggsctl(f"chmod {mode} {top}/{name}")

    def directories():
        found = [json.loads(eggsctl(f"stat --json {top}/{name}")) for name in modes]
        return [(directory["inode"], directory["mode"]) for directory in found]

    before = directories()
    delete_all(bucket)
    assert bucket.keys() == []
    until(lambda: bucket.keys(Delimiter="/") == [])
    bucket.put("z")
    with refused("BucketNotEmpty"):
        bucket.delete_bucket()
    for name in modes:
        bucket.put(f"{name}/f")
    assert directories() == before
    delete_all(bucket)
    bucket.delete_bucket()


def test_a_snapshot_is_a_bucket_after_the_root_of_its_key_has_moved(bucket):
    eggsctl(f"mkdir -p /{bucket.name}/before/data")
    key = json.loads(eggsctl(f"s3 key add --json tester --root /{bucket.name}/before"))
    eggsctl(f"mv /{bucket.name}/before /{bucket.name}/after")
    bucket.put("after/data/f", b"then")
    eggsctl(f"snapshot create first /{bucket.name}/after/data")
    bucket.put("after/data/f", b"now")
    assert Bucket(connect(key["access_key_id"], key["secret_access_key"]), "data--at--first").get("f") == b"then"


def test_a_key_and_its_snapshots_stay_at_a_published_path(bucket):
    top = f"/{bucket.name}"
    bucket.put("site/data/f", b"old")
    bucket.put("next/data/f", b"new")
    key = json.loads(eggsctl(f"s3 key add --json tester --root {top}/site"))
    client = connect(key["access_key_id"], key["secret_access_key"])
    eggsctl(f"snapshot create unpublished {top}/site/data")
    assert Bucket(client, "data").get("f") == b"old"
    eggsctl(f"publish {top}/next {top}/site")
    assert Bucket(client, "data").get("f") == b"new"
    assert Bucket(client, "data--at--unpublished").get("f") == b"old"


def test_a_directory_with_a_setting_outlives_its_objects_and_its_own_key(bucket):
    names = ("granted", "implied", "made", "plain", "put")
    bucket.put("put/", b"")
    eggsctl(f"mkdir /{bucket.name}/made")
    for name in names:
        bucket.put(f"{name}/x")
    eggsctl(f"grant anonymous /{bucket.name}/granted reader")
    for name in ("implied", "made", "put"):
        eggsctl(f"quota set /{bucket.name}/{name} --bytes 1G")
    for name in names:
        for key in (f"{name}/x", f"{name}/", f"{name}/"):
            bucket.delete_object(Key=key)
    assert bucket.keys() == []
    with refused("BucketNotEmpty"):
        bucket.delete_bucket()
    assert bucket.keys(Delimiter="/") == ["granted/", "implied/", "made/", "put/"]


def test_a_snapshot_or_a_layout_does_not_keep_a_bucket(bucket):
    eggsctl(f"snapshot create last /{bucket.name}")
    eggsctl(f"policy set /{bucket.name} stripe=4M")
    bucket.delete_bucket()


def test_a_refused_delete_of_a_bucket_changes_nothing(s3):
    key = json.loads(eggsctl("s3 key add --json chief --role admin"))
    for name, setting in ("with-quota", "quota set {} --bytes 1G"), ("with-retention", "policy set {} keep=365d"):
        bucket = Bucket(s3, name)
        bucket.create_bucket()
        bucket.put("private/f")
        eggsctl(f"chmod 700 /{name}/private")
        bucket.delete_object(Key="private/f")
        upload, _ = bucket.start_upload("open", [b"part"])
        eggsctl(setting.format(f"/{name}"))
        with refused("AccessDenied"):
            bucket.delete_bucket()
        assert "private" in names_in(bucket) and len(bucket.list_parts(**upload)["Parts"]) == 1
        connect(key["access_key_id"], key["secret_access_key"]).delete_bucket(Bucket=name)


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


def test_parts_may_use_the_room_of_what_they_replace(bucket):
    eggsctl(f"quota set /{bucket.name} --bytes 30K")

    def start(key, kib):
        upload, parts = bucket.start_upload(key, [bytes(kib << 10)])
        return {"MultipartUpload": parts, **upload}

    for key in "ab":
        bucket.put(key, bytes(12 << 10))
    for upload in [start("a", 12), start("b", 14)]:
        bucket.complete_multipart_upload(**upload)
    upload, _ = bucket.start_upload("a", [])
    with refused("QuotaExceeded"):
        bucket.upload_part(PartNumber=1, Body=bytes(17 << 10), **upload)
    bucket.upload_part_copy(PartNumber=1, CopySource=f"{bucket.name}/a", **upload)
    bucket.abort_multipart_upload(**upload)
    # An upload that is never completed makes no room for other objects.
    bucket.start_upload("b", [])
    with refused("QuotaExceeded"):
        bucket.complete_multipart_upload(**start("c", 10))
    assert bucket.keys() == ["a", "b"]


def test_parts_are_no_history(bucket):
    bodies = [os.urandom(5 * MIB), b"last"]
    upload, parts = bucket.start_upload("f", bodies)
    bucket.upload_part(PartNumber=2, Body=bodies[1], **upload)
    aborted, _ = bucket.start_upload("g", [bytes(70_000)])
    eggsctl(f"snapshot create meanwhile /{bucket.name}")
    bucket.abort_multipart_upload(**aborted)
    bucket.complete_multipart_upload(MultipartUpload=parts, **upload)
    assert eggsctl(f"ls --at meanwhile /{bucket.name}/.eggs-uploads/{upload['UploadId']}") == b""
    [usage] = json.loads(eggsctl(f"du -s --past --json /{bucket.name}"))
    assert (usage["past_files"], usage["past_bytes"], bucket.get("f")) == (0, 0, b"".join(bodies))
