"""A database of sqlite whose writer is killed in the middle of its work: databases.py DIRECTORY"""

import os
import sqlite3
import subprocess
import sys

COMMITS, ROUNDS = 12, 2


def write(path, mode):
    database = sqlite3.connect(path, isolation_level=None)
    assert database.execute(f"pragma journal_mode={mode}").fetchone()[0] == mode
    database.execute("create table if not exists t (n integer, text text)")
    n = database.execute("select count(*) from t").fetchone()[0]
    while True:
        database.execute("begin")
        database.execute("insert into t values (?, ?)", (n, "x" * 3000))
        database.execute("commit")
        n += 1
        # It was told that this is safe.
        print(n, flush=True)


def check(path, committed):
    database = sqlite3.connect(path)
    assert database.execute("pragma integrity_check").fetchone()[0] == "ok"
    count, last = database.execute("select count(*), max(n) from t").fetchone()
    assert count >= committed and last == count - 1, f"{path}: {count} of {committed} commits"
    database.close()


def main(directory):
    for mode in ["delete", "wal"]:
        path = os.path.join(directory, f"{mode}.db")
        for _ in range(ROUNDS):
            writer = subprocess.Popen([sys.executable, __file__, path, mode], stdout=subprocess.PIPE, text=True)
            committed = [int(writer.stdout.readline()) for _ in range(COMMITS)][-1]
            writer.kill()
            # It may have committed more until then.
            committed = max([committed, *map(int, writer.stdout.read().split())])
            writer.wait()
            check(path, committed)


if len(sys.argv) == 3:
    write(*sys.argv[1:])
else:
    main(sys.argv[1])
