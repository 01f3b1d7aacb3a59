"""Every command of the unmodified cfy, each at the next node. every_command.py CLUSTER; it ends the first node's manager half-way.

docs/reference/cfy.md has to say what came of them; CONCLAVE_WRITE=1 writes it anew.
"""
import itertools
import json
import os
import pathlib
import shlex
import shutil
import signal
import sys
import tarfile
import time
import traceback
import zipfile

import click
from cfy_launcher import preload
from cloudify_nodes import Nodes
from cloudify_rest_client.exceptions import CloudifyClientError

HERE = pathlib.Path(__file__).resolve().parent
LOCAL = ('init', 'profiles', 'blueprints create-requirements', 'blueprints package', 'blueprints validate', 'plugins validate')
NOT_RUN = {
    **dict.fromkeys(['agents install', 'agents validate'], 'served; tested with [hosts](../applications/agents.md)'),
    'ldap set': 'served; tested with [slapd](../security/ldap.md)',
    'certificates replace': 'runs Cloudify\'s installer over SSH: use `conclave cluster certificates rotate`',
}
preload()
cluster = json.loads(sys.argv[1])
client = Nodes(cluster, username=cluster['username'], password=cluster['password']).clients[1]
nodes = itertools.cycle(cluster['addresses'])


def apart(work):
    """In a process of its own, as a command is, with the profile of the next node. Whether it succeeded, and what it wrote."""
    os.environ['CFY_WORKDIR'] = os.path.abspath(next(nodes))
    with open('said', 'w+') as said:
        if not (child := os.fork()):
            os.dup2(said.fileno(), 1)
            os.dup2(said.fileno(), 2)
            signal.alarm(120)
            status = 0
            try:
                from cloudify_cli.main import _cfy
                work(_cfy)
            except SystemExit as end:
                status = end.code or 0
            except Exception:
                status = 1
                traceback.print_exc(-2)
            sys.stdout.flush()
            os._exit(status)
        return os.waitpid(child, 0)[1] == 0, pathlib.Path('said').read_text()


def leaves(command, words=()):
    if not hasattr(command, 'list_commands'):
        return [' '.join(words)]
    context = click.Context(command)
    return [leaf for name in command.list_commands(context) for leaf in leaves(command.get_command(context, name), (*words, name))]


def until(condition):
    deadline = time.time() + 90
    while True:
        try:
            if condition():
                return
        except CloudifyClientError as error:
            assert error.status_code == 503, error
        assert time.time() < deadline, failures
        time.sleep(0.1)


class Latest(dict):
    """`{list}` in a line is the id of the last item of that list."""

    def __missing__(self, path):
        return client._client.get('/' + path)['items'][-1]['id']


def rest():
    until(lambda: all(one['ended_at'] for one in client.executions.list(include_system_workflows=True)))


def kill():
    os.kill(cluster['managers'][0], signal.SIGKILL)
    until(lambda: any(node['master'] and node['name'] != 'node1' for node in client._client.get('/cluster/nodes')['items']))
    until(lambda: client.tokens.create())


def modify():
    client.deployment_modifications.start('bed', {'bed': {'instances': 2}})


def logs():
    with zipfile.ZipFile('logs.zip') as bundle:
        for node in ('node2', 'node3'):
            assert b'starting node' in bundle.read(f'{node}/manager.log') and b'database system' in bundle.read(f'{node}/postgres/postgres.log')


def bundle():
    whole = zipfile.ZipFile(client.plugins.download(Latest()['plugins'], 'whole.zip', full_archive=True))
    whole.extractall('caravan')
    pathlib.Path('caravan/METADATA').write_text(json.dumps({wagon.name: 'plugin.yaml'}))
    with tarfile.open('bundle.tgz', 'w:gz') as packed:
        packed.add('caravan')


os.chdir(pathlib.Path(cluster['ca']).parent / 'commands')
shutil.copytree(HERE / '../blueprints/commands', 'files')
pathlib.Path('icon.png').write_bytes(b'\x89PNG\r\n\x1a\n')
wagon = next(pathlib.Path().glob('*.wgn'))
names = Latest(wagon=wagon, yaml=HERE / '../plugins/test-plugin/plugin.yaml')
for address in cluster['addresses']:
    os.mkdir(address)
    use = 'profiles use {0} -u {username} -p {password} -t default_tenant --ssl -c {ca} --rest-port {port}'.format(address, **cluster)
    assert (used := apart(lambda cfy: cfy(use.split())))[0], used

known, failures, outcomes = apart(lambda cfy: print(*leaves(cfy), sep='\n'))[1].splitlines(), [], dict(NOT_RUN)
for line in (HERE / 'every_command.txt').read_text().splitlines():
    if line.startswith('@'):
        globals()[line[1:]]()
    elif line and not line.startswith('#'):
        is_served = ' => ' in line
        command, shown = line.format_map(names).split(' => ' if is_served else ' !> ')
        success, said = apart(lambda cfy: cfy(shlex.split(command)))
        if success != is_served or shown not in said:
            failures.append(command)
            print(f'cfy {line}\n{said[-1500:]}', file=sys.stderr, flush=True)
        name = max((name for name in known if f'{command} '.startswith(f'{name} ')), key=len)
        outcomes[name] = 'served' if is_served else outcomes.get(name, f'refused: {shown}')
assert not failures, failures

rows = {}
for name in known:
    group, _, others = name.partition(' ')
    rows.setdefault((group, 'runs in the client' if name.startswith(LOCAL) else outcomes[name]), []).append(others)
table = ''.join(f'| `{group}` | {", ".join(others)} | {outcome} |\n' for (group, outcome), others in rows.items())
page = HERE / '../../docs/reference/cfy.md'
before, head, written = page.read_text().partition('| --- | --- | --- |\n')
if 'CONCLAVE_WRITE' in os.environ:
    page.write_text(before + head + table)
else:
    assert written == table, 'docs/reference/cfy.md is not up to date: write it anew with CONCLAVE_WRITE=1'
