"""What open pages of the web console cost a node, asked as their script does; then what console.cjs measures in a browser."""
import contextlib
import http.client
import json
import pathlib
import re
import statistics
import subprocess
import threading
import time

from harness.arguments import cluster_parser
from harness.client import Client
from harness.cluster import Cluster, start_cluster
from harness.measurements import cpu_seconds, resident_mib
from harness.workloads import (
    SCRIPTED_HEAD,
)

SECONDS = 40
INSTANCES = 10000


class Page:
    def __init__(self, cluster: Cluster, token: str, path: str) -> None:
        self.connection, self.path = cluster.client().connection, f'/console/tenants/default_tenant{path}'
        self.headers = {'Cookie': f'conclave_session={token}'}
        self.text = ''

    def ask(self) -> None:
        self.connection.request('GET', self.path, headers=self.headers)
        self.text = self.connection.getresponse().read().decode().strip() or self.text
        self.headers['Conclave-Shown'] = re.findall('data-shown="(.*?)"', self.text)[0]

    def follow(self) -> None:
        # Until the cluster ends.
        with contextlib.suppress(OSError, http.client.HTTPException):
            while True:
                self.ask()


def deploy(manager: Client, name: str, count: int) -> str:
    """Installs so many instances, each with a script that writes 100 lines. Answers one of them."""
    nodes = f'  n: {{type: scripted, instances: {{deploy: {count}}}}}\n'
    manager.upload_files(name, {'blueprint.yaml': SCRIPTED_HEAD + nodes, 'true.sh': '#!/bin/sh\nexec seq 100'})
    manager.install(name, name)
    return manager.call('GET', f'/node-instances?deployment_id={name}&_size=1')['items'][0]['id']


def in_a_browser(cluster: Cluster) -> None:
    manager = cluster.client()
    instance = deploy(manager, 'small', 20)
    deploy(manager, 'large', INSTANCES)
    execution = manager.call('GET', '/executions?deployment_id=large&workflow_id=install')['items'][0]['id']
    given = json.dumps({**cluster.facts, 'instance': instance, 'execution': execution})
    subprocess.run(['node', pathlib.Path(__file__).with_suffix('.cjs')], input=given, text=True, check=True, timeout=600)


def age(page: Page) -> float:
    return time.time() - float(re.findall(r'>at([\d.]+)', page.text)[0])


def many_pages(cluster: Cluster) -> None:
    """The first page is of a deployment whose workflow runs, the others of one that is changed from outside."""
    manager = cluster.client()
    instances, token = {'small': deploy(manager, 'small', 20)}, manager.call('POST', '/tokens', {})['value']
    manager.upload_files('busy', {'blueprint.yaml': SCRIPTED_HEAD + '  n: {type: scripted}\n', 'true.sh': '#!/bin/sh\nexec sleep 600'})
    manager.create('busy', 'busy')
    manager.call('POST', '/executions', {'deployment_id': 'busy', 'workflow_id': 'install'})
    instances['busy'] = manager.call('GET', '/node-instances?deployment_id=busy')['items'][0]['id']
    pid = cluster.manager_pid()
    pages: list[Page] = []
    print('open pages  manager (% of a core)  MiB  median age (s) of the page with work, of the others; 100 changes a second')
    for count in (0, 2, 10, 200):
        while len(pages) < count:
            name = 'small' if pages else 'busy'
            pages.append(Page(cluster, token, f'/deployments/{name}?instance={instances[name]}'))
            pages[-1].ask()
            threading.Thread(target=pages[-1].follow, daemon=True).start()
        # Opening the pages can outlast the idle timeout of a connection.
        manager = cluster.client()
        before, began, ages = cpu_seconds(pid), time.time(), []
        for number in range(100 * SECONDS):
            time.sleep(max(0, began + number / 100 - time.time()))
            change = {'version': 1, 'runtime_properties': {'at': f'at{time.time()}'}}
            manager.call('PATCH', f'/node-instances/{instances["busy" if number % 2 else "small"]}?force=true', change)
            ages.append((age(pages[0]), age(pages[1 + number % (count - 1)])) if pages else (0, 0))
        used = 100 * (cpu_seconds(pid) - before) / (time.time() - began)
        print(f'{count:10}{used:23.1f}{resident_mib(pid):5}', *(f'{statistics.median(kind):8.2f}' for kind in zip(*ages)))


if __name__ == '__main__':
    options = cluster_parser(__doc__).parse_args()
    for measure, size in ((many_pages, 1), (in_a_browser, 3)):
        with start_cluster(options.program, nodes=size) as started:
            measure(started)
