"""mc, minio-py, django-storages and a browser, set up as their manuals describe. Every test runs against MinIO and against EggsFS."""

import http.server
import io
import json
import os
import queue
import signal
import subprocess
import threading
from dataclasses import dataclass

import django
import pytest
import requests
from botocore import UNSIGNED
from conftest import Bucket, bucket_numbers, connect, eggsctl, minio_variables, refused, until
from django.conf import settings
from django.core.files.base import ContentFile
from minio import Minio
from minio.commonconfig import CopySource
from minio.error import S3Error
from storages.backends.s3 import S3Storage

settings.configure(USE_TZ=True)
django.setup()


@dataclass
class Server:
    """A server, and the name of a bucket that it does not have yet."""

    is_minio: bool
    url: str
    id: str
    secret: str
    bucket: str

    def mc(self, *words, works=True):
        done = subprocess.run(["mc", *words], capture_output=True, text=True)
        assert (done.returncode == 0) == works, (words, done.stdout, done.stderr)
        return done.stdout + done.stderr

    def set_up_with_mc(self):
        self.mc("alias", "set", "myminio", self.url, self.id, self.secret)
        self.mc("mb", "--ignore-existing", f"myminio/{self.bucket}")
        return f"myminio/{self.bucket}"

    def minio_py(self):
        return Minio(self.url.removeprefix("http://"), access_key=self.id, secret_key=self.secret, secure=False)

    def boto3(self):
        return Bucket(connect(self.id, self.secret, self.url), self.bucket)

    def visit(self, key=""):
        return requests.get(f"{self.url}/{self.bucket}/{key}").status_code


@pytest.fixture(params=["minio", "eggsfs"])
def server(request):
    is_minio = request.param == "minio"
    variables = minio_variables() if is_minio else os.environ
    url = variables["AWS_ENDPOINT_URL_S3" if is_minio else "AWS_ENDPOINT_URL"]
    return Server(is_minio, url, variables["AWS_ACCESS_KEY_ID"], variables["AWS_SECRET_ACCESS_KEY"], f"app-{next(bucket_numbers)}")


def test_mc_makes_a_bucket_public_and_private_again(server):
    bucket = server.set_up_with_mc()
    assert "is ready" in server.mc("ready", "myminio")
    for key in "open/f", "closed":
        server.boto3().put(key, b"x")
    assert "Anonymous: Disabled" in server.mc("stat", bucket)

    assert "`download`" in server.mc("anonymous", "set", "download", bucket)
    assert "Anonymous: Enabled" in server.mc("stat", bucket)
    assert [server.visit(key) for key in ("", "closed", "missing")] == [200, 200, 404]
    assert "`private`" in server.mc("anonymous", "set", "none", bucket)
    assert server.visit("closed") == 403

    assert "`download`" in server.mc("anonymous", "set", "download", f"{bucket}/open/")
    assert server.mc("anonymous", "list", bucket).strip() == f"{server.bucket}/open/* => readonly"
    assert [server.visit(key) for key in ("", "closed", "open/f", "?prefix=open/")] == [403, 403, 200, 200]
    assert "`private`" in server.mc("anonymous", "set", "none", f"{bucket}/open/")
    assert server.visit("open/f") == 403

    if not server.is_minio:
        assert "eggsctl s3 key add" in server.mc("admin", "user", "add", "myminio", "app", "passphrase", works=False)
        assert "eggsctl user ls" in server.mc("admin", "user", "ls", "myminio", works=False)
        assert "eggsctl quota set" in server.mc("quota", "set", bucket, "--size", "1GB", works=False)
        assert "eggsctl grant" in server.mc("anonymous", "set", "public", bucket, works=False)
    server.mc("anonymous", "set", "download", bucket)
    server.mc("rb", "--force", bucket)


def test_mc_revokes_one_of_several_prefixes(server):
    bucket = server.set_up_with_mc()
    for key in "img/f", "x/f", "top":
        server.boto3().put(key, b"x")
    for access, prefix, public in (
        ("download", "/img/", ["img/f", "?prefix=img/"]),
        ("download", "", ["", "top", "x/f", "?prefix=x/", "img/f", "?prefix=img/"]),
        ("none", "", ["img/f", "?prefix=img/"]),
        ("download", "/x/*", ["x/f", "img/f", "?prefix=img/"]),
        ("none", "/img/", ["x/f"]),
        ("none", "/x/*", []),
    ):
        server.mc("anonymous", "set", access, bucket + prefix)
        keys = "", "top", "x/f", "?prefix=x/", "img/f", "?prefix=img/"
        assert [key for key in keys if server.visit(key) == 200] == public, (access, prefix)


@pytest.mark.parametrize("server", ["eggsfs"], indirect=True)
def test_an_admin_of_a_bucket_revokes_public_reads_and_keeps_public_writes(server):
    target, bucket = server.set_up_with_mc(), server.boto3()
    for key in "top", "drop/f":
        bucket.put(key)
    key = json.loads(eggsctl("s3 key add --json owner --role none"))
    for user, path, role in ("owner", "", "admin"), ("anonymous", "", "reader"), ("anonymous", "/drop", "writer"):
        eggsctl(f"grant {user} /{server.bucket}{path} {role}")
    until(lambda: "/drop/*" in bucket.get_bucket_policy()["Policy"])
    visitor = Bucket(connect(signature_version=UNSIGNED), server.bucket)
    upload, _ = visitor.start_upload("drop/parts", [b"x"])
    assert len(visitor.list_parts(**upload)["Parts"]) == len(visitor.list_multipart_uploads(Prefix="drop/")["Uploads"]) == 1
    assert server.visit("?uploads") == 403
    server.mc("alias", "set", "myminio", server.url, key["access_key_id"], key["secret_access_key"], "--api=s3v4")
    for prefix, statuses in ("", [403, 200]), ("/drop/", [403, 403]):
        server.mc("anonymous", "set", "none", target + prefix)
        assert [server.visit("top"), server.visit("drop/f")] == statuses


def test_visitors_name_their_downloads_but_see_no_uploads(server):
    server.mc("anonymous", "set", "download", server.set_up_with_mc())
    bucket = server.boto3()
    bucket.put("page", ContentDisposition="attachment")
    named = requests.get(f"{server.url}/{server.bucket}/page", params={"response-content-disposition": "attachment;filename=a"})
    assert named.headers["Content-Disposition"] == "attachment;filename=a"
    for override in "content-disposition=inline", "content-type=text/html":
        assert server.visit(f"page?response-{override}") == (200 if server.is_minio else 400)
    upload = bucket.create_multipart_upload(Key="/parts")["UploadId"]
    for key in "/parts", "parts":
        assert [found["Key"] for found in bucket.list_multipart_uploads(Prefix=key)["Uploads"]] == [key]
    assert [server.visit(query) for query in ("?uploads", f"parts?uploadId={upload}")] == [403, 403]


def test_mc_preserves_dates(server, tmp_path):
    bucket, date_ns = server.set_up_with_mc(), 1_560_000_000_002_500_000
    (tmp_path / "sent").write_text("x")
    os.utime(tmp_path / "sent", ns=(date_ns, date_ns))
    server.mc("cp", "-a", tmp_path / "sent", f"{bucket}/sent")
    dates = {"sent": date_ns}
    if not server.is_minio:
        assert json.loads(eggsctl(f"stat --json /{server.bucket}/sent"))["mtime_ns"] == date_ns
        eggsctl(f"put {tmp_path}/sent /{server.bucket}/file")
        # This is how rclone changes a date.
        metadata = server.boto3().head_object(Key="sent")["Metadata"] | {"mtime": "1000000000"}
        server.boto3().copy_object(Key="touched", CopySource=f"{server.bucket}/sent", MetadataDirective="REPLACE", Metadata=metadata)
        dates |= {"file": json.loads(eggsctl(f"stat --json /{server.bucket}/file"))["mtime_ns"], "touched": 10**18}
    server.mc("cp", "-a", "--recursive", f"{bucket}/", tmp_path / "back")
    assert {file.name: file.stat().st_mtime_ns for file in (tmp_path / "back").iterdir()} == dates


def test_minio_py_sets_a_policy_and_uses_keys_with_a_leading_slash(server):
    client, name = server.minio_py(), server.bucket
    assert not client.bucket_exists(name)
    client.make_bucket(name)
    with pytest.raises(S3Error, match="NoSuchBucketPolicy"):
        client.get_bucket_policy(name)
    everybody = {"Effect": "Allow", "Principal": {"AWS": "*"}}
    statements = [
        everybody | {"Action": ["s3:GetBucketLocation", "s3:ListBucket"], "Resource": f"arn:aws:s3:::{name}"},
        everybody | {"Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{name}/*"},
    ]
    client.set_bucket_policy(name, json.dumps({"Version": "2012-10-17", "Statement": statements}))
    assert f"{name}/*" in client.get_bucket_policy(name)

    client.put_object(name, "/up/a", io.BytesIO(b"hello"), 5)
    client.copy_object(name, "//up/b", CopySource(name, "/up/a"))
    assert [found.object_name for found in client.list_objects(name, recursive=True)] == ["up/a", "up/b"]
    assert client.get_object(name, "/up/b").read() == requests.get(client.presigned_get_object(name, "/up/a")).content == b"hello"
    assert server.visit("up/a") == 200
    client.remove_object(name, "/up/a")
    assert server.visit("up/a") == 404

    assert (client.get_bucket_encryption(name), client.get_bucket_replication(name)) == (None, None)
    assert not client.get_bucket_notification(name).queue_config_list
    client.delete_bucket_policy(name)
    assert server.visit("up/b") == 403


def test_django_storages_uploads_public_files(server):
    server.mc("anonymous", "set", "download", server.set_up_with_mc())
    options = {"bucket_name": server.bucket, "endpoint_url": server.url, "access_key": server.id, "secret_key": server.secret}
    storage = S3Storage(**options, default_acl="public-read", querystring_auth=False, location="media", file_overwrite=False)
    first, second = (storage.save("photos/a b.txt", ContentFile(body)) for body in (b"first", b"second"))
    assert [requests.get(storage.url(name)).content for name in (first, second)] == [b"first", b"second"]
    assert requests.get(S3Storage(**options, location="media").url(first)).content == b"first"
    assert (storage.listdir(""), storage.size(first), storage.open(second).read()) == ((["photos"], []), 5, b"second")
    storage.delete(first)
    assert not storage.exists(first)


def test_object_acls_and_features_that_are_not_configured(server):
    bucket = server.boto3()
    bucket.create_bucket()
    bucket.put("key")
    bucket.put_object_acl(Key="key", ACL="private")
    assert [grant["Permission"] for grant in bucket.get_object_acl(Key="key")["Grants"]] == ["FULL_CONTROL"]
    with refused("NotImplemented"):
        bucket.put_object_acl(Key="key", ACL="public-read")
    with refused("NoSuchKey"):
        bucket.get_object_acl(Key="missing")
    for query, code in (
        (bucket.get_bucket_encryption, "ServerSideEncryptionConfigurationNotFoundError"),
        (bucket.get_bucket_replication, "ReplicationConfigurationNotFoundError"),
        (bucket.get_bucket_website, "NoSuchWebsiteConfiguration"),
    ):
        with refused(code):
            query()
    for query in bucket.get_bucket_logging, bucket.get_bucket_accelerate_configuration, bucket.get_bucket_notification_configuration:
        assert query().keys() == {"ResponseMetadata"}
    bucket.put_bucket_notification_configuration(NotificationConfiguration={})
    if not server.is_minio:
        with refused("NotImplemented"):
            bucket.put_bucket_notification_configuration(NotificationConfiguration={"EventBridgeConfiguration": {}})
    assert bucket.get_bucket_request_payment()["Payer"] == "BucketOwner"
    assert not bucket.get_bucket_policy_status()["PolicyStatus"]["IsPublic"]
    for check in "live", "ready", "cluster", "cluster/read":
        assert requests.get(f"{server.url}/minio/health/{check}").status_code == 200


PAGE = """<!doctype html><script type="module">
const upload = fetch(URL_TO_PUT, { method: "PUT", body: new File(["hello"], "a.txt", { type: "text/x-egg" }) });
const seen = await upload.then((answer) => [answer.status, answer.headers.has("ETag")], String);
await fetch("/", { method: "POST", body: JSON.stringify(seen) });
</script>"""


def test_chromium_uploads_with_a_presigned_url_and_no_cors_settings(server, tmp_path):
    client, reports = server.minio_py(), queue.Queue()
    client.make_bucket(server.bucket)
    page = PAGE.replace("URL_TO_PUT", json.dumps(client.presigned_put_object(server.bucket, "a.txt")))

    class Site(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(page.encode())

        def do_POST(self):
            reports.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

    site = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Site)
    threading.Thread(target=site.serve_forever, daemon=True).start()
    options = "--headless --no-sandbox --disable-gpu --no-proxy-server --no-first-run --disable-background-networking".split()
    options += [f"--user-data-dir={tmp_path}", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    command = ["chromium", *options, f"http://127.0.0.1:{site.server_port}/"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True) as browser:
        try:
            assert reports.get(timeout=120) == [200, True]
        finally:
            os.killpg(browser.pid, signal.SIGKILL)
            site.shutdown()
    stored = server.boto3().get_object(Key="a.txt")
    assert (stored["Body"].read(), stored["ContentType"]) == (b"hello", "text/x-egg")
