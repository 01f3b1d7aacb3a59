"""What open pages of the web console cost a node, asked as their script does; then what console.cjs measures in a browser."""
import contextlib
import http.client
import json
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time

import scripts

SECONDS = 40
INSTANCES = 10000


class Page:
    def __init__(self, facts: dict, token: str, path: str) -> None:
        self.connection, self.path = scripts.Manager(facts).connection, f'/console/tenants/default_tenant{path}'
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


def deploy(manager: scripts.Manager, name: str, count: int) -> str:
    """Installs so many instances, each with a script that writes 100 lines. Answers one of them."""
    nodes = f'  n: {{type: scripted, instances: {{deploy: {count}}}}}\n'
    manager.upload_files(name, {'blueprint.yaml': scripts.HEAD + nodes, 'true.sh': '#!/bin/sh\nexec seq 100'})
    manager.install(name, name)
    return manager.call('GET', f'/node-instances?deployment_id={name}&_size=1')['items'][0]['id']


def in_a_browser(facts: dict) -> None:
    manager = scripts.Manager(facts)
    instance = deploy(manager, 'small', 20)
    deploy(manager, 'large', INSTANCES)
    execution = manager.call('GET', '/executions?deployment_id=large&workflow_id=install')['items'][0]['id']
    given = json.dumps({**facts, 'instance': instance, 'execution': execution})
    subprocess.run(['node', pathlib.Path(__file__).with_suffix('.cjs')], input=given, text=True, check=True, timeout=600)


def age(page: Page) -> float:
    return time.time() - float(re.findall(r'>at([\d.]+)', page.text)[0])


def many_pages(facts: dict) -> None:
    """The first page is of a deployment whose workflow runs, the others of one that is changed from outside."""
    manager = scripts.Manager(facts)
    instances, token = {'small': deploy(manager, 'small', 20)}, manager.call('POST', '/tokens', {})['value']
    manager.upload_files('busy', {'blueprint.yaml': scripts.HEAD + '  n: {type: scripted}\n', 'true.sh': '#!/bin/sh\nexec sleep 600'})
    manager.create('busy', 'busy')
    manager.call('POST', '/executions', {'deployment_id': 'busy', 'workflow_id': 'install'})
    instances['busy'] = manager.call('GET', '/node-instances?deployment_id=busy')['items'][0]['id']
    stat = pathlib.Path('/proc', pathlib.Path(facts['nodes'][0]['data_dir'], 'manager.lock').read_text().strip(), 'stat')
    pages: list[Page] = []
    print('open pages  manager (% of a core)  MiB  median age (s) of the page with work, of the others; 100 changes a second')
    for count in (0, 2, 10, 200):
        while len(pages) < count:
            name = 'small' if pages else 'busy'
            pages.append(Page(facts, token, f'/deployments/{name}?instance={instances[name]}'))
            pages[-1].ask()
            threading.Thread(target=pages[-1].follow, daemon=True).start()
        before, began, ages = stat.read_text().split(), time.time(), []
        for number in range(100 * SECONDS):
            time.sleep(max(0, began + number / 100 - time.time()))
            change = {'version': 1, 'runtime_properties': {'at': f'at{time.time()}'}}
            manager.call('PATCH', f'/node-instances/{instances["busy" if number % 2 else "small"]}?force=true', change)
            ages.append((age(pages[0]), age(pages[1 + number % (count - 1)])) if pages else (0, 0))
        after = stat.read_text().split()
        used = sum(int(after[at]) - int(before[at]) for at in (13, 14)) / (time.time() - began)
        print(f'{count:10}{used:23.1f}{int(after[23]) // 256:5}', *(f'{statistics.median(kind):8.2f}' for kind in zip(*ages)))


if __name__ == '__main__':
    for measure, size in ((many_pages, 1), (in_a_browser, 3)):
        with tempfile.TemporaryDirectory(dir=scripts.PLACE) as folder, scripts.cluster(sys.argv[1], folder, size) as started:
            measure(started)
