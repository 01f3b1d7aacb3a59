"""Appends the package directory in the first argument to this environment's import path."""

import os
import sys
import sysconfig

base_packages = sys.argv[1]
link_path = os.path.join(sysconfig.get_path("purelib"), "conclave-base.pth")
with open(link_path, "w") as link:
    # `linked_base` in builder.rs reads the directory from between the single quotes.
    link.write(f"import site; site.addsitedir({base_packages!r})\n")
