from celery import Celery
from django.conf import settings
from django.db import connection

app = Celery("orders")
app.conf.broker_transport_options = {"confirm_publish": True}


@app.task
def ship(item):
    with connection.cursor() as cursor:
        cursor.execute("update orders set shipped_by = %s where item = %s", [settings.VERSION, item])
