"""Runs moto's server. Unlike AWS, moto would leave the network interfaces of a terminated machine attached."""

from moto.ec2.models.instances import Instance
from moto.server import main

terminate = Instance.terminate


def terminate_and_detach(machine):
    state = terminate(machine)
    interfaces = dict(machine.nics)
    for interface in interfaces.values():
        machine.detach_eni(interface)
    # moto cannot describe a machine without interfaces.
    machine.nics = interfaces
    return state


Instance.terminate = terminate_and_detach
main()
