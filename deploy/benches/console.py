"""What open pages of the web console cost a node, and how soon they are sent a change. It asks as their script does, without a browser."""
import contextlib
import http.client
import pathlib
import re
import statistics
import sys
import tempfile
import threading
import time

import scripts
from manager import HEAD, timed

SECONDS = 30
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


def measure(facts: dict) -> None:
    manager = scripts.Manager(facts)
    for name, count in (('small', 20), ('large', INSTANCES)):
        manager.upload_files(name, {'blueprint.yaml': HEAD + f'  n: {{type: cloudify.nodes.Root, instances: {{deploy: {count}}}}}\n'})
        manager.install(name, name)
    token = manager.call('POST', '/tokens', {})['value']
    taken = statistics.median(timed(Page(facts, token, '/deployments/large').ask) for _ in range(9))
    print(f'the page of {INSTANCES} instances: {taken * 1000:.0f} ms')
    instance = manager.call('GET', '/node-instances?deployment_id=small')['items'][0]['id']
    stat = pathlib.Path('/proc', pathlib.Path(facts['nodes'][0]['data_dir'], 'manager.lock').read_text().strip(), 'stat')
    pages: list[Page] = []
    print('open pages  manager (% of a core)  MiB  median age of what they show (s); 100 changes a second, which all of them show')
    for count in (0, 1, 10, 200):
        while len(pages) < count:
            pages.append(Page(facts, token, f'/deployments/small?instance={instance}'))
            pages[-1].ask()
            threading.Thread(target=pages[-1].follow, daemon=True).start()
        before, began, ages = stat.read_text().split(), time.time(), []
        for number in range(100 * SECONDS):
            time.sleep(max(0, began + number / 100 - time.time()))
            manager.call('PATCH', f'/node-instances/{instance}?force=true', {'version': 1, 'runtime_properties': {'at': f'at{time.time()}'}})
            ages.append(time.time() - float(re.findall(r'>at([\d.]+)', pages[number % count].text)[0]) if pages else 0)
        after = stat.read_text().split()
        used = sum(int(after[at]) - int(before[at]) for at in (13, 14)) / (time.time() - began)
        print(f'{count:10}{used:23.1f}{int(after[23]) // 256:5}{statistics.median(ages):8.2f}')


if __name__ == '__main__':
    with tempfile.TemporaryDirectory(dir=scripts.PLACE) as folder, scripts.cluster(sys.argv[1], folder) as started:
        measure(started)
