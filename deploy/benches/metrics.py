"""A day of 1,000 series into a node and out again, the same in a table of PostgreSQL, and searches in two million log lines."""
import concurrent.futures
import json
import pathlib
import random
import ssl
import statistics
import subprocess
import sys
import time
import urllib.parse

import pika
from harness.arguments import cluster_parser
from harness.client import Client
from harness.cluster import Cluster, start_cluster
from harness.measurements import cpu_seconds, latency, resident_mib, timed
from harness.workloads import (
    HEAD,
    HELLO,
)

SERIES, STEP, DAY = 1000, 10, 85000
SINGLY = 50000
DASHBOARDS = 16
LINES = 2000000
HOST = HEAD + '  host: {type: cloudify.nodes.Compute, properties: {agent_config: {install_method: provided}}}\n'
SILENCE = 10
WATCHED = HOST + '''policy_types:
  silent: {source: 'conclave:host_failure', properties: {service: {default: [beat]}, timeout: {default: %d}}}
groups:
  all:
    members: [host]
    policies:
      silent:
        type: silent
        triggers:
          heal:
            type: cloudify.policies.triggers.execute_workflow
            parameters: {workflow: heal, workflow_parameters: {node_instance_id: {get_property: [SELF, node_id]}}}
''' % SILENCE
TABLE = f'''CREATE TABLE points (series int, time timestamptz, value float8, PRIMARY KEY (series, time));
\\timing
\\echo storing
INSERT INTO points SELECT s, to_timestamp(t), round(random() * 1000) / 10
  FROM (SELECT t, generate_series(1, {SERIES}) s FROM generate_series(1, {DAY}, {STEP}) t) day;
\\timing
VACUUM ANALYZE; SELECT pg_size_pretty(pg_total_relation_size('points')) || ' on disk, buffers ' || current_setting('shared_buffers');
\\timing
''' + ''.join(2 * f'''SELECT count(DISTINCT series) || ' series' FROM
  (SELECT series, date_bin('5m', time, 'epoch'), avg(value) FROM points WHERE series <= {count} GROUP BY 1, 2) means;
''' for count in (1, 10, 1000))


def usage(data: pathlib.Path) -> dict[str, tuple[float, int]]:
    """Seconds of processor time and resident MiB of the node's manager, broker and InfluxDB."""
    # The management worker has the same process name as the manager.
    pid = int((data / 'manager.lock').read_text())
    found = {'conclave': (cpu_seconds(pid), resident_mib(pid))}
    for process in pathlib.Path('/proc').glob('[0-9]*'):
        try:
            name = (process / 'comm').read_text().strip()
            places = (process / 'cmdline').read_text() + str((process / 'cwd').readlink())
            if name in ('beam.smp', 'influxd') and str(data.parent) in places:
                pid = int(process.name)
                found[name] = (cpu_seconds(pid), resident_mib(pid))
        except OSError:
            continue
    return found


def path(query: str) -> str:
    return '/metrics/query?' + urllib.parse.urlencode({'q': query, 'epoch': 'ms'})


class Host:
    """Publishes as an agent does."""

    def __init__(self, manager: Client, cluster: Cluster, name: str, blueprint: str) -> None:
        manager.upload_files(name, {'blueprint.yaml': blueprint})
        manager.create(name, name)
        self.manager, self.data = manager, cluster.data_dir()
        self.instance = manager.call('GET', f'/node-instances?deployment_id={name}')['items'][0]['id']
        agent = manager.call('PUT', f'/agents/{name}', {'node_instance_id': self.instance, 'state': 'created'})
        self.channel = pika.BlockingConnection(pika.ConnectionParameters(
            manager.connection.host, 5671, connection_attempts=30, heartbeat=0,
            credentials=pika.PlainCredentials(agent['rabbitmq_username'], agent['rabbitmq_password']),
            ssl_options=pika.SSLOptions(ssl.create_default_context(cafile=cluster.facts['ca_cert'])))).channel()

    def point(self, name: str, number: int) -> dict:
        return {'node_id': self.instance, 'name': name, 'path': f'{number:03}', 'metric': random.randrange(1000) / 10, 'time': 'TIME'}

    def stored(self, name: str) -> int:
        result = self.manager.call('GET', path(f'SELECT count(value) FROM "day.host.{self.instance}.{name}_000"'))['results'][0]
        return result['series'][0]['values'][0][1] if 'series' in result else 0

    def publish(self, name: str, each: int, count: int, step: int) -> None:
        """So many messages of `each` points, never more ahead of the node than its queue holds."""
        # A broker that has just started has no queues yet.
        while not self.stored('probe'):
            self.channel.basic_publish('cloudify-monitoring', 'day', json.dumps({**self.point('probe', 0), 'time': time.time()}))
            time.sleep(1)
        bodies = [json.dumps([self.point(name, number) for number in range(each)]) for _ in range(97)]
        before, began, first, window = usage(self.data), time.perf_counter(), int(time.time()) - DAY, min(10000, 200000 // each)
        for sent in range(1, count + 1):
            self.channel.basic_publish('cloudify-monitoring', 'day', random.choice(bodies).replace('"TIME"', str(first + sent * step)))
            while (sent % (window // 2) == 0 or sent == count) and self.stored(name) < (count if sent == count else sent - window):
                if time.perf_counter() - began > 900:
                    sys.exit('points were lost')
                time.sleep(0.1)
        print(f'{count * each} points, {each} a message: {count * each / (time.perf_counter() - began):.0f} a second')
        for process, (seconds, memory) in usage(self.data).items():
            print(f'  {process:9} {(seconds - before[process][0]) / (count * each) * 1e5:.2f} cores at 100,000 a second, {memory} MiB')


def metrics(manager: Client, cluster: Cluster) -> None:
    host = Host(manager, cluster, 'day', HOST)
    host.publish('single', 1, SINGLY, 1)
    host.publish('load', SERIES, DAY // STEP, STEP)
    for count, pattern, step in ((1, '000', '5m'), (10, '00.', '5m'), (100, '0..', '5m'), (1000, '...', '5m'), (1000, '...', '2m')):
        query = f'SELECT mean(value) FROM /load_{pattern}$/ WHERE time > now() - 1d GROUP BY time({step})'
        first = timed(lambda query=query: manager.send('GET', path(query))) * 1000
        answer = manager.send('GET', path(query))
        assert len(json.loads(answer)['results'][0]['series']) == count
        # Rollups leave a query with a limit to InfluxDB.
        rolled, raw = (latency(manager, path(text), is_repeated=True) for text in (query, f'{query} LIMIT 9999'))
        print(f'the day of {count} of these series by {step}, {len(answer) / 1e6:.1f} MB: {rolled:.1f} ms, at first {first:.1f}; InfluxDB alone {raw:.0f}')
    files = [file for ending in ('tsm', 'wal') for file in pathlib.Path(host.data).rglob(f'autogen/*/*.{ending}')]
    print(f'{sum(file.stat().st_size for file in files) >> 20} MiB on disk')


def healing(manager: Client, cluster: Cluster) -> None:
    host = Host(manager, cluster, 'watched', WATCHED)
    manager.call('PATCH', f'/node-instances/{host.instance}?force=true', {'version': 1, 'state': 'started'})
    for _ in range(SILENCE):
        time.sleep(1)
        host.channel.basic_publish('cloudify-monitoring', 'watched', json.dumps({'node_id': host.instance, 'service': 'beat'}))
    last = time.perf_counter()
    while not any(heal['started_at'] for heal in manager.call('GET', '/executions?workflow_id=heal')['items']):
        if time.perf_counter() - last > 6 * SILENCE:
            sys.exit('nothing heals')
        time.sleep(0.02)
    print(f'from the last point to the start of heal: {time.perf_counter() - last:.2f} s, of which the policy asks for {SILENCE}')


def logs(manager: Client) -> None:
    manager.upload_files('talk', {'blueprint.yaml': HELLO, 'hello.sh': f'#!/bin/sh\nseq -f "request %.0f was served" {LINES // 20}\nctx logger error needle'})
    print(f'{LINES} log lines: {timed(lambda: [manager.install("talk", f"talk{number}") for number in range(20)]):.0f} s')
    recent = time.strftime('%FT%TZ', time.gmtime(time.time() - 2))
    for search in ('message=%25needle%25', 'message=%25needle%25&deployment_id=talk7', 'level=error', 'operation=%25.start', f'_range=reported_timestamp,{recent},'):
        page = f'/events?_size=100&{search}'
        first = timed(lambda page=page: manager.send('GET', page)) * 1000
        total = manager.call('GET', page)['metadata']['pagination']['total']
        print(f'{search:52}{total:8} found {latency(manager, page):6.0f} ms, at first {first:.0f}')


def crowd(manager: Client, cluster: Cluster) -> None:
    """Three nodes with more series than have rollups, and many dashboards: that is to cause no election."""
    def term() -> float:
        query = '/metrics/api/v1/query?query=conclave_raft_term'
        return max((float(series['value'][1]) for series in cluster.client().call('GET', query)['data']['result']), default=0)

    def refresh(_: int) -> None:
        cluster.client().send('GET', path(query))

    host = Host(manager, cluster, 'day', HOST)
    while not (before := term()):
        time.sleep(1)
    host.publish('load', 10 * SERIES, DAY // 500, 500)
    query = 'SELECT mean(value) FROM /load_9...$/ WHERE time > now() - 1d GROUP BY time(2m)'
    with concurrent.futures.ThreadPoolExecutor(DASHBOARDS) as pool:
        first, *later = (timed(lambda: list(pool.map(refresh, range(DASHBOARDS)))) for _ in range(16))
    print(f'{DASHBOARDS} dashboards at once, 1,000 of 10,000 series by 2m: {statistics.median(later):.2f} s for all, at first {first:.1f}')
    # The managers are looked at every ten seconds.
    time.sleep(11)
    print(f'elections meanwhile: {term() - before:.0f}')


def main() -> None:
    options = cluster_parser(__doc__).parse_args()
    with start_cluster(options.program, nodes=1) as cluster:
        metrics(cluster.client(), cluster)
        healing(cluster.client(), cluster)
        logs(cluster.client())
    with start_cluster(options.program, nodes=3) as cluster:
        crowd(cluster.client(), cluster)
    print('the same day in a table', flush=True)
    subprocess.run(['pg_virtualenv', '-t', 'psql', '-qAt'], input=TABLE, text=True, check=True, cwd='/')


if __name__ == '__main__':
    main()
