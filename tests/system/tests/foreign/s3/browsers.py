"""Forms, CORS, buckets as hosts and public objects. browsers.rs has the gateway's options."""

import base64
import hashlib
import http.server
import json
import os
import queue
import signal
import socket
import subprocess
import threading
from urllib.parse import parse_qs, urlsplit
from xml.etree import ElementTree

import pytest
import requests
from botocore import UNSIGNED
from conftest import MIB, Bucket, connect, eggsctl, refused, until

ENDPOINT = os.environ["AWS_ENDPOINT_URL"]
PORT = urlsplit(ENDPOINT).port
ORIGIN = "https://www.example.test"
EVERYBODY = "http://acs.amazonaws.com/groups/global/AllUsers"


@pytest.fixture(autouse=True)
def all_hosts_are_loopback(monkeypatch):
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _host, *more, **named: resolve("127.0.0.1", *more, **named))


def by_host(**settings):
    return connect(endpoint=f"http://s3.test:{PORT}", s3={"addressing_style": "virtual"}, **settings)


def post(form, body=b"contents", filename="a.txt", headers=None, **fields):
    data = {**form["fields"], **fields}
    return requests.post(form["url"], data=data, files={"file": (filename, body)}, headers=headers, allow_redirects=False)


def outcome(response):
    """The code of the error, or else the status."""
    return response.status_code if response.status_code < 400 else ElementTree.fromstring(response.content).findtext("Code")


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_a_form_allows_only_what_its_policy_says(bucket, version):
    client = connect(signature_version=version)
    conditions = [["content-length-range", 2, 10], ["starts-with", "$x-amz-meta-a", ""], ["starts-with", "$Content-Type", "text/"]]
    form = client.generate_presigned_post(bucket.name, "in/${filename}", {"Content-Type": "text/x-own"}, conditions)
    signature = "signature" if version == "s3" else "x-amz-signature"
    expired = client.generate_presigned_post(bucket.name, "in/a.txt", ExpiresIn=-1)
    for response, code in [
        (post(form, b"1"), "EntityTooSmall"),
        (post(form, b"1" * 11), "EntityTooLarge"),
        (post(form, key="out/a"), "AccessDenied"),
        (post(form, **{"x-amz-meta-b": "1"}), "AccessDenied"),
        (post(form, **{"x-amz-checksum-crc32": "AAAAAA=="}), "BadDigest"),
        (post(form, **{signature: expired["fields"][signature]}), "SignatureDoesNotMatch"),
        (post(form, filename=".."), "InvalidArgument"),
        (post({**form, "url": f"{ENDPOINT}/other"}), "AccessDenied"),
        (post({**form, "fields": {"key": "in/a"}}), "AccessDenied"),
        (post(expired), "AccessDenied"),
    ]:
        assert outcome(response) == code, response.text
    assert bucket.keys(Delimiter="/") == []

    response = post(form, filename="ü %.txt", headers={"x-amz-meta-unsigned": "1"}, **{"x-amz-meta-a": "1"})
    assert outcome(response) == 204
    assert response.headers["Location"] == f"{ENDPOINT}/{bucket.name}/in/%C3%BC%20%25.txt"
    stored = bucket.get_object(Key="in/ü %.txt")
    assert (stored["Body"].read(), stored["ContentType"], stored["Metadata"]) == (b"contents", "text/x-own", {"a": "1"})
    assert response.headers["ETag"] == stored["ETag"]


def form_with(s3, bucket, key, **fields):
    return s3.generate_presigned_post(bucket.name, key, fields, [{name: value} for name, value in fields.items()])


def test_the_fields_of_a_form_are_obeyed_or_refused(s3, bucket):
    for name, value in [("acl", "public-read"), ("x-amz-server-side-encryption", "AES256")]:
        assert outcome(post(form_with(s3, bucket, "a", **{name: value}))) == "NotImplemented"
    tags = "<Tagging><TagSet><Tag><Key>k</Key><Value>a&amp;b</Value></Tag></TagSet></Tagging>"
    created = post(form_with(s3, bucket, "a&b", success_action_status="201", tagging=tags), b"")
    assert (outcome(created), ElementTree.fromstring(created.content).findtext("Key")) == (201, "a&b")
    assert bucket.get_object_tagging(Key="a&b")["TagSet"] == [{"Key": "k", "Value": "a&b"}]

    body = os.urandom(9 * MIB)
    moved = post(form_with(s3, bucket, "d/large", success_action_redirect=f"{ORIGIN}/done?id=1#top"), body)
    query = parse_qs(urlsplit(moved.headers["Location"]).query)
    etag = f'"{hashlib.md5(body).hexdigest()}"'
    assert (outcome(moved), query) == (303, {"id": ["1"], "bucket": [bucket.name], "key": ["d/large"], "etag": [etag]})
    assert bucket.get("d/large") == body


def test_a_form_without_its_end_stores_nothing(s3, bucket):
    form = form_with(s3, bucket, "a")
    request = requests.Request("POST", form["url"], data=form["fields"], files={"file": b"x" * 100_000}).prepare()
    response = requests.post(form["url"], data=request.body[:-10], headers={"Content-Type": request.headers["Content-Type"]})
    assert (outcome(response), bucket.keys()) == ("MalformedPOSTRequest", [])


def test_a_host_names_a_bucket(s3):
    hosted, home = Bucket(by_host(), "hosted"), f"http://hosted.s3.test:{PORT}"
    hosted.create_bucket()
    # The path of this key looks like a bucket, and its contents are not XML.
    hosted.put("key", b"<![CDATA[")
    hosted.copy_object(Key="a/copy", CopySource="hosted/key")
    hosted.put_bucket_tagging(Tagging={"TagSet": [{"Key": "k", "Value": "v"}]})
    upload, parts = hosted.start_upload("a/b c", [b"part"])
    assert hosted.complete_multipart_upload(MultipartUpload=parts, **upload)["Location"] == f"{home}/a/b%20c"
    for version in ("s3", "s3v4"):
        client = by_host(signature_version=version)
        url = client.generate_presigned_url("get_object", {"Bucket": "hosted", "Key": "key"})
        assert url.startswith(f"{home}/key?")
        assert requests.get(url).content == b"<![CDATA["
        assert outcome(requests.get(url.replace("hosted.", "other."))) == "SignatureDoesNotMatch"
        assert post(client.generate_presigned_post("hosted", "form")).headers["Location"] == f"{home}/form"
    by_path = [connect(endpoint=f"http://{host}:{PORT}", s3={"addressing_style": "path"}) for host in ("s3.test", "a.b.test")]
    for client in [hosted.client, s3, *by_path]:
        assert Bucket(client, "hosted").keys() == ["a/b c", "a/copy", "form", "key"]


def test_the_gateway_answers_preflights_and_rules_narrow_the_rest(s3, bucket):
    def ask(method, origin, **headers):
        operation = "put_object" if method == "PUT" else "get_object"
        url = s3.generate_presigned_url(operation, {"Bucket": bucket.name, "Key": "key"})
        response = requests.request(method, url, headers={"Origin": origin, **headers})
        assert "Origin" in response.headers["Vary"]
        return outcome(response), response.headers.get("Access-Control-Allow-Origin")

    other, unlisted = "https://other.example.test", "https://example.test.other"
    preflight = {"Access-Control-Request-Method": "PUT"}
    assert ask("OPTIONS", ORIGIN, **preflight) == (200, ORIGIN)
    assert ask("OPTIONS", unlisted, **preflight) == ("AccessDenied", None)
    assert ask("GET", other) == ("NoSuchKey", other)

    with refused("InvalidRequest"):
        bucket.put_bucket_cors(CORSConfiguration={"CORSRules": [{"AllowedOrigins": [unlisted], "AllowedMethods": ["GET"]}]})
    rules = [{"ID": "a", "AllowedOrigins": [ORIGIN], "AllowedMethods": ["GET", "PUT"], "AllowedHeaders": ["*"], "MaxAgeSeconds": 9}]
    bucket.put_bucket_cors(CORSConfiguration={"CORSRules": rules})
    assert bucket.get_bucket_cors()["CORSRules"] == rules
    assert (ask("PUT", other), bucket.keys()) == (("AccessDenied", None), [])
    assert ask("PUT", ORIGIN) == (200, ORIGIN)
    assert ask("GET", other) == (200, None)
    upload = s3.generate_presigned_url("create_multipart_upload", {"Bucket": bucket.name, "Key": "key"})
    assert outcome(requests.post(upload, headers={"Origin": other})) == "AccessDenied"
    assert outcome(post(form_with(s3, bucket, "key"), headers={"Origin": other})) == 204

    for _ in range(2):
        bucket.delete_bucket_cors()
    with refused("NoSuchCORSConfiguration"):
        bucket.get_bucket_cors()
    assert ask("GET", other) == (200, other)
    assert ask("GET", unlisted) == (200, None)


def test_an_acl_only_repeats_the_grants_and_public_objects_are_not_listed(bucket):
    def public():
        return [grant["Permission"] for grant in bucket.get_bucket_acl()["Grants"] if grant["Grantee"].get("URI") == EVERYBODY]

    bucket.put("open/key", b"public")
    bucket.put_bucket_acl(ACL="private")
    eggsctl(f"grant anonymous /{bucket.name}/open reader")
    until(lambda: requests.get(f"{ENDPOINT}/{bucket.name}/open/key").content == b"public")
    bucket.put("open/below/new", ACL="public-read")
    with refused("NotImplemented"):
        bucket.put("closed", ACL="public-read")
    for acl in ("private", "public-read", "authenticated-read"):
        with refused("NotImplemented"):
            bucket.put_bucket_acl(ACL=acl)
    assert public() == []

    eggsctl(f"grant anonymous /{bucket.name} reader")
    until(lambda: public() == ["READ"])
    bucket.put_bucket_acl(ACL="public-read")
    acl = bucket.get_bucket_acl()
    bucket.put_bucket_acl(AccessControlPolicy={"Owner": acl["Owner"], "Grants": acl["Grants"]})
    anonymous = Bucket(by_host(signature_version=UNSIGNED), bucket.name)
    assert anonymous.get("open/key") == b"public"
    for operation in ("list_objects", "list_objects_v2", "list_object_versions", "list_multipart_uploads"):
        with refused("AccessDenied"):
            getattr(anonymous, operation)(Prefix="open/")


PAGE = """<!doctype html><script type="module">
const given = JSON.parse(atob("GIVEN"));
const attempt = (url, options) => fetch(url, options).then(
  async (answer) => [answer.status, answer.headers.get("ETag"), (await answer.text()).slice(0, 5)], () => "blocked");
const form = new FormData();
for (const [name, value] of Object.entries(given.form.fields)) form.append(name, value);
form.append("file", new File(["x".repeat(300000)], "photo.txt"));
form.append("submit", "Upload");
const seen = {
  put: await attempt(given.put, { method: "PUT", body: "hello" }),
  get: await attempt(given.get),
  missing: await attempt(given.missing),
  form: await attempt(given.form.url, { method: "POST", body: form }),
};
await fetch("/", { method: "POST", body: JSON.stringify(seen) });
if (location.href !== given.next) location.href = given.next;
</script>"""


def test_chromium_uploads_from_a_listed_origin(bucket, tmp_path):
    client, reports = by_host(), queue.Queue()

    class Site(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            host = self.headers["Host"].partition(":")[0]

            def url(operation, name):
                return client.generate_presigned_url(operation, {"Bucket": bucket.name, "Key": f"{host}/{name}"})

            given = {
                "put": url("put_object", "put"),
                "get": url("get_object", "put"),
                "missing": url("get_object", "missing"),
                "form": client.generate_presigned_post(bucket.name, host + "/${filename}"),
                "next": f"http://unlisted.test:{site.server_port}/",
            }
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(PAGE.replace("GIVEN", base64.b64encode(json.dumps(given).encode()).decode()).encode())

        def do_POST(self):
            reports.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

    site = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Site)
    threading.Thread(target=site.serve_forever, daemon=True).start()
    options = "--headless --no-sandbox --disable-gpu --no-proxy-server --no-first-run --disable-background-networking".split()
    options += [f"--user-data-dir={tmp_path}", "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND"]
    command = ["chromium", *options, f"http://app.test:{site.server_port}/"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True) as browser:
        try:
            listed, unlisted = (reports.get(timeout=120) for _ in range(2))
        finally:
            os.killpg(browser.pid, signal.SIGKILL)
            site.shutdown()
    hello, photo = (f'"{hashlib.md5(body).hexdigest()}"' for body in (b"hello", b"x" * 300_000))
    assert listed == {"put": [200, hello, ""], "get": [200, hello, "hello"], "missing": [404, None, "<?xml"], "form": [204, photo, ""]}
    assert set(unlisted.values()) == {"blocked"}
    # A browser sends a form to any origin, and only hides the answer.
    assert bucket.keys() == ["app.test/photo.txt", "app.test/put", "unlisted.test/photo.txt"]
