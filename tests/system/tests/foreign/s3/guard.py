"""Requests that no SDK sends: unsigned headers (S3-1), damaged bodies (S3-4), and clients that would fill the memory (S3-5)."""

import base64
import hashlib
import http.client
import json
import os
import re
import socket
import ssl
import urllib.request
import zlib
from urllib.parse import urlsplit

import pytest
import requests
from botocore.auth import S3SigV4QueryAuth, SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from conftest import MIB, connect, eggsctl, until

ENDPOINT = urlsplit(os.environ["AWS_ENDPOINT_URL"])
SIGNER = SigV4Auth(Credentials(os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]), "s3", "us-east-1")
UNSIGNED = "UNSIGNED-PAYLOAD"
TRAILING = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
SIGNED_CHUNKS = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
BODY = os.urandom(100_000)
FLIPPED = bytes([BODY[0] ^ 1]) + BODY[1:]


def begin(method, target, headers):
    """Sends the head of a request."""
    stream = socket.create_connection((ENDPOINT.hostname, ENDPOINT.port))
    if ENDPOINT.scheme == "https":
        context = ssl.create_default_context(cafile=os.environ["AWS_CA_BUNDLE"])
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        stream = context.wrap_socket(stream, server_hostname=ENDPOINT.hostname)
    lines = "".join(f"{name}: {value}\r\n" for name, value in {"Host": ENDPOINT.netloc, **headers}.items())
    stream.sendall(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode())
    return stream


def answer(stream):
    """The code of the error, or else the status."""
    with stream:
        response = http.client.HTTPResponse(stream)
        response.begin()
        code = re.search(rb"<Code>(\w+)", response.read())
    return code[1].decode() if code else response.status


def send(method, target, headers, body=b""):
    stream = begin(method, target, {"Content-Length": len(body), **headers})
    stream.sendall(body)
    return answer(stream)


def sign(method, target, payload=UNSIGNED, headers=()):
    request = AWSRequest(method, ENDPOINT.geturl() + target, {"X-Amz-Content-SHA256": payload, **dict(headers)})
    SIGNER.add_auth(request)
    return request


def presign(s3, bucket, seconds=60):
    url = urlsplit(s3.generate_presigned_url("put_object", {"Bucket": bucket.name, "Key": "new"}, seconds))
    return f"{url.path}?{url.query}"


def fetch(method, target, headers=(), body=b""):
    """The whole response to a request in which everything is signed."""
    signed = sign(method, target, hashlib.sha256(body).hexdigest(), headers)
    encoded = {name: value.encode() for name, value in signed.headers.items()}
    return requests.request(method, signed.url, headers=encoded, data=body, verify=os.environ["AWS_CA_BUNDLE"])


def crc32(body):
    return base64.b64encode(zlib.crc32(body).to_bytes(4, "big")).decode()


def trailing(target, size):
    headers = {"x-amz-trailer": "x-amz-checksum-crc32", "x-amz-decoded-content-length": str(size)}
    return dict(sign("PUT", target, TRAILING, headers).headers)


def one_chunk(body, trailer):
    return b"%x\r\n%s\r\n0\r\n%s\r\n" % (len(body), body, trailer.encode())


def signed_chunks(target, chunks):
    """The headers and the frames of an upload whose chunks are signed one by one."""
    request = sign("PUT", target, SIGNED_CHUNKS, {"x-amz-decoded-content-length": str(sum(map(len, chunks)))})
    signature, frames = request.headers["Authorization"][-64:], []
    for chunk in [*chunks, b""]:
        hashes = [hashlib.sha256(data).hexdigest() for data in (b"", chunk)]
        lines = ["AWS4-HMAC-SHA256-PAYLOAD", request.context["timestamp"], SIGNER.credential_scope(request), signature, *hashes]
        signature = SIGNER.signature("\n".join(lines), request)
        frames.append(b"%x;chunk-signature=%s\r\n%s\r\n" % (len(chunk), signature.encode(), chunk))
    return dict(request.headers), frames


def metric(name):
    with urllib.request.urlopen(os.environ["METRICS_URL"]) as page:
        found = re.search(rf"^{name} (\S+)", page.read().decode(), re.MULTILINE)
    return float(found[1]) if found else 0


def test_only_signed_headers_count(s3, bucket):
    bucket.put("secret", b"secret")
    url, target = presign(s3, bucket), f"/{bucket.name}/new"
    shapes = (s3.meta.service_model.operation_model(name).input_shape for name in ("PutObject", "CopyObject"))
    names = {member.serialization.get("name", "") for shape in shapes for member in shape.members.values()}
    names = {name for name in names if name.startswith("x-amz-")}
    assert {"x-amz-copy-source", "x-amz-meta-", "x-amz-tagging"} <= names
    for name in names:
        added = {name: f"{bucket.name}/secret"}
        assert send("PUT", url, added) == "AccessDenied", name
        assert send("PUT", target, {**sign("PUT", target).headers, **added}) == "AccessDenied", name
    assert send("PUT", f"{url}&x-amz-copy-source={bucket.name}/secret", {}) == "SignatureDoesNotMatch"
    assert send("PUT", presign(s3, bucket, 7 * 24 * 3600 + 1), {}) == "AuthorizationQueryParametersError"
    assert send("PUT", target, {"Authorization": f"AWS {SIGNER.credentials.access_key}:AAAA"}) == "InvalidRequest"
    assert bucket.keys() == ["secret"]
    assert send("PUT", url, {}, b"right") == 200
    assert bucket.get("new") == b"right"


def test_a_damaged_body_gets_no_name(bucket):
    target = f"/{bucket.name}/below/new"
    md5 = base64.b64encode(hashlib.md5(BODY).digest()).decode()
    trailer, (headers, frames) = f"x-amz-checksum-crc32:{crc32(BODY)}\r\n", signed_chunks(target, [BODY[:65536], BODY[65536:]])
    forms = [
        (sign("PUT", target, hashlib.sha256(BODY).hexdigest()).headers, BODY, FLIPPED, "XAmzContentSHA256Mismatch"),
        (sign("PUT", target, headers={"Content-MD5": md5}).headers, BODY, FLIPPED, "BadDigest"),
        (sign("PUT", target, headers={"x-amz-checksum-crc32": crc32(BODY)}).headers, BODY, FLIPPED, "BadDigest"),
        (trailing(target, len(BODY)), one_chunk(BODY, trailer), one_chunk(FLIPPED, trailer), "BadDigest"),
        (trailing(target, len(BODY)), one_chunk(BODY, trailer), one_chunk(BODY, ""), "IncompleteBody"),
        (headers, b"".join(frames), b"".join(frames).replace(BODY[:16], FLIPPED[:16]), "SignatureDoesNotMatch"),
        (headers, b"".join(frames), frames[0], "IncompleteBody"),
        (headers, b"".join(frames), b"".join(frames[:2]), "IncompleteBody"),
    ]
    for headers, right, wrong, code in forms:
        assert send("PUT", target, headers, wrong) == code
        for cut in (0, len(right) // 2, len(right) - 1):
            with begin("PUT", target, {"Content-Length": len(right), **headers}) as stream:
                stream.sendall(right[:cut])
                # An SSLSocket's own shutdown would also end its encryption.
                socket.socket.shutdown(stream, socket.SHUT_WR)
                assert answer(stream) == "IncompleteBody"
        assert bucket.keys(Delimiter="/") == []
        assert send("PUT", target, headers, right) == 200
        assert bucket.get("below/new") == BODY
        bucket.delete_object(Key="below/new")


def test_damaged_xml_changes_nothing(bucket):
    bucket.put("b")
    target, xml = f"/{bucket.name}?delete=", b"<Delete><Object><Key>a</Key></Object></Delete>"
    headers = sign("POST", target, headers={"x-amz-checksum-crc32": crc32(xml)}).headers
    assert send("POST", target, headers, xml.replace(b">a<", b">b<")) == "BadDigest"
    assert send("POST", target, headers, xml) == 200
    chunked = {"x-amz-trailer": "x-amz-checksum-crc32", "x-amz-decoded-content-length": str(len(xml))}
    body = one_chunk(xml.replace(b">a<", b">b<"), f"x-amz-checksum-crc32:{crc32(xml)}\r\n")
    assert send("POST", target, sign("POST", target, TRAILING, chunked).headers, body) == "NotImplemented"

    upload, parts = bucket.start_upload("whole", [b"part"])
    target, etag = f"/{bucket.name}/whole?uploadId={upload['UploadId']}", parts["Parts"][0]["ETag"]
    xml = f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>".encode()
    headers = sign("POST", target, headers={"Content-MD5": base64.b64encode(hashlib.md5(xml).digest()).decode()}).headers
    assert send("POST", target, headers, xml + b" ") == "BadDigest"
    assert bucket.keys() == ["b"]
    assert send("POST", target, headers, xml) == 200


def test_nothing_large_is_held_before_it_is_checked(bucket):
    """Each answer comes although the body has only begun."""
    target, huge = f"/{bucket.name}/new", {"Content-Length": 4 << 30}
    field = b'--x\r\nContent-Disposition: form-data; name="%s"\r\n\r\n'
    for start, code in [
        (field % b"key" + b"a" * 70_000, "MaxPostPreDataLengthExceededError"),
        (field % b"key" + b"a\r\n" + field % b"file", "AccessDenied"),
    ]:
        form = begin("POST", f"/{bucket.name}", {"Content-Type": "multipart/form-data; boundary=x", **huge})
        form.sendall(start)
        assert answer(form) == code
    assert answer(begin("POST", f"/{bucket.name}?delete", huge)) == "AccessDenied"
    stream = begin("PUT", target, {**signed_chunks(target, [BODY])[0], **huge})
    stream.sendall(b"%x;chunk-signature=%s\r\n" % (16 * MIB + 1, b"0" * 64))
    assert answer(stream) == "InvalidRequest"
    before = metric("eggs_s3_received_bytes_total")
    with begin("PUT", target, {**trailing(target, 1 << 30), **huge}) as stream:
        stream.sendall(b"%x\r\n%s" % (1 << 30, BODY))
        until(lambda: metric("eggs_s3_received_bytes_total") == before + len(BODY))


@pytest.mark.skipif(ENDPOINT.scheme == "https", reason="the budget does not depend on TLS")
def test_slow_uploads_wait_for_memory_and_small_requests_pass(bucket):
    """The gateway has 64 MiB, and a thousand uploads of 8 MiB would take 14 GiB."""
    target, before = f"/{bucket.name}/slow", metric("eggs_s3_received_bytes_total")
    headers = {"Content-Length": 8 * MIB, **sign("PUT", target).headers}
    streams = [begin("PUT", target, headers) for _ in range(1000)]
    for stream in streams:
        stream.sendall(b"x")
    until(lambda: metric("eggs_s3_connections") >= 1000 and metric("eggs_s3_received_bytes_total") == before + 4)
    bucket.put("small", b"passes")
    assert bucket.get("small") == b"passes"
    assert metric("eggs_s3_received_bytes_total") == before + 4 + len(b"passes")
    assert 0 < metric("eggs_s3_memory_bytes") <= 64 * MIB
    assert metric("process_resident_memory_bytes") < 256 * MIB
    for stream in streams:
        stream.close()
    until(lambda: metric("eggs_s3_memory_bytes") == 0)
    assert bucket.keys() == ["small"]


@pytest.mark.skipif(ENDPOINT.scheme == "https", reason="the budget does not depend on TLS")
def test_slow_transfers_of_large_objects_do_not_stop_others(bucket):
    """The gateway has 64 MiB. At full speed, each of these downloads would take 40 MiB, the upload 60, and the copy more."""
    target, body = f"/{bucket.name}/large", os.urandom(40 * MIB)
    bucket.put("large", body)
    slow = [begin("GET", target, sign("GET", target).headers) for _ in range(2)]
    assert [stream.recv(12) for stream in slow] == [b"HTTP/1.1 200"] * 2
    upload = begin("PUT", target, {"Content-Length": len(body), "Expect": "100-continue", **sign("PUT", target).headers})
    assert upload.recv(100).startswith(b"HTTP/1.1 100")
    assert bucket.get("large") == body
    upload.sendall(body[::-1])
    assert answer(upload) == 200
    eggsctl(f"policy set /{bucket.name} share=off")
    slow.pop(0).close()
    bucket.copy_object(Key="copy", CopySource=target[1:])
    assert bucket.get("copy") == body[::-1]
    for stream in slow:
        stream.close()
    until(lambda: metric("eggs_s3_memory_bytes") == 0)


@pytest.mark.skipif(ENDPOINT.scheme == "https", reason="the budget does not depend on TLS")
def test_scarce_memory_changes_no_redundancy_and_long_stripes_are_counted(bucket):
    eggsctl(f"policy set /{bucket.name} span=8M:mirror3,64M:4+2 stripe=4M")
    target, body = f"/{bucket.name}/large", os.urandom(40 * MIB)
    bucket.put("large", body)
    assert json.loads(eggsctl(f"verify --json {target}"))["blocks"] == 3 + 6 + 6
    with begin("GET", target, sign("GET", target).headers) as slow:
        assert slow.recv(12) == b"HTTP/1.1 200"
        assert metric("eggs_s3_memory_bytes") >= 40 * MIB
    until(lambda: metric("eggs_s3_memory_bytes") == 0)


@pytest.mark.parametrize("size", [10, 100_000, 9 * MIB])
def test_an_upload_outlives_its_directory(bucket, size):
    bucket.put("a/b/other")
    target, body = f"/{bucket.name}/a/b/new", os.urandom(size)
    upload = begin("PUT", target, {"Content-Length": size, "Expect": "100-continue", **sign("PUT", target).headers})
    assert upload.recv(100).startswith(b"HTTP/1.1 100")
    bucket.delete_object(Key="a/b/other")
    assert bucket.keys(Delimiter="/") == []
    upload.sendall(body)
    assert answer(upload) == 200
    assert bucket.get("a/b/new") == body


def test_what_s3s_would_ignore_or_fail_on_is_refused(bucket):
    bucket.put("old", b"old")
    target = f"/{bucket.name}/old"
    for headers, code in [
        ({"x-amz-meta-a": "=?="}, "InvalidArgument"),
        ({"x-amz-meta-a": "=?UTF-8?B?YQ==?= =?="}, "InvalidArgument"),
        ({"If-Match": ""}, "InvalidArgument"),
        ({"Content-Range": "bytes 0-2/9"}, "NotImplemented"),
        ({"Content-Encoding": "aws-chunked", "x-amz-decoded-content-length": "3"}, "NotImplemented"),
    ]:
        assert send("PUT", target, sign("PUT", target, headers=headers).headers, b"new") == code, headers
    twice = dict(sign("PUT", target).headers)
    twice["Authorization"] = twice["Authorization"].replace("SignedHeaders=", "SignedHeaders=host;")
    assert send("PUT", target, twice, b"new") == "InvalidRequest"
    # Memory is reserved for the length that the request claims.
    headers, _ = signed_chunks(target, [b"x"])
    assert send("PUT", target, headers, b"%x;chunk-signature=%s\r\n" % (MIB, b"0" * 64)) == "InvalidRequest"
    directory = f"/{bucket.name}/directory/"
    assert send("PUT", directory, sign("PUT", directory, headers={"If-None-Match": "*"}).headers) == "NotImplemented"
    assert bucket.get("old") == b"old"


def test_what_s3_ignores_is_ignored(bucket):
    target = f"/{bucket.name}/s.css"
    kept = {"Expires": "0", "Content-Disposition": "attachment; filename=ü"}
    idle = {"x-amz-unknown": "1", "x-amz-metadata-directive": "REPLACE", "If-Modified-Since": "0"}
    assert fetch("PUT", f"{target}?v=3", {**kept, **idle}, b"whole").status_code == 200
    stored = fetch("HEAD", target).headers
    assert {name: stored[name].encode("latin-1").decode() for name in kept} == kept
    renamed = fetch("GET", f"{target}?response-content-disposition=%C3%A4").headers["Content-Disposition"]
    assert renamed.encode("latin-1").decode() == "ä"
    assert fetch("PUT", f"/{bucket.name}/other?x-amz-meta-a=%C3%A4").ok
    assert bucket.head_object(Key="other")["Metadata"] == {"a": "=?UTF-8?B?w6Q=?="}
    for query, headers in [
        ("?v=3", {}),
        ("?1700000000=&id=7&prefix=a", {}),
        ("?response-expires=0", {}),
        ("", idle),
        ("", {"If-Unmodified-Since": "yesterday"}),
        ("", {"If-None-Match": "a, b"}),
        ("", {"Range": "bytes=0-1,3-4"}),
        ("", {"Range": "bytes=3-2"}),
        ("", {"Range": "lines=0-1"}),
    ]:
        assert fetch("GET", target + query, headers).content == b"whole", (query, headers)
        assert fetch("HEAD", target + query, headers).status_code == 200, (query, headers)
    assert fetch("GET", target, {"If-None-Match": f"a, {stored['ETag']}"}).status_code == 304
    assert fetch("GET", target, {"If-Modified-Since": "Fri Jan  1 00:00:00 2100"}).status_code == 304


def test_the_defaults_of_s3s_do_not_apply(bucket):
    target = f"/{bucket.name}/old"
    headers = dict(sign("PUT", target).headers)
    assert answer(begin("PUT", target, headers)) == "MissingContentLength"
    assert send("PUT", target, {**headers, "x-amz-user-agent": "unsigned"}, b"old") == 200
    unsorted = re.sub("SignedHeaders=host;([^,]*)", r"SignedHeaders=\1;host", headers["Authorization"])
    assert unsorted != headers["Authorization"]
    assert send("PUT", target, {**headers, "Authorization": unsorted}, b"old") == 200
    assert fetch("GET", f"{target}?x-id=GetObjectTagging").content == b"old"
    assert send("POST", "/a%20b?delete", {}) == "InvalidBucketName"

    etag = bucket.head_object(Key="old")["ETag"]
    for etags, status in [('"a", b', 412), (f"{etag}, a", 200)]:
        copy = {"x-amz-copy-source": target, "x-amz-metadata-directive": "REPLACE", "If-Match": etags}
        assert fetch("PUT", target, copy).status_code == status

    # XML cannot hold the control characters that these responses repeat.
    listing = f"/{bucket.name}?max-keys=%01"
    assert send("GET", listing, sign("GET", listing).headers) == "InvalidArgument"
    assert fetch("GET", "/?prefix=%01").ok
    assert fetch("GET", f"/{bucket.name}?upload-id-marker=%01&uploads=").ok
    xml = b"<Delete><Object><Key>old</Key><VersionId>\x01</VersionId></Object></Delete>"
    assert fetch("POST", f"/{bucket.name}?delete=", body=xml).ok

    upload, parts = bucket.start_upload("whole", [b"part"])
    target, etag = f"/{bucket.name}/whole?uploadId={upload['UploadId']}", parts["Parts"][0]["ETag"]
    part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag><ChecksumSHA512>AAAA</ChecksumSHA512></Part>"
    xml = f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode()
    assert send("POST", target, sign("POST", target).headers, xml) == "MalformedXML"


def test_every_header_of_a_change_in_s3_is_obeyed_or_refused(s3, bucket):
    """A newer botocore shows here which promises S3 has gained."""
    obeyed = r"meta-|tagging|.*-directive|copy-source(-if-.*)?|(sdk-)?checksum-(algorithm|type|crc.*|sha1|sha256)|if-match-(size|last.*)"
    obeyed += "|object-lock-(mode|retain-until-date|legal-hold)"
    without_effect = "request-payer|bypass-governance-retention"
    for operation, method, target, more in [
        ("PutObject", "PUT", f"/{bucket.name}/new", {}),
        ("CopyObject", "PUT", f"/{bucket.name}/new", {"x-amz-copy-source": f"{bucket.name}/old"}),
        ("CreateMultipartUpload", "POST", f"/{bucket.name}/new?uploads=", {}),
        ("AbortMultipartUpload", "DELETE", f"/{bucket.name}/new?uploadId=1", {}),
        ("DeleteObject", "DELETE", f"/{bucket.name}/new", {}),
        ("CreateBucket", "PUT", "/new", {}),
    ]:
        for member in s3.meta.service_model.operation_model(operation).input_shape.members.values():
            name = member.serialization.get("name", "")
            if name.startswith("x-amz-") and not re.fullmatch(f"x-amz-({obeyed}|{without_effect})", name):
                headers = sign(method, target, headers={name: "1", **more}).headers
                assert send(method, target, headers) == "NotImplemented", (operation, name)


def test_no_operation_of_s3_is_taken_for_another(s3, bucket):
    supported = {"", "attributes", "delete", "list-type=2", "location", "tagging", "uploads", "versioning", "versions"}
    supported |= {"cors", "legal-hold", "lifecycle", "object-lock", "retention", "acl", "notification", "policy", "policyStatus"}
    # These features can be queried, and some can be deleted, but none can be configured.
    absent = {"accelerate", "encryption", "logging", "ownershipControls", "publicAccessBlock"}
    absent |= {"replication", "requestPayment", "website"}
    model = s3.meta.service_model
    for route in (model.operation_model(name).http for name in model.operation_names):
        path, _, selector = route["requestUri"].partition("?")
        if selector not in supported and (selector not in absent or route["method"] == "PUT"):
            target = path.replace("{Bucket}", bucket.name).replace("{Key+}", "key") + f"?{selector}"
            assert send(route["method"], target, sign(route["method"], target).headers) == "NotImplemented", route


def test_cdata_is_text_in_all_xml(bucket):
    for key in ("x", "x&z", "🥚"):
        bucket.put(key)
    upload, parts = bucket.start_upload("whole", [b"part"])
    keys = "<Object><Key>x<![CDATA[&z]]></Key></Object><Object><Key>&#x1F95A;</Key></Object>"
    part = f"<Part><PartNumber><![CDATA[1]]></PartNumber><ETag><![CDATA[{parts['Parts'][0]['ETag']}]]></ETag></Part>"
    tags = "<Tagging><TagSet><Tag><Key>k</Key><Value>a<![CDATA[b]]></Value></Tag></TagSet></Tagging>"
    for method, target, xml in [
        ("POST", "?delete=", f"<Delete>{keys}</Delete>"),
        ("POST", f"/whole?uploadId={upload['UploadId']}", f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>"),
        ("PUT", "/x?tagging=", tags),
        ("PUT", "?tagging=", tags),
    ]:
        assert fetch(method, f"/{bucket.name}{target}", body=xml.encode()).ok, target
    assert bucket.keys() == ["whole", "x"]
    assert bucket.get_object_tagging(Key="x")["TagSet"] == bucket.get_bucket_tagging()["TagSet"] == [{"Key": "k", "Value": "ab"}]
    bucket.put("contents.xml", tags)
    assert bucket.get("contents.xml").decode() == tags


def test_a_url_of_sigv2_allows_only_what_it_signs(bucket):
    client = connect(signature_version="s3")

    def url(operation, seconds=600, **arguments):
        return client.generate_presigned_url(operation, {"Bucket": bucket.name, **arguments}, seconds).removeprefix(ENDPOINT.geturl())

    bucket.put("secret", b"secret")
    put = url("put_object", Key="new", Metadata={"a": "1"})
    for target, headers, code in [
        (put, {"x-amz-copy-source": f"{bucket.name}/secret"}, "SignatureDoesNotMatch"),
        (f"{put}&X-Amz-Copy-Source={bucket.name}/secret", {}, "SignatureDoesNotMatch"),
        (put, {"Content-Type": "text/html"}, "SignatureDoesNotMatch"),
        (put.replace("/new", "/secret"), {}, "SignatureDoesNotMatch"),
        (f"{put}&tagging", {}, "SignatureDoesNotMatch"),
        (f"{put}&tagging&tagging", {}, "InvalidRequest"),
        (f"{put}&legal-hold", {}, "InvalidRequest"),
        (url("put_object", -10, Key="new"), {}, "AccessDenied"),
    ]:
        assert send("PUT", target, headers) == code, (target, headers)
    assert send("GET", url("list_objects", Prefix="new").replace("?", "/?"), {}) == "InvalidRequest"
    assert bucket.keys() == ["secret"]
    assert send("PUT", put, {}, b"right") == 200
    assert bucket.head_object(Key="new")["Metadata"] == {"a": "1"}
    assert send("GET", url("get_object", Key="new", ResponseContentType="text/plain"), {}) == 200


def test_a_checksum_that_the_signer_put_into_a_url_holds(bucket):
    def put(query, body):
        request = AWSRequest("PUT", f"{ENDPOINT.geturl()}/{bucket.name}/new", params=query)
        S3SigV4QueryAuth(SIGNER.credentials, "s3", "us-east-1").add_auth(request)
        return send("PUT", request.url.removeprefix(ENDPOINT.geturl()), {}, body)

    for body, more in [(b"", {}), (b"right", {"x-amz-sdk-checksum-algorithm": "SHA256"})]:
        query = {"x-amz-checksum-sha256": base64.b64encode(hashlib.sha256(body).digest()).decode(), **more}
        assert put(query, b"wrong") == "BadDigest"
        assert put(query, body) == 200


def test_of_two_creations_one_wins_while_a_directory_of_that_name_goes(s3, bucket):
    bucket.put("a/b", b"")
    target = f"/{bucket.name}/a"
    slow = begin("PUT", target, {"Content-Length": 4, "Expect": "100-continue", **sign("PUT", target, headers={"If-None-Match": "*"}).headers})
    assert slow.recv(100).startswith(b"HTTP/1.1 100")
    s3.delete_object(Bucket=bucket.name, Key="a/b")
    s3.put_object(Bucket=bucket.name, Key="a", Body=b"fast", IfNoneMatch="*")
    slow.sendall(b"slow")
    assert answer(slow) == "PreconditionFailed"
    assert bucket.get("a") == b"fast"


def test_a_sha256_is_verified_without_a_signature_too(s3, bucket):
    """This is the last test, because the others need unsigned requests to have no rights."""
    eggsctl(f"grant anonymous /{bucket.name} writer")
    right, of_nothing = ({"x-amz-content-sha256": hashlib.sha256(body).hexdigest()} for body in (BODY, b""))
    for target in (f"/{bucket.name}/new", presign(s3, bucket)):
        until(lambda target=target: send("PUT", target, of_nothing) == 200)
        for headers, body in [(right, FLIPPED), (of_nothing, BODY)]:
            assert send("PUT", target, headers, body) in ("BadDigest", "XAmzContentSHA256Mismatch")
        assert bucket.get("new") == b""
        assert send("PUT", target, right, BODY) == 200
