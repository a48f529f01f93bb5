"""Stand-ins for the official images that the applications name, and a registry on loopback that serves them."""

import contextlib
import hashlib
import json
import os
import shutil
import socket
import subprocess
from pathlib import Path
from unittest.mock import patch

import pip

from tests.deploy.compose.stand_in_images import PATH, files_layer, write_postgres, write_python
from tests.lithos.stand_ins.images import cached_directory, unpacked_packages
from tests.ports import free_port
from tests.vagga.oci_images import busybox_layer, layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

HERE = Path(__file__).parent
ORDERS = HERE.parents[3] / "examples/orders"
ORDERS_IMAGES = ("python:3.11-slim", "nginx:1.28.0", "postgres:17.5", "rabbitmq:4.1.0")
STOREFRONT = ORDERS.with_name("storefront")
NODE = Path(shutil.which("node")).resolve().parents[1]
NPM = (NODE / "bin/node", NODE / "lib/node_modules/npm/bin/npm-cli.js")

MARIADB_CONFIG = """
[client-server]
socket = /run/mysqld/mysqld.sock
[mariadbd]
datadir = /var/lib/mysql
skip-name-resolve
innodb-log-file-size = 4M
"""
APACHE_CONFIG = """
LoadModule mpm_prefork_module /usr/lib/apache2/modules/mod_mpm_prefork.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule dir_module /usr/lib/apache2/modules/mod_dir.so
LoadModule php_module /usr/lib/apache2/modules/{php_module}
PHPIniDir /etc
Listen 80
User www-data
Group www-data
DocumentRoot /var/www/html
DirectoryIndex index.php
PidFile /run/httpd.pid
ErrorLog /dev/stderr
CustomLog /dev/stdout "%r %>s"
<FilesMatch \\.php$>
    SetHandler application/x-httpd-php
</FilesMatch>
"""
PHP_EXTENSIONS = ("mysqlnd", "mysqli", "ctype")
NGINX_CONFIG = """
user nginx;
error_log /var/log/nginx/error.log;
pid /run/nginx.pid;
worker_processes 2;
events { worker_connections 1024; }
http {
    include /etc/nginx/mime.types;
    access_log /var/log/nginx/access.log;
    include /etc/nginx/conf.d/*.conf;
}
"""


def _text(name, text):
    return name, text.encode(), 0o644, 0


def _entrypoint(name):
    return "usr/local/bin/docker-entrypoint.sh", (HERE / "entrypoints" / name).read_bytes(), 0o755, 0


def base_layers(user, number, home):
    """Busybox with all its commands, and one user besides root."""
    commands = subprocess.run(["busybox", "--list"], capture_output=True, text=True, check=True).stdout.split()
    return [
        busybox_layer(),
        layer(
            *(f"bin/{name} -> busybox" for name in commands if name != "busybox"),
            _text("etc/passwd", f"root:x:0:0::/root:/bin/sh\n{user}:x:{number}:{number}::{home}:/bin/sh\n"),
            _text("etc/group", f"root:x:0:\n{user}:x:{number}:\n"),
            ("tmp/", b"", 0o1777, 0),
            "run/",
            (f"{home.lstrip('/')}/", b"", 0o755, number),
        ),
    ]


def _ports(*numbers):
    return {f"{number}/tcp": {} for number in numbers}


def write_mariadb(place, *more_layers):
    names = ("mariadb", "mariadb-admin", "mariadb-install-db", "my_print_defaults", "resolveip")
    clients = (f"usr/bin/{name}" for name in names)
    files = files_layer(unpacked_packages(), "usr/sbin/mariadbd", "usr/sbin/gosu", *clients, "usr/share/m[ay]*[bl]")
    own = layer(_entrypoint("mariadb"), _text("etc/my.cnf", MARIADB_CONFIG), "docker-entrypoint-initdb.d/")
    write_layout(
        place,
        [*base_layers("mysql", 999, "/var/lib/mysql"), files, own, *more_layers],
        Env=[PATH],
        Entrypoint=["docker-entrypoint.sh"],
        Cmd=["mariadbd"],
        ExposedPorts=_ports(3306, 33060),  # as in MySQL's image; the second never opens
        Volumes={"/var/lib/mysql": {}},
    )


def write_wordpress(place, *more_layers):
    tree = unpacked_packages()
    php_module = next(tree.glob("usr/lib/apache2/modules/libphp*.so")).name
    modules = ("mod_mpm_prefork.so", "mod_authz_core.so", "mod_dir.so", php_module)
    server = files_layer(
        tree,
        "usr/sbin/apache2",
        *(f"usr/lib/apache2/modules/{name}" for name in modules),
        *(f"usr/lib/php/*/{name}.so" for name in PHP_EXTENSIONS),
        "usr/share/zoneinfo/UTC",
        "usr/share/zoneinfo/*.tab",
    )
    debians_own = shutil.ignore_patterns("wp-config.php", ".htaccess", "ca-bundle.crt")
    shutil.copytree(tree / "usr/share/wordpress", place / "wordpress", ignore=debians_own)  # follows its symlinks
    own = layer(
        _entrypoint("wordpress"),
        _text("etc/httpd.conf", APACHE_CONFIG.format(php_module=php_module)),
        _text("etc/php.ini", "".join(f"extension = {name}\n" for name in PHP_EXTENSIONS) + "max_execution_time = 0\n"),
    )
    sources = files_layer(place, "wordpress", into="usr/src/")
    write_layout(
        place,
        [*base_layers("www-data", 33, "/var/www/html"), server, sources, own, *more_layers],
        Env=[PATH],
        WorkingDir="/var/www/html",
        Entrypoint=["docker-entrypoint.sh"],
        Cmd=["apache2", "-d", "/etc", "-f", "httpd.conf", "-DFOREGROUND"],
        ExposedPorts=_ports(80),
        Volumes={"/var/www/html": {}},
        StopSignal="SIGWINCH",
    )


def write_rabbitmq(place, *more_layers):
    programs = ("usr/sbin/gosu", "usr/lib/erlang/erts-*/bin/*", "usr/lib/erlang/lib/*/priv/*/*")
    files = files_layer(unpacked_packages(), "usr/lib/erlang", "usr/lib/rabbitmq", *programs)
    own = layer(_entrypoint("rabbitmq"), _text("etc/rabbitmq/rabbitmq.conf", "loopback_users.guest = false\n"))
    no_busy_waiting = "+sbwt none +sbwtdcpu none +sbwtdio none"
    write_layout(
        place,
        [*base_layers("rabbitmq", 999, "/var/lib/rabbitmq"), files, own, *more_layers],
        Env=[
            f"{PATH}:/usr/lib/erlang/bin:/usr/lib/rabbitmq/bin",
            "HOME=/var/lib/rabbitmq",
            "LANG=C.UTF-8",
            "RABBITMQ_LOGS=-",
            "RABBITMQ_LOG_BASE=/tmp",
            f"ERL_FLAGS={no_busy_waiting}",
        ],
        Entrypoint=["docker-entrypoint.sh"],
        Cmd=["rabbitmq-server"],
        ExposedPorts=_ports(4369, 5671, 5672, 15691, 15692, 25672),  # half of them never open
        Volumes={"/var/lib/rabbitmq": {}},
    )


def write_nginx(place, *more_layers):
    own = layer(
        _text("etc/nginx/nginx.conf", NGINX_CONFIG),
        _text("etc/nginx/conf.d/default.conf", "server { listen 80; }\n"),
        "var/log/nginx/access.log -> /dev/stdout",
        "var/log/nginx/error.log -> /dev/stderr",
    )
    files = files_layer(unpacked_packages(), "usr/sbin/nginx", "etc/nginx/mime.types")
    write_layout(
        place,
        [*base_layers("nginx", 101, "/var/lib/nginx"), files, own, *more_layers],
        Env=[PATH],
        Cmd=["nginx", "-g", "daemon off;"],
        ExposedPorts=_ports(80),
        StopSignal="SIGQUIT",
    )


def write_python_with_pip(place, *more_layers):
    """Its pip uses no index, and finds the requirements of examples/orders already installed."""
    modules = files_layer(Path(pip.__file__).parents[1], "pip", into="opt/packages/")
    own = layer(
        ("usr/local/bin/pip", b'#!/bin/sh\nexec python -m pip "$@"\n', 0o755, 0),
        _text("etc/pip.conf", "[global]\nno-index = true\nbreak-system-packages = true\n"),
    )
    _busybox, system = base_layers("www-data", 33, "/var/www")
    write_python(place, system, modules, own, *more_layers, requirements=ORDERS / "requirements.txt")


def node_layers():
    """This machine's Node.js and npm. `sh` is dash, as in `slim`."""
    npm = "usr/local/bin/npm -> ../lib/node_modules/npm/bin/npm-cli.js"
    return [
        *base_layers("node", 1000, "/home/node"),
        files_layer(NODE, "bin/node", "lib/node_modules/npm", into="usr/local/"),
        files_layer(Path("/"), "bin/dash", "usr/lib/*-linux-gnu/librt.so.?", "usr/lib/*-linux-gnu/libresolv.so.?"),
        layer("bin/sh -> dash", "usr/bin/env -> /bin/busybox", npm),
    ]


def _npm_registry():
    return subprocess.run([*NPM, "config", "get", "registry"], capture_output=True, text=True, check=True).stdout


def cached_npm_install(project, *, keeps):
    """Return a directory in which `npm ci` has installed a project's packages. It `keeps` `.npm` or `node_modules`."""

    def install(directory):
        directory.mkdir()
        for name in ("package.json", "package-lock.json"):
            shutil.copy(project / name, directory)
        command = [*NPM, "ci", "--ignore-scripts", "--cache", directory / ".npm"]
        subprocess.run(command, cwd=directory, stdout=subprocess.DEVNULL, check=True)
        for name in {".npm", "node_modules"} - {keeps}:
            shutil.rmtree(directory / name)

    digest = hashlib.sha256(_npm_registry().encode() + (project / "package-lock.json").read_bytes())
    return cached_directory(f"{keeps.lstrip('.')}-{digest.hexdigest()[:12]}", install)


def write_node(place, *more_layers):
    """Its npm is offline, and has the packages of examples/storefront in its cache."""
    settings = f"offline=true\naudit=false\nupdate-notifier=false\nregistry={_npm_registry()}"
    layers = [
        *node_layers(),
        files_layer(cached_npm_install(STOREFRONT, keeps=".npm"), ".npm/_cacache", into="root/"),
        layer(_text("usr/local/etc/npmrc", settings)),
        *more_layers,
    ]
    write_layout(place, layers, history=[{"created": "2026-01-01T00:00:00Z"}] * len(layers), Env=[PATH])


WRITERS = {
    "mariadb": write_mariadb,
    "nginx": write_nginx,
    "node": write_node,
    "postgres": write_postgres,
    "python": write_python_with_pip,
    "rabbitmq": write_rabbitmq,
    "wordpress": write_wordpress,
}


def write_image(place, reference):
    """Write the stand-in for `NAME:TAG`. The tags of a name differ only in the file /version."""
    name, tag = reference.split(":")
    WRITERS[name](place, layer(_text("version", tag)))


def publish_images(directory, address, references):
    place = directory / "layout"
    for reference in references:
        write_image(place, reference)
        copy = ["skopeo", "copy", "--quiet", "--preserve-digests", "--dest-tls-verify=false"]
        subprocess.run([*copy, f"oci:{place}", f"docker://{address}/library/{reference}"], check=True)
        shutil.rmtree(place)


@contextlib.contextmanager
def stand_ins(home, references=ORDERS_IMAGES):
    """Make the commands of this process pull stand-ins for these images. It sets HOME, so set up the nodes first."""
    with docker_hub(home) as address:
        publish_images(home, address, references)
        with patch.dict(os.environ, HOME=str(home)):
            yield


@contextlib.contextmanager
def docker_hub(home):
    """Run an empty registry that replaces Docker Hub for a user whose HOME is `home`. Yields its address."""
    port = free_port()
    address, config = f"127.0.0.1:{port}", home / "registry.json"
    storage = {"filesystem": {"rootdirectory": str(home / "registry")}}
    config.write_text(json.dumps({"version": 0.1, "storage": storage, "http": {"addr": address}}))
    redirect = home / ".config/containers/registries.conf"
    redirect.parent.mkdir(parents=True)
    redirect.write_text(f'[[registry]]\nprefix = "docker.io"\nlocation = "{address}"\ninsecure = true\n')
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(["docker-registry", "serve", config], **quiet) as process:
        try:
            wait_until(
                lambda: socket.create_connection(("127.0.0.1", port)), "the registry", within_s=60, tolerate=NODE_ERRORS
            ).close()
            yield address
        finally:
            process.kill()
