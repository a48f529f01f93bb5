"""The guest book with a route for numbered rows, a liveness file, and bugs that files in /ledger switch on."""

import socket
import sys
import threading
import time
from pathlib import Path


def has_bug(name):
    return Path(f"/ledger/{name}.{socket.gethostname()}").exists()


def live():
    leaked = []
    while True:
        Path("/tmp/alive").touch()
        if has_bug("leak"):
            leaked.append(b"x" * 32_000_000)
        time.sleep(0.5)


def load():
    from mysite.wsgi import application  # isort: skip
    from django.http import JsonResponse
    from django.urls import path
    from django.views.decorators.csrf import csrf_exempt
    from guestbook.models import Entry
    from mysite.urls import urlpatterns

    @csrf_exempt
    def rows(request):
        if request.method == "GET":
            return JsonResponse(list(Entry.objects.values_list("text", flat=True)), safe=False)
        if not has_bug("forget"):
            Entry.objects.create(name="chaos", text=request.body.decode())
        return JsonResponse({})

    urlpatterns.append(path("rows", rows))
    return application


if has_bug("exit") or Path("/config/code").read_text().startswith("broken"):
    sys.exit("exiting on purpose")
application = load()
threading.Thread(target=live, daemon=True).start()
