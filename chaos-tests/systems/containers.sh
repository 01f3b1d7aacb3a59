# shellcheck shell=bash
# Boots three containers with systemd and without a package index, and follows the manual on them. The commands come from the
# manual's code blocks, so the tests fail when it is wrong. Tests source this file after debian.sh.
: "${cache:?}" "${repository:?}"
work="$cache/systems/containers"
init=()
setup_commands=()
# Further options of systemd-nspawn.
container_options=()

# Prints a code block of the manual, without the prompts and output of a console block: block PAGE HEADING NUMBER
block() {
    awk -v heading="$2" -v number="$3" '
        /^ *```/ { language = $1; sub(/```/, "", language); count += (language != ""); next }
        !language && sub(/^#+ /, "") { is_current = index($0, heading) == 1; count = 0 }
        language && is_current && count == number && (language != "console" || is_continued || sub(/^\$ /, "")) {
            print; found = 1; is_continued = /\\$/
        }
        END { exit !found }' "$repository/docs/operations/$1.md" || fail "section $2 of $1.md has no code block $3"
}

# Runs this script again in new namespaces, unless it is there. The kernel kills all containers when it exits.
enter_namespaces() {
    if [ $$ -eq 1 ]; then
        mount -t tmpfs tmpfs /run
        ip link set lo up
        ip link add guide up type bridge
        return
    fi
    need_packages systemd-container iproute2 procps
    exec 9> "$work.lock"
    flock 9
    rm -rf "$work"
    mkdir "$work"
    trap 'rm -rf "$work"; find /sys/fs/cgroup -depth -type d -path "*/conclave-guide-$$*" -delete 2>/dev/null || true' EXIT
    GUIDE_CGROUP="conclave-guide-$$" unshare --net --pid --mount-proc --kill-child "$0" "$@" 9>&-
    exit
}

# Runs a script on a machine, and prints its first line: on NUMBER SCRIPT
on() {
    say "node$1: ${2%%$'\n'*}"
    quiet_on "$@"
}
quiet_on() {
    nsenter --all --target "${init[$1]}" env -i -C /root PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root \
        LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive bash -ec "$2" < /dev/null
}

# Retries a script on a machine for five minutes: wait_on NUMBER SCRIPT
wait_on() {
    for _ in $(seq 300); do
        if quiet_on "$@" > /dev/null 2>&1; then return; fi
        sleep 1
    done
    on "$1" "journalctl --no-pager --lines 60; conclave status || true; $2" || fail "timed out on node$1"
}

wait_until_healthy() {
    wait_on "$1" 'conclave status --json | python3 -c "
import json, sys
status = json.load(sys.stdin)
sys.exit(status[\"status\"] != \"healthy\" or len(status[\"nodes\"]) != 3)"'
}

# Creates a machine from $root, with a file in root's home directory: create NUMBER FILE
create() {
    local machine="$work/node$1"
    mkdir -p "$machine"/{root,upper,work}
    mount -t overlay overlay -o "lowerdir=${root:?},upperdir=$machine/upper,workdir=$machine/work" "$machine/root"
    cp "$2" "$machine/root/root/"
    echo "node$1" > "$machine/root/etc/hostname"
    printf '127.0.0.1 localhost\n127.0.1.1 node%s\n' "$1" > "$machine/root/etc/hosts"
}

# Boots a machine at the manual's address.
boot() {
    local hierarchy launcher
    (
        for hierarchy in /sys/fs/cgroup{,/systemd,/unified}; do
            [ -e "$hierarchy/cgroup.procs" ] || continue
            mkdir -p "$hierarchy/$GUIDE_CGROUP/node$1-$BASHPID"
            echo 0 > "$hierarchy/$GUIDE_CGROUP/node$1-$BASHPID/cgroup.procs"
        done
        exec systemd-nspawn --quiet --boot --register=no --keep-unit --console=passive --resolv-conf=off --capability=all \
            --directory "$work/node$1/root" --machine "node$1" --network-bridge guide "${container_options[@]}"
    ) &
    launcher=$!
    until init[$1]=$(pgrep --parent "$launcher" --exact systemd); do
        kill -0 "$launcher" || fail "node$1 did not boot"
        sleep 0.2
    done
    nsenter --net --target "${init[$1]}" sh -ec "ip address add 192.0.2.1$1/24 dev host0; ip link set host0 up"
    wait_on "$1" 'systemctl is-system-running --wait | grep -E "running|degraded"'
}

install_package_everywhere() {
    local number
    for number in 1 2 3; do
        create "$number" "$1"
        boot "$number"
        on "$number" "$(block install 1. 1)"
    done
}

# Lets the cluster admit a machine that then fails to store the response: interrupt_join NUMBER
interrupt_join() {
    local obstacle=/var/lib/conclave/identity/cluster.key
    quiet_on "$1" "mkdir -p $obstacle; ${setup_commands[$1]} 2>&1 | grep $obstacle; rmdir $obstacle"
    quiet_on 1 "${setup_commands[1]} | grep -c CONCLAVE_JOIN_TOKEN" || fail "setup omits the unfinished join"
}

# Runs steps 2 and 3 of the guide. Sets $password, and the command of each machine in $setup_commands.
form_cluster() {
    local number output printed
    setup_commands[1]=$(block install 2. 1)
    output=$(on 1 "${setup_commands[1]}") || fail "$output"
    echo "$output"
    password=$(sed -n 's/^user admin, password \([^ ]*\).*/\1/p' <<< "$output")
    for number in 2 3; do
        printed=$(grep -o 'CONCLAVE_JOIN_TOKEN=.*' <<< "$output" | sed -n "$((number - 1))p")
        [ "CONCLAVE_JOIN_TOKEN=TOKEN ${printed#* }" = "$(block install 3. 1)" ] || fail "the guide lacks: $printed"
        setup_commands[number]=$printed
        [ "$number" -ne 3 ] || interrupt_join "$number"
        on "$number" "$printed"
    done
}

form_cluster_and_deploy() {
    form_cluster
    wait_until_healthy 3
    on 3 'conclave status; conclave doctor'
    connect_and_deploy
}

# Connects `cfy` on node3, and installs a deployment `app` whose operation is in Python.
connect_and_deploy() {
    local app="$work/node3/root/root/app"
    mkdir "$app"
    cat > "$app/blueprint.yaml" <<'END'
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
node_templates:
  app: {type: cloudify.nodes.Root, interfaces: {cloudify.interfaces.lifecycle: {start: start.py}}}
END
    cat > "$app/start.py" <<'END'
import sys
from cloudify import ctx
ctx.logger.info("running in Python %d.%d", *sys.version_info[:2])
END
    on 3 "$(block install 6. 1 | sed "s/PASSWORD/$password/")"
    on 3 'cfy install app/blueprint.yaml -b app -d app | grep "running in Python"'
}

# Imports the official AWS plugin in an operation, with the system's Python. It is the only official plugin of the manual on
# the package index: import_aws_plugin WAGON_DIRECTORY
import_aws_plugin() {
    local app="$work/node3/root/root/aws" output
    mkdir "$app"
    cp "$1"/*.wgn "$app"
    cat > "$app/plugin.yaml" <<'END'
plugins:
  aws: {executor: central_deployment_agent, package_name: cloudify-aws-plugin, package_version: '3.1.7'}
END
    mkdir "$app/app"
    # The function does not exist, so nothing contacts a cloud.
    cat > "$app/app/blueprint.yaml" <<'END'
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml, 'plugin:cloudify-aws-plugin']
node_templates:
  network:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: aws.cloudify_aws.ec2.resources.vpc.absent_function, max_retries: 0}
END
    on 3 'cfy plugins upload aws/*.wgn -y aws/plugin.yaml'
    output=$(on 3 'cfy install aws/app/blueprint.yaml -b aws -d aws' 2>&1) || true
    [[ $output == *"has no function named"* ]] || fail "the AWS plugin was not imported: $output"
}
