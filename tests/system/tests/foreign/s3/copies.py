"""A tree goes through each way to copy or restore it, and the result is compared with it.

A way takes the tree, and returns the path of the result.
"""

import json
import os
import subprocess
import time

import doors
import pytest
from conftest import minio_variables, until
from doors import DASHBOARD, eggsctl, local_name, mounted, new_contents, object_at, request, run, s3
from properties import ANY, LABEL, OF_NAME, VALIDATORS, Such, Table, decorate, new_directory, new_file, next_second, only, validators

# The writers of each file, in order, and its size. What is called private gets an owner, an ACL and so on.
FILES = {
    "private/object.txt": ([doors.s3_put], 5000),
    "private/changed.txt": ([doors.s3_put, doors.mount_in_place], 200),
    "open/parts.txt": ([doors.s3_parts], 200),
}
DIRECTORIES = ["private/", "private-empty/", "open/"]


class Tree:
    def __init__(self, bucket):
        self.name = bucket.name
        self.path = f"/{self.name}/tree"
        self.copy = f"/{self.name}/copy"
        self.expected = {}
        for name in DIRECTORIES:
            mounted(f"{self.path}/{name}").mkdir(parents=True)
            self.expected[name] = new_directory()
        for name, (writers, size) in FILES.items():
            path = f"{self.path}/{name}"
            for write in writers:
                contents = new_contents(size)
                self.expected[name] = new_file(contents) | write(path, contents)
            os.utime(mounted(path), ns=(doors.LONG_AGO_NS, doors.LONG_AGO_NS))
            self.expected[name]["mtime"] = doors.LONG_AGO_NS
        for name, expected in self.expected.items():
            if name.startswith("private"):
                expected |= decorate(f"{self.path}/{name}")

    def snapshot(self):
        """Returns the option that reads it."""
        eggsctl(f"snapshot create {self.name} /{self.name}")
        return f"--at {self.name}"

    def overwrite(self, top):
        """Gives the files below `top` other contents, with the same size and CRC-32. The result must differ from these for caches."""
        for name, (_, size) in FILES.items():
            path = f"{top}/{name}"
            doors.s3_put(path, new_contents(size))
            self.expected[name] |= only(VALIDATORS, new_file(b"", validators(path)))
        next_second()

    def spoil_attributes(self, top):
        run("chown", "-R", "1009:2009", mounted(top))
        run("setfacl", "-R", "-m", "u:1009:rwx,o::rwx,d:u:1009:rwx", mounted(top))
        for name in self.expected:
            if name.startswith("private"):
                os.setxattr(mounted(f"{top}/{name}"), "user.note", b"spoilt")
        for name in FILES:
            s3.put_object_tagging(**object_at(f"{top}/{name}"), Tagging={"TagSet": [{"Key": "spoilt", "Value": "yes"}]})

    def expect(self, names, properties):
        """States where a way is not meant to give an exact copy."""
        for name in names:
            self.expected[name] |= properties


def cp_p(tree):
    eggsctl(f"cp -rp {tree.path} {tree.copy}")
    return tree.copy


def cp_p_onto_other_files(tree):
    tree.overwrite(tree.copy)
    eggsctl(f"cp -rpT --reflink never {tree.path} {tree.copy}")
    return tree.copy


def cp_p_at(tree):
    at = tree.snapshot()
    eggsctl(f"rm -r {tree.path}")
    eggsctl(f"cp -rp {at} {tree.path} {tree.copy}")
    return tree.copy


def cp_at(tree):
    """Without -p, the copy is the caller's and has no ACL. The group must not get what the mask allowed."""
    eggsctl(f"cp -r {tree.snapshot()} {tree.path} {tree.copy}")
    tree.expect(tree.expected, only(OF_NAME - {"mode"} | {"setuid", "setgid", "capabilities", "mtime"}, new_directory()))
    tree.expect(["private/object.txt", "private/changed.txt"], {"mode": "700"})
    tree.expect(["private/", "private-empty/"], {"mode": "1700"})
    return tree.copy


def sync(tree):
    eggsctl(f"sync eggs:{tree.path} eggs:{tree.copy}")
    return tree.copy


def sync_onto_other_attributes(tree):
    tree.spoil_attributes(sync(tree))
    return sync(tree)


def sync_by_checksum_onto_other_files(tree):
    tree.overwrite(sync(tree))
    eggsctl(f"sync --checksum eggs:{tree.path} eggs:{tree.copy}")
    return tree.copy


def sync_through_a_disk(tree):
    local = local_name()
    eggsctl(f"sync eggs:{tree.path} {local}")
    eggsctl(f"sync {local} eggs:{tree.copy}")
    return tree.copy


def pulling(tree, *options):
    """The command with which the second cluster reads the tree."""
    login = local_name()
    login.touch(0o600)
    login.write_bytes(eggsctl(f"user add {tree.name} --role reader"))
    there = ["env", "-u", "EGGS_SHUCKLE", "-u", "EGGS_SECRET_FILE", f"EGGS_LOGIN_FILE={os.environ['SECOND_LOGIN']}"]
    return [*there, os.environ["EGGSCTL"], "sync", *options, "--source-login", login, f"eggs:{tree.path}", f"eggs:{tree.path}"]


def pull_back(tree):
    eggsctl(f"sync --source-login {os.environ['SECOND_LOGIN']} eggs:{tree.path} eggs:{tree.copy}")
    return tree.copy


def sync_through_a_second_cluster(tree):
    run(*pulling(tree))
    return pull_back(tree)


def follow_in_a_second_cluster(tree):
    with subprocess.Popen(pulling(tree, "--follow"), stdout=subprocess.PIPE) as follower:
        first_round = follower.stdout.readline()
        follower.terminate()
    assert b"snapshot follow-" in first_round
    return pull_back(tree)


def get_and_put(tree):
    local = local_name()
    eggsctl(f"get -r {tree.path} {local}")
    eggsctl(f"put -r {local} {tree.copy}")
    return tree.copy


def cp_a_in_a_mount(tree):
    run("cp", "-a", mounted(tree.path), mounted(tree.copy))
    return tree.copy


def rsync_in_a_mount(tree):
    run("rsync", "-aAX", f"{mounted(tree.path)}/", mounted(tree.copy))
    return tree.copy


def tar_in_a_mount(tree):
    """tar sets the attributes of a file before it writes the contents. That write removes the capabilities, so tar sets them again."""
    options = ["--xattrs", "--xattrs-include=user.*", "--xattrs-include=security.capability", "--acls", "--numeric-owner"]
    archive = run("tar", *options, "-C", mounted(tree.path), "-cf", "-", ".")
    mounted(tree.copy).mkdir()
    run("tar", *options, "-C", mounted(tree.copy), "-xf", "-", input=archive)
    return tree.copy


def tar_in_a_busy_mount(tree):
    """Shared holds answer for the originals, and the copies go to reserved places in held directories."""
    for name in list(FILES) * 30:
        mounted(f"{tree.path}/{name}").read_bytes()
    doors.make_mount_busy(f"/{tree.name}")
    return tar_in_a_mount(tree)


def mv_across_areas(tree):
    eggsctl(f"mkdir {tree.copy}")
    eggsctl(f"user add {tree.name} --role none")
    eggsctl(f"grant {tree.name} {tree.copy} reader")
    eggsctl(f"mv {tree.path} {tree.copy}")
    return f"{tree.copy}/tree"


def s3_copy(tree):
    """S3 copies objects. Their permissions are those of new files, unless that would show a private one to others."""
    tree.snapshot()
    for name in FILES:
        s3.copy_object(**object_at(f"{tree.copy}/{name}"), CopySource=f"{tree.name}--at--{tree.name}/tree/{name}")
    tree.expected = only(FILES, tree.expected)
    tree.expect(FILES, only(OF_NAME | {"setuid", "capabilities"}, new_file(b"")) | {"mtime": ANY})
    tree.expect(["private/object.txt", "private/changed.txt"], {"mode": "600"})
    return tree.copy


def roll_back(tree, at):
    eggsctl(f"sync --delete {at} eggs:{tree.path} eggs:{tree.path}")
    return tree.path


def rollback_of_contents(tree):
    at = tree.snapshot()
    tree.overwrite(tree.path)
    return roll_back(tree, at)


def rollback_of_attributes(tree):
    at = tree.snapshot()
    tree.spoil_attributes(tree.path)
    return roll_back(tree, at)


def rollback_of_a_removal(tree):
    at = tree.snapshot()
    run("rm", "-r", *mounted(tree.path).iterdir())
    return roll_back(tree, at)


def undelete(tree):
    eggsctl(f"rm -r {tree.path}")
    eggsctl(f"undelete -r {tree.path}")
    return tree.path


def restore_in_the_dashboard(tree):
    at = json.loads(eggsctl(f"snapshot create --json {tree.name} {tree.path}"))["at_ns"]
    tree.overwrite(tree.path)
    for name in FILES:
        request("POST", f"{DASHBOARD}/restore", json={"path": f"{tree.path}/{name}", "at": str(at), "replace": True})
    return tree.path


def import_again(tree):
    """Whoever may write to a bucket must not get privileges by that."""
    eggsctl(f"sync s3://eggs/{tree.name} eggs:{tree.copy}")
    tree.expect(FILES, {"setuid": False, "capabilities": None, "source etag": ANY})
    return tree.copy


def sync_through_a_bucket(tree):
    eggsctl(f"sync eggs:{tree.path} s3://eggs/{tree.name}")
    return import_again(tree)


def export_and_import(tree):
    began = time.time_ns()
    eggsctl(f"export add {tree.path} s3://eggs/{tree.name}")
    until(lambda: (json.loads(eggsctl("export ls --json"))[0]["complete_at_ns"] or 0) > began)
    eggsctl(f"export rm s3://eggs/{tree.name}")
    return import_again(tree)


WAYS = [cp_p, cp_p_onto_other_files, cp_p_at, cp_at, sync, sync_onto_other_attributes, sync_through_a_disk, get_and_put]
WAYS += [sync_by_checksum_onto_other_files, cp_a_in_a_mount, rsync_in_a_mount, tar_in_a_mount, mv_across_areas, s3_copy]
WAYS += [rollback_of_contents, rollback_of_attributes, rollback_of_a_removal, undelete, restore_in_the_dashboard]
WAYS += [sync_through_a_second_cluster, follow_in_a_second_cluster, tar_in_a_busy_mount]
THROUGH_BUCKETS = [sync_through_a_bucket, export_and_import]
# These leave the inode as it is. A copy need not have the label of SELinux, which a host's policy gives by path.
WITH_LABELS = [rollback_of_attributes, undelete, restore_in_the_dashboard]


def compare_in_minio(table, tree):
    """The other users of the bucket see the same objects. Our own metadata comes on top, and has the file's `mtime`."""
    for name in FILES:
        expected = only({"contents", "type", "headers", "tags"}, tree.expected[name])
        noted = only(doors.NOTED - {"mtime"}, tree.expected[name]["metadata"])
        expected["metadata"] = Such(repr(noted), lambda seen: only(doors.NOTED - {"mtime"}, seen) == noted)
        seen = doors.read_by_s3(f"/eggs/{tree.name}/{name}", doors.minio)
        table.failures += [f"{name} in MinIO: {row} is {seen[row]!r}, not {value!r}" for row, value in expected.items() if value != seen[row]]


@pytest.mark.parametrize("way", WAYS + THROUGH_BUCKETS)
def test_a_copy_has_every_property(bucket, way):
    table = Table()
    tree = Tree(bucket)
    result = way(tree)
    if way not in WITH_LABELS:
        tree.expect(tree.expected, {"label": Such("none, or that of the original", lambda label: label in (None, LABEL))})
    for name, expected in tree.expected.items():
        # A mount and S3 show all that is stored, so the other doors read only the file that has the most.
        readers = doors.READERS if name == "private/object.txt" else [doors.read_by_mount, doors.read_by_s3]
        table.compare(name, f"{result}/{name}", expected, readers)
    if way in THROUGH_BUCKETS:
        compare_in_minio(table, tree)
    table.assert_right()


@pytest.mark.parametrize("names", [["mtime"], ["mtime", "md5chksum", "iv"]])
def test_rsync_in_place_brings_no_notes_back(bucket, names):
    """After its write, rsync sets attributes of up to 32 bytes again. The list of three notes is longer."""
    path = f"/{bucket.name}/conf"
    s3.put_object(**object_at(path), Body=b"limit=100", Metadata=dict.fromkeys(names, "1500000000"))
    os.setxattr(mounted(path), "user.own", b"mine")
    local = local_name()
    run("rsync", "-aX", mounted(path), local)
    local.write_bytes(b"limit=999")
    os.utime(local, ns=(doors.LONG_AGO_NS, doors.LONG_AGO_NS))
    run("rsync", "-aX", "--inplace", local, mounted(path))
    assert mounted(path).read_bytes() == b"limit=999"
    assert s3.head_object(**object_at(path))["Metadata"] == {"own": "mine", "mtime": "1000000000.123456789"}
    s3.copy_object(**object_at(path), CopySource=object_at(path), MetadataDirective="REPLACE", Metadata={"new": "1"})
    assert s3.head_object(**object_at(path))["Metadata"] == {"new": "1"}


def test_a_sync_to_a_bucket_names_hard_links(bucket):
    top = mounted(f"/{bucket.name}")
    (top / "a").write_bytes(b"x")
    # A new cluster refuses hard links until it has its policies.
    until(lambda: subprocess.run(["ln", top / "a", top / "b"]).returncode == 0)
    words = [os.environ["EGGSCTL"], "sync", f"eggs:/{bucket.name}", f"s3://eggs/{bucket.name}"]
    said = subprocess.run(words, capture_output=True, text=True, check=True, env=os.environ | minio_variables())
    assert "not kept: the hard links of 2 files" in said.stderr
