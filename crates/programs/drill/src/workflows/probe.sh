#!/bin/bash
# Checks the files of the deployment's earlier operations, and adds its own. The drill counts the printed lines.
set -eu
: "${number:?}" "${seconds:?}"

echo "drill: operation started"
for ((earlier = 0; earlier < number; earlier++)); do
    if [ ! -f "probe-$earlier" ] || [ "$(< "probe-$earlier")" != "started finished" ]; then
        echo "drill: lost file probe-$earlier"
        # The file is restored so that it counts only once.
        echo "started finished" > "probe-$earlier"
    fi
done
printf 'started ' > "probe-$number"
sleep "$seconds"
echo finished >> "probe-$number"
