"""The mock cloud's resources, and the rules for destroying them. A resource's owner is its top-level deployment."""

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Call:
    """The time and the origin of an operation's request to the cloud."""

    at: float
    machine: str


@dataclass
class Resource:
    id: str
    owner: str
    instance: str
    token: str
    created_at: float
    created_on: str
    destroyed_at: float = math.inf
    destroyed_on: str = ""
    is_dead: bool = False
    # The operation that created it lost its worker and did not run again, so no state file needs to list it.
    may_leak: bool = False


@dataclass
class Request:
    """A user's request, which may destroy the resources of instances whose IDs have one of these prefixes."""

    destroys: tuple[str, ...]
    # A rollback may also destroy the resources that were created after this time.
    undoes_since: float = math.inf
    starts: dict[tuple[str, str], Call] = field(default_factory=dict)

    def allows(self, resource: Resource) -> bool:
        return resource.instance.startswith(self.destroys) or resource.created_at >= self.undoes_since


EVERYTHING = ("",)


class Ledger:
    def __init__(self, may_repeat: Callable[[str, float, float], bool], report: Callable[[str], None]) -> None:
        self.lock = threading.RLock()
        self.resources: dict[str, Resource] = {}
        self.ticks: list[str] = []
        self._starts: list[tuple[str, str, Call]] = []
        self._requests: dict[str, Request] = {}
        self._last_action: dict[tuple[str, str], str] = {}
        self._may_repeat = may_repeat
        self._report = report

    @contextmanager
    def requested(self, owner: str, request: Request) -> Iterator[None]:
        self._requests[owner] = request
        yield
        # After an exception, the request may still be running.
        del self._requests[owner]

    def live(self, owner: str, prefix: str = "") -> list[Resource]:
        owned = [item for item in list(self.resources.values()) if item.owner == owner]
        return [item for item in owned if item.destroyed_at == math.inf and item.instance.startswith(prefix)]

    def tracked(self, owner: str, prefix: str = "") -> list[str]:
        """Returns the IDs that the owner's state files must list. After an uninstall, these have leaked."""
        return [resource.id for resource in self.live(owner, prefix) if not resource.may_leak]

    def machines_of(self, owner: str, prefix: str, since: float) -> list[str]:
        """Returns the machine of each operation that has started for the instances with this prefix."""
        calls = [call for name, instance, call in list(self._starts) if name == owner and instance.startswith(prefix)]
        return [call.machine for call in calls if call.at >= since]

    def excuse_leaks(self, owner: str, since: float, now: float) -> None:
        """After a failed execution, stops tracking the resources that a lost worker has created for it."""
        for resource in self.live(owner):
            if resource.created_at >= since:
                resource.may_leak |= self._may_repeat(resource.created_on, resource.created_at, now)

    def apply(self, call: Call, owner: str, instance: str, verb: str, argument: str) -> str:
        if verb in ("create", "saved") and self._is_deleting(owner, instance):
            self._report(f"the uninstall of {owner} overlapped the install of {instance}")
        match verb:
            case "begin":
                self._begin(call, owner, instance, argument)
            case "create":
                return self._create(call, owner, instance, argument)
            case "destroy":
                if self.resources[argument].owner != owner:
                    self._report(f"{owner} destroyed {argument}, which belongs to another deployment")
                self._destroy(call, self.resources[argument])
            case "tick":
                self.ticks.append(argument)
            case "list":
                return " ".join(self.tracked(owner, instance))
        return "ok"

    def _is_deleting(self, owner: str, instance: str) -> bool:
        request = self._requests.get(owner)
        if request and request.destroys == EVERYTHING and not instance.startswith("host_"):
            return any(action == "delete" for _, action in request.starts)
        return self._last_action.get((owner, instance)) == "delete"

    def _begin(self, call: Call, owner: str, instance: str, action: str) -> None:
        self._last_action[owner, instance] = action
        self._starts.append((owner, instance, call))
        if request := self._requests.get(owner):
            previous = request.starts.get((instance, action))
            if previous and not self._may_repeat(previous.machine, previous.at, call.at):
                self._report(
                    f"{action} of {owner}/{instance} was repeated, although {previous.machine} kept its worker"
                )
            request.starts[instance, action] = call

    def _create(self, call: Call, owner: str, instance: str, token: str) -> str:
        for resource in self.live(owner, instance):
            if resource.token == token:
                return resource.id
        resource = Resource(f"{instance}-{len(self.resources)}", owner, instance, token, call.at, call.machine)
        self.resources[resource.id] = resource
        return resource.id

    def _destroy(self, call: Call, resource: Resource) -> None:
        name = f"{resource.owner}/{resource.id}"
        if resource.destroyed_at < math.inf:
            if not self._may_repeat(resource.destroyed_on, resource.destroyed_at, call.at):
                self._report(f"{name} was destroyed twice")
            return
        resource.destroyed_at = call.at
        resource.destroyed_on = call.machine
        request = self._requests.get(resource.owner)
        if not resource.is_dead and not (request and request.allows(resource)):
            self._report(f"{name} was destroyed, although it was alive and no user had asked for that")
