"""Prints results.md from the files that run.sh has written to the working directory."""

import re
from pathlib import Path

SERVERS = {"eggsfs": "EggsFS", "minio": "MinIO", "garage": "Garage", "seaweedfs": "SeaweedFS"}
# The first pattern that is found in a test's name and our failure gives the reason.
REASONS = {
    "Limit: lifecycle rules have no dates, and end delete markers only together with old versions": r"lifecycle",
    "Limit: object lock has no governance mode": r"object.lock",
    "Limit: no server-side encryption": r"encrypt|_sse_|_enc_",
    "Limit: no bucket policies": r"[Pp]olicy",
    "Limit: ACLs give no rights, and many tests use them to prepare their bucket": r"_acl|Acl|ACL|x-amz-acl",
    "Limit: no SigV2": r"_aws2",
    "Limit: a key that ends with a slash is a directory, and has no contents": r"ends with a slash",
    "Limit: an upload must say its length": r"MissingContentLength",
    "A bucket has no owner, and the suite's users are the same one here": r"exists_nonowner",
    "GetBucketLocation answers no constraint for us-east-1, as S3 documents it": r"bucket_get_location",
    "Complete refuses a part that is listed twice": r"resend_first_finishes_last",
    "Other": r"",
}


def read(server: str) -> dict[str, tuple[str, str]]:
    lines = Path(f"{server}.tsv").read_text(encoding="utf-8").removesuffix("\n").split("\n")
    return {name: (outcome, why) for name, outcome, why in (line.split("\t", 2) for line in lines)}


def main() -> None:
    results = {server: read(server) for server in SERVERS}
    passed = {server: {name for name, (outcome, _) in tests.items() if outcome == "passed"} for server, tests in results.items()}
    ours, of_peers = passed["eggsfs"], set().union(*(names for server, names in passed.items() if server != "eggsfs"))
    rest: dict[str, list[str]] = {reason: [] for reason in REASONS}
    for name in sorted(of_peers - ours):
        text = f"{name} {results['eggsfs'][name][1]}"
        rest[next(reason for reason, pattern in REASONS.items() if re.search(pattern, text))].append(name)
    groups = {reason: names for reason, names in rest.items() if names}

    print("# Results of Ceph's s3-tests\n\n`compare.py` writes this page. [README.md](README.md) has the method.\n")
    print("| server | tests | passed |\n|---|---|---|")
    for server, title in SERVERS.items():
        print(f"| {title} | {len(results[server])} | {len(passed[server])} |")
    print(f"\nAt least one of the other servers passes {len(of_peers)} tests. EggsFS passes {len(ours & of_peers)} of these, ", end="")
    print(f"and {len(ours - of_peers)} more. It fails the rest for these reasons:\n\n| reason | tests |\n|---|---|")
    for reason, names in groups.items():
        print(f"| {reason} | {len(names)} |")
    for reason, names in groups.items():
        print(f"\n## {reason}\n\n```", *names, "```", sep="\n")


main()
