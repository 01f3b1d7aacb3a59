"""Compares a backup with one of pgBackRest. Both are encrypted and compressed with zstd, and go to a directory."""

import json
import os
import pathlib
import subprocess
import time

from harness.arguments import cluster_parser, positive
from harness.cluster import Cluster, run_sql, start_cluster
from harness.results import table_header, table_row

ROWS_PER_MEGABYTE = 5000
FILL = """
CREATE TABLE IF NOT EXISTS filler (id bigint, digest text, message text);
INSERT INTO filler SELECT n, md5(random()::text), repeat('Task succeeded on node ' || n % 1000, 5)
FROM generate_series(1, {rows}) n;
"""
BATCH_MEGABYTES = 100


def conclave(cluster: Cluster, *arguments: str) -> str:
    config = cluster.data_dir().parent / "node.yaml"
    command = [cluster.program, *arguments, "--json", "--config", str(config)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def pgbackrest(postgres: pathlib.Path, repository: pathlib.Path, *arguments: str) -> None:
    settings = {
        "stanza": "bench",
        "pg1-path": postgres / "data",
        "pg1-socket-path": postgres / "run",
        "pg1-user": "conclave",
        "repo1-path": repository,
        "repo1-cipher-type": "aes-256-cbc",
        "lock-path": repository,
        "log-level-file": "off",
        "log-level-console": "error",
    }
    command = ["pgbackrest", "--no-config", *(f"--{name}={value}" for name, value in settings.items()), *arguments]
    environment = {**os.environ, "PGPASSFILE": str(postgres / "passfile"), "PGBACKREST_REPO1_CIPHER_PASS": "benchmark"}
    subprocess.run(command, check=True, env=environment)


def main() -> None:
    parser = cluster_parser(__doc__)
    for name, default in {"rounds": 3, "megabytes": 1000}.items():
        parser.add_argument(f"--{name}", type=positive, default=default, help="default: %(default)s")
    options = parser.parse_args()
    with start_cluster(options.program, nodes=1) as cluster:
        postgres = cluster.data_dir() / "postgres"
        for done in range(0, options.megabytes, BATCH_MEGABYTES):
            megabytes = min(BATCH_MEGABYTES, options.megabytes - done)
            run_sql(postgres, FILL.format(rows=megabytes * ROWS_PER_MEGABYTE))
        run_sql(postgres, "VACUUM FREEZE; CHECKPOINT;")
        conclave(cluster, "backup", "configure", str(cluster.directory.parent / "target"))
        repository = cluster.directory.parent / "pgbackrest"
        pgbackrest(postgres, repository, "stanza-create")
        # The first backup waits for the scheduled one, and for the archive to catch up.
        conclave(cluster, "backup", "create")

        print(table_header("round", "database (MB)", "Conclave (s)", "pgBackRest (s)", "speed ratio"))
        for number in range(1, options.rounds + 1):
            started = time.monotonic()
            created = json.loads(conclave(cluster, "backup", "create"))
            own = time.monotonic() - started
            started = time.monotonic()
            full = ["backup", "--type=full", "--compress-type=zst", "--start-fast", "--no-archive-check"]
            pgbackrest(postgres, repository, *full)
            peer = time.monotonic() - started
            figures = [f"{created['bytes'] / 1e6:.0f}", f"{own:.1f}", f"{peer:.1f}", f"{peer / own:.2f}"]
            print(table_row(str(number), *figures))


if __name__ == "__main__":
    main()
