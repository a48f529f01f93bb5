from django.conf import settings
from django.db import connection
from django.http import JsonResponse
from django.urls import path

from .tasks import ship


def orders(request):
    """Take an order if one is posted, and list each item with the version of the worker that shipped it."""
    with connection.cursor() as cursor:
        if request.method == "POST":
            cursor.execute("insert into orders (item) values (%s)", [request.POST["item"]])
            ship.apply_async([request.POST["item"]], queue=request.POST.get("queue"))
        cursor.execute("select item, shipped_by from orders")
        return JsonResponse({"version": settings.VERSION, "orders": dict(cursor.fetchall())})


urlpatterns = [path("", orders)]
