"""The first operation of a large plugin, beside what pip alone takes to install its wheels."""
import io
import pathlib
import subprocess
import sys
import time
import zipfile

from harness.arguments import cluster_parser
from harness.cluster import start_cluster

PACKAGE = 'cloudify-aws-plugin'
PLUGIN = f'plugins: {{large: {{executor: central_deployment_agent, package_name: {PACKAGE}}}}}\n'
BLUEPRINT = '''tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates:
  idle:
    type: cloudify.nodes.Root
    interfaces: {cloudify.interfaces.lifecycle: {create: {implementation: large.logging.log, inputs: {level: 0, msg: unheard}}}}
'''


def pip_alone(wagon: pathlib.Path, folder: pathlib.Path) -> float:
    """Seconds, for wheels that are unpacked and an environment that is there."""
    with zipfile.ZipFile(wagon) as archive:
        archive.extractall(folder)
    wheels = next(folder.glob('*/wheels'))
    subprocess.run([sys.executable, '-m', 'venv', folder / 'alone'], check=True)
    began = time.perf_counter()
    subprocess.run([folder / 'alone/bin/pip', 'install', '--quiet', '--no-index', '--find-links', wheels, PACKAGE], check=True)
    return time.perf_counter() - began


def main() -> None:
    parser = cluster_parser(__doc__)
    parser.add_argument('wagon', type=pathlib.Path)
    options = parser.parse_args()
    wagon = options.wagon
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, 'w') as archive:
        archive.write(wagon, wagon.name)
        archive.writestr('plugin.yaml', PLUGIN)
    with start_cluster(options.program, nodes=1) as cluster:
        manager = cluster.client()
        manager.call('POST', '/plugins', packed.getvalue())
        manager.upload_files('idle', {'blueprint.yaml': BLUEPRINT + PLUGIN})
        first, second = manager.install('idle', 'first'), manager.install('idle', 'second')
        alone = pip_alone(wagon, cluster.directory.parent / 'pip')
    print(f'a wagon of {wagon.stat().st_size / 1e6:.0f} MB: first use {first:.1f} s, second {second:.2f} s, pip alone {alone:.1f} s')


if __name__ == '__main__':
    main()
