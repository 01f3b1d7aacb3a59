"""What a manager takes for the work of a day: large blueprints, many small ones, lists, and log lines."""
import concurrent.futures
import itertools
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time

import scripts

HEAD = 'tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml]\nnode_templates:\n'
EMPTY_NODES = (1000, 10000)
DEPLOYMENTS = 50
HELLO = HEAD + '''  hello:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        start: {implementation: hello.sh, executor: central_deployment_agent}
'''
LINES = 100000
INSTANCES = 50000
TALK = f'''#!/bin/sh
seq {LINES}
'''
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
# A flag that is not raised asks for nothing, and makes each request one that nobody has sent before.
NEW = '&_%d=false'
WRK = f'n = 0; path = wrk.path; function request() n = n + 1; return wrk.format(nil, path .. string.format("{NEW}", n)) end'
SECONDS = 2


def nodes(size):
    return HEAD + ''.join(f'  n{number}: {{type: cloudify.nodes.Root}}\n' for number in range(size))


def timed(work):
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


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


def many_deployments(facts):
    """Seconds for as many hello worlds at once, created and installed."""
    own = threading.local()

    def one(number):
        if not hasattr(own, 'manager'):
            own.manager = scripts.Manager(facts)
        own.manager.create('hello', f'hello-{number}')
        own.manager.run(f'hello-{number}', 'install')

    scripts.Manager(facts).upload_files('hello', {'blueprint.yaml': HELLO, 'hello.sh': '#!/bin/sh\necho hello\n'})
    with concurrent.futures.ThreadPoolExecutor(DEPLOYMENTS) as pool:
        taken = timed(lambda: list(pool.map(one, range(DEPLOYMENTS))))
    print(f'{DEPLOYMENTS} deployments of hello world at once, created and installed: {taken:.1f} s')


def log_lines(manager, rounds):
    files = {'blueprint.yaml': HELLO, 'hello.sh': TALK}
    manager.upload_files('talk', files)
    taken = statistics.median(manager.install('talk', f'talk-{number}') for number in range(rounds))
    print(f'log lines of a script: {LINES / taken:.0f} a second')


def last_page(manager: scripts.Manager) -> None:
    execution = manager.call('GET', '/executions?deployment_id=talk-0&workflow_id=install')['items'][0]['id']
    page = f'/events?execution_id={execution}&_size=100&_offset={LINES - 100}&_sort=reported_timestamp'
    print(f'the last page of 100 of {LINES} log lines: {latency(manager, page):.1f} ms')


def many_instances(manager: scripts.Manager) -> None:
    """Two deployments of them, so that lists have 100,000."""
    node = f'  n: {{type: cloudify.nodes.Root, capabilities: {{scalable: {{properties: {{default_instances: {INSTANCES}}}}}}}}}\n'
    manager.upload_files('many', {'blueprint.yaml': HEAD + node})
    manager.create('many', 'more')
    created = timed(lambda: manager.create('many', 'many'))
    print(f'{INSTANCES} instances of one node: created in {created:.1f} s, installed in {manager.run("many", "install"):.1f} s')


def copies(facts: dict) -> None:
    folder = pathlib.Path(facts['nodes'][0]['data_dir'], 'postgres')
    psql = ['psql', '-Xq', '-v', 'ON_ERROR_STOP=1', '-h', str(folder / 'run'), '-U', 'conclave', 'conclave']
    subprocess.run(psql, input=COPIES, text=True, check=True, env={**os.environ, 'PGPASSFILE': str(folder / 'passfile')})


def latency(manager: scripts.Manager, path: str, is_repeated: bool = False) -> float:
    """The median of one client, in milliseconds."""
    times = []
    end, numbers = time.perf_counter() + SECONDS, itertools.count()
    while time.perf_counter() < end:
        asked = path if is_repeated else path + NEW % next(numbers)
        times.append(timed(lambda: manager.send('GET', asked)))
    return statistics.median(times) * 1000


def rate(manager: scripts.Manager, path: str, is_repeated: bool = False) -> float:
    """Requests a second of 16 clients."""
    headers = [f'--header={name}: {value}' for name, value in manager.headers.items()]
    url = f'https://{manager.connection.host}:{manager.connection.port}/api/v3.1{path}'
    wrk = ['wrk', '-t1', '-c16', f'-d{SECONDS}s', *headers, url]
    with tempfile.NamedTemporaryFile('w') as script:
        print('' if is_repeated else WRK, file=script, flush=True)
        said = subprocess.run([*wrk, '-s', script.name], check=True, capture_output=True, text=True).stdout
    if 'Non-2xx' in said:
        sys.exit(f'{path}: {said}')
    return float(re.findall(r'Requests/sec: *([\d.]+)', said)[0])


def lists(manager):
    print('                                    the same page again      each page read anew')
    print('list                        stored  1 client (ms)  16 (/s)   1 client (ms)  16 (/s)')
    for path in [*(f'/{resource}?_size=10' for resource in LISTS), '/node-instances?_size=1000']:
        stored = manager.call('GET', path)['metadata']['pagination']['total']
        figures = (f'{latency(manager, path, again):15.2f}{rate(manager, path, again):9.0f}' for again in (True, False))
        print(f'{path:27}{stored:7}{" ".join(figures)}')


def memory(facts: dict) -> None:
    pid = pathlib.Path(facts['nodes'][0]['data_dir'], 'manager.lock').read_text().strip()
    most, now = re.findall(r'Vm(?:HWM|RSS):\s*(\d+)', pathlib.Path(f'/proc/{pid}/status').read_text())
    print(f'the manager has {int(now) >> 10} MiB, and had {int(most) >> 10} at most')


def main():
    local, rounds = sys.argv[1], int(sys.argv[2]) if len(sys.argv) > 2 else 3
    with tempfile.TemporaryDirectory(dir=scripts.PLACE) as folder, scripts.cluster(local, folder) as facts:
        manager = scripts.Manager(facts)
        large_blueprints(manager, rounds)
        many_deployments(facts)
        log_lines(manager, rounds)
        many_instances(manager)
        copies(facts)
        # The server has closed the idle connection meanwhile.
        manager = scripts.Manager(facts)
        last_page(manager)
        lists(manager)
        memory(facts)


if __name__ == '__main__':
    main()
