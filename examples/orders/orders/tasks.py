from celery import Celery
from django.apps import apps
from django.conf import settings

app = Celery("orders")
app.conf.broker_transport_options = {"confirm_publish": True}
app.conf.broker_connection_timeout = 30  # a busy RabbitMQ can miss the default of 4 s, which fails the request


@app.task
def ship(order_id):
    apps.get_model("orders.Order").objects.filter(id=order_id).update(shipped_by=settings.VERSION)
