"""Runs an empty function through Cloudify's dispatch: by the manager's fork server and by an interpreter each, in turns."""
import argparse
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

from harness.arguments import parse_with_rounds
from harness.results import quantile

SERVER = pathlib.Path(__file__).parents[2] / 'crates/manager/operations/src/python/fork_server.py'


class ForkServer:
    def __init__(self, folder):
        command = [sys.executable, '-u', SERVER]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment(folder))
        self.folder = folder
        self.process.stdout.readline()

    def run(self, context):
        order = {'id': 1, 'module': 'empty', 'input': context, 'environment': environment(self.folder), 'fresh': False,
                 'workflow': False, 'reach': None, 'cwd': self.folder, 'log': os.path.join(self.folder, 'forked.log')}
        self.process.stdin.write(json.dumps(order).encode() + b'\n')
        self.process.stdin.flush()
        self.process.stdout.readline()
        return json.loads(json.loads(self.process.stdout.readline())['output'])


def cold(folder, context):
    with open(os.path.join(folder, 'input.json'), 'w') as file:
        json.dump(context, file)
    with open(os.path.join(folder, 'cold.log'), 'a') as log:
        command = [sys.executable, '-u', '-m', 'cloudify.dispatch', folder]
        subprocess.run(command, check=True, env=environment(folder), stdout=log, stderr=log)
    with open(os.path.join(folder, 'output.json')) as file:
        return json.load(file)


def environment(folder):
    return {'PATH': '/usr/bin:/bin', 'PYTHONPATH': f'{folder}:{SERVER.parent}', 'AGENT_LOG_LEVEL': 'INFO'}


def main():
    rounds = parse_with_rounds(argparse.ArgumentParser(description=__doc__), 50).rounds
    context = {'cloudify_context': {'type': 'operation', 'task_name': 'empty.run'}, 'args': [], 'kwargs': {}}
    with tempfile.TemporaryDirectory() as folder:
        pathlib.Path(folder, 'empty.py').write_text('def run(**_):\n    return 1\n')
        server = ForkServer(folder)
        ways = {'forked': server.run, 'own interpreter': lambda context: cold(folder, context)}
        times = {name: [] for name in ways}
        for number in range(rounds + 3):
            for name, run in ways.items():
                began = time.perf_counter()
                answer = run(context)
                if answer != {'type': 'result', 'payload': 1}:
                    sys.exit(f'{name}: {answer}')
                # The first ones are not warm yet.
                if number >= 3:
                    times[name].append((time.perf_counter() - began) * 1000)
        server.process.stdin.close()
        server.process.wait()
    print(f'{rounds} empty operations each, one after the other, milliseconds')
    for name, taken in times.items():
        taken.sort()
        print(f'{name:16} median {statistics.median(taken):6.1f}  fastest {taken[0]:6.1f}  95 % {quantile(taken, 0.95):6.1f}')


if __name__ == '__main__':
    main()
