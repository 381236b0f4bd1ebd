"""A file is written through one door, changed through another, and read through all."""

import itertools
import os
import subprocess

import doors
from conftest import MIB, refused, until
from doors import DASHBOARD, eggsctl, local_name, mounted, new_contents, object_at, request, run, s3
from properties import OF_FILE, OF_NAME, ROWS, Table, decorate, new_directory, new_file, next_second, only, validators

WRITERS = [doors.mount_write, doors.eggsctl_put, doors.s3_put, doors.rest_put, doors.dashboard_put]

# What each keeps of the file that had the name.
CHANGERS = {
    doors.mount_write: OF_NAME | OF_FILE,
    doors.eggsctl_pipe: OF_NAME,
    doors.s3_put: OF_NAME,
    doors.rest_put: OF_NAME,
    doors.dashboard_put: OF_NAME,
}
# Other ways through the same doors. They meet only the writer that leaves the most behind.
MORE_CHANGERS = {
    # When a write removes capabilities, the kernel sends what it sends for chown(-1, -1), which also ends setuid.
    doors.mount_in_place: OF_NAME | OF_FILE - {"setuid"},
    doors.mount_with_same_time: OF_NAME | OF_FILE,
    doors.busy_mount_write: OF_NAME | OF_FILE,
    doors.mount_editor: OF_NAME | OF_FILE,
    doors.eggsctl_get_edit_put: OF_NAME - {"label"} | OF_FILE,
    doors.eggsctl_cp: OF_NAME,
    doors.s3_bare_put: OF_NAME,
    doors.s3_parts: OF_NAME,
    doors.s3_copy: OF_NAME,
    # These bring a file that has permissions of its own.
    doors.mount_rename: set(),
    doors.eggsctl_put: set(),
}
# In the metadata, and in blocks.
SIZES = [200, 5000]

# How a door makes a directory, unless that comes with the file.
DIRECTORY_MAKERS = {
    doors.mount_write: lambda path: mounted(path).mkdir(),
    doors.eggsctl_pipe: lambda path: eggsctl(f"mkdir {path}"),
    doors.eggsctl_put: lambda path: eggsctl(f"mkdir -p {path}"),
    doors.s3_bare_put: lambda path: s3.put_object(**object_at(f"{path}/")),
    doors.s3_put: None,
    doors.s3_parts: None,
    doors.s3_copy: None,
    doors.rest_put: None,
    doors.dashboard_put: lambda path: request("POST", f"{DASHBOARD}/directory", json={"path": path}),
}


def test_every_property_has_a_row_that_a_door_shows(bucket):
    path = f"/{bucket.name}/file.txt"
    doors.s3_put(path, b"contents")
    assert {row for read in doors.READERS for row in read(path)} == ROWS
    assert set(os.environ["PROPERTY_ROWS"].split(",")) <= ROWS


def test_a_new_name_takes_after_its_directory(bucket):
    table = Table()
    for parent in "setgid", "acl":
        top = f"/{bucket.name}/{parent}"
        mounted(top).mkdir()
        if parent == "setgid":
            os.chown(mounted(top), 0, 2000)
            mounted(top).chmod(0o2775)
            of_file = {"group": 2000}
            of_directory = {"group": 2000, "setgid": True}
        else:
            run("setfacl", "-d", "-m", "u:1004:rwx,g::rx,o::-", mounted(top))
            of_file = {"mode": "660", "acl": "u:1004:7,g::5"}
            of_directory = {"mode": "770", "acl": "u:1004:7,g::5", "default acl": "u:1004:7,g::5"}
        for write, make_directory in DIRECTORY_MAKERS.items():
            cell = f"{write.__name__} below {parent}"
            directory = f"{top}/{write.__name__}"
            with table.cell(cell):
                if make_directory:
                    make_directory(directory)
                expected = new_file(b"contents") | of_file | write(f"{directory}/file.txt", b"contents")
                table.compare(f"{cell}, the file", f"{directory}/file.txt", expected, [doors.read_by_mount])
                table.compare(f"{cell}, the directory", f"{directory}/", new_directory() | of_directory, [doors.read_by_mount])
    table.assert_right()


def test_each_file_of_a_tree_takes_after_its_own_directory(bucket):
    top = f"/{bucket.name}"
    for name in "team", "private":
        mounted(f"{top}/{name}").mkdir()
    os.chown(mounted(f"{top}/team"), 0, 2000)
    mounted(f"{top}/team").chmod(0o2775)
    run("setfacl", "-d", "-m", "u:1004:rwx,g::rx", mounted(top))
    inherited = "u:1004:7,g::5"
    # The group and the ACL of a file in each directory.
    expected = {"": (0, inherited), "new": (0, inherited), "team": (2000, None), "team/new": (2000, None), "private": (0, None), "own": (0, None)}
    source = local_name()
    for name in expected:
        (source / name).mkdir()
        (source / name / "f").touch()
    run("setfacl", "-d", "-m", "u:1005:rwx", source / "own")
    eggsctl(f"put -r {source} {top}")
    seen = {name: doors.read_by_eggsctl(os.path.join(top, name, "f")) for name in expected}
    assert {name: (file["group"], file["acl"]) for name, file in seen.items()} == expected


def rclone(words):
    options = f"--s3-endpoint={os.environ['AWS_ENDPOINT_URL']} --s3-provider=Other --s3-env-auth --s3-upload-cutoff=5M --retries=1"
    subprocess.run(["rclone", *words.split(), *options.split()], check=True)


def test_backups_by_rclone_follow_changes_in_a_mount(bucket):
    source = local_name()
    source.mkdir()
    for name, contents in ("conf", b"limit=100"), ("parts", new_contents(6 * MIB)):
        (source / name).write_bytes(contents)
        os.utime(source / name, ns=(doors.LONG_AGO_NS, doors.LONG_AGO_NS))
    rclone(f"copy {source} :s3:{bucket.name}")
    assert bucket.head_object(Key="parts")["Metadata"].keys() >= {"md5chksum", "mtime"}
    backups = {"": local_name(), "--checksum": local_name()}
    top = mounted(f"/{bucket.name}")

    def back_up():
        for option, backup in backups.items():
            rclone(f"sync {option} :s3:{bucket.name} {backup}")
            for name in "conf", "parts":
                assert doors.md5((backup / name).read_bytes()) == doors.md5((top / name).read_bytes()), (option, name)

    back_up()
    (top / "conf").write_bytes(b"limit=999")
    with open(top / "parts", "ab") as file:
        file.write(b"more")
    back_up()


def test_rclone_removes_a_tree_of_a_mount_in_one_run(bucket):
    top = mounted(f"/{bucket.name}")
    for path in "in/a/b/f", "in/a/f", "tree/a/b/c/f", "tree/a/f":
        (top / path).parent.mkdir(parents=True, exist_ok=True)
        (top / path).write_bytes(b"x")
    run("chown", "-R", "1002", top / "in")
    rclone(f"move :s3:{bucket.name}/in {local_name()}")
    until(lambda: bucket.keys(Delimiter="/") == ["tree/"])
    assert (top / "in").stat().st_uid == 1002
    rclone(f"purge :s3:{bucket.name}")
    with refused("404"):
        bucket.head_bucket()


def assert_conditions_see_the_change(path, old):
    etag = f'"{old["etag"]}"'
    s3.head_object(**object_at(path), IfNoneMatch=etag)
    s3.head_object(**object_at(path), IfModifiedSince=old["last modified"])
    with refused("PreconditionFailed"):
        s3.put_object(**object_at(path), IfMatch=etag)


def test_a_new_version_keeps_what_belongs_to_the_name(bucket):
    table = Table()
    cells = [(*pair, size) for pair, size in zip(itertools.product(WRITERS, CHANGERS), itertools.cycle(SIZES))]
    cells += itertools.product([doors.s3_put], MORE_CHANGERS, SIZES)
    cells += itertools.product([doors.eggsctl_import, doors.s3_parts], [doors.mount_write], SIZES)
    compared = set()
    written = []
    for number, (write, change, size) in enumerate(cells):
        cell = f"{size} bytes by {write.__name__}"
        path = f"/{bucket.name}/{number}/file.txt"
        with table.cell(cell):
            mounted(path).parent.mkdir()
            contents = new_contents(size)
            expected = new_file(contents) | write(path, contents) | decorate(path)
            if cell not in compared:
                compared.add(cell)
                table.compare(cell, path, expected)
            written.append((f"{cell}, then {change.__name__}", path, change, expected | validators(path)))
    next_second()
    for cell, path, change, old in written:
        with table.cell(cell):
            contents = new_contents(old["size"])
            kept = only((CHANGERS | MORE_CHANGERS)[change], old)
            table.compare(cell, path, new_file(contents, old) | kept | change(path, contents))
            assert_conditions_see_the_change(path, old)
    table.assert_right()


def test_new_attributes_make_no_new_version(bucket):
    table = Table()
    written = {}
    for write in doors.mount_write, doors.s3_put:
        path = f"/{bucket.name}/{write.__name__}.txt"
        written[path] = table.compare(path, path, new_file(b"contents") | write(path, b"contents"))
    next_second()
    for path, old in written.items():
        open(mounted(path), "r+b").close()
        os.utime(mounted(path), ns=(doors.LONG_AGO_NS, doors.LONG_AGO_NS))
        table.compare(f"{path} with new attributes", path, old | decorate(path) | {"mtime": doors.LONG_AGO_NS})
    table.assert_right()
