"""Installs deployments whose nodes have a script each, beside the same scripts started by nothing but the system, in turns."""
import base64
import contextlib
import http.client
import io
import json
import os
import pathlib
import ssl
import statistics
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.parse

SIZES = (100, 300, 1000)
# Below /tmp operations are not kept apart, which takes its time.
PLACE = '/var/lib' if os.geteuid() == 0 else None
SCRIPT = '#!/bin/sh\ntrue\n'
HEAD = '''tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_types:
  scripted:
    derived_from: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: true.sh, executor: central_deployment_agent}
node_templates:
'''


class Manager:
    def __init__(self, facts):
        context = ssl.create_default_context(cafile=facts['ca_cert'])
        context.check_hostname = False
        # One connection for all: a handshake for each look would take part of what is measured.
        address = urllib.parse.urlsplit(facts['nodes'][0]['rest']).netloc
        self.connection = http.client.HTTPSConnection(address, context=context, timeout=120)
        admin = facts['admin']
        secret = base64.b64encode(f'{admin["username"]}:{admin["password"]}'.encode()).decode()
        self.headers = {'Authorization': f'Basic {secret}', 'Tenant': 'default_tenant', 'Content-Type': 'application/json'}

    def call(self, method, path, body=None):
        return json.loads(self.send(method, path, body))

    def send(self, method: str, path: str, body: object = None) -> bytes:
        data = body if isinstance(body, bytes) or body is None else json.dumps(body)
        self.connection.request(method, f'/api/v3.1{path}', data, self.headers)
        answer = self.connection.getresponse()
        text = answer.read()
        if answer.status >= 400:
            sys.exit(f'{method} {path}: {text.decode()}')
        return text

    def upload(self, name, size):
        nodes = ''.join(f'  n{number}: {{type: scripted}}\n' for number in range(size))
        self.upload_files(name, {'blueprint.yaml': HEAD + nodes, 'true.sh': SCRIPT})

    def upload_files(self, blueprint, files):
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode='w:gz') as tar:
            for file, text in files.items():
                about = tarfile.TarInfo(f'{blueprint}/{file}')
                about.size = len(text)
                tar.addfile(about, io.BytesIO(text.encode()))
        self.call('PUT', f'/blueprints/{blueprint}?application_file_name=blueprint.yaml&async_upload=true', archive.getvalue())

    def create(self, blueprint, deployment):
        self.call('PUT', f'/deployments/{deployment}', {'blueprint_id': blueprint, 'inputs': {}})

    def run(self, deployment, workflow):
        """Seconds until the execution has ended."""
        began = time.perf_counter()
        execution = self.call('POST', '/executions', {'deployment_id': deployment, 'workflow_id': workflow})
        while not execution.get('ended_at'):
            # It adds 5 ms or a fortieth at most, and long runs are not disturbed.
            time.sleep(max(0.005, (time.perf_counter() - began) / 40))
            execution = self.call('GET', f'/executions/{execution["id"]}?_include=id,status,error,ended_at')
        taken = time.perf_counter() - began
        if execution['status'] != 'terminated':
            sys.exit(f'{deployment}: {execution["status"]}: {execution["error"]}')
        return taken

    def install(self, blueprint, deployment):
        self.create(blueprint, deployment)
        return self.run(deployment, 'install')


@contextlib.contextmanager
def cluster(local, folder, nodes=1):
    """The facts of a cluster, which ends with the block."""
    os.chmod(folder, 0o755)
    place = ['--dir', f'{folder}/cluster']
    up = [local, 'up', '--nodes', str(nodes), '--first-address', '127.0.0.41', '--no-demo', '--json', *place]
    try:
        yield json.loads(subprocess.run(up, check=True, stdout=subprocess.PIPE).stdout.splitlines()[-1])
    finally:
        subprocess.run([local, 'down', '--wipe', *place], check=True)


def start_alone(script, size):
    """Seconds for as many starts of the script, twice as many at once as there are processors."""
    at_once = str(2 * len(os.sched_getaffinity(0)))
    began = time.perf_counter()
    numbers = '\n'.join(map(str, range(size))).encode()
    subprocess.run(['xargs', '-n', '1', '-P', at_once, script], input=numbers, check=True)
    return time.perf_counter() - began


def main():
    local, rounds = sys.argv[1], int(sys.argv[2]) if len(sys.argv) > 2 else 5
    with tempfile.TemporaryDirectory(dir=PLACE) as folder, cluster(local, folder) as facts:
        script = pathlib.Path(folder, 'true.sh')
        script.write_text(SCRIPT)
        script.chmod(0o755)
        measure(Manager(facts), script, rounds)


def measure(manager, script, rounds):
    times = {(way, size): [] for way in ('alone', 'installed') for size in SIZES}
    for size in SIZES:
        manager.upload(f'scripts-{size}', size)
    manager.install('scripts-100', 'warm')
    for number in range(rounds):
        for size in SIZES:
            times['alone', size].append(start_alone(script, size))
            times['installed', size].append(manager.install(f'scripts-{size}', f'd{size}-{number}'))
    median = {key: statistics.median(taken) for key, taken in times.items()}
    print(f'medians of {rounds} rounds, in turns; seconds')
    for size in SIZES:
        alone, installed = median['alone', size], median['installed', size]
        rate = alone / installed
        print(f'{size:5} scripts: alone {alone:6.3f}  installed {installed:6.3f}  {rate:4.2f} of the rate of the machine')
    growth = median['installed', SIZES[-1]] / median['installed', SIZES[0]]
    print(f'{SIZES[-1]} scripts take {growth:.1f} times as long as {SIZES[0]}')


if __name__ == '__main__':
    main()
