"""The doors to a file: how each writes it, and what each shows of it. The cluster is mounted at `mount`.

A writer takes a path and contents, and returns the properties that it has asked for. A reader returns those that it sees.
"""

import base64
import hashlib
import itertools
import json
import os
import random
import shutil
import stat
import struct
import subprocess
import zlib
from decimal import Decimal
from pathlib import Path

import requests
from conftest import connect, connect_to_minio, minio_variables

ACL = "system.posix_acl_access"
DEFAULT_ACL = "system.posix_acl_default"
LABEL = "security.selinux"
CAPABILITIES = "security.capability"
# What rclone notes, and what a program might.
NOTED = {"md5chksum", "mtime", "iv"}
HEADERS = ["CacheControl", "ContentDisposition", "ContentEncoding", "ContentLanguage", "Expires"]
LONG_AGO_NS = 1_000_000_000_123_456_789

numbers = itertools.count()
s3 = connect()
minio = connect_to_minio()
web = requests.Session()
web.trust_env = False
web.headers["x-eggs-request"] = "1"
# The dashboard has the certificate that the cluster has made for itself.
web.verify = False


def run(*words, input=b""):
    """Runs a program for which `s3://` is MinIO."""
    done = subprocess.run(words, input=input, capture_output=True, env=os.environ | minio_variables())
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


def eggsctl(words, input=b""):
    return run(os.environ["EGGSCTL"], *words.split(), input=input)


def request(method, url, **more):
    response = web.request(method, url, **more)
    assert response.ok, response.text
    return response


def log_in():
    origin, token = eggsctl("dashboard").decode().strip().split("/#login=")
    request("POST", f"{origin}/api/v1/session", json={"token": token})
    return f"{origin}/api/v1/files"


DASHBOARD = log_in()
REST = f"{os.environ['REST_URL']}/api/files"


def mounted(path):
    return Path(f"mount{path}")


def object_at(path):
    _, bucket, key = path.split("/", 2)
    return {"Bucket": bucket, "Key": key}


def local_name():
    return Path(f"local-{os.getpid()}-{next(numbers)}")


def new_contents(size):
    """Contents that end with their own CRC-32, so all of them have the same one."""
    start = random.Random(next(numbers)).randbytes(size - 4)
    return start + struct.pack("<I", zlib.crc32(start))


def md5(contents):
    return hashlib.md5(contents).hexdigest()


def sha256(contents):
    return base64.b64encode(hashlib.sha256(contents).digest()).decode()


def describe(contents):
    """The arguments of an upload, which differ for all contents, and the properties that they stand for."""
    mark = md5(contents)[:6]
    headers = dict(zip(HEADERS, ["no-cache", f"inline; filename={mark}", "gzip", "de", "Sun, 01 Jan 2040 00:00:00 GMT"]))
    noted = {"md5chksum": md5(contents), "mtime": "1500000000.5", "iv": mark}
    arguments = {"ContentType": f"image/x-{mark}", "Metadata": noted, "Tagging": f"mark={mark}", "ChecksumAlgorithm": "SHA256"}
    properties = {"type": f"image/x-{mark}", "headers": headers, "tags": {"mark": mark}, "mtime": 1_500_000_000_500_000_000}
    properties["metadata"] = of_user_attributes(noted)["metadata"]
    return arguments | headers, properties | {"etag": md5(contents), "checksum": sha256(contents)}


# Writers


def mount_write(path, contents):
    mounted(path).write_bytes(contents)
    return {}


def make_mount_busy(directory):
    """The mount then holds the directory, and has places reserved for the next short files."""
    for _ in range(16):
        mount_write(f"{directory}/busy-{next(numbers)}", new_contents(5000))


def busy_mount_write(path, contents):
    make_mount_busy(os.path.dirname(path))
    return mount_write(path, contents)


def mount_in_place(path, contents):
    with open(mounted(path), "r+b") as file:
        file.write(contents)
    return {}


def mount_with_same_time(path, contents):
    mtime = mounted(path).stat().st_mtime_ns
    with open(mounted(path), "wb", buffering=0) as file:
        file.write(contents)
        os.utime(file.fileno(), ns=(mtime, mtime))
    return {"mtime": mtime}


def mount_rename(path, contents):
    mount_write(f"{path}.new", contents)
    mounted(f"{path}.new").rename(mounted(path))
    return {}


def mount_editor(path, contents):
    """Saves as a careful editor does: in a new file that gets all attributes of the old one."""
    new = mounted(f"{path}.new")
    old = mounted(path).stat()
    new.write_bytes(contents)
    os.chown(new, old.st_uid, old.st_gid)
    for name in set(os.listxattr(mounted(path))) - {CAPABILITIES}:
        os.setxattr(new, name, os.getxattr(mounted(path), name))
    shutil.copymode(mounted(path), new)
    new.rename(mounted(path))
    return {}


def eggsctl_pipe(path, contents):
    eggsctl(f"put - {path}", contents)
    return {}


def eggsctl_put(path, contents):
    local = local_name()
    local.write_bytes(contents)
    local.chmod(0o640)
    os.utime(local, ns=(LONG_AGO_NS, LONG_AGO_NS))
    eggsctl(f"put {local} {path}")
    return {"mode": "640", "mtime": LONG_AGO_NS}


def eggsctl_cp(path, contents):
    properties = s3_put(f"{path}.source", contents)
    eggsctl(f"cp {path}.source {path}")
    del properties["mtime"]
    return properties


def eggsctl_get_edit_put(path, contents):
    local = local_name()
    eggsctl(f"get {path} {local}")
    local.write_bytes(contents)
    eggsctl(f"put {local} {path}")
    return {"mtime": local.stat().st_mtime_ns}


def eggsctl_import(path, contents):
    arguments, properties = describe(contents)
    prefix = local_name()
    directory, name = os.path.split(path)
    minio.put_object(Bucket="eggs", Key=f"{prefix}/{name}", Body=contents, **arguments)
    eggsctl(f"sync s3://eggs/{prefix} eggs:{directory}")
    return properties | {"source etag": md5(contents)}


def s3_put(path, contents):
    arguments, properties = describe(contents)
    s3.put_object(**object_at(path), Body=contents, **arguments)
    return properties


def s3_bare_put(path, contents):
    s3.put_object(**object_at(path), Body=contents)
    return {"etag": md5(contents)}


def s3_parts(path, contents):
    arguments, properties = describe(contents)
    upload = object_at(path) | {"UploadId": s3.create_multipart_upload(**object_at(path), **arguments)["UploadId"]}
    part = {"PartNumber": 1, "ChecksumSHA256": sha256(contents)}
    part["ETag"] = s3.upload_part(**upload, **part, Body=contents)["ETag"]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    etag = md5(hashlib.md5(contents).digest())
    checksum = sha256(hashlib.sha256(contents).digest())
    return properties | {"etag": f"{etag}-1", "checksum": f"{checksum}-1"}


def s3_copy(path, contents):
    properties = s3_put(f"{path}.source", contents)
    s3.copy_object(**object_at(path), CopySource=object_at(f"{path}.source"))
    return properties


def rest_put(path, contents):
    request("PUT", REST + path, data=contents)
    return {}


def dashboard_put(path, contents):
    request("PUT", f"{DASHBOARD}/content", params={"path": path, "replace": "true"}, data=contents)
    return {}


# Readers


def acl_text(value):
    """The entries that the mode does not show, as in `u:1003:6,g::0`."""
    forms = {2: "u:{id}:{bits}", 4: "g::{bits}", 8: "g:{id}:{bits}"}
    return value and ",".join(forms[tag].format(id=id, bits=bits) for tag, bits, id in struct.iter_unpack("<HHI", value[4:]) if tag in forms)


def of_user_attributes(attributes):
    """S3 shows the date of every file as the metadata `mtime`, so that is compared in the row of the date."""
    noted = {name: value for name, value in attributes.items() if name in NOTED - {"mtime"}}
    return {"metadata": noted, "xattrs": {name: value for name, value in attributes.items() if name not in NOTED}}


def of_inode(mode, uid, gid, mtime, xattrs):
    of_users = [name for name in xattrs if name.startswith("user.") and not name.startswith("user.eggsfs.")]
    return of_user_attributes({name.removeprefix("user."): xattrs[name].decode() for name in of_users}) | {
        "mode": f"{mode & 0o1777:o}",
        "setuid": bool(mode & stat.S_ISUID),
        "setgid": bool(mode & stat.S_ISGID),
        "owner": uid,
        "group": gid,
        "mtime": mtime,
        "acl": acl_text(xattrs.get(ACL)),
        "default acl": acl_text(xattrs.get(DEFAULT_ACL)),
        "label": xattrs.get(LABEL),
        "capabilities": xattrs.get(CAPABILITIES),
        "source etag": xattrs.get("user.eggsfs.etag", b"").decode().split(" ")[0] or None,
    }


def read_by_mount(path):
    file = mounted(path)
    status = file.stat()
    xattrs = {name: os.getxattr(file, name) for name in os.listxattr(file)}
    seen = of_inode(status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns, xattrs)
    seen["internal"] = [name for name in xattrs if name.startswith("eggs.")]
    return seen if path.endswith("/") else seen | {"size": status.st_size, "contents": md5(file.read_bytes())}


def read_by_eggsctl(path):
    status = json.loads(eggsctl(f"stat --json {path}"))
    xattrs = {bytes.fromhex(pair["name_hex"]).decode(): bytes.fromhex(pair["value_hex"]) for pair in status["xattrs"]}
    seen = of_inode(int(status["mode"], 8), status["uid"], status["gid"], status["mtime_ns"], xattrs)
    return seen if path.endswith("/") else seen | {"size": status["size"], "contents": md5(eggsctl(f"cat {path}"))}


def read_by_s3(path, client=s3):
    answer = client.get_object(**object_at(path), ChecksumMode="ENABLED")
    answer["Expires"] = answer.get("ExpiresString")
    date = {"mtime": int(Decimal(text) * 10**9) for name, text in answer["Metadata"].items() if name == "mtime"}
    return of_user_attributes(answer["Metadata"]) | date | {
        "contents": md5(answer["Body"].read()),
        "size": answer["ContentLength"],
        "type": answer["ContentType"],
        "headers": {name: answer[name] for name in HEADERS if answer.get(name)},
        "tags": {tag["Key"]: tag["Value"] for tag in client.get_object_tagging(**object_at(path))["TagSet"]},
        "etag": answer["ETag"].strip('"'),
        "checksum": answer.get("ChecksumSHA256"),
        "last modified": int(answer["LastModified"].timestamp()),
    }


def read_by_s3_list(path):
    bucket, key = object_at(path).values()
    entry = s3.list_objects_v2(Bucket=bucket, Prefix=key, MaxKeys=1)["Contents"][0]
    return {"size": entry["Size"], "etag": entry["ETag"].strip('"'), "last modified": int(entry["LastModified"].timestamp())}


def of_download(response):
    headers = response.headers
    return {"contents": md5(response.content), "size": int(headers["content-length"]), "type": headers["content-type"], "download etag": headers["etag"]}


def read_by_rest(path):
    return of_download(request("GET", REST + path))


def read_by_dashboard(path):
    entries = request("GET", DASHBOARD, params={"path": os.path.dirname(path)}).json()["entries"]
    [mtime] = [int(entry["modified_at"]) for entry in entries if entry["path"] == path]
    return of_download(request("GET", f"{DASHBOARD}/content", params={"path": path})) | {"mtime": mtime}


# The path of a directory ends with a slash.
DIRECTORY_READERS = [read_by_mount, read_by_eggsctl]
READERS = DIRECTORY_READERS + [read_by_s3, read_by_s3_list, read_by_rest, read_by_dashboard]
