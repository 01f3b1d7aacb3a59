"""What a manager takes for the work of a day: large blueprints, many small ones, lists, and log lines."""
import concurrent.futures
import statistics
import threading

from harness.arguments import cluster_parser, parse_with_rounds
from harness.client import Client
from harness.cluster import Cluster, run_sql, start_cluster
from harness.measurements import UNIQUE_PARAMETER, latency, request_rate, resident_mib, timed
from harness.workloads import (
    DEPLOYMENTS,
    HEAD,
    HELLO,
    LOG_LINES,
    LOG_SCRIPT,
)

EMPTY_NODES = (1000, 10000)
INSTANCES = 50000
LISTS = ('blueprints', 'deployments', 'nodes', 'node-instances', 'executions', 'events')
STORED = 100000
# Copies of the first hello world. Lists don't read plans, and nobody has to check references.
COPIES = f'''
SET session_replication_role = replica;
ALTER TABLE executions ENABLE ALWAYS TRIGGER more_executions;
CREATE TEMPORARY TABLE made AS SELECT 1000000 + n AS id, 'copy-' || n AS name, now() + n * interval '1 ms' AS at FROM generate_series(1, {STORED}) n;
CREATE TEMPORARY TABLE first AS SELECT row_id AS id, blueprint_row_id AS blueprint FROM deployments WHERE id = 'hello-0';
''' + ''.join(f'''
INSERT INTO {table} OVERRIDING SYSTEM VALUE SELECT copy.* FROM made m, (SELECT t FROM {table} t, first f WHERE {original} LIMIT 1) original,
    jsonb_populate_record(t, jsonb_build_object('created_at', m.at, {changes})) copy;
''' for table, original, changes in (
    ('blueprints', 't.row_id = f.blueprint', "'row_id', m.id, 'id', m.name, 'plan', '{}'::jsonb"),
    ('deployments', 't.row_id = f.id', "'row_id', m.id, 'id', m.name, 'blueprint_row_id', m.id"),
    ('nodes', 't.deployment_row_id = f.id', "'deployment_row_id', m.id"),
    ('executions', "t.deployment_row_id = f.id AND t.workflow_id = 'install'", "'id', gen_random_uuid(), 'deployment_row_id', m.id, 'token_hash', NULL"),
)) + 'VACUUM ANALYZE;'
WRK = f'n = 0; path = wrk.path; function request() n = n + 1; return wrk.format(nil, path .. string.format("{UNIQUE_PARAMETER}", n)) end'


def nodes(size):
    return HEAD + ''.join(f'  n{number}: {{type: cloudify.nodes.Root}}\n' for number in range(size))


def large_blueprints(manager, rounds):
    """Seconds to upload, create, install and uninstall, by size."""
    print('empty nodes    upload  create  install  uninstall   (s)')
    for size in EMPTY_NODES:
        steps = []
        for number in range(rounds if size == EMPTY_NODES[0] else 1):
            name = f'empty-{size}-{number}'
            files = {'blueprint.yaml': nodes(size)}
            steps.append((
                timed(lambda: manager.upload_files(name, files)),
                timed(lambda: manager.create(name, name)),
                manager.run(name, 'install'),
                manager.run(name, 'uninstall'),
            ))
        shown = [statistics.median(step) for step in zip(*steps)]
        print(f'{size:11}  {shown[0]:8.2f}{shown[1]:8.2f}{shown[2]:9.2f}{shown[3]:11.2f}')


def many_deployments(cluster):
    """Seconds for as many hello worlds at once, created and installed."""
    own = threading.local()

    def one(number):
        if not hasattr(own, 'manager'):
            own.manager = cluster.client()
        own.manager.create('hello', f'hello-{number}')
        own.manager.run(f'hello-{number}', 'install')

    cluster.client().upload_files('hello', {'blueprint.yaml': HELLO, 'hello.sh': '#!/bin/sh\necho hello\n'})
    with concurrent.futures.ThreadPoolExecutor(DEPLOYMENTS) as pool:
        taken = timed(lambda: list(pool.map(one, range(DEPLOYMENTS))))
    print(f'{DEPLOYMENTS} deployments of hello world at once, created and installed: {taken:.1f} s')


def log_lines(manager, rounds):
    files = {'blueprint.yaml': HELLO, 'hello.sh': LOG_SCRIPT}
    manager.upload_files('talk', files)
    taken = statistics.median(manager.install('talk', f'talk-{number}') for number in range(rounds))
    print(f'log lines of a script: {LOG_LINES / taken:.0f} a second')


def last_page(manager: Client) -> None:
    execution = manager.call('GET', '/executions?deployment_id=talk-0&workflow_id=install')['items'][0]['id']
    page = f'/events?execution_id={execution}&_size=100&_offset={LOG_LINES - 100}&_sort=reported_timestamp'
    print(f'the last page of 100 of {LOG_LINES} log lines: {latency(manager, page):.1f} ms')


def many_instances(manager: Client) -> None:
    """Two deployments of them, so that lists have 100,000."""
    node = f'  n: {{type: cloudify.nodes.Root, capabilities: {{scalable: {{properties: {{default_instances: {INSTANCES}}}}}}}}}\n'
    manager.upload_files('many', {'blueprint.yaml': HEAD + node})
    manager.create('many', 'more')
    created = timed(lambda: manager.create('many', 'many'))
    print(f'{INSTANCES} instances of one node: created in {created:.1f} s, installed in {manager.run("many", "install"):.1f} s')


def rate(manager: Client, path: str, is_repeated: bool = False) -> float:
    """Requests a second of 16 clients."""
    return request_rate(f'{manager.url}/api/v3.1{path}', manager.headers, '' if is_repeated else WRK, connections=16)


def lists(manager):
    print('                                    the same page again      each page read anew')
    print('list                        stored  1 client (ms)  16 (/s)   1 client (ms)  16 (/s)')
    for path in [*(f'/{resource}?_size=10' for resource in LISTS), '/node-instances?_size=1000']:
        stored = manager.call('GET', path)['metadata']['pagination']['total']
        figures = (f'{latency(manager, path, again):15.2f}{rate(manager, path, again):9.0f}' for again in (True, False))
        print(f'{path:27}{stored:7}{" ".join(figures)}')


def memory(cluster: Cluster) -> None:
    pid = cluster.manager_pid()
    print(f'the manager has {resident_mib(pid)} MiB, and had {resident_mib(pid, is_peak=True)} at most')


def main():
    options = parse_with_rounds(cluster_parser(__doc__), 3)
    with start_cluster(options.program, nodes=1) as cluster:
        manager = cluster.client()
        large_blueprints(manager, options.rounds)
        many_deployments(cluster)
        log_lines(manager, options.rounds)
        many_instances(manager)
        run_sql(cluster.data_dir() / 'postgres', COPIES, 'conclave')
        # The server has closed the idle connection meanwhile.
        manager = cluster.client()
        last_page(manager)
        lists(manager)
        memory(cluster)


if __name__ == '__main__':
    main()
