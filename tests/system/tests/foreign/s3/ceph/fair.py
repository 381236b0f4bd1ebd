"""A plugin for pytest that makes the results of Ceph's s3-tests comparable between servers.

The suite removes its buckets before and after each test. Where that fails once, all later tests fail too, and it always fails on a
server without ListObjectVersions. So each test gets bucket names of its own here, and only the test itself counts.
"""

import contextlib
import os

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from s3tests import functional as suite


def choose_names() -> None:
    suite.prefix = suite.choose_bucket_prefix("test-{random}-")


def remove_buckets() -> None:
    client = suite.get_client()
    for bucket in suite.get_buckets_list(client):
        with contextlib.suppress(BotoCoreError, ClientError, RuntimeError):
            suite.nuke_bucket(client, bucket)
            continue
        with contextlib.suppress(BotoCoreError, ClientError):
            for key in suite.get_objects_list(bucket, client):
                client.delete_object(Bucket=bucket, Key=key)
            client.delete_bucket(Bucket=bucket)


suite.setup, suite.teardown = choose_names, remove_buckets


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Appends the test's name, its outcome and the first line of its failure to the file in RESULTS."""
    if report.when == "call" or report.when == "setup" and not report.passed:
        crash = getattr(report.longrepr, "reprcrash", None)
        why = crash.message.splitlines()[0] if crash else ""
        with open(os.environ["RESULTS"], "a", encoding="utf-8") as results:
            print(report.nodeid.split("::", 1)[1], report.outcome, why, sep="\t", file=results)
