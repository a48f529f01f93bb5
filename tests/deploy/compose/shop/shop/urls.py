from django.db import connection
from django.http import HttpResponse, JsonResponse
from django.urls import path

VERSION = 1


def index(request):
    with connection.cursor() as cursor:
        cursor.execute("select count(*), pg_postmaster_start_time() from migration_runs")
        runs, started = cursor.fetchone()
    url = request.build_absolute_uri()
    return JsonResponse({"version": VERSION, "url": url, "migration_runs": runs, "database_started": started})


urlpatterns = [path("", index), path("health", lambda request: HttpResponse())]
