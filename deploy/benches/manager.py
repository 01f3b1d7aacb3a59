"""What a manager takes for the work of a day: large blueprints, many small ones, lists, and log lines."""
import concurrent.futures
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


def log_lines(manager):
    files = {'blueprint.yaml': HELLO, 'hello.sh': TALK}
    manager.upload_files('talk', files)
    manager.create('talk', 'talk')
    taken = manager.run('talk', 'install')
    print(f'log lines of a script: {LINES / taken:.0f} a second')
    execution = manager.call('GET', '/executions?deployment_id=talk&workflow_id=install')['items'][0]['id']
    page = f'/events?execution_id={execution}&_size=100&_offset={LINES - 100}&_sort=reported_timestamp'
    print(f'the last page of 100 of {LINES} log lines: {latency(manager, page):.1f} ms')


def many_instances(manager: scripts.Manager) -> None:
    """Two deployments of them, so that lists have 100,000."""
    node = f'  n: {{type: cloudify.nodes.Root, capabilities: {{scalable: {{properties: {{default_instances: {INSTANCES}}}}}}}}}\n'
    manager.upload_files('many', {'blueprint.yaml': HEAD + node})
    manager.create('many', 'more')
    created = timed(lambda: manager.create('many', 'many'))
    print(f'{INSTANCES} instances of one node: created in {created:.1f} s, installed in {manager.run("many", "install"):.1f} s')


def latency(manager: scripts.Manager, path: str) -> float:
    """The median of one client, in milliseconds."""
    times = []
    end = time.perf_counter() + SECONDS
    while time.perf_counter() < end:
        times.append(timed(lambda: manager.send('GET', path)))
    return statistics.median(times) * 1000


def rate(manager: scripts.Manager, path: str) -> float:
    """Requests a second of 16 clients."""
    headers = [f'--header={name}: {value}' for name, value in manager.headers.items()]
    url = f'https://{manager.connection.host}:{manager.connection.port}/api/v3.1{path}'
    said = subprocess.run(['wrk', '-t1', '-c16', f'-d{SECONDS}s', *headers, url], check=True, capture_output=True, text=True).stdout
    if 'Non-2xx' in said:
        sys.exit(f'{path}: {said}')
    return float(re.findall(r'Requests/sec: *([\d.]+)', said)[0])


def lists(manager):
    print('list                        stored  one client (ms)  16 clients (requests/s)')
    for path in [*(f'/{resource}?_size=10' for resource in LISTS), '/node-instances?_size=1000']:
        stored = manager.call('GET', path)['metadata']['pagination']['total']
        print(f'{path:27}{stored:7}{latency(manager, path):17.1f}{rate(manager, path):25.0f}')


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
        log_lines(manager)
        many_instances(manager)
        lists(manager)
        memory(facts)


if __name__ == '__main__':
    main()
