"""Makes pip ignore every requirement on a package that CONCLAVE_PROVIDED_PACKAGES lists.

A build loads this file as `sitecustomize`, so it also applies to the pip processes that install build requirements.
Pip has no option for this. A constraint that pins the name to a local wheel is not enough: pip still asks the index if
the requirement has extras, and fails if it has another version.
"""

import importlib.util
import os
import re
from typing import Any

PROVIDED_PACKAGES = os.environ["CONCLAVE_PROVIDED_PACKAGES"].split()


def is_provided(name: str) -> bool:
    return re.sub(r"[-_.]+", "-", name).lower() in PROVIDED_PACKAGES


def patch_pip() -> None:
    requirement_class = importlib.import_module("pip._internal.req.req_install").InstallRequirement
    finder_class = importlib.import_module("pip._internal.index.package_finder").PackageFinder
    match_markers = requirement_class.match_markers
    find_all_candidates = finder_class.find_all_candidates

    def is_needed(requirement: Any, *arguments: Any, **options: Any) -> Any:
        return not is_provided(requirement.name or "") and match_markers(requirement, *arguments, **options)

    # If a later pip stops using the first method, the build fails instead of asking the index.
    def find_unless_provided(finder: Any, project_name: str) -> Any:
        if is_provided(project_name):
            raise SystemExit(f"refusing to look up {project_name}, which the base environment provides")
        return find_all_candidates(finder, project_name)

    requirement_class.match_markers = is_needed
    finder_class.find_all_candidates = find_unless_provided


if importlib.util.find_spec("pip"):
    try:
        patch_pip()
    except Exception as error:
        # Python would only print any other exception, and run pip without the filter.
        raise SystemExit(f"this version of pip is not supported: {error!r}") from error
