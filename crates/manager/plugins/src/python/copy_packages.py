"""Copies the packages that this environment lacks from the directory in the first argument."""

import os
import shutil
import sys
import sysconfig

source_directory = sys.argv[1]
target_directory = sysconfig.get_path("purelib")
for name in os.listdir(source_directory):
    source = os.path.join(source_directory, name)
    target = os.path.join(target_directory, name)
    if os.path.exists(target) or name.startswith("pip-"):
        continue
    if os.path.isdir(source):
        shutil.copytree(source, target)
    else:
        shutil.copy(source, target)
