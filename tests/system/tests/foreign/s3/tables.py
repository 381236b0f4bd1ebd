"""DuckDB over Parquet, and Delta Lake, whose commits are conditional writes."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from importlib.resources import files

import duckdb
from arro3.core import Array, DataType, Table
from deltalake import CommitProperties, DeltaTable, QueryBuilder, write_deltalake


def test_duckdb_writes_and_queries_parquet(bucket):
    db = duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 2})
    db.load_extension(str(files("duckdb_extension_httpfs") / f"extensions/v{duckdb.__version__}/httpfs.duckdb_extension"))
    id, secret, url = (os.environ[f"AWS_{name}"] for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "ENDPOINT_URL"))
    endpoint = url.removeprefix("http://")
    db.sql(f"CREATE SECRET (TYPE s3, KEY_ID '{id}', SECRET '{secret}', ENDPOINT '{endpoint}', URL_STYLE 'path', USE_SSL false)")
    db.sql("CREATE TABLE local AS SELECT range AS n, range % 4 AS part, md5(range::text) AS text FROM range(300000)")
    db.sql(f"COPY local TO 's3://{bucket.name}/all.parquet' (ROW_GROUP_SIZE 20000)")
    db.sql(f"COPY local TO 's3://{bucket.name}/parts' (FORMAT parquet, PARTITION_BY part)")
    assert bucket.keys(Prefix="parts/", Delimiter="/") == [f"parts/part={n}/" for n in range(4)]
    for query in "SELECT part, sum(n), max(text) FROM {} GROUP BY 1 ORDER BY 1", "SELECT text FROM {} WHERE n = 123456":
        for path in "all.parquet", "parts/**/*.parquet":
            assert db.sql(query.format(f"'s3://{bucket.name}/{path}'")).fetchall() == db.sql(query.format("local")).fetchall()


def test_delta_lake_loses_no_commit_of_two_writers(bucket):
    url, options, commits = f"s3://{bucket.name}/table", {"allow_http": "true", "conditional_put": "etag"}, 8
    both = threading.Barrier(2, timeout=300)

    def row(n):
        return Table.from_pydict({"n": Array([n], DataType.int64())})

    def append(numbers):
        for n in numbers:
            table = DeltaTable(url, storage_options=options)
            # Both have read the same version, so both try to write the next one.
            both.wait()
            write_deltalake(table, row(n), mode="append", commit_properties=CommitProperties(max_commit_retries=100))
            both.wait()

    def numbers():
        rows = QueryBuilder().register("t", DeltaTable(url, storage_options=options)).execute("SELECT n FROM t ORDER BY n")
        return rows.read_all()["n"].to_pylist()

    write_deltalake(url, row(0), storage_options=options)
    with ThreadPoolExecutor() as pool:
        list(pool.map(append, [range(1, commits + 1), range(commits + 1, 2 * commits + 1)]))
    table = DeltaTable(url, storage_options=options)
    assert (table.version(), numbers()) == (2 * commits, list(range(2 * commits + 1)))
    table.optimize.compact()
    table.create_checkpoint()
    table.vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False)
    assert len(bucket.keys(Prefix="table/part-")) == 1
    assert numbers() == list(range(2 * commits + 1))
