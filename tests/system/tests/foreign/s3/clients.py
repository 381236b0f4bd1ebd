"""Usual clients, which get the endpoint and a key, and keep their other defaults."""

import os
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import requests
from conftest import MIB, eggsctl

HOST = urlsplit(os.environ["AWS_ENDPOINT_URL"]).netloc
ID = os.environ["AWS_ACCESS_KEY_ID"]
SECRET = os.environ["AWS_SECRET_ACCESS_KEY"]


def run(*words, **environment):
    done = subprocess.run(words, env={**os.environ, **environment}, capture_output=True, text=True)
    # mc exits with 0 after some errors.
    assert done.returncode == 0 and "ERROR" not in done.stderr, (words, done.stdout, done.stderr)
    return done.stdout


def assert_same_files(left, right):
    def describe(top):
        files = {path.relative_to(top): path for path in Path(top).rglob("*") if path.is_file()}
        return {name: (hash(path.read_bytes()), path.stat().st_mode, int(path.stat().st_mtime)) for name, path in files.items()}

    assert describe(left) == describe(right)


@pytest.fixture
def source(tmp_path, monkeypatch):
    """A tree in the working directory. mc and s3cmd send its largest file in parts."""
    monkeypatch.chdir(tmp_path)
    for name, size, mode in [("empty", 0, 0o644), ("a/b/ü +&.txt", 5000, 0o600), ("a/parts", 17 * MIB, 0o755)]:
        path = Path("source", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(size))
        path.chmod(mode)
        os.utime(path, (1_500_000_000, 1_500_000_000))
    return "source"


def test_mc_mirrors_with_attributes(source):
    def mc(words):
        return run("mc", *words.split(), MC_HOST_e=f"http://{ID}:{SECRET}@{HOST}")

    mc("mb e/by-mc")
    mc(f"mirror -a {source} e/by-mc/first")
    assert "parts" not in mc(f"mirror -a {source} e/by-mc/first")
    assert mc(f"diff {source} e/by-mc/first") == ""
    mc("mv -r e/by-mc/first/ e/by-mc/second/")
    assert "17 MiB" in mc("stat e/by-mc/second/a/parts")
    mc("mirror -a e/by-mc/second back")
    assert_same_files(source, "back")
    mc("rb --force e/by-mc")
    assert "by-mc" not in mc("ls e")


def test_s3cmd_syncs_without_a_region(source):
    def s3cmd(words):
        return run("s3cmd", "--config=s3cfg", *words.split())

    settings = f"access_key = {ID}\nsecret_key = {SECRET}\nhost_base = {HOST}\nhost_bucket = {HOST}\nuse_https = False\n"
    Path("s3cfg").write_text(f"[default]\n{settings}")
    s3cmd("mb s3://by-s3cmd")
    assert "s3://by-s3cmd" in s3cmd("ls")
    s3cmd(f"sync {source}/ s3://by-s3cmd/first/")
    assert "upload" not in s3cmd(f"sync {source}/ s3://by-s3cmd/first/")
    s3cmd("mv -r s3://by-s3cmd/first/ s3://by-s3cmd/second/")
    assert str(17 * MIB) in s3cmd("info s3://by-s3cmd s3://by-s3cmd/second/a/parts")
    assert requests.get(s3cmd("signurl s3://by-s3cmd/second/empty +600").strip()).status_code == 200
    s3cmd("sync s3://by-s3cmd/second/ back/")
    assert_same_files(source, "back")
    # Contents of the same size, through another door.
    for contents in b"limit=100", b"limit=999":
        eggsctl("put - /by-s3cmd/conf", contents)
        s3cmd("sync s3://by-s3cmd/conf back/")
        assert Path("back/conf").read_bytes() == contents
    s3cmd("rb --recursive --force s3://by-s3cmd")
    assert "s3://by-s3cmd" not in s3cmd("ls")


def test_the_aws_cli_presigns_without_a_profile(bucket):
    bucket.put("b c+ü", b"shared")
    url = run("aws", f"--endpoint-url=http://{HOST}", "s3", "presign", f"s3://{bucket.name}/b c+ü")
    assert requests.get(url.strip()).content == b"shared"
