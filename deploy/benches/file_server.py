"""Compares the file server with nginx, with TLS 1.3 and basic authentication."""

import contextlib
import os
import pathlib
import shutil
import string
import subprocess
import sys
import time
from collections.abc import Iterator

from harness.arguments import cluster_parser, positive
from harness.cluster import Cluster, start_cluster
from harness.measurements import request_rate
from harness.results import table_header, table_row

RESOURCES = "resources/global-resources"
PORT = 53333
NGINX_ADDRESS = f"127.0.0.21:{PORT}"
READY_TIMEOUT_SECONDS = 300
NGINX_CONFIG = string.Template("""
worker_processes auto;
daemon off;
user root;
pid $dir/nginx.pid;
error_log $dir/nginx.log;
events { worker_connections 1024; }
http {
    access_log off;
    sendfile on;
    tcp_nopush on;
    keepalive_requests 1000000;
    client_body_temp_path $dir/body;
    proxy_temp_path $dir/proxy;
    fastcgi_temp_path $dir/fastcgi;
    uwsgi_temp_path $dir/uwsgi;
    scgi_temp_path $dir/scgi;
    server {
        listen $address ssl;
        ssl_certificate $dir/certificate.pem;
        ssl_certificate_key $dir/key.pem;
        ssl_protocols TLSv1.3;
        root $dir/root;
        auth_basic files;
        auth_basic_user_file $dir/users;
    }
}
""")
WRK_SCRIPT = string.Template("""
local next = 0
function request()
    next = (next + 1) % $files
    return wrk.format("GET", wrk.path .. "/" .. next .. ".bin")
end
""")


@contextlib.contextmanager
def start_nginx(directory: pathlib.Path, password: str) -> Iterator[None]:
    openssl = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    openssl += ["-subj", "/CN=localhost", "-days", "2", "-keyout", "key.pem", "-out", "certificate.pem"]
    subprocess.run(openssl, cwd=directory, check=True, capture_output=True)
    # nginx would verify a hash for each request, which costs more than sending the file.
    (directory / "users").write_text(f"admin:{{PLAIN}}{password}\n")
    config = directory / "nginx.conf"
    config.write_text(NGINX_CONFIG.substitute(dir=directory, address=NGINX_ADDRESS))
    with subprocess.Popen(["nginx", "-c", config]) as nginx:
        try:
            while not (directory / "nginx.pid").exists():
                if nginx.poll() is not None:
                    sys.exit("nginx failed to start")
                time.sleep(0.05)
            yield
        finally:
            nginx.terminate()


def wait_for_replication(cluster: Cluster, url: str, files: pathlib.Path) -> None:
    login = "admin:" + cluster.facts["admin"]["password"]
    deadline = time.monotonic() + READY_TIMEOUT_SECONDS
    for file in files.iterdir():
        curl = ["curl", "--fail", "--cacert", cluster.facts["ca_cert"], "--user", login, f"{url}/{file.name}"]
        while subprocess.run(curl, capture_output=True).stdout != file.read_bytes():
            if time.monotonic() > deadline:
                sys.exit(f"timed out waiting for {url}/{file.name}")
            time.sleep(0.05)


def main() -> None:
    parser = cluster_parser(__doc__)
    for name, default in {"rounds": 3, "seconds": 5, "connections": 8, "kib": 1024, "files": 1}.items():
        parser.add_argument(f"--{name}", type=positive, default=default, help="default: %(default)s")
    options = parser.parse_args()
    with start_cluster(options.program) as cluster:
        directory = cluster.directory.parent
        files = directory / "root" / RESOURCES
        files.mkdir(parents=True)
        for number in range(options.files):
            (files / f"{number}.bin").write_bytes(os.urandom(options.kib * 1024))
        shutil.copytree(files, cluster.data_dir() / RESOURCES, dirs_exist_ok=True)
        second_node = cluster.facts["nodes"][1]["address"]
        conclave_url = f"https://{second_node}:{PORT}/{RESOURCES}"
        nginx_url = f"https://{NGINX_ADDRESS}/{RESOURCES}"
        wait_for_replication(cluster, conclave_url, files)

        headers = {"Authorization": cluster.client().headers["Authorization"]}
        script = WRK_SCRIPT.substitute(files=options.files)
        print(f"{options.connections} connections, {options.files} files of {options.kib} KiB", file=sys.stderr)
        print(table_header("round", "Conclave (files/s)", "nginx (files/s)", "ratio"))
        with start_nginx(directory, cluster.facts["admin"]["password"]):
            for number in range(1, options.rounds + 1):
                conclave = request_rate(conclave_url, headers, script, options.connections, options.seconds)
                nginx = request_rate(nginx_url, headers, script, options.connections, options.seconds)
                if min(conclave, nginx) == 0:
                    sys.exit("a server completed no request in this round; increase --seconds")
                print(table_row(str(number), f"{conclave:.2f}", f"{nginx:.2f}", f"{conclave / nginx:.2f}"))


if __name__ == "__main__":
    main()
