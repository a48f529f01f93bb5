"""Run a real agent that lists its routes in a file: `python -m tests.http.probed_agent FILE MODULE ARGUMENT...`.

A request with the header `Probe` passes all of the agent's checks, and then gets 200 instead of reaching the handler.
"""

import sys
from dataclasses import replace
from importlib import import_module

from manor.http.routes import RouteTable

if __name__ == "__main__":
    listing, module, add = sys.argv.pop(1), sys.argv.pop(1), RouteTable.add

    def add_probed(table, route):
        with open(listing, "a") as file:
            print(route.method, route.pattern, route.access, file=file)
        add(table, replace(route, handler=lambda request: {} if "Probe" in request.headers else route.handler(request)))

    RouteTable.add = add_probed
    sys.exit(import_module(module).main())
