"""The history of one secret, Consul key or file. The value `None` means that it does not exist."""

import itertools
import math
from dataclasses import dataclass, field


@dataclass
class Access:
    value: str | None
    start: float
    # A write without an acknowledgement may take effect at any later time, or never.
    end: float = math.inf


@dataclass
class Register:
    writes: list[Access] = field(default_factory=lambda: [Access(None, -math.inf, -math.inf)])
    reads: list[Access] = field(default_factory=list)

    def possible_values(self, earliest: float, latest: float) -> set[str | None]:
        """Returns the values that the register may have had at some instant between the two times."""
        # A write without an acknowledgement has also taken effect if a client has read its value.
        seen = {read.value for read in list(self.reads) if read.end < earliest and read.value is not None}
        newest_start = max(write.start for write in self.writes if write.end < earliest or write.value in seen)
        return {write.value for write in self.writes if write.start <= latest and write.end >= newest_start}

    def linearizability_violations(self) -> list[str]:
        """Applies the test of Gibbons and Korach, which is exact if all written values are distinct.

        A write and the reads of its value are adjacent in any valid order. No such order exists if each of two such
        groups has an access that ended before an access of the other began.
        """
        violations = []
        reads = list(self.reads)
        groups = {write.value: [write] for write in list(self.writes)}
        for read in reads:
            if read.value not in groups or read.end < groups[read.value][0].start:
                violations.append(f"{read} returned a value that had not been written")
            else:
                groups[read.value].append(read)
        first_end = {value: min(access.end for access in group) for value, group in groups.items()}
        last_start = {value: max(access.start for access in group) for value, group in groups.items()}
        for one, other in itertools.combinations(groups, 2):
            if first_end[one] < last_start[other] and first_end[other] < last_start[one]:
                violations.append(f"the value {one} was current both before and after {other}")
        return violations


def differences(model: dict[str, Register], stored: dict[str, str], earliest: float, latest: float) -> dict[str, str]:
    """Describes each key whose stored value was impossible between the two times."""
    found = {key: f"{key} exists, although no client has written it" for key in stored if key not in model}
    for key, register in list(model.items()):
        expected = register.possible_values(earliest, latest)
        if stored.get(key) not in expected:
            found[key] = f"{key} is {stored.get(key)} instead of one of {sorted(map(str, expected))[-4:]}"
    return found
