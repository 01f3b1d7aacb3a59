"""Takes a machine that nobody has had, as the plugin of a cloud would, or gives it back."""
import contextlib
import pathlib

from cloudify import ctx
from cloudify.state import ctx_parameters

for machine in sorted(pathlib.Path(ctx_parameters['pool']).glob('10.*')):
    with contextlib.suppress(FileExistsError):
        (machine / 'taken').symlink_to(ctx.instance.id)
    if (machine / 'taken').readlink().name == ctx.instance.id and not (machine / 'returned').exists():
        break
if ctx.operation.name.endswith('delete'):
    (machine / 'returned').touch()
else:
    ctx.instance.runtime_properties['ip'] = machine.name
    if ctx.node.properties['agent_config']['install_method'] == 'init_script' and not list(machine.glob('user-data*')):
        (machine / 'new').write_text(ctx.agent.init_script())
        (machine / 'new').rename(machine / 'user-data')
