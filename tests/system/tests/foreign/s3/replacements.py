"""What the tables of versions.py cannot reach: old contents that come back, changes within a second, and changes during an upload."""

import http.client
import json
import os
import subprocess
import time
from urllib.parse import urlsplit

import requests
from conftest import MIB, Bucket, connect, eggsctl, refused, until


def permissions(path):
    status = json.loads(eggsctl(f"stat --json {path}"))
    return int(status["mode"], 8), status["uid"], status["gid"]


def with_new_key(name, options):
    key = json.loads(eggsctl(f"s3 key add replacer --role writer --json {options}"))
    return Bucket(connect(key["access_key_id"], key["secret_access_key"]), name)


def shell(script, top):
    """Runs in the mounted directory `top`, which is `$T` for eggsctl."""
    subprocess.run(["sh", "-ec", script], cwd=f"mount{top}", env=os.environ | {"E": os.environ["EGGSCTL"], "T": top}, check=True)


def test_older_contents_get_a_later_date(bucket):
    # Each script gives d/f the contents "old", which are also in e/f, in history and in the snapshot.
    ways = {
        "rename": "mv e/f d/f",
        "copy": "cp -p e/f d/f",
        "directory": "mv d gone; mv e d",
        "link": "ln -f e/f d/f",
        "linked": "cp -p e/f second-name",
        "undelete": "mv d/f gone; $E undelete $T/d/f",
        "rollback": "$E sync --at old eggs:$T/d eggs:$T/d",
    }
    for way in ways:
        bucket.put(f"{way}/d/f", b"old")
        bucket.put(f"{way}/e/f", b"old")
    eggsctl(f"snapshot create old /{bucket.name}")
    for way in ways:
        bucket.put(f"{way}/d/f", b"new")
    shell("ln d/f second-name; touch -d 2100-01-01 ../rename/d/f", f"/{bucket.name}/linked")
    before = {way: bucket.head_object(Key=f"{way}/d/f") for way in ways}
    # Dates have whole seconds.
    time.sleep(1.1)
    for way, script in ways.items():
        shell(script, f"/{bucket.name}/{way}")
        key = f"{way}/d/f"
        now = bucket.head_object(Key=key)
        assert now["LastModified"] > before[way]["LastModified"] and now["ETag"] != before[way]["ETag"], way
        assert bucket.get(key, IfModifiedSince=before[way]["LastModified"]) == b"old", way
        for prefix in "", key:
            listed = {entry["Key"]: entry["LastModified"] for entry in bucket.list_objects_v2(Prefix=prefix)["Contents"]}
            assert listed[key].replace(microsecond=0) == now["LastModified"], way


def test_a_tree_in_the_place_of_a_root_has_a_later_date(bucket):
    bucket.put("next/site/f", b"old")
    bucket.put("root/site/f", b"new")
    site = with_new_key("site", f"--root /{bucket.name}/root")
    seen = site.head_object(Key="f")["LastModified"]
    time.sleep(1.1)
    eggsctl(f"publish /{bucket.name}/next /{bucket.name}/root")
    assert site.get("f", IfModifiedSince=seen) == b"old"


def test_a_date_does_not_stand_for_other_contents_of_its_second(bucket):
    url = bucket.client.generate_presigned_url("get_object", {"Bucket": bucket.name, "Key": "f"})
    web = requests.Session()
    web.trust_env = False
    bucket.put("f", b"first")
    for turn in range(8):
        seen = web.get(url).headers["last-modified"]
        if turn % 2:
            bucket.delete_object(Key="f")
        bucket.put("f", b"turn %d" % turn)
        for headers in {"If-Modified-Since": seen}, {"If-Range": seen, "Range": "bytes=2-"}:
            assert web.get(url, headers=headers).content == b"turn %d" % turn
    time.sleep(1.1)
    bucket.put("f", b"alone in its second")
    with refused("304"):
        bucket.get("f", IfModifiedSince=bucket.head_object(Key="f")["LastModified"])


def test_a_file_that_is_closed_during_an_upload_stays_closed(bucket):
    bucket.put("f")
    url = urlsplit(bucket.client.generate_presigned_url("put_object", {"Bucket": bucket.name, "Key": "f"}))

    def body():
        # Sockets hold less than this, so the gateway has looked at the old file by then.
        yield bytes(16 * MIB)
        shell("chown 1002:2002 f; chmod 600 f", f"/{bucket.name}")
        yield b"x"

    connection = http.client.HTTPConnection(url.netloc)
    connection.request("PUT", f"{url.path}?{url.query}", body(), {"Content-Length": str(16 * MIB + 1)})
    assert connection.getresponse().status == 200
    assert permissions(f"/{bucket.name}/f") == (0o600, 1002, 2002)


def test_a_file_that_came_from_another_shard_keeps_its_permissions(bucket):
    top = f"/{bucket.name}"
    eggsctl(f"mkdir -p --spread {top}")
    shell("$E mkdir $T/d; for f in s3 pipe cp; do echo > $f; chown 1002:2002 $f; chmod 600 $f; mv $f d; done", top)
    bucket.put("d/s3")
    shell("echo | $E put - $T/d/pipe; $E touch $T/source; $E cp $T/source $T/d/cp", top)
    assert {permissions(f"{top}/d/{name}") for name in ("s3", "pipe", "cp")} == {(0o600, 1002, 2002)}


def test_all_that_eggsctl_makes_joins_a_setgid_directory(bucket):
    script = """
        mkdir -p team tree/d; echo > tree/d/f; ln -s f tree/d/link; chgrp 2000 team; chmod 2775 team
        $E cp -r $T/tree $T/team/cp; $E put -r tree $T/team/put; $E mkdir -p -m 700 $T/team/a/b
        $E touch $T/team/touched; $E ln -s f $T/team/link; $E lock $T/team/lock -- true
    """
    shell(script, f"/{bucket.name}")
    # The mount shows the changes of others after its cache has expired.
    find = f"find mount/{bucket.name}/team -gid 2000 ! -type d -o -gid 2000 -perm -2000".split()
    until(lambda: len(subprocess.check_output(find).splitlines()) == 14)
    assert permissions(f"/{bucket.name}/team/a/b")[0] == 0o2700


def test_a_key_has_a_umask(bucket):
    private = with_new_key(bucket.name, "--umask 027 --uid 7 --gid 8")
    private.put("d/f")
    assert permissions(f"/{bucket.name}/d") == (0o750, 7, 8)
    assert permissions(f"/{bucket.name}/d/f") == (0o640, 7, 8)
    private.delete_object(Key="d/f")
    assert eggsctl(f"ls /{bucket.name}") == b""
