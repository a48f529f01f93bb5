"""MariaDB, SQLite and Redis in a lithos container, and clients that record the transfers that they make there.

A transfer is one transaction: it moves an amount between two accounts, and counts itself for its client. The client
and that count determine the transfer, so the counts in a restored database say what each balance must be.
"""

import contextlib
import os
import random
import re
import shutil
import subprocess
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE

from tests.data.backup.continuous.streamed import pin_volume, turn_on
from tests.data.backup.test_dumps import MARIADB, VARIABLES, declare
from tests.data.backup.test_methods import config, start_service
from tests.lithos.machine import BIN
from tests.lithos.stand_ins.images import CACHE, make_image, unpacked_packages

_END = "end-of-reply"
_REST_S = 0.005  # between a client's transfers
_NUMBERS = "with recursive numbers (n) as (select 0 union all select n + 1 from numbers where n < {last})"


class _Sql:
    """An account takes about a kilobyte, as in Redis."""

    end = f"select '{_END}';"
    balances = "select id, balance from accounts where balance <> 0;"
    clients = 2

    def fill(self, accounts):
        return (
            "create table accounts (id int primary key, balance int, note text);"
            "create table counts (client int primary key, n int); insert into counts values (0, 0), (1, 0);"
            f"insert into accounts {_NUMBERS.format(last=accounts - 1)} select n, 0, {self.note} from numbers;"
        )

    def transfer(self, client, changes):
        updates = (f"update accounts set balance = balance + {amount} where id = {id};" for id, amount in changes)
        count = f"update counts set n = n + 1 where client = {client};"
        return f"{self.begin}; {' '.join(updates)} {count} commit; {self.count(client)}"

    def count(self, client):
        return f"select n from counts where client = {client};"


class MariaDb(_Sql):
    ready = "mariadb -h 127.0.0.1 -ps3cret -e 'select 1'"
    session = "mariadb -ps3cret shop --skip-column-names --unbuffered --force"
    check = "check table accounts, counts extended;"
    passed = [word for table in ("accounts", "counts") for word in (f"shop.{table}", "check", "status", "OK")]  # noqa: RUF012
    begin, note, method = "begin", "hex(random_bytes(500))", "paused"

    def __init__(self, options=""):
        self.start = MARIADB.format(options=f"--max-recursive-iterations=1000000 {options}").replace(" /wal", "")


class Sqlite(_Sql):
    start, ready = "exec sleep infinity", "true"
    check, passed = "pragma integrity_check;", ["ok"]
    begin, note, method = "begin immediate", "hex(randomblob(500))", "paused"
    clients = 1  # a second one would sleep in SQLite's busy handler, which hides the pauses

    def __init__(self, journal_mode):
        self.session = "LD_LIBRARY_PATH=/opt/sqlite /opt/sqlite/sqlite3 -separator ' ' /data/app.db"
        self.journal_mode = journal_mode

    def fill(self, accounts):
        return f"pragma journal_mode = {self.journal_mode}; {super().fill(accounts)}"


class Redis:
    """It checks its files as it loads them, and does not start if they are damaged."""

    ready, session = "redis-cli ping | grep PONG", "redis-cli"
    end, balances = f"echo {_END}", "hgetall balances"
    check, passed = "ping", ["PONG"]
    clients = 2

    def __init__(self, options=""):
        self.start = f"mkdir -p own; exec redis-server {options}"
        self.method = "paused" if "--appendonly yes" in options else "bgsave"

    def fill(self, accounts):
        note = "local note = '' for part = 1, 25 do note = note .. redis.sha1hex(id .. ' ' .. part) end"
        return f"eval \"for id = 1, {accounts} do {note} redis.call('set', id, note) end\" 0"

    def transfer(self, client, changes):
        updates = (f"hincrby balances {id} {amount}" for id, amount in changes)
        return "\n".join(["multi", *updates, f"incr count{client}", "exec"])

    def count(self, client):
        return f"incrby count{client} 0"


@dataclass(frozen=True)
class Request:
    sent_ms: float
    ended_ms: float
    has_failed: bool


class Bank:
    def __init__(self, machine, engine, accounts):
        self.machine, self.engine, self.accounts = machine, engine, accounts
        self.requests = [[] for _ in range(engine.clients)]

    @contextlib.contextmanager
    def session(self):
        """Yield a function that sends statements to the engine's own client, and returns the words of the reply."""
        words = ["--master", self.machine.config, "--in", "shop/app.0", "sh", "-c", f"{self.engine.session} 2>&1"]
        with subprocess.Popen([BIN / "lithos_cmd", *words], stdin=PIPE, stdout=PIPE, text=True, bufsize=1) as client:

            def send(statements):
                client.stdin.write(f"{statements}\n{self.engine.end}\n")
                reply = []
                while (line := client.stdout.readline()) != f"{_END}\n":
                    assert line, f"the client has exited after {reply}"
                    reply += line.split()
                return reply

            yield send

    def send(self, statements):
        with self.session() as send:
            return send(statements)

    def changes(self, client, number):
        """Return the accounts and amounts of a transfer. The accounts are in order, so that none deadlocks."""
        generator = random.Random(f"{client} {number}")
        first, second = sorted(generator.sample(range(self.accounts), 2))
        amount = generator.randint(1, 100)
        return (first, -amount), (second, amount)

    @contextlib.contextmanager
    def under_load(self):
        stop = threading.Event()

        def transfer(client, requests):
            with self.session() as send:
                send("")  # it has connected
                while not stop.wait(_REST_S):
                    number, sent_ms = len(requests) + 1, 1000 * time.time()
                    reply = send(self.engine.transfer(client, self.changes(client, number)))
                    is_acknowledged = reply[-1:] == [str(number)] and "err" not in " ".join(reply).lower()
                    requests.append(Request(sent_ms, 1000 * time.time(), has_failed=not is_acknowledged))

        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(transfer, *client) for client in enumerate(self.requests)]
            try:
                yield
            finally:
                stop.set()
        for client in clients:
            client.result()

    def counts(self):
        return [int(*self.send(self.engine.count(client))) for client in range(self.engine.clients)]

    def balances(self):
        numbers = list(map(int, self.send(self.engine.balances)))
        return {id: balance for id, balance in zip(numbers[::2], numbers[1::2], strict=True) if balance}

    def balances_after(self, counts):
        balances = Counter()
        for client, count in enumerate(counts):
            for number in range(1, count + 1):
                balances.update(dict(self.changes(client, number)))
        return {id: balance for id, balance in balances.items() if balance}


@contextlib.contextmanager
def open_bank(machine, node, engine, accounts):
    """Start an engine on the volume `shop/data`, of which the node may take increments."""
    unpacked_packages()
    # A supervisor that stops deletes its bridge, so tests that run at the same time cannot share one.
    machine.write_master(**{"bridge": f"bank{os.getpid()}", "bridge-addresses": f"10.212.{os.getpid() % 256}.0/24"})
    with tempfile.TemporaryDirectory(dir=CACHE) as images:
        text = config(engine.start, engine.ready).replace("SECRET:", f"{VARIABLES}, SECRET:")
        make_image(Path(images, "v1"), {"config/app.yaml": text})
        _copy_sqlite(Path(images, "v1/opt/sqlite"))
        (machine.images / "shop").symlink_to(images)
        declare(node)
        turn_on(node)
        pin_volume(node)
        start_service(machine)
        try:
            bank = Bank(machine, engine, accounts)
            reply = bank.send(engine.fill(accounts))
            assert len(reply) <= 1, reply
            yield bank
        finally:
            machine.stop()


def _copy_sqlite(directory):
    """The stand-in images have no `sqlite3`, so they get the machine's, which is of the same release."""
    program = shutil.which("sqlite3")
    linked = subprocess.run(["ldd", program], capture_output=True, text=True, check=True).stdout
    directory.mkdir(parents=True)
    for file in (program, *re.findall(r"=> (\S+/lib(?![cm]\.so)\S+)", linked)):
        shutil.copy(file, directory)
