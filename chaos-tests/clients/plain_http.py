"""What no client of Cloudify's asks for: changes, uploads by address, older versions. plain_http.py CLUSTER; it ends the first node's manager."""
import http.server
import io
import json
import os
import signal
import sys
import threading
import time
import zipfile

import requests

cluster = json.loads(sys.argv[1])
ADMIN, VIEWER = (cluster['username'], cluster['password']), ('onlooker', 'looks-on-1')
ALLOWED, CLOSED = '127.0.0.98', '127.0.0.1'
archive = io.BytesIO()
with zipfile.ZipFile(archive, 'w') as packed:
    packed.writestr('b/blueprint.yaml', json.dumps({
        'tosca_definitions_version': 'cloudify_dsl_1_3', 'imports': ['cloudify/types/types.yaml'],
        'node_templates': {'n': {'type': 'cloudify.nodes.Root', 'instances': {'deploy': 40}, 'interfaces': {
            'cloudify.interfaces.lifecycle': {'start': {'implementation': 'talk.sh', 'executor': 'central_deployment_agent'}}}}}}))
    packed.writestr('b/talk.sh', '#!/bin/sh\nseq 250\nsleep 0.5')


def ask(method, path, status=None, node=1, version='v3.1', auth=ADMIN, headers={}, **more):
    session, deadline = requests.Session(), time.time() + 60
    session.trust_env = False
    while True:
        answer = session.request(method, f'https://{cluster["addresses"][node]}:{cluster["port"]}/api/{version}/{path}',
                                 verify=cluster['ca'], auth=auth, headers={'Tenant': 'default_tenant', **headers}, timeout=60, **more)
        if answer.status_code != 503 or time.time() > deadline:
            assert answer.status_code == status if status else answer.ok, (path, answer.status_code, answer.text)
            return answer


class Files(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        asked.append(self.server.server_address[0])
        self.send_response(302 if self.path == '/on' else 200)
        self.send_header('Location', f'http://{CLOSED}:{ports[CLOSED]}/')
        self.end_headers()
        self.wfile.write(archive.getvalue())


asked, ports = [], {}
for address in (ALLOWED, CLOSED):
    server = http.server.HTTPServer((address, 0), Files)
    ports[address] = server.server_port
    threading.Thread(target=server.serve_forever, daemon=True).start()
for url in [f'http://{host}:{ports[CLOSED]}/' for host in (CLOSED, 'localhost', '2130706433', f'[::ffff:{CLOSED}]')] + [f'http://{ALLOWED}:{ports[ALLOWED]}/on']:
    for method, path, kind in [('PUT', 'blueprints/talk', 'blueprint'), ('POST', 'plugins', 'plugin'), ('PUT', 'snapshots/s/archive', 'snapshot')]:
        assert 'uploads.allowed_addresses' in ask(method, path, 400, params={f'{kind}_archive_url': url}).text
ask('PUT', 'blueprints/talk', params={'blueprint_archive_url': f'http://{ALLOWED}:{ports[ALLOWED]}/'})
assert set(asked) == {ALLOWED}


def changes(cursor, query='', node=0, **more):
    """With a cursor alone where the stream says no more. It goes on at the next node."""
    deadline = time.time() + 240
    while True:
        try:
            rest = b''
            for piece in ask('GET', f'changes/stream?{query}', node=node, stream=True, headers={'Last-Event-ID': cursor}, **more).iter_content(None):
                assert time.time() < deadline
                *blocks, rest = (rest + piece).split(b'\n\n')
                for block in blocks:
                    fields = dict(line.split(': ', 1) for line in block.decode().split('\n'))
                    cursor = fields['id']
                    yield {'cursor': cursor, 'kind': fields.get('event'), **json.loads(fields.get('data', '{}'))}
        except (requests.ConnectionError, requests.exceptions.ChunkedEncodingError):
            assert time.time() < deadline
        node = (node + 1) % 3


def until(stream, **wanted):
    seen = []
    while not seen or any(seen[-1].get(name) != value for name, value in wanted.items()):
        seen.append(next(stream))
    return [change for change in seen if change['kind']]


ask('PUT', 'users', json={'username': VIEWER[0], 'password': VIEWER[1]})
ask('PUT', 'tenants/users', json={'username': VIEWER[0], 'tenant_name': 'default_tenant', 'role': 'viewer'})
stream = changes(None)
start = next(stream)['cursor']
ask('PUT', 'deployments/hidden', json={'blueprint_id': 'talk', 'visibility': 'private'})
run = ask('POST', 'executions', json={'deployment_id': 'hidden', 'workflow_id': 'install'}).json()['id']
seen = until(stream, kind='node_instances', state='started')
statuses, is_over = [], threading.Event()


def fetch():
    """As Cloudify's library fetches a script: once."""
    session = requests.Session()
    session.trust_env = False
    address = f'https://{cluster["addresses"][1]}:{cluster["port"]}/resources/blueprints/default_tenant/talk/talk.sh'
    while not is_over.is_set():
        statuses.append(session.get(address, verify=cluster['ca'], auth=ADMIN, timeout=60).status_code)


for _ in range(4):
    threading.Thread(target=fetch, daemon=True).start()
while len(statuses) < 8:
    ask('GET', 'version')
os.kill(cluster['managers'][0], signal.SIGKILL)
ask('GET', 'blueprints')
is_over.set()
seen += until(stream, kind='executions', id=run, state='terminated')
ask('PUT', 'deployments/open', json={'blueprint_id': 'talk'})
seen += until(stream, kind='deployments', id='open')
assert set(statuses) == {200}, statuses

cursors = [int(change['cursor']) for change in seen]
assert cursors == sorted(set(cursors))
assert [int(change['cursor']) for change in until(changes(start, node=2), id='open')] == cursors
lines = ask('GET', f'events?execution_id={run}&_size=100000').json()['items']
streamed = [int(change['id']) for change in seen if change['kind'] == 'events' and change['object']['execution_id'] == run]
assert len(lines) >= 10000 and sorted(line['_storage_id'] for line in lines) == sorted(streamed)
for kind, path in [('node_instances', 'node-instances?deployment_id=hidden'), ('operations', f'operations?execution_id={run}&_size=100000')]:
    assert {change['id']: change['object'] for change in seen if change['kind'] == kind} == {item['id']: item for item in ask('GET', path).json()['items']}, kind
assert len(until(changes(start, auth=VIEWER), id='open')) == 1

assert ask('POST', 'executions', 415, data='{}').json()['error_code'] == 'unsupported_content_type_error'
assert 'rabbitmq_password' in ask('POST', 'tenants/shy', 400, json={'rabbitmq_password': 'own'}).text
assert 'filter_id' in ask('POST', 'searches/secrets', 400, json={'filter_id': 'f'}).text
assert 'dry_run' in ask('DELETE', 'deployments/open', 400, json={'dry_run': True}).text

assert [item['id'] for item in ask('GET', 'deployments?blueprint_id=talk&_size=1&_sort=id', version='v1').json()] == ['hidden', 'open']
assert [item['id'] for item in ask('GET', 'deployments?blueprint_id=talk&_sort=id', version='..').json()] == ['hidden', 'open']
assert 'set-visibility' in ask('PATCH', 'blueprints/talk/set-global', 405).text
ask('PUT', 'snapshots/a%20b', 400, json={})
for values in (['c', 'b'], ['c', 'b', 'a']):
    ask('PATCH', 'deployments/open', json={'labels': [{'soil': value} for value in values]})
asked = {'deployment_id': 'open', 'context': {}, 'payload': {'soil': {'get_label': 'soil'}}}
assert ask('POST', 'evaluate/functions', json=asked).json()['payload'] == {'soil': ['b', 'c', 'a']}
line = ask('GET', f'events?execution_id={run}&_size=1', version='v2').json()['items'][0]
assert (line['message']['text'], line['context']['deployment_id']) == (lines[0]['message'], 'hidden')
assert ask('GET', 'status', version='v2').json()['services'][0]['instances'] == [{'state': 'running'}]
assert [item['id'] for item in ask('GET', 'deployments?deployment_status=good&_sort=installation_status').json()['items']] == ['hidden']
assert ask('GET', 'summary/deployments?_target_field=deployment_status').json()['items'][0] == {'deployment_status': 'good', 'deployments': 1}

for name in ('hidden', 'open'):
    ask('DELETE', f'deployments/{name}?force=true')
for auth, gone in [(ADMIN, ['hidden', 'open']), (VIEWER, ['open'])]:
    assert [change['id'] for change in until(changes(start, 'kind=deployments&kind=node_instances', auth=auth), id='open', action='deleted')] == gone
for cursor, status in [(0, 410), (10 ** 12, 410), ('x', 400)]:
    ask('GET', f'changes/stream?cursor={cursor}', status)

ask('PUT', 'sites/north', 403, auth=VIEWER, json={})
ask('PUT', 'permissions/viewer/site_create')
ask('PUT', 'sites/north', node=2, auth=VIEWER, json={})
ask('DELETE', 'permissions/viewer/site_get')
ask('GET', 'sites/north', 403, node=2, auth=VIEWER)
assert 'dry_run' in ask('DELETE', 'sites/north?dry_run=true', 400).text
ask('GET', 'sites/north')
assert 'cfy deployments update' in ask('DELETE', 'nodes/open/n', 405).text
assert ask('GET', 'blueprints?_include=id,plan').json()['items'][0]['plan'] == ask('GET', 'blueprints/talk').json()['plan']
for path, status in [('blueprints/default_tenant/talk/talk.sh', 200), ('snapshots/s/s.zip', 403)]:
    ask('GET', 'file-server-auth', status, auth=VIEWER, headers={'X-Original-URI': f'/resources/{path}'})
ask('DELETE', 'permissions/viewer/deployment_list')
ask('PUT', 'deployments/last', json={'blueprint_id': 'talk'})
assert 'deployments' not in {change['kind'] for change in until(changes(start, auth=VIEWER), kind='executions')}
